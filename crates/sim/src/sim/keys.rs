//! The scenario of `simulate keys`: through all faults, no key is lost and no deleted key returns.
//!
//! Each key is written once, and removed at most once. Most nodes restart without state or with an
//! old state file, so a write counts only once the *reference node* has stored it. That is the
//! first node, whose disk always works. In two of three runs, a simulated day lasts 30 s, so that
//! faults outlast tombstones and the memory of ended epochs.

use std::{collections::BTreeSet, time::Duration};

use phalanx_proto::{
    NodeId,
    types::state::{Options, StateType, Value},
};

use crate::sim::{WALL_BASE_MS, World, Zones, fault_kinds::ScheduledFault, micros};

const HOUR_MS: i64 = 3_600_000;
const DAY_MS: u64 = 86_400_000;
/// One sim seed in this number keeps the full length of a day.
const FULL_DAY_SEED_PERIOD: u64 = 3;
/// The chance that each optional kind of fault is part of a run.
const FAULT_KIND_PERCENT: u32 = 35;
const SHORT_DAY: Duration = Duration::from_secs(30);
/// A lease is a key with this time to live. It outlasts the run, but not a boot with a wrong clock.
const LEASE_TTL: Duration = Duration::from_hours(10);
/// The number of keys above which one is removed for each new one.
const TARGET_KEYS: usize = 8;
/// A value of this length takes seconds on a low-bandwidth link.
const LARGE_VALUE_LEN: usize = 40_000;
/// One new key in `LEASE_ODDS` is a lease, and one in `LARGE_VALUE_ODDS` has a large value.
const LEASE_ODDS: u32 = 4;
const LARGE_VALUE_ODDS: u32 = 16;
/// The keys are checked at this interval, fewer than `CHECKS_PER_WRITE_BOUND` times after each
/// write.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const CHECKS_PER_WRITE_BOUND: u32 = 8;
/// Peers refuse an epoch that begins more than this offset after the start of the run. Only a clock
/// that is years ahead produces one.
const REFUSED_EPOCH_OFFSET_MS: u64 = 365 * DAY_MS;
/// A clock that is behind by more than this limit is corrected at the end. Otherwise its difference
/// from a node that booted 12 h ahead would exceed the day by which clocks may differ.
const CLOCK_LAG_MAX_MS: i64 = 8 * HOUR_MS;
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(300);
/// The kinds of faults that are excluded when the day is short. They make a node republish its
/// records under new dots, or leave clocks many simulated days apart. During a partition that
/// outlasts a tombstone, either may legitimately resurrect a key.
const FAULTS_NEEDING_FULL_DAYS: [ScheduledFault; 3] = [
    ScheduledFault::ClockJumps,
    ScheduledFault::LostEpochs,
    ScheduledFault::Twins,
];

/// The state of each key, as the reference node has observed it.
#[derive(Debug, Default)]
pub(crate) struct KeyLedger {
    /// The number of keys written.
    pub(crate) written: usize,
    /// Keys that the reference node has stored, and that nobody has removed.
    pub(crate) live: BTreeSet<String>,
    /// Keys that were removed, and that the reference node still stores.
    pending_removal: BTreeSet<String>,
    /// Keys that were removed, and that the reference node no longer stores.
    pub(crate) deleted: BTreeSet<String>,
    /// Keys that the reference node removed while peers refused its epoch. A restart loses such
    /// writes, so the key may or may not return.
    undecided: BTreeSet<String>,
}

impl KeyLedger {
    /// Checks the keys that the reference node stores, and updates the ledger. Keys for which
    /// `is_excused` holds may be missing temporarily.
    pub(crate) fn observe(
        &mut self,
        mut stored: BTreeSet<String>,
        is_excused: impl Fn(&str) -> bool,
    ) -> Result<(), String> {
        stored.retain(|key| !self.undecided.contains(key));

        if let Some(key) = stored.intersection(&self.deleted).next() {
            return Err(format!("the deleted key {key} has returned"));
        }
        if let Some(key) = self.live.difference(&stored).find(|key| !is_excused(key)) {
            return Err(format!("the key {key} is lost"));
        }

        // A removal is complete once the key is absent, unless the absence may be temporary.
        for key in std::mem::take(&mut self.pending_removal) {
            if stored.contains(&key) || is_excused(&key) {
                self.pending_removal.insert(key);
            } else {
                self.deleted.insert(key);
            }
        }

        stored.retain(|key| !self.pending_removal.contains(key));
        self.live.extend(stored);
        Ok(())
    }
}

fn routes() -> StateType {
    StateType::shared("routes")
}

/// Runs `nodes` nodes through `duration` of faults.
///
/// # Panics
/// If a key is lost or returns, or the nodes do not agree in the end.
pub(crate) fn run_key_scenario(world: &mut World, nodes: usize, duration: Duration) -> KeyLedger {
    // The per-step checks assume that no record is learnt twice.
    world.is_checked = false;

    let has_short_day = !world.seed.is_multiple_of(FULL_DAY_SEED_PERIOD);
    if has_short_day {
        world.settings.tombstone_ttl = SHORT_DAY;
        world.settings.dead_node_reclaim = SHORT_DAY * 2;
    }
    world.zones = Zones::for_seed(world.seed, world.link);

    let reference = world.start(nodes).swap_remove(0);
    world.nodes_with_disk.insert(reference.clone());
    world.run_to_agreement(Duration::from_secs(60));

    let mut fault_kinds = world.draw_subset(ScheduledFault::all(), FAULT_KIND_PERCENT);
    fault_kinds.extend([
        ScheduledFault::OldFiles,
        ScheduledFault::ClockSteps,
        ScheduledFault::Nats,
        ScheduledFault::SlowLinks,
        ScheduledFault::Joins,
    ]);
    if has_short_day {
        fault_kinds.retain(|kind| !FAULTS_NEEDING_FULL_DAYS.contains(kind));
    }
    world.schedule_faults(&fault_kinds, duration);
    world.joins_remaining = 2;

    let mut ledger = KeyLedger::default();
    let end = world.now + micros(duration);
    while world.now < end {
        write(world, &reference, &mut ledger);
        let check_count = world.rng.u32(1..CHECKS_PER_WRITE_BOUND);
        for _ in 0..check_count {
            world.run(CHECK_INTERVAL);
            check_keys(world, &reference, &mut ledger, is_lease);
        }
    }

    // Restart all stopped nodes, since the members of a zone that is entirely down would stay
    // suspect.
    for node in world.names.clone() {
        if !world.is_up(&node) {
            world.restart(&node);
        }
    }

    world.run(Duration::from_secs(10)); // until the last clock is set back
    for (node, offset_ms) in world.wall_offsets.clone() {
        if offset_ms < -CLOCK_LAG_MAX_MS {
            world.jump_clock(&node, -offset_ms);
        }
    }

    world.run_to_agreement(CONVERGENCE_TIMEOUT);
    let excuses_nothing = |_: &str| false;
    check_keys(world, &reference, &mut ledger, excuses_nothing);
    ledger
}

fn is_lease(key: &str) -> bool {
    key.starts_with("lease")
}

/// Checks the reference node's keys against the ledger. Leases are excused during faults: after a
/// boot with a wrong clock they are absent until a peer answers.
fn check_keys(
    world: &mut World,
    reference: &NodeId,
    ledger: &mut KeyLedger,
    is_excused: fn(&str) -> bool,
) {
    let records = world.process(reference).core.states(&routes());
    let stored = records.into_iter().map(|record| record.key).collect();

    let result = ledger.observe(stored, is_excused);
    world.require(reference.as_str(), result);
}

/// Adds a key at a random node, or removes one if there are enough.
fn write(world: &mut World, reference: &NodeId, ledger: &mut KeyLedger) {
    let live = world.live();
    let Some(writer) = world.rng.choice(live) else {
        return;
    };

    if ledger.live.len() > TARGET_KEYS {
        remove_key(world, &writer, reference, ledger);
    } else {
        add_key(world, &writer, ledger);
    }
}

fn remove_key(world: &mut World, writer: &NodeId, reference: &NodeId, ledger: &mut KeyLedger) {
    let Some(key) = world.rng.choice(&ledger.live).cloned() else {
        return;
    };
    let tombstone = world.remove(writer, &routes(), &key);
    if tombstone.is_none() {
        return;
    }

    ledger.live.remove(&key);

    let (epoch, _) = world.process(writer).core.epoch_and_clock();
    let is_refused = writer == reference && epoch > WALL_BASE_MS + REFUSED_EPOCH_OFFSET_MS;
    if is_refused {
        ledger.undecided.insert(key);
    } else {
        ledger.pending_removal.insert(key);
    }
}

fn add_key(world: &mut World, writer: &NodeId, ledger: &mut KeyLedger) {
    ledger.written += 1;
    let has_lease = world.rng.u32(..LEASE_ODDS) == 0;
    let prefix = if has_lease { "lease" } else { "key" };
    let key = format!("{prefix}-{}", ledger.written);

    let is_large = world.rng.u32(..LARGE_VALUE_ODDS) == 0;
    let len = if is_large { LARGE_VALUE_LEN } else { 1 };
    let value = Value::encode(&"x".repeat(len)).expect("a string can be encoded");

    let options = Options {
        ttl: has_lease.then_some(LEASE_TTL),
        ..Options::default()
    };
    world.broadcast_with(writer, &routes(), &key, value, options);
}
