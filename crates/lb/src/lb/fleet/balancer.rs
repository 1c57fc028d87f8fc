//! The handle through which an application reports the load of an external balancer.

use std::{collections::BTreeMap, fmt, sync::Arc};

use super::{Inner, LoadQueries};
use crate::lb::drain::balancer_report::Carried;
use crate::lb::{
    drain::balancer_report::{BalancerStatus, BalancerView, DrainAnswer},
    steering::PoolMember,
};

/// A handle for reporting an external balancer's load: see
/// [`Fleet::balancer`](super::Fleet::balancer). Dropping it unregisters the balancer.
///
/// A drain is complete at this node once all of its balancers apply it and none has anything open.
/// While the node has a balancer, other nodes' drains wait for it after it has left, as if it had
/// vanished.
///
/// # Examples
/// ```
/// use std::collections::BTreeMap;
/// use phalanx::lb::{Fleet, external::Carried};
/// # fn example(fleet: &Fleet) {
/// let haproxy = fleet.balancer("haproxy");
/// let web = Carried { open: 12, obeys: true };
/// haproxy.report(BTreeMap::from([("web-1".into(), web)])); // whenever its statistics are read
/// haproxy.report_unreachable(); // its socket does not answer
/// # }
/// ```
#[must_use = "a balancer has no backends any more once this is dropped"]
pub struct Balancer {
    fleet: Arc<Inner>,
    name: String,
}

impl Balancer {
    /// Registers a balancer with the fleet, under a name that is made unique.
    pub(super) fn new(fleet: &Arc<Inner>, name: &str) -> Self {
        let name = fleet.update_drain_inputs(|inputs| inputs.add_balancer(name));
        Self {
            fleet: Arc::clone(fleet),
            name,
        }
    }

    /// Registers a balancer that only counts the application's flows.
    pub(super) fn flow_counter(fleet: &Arc<Inner>) -> Self {
        let name = fleet.update_drain_inputs(|inputs| {
            let name = inputs.add_balancer("flows");
            inputs.flow_counters.insert(name.clone());
            name
        });

        Self {
            fleet: Arc::clone(fleet),
            name,
        }
    }

    /// Edits the balancer's report, and passes the result to the fleet's state machine.
    fn edit_report(&self, edit: impl FnOnce(&mut BalancerView)) {
        self.fleet.update_balancer_reports(|reports| {
            if let Some(report) = reports.get_mut(&self.name) {
                edit(Arc::make_mut(report));
            }
        });
    }

    /// Reports the balancer's current load on all its backends, replacing the previous report.
    pub fn report(&self, load: BTreeMap<String, Carried>) {
        self.edit_report(|balancer| {
            balancer.carried = load;
            if balancer.is_silent {
                // The error only explained why the balancer did not answer.
                balancer.fault = None;
            }
            balancer.is_silent = false;
        });
    }

    /// Replaces the balancer's entire report, except its [pools](Self::report_pools), in one step.
    pub fn report_all(&self, view: BalancerView) {
        if self.equals_last_report(&view) {
            return;
        }

        self.fleet
            .update_balancer_reports(|reports| reports.insert(self.name.clone(), Arc::new(view)));
    }

    fn equals_last_report(&self, view: &BalancerView) -> bool {
        let reports = self.fleet.balancer_reports();
        let last_report = reports.get(&self.name);
        last_report.is_some_and(|last_report| **last_report == *view)
    }

    /// Replaces the load and the remarks (such as overrides) of the backends in `part.carried`. The
    /// rest of the last report stays.
    pub fn report_part(&self, part: BalancerView) {
        self.edit_report(|balancer| balancer.replace_backends(part));
    }

    /// Reports that the balancer does not answer. Drains of its backends wait until it does.
    pub fn report_unreachable(&self) {
        self.edit_report(BalancerView::fall_silent);
    }

    /// Reports that the load on the balancer's backends is unknown, and why. Their drains wait for
    /// the next report.
    pub fn report_silence(&self, status: BalancerStatus) {
        self.edit_report(|balancer| {
            balancer.fall_silent();
            balancer.fault = Some(status);
        });
    }

    /// Returns the balancer's answer on a drain, according to its last report; `None` if it does
    /// not have that backend.
    #[must_use]
    pub fn answer(&self, backend: impl AsRef<str>) -> Option<DrainAnswer> {
        let reports = self.fleet.balancer_reports();
        reports.get(&self.name)?.answer(backend.as_ref())
    }

    /// Makes each node's [`Fleet::everywhere`](super::Fleet::everywhere) wait for a fresh report. A
    /// balancer whose connections are costly to count then needs to count only for these queries,
    /// and while a drain waits for it.
    ///
    /// # Examples
    /// ```
    /// # async fn example(nginx: phalanx::lb::external::Balancer) {
    /// # let count_connections = std::collections::BTreeMap::new;
    /// let mut queries = nginx.load_queries();
    /// while let Some(query) = queries.recv().await {
    ///     nginx.report(count_connections());
    ///     drop(query);
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn load_queries(&self) -> LoadQueries {
        self.fleet.on_demand.register()
    }

    /// Reports all manual settings on the balancer that differ from the fleet's state: one readable
    /// line per backend.
    pub fn report_overrides(&self, differences: BTreeMap<String, String>) {
        self.edit_report(|balancer| balancer.differs = differences);
    }

    /// Reports all backends that the balancer cannot use although they are ready, each with the
    /// reason.
    pub fn report_unusable(&self, unusable: BTreeMap<String, String>) {
        self.edit_report(|balancer| balancer.unusable = unusable);
    }

    /// Reports the backends of the balancer's own configuration, by pool and name, so that the
    /// [floor](crate::lb::FloorRules) protects these pools too. Report them before the node starts:
    /// an order for a backend that is in no pool is applied immediately.
    pub fn report_pools(&self, pools: BTreeMap<String, BTreeMap<String, PoolMember>>) {
        self.fleet.set_balancer_pools(&self.name, pools);
    }

    /// The balancer's name at this node, with a number appended if the given name was taken.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        let no_pools = BTreeMap::new();
        self.fleet.set_balancer_pools(&self.name, no_pools);
        self.fleet
            .update_balancer_reports(|reports| reports.remove(&self.name));
    }
}

impl fmt::Debug for Balancer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Balancer")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use phalanx_node::{Cluster, Config};

    use super::*;
    use crate::lb::{Fleet, drain::balancer_report::BalancerCondition};

    #[tokio::test]
    async fn a_balancer_that_was_stopped_and_is_now_silent_may_have_any_backend() {
        let cluster = Cluster::new(Config::default()).unwrap();
        let balancer = Fleet::attach(&cluster).unwrap().balancer("nginx");
        balancer.report_all(BalancerView {
            carried: [("web-2".into(), Carried::default())].into(),
            fault: Some(BalancerStatus::new(BalancerCondition::Stopped, "")),
            ..BalancerView::default()
        });

        balancer.report_silence(BalancerStatus::new(BalancerCondition::Outdated, "stuck"));

        assert_matches!(balancer.answer("web-1"), Some(DrainAnswer::Unknown { .. }));
    }

    #[tokio::test]
    async fn a_report_clears_the_status_of_a_silent_balancer() {
        let cluster = Cluster::new(Config::default()).unwrap();
        let fleet = Fleet::attach(&cluster).unwrap();
        let balancer = fleet.balancer("haproxy");
        let status = BalancerStatus::new(BalancerCondition::Unreachable, "no socket");
        balancer.report_silence(status);

        balancer.report(BTreeMap::new());

        assert_eq!(
            balancer.fleet.balancer_reports()["haproxy"].status(),
            BalancerStatus::default()
        );
    }
}
