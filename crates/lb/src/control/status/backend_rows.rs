//! Lists the backends as the balancers use them: where each takes requests, and why not elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use phalanx_node::util::clock;
use phalanx_proto::{
    NodeId,
    util::{display::short_list, small_map::SmallMap},
};
use serde_json::Value;

use super::{balancer_reports::BalancerReports, summary, zone_routes};
use crate::lb::drain::APPLICATION_NAME;
use crate::{
    control::{
        Service,
        handlers::{balancers, roll, targets},
        lost_nodes,
        messages::{
            answers::{AtBalancer, AuthorPart, BackendList, BackendRow, BalancerRow},
            json::{millis, moment, plain, readable_as},
            refusal::Refusal,
        },
    },
    lb::{
        BackendState, BackendView,
        backends::{EntryOwner, Listing},
        drain::{
            DrainView, Order,
            balancer_report::{Unused, UnusedCause},
        },
        fleet::BalancerRecords,
        health::HealthStatus,
    },
};

/// Lists all backends, or only one, with the open connections at each balancer.
pub(in crate::control) async fn list(
    service: &Service,
    only_backend: Option<&str>,
) -> Result<BackendList, Refusal> {
    let fleet = service.fleet()?;
    let reports = service.shared.balancer_reports.get_or_query(fleet).await?;
    let records = BalancerRecords::collect(service.cluster(), fleet);
    let unused = records.unused();

    let names: BTreeSet<String> = if let Some(name) = only_backend {
        let is_order = false;
        targets::check_known(service, name, is_order).await?;
        [name.to_owned()].into()
    } else {
        let local_names = fleet.peek_all().into_keys();
        local_names.chain(reports.backend_names()).collect()
    };

    let pools = pools_by_backend(&reports);
    let uses_reported_verdicts = records.overrides_local_verdicts(fleet);

    let lists_every_use = lists_every_use(
        &reports,
        &balancers::queried_rows(&records, fleet, &reports),
    );

    let mut backends = Vec::new();
    for name in &names {
        let mut view = fleet.peek(name);
        let mut balancers = reporting_balancers(name, &view, &reports, &records);
        let open_counts = balancers.iter().map(|balancer| balancer.open);
        let open = open_counts.reduce(u64::saturating_add);

        // A node that does not answer still lists its unused backends in its record.
        let unused_by_node = unused.get(name).into_iter().flatten();
        for &(node, report) in unused_by_node {
            if reports.silent.contains(node) {
                balancers.push(silent_balancer(node, report));
            }
        }

        if uses_reported_verdicts && !balancers.is_empty() {
            records.replace_local_verdict(&mut view);
        }
        records.drop_idle_hold(&mut view);

        let has_detail = only_backend.is_some();
        let mut row = local_row(view, fleet.backends().listing(name), has_detail);
        if let Some(pools) = pools.get(name.as_str()) {
            row.pools.extend(pools.iter().cloned());
        }
        row.open = open;
        row.is_new |= !balancers.is_empty() && balancers.iter().all(awaits_first_check);
        row.balancers = balancers;
        add_usage(&mut row);

        row.unused = lists_every_use
            && row.state == BackendState::Ready
            && row.balancers.iter().all(is_set_aside);
        if row.unused && row.why.is_empty() {
            row.why = "no balancer has it".into();
        }

        if row.state == BackendState::Ready
            && let Some(pool) = pool_missing_everywhere(&row, &records)
        {
            row.why = format!("no balancer has pool {pool}");
        }

        let drain = fleet.drains().status(name);
        let unanswered = balancers::unanswered_balancers(&records, &drain, &reports);
        row.balancers.extend(unanswered);
        backends.push(row);
    }

    let cluster = service.cluster();
    let summary = match only_backend {
        Some(_) => None,
        None => Some(summary::from_query(cluster, fleet, &backends, &reports)),
    };

    let is_current = fleet.is_current();
    Ok(BackendList {
        routes: zone_routes::all(&reports, &records),
        summary,
        backends,
        silent: reports.silent.clone(),
        lost: lost_nodes::all(service, fleet),
        current: is_current,
        why_not_current: (!is_current).then(|| lost_nodes::out_of_sync_reason(service)),
        frozen: fleet.is_frozen(),
        observing: fleet.is_observing(),
        rolls: roll::running(cluster),
        unread: reports.unread().collect(),
    })
}

/// Whether there are balancers, and their reports have every backend that they may use. A program
/// reports only the backends that it has used so far.
fn lists_every_use(reports: &BalancerReports, balancers: &[BalancerRow]) -> bool {
    let have_all_answered =
        reports.silent.is_empty() && balancers.iter().all(|row| row.backends.is_some());
    let are_all_agents = reports
        .balancers()
        .all(|(_, name, _)| name != APPLICATION_NAME);
    !balancers.is_empty() && have_all_answered && are_all_agents
}

fn awaits_first_check(balancer: &AtBalancer) -> bool {
    let mut causes = balancer.unused.iter().map(|unused| unused.cause);
    !balancer.unused.is_empty() && causes.all(|cause| cause == UnusedCause::New)
}

fn is_set_aside(balancer: &AtBalancer) -> bool {
    !balancer.unused.is_empty() && balancer.unused.iter().all(Unused::is_set_aside)
}

/// The time until the last order of a drain expires; `None` if one lasts until it is cancelled.
fn time_until_end(drain: &DrainView) -> Option<Duration> {
    let mut remaining = None;
    for Order {
        drain, given_at, ..
    } in &drain.orders
    {
        let counted_from = drain.first_order_time().unwrap_or(*given_at);
        let age = clock::age_of(counted_from);
        remaining = remaining.max(Some(drain.deadline?.saturating_sub(age)));
    }
    remaining
}

/// The first of a backend's listed pools that no balancer has.
fn pool_missing_everywhere<'a>(row: &'a BackendRow, records: &BalancerRecords) -> Option<&'a str> {
    row.entry
        .pools()
        .find(|pool| records.is_pool_missing_everywhere(pool))
}

/// The pools in which the balancers have each backend.
fn pools_by_backend(reports: &BalancerReports) -> BTreeMap<&str, BTreeSet<String>> {
    let mut pools = BTreeMap::<&str, BTreeSet<String>>::new();
    for (.., view) in reports.balancers() {
        for (pool, members) in &view.members {
            for name in members {
                pools.entry(name).or_default().insert(pool.clone());
            }
        }
    }
    pools
}

/// One entry for each balancer that has reported the backend.
fn reporting_balancers(
    name: &str,
    view: &BackendView,
    reports: &BalancerReports,
    records: &BalancerRecords,
) -> Vec<AtBalancer> {
    let mut balancers = reports.for_backend(name, view.drain.as_ref());
    for balancer in &mut balancers {
        // A balancer sets `obeys` if it sends the backend no new requests because of an order.
        let is_in_use = !balancer.obeys && balancer.why_unused().is_none();
        balancer.kept = is_in_use && records.is_retained_by_floor_at(&balancer.node_id, view);
        balancer.failed_check = failed_check(view, &balancer.node_id).map(Into::into);
        balancer.standby_in = zone_routes::standby_pools(&view.entry, balancer, reports, records);
    }
    balancers
}

/// The reason why a node's own checks of a backend fail, if they do.
pub(super) fn failed_check<'a>(view: &'a BackendView, node: &str) -> Option<&'a str> {
    let mut opinions = view.health.opinions.iter();
    let opinion = opinions.find(|opinion| opinion.node.as_str() == node && !opinion.is_past)?;

    let check = &opinion.health;
    (check.status == HealthStatus::Unhealthy).then_some(check.reason.as_str())
}

/// A backend at a node that has not answered, as the node's record describes it.
fn silent_balancer(node: &NodeId, unused: &Unused) -> AtBalancer {
    AtBalancer {
        node_id: node.to_string(),
        silent: true,
        unused: vec![unused.clone()],
        ..AtBalancer::default()
    }
}

/// A backend's row as this node knows it.
fn local_row(mut view: BackendView, listing: Listing, has_detail: bool) -> BackendRow {
    let mut authors = BTreeMap::new();
    // An author counts only while the field that the author wrote is still set.
    let disabled_by = listing.entry.disabled.and(listing.disabled_by);
    let weight_by = listing.operator_weight.and(listing.weight_by);

    for (field, author) in [("weight", weight_by), ("disabled", disabled_by)] {
        let Some(author) = author else { continue };
        let ordered_at = author.time();

        // The view's time is when this node learnt of the order, which may be the node's own start.
        // The author's time is used instead. A weight explains the disabled state only if the entry
        // is not disabled explicitly.
        let caused_state = field == "disabled" || view.entry.disabled.is_none();
        if view.state == BackendState::Disabled && caused_state {
            view.since = Some(ordered_at);
        }

        let author = AuthorPart {
            who: author.who,
            given_at: moment(ordered_at),
        };
        authors.insert(field.into(), author);
    }

    let mut row = if has_detail {
        detailed_row(&view)
    } else {
        readable_as(&brief_json(&view))
    };

    row.is_new = view.is_new();
    row.since_ago = view.since.map(|since| millis(clock::age_of(since)));
    row.pools = view.entry.pools().map(Into::into).collect();
    row.drain_ends_in = view.drain.as_ref().and_then(time_until_end).map(millis);
    row.authors = authors;
    if let EntryOwner::Source(source) = listing.owner {
        row.source = Some(source);
    }

    row
}

/// Adds the number of balancers that use a backend, and the reasons of the others. Does nothing if
/// all balancers use the backend, or an order keeps it out.
fn add_usage(row: &mut BackendRow) {
    let mut locations_by_reason = SmallMap::<_, Vec<_>>::new();
    for balancer in &row.balancers {
        if let Some(reason) = balancer.why_unused() {
            let locations = locations_by_reason.entry(reason).or_default();
            locations.push(balancer.place());
        }
    }

    let is_out_by_order = !matches!(
        row.state,
        BackendState::Ready | BackendState::Down | BackendState::Broken
    );
    if is_out_by_order || locations_by_reason.is_empty() {
        return;
    }

    let used_count = row
        .balancers
        .iter()
        .filter(|balancer| balancer.why_unused().is_none() && !balancer.silent)
        .count();
    row.used_at = Some(used_count);

    let fails_everywhere = used_count == 0 && row.balancers.iter().all(reports_failure);
    if fails_everywhere {
        if row.state == BackendState::Ready {
            row.state = BackendState::Down;
            row.why = short_list(locations_by_reason.keys());
        }
        return;
    }

    let mut parts = vec![format!("at {used_count} of {}", row.balancers.len())];
    for (reason, locations) in locations_by_reason.iter() {
        parts.push(format!("{}: {reason}", short_list(locations)));
    }
    if !row.why.is_empty() {
        parts.push(row.why.clone());
    }
    row.why = parts.join("; ");
}

/// Whether the backend is unusable at a balancer, or fails in any of its pools there.
fn reports_failure(balancer: &AtBalancer) -> bool {
    let mut causes = balancer.unused.iter().map(|unused| unused.cause);
    balancer.unusable.is_some() || causes.any(|cause| cause == UnusedCause::Failing)
}

/// A backend's row with each node's health check result.
fn detailed_row(view: &BackendView) -> BackendRow {
    let mut row: BackendRow = readable_as(view);

    let row_opinions = row.health.opinions.iter_mut().flatten();
    for (row_opinion, opinion) in row_opinions.zip(&view.health.opinions) {
        // Records store this time as a number.
        let checked_at = opinion.health.last_check;
        row_opinion.health.last_check = moment(checked_at).into();
        row_opinion.health.checked_ago = Some(millis(clock::age_of(checked_at)));
    }

    row
}

/// A backend without per-node detail.
pub(in crate::control) fn brief_json(view: &BackendView) -> Value {
    let mut fields = plain(view);
    for (part, detail) in [
        ("health", "opinions"),
        ("circuit", "opinions"),
        ("drain", "nodes"),
    ] {
        if let Value::Object(part) = &mut fields[part] {
            part.remove(detail);
        }
    }
    fields
}
