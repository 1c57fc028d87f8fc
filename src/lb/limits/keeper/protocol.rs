//! Carries a node's requests and reports to their keepers, and a keeper's snapshots to its deputy and to new keepers.
//!
//! A fair request whose keeper does not answer goes to the node with the next rank. That node decides by its own view, and
//! reports to the keeper if it reaches it. A strict request is decided by the keeper alone.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::{
    message::{
        BucketName, BucketSnapshot, Grant, ITEMS_MAX, KeeperMessage, SLOTS, StrictShare, TokenReply,
        TokenRequest,
    },
    peer::{KeeperPeer, OpenTokenRequest, PeerLag, SNAPSHOTS_TIMEOUT},
    placement::{Candidates, Ranking, RunId, SlotReplicas},
    store::{BucketStore, KeeperTask, SlotRoute, UNDECIDED, WaitingRequest, decision_of},
};
use crate::lb::{
    limits::{rate::LimitMode, terms::BucketTerms},
    live_nodes::Moment,
};

/// The pause before a request that could not be decided is tried again.
const ASK_AGAIN: Duration = Duration::from_millis(5);
/// The time without a seed after which a new node stops waiting for peers that it may be unable to reach.
const SEEDING_STALLED: Duration = Duration::from_secs(3);
/// The time after which a node that is not synced keeps fair limits with the peers that it knows.
const SYNC_WITHIN: Duration = Duration::from_millis(500);

/// A message to send. Its answer, or the lack of one, goes to [`KeeperProtocol::handle_reply`] with `pending`.
pub(crate) struct KeeperCall {
    pub(crate) message: KeeperMessage,
    pub(crate) timeout: Duration,
    pub(crate) pending: PendingCall,
}

pub(crate) struct PendingCall {
    pub(crate) to: RunId,
    sent: Moment,
    contents: CallContents,
}

enum CallContents {
    Requests(Vec<OpenTokenRequest>),
    Snapshots(Vec<BucketSnapshot>, Vec<usize>),
}

#[derive(Clone, Default)]
struct SlotState {
    replicas: SlotReplicas,
    share: StrictShare,
    /// The node with the highest rank that answers; `None` while no node is seeded.
    decider: Option<RunId>,
    /// The route and the number of nodes, as the store has them.
    route: (SlotRoute, usize),
}

pub(crate) struct KeeperProtocol {
    store: Arc<BucketStore>,
    /// `None` while the node does not run.
    me: Option<RunId>,
    candidates: Candidates,
    slots: Vec<SlotState>,
    peers: BTreeMap<RunId, KeeperPeer>,
    /// The tasks that wait, by the time at which they are due.
    later: BTreeMap<Moment, Vec<KeeperTask>>,
    /// The time of the start, or of the last seed.
    seeded_at: Moment,
}

impl KeeperProtocol {
    pub(crate) fn new(store: Arc<BucketStore>) -> Self {
        Self {
            store,
            me: None,
            candidates: Candidates::default(),
            slots: vec![SlotState::default(); SLOTS],
            peers: BTreeMap::new(),
            later: BTreeMap::new(),
            seeded_at: Moment::ZERO,
        }
    }

    /// Whether this node has the buckets of the slots that it would take, or has waited for them long enough.
    pub(crate) fn is_seeded(&self, now: Moment) -> bool {
        self.peers.values().all(|peer| peer.has_seeded_us) || now >= self.seeded_at + SEEDING_STALLED
    }

    /// Whether this node has waited long enough to be synced. The first node of a cluster is synced only after seconds.
    pub(crate) fn has_waited_for_peers(&self, now: Moment) -> bool {
        self.me.is_some() && now >= self.seeded_at + SYNC_WITHIN
    }

    pub(crate) fn misses_a_peer(&self) -> bool {
        self.peers.values().any(|peer| peer.is_down)
    }

    /// The round trip to the farthest peer that answers.
    pub(crate) fn round_trip(&self) -> Duration {
        self.peers.values().filter(|peer| !peer.is_down).map(KeeperPeer::round_trip).max().unwrap_or_default()
    }

    /// Follows the membership, and seeds the nodes that get new roles.
    pub(crate) fn set_candidates(&mut self, me: Option<RunId>, candidates: Candidates, now: Moment) {
        if (me, &candidates) == (self.me, &self.candidates) {
            return;
        }
        let is_new_run = std::mem::replace(&mut self.me, me) != me;
        if is_new_run {
            self.seeded_at = now;
            self.slots.iter_mut().for_each(|slot| (slot.replicas, slot.share) = Default::default());
        }
        self.candidates = candidates;
        let newcomers = self.update_peers(is_new_run, now);
        let (ranking, me) = (Ranking::new(&self.candidates.live), me.unwrap_or_default());
        for (number, slot) in self.slots.iter_mut().enumerate() {
            let (old, new) =
                (std::mem::replace(&mut slot.replicas, ranking.replicas(number)), &slot.replicas);
            slot.share = old.share_after(new, slot.share, me, &self.candidates.vacant);
            let mut seed = |to: RunId, only_empty: bool| {
                if let Some(peer) = self.peers.get_mut(&to) {
                    *peer.seeds.entry(number).or_insert(only_empty) &= only_empty;
                }
            };
            if new.keeper == Some(me) {
                let has_copies = |to: &RunId| old.keeper == new.keeper && old.followers().any(|of| of == *to);
                new.followers().filter(|to| !has_copies(to)).for_each(|to| seed(to, false));
                for to in &newcomers {
                    seed(*to, true);
                }
            } else if let Some(keeper) = new.keeper.filter(|_| new.keeper != old.keeper) {
                seed(keeper, false);
            }
        }
        self.update_routes();
    }

    pub(crate) fn next_timeout(&self) -> Option<Moment> {
        let due = self.peers.values().flat_map(|peer| [peer.requests_due(), peer.snapshots_due()]);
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
        for (&to, peer) in &mut self.peers {
            if is_due(peer.requests_due()) {
                calls.push(pack_requests(to, peer, now));
            }
            if is_due(peer.snapshots_due()) {
                calls.push(pack_snapshots(to, peer, (&self.store, &self.slots), now));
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
            KeeperMessage::Requests(requests) => {
                requests.iter().map(|request| self.apply_request(request, now)).collect()
            }
            KeeperMessage::Snapshots { snapshots, shares, seeded } => {
                if !shares.is_empty() {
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
                    peer.has_seeded_us |= seeded == self.me;
                }
                Vec::new()
            }
            KeeperMessage::Inspect { name, resets } => {
                let used = self.store.used(&name, now);
                if resets {
                    self.store.reset(&name, now);
                    self.peers.values_mut().for_each(|peer| peer.queue_snapshot(name, true));
                }
                vec![TokenReply { grant: Grant::Granted, used }]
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
        let PendingCall { to, sent, contents } = pending;
        let count = if let CallContents::Requests(requests) = &contents { requests.len() } else { 0 };
        let replies = replies.filter(|replies| replies.len() == count);
        let mut gone = KeeperPeer::default();
        let peer = self.peers.get_mut(&to).unwrap_or(&mut gone);
        let before = (peer.is_down, peer.round_trip().as_millis());
        match replies {
            Some(_) => peer.note_answer(now.saturating_sub(sent)),
            None => peer.note_failure(now),
        }
        let has_changed = before != (peer.is_down, peer.round_trip().as_millis());
        match (contents, replies) {
            (CallContents::Snapshots(..), Some(_)) => peer.snapshots_sent = None,
            (CallContents::Snapshots(snapshots, slots), None) => {
                peer.snapshots_sent = None;
                for snapshot in &snapshots {
                    peer.queue_snapshot(snapshot.name, snapshot.is_lowered);
                }
                peer.seeds.extend(slots.into_iter().map(|slot| (slot, false)));
            }
            (CallContents::Requests(requests), Some(replies)) => {
                peer.requests_open = peer.requests_open.saturating_sub(1);
                // A reply knows nothing of the token requests that were sent after its own.
                let is_latest = peer.requests_open == 0 && peer.requests.is_empty();
                self.apply_replies(requests, &replies, is_latest, now.saturating_sub(sent), now);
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

    /// Adds and removes peers, and returns the new peers.
    fn update_peers(&mut self, is_new_run: bool, now: Moment) -> Vec<RunId> {
        let runs =
            self.candidates.live.iter().map(|of| of.run).filter(|run| self.me.is_some_and(|me| me != *run));
        let (mut old, mut newcomers) = (std::mem::take(&mut self.peers), Vec::new());
        for run in runs {
            let kept = if is_new_run { None } else { old.remove(&run) };
            newcomers.extend(kept.is_none().then_some(run));
            self.peers.insert(run, kept.unwrap_or_else(KeeperPeer::new));
        }
        self.retry_elsewhere(old.into_values().flat_map(|peer| peer.requests).collect(), now);
        newcomers
    }

    fn update_routes(&mut self) {
        let (ranking, nodes) = (Ranking::new(&self.candidates.live), self.peers.len() + 1);
        let is_alone =
            self.peers.is_empty() && self.candidates.vacant.is_empty() && self.candidates.is_complete;
        for (number, slot) in self.slots.iter_mut().enumerate() {
            let answers = |run| self.peers.get(&run).is_none_or(|peer| !peer.is_down);
            let next = || ranking.first(number, answers).map(|of| of.run).or(self.me);
            let decider =
                slot.replicas.keeper.and_then(|keeper| if answers(keeper) { Some(keeper) } else { next() });
            let has_stood_in = slot.decider == self.me && slot.replicas.keeper != self.me;
            slot.decider = decider;
            let route = match decider.and_then(|run| self.peers.get_mut(&run)) {
                _ if self.me.is_none() => SlotRoute::Closed,
                Some(peer) => {
                    peer.seeds.extend(has_stood_in.then_some((number, false)));
                    SlotRoute::Peer(peer.round_trip())
                }
                None if decider.is_none() => SlotRoute::Peer(Duration::ZERO), // requests wait for the first keeper
                None if is_alone => SlotRoute::Alone,
                None => SlotRoute::Here,
            };
            if std::mem::replace(&mut slot.route, (route, nodes)) != (route, nodes) {
                self.store.set_route(number, route, nodes);
            }
        }
    }

    /// Lets a task wait until `due`, rounded up to a multiple of `step` milliseconds so that tasks form batches.
    fn postpone(&mut self, task: KeeperTask, due: Moment, step: u128) {
        let due = u64::try_from(due.as_millis().next_multiple_of(step)).unwrap_or(u64::MAX);
        self.later.entry(Duration::from_millis(due + 1)).or_default().push(task);
    }

    fn ask(&mut self, waiting: WaitingRequest, now: Moment) {
        let slot = &self.slots[waiting.name.slot()];
        let request = TokenRequest { name: waiting.name, spent: 0.0, age: 0.0, cost: Some(waiting.cost) };
        let is_strict = waiting.name.limit.mode == LimitMode::Strict;
        if waiting.answer.is_closed()
            || self.me.is_none()
            || (is_strict && slot.decider != slot.replicas.keeper)
        {
            return; // the caller decides without an answer
        }
        match slot.decider.map(|run| self.peers.get_mut(&run)) {
            None => self.postpone(KeeperTask::Ask(waiting), now + ASK_AGAIN, 1),
            Some(None) => {
                let reply = self.apply_request(&request, now);
                self.finish_request(waiting, reply, now);
            }
            Some(Some(peer)) => {
                // The request comes after those that this node has allowed by itself. A spare token stays for its retry.
                let unsent = (!is_strict).then(|| self.store.take_unsent(&request.name, now)).flatten();
                let spent = unsent.map_or(0.0, |unsent| unsent.tokens);
                peer.requests.push_back((TokenRequest { spent, ..request }, Some(waiting)));
            }
        }
    }

    /// Reports a bucket's unsent tokens to the keeper, or copies the keeper's bucket to its followers.
    fn send(&mut self, name: BucketName, since: Moment, now: Moment) {
        let Some(unsent) = self.store.take_unsent(&name, now).filter(|of| of.tokens != 0.0) else { return };
        let slot = &self.slots[name.slot()];
        if let Some(peer) = slot.decider.and_then(|run| self.peers.get_mut(&run)) {
            let age = (now.saturating_sub(since) + peer.round_trip() / 2).as_secs_f32();
            peer.requests.push_back((TokenRequest { name, spent: unsent.tokens, age, cost: None }, None));
        } else if unsent.is_news {
            self.peers
                .values_mut()
                .filter(|peer| !peer.is_down)
                .for_each(|peer| peer.queue_snapshot(name, unsent.tokens < 0.0));
        } else {
            self.copy(name, unsent.tokens < 0.0, None);
        }
    }

    fn copy(&mut self, name: BucketName, is_lowered: bool, except: Option<RunId>) {
        for follower in self.slots[name.slot()].replicas.followers().filter(|run| Some(*run) != except) {
            self.peers.entry(follower).and_modify(|peer| peer.queue_snapshot(name, is_lowered));
        }
    }

    fn apply_snapshot(&mut self, snapshot: &BucketSnapshot, from: Option<RunId>, now: Moment) {
        let has_risen = self.store.merge(&snapshot.name, snapshot.used, snapshot.is_lowered, now);
        if has_risen && self.slots[snapshot.name.slot()].replicas.keeper == self.me {
            self.copy(snapshot.name, false, from);
        }
    }

    fn apply_request(&self, request: &TokenRequest, now: Moment) -> TokenReply {
        let is_strict =
            request.name.limit.mode == LimitMode::Strict && request.cost.is_some_and(|cost| cost > 0);
        self.store.apply_request(
            request,
            if is_strict { self.price(request.name.slot(), now) } else { Ok(1.0) },
            now,
        )
    }

    /// The tokens that a strict request pays for each that it uses: two while the slot has half of its limits.
    fn price(&self, slot: usize, now: Moment) -> Result<f64, Grant> {
        let SlotState { replicas, share, .. } = &self.slots[slot];
        let deputy = replicas.deputy.and_then(|run| self.peers.get(&run));
        match (share, deputy.map_or(PeerLag::Prompt, |peer| peer.lag(now))) {
            _ if replicas.keeper != self.me || self.me.is_none() => Err(Grant::Later),
            (StrictShare::Nothing, _) => Err(Grant::Withheld),
            _ if !self.candidates.is_complete => Err(Grant::Later),
            // The deputy could allow again the requests that it has not heard of.
            (_, PeerLag::Late) => Err(Grant::Later),
            (StrictShare::Whole, PeerLag::Prompt) => Ok(1.0),
            _ => Ok(2.0),
        }
    }

    fn apply_replies(
        &mut self,
        requests: Vec<OpenTokenRequest>,
        replies: &[TokenReply],
        is_latest: bool,
        trip: Duration,
        now: Moment,
    ) {
        for ((request, _), reply) in requests.iter().zip(replies).filter(|(_, of)| of.grant != Grant::Later) {
            let refill = BucketTerms::of(request.name.limit).rate * trip.as_secs_f64() / 2.0;
            let is_follower = self.slots[request.name.slot()].replicas.deputy == self.me; // its copies may be newer
            self.store.merge(&request.name, reply.used - refill, is_latest && !is_follower, now);
        }
        for ((_, waiting), reply) in requests.into_iter().zip(replies) {
            if let Some(waiting) = waiting {
                self.finish_request(waiting, *reply, now);
            }
        }
    }

    fn finish_request(&mut self, waiting: WaitingRequest, reply: TokenReply, now: Moment) {
        let terms = BucketTerms::of(waiting.name.limit);
        let decision = match reply.grant {
            Grant::Later => return self.postpone(KeeperTask::Ask(waiting), now + ASK_AGAIN, 1),
            Grant::Granted => decision_of(&terms, reply.used, 0),
            Grant::Refused => Some(decision_of(&terms, reply.used, waiting.cost))
                .filter(|of| !of.is_allowed())
                .unwrap_or(UNDECIDED),
            Grant::Withheld => UNDECIDED,
        };
        if waiting.answer.send(decision).is_err() && decision.is_allowed() {
            self.store.keep_spare(&waiting.name, waiting.cost, now);
        }
    }

    /// Sends token requests that got no answer to the next node. A refund is not repeated, since it may have arrived.
    fn retry_elsewhere(&mut self, requests: Vec<OpenTokenRequest>, now: Moment) {
        for (request, waiting) in requests {
            if request.spent > 0.0 {
                self.store.put_back(&request.name, request.spent, now);
            }
            self.later.entry(now).or_default().extend(waiting.map(KeeperTask::Ask));
        }
    }
}

fn pack_requests(to: RunId, peer: &mut KeeperPeer, now: Moment) -> KeeperCall {
    let requests: Vec<_> = peer.requests.drain(..peer.requests.len().min(ITEMS_MAX)).collect();
    peer.note_requests_sent(now);
    let message = KeeperMessage::Requests(requests.iter().map(|(request, _)| *request).collect());
    KeeperCall {
        message,
        timeout: peer.timeout(),
        pending: PendingCall { to, sent: now, contents: CallContents::Requests(requests) },
    }
}

/// Packs the snapshots that are queued for a peer. A peer that is down gets an empty message until it answers.
fn pack_snapshots(
    to: RunId,
    peer: &mut KeeperPeer,
    (store, slots): (&BucketStore, &[SlotState]),
    now: Moment,
) -> KeeperCall {
    let (items_max, mut seeded_slots) = (if peer.is_down { 0 } else { ITEMS_MAX }, Vec::new());
    while peer.snapshots.len() < items_max
        && let Some((slot, only_empty)) = peer.seeds.pop_first()
    {
        store.names(slot, only_empty, now).into_iter().for_each(|name| peer.queue_snapshot(name, false));
        seeded_slots.extend((!only_empty && slots[slot].share != StrictShare::Nothing).then_some(slot));
    }
    // The last slot goes whole unless it is huge, so that its share does not arrive before its buckets.
    let queued = std::iter::from_fn(|| peer.snapshots.pop_first()).take(4 * items_max);
    let snapshots: Vec<_> =
        queued.filter_map(|(name, is_lowered)| store.snapshot(name, is_lowered, now)).collect();
    let shares =
        seeded_slots.iter().filter_map(|slot| Some((u16::try_from(*slot).ok()?, slots[*slot].share)));
    let seeded = (peer.seeds.is_empty() && peer.snapshots.is_empty()).then_some(to);
    peer.note_snapshots_sent(now);
    let message = KeeperMessage::Snapshots { snapshots: snapshots.clone(), shares: shares.collect(), seeded };
    let pending = PendingCall { to, sent: now, contents: CallContents::Snapshots(snapshots, seeded_slots) };
    KeeperCall { message, timeout: SNAPSHOTS_TIMEOUT, pending }
}
