//! The sending half of a push-pull: digests, wants, the delta in slices, and its coverage last.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    ENTRIES_PER_FRAME, ENTRIES_SENT, Exchange, FRAME_LEN, FRAMES_AHEAD, Half, Plan, RANGES_PER_ENTRY,
    RANGES_PER_FRAME, RANGES_SENT, REFUSED_MAX, ROWS_PER_FRAME, SIGNED_FRAME_LEN,
};
use crate::{
    NodeId, NodeStatus, StateType,
    proto::{
        Now, Output, Protocol, Time,
        membership::table::{
            claims::is_future,
            members::{Member, rank},
        },
        store::{
            BlockSums, Cursor, EntryKey, Holdings, Postponed, Store, Vector, ranges::Ranges,
            undate_tombstones,
        },
        timers::Timer,
    },
    wire::{
        StreamId,
        codec::Packet,
        limits,
        message::{
            Accusation, Bygone, Covers, DotSums, Dots, ExchangeOpen, Forget, MemberRow, RecordBatch,
            RowStatus, SyncStatus, WallClock, Wants, WireRecord, kind,
        },
        packed,
    },
};

/// The most members pinged per exchange because the peer does not consider them alive.
const LOOKS_MAX: usize = 64;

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
    /// Adds a slice's records to the peer's vector, and those that it has postponed.
    fn note_sent<K, B>(&mut self, store: &Store, batches: &[RecordBatch<WireRecord<K, B>>]) {
        for batch in batches {
            if let Some((first, last)) = batch.records.first().zip(batch.records.last()) {
                self.note_passed(store, (batch.source.clone(), batch.epoch), first.seq, last.seq);
            }
        }
        for (entry, seq) in self.postponed.take_new() {
            self.note_passed(store, entry, seq, seq);
        }
    }

    /// Adds dots to the peer's vector, with the superseded dots below them. Unknown dots may yet arrive here.
    fn note_passed(&mut self, store: &Store, entry: (NodeId, u64), first: u64, last: u64) {
        let sent = self.sent.entry(entry.clone()).or_default();
        let known = store.ranges(&self.of, &entry.0, entry.1).within(first.min(*sent + 1), last);
        *sent = last.max(*sent);
        self.theirs.entry(entry).or_default().union(&known);
    }

    /// Whether the peer needs no bygone dots so far.
    pub(super) fn is_above_floors(&self) -> bool {
        matches!(self.bygone, Slices::None)
    }
}

/// Cuts per-source lists into entries and groups those into frames that stay below 1 MiB. Takes at most `room` list
/// items in all. The last frame is never full and may be empty.
fn cut_into_frames<E>(
    lists: impl Iterator<Item = (EntryKey, Vec<(u64, u64)>)>,
    mut room: usize,
    entry: impl Fn(&EntryKey, Vec<(u64, u64)>) -> E,
) -> Vec<Vec<E>> {
    let (mut frames, mut frame, mut items) = (Vec::new(), Vec::new(), 0);
    for (key, mut list) in lists {
        list.truncate(room);
        room -= list.len();
        for chunk in list.chunks(RANGES_PER_ENTRY) {
            items += chunk.len();
            frame.push(entry(&key, chunk.to_vec()));
            if frame.len() >= ENTRIES_PER_FRAME || items >= RANGES_PER_FRAME {
                frames.push(std::mem::take(&mut frame));
                items = 0;
            }
        }
    }
    frames.push(frame);
    frames
}

fn entries<V>(
    (of, by_source): (StateType, BTreeMap<(NodeId, u64), V>),
) -> impl Iterator<Item = (EntryKey, V)> {
    by_source.into_iter().map(move |((source, epoch), value)| ((of.clone(), source, epoch), value))
}

/// Whether the stored dots in a peer's wants stay below the limits at which it cuts them short.
fn lists_all_held(wants: &Wants) -> bool {
    let ranges: usize = wants.held.iter().map(|dots| dots.ranges.len()).sum();
    wants.held.len() < ENTRIES_SENT && ranges < RANGES_SENT
}

fn to_dots((of, source, epoch): &EntryKey, ranges: Vec<(u64, u64)>) -> Dots {
    Dots { state_type: of.into(), source: source.clone(), epoch: *epoch, ranges }
}

impl Protocol {
    /// Queues a frame until the transport has room.
    fn frame(&mut self, stream: StreamId, packet: Packet) {
        let Some(peer) = self.sync.exchanges.get(&stream).map(|exchange| &exchange.peer) else { return };
        let packet = self.io.with_version(&self.members, peer, packet);
        if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
            exchange.queue.push_back(packet.into_bytes());
        }
        self.send_queued(stream);
    }

    pub(super) fn send_queued(&mut self, stream: StreamId) {
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else { return };
        while exchange.ahead < FRAMES_AHEAD
            && let Some(bytes) = exchange.queue.pop_front()
        {
            exchange.ahead += 1;
            self.io.counters.sync_bytes_sent += bytes.len() as u64;
            #[cfg(feature = "metrics")]
            {
                exchange.sent += bytes.len();
            }
            self.io.outputs.push_back(Output::Frame { stream, bytes });
        }
    }

    pub(super) fn send_open(&mut self, stream: StreamId, now: Now) {
        self.retire_if_due(now);
        let types = self.store.types();
        let open = ExchangeOpen {
            clock: self.store.clock(),
            members: self.members.hash(),
            types: types
                .iter()
                .take(limits::TYPES_MAX)
                .map(|state_type| (state_type.into(), self.store.digest(state_type)))
                .collect(),
            disabled: self.config.disabled.iter().map(Into::into).collect(),
        };
        let mut packet = Packet::new();
        packet.push(kind::OPEN, &open);
        if !self.sync_state.is_synced() {
            packet.push(kind::SYNCED, &SyncStatus { synced: false });
        }
        if let Some(exchange) = self.sync.exchanges.get_mut(&stream)
            && self.spreader.backlog_since(&exchange.peer).is_some()
        {
            exchange.announced_backlog = true;
            packet.push_raw(kind::BACKLOG, &[]);
        }
        self.add_absence(&mut packet, now);
        self.add_lists(&mut packet);
        self.add_collected(&mut packet);
        self.add_retired(&mut packet, now);
        self.add_leases(&mut packet, now);
        packet.push(kind::WALL_CLOCK, &WallClock { wall_ms: now.wall_ms });
        let has_past = self.has_past();
        if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
            exchange.announced_past = has_past;
        }
        self.frame(stream, packet);
        self.progress(stream, now);
    }

    /// Sends the version vectors of the types whose digests differ.
    pub(super) fn send_wants(&mut self, stream: StreamId) {
        let now = self.io.entered;
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else { return };
        exchange.asked = Some(now);
        exchange.progress.note_asked();
        let differing_leases = std::mem::take(&mut exchange.differing_leases);
        let Some(open) = &exchange.opened else { return };
        let theirs: BTreeMap<StateType, u64> =
            open.types.iter().map(|(name, digest)| (StateType::from(name), *digest)).collect();
        let (peer, is_synced) = (exchange.peer.clone(), !exchange.unsynced);
        let disabled =
            self.members.get(&peer).map(|member| member.notes().disabled.clone()).unwrap_or_default();
        let members_differ = self.members.hash() != open.members && !exchange.sent_rows;
        let mut types = self.store.types();
        types.truncate(limits::TYPES_MAX);
        // Stay within the type limit, since the peer may have invented types.
        let room = limits::TYPES_MAX - types.len();
        let new = theirs.keys().filter(|of| !types.contains(of) && !self.config.disabled.contains(*of));
        types.extend(new.take(room).cloned().collect::<Vec<_>>());
        types.retain(|of| {
            !disabled.contains(of)
                && self.signs_alike(of, &peer)
                && !self.sync_state.is_purging(of)
                && (self.store.digest(of) != theirs.get(of).copied().unwrap_or(0)
                    || differing_leases.contains(of)
                    || is_synced && theirs.contains_key(of) && self.restored.guesses.has_type(of))
        });
        if members_differ {
            self.send_rows(stream);
        }
        let mut vectors = types.iter().map(|of| (of.clone(), self.store.vector(of))).collect::<Vec<_>>();
        for (of, vector) in &mut vectors {
            self.ask_for_guesses(stream, of, vector);
        }
        let refused = self.spare_refused(stream, &mut vectors);
        self.frame_dots(stream, vectors, 2 * ENTRIES_SENT, |store, vectors| {
            let stays = |dots: &Dots| {
                let place = (StateType::from(&dots.state_type), dots.source.clone(), dots.epoch);
                refused.get(&place).copied().unwrap_or_else(|| store.stays(&place.0, &place.1, place.2))
            };
            Wants { stays: vectors.iter().map(stays).collect(), vectors, ..Wants::default() }
        });
        let mut compared = self.begin_to_compare(stream, &types);
        let (mut held, mut sums) = (Vec::new(), Vec::new());
        let (mut entries, mut ranges) = (0, 0);
        compared.sort_by_key(|of| !of.is_per_node());
        compared.retain(|of| {
            let holdings = self.store.holdings(of);
            let more: usize = holdings.dots.values().map(Ranges::len).sum();
            // If a list of registers were truncated, the peer would take the rest as withdrawn.
            let fits = entries + holdings.dots.len() <= ENTRIES_SENT && ranges + more <= RANGES_SENT;
            if of.is_per_node() && !fits {
                return false;
            }
            (entries, ranges) = (entries + holdings.dots.len(), ranges + more);
            held.push((of.clone(), holdings.dots));
            sums.push((of.clone(), holdings.sums));
            true
        });
        self.frame_dots(stream, held, ENTRIES_SENT, |_, held| Wants { held, ..Wants::default() });
        self.frame_sums(stream, sums);
        let wants = Wants {
            types: types.iter().map(Into::into).collect(),
            digests: types.iter().map(|of| self.store.digest(of)).collect(),
            compared: compared.iter().map(Into::into).collect(),
            last: true,
            ..Wants::default()
        };
        self.frame_wants(stream, &wants);
        self.finish_if_sent(stream);
    }

    /// Presents unverifiable records from this peer as known, under the peer's own hash, so that it does not resend
    /// them in every exchange. Locally they stay unknown.
    fn spare_refused(
        &mut self,
        stream: StreamId,
        vectors: &mut [(StateType, Vector)],
    ) -> BTreeMap<EntryKey, u64> {
        let mut sent = BTreeMap::new();
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else { return sent };
        let peer = exchange.peer.clone();
        for (place, dots, stays) in self.unknown.spared_by(&peer) {
            let of_type = vectors.iter_mut().find(|(of, _)| *of == place.0);
            let Some((_, vector)) = of_type.filter(|_| exchange.refusals + dots.len() <= REFUSED_MAX / 2)
            else {
                continue;
            };
            vector.entry((place.1.clone(), place.2)).or_default().union(dots);
            exchange.refuse(place.clone(), dots);
            sent.insert(place.clone(), stays);
        }
        sent
    }

    /// Sends vectors in as few frames as possible. Dots beyond the limits are omitted; the peer resends their records.
    fn frame_dots(
        &mut self,
        stream: StreamId,
        vectors: Vec<(StateType, Vector)>,
        most: usize,
        wants: impl Fn(&Store, Vec<Dots>) -> Wants,
    ) {
        let lists = vectors.into_iter().flat_map(entries).take(most).map(|(key, dots)| (key, dots.to_wire()));
        for dots in cut_into_frames(lists, RANGES_SENT, to_dots).into_iter().filter(|dots| !dots.is_empty()) {
            self.frame_wants(stream, &wants(&self.store, dots));
        }
    }

    /// Sends the block hashes of stored records.
    fn frame_sums(&mut self, stream: StreamId, sums: Vec<(StateType, BlockSums)>) {
        let lists = sums.into_iter().flat_map(entries).map(|(key, sums)| (key, sums.into_iter().collect()));
        let frames = cut_into_frames(lists, RANGES_SENT, |(of, source, epoch), blocks| DotSums {
            state_type: of.into(),
            source: source.clone(),
            epoch: *epoch,
            blocks,
        });
        for sums in frames.into_iter().filter(|sums| !sums.is_empty()) {
            self.frame_wants(stream, &Wants { sums, ..Wants::default() });
        }
    }

    fn frame_wants(&mut self, stream: StreamId, wants: &Wants) {
        let mut packet = Packet::new();
        packet.push(kind::WANTS, wants);
        self.frame(stream, packet);
    }

    fn send_rows(&mut self, stream: StreamId) {
        if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
            exchange.sent_rows = true;
        }
        for rows in self.rows().chunks(ROWS_PER_FRAME) {
            self.frame_wants(stream, &Wants { members: Some(rows.to_vec()), ..Wants::default() });
        }
    }

    fn rows(&self) -> Vec<MemberRow> {
        let now = self.io.entered;
        let age = |since: Time| u64::try_from(now.since(since).as_millis()).unwrap_or(u64::MAX);
        let row = |(id, member): (&NodeId, &Member)| MemberRow {
            node_id: id.clone(),
            epoch: member.body.epoch,
            incarnation: member.body.incarnation,
            claim: self.members.hash_of(member.signed.body()),
            standing: member.standing(),
            since_ms: age(member.since),
        };
        self.members.iter().map(row).collect()
    }

    /// Plans the delta once the peer's wants are complete.
    pub(super) fn make_plan(&mut self, stream: StreamId, now: Now) {
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else { return };
        let wants = std::mem::take(&mut exchange.theirs);
        let (peer, memory) = (exchange.peer.clone(), exchange.memory.clone());
        let is_new = exchange.unsynced && memory.is_none();
        let mut plan = Plan::default();
        if let Some(rows) = &wants.members {
            let rows: BTreeMap<_, _> = rows.iter().map(|row| (row.node_id.clone(), row.clone())).collect();
            exchange.rows.clone_from(&rows);
            for (id, member) in self.members.iter() {
                let ours = rank(&member.body);
                let lacks = rows.get(id).is_none_or(|row| {
                    let theirs = (row.epoch, row.incarnation, row.standing == RowStatus::Left);
                    // Differing claims under one incarnation are sent both ways.
                    ours > theirs
                        || ours == theirs && row.claim != self.members.hash_of(member.signed.body())
                        || ours < theirs && is_future(row.epoch, now.wall_ms)
                });
                if lacks {
                    plan.claims.push_back(id.clone());
                }
            }
            for row in rows.values() {
                if let Some(forgotten) = self.members.forgotten(&row.node_id)
                    && (row.standing.is_gone_unsigned() || row.standing == RowStatus::Left)
                    && (forgotten.epoch, forgotten.incarnation) >= (row.epoch, row.incarnation)
                {
                    plan.forgets.push(Forget {
                        node_id: row.node_id.clone(),
                        epoch: forgotten.epoch,
                        incarnation: forgotten.incarnation,
                    });
                }
            }
            let is_gone = |id| self.members.get(id).is_some_and(|member| !member.is_live());
            let is_unasked = exchange.asked.is_none();
            if is_unasked && plan.claims.iter().any(is_gone) {
                // Rows must precede claims, or the peer would take dead members for alive and old leaves for new.
                self.send_rows(stream);
            }
            self.consider_rows(&peer, &rows, now);
            self.probe_unwatched(&peer, |id| rows.contains_key(id), now);
        }
        let mut vectors = self.by_type(&wants.vectors);
        let mut held = self.holdings_by_type(&wants);
        let compared: BTreeSet<StateType> = wants.compared.iter().map(Into::into).collect();
        self.detect_divergence(&peer, stream, &wants, &vectors, now);
        self.take_waiting(&peer, stream, now);
        let is_served = !is_new || !self.withholds_records(now);
        let types: BTreeSet<_> = wants.types.iter().filter(|_| is_served).collect();
        let lists_all_held = lists_all_held(&wants);
        for name in types {
            if let Some(of) = self.kept_type(name).filter(|of| !self.sync_state.is_purging(of)) {
                let theirs = vectors.remove(&of).unwrap_or_default();
                if let Some(memory) = &memory {
                    self.drop_retired(&of, memory, &theirs, now);
                }
                self.note_future_entries(stream, &of, &theirs, now);
                let first = theirs.clone();
                let held = compared.contains(&of).then(|| (held.remove(&of).unwrap_or_default(), 0));
                plan.types.push_back(TypeDelta {
                    of,
                    theirs,
                    first,
                    sent: BTreeMap::new(),
                    postponed: Postponed::default(),
                    bygone: Slices::None,
                    is_whole: true,
                    held,
                    lists_all_held,
                });
            }
        }
        if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
            exchange.plan = Some(plan);
        }
    }

    /// Groups vector entries by replicated type.
    fn by_type(&self, list: &[Dots]) -> BTreeMap<StateType, Vector> {
        let mut vectors: BTreeMap<StateType, Vector> = BTreeMap::new();
        for dots in list {
            if let Some((of, ranges)) = self.kept_dots(dots) {
                // Parts of an entry that do not ascend are ignored, so their records are resent.
                let vector = vectors.entry(of).or_default();
                vector.entry((dots.source.clone(), dots.epoch)).or_default().append(&ranges);
            }
        }
        vectors
    }

    fn holdings_by_type(&self, wants: &Wants) -> BTreeMap<StateType, Holdings> {
        let held = self.by_type(&wants.held).into_iter();
        let mut held: BTreeMap<_, _> =
            held.map(|(of, dots)| (of, Holdings { dots, sums: BlockSums::new() })).collect();
        for sent in &wants.sums {
            if let Some(of) = self.kept_type(&sent.state_type) {
                let sums = &mut held.entry(of).or_default().sums;
                sums.entry((sent.source.clone(), sent.epoch))
                    .or_default()
                    .extend(sent.blocks.iter().copied());
            }
        }
        held
    }

    /// Acts on members whose incarnation is equal on both sides but whose status differs.
    fn consider_rows(&mut self, peer: &NodeId, rows: &BTreeMap<NodeId, MemberRow>, now: Now) {
        self.adopt_ages(rows.values(), now);
        let (first, mut looks) = (self.io.rng.usize(..=rows.len()), 0);
        for (id, row) in rows.iter().cycle().skip(first).take(rows.len()) {
            let Some(member) = self.members.get(id) else { continue };
            if (member.body.epoch, member.body.incarnation) != (row.epoch, row.incarnation) {
                continue;
            }
            let (status, linked, is_gone) = (member.status, member.linked, member.is_gone_unsigned());
            let doubted = row.standing != RowStatus::Alive;
            if *id == self.me {
                if doubted && !member.body.left {
                    self.refute(row.incarnation, peer, now);
                }
            } else if status == NodeStatus::Alive && doubted {
                let accusation = Accusation {
                    node_id: id.clone(),
                    epoch: row.epoch,
                    incarnation: row.incarnation,
                    dead: false,
                    accuser: peer.clone(),
                };
                // If the peer considers a whole zone dead, a sample suffices.
                looks += 1;
                if looks <= LOOKS_MAX {
                    self.ping_accused(&accusation, now);
                }
            } else if status == NodeStatus::Dead && row.standing == RowStatus::Closed {
                self.note_left(id, "a peer saw it leave", now);
            } else if is_gone && row.standing == RowStatus::Alive && !linked {
                self.dial(id);
            }
        }
    }

    /// Sends frames until the window is full.
    pub(super) fn pump(&mut self, stream: StreamId, now: Now) {
        while let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
            if exchange.ahead >= FRAMES_AHEAD || !exchange.queue.is_empty() || exchange.half != Half::Sending
            {
                break;
            }
            let Some(mut plan) = exchange.plan.take() else { break };
            let peer = exchange.peer.clone();
            let frames = self.next_frames(&peer, &mut plan, now);
            let done = frames.is_empty();
            for packet in frames {
                self.frame(stream, packet);
            }
            if done {
                let mut packet = Packet::new();
                packet.push_raw(kind::DONE, &[]);
                self.frame(stream, packet);
            }
            if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
                exchange.plan = Some(plan);
                if done {
                    exchange.half = Half::Sent;
                }
            }
            self.finish_if_sent(stream);
        }
        self.end_if_complete(stream, now);
    }

    /// Finishes the stream once both delta and wants are sent. The wants come last if they waited for another peer.
    pub(super) fn finish_if_sent(&mut self, stream: StreamId) {
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else { return };
        if exchange.half == Half::Sent && exchange.asked.is_some() && exchange.queue.is_empty() {
            exchange.half = Half::Ended;
            self.io.outputs.push_back(Output::Finish { stream });
        }
    }

    /// The frames of the plan's next slice, empty at its end.
    fn next_frames(&mut self, peer: &NodeId, plan: &mut Plan, now: Now) -> Vec<Packet> {
        let mut packet = Packet::new();
        for forget in plan.forgets.drain(..) {
            packet.push(kind::FORGET, &forget);
        }
        while packet.len() < FRAME_LEN
            && let Some(id) = plan.claims.pop_front()
        {
            if let Some(signed) = self.claim_with_chain(&id) {
                packet.push(kind::CLAIM, &signed);
            }
        }
        if !packet.is_empty() {
            return vec![packet];
        }
        // The types take turns, those with the smallest records first.
        let mut part = loop {
            let next = (0..plan.types.len()).min_by_key(|at| plan.types[*at].postponed.next_class());
            let Some(mut part) = next.and_then(|at| plan.types.remove(at)) else { return Vec::new() };
            if !self.add_delta(peer, &mut part, &mut plan.chains, &mut packet, now) {
                break part;
            }
            // The next slice starts from the peer's updated vector, so it includes writes made meanwhile.
            plan.types.push_back(part);
            if !packet.is_empty() {
                return vec![packet];
            }
        };
        if !part.is_whole {
            return vec![packet]; // the coverage would include the records that were left out
        }
        if self.add_bygone(&mut part, &mut packet) || self.add_divergent(peer, &mut part, &mut packet, now) {
            plan.types.push_front(part);
            return vec![packet];
        }
        // The coverage goes with the last slice, so that nothing changes in between.
        self.add_covers(&part, packet)
    }

    /// Adds the next slice of the delta and returns whether more remains.
    fn add_delta(
        &mut self,
        peer: &NodeId,
        part: &mut TypeDelta,
        sent: &mut BTreeSet<(NodeId, u64)>,
        packet: &mut Packet,
        now: Now,
    ) -> bool {
        if !self.config.signed.covers(part.of.as_str()) {
            let (batches, more) =
                self.store.slice_in_place(&part.of, (&part.theirs, &mut part.postponed), FRAME_LEN, now);
            part.note_sent(&self.store, &batches);
            for batch in &batches {
                if self.io.version_with(&self.members, peer) < 2 || !packed::push(packet, batch) {
                    packet.push_long(kind::RECORDS, batch, if more { FRAME_LEN } else { 0 });
                }
            }
            return more;
        }
        let (mut batches, more) =
            self.store.slice(&part.of, (&part.theirs, &mut part.postponed), SIGNED_FRAME_LEN, now);
        part.note_sent(&self.store, &batches);
        if self.io.version_with(&self.members, peer) < 2 {
            batches.iter_mut().for_each(undate_tombstones);
        }
        for batch in &mut batches {
            part.is_whole &= self.sign_batch(batch, now);
            self.add_chains(batch, sent, packet);
            packet.push(kind::RECORDS, batch);
        }
        more
    }

    /// Adds the next bygone dots if the peer may have missed a collected tombstone. Returns whether it did.
    fn add_bygone(&self, part: &mut TypeDelta, packet: &mut Packet) -> bool {
        loop {
            let first = match &part.bygone {
                Slices::All => return false,
                Slices::None if !self.store.is_below_floor(&part.of, &part.first) => return false,
                Slices::None => None,
                Slices::UpTo(cursor) => Some(cursor),
            };
            let (dots, next) = self.store.bygone(&part.of, &part.first, first);
            part.bygone = next.map_or(Slices::All, Slices::UpTo);
            if !dots.is_empty() {
                packet.push(kind::BYGONE, &Bygone { dots });
                return true;
            }
        }
    }

    /// Appends the coverage of a type's delta to its last slice.
    fn add_covers(&self, part: &TypeDelta, last_slice: Packet) -> Vec<Packet> {
        let mut vector = self.store.vector(&part.of);
        vector.retain(|key, ranges| part.first.get(key).is_none_or(|had| !ranges.minus(had).is_empty()));
        let lists = entries((part.of.clone(), vector)).map(|(key, dots)| (key, dots.to_wire()));
        let packets = std::iter::once(last_slice).chain(std::iter::repeat_with(Packet::new));
        let fill = |(vectors, mut packet): (Vec<Dots>, Packet)| {
            self.add_spent(&part.of, &vectors, &mut packet);
            let floors = vectors.iter().map(|dots| self.store.floor(&part.of, &dots.source, dots.epoch));
            packet.push(kind::COVERS, &Covers { floors: floors.collect(), vectors });
            packet
        };
        cut_into_frames(lists, usize::MAX, to_dots).into_iter().zip(packets).map(fill).collect()
    }

    pub(super) fn end_if_complete(&mut self, stream: StreamId, now: Now) {
        let complete = |exchange: &Exchange| {
            exchange.half != Half::Sending && exchange.heard_all && exchange.queue.is_empty()
        };
        if !self.sync.exchanges.get(&stream).is_some_and(complete) {
            return;
        }
        let Some(exchange) = self.drop_exchange(stream) else { return };
        if exchange.half != Half::Ended {
            // The peer finished before this side sent its wants.
            self.io.outputs.push_back(Output::Finish { stream });
        }
        self.io.counters.exchanges_completed += 1;
        #[cfg(feature = "metrics")]
        self.measured(crate::proto::Sample::Exchange {
            took: now.time.since(exchange.begun),
            sent: exchange.sent,
            received: exchange.brought,
        });
        self.dissolve_future_entries(&exchange, now);
        self.compare_soon(&exchange.peer, now);
        let has_state = !exchange.is_withheld();
        if let Some(memory) = exchange.memory.as_ref().filter(|_| has_state) {
            let is_refused = |of: &StateType| exchange.refused.keys().any(|(refused, ..)| refused == of);
            self.adopt_memory(
                memory,
                |core, of| core.signs_alike(of, &exchange.peer) && !is_refused(of),
                now,
            );
        }
        let is_progress = !self.sync_state.is_synced()
            && has_state
            && self.bootstrap.note_exchange(exchange.peer, !exchange.unsynced);
        self.check_synced(now);
        if exchange.is_covered {
            self.retire_epochs(now); // or slower peers and this node would return entries to each other for ever
        }
        if !exchange.unsynced {
            self.note_up_to_date(now);
            self.adopt_records(now);
        }
        if !self.sync_state.is_synced() {
            // Try new peers at once, and the others later, when they may be synced.
            let is_new =
                |(id, member): (&NodeId, &Member)| member.is_live() && !self.bootstrap.has_exchanged(id);
            let wait = if is_progress && self.hub().is_none() && self.members.others().any(is_new) {
                Duration::ZERO
            } else {
                self.join_retry()
            };
            self.io.timers.set_by(Timer::PushPull, now.time + wait);
        }
    }
}
