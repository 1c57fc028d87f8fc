//! Admits peers' records to the store, whether they came by relay, gossip or push-pull.

use super::forgotten;
use super::path::RecordPath;
use crate::proto::store::{BatchOutcome, lamport};
use crate::proto::{Members, Now, Output, Protocol, Store};
use crate::types::built_in::BuiltIn;
use crate::wire::{RecordBatch, WireRecord};
use crate::{NodeId, types::state::StateType};

/// The margin above the version bound before a version is a violation. A node whose clock is ahead
/// accepts versions that others still refuse, and then legitimately writes higher ones.
const CLOCK_SKEW_MARGIN_MS: u64 = 3_600 * 1_000;

fn has_version_far_ahead<K, B>(batch: &RecordBatch<WireRecord<K, B>>, now: Now) -> bool {
    let version_max = lamport::bound(now.wall_ms.saturating_add(CLOCK_SKEW_MARGIN_MS));
    let mut records = batch.records.iter();
    records.any(|record| record.version > version_max)
}

impl Protocol {
    /// Verifies and merges records. Returns the refused sequence numbers.
    pub(in crate::proto) fn verify_and_merge(
        &mut self,
        from: &NodeId,
        mut batch: RecordBatch,
    ) -> Vec<u64> {
        let mut refused = self.verify_batch(from, &mut batch, RecordPath::Direct);
        let refused_by_store = self.merge_records(from, &batch, RecordPath::Direct);
        refused.extend(refused_by_store);
        refused
    }

    /// Merges records that need no further signature check. Returns the refused sequence numbers.
    pub(in crate::proto) fn merge_records<K: AsRef<str>, B: AsRef<[u8]>>(
        &mut self,
        from: &NodeId,
        batch: &RecordBatch<WireRecord<K, B>>,
        path: RecordPath,
    ) -> Vec<u64> {
        let now = self.cx.now;
        if batch.source == *from && has_version_far_ahead(batch, now) {
            let violation = "a version that no clock of the cluster can have come to";
            self.cx.io.on_violation(from, violation);
        }

        if self.cx.members.is_beyond_claim(&batch.source, batch.epoch) {
            self.cx.io.counters.records_refused += batch.records.len() as u64;
            self.sync_early(from); // the records may have overtaken the claim
            return batch.records.iter().map(|record| record.seq).collect();
        }
        if forgotten::is_dropped(self, &batch.state_type, &batch.source, batch.epoch) {
            return batch.records.iter().map(|record| record.seq).collect();
        }

        self.reserve_entry_if_at_limit(batch);
        self.before_merge(from, batch);

        let mut effects = Vec::new();
        let outcome = self.store.merge(batch, now, &mut effects);
        if outcome.known > 0 && self.cx.config.roles.enforces(&batch.state_type.name) {
            // The record that once replaced one of these may have been overruled.
            let repaired_count = self.store.merge_known_dots(batch, now, &mut effects);
            self.cx.io.counters.records_healed += repaired_count;
        }

        // A timestamp in the future shows that the writer's clock or this node's is wrong.
        if let Some(written_ms) = outcome.written_ms
            && written_ms > now.wall_ms
        {
            let wrong_clocks = &mut self.wrong_clocks;
            wrong_clocks.compare(&mut self.cx, &batch.source, written_ms);
        }

        self.count_merged_records(&outcome);

        if outcome.new_dots
            && let Some(state_type) = self.store.replicated_type(&batch.state_type)
        {
            self.on_new_dots(&state_type, &batch.source, batch.epoch, path);
        }

        // The records of the initial sync are old, and would distort the measured delays.
        if outcome.accepted > 0 && self.sync_state.is_synced() {
            #[cfg(feature = "metrics")]
            if let Some(sample) = crate::proto::Sample::for_batch(batch, now) {
                sample.push_to(&mut self.samples);
            }
            self.report_record_arrival(batch, outcome.accepted);
        }

        self.perform_effects(effects);
        if outcome.accepted > 0 && batch.state_type.name == BuiltIn::Forget.name() {
            forgotten::apply_orders(self);
        }

        if outcome.rewritten {
            self.on_local_write(&StateType::from(&batch.state_type));
            self.flush_soon();
        }
        if outcome.forged {
            self.raise_epoch_for_records(from, batch.epoch);
        }

        outcome.refused
    }

    fn reserve_entry_if_at_limit<R>(&mut self, batch: &RecordBatch<R>) {
        if !self.store.is_at_entry_limit() {
            return;
        }

        let state_type = StateType::from(&batch.state_type);
        let members = &self.cx.members;
        let source = &batch.source;
        reserve_entry(&mut self.store, members, &state_type, source, batch.epoch);
    }

    fn count_merged_records(&mut self, outcome: &BatchOutcome) {
        let counters = &mut self.cx.io.counters;
        counters.records_accepted += outcome.accepted;
        counters.records_superseded += outcome.superseded;
        counters.records_known += outcome.known;
        counters.records_refused += outcome.refused.len() as u64;
    }

    /// Reports the arrival of accepted records, so that their delay can be measured.
    fn report_record_arrival<K, B>(
        &mut self,
        batch: &RecordBatch<WireRecord<K, B>>,
        accepted: u64,
    ) {
        if batch.source == self.me {
            return;
        }
        let Some(last_live) = batch.records.iter().rfind(|record| !record.deleted) else {
            return;
        };

        self.cx.io.outputs.push_back(Output::Arrived {
            source: batch.source.clone(),
            written_ms: last_live.timestamp_ms,
            records: usize::try_from(accepted).unwrap_or(usize::MAX),
        });
    }
}

impl Members {
    /// Whether `epoch` is later than a live peer's signed claim. A record forged under it would
    /// hide the peer's writes.
    pub(in crate::proto) fn is_beyond_claim(&self, source: &NodeId, epoch: u64) -> bool {
        let member = self.get(source);
        let is_beyond = member.is_some_and(|member| member.is_live() && epoch > member.body.epoch);
        is_beyond && *source != self.me().body.node_id
    }
}

/// Reserves a vector entry for a member's current epoch, however many entries an attacker has
/// forged.
pub(in crate::proto) fn reserve_entry(
    store: &mut Store,
    members: &Members,
    state_type: &StateType,
    source: &NodeId,
    epoch: u64,
) {
    let member = members.get(source);
    if member.is_some_and(|member| member.body.epoch == epoch) {
        store.reserve_entry(state_type, source, epoch);
    }
}
