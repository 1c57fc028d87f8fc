//! A rollout: all nodes are restarted, one after the other, while the others go on writing.

use std::{collections::BTreeMap, pin::pin, time::Duration};

use phalanx::EventKind;

use crate::{
    netns::node::{Node, agree, assert_nobody_died, looks, until_seen},
    support::{
        agents::Desk,
        namespaces::{Net, tell},
    },
};

const LAN: &str = "10.9.1";
const NODES: u8 = 5;

/// Writes again and again until that is done.
async fn write_during<R>(
    writer: &mut Node,
    written: &mut BTreeMap<String, String>,
    done: impl Future<Output = R>,
) -> R {
    let mut done = pin!(done);
    loop {
        tokio::select! {
            result = &mut done => return result,
            () = tokio::time::sleep(Duration::from_millis(10)) => {
                let (key, value) = (format!("k{}", written.len()), writer.name.clone());
                writer.write(&key, &value).await;
                written.insert(key, value);
            }
        }
    }
}

#[tokio::test]
async fn a_rollout_loses_neither_a_record_nor_a_node() {
    let Some(mut net) = Net::new(&["ip"]) else {
        return;
    };
    let (desk, router) = (Desk::new(), net.router("lan"));
    let (mut hosts, mut plans, mut nodes) = (Vec::new(), Vec::new(), Vec::new());
    for number in 1..=NODES {
        hosts.push(net.plug(&router, (LAN, number), &format!("n{number}")));
        plans.push(desk.plan(
            &format!("n{number}"),
            &["10.9.1.1:7946", "10.9.1.2:7946"],
            "",
        ));
        nodes.push(
            plans[usize::from(number) - 1]
                .start(&hosts[usize::from(number) - 1])
                .await,
        );
    }
    let size = nodes.len();
    until_seen(&mut nodes, "all see all", |seen| agree(seen, size)).await;

    let (mut written, mut longest, begun) =
        (BTreeMap::new(), Duration::ZERO, std::time::Instant::now());
    for number in 0..size {
        let old = nodes.remove(number);
        let restart = async {
            old.stop().await;
            plans[number].start(&hosts[number]).await
        };
        let writer = number % nodes.len();
        let new = write_during(&mut nodes[writer], &mut written, restart).await;
        // The remaining nodes saw it leave, and lost nothing.
        for look in looks(&mut nodes).await {
            assert_eq!(look.told(EventKind::NodeDead), 0, "{:?}", look.told);
        }
        nodes.insert(number, new);
        let caught_up = until_seen(&mut nodes, "all see all, and have everything", |seen| {
            agree(seen, size) && seen[0].records == written
        });
        longest = longest.max(caught_up.await);
    }
    assert_nobody_died(&looks(&mut nodes).await);
    tell(&format!(
        "{size} nodes restarted one after the other in {:.1?}: nobody died, all {} records are everywhere, the last at most {longest:.0?} after a start",
        begun.elapsed(),
        written.len()
    ));
}
