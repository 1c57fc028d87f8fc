//! The untyped calls: `watch` through bursts, a time to live of zero, and plain names.

use std::{assert_matches, collections::BTreeSet};

use phalanx::state::{StateChange, StateType};
use phalanx::{Config, Error, Sign, testing::TestCluster};
use tokio::time::sleep;

use super::{lasting, ready, secs};
use crate::support::lines::Lines;

fn puts(changes: &[StateChange]) -> usize {
    changes
        .iter()
        .filter(|change| matches!(change, StateChange::Put { .. }))
        .count()
}

#[tokio::test(start_paused = true)]
async fn a_watcher_gets_the_whole_initial_sync() {
    let mut nodes = TestCluster::start(2).await.unwrap();
    nodes.crash(1);
    for number in 0..3_000 {
        nodes[0]
            .broadcast("users", number.to_string(), &number)
            .unwrap();
    }
    let mut watch = nodes[1].watch(&"users".into());
    nodes.restart(1).await.unwrap();
    nodes[1].wait_synced(secs(60)).await.unwrap();
    let changes = ready(&mut watch);
    assert_eq!((puts(&changes), changes.len()), (3_000, 3_000));
}

#[tokio::test(start_paused = true)]
async fn a_slow_watcher_has_had_every_removal_when_it_learns_that_it_has_lagged() {
    let nodes = TestCluster::start(1).await.unwrap();
    let mut watch = nodes[0].watch(&"users".into());
    for number in 0..3_000 {
        nodes[0]
            .broadcast("users", number.to_string(), &number)
            .unwrap();
    }
    for number in 1..3_000 {
        nodes[0].remove("users", number.to_string()).unwrap();
    }
    let mut changes = ready(&mut watch);
    assert_eq!(
        changes.pop(),
        Some(StateChange::Lagged {
            missed: 2 * (3_000 - 1_024)
        })
    );
    let mut keys = BTreeSet::new();
    for change in changes {
        match change {
            StateChange::Put { new, .. } => keys.insert(new.key),
            removal => keys.remove(&removal.record().unwrap().key),
        };
    }
    assert_eq!(keys, ["0".into()].into());
}

#[tokio::test(start_paused = true)]
async fn a_plain_name_that_misses_a_per_node_type_fails_or_is_logged() {
    let (lines, _kept) = Lines::keep_at(tracing::Level::WARN);
    let nodes = TestCluster::start(1).await.unwrap();
    let node = &nodes[0];
    for name in ["online", "get", "states", "watch", "write"] {
        node.broadcast(StateType::per_node(name), "alice", &())
            .unwrap();
    }
    assert_matches!(node.remove("online", "alice"), Err(Error::WrongKind { .. }));
    assert_matches!(
        node.holders("online", "alice", secs(1)).await,
        Err(Error::WrongKind { .. })
    );
    assert!(node.get(&"get".into(), "alice").is_none() && node.states(&"states".into()).is_empty());
    drop(node.watch(&"watch".into()));
    node.broadcast("write", "bob", &()).unwrap();
    assert_eq!(lines.with(&["records are all of the other kind"]).len(), 4);
    // A program may use one name for both kinds.
    assert_eq!(node.remove("write", "alice").unwrap(), None);
}

mod slow {
    use tokio::time::Instant;

    use super::*;

    /// Waits until the frequent push-pulls of new nodes end.
    async fn until_push_pulls_end(nodes: &TestCluster) {
        let deadline = Instant::now() + secs(60);
        let begun = || {
            nodes
                .iter()
                .map(|node| node.stats().gossip.counters.exchanges_begun)
                .sum::<u64>()
        };
        loop {
            let before = begun();
            sleep(secs(2)).await;
            if begun() == before {
                return;
            }
            assert!(
                Instant::now() < deadline,
                "the nodes keep starting push-pulls"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn records_with_no_time_to_live_are_sent_and_expire() {
        for sign in [Sign::Claims, Sign::All] {
            let configure = |_, mut config: Config| {
                config.sign = sign;
                config.push_pull_interval = secs(86_400);
                config
            };
            let nodes = TestCluster::start_with(3, configure).await.unwrap();
            // A push-pull could deliver the tombstones ahead of the records.
            until_push_pulls_end(&nodes).await;
            let mut watch = nodes[1].watch(&"purges".into());
            for page in 0..400 {
                nodes[0]
                    .write("purges", page.to_string(), &page, lasting(0))
                    .unwrap();
            }
            nodes[0].broadcast("purges", "399", "kept").unwrap();
            sleep(secs(30)).await;
            assert_eq!(puts(&ready(&mut watch)), 400, "{sign:?}");
            for node in nodes.iter() {
                assert_eq!(node.states(&"purges".into()).len(), 1);
                assert_eq!(node.stats().gossip.counters.records_forged, 0);
            }
        }
    }
}
