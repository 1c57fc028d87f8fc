//! The Byzantine scenario: honest writes must spread despite the liar, and all must converge once
//! it is revoked.

use std::{collections::BTreeSet, time::Duration};

use crate::{
    NodeId,
    dev::sim::{World, fault_kinds::Lie, fault_scenario, micros},
    proto::{ProtoCounters, Signed},
};

/// Time for an honest write to reach all honest nodes.
const ARRIVES_WITHIN: Duration = Duration::from_secs(120);
/// Time to converge after the revocation.
const AGREE_WITHIN: Duration = Duration::from_secs(300);

/// In runs with churn, the mean interval at which an honest node joins, leaves or restarts.
const CHANGE_EVERY: Duration = Duration::from_secs(60);
/// Churn keeps the number of honest nodes within these bounds.
const HONEST_MIN: usize = 3;
const HONEST_MAX: usize = 8;

/// Parameters of the scenario. The seed draws those that are `None`.
#[derive(Clone, Debug, Default)]
pub(crate) struct LiarOptions {
    /// The number of nodes, including the liar.
    pub(crate) nodes: Option<usize>,
    pub(crate) lies: Option<BTreeSet<Lie>>,
    /// Whether all records are signed, or none.
    pub(crate) signed: Option<bool>,
}

#[derive(Debug)]
pub(crate) struct LiarOutcome {
    pub(crate) lies: BTreeSet<Lie>,
    pub(crate) signed: bool,
    pub(crate) writes: u64,
    /// The longest that a write took to another node.
    pub(crate) slowest: Duration,
    /// From the liar's revocation to agreement.
    pub(crate) agreed_after: Duration,
}

/// Runs a cluster with one liar for `span`.
///
/// # Panics
/// As soon as a check fails.
pub(crate) fn run_with_liar(
    world: &mut World,
    duration: Duration,
    options: &LiarOptions,
) -> LiarOutcome {
    let signed = options.signed.unwrap_or_else(|| world.rng.bool());
    world.settings.signed = if signed { Signed::All } else { Signed::None };
    if world.rng.bool() {
        world.settings.tombstone_ttl = Duration::from_secs(world.rng.u64(20..600));
    }
    let default_count = world.rng.usize(4..=8);
    let nodes = world.start(options.nodes.unwrap_or(default_count));
    world.run_to_agreement(Duration::from_secs(60));
    let lies = options
        .lies
        .clone()
        .unwrap_or_else(|| world.draw_lies(&Lie::all().collect()));
    let adversary = nodes[world.rng.usize(..nodes.len())].clone();
    world.make_liar(&adversary, &lies);
    let (writes, slowest) = write_meanwhile(world, duration);
    world.revoke(&adversary);
    let agreed_after = world.run_to_agreement(AGREE_WITHIN);
    assert_eq!(world.all_applied(), Ok(()));
    let slowest = Duration::from_micros(slowest);
    LiarOutcome {
        lies,
        signed,
        writes,
        slowest,
        agreed_after,
    }
}

/// Writes for `span`. Returns the number of writes and the longest propagation time, in
/// microseconds.
fn write_meanwhile(world: &mut World, duration: Duration) -> (u64, u64) {
    let interval_ms = fault_scenario::draw_pace(world);
    let has_churn = world.rng.bool();
    let end = world.now + micros(duration);
    let mut next_churn = world.now;
    let (mut writes, mut slowest) = (0, 0);
    while world.now < end {
        if has_churn && world.now >= next_churn {
            world.churn();
            next_churn = world.now + world.rng.u64(..2 * micros(CHANGE_EVERY));
        }
        fault_scenario::write_something(world);
        writes += 1;
        let delay_ms = world.rng.u64(1..2 * interval_ms);
        world.run(Duration::from_millis(delay_ms));
        slowest = slowest.max(world.check_arrivals());
    }
    (writes, slowest)
}

impl World {
    /// An honest node joins, leaves, or restarts.
    fn churn(&mut self) {
        let mut honest = self.live();
        honest.retain(|id| !self.is_liar(self.pid_of(id)));
        let node = honest[self.rng.usize(..honest.len())].clone();
        match self.rng.u32(..3) {
            0 if honest.len() < HONEST_MAX => _ = self.start(1),
            1 if honest.len() > HONEST_MIN => self.leave(&node),
            _ => self.restart(&node),
        }
    }

    /// Checks that old honest writes that are still current have reached all honest nodes. Returns
    /// the longest delay.
    fn check_arrivals(&mut self) -> u64 {
        let mut slowest = 0;
        let by = self.now.saturating_sub(micros(ARRIVES_WITHIN));
        while let Some(write) = self.checks.arrivals.next_by(by) {
            let got = self
                .process(&write.source)
                .core
                .get(&write.place.0, &write.place.1);
            let stands = got.is_some_and(|got| {
                (&got.source_node, got.version) == (&write.source, write.version)
            });
            // The liar can alter unsigned shared records, and can report the records of a node that
            // left as deleted.
            let is_signed = write.place.0.is_per_node() || self.settings.signed != Signed::None;
            let is_safe =
                is_signed && !(self.checks.may_be_hidden() && self.process(&write.source).leaving);
            let mut honest: Vec<NodeId> = self.live();
            honest.retain(|id| {
                // Nodes that started later get the record when they join.
                let process = self.process(id);
                *id != write.source && !self.is_liar(self.pid_of(id)) && process.started <= write.at
            });
            for node in honest.into_iter().filter(|_| stands && is_safe) {
                let came = self
                    .checks
                    .arrivals
                    .delivered_at(self.pid_of(&node), &write);
                let late = || format!("has not received {write:?} within {ARRIVES_WITHIN:?}");
                self.require(node.as_str(), came.map(drop).ok_or_else(late));
                slowest = slowest.max(came.unwrap_or(0).saturating_sub(write.at));
            }
        }
        slowest
    }

    /// Sums a counter over all honest nodes.
    pub(crate) fn counted(&self, counter: impl Fn(&ProtoCounters) -> u64) -> u64 {
        let honest = self
            .procs
            .iter()
            .filter(|process| self.revoked.get() != Some(&process.id));
        honest
            .map(|process| counter(&process.core.counters()))
            .sum()
    }
}
