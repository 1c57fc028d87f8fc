//! Push-pull anti-entropy over a bidirectional stream. Both sides send, in order: digests (`ExchangeOpen`), version vectors
//! (`Wants`), the delta, and the dots that the delta covers (`Covers`).
//!
//! - This file: when exchanges start, and their receiving half.
//! - `send`: the sending half, with the delta from `store/delta`.
//! - `deletions`: deletions whose tombstones are gone.
//! - `divergence`: equal vectors with unequal records.
//! - `bootstrap`: when the initial sync is complete.

pub(super) mod bootstrap;
mod deletions;
mod divergence;
mod send;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;

use self::{divergence::Divergence, send::TypeDelta};
use crate::{
    NodeId, StateType,
    proto::{
        Now, Output, Protocol, Time,
        membership::{
            claims::{ClaimOrigin, ClaimOutcome},
            mass_start::is_settling,
            members::MEMBERS_MAX,
        },
        store::{EntryKey, Vector, ranges::Ranges},
        timers::Timer,
    },
    wire::{
        CloseCode, StreamEvent, StreamId,
        codec::{self, Malformed},
        limits,
        message::{
            Covers, Digests, ExchangeOpen, Forget, MemberRow, ReadRecord, RecordBatch, SignedClaim,
            SpentDates, SyncStatus, Wants, WireRecord, kind,
        },
        packed,
    },
};

/// The most frames in flight per exchange.
const FRAMES_AHEAD: usize = 4;
/// The target size of a frame of records or claims.
const FRAME_LEN: usize = 64 * 1024;
/// About a hundred signed records, whose verification blocks the core for about 10 ms.
const SIGNED_FRAME_LEN: usize = FRAME_LEN / 4;
const INBOUND_MAX: usize = limits::EXCHANGES_MAX;
const OUTBOUND_MAX: usize = limits::EXCHANGES_MAX;
/// An exchange without progress for this long is aborted; records already received stay.
const STALLED: Duration = Duration::from_secs(10);
/// An inbound exchange this old yields to a new one, so that two peers cannot monopolise a node.
const YIELDS: Duration = Duration::from_secs(30);
/// Bytes per second that a peer must deliver, from `WAIT_FOR_FIRST` to `WAIT_MAX`, or another peer is asked too.
const WAIT_FOR_RATE: u128 = 256 * 1024;
const WAIT_FOR_FIRST: Duration = Duration::from_secs(1);
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The interval for checking that rate.
const ASK_AGAIN: Duration = Duration::from_millis(250);
/// The wait for a peer's backlog of hand-offs: this many round trips, within these bounds.
const BACKLOG_WAIT: (u32, Duration, Duration) = (8, Duration::from_millis(100), Duration::from_secs(1));
/// The first back-off between early exchanges; it doubles up to the push-pull interval.
const EARLY_MIN: Duration = Duration::from_secs(1);
/// Differing digests indicate a loss only after both sides have been unchanged for this long.
const SETTLED: Duration = Duration::from_secs(1);
/// How soon a node that is not synced tries another peer.
const JOIN_RETRY: Duration = Duration::from_millis(250);
/// How often a new node syncs with its first peer, which in a mass start is still learning of the others.
const SETTLING_INTERVAL: Duration = Duration::from_millis(400);
/// The most vector entries per frame, each up to about 250 bytes plus its ranges.
const ENTRIES_PER_FRAME: usize = 512;
/// The number of ranges, each up to 19 bytes, at which a frame is full.
const RANGES_PER_FRAME: usize = 16_384;
/// Longer entries are split, so that one more always fits in a nearly full frame.
const RANGES_PER_ENTRY: usize = 16_384;
/// The most vector entries accepted per exchange; no honest peer needs more.
const ENTRIES_MAX: usize = 1 << 18;
/// The most ranges and hashes in all those entries.
const RANGES_MAX: usize = 3 << 19;
/// A quarter of the limit, less a margin for split entries: vectors use two, stored dots and their hashes one each.
const ENTRIES_SENT: usize = ENTRIES_MAX / 4 - 64;
const RANGES_SENT: usize = RANGES_MAX / 3;
const REFUSED_MAX: usize = 1 << 16;
/// Member rows per frame, each up to about 160 bytes.
const ROWS_PER_FRAME: usize = 4_096;

#[derive(Clone, Debug, Default)]
pub(super) struct PushPull {
    /// Invariant: each exchange has a `Timer::Stalled`.
    exchanges: BTreeMap<StreamId, Exchange>,
    last_stream: u64,
    /// Dots of deleted records that are still to be dropped, a page at a time.
    purges: VecDeque<(EntryKey, Ranges)>,
    divergence: Divergence,
}

#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
struct Exchange {
    peer: NodeId,
    inbound: bool,
    begun: Time,
    /// The peer is not synced, so its state may be incomplete.
    unsynced: bool,
    opened: Option<ExchangeOpen>,
    /// The earliest time to send the wants.
    asks_from: Time,
    /// When this node sent its wants.
    asked: Option<Time>,
    sent_rows: bool,
    /// Bytes received.
    brought: usize,
    theirs: Wants,
    /// The number of ranges in `theirs`.
    ranges: usize,
    /// Digests in the wants so far; only their number is checked.
    digests: usize,
    /// The peer's member rows so far.
    rows: BTreeMap<NodeId, MemberRow>,
    plan: Option<Plan>,
    /// Frames that wait for `ahead`, the number in flight, to drop.
    queue: VecDeque<Bytes>,
    ahead: usize,
    /// Dots of refused records, which stay unknown whatever the peer covers.
    refused: BTreeMap<EntryKey, Ranges>,
    /// The number of ranges in `refused`.
    refusals: usize,
    bygone: deletions::Deletions,
    /// Types for which this node asked for a full comparison.
    compares: BTreeSet<StateType>,
    /// The peer has sent vector entries.
    is_covered: bool,
    half: Half,
    heard_all: bool,
    #[cfg(feature = "metrics")]
    sent: usize,
}

/// This side's half of an exchange.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Half {
    Sending,
    /// The delta is complete; the stream stays open for this side's wants and queued frames.
    Sent,
    Ended,
}

/// The unsent part of the delta.
#[derive(Clone, Debug, Default)]
struct Plan {
    claims: VecDeque<NodeId>,
    forgets: Vec<Forget>,
    types: VecDeque<TypeDelta>,
    /// Writers' chains already sent, other than with claims.
    chains: BTreeSet<(NodeId, u64)>,
}

/// Scheduling.
impl Protocol {
    /// Runs the periodic exchange.
    pub(super) fn push_pull(&mut self, now: Now) {
        let interval = self.config.push_pull_interval;
        let alone = self.members.live() <= 1;
        self.check_synced(now); // an awaited peer may have died
        let synced = self.bootstrap.is_synced();
        let next = if synced || alone { self.regular_interval(now) } else { self.join_retry().min(interval) };
        let jitter = self.jitter(next / 8);
        self.timers.set(Timer::PushPull, now.time + next - next / 16 + jitter);
        if self.is_leaving() {
            return;
        }
        if synced || alone {
            self.outputs.push_back(Output::AskProviders);
        }
        // The initial sync needs distinct peers.
        let except = if synced { BTreeSet::new() } else { self.bootstrap.covered() };
        let settled = synced && next == interval;
        let peer = if !synced || settled {
            let part = if settled { self.part_to_compare_with() } else { 0..self.members.ring().len() };
            self.some_alive_within(part, 1, &except).pop()
        } else {
            self.entrance().cloned()
        };
        let Some(peer) = peer else { return };
        if self.members.is_linked(&peer) {
            self.begin_exchange(&peer, now);
        } else if !synced {
            self.dial(&peer); // connecting starts an exchange
        }
    }

    /// Longer while the overlay is being dialled: all would ask one seed, and each new connection starts an exchange.
    fn join_retry(&self) -> Duration {
        if self.hub().is_some() { JOIN_RETRY * 4 } else { JOIN_RETRY }
    }

    fn regular_interval(&self, now: Now) -> Duration {
        let settling = is_settling(self.members.me(), now) && self.members.live() > 1;
        let most = if settling { SETTLING_INTERVAL } else { Duration::MAX };
        self.config.push_pull_interval.min(most)
    }

    /// The digests for a ping or ack, over the types that both nodes replicate.
    pub(super) fn digests(&self, peer: &NodeId, now: Now) -> Digests {
        let theirs = self.members.get(peer).map(|member| &member.disabled);
        let mut except: BTreeSet<_> = theirs.into_iter().flatten().cloned().collect();
        except.extend(self.types_signed_otherwise(peer));
        let members_rest = now.time.since(self.members.changed) >= SETTLED;
        Digests {
            state: self.store.digest_all(&except),
            members: if members_rest { self.members.hash() } else { 0 },
            settled: now.time.since(self.gossip.state_changed()) >= SETTLED,
        }
    }

    /// Starts a push-pull if the digests differ although both sides have settled.
    pub(super) fn compare_digests(&mut self, peer: &NodeId, theirs: &Digests, now: Now) {
        if !theirs.settled {
            return;
        }
        self.retire_if_due(now);
        let mine = self.digests(peer, now);
        // A member digest of 0 means unsettled. Membership churns in a partition, and state repair must not wait.
        let members_differ = mine.members != theirs.members && mine.members != 0 && theirs.members != 0;
        if mine.settled && (mine.state != theirs.state || members_differ) {
            self.sync_early(peer, now);
        }
    }

    /// Starts an exchange ahead of schedule, with a back-off per peer.
    pub(super) fn sync_early(&mut self, peer: &NodeId, now: Now) {
        let Some((earliest, wait)) = self.members.get(peer).map(|member| member.early_sync) else { return };
        if now.time < earliest || self.sync.exchanges.values().any(|exchange| exchange.peer == *peer) {
            return;
        }
        let wait = if now.time.since(earliest) > self.config.push_pull_interval { EARLY_MIN } else { wait };
        let wait = wait.clamp(EARLY_MIN, self.config.push_pull_interval.max(EARLY_MIN));
        self.members.note(peer, |member| member.early_sync = (now.time + wait, wait * 2));
        self.counters.early_syncs += 1;
        if !self.is_meshed() && self.members.is_live(peer) && !self.members.is_linked(peer) {
            self.dial(peer); // the exchange starts once connected
        }
        self.begin_exchange(peer, now);
    }

    pub(super) fn begin_exchange(&mut self, peer: &NodeId, now: Now) {
        let linked = self.members.get(peer).is_some_and(|member| member.linked && member.is_live());
        let outbound = self.sync.exchanges.values().filter(|exchange| !exchange.inbound).count();
        let busy = self.sync.exchanges.values().any(|exchange| exchange.peer == *peer && !exchange.inbound);
        if !linked || busy || self.is_leaving() || outbound >= OUTBOUND_MAX {
            return;
        }
        self.sync.last_stream += 2;
        let stream = StreamId(self.sync.last_stream - 1);
        self.counters.exchanges_begun += 1;
        self.outputs.push_back(Output::OpenStream { to: peer.clone(), stream });
        self.sync.exchanges.insert(stream, Exchange::new(peer.clone(), false, now.time));
        self.send_open(stream, now);
    }

    fn exchange_partners(&self) -> impl Iterator<Item = &NodeId> {
        self.sync.exchanges.values().map(|exchange| &exchange.peer)
    }

    pub(super) fn lose_exchanges_with(&mut self, peer: &NodeId) {
        let lost: Vec<_> = self
            .sync
            .exchanges
            .iter()
            .filter(|(_, exchange)| exchange.peer == *peer)
            .map(|(id, _)| *id)
            .collect();
        for stream in lost {
            self.drop_exchange(stream);
        }
        self.ask_next();
    }

    fn drop_exchange(&mut self, stream: StreamId) -> Option<Exchange> {
        self.timers.clear(&Timer::Stalled(stream));
        self.sync.exchanges.remove(&stream)
    }

    fn reset_exchange(&mut self, stream: StreamId) {
        self.drop_exchange(stream);
        self.outputs.push_back(Output::Reset { stream });
    }

    /// Aborts all exchanges without applying their coverage.
    pub(super) fn drop_exchanges(&mut self) {
        let streams: Vec<_> = self.sync.exchanges.keys().copied().collect();
        for stream in streams {
            self.reset_exchange(stream);
        }
    }

    pub(super) fn give_up_stalled(&mut self, stream: StreamId) {
        self.counters.exchanges_stalled += 1;
        self.reset_exchange(stream);
        self.ask_next();
    }

    /// Requests deltas from one peer at a time, so that missing records arrive only once. A slow peer is not waited
    /// for, or it could block the others.
    pub(super) fn ask_next(&mut self) {
        loop {
            let now = self.entered;
            let waiting = self.sync.exchanges.iter().filter(|(_, exchange)| exchange.waits());
            let first = waiting.map(|(stream, exchange)| (exchange.asks_from.max(now), *stream)).min();
            let Some((at, stream)) = first else { return };
            if at > now {
                return self.timers.set_by(Timer::AskNext, at);
            }
            if self.sync.exchanges.values().any(|exchange| exchange.is_worth_waiting_for(now)) {
                // A silent peer causes no event that would run this again.
                self.timers.set_by(Timer::AskNext, now + ASK_AGAIN);
                return;
            }
            self.send_wants(stream);
        }
    }

    #[cfg(any(test, feature = "sim", feature = "fuzzing", feature = "metrics"))]
    pub(super) fn running_exchanges(&self) -> impl ExactSizeIterator<Item = &StreamId> {
        self.sync.exchanges.keys()
    }

    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn has_purges(&self) -> bool {
        !self.sync.purges.is_empty()
    }
}

impl Exchange {
    /// Whether the exchange is open but this side's wants are unsent.
    fn waits(&self) -> bool {
        self.opened.is_some() && self.asked.is_none()
    }

    fn is_worth_waiting_for(&self, now: Time) -> bool {
        let Some(asked) = self.asked.filter(|_| !self.heard_all) else { return false };
        let elapsed = now.since(asked);
        let due = WAIT_FOR_RATE * elapsed.saturating_sub(WAIT_FOR_FIRST).as_millis() / 1_000;
        elapsed < WAIT_MAX && self.brought as u128 >= due
    }

    fn refuse(&mut self, place: EntryKey, dots: &Ranges) {
        let there = self.refused.entry(place).or_default();
        self.refusals -= there.len();
        there.union(dots);
        self.refusals += there.len();
    }

    fn new(peer: NodeId, inbound: bool, begun: Time) -> Self {
        Self {
            peer,
            inbound,
            begun,
            unsynced: false,
            opened: None,
            asks_from: begun,
            asked: None,
            sent_rows: false,
            brought: 0,
            theirs: Wants::default(),
            ranges: 0,
            digests: 0,
            rows: BTreeMap::new(),
            plan: None,
            queue: VecDeque::new(),
            ahead: 0,
            refused: BTreeMap::new(),
            refusals: 0,
            bygone: deletions::Deletions::default(),
            compares: BTreeSet::new(),
            is_covered: false,
            half: Half::Sending,
            heard_all: false,
            #[cfg(feature = "metrics")]
            sent: 0,
        }
    }
}

/// The receiving half.
impl Protocol {
    pub(crate) fn handle_stream(&mut self, peer: &NodeId, stream: StreamId, input: StreamEvent, now: Now) {
        self.enter(now);
        match input {
            StreamEvent::Opened => self.accept_exchange(peer, stream, now),
            StreamEvent::Lost => {
                if self.drop_exchange(stream).is_some() && !self.bootstrap.is_synced() {
                    // The peer may be at its limit because many nodes started together.
                    let wait = self.jitter(self.join_retry());
                    self.timers.set_by(Timer::PushPull, now.time + wait);
                }
            }
            StreamEvent::Sent => {
                if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
                    exchange.ahead = exchange.ahead.saturating_sub(1);
                    self.progress(stream, now);
                    self.send_queued(stream);
                    self.finish_if_sent(stream);
                    self.pump(stream, now);
                }
            }
            StreamEvent::Finished => {
                // An end before `DONE` is an abort.
                if self.sync.exchanges.get(&stream).is_some_and(|exchange| !exchange.heard_all) {
                    self.reset_exchange(stream);
                }
            }
            StreamEvent::Frame(frame) => {
                if self.sync.exchanges.get(&stream).is_none_or(|exchange| exchange.peer != *peer) {
                    return;
                }
                self.hear(peer, now);
                if let Err(Malformed(fault)) = self.on_frame(peer, stream, &frame, now) {
                    self.counters.malformed += 1;
                    self.reset_exchange(stream);
                    let code = CloseCode::PROTOCOL_VIOLATION;
                    self.outputs.push_back(Output::Close { peer: peer.clone(), code, reason: fault });
                }
            }
        }
        self.ask_next();
    }

    fn accept_exchange(&mut self, peer: &NodeId, stream: StreamId, now: Now) {
        self.hear(peer, now);
        let inbound = self.sync.exchanges.values().filter(|exchange| exchange.inbound);
        let of_peer = inbound.clone().any(|exchange| exchange.peer == *peer);
        let is_welcome =
            !of_peer && (!self.is_leaving() || self.is_last_source()) && self.members.is_live(peer);
        let is_full = inbound.count() >= INBOUND_MAX;
        if !is_welcome || is_full && !self.end_longest(now) {
            self.counters.exchanges_refused += 1;
            self.outputs.push_back(Output::Reset { stream });
            return;
        }
        self.sync.exchanges.insert(stream, Exchange::new(peer.clone(), true, now.time));
        self.progress(stream, now);
    }

    /// Aborts the oldest inbound exchange if it must yield.
    fn end_longest(&mut self, now: Now) -> bool {
        let inbound = self.sync.exchanges.iter().filter(|(_, exchange)| exchange.inbound);
        let first = inbound.min_by_key(|(_, exchange)| exchange.begun);
        let long = first.filter(|(_, exchange)| now.time.since(exchange.begun) >= YIELDS);
        let Some(stream) = long.map(|(stream, _)| *stream) else { return false };
        self.counters.exchanges_refused += 1;
        self.reset_exchange(stream);
        true
    }

    fn progress(&mut self, stream: StreamId, now: Now) {
        self.timers.set(Timer::Stalled(stream), now.time + STALLED);
    }

    fn on_frame(
        &mut self,
        peer: &NodeId,
        stream: StreamId,
        frame: &Bytes,
        now: Now,
    ) -> Result<(), Malformed> {
        let parts = self.parts(frame)?;
        self.progress(stream, now);
        let tells_state = |kind| matches!(kind, kind::RECORDS | kind::PACKED | kind::COVERS | kind::DONE);
        if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
            exchange.brought += frame.len();
            if !exchange.unsynced && parts.iter().any(|(kind, _)| tells_state(*kind)) {
                self.bootstrap.introduce(); // claims precede state
            }
        }
        let mut spent = SpentDates::default();
        for (kind, body) in parts {
            match kind {
                kind::OPEN => self.on_open(stream, codec::decode(&body)?, now)?,
                kind::WANTS => self.on_wants(stream, codec::decode(&body)?, now)?,
                kind::CLAIM => self.on_synced_claim(peer, stream, &codec::decode(&body)?, now),
                kind::FORGET => drop(self.forget_member(&codec::decode(&body)?, now)),
                kind::CHAIN => self.on_chain(peer, &codec::decode(&body)?, true, now),
                // Decoded without copying: a joiner may receive a million records.
                kind::RECORDS => {
                    let batch: RecordBatch<ReadRecord<'_>> = codec::decode(&body)?;
                    self.on_slice(peer, stream, &batch, || codec::decode_records(&body), now)?;
                }
                kind::PACKED => {
                    let mut keys = String::new();
                    let batch = packed::decode_in_place(&body, &mut keys)?;
                    self.on_slice(peer, stream, &batch, || packed::decode(&body), now)?;
                }
                kind::ANEW => self.on_resent(peer, stream, codec::decode_records(&body)?, now),
                kind::BYGONE => self.on_bygone(stream, &codec::decode(&body)?)?,
                kind::SPENT => spent = codec::decode(&body)?,
                kind::COVERS => {
                    self.on_covers(peer, stream, codec::decode(&body)?, std::mem::take(&mut spent), now)?;
                }
                kind::ABSENCE => self.on_absence(codec::decode(&body)?, now),
                kind::LISTS => self.on_lists(peer, &codec::decode(&body)?, now)?,
                kind::COLLECTED => self.on_collected(&codec::decode(&body)?),
                kind::SYNCED => self.on_opener_synced(stream, codec::decode(&body)?),
                kind::BACKLOG => self.await_backlog(peer, stream),
                kind::DONE => {
                    self.settle_bygone(peer, stream, now);
                    if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
                        exchange.heard_all = true;
                    }
                    self.end_if_complete(stream, now);
                }
                kind if kind >= codec::OPTIONAL_FROM => self.counters.parts_skipped += 1,
                _ => return Err(Malformed("a part that does not belong on a sync stream")),
            }
        }
        Ok(())
    }

    fn on_open(&mut self, stream: StreamId, open: ExchangeOpen, now: Now) -> Result<(), Malformed> {
        self.store.witness_clock(open.clock, now);
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else { return Ok(()) };
        let types = open.types.len().max(open.disabled.len());
        if exchange.opened.is_some() || types > limits::TYPES_MAX {
            return Err(Malformed("a second opening of one exchange, or one with too many types"));
        }
        let (inbound, peer) = (exchange.inbound, exchange.peer.clone());
        let disabled = open.disabled.iter().map(Into::into).collect();
        self.members.note(&peer, |member| (member.disabled, member.unsynced) = (disabled, false));
        exchange.opened = Some(open);
        self.purge_withdrawn(&peer, now);
        if inbound {
            self.send_open(stream, now);
        }
        Ok(())
    }

    /// Delays the wants, or the delta would repeat the batches that are about to arrive.
    fn await_backlog(&mut self, peer: &NodeId, stream: StreamId) {
        let (round_trips, least, most) = BACKLOG_WAIT;
        let path = self.members.get(peer).and_then(|member| member.rtt);
        let wait = path.map_or(least, |rtt| (rtt.least * round_trips).clamp(least, most));
        // Only the first counts, so that a peer cannot postpone the wants for ever.
        if let Some(exchange) = self.sync.exchanges.get_mut(&stream).filter(|it| it.asks_from == it.begun) {
            exchange.asks_from = self.entered + wait;
        }
    }

    fn on_opener_synced(&mut self, stream: StreamId, SyncStatus { synced }: SyncStatus) {
        if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
            exchange.unsynced = !synced;
            self.members.note(&exchange.peer, |member| member.unsynced = !synced);
        }
    }

    fn on_wants(&mut self, stream: StreamId, wants: Wants, now: Now) -> Result<(), Malformed> {
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else { return Ok(()) };
        if exchange.opened.is_none() || exchange.plan.is_some() {
            return Err(Malformed("wants before the opening or after their end"));
        }
        if wants.vectors.len() != wants.stays.len() {
            return Err(Malformed("vectors without the hashes of what is held"));
        }
        self.unknown.note_stays(&exchange.peer, &wants);
        let last = wants.last;
        let ranges: usize = wants.vectors.iter().chain(&wants.held).map(|dots| dots.ranges.len()).sum();
        let sums: usize = wants.sums.iter().map(|sums| sums.blocks.len()).sum();
        let theirs = &mut exchange.theirs;
        theirs.types.extend(wants.types);
        exchange.digests += wants.digests.len();
        theirs.compared.extend(wants.compared);
        theirs.vectors.extend(wants.vectors);
        theirs.stays.extend(wants.stays);
        theirs.held.extend(wants.held);
        theirs.sums.extend(wants.sums);
        if let Some(rows) = wants.members {
            exchange.rows.extend(rows.iter().map(|row| (row.node_id.clone(), row.clone())));
            theirs.members.get_or_insert_default().extend(rows);
        }
        let rows = theirs.members.as_ref().map_or(0, Vec::len);
        exchange.ranges += ranges + sums;
        let entries = theirs.vectors.len() + theirs.held.len() + theirs.sums.len();
        let types = theirs.types.len().max(exchange.digests).max(theirs.compared.len());
        let vectors = entries > ENTRIES_MAX || exchange.ranges > RANGES_MAX;
        if types > limits::TYPES_MAX || vectors || rows > MEMBERS_MAX {
            return Err(Malformed("wants of more types, sources or members than a cluster may have"));
        }
        if last {
            self.make_plan(stream, now);
            self.pump(stream, now);
        }
        Ok(())
    }

    fn on_synced_claim(&mut self, peer: &NodeId, stream: StreamId, signed: &SignedClaim, now: Now) {
        let body = Self::read_claim(signed, now);
        let row = body.as_ref().and_then(|body| {
            let row = self.sync.exchanges.get(&stream)?.rows.get(&body.node_id)?;
            ((row.epoch, row.incarnation) == (body.epoch, body.incarnation)).then(|| row.clone())
        });
        let is_gone = row.as_ref().is_some_and(|row| row.standing.is_gone_unsigned());
        let origin = row.map_or(ClaimOrigin::Relayed, |row| {
            ClaimOrigin::Row(row.standing, Duration::from_millis(row.since_ms))
        });
        let news = self.on_claim(peer, signed, origin, now) == ClaimOutcome::News;
        // When a partition heals, this half must learn the claim too; a joiner learns only what all know. Dead members
        // are skipped, since a claim alone would revive them.
        if news
            && !is_gone
            && self.bootstrap.is_synced()
            && let Some(body) = body
        {
            self.announce_later(&body.node_id, now);
        }
    }

    /// Merges a slice of the delta. `to_verify` decodes it in the form that signed types need.
    fn on_slice<K: AsRef<str>, B: AsRef<[u8]>>(
        &mut self,
        peer: &NodeId,
        stream: StreamId,
        batch: &RecordBatch<WireRecord<K, B>>,
        to_verify: impl FnOnce() -> Result<RecordBatch, Malformed>,
        now: Now,
    ) -> Result<(), Malformed> {
        self.counters.records_synced += batch.records.len() as u64;
        let place = (StateType::from(&batch.state_type), batch.source.clone(), batch.epoch);
        let refused = if self.config.signed.covers(place.0.as_str()) {
            self.take_records(peer, to_verify()?, now)
        } else {
            self.merge_records(peer, batch, now)
        };
        if !refused.is_empty()
            && let Some(exchange) = self.sync.exchanges.get_mut(&stream)
        {
            let mut dots = Ranges::default();
            for seq in refused {
                dots.insert(seq);
            }
            exchange.refuse(place, &dots);
            if exchange.refusals > REFUSED_MAX {
                // The rest would be refused too. Accepted records stay.
                self.counters.exchanges_refused += 1;
                self.reset_exchange(stream);
            }
        }
        Ok(())
    }

    /// Handles the coverage that follows a type's complete delta.
    fn on_covers(
        &mut self,
        peer: &NodeId,
        stream: StreamId,
        covers: Covers,
        spent: SpentDates,
        now: Now,
    ) -> Result<(), Malformed> {
        if covers.vectors.len() != covers.floors.len() || covers.vectors.len() < spent.wall_ms.len() {
            return Err(Malformed("claims of coverage without their floors, or with too many dates"));
        }
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else { return Ok(()) };
        exchange.is_covered |= !covers.vectors.is_empty();
        if exchange.bygone.concerns(&covers) {
            exchange.bygone.withhold(covers, spent);
            return Ok(());
        }
        self.take_covers(peer, stream, &covers, now);
        self.take_spent(&covers.vectors, &spent, now);
        Ok(())
    }

    /// Adds the covered dots to the version vector.
    fn take_covers(&mut self, peer: &NodeId, stream: StreamId, covers: &Covers, now: Now) {
        let Some(exchange) = self.sync.exchanges.get(&stream) else { return };
        let (mut vectors, mut entries) = (BTreeMap::<StateType, Vector>::new(), Vec::new());
        for dots in &covers.vectors {
            let Some((state_type, ranges)) = self.kept_dots(dots) else { continue };
            if self.is_beyond_claim(&dots.source, dots.epoch) {
                continue;
            }
            let place = (state_type, dots.source.clone(), dots.epoch);
            if self.store.is_crowded() {
                entries.push(place.clone());
            }
            let ranges = exchange.refused.get(&place).map_or(ranges.clone(), |refused| ranges.minus(refused));
            let (state_type, source, epoch) = place;
            // Parts of an entry that do not ascend are ignored, and come again in a later exchange.
            vectors.entry(state_type).or_default().entry((source, epoch)).or_default().append(&ranges);
        }
        for (of, source, epoch) in entries {
            self.reserve_entry(&of, &source, epoch);
        }
        let mut forged = None;
        for (state_type, vector) in &vectors {
            forged = forged.max(self.store.cover(state_type, vector, now));
        }
        for (dots, floor) in covers.vectors.iter().zip(&covers.floors) {
            self.store.raise_floor(&StateType::from(&dots.state_type), &dots.source, dots.epoch, *floor);
        }
        if !vectors.is_empty() {
            self.gossip.note_change(now.time);
        }
        if let Some(epoch) = forged {
            self.raise_epoch_for_records(peer, epoch, now);
        }
    }
}
