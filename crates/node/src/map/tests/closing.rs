//! Maps that have neither entries nor handles are closed.

use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::sleep;

use super::paused_runtime;
use crate::testing::TestCluster;
use crate::{Cluster, Config, Map};

const MAP_COUNT: usize = 500;
/// The memory of 40 maps, in bytes.
const BYTES_MAX: i64 = 1 << 20;

fn open_many(node: &Cluster) -> impl Iterator<Item = Map<u32>> {
    (0..MAP_COUNT).map(|number| node.map(&format!("tenant-{number}")).unwrap())
}

#[test]
fn empty_maps_free_their_memory_when_their_handles_are_dropped() {
    let runtime = paused_runtime();
    let _entered = runtime.enter();
    let nodes = runtime.block_on(TestCluster::start(1)).unwrap();

    let memory = allocation_counter::measure(|| {
        let maps: Vec<_> = open_many(&nodes[0]).collect();
        runtime.block_on(sleep(Duration::from_secs(1)));
        drop(maps);
        runtime.block_on(sleep(Duration::from_secs(1)));
    });
    assert!(memory.bytes_current < BYTES_MAX, "{memory:?}");
}

#[test]
fn a_node_that_was_never_started_closes_its_empty_maps_and_keeps_the_others() {
    let node = Cluster::new(Config::default()).unwrap();
    node.map("routes").unwrap().insert("/", &1).unwrap();

    let memory = allocation_counter::measure(|| open_many(&node).for_each(drop));
    assert!(memory.bytes_current < BYTES_MAX, "{memory:?}");
    assert!(node.map::<i32>("routes").unwrap().contains_key("/"));
}

#[test]
fn opening_an_empty_map_for_each_request_builds_it_once() {
    let node = Cluster::new(Config::default()).unwrap();
    open_many(&node).for_each(drop);
    let is_banned = || node.map::<()>("bans").unwrap().contains_key("192.0.2.7");
    assert!(!is_banned());

    let memory = allocation_counter::measure(|| assert!(!is_banned()));
    assert!(memory.bytes_total < 1_000, "{memory:?}");
}

#[tokio::test(start_paused = true)]
async fn a_stream_keeps_its_map_open_and_a_closed_map_opens_with_the_stored_entries() {
    let nodes = TestCluster::start(2).await.unwrap();
    let mut online = nodes[0].node_map::<u32>("online").unwrap().changes();
    drop(nodes[0].map::<u32>("routes").unwrap());
    open_many(&nodes[0]).for_each(drop);

    let remote_online = nodes[1].node_map("online").unwrap();
    remote_online.insert("alice", &1).unwrap();
    drop(remote_online);
    nodes[1].map("routes").unwrap().insert("/", &1).unwrap();
    sleep(Duration::from_secs(1)).await;

    let ready_item = online.next().now_or_never().unwrap();
    let (key, _) = ready_item.unwrap();
    assert_eq!(key, "alice");
    assert!(nodes[0].map::<u32>("routes").unwrap().contains_key("/"));
}
