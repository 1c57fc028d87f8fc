//! The Byzantine scenario: honest writes must spread despite the adversary, and all nodes must
//! converge once it is revoked.

use std::{
    collections::BTreeSet,
    ops::{Range, RangeInclusive},
    time::Duration,
};

use phalanx_proto::{
    NodeId,
    proto::{ProtoCounters, Signed},
};

use crate::sim::{World, arrivals::PendingWrite, fault_kinds::Lie, fault_scenario, micros};

/// Time for an honest write to reach all honest nodes.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(120);
/// Time to converge after the revocation.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(300);

/// In runs with churn, the mean interval at which an honest node joins, leaves or restarts.
const CHURN_INTERVAL: Duration = Duration::from_secs(60);
/// Churn keeps the number of honest nodes within these bounds.
const HONEST_MIN: usize = 3;
const HONEST_MAX: usize = 8;
/// The range of the initial number of nodes, including the adversary.
const NODE_COUNTS: RangeInclusive<usize> = 4..=8;
/// Half of the runs draw their tombstones' time to live from this range.
const SHORT_TOMBSTONE_TTL_SECS: Range<u64> = 20..600;

/// Parameters of the scenario. A parameter that is `None` is drawn from the sim seed.
#[derive(Clone, Debug, Default)]
pub(crate) struct ByzantineOptions {
    /// The number of nodes, including the adversary.
    pub(crate) nodes: Option<usize>,
    pub(crate) lies: Option<BTreeSet<Lie>>,
    /// Whether all records are signed, or none.
    pub(crate) signed: Option<bool>,
}

#[derive(Debug)]
pub(crate) struct ByzantineOutcome {
    pub(crate) lies: BTreeSet<Lie>,
    pub(crate) signed: bool,
    pub(crate) writes: u64,
    /// The longest time that a write needed to reach another node.
    pub(crate) slowest_propagation: Duration,
    /// The time from the adversary's revocation to agreement.
    pub(crate) agreed_after: Duration,
}

/// Runs a cluster with one adversary for `duration`.
///
/// # Panics
/// As soon as a check fails.
pub(crate) fn run_with_adversary(
    world: &mut World,
    duration: Duration,
    options: &ByzantineOptions,
) -> ByzantineOutcome {
    let signed = match options.signed {
        Some(signed) => signed,
        None => world.rng.bool(),
    };
    world.settings.signed = if signed { Signed::All } else { Signed::None };
    if world.rng.bool() {
        let ttl_secs = world.rng.u64(SHORT_TOMBSTONE_TTL_SECS);
        world.settings.tombstone_ttl = Duration::from_secs(ttl_secs);
    }

    let default_count = world.rng.usize(NODE_COUNTS);
    let nodes = world.start(options.nodes.unwrap_or(default_count));
    world.run_to_agreement(Duration::from_secs(60));

    let lies = match &options.lies {
        Some(lies) => lies.clone(),
        None => world.draw_lies(&Lie::all().collect()),
    };
    let adversary = nodes[world.rng.usize(..nodes.len())].clone();
    world.make_adversary(&adversary, &lies);

    let (writes, slowest_micros) = write_for(world, duration);

    world.revoke(&adversary);
    let agreed_after = world.run_to_agreement(CONVERGENCE_TIMEOUT);
    assert_eq!(world.all_applied(), Ok(()));

    let slowest_propagation = Duration::from_micros(slowest_micros);
    ByzantineOutcome {
        lies,
        signed,
        writes,
        slowest_propagation,
        agreed_after,
    }
}

/// Writes for `duration`. Returns the number of writes and the longest propagation time, in
/// microseconds.
fn write_for(world: &mut World, duration: Duration) -> (u64, u64) {
    let interval_ms = fault_scenario::draw_write_interval(world);
    let has_churn = world.rng.bool();
    let end = world.now + micros(duration);
    let mut next_churn_at = world.now;
    let mut writes = 0;
    let mut slowest_propagation = 0;

    while world.now < end {
        if has_churn && world.now >= next_churn_at {
            world.churn();
            let churn_delay = world.rng.u64(..2 * micros(CHURN_INTERVAL));
            next_churn_at = world.now + churn_delay;
        }

        fault_scenario::write_random_key(world);
        writes += 1;

        // The delay is uniform, with `interval_ms` as its mean.
        let delay_ms = world.rng.u64(1..2 * interval_ms);
        world.run(Duration::from_millis(delay_ms));
        let longest_delay = world.check_arrivals();
        slowest_propagation = slowest_propagation.max(longest_delay);
    }

    (writes, slowest_propagation)
}

impl World {
    /// Makes an honest node join, leave or restart.
    fn churn(&mut self) {
        let honest = self.live_honest_nodes();
        let node = honest[self.rng.usize(..honest.len())].clone();

        // A join or leave that would pass a bound becomes a restart.
        match self.rng.u32(..3) {
            0 if honest.len() < HONEST_MAX => _ = self.start(1),
            1 if honest.len() > HONEST_MIN => self.leave(&node),
            _ => self.restart(&node),
        }
    }

    /// Checks that the honest writes that are older than `PROPAGATION_TIMEOUT` and still current
    /// have reached all honest nodes. Returns the longest delay, in microseconds.
    fn check_arrivals(&mut self) -> u64 {
        let mut longest_delay = 0;
        let cutoff = self.now.saturating_sub(micros(PROPAGATION_TIMEOUT));
        while let Some(write) = self.checks.arrivals.pop_written_by(cutoff) {
            if !self.must_arrive(&write) {
                continue;
            }

            for node in self.recipients(&write) {
                let pid = self.pid_of(&node);
                let Some(delivered_at) = self.checks.arrivals.delivered_at(pid, &write) else {
                    let reason =
                        format!("has not received {write:?} within {PROPAGATION_TIMEOUT:?}");
                    self.require(node.as_str(), Err(reason));
                    continue;
                };

                let delay = delivered_at.saturating_sub(write.written_at);
                longest_delay = longest_delay.max(delay);
            }
        }

        longest_delay
    }

    /// Whether a write is still current at its writer, and the adversary cannot suppress it.
    fn must_arrive(&self, write: &PendingWrite) -> bool {
        let (state_type, key) = &write.type_and_key;
        let writer = self.process(&write.source);
        let Some(stored) = writer.core.get(state_type, key) else {
            return false;
        };
        if stored.source_node != write.source || stored.version != write.version {
            return false;
        }

        // The adversary can alter unsigned shared records, and can report the records of a node
        // that left as deleted.
        let may_be_altered = !state_type.is_per_node() && self.settings.signed == Signed::None;
        let may_be_hidden = self.checks.may_hide_records() && writer.leaving;
        !may_be_altered && !may_be_hidden
    }

    /// The honest nodes that must receive a write. Nodes that started later get it when they join.
    fn recipients(&self, write: &PendingWrite) -> Vec<NodeId> {
        let mut nodes = self.live_honest_nodes();
        nodes.retain(|id| *id != write.source && self.process(id).started_at <= write.written_at);
        nodes
    }

    fn live_honest_nodes(&self) -> Vec<NodeId> {
        let mut nodes = self.live();
        nodes.retain(|id| !self.is_adversary(self.pid_of(id)));
        nodes
    }

    /// Sums a counter over all honest nodes.
    pub(crate) fn sum_counter(&self, counter: impl Fn(&ProtoCounters) -> u64) -> u64 {
        self.procs
            .iter()
            .filter(|process| self.revoked.get() != Some(&process.id))
            .map(|process| counter(&process.core.counters()))
            .sum()
    }
}
