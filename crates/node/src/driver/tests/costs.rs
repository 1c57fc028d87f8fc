//! Counts the packets of complete nodes on paused time, where the machine's load does not change
//! them.

use std::time::Duration;

use tokio::time::sleep;

use crate::testing::TestCluster;

const NODES: usize = 16;
const UPDATES: usize = 100;

fn packets_sent(nodes: &TestCluster) -> u64 {
    let explanations = nodes
        .iter()
        .flat_map(|node| nodes.iter().map(|peer| node.explain(&peer.node_id())));
    explanations
        .flatten()
        .filter_map(|explanation| explanation.connection)
        .map(|connection| connection.packets_sent)
        .sum()
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_update_costs_each_node_under_five_packets() {
        let nodes = TestCluster::start(NODES).await.unwrap();
        sleep(Duration::from_secs(20)).await;

        let before = packets_sent(&nodes);
        for update in 0..UPDATES {
            let writer = &nodes[update % NODES];
            let key = update.to_string();
            writer.broadcast("updates", key, &update).unwrap();
            sleep(Duration::from_millis(100)).await;
        }

        let packets = packets_sent(&nodes) - before;
        let deliveries = (NODES * UPDATES) as u64;
        println!("{packets} packets for {deliveries} deliveries");

        for node in nodes.iter() {
            assert_eq!(node.stats().gossip.counters.records_held, UPDATES as u64);
        }
        assert!(packets < 5 * deliveries);
    }
}
