//! Plans the delta that answers a peer's wants, and builds it in slices: claims, then records, and
//! their coverage last.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::FRAME_LEN;
use super::member_rows::{claims_for, forgets_for};
use super::wants::{cut_into_frames, entries, lists_all_held, to_dots};
use crate::proto::records::signing::SIGNED_MAX;
use crate::proto::store::{BlockSums, Cursor, Holdings, Postponed, undate_tombstones};
use crate::proto::{Protocol, Store, Vector};
use crate::wire::{
    Bygone, Covers, Dots, Forget, Packet, RecordBatch, StreamId, Wants, WireRecord, kind, packed,
};
use crate::{NodeId, StateType, util::cold::CollectMap as _};

/// About a hundred signed records, none of which the receiver merges before it has verified all.
const SIGNED_FRAME_LEN: usize = FRAME_LEN / 4;
/// The length of a slice whose records this node may have to sign first: about `SIGNED_MAX` small
/// ones.
const SIGNING_FRAME_LEN: usize = 64 * SIGNED_MAX;

/// The unsent part of the delta.
#[derive(Clone, Debug, Default)]
pub(super) struct Plan {
    claims: VecDeque<NodeId>,
    forgets: Vec<Forget>,
    types: VecDeque<TypeDelta>,
    /// Writers' chains already sent, other than with claims.
    chains: BTreeSet<(NodeId, u64)>,
}

impl Plan {
    /// Whether bygone dots of one of these types are being sent.
    pub(super) fn sends_bygone_of(&self, types: &BTreeSet<StateType>) -> bool {
        self.types
            .iter()
            .any(|delta| types.contains(&delta.of) && !delta.is_above_floors())
    }
}

/// Progress of one type's delta.
#[derive(Clone, Debug)]
pub(super) struct TypeDelta {
    pub(super) of: StateType,
    /// The peer's vector including the slices sent; `first` is its vector at the start.
    theirs: Vector,
    pub(super) first: Vector,
    /// The last dot sent per source epoch.
    sent: BTreeMap<(NodeId, u64), u64>,
    /// The large records, which `theirs` includes although they are still to be sent.
    postponed: Postponed,
    bygone: Slices,
    /// No record was left out for want of a signature.
    is_whole: bool,
    /// For a full comparison: the peer's stored dots and the next slot to compare.
    pub(super) held: Option<(Holdings, u32)>,
    /// The peer has not cut its list of stored dots short.
    pub(super) lists_all_held: bool,
}

/// Progress in sending bygone dots.
#[derive(Clone, Debug)]
enum Slices {
    /// Not started, and perhaps not needed.
    None,
    UpTo(Cursor),
    All,
}

impl TypeDelta {
    fn new(
        state_type: StateType,
        peer_vector: Vector,
        peer_dots: Option<Holdings>,
        lists_all_held: bool,
    ) -> Self {
        Self {
            of: state_type,
            first: peer_vector.clone(),
            theirs: peer_vector,
            sent: BTreeMap::new(),
            postponed: Postponed::default(),
            bygone: Slices::None,
            is_whole: true,
            held: peer_dots.map(|held| (held, 0)),
            lists_all_held,
        }
    }

    /// Adds a slice's records to the peer's vector, and those that it has postponed.
    fn note_sent<K, B>(&mut self, store: &Store, batches: &[RecordBatch<WireRecord<K, B>>]) {
        for batch in batches {
            if let Some((first, last)) = batch.records.first().zip(batch.records.last()) {
                self.note_passed(
                    store,
                    (batch.source.clone(), batch.epoch),
                    first.seq,
                    last.seq,
                );
            }
        }
        for (entry, seq) in self.postponed.take_new() {
            self.note_passed(store, entry, seq, seq);
        }
    }

    /// Adds dots to the peer's vector, with the superseded dots below them. Unknown dots may yet
    /// arrive here.
    fn note_passed(&mut self, store: &Store, entry: (NodeId, u64), first: u64, last: u64) {
        let last_sent = self.sent.entry(entry.clone()).or_default();
        let known = store
            .ranges(&self.of, &entry.0, entry.1)
            .within(first.min(*last_sent + 1), last);
        *last_sent = last.max(*last_sent);
        self.theirs.entry(entry).or_default().union(&known);
    }

    /// Whether the peer needs no bygone dots so far.
    pub(super) fn is_above_floors(&self) -> bool {
        matches!(self.bygone, Slices::None)
    }

    /// Adds the next bygone dots if the peer may have missed a collected tombstone. Returns whether
    /// it did.
    fn add_bygone(&mut self, store: &Store, packet: &mut Packet) -> bool {
        loop {
            let cursor = match &self.bygone {
                Slices::All => return false,
                Slices::None if !store.is_below_floor(&self.of, &self.first) => return false,
                Slices::None => None,
                Slices::UpTo(cursor) => Some(cursor),
            };
            let (dots, next_cursor) = store.bygone(&self.of, &self.first, cursor);
            self.bygone = next_cursor.map_or(Slices::All, Slices::UpTo);
            if !dots.is_empty() {
                packet.push(kind::BYGONE, &Bygone { dots });
                return true;
            }
        }
    }

    /// Appends the coverage to the last slice. The dates of spent entries precede each frame's
    /// entries.
    fn add_covers(&self, store: &Store, last_slice: Packet) -> Vec<Packet> {
        let mut vector = store.vector(&self.of);
        vector.retain(|key, ranges| {
            self.first
                .get(key)
                .is_none_or(|had| !ranges.minus(had).is_empty())
        });
        let lists = entries((self.of.clone(), vector)).map(|(key, dots)| (key, dots.to_wire()));
        let mut packets = Vec::new();
        let mut packet = last_slice;
        for vectors in cut_into_frames(lists, usize::MAX, to_dots) {
            store.add_spent(&self.of, &vectors, &mut packet);
            let floors = vectors
                .iter()
                .map(|dots| store.floor(&self.of, &dots.source, dots.epoch))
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
        let wants = exchange.theirs.take();
        let peer = exchange.peer.clone();
        let memory = exchange.memory.clone();
        let is_new = exchange.unsynced && memory.is_none();
        let mut plan = Plan::default();
        if wants.members.is_some() {
            let rows = exchange.rows.clone();
            plan.claims = claims_for(&self.cx, &rows);
            plan.forgets = forgets_for(&self.cx.members, &rows);
            let is_gone = |id| {
                self.cx
                    .members
                    .get(id)
                    .is_some_and(|member| !member.is_live())
            };
            if exchange.asked.is_none() && plan.claims.iter().any(is_gone) {
                // Rows must precede claims, or the peer would take dead members for alive and old
                // leaves for new.
                exchange.send_rows(&mut self.cx);
            }
            self.consider_rows(&peer, &rows);
            self.probe_unwatched(&peer, |id| rows.contains_key(id));
        }
        let mut vectors = by_type(&self.store, &wants.vectors);
        let mut held = holdings_by_type(&self.store, &wants);
        let compared: BTreeSet<StateType> = wants.compared.iter().map(Into::into).collect();
        self.detect_divergence(&peer, stream, &wants, &vectors);
        if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
            let resent = exchange.comparison.take_resent();
            for batch in resent {
                self.on_resent(&peer, stream, batch);
            }
        }
        let is_served = !is_new
            || !self
                .restored
                .file
                .withholds_records(&self.store, &self.sync_state, self.cx.now);
        let types: BTreeSet<_> = if is_served {
            wants.types.iter().collect()
        } else {
            BTreeSet::new()
        };
        let lists_all_held = lists_all_held(&wants);
        for name in types {
            if let Some(state_type) = self
                .store
                .kept_type(name)
                .filter(|state_type| !self.sync_state.is_purging(state_type))
            {
                let theirs = vectors.remove(&state_type).unwrap_or_default();
                if let Some(memory) = &memory
                    && !self.cx.config.roles.enforces(state_type.as_str())
                {
                    self.drop_retired(&state_type, memory, &theirs);
                }
                if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
                    exchange
                        .future
                        .note_lacking(&self.store, &state_type, &theirs, self.cx.now);
                }
                let held = if compared.contains(&state_type) {
                    Some(held.remove(&state_type).unwrap_or_default())
                } else {
                    None
                };
                plan.types
                    .push_back(TypeDelta::new(state_type, theirs, held, lists_all_held));
            }
        }
        if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
            exchange.plan = Some(plan);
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
        // The types take turns, those with the smallest records first.
        let mut part = loop {
            let next =
                (0..plan.types.len()).min_by_key(|at| plan.types[*at].postponed.next_class());
            let Some(mut part) = next.and_then(|at| plan.types.remove(at)) else {
                return Vec::new();
            };
            if !self.add_delta(peer, &mut part, &mut plan.chains, &mut packet) {
                break part;
            }
            // The next slice starts from the peer's updated vector, so it includes writes made
            // meanwhile.
            plan.types.push_back(part);
            if !packet.is_empty() {
                return vec![packet];
            }
        };
        if !part.is_whole {
            return vec![packet]; // the coverage would include the records that were left out
        }
        if part.add_bygone(&self.store, &mut packet)
            || self.add_divergent(peer, &mut part, &mut packet)
        {
            plan.types.push_front(part);
            return vec![packet];
        }
        // The coverage goes with the last slice, so that nothing changes in between.
        part.add_covers(&self.store, packet)
    }

    /// Adds the next slice of the delta and returns whether more remains.
    fn add_delta(
        &mut self,
        peer: &NodeId,
        delta: &mut TypeDelta,
        sent_chains: &mut BTreeSet<(NodeId, u64)>,
        packet: &mut Packet,
    ) -> bool {
        if !self.cx.config.signs(delta.of.as_str()) {
            let (batches, more) = self.store.slice_in_place(
                &delta.of,
                (&delta.theirs, &mut delta.postponed),
                FRAME_LEN,
                self.cx.now,
            );
            delta.note_sent(&self.store, &batches);
            for batch in &batches {
                let was_packed = self.cx.version_with(peer) >= 2 && packed::push(packet, batch);
                if !was_packed {
                    packet.push_long(kind::RECORDS, batch, if more { FRAME_LEN } else { 0 });
                }
            }
            return more;
        }
        let unsigned = self
            .store
            .own_not_signed_by(&delta.of, self.cx.members.me().signed.chain_hash);
        let len = if unsigned > SIGNED_MAX {
            SIGNING_FRAME_LEN
        } else {
            SIGNED_FRAME_LEN
        };
        let (mut batches, more) = self.store.slice(
            &delta.of,
            (&delta.theirs, &mut delta.postponed),
            len,
            self.cx.now,
        );
        delta.note_sent(&self.store, &batches);
        if self.cx.version_with(peer) < 2 {
            for batch in &mut batches {
                undate_tombstones(batch);
            }
        }
        for batch in &mut batches {
            if !self.sign_batch(batch) {
                delta.is_whole = false;
            }
            // The writer's current chain went with its claim. That of a revoked operator is
            // refused.
            let claimed = match self.cx.members.get(&batch.source) {
                Some(writer) if !self.cx.config.roles.guards(delta.of.as_str()) => {
                    Some(writer.signed.chain_hash)
                }
                _ => None,
            };
            self.signatures.chains.add_except(
                claimed,
                &self.cx.members,
                batch,
                sent_chains,
                packet,
            );
            packet.push(kind::RECORDS, batch);
        }
        more
    }
}

/// Groups vector entries by replicated type.
fn by_type(store: &Store, list: &[Dots]) -> BTreeMap<StateType, Vector> {
    let mut vectors: BTreeMap<StateType, Vector> = BTreeMap::new();
    for dots in list {
        if let Some((state_type, ranges)) = store.kept_dots(dots) {
            // Parts of an entry that do not ascend are ignored, so their records are resent.
            let vector = vectors.entry(state_type).or_default();
            vector
                .entry((dots.source.clone(), dots.epoch))
                .or_default()
                .append(&ranges);
        }
    }
    vectors
}

/// Joins a peer's stored dots with their block hashes, by replicated type.
fn holdings_by_type(store: &Store, wants: &Wants) -> BTreeMap<StateType, Holdings> {
    let held = by_type(store, &wants.held);
    let mut held: BTreeMap<_, _> = held
        .into_iter()
        .map(|(state_type, dots)| {
            (
                state_type,
                Holdings {
                    dots,
                    sums: BlockSums::new(),
                },
            )
        })
        .collect_map();
    for dot_sums in &wants.sums {
        if let Some(state_type) = store.kept_type(&dot_sums.state_type) {
            let sums = &mut held.entry(state_type).or_default().sums;
            sums.entry((dot_sums.source.clone(), dot_sums.epoch))
                .or_default()
                .extend(dot_sums.blocks.iter().copied());
        }
    }
    held
}
