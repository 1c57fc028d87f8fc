//! The path from the store to a map: its cost, its bounds, and the thread that decodes.

use std::sync::Mutex;
use std::time::Duration;

use phalanx_proto::types::state::{SyncableState, Value, WriteOptions};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{MapEntries, OpenMaps, paused_runtime, start_real_nodes};
use crate::testing::TestCluster;
use crate::{Cluster, Map};

/// Enough keys that the allocations of one more handshake do not affect the result.
const KEY_COUNT: u32 = 15_000;
const TIMEOUT: Duration = Duration::from_secs(60);
const MIB: i64 = 1 << 20;

/// Counts the allocations for writing the keys, and for the sync of a restarted node.
fn count_allocations(has_map: bool) -> [u64; 2] {
    let runtime = paused_runtime();
    let _entered = runtime.enter();
    let mut nodes = runtime.block_on(TestCluster::start(2)).unwrap();
    runtime.block_on(nodes[1].stop()).unwrap();

    let maps: Vec<Map<u32>> = if has_map {
        nodes
            .iter()
            .map(|node| node.map("users").unwrap())
            .collect()
    } else {
        Vec::new()
    };

    let writing = allocation_counter::measure(|| {
        for key in 0..KEY_COUNT {
            match maps.first() {
                Some(map) => map.insert(&key.to_string(), &key).unwrap(),
                None => _ = nodes[0].broadcast("users", key.to_string(), &key).unwrap(),
            }
        }
        runtime.block_on(sleep(Duration::from_secs(5)));
    });

    let syncing = allocation_counter::measure(|| {
        runtime.block_on(nodes.restart(1)).unwrap();
        runtime.block_on(nodes[1].wait_synced(TIMEOUT)).unwrap();
    });

    assert!(maps.iter().all(|map| map.len() == KEY_COUNT as usize));
    [writing.count_total, syncing.count_total]
}

#[test]
fn a_map_adds_under_two_allocations_for_each_key() {
    let has_map = true;
    let counts_with_map = count_allocations(has_map);
    let has_map = false;
    let counts_without_map = count_allocations(has_map);

    for (with_map, without_map) in counts_with_map.into_iter().zip(counts_without_map) {
        println!(
            "{KEY_COUNT} keys take {with_map} allocations with a map, and {without_map} without"
        );
        assert!(with_map < without_map + 2 * u64::from(KEY_COUNT));
    }
}

#[tokio::test(start_paused = true)]
async fn a_map_that_falls_far_behind_has_a_bounded_queue_and_reads_the_store_again() {
    let nodes = TestCluster::start(1).await.unwrap();
    let node = &nodes[0];
    let pages: Map<String> = node.map("pages").unwrap();
    for key in 0..2_000 {
        pages.insert(&key.to_string(), &String::new()).unwrap();
    }

    let memory = allocation_counter::measure(|| {
        for len in 200_000..=200_100 {
            node.broadcast("pages", "0", &"x".repeat(len)).unwrap();
        }
    });
    assert!(memory.bytes_current < 8 * MIB, "{memory:?}");

    node.remove("pages", "1").unwrap();
    pages.remove("2").unwrap();
    pages.insert("own", &String::new()).unwrap();
    sleep(Duration::from_secs(1)).await;

    assert_eq!(pages.len(), 1_999);
    assert_eq!(pages.get("0").unwrap().len(), 200_100);
    assert!(!pages.contains_key("1"));
    assert!(!pages.contains_key("2"));
}

#[tokio::test(start_paused = true)]
async fn only_the_tombstones_of_permanent_and_absent_keys_last_for_a_day() {
    let nodes = TestCluster::start(2).await.unwrap();
    let sessions = nodes[0].map("sessions").unwrap();
    let options = WriteOptions::new().with_ttl(TIMEOUT);
    sessions.insert_with("brief", &1, options).unwrap();
    sessions.insert("permanent", &1).unwrap();

    let keys = ["brief", "permanent", "absent"];
    for key in keys.repeat(2) {
        sessions.remove(key).unwrap();
    }

    // The tombstone of "brief" lasts until ten minutes after the entry would have expired.
    let tombstone_ttl = TIMEOUT + Duration::from_secs(600);
    let margin = Duration::from_secs(120);
    sleep(tombstone_ttl + margin).await;

    for node in nodes.iter() {
        let has_tombstones = keys.map(|key| has_last_write(node, key));
        assert_eq!(has_tombstones, [false, true, true]);
    }
}

fn has_last_write(node: &Cluster, key: &str) -> bool {
    let last_write = node
        .driver()
        .read_core(|core| core.as_store().last_write(&"sessions".into(), key));
    last_write.unwrap().is_some()
}

#[tokio::test(start_paused = true)]
async fn a_pass_applies_as_many_records_of_one_batch_as_of_many_batches() {
    let nodes = TestCluster::start(1).await.unwrap();
    let node = &nodes[0];
    let driver = node.driver();
    let maps = OpenMaps::default();
    let new_entries = MapEntries::<u32>::default;
    let (single_batch, single_entries) = maps.open(driver, "one".into(), new_entries).unwrap();
    let (many_batches, many_entries) = maps.open(driver, "many".into(), new_entries).unwrap();

    let mut batch = Vec::new();
    for number in 0..1_000_u32 {
        let key = number.to_string();
        let value = Value::encode(&number).unwrap();
        let version = node.next_version();
        let record = SyncableState::new("one", key, value, version, node.node_id());
        batch.push(record);
    }
    node.broadcast_many(batch).unwrap();

    for key in 0..1_000 {
        node.broadcast("many", key.to_string(), &key).unwrap();
    }

    // Each pass applies a budget of 256 records.
    for len in [256, 512, 768, 1_000] {
        single_batch.run_once(driver);
        many_batches.run_once(driver);
        assert_eq!(single_entries.rows().len(), len);
        assert_eq!(many_entries.rows().len(), len);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pass_applies_few_large_records() {
    let nodes = TestCluster::start(1).await.unwrap();
    let driver = nodes[0].driver();
    let maps = OpenMaps::default();
    let (replica, pages) = maps
        .open(driver, "pages".into(), MapEntries::<String>::default)
        .unwrap();

    let page = "x".repeat(100_000);
    for key in 0..10 {
        nodes[0].broadcast("pages", key.to_string(), &page).unwrap();
    }

    // Each page costs 98 of the budget's 256 units.
    replica.run_once(driver);
    assert_eq!(pages.rows().len(), 3);
}

#[tokio::test]
async fn the_task_that_answers_pings_decodes_no_value() {
    static THREADS: Mutex<Vec<Option<String>>> = Mutex::new(Vec::new());

    #[derive(Serialize, Deserialize)]
    #[serde(from = "u32")]
    struct Probe(u32);

    impl From<u32> for Probe {
        fn from(number: u32) -> Self {
            let thread = std::thread::current();
            THREADS.lock().unwrap().push(thread.name().map(Into::into));
            Self(number)
        }
    }

    let nodes = start_real_nodes(2).await;
    let probes = nodes[1].map::<Probe>("probes").unwrap();

    let steps = async {
        for number in 0..20 {
            nodes[0].broadcast("probes", "k", &number).unwrap();
            while probes.get("k").is_none_or(|probe| probe.0 != number) {
                sleep(Duration::from_millis(1)).await;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, steps).await.unwrap();

    let expected = vec![Some("phalanx-map".into()); 20];
    assert_eq!(*THREADS.lock().unwrap(), expected);
}
