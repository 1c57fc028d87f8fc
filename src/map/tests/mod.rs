//! Tests of maps that need the node's inner parts. `tests/api/state` has those of the public calls.

mod model;

use std::sync::{Barrier, mpsc};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::feed::Follower as _;
use super::{OpenMaps, entries::MapEntries};
use crate::testing::TestCluster;
use crate::{Options, StateChange, StateType, Value};

#[tokio::test(start_paused = true)]
async fn maps_and_members_are_read_while_the_core_is_locked() {
    let nodes = TestCluster::start(1).await.unwrap();
    let node = &nodes[0];
    let routes = node.map("routes").unwrap();
    let online = node.node_map("online").unwrap();
    routes.insert("/", &1).unwrap();
    online.insert("alice", &()).unwrap();
    let (sender, answers) = mpsc::channel();
    std::thread::scope(|scope| {
        let answer = node.driver().read(|_| {
            scope.spawn(|| {
                let sizes = [routes.entries().len(), online.get("alice").len(), node.cluster_size()];
                let has_all = routes.get("/").is_some() && node.is_alive(&node.node_id());
                sender.send((sizes, node.alive_nodes().len(), has_all)).unwrap();
            });
            answers.recv_timeout(Duration::from_secs(60))
        });
        assert_eq!(answer, Some(Ok(([1; 3], 1, true))));
    });
}

#[tokio::test(start_paused = true)]
async fn a_record_that_is_being_decoded_does_not_replace_a_later_write_of_the_program() {
    static DECODING: Barrier = Barrier::new(2);
    #[derive(Serialize, Deserialize)]
    #[serde(from = "u32")]
    struct Slow(u32);
    impl From<u32> for Slow {
        fn from(number: u32) -> Self {
            if number == 1 {
                DECODING.wait();
                DECODING.wait();
            }
            Self(number)
        }
    }
    let nodes = TestCluster::start(1).await.unwrap();
    let driver = nodes[0].driver();
    let maps = OpenMaps::default();
    let (replica, entries) = maps.open(driver, "slow".into(), MapEntries::<Slow>::default).unwrap();
    let new = nodes[0].broadcast("slow", "k", &1).unwrap().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| replica.apply(driver, &[(StateChange::Put { new, old: None }, 0)]));
        DECODING.wait();
        replica.insert("k", Value::encode(&2).unwrap(), Options::default()).unwrap();
        DECODING.wait();
    });
    assert_eq!(entries.views().get("k").unwrap().0, 2);
}

/// A node moves to a later epoch without a restart if its clock was set back, or a peer has forged its records.
#[tokio::test(start_paused = true)]
async fn a_node_that_changes_its_epoch_keeps_its_entries() {
    let nodes = TestCluster::start(2).await.unwrap();
    let maps: Vec<_> = nodes.iter().map(|node| node.node_map("online").unwrap()).collect();
    for user in 0..3_000 {
        maps[0].insert(&user.to_string(), &()).unwrap();
    }
    nodes.until("they are spread", |_| maps[1].len() == 3_000).await;
    let epoch = nodes[0].local_node().epoch;
    nodes[0].driver().command(|core, _| core.raise_epoch_for_records(&nodes[1].node_id(), epoch));
    sleep(Duration::from_secs(10)).await;
    assert!(nodes[1].members().get(&nodes[0].node_id()).unwrap().epoch > epoch);
    assert_eq!(nodes[1].states(&StateType::per_node("online")).len(), 3_000);
    assert_eq!([maps[0].len(), maps[1].len()], [3_000; 2]);
}
