//! Tracks *orphans*: stored orders that are not signed by a valid certificate with the grant.
//!
//! They were written before `roles = "enforce"`, or their signer was revoked. They stay in effect
//! where they are, so that no balancer changes. A node with the grant *adopts* them: it writes them
//! again in its own name.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use super::disputes::{DecidedOrder, DisputeVerdict, overrule_packet, voters};
use super::{
    LISTED_MAX, OrderGuard, schedule_early_review, signer_rights, size_of_order, to_reviewed_order,
};
use crate::proto::output::OrderDecision;
use crate::proto::{
    Io, Now, Output, Protocol, Ranges, Store, Time, Vector, store::PAGE, store::Precedence,
};
use crate::wire::{Dots, RecordBatch, limits};
use crate::{
    NodeId,
    types::{
        built_in::BuiltIn,
        roles::ReviewedOrder,
        state::{StateType, SyncableState},
    },
    util::small_map::SmallMap,
};

/// The bytes of orphans adopted in one review: about 300 orders, whose signatures take 10 ms.
const ADOPTED_BYTES_PER_REVIEW: usize = 48 * 1024;
/// How long an enforcing operator waits for all members to answer whether they store successors of
/// its orphans.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Orphans {
    /// The orphans' dots by type. No vector is empty.
    dots: SmallMap<StateType, Vector>,
    /// The digest of each type when it was last searched.
    searched_digests: SmallMap<StateType, u64>,
    /// Since when there are orphans that this node may adopt.
    adoptable_since: Option<Time>,
    adopted: VecDeque<ReviewedOrder>,
}

/// The orphans of one type that a source wrote in one epoch.
struct OrphanEntry<'a> {
    state_type: &'a StateType,
    source: &'a NodeId,
    epoch: u64,
    dots: &'a Ranges,
}

impl Orphans {
    pub(in crate::proto) fn for_type(&self, state_type: &StateType) -> Option<&Vector> {
        self.dots.get(state_type)
    }

    pub(super) fn contains(
        &self,
        state_type: &StateType,
        (source, epoch, seq): (&NodeId, u64, u64),
    ) -> bool {
        self.for_type(state_type)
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

    /// Makes the next review search all types, after a change that no digest shows.
    pub(super) fn invalidate(&mut self) {
        self.searched_digests.clear();
    }

    pub(super) fn awaits_answers(&self) -> bool {
        self.adoptable_since.is_some()
    }

    fn entries(&self) -> impl Iterator<Item = OrphanEntry<'_>> {
        self.dots.iter().flat_map(|(state_type, vector)| {
            let entries = vector.iter();
            entries.map(move |((source, epoch), dots)| OrphanEntry {
                state_type,
                source,
                epoch: *epoch,
                dots,
            })
        })
    }

    fn report_adopted(&mut self, io: &mut Io, order: ReviewedOrder) {
        let event = Box::new(OrderDecision::Adopted(order.clone()));
        io.outputs.push_back(Output::Orders(event));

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

    fn has_adoptable_orphan(&self, me: &NodeId, now: Now) -> bool {
        self.orphans.entries().any(|entry| {
            let is_own = entry.source == me;
            self.may_adopt(entry.state_type, is_own, now)
        })
    }

    /// The next orphans that this node may adopt.
    fn next_orphans(&self, store: &Store, me: &NodeId, now: Now) -> Vec<RecordBatch> {
        let mut batches = Vec::new();
        let mut total_bytes = 0;

        for entry in self.orphans.entries() {
            let OrphanEntry {
                state_type,
                source,
                epoch,
                dots,
            } = entry;
            let is_own = source == me;
            if !self.may_adopt(state_type, is_own, now) {
                continue;
            }

            let seqs = dots.iter().flat_map(|(first, last)| first..=last);
            for seq in seqs {
                if total_bytes >= ADOPTED_BYTES_PER_REVIEW {
                    return batches;
                }

                let dot = Ranges::from_iter([seq]);
                let max_len = usize::MAX;
                let (batch, _) = store.records_at(state_type, source, epoch, &dot, max_len, now);
                if let Some(batch) = batch {
                    total_bytes += batch.records.iter().map(size_of_order).sum::<usize>();
                    batches.push(batch);
                }
            }
        }

        batches
    }
}

impl Protocol {
    /// Searches the guarded types that have changed.
    pub(in crate::proto) fn find_orphans(&mut self) {
        let types = self.store.types();
        let orphan_dots = &mut self.guard.orphans.dots;
        orphan_dots.retain(|state_type, _| types.contains(state_type));

        for state_type in types {
            if !self.cx.config.roles.guards(state_type.as_str()) {
                continue;
            }

            let digest = self.store.digest(&state_type);
            let searched = &mut self.guard.orphans.searched_digests;
            let previous_digest = searched.insert(state_type.clone(), digest);
            if previous_digest == Some(digest) {
                continue;
            }

            let dots = self.search_orphan_dots(&state_type);
            if dots.is_empty() {
                self.guard.orphans.dots.remove(&state_type);
            } else {
                self.guard.orphans.dots.insert(state_type, dots);
            }
        }

        let now = self.cx.now;
        let guard = &mut self.guard;
        if guard.has_adoptable_orphan(&self.me, now) {
            guard.orphans.adoptable_since.get_or_insert(now.time);
        } else {
            guard.orphans.adoptable_since = None;
        }
    }

    /// The dots of a type's records whose signers have no right to write them.
    fn search_orphan_dots(&mut self, state_type: &StateType) -> Vector {
        let store = &self.store;
        let members = &self.cx.members;
        let chains = &self.signatures.chains;
        let cache = &mut self.guard.rights;
        let own_rights = self.guard.own_rights.as_ref();
        let own_entry = (&self.me, members.me().body.epoch);

        store.dots_where(state_type, |(source, epoch), chain_hash, timestamp_ms| {
            let rights = match chain_hash {
                Some(chain_hash) => {
                    let signer = (source.clone(), chain_hash);
                    cache.for_signer(&*self.crypto, chains, members, &signer)
                }
                // A local record is signed when it is sent.
                None if (source, epoch) == own_entry => own_rights,
                None => None,
            };
            signer_rights::validate(rights, state_type.as_str(), timestamp_ms).is_err()
        })
    }

    /// Adopts and overrules as far as the votes allow, and requests the missing ones.
    pub(super) fn resolve_orphans(&mut self) {
        let now = self.cx.now;
        let is_enforcing = self.cx.config.roles.is_enforcing();
        if is_enforcing {
            self.drop_per_node_orphans(now);
        }

        self.guard.disputes.close_obsolete(&self.cx, &self.store);
        let orphans_since = self.guard.orphans.adoptable_since;
        // Votes count from the later of the two times. Without either, nothing is left to resolve.
        let latest_dispute_at = self.guard.disputes.latest_opened_at();
        let Some(votes_since) = orphans_since.max(latest_dispute_at) else {
            return;
        };

        let voters = voters(&self.guard.rights, &*self.crypto, &self.cx.members);
        let disputes = &mut self.guard.disputes;
        let adopted_orders = disputes.take_decided(DisputeVerdict::Adopt, &voters, now);
        for DecidedOrder { batch, holders } in adopted_orders {
            self.adopt_orders(&batch, &holders);
        }

        let pending_voters = if is_enforcing {
            let disputes = &self.guard.disputes;
            disputes.pending_voters(&self.cx.members, &voters, votes_since)
        } else {
            Vec::new()
        };

        match orphans_since {
            Some(orphans_since) => self.adopt_stored_orphans(&voters, orphans_since, now),
            // Overruling waits until no orphan is left, since a holder would refuse an orphan as
            // the replacement.
            None => self.overrule_disputed_orders(&voters, now),
        }

        let rng = &mut self.cx.io.rng;
        let peers_to_query = rng.choose_multiple(pending_voters, limits::EXCHANGES_MAX);
        for peer in peers_to_query {
            self.sync_early(&peer);
        }
    }

    /// Drops the per-node orphans that this node may not adopt. No node but its owner can write
    /// such an order again, so all nodes drop it.
    fn drop_per_node_orphans(&mut self, now: Now) {
        let mut dropped = Vec::new();
        for entry in self.guard.orphans.entries() {
            let state_type = entry.state_type;
            let is_own = *entry.source == self.me;
            if !state_type.is_per_node() || self.guard.may_adopt(state_type, is_own, now) {
                continue;
            }

            let orders = drop_orphans(&mut self.cx.io, &mut self.store, &entry);
            dropped.extend(orders);
        }

        self.emit_deleted(dropped);
    }

    /// Adopts the next orphans in the store, unless this node must wait for answers or for its
    /// backlog.
    fn adopt_stored_orphans(&mut self, voters: &[NodeId], since: Time, now: Now) {
        // The adoption of an outdated orphan could beat its successor, whose version may be only
        // one above.
        let disputes = &self.guard.disputes;
        if self.cx.config.roles.is_enforcing() {
            let pending_voters = disputes.pending_voters(&self.cx.members, voters, since);
            if !pending_voters.is_empty() && now.time.since(since) < ANSWER_TIMEOUT {
                return;
            }
        }

        let knows_cluster_state = self.sync_state.is_synced() || disputes.has_synced_answer();
        let backlog = self.store.unsent_bytes() + self.signatures.queue.bytes();
        let is_busy = backlog >= ADOPTED_BYTES_PER_REVIEW || !self.sync_state.purges.is_empty();
        if !knows_cluster_state || is_busy {
            return;
        }

        for batch in self.guard.next_orphans(&self.store, &self.me, now) {
            let holders = BTreeSet::new();
            self.adopt_orders(&batch, &holders);
        }
    }

    /// Makes the holders drop the disputed orders that have lost their vote.
    fn overrule_disputed_orders(&mut self, voters: &[NodeId], now: Now) {
        let disputes = &mut self.guard.disputes;
        let overruled_orders = disputes.take_decided(DisputeVerdict::Overrule, voters, now);
        for DecidedOrder { batch, holders } in overruled_orders {
            for holder in &holders {
                let packet = overrule_packet(&self.store, &batch, now);
                self.cx.send(holder, packet);
            }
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
        let mut adopted_count = 0;
        for record in &batch.records {
            // A later order may have replaced a disputed one during the vote.
            let is_disputed = !holders.is_empty();
            if is_disputed
                && self.store.precedence(&state_type, batch, record, now) != Precedence::Wins
            {
                continue;
            }

            let store = &mut self.store;
            store.write_again(&state_type, record, now, &mut effects);
            adopted_count += 1;
            self.cx.io.counters.orders_adopted += 1;

            // Thousands of old deletions and author records would push the active orders off
            // the list.
            let is_old_deletion = record.deleted
                && record.timestamp_ms < self.store.tombstones_complete_since_ms(now);
            let is_author_record = state_type.as_str() == BuiltIn::OrderAuthor.name();
            if !is_old_deletion && !is_author_record {
                let order = to_reviewed_order(batch, record, holders.clone());
                self.guard.orphans.report_adopted(&mut self.cx.io, order);
            }
        }

        self.on_local_write(&state_type);
        self.perform_effects(effects);
        self.flush_soon();
        schedule_early_review(&mut self.cx);
        adopted_count
    }

    /// Drops orphans that most members are missing, at the request of a peer with the grant. A
    /// valid order is never dropped.
    pub(in crate::proto) fn on_overrule(&mut self, from: &NodeId, overruled: &Dots) {
        let Some((state_type, dots)) = self.store.replicated_dots(overruled) else {
            return;
        };
        if !self.cx.config.roles.enforces(state_type.as_str()) {
            return;
        }

        let Some(peer) = self.cx.members.get(from) else {
            return;
        };
        let cache = &self.guard.rights;
        let rights = cache.for_member(&*self.crypto, &self.cx.members, peer);
        let now_ms = self.cx.now.wall_ms;
        if signer_rights::validate(rights.as_ref(), state_type.as_str(), now_ms).is_err() {
            self.cx.io.counters.bygone_refused += 1;
            return;
        }

        let entry = (overruled.source.clone(), overruled.epoch);
        let orphans = self.guard.orphans.for_type(&state_type);
        let Some(orphan_dots) = orphans.and_then(|vector| vector.get(&entry)) else {
            return;
        };

        let overruled_dots = dots.intersection(orphan_dots);
        let overruled_orphans = OrphanEntry {
            state_type: &state_type,
            source: &overruled.source,
            epoch: overruled.epoch,
            dots: &overruled_dots,
        };
        let dropped = drop_orphans(&mut self.cx.io, &mut self.store, &overruled_orphans);
        self.sync_state.mark_changed(self.cx.now.time);
        self.emit_deleted(dropped);
    }
}

/// Drops orphans without a tombstone, up to a page of each range. Returns the live ones, each with
/// its epoch.
fn drop_orphans(
    io: &mut Io,
    store: &mut Store,
    orphans: &OrphanEntry<'_>,
) -> Vec<(SyncableState, u64)> {
    let epoch = orphans.epoch;
    let entry = (orphans.source, epoch);
    let drops_tombstones = true;

    let mut dropped = Vec::new();
    for range in orphans.dots.iter().take(PAGE as usize) {
        let (page, _) = store.drop_bygone(orphans.state_type, entry, range, drops_tombstones);
        dropped.extend(page);
    }

    io.counters.records_bygone += dropped.len() as u64;
    io.counters.orders_overruled += dropped.len() as u64;
    for order in &dropped {
        let event = Box::new(OrderDecision::Dropped(order.clone()));
        io.outputs.push_back(Output::Orders(event));
    }

    dropped.into_iter().map(|order| (order, epoch)).collect()
}
