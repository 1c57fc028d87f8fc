//! Direct messages beside a slow handler, and to the node itself.

use futures_util::{FutureExt as _, future::join_all};
use phalanx::lb::limits::{Charge, Limits, Rate};
use phalanx::{DirectFault, Error, testing::TestCluster};
use tokio::time::{sleep, timeout};

use super::secs;
use crate::support::nodes::id;

#[tokio::test(start_paused = true)]
async fn slow_handlers_hold_up_neither_another_channel_nor_a_rate_limit() {
    let nodes = TestCluster::start(2).await.unwrap();
    let limits: Vec<_> = nodes
        .iter()
        .map(|node| Limits::attach(node).unwrap())
        .collect();
    nodes
        .until("the limits are ready", |_| {
            limits.iter().all(Limits::is_ready)
        })
        .await;
    let (peer, slow) = (id("n1"), ["report", "export", "backup"]);
    for channel in slow {
        nodes[1]
            .on_message(channel, |_, _| sleep(secs(5)).map(|()| Ok("done")))
            .unwrap();
    }
    nodes[1]
        .on_message("lookup", |_, _| async { Ok("found") })
        .unwrap();
    let jobs = join_all((0..300).map(|job| nodes[0].request(&peer, slow[job % 3], "", secs(12))));
    let others = timeout(secs(2), async {
        sleep(secs(1)).await;
        assert_eq!(
            nodes[0]
                .request(&peer, "lookup", "", secs(1))
                .await
                .unwrap(),
            "found"
        );
        let mut keepers = Vec::new();
        for client in 0..20 {
            let charge = Charge::new(client.to_string(), Rate::per_second(10));
            keepers.push(Limits::usage(&nodes[0], &charge).await.unwrap().keeper);
        }
        assert!(keepers.contains(&peer));
    });
    let (jobs, others) = tokio::join!(jobs, others);
    assert!(others.is_ok() && jobs.iter().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn a_burst_to_the_node_itself_fares_as_one_to_a_peer() {
    let nodes = TestCluster::start(2).await.unwrap();
    for node in nodes.iter() {
        let to = node.node_id();
        node.on_message("work", |_, _| sleep(secs(1)).map(|()| Ok("")))
            .unwrap();
        let answers = join_all((0..600).map(|_| nodes[0].request(&to, "work", "", secs(30)))).await;
        assert!(answers.iter().all(Result::is_ok), "{to}");

        node.on_message("quick", |_, _| sleep(secs(1) / 1_000).map(|()| Ok("")))
            .unwrap();
        let receipts = join_all((0..600).map(|_| nodes[0].send(&to, "quick", ""))).await;
        assert!(receipts.iter().all(Result::is_ok), "{to}");

        let _unread = node.messages("full").unwrap();
        let receipts = join_all((0..300).map(|_| nodes[0].send(&to, "full", ""))).await;
        let busy = receipts.iter().filter(|sent| {
            matches!(
                sent,
                Err(Error::Direct {
                    fault: DirectFault::Busy,
                    ..
                })
            )
        });
        assert_eq!(busy.count(), 300 - 256, "{to}");
    }
}
