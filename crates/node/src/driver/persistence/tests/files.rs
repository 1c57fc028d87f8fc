//! Tests of state files that are old, damaged, foreign, unreadable or another process's.

use std::{fs, io, sync::Mutex};

use phalanx_proto::{
    EventData, EventKind,
    proto::{
        Now,
        saving::{Restoration, SliceAge},
    },
    wire::codec::Packet,
};

use super::*;
use crate::{
    driver::persistence::old_formats::{OldJournal, OldStateFile},
    identity::Shown,
    util::sync::lock,
};

/// Starts a node, and returns it with the faults of its state file.
async fn start_watched(config: Config) -> (Cluster, Arc<Mutex<Vec<String>>>) {
    let faults = Arc::new(Mutex::new(Vec::new()));
    let reported = Arc::clone(&faults);

    let node = Cluster::new(config).unwrap();
    node.subscribe(move |event| {
        if let (EventKind::StateFileFault, EventData::Reason(reason)) = (event.kind, &event.data) {
            lock(&reported).push(reason.clone());
        }
    });
    node.start().await.unwrap();
    sleep(SAVED_WITHIN).await;
    (node, faults)
}

#[track_caller]
fn assert_one_fault(faults: &Mutex<Vec<String>>, text: &str) {
    let faults = lock(faults);
    assert!(faults.len() == 1 && faults[0].contains(text), "{faults:?}");
}

impl TestSite {
    /// Runs node 1 alone, and saves each of these keys in a round of its own.
    async fn save_keys(&self, keys: &[&str]) {
        let node = self.node(1, &[]).await;
        for key in keys {
            node.broadcast("routes", *key, &1).unwrap();
            sleep(SAVED_WITHIN).await;
        }
        node.stop().await.unwrap();
    }

    fn damaged(&self) -> Vec<u8> {
        fs::read(self.dir.path().join("n1.damaged")).unwrap()
    }
}

/// An agent of 0.1.0 with one peer wrote this file: a record, a lease, a tombstone, and a signed
/// record.
#[test]
fn a_file_of_0_1_0_is_restored_and_unknown_optional_parts_are_skipped() {
    let mut file = io::Cursor::new(include_bytes!("0.1.0.state"));
    let mut restoration = Restoration::default();
    let mut old = OldStateFile::open(&mut file, &mut restoration).unwrap();
    assert_eq!(old.summary.cluster.as_str(), "edge");
    assert_eq!(old.summary.peers.len(), 1);

    let mut node = core("a");
    let now = Now {
        wall_ms: old.stamp.written_ms,
        ..at(0)
    };
    while let Some(slice) = old.next_slice(&mut file).unwrap() {
        let unknown_optional_kind = 255;
        let parts = &slice.body[1..]; // without the packet's leading byte

        let mut extended = Packet::new();
        extended.push(unknown_optional_kind, &"unknown");
        extended.push_parts(parts);

        let slice = extended.into_bytes();
        node.restore(
            &slice,
            SliceAge::of_last(now.wall_ms),
            &mut restoration,
            now,
        )
        .unwrap();
    }
    assert!(node.finish_restore(restoration, now));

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
fn a_file_of_0_2_0_that_is_cut_or_changed_is_never_accepted() {
    let intact = include_bytes!("0.2.0.state");
    let is_accepted = |bytes: &[u8]| SavedState::parse(io::Cursor::new(bytes.to_vec())).is_ok();
    assert!(is_accepted(intact));

    for offset in 0..intact.len() {
        assert!(!is_accepted(&intact[..offset]), "cut at {offset}");

        let mut changed = intact.to_vec();
        changed[offset] ^= 0x10;
        assert!(!is_accepted(&changed), "changed at {offset}");
    }
}

#[test]
fn a_journal_that_is_cut_or_of_another_file_is_not_damaged() {
    let state = SavedState::parse(io::Cursor::new(include_bytes!("0.2.0.state"))).unwrap();
    let id = state.journal_id().unwrap();
    let journal = bytes::Bytes::from_static(include_bytes!("0.2.0.journal"));

    for len in 0..journal.len() {
        assert!(!OldJournal::parse(&journal.slice(..len), id).is_damaged);
    }

    let foreign = OldJournal::parse(&journal, id ^ 1);
    assert!(foreign.frames.is_empty() && !foreign.is_damaged);
}

#[tokio::test(start_paused = true)]
async fn a_damaged_journal_of_0_2_0_is_reported_and_kept_and_its_later_orders_count() {
    let site = TestSite::new();
    let mut journal = include_bytes!("0.2.0.journal").to_vec();
    journal[20] ^= 4; // in the length of the first frame
    fs::write(site.path(1), include_bytes!("0.2.0.state")).unwrap();
    fs::write(site.path(1).with_extension("journal"), &journal).unwrap();

    let (node, faults) = start_watched(site.config(site.identity(1), 1, &[])).await;

    assert_one_fault(&faults, "n1.journal: it is damaged");
    assert_eq!(site.damaged(), journal);
    assert!(node.get(&"backend".into(), "web-3").is_some());
}

#[tokio::test(start_paused = true)]
async fn a_damaged_log_is_reported_and_kept_and_its_other_records_count() {
    let site = TestSite::new();
    site.save_keys(&["first", "second", "third"]).await;
    let obstacle = site.dir.path().join(".n1.state.phalanx-new");

    let mut bytes = fs::read(site.path(1)).unwrap();
    let offset = bytes.windows(6).position(|window| window == b"second");
    bytes[offset.unwrap()] ^= 4;
    fs::write(site.path(1), &bytes).unwrap();

    // A run that cannot write a new file loses nothing more.
    fs::create_dir(&obstacle).unwrap();
    site.node(1, &[]).await.stop().await.unwrap();
    fs::remove_dir(&obstacle).unwrap();

    let (node, faults) = start_watched(site.config(site.identity(1), 1, &[])).await;
    assert_one_fault(&faults, "n1.state: it is damaged");
    assert_eq!(site.damaged(), bytes);
    assert_eq!(keys(&node), ["first", "third"]);

    node.stop().await.unwrap();
    assert_eq!(keys(&site.node(1, &[]).await), ["first", "third"]);
}

#[tokio::test(start_paused = true)]
async fn a_file_of_another_cluster_or_ca_is_set_aside_and_no_earlier_one_is_lost() {
    let mut site = TestSite::new();
    let mut earlier_files = Vec::new();

    for (cluster, reason) in [("edge", "another CA"), ("core", "cluster \"edge\"")] {
        site.save_keys(&["test"]).await;
        earlier_files.push(fs::read(site.path(1)).unwrap());

        site.authority = Authority::generate(cluster).unwrap();
        let (node, faults) = start_watched(site.config(site.identity(1), 1, &[])).await;
        assert_one_fault(&faults, reason);
        assert!(keys(&node).is_empty());
        node.stop().await.unwrap();
    }

    let first = fs::read(site.dir.path().join("n1.damaged-1")).unwrap();
    assert_eq!(earlier_files, [first, site.damaged()]);
}

#[tokio::test(start_paused = true)]
async fn a_file_stays_in_use_through_a_rotation_of_the_root() {
    let mut site = TestSite::new();
    let node = site.node(1, &[]).await;
    node.broadcast("routes", "kept", &1).unwrap();
    sleep(SAVED_WITHIN).await;

    site.authority.begin_rotation().unwrap();
    node.reload_identity(site.identity(1)).unwrap();
    sleep(SAVED_WITHIN).await;
    drop(node);

    site.authority.revoke_node(&id("n1")).unwrap();
    site.authority.finish_rotation(&Shown::default()).unwrap();
    assert_eq!(keys(&site.node(1, &[]).await), ["kept"]);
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
    let unconfirmed = node.broadcast_confirmed("routes", "k", &1, HOUR).await;
    let error = unconfirmed.unwrap_err().to_string();
    assert!(error.contains("a restart may lose it"), "{error}");

    sleep(SAVED_WITHIN).await;
    assert!(!fs::symlink_metadata(site.path(1)).unwrap().is_file());

    fs::remove_file(site.path(1))
        .or_else(|_| fs::remove_dir(site.path(1)))
        .unwrap();
    until("the file is written", || site.path(1).is_file()).await;
}

#[tokio::test(start_paused = true)]
async fn a_file_that_is_deleted_under_a_node_is_written_again() {
    let site = TestSite::new();
    let node = site.node(1, &[]).await;
    node.broadcast("routes", "before", &1).unwrap();
    sleep(SAVED_WITHIN).await;

    fs::remove_dir_all(site.dir.path()).unwrap();
    node.broadcast("routes", "after", &1).unwrap();
    sleep(SAVED_WITHIN).await;
    drop(node);

    assert_eq!(keys(&site.node(1, &[]).await), ["after", "before"]);
}

#[tokio::test(start_paused = true)]
async fn a_second_process_leaves_the_files_alone_and_takes_them_over_with_their_records() {
    let site = TestSite::new();
    let first = site.node(1, &[]).await;
    first.wait_synced(HOUR).await.unwrap();
    sleep(SAVED_WITHIN).await;
    let before = fs::read(site.path(1)).unwrap();

    let other_host = 2;
    let (twin, faults) = start_watched(site.config(site.identity(1), other_host, &[])).await;
    twin.broadcast("routes", "of twin", &1).unwrap();
    sleep(SAVED_WITHIN).await;
    assert_one_fault(&faults, "another process");
    assert_eq!(fs::read(site.path(1)).unwrap(), before);

    first.broadcast("routes", "of first", &1).unwrap();
    first.stop().await.unwrap();
    sleep(SAVED_WITHIN).await;
    drop(twin);

    assert_eq!(keys(&site.node(1, &[]).await), ["of first", "of twin"]);
}

#[tokio::test(start_paused = true)]
async fn a_compaction_that_fails_is_reported_once_and_changes_are_still_saved() {
    let site = TestSite::new();
    let (node, faults) = start_watched(site.config(site.identity(1), 1, &[])).await;
    let obstacle = site.dir.path().join(".n1.state.phalanx-new");
    fs::create_dir(&obstacle).unwrap();

    let page = "x".repeat(100_000);
    for _ in 0..20 {
        let confirmed = node.broadcast_confirmed("routes", "page", &page, HOUR);
        confirmed.await.unwrap();
        sleep(SAVED_WITHIN).await;
    }
    assert_one_fault(&faults, "cannot be compacted");

    fs::remove_dir(obstacle).unwrap();
    until("the file has shrunk", || site.file_len(1) < 200_000).await;
}
