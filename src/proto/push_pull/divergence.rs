//! Repairs replicas whose version vectors are equal but whose records differ. The node that notices
//! lists its stored dots in the next exchange, and the peer resends the difference, or drops the
//! records that the node has deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::deletions::{PURGE_PAUSE, has_live_owner};
use super::{Exchange, FRAME_LEN, PushPull, plan::TypeDelta, wants::RANGES_PER_ENTRY};
use crate::proto::records::path::RecordPath;
use crate::proto::store::Holdings;
use crate::proto::{Context, Members, Now, Protocol, Store, Time, Timer, Vector, time::millis};
use crate::wire::{Bygone, Dots, LeaseHashes, Packet, RecordBatch, StreamId, Wants, kind, limits};
use crate::{NodeId, StateType, util::small_map::SmallMap};

/// The minimum interval between full comparisons, which are linear in the store and not needed
/// among honest nodes.
const PAUSE: Duration = Duration::from_secs(30);

/// For a type that never settles, a mismatch that lasts this long is not caused by records in
/// flight.
const STILL: Duration = Duration::from_secs(5);
/// A mismatch that lasts is seen again within this time, since differing digests start exchanges.
const SIGHTING_KEPT: Duration = Duration::from_secs(60);
/// Above this many sightings, all are forgotten.
const SIGHTINGS_MAX: usize = 4_096;
/// The bytes of an exchange up to which resent records wait for the peer's wants. The next
/// comparison finds the rest.
const WAITING_MAX: usize = 4 << 20;

/// A source epoch with equal dots on both sides, and its two differing record hashes.
type Sighting = (StateType, NodeId, u64, [u64; 2]);

/// A divergent type and the peer to compare with: a register's live owner, else the peer that
/// differed. If any peer would do, a liar that syncs often could take that place.
type Noticed = (StateType, NodeId);

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Divergence {
    noticed: BTreeSet<Noticed>,
    compared: BTreeMap<Noticed, Time>,
    /// When a follow-up exchange with each peer last started.
    asked: SmallMap<NodeId, Time>,
    sightings: SmallMap<Sighting, Time>,
}

/// The state of a full comparison in one exchange.
#[derive(Clone, Debug, Default)]
pub(super) struct Comparison {
    /// Types for which this node asked for a full comparison.
    compares: BTreeSet<StateType>,
    /// Types with equal digests that are asked for all the same.
    differing_leases: BTreeSet<StateType>,
    /// Types in which the peer has yet to apply deletions; `None` until its wants are complete.
    behind: Option<BTreeSet<StateType>>,
    /// Resent records that wait for `behind`.
    resent: Vec<RecordBatch>,
}

impl Comparison {
    pub(super) fn has_differing_leases(&self, state_type: &StateType) -> bool {
        self.differing_leases.contains(state_type)
    }

    /// Takes the resent records that arrived before the peer's wants.
    pub(super) fn take_resent(&mut self) -> Vec<RecordBatch> {
        std::mem::take(&mut self.resent)
    }
}

impl Divergence {
    /// Forgets old mismatches. Most come from records in flight, and are never seen again.
    pub(in crate::proto) fn sweep(&mut self, now: Now) {
        self.sightings
            .retain(|_, first_seen| now.time.since(*first_seen) < SIGHTING_KEPT);
    }

    /// Notes a mismatch, and returns whether it has persisted. Under constant writes, whole vectors
    /// may never be equal.
    fn note_sighting(&mut self, mismatch: Sighting, now: Time) -> bool {
        let first_seen = *self.sightings.entry(mismatch).or_insert(now);
        if self.sightings.len() > SIGHTINGS_MAX {
            self.sightings.clear();
        }
        now.since(first_seen) >= STILL
    }

    /// Returns whether to follow up an exchange that has revealed a divergence, and notes the
    /// follow-up.
    pub(super) fn take_follow_up(&mut self, peer: &NodeId, now: Now) -> bool {
        let Self {
            noticed,
            compared,
            asked,
            ..
        } = self;
        let mut to_ask = noticed.iter().filter(|(_, whom)| whom == peer);
        let due = to_ask.any(|key| {
            compared
                .get(key)
                .is_none_or(|last| now.time.since(*last) >= PAUSE)
        });
        // Rate-limited, since an exchange can end without a comparison while another peer is being
        // asked.
        asked.retain(|_, last| now.time.since(*last) < STILL);
        let follows = due && !asked.contains_key(peer);
        if follows {
            asked.insert(peer.clone(), now.time);
        }
        follows
    }

    /// Selects the types to compare in full in this exchange.
    pub(super) fn begin_to_compare(
        &mut self,
        exchange: &mut Exchange,
        members: &Members,
        types: &[StateType],
        now: Time,
    ) -> Vec<StateType> {
        let Self {
            noticed,
            compared,
            sightings,
            ..
        } = self;
        let mut due = BTreeSet::new();
        compared.retain(|_, last| now.since(*last) < PAUSE);
        for state_type in types {
            let key = (state_type.clone(), exchange.peer.clone());
            if !compared.contains_key(&key) && noticed.remove(&key) {
                compared.insert(key, now);
                due.insert(state_type.clone());
            }
        }
        // Drop types that agree by now, and peers that are gone.
        noticed.retain(|(state_type, whom)| {
            if *whom == exchange.peer {
                types.contains(state_type)
            } else {
                members.is_live(whom)
            }
        });
        sightings.retain(|(state_type, ..), _| !due.contains(state_type));
        exchange.comparison.compares.clone_from(&due);
        due.into_iter().collect()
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
        let Some(open) = &exchange.opened else { return };
        for (name, theirs) in leases.types.iter().take(limits::ALL_TYPES_MAX) {
            let state_type = StateType::from(name);
            if !state_type.is_per_node()
                && store
                    .lease_hash(&state_type, cx.now.time + STILL)
                    .is_some_and(|mine| mine != *theirs)
                && open
                    .types
                    .iter()
                    .any(|(listed, digest)| listed == name && *digest == store.digest(&state_type))
            {
                cx.io.counters.digests_unexplained += 1;
                self.divergence
                    .noticed
                    .insert((state_type.clone(), exchange.peer.clone()));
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
        peer_dots: &Holdings,
        packet: &mut Packet,
    ) {
        let me = &members.me().body;
        let place = (me.node_id.clone(), me.epoch);
        if !self.of.is_per_node() || !self.is_above_floors() {
            return;
        }
        let Some(there) = peer_dots.dots.get(&place) else {
            return;
        };
        let here = store
            .holdings(&self.of)
            .dots
            .remove(&place)
            .unwrap_or_default();
        let mut gone = there
            .minus(&here)
            .intersection(store.ranges(&self.of, &place.0, place.1));
        gone.truncate(RANGES_PER_ENTRY);
        if !gone.is_empty() {
            let dots = vec![Dots::new(&self.of, &me.node_id, me.epoch, gone.to_wire())];
            packet.push(kind::BYGONE, &Bygone { dots });
        }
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
        let same = |state_type: &StateType| {
            peer_vectors
                .get(state_type)
                .is_some_and(|theirs| *theirs == self.store.vector(state_type))
        };
        let types = wants
            .types
            .iter()
            .filter_map(|name| self.store.kept_type(name));
        let same: BTreeSet<_> = types.filter(same).collect();
        // A side that has yet to apply deletions differs for a known reason, and a repair would
        // undo them.
        let behind = peer_vectors
            .iter()
            .filter(|(state_type, theirs)| self.store.is_below_floor(state_type, theirs))
            .map(|(state_type, _)| state_type);
        let behind: BTreeSet<_> = behind.cloned().collect();
        let purging: BTreeSet<_> = self
            .sync_state
            .purges
            .iter()
            .map(|((state_type, ..), _)| state_type)
            .chain(&behind)
            .cloned()
            .collect();
        if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
            exchange.comparison.behind = Some(behind);
        }
        for (dots, stays) in wants.vectors.iter().zip(&wants.stays) {
            let Some(state_type) = self.store.kept_type(&dots.state_type) else {
                continue;
            };
            let source = &dots.source;
            let epoch = dots.epoch;
            let mine = self.store.stays(&state_type, source, epoch);
            if mine == *stays || purging.contains(&state_type) {
                continue;
            }
            let known = peer_vectors.get(&state_type);
            // Registers depend only on their source's dots; any source may supersede a shared
            // record.
            let settled = same.contains(&state_type)
                || state_type.is_per_node()
                    && known.is_some_and(|known| {
                        self.store.knows_alike(&state_type, source, epoch, known)
                    });
            let known = known.and_then(|theirs| theirs.get(&(source.clone(), epoch)));
            let sighting = (state_type.clone(), source.clone(), epoch, [mine, *stays]);
            if settled
                || known == Some(self.store.ranges(&state_type, source, epoch))
                    && self
                        .sync
                        .divergence
                        .note_sighting(sighting, self.cx.io.entered)
            {
                self.cx.io.counters.digests_unexplained += 1;
                let whom = if has_live_owner(&self.cx.members, &state_type, source, epoch) {
                    source
                } else {
                    peer
                };
                self.sync
                    .divergence
                    .noticed
                    .insert((state_type, whom.clone()));
                self.begin_early_exchange(whom);
            }
        }
    }

    /// Adds the next records whose dots the peer knows but does not store, and returns whether
    /// there were any. The peer's own registers among them were superseded, and old records
    /// deleted, so those are purged here instead.
    pub(super) fn add_divergent(
        &mut self,
        peer: &NodeId,
        delta: &mut TypeDelta,
        packet: &mut Packet,
    ) -> bool {
        let epoch = self
            .cx
            .members
            .get(peer)
            .map_or(0, |member| member.body.epoch);
        while let Some((held, first)) = delta.held.take() {
            if first == 0 {
                delta.add_withdrawn(&self.cx.members, &self.store, &held, packet);
            }
            let theirs = (&delta.first, &held, (peer, epoch));
            let limit_ms = if delta.lists_all_held {
                deleted_if_before(&self.cx, &self.store, &delta.of)
            } else {
                None
            };
            let mut unheld =
                self.store
                    .unheld(&delta.of, theirs, limit_ms, first, FRAME_LEN, self.cx.now);
            delta.held = unheld.next.map(|next| (held, next));
            if !unheld.gone.is_empty()
                && !delta.of.is_per_node()
                && !self.store.knows_all(&delta.of, &delta.first)
            {
                unheld.gone.clear(); // a record on its way here may have replaced them
            }
            for ((source, epoch), dots) in unheld.gone {
                self.sync_state
                    .purges
                    .push_back(((delta.of.clone(), source, epoch), dots));
                self.cx
                    .io
                    .timers
                    .set_by(Timer::Purge, self.cx.now.time + PURGE_PAUSE);
            }
            for batch in &mut unheld.batches {
                self.restored.guesses.remove_from(&delta.of, batch);
            }
            unheld.batches.retain(|batch| !batch.records.is_empty());
            let sent = !unheld.batches.is_empty();
            for mut batch in unheld.batches {
                // A batch that cannot be signed is skipped; the next comparison finds it again.
                if self.sign_batch(&mut batch) {
                    packet.push(kind::ANEW, &batch);
                }
            }
            if sent {
                return true;
            }
        }
        false
    }

    /// Merges resent records.
    pub(super) fn on_resent(&mut self, peer: &NodeId, stream: StreamId, mut batch: RecordBatch) {
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else {
            return;
        };
        let Comparison {
            compares,
            behind,
            resent,
            ..
        } = &mut exchange.comparison;
        let state_type = StateType::from(&batch.state_type);
        if !compares.contains(&state_type) {
            return;
        }
        // The comparison was decided in an earlier exchange, and the peer may have restored an old
        // file since.
        match behind {
            _ if state_type.is_per_node() => {}
            None if exchange.brought <= WAITING_MAX => {
                resent.push(batch);
                return;
            }
            Some(behind) if !behind.contains(&state_type) => {}
            _ => return,
        }
        if batch.source != *peer
            && has_live_owner(&self.cx.members, &state_type, &batch.source, batch.epoch)
        {
            return;
        }
        self.verify_batch(peer, &mut batch, RecordPath::Resent);
        if batch
            .records
            .iter()
            .any(|record| self.store.is_doubled_by(&state_type, &batch, record))
        {
            // Two records under one dot prove a lie. Both are kept, so that replicas converge.
            self.cx.io.counters.dots_doubled += 1;
            if batch.source == self.me && batch.epoch >= self.cx.members.me().body.epoch {
                self.raise_epoch_for_records(peer, batch.epoch);
            } else if batch.source != self.me
                && self.cx.config.requires_signatures(&batch.state_type.name)
            {
                // Without signatures a relay could be the culprit.
                let what = "two different records under one sequence number";
                self.cx.report_equivocation(&batch.source, what);
            }
        }
        let mut effects = Vec::new();
        let healed = self.store.heal(&batch, self.cx.now, &mut effects);
        self.cx.io.counters.records_healed += healed;
        self.sync_state.note_change(self.cx.now.time);
        self.perform_effects(effects);
    }

    /// Accepts resent records of a type, as if this side had asked for a comparison.
    #[cfg(test)]
    pub(in crate::proto) fn expect_resent(&mut self, stream: StreamId, state_type: &StateType) {
        if let Some(exchange) = self.sync.exchanges.get_mut(&stream) {
            exchange.comparison.compares.insert(state_type.clone());
            exchange.comparison.behind.get_or_insert_default();
        }
    }
}

/// Adds the hashes of the shared records that expire. One that outlasts the tombstone of its
/// deletion can return like any other record, and would otherwise differ unnoticed until its end.
pub(super) fn add_leases(store: &Store, packet: &mut Packet, now: Now) {
    let shared = store
        .types()
        .into_iter()
        .take(limits::ALL_TYPES_MAX)
        .filter(|state_type| !state_type.is_per_node());
    let hashes = shared.filter_map(|state_type| {
        Some((
            (&state_type).into(),
            store.lease_hash(&state_type, now.time + STILL)?,
        ))
    });
    let types: Vec<_> = hashes.filter(|(_, hash)| *hash != 0).collect();
    if !types.is_empty() {
        packet.push(kind::LEASES, &LeaseHashes { types });
    }
}

/// The wall time before which a record that a peer knows and does not store counts as deleted
/// there.
///
/// Among honest nodes it always is, once its tombstone can have been collected. A malicious member
/// can fake that, but can also forge the tombstone of an unsigned record. A signed one must not
/// vanish without a signature.
fn deleted_if_before(cx: &Context, store: &Store, state_type: &StateType) -> Option<u64> {
    let is_forgeable =
        !state_type.is_per_node() && !cx.config.requires_signatures(state_type.as_str());
    let kept_ms = millis(store.kept_after_its_end(state_type));
    (is_forgeable && store.oldest_collected(state_type).is_some())
        .then(|| cx.now.wall_ms.saturating_sub(kept_ms))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::testing::lockstep::Lockstep;

    #[test]
    fn a_lease_that_one_node_has_kept_after_its_tombstone_is_deleted() {
        let state_type = StateType::shared("routes");
        let mut cluster = Lockstep::new(2, |config| config.tombstone_ttl = Duration::from_secs(30));
        let (now, value) = (cluster.now(), crate::Value::encode(&1).unwrap());
        let lease = crate::Options {
            ttl: Some(Duration::from_secs(3_600)),
            ..crate::Options::default()
        };
        cluster.cores[0]
            .broadcast(&state_type, "key", value, lease, now)
            .unwrap();
        cluster.agree(&[0, 1]);
        let (batches, _) =
            cluster.cores[0]
                .store
                .delta(&state_type, &Vector::new(), FRAME_LEN, now);
        cluster.write(0, &state_type, "key", None);
        cluster.agree(&[0, 1]);
        cluster.pass(Duration::from_secs(40));
        (0..2).for_each(|node| cluster.sweep(node));
        let now = cluster.now();
        assert_eq!(
            cluster.cores[1]
                .store
                .heal(&batches[0], now, &mut Vec::new()),
            1
        );
        assert_eq!(
            cluster.cores[0].store.digest(&state_type),
            cluster.cores[1].store.digest(&state_type)
        );
        cluster.exchange(0, 1);
        cluster.pass(Duration::from_secs(1));
        cluster.cores[1].as_of(now).purge();
        assert!(
            cluster
                .cores
                .iter()
                .all(|core| core.get(&state_type, "key").is_none())
        );
    }

    #[test]
    fn a_peer_that_has_missed_a_collected_tombstone_does_not_resend_the_record() {
        let state_type = StateType::shared("routes");
        let mut cluster = Lockstep::new(2, |config| config.tombstone_ttl = Duration::from_secs(30));
        cluster.write(0, &state_type, "key", Some(1));
        cluster.agree(&[0, 1]);
        cluster.write(0, &state_type, "key", None);
        cluster.pass(Duration::from_secs(40));
        cluster.sweep(0);
        let peer = cluster.cores[1].me.clone();
        cluster.cores[0]
            .sync
            .divergence
            .noticed
            .insert((state_type.clone(), peer));
        cluster.exchange(0, 1);
        assert!(
            cluster
                .cores
                .iter()
                .all(|core| core.get(&state_type, "key").is_none())
        );
    }
}
