//! Tests that a restored log has exactly the records of the store that wrote it.

use super::*;
use crate::{
    proto::{
        Signed,
        testing::support::{at, core, core_with, drain, id},
    },
    types::{
        roles::Roles,
        state::{Options, Value},
    },
};

fn string_value(string: &str) -> Value {
    Value::encode(string).unwrap()
}

fn store_hash(core: &Protocol) -> u64 {
    let (_, store_hash) = core.fingerprint();
    store_hash
}

fn write(core: &mut Protocol, key: &str, value: &str, ms: u64) {
    let state_type = "routes".into();
    let value = string_value(value);
    core.broadcast(&state_type, key, value, Options::default(), at(ms))
        .unwrap();
}

/// Restores one core's snapshot into another.
fn copy_snapshot(from: &Protocol, to: &mut Protocol, ms: u64) {
    to.load(&from.save(at(ms)), at(ms));
}

#[test]
fn a_restored_snapshot_has_the_same_records_and_version_vector() {
    let mut original = core("a");
    for number in 0..10_000 {
        let key = format!("k{}", number % 3_000);
        write(&mut original, &key, &format!("v{number}"), 1);
    }
    original.remove(&"routes".into(), "k7", at(2));

    let mut restored = core_with("a", |config| config.epoch += 5_000);
    copy_snapshot(&original, &mut restored, 6_000);
    drain(&mut restored);

    assert_eq!(restored.states(&"routes".into()).len(), 2_999);
    assert_eq!(
        store_hash(&restored),
        store_hash(&original),
        "no peer would find a difference"
    );

    // The restored node writes under its own dots.
    write(&mut restored, "k7", "again", 6_001);
    assert_eq!(restored.states(&"routes".into()).len(), 3_000);
}

#[test]
fn signed_records_come_with_the_certificates_of_their_writers() {
    let signing_core = |name: &str| core_with(name, |config| config.signed = Signed::All);
    let mut original = signing_core("a");
    let mut restored = signing_core("b");
    let mut restored_again = signing_core("c");
    write(&mut original, "k", "v", 1);
    drain(&mut original);

    copy_snapshot(&original, &mut restored, 2);
    assert_eq!(restored.states(&"routes".into()).len(), 1);

    // The chains survive a second snapshot.
    copy_snapshot(&restored, &mut restored_again, 3);
    assert_eq!(store_hash(&restored_again), store_hash(&original));

    // Unsigned records of a signed type are not restored.
    let mut unsigned_core = core("d");
    write(&mut unsigned_core, "old", "v", 1);
    copy_snapshot(&unsigned_core, &mut restored, 4);
    assert_eq!(restored.states(&"routes".into()).len(), 1);
}

#[test]
fn restored_orders_without_a_signer_are_published_before_the_next_periodic_review() {
    let mut original = core("a");
    write(&mut original, "k", "unsigned", 1);
    let mut restored = core_with("b", |config| {
        config.roles.mode = Roles::Report;
        config.roles.extra_types.insert("routes".into());
    });

    restored.handle_timeout(at(1));
    assert_eq!(published_orphans(&restored), 0);

    copy_snapshot(&original, &mut restored, 2);
    restored.handle_timeout(at(200));
    assert_eq!(published_orphans(&restored), 1);
}

fn published_orphans(core: &Protocol) -> serde_json::Value {
    let states = core.states(&StateType::per_node("lb-roles"));
    let mut setting = states[0].value.decode::<serde_json::Value>().unwrap();
    setting["orphans"].take()
}

/// A core with its log, and the draft of a compaction.
struct LoggingCore {
    core: Protocol,
    ms: u64,
    log: Vec<(Bytes, u64)>,
    draft: Option<(StoreSnapshot, Vec<(Bytes, u64)>)>,
    logged: LoggedParts,
    pass: SavePass,
}

impl LoggingCore {
    fn new() -> Self {
        let mut core = core_with("a", |config| config.tombstone_ttl = Duration::from_secs(3));
        core.track_unsaved(true);

        Self {
            pass: core.begin_full_pass(),
            core,
            ms: 0,
            log: Vec::new(),
            draft: None,
            logged: LoggedParts::default(),
        }
    }

    fn append_slice(&mut self) {
        if self.pass.is_finished() {
            self.pass = self.core.begin_full_pass();
        }

        let now = at(self.ms);
        if let Some(slice) = self.core.pass_slice(&mut self.pass, &mut self.logged, now) {
            if let Some((_, draft)) = &mut self.draft {
                draft.push((slice.clone(), now.wall_ms));
            }
            self.log.push((slice, now.wall_ms));
        }
    }

    fn compact_slice(&mut self) {
        let now = at(self.ms);
        let new_draft = || (self.core.begin_snapshot(), Vec::new());
        let (snapshot, draft) = self.draft.get_or_insert_with(new_draft);

        let slice = self.core.compaction_slice(snapshot, now);
        draft.extend(slice.map(|slice| (slice, now.wall_ms)));
        if snapshot.is_finished() {
            (_, self.log) = self.draft.take().unwrap();
        }
    }

    fn save_all(&mut self) {
        self.pass = self.core.begin_full_pass();
        while !self.pass.is_finished() {
            self.append_slice();
        }
    }

    fn restore_into(&self, core: &mut Protocol) {
        let now = at(self.ms);
        let mut restoration = Restoration::default();
        for (slice, written_ms) in &self.log {
            restoration.preview(slice, *written_ms);
        }
        for (slice, written_ms) in self.log.iter().rev() {
            core.restore(slice, SliceAge::of_last(*written_ms), &mut restoration, now)
                .unwrap();
        }

        assert!(core.finish_restore(restoration, now));
        core.store.check();
    }

    /// Changes the store in one of the ways that a node knows.
    fn change(&mut self, rng: &mut fastrand::Rng) {
        let routes = "routes".into();
        let key = format!("k{}", rng.u8(..40));
        let value = string_value(&"x".repeat(rng.usize(..10_000)));
        let peer = id(["p", "q"][rng.usize(..2)]);
        let now = at(self.ms);
        let store = &mut self.core.store;

        let seq = rng.u64(1..60);
        let record: WireRecord = WireRecord {
            seq,
            key: format!("k{}", seq % 40).into(),
            version: store.next_version(now),
            timestamp_ms: now.wall_ms,
            deleted: false,
            ttl_ms: None,
            value: value.clone().into_bytes(),
            proof: Bytes::new(),
        };
        let batch = RecordBatch::new(&routes, &peer, 1, vec![record]);

        let effects = &mut Vec::new();
        match rng.u8(..16) {
            0..=3 => _ = store.merge(&batch, now, effects),
            4..=5 => _ = store.merge_known_dots(&batch, now, effects),
            6 => _ = store.drop_bygone(&routes, (&peer, 1), (seq, seq + 9), true),
            7 if seq < 9 => _ = store.drop_entries(&routes, |source, _| *source == peer),
            8..=9 => _ = store.remove(&routes, &key, now, effects),
            10 => {
                self.ms += rng.u64(..2_000);
                store.expire(at(self.ms), effects);
                store.collect_tombstones(at(self.ms));
            }
            _ => {
                let ttl = rng.bool().then(|| Duration::from_millis(rng.u64(1..3_000)));
                let options = Options { ttl, urgent: false };
                store.put(&routes, &key, value.into_bytes(), options, now, effects);
            }
        }
    }
}

#[test]
fn a_log_restores_the_same_records_whatever_changed_during_its_passes_and_compactions() {
    let routes = "routes".into();
    for seed in 0..30 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut node = LoggingCore::new();

        for step in 1..=600 {
            match rng.u8(..12) {
                0 => node.append_slice(),
                1 => node.compact_slice(),
                _ => node.change(&mut rng),
            }
            if step % 100 != 0 {
                continue;
            }

            node.save_all();
            let mut restored = core("b");
            node.restore_into(&mut restored);

            let contents = |core: &Protocol| {
                let store = &core.store;
                let mut states = core.states(&routes);
                states.sort_by(|first, second| first.key.cmp(&second.key));
                (store.stored_dots(&routes), store.vector(&routes), states)
            };
            assert!(
                contents(&restored) == contents(&node.core),
                "seed {seed}, step {step}"
            );
        }
    }
}

#[test]
fn no_reader_sees_a_replaced_record_during_a_restore() {
    let mut node = LoggingCore::new();
    for value in ["old", "new"] {
        write(&mut node.core, "k", value, 0);
        node.save_all();
    }
    node.core.remove(&"routes".into(), "k", at(0));
    node.save_all();

    let mut restored = core("b");
    drain(&mut restored);
    node.restore_into(&mut restored);

    let is_change =
        |output: &crate::proto::Output| matches!(output, crate::proto::Output::Change(_));
    assert!(!drain(&mut restored).iter().any(is_change));
}

#[test]
fn a_record_that_loses_during_its_restore_does_not_return_after_the_winner_is_gone() {
    let routes = "routes".into();
    let mut node = LoggingCore::new();
    write(&mut node.core, "k", "old", 0);
    node.save_all();

    let mut next_run = core_with("b", |config| config.tombstone_ttl = Duration::from_secs(1));
    next_run.track_unsaved(true);
    write(&mut next_run, "k", "new", 1);
    node.ms = 1;
    node.restore_into(&mut next_run);

    node.core = next_run;
    node.core.remove(&routes, "k", at(1));
    node.ms = 5_000;
    node.core.store.collect_tombstones(at(node.ms));
    node.save_all();

    let mut last_run = core("c");
    node.restore_into(&mut last_run);
    assert_eq!(last_run.get(&routes, "k"), None);
}
