//! Tracks *orphans*: stored orders that lack the signature of a certificate in force with the
//! grant.
//!
//! They are from before `enforce`, or their signer was revoked. They stay in force where they are,
//! so that no balancer changes. A node with the grant *adopts* them: it writes them again in its
//! own name.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use super::disputes::{DisputeVerdict, overruling, voters};
use super::{LISTED_MAX, OrderGuard, review_soon, reviewed, rights, size_of_order};
use crate::proto::output::OrderNews;
use crate::proto::{
    Io, Now, Output, Protocol, Ranges, Store, Time, Vector, store::PAGE, store::Precedence,
};
use crate::wire::{Dots, RecordBatch, limits};
use crate::{
    NodeId, ReviewedOrder, StateType, SyncableState, types::built_in::BuiltIn,
    util::small_map::SmallMap,
};

/// The bytes of orphans adopted in one review: about 300 orders, whose signatures take 10 ms.
const ADOPTED_AT_ONCE: usize = 48 * 1024;
/// An enforcing operator waits this long for all members to say whether they hold successors of its
/// orphans.
const ASKS_FOR: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Orphans {
    /// Has no empty vector.
    dots: SmallMap<StateType, Vector>,
    /// The digest of each type when it was last searched.
    searched: SmallMap<StateType, u64>,
    /// Since when there are orphans that this node may adopt.
    since: Option<Time>,
    adopted: VecDeque<ReviewedOrder>,
}

impl Orphans {
    pub(in crate::proto) fn of_type(&self, state_type: &StateType) -> Option<&Vector> {
        self.dots.get(state_type)
    }

    pub(super) fn contains(
        &self,
        state_type: &StateType,
        (source, epoch, seq): (&NodeId, u64, u64),
    ) -> bool {
        self.of_type(state_type)
            .and_then(|dots| dots.get(&(source.clone(), epoch)))
            .is_some_and(|dots| dots.contains(seq))
    }

    pub(super) fn count(&self) -> u64 {
        self.dots
            .values()
            .flat_map(Vector::values)
            .map(Ranges::count)
            .sum()
    }

    pub(super) fn adopted(&self) -> Vec<ReviewedOrder> {
        self.adopted.iter().cloned().collect()
    }

    /// Has the next review search all types, after a change that no digest shows.
    pub(super) fn invalidate(&mut self) {
        self.searched.clear();
    }

    pub(super) fn awaits_answers(&self) -> bool {
        self.since.is_some()
    }

    fn entries(&self) -> impl Iterator<Item = (&StateType, &(NodeId, u64), &Ranges)> {
        self.dots.iter().flat_map(|(state_type, vector)| {
            vector
                .iter()
                .map(move |(entry, dots)| (state_type, entry, dots))
        })
    }

    fn note_adopted(&mut self, io: &mut Io, order: ReviewedOrder) {
        io.outputs
            .push_back(Output::Orders(Box::new(OrderNews::Adopted(order.clone()))));
        if self.adopted.len() == LISTED_MAX {
            self.adopted.pop_front();
        }
        self.adopted.push_back(order);
    }
}

impl OrderGuard {
    /// Whether this node may write another node's order again. A per-node record exists only in its
    /// owner's name.
    pub(super) fn may_adopt(&self, state_type: &StateType, is_own: bool, now: Now) -> bool {
        self.has_grant(state_type.as_str(), now) && (is_own || !state_type.is_per_node())
    }

    /// The next orphans that this node may adopt.
    fn next_orphans(&self, store: &Store, me: &NodeId, now: Now) -> Vec<RecordBatch> {
        let mut batches = Vec::new();
        let mut bytes = 0;
        let entries = self
            .orphans
            .entries()
            .filter(|(state_type, entry, _)| self.may_adopt(state_type, entry.0 == *me, now));
        for (state_type, (source, epoch), dots) in entries {
            for seq in dots.iter().flat_map(|(first, last)| first..=last) {
                if bytes >= ADOPTED_AT_ONCE {
                    return batches;
                }
                let (batch, _) = store.records_at(
                    state_type,
                    source,
                    *epoch,
                    &Ranges::from_iter([seq]),
                    usize::MAX,
                    now,
                );
                bytes += batch
                    .iter()
                    .flat_map(|batch| &batch.records)
                    .map(size_of_order)
                    .sum::<usize>();
                batches.extend(batch);
            }
        }
        batches
    }
}

impl Protocol {
    /// Searches the guarded types that have changed.
    pub(in crate::proto) fn find_orphans(&mut self) {
        let Self {
            guard,
            store,
            crypto,
            signatures,
            me,
            ..
        } = self;
        let members = &self.cx.members;
        let roles = &self.cx.config.roles;
        let OrderGuard {
            own,
            rights,
            orphans,
            ..
        } = guard;
        let types = store.types();
        orphans
            .dots
            .retain(|state_type, _| types.contains(state_type));
        for state_type in types
            .into_iter()
            .filter(|state_type| roles.guards(state_type.as_str()))
        {
            let digest = store.digest(&state_type);
            let searched = orphans.searched.insert(state_type.clone(), digest);
            if searched == Some(digest) {
                continue;
            }
            let dots = store.dots_where(&state_type, |(source, epoch), chain, timestamp_ms| {
                let rights = match chain {
                    Some(chain) => rights.of_signer(
                        &**crypto,
                        &signatures.chains,
                        members,
                        &(source.clone(), chain),
                    ),
                    // It is signed when it is sent.
                    None if source == me && epoch == members.me().body.epoch => own.as_ref(),
                    None => None,
                };
                rights::judge(rights, state_type.as_str(), timestamp_ms).is_err()
            });
            if dots.is_empty() {
                orphans.dots.remove(&state_type);
            } else {
                orphans.dots.insert(state_type, dots);
            }
        }
        let has_work = guard
            .orphans
            .entries()
            .any(|(state_type, entry, _)| guard.may_adopt(state_type, entry.0 == *me, self.cx.now));
        guard.orphans.since = has_work.then(|| guard.orphans.since.unwrap_or(self.cx.now.time));
    }

    /// Adopts and overrules as far as the votes allow, and asks for the missing ones.
    pub(super) fn settle_orphans(&mut self) {
        let now = self.cx.now;
        let is_enforcing = self.cx.config.roles.is_enforcing();
        // Nobody else can write a per-node order again, so all nodes drop it.
        let mut dropped = Vec::new();
        for (state_type, entry, dots) in self.guard.orphans.entries() {
            if is_enforcing
                && state_type.is_per_node()
                && !self.guard.may_adopt(state_type, entry.0 == self.me, now)
            {
                dropped.extend(drop_orphans(
                    &mut self.cx.io,
                    &mut self.store,
                    state_type,
                    entry,
                    dots,
                ));
            }
        }
        self.emit_deleted(dropped);

        self.guard.disputes.close_settled(&self.cx, &self.store);
        let own_since = self.guard.orphans.since;
        let Some(since) = own_since.max(self.guard.disputes.latest()) else {
            return;
        };
        let voters = voters(&self.guard.rights, &*self.crypto, &self.cx.members);
        for (batch, holders) in
            self.guard
                .disputes
                .take_decided(DisputeVerdict::Adopt, &voters, now)
        {
            self.adopt_orders(&batch, &holders);
        }
        let unanswered = |since| {
            self.guard
                .disputes
                .unanswered(&self.cx.members, &voters, since)
        };
        let to_ask = if is_enforcing {
            unanswered(since)
        } else {
            Vec::new()
        };
        if let Some(since) = own_since {
            // The adoption of an outdated orphan could beat its successor, whose version may be
            // only one above.
            let has_asked =
                !is_enforcing || unanswered(since).is_empty() || now.time.since(since) >= ASKS_FOR;
            let is_informed =
                self.sync_state.is_synced() || self.guard.disputes.has_synced_answer();
            let has_room =
                self.store.unspread_bytes() + self.signatures.queue.bytes() < ADOPTED_AT_ONCE;
            if has_asked && is_informed && has_room && self.sync_state.purges.is_empty() {
                for batch in self.guard.next_orphans(&self.store, &self.me, now) {
                    self.adopt_orders(&batch, &BTreeSet::new());
                }
            }
        } else {
            // Only now, since a holder would refuse an orphan as the replacement.
            for (batch, holders) in
                self.guard
                    .disputes
                    .take_decided(DisputeVerdict::Overrule, &voters, now)
            {
                for holder in &holders {
                    self.cx.send(holder, overruling(&self.store, &batch, now));
                }
            }
        }
        for peer in self
            .cx
            .io
            .rng
            .choose_multiple(to_ask, limits::EXCHANGES_MAX)
        {
            self.sync_early(&peer);
        }
    }

    /// Writes orders again in this node's name. `holders` is empty if they are stored here. Returns
    /// their number.
    pub(super) fn adopt_orders(
        &mut self,
        batch: &RecordBatch,
        holders: &BTreeSet<NodeId>,
    ) -> usize {
        let now = self.cx.now;
        let state_type = StateType::from(&batch.state_type);
        let mut effects = Vec::new();
        let mut adopted = 0;
        for record in &batch.records {
            if !holders.is_empty()
                && self.store.precedence(&state_type, batch, record, now) != Precedence::Wins
            {
                continue;
            }
            self.store
                .write_again(&state_type, record, now, &mut effects);
            adopted += 1;
            self.cx.io.counters.orders_adopted += 1;
            // Thousands of old deletions and notes of authors would push the orders in force off
            // the list.
            let is_old =
                record.deleted && record.timestamp_ms < self.store.tombstones_reach_ms(now);
            if !is_old && state_type.as_str() != BuiltIn::OrderAuthor.name() {
                self.guard
                    .orphans
                    .note_adopted(&mut self.cx.io, reviewed(batch, record, holders.clone()));
            }
        }
        self.note_own_write(&state_type);
        self.perform_effects(effects);
        self.flush_soon();
        review_soon(&mut self.cx);
        adopted
    }

    /// Drops orphans that most members lack, at the request of a peer with the grant. An order that
    /// counts is never dropped.
    pub(in crate::proto) fn on_overrule(&mut self, from: &NodeId, overruled: &Dots) {
        let Some((state_type, dots)) = self.store.kept_dots(overruled) else {
            return;
        };
        if !self.cx.config.roles.enforces(state_type.as_str()) {
            return;
        }
        let Some(peer) = self.cx.members.get(from) else {
            return;
        };
        let rights = self
            .guard
            .rights
            .of_member(&*self.crypto, &self.cx.members, peer);
        if rights::judge(rights.as_ref(), state_type.as_str(), self.cx.now.wall_ms).is_err() {
            self.cx.io.counters.bygone_refused += 1;
            return;
        }
        let entry = (overruled.source.clone(), overruled.epoch);
        let Some(orphans) = self
            .guard
            .orphans
            .of_type(&state_type)
            .and_then(|orphans| orphans.get(&entry))
        else {
            return;
        };
        let dropped = drop_orphans(
            &mut self.cx.io,
            &mut self.store,
            &state_type,
            &entry,
            &dots.intersection(orphans),
        );
        self.sync_state.note_change(self.cx.now.time);
        self.emit_deleted(dropped);
    }
}

/// Drops orphans without a tombstone, up to a page of each range. Returns the live ones, each with
/// its epoch.
fn drop_orphans(
    io: &mut Io,
    store: &mut Store,
    state_type: &StateType,
    (source, epoch): &(NodeId, u64),
    dots: &Ranges,
) -> Vec<(SyncableState, u64)> {
    let mut dropped = Vec::new();
    for range in dots.iter().take(PAGE as usize) {
        let (page, _) = store.drop_bygone(state_type, (source, *epoch), range, true);
        dropped.extend(page);
    }
    io.counters.records_bygone += dropped.len() as u64;
    io.counters.orders_overruled += dropped.len() as u64;
    io.outputs.extend(
        dropped
            .iter()
            .map(|order| Output::Orders(Box::new(OrderNews::Dropped(order.clone())))),
    );
    dropped.into_iter().map(|order| (order, *epoch)).collect()
}
