//! Repairs replicas whose version vectors are equal but whose records differ. The node that notices
//! lists its stored dots in the next exchange, and the peer resends the difference, or drops the
//! records that the node has deleted.
//!
//! A *lease* is a shared record that expires. A *bygone* dot is one that a node knows, but for
//! which it no longer has a record. A *register* is a record of a per-node type, which only its
//! owner writes. A side's *wants* are the version vectors with which it requests the peer's delta.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::deletions::{PURGE_INTERVAL, has_live_owner};
use super::{Exchange, FRAME_LEN, PushPull, plan::TypeDelta, wants::RANGES_PER_ENTRY};
use crate::proto::records::path::RecordPath;
use crate::proto::store::{PeerReplica, StoredDots};
use crate::proto::{Context, Members, Now, Protocol, Store, Time, Timer, Vector, time::millis};
use crate::wire::{Bygone, Dots, LeaseHashes, Packet, RecordBatch, StreamId, Wants, kind, limits};
use crate::{NodeId, types::state::StateType, util::small_map::SmallMap};

/// The minimum interval between full comparisons, which are linear in the store and not needed
/// among honest nodes.
const COMPARISON_INTERVAL_MIN: Duration = Duration::from_secs(30);

/// For a type that never settles, a mismatch that outlasts this timeout is not caused by records in
/// flight.
const IN_FLIGHT_TIMEOUT: Duration = Duration::from_secs(5);
/// A lasting mismatch is seen again within this time, since differing digests start exchanges.
const MISMATCH_TTL: Duration = Duration::from_secs(60);
/// Above this number of mismatches, all are forgotten.
const MISMATCHES_MAX: usize = 4_096;
/// Resent records are buffered until the peer's wants arrive, unless the exchange has received more
/// bytes than this. The next comparison finds the rest.
const BUFFERED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The lease hash of a type that has no leases.
const NO_LEASES_HASH: u64 = 0;

/// A source epoch with equal dots on both sides, and its two differing record hashes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Mismatch {
    state_type: StateType,
    source: NodeId,
    epoch: u64,
    local_hash: u64,
    remote_hash: u64,
}

/// A divergent type and the peer to compare with: a register's live owner, else the peer that
/// differed. If any peer would do, a malicious peer that syncs often could get every comparison.
type DivergentType = (StateType, NodeId);

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Divergence {
    /// The comparisons that have yet to start.
    pending: BTreeSet<DivergentType>,
    compared_at: BTreeMap<DivergentType, Time>,
    /// When a follow-up exchange with each peer last started.
    followed_up_at: SmallMap<NodeId, Time>,
    /// When each mismatch was first seen.
    mismatches: SmallMap<Mismatch, Time>,
}

/// The state of a full comparison in one exchange.
#[derive(Clone, Debug, Default)]
pub(super) struct Comparison {
    /// Types for which this node requested a full comparison.
    requested_types: BTreeSet<StateType>,
    /// Types that are requested although their digests are equal.
    differing_leases: BTreeSet<StateType>,
    /// Types in which the peer has yet to apply deletions; `None` until its wants are complete.
    lagging_types: Option<BTreeSet<StateType>>,
    /// Resent records that wait for `lagging_types`.
    resent: Vec<RecordBatch>,
}

impl Comparison {
    pub(super) fn has_differing_leases(&self, state_type: &StateType) -> bool {
        self.differing_leases.contains(state_type)
    }

    /// Removes and returns the resent records that arrived before the peer's wants.
    pub(super) fn take_resent(&mut self) -> Vec<RecordBatch> {
        std::mem::take(&mut self.resent)
    }
}

impl Divergence {
    /// Forgets old mismatches. Most come from records in flight, and are never seen again.
    pub(in crate::proto) fn sweep(&mut self, now: Now) {
        self.mismatches
            .retain(|_, first_seen| now.time.since(*first_seen) < MISMATCH_TTL);
    }

    /// Records a mismatch, and returns whether it has persisted. Under constant writes, complete
    /// vectors may never be equal.
    fn track_mismatch(&mut self, mismatch: Mismatch, now: Time) -> bool {
        let first_seen = *self.mismatches.entry(mismatch).or_insert(now);
        if self.mismatches.len() > MISMATCHES_MAX {
            self.mismatches.clear();
        }

        now.since(first_seen) >= IN_FLIGHT_TIMEOUT
    }

    /// Returns whether to follow up an exchange that has revealed a divergence, and records the
    /// follow-up.
    pub(super) fn try_begin_follow_up(&mut self, peer: &NodeId, now: Now) -> bool {
        let is_due = self.is_comparison_due(peer, now.time);

        // Follow-ups are rate-limited, since an exchange can end without a comparison while a
        // request to another peer is in progress.
        self.followed_up_at
            .retain(|_, started_at| now.time.since(*started_at) < IN_FLIGHT_TIMEOUT);
        if !is_due || self.followed_up_at.contains_key(peer) {
            return false;
        }

        self.followed_up_at.insert(peer.clone(), now.time);
        true
    }

    /// Whether a type is to be compared with this peer, and its last comparison is old enough.
    fn is_comparison_due(&self, peer: &NodeId, now: Time) -> bool {
        let mut pending = self.pending.iter().filter(|(_, partner)| partner == peer);
        pending.any(|divergent| !self.was_compared_recently(divergent, now))
    }

    fn was_compared_recently(&self, divergent: &DivergentType, now: Time) -> bool {
        let compared_at = self.compared_at.get(divergent);
        compared_at.is_some_and(|started_at| now.since(*started_at) < COMPARISON_INTERVAL_MIN)
    }

    /// Selects the types to compare in full in this exchange.
    pub(super) fn begin_comparison(
        &mut self,
        exchange: &mut Exchange,
        members: &Members,
        types: &[StateType],
        now: Time,
    ) -> Vec<StateType> {
        self.compared_at
            .retain(|_, started_at| now.since(*started_at) < COMPARISON_INTERVAL_MIN);

        let mut selected = BTreeSet::new();
        for state_type in types {
            let key = (state_type.clone(), exchange.peer.clone());
            if self.compared_at.contains_key(&key) {
                continue;
            }

            let was_pending = self.pending.remove(&key);
            if was_pending {
                self.compared_at.insert(key, now);
                selected.insert(state_type.clone());
            }
        }

        // Drop types that agree by now, and peers that are gone.
        self.pending.retain(|(state_type, partner)| {
            if *partner == exchange.peer {
                types.contains(state_type)
            } else {
                members.is_live(partner)
            }
        });
        self.mismatches
            .retain(|mismatch, _| !selected.contains(&mismatch.state_type));

        exchange.comparison.requested_types.clone_from(&selected);
        selected.into_iter().collect()
    }
}

impl PushPull {
    /// Detects shared types in which only the records that expire differ from the peer's.
    pub(super) fn on_leases(
        &mut self,
        cx: &mut Context,
        store: &Store,
        stream: StreamId,
        leases: &LeaseHashes,
    ) {
        let Some(exchange) = self.exchanges.get_mut(&stream) else {
            return;
        };
        let Some(open) = &exchange.peer_opening else {
            return;
        };

        for (name, remote_hash) in leases.types.iter().take(limits::ALL_TYPES_MAX) {
            let state_type = StateType::from(name);
            if state_type.is_per_node() {
                continue;
            }

            // Leases that are about to expire may already be gone at the peer.
            let alive_at = cx.now.time + IN_FLIGHT_TIMEOUT;
            let Some(local_hash) = store.lease_hash(&state_type, alive_at) else {
                continue;
            };
            if local_hash == *remote_hash {
                continue;
            }

            let mut peer_digests = open.types.iter();
            let has_equal_digest = peer_digests.any(|(listed_name, digest)| {
                listed_name == name && *digest == store.digest(&state_type)
            });
            // Digests exclude leases. If the digests differ too, the type is requested anyway.
            if has_equal_digest {
                cx.io.counters.digests_unexplained += 1;
                let divergent = (state_type.clone(), exchange.peer.clone());
                self.divergence.pending.insert(divergent);
                exchange.comparison.differing_leases.insert(state_type);
            }
        }
    }
}

impl TypeDelta {
    /// Reports as bygone the superseded registers of this node that the peer still stores.
    fn add_withdrawn(
        &self,
        members: &Members,
        store: &Store,
        peer_dots: &StoredDots,
        packet: &mut Packet,
    ) {
        let me = &members.me().body;
        let entry = (me.node_id.clone(), me.epoch);
        if !self.state_type.is_per_node() || !self.is_above_floors() {
            return;
        }
        let Some(stored_by_peer) = peer_dots.dots.get(&entry) else {
            return;
        };

        let mut local_dots = store.stored_dots_and_hashes(&self.state_type).dots;
        let stored_here = local_dots.remove(&entry).unwrap_or_default();
        let known_here = store.ranges(&self.state_type, &me.node_id, me.epoch);

        let stored_only_by_peer = stored_by_peer.minus(&stored_here);
        let mut withdrawn = stored_only_by_peer.intersection(known_here);
        withdrawn.truncate(RANGES_PER_ENTRY);
        if withdrawn.is_empty() {
            return;
        }

        let ranges = withdrawn.to_wire();
        let dots = vec![Dots::new(&self.state_type, &me.node_id, me.epoch, ranges)];
        packet.push(kind::BYGONE, &Bygone { dots });
    }
}

impl Protocol {
    /// Detects source epochs for which the peer has the same dots but different records.
    pub(super) fn detect_divergence(
        &mut self,
        peer: &NodeId,
        stream: StreamId,
        wants: &Wants,
        peer_vectors: &BTreeMap<StateType, Vector>,
    ) {
        let converged_types = types_with_equal_vectors(&self.store, wants, peer_vectors);

        // A side that has yet to apply deletions differs for a known reason, and a repair would
        // undo them.
        let lagging_types = types_below_floor(&self.store, peer_vectors);
        let purges = self.sync_state.purges.iter();
        let purging_types = purges.map(|((state_type, ..), _)| state_type);
        let skipped_types: BTreeSet<_> = purging_types.chain(&lagging_types).cloned().collect();
        if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
            exchange.comparison.lagging_types = Some(lagging_types);
        }

        // `stays` has the peer's hash of each entry's records that never expire.
        for (dots, &remote_hash) in wants.vectors.iter().zip(&wants.stays) {
            let Some(state_type) = self.store.replicated_type(&dots.state_type) else {
                continue;
            };

            let source = &dots.source;
            let epoch = dots.epoch;
            let local_hash = self.store.permanent_hash(&state_type, source, epoch);
            if local_hash == remote_hash || skipped_types.contains(&state_type) {
                continue;
            }

            let mismatch = Mismatch {
                state_type: state_type.clone(),
                source: source.clone(),
                epoch,
                local_hash,
                remote_hash,
            };
            // With equal vectors, no record in flight can explain the mismatch.
            if !converged_types.contains(&state_type) {
                let is_divergent = self.confirm_mismatch(mismatch, peer_vectors.get(&state_type));
                if !is_divergent {
                    continue;
                }
            }

            self.cx.io.counters.digests_unexplained += 1;
            let partner = if has_live_owner(&self.cx.members, &state_type, source, epoch) {
                source
            } else {
                peer
            };
            let divergent = (state_type, partner.clone());
            self.sync.divergence.pending.insert(divergent);
            self.begin_early_exchange(partner);
        }
    }

    /// Returns whether a mismatch is a divergence, although the vectors of its type differ. If only
    /// time can show that, the mismatch is recorded.
    fn confirm_mismatch(&mut self, mismatch: Mismatch, peer_vector: Option<&Vector>) -> bool {
        let Some(vector) = peer_vector else {
            return false;
        };
        let Mismatch {
            state_type,
            source,
            epoch,
            ..
        } = &mismatch;
        let store = &self.store;

        // Registers depend only on their source's dots; any source may supersede a shared record.
        if state_type.is_per_node() && store.has_equal_vector(state_type, source, *epoch, vector) {
            return true;
        }

        let peer_dots = vector.get(&(source.clone(), *epoch));
        if peer_dots != Some(store.ranges(state_type, source, *epoch)) {
            return false;
        }

        let now = self.cx.io.last_input;
        self.sync.divergence.track_mismatch(mismatch, now)
    }

    /// Adds the next records whose dots the peer knows but does not store, and returns whether
    /// there were any. Two kinds are purged here instead: the peer's own registers, which it has
    /// superseded, and old records, which it has deleted.
    pub(super) fn add_divergent(
        &mut self,
        peer: &NodeId,
        delta: &mut TypeDelta,
        packet: &mut Packet,
    ) -> bool {
        let member = self.cx.members.get(peer);
        let peer_epoch = member.map_or(0, |member| member.body.epoch);

        while let Some((peer_dots, first_slot)) = delta.peer_stored_dots.take() {
            let is_first_page = first_slot == 0;
            if is_first_page {
                delta.add_withdrawn(&self.cx.members, &self.store, &peer_dots, packet);
            }

            let peer_state = PeerReplica {
                id: peer,
                epoch: peer_epoch,
                vector: &delta.initial_vector,
                stored: &peer_dots,
            };
            // Only a complete list of its stored dots shows what the peer has deleted.
            let cutoff_ms = if delta.is_stored_list_complete {
                deletion_cutoff_ms(&self.cx, &self.store, &delta.state_type)
            } else {
                None
            };
            let mut page = self.store.missing_despite_known_dots(
                &delta.state_type,
                peer_state,
                cutoff_ms,
                first_slot,
                FRAME_LEN,
                self.cx.now,
            );
            delta.peer_stored_dots = page.next.map(|next_slot| (peer_dots, next_slot));

            self.queue_divergent_purges(delta, page.superseded);

            for batch in &mut page.batches {
                self.restored
                    .guesses
                    .remove_guessed_from(&delta.state_type, batch);
            }
            page.batches.retain(|batch| !batch.records.is_empty());
            if page.batches.is_empty() {
                continue;
            }

            for mut batch in page.batches {
                // A batch that cannot be signed is skipped; the next comparison finds it again.
                let is_signed = self.sign_batch(&mut batch);
                if is_signed {
                    packet.push(kind::ANEW, &batch);
                }
            }
            return true;
        }

        false
    }

    /// Queues the purges of records that a comparison shows to be superseded or deleted at the
    /// peer.
    fn queue_divergent_purges(&mut self, delta: &TypeDelta, superseded: Vector) {
        if superseded.is_empty() {
            return;
        }

        // A record that is still in flight to this node may have replaced them.
        let state_type = &delta.state_type;
        let may_miss_records =
            !state_type.is_per_node() && !self.store.knows_all(state_type, &delta.initial_vector);
        if may_miss_records {
            return;
        }

        for ((source, epoch), dots) in superseded {
            let entry_key = (state_type.clone(), source, epoch);
            self.sync_state.purges.push_back((entry_key, dots));

            let purge_at = self.cx.now.time + PURGE_INTERVAL;
            self.cx.io.timers.set_at_latest(Timer::Purge, purge_at);
        }
    }

    /// Merges resent records.
    pub(super) fn on_resent(&mut self, peer: &NodeId, stream: StreamId, mut batch: RecordBatch) {
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else {
            return;
        };
        let comparison = &mut exchange.comparison;
        let state_type = StateType::from(&batch.state_type);
        if !comparison.requested_types.contains(&state_type) {
            return;
        }

        // The comparison was decided in an earlier exchange, and the peer may have restored an old
        // file since.
        if !state_type.is_per_node() {
            let Some(lagging_types) = &comparison.lagging_types else {
                if exchange.bytes_received <= BUFFERED_BYTES_MAX {
                    comparison.resent.push(batch);
                }
                return;
            };
            if lagging_types.contains(&state_type) {
                return;
            }
        }

        // Only a live owner may repair its registers.
        let is_relayed = batch.source != *peer;
        if is_relayed && has_live_owner(&self.cx.members, &state_type, &batch.source, batch.epoch) {
            return;
        }

        self.verify_batch(peer, &mut batch, RecordPath::Resent);

        // Two records under one dot prove misbehaviour. Both are stored, so that replicas converge.
        let store = &self.store;
        let mut records = batch.records.iter();
        let has_reused_dot =
            records.any(|record| store.has_other_write_under_dot(&state_type, &batch, record));
        if has_reused_dot {
            self.on_reused_dot(peer, &batch);
        }

        self.settle_contested_guesses(&batch);

        let mut effects = Vec::new();
        let now = self.cx.now;
        let repaired_count = self.store.merge_known_dots(&batch, now, &mut effects);
        self.cx.io.counters.records_healed += repaired_count;
        self.sync_state.mark_changed(now.time);
        self.perform_effects(effects);
    }

    /// Handles a resent batch with a record that differs from the one stored under the same dot.
    fn on_reused_dot(&mut self, peer: &NodeId, batch: &RecordBatch) {
        self.cx.io.counters.dots_doubled += 1;

        if batch.source == self.me {
            let is_earlier_epoch = batch.epoch < self.cx.members.me().body.epoch;
            if !is_earlier_epoch {
                self.raise_epoch_for_records(peer, batch.epoch);
            }
            return;
        }

        // Without signatures a relay could have altered the record.
        if self.cx.config.requires_signatures(&batch.state_type.name) {
            let evidence = "two different records under one sequence number";
            self.cx.report_equivocation(&batch.source, evidence);
        }
    }

    /// Accepts resent records of a type, as if this side had requested a comparison.
    #[cfg(test)]
    pub(in crate::proto) fn expect_resent(&mut self, stream: StreamId, state_type: &StateType) {
        if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
            let comparison = &mut exchange.comparison;
            comparison.requested_types.insert(state_type.clone());
            comparison.lagging_types.get_or_insert_default();
        }
    }
}

/// The requested types for which the peer's vector equals the local one.
fn types_with_equal_vectors(
    store: &Store,
    wants: &Wants,
    peer_vectors: &BTreeMap<StateType, Vector>,
) -> BTreeSet<StateType> {
    wants
        .types
        .iter()
        .filter_map(|name| store.replicated_type(name))
        .filter(|state_type| {
            let peer_vector = peer_vectors.get(state_type);
            peer_vector.is_some_and(|vector| *vector == store.vector(state_type))
        })
        .collect()
}

/// The types in which the peer may have missed a collected tombstone.
fn types_below_floor(
    store: &Store,
    peer_vectors: &BTreeMap<StateType, Vector>,
) -> BTreeSet<StateType> {
    peer_vectors
        .iter()
        .filter(|(state_type, vector)| store.is_below_floor(state_type, vector))
        .map(|(state_type, _)| state_type.clone())
        .collect()
}

/// Adds the hashes of the shared records that expire. Such a record can outlast the tombstone of
/// its deletion and reappear like any other. No digest includes it, so it would otherwise differ
/// unnoticed until it expires.
pub(super) fn add_lease_hashes(store: &Store, packet: &mut Packet, now: Now) {
    let mut types = Vec::new();
    for state_type in store.types().into_iter().take(limits::ALL_TYPES_MAX) {
        if state_type.is_per_node() {
            continue;
        }

        let alive_at = now.time + IN_FLIGHT_TIMEOUT;
        let hash = store.lease_hash(&state_type, alive_at);
        if let Some(hash) = hash
            && hash != NO_LEASES_HASH
        {
            let name = (&state_type).into();
            types.push((name, hash));
        }
    }

    if !types.is_empty() {
        packet.push(kind::LEASES, &LeaseHashes { types });
    }
}

/// The wall time before which a record that a peer knows and does not store counts as deleted
/// there.
///
/// Among honest nodes, such a record has always been deleted if its tombstone may have been
/// collected. A malicious member can fake that state, but it could equally forge the tombstone of
/// an unsigned record. A signed record must not vanish without a signature.
fn deletion_cutoff_ms(cx: &Context, store: &Store, state_type: &StateType) -> Option<u64> {
    let is_forgeable =
        !state_type.is_per_node() && !cx.config.requires_signatures(state_type.as_str());
    if !is_forgeable || store.oldest_collected(state_type).is_none() {
        return None;
    }

    let retention_ms = millis(store.min_tombstone_ttl(state_type));
    Some(cx.now.wall_ms.saturating_sub(retention_ms))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::testing::lockstep::Lockstep;

    #[test]
    fn a_lease_that_outlives_its_tombstone_on_one_node_is_deleted() {
        let state_type = StateType::shared("routes");
        let mut cluster = Lockstep::new(2, |config| config.tombstone_ttl = Duration::from_secs(30));
        let now = cluster.now();
        let value = crate::types::state::Value::encode(&1).unwrap();
        let lease = crate::types::state::Options {
            ttl: Some(Duration::from_hours(1)),
            ..crate::types::state::Options::default()
        };
        cluster.cores[0]
            .broadcast(&state_type, "key", value, lease, now)
            .unwrap();
        cluster.converge(&[0, 1]);

        let store = &cluster.cores[0].store;
        let (batches, _) = store.delta(&state_type, &Vector::new(), FRAME_LEN, now);

        // Both nodes delete the lease, and collect its tombstone.
        cluster.write(0, &state_type, "key", None);
        cluster.converge(&[0, 1]);
        cluster.advance(Duration::from_secs(40));
        cluster.sweep(0);
        cluster.sweep(1);

        // The lease returns on one node, which the digests do not show.
        let now = cluster.now();
        let store = &mut cluster.cores[1].store;
        let repaired_count = store.merge_known_dots(&batches[0], now, &mut Vec::new());
        assert_eq!(repaired_count, 1);
        assert_eq!(
            cluster.cores[0].store.digest(&state_type),
            cluster.cores[1].store.digest(&state_type)
        );

        cluster.exchange(0, 1);
        cluster.advance(Duration::from_secs(1));
        cluster.cores[1].as_of(now).purge();

        for core in &cluster.cores {
            assert!(core.get(&state_type, "key").is_none());
        }
    }

    #[test]
    fn a_peer_that_has_missed_a_collected_tombstone_does_not_resend_the_record() {
        let state_type = StateType::shared("routes");
        let mut cluster = Lockstep::new(2, |config| config.tombstone_ttl = Duration::from_secs(30));
        cluster.write(0, &state_type, "key", Some(1));
        cluster.converge(&[0, 1]);

        cluster.write(0, &state_type, "key", None);
        cluster.advance(Duration::from_secs(40));
        cluster.sweep(0);

        let peer = cluster.cores[1].me.clone();
        let divergence = &mut cluster.cores[0].sync.divergence;
        divergence.pending.insert((state_type.clone(), peer));
        cluster.exchange(0, 1);

        for core in &cluster.cores {
            assert!(core.get(&state_type, "key").is_none());
        }
    }
}
