//! Collects a driver's evidence on each backend into the report that the fleet gets.

use std::collections::BTreeMap;

use phalanx::lb::{BalancerCondition, BalancerStatus, BalancerView, Carried};

use super::findings::Finding;

/// Whether a new request to a server can begin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Gate {
    Closed,
    /// Requests can begin; the text says why they can in spite of an order.
    Open(Option<String>),
    /// The balancer refuses the order, or cannot tell; the text is the cause.
    Unknown(String),
}

#[derive(Debug, Default)]
pub(super) struct BalancerReport {
    pub(super) view: BalancerView,
    /// The results of the balancer's own checks, by the target under which they are shared.
    pub(super) findings: BTreeMap<String, Finding>,
}

impl BalancerReport {
    /// Adds one of the places from which a target gets requests.
    pub(super) fn count(&mut self, target: &str, open: u64, gate: &Gate) {
        let carried = self.view.carried.entry(target.into()).or_insert(Carried { open: 0, obeys: true });
        carried.open += open;
        carried.obeys &= *gate == Gate::Closed;
        match gate {
            Gate::Open(Some(why)) => {
                self.view.lingering.entry(target.into()).or_insert_with(|| why.clone());
            }
            Gate::Unknown(cause) => {
                self.view.unknown.entry(target.into()).or_insert_with(|| cause.clone());
            }
            Gate::Closed | Gate::Open(None) => {}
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
