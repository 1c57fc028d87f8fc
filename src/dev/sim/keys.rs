//! The scenario of `simulate keys`: through all faults, no key is lost and no deleted key returns.
//!
//! Each key is written once, and removed at most once. Most nodes restart without state or with an
//! old state file, so a write counts only from when the *witness* has it: the first node, whose
//! disk always works. In two of three runs a day is 30 s, so that faults outlast tombstones and the
//! memory of ended epochs.

use std::{collections::BTreeSet, time::Duration};

use crate::{
    NodeId, Options, StateType, Value,
    dev::sim::{WALL_BASE_MS, World, Zones, fault_kinds::Trouble, micros},
};

const SHORT_DAY: Duration = Duration::from_secs(30);
/// A lease outlasts the run, but not a boot with a wrong clock.
const LEASE: Duration = Duration::from_secs(10 * 3_600);
/// The number of keys above which one is removed for each new one.
const KEYS: usize = 8;
/// A value of this length takes seconds on a slow link.
const LARGE: usize = 40_000;
/// Only a clock that is years ahead begins an epoch this long after the start of the run.
const REFUSED_FROM_MS: u64 = 365 * 86_400_000;
/// A clock that has gone back further is set right in the end. With a boot 12 h ahead, it would
/// exceed the day by which clocks may differ.
const BEHIND_MAX_MS: i64 = 8 * 3_600_000;
const AGREE_WITHIN: Duration = Duration::from_secs(300);
/// Kinds that make a node write its records again under new dots, or leave clocks apart by many
/// short days. Behind a cut that outlasts a tombstone, either is allowed to bring a key back.
const BEYOND_SHORT_DAYS: [Trouble; 3] = [Trouble::ClockJumps, Trouble::LostEpochs, Trouble::Twins];

/// The keys by the witness's knowledge.
#[derive(Debug, Default)]
pub(crate) struct KeyLedger {
    pub(crate) written: usize,
    /// Keys that it has had, and that nobody has removed.
    pub(crate) kept: BTreeSet<String>,
    /// Keys that were removed, and that it still has.
    removed: BTreeSet<String>,
    pub(crate) deleted: BTreeSet<String>,
    /// Keys that it removed while peers refused its epoch. A restart loses such writes, so either
    /// outcome is right.
    undecided: BTreeSet<String>,
}

impl KeyLedger {
    /// Takes note of the witness's keys. It may lack `excused` ones for the moment.
    pub(crate) fn see(
        &mut self,
        mut stored: BTreeSet<String>,
        is_excused: impl Fn(&str) -> bool,
    ) -> Result<(), String> {
        stored.retain(|key| !self.undecided.contains(key));
        if let Some(key) = stored.intersection(&self.deleted).next() {
            return Err(format!("the deleted key {key} has returned"));
        }
        if let Some(key) = self.kept.difference(&stored).find(|key| !is_excused(key)) {
            return Err(format!("the key {key} is lost"));
        }
        let is_gone = |key: &String| !stored.contains(key) && !is_excused(key);
        let (gone, pending): (BTreeSet<_>, _) = std::mem::take(&mut self.removed)
            .into_iter()
            .partition(is_gone);
        self.removed = pending;
        self.deleted.extend(gone);
        self.kept
            .extend(stored.into_iter().filter(|key| !self.removed.contains(key)));
        Ok(())
    }
}

fn routes() -> StateType {
    StateType::shared("routes")
}

/// Runs `nodes` nodes through `span` of faults.
///
/// # Panics
/// If a key is lost or returns, or the nodes do not agree in the end.
pub(crate) fn keep_keys(world: &mut World, nodes: usize, duration: Duration) -> KeyLedger {
    world.checked = false; // the checkers of each step assume that no record is learnt twice
    let has_short_day = !world.seed.is_multiple_of(3);
    if has_short_day {
        world.settings.tombstone_ttl = SHORT_DAY;
        world.settings.dead_node_reclaim = SHORT_DAY * 2;
    }
    world.zones = Zones::drawn(world.seed, world.link);
    let reference = world.start(nodes).swap_remove(0);
    world.has_disk.insert(reference.clone());
    world.run_to_agreement(Duration::from_secs(60));
    let mut fault_kinds: BTreeSet<_> = Trouble::all()
        .filter(|_| world.rng.u32(..100) < 35)
        .collect();
    fault_kinds.extend([
        Trouble::OldFiles,
        Trouble::ClockSteps,
        Trouble::Nats,
        Trouble::SlowLinks,
        Trouble::Joins,
    ]);
    fault_kinds.retain(|kind| !has_short_day || !BEYOND_SHORT_DAYS.contains(kind));
    world.plan(&fault_kinds, duration);
    world.joins_left = 2;
    let (mut ledger, end) = (KeyLedger::default(), world.now + micros(duration));
    while world.now < end {
        write(world, &reference, &mut ledger);
        for _ in 0..world.rng.u32(1..8) {
            world.run(Duration::from_millis(500));
            look(world, &reference, &mut ledger, |key| {
                key.starts_with("lease")
            });
        }
    }
    // The members of a lost zone would stay suspect.
    for node in world.names.clone() {
        if !world.is_up(&node) {
            world.restart(&node);
        }
    }
    world.run(Duration::from_secs(10)); // until the last clock is set back
    for (node, offset) in world.wall_offsets.clone() {
        if offset < -BEHIND_MAX_MS {
            world.jump_clock(&node, -offset);
        }
    }
    world.run_to_agreement(AGREE_WITHIN);
    look(world, &reference, &mut ledger, |_| false);
    ledger
}

/// Leases are excused during faults: after a boot with a wrong clock they are absent until a peer
/// answers.
fn look(
    world: &mut World,
    reference: &NodeId,
    ledger: &mut KeyLedger,
    is_excused: fn(&str) -> bool,
) {
    let stored = world
        .process(reference)
        .core
        .states(&routes())
        .into_iter()
        .map(|record| record.key);
    let seen = ledger.see(stored.collect(), is_excused);
    world.require(reference.as_str(), seen);
}

fn write(world: &mut World, reference: &NodeId, ledger: &mut KeyLedger) {
    let live = world.live();
    let Some(writer) = world.rng.choice(live) else {
        return;
    };
    if ledger.kept.len() > KEYS {
        if let Some(key) = world.rng.choice(&ledger.kept).cloned()
            && world.remove(&writer, &routes(), &key).is_some()
        {
            ledger.kept.remove(&key);
            let (epoch, _) = world.process(&writer).core.epoch_and_clock();
            let is_refused = writer == *reference && epoch > WALL_BASE_MS + REFUSED_FROM_MS;
            if is_refused {
                &mut ledger.undecided
            } else {
                &mut ledger.removed
            }
            .insert(key);
        }
        return;
    }
    ledger.written += 1;
    let ttl = (world.rng.u32(..4) == 0).then_some(LEASE);
    let key = format!(
        "{}-{}",
        if ttl.is_some() { "lease" } else { "key" },
        ledger.written
    );
    let len = if world.rng.u32(..16) == 0 { LARGE } else { 1 };
    let value = Value::encode(&"x".repeat(len)).expect("a text can be encoded");
    world.broadcast_with(
        &writer,
        &routes(),
        &key,
        value,
        Options {
            ttl,
            ..Options::default()
        },
    );
}
