//! Applies deletions whose tombstones have been collected. The peer sends *bygone* dots, which it
//! knows but has no record for, and records still stored under them here are purged.
//!
//! The peer judges by this node's vector of when it asked. A record that another node delivers
//! after that is checked here: if the peer covers its dot and has not sent it, it is bygone too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{ENTRIES_MAX, Exchange, PushPull};
use crate::proto::store::PAGE;
use crate::proto::{Context, EntryKey, Members, Protocol, Ranges, Store, SyncState, Timer, Vector};
use crate::wire::{Covers, Dots, Malformed, RecordBatch, SpentDates, StreamId, WireRecord};
use crate::{NodeId, StateType};

/// Above this many ranges, only the dots of live local records are kept.
const RANGES_MAX: usize = 1 << 18;
/// The most coverage ranges withheld; enough for millions of records in any write pattern.
const WITHHELD_MAX: usize = 1 << 22;
/// The pause between pages, so that other work waits for one page at most.
pub(super) const PURGE_PAUSE: Duration = Duration::from_millis(1);

/// The bygone dots received in one exchange.
#[derive(Clone, Debug, Default)]
pub(super) struct Deletions {
    dots: BTreeMap<EntryKey, Ranges>,
    /// The last dot received per entry, to check that they ascend.
    last: BTreeMap<EntryKey, u64>,
    ranges: usize,
    types: BTreeSet<StateType>,
    /// Coverage of the affected types, applied together with the deletions. An abort in between
    /// would leave this node above the floor but with the deleted records.
    withheld: Vec<(Covers, SpentDates)>,
    /// The entries and ranges in `withheld`. If either exceeds its limit, everything is discarded.
    entries: usize,
    covered: usize,
    is_too_much: bool,
    /// The dots of live records that the wants did not list, and that the peer has not sent.
    bypassing: BTreeMap<EntryKey, Ranges>,
    /// The ranges ever added to `bypassing`.
    bypassed: usize,
}

/// The reported deletions that are not applied, and whose coverage is therefore left out.
struct Unapplied {
    types: BTreeSet<StateType>,
    /// Registers whose deletion only their owner may report.
    owners: BTreeSet<(StateType, NodeId)>,
}

impl Deletions {
    pub(super) fn concerns(&self, covers: &Covers) -> bool {
        let mut types = covers
            .vectors
            .iter()
            .map(|dots| StateType::from(&dots.state_type));
        !self.types.is_empty() && types.any(|state_type| self.types.contains(&state_type))
    }

    /// Notes records of the peer's delta.
    pub(super) fn note_sent<K, B>(&mut self, entry_key: &EntryKey, records: &[WireRecord<K, B>]) {
        if let Some(bypassing) = self.bypassing.get_mut(entry_key) {
            *bypassing = bypassing.minus(&dots_of(records.iter()));
        }
    }

    /// Withholds coverage until the peer is done.
    pub(super) fn withhold(&mut self, covers: Covers, spent: SpentDates) {
        self.entries += covers.vectors.len();
        self.covered += covers
            .vectors
            .iter()
            .map(|dots| dots.ranges.len())
            .sum::<usize>();
        self.is_too_much |= self.entries > ENTRIES_MAX || self.covered > WITHHELD_MAX;
        if self.is_too_much {
            self.withheld.clear();
        } else {
            self.withheld.push((covers, spent));
        }
    }

    /// Adds bygone dots that the peer reports.
    pub(super) fn add(
        &mut self,
        store: &Store,
        entry_key: EntryKey,
        ranges: &Ranges,
    ) -> Result<(), Malformed> {
        let Some((first, last)) = ranges.min().zip(ranges.max()) else {
            return Ok(());
        };
        let previous = self.last.insert(entry_key.clone(), last);
        if previous.is_some_and(|previous| previous >= first) {
            return Err(Malformed("bygone dots that do not ascend"));
        }
        if self.last.len() > ENTRIES_MAX {
            return Err(Malformed(
                "bygone dots of more sources than a cluster may have",
            ));
        }
        self.ranges += ranges.len();
        self.types.insert(entry_key.0.clone());
        self.dots.entry(entry_key).or_default().append(ranges);
        if self.ranges > RANGES_MAX {
            self.ranges = 0;
            for ((state_type, source, epoch), ranges) in &mut self.dots {
                *ranges = store.living(state_type, source, *epoch, ranges);
            }
        }
        Ok(())
    }

    /// Adds the records that came from other nodes, and that the peer covers without having sent
    /// them.
    pub(super) fn infer(&mut self, store: &Store, covers: &Covers) {
        for dots in &covers.vectors {
            let entry_key = dots.entry_key();
            let Some(bypassing) = self.bypassing.get(&entry_key) else {
                continue;
            };
            let covered = Ranges::from_wire(&dots.ranges).unwrap_or_default();
            let gone = store.living(
                &entry_key.0,
                &entry_key.1,
                entry_key.2,
                &bypassing.intersection(&covered),
            );
            if !gone.is_empty() {
                self.types.insert(entry_key.0.clone());
                self.dots.entry(entry_key).or_default().union(&gone);
            }
        }
    }
}

impl Unapplied {
    /// The part of the peer's coverage that holds without these deletions.
    fn remove_from(&self, vectors: &[Dots], floors: Vec<u64>) -> Covers {
        let holds = |(dots, _): &(Dots, u64)| {
            let state_type = StateType::from(&dots.state_type);
            !self.types.contains(&state_type)
                && !self.owners.contains(&(state_type, dots.source.clone()))
        };
        let (vectors, floors) = vectors.iter().cloned().zip(floors).filter(holds).unzip();
        Covers { vectors, floors }
    }
}

impl PushPull {
    /// Notes the new records of a batch in the exchanges that await another peer's delta. Call
    /// before merging it.
    pub(in crate::proto) fn note_bypassing<K, B>(
        &mut self,
        store: &Store,
        from: &NodeId,
        batch: &RecordBatch<WireRecord<K, B>>,
    ) {
        for exchange in self.exchanges.values_mut() {
            let awaits = exchange.awaits_delta() && exchange.peer != *from;
            // Beyond the limit, a divergence repair finds the deleted records.
            if !awaits || exchange.bygone.bypassed > RANGES_MAX {
                continue;
            }
            let state_type = StateType::from(&batch.state_type);
            let known = store.ranges(&state_type, &batch.source, batch.epoch);
            let new = dots_of(
                batch
                    .records
                    .iter()
                    .filter(|record| !record.deleted && !known.contains(record.seq)),
            );
            if !new.is_empty() {
                let Deletions {
                    bypassing,
                    bypassed,
                    ..
                } = &mut exchange.bygone;
                *bypassed += new.len();
                bypassing
                    .entry((state_type, batch.source.clone(), batch.epoch))
                    .or_default()
                    .union(&new);
            }
        }
    }
}

impl Exchange {
    /// Removes dots from a vector for a synced peer, so that it sends their records again. It will
    /// not report them as bygone then, and neither those that the vector lacks anyway.
    pub(super) fn ask_again_for(
        &mut self,
        dots: Vector,
        state_type: &StateType,
        vector: &mut Vector,
    ) {
        for (entry, mut requested) in dots {
            match vector.get_mut(&entry) {
                Some(known) if self.unsynced => requested = requested.minus(known),
                Some(known) => *known = known.minus(&requested),
                None => {}
            }
            self.bygone
                .bypassing
                .entry((state_type.clone(), entry.0, entry.1))
                .or_default()
                .union(&requested);
        }
    }

    /// Queues the purges of the bygone dots that this peer may report.
    fn queue_purges(
        &self,
        cx: &mut Context,
        store: &Store,
        sync_state: &mut SyncState,
        dots: BTreeMap<EntryKey, Ranges>,
    ) -> Unapplied {
        // A refused record may be the one that superseded a dot, so its type waits for a later
        // exchange.
        let mut types: BTreeSet<StateType> = self
            .refused
            .keys()
            .map(|(state_type, _, _)| state_type.clone())
            .collect();
        let mut owners: BTreeSet<(StateType, NodeId)> = BTreeSet::new();
        let mut queued_ranges: usize = sync_state
            .purges
            .iter()
            .map(|(_, ranges)| ranges.len())
            .sum();

        for ((state_type, source, epoch), ranges) in dots {
            if queued_ranges > 2 * RANGES_MAX {
                types.insert(state_type.clone());
            }
            if types.contains(&state_type) {
                cx.io.counters.bygone_refused += 1;
            } else if may_report_bygone(&cx.members, &self.peer, &state_type, &source, epoch) {
                // A purge blocks exchanges of its type, so skip empty ones.
                let by_owner = has_live_owner(&cx.members, &state_type, &source, epoch);
                if store.holds_any(&state_type, (&source, epoch), &ranges, by_owner) {
                    queued_ranges += ranges.len();
                    sync_state
                        .purges
                        .push_back(((state_type, source, epoch), ranges));
                }
            } else {
                cx.io.counters.bygone_refused += 1;
                // Keep the coverage of this node's own dots: only it can report invented dots of
                // its earlier epochs as bygone, so it must learn of them.
                if source != cx.members.me().body.node_id {
                    owners.insert((state_type, source));
                }
            }
        }
        Unapplied { types, owners }
    }
}

impl SyncState {
    /// Drops a peer's observations of the types that it has just listed as disabled. It removed
    /// them when it switched the type off, and exchanges skip that type, so tombstones that were
    /// lost would never come again.
    pub(in crate::proto) fn purge_withdrawn(
        &mut self,
        cx: &mut Context,
        store: &Store,
        peer: &NodeId,
    ) {
        let Some(member) = cx.members.get(peer) else {
            return;
        };
        for state_type in member
            .notes()
            .disabled
            .iter()
            .filter(|state_type| state_type.stops_counting_at_death())
        {
            let epoch = member.body.epoch;
            let living = store.living(
                state_type,
                peer,
                epoch,
                store.ranges(state_type, peer, epoch),
            );
            if !living.is_empty() && !self.is_purging(state_type) {
                self.purges
                    .push_back(((state_type.clone(), peer.clone(), epoch), living));
                cx.io.timers.set_by(Timer::Purge, cx.now.time);
            }
        }
    }
}

impl Protocol {
    /// Applies the deletions and the withheld coverage once the peer is done.
    pub(super) fn settle_bygone(&mut self, peer: &NodeId, stream: StreamId) {
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else {
            return;
        };
        let withheld = std::mem::take(&mut exchange.bygone.withheld);
        for (covers, _) in &withheld {
            exchange.bygone.infer(&self.store, covers); // more records may have arrived since
        }
        let Deletions {
            dots,
            types,
            is_too_much,
            ..
        } = std::mem::take(&mut exchange.bygone);
        if dots.is_empty() {
            return;
        }
        if is_too_much {
            self.cx.io.counters.bygone_refused += 1;
            return;
        }
        let queued = self.sync_state.purges.len();
        let unapplied =
            exchange.queue_purges(&mut self.cx, &self.store, &mut self.sync_state, dots);
        let begins = self.sync_state.purges.len() > queued;
        for (covers, spent) in withheld {
            self.take_covers(
                peer,
                stream,
                &unapplied.remove_from(&covers.vectors, covers.floors),
            );
            self.store.take_spent(&covers.vectors, &spent, self.cx.now);
        }
        for (_, owner) in unapplied.owners {
            self.begin_early_exchange(&owner);
        }
        // Other exchanges may be sending the purged records, or bygone dots that are now
        // incomplete.
        let sends = |other: &Exchange| {
            other
                .plan
                .as_ref()
                .is_some_and(|plan| plan.sends_bygone_of(&types))
        };
        for other in self
            .sync
            .streams_where(|other| other.stream != stream && (begins || sends(other)))
        {
            self.sync.reset(&mut self.cx.io, other);
        }
        self.purge();
    }

    /// Drops the next page of deleted records.
    pub(in crate::proto) fn purge(&mut self) {
        const MOST: usize = PAGE as usize;
        let mut looked_at = 0; // records, and ranges that held none
        while looked_at < MOST
            && let Some(((state_type, source, epoch), ranges)) = self.sync_state.purges.pop_front()
        {
            // If the owner reported the dots, a tombstone under them is forged and hides the real
            // record.
            let by_owner = has_live_owner(&self.cx.members, &state_type, &source, epoch);
            let mut rest = None;
            for (lo, hi) in ranges.iter() {
                if looked_at >= MOST {
                    rest = Some(lo);
                    break;
                }
                let (dropped, next) =
                    self.store
                        .drop_bygone(&state_type, (&source, epoch), (lo, hi), by_owner);
                looked_at += if next.is_some() {
                    MOST
                } else {
                    1 + dropped.len()
                };
                if !dropped.is_empty() {
                    self.sync_state.note_change(self.cx.now.time);
                }
                self.cx.io.counters.records_bygone += dropped.len() as u64;
                self.emit_deleted(dropped.into_iter().map(|old| (old, epoch)));
                if next.is_some() {
                    rest = next;
                    break;
                }
            }
            if let Some(first) = rest {
                self.sync_state
                    .purges
                    .push_front(((state_type, source, epoch), ranges.within(first, u64::MAX)));
            }
        }
        if !self.sync_state.purges.is_empty() {
            self.cx
                .io
                .timers
                .set(Timer::Purge, self.cx.now.time + PURGE_PAUSE);
        }
    }
}

/// Whether a peer may report a deletion. Any member can delete a shared record, but only its owner
/// a register, unless the owner is gone, or is this node and has forgotten what its earlier epochs
/// removed.
fn may_report_bygone(
    members: &Members,
    peer: &NodeId,
    state_type: &StateType,
    source: &NodeId,
    epoch: u64,
) -> bool {
    let me = &members.me().body;
    let is_owner_gone = if *source == me.node_id {
        epoch < me.epoch
    } else {
        !members.is_live(source)
    };
    !state_type.is_per_node() || peer == source || is_owner_gone
}

/// Whether these are registers of a live peer's current epoch. Only that owner may repair them, or
/// other nodes would restore and purge them for each other endlessly.
pub(super) fn has_live_owner(
    members: &Members,
    state_type: &StateType,
    source: &NodeId,
    epoch: u64,
) -> bool {
    let owner = members
        .get(source)
        .filter(|owner| owner.is_live() && *source != members.me().body.node_id);
    state_type.is_per_node() && owner.is_some_and(|owner| epoch >= owner.body.epoch)
}

fn dots_of<'a, K: 'a, B: 'a>(records: impl Iterator<Item = &'a WireRecord<K, B>>) -> Ranges {
    records
        .map(|record| record.seq)
        .filter(|seq| *seq > 0)
        .collect()
}
