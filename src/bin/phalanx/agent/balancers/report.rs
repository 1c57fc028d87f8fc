//! Collects what a driver has read from the process that serves, for each backend.

use std::collections::BTreeMap;

use phalanx::lb::{BalancerCondition, BalancerStatus, BalancerView};

use super::{
    findings::Finding,
    witness::{DrainFacts, Gate},
};

#[derive(Default)]
pub(super) struct BalancerReport {
    pub(super) view: BalancerView,
    /// The facts on each backend, and on each scope that has an order.
    pub(super) facts: BTreeMap<String, DrainFacts>,
    /// The gate of the backends that only the witness remembers.
    pub(super) former: Gate,
    /// The results of the balancer's own checks, by the target under which they are shared.
    pub(super) findings: BTreeMap<String, Finding>,
    /// The balancer can be told to end connections.
    pub(super) can_close: bool,
}

impl BalancerReport {
    /// Adds one of the places from which a target gets requests.
    pub(super) fn count(&mut self, target: &str, open: u64, gate: &Gate) {
        let facts = self.facts.entry(target.into()).or_default();
        facts.open += open;
        if *gate > facts.gate {
            facts.gate = gate.clone();
        }
    }

    /// Takes `why` as the balancer's fault, unless the report has one already.
    pub(super) fn add_fault(&mut self, condition: BalancerCondition, why: Option<String>) {
        self.view.fault = self.view.fault.take().or(why.map(|why| BalancerStatus::new(condition, why)));
    }
}

/// Counts how often each key occurs.
pub(super) fn tally<K: Ord>(keys: impl Iterator<Item = K>) -> BTreeMap<K, u64> {
    let mut counts = BTreeMap::new();
    keys.for_each(|key| *counts.entry(key).or_default() += 1);
    counts
}

/// Appends a text to a backend's notes.
pub(super) fn note(notes: &mut BTreeMap<String, String>, backend: &str, text: &str) {
    notes.entry(backend.into()).and_modify(|all| all.extend(["; ", text])).or_insert_with(|| text.into());
}
