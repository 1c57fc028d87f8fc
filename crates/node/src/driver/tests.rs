//! Tests of complete nodes, with certificates and QUIC, on the in-memory network and paused time.

mod absences;
#[cfg(feature = "testing")]
mod costs;
mod founding;
mod links;
mod long_jobs;
mod signed_vectors;
mod signing_queue;

use std::{
    assert_matches,
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::{FutureExt, StreamExt};
use phalanx_proto::{
    Error, NodeId, NodeStatus,
    types::state::{StateChange, StateType, SyncableState},
};
use tokio::time::{Instant, sleep};

use crate::{
    Cluster, Config,
    driver::StateStream,
    identity::{Authority, Identity, SignatureScheme, SigningKey, Validity},
    net::memory::{self, LinkConditions, Network},
    util::{clock, sync::lock},
};

const PORT: u16 = 7946;
/// The number of nodes, from `n1` on, that are the seeds of later nodes.
const SEED_COUNT: u8 = 2;
// Hosts in different groups of the network cannot reach each other.
const MAIN_GROUP: u8 = 0;
const PARTITIONED_GROUP: u8 = 1;
const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// The number of a host on which no node runs.
const SILENT_HOST: u8 = 99;

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

pub(super) fn address(number: u8) -> SocketAddr {
    (Ipv4Addr::new(10, 0, 0, number), PORT).into()
}

struct TestEnv {
    network: Arc<Network>,
    authority: Authority,
}

fn test_env(conditions: LinkConditions) -> TestEnv {
    TestEnv {
        network: memory::simulate(conditions),
        authority: Authority::generate("edge").unwrap(),
    }
}

impl TestEnv {
    async fn node(&self, number: u8) -> Cluster {
        let seeds: Vec<_> = (1..=SEED_COUNT).filter(|seed| *seed < number).collect();
        start_node(self.config(&format!("n{number}"), number, &seeds)).await
    }

    /// The configuration of a node on the host of that number. `seeds` are host numbers too.
    fn config(&self, name: &str, host_number: u8, seeds: &[u8]) -> Config {
        let seeds = seeds.iter().map(|seed| address(*seed).to_string());
        Config {
            enabled: true,
            bind_address: address(host_number).ip(),
            bind_port: PORT,
            seeds: seeds.collect(),
            identity: Some(self.authority.issue(&id(name)).unwrap()),
            ..Config::default()
        }
    }

    async fn fleet(&self, size: u8) -> Vec<Cluster> {
        let mut fleet = Vec::new();
        for number in 1..=size {
            fleet.push(self.node(number).await);
        }

        let size = usize::from(size);
        let is_complete = || fleet.iter().all(|node| node.cluster_size() == size);
        until("every node sees all members", is_complete).await;
        fleet
    }
}

pub(super) async fn start_node(config: Config) -> Cluster {
    let cluster = Cluster::new(config).unwrap();
    cluster.start().await.unwrap().expect("the node is enabled");
    cluster
}

/// Waits for a condition. Returns the virtual time that has elapsed.
pub(super) async fn until(label: &str, mut condition: impl FnMut() -> bool) -> Duration {
    let started_at: Instant = clock::monotonic();
    while !condition() {
        assert!(
            started_at.elapsed() < Duration::from_secs(600),
            "condition not met in time: {label}"
        );
        sleep(Duration::from_millis(2)).await;
    }
    started_at.elapsed()
}

fn has_status(cluster: &Cluster, node: &str, status: NodeStatus) -> bool {
    cluster
        .all_nodes()
        .get(&id(node))
        .is_some_and(|node| node.status == status)
}

#[tokio::test(start_paused = true)]
async fn nodes_share_records_and_readmit_a_node_that_was_declared_dead() {
    let env = test_env(LinkConditions::default());
    let fleet = env.fleet(4).await;

    fleet[0].broadcast("routes", "x", "value").unwrap();
    let has_record = |node: &Cluster| node.get(&"routes".into(), "x").is_some();
    let elapsed = until("every node has the record", || fleet.iter().all(has_record)).await;
    assert!(elapsed < Duration::from_millis(100), "{elapsed:?}");

    // Partition n4 from the others. By default the suspicion timeout is at least three seconds,
    // with four members.
    env.network.set_group(address(4), PARTITIONED_GROUP);
    let sees_death = |node: &Cluster| has_status(node, "n4", NodeStatus::Dead);
    let elapsed = until("n4 is declared dead", || fleet[..3].iter().all(sees_death)).await;
    assert!((3..30).contains(&elapsed.as_secs()), "{elapsed:?}");

    // Reconnect it, after a write that it has missed.
    fleet[1].broadcast("routes", "y", "value").unwrap();
    env.network.set_group(address(4), MAIN_GROUP);
    let sees_all = |node: &Cluster| node.cluster_size() == 4;
    until("n4 has rejoined", || fleet.iter().all(sees_all)).await;
    let has_caught_up = || fleet[3].get(&"routes".into(), "y").is_some();
    until("n4 has the record that it missed", has_caught_up).await;

    fleet[2].stop().await.unwrap();
    let has_left = || fleet[0].all_nodes()[&id("n3")].status == NodeStatus::Left;
    until("n3 has left", has_left).await;
    // n2 may not have received the leave yet, but must not treat it as a failure.
    let knows_of_leave = has_status(&fleet[1], "n3", NodeStatus::Left);
    assert!(knows_of_leave || !fleet[1].is_dead(&id("n3")));
}

#[tokio::test(start_paused = true)]
async fn a_second_process_with_the_same_id_and_address_does_not_replace_a_live_node() {
    let env = test_env(LinkConditions::default());
    let fleet = env.fleet(3).await;

    let copied_address = Some(address(2).to_string());
    let duplicate = Config {
        advertise_address: copied_address,
        ..env.config("n2", 9, &[1, 3])
    };
    let error = Cluster::new(duplicate).unwrap().start().await.unwrap_err();
    assert!(matches!(error, Error::DuplicateNodeId { .. }), "{error}");

    let epoch = fleet[1].local_node().epoch;
    for node in &fleet {
        assert_eq!(node.cluster_size(), 3);
        assert_eq!(node.all_nodes()[&id("n2")].epoch, epoch);
    }
}

/// Begins an epoch as a start does that has read `saved_epoch` from the state file.
fn next_epoch(node: &Cluster, saved_epoch: u64) -> u64 {
    let (_identity, epoch) = node.driver().begin_epoch(saved_epoch).unwrap();
    epoch
}

/// A host whose clock was set back must not begin with an epoch that its peers have seen.
#[tokio::test(start_paused = true)]
async fn an_epoch_exceeds_the_saved_one_unless_peers_would_refuse_that() {
    let node = test_env(LinkConditions::default()).node(1).await;
    let now = phalanx_proto::proto::time::wall_ms(clock::wall_now());
    let in_a_minute = now + MINUTE_MS;
    let in_an_hour = now + HOUR_MS;
    let in_two_days = now + 48 * HOUR_MS;

    assert!(next_epoch(&node, in_two_days) < in_a_minute);

    let step_ms = next_epoch(&node, in_an_hour) - in_an_hour;
    assert!((1..2_000).contains(&step_ms));

    lock(&node.driver().settings).last_epoch = in_two_days;
    let no_saved_epoch = 0;
    assert!(
        next_epoch(&node, no_saved_epoch) < in_a_minute,
        "an earlier run of this handle had a wrong clock"
    );
}

/// Two runs in one epoch would reuse dots, and lose a write.
#[tokio::test(start_paused = true)]
async fn runs_that_start_from_one_saved_epoch_ahead_of_the_clock_get_random_epochs() {
    let node = test_env(LinkConditions::default()).node(1).await;
    let saved_epoch = phalanx_proto::proto::time::wall_ms(clock::wall_now()) + HOUR_MS;

    let mut epochs = Vec::new();
    for _ in 0..8 {
        lock(&node.driver().settings).last_epoch = 0; // as in a new process
        epochs.push(next_epoch(&node, saved_epoch));
    }

    assert!(epochs.iter().any(|epoch| *epoch != epochs[0]), "{epochs:?}");
}

/// Applies up to `max_changes` ready changes to `copy`.
fn apply_changes(
    stream: &mut StateStream,
    copy: &mut BTreeMap<String, SyncableState>,
    max_changes: usize,
) {
    let ready_changes = std::iter::from_fn(|| stream.next().now_or_never());
    for change in ready_changes.take(max_changes) {
        match change.expect("the stream has not ended") {
            StateChange::Put { new, old } => {
                let previous = copy.insert(new.key.clone(), new);
                assert!(
                    old.is_none() || old == previous,
                    "the change replaces {old:?}, but the copy has {previous:?}"
                );
            }
            StateChange::Removed { old } | StateChange::Expired { old } => {
                _ = copy.remove(&old.key);
            }
            lagged @ StateChange::Lagged { .. } => panic!("{lagged:?}"),
            other => panic!("an unknown change: {other:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_of_many_records_holds_no_more_than_a_page_of_them() {
    let env = test_env(LinkConditions::default());
    let node = env.node(1).await;
    for key in 0..5_000 {
        node.broadcast("routes", key.to_string(), &key).unwrap();
    }

    let mut stream = node.watch(&"routes".into());
    let mut buffered = Vec::new();
    while stream.next().now_or_never().is_some() {
        buffered.push(stream.ready_len());
    }

    assert_eq!(buffered.len(), 5_000);
    let max_buffered = buffered.iter().max();
    assert!(buffered.iter().all(|len| *len < 512), "{max_buffered:?}");
}

#[tokio::test(start_paused = true)]
async fn paused_time_does_not_advance_while_a_handler_works() {
    let fleet = test_env(LinkConditions::default()).fleet(2).await;
    fleet[1]
        .on_message("echo", |_, bytes| async move { Ok(bytes) })
        .unwrap();

    for _ in 0..20 {
        let started_at = clock::monotonic();
        let answer = fleet[0]
            .request(&id("n2"), "echo", "x", Duration::from_secs(1))
            .await;
        let elapsed = started_at.elapsed();

        assert_eq!(answer.unwrap(), "x");
        assert!(elapsed < Duration::from_millis(100), "{elapsed:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_id_fails_the_start_only_if_no_seed_admits_the_node() {
    let env = test_env(LinkConditions::default());
    let _incumbent = start_node(env.config("x", 1, &[])).await;
    let good = start_node(env.config("good", 2, &[])).await;
    let x = start_node(env.config("x", 3, &[1, 2])).await;
    assert!(good.is_alive(&id("x")));
    assert!(x.is_alive(&id("good")));

    // All seeds of a file are dialled, and a silent one delays the outcome for longer than a start
    // waits.
    let dir = tempfile::tempdir().unwrap();
    let seeds_file = dir.path().join("seeds");
    let lines = [1, 2, SILENT_HOST].map(|number| address(number).to_string());
    std::fs::write(&seeds_file, lines.join("\n")).unwrap();

    drop(x);
    let config = Config {
        seeds_file: Some(seeds_file),
        ..env.config("x", 5, &[])
    };
    let _x = start_node(config).await;

    for seeds in [&[1][..], &[1, SILENT_HOST]] {
        let started_at = clock::monotonic();
        let cluster = Cluster::new(env.config("x", 4, seeds)).unwrap();
        let error = cluster.start().await.unwrap_err();

        let Error::DuplicateNodeId { incumbent, .. } = &error else {
            panic!("{error}");
        };
        assert_eq!(incumbent, "10.0.0.1:7946");

        let has_failed_quickly = started_at.elapsed() < Duration::from_secs(1);
        let has_silent_seed = seeds.contains(&SILENT_HOST);
        assert_eq!(
            has_failed_quickly, !has_silent_seed,
            "the start waits for a silent seed"
        );
    }
}

/// A key that runs a callback during its next signature.
struct CallbackKey {
    key: Arc<dyn rustls::sign::SigningKey>,
    during_next_signature: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl SigningKey for CallbackKey {
    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::EcdsaP256Sha256
    }

    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Box<dyn std::error::Error + Send + Sync>> {
        if let Some(callback) = lock(&self.during_next_signature).take() {
            callback();
        }

        let signer = self
            .key
            .choose_scheme(&[rustls::SignatureScheme::ECDSA_NISTP256_SHA256]);
        let signer = signer.ok_or("no P-256 key")?;
        let signature = signer.sign(message)?;
        Ok(signature)
    }
}

/// Issues an identity whose key is a `CallbackKey`.
fn identity_with_callback_key(authority: &Authority, name: &str) -> (Identity, Arc<CallbackKey>) {
    let issued = authority.issue(&id(name)).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let files = issued.write_to(dir.path()).unwrap();
    let [ca, cert] = [files.ca, files.cert].map(|path| std::fs::read(path).unwrap());

    let secret = issued.secret().unwrap().clone_key();
    let key_provider = crate::identity::provider().key_provider;
    let key = Arc::new(CallbackKey {
        key: key_provider.load_private_key(secret).unwrap(),
        during_next_signature: Mutex::default(),
    });

    let identity = Identity::from_signing_key(&ca, &cert, Arc::clone(&key) as _).unwrap();
    (identity, key)
}

#[tokio::test(start_paused = true)]
async fn changes_during_a_start_apply_after_it() {
    let env = test_env(LinkConditions::default());
    let (identity, key) = identity_with_callback_key(&env.authority, "a");
    let config = Config {
        identity: Some(identity),
        ..env.config("a", 1, &[])
    };
    let cluster = Cluster::new(config).unwrap();

    let handle = cluster.clone();
    let validity = Validity::days(7);
    let renewed = env.authority.issue_for(&id("a"), validity).unwrap();
    let expires_at = renewed.not_after();
    *lock(&key.during_next_signature) = Some(Box::new(move || {
        let (done, finished) = std::sync::mpsc::channel::<()>();
        std::thread::spawn(move || {
            let tags = BTreeMap::from([("role".into(), "edge".into())]);
            handle.set_tags(tags).unwrap();
            handle.set_sync(&StateType::HEALTH, false).unwrap();
            handle.reload_identity(renewed).unwrap();
            drop(done);
        });

        // The start is blocked on this key. Changes acknowledged meanwhile must not be lost.
        let _ = finished.recv_timeout(Duration::from_millis(200));
    }));

    cluster.start().await.unwrap();

    let has_tags = || cluster.local_node().tags.contains_key("role");
    until("the tags are applied", has_tags).await;

    until("the type is switched off", || {
        let result = cluster.broadcast(StateType::HEALTH, "x", &1);
        matches!(result, Err(Error::TypeDisabled { .. }))
    })
    .await;

    until("the new certificate is applied", || {
        let reported = cluster.local_node().certificate_end.unwrap();
        let excess = reported.duration_since(expires_at).unwrap_or_default();
        excess < Duration::from_secs(1) && reported <= expires_at
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_start_that_is_no_longer_polled_does_not_delay_a_stop() {
    let env = test_env(LinkConditions::default());
    let dir = tempfile::tempdir().unwrap();
    let config = Config {
        state_dir: Some(dir.path().into()),
        ..env.config("a", 1, &[9])
    };
    let cluster = Cluster::new(config).unwrap();

    let mut abandoned_start = Box::pin(cluster.start());
    assert!(
        abandoned_start.as_mut().now_or_never().is_none(),
        "the start reads the state file, and waits for its seed"
    );

    // No timeout is checked, because paused time runs ahead of the thread that reads the file.
    cluster.stop().await.unwrap();

    assert!(cluster.start().await.unwrap().is_some());
    assert_matches!(abandoned_start.await, Err(Error::StoppedWhileStarting));
    assert!(
        cluster.is_running(),
        "the abandoned start does not affect the next one"
    );
}

#[tokio::test(start_paused = true)]
async fn a_node_does_not_start_in_another_zone_than_its_certificate_pins() {
    let env = test_env(LinkConditions::default());
    let config = Config {
        zone: Some("fra".into()),
        ..env.config("a", 1, &[])
    };
    let cluster = start_node(config.clone()).await;

    env.authority.pin_zone(&id("a"), Some("fra")).unwrap();
    let pinned = env.authority.issue(&id("a")).unwrap();
    cluster.reload_identity(pinned).unwrap();
    cluster.stop().await.unwrap();

    let other_zone = Config {
        zone: Some("ams".into()),
        ..config
    };
    cluster.update_config(other_zone).unwrap();

    let error = cluster.start().await.unwrap_err().to_string();
    assert!(
        error.contains("it is for zone \"fra\", and the node's zone is \"ams\""),
        "{error}"
    );
}

#[cfg(unix)]
#[tokio::test(start_paused = true)]
async fn take_over_does_not_replace_a_file_that_is_not_a_socket() {
    let env = test_env(LinkConditions::default());
    let file = tempfile::NamedTempFile::new().unwrap();
    let cluster = Cluster::new(env.config("a", 1, &[])).unwrap();

    let result = cluster.take_over(file.path()).await;

    assert!(matches!(result, Err(Error::System { .. })), "{result:?}");
    assert!(file.path().is_file(), "{result:?}");
}

#[cfg(feature = "metrics")]
mod recorded {
    use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};
    use phalanx_proto::ClusterView;

    use super::*;

    /// Reads a gauge. `series` is its name and its labels, without the closing brace.
    fn gauge(recorder: &PrometheusRecorder, node: &Cluster, series: &str) -> usize {
        node.report_metrics();
        let page = recorder.handle().render();
        let value = page
            .lines()
            .find_map(|line| line.strip_prefix(series)?.strip_prefix("} "));
        let Some(value) = value else {
            panic!("{series} is missing: {page}");
        };
        value.parse().unwrap()
    }

    fn queue_gauge(
        recorder: &PrometheusRecorder,
        node: &Cluster,
        suffix: &str,
        queue: &str,
    ) -> usize {
        let node_id = node.node_id();
        let series = format!(r#"phalanx_queue_{suffix}{{node_id="{node_id}",queue="{queue}""#);
        gauge(recorder, node, &series)
    }

    #[tokio::test(start_paused = true)]
    async fn a_partitioned_node_reports_its_isolation() {
        let recorder = PrometheusBuilder::new().build_recorder();
        let _recorder_guard = metrics::set_default_local_recorder(&recorder);
        let env = test_env(LinkConditions::default());
        let fleet = env.fleet(3).await;
        let isolated_gauge = || gauge(&recorder, &fleet[0], r#"phalanx_isolated{node_id="n1""#);
        assert_eq!(isolated_gauge(), 0);

        env.network.set_group(address(1), PARTITIONED_GROUP);
        let is_isolated = || fleet[0].view() != ClusterView::Connected;
        until("n1 is isolated", is_isolated).await;
        assert_eq!(isolated_gauge(), 1);

        env.network.set_group(address(1), MAIN_GROUP);
        until("n1 has reconnected", || {
            fleet[0].view() == ClusterView::Connected
        })
        .await;
        assert_eq!(isolated_gauge(), 0);
    }

    mod slow {
        use super::*;

        #[tokio::test(start_paused = true)]
        async fn a_burst_is_still_reported_after_it_is_over() {
            let recorder = PrometheusBuilder::new().build_recorder();
            let _recorder_guard = metrics::set_default_local_recorder(&recorder);
            let fleet = test_env(LinkConditions::default()).fleet(2).await;
            let length = |node, queue| queue_gauge(&recorder, node, "length", queue);
            let peak_length = |node, queue| queue_gauge(&recorder, node, "length_max", queue);

            let mut events = fleet[0].events();
            let mut changes = fleet[0].watch(&"routes".into());
            let _reader = fleet[1].messages("greetings").unwrap();

            for key in 0..50 {
                fleet[0].broadcast("routes", key.to_string(), &key).unwrap();
                if key % 10 == 0 {
                    fleet[0]
                        .send(&id("n2"), "greetings", "hello")
                        .await
                        .unwrap();
                }
            }

            while events.next().now_or_never().is_some() {}
            while changes.next().now_or_never().is_some() {}

            for queue in ["events to a subscriber", "changes to a watcher"] {
                assert_eq!(length(&fleet[0], queue), 0, "{queue}");
                assert!(peak_length(&fleet[0], queue) >= 50, "{queue}");
            }
            assert_eq!(length(&fleet[0], "direct messages to a peer"), 0);
            assert_eq!(peak_length(&fleet[0], "direct messages to a peer"), 1);
            assert_eq!(length(&fleet[1], "direct messages to a reader"), 5);
            until("a ping has been pending", || {
                peak_length(&fleet[0], "pings") > 0
            })
            .await;
        }
    }
}

mod slow {
    use super::*;

    /// The sorted keys and versions of a node's records.
    fn versions(node: &Cluster) -> Vec<(String, u64)> {
        let mut records: Vec<_> = node
            .states(&"routes".into())
            .into_iter()
            .map(|record| (record.key, record.version))
            .collect();
        records.sort();
        records
    }

    #[tokio::test(start_paused = true)]
    async fn on_a_lossy_network_nobody_is_declared_dead_and_everything_arrives() {
        let conditions = LinkConditions {
            loss: 0.03,
            duplication: 0.02,
            jitter: Duration::from_millis(2),
            ..LinkConditions::default()
        };
        let env = test_env(conditions);
        let fleet = env.fleet(5).await;

        let key_count = 7_u32;
        for round in 0..40_u32 {
            let writer = &fleet[round as usize % fleet.len()];
            let key = format!("k{}", round % key_count);
            writer.broadcast("routes", key, &round).unwrap();
            sleep(Duration::from_millis(500)).await;
        }

        let agrees = |node| versions(node) == versions(&fleet[0]);
        until("all nodes have the same records", || {
            fleet.iter().all(agrees)
        })
        .await;
        assert_eq!(versions(&fleet[0]).len(), key_count as usize);

        let deaths: u64 = fleet
            .iter()
            .map(|node| node.stats().gossip.counters.deaths)
            .sum();
        assert_eq!(deaths, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_watch_read_while_records_change_ends_with_the_stored_records() {
        let env = test_env(LinkConditions::default());
        let node = env.node(1).await;
        let state_type = StateType::shared("routes");
        for sim_seed in 0..20 {
            let mut rng = fastrand::Rng::with_seed(sim_seed);
            for key in 0..2_000 {
                node.broadcast(state_type.clone(), key.to_string(), &key)
                    .unwrap();
            }

            let mut stream = node.watch(&state_type);
            let mut copy = BTreeMap::new();
            for step in 0..60 {
                let write_count = rng.usize(..20);
                for _ in 0..write_count {
                    let key = rng.u32(..2_500).to_string(); // some keys are new
                    if rng.bool() {
                        node.broadcast(state_type.clone(), key, &(step, "updated"))
                            .unwrap();
                    } else {
                        node.remove(state_type.clone(), key).unwrap();
                    }
                }
                let read_count = rng.usize(..120);
                apply_changes(&mut stream, &mut copy, read_count);
            }

            let all_changes = usize::MAX;
            apply_changes(&mut stream, &mut copy, all_changes);
            let stored: BTreeMap<_, _> = node
                .states(&state_type)
                .into_iter()
                .map(|record| (record.key.clone(), record))
                .collect();
            assert_eq!(copy, stored, "sim seed {sim_seed}");
        }
    }
}
