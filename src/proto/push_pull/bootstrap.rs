//! Decides when the initial sync is complete: after full exchanges with synced peers, or on evidence that none exist.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    EventData, EventKind, NodeId, NodeStatus,
    proto::{
        Now, Output, Protocol, Time,
        membership::{links::rejoin::CALLED_FOR, table::members::Member},
        timers::Timer,
    },
    wire::message::{SyncStatus, kind},
};

/// Full exchanges with synced peers needed, if there are that many.
const PEERS: usize = 2;
/// Former peers call within a second of the start (`rejoin`), so after three none will.
const NOBODY_CAME: Duration = Duration::from_secs(3);
/// The wait after a join, since the rest of the cluster may reconnect through the newcomer.
const NEWCOMER: Duration = Duration::from_secs(2);
/// Caps the wait for newcomers: a fleet may take minutes to start.
const NEWCOMERS_MAX: Duration = Duration::from_secs(10);
/// How long a group waits for absent nodes. A lone node may be cut off itself, so it waits indefinitely.
const ABSENT: Duration = Duration::from_secs(5);
/// Exchanges with this many unsynced peers suffice; in a larger cluster state has spread through them.
const FOUNDERS: usize = 8;
/// With up to this many peers, a node exchanges with each before it is synced.
const ASKS_ALL: usize = 8;
/// Caps the wait for those further exchanges: a member may have crashed unnoticed.
const REST_MAX: Duration = Duration::from_millis(500);
/// The interval between checks while unsynced.
const LOOK: Duration = Duration::from_millis(250);

/// Progress of the initial sync.
#[derive(Clone, Debug, Default)]
pub(crate) struct Bootstrap {
    /// When the host started looking for peers.
    begun: Option<Time>,
    /// Peers that completed an exchange, and whether each was synced.
    exchanged: BTreeMap<NodeId, bool>,
    /// When enough synced peers had completed an exchange.
    covered_at: Option<Time>,
}

impl Bootstrap {
    /// Notes a completed exchange, and returns whether it was more than a repetition.
    pub(super) fn note_exchange(&mut self, peer: NodeId, was_synced: bool) -> bool {
        self.exchanged.insert(peer, was_synced) != Some(was_synced)
    }

    /// The synced peers that completed an exchange.
    pub(super) fn covered(&self) -> BTreeSet<NodeId> {
        let covered = self.exchanged.iter().filter(|(_, was_synced)| **was_synced);
        covered.map(|(peer, _)| peer.clone()).collect()
    }

    pub(super) fn has_exchanged(&self, peer: &NodeId) -> bool {
        self.exchanged.contains_key(peer)
    }
}

impl Protocol {
    /// Notes that the host started looking for peers. From now on this node may conclude that it is the first.
    pub(crate) fn look_for_others(&mut self, now: Now) {
        self.enter(now);
        self.bootstrap.begun.get_or_insert(now.time);
        self.poll_synced(now);
    }

    pub(in crate::proto) fn poll_synced(&mut self, now: Now) {
        self.check_synced(now);
        if !self.sync_state.is_synced() {
            self.io.timers.set(Timer::Bootstrap, now.time + LOOK);
        }
    }

    pub(in crate::proto) fn check_synced(&mut self, now: Now) {
        if self.sync_state.is_synced() || self.is_leaving() {
            return;
        }
        let is_any_unasked = self.ask_remaining_peers(now);
        let peers = match self.peers_that_cover() {
            Some(peers) => {
                let covered_at = *self.bootstrap.covered_at.get_or_insert(now.time);
                if is_any_unasked && now.time.since(covered_at) < REST_MAX {
                    return;
                }
                peers
            }
            None if self.is_founder(now) => self.bootstrap.exchanged.len(),
            None => return,
        };
        self.sync_state.set_synced();
        self.io.timers.clear(&Timer::Bootstrap);
        let exchanged: BTreeSet<_> =
            self.exchange_partners().chain(self.bootstrap.exchanged.keys()).cloned().collect();
        self.bootstrap.exchanged.clear();
        for peer in exchanged {
            self.io.send_part(&self.members, &peer, kind::SYNCED, &SyncStatus { synced: true });
        }
        self.write_deferred(now);
        self.io.outputs.push_back(Output::Synced { peers });
        self.io.event_data(EventKind::Synced, None, EventData::Synced { peers }, now);
        let next = self.regular_interval(now);
        let jitter = self.io.jitter(next);
        self.io.timers.set(Timer::PushPull, now.time + jitter);
    }

    /// Starts the missing exchanges of a small cluster, and returns whether there are any. Two synced peers may both
    /// lack the records that a third member wrote before it rejoined, since no relay carried those.
    fn ask_remaining_peers(&mut self, now: Now) -> bool {
        if self.members.live() > ASKS_ALL + 1 || self.bootstrap.covered().is_empty() {
            return false;
        }
        let mut remaining =
            self.members.ids_where(|m| m.status == NodeStatus::Alive && m.failed_dials == 0 && !m.indirect);
        remaining.retain(|id| !self.bootstrap.has_exchanged(id));
        for id in &remaining {
            if self.members.is_linked(id) { self.begin_exchange(id, now) } else { self.dial(id) }
        }
        !remaining.is_empty()
    }

    pub(in crate::proto) fn on_synced(&mut self, from: &NodeId, SyncStatus { synced }: SyncStatus) {
        self.members.note(from, |member| member.unsynced = !synced);
        self.end_leave_if_spread();
    }

    /// The number of synced peers that completed an exchange, if enough: two, or one if no other is within reach.
    fn peers_that_cover(&self) -> Option<usize> {
        let exchanged = &self.bootstrap.exchanged;
        let peers = exchanged.values().filter(|was_synced| **was_synced).count();
        // The members of a lost zone stay suspect for up to a day.
        let may_cover =
            |m: &Member| m.is_live() && !m.unsynced && !m.indirect && !self.is_zone_lost(&m.body.zone);
        let others =
            self.members.others().filter(|(id, member)| may_cover(member) && self.will_meet(id)).count();
        // After a mass start there is one founder, and asking everybody for a second would take long.
        let needed = if exchanged.len() > FOUNDERS + 1 { 1 } else { PEERS.min(others).max(1) };
        (peers >= needed).then_some(peers.min(PEERS))
    }

    /// Whether this node founds the cluster, alone or with others: no synced peer has appeared or is expected.
    fn is_founder(&self, now: Now) -> bool {
        let Some(begun) = self.bootstrap.begun else { return false };
        if now.time.since(begun) < NOBODY_CAME {
            return false;
        }
        let (mut others, mut founders) = (0, 0);
        let (mut oldest, mut newest) = (Duration::ZERO, Duration::MAX);
        for (id, member) in self.members.others().filter(|(_, member)| member.is_live()) {
            if self.bootstrap.has_exchanged(id) {
                if !member.unsynced {
                    return false; // a synced peer exists
                }
                founders += 1;
            }
            others += usize::from(self.will_meet(id));
            let age = now.time.since(member.since);
            (oldest, newest) = (oldest.max(age), newest.min(age));
        }
        let is_calm = newest >= NEWCOMER || oldest >= NEWCOMERS_MAX;
        let is_any_absent = self.is_any_seed_unanswered()
            || self.members.others().any(|(id, member)| self.is_missed(id, member, now));
        founders >= FOUNDERS.min(others) && is_calm && (!is_any_absent || oldest >= ABSENT)
    }

    /// Whether a missing member may return with state that this node lacks.
    fn is_missed(&self, id: &NodeId, member: &Member, now: Now) -> bool {
        let may_return = member.is_gone_unsigned() || now.time.since(member.since) < CALLED_FOR;
        let has_exchanged = member.unsynced && self.bootstrap.has_exchanged(id);
        !member.is_live() && may_return && !has_exchanged
    }
}
