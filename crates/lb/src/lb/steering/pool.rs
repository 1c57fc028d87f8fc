//! The counts of one pool, kept up to date with each change so that a decision costs the same in a
//! pool of any size.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::floor::{
    BackendCounts, Evidence, HealthFloor, PoolEvidence, StateInPool, TrustedSource, add_if,
};
use super::own_zone::OwnZone;
use crate::lb::live_nodes::MonoTime;

/// The time for which a node continues to check a pool after the fleet's verdicts leave enough
/// backends again. Its own reports may be what changed those verdicts, and withdrawing them
/// immediately would change them back.
const KEEP_CHECKING_TIMEOUT: Duration = Duration::from_secs(60);

/// The contribution of one backend to the counts of one pool.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each determines one count")]
pub(in crate::lb) struct PoolEntry {
    pub(in crate::lb) pool: String,
    /// The shared list or a balancer has the backend in this pool. False for a removed entry that
    /// is held, that is, still in use because the pool is at its floor.
    pub(super) is_desired: bool,
    /// The shared list has the backend in this pool.
    pub(in crate::lb) is_listed: bool,
    /// The backend has never passed a check.
    pub(super) is_new: bool,
    pub(in crate::lb) state: StateInPool,
    /// The time of a held order that would exclude the backend.
    pub(super) held_since: Option<SystemTime>,
    /// Set in the pools that decide on the backend's health.
    pub(super) evidence: Option<Evidence>,
    /// The backend is listed in this pool and has a verdict, so somebody checks the pool.
    pub(super) has_verdict: bool,
    /// The backend's weight if it is in this node's zone, and otherwise 0.
    pub(super) weight_in_zone: u32,
    /// The backend does not work, or did not when an order took it out.
    pub(super) has_failed: bool,
    /// The backend's zone, which may be empty. `None` unless the pool prefers its zone.
    pub(super) zone: Option<String>,
}

#[derive(Debug, Default)]
pub(in crate::lb) struct PoolCounts {
    pub(super) backends: BTreeSet<Arc<str>>,
    /// The backends with held orders, oldest first.
    pub(super) held_orders: BTreeSet<(SystemTime, Arc<str>)>,
    /// The counts of all desired backends.
    pub(in crate::lb) total: BackendCounts,
    /// The counts of the desired backends that only a balancer's own configuration has.
    pub(in crate::lb) unlisted: BackendCounts,
    pub(super) new_backends: usize,
    pub(super) backends_with_verdict: usize,
    pub(super) trusted_source: TrustedSource,
    evidence: PoolEvidence,
    /// The time until which this node checks the pool itself, although it trusts the fleet again.
    checks_until: Option<MonoTime>,
    pub(super) own_zone: OwnZone,
}

impl PoolCounts {
    pub(super) fn add(&mut self, name: &Arc<str>, pool_entry: &PoolEntry) {
        self.backends.insert(Arc::clone(name));
        if let Some(since) = pool_entry.held_since {
            self.held_orders.insert((since, Arc::clone(name)));
        }
        self.update_counts(pool_entry, 1);
    }

    pub(super) fn remove(&mut self, name: &Arc<str>, pool_entry: &PoolEntry) {
        self.backends.remove(name);
        if let Some(since) = pool_entry.held_since {
            self.held_orders.remove(&(since, Arc::clone(name)));
        }
        self.update_counts(pool_entry, -1);
    }

    fn update_counts(&mut self, pool_entry: &PoolEntry, delta: isize) {
        if pool_entry.is_desired {
            self.total.add(pool_entry.state, delta);
        }
        if pool_entry.is_desired && !pool_entry.is_listed {
            self.unlisted.add(pool_entry.state, delta);
        }

        self.own_zone
            .add(pool_entry.weight_in_zone, pool_entry.state, delta);
        add_if(&mut self.new_backends, pool_entry.is_new, delta);
        add_if(
            &mut self.backends_with_verdict,
            pool_entry.has_verdict,
            delta,
        );
        if let Some(evidence) = pool_entry.evidence {
            let zone = pool_entry.zone.as_deref();
            self.evidence.add(evidence, zone, delta);
        }
    }

    /// Decides whose results count. Returns whether that has changed, or whether this node has
    /// begun or ceased to check the pool.
    pub(super) fn update_trust(
        &mut self,
        floor: HealthFloor,
        is_frozen: bool,
        now: MonoTime,
    ) -> bool {
        let previous_source = self.trusted_source;
        let was_locally_checked = self.is_locally_checked();

        let evidence = &self.evidence;
        self.trusted_source = evidence.trusted_source(floor, self.new_backends, is_frozen);

        let trusts_fleet_again =
            self.trusted_source == TrustedSource::Fleet && previous_source != TrustedSource::Fleet;
        if trusts_fleet_again {
            self.checks_until = Some(now + KEEP_CHECKING_TIMEOUT);
        }
        if self.checks_until.is_some_and(|until| until <= now) {
            self.checks_until = None;
        }

        let has_new_source = self.trusted_source != previous_source;
        let has_toggled_checks = self.is_locally_checked() != was_locally_checked;
        has_new_source || has_toggled_checks
    }

    pub(super) fn next_timeout(&self) -> Option<MonoTime> {
        let timeouts = [self.checks_until, self.own_zone.next_timeout()];
        timeouts.into_iter().flatten().min()
    }

    pub(super) fn is_locally_checked(&self) -> bool {
        self.trusted_source != TrustedSource::Fleet || self.checks_until.is_some()
    }
}
