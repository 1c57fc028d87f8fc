//! Carries a node's requests and reports to their keepers, and a keeper's snapshots to its deputy
//! and to new keepers.
//!
//! This file sends and receives. [`routes`] follows the membership, and [`requests`] serves the
//! requests that wait.

mod requests;
mod routes;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::call::{CallContents, KeeperCall, PendingCall, pack_requests, pack_snapshots};
use super::message::{
    BucketName, BucketSnapshot, Grant, KeeperMessage, SLOTS, StrictShare, TokenReply, TokenRequest,
};
use super::peer::KeeperPeer;
use super::placement::{Candidates, RunId, SlotReplicas};
use super::store::{BucketStore, KeeperTask, SlotRoute};
use crate::lb::live_nodes::Moment;
use crate::util::small_map::SmallMap;

/// The time without a seed after which a new node stops waiting for a peer that answers, and for
/// one that does not.
const SEEDING_STALLED: Duration = Duration::from_secs(30);
const SEEDING_UNREACHED: Duration = Duration::from_secs(3);
/// The time for which halves outlast a failure, so that those of both sides can meet.
const HALVES_STAY: Duration = Duration::from_secs(5);

#[derive(Clone, Default)]
struct SlotState {
    replicas: SlotReplicas,
    share: StrictShare,
    /// The [half](BucketName::half) of this side: 2 if the slot's own keeper is silent, and
    /// otherwise 1.
    half: u8,
    /// The node with the highest rank that answers.
    decider: Option<RunId>,
    /// At the decider: the node that would decide without it, unless that is the deputy. It gets
    /// copies, but no share.
    heir: Option<RunId>,
    /// The route and the number of nodes, as the store has them.
    route: Option<(SlotRoute, usize)>,
}

pub(crate) struct KeeperProtocol {
    store: Arc<BucketStore>,
    /// `None` while the node does not run.
    me: Option<RunId>,
    candidates: Candidates,
    slots: Vec<SlotState>,
    peers: SmallMap<RunId, KeeperPeer>,
    /// The tasks that wait, by the time at which they are due.
    later: BTreeMap<Moment, Vec<KeeperTask>>,
    /// The time of the sync, or of the last seed.
    seeded_at: Moment,
    /// Set while the store may have halves: the last time at which they were needed.
    halved_at: Option<Moment>,
}

impl KeeperProtocol {
    pub(crate) fn new(store: Arc<BucketStore>) -> Self {
        Self {
            store,
            me: None,
            candidates: Candidates::default(),
            slots: vec![SlotState::default(); SLOTS],
            peers: SmallMap::new(),
            later: BTreeMap::new(),
            seeded_at: Moment::ZERO,
            halved_at: None,
        }
    }

    /// Whether this node knows all nodes, and has the buckets of the slots that it would take, or
    /// has waited in vain.
    pub(crate) fn has_buckets(&self, now: Moment) -> bool {
        let is_awaited = |peer: &KeeperPeer| {
            let patience = if peer.is_down {
                SEEDING_UNREACHED
            } else {
                SEEDING_STALLED
            };
            !peer.has_seeded_us && now < self.seeded_at + patience
        };
        let holders = self
            .candidates
            .live
            .iter()
            .filter(|of| of.candidacy.is_seeded);
        self.candidates.is_complete
            && !holders
                .filter_map(|of| self.peers.get(&of.run))
                .any(is_awaited)
    }

    /// Begins to send the peers all that they lack, before a leave.
    pub(crate) fn flush(&mut self, now: Moment) {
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
    pub(crate) fn sweep(&mut self, now: Moment) {
        let Some(halved_at) = self.halved_at else {
            return;
        };
        if !self.candidates.is_whole()
            || self
                .peers
                .values()
                .any(|peer| peer.is_down || !peer.seeds.is_empty())
        {
            self.halved_at = Some(now);
        } else if now > halved_at.max(self.seeded_at) + HALVES_STAY {
            self.halved_at = None;
            self.store.drop_halves();
        }
    }

    pub(crate) fn misses_a_peer(&self) -> bool {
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

    pub(crate) fn next_timeout(&self) -> Option<Moment> {
        let due = self
            .peers
            .values()
            .flat_map(|peer| [peer.requests_due(), peer.snapshots_due()]);
        due.flatten().chain(self.later.keys().next().copied()).min()
    }

    /// Runs the tasks that are due, and returns the messages to send.
    pub(crate) fn poll(&mut self, now: Moment) -> Vec<KeeperCall> {
        let mut tasks = Vec::new();
        while let Some(due) = self.later.first_entry().filter(|due| *due.key() <= now) {
            tasks.extend(due.remove());
        }
        for task in tasks.into_iter().chain(self.store.take_tasks()) {
            match task {
                KeeperTask::Ask(waiting) => self.ask(waiting, now),
                KeeperTask::Send { due, .. } if due > now => self.postpone(task, due, 50),
                KeeperTask::Send { name, since, .. } => self.send(name, since, now),
            }
        }
        let is_due = |due: Option<Moment>| due.is_some_and(|due| due <= now);
        let mut calls = Vec::new();
        for (&to, peer) in self.peers.iter_mut() {
            if is_due(peer.requests_due()) {
                calls.push(pack_requests(to, peer, now));
            }
            if is_due(peer.snapshots_due()) {
                let share_of = |slot: usize| match &self.slots[slot] {
                    slot if slot.heir == Some(to) => StrictShare::Nothing,
                    slot => slot.share,
                };
                calls.push(pack_snapshots(to, peer, &self.store, share_of, now));
            }
        }
        calls
    }

    /// Answers a member's message. `from` is its run, if it has a seat.
    pub(crate) fn answer(
        &mut self,
        from: Option<RunId>,
        message: KeeperMessage,
        now: Moment,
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
                if seeded.is_none() && !snapshots.is_empty() {
                    self.seeded_at = now;
                }
                for snapshot in &snapshots {
                    self.apply_snapshot(snapshot, from, now);
                }
                for (slot, share) in shares {
                    let slot = &mut self.slots[usize::from(slot)];
                    if slot.replicas.keeper != self.me || slot.share == StrictShare::Nothing {
                        slot.share = share;
                    }
                }
                if let Some(peer) = from.and_then(|from| self.peers.get_mut(&from)) {
                    peer.has_seeded_us = seeded == self.me;
                }
                Vec::new()
            }
            KeeperMessage::Inspect { name, resets } => {
                let used = self.store.used(&name, now);
                if resets {
                    for name in [0, 1, 2].map(|half| name.half(half)) {
                        self.store.reset(&name, now);
                        self.copy_to_all(name, true);
                    }
                }
                vec![TokenReply {
                    grant: Grant::Granted,
                    used,
                }]
            }
        }
    }

    /// Handles the answer to a message; `None` if none came.
    pub(crate) fn handle_reply(
        &mut self,
        pending: PendingCall,
        replies: Option<Vec<TokenReply>>,
        now: Moment,
    ) {
        let PendingCall {
            to,
            sent: sent_at,
            contents,
        } = pending;
        let count = if let CallContents::Requests(requests) = &contents {
            requests.len()
        } else {
            0
        };
        let replies = replies.filter(|replies| replies.len() == count);
        let mut gone = KeeperPeer::default();
        let peer = self.peers.get_mut(&to).unwrap_or(&mut gone);
        let before = (peer.is_down, peer.round_trip().as_millis());
        match replies {
            Some(_) => peer.note_answer(now.saturating_sub(sent_at)),
            None => peer.note_failure(now),
        }
        let has_changed = before != (peer.is_down, peer.round_trip().as_millis());
        match (contents, replies) {
            (CallContents::Snapshots { ends_flush, .. }, Some(_)) => {
                peer.snapshots_sent = None;
                peer.needs_flush &= !ends_flush;
            }
            (
                CallContents::Snapshots {
                    snapshots, slots, ..
                },
                None,
            ) => {
                peer.snapshots_sent = None;
                for snapshot in &snapshots {
                    peer.queue_snapshot(snapshot.name, snapshot.is_lowered);
                }
                peer.seeds
                    .extend(slots.into_iter().map(|slot| (slot, false)));
            }
            (CallContents::Requests(requests), Some(replies)) => {
                peer.requests_open = peer.requests_open.saturating_sub(1);
                // A reply knows nothing of the token requests that were sent after its own.
                let is_latest = peer.requests_open == 0 && peer.requests.is_empty();
                self.apply_replies(
                    requests,
                    &replies,
                    is_latest,
                    now.saturating_sub(sent_at),
                    now,
                );
            }
            (CallContents::Requests(mut requests), None) => {
                peer.requests_open = peer.requests_open.saturating_sub(1);
                requests.extend(peer.requests.drain(..));
                self.retry_elsewhere(requests, now);
            }
        }
        if has_changed {
            self.update_routes();
        }
    }

    /// Lets a task wait until `due`, rounded up to a multiple of `step` milliseconds so that tasks
    /// form batches.
    fn postpone(&mut self, task: KeeperTask, due: Moment, step: u128) {
        let due = u64::try_from(due.as_millis().next_multiple_of(step)).unwrap_or(u64::MAX);
        self.later
            .entry(Duration::from_millis(due + 1))
            .or_default()
            .push(task);
    }

    /// Reports a bucket's unsent tokens to the keeper, or copies the keeper's bucket to its
    /// followers.
    fn send(&mut self, name: BucketName, since: Moment, now: Moment) {
        let Some(unsent) = self.store.take_unsent(&name, now) else {
            return;
        };
        if unsent.tokens == 0.0 {
            return;
        }
        let slot = &self.slots[name.slot()];
        if let Some(peer) = slot.decider.and_then(|run| self.peers.get_mut(&run)) {
            let age = (now.saturating_sub(since) + peer.round_trip() / 2).as_secs_f32();
            peer.requests.push_back((
                TokenRequest {
                    name,
                    spent: unsent.tokens,
                    age,
                    cost: None,
                },
                None,
            ));
        } else if unsent.is_news {
            self.copy_to_all(name, unsent.tokens < 0.0);
        } else {
            self.copy(name, unsent.tokens < 0.0, None);
        }
    }

    /// Queues a bucket for all peers. One that is down gets only a lowered bucket, without which it
    /// would go on denying.
    fn copy_to_all(&mut self, name: BucketName, is_lowered: bool) {
        for peer in self
            .peers
            .values_mut()
            .filter(|peer| is_lowered || !peer.is_down)
        {
            peer.queue_snapshot(name, is_lowered);
        }
    }

    fn copy(&mut self, name: BucketName, is_lowered: bool, except: Option<RunId>) {
        let slot = &self.slots[name.slot()];
        for follower in slot
            .replicas
            .followers()
            .chain(slot.heir)
            .filter(|run| Some(*run) != except)
        {
            if let Some(peer) = self.peers.get_mut(&follower) {
                peer.queue_snapshot(name, is_lowered);
            }
        }
    }

    fn apply_snapshot(&mut self, snapshot: &BucketSnapshot, from: Option<RunId>, now: Moment) {
        let BucketSnapshot {
            name,
            used,
            is_lowered,
        } = *snapshot;
        let has_risen = self.store.merge(&name, used, is_lowered, now);
        if has_risen && self.slots[name.slot()].replicas.keeper == self.me {
            self.copy(name, false, from);
        }
        if name.half > 0 && has_risen {
            self.halved_at = Some(now);
            let used = self
                .store
                .used(&name.half(1), now)
                .midpoint(self.store.used(&name.half(2), now));
            self.apply_snapshot(
                &BucketSnapshot {
                    name: name.half(0),
                    used,
                    is_lowered: false,
                },
                None,
                now,
            );
        }
    }
}
