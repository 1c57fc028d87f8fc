//! The limit on the store's size: what it refuses, and what it must not.

use std::{assert_matches, sync::Arc};

use phalanx::{
    Cluster, Error,
    state::{Applied, StateProvider, StateType, SyncableState, Value},
    testing::TestCluster,
};
use tokio::time::sleep;

use super::secs;

/// Ten of these fit into 1 MiB.
fn long_value() -> String {
    "x".repeat(100_000)
}

/// Nodes with these limits, in MiB.
async fn start(limits: &[usize]) -> TestCluster {
    let starting = TestCluster::start_with(limits.len(), |index, mut config| {
        config.max_store_mib = limits[index];
        config
    });
    starting.await.unwrap()
}

fn fill(node: &Cluster, count: usize) {
    for key in 0..count {
        node.broadcast("cache", key.to_string(), &long_value())
            .unwrap();
    }
}

fn records(node: &Cluster, name: &'static str, count: usize, value: &str) -> Vec<SyncableState> {
    let value = Value::encode(&value).unwrap();
    let record = |key: usize| {
        SyncableState::new(
            name,
            key.to_string(),
            value.clone(),
            node.next_version(),
            node.node_id(),
        )
    };
    (0..count).map(record).collect()
}

fn count(node: &Cluster, name: &str) -> usize {
    node.states(&StateType::shared(name.to_owned())).len()
}

#[tokio::test(start_paused = true)]
async fn a_full_store_refuses_only_the_writes_that_make_it_grow() {
    let nodes = start(&[1]).await;
    let node = &nodes[0];
    let map = node.map::<String>("sessions").unwrap();
    fill(node, 10);

    let error = node.broadcast("cache", "more", &long_value()).unwrap_err();
    let expected = "max-store-mib = 1; the largest types are cache (1 MiB);";
    assert!(error.to_string().contains(expected), "{error}");
    assert_matches!(
        map.insert("id", &long_value()),
        Err(Error::StoreFull { .. })
    );
    assert!(map.is_empty());

    fill(node, 10);
    node.remove("cache", "0").unwrap();
    map.insert("id", &long_value()).unwrap();
}

#[tokio::test(start_paused = true)]
async fn removing_small_records_makes_room_again_and_again_and_a_node_that_was_away_learns_of_it() {
    let nodes = start(&[1, 1]).await;
    let batch = |name| records(&nodes[0], name, 9_000, "");
    nodes[0].broadcast_many(batch("first")).unwrap();
    sleep(secs(5)).await;
    assert_eq!(count(&nodes[1], "first"), 9_000);

    nodes.partition(&[&[0], &[1]]);
    for (old, new) in [("first", "second"), ("second", "third"), ("third", "last")] {
        for key in 0..9_000 {
            nodes[0].remove(old, key.to_string()).unwrap();
        }
        sleep(secs(15)).await;
        assert_eq!(nodes[0].broadcast_many(batch(new)).unwrap(), 9_000);
    }

    nodes.heal();
    sleep(secs(90)).await;
    for node in nodes.iter() {
        let counts = ["first", "second", "third", "last"].map(|name| count(node, name));
        assert_eq!(counts, [0, 0, 0, 9_000]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_without_room_is_refused_whole_and_one_that_replaces_records_is_not() {
    let nodes = start(&[1]).await;
    let node = &nodes[0];

    for batch in [
        records(node, "cache", 11, &long_value()),
        records(node, "cache", 20_000, ""),
    ] {
        assert_matches!(
            node.broadcast_many(batch.clone()),
            Err(Error::StoreFull { .. })
        );
        let flushed = node.broadcast_many_flushed(batch, secs(5)).await;
        assert_matches!(flushed, Err(Error::StoreFull { .. }));
        assert_eq!(count(node, "cache"), 0);
    }

    for _ in 0..2 {
        assert_eq!(
            node.broadcast_many(records(node, "cache", 9_000, ""))
                .unwrap(),
            9_000
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_with_a_lower_limit_still_replicates_everything() {
    let mut nodes = start(&[8, 1]).await;
    fill(&nodes[0], 30);
    sleep(secs(30)).await;
    assert_eq!(count(&nodes[1], "cache"), 30);

    nodes.restart(1).await.unwrap();
    sleep(secs(30)).await;
    assert_eq!(count(&nodes[1], "cache"), 30);
    assert_matches!(
        nodes[1].broadcast("other", "key", &1),
        Err(Error::StoreFull { .. })
    );
}

/// A provider whose records never change.
struct Fixed(Vec<SyncableState>);

impl StateProvider for Fixed {
    fn provider_type(&self) -> StateType {
        "provided".into()
    }

    fn sync_state(&self) -> Vec<SyncableState> {
        self.0.clone()
    }

    fn apply_remote_state(&self, _: Vec<SyncableState>) -> Applied {
        Applied::default()
    }
}

#[tokio::test(start_paused = true)]
async fn the_refused_records_of_a_provider_are_offered_again_once_there_is_room() {
    let nodes = start(&[1]).await;
    let node = &nodes[0];
    fill(node, 8);
    let provider = Fixed(records(node, "provided", 5, &long_value()));
    node.register_provider(Arc::new(provider)).unwrap();
    let has_provided = |expected| move |nodes: &[Cluster]| count(&nodes[0], "provided") == expected;
    nodes.until("two records fit", has_provided(2)).await;

    for key in 0..3 {
        node.remove("cache", key.to_string()).unwrap();
    }

    nodes.until("all records fit", has_provided(5)).await;
}
