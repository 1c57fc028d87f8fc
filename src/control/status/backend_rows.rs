//! Lists the backends as the balancers use them: where each takes requests, and why not elsewhere.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::summary;
use crate::{
    control::{
        Service,
        handlers::{balancers, roll, targets},
        messages::{
            answers::{AtBalancer, AuthorPart, BackendList, BackendRow},
            json::{millis, moment, plain, readable_as},
            refusal::Refusal,
        },
    },
    lb::{
        BackendState, BackendView,
        backends::{EntryOwner, Listing},
        external::UnusedCause,
        fleet::BalancerRecords,
    },
    util::{shown::listed, small_map::SmallMap},
};

/// Lists all backends, or only one, with the open connections at each balancer.
pub(in crate::control) async fn all(
    service: &Service,
    only: Option<&str>,
) -> Result<BackendList, Refusal> {
    let fleet = service.fleet()?;
    let seen = service.shared.everywhere.ask(fleet).await?;
    let records = BalancerRecords::of(service.cluster(), fleet);
    let unused = records.unused();
    let names: BTreeSet<String> = match only {
        Some(name) => {
            targets::known(service, name, false).await?;
            [name.to_owned()].into()
        }
        None => fleet
            .look_at_all()
            .into_keys()
            .chain(seen.names())
            .collect(),
    };
    let mut pools = BTreeMap::<&str, BTreeSet<String>>::new();
    for (pool, members) in seen.balancers().flat_map(|(.., view)| &view.members) {
        for name in members {
            pools.entry(name).or_default().insert(pool.clone());
        }
    }
    let has_no_verdict = records.speak_for(fleet);
    let mut backends = Vec::new();
    for name in &names {
        let mut view = fleet.look(name);
        let mut balancers = seen.of(name, view.drain.as_ref());
        let open = balancers
            .iter()
            .map(|at| at.open)
            .reduce(u64::saturating_add);
        for at in &mut balancers {
            at.kept =
                !at.obeys && at.why_unused().is_none() && records.is_kept_at(&at.node_id, &view);
        }
        // The record of a node that cannot be asked has its exceptions too.
        let of_records = unused.get(name).into_iter().flatten();
        for &(node, unused) in of_records.filter(|(node, _)| seen.silent.contains(node)) {
            let unused = vec![unused.clone()];
            balancers.push(AtBalancer {
                node_id: node.to_string(),
                silent: true,
                unused,
                ..AtBalancer::default()
            });
        }
        if has_no_verdict && !balancers.is_empty() {
            records.replace_verdict(&mut view);
        }
        let mut row = described(view, fleet.backends().listing(name), only.is_some());
        row.pools
            .extend(pools.get(name.as_str()).into_iter().flatten().cloned());
        row.open = open;
        row.balancers = balancers;
        add_use(&mut row);
        if row.state == BackendState::Ready
            && let Some(pool) = row.entry.pools().find(|pool| records.lack(pool))
        {
            row.why = format!("no balancer has pool {pool}");
        }
        row.balancers.extend(balancers::unanswered(
            &records,
            &fleet.drains().status(name),
            &seen,
        ));
        backends.push(row);
    }
    Ok(BackendList {
        summary: only
            .is_none()
            .then(|| summary::of_list(service.cluster(), fleet, &backends)),
        backends,
        silent: seen.silent.clone(),
        current: fleet.is_current(),
        frozen: fleet.is_frozen(),
        observing: fleet.is_observing(),
        rolls: roll::running(service.cluster()),
        unread: seen.unread().collect(),
    })
}

/// A backend's row as this node knows it.
fn described(mut view: BackendView, listing: Listing, has_detail: bool) -> BackendRow {
    let mut authors = BTreeMap::new();
    let disabled_by = listing.entry.disabled.and(listing.disabled_by);
    let weight_by = listing.operator_weight.and(listing.weight_by);
    for (field, author) in [("weight", weight_by), ("disabled", disabled_by)] {
        let Some(author) = author else { continue };
        let given_at = author.time();
        // This node knows only when it has learnt of the order, which may be its own start.
        if view.state == BackendState::Disabled
            && (field == "disabled" || view.entry.disabled.is_none())
        {
            view.since = Some(given_at);
        }
        authors.insert(
            field.into(),
            AuthorPart {
                who: author.who,
                given_at: moment(given_at),
            },
        );
    }
    let mut row = if has_detail {
        whole(&view)
    } else {
        readable_as(&brief(&view))
    };
    row.since_ago = view
        .since
        .map(|since| millis(since.elapsed().unwrap_or_default()));
    row.pools = view.entry.pools().map(Into::into).collect();
    row.authors = authors;
    if let EntryOwner::Source(source) = listing.owner {
        row.source = Some(source);
    }
    row
}

/// Adds at how many balancers a backend takes requests, unless all do or an order keeps it out.
fn add_use(row: &mut BackendRow) {
    let mut places = SmallMap::<_, Vec<_>>::new();
    for at in &row.balancers {
        if let Some(why) = at.why_unused() {
            places.entry(why).or_default().push(at.place());
        }
    }
    let is_ordered = !matches!(
        row.state,
        BackendState::Ready | BackendState::Down | BackendState::Broken
    );
    if is_ordered || places.is_empty() {
        return;
    }
    let used = row
        .balancers
        .iter()
        .filter(|at| at.why_unused().is_none() && !at.silent)
        .count();
    row.used_at = Some(used);
    let fails = |at: &AtBalancer| {
        at.unusable.is_some() || at.unused.iter().any(|it| it.cause == UnusedCause::Failing)
    };
    if used == 0 && row.balancers.iter().all(fails) {
        if row.state == BackendState::Ready {
            row.state = BackendState::Down;
            row.why = listed(places.keys());
        }
        return;
    }
    let mut parts = vec![format!("at {used} of {}", row.balancers.len())];
    parts.extend(
        places
            .iter()
            .map(|(why, places)| format!("{}: {why}", listed(places))),
    );
    if !row.why.is_empty() {
        parts.push(row.why.clone());
    }
    row.why = parts.join("; ");
}

/// A backend with each node's observation.
fn whole(view: &BackendView) -> BackendRow {
    let mut row: BackendRow = readable_as(view);
    for (shown, opinion) in row
        .health
        .opinions
        .iter_mut()
        .flatten()
        .zip(&view.health.opinions)
    {
        // Records store this time as a number.
        let checked = opinion.health.last_check;
        shown.health.last_check = moment(checked).into();
        shown.health.checked_ago = Some(millis(checked.elapsed().unwrap_or_default()));
    }
    row
}

/// A backend without per-node detail.
pub(in crate::control) fn brief(view: &BackendView) -> Value {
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
