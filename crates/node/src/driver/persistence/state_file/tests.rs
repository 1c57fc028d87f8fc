//! Tests of complete nodes that restart from their state files, on the in-memory network and paused
//! time.

use phalanx_proto::{
    proto::testing::fixtures::{at, core, id},
    types::state::WriteOptions,
    wire::codec::Packet,
};
use tempfile::TempDir;
use tokio::time::{advance, sleep};

use super::*;
use crate::{
    Cluster, Config,
    driver::tests::{address, start_node, until},
    identity::{Authority, Identity},
    net::memory::{self, LinkConditions, Network},
};

const HOUR: Duration = Duration::from_hours(1);
const HOUR_MS: i64 = 3_600_000;
const WEEKEND_MS: i64 = 60 * HOUR_MS;
const NO_DOWNTIME_MS: i64 = 0;

/// Three nodes with a state directory.
struct TestSite {
    network: Arc<Network>,
    authority: Authority,
    dir: TempDir,
}

impl TestSite {
    fn new() -> Self {
        Self {
            network: memory::simulate(LinkConditions::default()),
            authority: Authority::generate("edge").unwrap(),
            dir: tempfile::tempdir().unwrap(),
        }
    }

    /// Forms a cluster that has saved a record with a time to live, one without, and a tombstone.
    async fn with_records() -> (Self, Vec<Cluster>) {
        let site = Self::new();
        let fleet = site.start(&[1]).await;
        await_full_membership(&fleet).await;

        let options = WriteOptions::new().with_ttl(HOUR);
        fleet[0].write("routes", "lease", &1, options).unwrap();
        fleet[1].broadcast("routes", "kept", &1).unwrap();
        fleet[2].broadcast("routes", "deleted", &1).unwrap();
        fleet[2].remove("routes", "deleted").unwrap();

        sleep(2 * WRITE_INTERVAL).await;
        (site, fleet)
    }

    /// Starts nodes 1 to 3, with the nodes of the numbers in `seeds` as their seeds.
    async fn start(&self, seeds: &[u8]) -> Vec<Cluster> {
        vec![
            self.node(1, seeds).await,
            self.node(2, seeds).await,
            self.node(3, seeds).await,
        ]
    }

    async fn node(&self, number: u8, seeds: &[u8]) -> Cluster {
        self.node_as(self.identity(number), number, seeds).await
    }

    fn identity(&self, number: u8) -> Identity {
        self.authority.issue(&id(&format!("n{number}"))).unwrap()
    }

    async fn node_as(&self, identity: Identity, number: u8, seeds: &[u8]) -> Cluster {
        let seeds = seeds.iter().map(|seed| address(*seed).to_string());
        let config = Config {
            enabled: true,
            bind_address: address(number).ip(),
            seeds: seeds.collect(),
            identity: Some(identity),
            state_dir: Some(self.dir.path().into()),
            persist_state: true,
            ..Config::default()
        };
        start_node(config).await
    }

    /// Ends all nodes without a leave, and backdates their files by `downtime_ms`.
    async fn crash_all(&self, fleet: Vec<Cluster>, downtime_ms: i64) {
        drop(fleet);
        sleep(WRITE_INTERVAL).await;

        for number in 1..=3 {
            backdate(&self.path(number), downtime_ms);
        }
    }

    fn path(&self, number: u8) -> PathBuf {
        self.dir.path().join(format!("n{number}.state"))
    }

    fn set_connected(&self, is_connected: bool) {
        for number in 1..=3 {
            // Only hosts in the same group reach each other.
            let group = if is_connected { 0 } else { number };
            self.network.set_group(address(number), group);
        }
    }
}

/// Moves the times in a state file into the past.
fn backdate(path: &Path, by_ms: i64) {
    let mut saved = parse(io::Cursor::new(fs::read(path).unwrap())).unwrap();

    let summary = &mut saved.summary;
    summary.written_ms = summary.written_ms.saturating_add_signed(-by_ms);
    for (_, last_seen_ms) in &mut summary.peers {
        *last_seen_ms = last_seen_ms.saturating_add_signed(-by_ms);
    }

    let mut writer = StateWriter::new(fs::File::create(path).unwrap()).unwrap();
    for slice in saved.slices {
        writer.write_slice(&slice.unwrap()).unwrap();
    }
    writer.finish(&saved.summary, saved.origin, None).unwrap();
}

async fn await_full_membership(fleet: &[Cluster]) {
    let is_complete = || fleet.iter().all(|node| node.cluster_size() == 3);
    until("every node sees all members", is_complete).await;
}

/// The number of entries in all revocation lists of a node.
fn revoked_count(node: &Cluster) -> usize {
    let crls = node.stats().identity.revocation_lists;
    crls.iter().map(|crl| crl.entries).sum()
}

#[tokio::test(start_paused = true)]
async fn the_file_of_an_idle_node_is_refreshed_hourly() {
    let site = TestSite::new();
    let _node = site.node(1, &[]).await;
    let path = site.path(1);
    sleep(2 * WRITE_INTERVAL).await;

    fs::remove_file(&path).unwrap();
    sleep(2 * WRITE_INTERVAL).await;
    assert!(!path.exists(), "nothing has changed");

    advance(HOUR).await;
    until("the file is written", || path.exists()).await;
}

#[test]
fn one_slow_write_delays_the_next_by_half_a_minute_at_most() {
    let seconds = Duration::from_secs;
    assert_eq!(delay_after_write(Duration::ZERO), seconds(10));
    assert_eq!(delay_after_write(seconds(4)), seconds(30));
}

#[test]
fn the_file_is_outdated_once_the_wall_clock_is_set() {
    for (step_ms, expected) in [
        (0, false),
        (900, false),
        (WEEKEND_MS, true),
        (-WEEKEND_MS, true),
    ] {
        let a_minute_later = at(60_000);
        let now = Now {
            wall_ms: a_minute_later.wall_ms.saturating_add_signed(step_ms),
            ..a_minute_later
        };
        assert_eq!(is_outdated(at(0), now), expected, "{step_ms}");
    }
}

/// An agent of 0.1.0 with one peer wrote this file: a record, a lease, a tombstone, and a signed
/// record.
#[test]
fn a_file_of_0_1_0_is_restored_and_unknown_optional_parts_are_skipped() {
    let saved = parse(io::Cursor::new(include_bytes!("0.1.0.state"))).unwrap();
    assert_eq!(saved.summary.cluster.as_str(), "edge");
    assert_eq!(saved.summary.peers.len(), 1);

    let mut node = core("a");
    let now = Now {
        wall_ms: saved.summary.written_ms,
        ..at(0)
    };
    for slice in saved.slices.map(Result::unwrap) {
        let unknown_optional_kind = 255;
        let parts = &slice[1..]; // without the packet's leading byte

        let mut extended = Packet::new();
        extended.push(unknown_optional_kind, &"unknown");
        extended.push_parts(parts);

        let slice = extended.into_bytes();
        node.restore(&slice, now.wall_ms, &mut RestoreFailures::default(), now)
            .unwrap();
    }

    for (state_type, key, expected) in [
        ("routes", "kept", Some("up")),
        ("routes", "lease", Some("x")),
        ("routes", "gone", None),
        ("signed", "k", Some("v")),
    ] {
        let record = node.get(&state_type.into(), key);
        let value = record.map(|record| record.value.decode::<String>().unwrap());
        assert_eq!(value.as_deref(), expected);
    }
}

#[test]
fn a_damaged_file_or_one_of_another_cluster_is_quarantined() {
    let dir = tempfile::tempdir().unwrap();
    let node_id = NodeId::new("lb-1").unwrap();
    let with_records = true;
    let file = StateFile::new(dir.path(), &node_id, with_records, &Arc::default());
    let (_, error) = file.read("edge");
    assert!(error.is_none(), "a missing file is not an error");

    let summary = StateSummary {
        cluster: "core".into(),
        ..StateSummary::default()
    };
    let writer = StateWriter::new(Vec::new()).unwrap();
    let foreign_file = writer.finish(&summary, StateOrigin::Synced, None).unwrap();

    for (contents, expected_text) in [
        (&b"phalanx state 1\ntorn"[..], "damaged"),
        (&foreign_file, "\"core\""),
    ] {
        fs::write(&file.path, contents).unwrap();
        let (saved, error) = file.read("edge");

        assert!(saved.slices.is_empty());
        let Some(StateReadError::Quarantined(reason)) = error else {
            panic!("the file was not quarantined: {error:?}");
        };
        assert!(reason.contains(expected_text), "{reason}");

        assert_eq!(fs::read(dir.path().join("lb-1.damaged")).unwrap(), contents);
        assert!(!file.path.exists());
    }

    assert_eq!(
        fs::read(dir.path().join("lb-1.damaged-1")).unwrap(),
        b"phalanx state 1\ntorn"
    );
}

#[tokio::test(start_paused = true)]
async fn a_file_that_cannot_be_read_is_kept_until_it_is_removed() {
    let site = TestSite::new();
    // Root may read any file, but nobody can follow this link.
    #[cfg(unix)]
    std::os::unix::fs::symlink(site.path(1), site.path(1)).unwrap();
    #[cfg(not(unix))]
    fs::create_dir(site.path(1)).unwrap();

    let node = site.node(1, &[]).await;
    node.broadcast("routes", "k", &1).unwrap();
    sleep(2 * WRITE_INTERVAL).await;
    assert!(!fs::symlink_metadata(site.path(1)).unwrap().is_file());

    fs::remove_file(site.path(1))
        .or_else(|_| fs::remove_dir(site.path(1)))
        .unwrap();
    until("the file is written", || site.path(1).is_file()).await;
}

#[tokio::test(start_paused = true)]
async fn a_revocation_list_from_a_peer_applies_after_a_restart_without_peers() {
    let site = TestSite::new();
    let mut fleet = vec![site.node(1, &[]).await, site.node(2, &[1]).await];
    let without_crl = site.identity(2);

    site.authority.revoke(&site.identity(3)).unwrap();
    let with_crl = site.identity(1).with_crl_pem(&site.authority.crl_pem());
    fleet[0].reload_identity(with_crl.unwrap()).unwrap();

    let path = site.dir.path().join("n2.lists");
    let elapsed = until("the CRL is saved", || path.exists()).await;
    assert!(
        elapsed < WRITE_INTERVAL / 2,
        "the CRL is saved before the next write of the state file: {elapsed:?}"
    );

    fleet.clear();
    sleep(WRITE_INTERVAL).await;
    let node = site.node_as(without_crl.clone(), 2, &[]).await;
    assert_eq!(revoked_count(&node), 1);
    drop(node);

    sleep(WRITE_INTERVAL).await;
    fs::write(&path, "phalanx lists 1\ntorn").unwrap();
    let node = site.node_as(without_crl.clone(), 2, &[]).await;
    assert_eq!(
        revoked_count(&node),
        0,
        "a damaged file does not prevent a start"
    );
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_cluster_without_power_for_a_weekend_forms_again_with_its_state() {
        // In the second case, the wall clock has gone backwards instead.
        for (downtime_ms, has_lease) in [(WEEKEND_MS, false), (-WEEKEND_MS, true)] {
            let (site, fleet) = TestSite::with_records().await;
            site.crash_all(fleet, downtime_ms).await;

            let fleet = site.start(&[]).await;
            await_full_membership(&fleet).await;

            for node in &fleet {
                node.wait_synced(HOUR).await.unwrap();

                let has_key = |key| node.get(&"routes".into(), key).is_some();
                assert!(has_key("kept"));
                assert_eq!(has_key("lease"), has_lease);
                assert!(!has_key("deleted"));
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn nodes_that_are_alone_for_days_stop_waiting_for_their_peers_but_still_find_them() {
        for should_restart in [false, true] {
            let (site, fleet) = TestSite::with_records().await;
            site.crash_all(fleet, NO_DOWNTIME_MS).await;
            site.set_connected(false);

            let mut fleet = site.start(&[]).await;
            assert!(
                fleet[0].wait_synced(2 * WRITE_INTERVAL).await.is_err(),
                "the node waits for its peers"
            );

            let weekend = 60 * HOUR;
            advance(weekend).await;
            sleep(3 * WRITE_INTERVAL).await;
            if should_restart {
                site.crash_all(fleet, NO_DOWNTIME_MS).await;
                fleet = site.start(&[]).await;
            }
            fleet[0].wait_synced(2 * WRITE_INTERVAL).await.unwrap();

            site.set_connected(true);
            await_full_membership(&fleet).await;
        }
    }
}
