//! Encodes the store and its changes as the slices of the state file's log. No I/O.
//!
//! A log begins with a *snapshot*. Each *pass* then appends the changes that were unsaved at its
//! start. A slice has records, dots for the version vector, and the dots and vector entries that it
//! cancels in earlier slices. So the records that no later slice cancels are exactly the store's.

mod restore;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};
use std::{net::SocketAddr, ops::Range, time::Duration};

use bytes::Bytes;

pub use self::restore::Restoration;
pub use crate::proto::records::expiry_guesses::SliceAge;
use crate::proto::store::{EntryStates, SLICE_LEN, TableSlice};
use crate::proto::{Context, EntryKey, Now, Protocol};
use crate::wire::{
    Covers, Dots, Packet, RecordBatch, SpentDates, TypeName, WireRanges, WireRecord, kind, packed,
};
use crate::{NodeId, types::state::StateType};

/// The parts that a log has already, and that later slices therefore omit.
#[derive(Default)]
pub struct LoggedParts {
    chains: BTreeSet<(NodeId, u64)>,
    retired: Vec<(TypeName, WireRanges)>,
}

/// The types that a pass has yet to save, each with the position at which it ends.
pub struct SavePass(VecDeque<(StateType, u64)>);

impl SavePass {
    pub fn is_finished(&self) -> bool {
        self.0.is_empty()
    }
}

/// The progress of a snapshot. It visits each slot once, and so ends however quick the writers are.
pub struct StoreSnapshot {
    types: VecDeque<StateType>,
    /// The remaining slots of the first type; `None` before its first slice.
    slots: Option<Range<u32>>,
    /// The last dot that was looked at among the records that a restore has left out.
    last_omitted: Option<(EntryKey, u64)>,
    logged: LoggedParts,
    is_finished: bool,
}

impl StoreSnapshot {
    pub const fn is_finished(&self) -> bool {
        self.is_finished
    }
}

impl Context {
    /// Whether commands write the type, so that a confirmed record must survive a power cut.
    pub(in crate::proto) fn is_order_type(&self, state_type: &StateType) -> bool {
        let is_built_in = state_type.is_built_in() && *state_type != StateType::CONNTRACK;
        let is_guarded = self.config.roles.guards(state_type.as_str());
        !state_type.is_per_node() && (is_built_in || is_guarded)
    }
}

/// The facts that a state file has beside its records.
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

    /// The age of the restored records, until the node is synced.
    pub fn saved_state_age(&self, now: Now) -> Option<Duration> {
        self.restored.file.age(&self.store, &self.sync_state, now)
    }

    pub fn is_order_type(&self, state_type: &StateType) -> bool {
        self.cx.is_order_type(state_type)
    }

    pub fn order_types(&self) -> Vec<StateType> {
        let mut types = self.store.types();
        types.retain(|state_type| self.is_order_type(state_type));
        types
    }
}

/// Passes.
impl Protocol {
    /// Starts tracking the changes for a log, with nothing unsaved, or stops it.
    pub fn track_unsaved(&mut self, is_on: bool) {
        self.store.track_unsaved(is_on);
    }

    /// Begins a pass over the records of some types.
    pub fn begin_pass(&self, is_selected: impl Fn(&StateType) -> bool) -> SavePass {
        let ends = self.store.unsaved_ends();
        let selected = ends
            .filter(|(state_type, _)| is_selected(state_type))
            .map(|(state_type, end)| (state_type.clone(), end));
        SavePass(selected.collect())
    }

    /// Begins a pass over all records and version vectors.
    pub fn begin_full_pass(&mut self) -> SavePass {
        for state_type in self.store.all_types() {
            if self.can_save_vector(&state_type) {
                self.store.queue_vector(&state_type);
            } else {
                self.store.forget_saved_vector(&state_type);
            }
        }

        self.begin_pass(|_| true)
    }

    /// Whether a type's vector tells which of its records were deleted. During a purge it is ahead
    /// of the records, and that of enforced orders is never restored.
    fn can_save_vector(&self, state_type: &StateType) -> bool {
        self.store.is_replicated(state_type)
            && !self.sync_state.is_purging(state_type)
            && !self.cx.config.roles.enforces(state_type.as_str())
    }

    /// Encodes the next slice of a pass; `None` if it has nothing. The changes then count as saved,
    /// so a log that lacks the slice cannot be continued.
    pub fn pass_slice(
        &mut self,
        pass: &mut SavePass,
        logged: &mut LoggedParts,
        now: Now,
    ) -> Option<Bytes> {
        let (state_type, end) = pass.0.pop_front()?;
        let (slice, has_more) = self.store.take_unsaved(&state_type, end);
        let bytes = self.encode_slice(&state_type, &slice, logged, now);

        // The types take turns, so that a bulk write delays no other type.
        if has_more {
            pass.0.push_back((state_type, end));
        }
        bytes
    }

    /// Encodes the slice that tells up to which time the log reflects the cluster's state.
    pub fn date_slice(&self, logged: &mut LoggedParts, now: Now) -> Bytes {
        let file = &self.restored.file;
        let mut retired = file.retired_message(&self.cx.io, &self.store, &self.sync_state, now);

        if retired.types == logged.retired {
            retired.types.clear();
        } else {
            logged.retired.clone_from(&retired.types);
        }
        Packet::with_part(kind::RETIRED, &retired).into_bytes()
    }
}

/// Snapshots.
impl Protocol {
    /// About the bytes of a snapshot.
    pub fn snapshot_len(&self) -> u64 {
        (self.store.snapshot_len() + self.restored.guesses.copied_bytes()) as u64
    }

    pub fn begin_snapshot(&self) -> StoreSnapshot {
        StoreSnapshot {
            types: self.store.all_types().into(),
            slots: None,
            last_omitted: None,
            logged: LoggedParts::default(),
            is_finished: false,
        }
    }

    /// Encodes the next slice of a snapshot that no passes follow; `None` if it has nothing.
    pub fn snapshot_slice(&self, snapshot: &mut StoreSnapshot, now: Now) -> Option<Bytes> {
        let Some((state_type, slice)) = self.next_page(snapshot) else {
            return self.closing_slice(snapshot, now);
        };

        self.encode_slice(&state_type, &slice, &mut snapshot.logged, now)
    }

    /// Like `snapshot_slice`, for a log that also gets every pass from the snapshot's start on.
    pub fn compaction_slice(&mut self, snapshot: &mut StoreSnapshot, now: Now) -> Option<Bytes> {
        let Some((state_type, slice)) = self.next_page(snapshot) else {
            return self.closing_slice(snapshot, now);
        };

        self.store.mark_logged(&state_type, &slice.slots);
        if !self.can_save_vector(&state_type) {
            self.store.forget_saved_vector(&state_type);
        }
        self.encode_slice(&state_type, &slice, &mut snapshot.logged, now)
    }

    fn next_page(&self, snapshot: &mut StoreSnapshot) -> Option<(StateType, TableSlice)> {
        let state_type = snapshot.types.front()?.clone();
        let is_first_page = snapshot.slots.is_none();
        let all_slots = || self.store.all_slots(&state_type);
        let slots = snapshot.slots.get_or_insert_with(all_slots);

        // The vector comes first, so that every record is at least as new as it.
        let mut slice = self.store.take_page(&state_type, slots);
        if is_first_page && self.can_save_vector(&state_type) {
            slice.vector = self.store.entry_states(&state_type);
        }

        if Range::is_empty(slots) {
            snapshot.types.pop_front();
            snapshot.slots = None;
        }
        Some((state_type, slice))
    }

    /// Encodes a slice of the records that a restore has left out, and at last the date.
    fn closing_slice(&self, snapshot: &mut StoreSnapshot, now: Now) -> Option<Bytes> {
        let guesses = &self.restored.guesses;
        let cursor = &mut snapshot.last_omitted;
        let Some(batch) = guesses.omitted_records(&self.store, cursor, SLICE_LEN) else {
            snapshot.is_finished = true;
            return Some(self.date_slice(&mut snapshot.logged, now));
        };
        if batch.records.is_empty() {
            return None;
        }

        let mut packet = Packet::new();
        self.push_chains(&mut packet, &batch, &mut snapshot.logged);
        packet.push(kind::LAPSED, &batch);
        Some(packet.into_bytes())
    }

    fn encode_slice(
        &self,
        state_type: &StateType,
        slice: &TableSlice,
        logged: &mut LoggedParts,
        now: Now,
    ) -> Option<Bytes> {
        let mut packet = Packet::new();
        for batch in self.store.batches_of(state_type, &slice.slots, now) {
            self.push_chains(&mut packet, &batch, logged);

            let was_packed = packed::push(&mut packet, &batch);
            if !was_packed {
                packet.push(kind::RECORDS, &batch);
            }
        }
        push_vector(&mut packet, state_type, &slice.vector);

        // These parts come last, since they apply only to what a restore reads after them.
        for ((source, epoch), seqs) in &slice.replaced {
            let dots = Dots::new(state_type, source, *epoch, seqs.to_wire());
            packet.push(kind::REPLACED, &dots);
        }
        for (source, epoch) in &slice.removed_entries {
            let entry = Dots::new(state_type, source, *epoch, Vec::new());
            packet.push(kind::REMOVED_ENTRY, &entry);
        }

        (!packet.is_empty()).then(|| packet.into_bytes())
    }

    /// Adds the certificate chains that have signed a batch.
    fn push_chains<K, B: AsRef<[u8]>>(
        &self,
        packet: &mut Packet,
        batch: &RecordBatch<WireRecord<K, B>>,
        logged: &mut LoggedParts,
    ) {
        if self.cx.config.signs(&batch.state_type.name) {
            let known_chain = None;
            let chains = &self.signatures.chains;
            let members = &self.cx.members;
            chains.add_unsent_chains(known_chain, members, batch, &mut logged.chains, packet);
        }
    }
}

fn push_vector(packet: &mut Packet, state_type: &StateType, entries: &EntryStates) {
    if entries.is_empty() {
        return;
    }

    let mut covers = Covers::default();
    let mut spent_dates = SpentDates::default();
    for ((source, epoch), state) in entries {
        let dots = Dots::new(state_type, source, *epoch, state.known.to_wire());
        covers.vectors.push(dots);
        covers.floors.push(state.floor);
        spent_dates.wall_ms.push(state.spent_ms);
    }

    if spent_dates.wall_ms.iter().any(Option::is_some) {
        packet.push(kind::SPENT, &spent_dates);
    }
    packet.push(kind::COVERS, &covers);
}
