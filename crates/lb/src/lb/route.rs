//! Finds the *route* of a pool at one balancer: the zones that get its requests.

use std::collections::BTreeSet;

use super::drain::balancer_report::BalancerView;

/// Collects the backends to which a balancer may send a pool's requests.
#[derive(Debug, Default)]
pub struct RouteBuilder<'a> {
    working_zones: BTreeSet<&'a str>,
    failing_zones: BTreeSet<&'a str>,
}

impl<'a> RouteBuilder<'a> {
    pub fn add_working(&mut self, zone: Option<&'a str>) {
        self.working_zones.insert(zone.unwrap_or_default());
    }

    /// Adds a backend that fails, and that the balancer may or may not avoid by itself.
    pub fn add_failing(&mut self, zone: Option<&'a str>) {
        self.failing_zones.insert(zone.unwrap_or_default());
    }

    /// Adds the route to a report, unless it depends on whether the balancer avoids the failing
    /// backends.
    pub fn finish(self, pool: &str, view: &mut BalancerView) {
        let is_outage = self.working_zones.is_empty();
        if is_outage || self.failing_zones.is_subset(&self.working_zones) {
            let zones = self.working_zones.into_iter().map(Into::into).collect();
            view.routes.insert(pool.into(), zones);
        }
    }
}
