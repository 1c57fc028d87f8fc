//! Compares maps, and the copies that readers build from their streams, with the store.

use std::{assert_matches, collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::{FutureExt as _, Stream, StreamExt as _};
use phalanx_proto::{
    Error, NodeId,
    proto::testing::cases,
    types::state::{StateChange, StateType, WriteOptions},
};
use proptest::prelude::*;
use tokio::time::sleep;

use super::{paused_runtime, start_real_nodes};
use crate::testing::TestCluster;
use crate::{Cluster, Map, MapChanges, NodeMap, driver::StateStream};

const NODE_COUNT: usize = 3;
/// More keys than the queue of a `watch` holds.
const BURST_LEN: u32 = 1_300;
/// The number of adjacent keys among which a racing thread chooses.
const KEY_WINDOW_LEN: u32 = 4;
/// The number of operations after which that window moves on by one key.
const OPERATIONS_PER_WINDOW: u32 = 8;
/// The distance between the first random seeds of two rounds. It exceeds the number of threads.
const RNG_SEEDS_PER_ROUND: u64 = 10;

/// The number of the writer's run, and a value.
type Session = (u32, u32);
type Sessions = BTreeMap<NodeId, Arc<Session>>;

#[derive(Clone, Debug)]
enum Step {
    Insert { keys: u32, ttl: Option<u64> },
    Remove { keys: u32 },
    Touch { ttl: u64 },
    WriteUnreadable,
    Read { items: usize },
    Reopen,
    Isolate,
    Heal,
    Crash,
    Stop,
    Wait { millis: u64 },
}

/// Steps, each with its node and its first key.
fn steps() -> impl Strategy<Value = Vec<(usize, u32, Step)>> {
    let keys = || prop_oneof![7 => 1..5_u32, 1 => Just(BURST_LEN)];
    let insert = (keys(), proptest::option::of(0..20_u64))
        .prop_map(|(keys, ttl)| Step::Insert { keys, ttl });

    let step = prop_oneof![
        8 => insert,
        4 => keys().prop_map(|keys| Step::Remove { keys }),
        3 => (0..50_u64).prop_map(|ttl| Step::Touch { ttl }),
        1 => Just(Step::WriteUnreadable),
        4 => prop_oneof![1..10_usize, 1..2_000_usize].prop_map(|items| Step::Read { items }),
        1 => Just(Step::Reopen),
        2 => Just(Step::Isolate),
        1 => Just(Step::Heal),
        1 => Just(Step::Crash),
        1 => Just(Step::Stop),
        6 => prop_oneof![0..20_u64, 0..15_000_u64].prop_map(|millis| Step::Wait { millis }),
    ];

    proptest::collection::vec((0..NODE_COUNT, 0..8_u32, step), 25..40)
}

/// A copy that a reader builds from `changes`.
struct StreamCopy<V> {
    changes: MapChanges<V>,
    entries: BTreeMap<String, Arc<V>>,
}

impl<V> StreamCopy<V> {
    fn new(changes: MapChanges<V>) -> Self {
        Self {
            changes,
            entries: BTreeMap::new(),
        }
    }

    fn read(&mut self, items: usize) {
        for (key, value) in take_ready(&mut self.changes, items) {
            if let Some(value) = value {
                self.entries.insert(key, value);
            } else {
                let removed = self.entries.remove(&key);
                assert!(removed.is_some(), "the reader never had {key}");
            }
        }
    }
}

fn take_ready<S: Stream + Unpin>(stream: &mut S, items: usize) -> Vec<S::Item> {
    std::iter::from_fn(|| stream.next().now_or_never().flatten())
        .take(items)
        .collect()
}

/// The maps and readers of one node.
struct Application {
    prices: Map<u32>,
    online: NodeMap<Session>,
    prices_copy: StreamCopy<u32>,
    online_copy: StreamCopy<Sessions>,
    watch: StateStream,
    watched_versions: BTreeMap<String, u64>,
}

impl Application {
    fn open(node: &Cluster) -> Self {
        let prices = node.map("prices").unwrap();
        let online = node.node_map("online").unwrap();
        Self {
            prices_copy: StreamCopy::new(prices.changes()),
            online_copy: StreamCopy::new(online.changes()),
            prices,
            online,
            watch: node.watch(&"prices".into()),
            watched_versions: BTreeMap::new(),
        }
    }

    fn insert(&self, node: &Cluster, key: &str, session: Session, ttl: Option<u64>) {
        let options = match ttl {
            Some(ttl) => WriteOptions::new().with_ttl(Duration::from_secs(ttl)),
            None => WriteOptions::new(),
        };
        let (_run, price) = session;
        self.prices
            .insert_with(key, &price, options.clone())
            .unwrap();
        self.online.insert_with(key, &session, options).unwrap();

        assert_eq!(self.prices.get(key).as_deref(), Some(&price));
        assert_eq!(*self.online.get(key)[&node.node_id()], session);
    }

    fn remove(&self, node: &Cluster, key: &str) {
        self.prices.remove(key).unwrap();
        self.online.remove(key).unwrap();

        assert!(!self.prices.contains_key(key));
        assert!(!self.online.get(key).contains_key(&node.node_id()));
    }

    fn read(&mut self, items: usize) {
        self.prices_copy.read(items);
        self.online_copy.read(items);

        for change in take_ready(&mut self.watch, items) {
            match change {
                StateChange::Put { new, .. } => {
                    self.watched_versions.insert(new.key, new.version);
                }
                StateChange::Removed { old } | StateChange::Expired { old } => {
                    self.watched_versions.remove(&old.key);
                }
                StateChange::Lagged { .. } => {}
                other => panic!("an unknown change: {other:?}"),
            }
        }
    }

    /// Names a copy that differs from the node's store. `runs` has the current run of each node.
    fn find_difference(
        &mut self,
        node: &Cluster,
        runs: &BTreeMap<NodeId, u32>,
    ) -> Option<&'static str> {
        self.read(usize::MAX);

        let stored = node.states(&"prices".into());
        let prices: BTreeMap<_, _> = stored
            .iter()
            .filter_map(|record| {
                let price = record.value.decode().ok()?;
                Some((record.key.clone(), price))
            })
            .collect();
        let unreadable = stored.len() - prices.len();
        let versions: BTreeMap<_, _> = stored
            .into_iter()
            .map(|record| (record.key, record.version))
            .collect();
        let online = visible_sessions(node, runs);

        if self.prices.entries() != prices || self.prices.len() != prices.len() {
            Some("the map")
        } else if self.prices_copy.entries != prices {
            Some("the copy of the map")
        } else if self.prices.unreadable() != unreadable {
            Some("the unreadable entries")
        } else if self.watched_versions != versions {
            Some("the watch")
        } else if self.online.entries() != online {
            Some("the node map")
        } else if self.online_copy.entries != online {
            Some("the copy of the node map")
        } else {
            None
        }
    }
}

/// The stored sessions that members have written in their current runs.
fn visible_sessions(
    node: &Cluster,
    runs: &BTreeMap<NodeId, u32>,
) -> BTreeMap<String, Arc<Sessions>> {
    let mut online = BTreeMap::<String, Arc<Sessions>>::new();
    for record in node.states(&StateType::per_node("online")) {
        let session: Arc<Session> = record.value.decode().unwrap();
        let (run, _) = *session;
        let is_member = node.members().get(&record.source_node).is_some();
        if is_member && run == runs[&record.source_node] {
            let sessions = online.entry(record.key).or_default();
            Arc::make_mut(sessions).insert(record.source_node, session);
        }
    }
    online
}

/// Writes keys that other threads and nodes write too, and one key of its own, which it must read
/// back.
fn write_at_random(node: &Cluster, seed: u64) {
    let mut app = Application::open(node);
    let mut rng = fastrand::Rng::with_seed(seed);
    let private_key = format!("own-{seed}");

    for number in 0..400 {
        let first_key = number / OPERATIONS_PER_WINDOW;
        let key = rng.u32(first_key..first_key + KEY_WINDOW_LEN).to_string();
        let ttl = Duration::from_millis(rng.u64(..50));
        match rng.u8(..10) {
            0 => app.prices.insert(&key, &number).unwrap(),
            1 => {
                let options = WriteOptions::new().with_ttl(ttl);
                app.prices.insert_with(&key, &number, options).unwrap();
            }
            2 => app.prices.remove(&key).unwrap(),
            3 => _ = app.prices.touch(&key, ttl).unwrap(),
            4 => _ = node.broadcast("prices", key, "text").unwrap(),
            5 => app.online.insert(&key, &(0, number)).unwrap(),
            6 => app.online.remove(&key).unwrap(),
            7 => app.insert(node, &private_key, (0, number), None),
            8 => app.read(10),
            _ => {
                // The removal overtakes this write, which is still in the map's queue.
                let key = private_key.clone();
                node.broadcast("prices", key, &number).unwrap();
                app.remove(node, &private_key);
            }
        }
    }
}

async fn run(steps: Vec<(usize, u32, Step)>) {
    let mut nodes = TestCluster::start(NODE_COUNT).await.unwrap();
    let mut apps: Vec<_> = nodes.iter().map(Application::open).collect();
    let mut runs: BTreeMap<_, _> = nodes.iter().map(|node| (node.node_id(), 0)).collect();

    for (step_number, (index, first_key, step)) in (1..).zip(steps) {
        let node = nodes[index].clone();
        if !node.is_running() {
            let result = apps[index].prices.insert("0", &0);
            assert_matches!(result, Err(Error::NotRunning));

            runs.insert(node.node_id(), step_number);
            nodes.restart(index).await.unwrap();
        }

        match step {
            Step::Insert { keys, ttl } => {
                let session = (runs[&node.node_id()], step_number);
                for key in first_key..first_key + keys {
                    apps[index].insert(&node, &key.to_string(), session, ttl);
                }
            }
            Step::Remove { keys } => {
                for key in first_key..first_key + keys {
                    apps[index].remove(&node, &key.to_string());
                }
            }
            Step::Touch { ttl } => {
                let key = first_key.to_string();
                let ttl = Duration::from_secs(ttl);
                apps[index].prices.touch(&key, ttl).unwrap();
            }
            Step::WriteUnreadable => {
                let key = first_key.to_string();
                node.broadcast("prices", key, "text").unwrap();
            }
            Step::Read { items } => apps[index].read(items),
            Step::Reopen => {
                drop(apps.remove(index));
                apps.insert(index, Application::open(&node));
            }
            Step::Isolate => nodes.partition(&[&[index]]),
            Step::Heal => nodes.heal(),
            Step::Crash => nodes.crash(index),
            Step::Stop => node.stop().await.unwrap(),
            Step::Wait { millis } => sleep(Duration::from_millis(millis)).await,
        }
    }

    nodes.heal();
    for index in 0..NODE_COUNT {
        if !nodes[index].is_running() {
            let final_run = u32::MAX;
            runs.insert(nodes[index].node_id(), final_run);
            nodes.restart(index).await.unwrap();
        }
    }

    let is_converged =
        |nodes: &[Cluster]| nodes.iter().all(|node| node.cluster_size() == NODE_COUNT);
    nodes.until("membership converges", is_converged).await;
    sleep(Duration::from_secs(60)).await;

    for (app, node) in apps.iter_mut().zip(nodes.iter()) {
        assert_eq!(app.find_difference(node, &runs), None, "{node:?}");
    }
    for app in &apps {
        assert_eq!(app.prices.entries(), apps[0].prices.entries());
    }
}

mod slow {
    use super::*;

    #[test]
    fn maps_and_their_copies_equal_the_store_after_bursts_partitions_expiry_and_restarts() {
        let config = ProptestConfig {
            max_shrink_iters: 50,
            ..ProptestConfig::with_cases(cases::count(80))
        };
        proptest!(config, |(steps in steps())| {
            paused_runtime().block_on(run(steps));
        });
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn maps_and_their_copies_equal_the_store_after_threads_have_raced() {
        let nodes = start_real_nodes(NODE_COUNT).await;
        let mut apps: Vec<_> = nodes.iter().map(Application::open).collect();
        let runs = nodes.iter().map(|node| (node.node_id(), 0)).collect();
        let rounds = if cases::all() { 10 } else { 3 };

        for round in 0..rounds {
            std::thread::scope(|scope| {
                // Each node gets two threads.
                let node_by_thread = nodes.iter().chain(&nodes);
                let rng_seeds = (round * RNG_SEEDS_PER_ROUND)..;
                for (seed, node) in rng_seeds.zip(node_by_thread) {
                    scope.spawn(move || write_at_random(node, seed));
                }
            });

            let started_at = crate::util::clock::monotonic();
            for (app, node) in apps.iter_mut().zip(&nodes) {
                while let Some(copy) = app.find_difference(node, &runs) {
                    assert!(
                        started_at.elapsed() < Duration::from_secs(60),
                        "{copy} of {node:?} in round {round}"
                    );
                    sleep(Duration::from_millis(10)).await;
                }
            }
        }
    }
}
