//! Carries a node's requests and reports to their keepers, and a keeper's snapshots to its deputy
//! and to new keepers.
//!
//! This file sends and receives. `routes` follows the membership, and `requests` serves the
//! requests that wait.
//!
//! To *seed* a node is to send it initial snapshots of the buckets that it is to keep.

mod requests;
mod routes;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use phalanx_proto::util::small_map::SmallMap;

use super::call::{CallContents, KeeperCall, PendingCall, pack_requests, pack_snapshots};
use super::message::{
    BucketName, BucketSnapshot, Grant, KeeperMessage, SLOTS, StrictShare, TokenReply, TokenRequest,
};
use super::peer::KeeperPeer;
use super::placement::{Candidates, RunId, SlotReplicas};
use super::store::{BucketStore, KeeperTask, SlotRoute};
use crate::lb::live_nodes::MonoTime;

/// The time without an initial snapshot after which a new node stops waiting for a peer that
/// answers.
const SEEDING_TIMEOUT: Duration = Duration::from_secs(30);
/// The time without an initial snapshot after which a new node stops waiting for a peer that is
/// down.
const DOWN_PEER_SEEDING_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for which halves (a strict key's buckets for the two sides of a partition) outlast a
/// failure, so that the halves of both sides can be merged.
const HALVES_TTL: Duration = Duration::from_secs(5);
/// The time within which postponed sends form one batch.
const SEND_BATCH_INTERVAL_MS: u128 = 50;

#[derive(Clone, Default)]
struct SlotState {
    replicas: SlotReplicas,
    share: StrictShare,
    /// The [half](BucketName::half) that this side of a partition uses: 2 if the slot's own keeper
    /// is silent, and otherwise 1.
    half: u8,
    /// The node that decides the slot's requests: the one with the highest rank that answers.
    decider: Option<RunId>,
    /// The node that would decide without this one, unless that is the deputy. Only the decider
    /// sets it. The successor gets copies, but no share.
    successor: Option<RunId>,
    /// The route and the number of nodes, as the store has them.
    route: Option<(SlotRoute, usize)>,
}

impl SlotState {
    /// The strict share that a peer gets with this slot's buckets.
    fn share_for(&self, peer: RunId) -> StrictShare {
        if self.successor == Some(peer) {
            StrictShare::Nothing
        } else {
            self.share
        }
    }
}

pub struct KeeperProtocol {
    store: Arc<BucketStore>,
    /// `None` while the node does not run.
    local_run: Option<RunId>,
    candidates: Candidates,
    slots: Vec<SlotState>,
    peers: SmallMap<RunId, KeeperPeer>,
    /// The tasks that wait, by the time at which they are due.
    postponed: BTreeMap<MonoTime, Vec<KeeperTask>>,
    /// The time of this node's sync, or of the last initial snapshot.
    last_seeding_at: MonoTime,
    /// The last time at which halves were needed; `None` unless the store may have some.
    halves_needed_at: Option<MonoTime>,
}

impl KeeperProtocol {
    pub fn new(store: Arc<BucketStore>) -> Self {
        Self {
            store,
            local_run: None,
            candidates: Candidates::default(),
            slots: vec![SlotState::default(); SLOTS],
            peers: SmallMap::new(),
            postponed: BTreeMap::new(),
            last_seeding_at: MonoTime::ZERO,
            halves_needed_at: None,
        }
    }

    /// Whether this node knows all nodes, and has the buckets of the slots that it would take, or
    /// has timed out waiting for them.
    pub(crate) fn has_received_buckets(&self, now: MonoTime) -> bool {
        if !self.candidates.is_complete {
            return false;
        }

        let mut seeded_peers = self
            .candidates
            .live
            .iter()
            .filter(|candidate| candidate.candidacy.is_seeded)
            .filter_map(|candidate| self.peers.get(&candidate.run));
        !seeded_peers.any(|peer| self.expects_snapshots_from(peer, now))
    }

    fn expects_snapshots_from(&self, peer: &KeeperPeer, now: MonoTime) -> bool {
        let timeout = if peer.is_down {
            DOWN_PEER_SEEDING_TIMEOUT
        } else {
            SEEDING_TIMEOUT
        };
        !peer.has_sent_initial_snapshots && now < self.last_seeding_at + timeout
    }

    /// Begins to send the peers all that they are missing, before a leave.
    pub(crate) fn flush(&mut self, now: MonoTime) {
        self.store.send_all(now);
        for peer in self.peers.values_mut() {
            peer.needs_flush = !peer.is_down;
        }
    }

    pub(crate) fn is_flushed(&self) -> bool {
        self.peers.values().all(|peer| !peer.needs_flush)
    }

    /// Drops the halves once a failure is over, so that the next one starts from the keys' own
    /// buckets.
    pub(crate) fn sweep(&mut self, now: MonoTime) {
        let Some(last_needed_at) = self.halves_needed_at else {
            return;
        };

        if self.needs_halves() {
            self.halves_needed_at = Some(now);
        } else if now > last_needed_at.max(self.last_seeding_at) + HALVES_TTL {
            self.halves_needed_at = None;
            self.store.drop_halves();
        }
    }

    fn needs_halves(&self) -> bool {
        if !self.candidates.are_all_live() {
            return true;
        }

        let mut peers = self.peers.values();
        peers.any(|peer| peer.is_down || !peer.initial_slots.is_empty())
    }

    pub(crate) fn has_down_peer(&self) -> bool {
        self.peers.values().any(|peer| peer.is_down)
    }

    /// The round trip to the farthest peer that answers.
    pub(crate) fn round_trip(&self) -> Duration {
        self.peers
            .values()
            .filter(|peer| !peer.is_down)
            .map(KeeperPeer::round_trip)
            .max()
            .unwrap_or_default()
    }

    pub(crate) fn next_timeout(&self) -> Option<MonoTime> {
        let peer_deadlines = self
            .peers
            .values()
            .flat_map(|peer| [peer.requests_deadline(), peer.snapshots_deadline()])
            .flatten();
        let task_deadline = self.postponed.keys().next().copied();
        peer_deadlines.chain(task_deadline).min()
    }

    /// Runs the tasks that are due, and returns the messages to send.
    pub fn poll(&mut self, now: MonoTime) -> Vec<KeeperCall> {
        self.run_tasks(now);

        let is_due = |deadline: Option<MonoTime>| deadline.is_some_and(|deadline| deadline <= now);
        let mut calls = Vec::new();
        for (&to, peer) in self.peers.iter_mut() {
            if is_due(peer.requests_deadline()) {
                calls.push(pack_requests(to, peer, now));
            }
            if is_due(peer.snapshots_deadline()) {
                let share_of = |slot: usize| self.slots[slot].share_for(to);
                calls.push(pack_snapshots(to, peer, &self.store, share_of, now));
            }
        }
        calls
    }

    fn run_tasks(&mut self, now: MonoTime) {
        let mut tasks = Vec::new();
        while let Some(entry) = self.postponed.first_entry()
            && *entry.key() <= now
        {
            tasks.extend(entry.remove());
        }

        for task in tasks.into_iter().chain(self.store.take_tasks()) {
            match task {
                KeeperTask::Request(waiting) => self.route_request(waiting, now),
                KeeperTask::Send { deadline, .. } if deadline > now => {
                    self.postpone(task, deadline, SEND_BATCH_INTERVAL_MS);
                }
                KeeperTask::Send { name, since, .. } => self.send_unsent(name, since, now),
            }
        }
    }

    /// Answers a member's message. `from` is its run, if it has a share claim.
    pub fn answer(
        &mut self,
        from: Option<RunId>,
        message: KeeperMessage,
        now: MonoTime,
    ) -> Vec<TokenReply> {
        match message {
            KeeperMessage::Requests(requests) => requests
                .iter()
                .map(|request| self.apply_request(request, now))
                .collect(),
            KeeperMessage::Snapshots {
                snapshots,
                shares,
                seeded,
            } => {
                let has_more_to_come = seeded.is_none();
                if has_more_to_come && !snapshots.is_empty() {
                    self.last_seeding_at = now;
                }

                for snapshot in &snapshots {
                    self.apply_snapshot(snapshot, from, now);
                }

                self.apply_shares(shares);

                if let Some(peer) = from.and_then(|from| self.peers.get_mut(&from)) {
                    peer.has_sent_initial_snapshots = seeded == self.local_run;
                }
                Vec::new()
            }
            KeeperMessage::Inspect { name, resets } => {
                let used = self.store.used(&name, now);
                if resets {
                    self.reset(name, now);
                }

                let grant = Grant::Granted;
                vec![TokenReply { grant, used }]
            }
        }
    }

    /// Adopts the strict shares that a peer has sent. A keeper that has a share already keeps its
    /// own.
    fn apply_shares(&mut self, shares: Vec<(u16, StrictShare)>) {
        for (index, share) in shares {
            let slot = &mut self.slots[usize::from(index)];
            let is_keeper = slot.replicas.keeper == self.local_run;
            if !is_keeper || slot.share == StrictShare::Nothing {
                slot.share = share;
            }
        }
    }

    /// Refills a bucket and its halves, here and at all peers.
    fn reset(&mut self, name: BucketName, now: MonoTime) {
        let is_lowered = true;

        // Half 0 is the key's own bucket.
        for half in [0, 1, 2] {
            let name = name.half(half);
            self.store.reset(&name, now);
            self.copy_to_all(name, is_lowered);
        }
    }

    /// Handles the answer to a message; `None` if none came.
    pub fn handle_reply(
        &mut self,
        pending: PendingCall,
        replies: Option<Vec<TokenReply>>,
        now: MonoTime,
    ) {
        let PendingCall {
            to,
            sent_at,
            contents,
        } = pending;
        let expected_replies = match &contents {
            CallContents::Requests(requests) => requests.len(),
            CallContents::Snapshots { .. } => 0,
        };
        let replies = replies.filter(|replies| replies.len() == expected_replies);
        let round_trip = now.saturating_sub(sent_at);

        // The peer may have been removed since the call, whose requests must still be finished.
        let mut removed_peer = KeeperPeer::default();
        let peer = self.peers.get_mut(&to).unwrap_or(&mut removed_peer);

        let was_down = peer.is_down;
        let old_round_trip_ms = peer.round_trip().as_millis();
        match replies {
            Some(_) => peer.on_answer(round_trip),
            None => peer.on_failure(now),
        }
        let round_trip_ms = peer.round_trip().as_millis();
        let has_changed = peer.is_down != was_down || round_trip_ms != old_round_trip_ms;

        match contents {
            CallContents::Snapshots {
                snapshots,
                slots,
                ends_flush,
            } => {
                peer.snapshots_sent_at = None;

                if replies.is_none() {
                    requeue_snapshots(peer, &snapshots, slots);
                } else if ends_flush {
                    peer.needs_flush = false;
                }
            }
            CallContents::Requests(mut requests) => {
                peer.requests_in_flight = peer.requests_in_flight.saturating_sub(1);

                if let Some(replies) = replies {
                    // A reply does not reflect the token requests that were sent after its own.
                    let is_latest = peer.requests_in_flight == 0 && peer.requests.is_empty();
                    self.apply_replies(requests, &replies, is_latest, round_trip, now);
                } else {
                    requests.extend(peer.requests.drain(..));
                    self.reroute_requests(requests, now);
                }
            }
        }

        if has_changed {
            self.update_routes();
        }
    }

    /// Lets a task wait until `deadline`, rounded up to a multiple of `step_ms` so that tasks form
    /// batches.
    fn postpone(&mut self, task: KeeperTask, deadline: MonoTime, step_ms: u128) {
        let rounded_ms = deadline.as_millis().next_multiple_of(step_ms);
        let rounded_ms = u64::try_from(rounded_ms).unwrap_or(u64::MAX);
        // `as_millis` rounds down, so one more millisecond keeps the task from running early.
        let run_at = Duration::from_millis(rounded_ms + 1);
        self.postponed.entry(run_at).or_default().push(task);
    }

    /// Reports a bucket's unsent tokens to the keeper, or copies the keeper's bucket to its
    /// followers.
    fn send_unsent(&mut self, name: BucketName, since: MonoTime, now: MonoTime) {
        let Some(unsent) = self.store.take_unsent(&name, now) else {
            return;
        };
        if unsent.tokens == 0.0 {
            return;
        }

        let is_lowered = unsent.tokens < 0.0;
        let slot = &self.slots[name.slot()];
        if let Some(peer) = slot.decider.and_then(|run| self.peers.get_mut(&run)) {
            let one_way_delay = peer.round_trip() / 2;
            let age = now.saturating_sub(since) + one_way_delay;
            let report = TokenRequest {
                name,
                spent: unsent.tokens,
                age: age.as_secs_f32(),
                cost: None,
            };
            let waiter = None;
            peer.requests.push_back((report, waiter));
        } else if unsent.needs_broadcast {
            self.copy_to_all(name, is_lowered);
        } else {
            let except = None;
            self.copy_to_followers(name, is_lowered, except);
        }
    }

    /// Queues a bucket for all peers. A peer that is down gets only a lowered bucket, without which
    /// it would keep denying.
    fn copy_to_all(&mut self, name: BucketName, is_lowered: bool) {
        for peer in self.peers.values_mut() {
            if is_lowered || !peer.is_down {
                peer.queue_snapshot(name, is_lowered);
            }
        }
    }

    fn copy_to_followers(&mut self, name: BucketName, is_lowered: bool, except: Option<RunId>) {
        let slot = &self.slots[name.slot()];
        for follower in slot.replicas.followers().chain(slot.successor) {
            if Some(follower) == except {
                continue;
            }
            if let Some(peer) = self.peers.get_mut(&follower) {
                peer.queue_snapshot(name, is_lowered);
            }
        }
    }

    fn apply_snapshot(&mut self, snapshot: &BucketSnapshot, from: Option<RunId>, now: MonoTime) {
        let BucketSnapshot {
            name,
            used,
            is_lowered,
        } = *snapshot;
        let has_risen = self.store.merge(&name, used, is_lowered, now);
        if !has_risen {
            return;
        }

        if self.slots[name.slot()].replicas.keeper == self.local_run {
            let is_lowered = false;
            self.copy_to_followers(name, is_lowered, from);
        }

        // The mean of both halves is what the key has used on both sides.
        let is_half = name.half > 0;
        if is_half {
            self.halves_needed_at = Some(now);
            let first_half = self.store.used(&name.half(1), now);
            let second_half = self.store.used(&name.half(2), now);
            let merged = BucketSnapshot {
                name: name.half(0),
                used: first_half.midpoint(second_half),
                is_lowered: false,
            };
            let from = None;
            self.apply_snapshot(&merged, from, now);
        }
    }
}

/// Queues the contents of an unanswered message again.
fn requeue_snapshots(peer: &mut KeeperPeer, snapshots: &[BucketSnapshot], slots: Vec<usize>) {
    for snapshot in snapshots {
        peer.queue_snapshot(snapshot.name, snapshot.is_lowered);
    }

    let only_empty = false;
    for slot in slots {
        peer.initial_slots.insert(slot, only_empty);
    }
}
