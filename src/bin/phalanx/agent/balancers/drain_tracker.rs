//! Decides whether a backend is drained at a balancer, by one rule for all kinds. Does no I/O.
//!
//! A backend is drained once three conditions are met. The drivers only gather the evidence.
//!
//! 1. The process that serves has the order: the [`Gate`].
//! 2. Nothing is open to any address of the backend. `address_ledger` assigns each connection to
//!    its backends.
//! 3. No process runs that began before the order and never received it. Such an *old worker* can
//!    always send one more request: a retry, or an upload that it has buffered.
//!
//! An agent that cannot see the balancer's processes proves neither of the last two, so its answer
//! is unknown.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;

use super::address_ledger::{AddressLedger, UpstreamConnection};

/// An old worker that has had no connection to a backend for this timeout blocks only a strict
/// wait. One stream to another backend can keep the worker alive for days.
const OLD_WORKER_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A longer gap between two snapshots restarts the idle times, since a connection may have opened
/// and closed unobserved.
const SNAPSHOT_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// Whether the process that serves can begin a request to a backend, from the best case to the
/// worst.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Gate {
    #[default]
    Closed,
    /// No request can begin, by evidence that proves less than usual; the string is the reason.
    Unproven(String),
    /// Requests can begin; the string explains why they can in spite of an order.
    Open(Option<String>),
    /// The balancer refuses the order, or its state is unknown; the string is the cause.
    Unknown(String),
}

impl Gate {
    pub(super) const fn is_closed(&self) -> bool {
        matches!(self, Self::Closed | Self::Unproven(_))
    }
}

/// A balancer's processes, and the connections that they have open beyond those in the balancer's
/// own statistics.
#[derive(Default)]
pub(super) struct ProcessSnapshot {
    /// The ids of the processes whose state the driver reads back.
    pub(super) current: BTreeSet<u32>,
    /// The ids of the processes that still run, and take no more orders.
    pub(super) old: BTreeSet<u32>,
    pub(super) open: BTreeSet<UpstreamConnection>,
    /// The reason why the processes or their connections are not known.
    pub(super) error: Option<String>,
    /// The reason why the agent can never see them in this set-up, with the remedy.
    pub(super) hidden_reason: Option<String>,
}

impl ProcessSnapshot {
    /// Stores the result of reading the connections. A failed read does not mean that none is open.
    pub(super) fn set_connections(
        &mut self,
        result: std::io::Result<BTreeSet<UpstreamConnection>>,
    ) {
        match result {
            Ok(connections) => self.open = connections,
            Err(error) => {
                let message = format!("the agent cannot read the connections in /proc ({error})");
                self.error = Some(message);
            }
        }
    }
}

/// The evidence on the three conditions for one backend.
#[derive(Default)]
pub(super) struct DrainEvidence {
    pub(super) gate: Gate,
    pub(super) open: u64,
    /// An old worker that never received the order, and the time for which it has had no connection
    /// to the backend.
    pub(super) old_worker: Option<(u32, Duration)>,
}

/// The status of a drain at one balancer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DrainStatus {
    Drained {
        caveat: Option<String>,
    },
    /// Only an idle old worker remains, which the string names.
    DrainedExceptOldWorker(String),
    Open {
        reason: Option<String>,
    },
    Unknown {
        reason: String,
    },
}

pub(super) fn evaluate_drain(evidence: DrainEvidence) -> DrainStatus {
    let caveat = match evidence.gate {
        Gate::Unknown(reason) => return DrainStatus::Unknown { reason },
        Gate::Open(reason) => return DrainStatus::Open { reason },
        Gate::Unproven(caveat) => Some(caveat),
        Gate::Closed => None,
    };

    let Some((worker, idle_time)) = evidence.old_worker else {
        if evidence.open > 0 {
            return DrainStatus::Open { reason: None };
        }
        return DrainStatus::Drained { caveat };
    };

    let message = describe_old_worker(worker);
    if evidence.open > 0 {
        DrainStatus::Open {
            reason: Some(message),
        }
    } else if idle_time < OLD_WORKER_IDLE_TIMEOUT {
        DrainStatus::Unknown { reason: message }
    } else {
        DrainStatus::DrainedExceptOldWorker(message)
    }
}

/// Describes an old worker that is missing an order.
pub(super) fn describe_old_worker(worker: u32) -> String {
    format!("the old worker {worker} could not be told, and may still send it a request")
}

/// Remembers the connections and old workers from one snapshot to the next.
#[derive(Default)]
pub(super) struct DrainTracker {
    pub(super) ledger: AddressLedger,
    snapshot: ProcessSnapshot,
    snapshot_at: Option<Instant>,
    drains: BTreeMap<String, DrainWorkers>,
}

/// The processes of a balancer that have one drain's order, and those that are missing it.
#[derive(Default)]
struct DrainWorkers {
    /// The processes that had the order when they were last read back.
    notified: BTreeSet<u32>,
    /// The other old workers, each with the time since which it has had no connection to the
    /// backend.
    idle_since: BTreeMap<u32, Instant>,
}

impl DrainTracker {
    /// Handles a new snapshot. `is_loaded` means that the serving processes have only the ledger's
    /// listed addresses.
    pub(super) fn on_snapshot(
        &mut self,
        mut snapshot: ProcessSnapshot,
        is_loaded: bool,
        now: Instant,
    ) {
        let has_gap = self
            .snapshot_at
            .is_some_and(|previous| now - previous > SNAPSHOT_INTERVAL_MAX);
        self.snapshot_at = Some(now);

        // An idle time is proven only by an unbroken series of snapshots.
        if has_gap || snapshot.error.is_some() {
            for workers in self.drains.values_mut() {
                workers.idle_since.clear();
            }
        }

        if snapshot.error.is_none() {
            self.ledger.assign(std::mem::take(&mut snapshot.open));
            if is_loaded && snapshot.old.is_empty() {
                self.ledger.forget_former();
            }
        }

        self.snapshot = snapshot;
    }

    pub(super) fn has_old_workers(&self) -> bool {
        !self.snapshot.old.is_empty()
    }

    /// The reason why processes may be missing from the last snapshot. If there is one, no status
    /// proves a drain.
    pub(super) const fn hidden_reason(&self) -> Option<&String> {
        self.snapshot.hidden_reason.as_ref()
    }

    /// Forgets the drains that have ended. Their processes may use the backend again.
    pub(super) fn retain_drains(&mut self, is_active: impl Fn(&str) -> bool) {
        self.drains.retain(|target, _| is_active(target));
    }

    /// Completes the evidence that a driver has read from the serving process with that of the last
    /// snapshot.
    pub(super) fn complete_evidence(&mut self, target: &str, evidence: &mut DrainEvidence) {
        let Some(now) = self.snapshot_at else { return };

        let workers = self.drains.entry(target.into()).or_default();
        workers.update_notified(&self.snapshot, &evidence.gate);

        let has_connections = self.ledger.open_count(target) > 0;
        workers.update_idle_times(&self.snapshot.old, has_connections, now);

        // The worker with the shortest idle time decides.
        let last_active = workers.idle_since.iter().max_by_key(|(_, since)| **since);
        evidence.old_worker = last_active.map(|(id, since)| (*id, now - *since));

        if let Some(error) = &self.snapshot.error {
            let unknown = Gate::Unknown(error.clone());
            evidence.gate = evidence.gate.clone().max(unknown);
        }
    }
}

impl DrainWorkers {
    /// Updates which processes have the order, given the `gate` of the current ones.
    fn update_notified(&mut self, snapshot: &ProcessSnapshot, gate: &Gate) {
        self.notified.retain(|id| {
            // A process that has the order may be missing from a snapshot with an error.
            let may_be_old_worker = snapshot.error.is_some() || snapshot.old.contains(id);
            may_be_old_worker && !snapshot.current.contains(id)
        });

        if gate.is_closed() {
            self.notified.extend(&snapshot.current);
        }
    }

    /// Tracks the old workers that are missing the order. A connection to the backend restarts the
    /// idle time of all of them.
    fn update_idle_times(
        &mut self,
        old_workers: &BTreeSet<u32>,
        has_connections: bool,
        now: Instant,
    ) {
        let mut previous = std::mem::take(&mut self.idle_since);
        if has_connections {
            previous.clear();
        }

        for id in old_workers.difference(&self.notified) {
            let since = previous.remove(id).unwrap_or(now);
            self.idle_since.insert(*id, since);
        }
    }
}
