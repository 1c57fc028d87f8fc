//! Tests of maps that need the node's internals. The tests of the public API are in
//! `tests/api/state`.

mod closing;
mod model;
mod queue;

use std::sync::{Barrier, mpsc};
use std::time::Duration;

use phalanx_proto::{
    NodeId,
    types::state::{Options, StateType, Value, WriteOptions},
};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{OpenMaps, entries::MapEntries};
use crate::testing::TestCluster;
use crate::{Cluster, Config, identity::Authority};

fn paused_runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .unwrap()
}

/// Starts a cluster on real sockets, whose maps have real threads.
async fn start_real_nodes(count: usize) -> Vec<Cluster> {
    let authority = Authority::generate("test").unwrap();
    let mut nodes: Vec<Cluster> = Vec::new();
    for index in 0..count {
        let seeds = nodes
            .iter()
            .map(|seed| seed.local_node().address.to_string())
            .collect();
        let node_id = NodeId::new(format!("n{index}")).unwrap();
        let config = Config {
            enabled: true,
            bind_address: [127, 0, 0, 1].into(),
            bind_port: 0,
            seeds,
            identity: Some(authority.issue(&node_id).unwrap()),
            ..Config::default()
        };

        let node = Cluster::new(config).unwrap();
        node.start().await.unwrap();
        node.wait_synced(Duration::from_secs(60)).await.unwrap();
        nodes.push(node);
    }
    nodes
}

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
        let answer = node.driver().read_core(|_| {
            scope.spawn(|| {
                let sizes = [
                    routes.entries().len(),
                    online.get("alice").len(),
                    node.cluster_size(),
                ];
                let has_all = routes.get("/").is_some() && node.is_alive(&node.node_id());
                let alive_count = node.alive_nodes().len();
                sender.send((sizes, alive_count, has_all)).unwrap();
            });
            answers.recv_timeout(Duration::from_secs(60))
        });

        let expected_sizes = [1, 1, 1];
        let expected_alive_count = 1;
        assert_eq!(
            answer,
            Some(Ok((expected_sizes, expected_alive_count, true)))
        );
    });
}

#[tokio::test(start_paused = true)]
async fn an_entry_with_nothing_to_prolong_is_touched_while_the_core_is_locked() {
    const IDLE_TTL: Duration = Duration::from_mins(30);

    let nodes = TestCluster::start(2).await.unwrap();
    let [sessions, remote] = [0, 1].map(|index| nodes[index].map("sessions").unwrap());

    let options = WriteOptions::new().with_ttl(IDLE_TTL);
    sessions.insert_with("own", &1, options.clone()).unwrap();
    sessions.insert("permanent", &1).unwrap();
    remote.insert_with("remote", &1, options).unwrap();
    nodes
        .until("all entries arrive", |_| sessions.len() == 3)
        .await;

    let (sender, answers) = mpsc::channel();
    std::thread::scope(|scope| {
        let answer = nodes[0].driver().read_core(|_| {
            scope.spawn(|| {
                let keys = ["own", "remote", "permanent", "absent"];
                let is_present = keys.map(|key| sessions.touch(key, IDLE_TTL).unwrap());
                sender.send(is_present).unwrap();
            });
            answers.recv_timeout(Duration::from_secs(60))
        });
        assert_eq!(answer, Some(Ok([true, true, true, false])));
    });
}

#[tokio::test(start_paused = true)]
async fn a_record_that_is_being_decoded_does_not_replace_a_later_local_write() {
    static DECODING: Barrier = Barrier::new(2);

    #[derive(Serialize, Deserialize)]
    #[serde(from = "u32")]
    struct SlowValue(u32);

    impl From<u32> for SlowValue {
        fn from(number: u32) -> Self {
            if number == 1 {
                // The test makes its local write between the two waits.
                DECODING.wait();
                DECODING.wait();
            }
            Self(number)
        }
    }

    let nodes = TestCluster::start(1).await.unwrap();
    let driver = nodes[0].driver();
    let maps = OpenMaps::default();
    let (replica, entries) = maps
        .open(driver, "slow".into(), MapEntries::<SlowValue>::default)
        .unwrap();

    for is_removal in [false, true] {
        nodes[0].broadcast("slow", "k", &1).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| replica.run_once(driver));
            DECODING.wait();
            if is_removal {
                replica.remove("k").unwrap();
            } else {
                let value = Value::encode(&2).unwrap();
                replica.insert("k", value, Options::default()).unwrap();
            }
            DECODING.wait();
        });

        let expected = if is_removal { None } else { Some(2) };
        assert_eq!(entries.rows().get("k").map(|slow| slow.0), expected);
    }

    let shard = entries.rows().shard_of("k");
    let no_sequence_limit = u64::MAX;
    let keys = entries.rows().keys_in(shard, no_sequence_limit);
    assert!(keys.is_empty(), "the empty row was dropped");
}

/// A node moves to a later epoch without a restart if its clock was set back, or a peer has forged
/// its records.
#[tokio::test(start_paused = true)]
async fn a_node_that_changes_its_epoch_keeps_its_entries() {
    let nodes = TestCluster::start(2).await.unwrap();
    let maps: Vec<_> = nodes
        .iter()
        .map(|node| node.node_map("online").unwrap())
        .collect();

    for user in 0..3_000 {
        maps[0].insert(&user.to_string(), &()).unwrap();
    }
    nodes
        .until("the peer has all entries", |_| maps[1].len() == 3_000)
        .await;

    let epoch = nodes[0].local_node().epoch;
    let peer_id = nodes[1].node_id();
    let driver = nodes[0].driver();
    driver.command(|core, _| core.raise_epoch_for_records(&peer_id, epoch));
    sleep(Duration::from_secs(10)).await;

    let members = nodes[1].members();
    assert!(members.get(&nodes[0].node_id()).unwrap().epoch > epoch);
    assert_eq!(nodes[1].states(&StateType::per_node("online")).len(), 3_000);
    assert_eq!([maps[0].len(), maps[1].len()], [3_000; 2]);
}
