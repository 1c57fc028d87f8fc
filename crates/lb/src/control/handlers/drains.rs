//! Handlers for `drain` and `undrain`. A drain succeeds only on the evidence of every balancer.

use std::{collections::BTreeSet, io, slice, time::Duration};

use phalanx_node::util::clock;
use tokio::time::{interval, sleep};

use super::{
    balancers::{departed_nodes, ignoring_nodes},
    drain_report::{self, Strictness},
    floor::{self, FloorOutcome},
    targets::{self, BackendSelection, OrderTarget, Purpose},
};
use crate::{
    control::{
        Service,
        messages::{
            answers::{DrainReport, ForEach, IgnoringNodes, Undrained},
            json::readable_as,
            refusal::Refusal,
        },
        server::connection::{ControlClient, item, next},
        sources,
        status::{balancer_reports::BalancerReports, journal::OrderLine},
    },
    lb::{
        Fleet,
        drain::{Drain, DrainState, DrainView, Order, balancer_report::DrainAnswer},
        drain_author::DrainAuthor,
        fleet::BalancerRecords,
        roll_claim::RollClaim,
    },
};

/// Interval between progress reports to a client that waits for a drain.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// With more backends, a drain that does not wait names only the pending nodes, and not their
/// balancers. Each balancer would have to count and send the connections of all its backends.
const DETAILED_REPORT_BACKENDS_MAX: usize = 500;

pub(super) struct DrainRequest {
    pub(super) selection: BackendSelection,
    /// The order as it was requested; its pool is filled in later.
    pub(super) drain: Drain,
    pub(super) wait: Option<Duration>,
    pub(super) force: bool,
    pub(super) strict: Strictness,
}

/// The ways in which a request ends without a report.
enum Abort {
    Refused(Refusal),
    /// The client has disconnected, perhaps with an error.
    Disconnected(io::Result<()>),
}

impl<T: Into<Refusal>> From<T> for Abort {
    fn from(refusal: T) -> Self {
        Self::Refused(refusal.into())
    }
}

/// Orders a drain and optionally waits for it, sending progress items meanwhile. Returns `None` if
/// the client has disconnected; the order remains active.
pub(super) async fn drain(
    service: &Service,
    request: &DrainRequest,
    client: &mut ControlClient,
) -> io::Result<Option<Result<ForEach<DrainReport>, Refusal>>> {
    match order_and_wait(service, request, client).await {
        Ok(answer) => Ok(Some(Ok(answer))),
        Err(Abort::Refused(refusal)) => Ok(Some(Err(refusal))),
        Err(Abort::Disconnected(result)) => result.map(|()| None),
    }
}

async fn order_and_wait(
    service: &Service,
    request: &DrainRequest,
    client: &mut ControlClient,
) -> Result<ForEach<DrainReport>, Abort> {
    let fleet = service.fleet()?;
    let mut orders = IssuedOrders::default();
    let purpose = Purpose::Issue {
        force: request.force,
    };
    orders
        .issue_for_new_targets(service, request, purpose)
        .await?;

    let views = match request.wait {
        Some(timeout) => wait(service, request, &mut orders, timeout, client).await?,
        None => orders.views(service, fleet, request.strict),
    };
    let IssuedOrders {
        targets,
        floor_outcome,
    } = orders;

    let is_waiting = views.iter().any(|view| !view.waiting_for.is_empty());
    let needs_reports = is_waiting && (request.wait.is_some() || is_small_fleet(fleet));
    let balancer_reports = if needs_reports {
        BalancerReports::query(fleet).await.ok()
    } else {
        None
    };
    let balancer_reports = balancer_reports.as_ref();

    let records = BalancerRecords::collect(service.cluster(), fleet);
    let departed = departed_nodes(&records);

    let mut reports = Vec::new();
    for (target, view) in targets.iter().zip(&views) {
        let mut report =
            drain_report::build(service, request.strict, target, view, balancer_reports).await;
        if request.wait.is_some() && service.is_joining() {
            let because = drain_report::not_joined_reason(service);
            report.answer = Some(DrainAnswer::Unknown { because });

            // To a node that has not joined, every other one looks lost.
            report.progress.lost.clear();
            report.progress.unknown.clear();
        }
        report.departed.clone_from(&departed);
        add_ignoring_nodes(&mut report, view, balancer_reports, &records);

        tracing::debug!(
            target: "phalanx::control",
            node = %service.cluster().node_id(),
            backend = target.key,
            answer = report.answer().to_string(),
            progress = (!view.waiting_for.is_empty()).then(|| report.progress.still_open_or_unknown()),
            "a drain command is answered"
        );
        reports.push(report);
    }

    let ignored_by = ignoring_nodes(&records, service.cluster(), fleet);
    Ok(combine_answers(fleet, reports, floor_outcome, ignored_by))
}

fn is_small_fleet(fleet: &Fleet) -> bool {
    let backends: usize = fleet.pool_sizes().values().map(|(size, _)| size).sum();
    backends <= DETAILED_REPORT_BACKENDS_MAX
}

/// Adds the nodes that the order has not reached yet, but whose reports or records show that they
/// will ignore it.
fn add_ignoring_nodes(
    report: &mut DrainReport,
    view: &DrainView,
    balancer_reports: Option<&BalancerReports>,
    records: &BalancerRecords,
) {
    for (node, progress) in &view.nodes {
        let is_awaiting_order = progress.serves && progress.open.is_none();
        if !is_awaiting_order {
            continue;
        }

        let reported = balancer_reports.and_then(|reports| reports.reason_for_ignoring(node));
        let reason = reported.or_else(|| records.reason_for_ignoring_orders(node));
        if let Some(reason) = reason {
            report.progress.held_by.insert(node.clone(), reason);
        }
    }
}

/// Returns the views that have ended the wait. Later ones could show another client's order.
async fn wait(
    service: &Service,
    request: &DrainRequest,
    orders: &mut IssuedOrders,
    timeout: Duration,
    client: &mut ControlClient,
) -> Result<Vec<DrainView>, Abort> {
    let fleet = service.fleet()?;
    let mut changes = fleet.drains().changes();
    let mut deadline = std::pin::pin!(sleep(timeout));
    let mut ticks = interval(PROGRESS_INTERVAL);
    let mut last_sent = None;
    let mut has_timed_out = false;

    loop {
        let views = orders.views(service, fleet, request.strict);

        // A backend is active only while it has no order.
        let cancelled_index = views
            .iter()
            .position(|view| view.state == DrainState::Active);
        if let Some(index) = cancelled_index {
            let key = &orders.targets[index].key;
            return Err(format!("the order to drain {key} was cancelled or has expired").into());
        }

        let pending_index = views.iter().position(|view| is_pending(view, request));
        let Some(index) = pending_index else {
            // Every target is drained. But the operator may have selected a machine, which may have
            // gained another backend meanwhile.
            orders
                .issue_for_new_targets(service, request, Purpose::Extend)
                .await?;
            let has_new_targets = orders.targets.len() != views.len();
            if has_new_targets {
                continue;
            }

            return Ok(views);
        };

        if has_timed_out {
            return Ok(views);
        }

        let key = &orders.targets[index].key;
        tokio::select! {
            biased;
            () = service.stopped() => {
                let reason = format!(
                    "the agent is ending; the drain of {key} stands, but is not complete"
                );
                return Err(reason.into());
            }
            () = &mut deadline => has_timed_out = true,
            _ = ticks.tick() => {
                if client.is_disconnected().await {
                    return Err(Abort::Disconnected(Ok(())));
                }

                let progress = Some(drain_report::progress(service, key, &views[index]));
                if progress != last_sent {
                    let result = client.send(&item(&progress)).await;
                    result.map_err(|error| Abort::Disconnected(Err(error)))?;
                    last_sent = progress;
                }

                // A selector other than a backend's key can match more backends by now.
                if !request.selection.has_only_keys_of(&orders.targets) {
                    orders.issue_for_new_targets(service, request, Purpose::Extend).await?;
                }
            }
            _ = next(slice::from_mut(&mut changes)) => {}
        }
    }
}

/// Combines the answers for several targets.
pub(super) fn combine_answers<T: Default>(
    fleet: &Fleet,
    answers: Vec<T>,
    floor_outcome: FloorOutcome,
    ignored_by: IgnoringNodes,
) -> ForEach<T> {
    let mut answers = answers.into_iter();
    ForEach {
        first: answers.next().unwrap_or_default(),
        others: answers.collect(),
        emptied: floor_outcome.emptied,
        silent: floor_outcome.silent,
        current: fleet.is_current(),
        ignored_by,
    }
}

/// Whether the wait for one target continues.
fn is_pending(view: &DrainView, request: &DrainRequest) -> bool {
    if view.state == DrainState::Draining {
        return true;
    }

    if !request.strict.is_strict {
        return false;
    }

    view.nodes.values().any(|node| node.old_worker.is_some())
}

/// The targets of a request that have its order, and the consequences of those orders.
#[derive(Default)]
struct IssuedOrders {
    targets: Vec<OrderTarget>,
    floor_outcome: FloorOutcome,
}

impl IssuedOrders {
    fn views(&self, service: &Service, fleet: &Fleet, strict: Strictness) -> Vec<DrainView> {
        self.targets
            .iter()
            .map(|target| drain_report::status(service, fleet, strict, &target.key))
            .collect()
    }

    /// Resolves the request's selectors, and issues the order for each new target.
    async fn issue_for_new_targets(
        &mut self,
        service: &Service,
        request: &DrainRequest,
        purpose: Purpose,
    ) -> Result<(), Refusal> {
        let fleet = service.fleet()?;
        let has_no_order = |key: &str| fleet.drains().status(key).orders.is_empty();
        let (mut targets, floors) =
            targets::resolve_with_floors(service, &request.selection, purpose, &has_no_order)
                .await?;

        let existing_keys: BTreeSet<_> = self.targets.iter().map(|target| &target.key).collect();
        targets.retain(|target| !existing_keys.contains(&target.key));

        let newly_drained = targets.iter().filter(|target| has_no_order(&target.key));
        let change = targets::take_out_change(newly_drained);
        let mut outcome = floor::check(service, &change, floors, request.drain.below_floor).await?;
        self.floor_outcome.emptied.append(&mut outcome.emptied);
        self.floor_outcome.silent.append(&mut outcome.silent);

        for target in targets {
            let drain = Drain {
                pools: target.pools.clone(),
                ..request.drain.clone()
            };
            issue_order(fleet, &target.key, drain)?;
            self.targets.push(target);
        }

        Ok(())
    }
}

/// Issues an order beside the active ones, so that it shortens none and erases no name or reason.
///
/// The order replaces that of a source, which the source would cancel. It also replaces an order of
/// the same author that it repeats or extends.
fn issue_order(fleet: &Fleet, target: &str, mut drain: Drain) -> Result<(), Refusal> {
    let entry = fleet.backends().get(target);
    drain.proxy_name = entry.and_then(|entry| entry.pool).unwrap_or_default();

    let mut others = fleet.drains().status(target).orders;
    if others.iter().any(|order| order.drain.below_floor) {
        drain.below_floor = true;
    }

    let mut replaced: Vec<_> = others
        .extract_if(.., |order| sources::is_source_order(order))
        .collect();

    let repeated_index = others
        .iter()
        .rposition(|order| is_repeated_by(order, &drain));
    if let Some(index) = repeated_index {
        // Checked first, because the new order may inherit the earlier one's time limit.
        let is_shorter = expires_before(&drain, &others[index]);

        inherit_settings(&mut drain, &others[index]);
        if !is_shorter {
            replaced.push(others.remove(index));
        }
    }

    fleet
        .drains()
        .start_beside(target, drain, others, &replaced)?;
    Ok(())
}

/// Whether `drain` has the author of an earlier order, and gives the same reason or none.
fn is_repeated_by(earlier: &Order, drain: &Drain) -> bool {
    earlier.drain.who == drain.who && (drain.why.is_empty() || earlier.drain.why == drain.why)
}

/// Whether `drain` would expire while an earlier order is still active.
fn expires_before(drain: &Drain, earlier: &Order) -> bool {
    let Some(time_limit) = drain.deadline else {
        return false;
    };

    match remaining_time(earlier) {
        Some(remaining) => time_limit < remaining,
        None => true, // the earlier order never expires
    }
}

/// The time until an order expires, if it has a time limit.
fn remaining_time(order: &Order) -> Option<Duration> {
    let deadline = order.drain.deadline?;
    let elapsed = clock::age_of(order.given_at);
    Some(deadline.saturating_sub(elapsed))
}

/// Fills in what a repeated order leaves out.
fn inherit_settings(drain: &mut Drain, earlier: &Order) {
    drain.close_after = drain.close_after.or(earlier.drain.close_after);

    // An order that is repeated only to wait, or to add a flag, keeps its time limit. One that
    // gives a reason but no time limit has none, so it continues only an order that has none.
    let keeps_time_limit = drain.why.is_empty() || earlier.drain.deadline.is_none();
    if drain.deadline.is_none() && keeps_time_limit {
        drain.deadline = earlier.drain.deadline;
        drain.repeats = Some(earlier.given_at_millis());
    }

    drain.why.clone_from(&earlier.drain.why);
}

/// The user who ends drains.
pub(super) struct Undrainer<'a> {
    pub(super) who: &'a str,
    /// The flag `--all`.
    pub(super) ends_all: bool,
}

impl Undrainer<'_> {
    fn ends(&self, order: &Order) -> bool {
        let is_own = match DrainAuthor::from_order(order) {
            DrainAuthor::Roll { user, .. } | DrainAuthor::Other(user) => user == self.who,
            DrainAuthor::Source(_) => false,
        };
        is_own || self.ends_all
    }
}

/// Cancels a user's drain orders for the targets, given through any node or by a roll. Those of
/// `running` rolls are named.
pub(super) async fn undrain(
    service: &Service,
    selection: &BackendSelection,
    undrainer: &Undrainer<'_>,
    running: &[RollClaim],
) -> Result<ForEach<Undrained>, Refusal> {
    let fleet = service.fleet()?;

    let targets = targets::resolve(service, selection, Purpose::Undrain).await?;

    let mut answers = Vec::new();
    for OrderTarget { key, .. } in targets {
        let line = OrderLine::undrain(&key);
        let orders = fleet.drains().status(&key).orders.into_iter();
        let (ended, kept): (Vec<_>, Vec<_>) = orders.partition(|order| undrainer.ends(order));

        let mut rolls = running.to_vec();
        rolls.retain(|roll| ended.iter().any(|order| roll.is_author_of(order)));

        let ended_keys: Vec<_> = ended.iter().map(|order| order.key(&key)).collect();
        fleet.drains().cancel_orders(&ended_keys)?;

        let has_no_order_left = !ended.is_empty() && kept.is_empty();
        if has_no_order_left {
            line.publish_author(service.cluster(), undrainer.who);
        }

        answers.push(Undrained {
            undrained: has_no_order_left,
            state: fleet.peek(&key).state,
            backend: key,
            orders: ended.iter().map(readable_as).collect(),
            kept: kept.iter().map(readable_as).collect(),
            rolls,
        });
    }

    service.shared.balancer_reports.clear().await;

    let records = BalancerRecords::collect(service.cluster(), fleet);
    let ignored_by = ignoring_nodes(&records, service.cluster(), fleet);
    let floor_outcome = FloorOutcome::default();
    Ok(combine_answers(fleet, answers, floor_outcome, ignored_by))
}
