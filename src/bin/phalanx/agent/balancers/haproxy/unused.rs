//! Explains why HAProxy sends a server no requests, where no order is the reason.
//!
//! An *order* is an operator's request to the fleet, such as a drain. A *verdict* is the fleet's
//! decision that a backend is unhealthy. The *plan* is the result of the last comparison of HAProxy
//! with the fleet.

use std::collections::BTreeSet;

use phalanx::lb::external::{Unused, UnusedCause};

use super::{
    HaProxy,
    runtime_state::{AdminState, Row, Traffic},
};
use crate::agent::balancers::report::{BalancerReport, UNCHECKED_MESSAGE};

impl HaProxy {
    /// Adds to the report each server that gets no requests although no order demands that, with
    /// the reason.
    pub(super) fn add_unused(&self, report: &mut BalancerReport) {
        let active_sections: BTreeSet<_> = self
            .runtime
            .rows
            .iter()
            .filter(|row| is_active_primary(row, self.runtime.traffic_of(row)))
            .map(Row::pool)
            .collect();

        // Pairs of pool and backend, where HAProxy uses a backend that is unusable in other pools.
        let mut used = BTreeSet::new();
        for (row, (pool, name)) in self.backends() {
            // A backend's fallback slot says nothing that its other slot does not.
            if self.reconciler.is_ordered_out(&row.id)
                || self.reconciler.slots.is_fallback_slot(&row.id)
            {
                continue;
            }

            let traffic = self.runtime.traffic_of(row);
            let backend = self.bridge.desired_backends().get(&name);
            let has_verdict = self.reconciler.has_verdict(&row.id);
            let is_new = backend.is_some_and(|backend| backend.awaits_check);

            let explanation = if has_verdict && is_new {
                Some((UnusedCause::New, UNCHECKED_MESSAGE.into()))
            } else if has_verdict {
                Some((UnusedCause::Failing, "the fleet's checks fail".into()))
            } else if self.reconciler.applied_order(&row.id).is_some() {
                Some((UnusedCause::Pending, "an order keeps it out".into()))
            } else if self.reconciler.is_standing_by(&row.id)
                && row.admin_state() == AdminState::Ready
            {
                // A standby that works counts for the floor.
                traffic
                    .is_down
                    .then(|| (UnusedCause::Failing, "its checks fail".into()))
            } else {
                reason_in_haproxy(row, traffic, active_sections.contains(row.pool()))
            };

            if let Some((cause, reason)) = explanation {
                report.add_unused(&name, Unused::new(pool, cause, reason));
            } else if let Some((unusable_name, _)) = self.plan.unusable.get_key_value(&name) {
                used.insert((row.pool(), unusable_name.as_str()));
            }
        }

        self.add_unusable(report, &used);
    }

    /// Marks each backend that the plan found unusable as unused in its pools, except where it is
    /// `used`. This replaces the report's earlier reasons for the backend.
    fn add_unusable(&self, report: &mut BalancerReport, used: &BTreeSet<(&str, &str)>) {
        for (name, reason) in &self.plan.unusable {
            let Some(backend) = self.bridge.desired_backends().get(name) else {
                continue;
            };
            if backend.is_ordered() {
                continue;
            }

            report.view.unused.remove(name);
            for pool in backend.pools() {
                if !used.contains(&(pool, name.as_str())) {
                    report.add_unused(name, Unused::new(pool, UnusedCause::Failing, reason));
                }
            }
        }
    }
}

/// Whether a server takes requests, and is not a backup.
fn is_active_primary(row: &Row, traffic: &Traffic) -> bool {
    traffic.accepts_requests && !traffic.is_backup && row.weight > 0
}

/// Explains an unused server by HAProxy's own state. `has_active_primary` means that a server of
/// the section that is not a backup takes requests.
fn reason_in_haproxy(
    row: &Row,
    traffic: &Traffic,
    has_active_primary: bool,
) -> Option<(UnusedCause, String)> {
    let excluded = |reason: &str| Some((UnusedCause::SetAside, reason.into()));

    if row.is_unresolved() {
        return excluded("DNS has no address for it");
    }

    match row.admin_state() {
        AdminState::Maint if row.is_disabled() => excluded("its line says `disabled`"),
        AdminState::Maint => excluded("it is in maintenance by hand"),
        AdminState::Drain => excluded("it is drained by hand"),
        AdminState::Ready => reason_while_ready(row, traffic, has_active_primary),
    }
}

/// Explains why a server in the state `ready` gets no requests, if it gets none.
fn reason_while_ready(
    row: &Row,
    traffic: &Traffic,
    has_active_primary: bool,
) -> Option<(UnusedCause, String)> {
    if row.weight == 0 {
        return Some((UnusedCause::SetAside, "its weight is 0".into()));
    }
    if traffic.is_down {
        return Some((UnusedCause::Failing, "its checks fail".into()));
    }

    if traffic.accepts_requests {
        let is_unneeded_backup = traffic.is_backup && has_active_primary;
        if is_unneeded_backup {
            return Some((UnusedCause::Backup, "it is a backup".into()));
        }
        return None;
    }

    if let Some((pool, name)) = &traffic.tracks {
        let reason = format!("it tracks {pool}/{name}, which takes no requests");
        return Some((UnusedCause::SetAside, reason));
    }

    let awaits_first_check = row.has_checks() && traffic.last_check.is_none();
    if awaits_first_check {
        return Some((UnusedCause::New, UNCHECKED_MESSAGE.into()));
    }

    let reason = "its `agent-check` or `disable-on-404` keeps it out";
    Some((UnusedCause::SetAside, reason.into()))
}
