//! Push-pull anti-entropy over a bidirectional stream. Both sides send, in order: digests (`ExchangeOpen`), version vectors
//! (`Wants`), the delta, and the dots that the delta covers (`Covers`).
//!
//! - This file: when exchanges start.
//! - `turns`: which peer is asked for its delta, and which exchange yields.
//! - `receive`: the receiving half.
//! - `send`: the sending half, with the delta from `store/delta`.
//! - `deletions`: deletions whose tombstones are gone.
//! - `divergence`: equal vectors with unequal records.
//! - `future_epochs`: epochs that were accepted while the clock was far ahead.
//! - `bootstrap`: when the initial sync is complete.

pub(super) mod bootstrap;
mod deletions;
mod divergence;
mod future_epochs;
mod receive;
mod send;
mod turns;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;

use self::{divergence::Divergence, send::TypeDelta, turns::Transfer};
use crate::{
    NodeId, StateType,
    proto::{
        Now, Output, Protocol, Time,
        membership::table::mass_start::is_settling,
        records::old_file::PeerMemory,
        store::{EntryKey, ranges::Ranges},
        timers::Timer,
    },
    wire::{
        StreamId, limits,
        message::{Digests, ExchangeOpen, Forget, MemberRow, RecordBatch, Wants},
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
/// An exchange that has moved no bytes for this long is aborted; records already received stay.
const STALLED: Duration = Duration::from_secs(10);
/// The first back-off between early exchanges; it doubles up to the push-pull interval.
const EARLY_MIN: Duration = Duration::from_secs(1);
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
    /// This side's opening announced a backlog of hand-offs.
    announced_backlog: bool,
    /// Bytes received in whole frames.
    brought: usize,
    progress: Transfer,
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
    /// The peer's memory of retired entries; `None` if it is of an earlier release, or new and not synced.
    memory: Option<PeerMemory>,
    /// The peer's wall clock at its opening; `None` if it is of an earlier release.
    wall_ms: Option<u64>,
    /// The local entries that the peer lacks, and that both clocks refuse.
    future: Vec<EntryKey>,
    /// This side's opening announced a past.
    announced_past: bool,
    /// Types for which this node asked for a full comparison.
    compares: BTreeSet<StateType>,
    /// Types with equal digests that are asked for all the same.
    differing_leases: BTreeSet<StateType>,
    /// Types in which the peer has yet to apply deletions; `None` until its wants are complete.
    behind: Option<BTreeSet<StateType>>,
    /// Resent records that wait for `behind`.
    resent: Vec<RecordBatch>,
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
        let synced = self.sync_state.is_synced();
        let next = if synced || alone { self.regular_interval(now) } else { self.join_retry().min(interval) };
        let jitter = self.io.jitter(next / 8);
        self.io.timers.set(Timer::PushPull, now.time + next - next / 16 + jitter);
        if self.is_leaving() {
            return;
        }
        if synced || alone {
            self.io.outputs.push_back(Output::AskProviders);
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

    /// The wait before an unsynced node asks again. It is longer in a mass start, where all would ask one seed.
    fn join_retry(&self) -> Duration {
        if self.hub().is_some() { JOIN_RETRY * 4 } else { JOIN_RETRY }
    }

    fn regular_interval(&self, now: Now) -> Duration {
        let settling = is_settling(self.members.me(), now) && self.members.live() > 1;
        let most = if settling { SETTLING_INTERVAL } else { Duration::MAX };
        self.config.push_pull_interval.min(most)
    }

    /// Starts a push-pull if the digests differ although both sides have settled.
    pub(super) fn sync_if_digests_differ(&mut self, peer: &NodeId, theirs: &Digests, now: Now) {
        if !theirs.settled {
            return;
        }
        self.retire_if_due(now);
        let mine = self.digests(peer, now);
        // A member digest of 0 means unsettled. Membership churns in a partition, and state repair must not wait.
        let members_differ = mine.members != theirs.members && mine.members != 0 && theirs.members != 0;
        if mine.settled && (mine.state != theirs.state || members_differ) {
            self.begin_early_exchange(peer, now);
        }
    }

    /// Starts an exchange on a new connection if this node is unsynced or wants one. On first contact the smaller id does.
    pub(super) fn sync_on_connection(&mut self, peer: &NodeId, is_new: bool, now: Now) {
        let is_wanted =
            !self.is_meshed() && self.members.get(peer).is_some_and(|m| now.time < m.notes().early_sync.0);
        if !self.sync_state.is_synced() || is_wanted || (is_new && self.me < *peer) {
            self.begin_exchange(peer, now);
        }
    }

    /// Starts an exchange ahead of schedule, with a back-off per peer.
    pub(super) fn begin_early_exchange(&mut self, peer: &NodeId, now: Now) {
        let Some((earliest, wait)) = self.members.get(peer).map(|member| member.notes().early_sync) else {
            return;
        };
        if now.time < earliest || self.sync.exchanges.values().any(|exchange| exchange.peer == *peer) {
            return;
        }
        let wait = if now.time.since(earliest) > self.config.push_pull_interval { EARLY_MIN } else { wait };
        let wait = wait.clamp(EARLY_MIN, self.config.push_pull_interval.max(EARLY_MIN));
        self.members.note(peer, |member| member.notes_mut().early_sync = (now.time + wait, wait * 2));
        self.io.counters.early_syncs += 1;
        if !self.is_meshed() && self.members.is_live(peer) && !self.members.is_linked(peer) {
            self.dial(peer); // the exchange starts once connected
        }
        self.begin_exchange(peer, now);
    }

    pub(super) fn begin_exchange(&mut self, peer: &NodeId, now: Now) {
        let linked = self.members.get(peer).is_some_and(|member| member.linked && member.is_live());
        let outbound = self.sync.exchanges.values().filter(|exchange| !exchange.inbound).count();
        let busy = self.sync.exchanges.values().any(|exchange| exchange.peer == *peer && !exchange.inbound);
        if !linked || busy || self.is_leaving() || outbound >= OUTBOUND_MAX || self.is_link_full() {
            return;
        }
        self.sync.last_stream += 2;
        let stream = StreamId(self.sync.last_stream - 1);
        self.io.counters.exchanges_begun += 1;
        self.io.outputs.push_back(Output::OpenStream { to: peer.clone(), stream });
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
        self.io.timers.clear(&Timer::Stalled(stream));
        let exchange = self.sync.exchanges.remove(&stream);
        if self.sync.exchanges.is_empty() {
            self.sync.exchanges = BTreeMap::new(); // an emptied map keeps its root, which has room for eleven
        }
        exchange
    }

    fn reset_exchange(&mut self, stream: StreamId) {
        self.drop_exchange(stream);
        self.io.outputs.push_back(Output::Reset { stream });
    }

    /// Aborts all exchanges without applying their coverage.
    pub(super) fn drop_exchanges(&mut self) {
        let streams: Vec<_> = self.sync.exchanges.keys().copied().collect();
        for stream in streams {
            self.reset_exchange(stream);
        }
    }

    pub(super) fn give_up_stalled(&mut self, stream: StreamId) {
        self.io.counters.exchanges_stalled += 1;
        self.reset_exchange(stream);
        self.ask_next();
    }

    #[cfg(any(test, feature = "sim", feature = "fuzzing", feature = "metrics"))]
    pub(super) fn running_exchanges(&self) -> impl ExactSizeIterator<Item = &StreamId> {
        self.sync.exchanges.keys()
    }

    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn has_purges(&self) -> bool {
        !self.sync_state.purges.is_empty()
    }
}

impl Exchange {
    /// Whether the peer sends no records, because it has an old state file and this node is new.
    fn is_withheld(&self) -> bool {
        !self.announced_past && self.memory.as_ref().is_some_and(PeerMemory::is_unchecked)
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
            announced_backlog: false,
            brought: 0,
            progress: Transfer::default(),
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
            memory: None,
            wall_ms: None,
            future: Vec::new(),
            announced_past: false,
            compares: BTreeSet::new(),
            differing_leases: BTreeSet::new(),
            behind: None,
            resent: Vec::new(),
            is_covered: false,
            half: Half::Sending,
            heard_all: false,
            #[cfg(feature = "metrics")]
            sent: 0,
        }
    }
}
