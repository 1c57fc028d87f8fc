//! Tests of complete nodes that restart from their state files, on the in-memory network and paused
//! time.

#[cfg(unix)]
mod costs;
#[cfg(unix)]
mod crashes;
#[cfg(unix)]
pub(super) mod disk;
mod files;

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use phalanx_proto::{
    proto::{
        Now,
        saving::Restoration,
        testing::fixtures::{at, core, id},
    },
    types::state::WriteOptions,
};
use tempfile::TempDir;
use tokio::time::{advance, sleep};

use super::{
    format::{self, LogEnd, LogFrame},
    saved_state::SavedState,
    writer::has_clock_stepped,
};
use crate::{
    Cluster, Config,
    driver::tests::{address, start_node, until},
    identity::{Authority, Identity},
    net::memory::{self, LinkConditions, Network},
};

/// Every change is on disk after this time.
const SAVED_WITHIN: Duration = Duration::from_secs(2);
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

        sleep(Duration::from_secs(20)).await; // all have synced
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
        start_node(self.config(identity, number, seeds)).await
    }

    fn config(&self, identity: Identity, number: u8, seeds: &[u8]) -> Config {
        let seeds = seeds.iter().map(|seed| address(*seed).to_string());
        Config {
            enabled: true,
            bind_address: address(number).ip(),
            seeds: seeds.collect(),
            identity: Some(identity),
            state_dir: Some(self.dir.path().into()),
            persist_state: true,
            ..Config::default()
        }
    }

    /// Ends all nodes without a leave, and backdates their files by `downtime_ms`.
    async fn crash_all(&self, fleet: Vec<Cluster>, downtime_ms: i64) {
        drop(fleet);
        sleep(SAVED_WITHIN).await;

        for number in 1..=3 {
            backdate(&self.path(number), downtime_ms);
        }
    }

    fn path(&self, number: u8) -> PathBuf {
        self.dir.path().join(format!("n{number}.state"))
    }

    fn file_len(&self, number: u8) -> u64 {
        fs::metadata(self.path(number)).unwrap().len()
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
    let mut file = std::io::Cursor::new(fs::read(path).unwrap());
    let scan = format::scan(&mut file, &mut Restoration::default()).unwrap();

    let mut frames = vec![LogFrame::summary(&scan.summary.unwrap(), scan.last_stamp)];
    for group in &scan.groups {
        frames.extend(
            format::read_group(&mut file, group)
                .unwrap()
                .into_iter()
                .rev(),
        );
    }

    let mut end = LogEnd::new(1);
    let mut bytes = end.header();
    for mut frame in frames {
        frame.stamp.written_ms = frame.stamp.written_ms.saturating_add_signed(-by_ms);
        bytes.extend(end.append(&frame));
    }
    fs::write(path, bytes).unwrap();
}

/// The keys of the type `routes`, sorted.
fn keys(node: &Cluster) -> Vec<String> {
    let mut keys: Vec<_> = node
        .records(&"routes".into())
        .map(|record| record.key)
        .collect();
    keys.sort();
    keys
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
async fn the_changes_of_peers_are_saved_within_two_seconds() {
    let (site, mut fleet) = TestSite::with_records().await;
    fleet[0].broadcast("routes", "new", &1).unwrap();
    fleet[0].remove("routes", "kept").unwrap();
    sleep(SAVED_WITHIN).await;

    fleet.clear();
    assert_eq!(keys(&site.node(2, &[]).await), ["lease", "new"]);
}

#[tokio::test(start_paused = true)]
async fn a_confirmed_removal_survives_a_crash() {
    let site = TestSite::new();
    let node = site.node(1, &[]).await;
    let logins = node.map::<u8>("routes").unwrap();
    logins.insert_confirmed("alice", &1, HOUR).await.unwrap();
    logins.insert_confirmed("bob", &1, HOUR).await.unwrap();
    logins.remove_confirmed("alice", HOUR).await.unwrap();

    node.driver().crash();
    assert_eq!(keys(&site.node(1, &[]).await), ["bob"]);
}

#[tokio::test(start_paused = true)]
async fn a_write_that_expires_during_a_downtime_does_not_bring_back_the_value_before_it() {
    // The second type's records are orders.
    for state_type in ["routes", "backend"] {
        let site = TestSite::new();
        let mut fleet = site.start(&[1]).await;
        await_full_membership(&fleet).await;
        fleet[0].broadcast(state_type, "k", "10.0.0.1:80").unwrap();
        sleep(SAVED_WITHIN).await;

        fleet.truncate(1);
        let options = WriteOptions::new().with_ttl(HOUR);
        fleet[0]
            .write(state_type, "k", "10.0.0.2:80", options)
            .unwrap();
        sleep(SAVED_WITHIN).await;
        site.crash_all(fleet, 2 * HOUR_MS).await;

        let fleet = site.start(&[1]).await;
        let has_value = |node: &Cluster| node.get(&state_type.into(), "k").is_some();
        let elapsed = until("no node has the value", || {
            assert!(
                !has_value(&fleet[0]),
                "it is back at the node that replaced it"
            );
            !fleet.iter().any(has_value)
        });
        assert!(elapsed.await < Duration::from_secs(30), "{state_type}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_with_its_clock_ahead_ends_no_record_that_a_restart_with_the_right_clock_has() {
    let site = TestSite::new();
    let node = site.node(1, &[]).await;
    let options = WriteOptions::new().with_ttl(HOUR);
    node.write("routes", "lease", &1, options).unwrap();
    node.stop().await.unwrap();

    for (downtime_ms, expected_count) in [(2 * HOUR_MS, 0), (-2 * HOUR_MS, 1)] {
        backdate(&site.path(1), downtime_ms);
        let node = site.node(1, &[]).await;
        sleep(SAVED_WITHIN).await;
        assert_eq!(keys(&node).len(), expected_count);
        node.stop().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn persist_state_can_be_switched_while_the_node_runs() {
    let site = TestSite::new();
    let mut config = site.config(site.identity(1), 1, &[]);
    let node = start_node(config.clone()).await;
    node.broadcast("routes", "secret", &1).unwrap();

    for is_on in [true, false, true] {
        config.persist_state = is_on;
        node.update_config(config.clone()).unwrap();
        sleep(SAVED_WITHIN).await;

        let file = fs::read(site.path(1)).unwrap();
        assert_eq!(file.windows(6).any(|window| window == b"secret"), is_on);
    }
}

#[test]
fn a_step_of_the_wall_clock_is_noticed() {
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
        assert_eq!(has_clock_stepped(at(0), now), expected, "{step_ms}");
    }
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
    assert!(elapsed < Duration::from_secs(5), "{elapsed:?}");

    fleet.clear();
    sleep(SAVED_WITHIN).await;
    let node = site.node_as(without_crl.clone(), 2, &[]).await;
    assert_eq!(revoked_count(&node), 1);
    drop(node);

    sleep(SAVED_WITHIN).await;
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
                fleet[0].wait_synced(Duration::from_secs(20)).await.is_err(),
                "the node waits for its peers"
            );

            let weekend = 60 * HOUR;
            advance(weekend).await;
            sleep(Duration::from_secs(30)).await;
            if should_restart {
                site.crash_all(fleet, NO_DOWNTIME_MS).await;
                fleet = site.start(&[]).await;
            }
            fleet[0].wait_synced(Duration::from_secs(20)).await.unwrap();

            site.set_connected(true);
            await_full_membership(&fleet).await;
        }
    }
}
