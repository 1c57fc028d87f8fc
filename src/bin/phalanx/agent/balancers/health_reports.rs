//! Merges the health checks of the local balancers into this node's single report on each service.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use phalanx::lb::{Fleet, Health, HealthStatus};

use crate::agent::sync::lock;

/// Prefix that distinguishes these reports from those of the agent's own checks, which take
/// precedence.
const MARK: &str = "found by ";
/// The health table's limit on a reason, in bytes.
const REASON_MAX: usize = 1_024;

/// The result of a balancer's own health checks of a backend.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Finding {
    pub(super) is_up: bool,
    pub(super) reason: String,
    /// The check got no connection.
    pub(super) is_unreachable: bool,
    /// The pool of a service that the shared list does not have.
    pub(super) pool: Option<String>,
    pub(super) address: Option<SocketAddr>,
}

/// The check behind one of this node's health reports.
#[derive(PartialEq, Eq)]
enum ReportOrigin {
    Agent,
    Balancer,
}

impl ReportOrigin {
    /// Reads the reason, since a report that an earlier process has left has no other sign of its
    /// origin.
    fn of(health: &Health) -> Self {
        if health.reason.starts_with(MARK) {
            Self::Balancer
        } else {
            Self::Agent
        }
    }
}

/// The findings of all local balancers, by balancer and target.
#[derive(Clone, Default)]
pub(super) struct Findings(Arc<Mutex<BTreeMap<String, BTreeMap<String, Finding>>>>);

impl Findings {
    /// Replaces the findings of `balancer` and reports them.
    pub(super) fn report(&self, fleet: &Fleet, balancer: &str, found: BTreeMap<String, Finding>) {
        let mut all = lock(&self.0);
        let before = all.insert(balancer.into(), found).unwrap_or_default();
        let found = &all[balancer];
        for name in found
            .keys()
            .chain(before.keys().filter(|name| !found.contains_key(*name)))
        {
            let findings = all
                .iter()
                .filter_map(|(balancer, found)| Some((balancer.as_str(), found.get(name)?)));
            report(fleet, name, opinion(&findings.collect::<Vec<_>>()));
        }
    }
}

/// The majority of the local balancers. A tie counts as healthy, as it does among nodes.
fn opinion(findings: &[(&str, &Finding)]) -> Option<Health> {
    let down = findings
        .iter()
        .filter(|(_, finding)| !finding.is_up)
        .count();
    let is_up = down * 2 <= findings.len();
    let (balancer, finding) = findings
        .iter()
        .find(|(_, finding)| finding.is_up == is_up)?;
    if findings
        .iter()
        .any(|(_, other)| (&other.pool, other.address) != (&finding.pool, finding.address))
    {
        return None; // the balancers use the name for different services
    }
    let status = if is_up {
        HealthStatus::Healthy
    } else {
        HealthStatus::Unhealthy
    };
    let mut reason = format!("{MARK}{balancer}: {}", finding.reason);
    let end = (0..=REASON_MAX.min(reason.len()))
        .rev()
        .find(|end| reason.is_char_boundary(*end));
    reason.truncate(end.unwrap_or_default());
    let mut health = Health::new(status, reason);
    health.pool.clone_from(&finding.pool);
    health.address = finding.address;
    health.is_unreachable = finding.is_unreachable;
    Some(health)
}

fn report(fleet: &Fleet, name: &str, merged: Option<Health>) {
    let table = fleet.health();
    let reported = table.reported(name);
    if reported.as_ref().map(ReportOrigin::of) == Some(ReportOrigin::Agent) {
        return;
    }
    if let Some(new) = merged {
        // A repeated report is written only if it must answer another node's. HAProxy's wording
        // alone is no news.
        let report = reported
            .filter(|old| is_same_result(old, &new))
            .unwrap_or(new);
        let _ = table.report(name, report); // a name that is too long has no record
    } else if reported.is_some() {
        let _ = table.withdraw(name);
    }
}

/// Whether two reports are equal apart from their wording.
fn is_same_result(old: &Health, new: &Health) -> bool {
    old.status == new.status
        && old.pool == new.pool
        && old.address == new.address
        && old.is_unreachable == new.is_unreachable
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_balancers_of_a_host_have_one_opinion() {
        let of = |found: &[(&str, bool)]| {
            let both = [false, true].map(|is_up| Finding {
                is_up,
                reason: "é".repeat(2_000),
                ..Finding::default()
            });
            let findings: Vec<_> = found
                .iter()
                .map(|(balancer, is_up)| (*balancer, &both[usize::from(*is_up)]))
                .collect();
            opinion(&findings).map(|health| (health.status, health.reason))
        };
        assert_eq!(of(&[]), None);
        let (status, reason) = of(&[("a", false)]).unwrap();
        assert!(
            status == HealthStatus::Unhealthy
                && reason.starts_with("found by a: é")
                && reason.len() <= 1_024
        );
        assert_eq!(
            of(&[("a", false), ("b", true)]).unwrap().0,
            HealthStatus::Healthy
        );
        let (status, reason) = of(&[("a", true), ("b", false), ("c", false)]).unwrap();
        assert!(status == HealthStatus::Unhealthy && reason.starts_with("found by b: "));
    }
}
