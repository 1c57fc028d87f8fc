//! Logs the results of a seed and of each of its addresses at `debug`. A retry with the same result
//! is not logged.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use phalanx_proto::{Error, NodeId, types::error::OneLine};

use crate::util::debug_log;

/// The maximum number of remembered results. Beyond that all are forgotten, and so logged once
/// more.
const RESULTS_MAX: usize = 4_096;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SeedTopic {
    Lookup,
    /// The unusable lines of a file, or entries of an application's source.
    Entries,
    Address(SocketAddr),
}

pub(super) struct SeedLog {
    node: NodeId,
    seed: String,
    /// The last result of each topic, unless that was a failure.
    results: BTreeMap<SeedTopic, String>,
    /// The failures since then. Dials with short and long timeouts alternate, and describe one
    /// problem in different words.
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

    pub(super) fn on_resolved(&mut self, addresses: usize) {
        let should_log = self.record_result(SeedTopic::Lookup, &addresses.to_string());
        if should_log {
            tracing::debug!(
                target: "phalanx::driver::seeds",
                node = %self.node,
                seed = self.seed,
                addresses,
                "a seed was resolved"
            );
        }
    }

    pub(super) fn on_unresolved(&mut self, error: &Error) {
        let should_log = self.record_failure(SeedTopic::Lookup, error);
        if should_log {
            tracing::debug!(
                target: "phalanx::driver::seeds",
                node = %self.node,
                seed = self.seed,
                error = lookup_failure(error),
                "a seed cannot be resolved"
            );
        }
    }

    pub(super) fn on_unusable_entries(&mut self, errors: &[Error]) {
        if errors.is_empty() {
            self.record_result(SeedTopic::Entries, "");
        }

        for error in errors {
            let should_log = self.record_failure(SeedTopic::Entries, error);
            if should_log {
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

    pub(super) fn on_skipped(&mut self, address: SocketAddr, reason: &str) {
        let should_log = self.record_result(SeedTopic::Address(address), reason);
        if should_log {
            tracing::debug!(
                target: "phalanx::driver::seeds",
                node = %self.node,
                seed = self.seed,
                %address,
                why = reason,
                "skipping an address of a seed"
            );
        }
    }

    pub(super) fn on_dial_failed(&mut self, address: SocketAddr, error: &Error) {
        let should_log = self.record_failure(SeedTopic::Address(address), error);
        if should_log {
            tracing::debug!(
                target: "phalanx::driver::seeds",
                node = %self.node,
                seed = self.seed,
                %address,
                error = %OneLine(error),
                "dialling an address of a seed failed"
            );
        }
    }

    pub(super) fn on_joined(&mut self, address: SocketAddr, peer: &NodeId) {
        let should_log = self.record_result(SeedTopic::Address(address), peer.as_str());
        if should_log {
            tracing::debug!(
                target: "phalanx::driver::seeds",
                node = %self.node,
                seed = self.seed,
                %address,
                %peer,
                "a seed has admitted this node"
            );
        }
    }

    pub(super) fn on_ended(&self, reason: &str) {
        tracing::debug!(
            target: "phalanx::driver::seeds",
            node = %self.node,
            seed = self.seed,
            why = reason,
            "a seed is no longer dialled"
        );
    }

    /// Stores the result, and returns whether it should be logged.
    fn record_result(&mut self, topic: SeedTopic, result: &str) -> bool {
        self.clear_if_full_or_off();
        if !debug_log::is_on() || self.results.get(&topic).is_some_and(|last| last == result) {
            return false;
        }

        self.failures
            .retain(|(failed_topic, _)| *failed_topic != topic);
        self.results.insert(topic, result.into());
        true
    }

    /// Stores the failure, and returns whether it should be logged.
    fn record_failure(&mut self, topic: SeedTopic, error: &Error) -> bool {
        self.clear_if_full_or_off();
        if !debug_log::is_on() {
            return false;
        }

        self.results.remove(&topic);
        self.failures.insert((topic, error.to_string()))
    }

    /// Forgets all results at the limit. Also does so while debug logging is off, so that the log
    /// is complete once it is on again.
    fn clear_if_full_or_off(&mut self) {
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
