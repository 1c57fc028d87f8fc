//! Tables of complete nodes, on a network in memory and on paused time.
//!
//! The *feed* is the task that passes the cluster's records and members to the tables. A *full
//! read* passes all stored records to a table again. The *core* is the node's protocol state
//! machine, which owns the store of records.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use phalanx_node::{
    Cluster, Config,
    driver::ANY_RECORD,
    identity::Authority,
    internals::ClusterInternals,
    net::memory::{self, LinkConditions},
};
use phalanx_proto::{
    NodeId,
    proto::testing::cases,
    types::state::{Options, StateType, Value},
};
use tokio::time::{sleep, timeout};
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

use super::AttachedTable;
use crate::lb::{
    Counters,
    circuit::{CircuitBreakers, CircuitState},
    drain::{Drain, Drains},
    health::{Health, HealthLogic, HealthRule, HealthRules, HealthStatus, HealthTable},
};

const PORT: u16 = 7946;
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The number of polls after which a wait fails: a minute's worth.
const POLLS_MAX: u32 = 60_000;

/// Starts connected nodes, named from `n1`.
async fn start_nodes(size: u8) -> Vec<Cluster> {
    memory::simulate(LinkConditions::default());
    let authority = Authority::generate("edge").unwrap();

    let mut nodes = Vec::new();
    for number in 1..=size {
        let node_id = NodeId::new(format!("n{number}")).unwrap();
        let seeds = if number == 1 {
            Vec::new()
        } else {
            vec![address(1).to_string()]
        };
        let mut config = Config::default();
        config.enabled = true;
        config.bind_address = address(number).ip();
        config.bind_port = PORT;
        config.seeds = seeds;
        config.identity = Some(authority.issue(&node_id).unwrap());

        let cluster = Cluster::new(config).unwrap();
        cluster.start().await.unwrap();
        nodes.push(cluster);
    }

    let expected_size = usize::from(size);
    let has_all_members = |node: &Cluster| node.cluster_size() == expected_size;
    let is_connected = || nodes.iter().all(has_all_members);
    wait_until("every node sees all members", is_connected).await;

    nodes
}

fn address(number: u8) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::new(10, 0, 0, number), PORT))
}

async fn wait_until(label: &str, mut condition: impl FnMut() -> bool) {
    for _ in 0..POLLS_MAX {
        if condition() {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }

    panic!("timed out waiting until: {label}");
}

/// Whether the circuit of the backend `b` has this state in all tables.
fn all_have_state(tables: &[CircuitBreakers], state: CircuitState) -> bool {
    tables.iter().all(|table| table.state("b") == state)
}

#[tokio::test(start_paused = true)]
async fn a_circuit_that_nobody_tries_does_not_stay_half_open() {
    let nodes = start_nodes(2).await;
    let tables: Vec<_> = nodes
        .iter()
        .map(|node| CircuitBreakers::attach(node).unwrap())
        .collect();

    // A circuit stays half open for 30 s.
    tables[0].half_open("b").unwrap();
    sleep(Duration::from_secs(29)).await;
    assert!(all_have_state(&tables, CircuitState::HalfOpen));

    sleep(Duration::from_secs(2)).await;
    assert!(all_have_state(&tables, CircuitState::Closed));
}

#[tokio::test(start_paused = true)]
async fn a_query_of_all_nodes_accepts_the_longest_time_limit() {
    let nodes = start_nodes(1).await;
    let fleet = crate::lb::Fleet::attach(&nodes[0]).unwrap();

    assert!(fleet.everywhere(Duration::MAX).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn briefly_disabling_a_type_loses_none_of_the_nodes_reports() {
    let nodes = start_nodes(2).await;
    let tables: Vec<_> = nodes
        .iter()
        .map(|node| HealthTable::attach(node).unwrap())
        .collect();

    tables[0].report("b", Health::unhealthy("down")).unwrap();
    let is_down = || tables[1].status("b").status == HealthStatus::Unhealthy;
    wait_until("the report is shared", is_down).await;

    // The table sees both switches in one pass.
    nodes[0].set_sync(&StateType::HEALTH, false).unwrap();
    nodes[0].set_sync(&StateType::HEALTH, true).unwrap();
    assert!(nodes[0].states(&StateType::HEALTH).is_empty());

    let is_stored = || !nodes[0].states(&StateType::HEALTH).is_empty();
    wait_until("the report is written again", is_stored).await;
    wait_until("the report is shared again", is_down).await;
}

/// The protocol core may stay locked for half a second while an HSM makes a signature.
#[tokio::test(start_paused = true)]
async fn a_drain_query_does_not_wait_for_the_core() {
    let cluster = start_nodes(1).await.remove(0);
    let drains = Drains::attach(&cluster).unwrap();
    let table = drains.table();

    std::thread::scope(|scope| {
        cluster.driver().while_core_is_locked(|| {
            scope.spawn(|| drains.start("b", Drain::new("web", "alice", "")).unwrap());

            // The other thread takes this lock just before it writes, and then waits for the core.
            while table.attachment.feed_lock.try_lock().is_ok() {
                std::thread::yield_now();
            }

            for _ in 0..1_000 {
                assert!(table.host.state.try_read().is_ok());
                std::thread::yield_now();
            }
        });
    });

    assert!(!drains.is_active("b"));
}

/// Records for each log line whether the table was unlocked meanwhile.
struct HealthLockProbe {
    table: Arc<AttachedTable<HealthLogic>>,
    lines: Arc<Mutex<Vec<bool>>>,
}

impl<S: Subscriber> Layer<S> for HealthLockProbe {
    fn on_event(&self, _: &Event<'_>, _: Context<'_, S>) {
        let mut lines = self.lines.lock().unwrap();
        lines.push(self.table.host.state.try_read().is_ok());
    }
}

#[tokio::test(start_paused = true)]
async fn a_blocked_log_does_not_block_the_readers_of_a_table() {
    let cluster = start_nodes(1).await.remove(0);
    let rule = HealthRule::Custom(Arc::new(|_, _| panic!("a broken rule")));
    let rules = HealthRules {
        rule,
        ..HealthRules::default()
    };
    let ignore_checks = Box::new(drop);
    let logic = HealthLogic::new(rules, cluster.node_id(), ignore_checks);
    let table = Arc::new(AttachedTable::attach(&cluster, logic, ANY_RECORD).unwrap());

    let lines = Arc::default();
    let layer = HealthLockProbe {
        table: Arc::clone(&table),
        lines: Arc::clone(&lines),
    };
    let _guard = tracing::subscriber::set_default(tracing_subscriber::registry().with(layer));

    let required_checks = 1;
    let health = Health::healthy();
    table.update(|logic, _, changes| logic.report("b", health, required_checks, changes));
    assert_eq!(*lines.lock().unwrap(), [true], "the rule's panic is logged");
    lines.lock().unwrap().clear();

    // A node of another version may write a value that this one cannot read.
    let value = Value::encode(&5).unwrap();
    let driver = cluster.driver();
    let result = driver.write_record(&StateType::HEALTH, "c", value, Options::default());
    result.unwrap().unwrap();

    let has_logged = || !lines.lock().unwrap().is_empty();
    wait_until("the unreadable value is logged", has_logged).await;
    assert!(lines.lock().unwrap().iter().all(|is_unlocked| *is_unlocked));
}

/// Records the target of each log line, and whether the table of drains was unlocked.
struct DrainLockProbe {
    drains: Drains,
    lines: Arc<Mutex<Vec<(&'static str, bool)>>>,
}

impl<S: Subscriber> Layer<S> for DrainLockProbe {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let is_unlocked = self.drains.table().host.state.try_read().is_ok();
        let target = event.metadata().target();
        self.lines.lock().unwrap().push((target, is_unlocked));
    }
}

#[tokio::test(start_paused = true)]
async fn a_decision_of_the_fleet_is_logged_after_all_locks() {
    let cluster = start_nodes(1).await.remove(0);
    let fleet = crate::lb::Fleet::attach(&cluster).unwrap();

    let lines = Arc::default();
    let layer = DrainLockProbe {
        drains: fleet.drains().clone(),
        lines: Arc::clone(&lines),
    };

    // With only one subscriber, `tracing` would cache that another test's thread is not
    // interested.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    let _guard = tracing::subscriber::set_default(tracing_subscriber::registry().with(layer));

    let drain = Drain::new("web", "alice", "");
    fleet.drains().start("b", drain).unwrap();

    let lines = lines.lock().unwrap().clone();
    let is_unlocked = true;
    assert!(
        lines.contains(&("phalanx::lb::fleet", is_unlocked)),
        "{lines:?}"
    );
    assert!(
        lines.iter().all(|(_, is_unlocked)| *is_unlocked),
        "{lines:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_withdrawn_report_does_not_return_during_a_full_read() {
    let cluster = start_nodes(1).await.remove(0);
    let circuits = CircuitBreakers::attach(&cluster).unwrap();

    for is_read_again in [false, true] {
        let mut changes = circuits.changes();
        if is_read_again {
            for is_enabled in [false, true] {
                let result = cluster.set_sync(&StateType::CIRCUIT_BREAKER, is_enabled);
                result.unwrap();
            }
        }

        // The feed is a task of this runtime, so it reads this node's own writes afterwards.
        let rounds = 100;
        let error_rate = 1.0;
        for _ in 0..rounds {
            circuits
                .open("b", error_rate, Duration::from_secs(60))
                .unwrap();
            circuits.close("b");
        }

        let idle_timeout = Duration::from_secs(1);
        let mut count = 0;
        while timeout(idle_timeout, changes.0.recv()).await.is_ok() {
            count += 1;
        }

        let changes_per_round = 2;
        assert_eq!(
            count,
            rounds * changes_per_round,
            "read again: {is_read_again}"
        );
    }
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reports_expire_on_paused_time() {
        let nodes = start_nodes(2).await;
        let circuits: Vec<_> = nodes
            .iter()
            .map(|node| CircuitBreakers::attach(node).unwrap())
            .collect();
        let counters: Vec<_> = nodes
            .iter()
            .map(|node| Counters::attach(node).unwrap())
            .collect();

        let error_rate = 0.5;
        let period = Duration::from_secs(30);
        circuits[0].open("b", error_rate, period).unwrap();
        counters[0].add("c", 3, period).unwrap();
        sleep(Duration::from_secs(29)).await;
        assert!(all_have_state(&circuits, CircuitState::Open));
        assert!(counters.iter().all(|table| table.sum("c") == 3));

        sleep(Duration::from_secs(2)).await;
        assert!(all_have_state(&circuits, CircuitState::Closed));

        // The other nodes see the count expire later, like any window that ends.
        sleep(Duration::from_secs(15)).await;
        assert!(counters.iter().all(|table| table.sum("c") == 0));
    }

    /// An order must reach the store and the table together. Otherwise a change that the feed
    /// applies in between would be treated as older than it is.
    #[tokio::test(start_paused = true)]
    async fn an_order_to_drain_is_in_the_store_and_in_the_table_or_in_neither() {
        let cluster = start_nodes(1).await.remove(0);
        let drains = Drains::attach(&cluster).unwrap();
        let is_finished = AtomicBool::new(false);
        let rounds = if cases::all() { 2_000 } else { 250 };

        std::thread::scope(|scope| {
            let checker = scope.spawn(|| {
                while !is_finished.load(SeqCst) {
                    let attachment = &drains.table().attachment;
                    attachment.with_feed_paused(|| assert_table_matches_store(&cluster, &drains));
                }
            });

            for _ in 0..rounds {
                drains.start("b", Drain::new("web", "alice", "")).unwrap();
                drains.cancel("b").unwrap();
            }

            is_finished.store(true, SeqCst);
            checker.join().unwrap();
        });
    }

    fn assert_table_matches_store(cluster: &Cluster, drains: &Drains) {
        let records = cluster.states(&StateType::DRAIN);
        let stored_keys: Vec<_> = records.into_iter().map(|record| record.key).collect();
        let table_keys = drains.table().with_state(|logic| logic.order_keys("b"));
        assert_eq!(table_keys, stored_keys);
    }
}
