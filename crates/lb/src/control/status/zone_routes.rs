//! Tells where each zone's requests go, from the reports of the balancers that prefer their zone.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_proto::util::display::short_list;

use super::balancer_reports::BalancerReports;
use crate::{
    control::messages::answers::{AtBalancer, SummaryLevel as Level, ZoneRoute},
    lb::{Backend, fleet::BalancerRecords},
};

/// One route for each pool and zone, and a further one wherever its balancers differ.
pub(super) fn all(reports: &BalancerReports, records: &BalancerRecords) -> Vec<ZoneRoute> {
    let mut grouped = BTreeMap::<_, Vec<_>>::new();
    for (node, name, view) in reports.balancers() {
        let zone = zone_of(node.as_str(), records);
        for (pool, zones) in view.known_routes() {
            let balancers = grouped.entry((pool, zone, zones)).or_default();
            balancers.push(format!("{node}/{name}"));
        }
    }

    // A balancer may go on serving without its agent, and may have turned to its fallback.
    for (node, member) in &records.0 {
        let Some(record) = &member.last_record else {
            continue;
        };
        let has_ended = member.is_dead_or_left() && record.balancers.is_empty();
        if has_ended || reports.nodes.contains_key(node) {
            continue;
        }

        let zone = member.info.zone.as_deref();
        for (name, routes) in &record.routes {
            for pool in routes.keys() {
                let balancers = grouped.entry((pool.clone(), zone, None)).or_default();
                balancers.push(format!("{node}/{name}"));
            }
        }
    }

    grouped
        .into_iter()
        .map(|((pool, zone, zones), balancers)| route(pool, zone, zones, balancers))
        .collect()
}

/// The pools in which a balancer keeps its requests from a backend of another zone.
pub(super) fn standby_pools(
    entry: &Backend,
    balancer: &AtBalancer,
    reports: &BalancerReports,
    records: &BalancerRecords,
) -> Vec<String> {
    let views = reports.nodes.get(balancer.node_id.as_str());
    let Some(view) = views.and_then(|views| views.get(&balancer.balancer)) else {
        return Vec::new();
    };
    if view.stays_in_zone.is_empty() || entry.zone.as_deref() == zone_of(&balancer.node_id, records)
    {
        return Vec::new();
    }

    entry
        .pools()
        .filter(|pool| view.stays_in_zone.get(*pool) == Some(&true))
        .map(Into::into)
        .collect()
}

fn zone_of<'a>(node: &str, records: &'a BalancerRecords) -> Option<&'a str> {
    records.0.get(node)?.info.zone.as_deref()
}

/// The route of the `balancers` in a `zone`, whose requests go to these `zones`.
pub(super) fn route(
    pool: String,
    zone: Option<&str>,
    zones: Option<BTreeSet<String>>,
    balancers: Vec<String>,
) -> ZoneRoute {
    let origin = zone.unwrap_or("no zone");
    let requests = format!("the requests of {origin}");
    let is_own = |destination: &String| Some(destination.as_str()) == zone;

    let (level, clause) = match &zones {
        None => (Level::Warn, format!("it is not known where {requests} go")),
        Some(zones) if zones.is_empty() => {
            (Level::Bad, format!("{requests} find no working backend"))
        }
        Some(zones) if zones.iter().all(is_own) => (Level::Ok, format!("{requests} stay there")),
        Some(zones) => (Level::Warn, format!("{requests} go to {}", names(zones))),
    };
    let text = format!("pool {pool}: {clause} ({})", short_list(&balancers));

    ZoneRoute {
        pool,
        zone: zone.map(Into::into),
        stays: level == Level::Ok,
        zones,
        level,
        balancers,
        text,
    }
}

fn names(zones: &BTreeSet<String>) -> String {
    let mut names: Vec<_> = zones.iter().map(String::as_str).collect();
    if names.first() == Some(&"") {
        names.remove(0);
        names.push("backends without a zone");
    }

    names.join(", ")
}
