//! Decides when the initial sync is complete: after full exchanges with synced peers, or on
//! evidence that none exist. In the second case the node *founds* the cluster: it declares its own
//! state to be synced.
//!
//! The *host* is the code that runs the protocol: the driver, or the simulator.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::proto::membership::links::{
    rejoin::{self, REDIAL_TIMEOUT},
    seeds::Seeds,
};
use crate::proto::records::forgotten;
use crate::proto::{
    Context, Member, Members, Now, Output, Protocol, Time, Timer, output::OrderDecision,
};
use crate::wire::{Packet, SyncStatus, kind};
use crate::{EventData, EventKind, NodeId, NodeStatus, util::small_map::SmallMap};

/// The number of full exchanges with synced peers that is needed, if there are enough such peers.
const SYNCED_PEERS_NEEDED: usize = 2;
/// Former peers dial within a second of the start (`rejoin`), so none is expected after three
/// seconds.
const FOUNDING_DELAY: Duration = rejoin::REDIAL_INTERVAL.saturating_mul(3);
/// The wait after a join, since the rest of the cluster may reconnect through the newcomer.
const NEWCOMER_DELAY: Duration = Duration::from_secs(2);
/// Caps the wait for newcomers: a fleet may take minutes to start.
const NEWCOMER_DELAY_MAX: Duration = Duration::from_secs(10);
/// The addition to that cap for each member beyond a full mesh. While ten nodes join in a second, a
/// cluster that exists already would do much of its work again for each.
const NEWCOMER_DELAY_PER_MEMBER: Duration = Duration::from_millis(100);
/// How long a group waits for absent nodes. A lone node may itself be partitioned from the others,
/// so it waits indefinitely.
const ABSENT_NODE_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of unsynced peers with which a node must exchange before it founds a cluster. In a
/// larger cluster, any existing state has spread through them.
const UNSYNCED_PEERS_NEEDED: usize = 8;
/// The number of unsynced peers that a node seldom meets if it joins a running cluster.
const FOUNDERS_MIN: usize = 3;
/// The number of peers that are tried in search of a second synced one. Beyond it, one is enough.
const SECOND_PEER_SEARCH_MAX: usize = UNSYNCED_PEERS_NEEDED + 1;
/// Up to this number of peers, a node exchanges with each before it is synced.
const SMALL_CLUSTER_PEERS_MAX: usize = 8;
/// Caps the wait for the exchanges with the remaining peers: a member may have crashed unnoticed.
const REMAINING_PEERS_TIMEOUT: Duration = Duration::from_millis(500);
/// The interval between checks while unsynced, which bounds how late the end of a wait is noticed.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The delay before the next request to a peer whose orders were refused, since that peer sends all
/// of them in each exchange.
const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long a peer counts as busy. The first synced node of a large cluster is asked by all others.
const BUSY_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Progress of the initial sync.
#[derive(Clone, Debug, Default)]
pub(crate) struct Bootstrap {
    /// When the host started looking for peers.
    pub(super) started_at: Option<Time>,
    /// Peers that completed an exchange, and whether each was synced.
    completed_peers: SmallMap<NodeId, bool>,
    /// A peer was synced at its first exchange, so the cluster is older than this node.
    has_joined: bool,
    /// The host forbids founding, because too few seeds have answered.
    is_founding_forbidden: bool,
    /// When enough synced peers had completed an exchange.
    enough_peers_at: Option<Time>,
    /// Synced peers whose latest exchange had orders that this node must refuse, with the time of
    /// that exchange. A node that declared itself synced without those orders would take backends
    /// out of its balancer.
    refused_peers: SmallMap<NodeId, Time>,
    /// The end of the latest complete exchange, or else of the first that was cut off.
    last_exchange_at: Option<Time>,
    /// The peers whose latest exchange was cut off, with the time.
    busy_peers: SmallMap<NodeId, Time>,
}

impl Bootstrap {
    /// Records a completed exchange, and returns whether the peer or its sync status is new.
    pub(super) fn on_exchange_completed(
        &mut self,
        peer: NodeId,
        was_synced: bool,
        now: Time,
    ) -> bool {
        self.last_exchange_at = Some(now);
        self.refused_peers.remove(&peer);
        let previous = self.completed_peers.insert(peer, was_synced);
        if was_synced && previous.is_none() {
            self.has_joined = true;
        }
        previous != Some(was_synced)
    }

    /// Records an exchange in which orders were refused, and returns whether that is new for the
    /// peer.
    pub(super) fn on_orders_refused(&mut self, cx: &mut Context, peer: NodeId) -> bool {
        self.completed_peers.remove(&peer);

        let is_first_refusal = self.refused_peers.is_empty();
        if is_first_refusal {
            let event = Box::new(OrderDecision::Withheld(peer.clone()));
            cx.io.outputs.push_back(Output::Orders(event));
        }

        let previous = self.refused_peers.insert(peer, cx.now.time);
        previous.is_none()
    }

    /// The peers with which another exchange would yield no new state now.
    pub(super) fn peers_to_skip(&self, now: Now) -> BTreeSet<NodeId> {
        let recently_refused = self
            .refused_peers
            .iter()
            .filter(|(_, refused_at)| now.time.since(**refused_at) < REFUSED_RETRY_DELAY)
            .map(|(peer, _)| peer);

        self.synced_peers()
            .chain(recently_refused)
            .cloned()
            .collect()
    }

    /// The peers that were synced when they completed an exchange.
    fn synced_peers(&self) -> impl Iterator<Item = &NodeId> {
        self.completed_peers
            .iter()
            .filter(|(_, was_synced)| **was_synced)
            .map(|(peer, _)| peer)
    }

    pub(super) fn has_exchanged(&self, peer: &NodeId) -> bool {
        self.completed_peers.contains_key(peer)
    }

    /// Records that an exchange was cut off, as when the peer has too many.
    pub(super) fn on_exchange_lost(&mut self, peer: NodeId, now: Time) {
        self.last_exchange_at.get_or_insert(now);
        self.busy_peers
            .retain(|_, lost_at| now.since(*lost_at) < BUSY_RETRY_DELAY);
        self.busy_peers.insert(peer, now);
    }

    pub(super) fn is_busy(&self, peer: &NodeId, now: Time) -> bool {
        let lost_at = self.busy_peers.get(peer);
        lost_at.is_some_and(|lost_at| now.since(*lost_at) < BUSY_RETRY_DELAY)
    }

    /// Whether exchanges were cut off, and none has been completed.
    pub(super) fn is_turned_away(&self) -> bool {
        self.completed_peers.is_empty() && !self.busy_peers.is_empty()
    }

    /// Whether so many peers were unsynced that the cluster is probably only being founded.
    pub(super) fn is_among_founders(&self) -> bool {
        let unsynced_count = self.completed_peers.len() - self.synced_peers().count();
        unsynced_count >= FOUNDERS_MIN
    }

    pub(super) fn last_exchange_at(&self) -> Option<Time> {
        self.last_exchange_at
    }

    /// Whether an exchange has shown that the cluster exists.
    pub(super) fn has_met_synced_peer(&self) -> bool {
        self.synced_peers().next().is_some() || !self.refused_peers.is_empty()
    }

    /// Whether too few live peers have completed an exchange for this node to found a cluster.
    pub(super) fn needs_unsynced_peers(&self, members: &Members) -> bool {
        let live_peers = self.completed_peers.keys().filter(|id| members.is_live(id));
        live_peers.count() < UNSYNCED_PEERS_NEEDED
    }

    /// The members of a small cluster that have yet to complete an exchange. Two synced peers may
    /// both be missing the records that a third member wrote before it rejoined, since no relay
    /// carried those.
    fn remaining_peers(&self, members: &Members) -> Vec<NodeId> {
        let peer_count = members.live_count().saturating_sub(1); // without this node
        let is_small_cluster = peer_count <= SMALL_CLUSTER_PEERS_MAX;
        let has_synced_peer = self.synced_peers().next().is_some();
        if !is_small_cluster || !has_synced_peer {
            return Vec::new();
        }

        // Only members that can be dialled directly are waited for.
        let mut remaining = members.ids_where(|member| {
            let can_be_dialled = member.failed_dials == 0 && !member.is_indirect;
            member.status == NodeStatus::Alive && can_be_dialled
        });
        remaining.retain(|id| !self.has_exchanged(id) && !self.refused_peers.contains_key(id));
        remaining
    }

    /// The number of synced peers that completed an exchange, if enough: two, or one if no other is
    /// reachable. `may_connect_to` returns whether this node may ever connect to a member.
    fn synced_peers_if_enough(
        &self,
        members: &Members,
        may_connect_to: impl Fn(&NodeId) -> bool,
    ) -> Option<usize> {
        let completed = self.synced_peers().count();
        if completed == 0 {
            return None;
        }

        let candidates = members
            .others()
            .filter(|(id, _)| !self.refused_peers.contains_key(*id))
            .filter(|(id, member)| can_provide_state(member) && may_connect_to(id))
            .take(SYNCED_PEERS_NEEDED)
            .count();

        // After a mass start there is one founder, and querying every peer to find a second would
        // take long.
        let has_tried_many_peers = self.completed_peers.len() > SECOND_PEER_SEARCH_MAX;
        let needed = if has_tried_many_peers {
            1
        } else {
            candidates.clamp(1, SYNCED_PEERS_NEEDED)
        };

        // One malicious peer must neither keep this node from being synced, nor outvote those that
        // store orders.
        let refused_count = self.count_live_refused(members);
        if completed < needed || completed < refused_count {
            return None;
        }

        Some(completed.min(SYNCED_PEERS_NEEDED))
    }

    fn count_live_refused(&self, members: &Members) -> usize {
        self.refused_peers
            .keys()
            .filter(|id| members.is_live(id))
            .count()
    }

    /// Whether this node founds the cluster, alone or with others: no synced peer has appeared or
    /// is expected.
    fn is_founder(
        &self,
        cx: &Context,
        may_connect_to: impl Fn(&NodeId) -> bool,
        seeds: &Seeds,
    ) -> bool {
        if !self.may_found_cluster(cx, seeds) {
            return false;
        }

        let mut expected_peers = 0;
        let mut unsynced_peers = 0;
        let mut oldest_age = Duration::ZERO;
        let mut newest_age = Duration::MAX;
        let live_peers = cx.members.others().filter(|(_, member)| member.is_live());
        for (id, member) in live_peers {
            if self.has_exchanged(id) {
                if !member.is_unsynced {
                    return false; // a synced peer exists
                }
                unsynced_peers += 1;
            } else if may_have_founded(member, &cx.members) {
                // The nodes of a new site reach one another long before a remote member.
                return false;
            }

            if may_connect_to(id) {
                expected_peers += 1;
            }

            // The age of a member is the time since its status last changed.
            let age = cx.now.time.since(member.since);
            oldest_age = oldest_age.max(age);
            newest_age = newest_age.min(age);
        }

        let has_enough_peers = unsynced_peers >= UNSYNCED_PEERS_NEEDED.min(expected_peers);
        let has_waited_for_newcomers =
            newest_age >= NEWCOMER_DELAY || oldest_age >= newcomer_delay_max(cx);
        let has_waited_for_absent =
            !self.is_any_node_absent(cx, seeds) || oldest_age >= ABSENT_NODE_TIMEOUT;
        has_enough_peers && has_waited_for_newcomers && has_waited_for_absent
    }

    /// Whether the search for peers has ended, and nothing forbids founding.
    fn may_found_cluster(&self, cx: &Context, seeds: &Seeds) -> bool {
        let Some(started_at) = self.started_at else {
            return false;
        };
        let expects_former_peers = cx.now.time.since(started_at) < FOUNDING_DELAY;
        if expects_former_peers || self.is_founding_forbidden {
            return false;
        }

        !seeds.is_any_searching() && self.count_live_refused(&cx.members) == 0
    }

    fn is_any_node_absent(&self, cx: &Context, seeds: &Seeds) -> bool {
        if seeds.is_any_unanswered() {
            return true;
        }

        let mut others = cx.members.others();
        others.any(|(id, member)| self.may_return_with_state(id, member, cx.now))
    }

    /// Whether an absent member may return with state that this node is missing.
    fn may_return_with_state(&self, id: &NodeId, member: &Member, now: Now) -> bool {
        let may_return =
            member.is_dead_or_closed() || now.time.since(member.since) < REDIAL_TIMEOUT;
        // A member that was unsynced at its exchange has already sent all that it had.
        let has_sent_its_state = member.is_unsynced && self.has_exchanged(id);
        !member.is_live() && may_return && !has_sent_its_state
    }
}

/// The longest wait of a starting cluster for further members.
pub(super) fn newcomer_delay_max(cx: &Context) -> Duration {
    let beyond_mesh = cx.members.live_count().saturating_sub(cx.mesh_size_max());
    let beyond_mesh = u32::try_from(beyond_mesh).unwrap_or(u32::MAX);
    NEWCOMER_DELAY_MAX + NEWCOMER_DELAY_PER_MEMBER * beyond_mesh
}

/// Whether a member is alive, directly reachable, and not known to be unsynced.
fn can_provide_state(member: &Member) -> bool {
    member.status == NodeStatus::Alive && !member.is_unsynced && !member.is_indirect
}

/// Whether a member has left, is still connected, and is not known to be unsynced.
fn is_leaving_with_state(member: &Member) -> bool {
    member.status == NodeStatus::Left && member.is_connected && !member.is_unsynced
}

/// Whether a connected member started so long before this node that it may be synced.
pub(super) fn may_have_founded(member: &Member, members: &Members) -> bool {
    // An epoch is the wall time of a node's start, in milliseconds.
    let lead_ms = members.me().body.epoch.saturating_sub(member.body.epoch);
    let has_had_time_to_found = Duration::from_millis(lead_ms) >= FOUNDING_DELAY;
    let may_be_synced = !member.is_unsynced && has_had_time_to_found;
    member.can_relay() && may_be_synced
}

impl Protocol {
    /// Records that the host started looking for peers. From now on this node may conclude that it
    /// is the first.
    pub fn start_peer_search(&mut self, now: Now) {
        self.enter(now);
        self.bootstrap.started_at.get_or_insert(now.time);
        self.poll_synced();
    }

    /// Forbids or allows that this node founds a cluster. It can join one in either case.
    pub fn set_founding_forbidden(&mut self, is_forbidden: bool) {
        self.bootstrap.is_founding_forbidden = is_forbidden;
    }

    /// Whether this node is not synced, and has a peer that can send it the state, or with which it
    /// may found the cluster.
    pub fn is_expecting_state(&self) -> bool {
        let may_found = !self.bootstrap.is_founding_forbidden;
        let mut peers = self.cx.members.others().map(|(_, member)| member);
        let has_useful_peer =
            peers.any(|peer| peer.status == NodeStatus::Alive && (may_found || !peer.is_unsynced));
        has_useful_peer && !self.sync_state.is_synced()
    }

    pub(in crate::proto) fn poll_synced(&mut self) {
        self.check_synced();
        if !self.sync_state.is_synced() {
            self.ask_last_source();
            self.compare_with_seed();

            let next_check = self.cx.now.time + CHECK_INTERVAL;
            self.cx.io.timers.set(Timer::Bootstrap, next_check);
        }
    }

    /// Asks a synced member that is leaving for its state, if no other member can provide it. That
    /// member's leave waits for this request.
    fn ask_last_source(&mut self) {
        let members = &self.cx.members;
        let has_other_source = members.others().any(|(_, other)| can_provide_state(other));
        if has_other_source || self.swim.leave.has_started() {
            return;
        }

        for id in members.ids_where(is_leaving_with_state) {
            if let Some(stream) = self.sync.open(&mut self.cx, &id) {
                self.send_open(stream);
            }
        }
    }

    pub(in crate::proto) fn check_synced(&mut self) {
        let now = self.cx.now;
        if self.sync_state.is_synced() || self.swim.leave.has_started() {
            return;
        }

        let remaining = self.bootstrap.remaining_peers(&self.cx.members);
        for id in &remaining {
            if self.cx.members.is_connected(id) {
                self.begin_exchange(id);
            } else {
                self.cx.dial(id);
            }
        }

        let may_connect_to = |id: &NodeId| self.swim.overlay.may_include(&self.cx, id);
        let bootstrap = &mut self.bootstrap;
        if let Some(peer_count) = bootstrap.synced_peers_if_enough(&self.cx.members, may_connect_to)
        {
            let enough_since = *bootstrap.enough_peers_at.get_or_insert(now.time);
            let is_wait_over = now.time.since(enough_since) >= REMAINING_PEERS_TIMEOUT;
            if remaining.is_empty() || is_wait_over {
                self.complete_initial_sync(peer_count, now);
            }
        } else if bootstrap.is_founder(&self.cx, may_connect_to, &self.swim.seeds) {
            bootstrap.has_joined = false; // no synced peer remains
            let peer_count = bootstrap.completed_peers.len();
            self.complete_initial_sync(peer_count, now);
        }
    }

    fn complete_initial_sync(&mut self, peer_count: usize, now: Now) {
        let state_file = &self.restored.file;
        if let Some(age) = state_file.unchecked_age(&self.store, &self.sync_state, now) {
            self.cx.io.outputs.push_back(Output::OldState(age));
        }

        self.swim.isolation.judge_earlier_deaths(&self.cx);
        self.sync_state.set_synced();
        self.cx.io.timers.clear(&Timer::Bootstrap);
        self.announce_synced_to_partners();

        self.write_deferred();
        forgotten::apply_orders(self);

        if !self.bootstrap.has_joined {
            self.cx.io.outputs.push_back(Output::Founded);
        }
        let output = Output::Synced { peers: peer_count };
        self.cx.io.outputs.push_back(output);
        let event = EventData::Synced { peers: peer_count };
        self.cx.emit_event(EventKind::Synced, None, event);

        let jitter = self.cx.io.jitter(self.cx.config.push_pull_interval);
        self.cx.io.timers.set(Timer::PushPull, now.time + jitter);
    }

    /// Notifies the peers that have seen this node unsynced in an exchange, and forgets them.
    fn announce_synced_to_partners(&mut self) {
        let refused = std::mem::take(&mut self.bootstrap.refused_peers).into_keys();
        let completed = self.bootstrap.completed_peers.keys();
        let running = self.sync.partners();
        let partners: BTreeSet<_> = running.chain(completed).cloned().chain(refused).collect();
        self.bootstrap.completed_peers.clear();
        self.bootstrap.busy_peers.clear();

        let status = SyncStatus { synced: true };
        for peer in partners {
            let packet = Packet::with_part(kind::SYNCED, &status);
            if self.cx.is_meshed() {
                self.cx.send(&peer, packet);
            } else {
                self.cx.send_on_stream(&peer, packet); // such peers seldom poll
            }
        }
    }

    pub(in crate::proto) fn on_synced(&mut self, from: &NodeId, SyncStatus { synced }: SyncStatus) {
        let members = &mut self.cx.members;
        members.update_local(from, |member| member.is_unsynced = !synced);
        self.end_leave_if_spread();
    }
}
