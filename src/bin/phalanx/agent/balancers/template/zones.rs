//! Tells what a template does in the pools that prefer their zone: how it treats a standby, and so
//! which zones get the requests.

use std::collections::BTreeSet;

use phalanx::lb::{BackendState, external::BalancerCondition};
use phalanx_lb::lb::route::RouteBuilder;

use super::{TemplateDriver, TemplateSettings, source::TemplateSource};
use crate::agent::{
    balancers::{desired_backend::DesiredBackend, report::BalancerReport},
    checks::CheckSettings,
};

const IGNORED_MESSAGE: &str =
    "the template does not test `.standby`, so all zones share its requests";
const NO_FALLBACK_MESSAGE: &str = "has no fallback: the template writes a standby as it writes a \
    drained backend, so only the agent can bring it in";
const UNCHECKED_MESSAGE: &str =
    "no [[check]] of this agent covers it, so its zone's failures may go unnoticed";

/// The way in which a template writes a standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StandbyUse {
    /// As any other backend.
    Ignored,
    /// As a drained backend.
    Excluded,
    /// In a way of its own, such as nginx's `backup`.
    Fallback,
}

impl StandbyUse {
    /// Renders a template with variants of a `sample` backend, and compares the files. Returns
    /// `None` if a rendering fails, or the template leaves such a backend aside.
    fn find(
        sample: &DesiredBackend,
        render: impl Fn(&[DesiredBackend]) -> Option<String>,
    ) -> Option<Self> {
        let ready = DesiredBackend {
            state: BackendState::Ready,
            weight: Some(1),
            reason: String::new(),
            standby_in: Vec::new(),
            other_pools: Vec::new(),
            ..sample.clone()
        };
        let standby = DesiredBackend {
            standby_in: ready.pool.iter().cloned().collect(),
            ..ready.clone()
        };
        let drained = DesiredBackend {
            state: BackendState::Draining,
            ..ready.clone()
        };

        // Two more backends keep the template's `.only` false.
        let [first, second] = ["~1", "~2"].map(|name| DesiredBackend {
            name: name.into(),
            ..ready.clone()
        });
        let file_with = |backend| render(&[backend, first.clone(), second.clone()]);
        let ready_file = file_with(ready)?;
        let standby_file = file_with(standby)?;
        let drained_file = file_with(drained)?;

        if ready_file == drained_file {
            None
        } else if standby_file == ready_file {
            Some(Self::Ignored)
        } else if standby_file == drained_file {
            Some(Self::Excluded)
        } else {
            Some(Self::Fallback)
        }
    }
}

impl TemplateDriver {
    /// Finds how the template treats standbys, in the pools for which that is not known yet.
    pub(super) fn learn_standby_uses(&mut self) {
        for pool in self.bridge.node.zone_pools.iter() {
            if self.dry_runs.standby_uses.contains_key(pool) {
                continue;
            }
            let Some(sample) = self.members(pool).next() else {
                continue;
            };

            let render = |backends: &[_]| self.render_backends(backends).ok().flatten();
            if let Some(standby_use) = StandbyUse::find(sample, render) {
                self.dry_runs.standby_uses.insert(pool.clone(), standby_use);
            }
        }
    }

    /// Adds the routes and the missing fallbacks to a report.
    pub(super) fn report_zones(&self, report: &mut BalancerReport) {
        // A balancer that only cannot prove its drains still follows the file.
        let condition = report.view.status().condition;
        let is_following = matches!(condition, BalancerCondition::Ok | BalancerCondition::Unsure);
        let has_agents_file = is_following && self.difference.is_none();

        for (pool, standby_use) in &self.dry_runs.standby_uses {
            match standby_use {
                StandbyUse::Ignored => {
                    report.ignores_standbys_in.insert(pool.clone());
                }
                StandbyUse::Excluded => {
                    let without_fallback = &mut report.view.without_fallback;
                    without_fallback.insert(pool.clone(), NO_FALLBACK_MESSAGE.into());
                }
                StandbyUse::Fallback => {}
            }

            if has_agents_file {
                let route = self.route_of(pool, *standby_use);
                route.finish(pool, &mut report.view);
            }
        }
    }

    fn route_of<'a>(&'a self, pool: &'a str, standby_use: StandbyUse) -> RouteBuilder<'a> {
        let mut route = RouteBuilder::default();
        for backend in self.members(pool) {
            let stands_by = backend.is_standby() && standby_use != StandbyUse::Ignored;
            if stands_by || !backend.is_ready() || backend.weight == Some(0) {
                continue;
            }

            if backend.verdict.fails_for_fleet {
                route.add_failing(backend.zone.as_deref());
            } else {
                route.add_working(backend.zone.as_deref());
            }
        }
        route
    }

    /// The backends of a pool that have an address.
    fn members<'a>(&'a self, pool: &'a str) -> impl Iterator<Item = &'a DesiredBackend> {
        let backends = self.backends.iter().flatten();
        backends.filter(move |backend| {
            backend.pool.as_deref() == Some(pool) && backend.address.is_some()
        })
    }
}

impl TemplateSettings {
    /// The warnings of `phalanx doctor` on those `zone_pools` that the template uses.
    pub(in crate::agent) fn zone_warnings(
        &self,
        zone_pools: &BTreeSet<String>,
        checks: &[CheckSettings],
    ) -> Vec<String> {
        if !self.balancer || zone_pools.is_empty() {
            return Vec::new();
        }

        let source = TemplateSource::new(self.source.clone());
        let render = |backends: &[_]| source.render(backends, "node", "zone").ok().flatten();

        let mut warnings = Vec::new();
        for pool in zone_pools {
            // The address is reserved for documentation.
            let sample = DesiredBackend {
                pool: Some(pool.clone()),
                address: Some(([192, 0, 2, 1], 80).into()),
                ..DesiredBackend::blank("~0")
            };
            let Some(standby_use) = StandbyUse::find(&sample, render) else {
                continue;
            };

            let subject = format!("pool {pool} prefers its zone");
            match standby_use {
                StandbyUse::Ignored => warnings.push(format!("{subject}, but {IGNORED_MESSAGE}")),
                StandbyUse::Excluded => {
                    warnings.push(format!("{subject}, and {NO_FALLBACK_MESSAGE}"));
                }
                StandbyUse::Fallback => {}
            }
            if !checks.iter().any(|check| check.may_cover(pool)) {
                warnings.push(format!("{subject}, but {UNCHECKED_MESSAGE}"));
            }
        }
        warnings
    }
}
