//! Decides which node owns each flow. The highest claim wins, by generation, then rendezvous rank, then node id, so
//! concurrent claims converge.
//!
//! Work on many flows, as after a death, is done one page per call, so that readers get the lock in between.

use std::collections::{BTreeSet, HashSet, hash_map::Entry as Slot};
use std::{sync::Arc, time::Duration};

use super::flow::{Claim, Flow, FlowKey};
use super::shards::{SHARDS, Shards};
use super::work::{FlowTask, PAGE, WorkQueue, on_grid};
use super::{ConntrackRules, ConntrackStats, FlowView, Handover};
use crate::lb::live_nodes::{Live, LiveNode, Liveness, Moment, rank};
use crate::lb::registers::{TableWrite, Unreadable};
use crate::lb::table::{Changes, TableLogic};
use crate::{Error, NodeId, Options, StateChange, StateType, SyncableState, util::small_map::SmallMap};

/// Delay before the first successor takes over an orphan, so that a node back from a partition sees earlier takeovers.
const FIRST: Duration = Duration::from_millis(250);
/// How long each successor waits for the one before it, which may have no table or be dead itself. The wait restarts
/// while that node's claims keep arriving: a million take seconds.
const GRACE: Duration = Duration::from_secs(2);
/// A claim is written again, if packets were seen, after this part of its time to live.
const REFRESHES: u32 = 3;
/// A silent node's expired claim is kept for this many times to live: confirming its death may take that long.
const EXPIRED_KEPT: u32 = 2;
/// Handovers published in one batch.
const HANDOVERS_MAX: usize = 1_024;

#[derive(Debug, Default)]
struct Entry {
    /// Each node's claim, including this node's. Never empty while the entry is in the table.
    claims: Vec<NodeClaim>,
    /// Present exactly if this node has a claim.
    own: Option<Own>,
    /// Since when the highest claim has belonged to a node that is gone.
    orphaned: Option<Moment>,
    /// The next review; queue entries with other times are stale.
    due: Option<Moment>,
}

#[derive(Debug)]
struct NodeClaim {
    node: NodeId,
    claim: Claim,
    /// The full read of the store in which the claim was last seen.
    reading: u32,
    /// When it expired while its node could not be heard: the node may still carry the flow.
    expired: Option<Moment>,
}

/// Local state of a flow that this node claims.
#[derive(Clone, Copy, Debug)]
struct Own {
    since: Moment,
    /// When a packet was seen last.
    seen: Moment,
    sharing: Sharing,
}

/// The state of this node's claim in the store.
#[derive(Clone, Copy, Debug)]
enum Sharing {
    /// Not written yet. The store may hold an earlier claim.
    Local {
        is_stored: bool,
    },
    /// Waiting to be written.
    Queued {
        is_stored: bool,
    },
    Written(Moment),
    /// Read back after a restart, with no packet since: the claim ends when its record does.
    Resumed(Moment),
}

impl Own {
    const fn is_stored(&self) -> bool {
        !matches!(self.sharing, Sharing::Local { is_stored: false } | Sharing::Queued { is_stored: false })
    }

    const fn is_resumed(&self) -> bool {
        matches!(self.sharing, Sharing::Resumed(_))
    }

    const fn shared(&self) -> Option<Moment> {
        if let Sharing::Written(at) | Sharing::Resumed(at) = self.sharing { Some(at) } else { None }
    }

    /// Marks the claim as queued; `false` if it already was.
    const fn queue(&mut self) -> bool {
        let was_queued = matches!(self.sharing, Sharing::Queued { .. });
        self.sharing = Sharing::Queued { is_stored: self.is_stored() };
        !was_queued
    }

    const fn lose_record(&mut self) {
        self.sharing = match self.sharing {
            Sharing::Queued { .. } => Sharing::Queued { is_stored: false },
            _ => Sharing::Local { is_stored: false },
        };
    }
}

impl Entry {
    fn claim_of(&self, node: &NodeId) -> Option<&Claim> {
        self.claims.iter().find(|known| known.node == *node).map(|known| &known.claim)
    }

    fn claim_of_mut(&mut self, node: &NodeId) -> Option<&mut Claim> {
        self.claims.iter_mut().find(|known| known.node == *node).map(|known| &mut known.claim)
    }

    fn forget(&mut self, node: &NodeId) {
        self.claims.retain(|known| known.node != *node);
    }

    fn highest(&self, key: &FlowKey) -> Option<(&NodeId, &Claim)> {
        let known = if let [only] = &self.claims[..] {
            only
        } else {
            let bytes = key.to_bytes();
            self.claims.iter().max_by_key(|known| (known.claim.generation, rank(&known.node, &bytes)))?
        };
        Some((&known.node, &known.claim))
    }

    /// Whether this node, whose id is `me`, has the highest claim, and the flow has not ended.
    fn is_carried_by(&self, me: &NodeId, key: &FlowKey) -> bool {
        self.own.is_some() && self.highest(key).is_some_and(|(owner, claim)| owner == me && !claim.closed)
    }

    fn view(&self, key: &FlowKey, live: &Live) -> Option<FlowView> {
        let (owner, claim) = self.highest(key).filter(|(_, claim)| !claim.closed)?;
        Some(FlowView {
            flow: claim.flow.clone(),
            owner: owner.clone(),
            generation: claim.generation,
            is_own: *owner == live.me,
            is_orphaned: !live.get(owner).is_some_and(LiveNode::is_here),
        })
    }
}

pub(crate) type HandoverSink = Box<dyn FnMut(Vec<(FlowKey, Handover)>) + Send + Sync>;

/// A pass over all flows, shard by shard.
#[derive(Debug, Default)]
struct Scan {
    /// The next shard. Wraps around, so that a scan can be extended halfway through.
    place: usize,
    /// How many shards are left.
    left: usize,
    since: Moment,
    /// Nodes whose liveness changed; their flows are resolved again.
    changed: BTreeSet<NodeId>,
    /// Drop other nodes' claims that the last full read did not include.
    sweeps: bool,
    /// Write this node's claims again.
    rewrites: bool,
}

pub(crate) struct Flows {
    rules: ConntrackRules,
    live: Arc<Live>,
    entries: Shards<Entry>,
    scan: Scan,
    /// How many flows each other node claims.
    claimed: SmallMap<NodeId, usize>,
    work: WorkQueue,
    /// Claims withdrawn locally, until the store confirms it: store changes that arrive earlier are stale.
    withdrawn: HashSet<FlowKey>,
    /// Whether a store has been attached, which confirms this node's writes.
    linked: bool,
    /// The number of the current full read.
    reading: u32,
    /// When each live node was last heard to have taken an orphaned flow over.
    successors: SmallMap<NodeId, Moment>,
    handovers: Vec<(FlowKey, Handover)>,
    sink: HandoverSink,
    /// The running counts; `stats` adds those that follow from other state.
    pub(crate) counts: ConntrackStats,
    unreadable: Unreadable,
}

impl Flows {
    pub(crate) fn new(rules: ConntrackRules, me: NodeId, sink: HandoverSink) -> Self {
        Self {
            rules,
            live: Arc::new(Live::alone(me)),
            entries: Shards::new(0),
            scan: Scan::default(),
            claimed: SmallMap::new(),
            work: WorkQueue::default(),
            withdrawn: HashSet::new(),
            linked: false,
            reading: 0,
            successors: SmallMap::new(),
            handovers: Vec::new(),
            sink,
            counts: ConntrackStats::default(),
            unreadable: Unreadable::default(),
        }
    }

    /// Makes the distribution over shards unpredictable.
    pub(super) fn salted(self, salt: u64) -> Self {
        Self { entries: Shards::new(salt), ..self }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn stats(&self) -> ConntrackStats {
        let shadows = self.len().saturating_sub(self.counts.own);
        ConntrackStats { shadows, unreadable: self.unreadable.count, ..self.counts }
    }

    pub(crate) fn view(&self, key: &FlowKey) -> Option<FlowView> {
        self.entries.get(key)?.view(key, &self.live)
    }

    /// The flows of one of the `SHARDS`.
    pub(super) fn views(&self, place: usize) -> Vec<(FlowKey, FlowView)> {
        let view = |(key, entry): (&FlowKey, &Entry)| Some((*key, entry.view(key, &self.live)?));
        self.entries.shard(place).filter_map(view).collect()
    }

    fn own_of(&self, key: &FlowKey) -> Option<Own> {
        self.entries.get(key)?.own
    }

    fn own_of_mut(&mut self, key: &FlowKey) -> Option<&mut Own> {
        self.entries.get_mut(key)?.own.as_mut()
    }
}

/// Local operations.
impl Flows {
    /// Claims a flow for this node; `false` if it was already the owner.
    pub(crate) fn insert(
        &mut self,
        key: FlowKey,
        mut flow: Flow,
        now: Moment,
        changes: &mut Changes<FlowView>,
    ) -> bool {
        let entry = self.entries.get(&key);
        if entry.is_some_and(|entry| entry.is_carried_by(&self.live.me, &key)) {
            self.update_own(&key, now, changes, |stored| stored.replace(flow));
            return false;
        }
        let before = entry.and_then(|entry| entry.highest(&key));
        let generation = before.map_or(0, |(_, claim)| claim.generation.saturating_add(1));
        if let Some((_, claim)) = before
            && !claim.closed
        {
            flow.keep_extra(&claim.flow);
        }
        self.claim(key, Claim { generation, closed: false, flow }, now, changes);
        true
    }

    /// Updates a flow after packets, taking it over if its owner is silent; `false` if this node does not carry it.
    pub(crate) fn update(
        &mut self,
        key: &FlowKey,
        now: Moment,
        changes: &mut Changes<FlowView>,
        change: impl FnOnce(&mut Flow),
    ) -> bool {
        let highest = self.entries.get(key).and_then(|entry| entry.highest(key));
        if let Some((owner, claim)) = highest
            && !claim.closed
            && !self.is_alive(owner)
        {
            let claim = claim.succeeding();
            self.promote(*key, claim, now, changes);
        }
        self.update_own(key, now, changes, change)
    }

    fn is_alive(&self, node: &NodeId) -> bool {
        self.live.get(node).is_some_and(|peer| peer.standing == Liveness::Alive)
    }

    fn update_own(
        &mut self,
        key: &FlowKey,
        now: Moment,
        changes: &mut Changes<FlowView>,
        change: impl FnOnce(&mut Flow),
    ) -> bool {
        let refresh = self.rules.ttl / REFRESHES;
        let live = Arc::clone(&self.live);
        let Some(entry) = self.entries.get_mut(key) else { return false };
        if !entry.is_carried_by(&live.me, key) {
            return false;
        }
        let old = if changes.wanted() { entry.view(key, &live) } else { None };
        let Some(claim) = entry.claim_of_mut(&live.me) else { return false };
        change(&mut claim.flow);
        let packets = claim.flow.packets;
        let new = if changes.wanted() { entry.view(key, &live) } else { None };
        if old != new {
            changes.push(&key.to_string(), old.map(Arc::new), new.map(Arc::new));
        }
        if let Some(own) = &mut entry.own {
            own.seen = now;
            if let Sharing::Resumed(at) = own.sharing {
                own.sharing = Sharing::Written(at);
            }
            let is_due = match own.shared() {
                Some(shared) => now >= shared + refresh,
                None => packets >= self.rules.min_packets,
            };
            if is_due {
                self.queue_write(*key, now);
            }
        }
        true
    }

    /// Ends a flow; `false` if this node does not carry it.
    pub(crate) fn remove(&mut self, key: &FlowKey, now: Moment, changes: &mut Changes<FlowView>) -> bool {
        let me = self.live.me.clone();
        let Some(entry) = self.entries.get(key) else { return false };
        if !entry.is_carried_by(&me, key) {
            return false;
        }
        if entry.claims.len() == 1 && entry.claim_of(&me).is_some_and(|claim| claim.generation == 0) {
            self.withdraw(key, now, changes);
            return true;
        }
        // Earlier owners' claims may still exist, and must not win again.
        self.change(key, changes, |entry| {
            if let Some(claim) = entry.claim_of_mut(&me) {
                claim.closed = true;
            }
            if let Some(own) = &mut entry.own {
                own.seen = now;
            }
        });
        self.queue_write(*key, now);
        true
    }

    fn claim(&mut self, key: FlowKey, claim: Claim, now: Moment, changes: &mut Changes<FlowView>) {
        let me = self.live.me.clone();
        // A takeover is shared at once; a new flow waits until it is old or busy enough.
        let is_urgent = claim.generation > 0 || claim.flow.packets >= self.rules.min_packets;
        let min_age = self.rules.min_age.min(self.rules.ttl);
        // A pending removal means that the store still has a record.
        let withdrawn = self.withdrawn.remove(&key);
        let mut is_new = false;
        let reading = self.reading;
        self.change(&key, changes, |entry| {
            entry.forget(&me);
            entry.claims.push(NodeClaim { node: me, claim, reading, expired: None });
            is_new = entry.own.is_none();
            let is_stored = withdrawn || entry.own.is_some_and(|own| own.is_stored());
            entry.own = Some(Own { since: now, seen: now, sharing: Sharing::Local { is_stored } });
            entry.orphaned = None;
        });
        self.counts.own += usize::from(is_new);
        if is_urgent {
            self.queue_write(key, now);
        }
        self.schedule(key, now + min_age);
    }

    fn withdraw(&mut self, key: &FlowKey, now: Moment, changes: &mut Changes<FlowView>) {
        let is_stored = self.lapse(key, changes);
        if is_stored {
            self.work.push(FlowTask::Batch, now, *key);
        }
    }

    /// Forgets this node's claim. Returns whether the store has a record of it, which expires unless it is removed.
    fn lapse(&mut self, key: &FlowKey, changes: &mut Changes<FlowView>) -> bool {
        let me = self.live.me.clone();
        let Some(own) = self.own_of(key) else { return false };
        self.change(key, changes, |entry| {
            entry.forget(&me);
            entry.own = None;
        });
        self.counts.own -= 1;
        let is_stored = own.is_stored() && self.linked;
        if is_stored {
            self.withdrawn.insert(*key);
        }
        is_stored
    }

    fn queue_write(&mut self, key: FlowKey, now: Moment) {
        let Some(own) = self.own_of_mut(&key) else { return };
        let is_new = own.queue();
        if is_new {
            self.work.push(FlowTask::Batch, now, key);
        }
    }

    fn schedule(&mut self, key: FlowKey, at: Moment) {
        let at = on_grid(at);
        if let Some(entry) = self.entries.get_mut(&key)
            && entry.due.is_none_or(|due| at < due)
        {
            entry.due = Some(at);
            self.work.push(FlowTask::Review, at, key);
        }
    }
}

/// Claims from the store, and takeovers.
impl Flows {
    /// Changes a flow's claims and records the change of view. Removes an entry without claims.
    fn change(&mut self, key: &FlowKey, changes: &mut Changes<FlowView>, change: impl FnOnce(&mut Entry)) {
        let live = &self.live;
        let look = |entry: &Entry| if changes.wanted() { entry.view(key, live) } else { None };
        let (old, mut slot) = match self.entries.entry(*key) {
            Slot::Occupied(slot) => (look(slot.get()), slot),
            Slot::Vacant(slot) => (None, slot.insert_entry(Entry::default())),
        };
        change(slot.get_mut());
        let new = look(slot.get());
        if slot.get().claims.is_empty() {
            slot.remove();
        }
        if old != new {
            changes.push(&key.to_string(), old.map(Arc::new), new.map(Arc::new));
        }
    }

    fn apply_put(&mut self, record: &SyncableState, now: Moment, changes: &mut Changes<FlowView>) {
        let node = &record.source_node;
        let Some(key) = FlowKey::from_key(&record.key) else {
            let error = Error::Decode { source: "its key is not a flow key".into() };
            self.unreadable.note(record, error, &mut changes.lines);
            return;
        };
        match Claim::from_value(&record.value) {
            Ok(claim) if *node == self.live.me => self.resume(key, claim, now, changes),
            Ok(claim) => {
                let is_stored = self.put_claim(key, node, claim, changes);
                if is_stored {
                    self.resolve(&key, now, changes);
                }
            }
            Err(error) => {
                self.unreadable.note(record, error, &mut changes.lines);
                if *node != self.live.me {
                    self.drop_claim(&key, node, now, changes); // the value replaces its earlier claim
                }
            }
        }
    }

    /// Follows the removal or the expiry of this node's own record of a flow.
    fn end_own_record(&mut self, key: &FlowKey, now: Moment, changes: &mut Changes<FlowView>) {
        self.withdrawn.remove(key);
        let Some(own) = self.own_of_mut(key) else { return };
        let was_resumed = own.is_resumed();
        own.lose_record();
        // Any other claim stays: its record expired while the flow was idle, and the next packets write it again.
        if was_resumed {
            self.lapse(key, changes);
            self.resolve(key, now, changes);
        }
    }

    /// Resumes a claim that this node made before it restarted or attached the table.
    fn resume(&mut self, key: FlowKey, claim: Claim, now: Moment, changes: &mut Changes<FlowView>) {
        let own = self.own_of(&key);
        // Several old claims may come back; the store delivers the latest last.
        if own.is_some_and(|own| !own.is_resumed()) || self.withdrawn.contains(&key) {
            return;
        }
        let me = self.live.me.clone();
        self.counts.own += usize::from(own.is_none());
        let reading = self.reading;
        self.change(&key, changes, |entry| {
            entry.forget(&me);
            entry.claims.push(NodeClaim { node: me, claim, reading, expired: None });
            entry.own = Some(Own { since: now, seen: now, sharing: Sharing::Resumed(now) });
        });
        self.schedule(key, now + self.rules.ttl / REFRESHES);
        self.resolve(&key, now, changes);
        // A restarted process does not forward the flow yet, so it is notified as after a takeover.
        if own.is_none()
            && let Some(entry) = self.entries.get(&key)
            && entry.is_carried_by(&self.live.me, &key)
            && let Some(claim) = entry.claim_of(&self.live.me)
        {
            let flow = claim.flow.clone();
            self.note(key, Handover::Taken { flow });
        }
    }

    /// Stores another node's claim; `false` if that node is over its limit.
    fn put_claim(
        &mut self,
        key: FlowKey,
        node: &NodeId,
        claim: Claim,
        changes: &mut Changes<FlowView>,
    ) -> bool {
        let is_known = self.entries.get(&key).is_some_and(|entry| entry.claim_of(node).is_some());
        if !is_known {
            let count = self.claimed.get(node).copied().unwrap_or(0);
            if count >= self.rules.max_per_source {
                self.counts.over_cap += 1;
                return false;
            }
            self.claimed.insert(node.clone(), count + 1);
        }
        let known = NodeClaim { node: node.clone(), claim, reading: self.reading, expired: None };
        self.change(&key, changes, |entry| match entry.claims.iter_mut().find(|known| known.node == *node) {
            Some(stored) => *stored = known,
            None => entry.claims.push(known),
        });
        true
    }

    fn drop_claim(&mut self, key: &FlowKey, node: &NodeId, now: Moment, changes: &mut Changes<FlowView>) {
        if self.entries.get(key).is_none_or(|entry| entry.claim_of(node).is_none()) {
            return;
        }
        if let Some(count) = self.claimed.get_mut(node) {
            *count -= 1;
            if *count == 0 {
                self.claimed.remove(node);
            }
        }
        self.change(key, changes, |entry| entry.forget(node));
        self.resolve(key, now, changes);
    }

    /// Yields to a higher claim, or takes over an orphan if it is this node's turn.
    fn resolve(&mut self, key: &FlowKey, now: Moment, changes: &mut Changes<FlowView>) {
        let Some(entry) = self.entries.get_mut(key) else { return };
        let Some((owner, claim)) = entry.highest(key) else { return };
        // An expired claim is only kept for a takeover. After that it would revive the flow when its successor ends.
        if let Some(superseded) =
            entry.claims.iter().find(|known| known.expired.is_some() && known.node != *owner)
        {
            let node = superseded.node.clone();
            self.drop_claim(key, &node, now, changes);
            return;
        }
        if *owner == self.live.me {
            entry.orphaned = None;
            return;
        }
        if claim.closed || self.live.get(owner).is_some_and(LiveNode::may_live) {
            let yields = entry.own.is_some();
            let was_orphaned = entry.orphaned.is_some();
            if !yields && !was_orphaned {
                return;
            }
            let to = owner.clone();
            entry.orphaned = None;
            if was_orphaned {
                self.successors.insert(to.clone(), now);
            }
            if yields {
                self.counts.yielded += 1;
                self.withdraw(key, now, changes);
                self.note(*key, Handover::Yielded { to });
            }
            return;
        }
        let claim = claim.succeeding();
        let since = *entry.orphaned.get_or_insert(now);
        let at = self.takeover_time(key, since);
        if at > now {
            self.schedule(*key, at);
        } else {
            self.promote(*key, claim, now, changes);
        }
    }

    /// The time at which it is this node's turn to take over a flow that has been an orphan `since` then.
    fn takeover_time(&self, key: &FlowKey, since: Moment) -> Moment {
        let me = &self.live.me;
        let bytes = key.to_bytes();
        let turn = u32::try_from(self.live.turn_of(me, &bytes)).unwrap_or(u32::MAX);
        let before =
            self.successors.iter().filter(|(successor, _)| rank(successor, &bytes) > rank(me, &bytes));
        let last = before.map(|(_, heard)| *heard).max().unwrap_or_default();
        last.max(since + FIRST) + GRACE.saturating_mul(turn)
    }

    /// Takes a flow over from a node that cannot be heard.
    fn promote(&mut self, key: FlowKey, claim: Claim, now: Moment, changes: &mut Changes<FlowView>) {
        self.counts.promoted += 1;
        self.note(key, Handover::Taken { flow: claim.flow.clone() });
        self.claim(key, claim, now, changes);
    }

    /// Keeps a claim that expired while its node could not be heard: another node may still take the flow over.
    fn keep_expired(&mut self, key: &FlowKey, node: &NodeId, now: Moment) {
        let Some(entry) = self.entries.get_mut(key) else { return };
        if let Some(known) = entry.claims.iter_mut().find(|known| known.node == *node) {
            known.expired = Some(now);
            self.schedule(*key, now + self.rules.ttl * EXPIRED_KEPT);
        }
    }

    /// Drops expired claims once their node is back without them, or after some time.
    fn drop_expired(&mut self, key: &FlowKey, now: Moment, changes: &mut Changes<FlowView>) {
        let Some(entry) = self.entries.get(key) else { return };
        let over = entry.claims.iter().filter(|known| self.is_over(known, now));
        let over: Vec<_> = over.map(|known| known.node.clone()).collect();
        for node in &over {
            self.drop_claim(key, node, now, changes);
        }
    }

    fn is_over(&self, known: &NodeClaim, now: Moment) -> bool {
        let Some(expired) = known.expired else { return false };
        self.is_alive(&known.node) || now >= expired + self.rules.ttl * EXPIRED_KEPT
    }

    fn note(&mut self, key: FlowKey, handover: Handover) {
        self.handovers.push((key, handover));
        if self.handovers.len() >= HANDOVERS_MAX {
            self.publish_handovers();
        }
    }

    fn publish_handovers(&mut self) {
        if !self.handovers.is_empty() {
            (self.sink)(std::mem::take(&mut self.handovers));
        }
    }

    /// Runs a flow's timers.
    fn look(&mut self, key: &FlowKey, now: Moment, changes: &mut Changes<FlowView>) {
        self.drop_expired(key, now, changes);
        self.resolve(key, now, changes);
        let ConntrackRules { ttl, min_age, .. } = self.rules;
        let Some(own) = self.own_of(key) else { return };
        let end = own.seen + ttl;
        if now >= end {
            self.lapse(key, changes);
            return;
        }
        let refresh = ttl / REFRESHES;
        let share_at = own.shared().map_or(own.since + min_age, |shared| shared + refresh);
        if now >= share_at && own.shared().is_none_or(|shared| own.seen > shared) {
            self.queue_write(*key, now);
        }
        let next = if share_at > now { share_at } else { now + refresh };
        self.schedule(*key, next.min(end));
    }
}

/// Paged work on many flows.
impl Flows {
    /// Starts or extends a scan; the caller sets its purpose.
    fn begin_scan(&mut self, now: Moment) {
        if self.scan.left == 0 {
            self.scan.since = now;
        }
        self.scan.left = SHARDS;
    }

    fn process_page(&mut self, now: Moment, changes: &mut Changes<FlowView>) {
        let mut looked = 0;
        while self.scan.left > 0 && looked < PAGE {
            let shard = self.entries.shard(self.scan.place);
            looked += shard.len();
            let concerned = shard.filter(|(_, entry)| self.is_concerned(entry, now));
            let mut keys: Vec<_> = concerned.map(|(key, _)| *key).collect();
            keys.sort_unstable(); // the same order in every run
            for key in &keys {
                self.revise(key, now, changes);
            }
            self.scan.place = (self.scan.place + 1) % SHARDS;
            self.scan.left -= 1;
        }
        if self.scan.left == 0 {
            self.scan = Scan { place: self.scan.place, ..Scan::default() };
        }
    }

    fn is_concerned(&self, entry: &Entry, now: Moment) -> bool {
        let Scan { changed, sweeps, rewrites, .. } = &self.scan;
        let has_changed = |known: &NodeClaim| changed.contains(&known.node);
        (!changed.is_empty() && (entry.orphaned.is_some() || entry.claims.iter().any(has_changed)))
            || (*sweeps && entry.claims.iter().any(|known| self.is_stale(known)))
            || (*rewrites && entry.own.is_some_and(|own| self.should_share(&own, now)))
    }

    fn is_stale(&self, known: &NodeClaim) -> bool {
        known.node != self.live.me && known.reading != self.reading
    }

    fn should_share(&self, own: &Own, now: Moment) -> bool {
        !matches!(own.sharing, Sharing::Local { .. }) || now >= own.since + self.rules.min_age
    }

    fn revise(&mut self, key: &FlowKey, now: Moment, changes: &mut Changes<FlowView>) {
        if self.scan.sweeps
            && let Some(entry) = self.entries.get(key)
        {
            let stale = entry.claims.iter().filter(|known| self.is_stale(known));
            let mut stale: Vec<_> = stale.map(|known| known.node.clone()).collect();
            stale.sort_unstable();
            for node in &stale {
                self.drop_claim(key, node, now, changes);
            }
        }
        self.drop_expired(key, now, changes);
        let own = self.own_of(key);
        if self.scan.rewrites && own.is_some_and(|own| self.should_share(&own, now)) {
            self.queue_write(*key, now);
        }
        self.resolve(key, now, changes);
    }

    fn review_due(&mut self, now: Moment, changes: &mut Changes<FlowView>) {
        for _ in 0..PAGE {
            let Some((at, key)) = self.work.pop(FlowTask::Review, now) else { return };
            if let Some(entry) = self.entries.get_mut(&key)
                && entry.due == Some(at)
            {
                entry.due = None;
                self.look(&key, now, changes);
            }
        }
    }
}

impl TableLogic for Flows {
    type View = FlowView;

    fn types(&self) -> Vec<StateType> {
        vec![StateType::CONNTRACK]
    }

    fn on_change(&mut self, change: &StateChange, _: u64, now: Moment, changes: &mut Changes<FlowView>) {
        let Some(record) = change.record() else { return };
        if matches!(change, StateChange::Put { .. }) {
            self.apply_put(record, now, changes);
            return;
        }
        let Some(key) = FlowKey::from_key(&record.key) else { return };
        let node = &record.source_node;
        if *node == self.live.me {
            self.end_own_record(&key, now, changes);
        } else if matches!(change, StateChange::Expired { .. }) && !self.is_alive(node) {
            self.keep_expired(&key, node, now);
            self.resolve(&key, now, changes);
        } else {
            self.drop_claim(&key, node, now, changes);
        }
    }

    fn set_live(&mut self, live: Arc<Live>, now: Moment, changes: &mut Changes<FlowView>) {
        let old = std::mem::replace(&mut self.live, live);
        self.successors.retain(|node, _| self.live.get(node).is_some_and(LiveNode::is_here));
        // Only nodes with claims matter.
        let stands =
            |live: &Live, node: &NodeId| live.get(node).map(|peer| (peer.is_here(), peer.may_live()));
        let has_changed = |node: &&NodeId| stands(&old, node) != stands(&self.live, node);
        let nodes: Vec<_> = self.claimed.keys().filter(has_changed).cloned().collect();
        if !nodes.is_empty() {
            self.begin_scan(now);
            self.scan.changed.extend(nodes);
            self.process_page(now, changes); // a small table is done at once
        }
    }

    fn begin_reading(&mut self, is_new: bool, now: Moment) {
        self.linked = true;
        // Removals that are not written yet must still hide the older records.
        let unwritten: BTreeSet<_> = self.work.unwritten().copied().collect();
        self.withdrawn.retain(|key| unwritten.contains(key));
        self.reading = self.reading.wrapping_add(1);
        self.scan.sweeps = false; // until this read ends
        if is_new {
            for entry in self.entries.values_mut() {
                if let Some(own) = &mut entry.own
                    && !own.is_resumed()
                {
                    own.lose_record();
                }
            }
            self.begin_scan(now);
            self.scan.rewrites = true;
        }
    }

    fn end_reading(&mut self, now: Moment, changes: &mut Changes<FlowView>) {
        self.begin_scan(now);
        self.scan.sweeps = true;
        self.process_page(now, changes);
    }

    fn handle_timeout(&mut self, now: Moment, changes: &mut Changes<FlowView>) {
        self.process_page(now, changes);
        self.review_due(now, changes);
        self.work.release(now);
        self.publish_handovers();
    }

    fn next_timeout(&self) -> Option<Moment> {
        let scan = (self.scan.left > 0).then_some(self.scan.since);
        [self.work.next(FlowTask::Review), self.work.next(FlowTask::Batch), scan].into_iter().flatten().min()
    }

    fn has_writes(&self) -> bool {
        self.work.next(FlowTask::TableWrite).is_some()
    }

    fn take_writes(&mut self, now: Moment) -> Vec<TableWrite> {
        let me = self.live.me.clone();
        let ttl = self.rules.ttl;
        let mut writes = Vec::new();
        for _ in 0..PAGE {
            let Some((_, key)) = self.work.pop(FlowTask::TableWrite, now) else { break };
            let entry = self.entries.get_mut(&key);
            let known = entry.and_then(|entry| {
                let claim = entry.claim_of(&me).cloned()?;
                Some((claim, entry.own.as_mut()?))
            });
            let value = match known {
                Some((claim, Own { sharing: sharing @ Sharing::Queued { .. }, .. })) => {
                    *sharing = Sharing::Written(now);
                    claim.to_value().ok()
                }
                Some(_) => continue, // the key was queued twice
                None => None,
            };
            self.counts.written += 1;
            let options = Options { ttl: Some(ttl), urgent: false };
            writes.push(TableWrite {
                state_type: StateType::CONNTRACK,
                key: key.to_key(),
                value,
                options,
                version: None,
            });
        }
        writes
    }

    fn retry(&mut self, write: &TableWrite) {
        let Some(key) = FlowKey::from_key(&write.key) else { return };
        if let Some(own) = self.own_of_mut(&key) {
            own.queue();
        }
        self.work.push(FlowTask::TableWrite, Moment::ZERO, key);
    }

    fn unreadable(&self) -> u64 {
        self.unreadable.count
    }
}
