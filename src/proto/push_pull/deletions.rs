//! Applies deletions whose tombstones have been collected. The peer sends *bygone* dots, which it knows but has no
//! record for, and records still stored under them here are purged.
//!
//! The peer judges by this node's vector of when it asked. A record that another node delivers after that is checked
//! here: if the peer covers its dot and has not sent it, it is bygone too.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{ENTRIES_MAX, Exchange};
use crate::{
    NodeId, StateChange, StateType, SyncableState,
    proto::{
        Now, Output, Protocol,
        store::{EntryKey, PAGE, Vector, ranges::Ranges},
        timers::Timer,
    },
    wire::{
        StreamId,
        codec::Malformed,
        message::{Bygone, Covers, RecordBatch, SpentDates, WireRecord},
    },
};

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
    /// Coverage of the affected types, applied together with the deletions. An abort in between would leave this node
    /// above the floor but with the deleted records.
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

impl Deletions {
    pub(super) fn concerns(&self, covers: &Covers) -> bool {
        let mut types = covers.vectors.iter().map(|dots| StateType::from(&dots.state_type));
        !self.types.is_empty() && types.any(|of| self.types.contains(&of))
    }

    /// Notes records of the peer's delta.
    pub(super) fn note_sent<K, B>(&mut self, place: &EntryKey, records: &[WireRecord<K, B>]) {
        if let Some(bypassing) = self.bypassing.get_mut(place) {
            *bypassing = bypassing.minus(&dots_of(records.iter()));
        }
    }

    /// Withholds coverage until the peer is done.
    pub(super) fn withhold(&mut self, covers: Covers, spent: SpentDates) {
        self.entries += covers.vectors.len();
        self.covered += covers.vectors.iter().map(|dots| dots.ranges.len()).sum::<usize>();
        self.is_too_much |= self.entries > ENTRIES_MAX || self.covered > WITHHELD_MAX;
        if self.is_too_much {
            self.withheld.clear();
        } else {
            self.withheld.push((covers, spent));
        }
    }
}

fn dots_of<'a, K: 'a, B: 'a>(records: impl Iterator<Item = &'a WireRecord<K, B>>) -> Ranges {
    let mut dots = Ranges::default();
    records.filter(|record| record.seq > 0).for_each(|record| _ = dots.insert(record.seq));
    dots
}

impl Protocol {
    /// Notes the new records of a batch in the exchanges that await another peer's delta. Call before merging it.
    pub(in crate::proto) fn note_bypassing<K, B>(
        &mut self,
        from: &NodeId,
        batch: &RecordBatch<WireRecord<K, B>>,
    ) {
        for exchange in self.sync.exchanges.values_mut() {
            let awaits = exchange.asked.is_some() && !exchange.heard_all && exchange.peer != *from;
            // Beyond the limit, a divergence repair finds the deleted records.
            if !awaits || exchange.bygone.bypassed > RANGES_MAX {
                continue;
            }
            let of = StateType::from(&batch.state_type);
            let known = self.store.ranges(&of, &batch.source, batch.epoch);
            let new =
                dots_of(batch.records.iter().filter(|record| !record.deleted && !known.contains(record.seq)));
            if !new.is_empty() {
                exchange.bygone.bypassed += new.len();
                exchange
                    .bygone
                    .bypassing
                    .entry((of, batch.source.clone(), batch.epoch))
                    .or_default()
                    .union(&new);
            }
        }
    }

    /// Removes the dots with a guessed expiry from a vector for a synced peer, so that it sends their records. It will not
    /// report them as bygone then, and neither those that the vector lacks anyway.
    pub(super) fn ask_for_guesses(&mut self, stream: StreamId, of: &StateType, vector: &mut Vector) {
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else { return };
        for (entry, mut guessed) in self.restored.guesses.dots(of) {
            match vector.get_mut(&entry) {
                Some(known) if exchange.unsynced => guessed = guessed.minus(known),
                Some(known) => *known = known.minus(&guessed),
                None => {}
            }
            exchange.bygone.bypassing.insert((of.clone(), entry.0, entry.1), guessed);
        }
    }

    /// Adds the records that came from other nodes, and that the peer covers without having sent them.
    pub(super) fn infer_bygone(&mut self, stream: StreamId, covers: &Covers) {
        let Some(Exchange { bygone: reported, .. }) = self.sync.exchanges.get_mut(&stream) else { return };
        for dots in &covers.vectors {
            let place = (StateType::from(&dots.state_type), dots.source.clone(), dots.epoch);
            let Some(bypassing) = reported.bypassing.get(&place) else { continue };
            let covered = Ranges::from_wire(&dots.ranges).unwrap_or_default();
            let gone = self.store.living(&place.0, &place.1, place.2, &bypassing.intersection(&covered));
            if !gone.is_empty() {
                reported.types.insert(place.0.clone());
                reported.dots.entry(place).or_default().union(&gone);
            }
        }
    }

    pub(super) fn on_bygone(&mut self, stream: StreamId, bygone: &Bygone) -> Result<(), Malformed> {
        for dots in &bygone.dots {
            let Some((of, ranges)) = self.kept_dots(dots) else { continue };
            let Some(Exchange { bygone: reported, .. }) = self.sync.exchanges.get_mut(&stream) else {
                return Ok(());
            };
            let place = (of, dots.source.clone(), dots.epoch);
            let Some((first, last)) = ranges.min().zip(ranges.max()) else { continue };
            if reported.last.insert(place.clone(), last).is_some_and(|before| before >= first) {
                return Err(Malformed("bygone dots that do not ascend"));
            }
            if reported.last.len() > ENTRIES_MAX {
                return Err(Malformed("bygone dots of more sources than a cluster may have"));
            }
            reported.ranges += ranges.len();
            reported.types.insert(place.0.clone());
            reported.dots.entry(place).or_default().append(&ranges);
            if reported.ranges > RANGES_MAX {
                reported.ranges = 0;
                for ((of, source, epoch), ranges) in &mut reported.dots {
                    *ranges = self.store.living(of, source, *epoch, ranges);
                }
            }
        }
        Ok(())
    }

    /// Applies the deletions and the withheld coverage once the peer is done.
    pub(super) fn settle_bygone(&mut self, peer: &NodeId, stream: StreamId, now: Now) {
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else { return };
        let withheld = std::mem::take(&mut exchange.bygone.withheld);
        for (covers, _) in &withheld {
            self.infer_bygone(stream, covers); // more records may have arrived since
        }
        let Some(exchange) = self.sync.exchanges.get_mut(&stream) else { return };
        let Deletions { dots, types, is_too_much, .. } = std::mem::take(&mut exchange.bygone);
        if dots.is_empty() {
            return;
        }
        if is_too_much {
            self.io.counters.bygone_refused += 1;
            return;
        }
        // A refused record may be the one that superseded a dot, so its type waits for a later exchange.
        let mut left: BTreeSet<StateType> = exchange.refused.keys().map(|(of, _, _)| of.clone()).collect();
        let mut owners: BTreeSet<(StateType, NodeId)> = BTreeSet::new();
        let mut under_way: usize = self.sync_state.purges.iter().map(|(_, ranges)| ranges.len()).sum();
        let mut begins = false;
        for ((of, source, epoch), ranges) in dots {
            if under_way > 2 * RANGES_MAX {
                left.insert(of.clone());
            }
            if left.contains(&of) {
                self.io.counters.bygone_refused += 1;
            } else if self.may_report_bygone(peer, &of, &source, epoch) {
                // A purge blocks exchanges of its type, so skip empty ones.
                let by_owner = self.has_live_owner(&of, &source, epoch);
                if self.store.holds_any(&of, (&source, epoch), &ranges, by_owner) {
                    under_way += ranges.len();
                    self.sync_state.purges.push_back(((of, source, epoch), ranges));
                    begins = true;
                }
            } else {
                self.io.counters.bygone_refused += 1;
                // Keep the coverage of this node's own dots: only it can report invented dots of its earlier epochs as
                // bygone, so it must learn of them.
                if source != self.me {
                    owners.insert((of, source));
                }
            }
        }
        for (covers, spent) in withheld {
            let reported = covers.vectors.iter().cloned().zip(covers.floors);
            let reported = reported.filter(|(dots, _)| {
                let of = StateType::from(&dots.state_type);
                !left.contains(&of) && !owners.contains(&(of, dots.source.clone()))
            });
            let (vectors, floors) = reported.unzip();
            self.take_covers(peer, stream, &Covers { vectors, floors }, now);
            self.take_spent(&covers.vectors, &spent, now);
        }
        for (_, owner) in owners {
            self.begin_early_exchange(&owner, now);
        }
        // Other exchanges may be sending the purged records, or bygone dots that are now incomplete.
        let sends = |exchange: &Exchange| {
            let parts = exchange.plan.iter().flat_map(|plan| &plan.types);
            parts.into_iter().any(|part| types.contains(&part.of) && !part.is_above_floors())
        };
        let others = self
            .sync
            .exchanges
            .iter()
            .filter(|(other, exchange)| **other != stream && (begins || sends(exchange)));
        for other in others.map(|(other, _)| *other).collect::<Vec<_>>() {
            self.reset_exchange(other);
        }
        self.purge(now);
    }

    /// Drops a peer's observations of the types that it has just listed as disabled. It removed them when it switched
    /// the type off, and exchanges skip that type, so tombstones that were lost would never come again.
    pub(in crate::proto) fn purge_withdrawn(&mut self, peer: &NodeId, now: Now) {
        let Some(member) = self.members.get(peer) else { return };
        for of in member.notes().disabled.iter().filter(|of| of.stops_counting_at_death()) {
            let epoch = member.body.epoch;
            let living = self.store.living(of, peer, epoch, self.store.ranges(of, peer, epoch));
            if !living.is_empty() && !self.sync_state.is_purging(of) {
                self.sync_state.purges.push_back(((of.clone(), peer.clone(), epoch), living));
                self.io.timers.set_by(Timer::Purge, now.time);
            }
        }
    }

    /// Whether a peer may report a deletion. Any member can delete a shared record, but only its owner a register,
    /// unless the owner is gone, or is this node and has forgotten what its earlier epochs removed.
    fn may_report_bygone(&self, peer: &NodeId, of: &StateType, source: &NodeId, epoch: u64) -> bool {
        let forgotten = if *source == self.me {
            epoch < self.members.me().body.epoch
        } else {
            !self.members.is_live(source)
        };
        !of.is_per_node() || peer == source || forgotten
    }

    /// Drops the next page of deleted records.
    pub(in crate::proto) fn purge(&mut self, now: Now) {
        const MOST: usize = PAGE as usize;
        let mut looked_at = 0; // records, and ranges that held none
        while looked_at < MOST
            && let Some(((of, source, epoch), ranges)) = self.sync_state.purges.pop_front()
        {
            // If the owner reported the dots, a tombstone under them is forged and hides the real record.
            let by_owner = self.has_live_owner(&of, &source, epoch);
            let mut rest = None;
            for (lo, hi) in ranges.iter() {
                if looked_at >= MOST {
                    rest = Some(lo);
                    break;
                }
                let (dropped, next) = self.store.drop_bygone(&of, (&source, epoch), (lo, hi), by_owner);
                looked_at += if next.is_some() { MOST } else { 1 + dropped.len() };
                for old in dropped {
                    self.forget_bygone(old, epoch, now);
                }
                if next.is_some() {
                    rest = next;
                    break;
                }
            }
            if let Some(first) = rest {
                self.sync_state.purges.push_front(((of, source, epoch), ranges.from(first)));
            }
        }
        if !self.sync_state.purges.is_empty() {
            self.io.timers.set(Timer::Purge, now.time + PURGE_PAUSE);
        }
    }

    fn forget_bygone(&mut self, old: SyncableState, epoch: u64, now: Now) {
        self.io.counters.records_bygone += 1;
        self.sync_state.note_change(now.time);
        self.io.outputs.push_back(Output::Apply(old.gone()));
        self.emit_dropped(StateChange::Removed { old }, epoch);
    }
}
