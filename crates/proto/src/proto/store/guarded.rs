//! Stores the types that roles guard. A signed tombstone is the only proof of a deletion that a
//! member cannot fake, so their tombstones outlast `tombstone-ttl-ms`.
//!
//! An *order* is a record of such a type, and its *proof* is the writer's signature. A *dot*
//! identifies a write: its source, epoch and sequence number.

use std::{mem::discriminant, time::Duration};

use bytes::{Bytes, BytesMut};

use super::table::{Incoming, RecordRef, signer_of};
use super::{
    Effect, Lifetime, RecordHead, RecordTable, Store, Vector, lamport, local_writes::to_wire,
    merge::is_valid,
};
use crate::proto::{Now, role_rules::RoleRules};
use crate::wire::{RecordBatch, WireRecord};
use crate::{NodeId, types::state::StateType};

/// The number of tombstones of a guarded type that are retained at any age. A joiner verifies as
/// many signatures in under two seconds (docs/internals/benchmarks.md has the rate).
const TOMBSTONES_RETAINED: usize = 16_384;

/// How a received order compares with the record under its key, whatever the version vector says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Precedence {
    Wins,
    /// The order is the stored record, with another proof.
    OtherProof,
    /// The order loses, is stored already, or breaks a limit.
    Redundant,
}

impl Store {
    /// Applies the roles to an empty store.
    pub(crate) fn apply_roles(&mut self, rules: &RoleRules) {
        self.roles = rules.clone();
        self.config.signed = rules.add_to(self.config.signed.clone());

        // These tables always exist, or a member could block orders by using up the types.
        if rules.is_enforcing() {
            for name in rules.guarded_types() {
                self.ensure_table(&StateType::shared(name.to_owned()));
            }
        }
    }

    pub(crate) fn precedence(
        &self,
        state_type: &StateType,
        batch: &RecordBatch,
        record: &WireRecord,
        now: Now,
    ) -> Precedence {
        if !is_valid(record, now) {
            return Precedence::Redundant;
        }

        let Some(stored) = self.stored(state_type, &record.key, &batch.source) else {
            // Nodes collect at different times, and would return old tombstones to each other
            // indefinitely.
            let collected_version = self.collected.get(state_type);
            let is_collected = record.deleted
                && collected_version.is_some_and(|&collected| record.version <= collected);
            return if is_collected {
                Precedence::Redundant
            } else {
                Precedence::Wins
            };
        };

        let WireRecord {
            seq,
            version,
            timestamp_ms,
            ..
        } = *record;
        let incoming = Incoming {
            key: &record.key,
            source: &batch.source,
            epoch: batch.epoch,
            head: RecordHead {
                seq,
                version,
                timestamp_ms,
                lifetime: self.lifetime_of(record, now),
            },
            value: if record.deleted { &[] } else { &record.value },
            proof: &record.proof,
        };

        if RecordTable::wins(state_type.is_per_node(), &incoming, stored) {
            return Precedence::Wins;
        }

        let has_other_proof = !record.proof.is_empty() && stored.proof() != incoming.proof;
        if has_other_proof && is_same_record(stored, &incoming) {
            Precedence::OtherProof
        } else {
            Precedence::Redundant
        }
    }

    fn lifetime_of(&self, record: &WireRecord, now: Now) -> Lifetime {
        if record.deleted {
            return Lifetime::Tombstone(now.time + self.config.tombstone_ttl);
        }

        match record.ttl_ms {
            Some(ttl_ms) => Lifetime::Expires(now.time + Duration::from_millis(ttl_ms)),
            None => Lifetime::Permanent,
        }
    }

    /// The dots of a type's records and tombstones.
    pub(crate) fn stored_dots(&self, state_type: &StateType) -> Vector {
        self.tables
            .get(state_type)
            .map_or_default(RecordTable::stored_dots)
    }

    /// The dots of the records and tombstones that `matches` selects by source, epoch, signing
    /// chain and timestamp.
    pub(crate) fn dots_where(
        &self,
        state_type: &StateType,
        mut matches: impl FnMut((&NodeId, u64), Option<u64>, u64) -> bool,
    ) -> Vector {
        let mut dots = Vector::new();
        let Some(table) = self.tables.get(state_type) else {
            return dots;
        };

        for (_, stored) in table.records_from(0) {
            let (source, epoch, seq) = stored.dot();
            let signer = signer_of(stored.proof());
            if matches((source, epoch), signer, stored.timestamp_ms()) {
                dots.entry((source.clone(), epoch)).or_default().insert(seq);
            }
        }

        dots
    }

    /// The record or tombstone that a record of `source` under `key` would have to beat, as a
    /// batch.
    pub(crate) fn batch_for_key(
        &self,
        state_type: &StateType,
        key: &str,
        source: &NodeId,
        now: Now,
    ) -> Option<RecordBatch> {
        let stored = self.stored(state_type, key, source)?;
        let records = vec![to_wire(stored, &mut BytesMut::new(), now)];
        let batch = RecordBatch::new(state_type, stored.source(), stored.epoch(), records);
        Some(batch)
    }

    /// Repeats a record as a local write. The next version beats the original, and still loses to a
    /// later order.
    pub(crate) fn write_again(
        &mut self,
        state_type: &StateType,
        record: &WireRecord,
        now: Now,
        effects: &mut Vec<Effect>,
    ) {
        let version = record.version.saturating_add(1);
        self.clock.observe(version, now.wall_ms);

        let value = if record.deleted {
            Bytes::new()
        } else {
            record.value.clone()
        };

        // A pool's floor (its minimum of working backends) applies the oldest order first, so the
        // timestamp is kept. A future one may lie beyond the validity of this node's certificate.
        let timestamp_ms = record.timestamp_ms.min(now.wall_ms);
        let lifetime = self.lifetime_of(record, now);
        let local_record = self.new_local_record(version, timestamp_ms, lifetime, value);
        self.write(state_type, &record.key, local_record, effects);
    }

    /// Removes the tombstones of guarded types that are old enough and not among the latest.
    /// Versions decide, so that all nodes remove the same tombstones.
    pub(crate) fn collect_guarded(&mut self, now: Now) {
        let max_collectable_version = lamport::min_version(self.tombstones_complete_since_ms(now));

        for (state_type, table) in &mut self.tables {
            if !self.roles.guards(state_type.as_str()) {
                continue;
            }

            table.forget_scattered_dots();

            let surplus_count = table.tombstones().len().saturating_sub(TOMBSTONES_RETAINED);
            if surplus_count == 0 {
                continue;
            }

            let tombstones = tombstones_by_version(table);
            let (last_surplus_version, _) = tombstones[surplus_count - 1];
            let last_version = last_surplus_version.min(max_collectable_version);
            self.collected.insert(state_type.clone(), last_version);

            for (version, slot) in tombstones {
                if version > last_version {
                    break;
                }

                let Some(tombstone) = table.remove(slot) else {
                    continue;
                };
                if !self.roles.is_enforcing() {
                    table.raise_floor(&tombstone.source, tombstone.epoch, tombstone.head.seq);
                }
            }
        }
    }
}

/// Whether two records with the same key differ in nothing but their proofs and deadlines.
fn is_same_record(stored: RecordRef<'_>, incoming: &Incoming<'_>) -> bool {
    let incoming_dot = (incoming.source, incoming.epoch, incoming.head.seq);
    if stored.dot() != incoming_dot || !stored.is_same_write(incoming) {
        return false;
    }

    let has_same_lifetime_kind =
        discriminant(&stored.lifetime()) == discriminant(&incoming.head.lifetime);
    has_same_lifetime_kind && stored.value() == incoming.value
}

/// The version and slot of each tombstone, in ascending order.
fn tombstones_by_version(table: &RecordTable) -> Vec<(u64, u32)> {
    let mut tombstones: Vec<_> = table
        .tombstones()
        .filter_map(|slot| {
            let tombstone = table.record_in_slot(slot)?;
            Some((tombstone.version(), slot))
        })
        .collect();
    tombstones.sort_unstable();
    tombstones
}
