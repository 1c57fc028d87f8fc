//! Opens one circuit at a time in a fleet, and checks that it holds in its zone for exactly its
//! period.

use std::{collections::BTreeSet, time::Duration};

use super::{BACKENDS, SimFleet, check};
use crate::{
    dev::sim::{Pid, World, micros},
    lb::{Breaker, CircuitState},
};

/// The latest breaker that a balancer opened.
pub(super) struct OpenedCircuit {
    backend: usize,
    host: usize,
    pid: Pid,
    since: u64,
    ends: u64,
    /// The total duration of pauses and partitions since the circuit opened. A receiver cannot know
    /// how much of a record's time to live was spent in flight.
    held_up: u64,
    /// The processes that have seen the circuit open.
    known_to: BTreeSet<Pid>,
}

impl SimFleet {
    /// Makes a balancer open a breaker, unless the last one is still being checked.
    pub(super) fn trip(&mut self, world: &mut World, host: usize, period: Duration) {
        let opened_at = world.now;
        let ends_at = world.now + micros(period);
        let backend = match &self.circuit {
            Some(last) if opened_at < last.ends + 4 * micros(check::KNOWN_BY) => return,
            Some(last) => (last.backend + 1) % BACKENDS.len(),
            None => 0,
        };
        let Some(balancer) = &mut self.hosts[host].balancer else {
            return;
        };

        let breaker = Breaker {
            state: CircuitState::Open,
            error_rate: 1.0,
            period,
            recovered: false,
        };
        let tables = &mut balancer.tables;
        let until = Some(Duration::from_micros(ends_at));
        tables.step(Duration::from_micros(opened_at), |fleet, effects| {
            let name = BACKENDS[backend];
            fleet
                .circuits
                .report(name, breaker, until, &mut effects.circuits);
        });

        self.circuit = Some(OpenedCircuit {
            backend,
            host,
            pid: tables.pid,
            since: opened_at,
            ends: ends_at,
            held_up: 0,
            known_to: BTreeSet::new(),
        });
    }

    /// Adds the next `span` microseconds to the circuit's delay, if a pause or partition is active.
    pub(super) fn note_delay(&mut self, world: &World, span: u64) {
        let Some(circuit) = &mut self.circuit else {
            return;
        };

        let has_paused_balancer = self
            .hosts
            .iter()
            .filter_map(|host| host.balancer.as_ref())
            .any(|balancer| world.procs[balancer.tables.pid].paused);
        if has_paused_balancer || !world.cuts.is_empty() {
            circuit.held_up += span;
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
            self.seen.circuits += 1;
            circuit.known_to.insert(balancer.tables.pid);
            let overdue = world.now.saturating_sub(circuit.ends + circuit.held_up);
            return check::open(Duration::from_micros(overdue));
        }

        let has_had_time = path.is_open
            && world.pid_of(&opener.id) == circuit.pid
            && world.now - path.since.max(circuit.since) > micros(check::FOUND_BY);
        let is_known = has_had_time || circuit.known_to.contains(&balancer.tables.pid);
        let remaining = Duration::from_micros(circuit.ends.saturating_sub(world.now));
        check::closed(is_known, remaining)
    }
}
