//! Encodes the store as slices for the state file, and restores it like a push-pull with the
//! previous run. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use bytes::Bytes;

use crate::proto::membership::table::{claims::is_future, stored_claim::chain_hash};
use crate::proto::records::{expiry_guesses::ExpiryGuesses, roles::schedule_early_review};
use crate::proto::{Context, Effect, EntryKey, Now, Protocol, Ranges, Store, Vector};
use crate::wire::{Chain, Covers, Dots, Malformed, Packet, RecordBatch, SpentDates, codec, kind};
use crate::{NodeId, types::state::StateType};

/// Record bytes per slice; bounds how long a save or a restore blocks the core.
const SLICE_LEN: usize = 64 * 1024;
/// The sequence number of a writer's first record.
const FIRST_SEQ: u64 = 1;

/// Progress of one type's snapshot.
#[derive(Default)]
pub struct SnapshotProgress {
    /// Dots that were written or have no record.
    dots: Vector,
    chains: BTreeSet<(NodeId, u64)>,
    /// The `records_bygone` counter at the first slice: the number of records dropped without a
    /// tombstone.
    dropped_at_start: Option<u64>,
}

/// The dots of the orders that have been saved, by type.
#[derive(Clone, Default)]
pub struct SavedOrders(BTreeMap<StateType, Vector>);

/// The next part of a type's snapshot.
pub enum Slice {
    Partial(Bytes),
    /// The final slice, which includes the version vector.
    Last(Bytes),
    /// The snapshot is invalid: earlier slices may contain records since dropped without a
    /// tombstone.
    Invalid,
}

/// The parts of a snapshot that could not be restored.
#[derive(Default)]
pub struct RestoreFailures {
    refused_dots: BTreeMap<EntryKey, Ranges>,
    /// A slice was unreadable. A later version vector may cover its records, which would then count
    /// as deleted.
    is_incomplete: bool,
}

impl RestoreFailures {
    /// Merges a batch, and records the dots that stay unknown. Returns `None` if the type is not
    /// replicated here.
    fn restore_records(
        &mut self,
        cx: &Context,
        store: &mut Store,
        guesses: &mut ExpiryGuesses,
        mut batch: RecordBatch,
        written_ms: u64,
    ) -> Option<Vec<Effect>> {
        let state_type = store.replicated_type(&batch.state_type)?;
        let name = state_type.as_str();
        let mut refused_seqs: Vec<u64> = Vec::new();

        // Peers would refuse records from before the type required signatures. Orders (records that
        // roles guard) stay, so that an authorised node can sign them as its own. Local records
        // stay too, since they are signed when sent.
        if cx.config.requires_signatures(name) && !cx.config.roles.enforces(name) {
            batch.records.retain(|record| {
                let is_acceptable = !record.proof.is_empty() || batch.source == cx.config.node_id;
                if !is_acceptable {
                    refused_seqs.push(record.seq);
                }
                is_acceptable
            });
        }

        let dropped = guesses.deduct_downtime(&state_type, &mut batch, written_ms, cx.now);
        refused_seqs.extend(dropped);

        let mut effects = Vec::new();
        let outcome = store.merge(&batch, cx.now, &mut effects);
        refused_seqs.extend(outcome.refused);

        if !refused_seqs.is_empty() {
            let dots = self.refused_dots.entry(batch.entry_key()).or_default();
            dots.union(&refused_seqs.into_iter().collect());
        }

        Some(effects)
    }

    /// Restores a version vector, without the dots of refused records.
    fn restore_covers(
        &self,
        store: &mut Store,
        covers: &Covers,
        spent_dates: &SpentDates,
        now: Now,
    ) {
        // The records of an epoch in the future may exist on no peer. If their type's vector were
        // restored, the records that they superseded would count as deleted.
        let skipped_types: BTreeSet<_> = self
            .refused_dots
            .keys()
            .filter(|(.., epoch)| is_future(*epoch, now.wall_ms))
            .map(|(state_type, ..)| state_type.clone())
            .collect();

        for (dots, floor) in covers.vectors.iter().zip(&covers.floors) {
            let Some((state_type, mut covered)) = store.replicated_dots(dots) else {
                continue;
            };
            if skipped_types.contains(&state_type) {
                continue;
            }

            if let Some(refused) = self.refused_dots.get(&dots.entry_key()) {
                covered = covered.minus(refused);
            }

            let vector = Vector::from([((dots.source.clone(), dots.epoch), covered)]);
            store.cover(&state_type, &vector, now);
            store.raise_floor(&state_type, &dots.source, dots.epoch, *floor);
        }

        store.apply_spent_times(&covers.vectors, spent_dates, now);
    }
}

/// The version vector of a type, with its floors.
fn coverage(store: &Store, state_type: &StateType) -> Covers {
    let mut covers = Covers::default();
    for ((source, epoch), ranges) in store.vector(state_type) {
        let floor = store.floor(state_type, &source, epoch);
        covers.floors.push(floor);

        let dots = Dots::new(state_type, &source, epoch, ranges.to_wire());
        covers.vectors.push(dots);
    }

    covers
}

impl Protocol {
    /// The addresses of the other live members.
    pub fn peer_addresses(&self) -> BTreeSet<SocketAddr> {
        self.cx
            .members
            .others()
            .filter(|(_, member)| member.is_live())
            .map(|(_, member)| member.body.address)
            .collect()
    }

    /// The addresses of members that left. Empty while this node is leaving: the whole cluster may
    /// be stopping, and its nodes must find each other again.
    pub fn left_addresses(&self) -> BTreeSet<SocketAddr> {
        if self.swim.leave.has_started() {
            return BTreeSet::new();
        }

        self.cx
            .members
            .others()
            .filter(|(_, member)| member.body.left)
            .map(|(_, member)| member.body.address)
            .collect()
    }

    /// The epoch and the greatest version seen.
    pub fn epoch_and_clock(&self) -> (u64, u64) {
        (self.cx.members.me().body.epoch, self.store.clock())
    }

    /// Hashes of the member table and the store, to detect whether a snapshot is stale.
    pub fn hashes(&self) -> (u64, u64) {
        let members_hash = self.cx.members.hash();
        let store_hash = self.store.digest_all(&BTreeSet::new());
        (members_hash, store_hash)
    }

    pub fn replicated_types(&self) -> Vec<StateType> {
        self.store.types()
    }

    /// Encodes the next slice of a type's records.
    pub fn snapshot_slice(
        &self,
        state_type: &StateType,
        progress: &mut SnapshotProgress,
        now: Now,
    ) -> Slice {
        let dropped_count = self.cx.io.counters.records_bygone;
        let dropped_at_start = *progress.dropped_at_start.get_or_insert(dropped_count);
        if dropped_count != dropped_at_start || self.sync_state.is_purging(state_type) {
            return Slice::Invalid;
        }

        let mut packet = Packet::new();
        let has_more = self.push_next_records(state_type, progress, &mut packet, now);
        if has_more {
            return Slice::Partial(packet.into_bytes());
        }

        // Taken under the same lock as the last records, so that the vector covers only what was
        // written.
        let covers = coverage(&self.store, state_type);
        self.store
            .push_spent_times(state_type, &covers.vectors, &mut packet);
        packet.push(kind::COVERS, &covers);
        Slice::Last(packet.into_bytes())
    }

    /// Adds a slice's worth of the records that `progress` lacks, and returns whether more remain.
    fn push_next_records(
        &self,
        state_type: &StateType,
        progress: &mut SnapshotProgress,
        packet: &mut Packet,
        now: Now,
    ) -> bool {
        let (batches, has_more) = self.store.delta(state_type, &progress.dots, SLICE_LEN, now);
        for batch in &batches {
            // Gaps below the last record were superseded by records in this snapshot.
            let last_seq = batch.records.last().map_or(FIRST_SEQ, |record| record.seq);
            let ranges = self.store.ranges(state_type, &batch.source, batch.epoch);
            let covered = ranges.within(FIRST_SEQ, last_seq);
            let key = (batch.source.clone(), batch.epoch);
            progress.dots.entry(key).or_default().union(&covered);

            let chains = &self.signatures.chains;
            chains.add_for_state_file(&self.cx, batch, &mut progress.chains, packet);
            packet.push(kind::RECORDS, batch);
        }

        has_more
    }

    /// The types that commands write, and that are saved before a command is answered.
    pub fn order_types(&self) -> Vec<StateType> {
        let mut types = self.store.types();
        types.retain(|state_type| {
            let is_guarded = self.cx.config.roles.guards(state_type.as_str());
            !state_type.is_per_node() && (state_type.is_built_in() || is_guarded)
        });
        types
    }

    /// The orders that a snapshot has at least, if it begins now.
    pub fn current_orders(&self) -> SavedOrders {
        let mut orders = SavedOrders::default();
        for state_type in self.order_types() {
            let vector = self.store.vector(&state_type);
            orders.0.insert(state_type, vector);
        }
        orders
    }

    /// Encodes a slice of the orders that `saved` lacks, and adds them to it; `None` if there are
    /// none.
    ///
    /// The slice has no version vector. It would hide the deletions that have dropped a record of
    /// the snapshot without a tombstone.
    pub fn unsaved_orders_slice(&self, saved: &mut SavedOrders, now: Now) -> Option<Bytes> {
        let mut packet = Packet::new();
        for state_type in self.order_types() {
            let mut progress = SnapshotProgress {
                dots: saved.0.remove(&state_type).unwrap_or_default(),
                ..SnapshotProgress::default()
            };

            let has_more = self.push_next_records(&state_type, &mut progress, &mut packet, now);
            saved.0.insert(state_type, progress.dots);
            if has_more {
                break;
            }
        }

        (!packet.is_empty()).then(|| packet.into_bytes())
    }

    /// Encodes the slice that follows those of all types.
    pub fn closing_slice(&self, now: Now) -> Bytes {
        let mut packet = Packet::new();
        let mut written_chains = BTreeSet::new();

        for batch in self.restored.guesses.omitted_records(&self.store) {
            let chains = &self.signatures.chains;
            chains.add_for_state_file(&self.cx, &batch, &mut written_chains, &mut packet);
            packet.push(kind::LAPSED, &batch);
        }

        let file = &self.restored.file;
        let retired = file.retired_message(&self.cx.io, &self.store, &self.sync_state, now);
        packet.push(kind::RETIRED, &retired);

        packet.into_bytes()
    }

    /// Advances the version clock to that of the previous run.
    pub fn restore_clock(&mut self, version: u64, now: Now) {
        self.store.observe_version(version, now);
    }

    /// Restores a slice of a file that was written at the wall time `written_ms`.
    pub fn restore(
        &mut self,
        slice: &Bytes,
        written_ms: u64,
        failures: &mut RestoreFailures,
        now: Now,
    ) -> Result<(), Malformed> {
        self.enter(now);

        // Running exchanges rely on version vectors that this makes stale.
        self.sync.reset_all(&mut self.cx.io);
        self.restored.file.mark_restored(written_ms);
        self.sync_state.mark_changed(now.time);

        if self.cx.config.roles.is_on() {
            schedule_early_review(&mut self.cx); // the last review saw none of these records
        }

        let result = self.restore_parts(slice, written_ms, failures);
        if result.is_err() {
            failures.is_incomplete = true;
        }
        result
    }

    fn restore_parts(
        &mut self,
        slice: &Bytes,
        written_ms: u64,
        failures: &mut RestoreFailures,
    ) -> Result<(), Malformed> {
        let mut spent_dates = SpentDates::default();
        for (kind, body) in codec::parts(slice)? {
            match kind {
                kind::CHAIN => {
                    let Chain { node_id, chain } = codec::decode(&body)?;
                    if self.crypto.has_issued(&node_id, &chain) {
                        let key = (node_id, chain_hash(&chain));
                        let chains = &mut self.signatures.chains;
                        chains.insert_verified(&self.store, &self.cx.members, &key, chain);
                    }
                }
                kind::SPENT => spent_dates = codec::decode(&body)?,
                kind::RECORDS | kind::LAPSED => {
                    // In a `LAPSED` part, `ttl_ms` is the wall time of the record's expiry, so it
                    // counts from zero.
                    let written_ms = if kind == kind::LAPSED { 0 } else { written_ms };
                    let batch = codec::decode_records(&body)?;

                    let store = &mut self.store;
                    let guesses = &mut self.restored.guesses;
                    let effects =
                        failures.restore_records(&self.cx, store, guesses, batch, written_ms);
                    if let Some(effects) = effects {
                        self.perform_effects(effects);
                    }
                }
                // These parts would make the records of an unreadable slice count as deleted.
                kind::COVERS | kind::RETIRED if failures.is_incomplete => {}
                kind::COVERS => {
                    let covers = codec::decode(&body)?;
                    if self.cx.config.roles.trusts_coverage(&covers) {
                        failures.restore_covers(
                            &mut self.store,
                            &covers,
                            &spent_dates,
                            self.cx.now,
                        );
                    }
                }
                kind::RETIRED => {
                    let retired = codec::decode(&body)?;
                    let file = &mut self.restored.file;
                    file.restore(&mut self.store, &retired, self.cx.now);
                }
                _ if kind >= codec::OPTIONAL_FROM => {}
                _ => return Err(Malformed("a part that does not belong in a snapshot")),
            }
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        proto::{
            Signed,
            testing::support::{at, core, core_with, drain},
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
        let state_type = "routes".into();
        let mut progress = SnapshotProgress::default();
        let mut failures = RestoreFailures::default();

        loop {
            let (slice, is_last) = match from.snapshot_slice(&state_type, &mut progress, at(ms)) {
                Slice::Partial(slice) => (slice, false),
                Slice::Last(slice) => (slice, true),
                Slice::Invalid => panic!("nothing was dropped"),
            };

            to.restore(&slice, at(ms).wall_ms, &mut failures, at(ms))
                .unwrap();
            if is_last {
                return;
            }
        }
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

    #[test]
    fn a_write_during_a_snapshot_is_either_included_or_not_covered() {
        let mut original = core("a");
        let mut restored = core("b");
        for number in 0..9_000 {
            let value = format!("{number:0100}");
            write(&mut original, &format!("k{number}"), &value, 1);
        }

        let state_type = "routes".into();
        let mut progress = SnapshotProgress::default();
        let mut failures = RestoreFailures::default();
        let mut slice_count = 0;
        loop {
            let slice = original.snapshot_slice(&state_type, &mut progress, at(2));
            let (Slice::Partial(bytes) | Slice::Last(bytes)) = &slice else {
                panic!("nothing was dropped")
            };

            restored
                .restore(bytes, at(2).wall_ms, &mut failures, at(2))
                .unwrap();
            if matches!(slice, Slice::Last(_)) {
                break;
            }
            slice_count += 1;

            // One key is already in the snapshot, the other not yet.
            write(&mut original, "k3", &format!("later {slice_count}"), 2);
            write(&mut original, "k8999", &format!("later {slice_count}"), 2);
        }

        assert!(slice_count > 2, "{slice_count}");
        assert_eq!(store_hash(&restored), store_hash(&original));
    }
}
