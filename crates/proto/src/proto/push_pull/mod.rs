//! Push-pull anti-entropy over a bidirectional stream. Both sides send, in order: digests
//! (`ExchangeOpen`), version vectors (`Wants`), the delta, and the dots that the delta covers
//! (`Covers`).
//!
//! - This file: the running exchanges, and when they start.
//! - `scheduling`: which peer gets the request for a delta, and which exchange is aborted for
//!   another.
//! - `receive`: the receiving half.
//! - `send`: the sending half, and the end of an exchange.
//! - `wants`: requesting a delta.
//! - `plan`: the delta that answers the peer's wants, in slices from `store/delta`.
//! - `member_rows`: comparing member tables.
//! - `deletions`: deletions whose tombstones are gone.
//! - `divergence`: equal vectors with unequal records.
//! - `future_epochs`: epochs that were accepted while the clock was far ahead.
//! - `bootstrap`: when the initial sync is complete. `first_peers`: its peers in a large cluster.
//! - `seed_table`: when a node in a mass start knows all members.

pub(super) mod bootstrap;
mod deletions;
mod divergence;
mod first_peers;
mod future_epochs;
mod member_rows;
mod plan;
mod receive;
mod scheduling;
mod seed_table;
mod send;
mod wants;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use self::divergence::{Comparison, Divergence};
use self::future_epochs::FutureEpochs;
use self::seed_table::SeedTable;
use self::{
    deletions::Deletions, plan::Plan, scheduling::Transfer, send::SendWindow, wants::PeerWants,
};
use crate::NodeId;
use crate::proto::records::{roles::disputes::RefusedOrders, stale_state_file::PeerRetirements};
use crate::proto::{Context, EntryKey, Io, Output, Protocol, Ranges, Time, Timer};
use crate::util::backoff;
use crate::util::small_map::SmallMap;
use crate::wire::{Digests, ExchangeOpen, MemberRow, StreamId, limits};

/// The target size of a frame of records or claims. It bounds how long one frame blocks the core.
const FRAME_LEN: usize = 64 * 1024;
/// An exchange that moves no bytes within this timeout is aborted. Records already received stay.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The first back-off between early exchanges; it doubles up to the push-pull interval.
const EARLY_BACKOFF_MIN: Duration = Duration::from_secs(1);
/// How soon a node that is not synced tries another peer. It trades the time to join against load
/// on the seeds.
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(250);
/// The periodic exchange varies at random within a window of its delay divided by this.
const JITTER_DIVISOR: u32 = 8;
/// The maximum number of vector entries accepted per exchange; no honest peer needs more.
const ENTRIES_MAX: usize = 1 << 18;
/// The maximum number of ranges of refused dots per exchange, which bounds their memory.
const REFUSED_RANGES_MAX: usize = 1 << 16;

#[derive(Clone, Debug, Default)]
pub(super) struct PushPull {
    /// Invariant: each exchange has a `Timer::Stalled`.
    exchanges: SmallMap<StreamId, Exchange>,
    last_stream: u64,
    pub(super) divergence: Divergence,
    seed_table: SeedTable,
}

#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
struct Exchange {
    stream: StreamId,
    peer: NodeId,
    inbound: bool,
    /// The peer is known to have records that this node lacks.
    has_missing_records: bool,
    started_at: Time,
    /// The peer is not synced, so its state may be incomplete.
    is_peer_unsynced: bool,
    peer_opening: Option<ExchangeOpen>,
    /// The earliest time to send the wants.
    request_not_before: Time,
    /// When this node sent its wants.
    requested_at: Option<Time>,
    /// This node has sent its member rows, one for each entry of its member table.
    sent_rows: bool,
    /// This side's opening announced a backlog of hand-offs.
    announced_backlog: bool,
    /// Bytes received in complete frames.
    bytes_received: usize,
    transfer: Transfer,
    peer_wants: PeerWants,
    /// The peer's member rows so far.
    peer_rows: BTreeMap<NodeId, MemberRow>,
    plan: Option<Plan>,
    window: SendWindow,
    /// Dots of refused records, which stay unknown whatever the peer covers.
    refused: BTreeMap<EntryKey, Ranges>,
    /// The number of ranges in `refused`.
    refused_range_count: usize,
    refused_orders: RefusedOrders,
    deletions: Deletions,
    /// The vector entries that the peer has retired; `None` if it is new and not synced.
    peer_retirements: Option<PeerRetirements>,
    future_epochs: FutureEpochs,
    /// This side's opening listed its retired entries, which shows that the node is synced or has
    /// restored a state file.
    has_listed_retired: bool,
    comparison: Comparison,
    /// The peer has sent version vector entries, as the coverage of its delta (`Covers`).
    has_received_vector_entries: bool,
    /// The peer's delta is complete.
    is_peer_done: bool,
}

impl PushPull {
    /// Opens a stream for an exchange with a peer, unless there is one already or the limit of
    /// outbound exchanges is reached.
    fn open(&mut self, cx: &mut Context, peer: &NodeId) -> Option<StreamId> {
        let outbound = self.exchanges.values().filter(|exchange| !exchange.inbound);
        let is_running = outbound.clone().any(|exchange| exchange.peer == *peer);
        if is_running || outbound.count() >= limits::EXCHANGES_MAX {
            return None;
        }

        // The ids of outbound streams are odd: 1, 3, 5 and so on.
        self.last_stream += 2;
        let stream = StreamId(self.last_stream - 1);
        cx.io.counters.exchanges_begun += 1;
        cx.io.outputs.push_back(Output::OpenStream {
            to: peer.clone(),
            stream,
        });

        let inbound = false;
        let exchange = Exchange::new(stream, peer.clone(), inbound, cx.now.time);
        self.exchanges.insert(stream, exchange);
        Some(stream)
    }

    /// The peers of the running exchanges.
    fn partners(&self) -> impl Iterator<Item = &NodeId> {
        self.exchanges.values().map(|exchange| &exchange.peer)
    }

    fn has_exchange_with(&self, peer: &NodeId) -> bool {
        self.partners().any(|partner| partner == peer)
    }

    fn streams_where(&self, matches: impl Fn(&Exchange) -> bool) -> Vec<StreamId> {
        self.exchanges
            .values()
            .filter(|exchange| matches(exchange))
            .map(|exchange| exchange.stream)
            .collect()
    }

    fn remove(&mut self, io: &mut Io, stream: StreamId) -> Option<Exchange> {
        io.timers.clear(&Timer::Stalled(stream));
        let exchange = self.exchanges.remove(&stream);

        if self.exchanges.is_empty() {
            // An emptied map keeps capacity for a few entries, which are large.
            self.exchanges = SmallMap::new();
        }

        exchange
    }

    /// Aborts an exchange without applying its coverage.
    fn reset(&mut self, io: &mut Io, stream: StreamId) {
        self.remove(io, stream);
        io.outputs.push_back(Output::Reset { stream });
    }

    /// Aborts an exchange by this node's choice, and counts it as refused.
    fn refuse(&mut self, io: &mut Io, stream: StreamId) {
        io.counters.exchanges_refused += 1;
        self.reset(io, stream);
    }

    pub(super) fn reset_all(&mut self, io: &mut Io) {
        while let Some(&stream) = self.exchanges.keys().next() {
            self.reset(io, stream);
        }
    }
}

impl Exchange {
    fn new(stream: StreamId, peer: NodeId, inbound: bool, started_at: Time) -> Self {
        Self {
            stream,
            peer,
            inbound,
            has_missing_records: false,
            started_at,
            is_peer_unsynced: false,
            peer_opening: None,
            request_not_before: started_at,
            requested_at: None,
            sent_rows: false,
            announced_backlog: false,
            bytes_received: 0,
            transfer: Transfer::default(),
            peer_wants: PeerWants::default(),
            peer_rows: BTreeMap::new(),
            plan: None,
            window: SendWindow::default(),
            refused: BTreeMap::new(),
            refused_range_count: 0,
            refused_orders: RefusedOrders::default(),
            deletions: Deletions::default(),
            peer_retirements: None,
            future_epochs: FutureEpochs::default(),
            has_listed_retired: false,
            comparison: Comparison::default(),
            has_received_vector_entries: false,
            is_peer_done: false,
        }
    }

    /// Whether this side has sent its wants, and the peer's delta is not complete.
    fn awaits_delta(&self) -> bool {
        self.requested_at.is_some() && !self.is_peer_done
    }

    /// Whether the peer sends no records, because it has an old state file and this node is new.
    fn peer_withholds_records(&self) -> bool {
        // Only a node that is synced or has restored a state file lists its retired entries.
        let is_this_node_new = !self.has_listed_retired;
        let retirements = self.peer_retirements.as_ref();
        is_this_node_new && retirements.is_some_and(PeerRetirements::is_unchecked)
    }

    fn add_refused(&mut self, entry_key: EntryKey, dots: &Ranges) {
        let refused = self.refused.entry(entry_key).or_default();
        self.refused_range_count -= refused.len();
        refused.union(dots);
        self.refused_range_count += refused.len();
    }
}

/// Scheduling.
impl Protocol {
    /// Runs the periodic exchange.
    pub(super) fn push_pull(&mut self) {
        let interval = self.cx.config.push_pull_interval;
        let is_alone = self.cx.members.live_count() <= 1;
        self.check_synced(); // a peer that the initial sync waits for may have died

        let is_synced = self.sync_state.is_synced();

        let delay = if is_synced || is_alone {
            interval
        } else {
            JOIN_RETRY_DELAY.min(interval)
        };

        // The window is centred on the delay.
        let jitter_window = delay / JITTER_DIVISOR;
        let jitter = self.cx.io.jitter(jitter_window);
        let window_start = self.cx.now.time + delay - jitter_window / 2;
        let next_at = window_start + jitter;
        self.cx.io.timers.set(Timer::PushPull, next_at);

        if self.swim.leave.has_started() {
            return;
        }

        if is_synced || is_alone {
            self.cx.io.outputs.push_back(Output::PollProviders);
        }

        let Some(peer) = self.choose_exchange_peer(is_synced) else {
            return;
        };

        // An exchange would repeat the records that are in flight to only one of the two nodes.
        let in_transit = &self.disseminator.in_transit;
        if is_synced && in_transit.has_backlog_with(&self.cx, &peer) {
            return;
        }

        if self.cx.members.is_connected(&peer) {
            self.begin_exchange(&peer);
        } else if !is_synced {
            self.cx.dial(&peer); // connecting starts an exchange
        }
    }

    /// Picks a random alive peer for the periodic exchange.
    fn choose_exchange_peer(&mut self, is_synced: bool) -> Option<NodeId> {
        // A node that its seed has turned away does not know the size of the cluster.
        let may_be_large = self.sync_state.awaits_members && self.bootstrap.is_turned_away();
        if !is_synced && (may_be_large || !self.cx.is_meshed()) {
            return self.choose_first_peer();
        }

        // The initial sync needs distinct peers.
        let (excluded, ring_range) = if is_synced {
            (BTreeSet::new(), self.cx.pick_push_pull_range())
        } else {
            let excluded = self.bootstrap.peers_to_skip(self.cx.now);
            (excluded, 0..self.cx.members.ring().len())
        };

        let Context { members, io, .. } = &mut self.cx;
        let peer_count = 1;
        members
            .pick_alive_within(&mut io.rng, ring_range, peer_count, &excluded)
            .pop()
    }

    /// Starts a push-pull if the digests differ although both sides have settled, that is, their
    /// state has been stable for a while.
    pub(super) fn sync_if_digests_differ(&mut self, peer: &NodeId, remote: &Digests) {
        let in_transit = &self.disseminator.in_transit;
        if !remote.settled || in_transit.has_backlog_with(&self.cx, peer) {
            return;
        }

        self.retire_if_due();
        let local = self.digests(peer);

        // A member digest of 0 means unsettled. Membership churns in a partition, and state repair
        // must not wait.
        let are_members_settled = local.members != 0 && remote.members != 0;
        let members_differ = are_members_settled && local.members != remote.members;
        let digests_differ = local.state != remote.state || members_differ;
        if local.settled && digests_differ {
            self.begin_early_exchange(peer);
        }
    }

    /// Starts an exchange on a new connection if the initial sync needs one, or for an early
    /// one. On first contact, the node with the smaller id starts one. Two synced clusters that
    /// meet would otherwise wait for digests, which constant writes keep unsettled.
    pub(super) fn sync_on_connection(&mut self, peer: &NodeId, is_new: bool) {
        // Without a full mesh, an early exchange may have dialled this connection.
        let is_requested = !self.cx.is_meshed() && self.has_early_backoff(peer);
        let is_wanted = if self.sync_state.is_synced() {
            is_new && self.me < *peer
        } else {
            self.cx.is_meshed() || self.asks_on_connection(peer)
        };

        if is_wanted || is_requested {
            self.begin_exchange(peer);
        }
    }

    /// Whether the back-off that the last early exchange with a peer has started is still running.
    fn has_early_backoff(&self, peer: &NodeId) -> bool {
        let Some(member) = self.cx.members.get(peer) else {
            return false;
        };

        let (not_before, _) = member.details().early_sync;
        self.cx.now.time < not_before
    }

    /// Starts an early exchange for records that a peer is known to have. It is repeated once if the
    /// peer refuses it.
    pub(super) fn fetch_missing_records(&mut self, peer: &NodeId) {
        self.begin_early_exchange(peer);

        for exchange in self.sync.exchanges.values_mut() {
            if exchange.peer == *peer && !exchange.inbound {
                exchange.has_missing_records = true;
            }
        }
    }

    /// Starts an exchange ahead of schedule, with a back-off per peer.
    pub(super) fn begin_early_exchange(&mut self, peer: &NodeId) {
        let now = self.cx.now;
        let Some(member) = self.cx.members.get(peer) else {
            return;
        };

        let (not_before, stored_delay) = member.details().early_sync;
        let is_in_backoff = now.time < not_before;
        if is_in_backoff || self.sync.has_exchange_with(peer) {
            return;
        }

        // The back-off starts over after a push-pull interval without an early exchange.
        let interval = self.cx.config.push_pull_interval;
        let delay = if now.time.since(not_before) > interval {
            EARLY_BACKOFF_MIN
        } else {
            let delay_max = interval.max(EARLY_BACKOFF_MIN);
            stored_delay.clamp(EARLY_BACKOFF_MIN, delay_max)
        };

        // The next delay is capped when it is used, by the push-pull interval at that time.
        let next_delay = backoff::doubled(delay, Duration::MAX);
        self.cx.members.update_local(peer, |member| {
            member.details_mut().early_sync = (now.time + delay, next_delay);
        });
        self.cx.io.counters.early_syncs += 1;

        // Without a full mesh, there may be no connection to a live peer.
        let members = &self.cx.members;
        let is_live_but_unconnected = members.is_live(peer) && !members.is_connected(peer);
        if !self.cx.is_meshed() && is_live_but_unconnected {
            self.cx.dial(peer); // the exchange starts once connected
        }
        self.begin_exchange(peer);
    }

    pub(super) fn begin_exchange(&mut self, peer: &NodeId) {
        let member = self.cx.members.get(peer);
        let is_connected = member.is_some_and(|member| member.is_connected && member.is_live());
        if !is_connected || self.swim.leave.has_started() {
            return;
        }

        if let Some(stream) = self.sync.open(&mut self.cx, peer) {
            self.send_open(stream);
        }
    }

    pub(super) fn drop_exchanges_with(&mut self, peer: &NodeId) {
        for stream in self.sync.streams_where(|exchange| exchange.peer == *peer) {
            self.sync.remove(&mut self.cx.io, stream);
        }
        self.request_next_delta();
    }

    pub(super) fn abort_stalled_exchange(&mut self, stream: StreamId) {
        self.cx.io.counters.exchanges_stalled += 1;
        self.sync.reset(&mut self.cx.io, stream);
        self.request_next_delta();
    }

    #[cfg(any(test, feature = "test-hooks", feature = "metrics"))]
    pub(super) fn running_exchanges(&self) -> impl ExactSizeIterator<Item = &StreamId> {
        self.sync.exchanges.keys()
    }

    #[cfg(any(test, feature = "test-hooks"))]
    pub(super) fn has_purges(&self) -> bool {
        !self.sync_state.purges.is_empty()
    }
}

fn restart_stall_timer(cx: &mut Context, stream: StreamId) {
    let deadline = cx.now.time + STALL_TIMEOUT;
    cx.io.timers.set(Timer::Stalled(stream), deadline);
}
