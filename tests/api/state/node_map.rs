//! A per-node map: whose entries it shows, and what departed nodes leave behind.

use phalanx::{Config, NodeMap, state::StateType, testing::TestCluster};
use tokio::time::sleep;

use super::{lasting, ready, secs};

fn online(nodes: &TestCluster) -> Vec<NodeMap<u32>> {
    nodes
        .iter()
        .map(|node| node.node_map("online").unwrap())
        .collect()
}

fn hosts(online: &NodeMap<u32>) -> Vec<String> {
    online
        .get("alice")
        .keys()
        .map(ToString::to_string)
        .collect()
}

#[tokio::test(start_paused = true)]
async fn entries_stay_through_a_suspicion_vanish_at_a_death_and_return_after_a_partition() {
    let nodes = TestCluster::start(3).await.unwrap();
    let maps = online(&nodes);
    maps[1].insert("alice", &1).unwrap();
    maps[2].insert("alice", &2).unwrap();
    nodes
        .until("both are known", |_| hosts(&maps[0]) == ["n1", "n2"])
        .await;
    nodes.partition(&[&[2]]);
    let mut was_suspected = false;
    while hosts(&maps[0]) == ["n1", "n2"] {
        was_suspected |= nodes[0].is_suspected(&nodes[2].node_id());
        sleep(secs(1) / 10).await;
    }
    assert!(was_suspected && nodes[0].is_dead(&nodes[2].node_id()));
    nodes.heal();
    nodes
        .until("it is back", |_| {
            maps.iter().all(|map| hosts(map) == ["n1", "n2"])
        })
        .await;
    maps[2].remove("alice").unwrap();
    nodes
        .until("only its own is removed", |_| hosts(&maps[0]) == ["n1"])
        .await;
    nodes[1].stop().await.unwrap();
    let took = nodes
        .until("the other has left", |_| maps.iter().all(NodeMap::is_empty))
        .await;
    assert!(took < secs(1));
}

#[tokio::test(start_paused = true)]
async fn a_restart_that_no_peer_takes_for_a_death_ends_the_entries() {
    let mut nodes = TestCluster::start(2).await.unwrap();
    let maps = online(&nodes);
    maps[1]
        .insert_confirmed("alice", &1, secs(5))
        .await
        .unwrap();
    nodes.crash(1);
    nodes.restart(1).await.unwrap();
    maps[1].insert("bob", &1).unwrap();
    sleep(secs(5)).await;
    assert!(maps.iter().all(|map| map.entries().keys().eq(["bob"])));
    maps[1].insert("alice", &1).unwrap();
    nodes
        .until("the same value counts again", |_| hosts(&maps[0]) == ["n1"])
        .await;
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn leases_are_renewed_unseen_and_end_with_their_run_also_on_a_node_without_the_map() {
        let short_leases = |_, mut config: Config| {
            config.dead_node_reclaim = secs(60);
            config
        };
        let mut nodes = TestCluster::start_with(3, short_leases).await.unwrap();
        let of = StateType::per_node("online");
        let writer = nodes[2].node_map("online").unwrap();
        writer.insert("alice", &1).unwrap();
        writer.insert("brief", &1).unwrap();
        writer.insert_with("brief", &1, lasting(1)).unwrap();
        writer.insert("removed", &1).unwrap();
        nodes[2].remove(&of, "removed").unwrap();
        drop(writer);
        sleep(secs(5)).await;
        let mut changes = nodes[1].node_map::<u32>("online").unwrap().changes();
        assert_eq!(ready(&mut changes).len(), 1);
        sleep(secs(150)).await;
        assert_eq!(
            (ready(&mut changes).len(), nodes[0].states(&of).len()),
            (0, 1)
        );
        nodes.crash(2);
        nodes.restart(2).await.unwrap();
        sleep(secs(61)).await;
        assert!(nodes.iter().all(|node| node.states(&of).is_empty()));
    }
}
