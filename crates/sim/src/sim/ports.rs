//! Simulates port probes, which a process, its host, a middlebox or a forger may answer.

use std::net::SocketAddr;

use phalanx_proto::NodeId;

use crate::sim::{Pid, Step, World, link::PortFault, process::CoreInput};

/// The interval between refusals under `PortFault::RateLimited`, in microseconds.
const REFUSAL_INTERVAL_MICROS: u64 = 1_000_000;

impl World {
    /// Crashes a process whose host stays up. The host then refuses packets to the process's port.
    pub(crate) fn kill(&mut self, node: &NodeId) {
        self.crash(node);
        self.closed_ports.insert(self.address_of(node));
    }

    /// Ends a process by `kill` or by `crash`, at random.
    pub(crate) fn kill_or_crash(&mut self, node: &NodeId) {
        if self.rng.bool() {
            self.kill(node);
        } else {
            self.crash(node);
        }
    }

    /// Falsifies the answers to some nodes' probes of another's port.
    pub(crate) fn falsify_port(&mut self, probers: &[NodeId], target: &NodeId, fault: PortFault) {
        for prober in probers {
            let path = (self.address_of(prober), self.address_of(target));
            self.port_faults.insert(path, fault);
        }
    }

    pub(super) fn probe_port(&mut self, pid: Pid, target: NodeId, address: SocketAddr, probe: u64) {
        let from = self.procs[pid].address;
        let Some(is_open) = self.port_answer(from, address) else {
            return;
        };

        // The probe or its answer may be lost.
        let mut arrives_at = self.now;
        for (from, to) in [(from, address), (address, from)] {
            if self.draw_chance(self.loss_between(from, to)) {
                return;
            }
            arrives_at += self.draw_delay(&self.link_between(from, to));
        }

        let input = CoreInput::Port {
            target,
            probe,
            is_open,
        };
        self.schedule_at(arrives_at, Step::Input(pid, input));
    }

    /// Whether the port appears open, or `None` if the probe gets no answer.
    fn port_answer(&mut self, from: SocketAddr, to: SocketAddr) -> Option<bool> {
        let real_answer = self.real_port_answer(from, to);
        let Some(fault) = self.port_faults.get_mut(&(from, to)) else {
            return real_answer;
        };

        match fault {
            PortFault::Refusing => Some(false),
            PortFault::Answering => Some(true),
            // An open port still answers, but a refusal is lost.
            PortFault::Filtered => real_answer.filter(|is_open| *is_open),
            PortFault::RateLimited { next } => {
                let is_refusal = real_answer == Some(false);
                if !is_refusal {
                    return real_answer;
                }
                if self.now < *next {
                    return None;
                }

                *next = self.now + REFUSAL_INTERVAL_MICROS;
                real_answer
            }
        }
    }

    /// The answer to a port probe on a path without a `PortFault`.
    fn real_port_answer(&self, from: SocketAddr, to: SocketAddr) -> Option<bool> {
        if !self.can_dial(from, to) {
            return None;
        }

        let Some(&listener) = self.listeners.get(&to) else {
            // A host that is still up refuses the probe. A crashed host is silent.
            let is_refused = self.closed_ports.contains(&to);
            return if is_refused { Some(false) } else { None };
        };

        if self.procs[listener].paused {
            return None;
        }
        Some(true)
    }
}
