//! Tells what HAProxy does in the sections that prefer their zone: which zones get its requests,
//! and whether it can turn to the standbys without its agent.
//!
//! A *fallback slot* is a spare server with `backup`, which repeats another server of its section.

use phalanx::lb::external::BalancerView;
use phalanx_lb::{
    internals::FleetInternals,
    lb::{route::RouteBuilder, steering::ConfiguredWeights},
};

use super::{
    HaProxy,
    config::Section,
    runtime_state::{Row, RuntimeState},
};

impl HaProxy {
    /// Adds the routes and the missing fallbacks to a report, and passes the configured weights to
    /// the fleet.
    pub(super) fn report_zones(&self, view: &mut BalancerView) {
        if self.settings.zone_pools.is_empty() {
            return;
        }

        let mut weights = ConfiguredWeights::new();
        for (pool, rows) in self.runtime.sections(&self.settings) {
            if !self.settings.prefers_zone(pool) {
                continue;
            }

            let section = self.config.sections.get(pool);
            self.add_route(view, pool, &rows, section);

            let is_slot = |row: &Row| self.reconciler.slots.is_slot(&row.id);
            if let Some(problem) = fallback_problem(&self.runtime, &rows, section, is_slot) {
                view.without_fallback.insert(pool.into(), problem.into());
            }

            let slots = &self.reconciler.slots;
            let by_name = weights.entry(pool.into()).or_default();
            for row in rows.iter().filter(|row| !slots.is_fallback_slot(&row.id)) {
                if let Some(name) = slots.backend_at(&row.id) {
                    by_name.insert(name.into(), row.initial_weight);
                }
            }
        }

        let fleet = &self.bridge.node.fleet;
        fleet.set_configured_weights(&self.bridge.name, weights);
    }

    /// Adds the zones of the servers that HAProxy chooses among, whoever has set their weights.
    fn add_route(
        &self,
        view: &mut BalancerView,
        pool: &str,
        rows: &[&Row],
        section: Option<&Section>,
    ) {
        let usable_rows = rows.iter().filter(|row| {
            let traffic = self.runtime.traffic_of(row);
            traffic.accepts_requests && row.weight > 0
        });
        let (mut backups, ordinary): (Vec<&Row>, Vec<_>) =
            usable_rows.partition(|row| self.runtime.traffic_of(row).is_backup);

        if ordinary.is_empty() && backups.len() > 1 {
            let Some(section) = section else {
                return; // the route depends on `option allbackups`
            };
            if !section.uses_all_backups {
                backups.truncate(1);
            }
        }

        let backends = self.bridge.desired_backends();
        let mut route = RouteBuilder::default();
        for row in if ordinary.is_empty() {
            backups
        } else {
            ordinary
        } {
            let name = self.reconciler.slots.backend_at(&row.id);
            let backend = name.and_then(|name| backends.get(name));
            let zone = backend.and_then(|backend| backend.zone.as_deref());

            let is_checked = self.runtime.traffic_of(row).is_monitored(row);
            let fails = backend.is_some_and(|backend| backend.verdict.fails_for_fleet);
            if fails && !is_checked {
                route.add_failing(zone);
            } else {
                route.add_working(zone);
            }
        }
        route.finish(pool, view);
    }
}

/// The reason why a section serves worse than without `prefer-zone` once its agent and its zone are
/// down, worded to follow the section's name. `section` is `None` if its lines cannot be read.
pub(super) fn fallback_problem(
    runtime: &RuntimeState,
    rows: &[&Row],
    section: Option<&Section>,
    is_slot: impl Fn(&Row) -> bool,
) -> Option<&'static str> {
    let is_backup = |row: &Row| runtime.traffic_of(row).is_backup;
    let (backups, ordinary): (Vec<&Row>, Vec<_>) = rows.iter().partition(|row| is_backup(row));
    let (slots, mut own_backups): (Vec<&Row>, Vec<_>) =
        backups.iter().partition(|row| is_slot(row));
    own_backups.retain(|row| !row.is_dormant());

    let Some(first_slot) = slots.first() else {
        // A site may have had the other zones' servers as backups all along.
        let has_standby = ordinary
            .iter()
            .any(|row| row.weight == 0 && row.initial_weight > 0);
        if !own_backups.is_empty() && !has_standby {
            return None;
        }

        return Some(
            "has no fallback: while the agent is down, no standby gets a request; add slots with `backup`",
        );
    };

    let in_use = ordinary.iter().filter(|row| !row.is_dormant());
    if slots.len() < in_use.clone().count() {
        return Some(
            "has fewer slots with `backup` than backends, so some standbys are no fallback; add more",
        );
    }

    if let Some(own_backup) = own_backups.first() {
        let position = |server: &Row| rows.iter().position(|row| row.id == server.id);
        let uses_all_backups = section.is_some_and(|section| section.uses_all_backups);
        if uses_all_backups || position(own_backup) < position(first_slot) {
            return Some(
                "has a backup of its own that takes requests from the standbys' fallback; put it after the \
                 slots, and remove `option allbackups`",
            );
        }
    }

    let has_cookie = |row: &&Row| runtime.traffic_of(row).has_cookie;
    let mut filled_slots = slots.iter().filter(|row| !row.is_dormant());
    if in_use.copied().any(|row| has_cookie(&row)) && !filled_slots.all(has_cookie) {
        return Some(
            "has slots with `backup` that set no cookie, so the fallback keeps no session; use `dynamic-cookie-key`",
        );
    }

    None
}
