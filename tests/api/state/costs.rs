//! Counts packets and allocations of whole nodes on paused time, where the machine's load does not change them.

use std::time::Duration;

use phalanx::testing::TestCluster;
use tokio::{runtime::Builder, time::sleep};

const NODES: usize = 16;
const UPDATES: usize = 100;

#[test]
fn an_update_costs_each_node_few_packets_and_allocations() {
    let runtime = Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    let _clock = runtime.enter();
    let nodes = runtime.block_on(TestCluster::start(NODES)).unwrap();
    runtime.block_on(sleep(Duration::from_secs(20)));
    let before = packets_sent(&nodes);
    let allocations = allocation_counter::measure(|| runtime.block_on(write_ten_a_second(&nodes)));
    let packets = for_each_delivery(packets_sent(&nodes) - before);
    let allocations = for_each_delivery(allocations.count_total);
    println!("each node and update: {packets:.2} packets, {allocations:.0} allocations");
    assert!(nodes.iter().all(|node| node.stats().gossip.counters.records_held == UPDATES as u64));
    // The nodes draw the phases of their timers, which moves the counts by a few percent.
    assert!(packets < 4.9, "{packets}");
    assert!(allocations < 120.0, "{allocations}");
}

async fn write_ten_a_second(nodes: &TestCluster) {
    for update in 0..UPDATES {
        nodes[update % NODES].broadcast("updates", update.to_string(), &update).unwrap();
        sleep(Duration::from_millis(100)).await;
    }
}

fn packets_sent(nodes: &TestCluster) -> u64 {
    let pairs = nodes.iter().flat_map(|node| nodes.iter().map(|peer| node.explain(&peer.node_id())));
    pairs.filter_map(|explained| Some(explained?.connection?.packets_sent)).sum()
}

#[expect(clippy::cast_precision_loss, reason = "the counts are small")]
fn for_each_delivery(count: u64) -> f64 {
    count as f64 / (NODES * UPDATES) as f64
}
