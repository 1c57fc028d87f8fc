//! Collects, for each backend, the state that a driver has read from the serving process.

use std::collections::{BTreeMap, BTreeSet};

use phalanx::lb::{
    BackendState,
    external::{BalancerCondition, BalancerStatus, BalancerView, Unused, UnusedCause},
};

use super::{
    desired_backend::DesiredBackend,
    drain_tracker::{DrainEvidence, Gate},
    health_reports::BalancerCheck,
};

pub(super) const UNCHECKED_MESSAGE: &str = "it has not passed a check yet";

#[derive(Default)]
pub(super) struct BalancerReport {
    pub(super) view: BalancerView,
    /// The evidence on each backend, and on each scope that has an order.
    pub(super) evidence: BTreeMap<String, DrainEvidence>,
    /// The gate of the backends that only the drain tracker remembers.
    pub(super) removed_backends_gate: Gate,
    /// The results of the balancer's own checks, by the target under which they are shared.
    pub(super) check_results: BTreeMap<String, BalancerCheck>,
    /// The balancer supports a command to end connections.
    pub(super) can_close: bool,
    /// The pools in which the balancer sends requests to standbys as to any other backend.
    pub(super) ignores_standbys_in: BTreeSet<String>,
}

impl BalancerReport {
    /// Adds one of the servers through which a target gets requests. The worst gate wins.
    pub(super) fn count(&mut self, target: &str, open: u64, gate: &Gate) {
        let evidence = self.evidence.entry(target.into()).or_default();
        evidence.open += open;
        if *gate > evidence.gate {
            evidence.gate = gate.clone();
        }
    }

    /// Records that a backend gets no requests in a pool, although no order excludes it.
    pub(super) fn add_unused(&mut self, name: &str, unused: Unused) {
        self.view
            .unused
            .entry(name.into())
            .or_default()
            .push(unused);
    }

    /// Records why a listed backend is missing from the balancer's loaded configuration, unless an
    /// order excludes it.
    pub(super) fn add_not_loaded(&mut self, backend: &DesiredBackend, pool: &str) {
        let (cause, reason) = match backend.state {
            BackendState::Ready => (UnusedCause::Pending, "it is not loaded yet"),
            BackendState::Broken => (UnusedCause::Failing, "its circuit is open"),
            BackendState::Down if backend.awaits_check => (UnusedCause::New, UNCHECKED_MESSAGE),
            BackendState::Down => (UnusedCause::Failing, "its checks fail"),
            _ => return,
        };

        self.add_unused(&backend.name, Unused::new(pool, cause, reason));
    }

    /// Sets `reason` as the balancer's error, unless the report has one already.
    pub(super) fn add_error(&mut self, condition: BalancerCondition, reason: Option<String>) {
        if self.view.fault.is_none() {
            self.view.fault = reason.map(|reason| BalancerStatus::new(condition, reason));
        }
    }
}

/// Counts how often each key occurs.
pub(super) fn tally<K: Ord>(keys: impl Iterator<Item = K>) -> BTreeMap<K, u64> {
    let mut counts = BTreeMap::new();
    for key in keys {
        *counts.entry(key).or_default() += 1;
    }
    counts
}

/// Appends a string to a backend's notes.
pub(super) fn append_note(notes: &mut BTreeMap<String, String>, backend: &str, text: &str) {
    if let Some(existing) = notes.get_mut(backend) {
        existing.extend(["; ", text]);
    } else {
        notes.insert(backend.into(), text.into());
    }
}

/// Marks the unused backends that get requests through another of their servers.
pub(super) fn mark_partly_used(view: &mut BalancerView) {
    for server in &view.servers {
        let Some(entries) = view.unused.get_mut(&server.name) else {
            continue;
        };

        // A pending entry counts against all servers of the backend, whatever its pool.
        let is_server_used = entries
            .iter()
            .all(|unused| unused.pool != server.pool && unused.cause != UnusedCause::Pending);
        if is_server_used {
            for unused in entries {
                unused.is_used_elsewhere = true;
            }
        }
    }
}
