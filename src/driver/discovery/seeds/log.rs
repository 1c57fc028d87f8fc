//! Logs at `debug` what becomes of a seed and of each of its addresses. A retry with the same
//! result makes no line.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use crate::{Error, NodeId, types::error::OneLine, util::debug_log};

/// The most results that are remembered. Beyond that all are forgotten, and so logged once more.
const RESULTS_MAX: usize = 4_096;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SeedTopic {
    Lookup,
    /// The unusable lines of a file, or entries of a program's source.
    Entries,
    Address(SocketAddr),
}

pub(super) struct SeedLog {
    node: NodeId,
    seed: String,
    /// The last result of each topic, unless that was a failure.
    results: BTreeMap<SeedTopic, String>,
    /// The failures since then. Short and patient dials take turns, and describe one fault in
    /// different words.
    failures: BTreeSet<(SeedTopic, String)>,
}

impl SeedLog {
    pub(super) const fn new(node: NodeId, seed: String) -> Self {
        Self {
            node,
            seed,
            results: BTreeMap::new(),
            failures: BTreeSet::new(),
        }
    }

    pub(super) fn resolved(&mut self, addresses: usize) {
        if self.note_result(SeedTopic::Lookup, &addresses.to_string()) {
            let Self { node, seed, .. } = &*self;
            tracing::debug!(target: "phalanx::driver::seeds", %node, seed, addresses, "a seed was resolved");
        }
    }

    pub(super) fn unresolved(&mut self, error: &Error) {
        if self.note_failure(SeedTopic::Lookup, error) {
            tracing::debug!(
                target: "phalanx::driver::seeds",
                node = %self.node,
                seed = self.seed,
                error = lookup_failure(error),
                "a seed cannot be resolved"
            );
        }
    }

    pub(super) fn unusable_entries(&mut self, errors: &[Error]) {
        if errors.is_empty() {
            self.note_result(SeedTopic::Entries, "");
        }
        for error in errors {
            if self.note_failure(SeedTopic::Entries, error) {
                tracing::debug!(
                    target: "phalanx::driver::seeds",
                    node = %self.node,
                    seed = self.seed,
                    error = lookup_failure(error),
                    "skipping an unusable seed"
                );
            }
        }
    }

    pub(super) fn skipped(&mut self, address: SocketAddr, reason: &str) {
        if self.note_result(SeedTopic::Address(address), reason) {
            tracing::debug!(
                target: "phalanx::driver::seeds::dialling",
                node = %self.node,
                seed = self.seed,
                %address,
                why = reason,
                "skipping an address of a seed"
            );
        }
    }

    pub(super) fn failed(&mut self, address: SocketAddr, error: &Error) {
        if self.note_failure(SeedTopic::Address(address), error) {
            tracing::debug!(
                target: "phalanx::driver::seeds::dialling",
                node = %self.node,
                seed = self.seed,
                %address,
                error = %OneLine(error),
                "dialling an address of a seed failed"
            );
        }
    }

    pub(super) fn joined(&mut self, address: SocketAddr, peer: &NodeId) {
        if self.note_result(SeedTopic::Address(address), peer.as_str()) {
            tracing::debug!(
                target: "phalanx::driver::seeds::dialling",
                node = %self.node,
                seed = self.seed,
                %address,
                %peer,
                "a seed has admitted this node"
            );
        }
    }

    pub(super) fn ended(&self, reason: &str) {
        let Self { node, seed, .. } = self;
        tracing::debug!(target: "phalanx::driver::seeds", %node, seed, why = reason, "a seed is no longer dialled");
    }

    /// Returns whether the result needs a line.
    fn note_result(&mut self, topic: SeedTopic, result: &str) -> bool {
        self.make_room();
        if !debug_log::is_on() || self.results.get(&topic).is_some_and(|last| last == result) {
            return false;
        }
        self.failures
            .retain(|(failed_topic, _)| *failed_topic != topic);
        self.results.insert(topic, result.into());
        true
    }

    /// Returns whether the failure needs a line.
    fn note_failure(&mut self, topic: SeedTopic, error: &Error) -> bool {
        self.make_room();
        if !debug_log::is_on() {
            return false;
        }
        self.results.remove(&topic);
        self.failures.insert((topic, error.to_string()))
    }

    /// Also forgets everything while debug lines are off, so that the log is whole once they are on
    /// again.
    fn make_room(&mut self) {
        if !debug_log::is_on() || self.results.len() + self.failures.len() >= RESULTS_MAX {
            self.results.clear();
            self.failures.clear();
        }
    }
}

/// Describes a failed lookup. Nothing was dialled, so the advice of `Unreachable` about a firewall
/// would mislead.
fn lookup_failure(error: &Error) -> String {
    match error {
        Error::Unreachable { address, reason } => format!("{address}: {reason}"),
        other => OneLine(other).to_string(),
    }
}
