//! Tells where each zone's requests go, from the reports of the balancers that prefer their zone.

use std::collections::BTreeMap;

use phalanx_proto::util::display::short_list;

use super::balancer_reports::BalancerReports;
use crate::{
    control::messages::answers::{AtBalancer, ZoneRoute},
    lb::{Backend, fleet::BalancerRecords},
};

pub(super) fn all(reports: &BalancerReports, records: &BalancerRecords) -> Vec<ZoneRoute> {
    let mut grouped = BTreeMap::<_, Vec<_>>::new();
    for (node, name, view) in reports.balancers().filter(|(.., view)| !view.is_silent) {
        let zone = zone_of(node.as_str(), records);
        for (pool, stays) in &view.stays_in_zone {
            let balancers = grouped.entry((pool, zone, *stays)).or_default();
            balancers.push(format!("{node}/{name}"));
        }
    }

    grouped
        .into_iter()
        .map(|((pool, zone, stays), balancers)| route(pool, zone, stays, balancers))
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

fn route(pool: &str, zone: Option<&str>, stays: bool, balancers: Vec<String>) -> ZoneRoute {
    let origin = zone.unwrap_or("no zone");
    let destination = if stays {
        "stay there"
    } else {
        "go to all zones"
    };
    let text = format!(
        "pool {pool}: the requests of {origin} {destination} ({})",
        short_list(&balancers)
    );

    ZoneRoute {
        pool: pool.into(),
        zone: zone.map(Into::into),
        stays,
        balancers,
        text,
    }
}
