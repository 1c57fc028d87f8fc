//! Opens one circuit at a time in a fleet, and checks that it holds in its zone for exactly its
//! period.

use std::{collections::BTreeSet, time::Duration};

use super::{BACKENDS, Host, SimFleet, check};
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
    /// The time of pauses and partitions since. A receiver cannot know how long a record's time to
    /// live was under way.
    held_up: u64,
    /// The processes that have shown it.
    known_to: BTreeSet<Pid>,
}

impl SimFleet {
    /// Has a balancer open a breaker, unless the last one is still being checked.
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
            fleet
                .circuits
                .report(BACKENDS[backend], breaker, until, &mut effects.circuits);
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

    /// Notes that `span` microseconds are about to pass.
    pub(super) fn note_delay(&mut self, world: &World, span: u64) {
        let is_paused = |host: &Host| {
            host.balancer
                .as_ref()
                .is_some_and(|it| world.procs[it.tables.pid].paused)
        };
        if let Some(circuit) = &mut self.circuit
            && (!world.cuts.is_empty() || self.hosts.iter().any(is_paused))
        {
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
            return check::open(Duration::from_micros(
                world.now.saturating_sub(circuit.ends + circuit.held_up),
            ));
        }
        let has_had_time = path.is_open
            && world.pid_of(&opener.id) == circuit.pid
            && world.now - path.since.max(circuit.since) > micros(check::FOUND_BY);
        let is_known = has_had_time || circuit.known_to.contains(&balancer.tables.pid);
        check::closed(
            is_known,
            Duration::from_micros(circuit.ends.saturating_sub(world.now)),
        )
    }
}
