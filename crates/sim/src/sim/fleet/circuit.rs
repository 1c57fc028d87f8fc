//! Opens one circuit at a time in a fleet, and checks that it stays open in its zone for exactly
//! its period.

use std::{collections::BTreeSet, time::Duration};

use phalanx_lb::{internals::BreakerInternals, lb::circuit::Breaker};

use super::{BACKENDS, SimFleet, check};
use crate::sim::{Pid, World, micros};

/// The minimum time in microseconds from the end of one circuit to the opening of the next.
fn circuit_gap_min() -> u64 {
    4 * micros(check::PROPAGATION_TIMEOUT)
}

/// The latest breaker that a balancer opened.
pub(super) struct OpenedCircuit {
    backend: usize,
    host: usize,
    pid: Pid,
    opened_at: u64,
    ends_at: u64,
    /// The total duration of pauses and partitions since the circuit opened. A receiver cannot know
    /// how much of a record's time to live was spent in flight.
    delay: u64,
    /// The processes that have seen the circuit open.
    seen_by: BTreeSet<Pid>,
}

impl SimFleet {
    /// Makes a balancer open a breaker, unless the last one is still being checked.
    pub(super) fn open_circuit(&mut self, world: &mut World, host: usize, period: Duration) {
        let opened_at = world.now;
        let ends_at = world.now + micros(period);
        if let Some(last) = &self.circuit
            && opened_at < last.ends_at + circuit_gap_min()
        {
            return;
        }

        let backend = match &self.circuit {
            Some(last) => (last.backend + 1) % BACKENDS.len(),
            None => 0,
        };

        let Some(balancer) = &mut self.hosts[host].balancer else {
            return;
        };

        let breaker = Breaker::open(1.0, period);
        let tables = &mut balancer.tables;
        let until = Some(Duration::from_micros(ends_at));
        tables.step(Duration::from_micros(opened_at), |fleet, effects| {
            let name = BACKENDS[backend];
            let circuits = &mut fleet.circuits;
            circuits.report(name, breaker, until, &mut effects.circuits);
        });

        self.circuit = Some(OpenedCircuit {
            backend,
            host,
            pid: tables.pid,
            opened_at,
            ends_at,
            delay: 0,
            seen_by: BTreeSet::new(),
        });
    }

    /// Adds the next `span` microseconds to the circuit's delay, if a pause or partition is active.
    pub(super) fn track_circuit_delay(&mut self, world: &World, span: u64) {
        let Some(circuit) = &mut self.circuit else {
            return;
        };

        let has_paused_balancer = self
            .hosts
            .iter()
            .filter_map(|host| host.balancer.as_ref())
            .any(|balancer| world.procs[balancer.tables.pid].paused);
        if has_paused_balancer || !world.cuts.is_empty() {
            circuit.delay += span;
        }
    }

    pub(super) fn check_circuit(&mut self, world: &World, host: usize) -> Result<(), String> {
        let (Some(circuit), Some(balancer)) = (&mut self.circuit, &self.hosts[host].balancer)
        else {
            return Ok(());
        };

        let opener = &self.hosts[circuit.host];
        let path = self.paths[host][circuit.host];
        let is_open = balancer.sees_breaker(circuit.backend);
        if opener.zone != self.hosts[host].zone {
            return if is_open {
                Err("a circuit of another zone is open".into())
            } else {
                Ok(())
            };
        }

        if is_open {
            self.stats.open_circuit_checks += 1;
            circuit.seen_by.insert(balancer.tables.pid);
            let overdue = world.now.saturating_sub(circuit.ends_at + circuit.delay);
            return check::circuit_closes_on_time(Duration::from_micros(overdue));
        }

        let reachable_since = path.since.max(circuit.opened_at);
        let has_had_time_to_arrive = path.is_open
            && world.pid_of(&opener.id) == circuit.pid
            && world.now - reachable_since > micros(check::DETECTION_TIMEOUT);
        let is_known = has_had_time_to_arrive || circuit.seen_by.contains(&balancer.tables.pid);
        let remaining = Duration::from_micros(circuit.ends_at.saturating_sub(world.now));
        check::circuit_stays_open(is_known, remaining)
    }
}
