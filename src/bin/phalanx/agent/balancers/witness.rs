//! Decides whether a backend is drained at a balancer, by one rule for all kinds. Does no I/O.
//!
//! A backend is drained once three facts hold. The drivers only gather them.
//!
//! 1. The process that serves has the order: the [`Gate`].
//! 2. Nothing is open to any address of the backend. `address_ledger` assigns each connection to
//!    its backends.
//! 3. No process lives that began before the order and could not be told. Such an *old worker* can
//!    always send one more request: a retry, or an upload that it has buffered.
//!
//! An agent that cannot see the balancer's processes proves neither of the last two, so a strict
//! wait goes on.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;

use super::address_ledger::{AddressLedger, UpstreamConnection};

/// An old worker that has had no connection to a backend for this long holds only a strict wait.
/// One stream to another backend can keep it alive for days.
const QUIET: Duration = Duration::from_secs(30);
/// Nothing is known of the time between two censuses that are further apart.
const GAP_MAX: Duration = Duration::from_secs(10);

/// Whether the process that serves can begin a request to a backend, from the best case to the
/// worst.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Gate {
    #[default]
    Closed,
    /// No request can begin, by evidence that proves less than usual; the text says why.
    Unproven(String),
    /// Requests can begin; the text says why they can in spite of an order.
    Open(Option<String>),
    /// The balancer refuses the order, or cannot tell; the text is the cause.
    Unknown(String),
}

impl Gate {
    pub(super) const fn is_closed(&self) -> bool {
        matches!(self, Self::Closed | Self::Unproven(_))
    }
}

/// A balancer's processes, and those of their connections that its driver does not count by the
/// balancer's own figures.
#[derive(Default)]
pub(super) struct Census {
    /// The ids of the processes whose state the driver reads back.
    pub(super) current: BTreeSet<u32>,
    /// The ids of the processes that still run, and take no more orders.
    pub(super) old: BTreeSet<u32>,
    pub(super) open: BTreeSet<UpstreamConnection>,
    /// The reason why the processes or their connections are not known.
    pub(super) fault: Option<String>,
    /// The reason why the agent can never see them in this set-up, with the remedy.
    pub(super) unseen: Option<String>,
}

/// The three facts on one backend.
#[derive(Default)]
pub(super) struct DrainFacts {
    pub(super) gate: Gate,
    pub(super) open: u64,
    /// An old worker that was not told, and the time for which it has had no connection to the
    /// backend.
    pub(super) old_worker: Option<(u32, Duration)>,
}

/// A balancer's answer on a drain.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Testimony {
    Drained {
        caveat: Option<String>,
    },
    /// Only a quiet old worker is left, which the text names.
    DrainedButFor(String),
    Open {
        why: Option<String>,
    },
    Unknown {
        because: String,
    },
}

pub(super) fn decide(evidence: DrainFacts) -> Testimony {
    let caveat = match evidence.gate {
        Gate::Unknown(reason) => return Testimony::Unknown { because: reason },
        Gate::Open(reason) => return Testimony::Open { why: reason },
        Gate::Unproven(caveat) => Some(caveat),
        Gate::Closed => None,
    };
    let Some((worker, idle_time)) = evidence.old_worker else {
        return if evidence.open > 0 {
            Testimony::Open { why: None }
        } else {
            Testimony::Drained { caveat }
        };
    };
    let message = untold(worker);
    if evidence.open > 0 {
        Testimony::Open { why: Some(message) }
    } else if idle_time < QUIET {
        Testimony::Unknown { because: message }
    } else {
        Testimony::DrainedButFor(message)
    }
}

/// Describes an old worker that lacks an order.
pub(super) fn untold(worker: u32) -> String {
    format!("the old worker {worker} could not be told, and may still send it a request")
}

/// Remembers the connections and old workers from one census to the next.
#[derive(Default)]
pub(super) struct Witness {
    pub(super) ledger: AddressLedger,
    census: Census,
    counted_at: Option<Instant>,
    drains: BTreeMap<String, DrainWorkers>,
}

/// The processes of a balancer that have one drain's order, and those that lack it.
#[derive(Default)]
struct DrainWorkers {
    /// The processes that had the order when they were last read back.
    told: BTreeSet<u32>,
    /// The other old workers, each with the time since which it has had no connection to the
    /// backend.
    quiet_since: BTreeMap<u32, Instant>,
}

impl Witness {
    /// Takes a census. `is_loaded` if the serving processes have none but the ledger's listed
    /// addresses.
    pub(super) fn count(&mut self, mut snapshot: Census, is_loaded: bool, now: Instant) {
        let has_gap = self
            .counted_at
            .is_some_and(|previous| now - previous > GAP_MAX);
        self.counted_at = Some(now);
        if has_gap || snapshot.fault.is_some() {
            for workers in self.drains.values_mut() {
                workers.quiet_since.clear();
            }
        }
        if snapshot.fault.is_none() {
            self.ledger.assign(std::mem::take(&mut snapshot.open));
            if is_loaded && snapshot.old.is_empty() {
                self.ledger.forget_former();
            }
        }
        self.census = snapshot;
    }

    pub(super) fn has_old_workers(&self) -> bool {
        !self.census.old.is_empty()
    }

    /// The reason why the last census may lack processes. No answer is a proof then.
    pub(super) const fn unseen(&self) -> Option<&String> {
        self.census.unseen.as_ref()
    }

    /// Forgets the drains that have ended. Their processes may use the backend again.
    pub(super) fn keep_drains(&mut self, is_active: impl Fn(&str) -> bool) {
        self.drains.retain(|target, _| is_active(target));
    }

    /// Completes the facts that a driver has read from the serving process with those of the last
    /// census.
    pub(super) fn complete(&mut self, target: &str, evidence: &mut DrainFacts) {
        let Some(now) = self.counted_at else { return };
        let Census {
            current,
            old,
            fault,
            ..
        } = &self.census;
        let workers = self.drains.entry(target.into()).or_default();
        let is_closed = evidence.gate.is_closed();
        // A census with a fault may lack a process that has the order.
        workers
            .told
            .retain(|id| !current.contains(id) && (fault.is_some() || old.contains(id)));
        if is_closed {
            workers.told.extend(current);
        }
        let mut before = std::mem::take(&mut workers.quiet_since);
        if self.ledger.open(target) > 0 {
            before.clear();
        }
        for id in old.difference(&workers.told) {
            workers
                .quiet_since
                .insert(*id, before.remove(id).unwrap_or(now));
        }
        let latest = workers.quiet_since.iter().max_by_key(|(_, since)| **since);
        evidence.old_worker = latest.map(|(id, since)| (*id, now - *since));
        if let Some(fault) = fault {
            evidence.gate = evidence.gate.clone().max(Gate::Unknown(fault.clone()));
        }
    }
}
