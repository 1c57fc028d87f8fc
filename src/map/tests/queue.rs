//! The way from the store to a map: its cost, its bounds, and the thread that decodes.

use std::sync::Mutex;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{on_paused_time, real_nodes};
use crate::testing::TestCluster;
use crate::{Map, WriteOptions};

/// So many that a handshake more or less does not count.
const KEYS: u32 = 15_000;
const LIMIT: Duration = Duration::from_secs(60);

/// The allocations for writing the keys, and for a newcomer's sync.
fn allocations(has_map: bool) -> [u64; 2] {
    let runtime = on_paused_time();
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
        for key in 0..KEYS {
            match maps.first() {
                Some(map) => map.insert(&key.to_string(), &key).unwrap(),
                None => _ = nodes[0].broadcast("users", key.to_string(), &key).unwrap(),
            }
        }
        runtime.block_on(sleep(Duration::from_secs(5)));
    });
    let syncing = allocation_counter::measure(|| {
        runtime.block_on(nodes.restart(1)).unwrap();
        runtime.block_on(nodes[1].wait_synced(LIMIT)).unwrap();
    });
    assert!(maps.iter().all(|map| map.len() == KEYS as usize));
    [writing.count_total, syncing.count_total]
}

#[test]
fn a_map_adds_under_two_allocations_for_each_key() {
    for (with, without) in allocations(true).into_iter().zip(allocations(false)) {
        println!("{KEYS} keys take {with} allocations with a map, and {without} without");
        assert!(with < without + 2 * u64::from(KEYS));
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
    let held = allocation_counter::measure(|| {
        for len in 200_000..=200_100 {
            node.broadcast("pages", "0", &"x".repeat(len)).unwrap();
        }
    });
    assert!(held.bytes_current < 8 << 20, "{held:?}");
    node.remove("pages", "1").unwrap();
    pages.remove("2").unwrap();
    pages.insert("own", &String::new()).unwrap();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(
        (pages.len(), pages.get("0").unwrap().len()),
        (1_999, 200_100)
    );
    assert!(!pages.contains_key("1") && !pages.contains_key("2"));
}

#[tokio::test(start_paused = true)]
async fn only_the_tombstones_of_permanent_and_absent_keys_last_for_a_day() {
    let nodes = TestCluster::start(2).await.unwrap();
    let sessions = nodes[0].map("sessions").unwrap();
    sessions
        .insert_with("brief", &1, WriteOptions::new().with_ttl(LIMIT))
        .unwrap();
    sessions.insert("permanent", &1).unwrap();
    let keys = ["brief", "permanent", "absent"];
    for key in keys {
        sessions.remove(key).unwrap();
    }
    sleep(LIMIT * 13).await;
    for node in nodes.iter() {
        let has = |key| {
            node.driver()
                .read_core(|core| core.last_write(&"sessions".into(), key))
                .unwrap()
                .is_some()
        };
        assert_eq!(keys.map(has), [false, true, true]);
    }
}

#[tokio::test]
async fn the_task_that_answers_pings_decodes_only_small_values_with_a_quick_decoder() {
    static ON_THREAD: Mutex<Vec<bool>> = Mutex::new(Vec::new());
    #[derive(Serialize, Deserialize)]
    #[serde(from = "String")]
    struct Probe;
    impl From<String> for Probe {
        fn from(text: String) -> Self {
            if text == "slow" {
                let (_silent, answers) = std::sync::mpsc::channel::<()>();
                answers.recv_timeout(Duration::from_millis(20)).unwrap_err();
            }
            ON_THREAD
                .lock()
                .unwrap()
                .push(std::thread::current().name() == Some("phalanx-map"));
            Self
        }
    }
    let nodes = real_nodes(2).await;
    nodes[1].map::<Probe>("probes").unwrap();
    let is_on_thread = async |text: &str| {
        nodes[0].broadcast("probes", "k", text).unwrap();
        while ON_THREAD.lock().unwrap().is_empty() {
            sleep(Duration::from_millis(1)).await;
        }
        ON_THREAD.lock().unwrap().remove(0)
    };
    let steps = async {
        for text in ["slow", "slow", "quick", "slow"] {
            assert!(is_on_thread(text).await);
        }
        while is_on_thread("quick").await {}
        assert!(is_on_thread(&"large".repeat(1_000)).await);
    };
    tokio::time::timeout(LIMIT, steps).await.unwrap();
}
