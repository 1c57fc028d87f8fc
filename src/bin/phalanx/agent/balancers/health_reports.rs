//! Merges the health checks of the local balancers into this node's single report on each service.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use phalanx::lb::{
    Fleet,
    health::{Health, HealthStatus},
};

use crate::agent::sync::lock;

/// Prefix that distinguishes these reports from those of the agent's own checks, which take
/// precedence.
const REASON_PREFIX: &str = "found by ";
/// The health table's limit on a reason, in bytes.
const REASON_LEN_MAX: usize = 1_024;

/// The result of a balancer's own health checks of a backend.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct BalancerCheck {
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
    /// Derives the origin from the reason, since nothing else shows the origin of a report from an
    /// earlier run of the agent.
    fn from_report(health: &Health) -> Self {
        if health.reason.starts_with(REASON_PREFIX) {
            Self::Balancer
        } else {
            Self::Agent
        }
    }
}

/// The check results of all local balancers, by balancer and target.
#[derive(Clone, Default)]
pub(super) struct BalancerChecks(Arc<Mutex<BTreeMap<String, BTreeMap<String, BalancerCheck>>>>);

impl BalancerChecks {
    /// Replaces the check results of `balancer` and reports them.
    pub(super) fn report(
        &self,
        fleet: &Fleet,
        balancer: &str,
        results: BTreeMap<String, BalancerCheck>,
    ) {
        let mut by_balancer = lock(&self.0);
        let previous = by_balancer
            .insert(balancer.into(), results)
            .unwrap_or_default();

        let current = &by_balancer[balancer];
        let removed = previous.keys().filter(|name| !current.contains_key(*name));

        for name in current.keys().chain(removed) {
            let target_results = results_for(&by_balancer, name);
            report(fleet, name, merge_results(&target_results));
        }
    }
}

/// The result of each balancer that checks `target`, with the balancer's name.
fn results_for<'a>(
    by_balancer: &'a BTreeMap<String, BTreeMap<String, BalancerCheck>>,
    target: &str,
) -> Vec<(&'a str, &'a BalancerCheck)> {
    let mut target_results = Vec::new();
    for (balancer, results) in by_balancer {
        if let Some(result) = results.get(target) {
            target_results.push((balancer.as_str(), result));
        }
    }
    target_results
}

/// The result of the majority of the local balancers. A tie counts as healthy, as it does among
/// nodes.
fn merge_results(results: &[(&str, &BalancerCheck)]) -> Option<Health> {
    let down_count = results.iter().filter(|(_, result)| !result.is_up).count();
    let up_count = results.len() - down_count;
    let is_up = up_count >= down_count;
    let majority_result = results.iter().find(|(_, result)| result.is_up == is_up);
    let (balancer, result) = majority_result?;

    // The balancers may use one name for different services.
    let is_same_service = results
        .iter()
        .all(|(_, other)| other.pool == result.pool && other.address == result.address);
    if !is_same_service {
        return None;
    }

    let status = if is_up {
        HealthStatus::Healthy
    } else {
        HealthStatus::Unhealthy
    };

    let mut reason = format!("{REASON_PREFIX}{balancer}: {}", result.reason);
    truncate_reason(&mut reason);

    let mut health = Health::new(status, reason);
    health.pool.clone_from(&result.pool);
    health.address = result.address;
    health.is_unreachable = result.is_unreachable;
    Some(health)
}

/// Shortens a reason to the health table's limit, without splitting a character.
fn truncate_reason(reason: &mut String) {
    reason.truncate(reason.floor_char_boundary(REASON_LEN_MAX));
}

fn report(fleet: &Fleet, name: &str, merged: Option<Health>) {
    let table = fleet.health();
    let reported = table.reported(name);
    let origin = reported.as_ref().map(ReportOrigin::from_report);
    if origin == Some(ReportOrigin::Agent) {
        return;
    }

    if let Some(new) = merged {
        // A difference in the balancer's wording alone is not a change, so the old report is
        // repeated. The table writes a repeated report only if it must answer another node's.
        let report = match reported {
            Some(old) if is_same_result(&old, &new) => old,
            _ => new,
        };
        let _ = table.report(name, report); // a name that is too long has no record
    } else if reported.is_some() {
        let _ = table.withdraw(name);
    }
}

/// Whether two reports are equal apart from their wording.
fn is_same_result(old: &Health, new: &Health) -> bool {
    let is_same_service = old.pool == new.pool && old.address == new.address;
    let is_same_outcome = old.status == new.status && old.is_unreachable == new.is_unreachable;
    is_same_service && is_same_outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    fn overlong_result(is_up: bool) -> BalancerCheck {
        BalancerCheck {
            is_up,
            reason: "é".repeat(2_000),
            ..BalancerCheck::default()
        }
    }

    /// Merges one result with an overlong reason for each balancer, given whether it is up.
    fn merge(balancers: &[(&str, bool)]) -> Option<Health> {
        let up = overlong_result(true);
        let down = overlong_result(false);
        let results: Vec<_> = balancers
            .iter()
            .map(|&(balancer, is_up)| (balancer, if is_up { &up } else { &down }))
            .collect();

        merge_results(&results)
    }

    #[test]
    fn the_results_of_a_hosts_balancers_are_merged_by_majority() {
        assert_eq!(merge(&[]), None);

        let single = merge(&[("a", false)]).unwrap();
        assert_eq!(single.status, HealthStatus::Unhealthy);
        assert!(single.reason.starts_with("found by a: é"));
        assert!(single.reason.len() <= REASON_LEN_MAX);

        let tie = merge(&[("a", false), ("b", true)]).unwrap();
        assert_eq!(tie.status, HealthStatus::Healthy);

        let majority = merge(&[("a", true), ("b", false), ("c", false)]).unwrap();
        assert_eq!(majority.status, HealthStatus::Unhealthy);
        assert!(majority.reason.starts_with("found by b: "));
    }
}
