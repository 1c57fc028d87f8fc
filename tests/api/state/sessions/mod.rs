//! Entries with a sliding expiry, and their removal.

mod manual;
#[expect(
    unreachable_pub,
    reason = "users copy the file into a crate of their own"
)]
#[path = "../../../../contrib/sessions.rs"]
mod recipe;

use std::{assert_matches, time::Duration};

use phalanx::{Cluster, Config, Error, Map, testing::TestCluster};
use tokio::time::sleep;

use super::{lasting, ready, secs};
use crate::support::nodes::id;

const IDLE: u64 = 20;

/// Three nodes that have the session of alice.
async fn logged_in() -> (TestCluster, Vec<Map<u32>>) {
    let nodes = TestCluster::start(3).await.unwrap();
    let maps: Vec<Map<u32>> = nodes
        .iter()
        .map(|node| node.map("sessions").unwrap())
        .collect();
    maps[0].insert_with("alice", &1, lasting(IDLE)).unwrap();
    nodes
        .until("all have it", |_| {
            maps.iter().all(|map| map.contains_key("alice"))
        })
        .await;
    (nodes, maps)
}

/// Prolongs her session once a second.
async fn visit(sessions: &Map<u32>, seconds: u64) {
    for _ in 0..seconds {
        sleep(secs(1)).await;
        assert!(sessions.touch("alice", secs(IDLE)).unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn prolonging_undoes_neither_a_removal_nor_a_newer_value() {
    for newer in [None, Some(2)] {
        let (nodes, maps) = logged_in().await;
        nodes.partition(&[&[0]]);
        newer
            .map_or_else(
                || maps[0].remove("alice"),
                |value| maps[0].insert("alice", &value),
            )
            .unwrap();
        visit(&maps[2], 3 * IDLE).await;
        maps[2].touch("alice", secs(3_600)).unwrap();
        nodes.heal();
        nodes
            .until("all agree", |_| {
                maps.iter().all(|map| map.entries() == maps[0].entries())
            })
            .await;
        assert_eq!(maps[2].get("alice").as_deref(), newer.as_ref());
    }
}

#[tokio::test(start_paused = true)]
async fn a_session_in_use_is_written_once_in_half_its_time_and_ends_after_the_last_visit() {
    let (nodes, maps) = logged_in().await;
    let mut writes = nodes[2].watch(&"sessions".into());
    ready(&mut writes);
    visit(&maps[1], 3 * IDLE + 5).await;
    assert_eq!(ready(&mut writes).len(), 6);
    sleep(secs(IDLE)).await;
    assert!(maps.iter().all(Map::is_empty) && !maps[1].touch("alice", secs(IDLE)).unwrap());
}

#[tokio::test(start_paused = true)]
async fn with_and_without_a_cluster_prolonging_shortens_no_entry() {
    let nodes = TestCluster::start(1).await.unwrap();
    for node in [&nodes[0], &Cluster::new(Config::default()).unwrap()] {
        let sessions = node.map("sessions").unwrap();
        sessions.insert("permanent", &1).unwrap();
        for (key, ttl) in [("alice", IDLE), ("endless", IDLE), ("long", 3_600)] {
            sessions.insert_with(key, &1, lasting(ttl)).unwrap();
        }
        for (key, ttl) in [
            ("endless", Duration::MAX),
            ("long", Duration::ZERO),
            ("permanent", secs(1)),
        ] {
            assert!(sessions.touch(key, ttl).unwrap());
        }
        visit(&sessions, 2 * IDLE).await;
        sleep(secs(IDLE + 1)).await;
        assert!(
            sessions
                .entries()
                .keys()
                .eq(["endless", "long", "permanent"])
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_is_cut_off_neither_confirms_a_removal_nor_is_said_to_lack_the_entry() {
    let (nodes, maps) = logged_in().await;
    nodes.partition(&[&[2]]);
    let spread = maps[0]
        .remove_confirmed("alice", Duration::from_millis(300))
        .await
        .unwrap();
    assert_eq!(
        (spread.reached.len(), &spread.missing),
        (2, &[id("n2")].into())
    );
    let holders = nodes[0]
        .holders("sessions", "alice", Duration::from_millis(300))
        .await
        .unwrap();
    assert!(holders.confirmed.is_empty());
    assert_eq!(
        (holders.lacking, holders.silent),
        (spread.reached, spread.missing)
    );
    nodes.heal();
    assert_eq!(
        maps[0]
            .remove_confirmed("alice", secs(10))
            .await
            .unwrap()
            .reached
            .len(),
        3
    );
    assert!(nodes[2].get(&"sessions".into(), "alice").is_none());
}

#[tokio::test(start_paused = true)]
async fn a_backlog_refuses_only_the_removal_of_an_unknown_key() {
    let (nodes, maps) = logged_in().await;
    let pages = nodes[0].map("pages").unwrap();
    let page = "x".repeat(200_000);
    let mut keys = (0..1_000).map(|number| number.to_string());
    assert!(keys.any(|key| pages.insert(&key, &page).is_err()));

    maps[0].remove("alice").unwrap();
    maps[0].remove("alice").unwrap();
    assert_matches!(maps[0].remove("bob"), Err(Error::Overloaded { .. }));
}

#[tokio::test(start_paused = true)]
async fn a_stopped_node_refuses_to_prolong_even_a_fresh_session() {
    let (nodes, maps) = logged_in().await;
    nodes[1].stop().await.unwrap();

    for key in ["alice", "absent"] {
        assert_matches!(maps[1].touch(key, secs(IDLE)), Err(Error::NotRunning));
    }
}

#[tokio::test(start_paused = true)]
async fn each_session_keeps_its_own_expiry_while_others_come_and_go() {
    let nodes = TestCluster::start(1).await.unwrap();
    let keys: Vec<_> = (0..3_000).map(|number| number.to_string()).collect();
    for (key, ttl) in keys.iter().zip([IDLE, 3_600, 1].iter().cycle()) {
        nodes[0].write("sessions", key, &1, lasting(*ttl)).unwrap();
    }
    let sessions: Map<u32> = nodes[0].map("sessions").unwrap();

    sleep(secs(IDLE - 1)).await;
    for key in &keys {
        sessions.touch(key, secs(IDLE)).unwrap();
    }

    sleep(secs(IDLE - 1)).await;
    assert_eq!(sessions.len(), 2_000);
}
