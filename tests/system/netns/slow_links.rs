//! A node behind a slow or lossy link, with two peers beyond it. The cases run at the same time,
//! since they mostly wait.
//!
//! Times are printed for the manual, and not asserted. They depend on the packets that the link
//! drops: a trial of a second peer may restart a value, and so double a short transfer.
//! `crates/sim/src/sim/tests/slow_links.rs` bounds them in virtual time.

use std::{
    sync::OnceLock,
    time::{Duration, Instant},
};

use phalanx::{
    Cluster, EventKind,
    lb::drain::{Drain, Drains},
    state::StateType,
};

use crate::{
    netns::{
        node::{Node, agree, assert_nobody_died, looks, until_seen},
        relay::Relay,
    },
    support::{
        agents::Desk,
        namespaces::{Host, Net, tell},
        wait::Wait,
    },
};

/// 128 kbit/s.
const RATE: u32 = 16_000;
const LANS: [&str; 2] = ["10.9.1", "10.9.2"];
const ADDRESSES: [&str; 3] = ["10.9.1.1:7946", "10.9.1.2:7946", "10.9.2.1:7946"];
const BLOBS: &str = "blobs";
const LIMIT: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug)]
enum Link {
    /// `RATE` in each direction, with a queue of 300 ms.
    Shaped,
    /// `RATE` towards the node, without a queue.
    Policed,
    /// A round trip of 300 ms, and 8 % loss in each direction.
    Lossy,
}

fn is_full_size() -> bool {
    crate::support::cases::all()
}

/// Answers this file's questions in a node's process.
pub(crate) async fn answer(cluster: &Cluster, line: &str) -> String {
    static DRAINS: OnceLock<Drains> = OnceLock::new();
    match line.split(' ').skip(1).collect::<Vec<_>>()[..] {
        ["write", count, len] => {
            let value = "x".repeat(len.parse().unwrap());
            for number in 0..count.parse::<u32>().unwrap() {
                cluster
                    .broadcast(BLOBS, number.to_string(), &value)
                    .unwrap();
            }
            "done".into()
        }
        ["drain", target] => {
            let drains = DRAINS.get_or_init(|| Drains::attach(cluster).unwrap());
            drains
                .start(target, Drain::new("web", "a test", "maintenance"))
                .unwrap();
            "done".into()
        }
        ["values"] => cluster.states(&BLOBS.into()).len().to_string(),
        ["drains"] => cluster.states(&StateType::DRAIN).len().to_string(),
        ["synced"] => cluster
            .wait_synced(Duration::from_millis(1))
            .await
            .is_ok()
            .to_string(),
        _ => panic!("{line}: no such command"),
    }
}

/// Waits for an answer, and returns the time taken.
async fn until_says(node: &mut Node, question: &str, wanted: impl ToString) -> Duration {
    let wait = Wait::within(LIMIT);
    while node.ask(&format!("slow {question}")).await != wanted.to_string() {
        wait.pause(&format!("{question} is {}", wanted.to_string()))
            .await;
    }
    wait.elapsed()
}

/// Two peers that run, and the host of a third node behind the link.
struct Site {
    nodes: Vec<Node>,
    far: Host,
    desk: Desk,
    _relay: Option<Relay>,
    _net: Net,
}

impl Site {
    async fn new(link: Link) -> Self {
        let (mut net, desk) = (Net::new(&[]).unwrap(), Desk::new());
        let router = net.router("between");
        let near = [1, 2].map(|number| net.plug(&router, (LANS[0], number), &format!("n{number}")));
        let (far, mut relay) = (net.plug(&router, (LANS[1], 1), "far"), None);
        match link {
            Link::Shaped => {
                for (host, device) in [(&router, "lan2-1"), (&far, "eth0")] {
                    let rule = format!(
                        "qdisc add dev {device} root tbf rate {RATE}bps burst 3000 latency 300ms"
                    );
                    assert!(
                        host.command("tc")
                            .args(rule.split(' '))
                            .status()
                            .unwrap()
                            .success()
                    );
                }
            }
            Link::Policed => far.nft(&format!(
                "add table ip t\nadd chain ip t in {{ type filter hook input priority 0; }}\n\
                 add rule ip t in iif eth0 limit rate over {RATE} bytes/second drop"
            )),
            Link::Lossy => {
                let addresses = ADDRESSES.map(|address| address.parse().unwrap());
                relay = Some(
                    Relay::with(&router, &LANS, &addresses, (Duration::from_millis(150), 80)).await,
                );
            }
        }
        let mut nodes = Vec::new();
        for (name, host) in ["n1", "n2"].iter().zip(&near) {
            nodes.push(desk.plan(name, &ADDRESSES[..2], "").start(host).await);
        }
        for node in &mut nodes {
            until_says(node, "synced", true).await;
        }
        Self {
            nodes,
            far,
            desk,
            _relay: relay,
            _net: net,
        }
    }

    /// Writes values at one node, and returns the time until all have them.
    async fn write(&mut self, writer: usize, count: u32, len: u32) -> Duration {
        let begun = Instant::now();
        self.nodes[writer]
            .ask(&format!("slow write {count} {len}"))
            .await;
        for node in &mut self.nodes {
            until_says(node, "values", count).await;
        }
        begun.elapsed()
    }

    async fn start_far(&mut self) {
        self.nodes.push(
            self.desk
                .plan("far", &ADDRESSES[..2], "")
                .start(&self.far)
                .await,
        );
    }

    /// Fails if a node was declared dead. Returns the number of suspicions.
    async fn suspicions(&mut self) -> usize {
        let seen = looks(&mut self.nodes).await;
        assert_nobody_died(&seen);
        seen.iter()
            .map(|look| look.told(EventKind::NodeSuspect))
            .sum()
    }
}

async fn joins(link: Link, len: u32) {
    let mut site = Site::new(link).await;
    // The warning needs a dozen reports of progress, and behind a policer the bytes become readable
    // in few, large steps.
    let total = if is_full_size() { 1_000_000 } else { 500_000 };
    let count = total / len;
    site.write(0, count, len).await;
    site.start_far().await;
    let took = until_says(&mut site.nodes[2], "synced", true).await;
    assert_eq!(site.nodes[2].ask("slow values").await, count.to_string());
    let useful = f64::from(count * len) / took.as_secs_f64() / f64::from(RATE) * 100.0;
    let suspicions = site.suspicions().await;
    tell(&format!(
        "{link:?} to 128 kbit/s: a joiner has {count} values of {len} bytes after {took:.1?}, \
         {useful:.0} % of the rate; {suspicions} suspicions"
    ));
    assert!(
        site.nodes[2]
            .look()
            .await
            .warned(&["the link to a peer is slow", "bytes_per_second="])
    );
}

async fn joins_and_is_drained() {
    let mut site = Site::new(Link::Lossy).await;
    let count = if is_full_size() { 4 } else { 2 };
    site.write(0, count, 250_000).await;
    site.start_far().await;
    let begun = Instant::now();
    until_seen(&mut site.nodes, "it has joined", |seen| agree(seen, 3)).await;
    let mut delays = Vec::new();
    while delays.is_empty() || site.nodes[2].ask("slow synced").await != "true" {
        assert!(begun.elapsed() < LIMIT, "it is not synced");
        site.nodes[delays.len() % 2]
            .ask(&format!("slow drain web-{}", delays.len()))
            .await;
        delays.push(until_says(&mut site.nodes[2], "drains", delays.len() + 1).await);
        tokio::time::sleep(Duration::from_millis(500)).await; // the pace of the drains
    }
    let took = begun.elapsed();
    assert_eq!(site.nodes[2].ask("slow values").await, count.to_string());
    delays.sort();
    let (median, longest, suspicions) = (
        delays[delays.len() / 2],
        delays[delays.len() - 1],
        site.suspicions().await,
    );
    tell(&format!(
        "300 ms and 8 % loss: a joiner has {count} values of 250000 bytes after {took:.1?}; {} drains meanwhile took \
         {median:.2?} in the median, {longest:.2?} at most; {suspicions} suspicions",
        delays.len()
    ));
    assert!(
        delays.len() > 1,
        "the first drain has waited for all the values"
    );
}

async fn is_written(writer: usize) {
    let mut site = Site::new(Link::Shaped).await;
    site.start_far().await;
    until_says(&mut site.nodes[2], "synced", true).await;
    let len = if is_full_size() { 250_000 } else { 80_000 };
    let (took, suspicions) = (site.write(writer, 1, len).await, site.suspicions().await);
    let name = &site.nodes[writer].name;
    tell(&format!(
        "Shaped to 128 kbit/s: {len} bytes that {name} writes are everywhere after {took:.1?}; {suspicions} suspicions"
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 7)]
async fn a_node_behind_a_slow_link_joins_and_exchanges_large_values() {
    if Net::new(&["ip", "tc", "nft"]).is_none() {
        return;
    }
    let mut cases = tokio::task::JoinSet::new();
    for link in [Link::Shaped, Link::Policed] {
        cases.spawn(joins(link, 8_000));
        cases.spawn(joins(link, 250_000));
    }
    cases.spawn(joins_and_is_drained());
    cases.spawn(is_written(0));
    cases.spawn(is_written(2));
    let mut failed = 0;
    while let Some(ended) = cases.join_next().await {
        failed += usize::from(ended.is_err());
    }
    assert_eq!(failed, 0, "cases have failed");
}
