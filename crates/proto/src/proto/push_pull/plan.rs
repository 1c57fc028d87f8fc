//! Plans the delta that answers a peer's wants, and builds it in slices: claims, then records, and
//! their coverage last.
//!
//! A bygone dot is one that this node knows, but for which it no longer has a record. A peer needs
//! those if its vector is below a floor, which marks the tombstones that were collected.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::FRAME_LEN;
use super::member_rows::{claims_for, forgets_for};
use super::wants::{is_stored_list_complete, keyed_entries, split_into_frames, to_dots};
use crate::proto::records::signing::SIGNED_PER_INPUT_MAX;
use crate::proto::store::{BlockHashes, Cursor, Postponed, StoredDots};
use crate::proto::{Members, Protocol, Store, Vector};
use crate::wire::{
    Bygone, Covers, Dots, Forget, Packet, RecordBatch, StreamId, Wants, WireRecord, kind, packed,
};
use crate::{NodeId, types::state::StateType};

/// The length of a slice of signed records, about a hundred. It is short because the receiver
/// merges none of them before it has verified all.
const SIGNED_FRAME_LEN: usize = FRAME_LEN / 4;
/// The approximate length of a small record in a slice.
const SMALL_RECORD_LEN: usize = 64;
/// The length of a slice whose records this node may have to sign first: about
/// `SIGNED_PER_INPUT_MAX` small ones.
const SIGNING_FRAME_LEN: usize = SMALL_RECORD_LEN * SIGNED_PER_INPUT_MAX;

/// The unsent part of the delta.
#[derive(Clone, Debug, Default)]
pub(super) struct Plan {
    claims: VecDeque<NodeId>,
    forgets: Vec<Forget>,
    types: VecDeque<TypeDelta>,
    /// The writers' certificate chains that were already sent, except those in claims.
    chains: BTreeSet<(NodeId, u64)>,
}

impl Plan {
    /// Whether bygone dots of one of these types are being sent.
    pub(super) fn sends_bygone_dots_for(&self, types: &BTreeSet<StateType>) -> bool {
        self.types
            .iter()
            .any(|delta| types.contains(&delta.state_type) && !delta.is_above_floors())
    }

    fn has_claim_of_departed(&self, members: &Members) -> bool {
        self.claims
            .iter()
            .filter_map(|id| members.get(id))
            .any(|member| !member.is_live())
    }

    /// Removes the type that sends next. The types are served round-robin, those with the smallest
    /// records first.
    fn pop_next_type(&mut self) -> Option<TypeDelta> {
        let indices = 0..self.types.len();
        let index = indices.min_by_key(|&index| self.types[index].postponed.next_class())?;
        self.types.remove(index)
    }
}

/// Progress of one type's delta.
#[derive(Clone, Debug)]
pub(super) struct TypeDelta {
    pub(super) state_type: StateType,
    /// The peer's vector, including the slices sent so far.
    peer_vector: Vector,
    /// The peer's vector at the start of the exchange.
    pub(super) initial_vector: Vector,
    /// The last dot sent per source epoch.
    last_sent: BTreeMap<(NodeId, u64), u64>,
    /// The large records, which `peer_vector` includes although they are still to be sent.
    postponed: Postponed,
    bygone: BygoneProgress,
    /// No record was left out because its signature was missing.
    is_complete: bool,
    /// For a full comparison: the peer's stored dots and the next slot to compare.
    pub(super) peer_stored_dots: Option<(StoredDots, u32)>,
    /// The peer has not truncated its list of stored dots.
    pub(super) is_stored_list_complete: bool,
}

/// Progress in sending bygone dots.
#[derive(Clone, Debug)]
enum BygoneProgress {
    /// Not started, and perhaps not needed.
    NotStarted,
    UpTo(Cursor),
    Done,
}

impl TypeDelta {
    fn new(
        state_type: StateType,
        peer_vector: Vector,
        peer_dots: Option<StoredDots>,
        is_stored_list_complete: bool,
    ) -> Self {
        let first_slot = 0;
        Self {
            state_type,
            initial_vector: peer_vector.clone(),
            peer_vector,
            last_sent: BTreeMap::new(),
            postponed: Postponed::default(),
            bygone: BygoneProgress::NotStarted,
            is_complete: true,
            peer_stored_dots: peer_dots.map(|dots| (dots, first_slot)),
            is_stored_list_complete,
        }
    }

    /// Adds a slice's records to the peer's vector, including the postponed ones.
    fn mark_sent<K, B>(&mut self, store: &Store, batches: &[RecordBatch<WireRecord<K, B>>]) {
        for batch in batches {
            if let (Some(first), Some(last)) = (batch.records.first(), batch.records.last()) {
                let entry = (batch.source.clone(), batch.epoch);
                self.mark_range_sent(store, entry, first.seq, last.seq);
            }
        }

        for (entry, seq) in self.postponed.take_new() {
            self.mark_range_sent(store, entry, seq, seq);
        }
    }

    /// Adds dots to the peer's vector, with the superseded dots below them. Unknown dots may yet
    /// arrive here.
    fn mark_range_sent(&mut self, store: &Store, entry: (NodeId, u64), first: u64, last: u64) {
        let last_sent = self.last_sent.entry(entry.clone()).or_default();
        let (source, epoch) = &entry;
        let known_dots = store.ranges(&self.state_type, source, *epoch);
        let first_unsent = *last_sent + 1;
        let sent_dots = known_dots.within(first.min(first_unsent), last);

        *last_sent = last.max(*last_sent);
        self.peer_vector.entry(entry).or_default().union(&sent_dots);
    }

    /// Whether the peer needs no bygone dots so far.
    pub(super) fn is_above_floors(&self) -> bool {
        matches!(self.bygone, BygoneProgress::NotStarted)
    }

    /// Adds the next bygone dots if the peer may have missed a collected tombstone. Returns whether
    /// it did.
    fn add_bygone(&mut self, store: &Store, packet: &mut Packet) -> bool {
        let has_not_started = matches!(self.bygone, BygoneProgress::NotStarted);
        if has_not_started && !store.is_below_floor(&self.state_type, &self.initial_vector) {
            return false;
        }

        loop {
            let cursor = match &self.bygone {
                BygoneProgress::Done => return false,
                BygoneProgress::NotStarted => None,
                BygoneProgress::UpTo(cursor) => Some(cursor),
            };
            let (dots, next_cursor) =
                store.bygone_dots(&self.state_type, &self.initial_vector, cursor);

            self.bygone = next_cursor.map_or(BygoneProgress::Done, BygoneProgress::UpTo);
            if !dots.is_empty() {
                packet.push(kind::BYGONE, &Bygone { dots });
                return true;
            }
        }
    }

    /// Appends the coverage to the last slice. In each frame, the entries are preceded by the wall
    /// times at which they became spent (their epoch is over, and they have no records).
    fn add_coverage(&self, store: &Store, last_slice: Packet) -> Vec<Packet> {
        // Only the entries with dots that the peer did not know need coverage.
        let mut vector = store.vector(&self.state_type);
        vector.retain(|entry, ranges| {
            let peer_dots = self.initial_vector.get(entry);
            peer_dots.is_none_or(|peer_dots| !ranges.minus(peer_dots).is_empty())
        });
        let entries = keyed_entries(self.state_type.clone(), vector);
        let lists = entries.map(|(key, dots)| (key, dots.to_wire()));

        let mut packets = Vec::new();
        let mut packet = last_slice;
        let max_ranges = usize::MAX;
        for vectors in split_into_frames(lists, max_ranges, to_dots) {
            store.push_spent_times(&self.state_type, &vectors, &mut packet);
            let floors = vectors
                .iter()
                .map(|dots| store.floor(&self.state_type, &dots.source, dots.epoch))
                .collect();
            packet.push(kind::COVERS, &Covers { vectors, floors });

            packets.push(packet);
            packet = Packet::new();
        }

        packets
    }
}

impl Protocol {
    /// Plans the delta once the peer's wants are complete.
    pub(super) fn make_plan(&mut self, stream: StreamId) {
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else {
            return;
        };
        let wants = exchange.peer_wants.take();
        let peer = exchange.peer.clone();
        let peer_retirements = exchange.peer_retirements.clone();
        let is_peer_new = exchange.is_peer_unsynced && peer_retirements.is_none();

        let mut plan = Plan::default();
        if wants.members.is_some() {
            self.compare_member_rows(&peer, stream, &mut plan);
        }

        let mut vectors = vectors_by_type(&self.store, &wants.vectors);
        let mut stored_dots = stored_dots_by_type(&self.store, &wants);
        let compared_types: BTreeSet<StateType> = wants.compared.iter().map(Into::into).collect();

        self.detect_divergence(&peer, stream, &wants, &vectors);
        self.process_resent_batches(&peer, stream);

        let state_file = &self.restored.file;
        let withholds_records =
            is_peer_new && state_file.withholds_records(&self.store, &self.sync_state, self.cx.now);
        let type_names: BTreeSet<_> = if withholds_records {
            BTreeSet::new()
        } else {
            wants.types.iter().collect()
        };

        let is_stored_list_complete = is_stored_list_complete(&wants);
        for name in type_names {
            let Some(state_type) = self.store.replicated_type(name) else {
                continue;
            };
            if self.sync_state.is_purging(&state_type) {
                continue;
            }

            let peer_vector = vectors.remove(&state_type).unwrap_or_default();
            if let Some(peer_retirements) = &peer_retirements
                && !self.cx.config.roles.enforces(state_type.as_str())
            {
                self.drop_retired(&state_type, peer_retirements, &peer_vector);
            }
            self.track_future_epochs(stream, &state_type, &peer_vector);

            let peer_dots = if compared_types.contains(&state_type) {
                Some(stored_dots.remove(&state_type).unwrap_or_default())
            } else {
                None
            };
            let delta = TypeDelta::new(state_type, peer_vector, peer_dots, is_stored_list_complete);
            plan.types.push_back(delta);
        }

        if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
            exchange.plan = Some(plan);
        }
    }

    /// Plans the claims that the peer is missing, and acts on the statuses in its member rows.
    fn compare_member_rows(&mut self, peer: &NodeId, stream: StreamId, plan: &mut Plan) {
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else {
            return;
        };

        let rows = exchange.peer_rows.clone();
        plan.claims = claims_for(&self.cx, &rows);
        plan.forgets = forgets_for(&self.cx.members, &rows);

        // Rows must precede claims, or the peer would treat dead members as alive, and old
        // departures as new.
        if exchange.requested_at.is_none() && plan.has_claim_of_departed(&self.cx.members) {
            exchange.send_rows(&mut self.cx);
        }

        self.reconcile_rows(peer, &rows);
        self.probe_unlisted_member(peer, |id| rows.contains_key(id));
    }

    fn process_resent_batches(&mut self, peer: &NodeId, stream: StreamId) {
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else {
            return;
        };

        let resent = exchange.comparison.take_resent();
        for batch in resent {
            self.on_resent(peer, stream, batch);
        }
    }

    fn track_future_epochs(
        &mut self,
        stream: StreamId,
        state_type: &StateType,
        peer_vector: &Vector,
    ) {
        if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
            let future_epochs = &mut exchange.future_epochs;
            future_epochs.track_missing(&self.store, state_type, peer_vector, self.cx.now);
        }
    }

    /// The frames of the plan's next slice, empty at its end.
    pub(super) fn next_frames(&mut self, peer: &NodeId, plan: &mut Plan) -> Vec<Packet> {
        let mut packet = Packet::new();
        for forget in plan.forgets.drain(..) {
            packet.push(kind::FORGET, &forget);
        }

        while packet.len() < FRAME_LEN
            && let Some(id) = plan.claims.pop_front()
        {
            if let Some(signed) = self.cx.members.claim_with_chain(&id) {
                packet.push(kind::CLAIM, &signed);
            }
        }
        if !packet.is_empty() {
            return vec![packet];
        }

        while let Some(mut delta) = plan.pop_next_type() {
            let has_more = self.add_delta(&mut delta, &mut plan.chains, &mut packet);
            if !has_more {
                return self.finish_type(peer, plan, delta, packet);
            }

            // The next slice starts from the peer's updated vector, so it includes writes made
            // meanwhile.
            plan.types.push_back(delta);
            if !packet.is_empty() {
                return vec![packet];
            }
        }

        Vec::new()
    }

    /// Completes the slice that has a type's last records. If bygone dots or divergent records
    /// remain, it adds some and puts the type back in the plan. Otherwise it adds the coverage.
    fn finish_type(
        &mut self,
        peer: &NodeId,
        plan: &mut Plan,
        mut delta: TypeDelta,
        mut packet: Packet,
    ) -> Vec<Packet> {
        if !delta.is_complete {
            return vec![packet]; // the coverage would include the records that were left out
        }

        let mut has_added = delta.add_bygone(&self.store, &mut packet);
        if !has_added {
            has_added = self.add_divergent(peer, &mut delta, &mut packet);
        }
        if has_added {
            plan.types.push_front(delta);
            return vec![packet];
        }

        // The coverage goes with the last slice, so that nothing changes in between.
        delta.add_coverage(&self.store, packet)
    }

    /// Adds the next slice of the delta and returns whether more remains.
    fn add_delta(
        &mut self,
        delta: &mut TypeDelta,
        sent_chains: &mut BTreeSet<(NodeId, u64)>,
        packet: &mut Packet,
    ) -> bool {
        if self.cx.config.signs(delta.state_type.as_str()) {
            self.add_signed_slice(delta, sent_chains, packet)
        } else {
            self.add_unsigned_slice(delta, packet)
        }
    }

    fn add_unsigned_slice(&self, delta: &mut TypeDelta, packet: &mut Packet) -> bool {
        let now = self.cx.now;
        let position = (&delta.peer_vector, &mut delta.postponed);
        let store = &self.store;
        let (batches, has_more) = store.slice_borrowed(&delta.state_type, position, FRAME_LEN, now);
        delta.mark_sent(store, &batches);

        let expected_len = if has_more { FRAME_LEN } else { 0 };
        for batch in &batches {
            let was_packed = packed::push(packet, batch);
            if !was_packed {
                packet.push_long(kind::RECORDS, batch, expected_len);
            }
        }

        has_more
    }

    fn add_signed_slice(
        &mut self,
        delta: &mut TypeDelta,
        sent_chains: &mut BTreeSet<(NodeId, u64)>,
        packet: &mut Packet,
    ) -> bool {
        let store = &self.store;
        let own_chain = self.cx.members.me().signed_claim.chain_hash;
        let unsigned_count = store.count_own_not_signed_by(&delta.state_type, own_chain);
        let max_len = if unsigned_count > SIGNED_PER_INPUT_MAX {
            SIGNING_FRAME_LEN
        } else {
            SIGNED_FRAME_LEN
        };

        let position = (&delta.peer_vector, &mut delta.postponed);
        let (mut batches, has_more) =
            store.slice(&delta.state_type, position, max_len, self.cx.now);
        delta.mark_sent(store, &batches);

        for batch in &mut batches {
            let is_signed = self.sign_batch(batch);
            if !is_signed {
                delta.is_complete = false;
            }

            // The writer's current chain was sent with its claim. Orders cannot rely on that, since
            // the claim of a revoked operator is refused.
            let members = &self.cx.members;
            let writer = members.get(&batch.source);
            let has_orders = self.cx.config.roles.guards(delta.state_type.as_str());
            let claimed_chain = if has_orders {
                None
            } else {
                writer.map(|writer| writer.signed_claim.chain_hash)
            };

            let chains = &self.signatures.chains;
            chains.add_unsent_chains(claimed_chain, members, batch, sent_chains, packet);
            packet.push(kind::RECORDS, batch);
        }

        has_more
    }
}

/// Groups vector entries by replicated type.
fn vectors_by_type(store: &Store, list: &[Dots]) -> BTreeMap<StateType, Vector> {
    let mut vectors: BTreeMap<StateType, Vector> = BTreeMap::new();
    for dots in list {
        let Some((state_type, ranges)) = store.replicated_dots(dots) else {
            continue;
        };

        // Parts of an entry that do not ascend are ignored, so their records are resent.
        let vector = vectors.entry(state_type).or_default();
        let entry = (dots.source.clone(), dots.epoch);
        vector.entry(entry).or_default().append(&ranges);
    }

    vectors
}

/// Joins a peer's stored dots with their block hashes, by replicated type.
fn stored_dots_by_type(store: &Store, wants: &Wants) -> BTreeMap<StateType, StoredDots> {
    let mut stored_dots: BTreeMap<_, _> = vectors_by_type(store, &wants.held)
        .into_iter()
        .map(|(state_type, dots)| {
            let block_hashes = BlockHashes::new();
            (state_type, StoredDots { dots, block_hashes })
        })
        .collect();

    for received in &wants.sums {
        let Some(state_type) = store.replicated_type(&received.state_type) else {
            continue;
        };

        let block_hashes = &mut stored_dots.entry(state_type).or_default().block_hashes;
        let entry = (received.source.clone(), received.epoch);
        let blocks = received.blocks.iter().copied();
        block_hashes.entry(entry).or_default().extend(blocks);
    }

    stored_dots
}
