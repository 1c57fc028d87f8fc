//! Handlers for `drain` and `undrain`. A drain succeeds only on the evidence of every balancer.

use std::{
    collections::{BTreeMap, BTreeSet},
    io, slice,
    time::Duration,
};

use tokio::time::{interval, sleep};

use super::{
    balancers::{departed, ignoring, is_behind_hub, why_gone},
    floor::{self, Passed},
    targets::{self, Named, OrderTarget, Purpose},
};
use crate::{
    ClusterView, NodeId,
    control::{
        Service,
        messages::{
            answers::{AtBalancer, DrainProgress, DrainReport, ForEach, IgnoringNodes, Undrained},
            json::{readable_as, unix_millis},
            refusal::Refusal,
        },
        server::connection::{ControlClient, item, next},
        sources,
        status::{
            balancer_reports::BalancerReports,
            journal::{OrderLine, drain_key},
        },
    },
    lb::{
        Drain, DrainAnswer, DrainState, DrainView, Fleet, NodeProgress, Order,
        fleet::BalancerRecords, roll_claim::RollClaim,
    },
    util::cold::CollectMap as _,
};

/// Interval between progress reports to a client that waits for a drain.
const PROGRESS: Duration = Duration::from_secs(1);
/// With more backends, a drain that does not wait names only the awaited nodes, and not their
/// balancers. Each balancer would have to count and send the connections of all its backends.
const DETAILED_MAX: usize = 500;

pub(super) struct DrainRequest {
    pub(super) named: Named,
    /// The order as it was asked for; its pool is filled in later.
    pub(super) drain: Drain,
    pub(super) wait: Option<Duration>,
    pub(super) force: bool,
    pub(super) strict: Strictness,
}

/// The doubts that keep a drain from succeeding, instead of only being named.
#[derive(Clone, Copy)]
pub(super) struct Strictness {
    pub(super) of_lost_nodes: bool,
    pub(super) of_old_workers: bool,
}

/// The ways in which a request ends without a report.
enum Abort {
    Refused(Refusal),
    /// The client has disconnected, perhaps with an error.
    Gone(io::Result<()>),
}

impl<T: Into<Refusal>> From<T> for Abort {
    fn from(refusal: T) -> Self {
        Self::Refused(refusal.into())
    }
}

/// Orders a drain and optionally waits for it, sending progress items meanwhile. Returns `None` if
/// the client has disconnected; the order stays in force.
pub(super) async fn drain(
    service: &Service,
    request: &DrainRequest,
    client: &mut ControlClient,
) -> io::Result<Option<Result<ForEach<DrainReport>, Refusal>>> {
    match carry_out(service, request, client).await {
        Ok(answer) => Ok(Some(Ok(answer))),
        Err(Abort::Refused(refusal)) => Ok(Some(Err(refusal))),
        Err(Abort::Gone(result)) => result.map(|()| None),
    }
}

async fn carry_out(
    service: &Service,
    request: &DrainRequest,
    client: &mut ControlClient,
) -> Result<ForEach<DrainReport>, Abort> {
    let fleet = service.fleet()?;
    let mut orders = GivenOrders::default();
    orders
        .extend(
            service,
            request,
            Purpose::Give {
                force: request.force,
            },
        )
        .await?;
    let views = match request.wait {
        Some(timeout) => wait(service, request, &mut orders, timeout, client).await?,
        None => orders.views(fleet),
    };
    let GivenOrders {
        targets,
        passed: floor_outcome,
    } = orders;
    let is_waiting = views.iter().any(|view| !view.waiting_for.is_empty());
    let is_small = || {
        fleet
            .pool_sizes()
            .values()
            .map(|(size, _)| size)
            .sum::<usize>()
            <= DETAILED_MAX
    };
    let seen = if is_waiting && (request.wait.is_some() || is_small()) {
        BalancerReports::ask(fleet).await.ok()
    } else {
        None
    };
    let known = BalancerRecords::of(service.cluster(), fleet);
    let departed: BTreeSet<_> = departed(&known)
        .map(|member| member.info.node_id.clone())
        .collect();
    let mut reports = Vec::new();
    for (target, view) in targets.iter().zip(&views) {
        let mut report = report(service, request.strict, target, view, seen.as_ref()).await;
        report.departed.clone_from(&departed);
        // The order has not reached these nodes yet, but their reports or records say that they
        // will not obey.
        for (node, _) in view
            .nodes
            .iter()
            .filter(|(_, at)| at.serves && at.open.is_none())
        {
            let reported = seen.as_ref().and_then(|seen| seen.why_ignoring(node));
            if let Some(why) = reported.or_else(|| known.why_ignoring(node)) {
                report.progress.held_by.insert(node.clone(), why);
            }
        }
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
    Ok(for_each(
        fleet,
        reports,
        floor_outcome,
        ignoring(&known, service.cluster(), fleet),
    ))
}

/// Returns the views that have ended the wait. Later ones could show another client's order.
async fn wait(
    service: &Service,
    request: &DrainRequest,
    orders: &mut GivenOrders,
    deadline: Duration,
    client: &mut ControlClient,
) -> Result<Vec<DrainView>, Abort> {
    let fleet = service.fleet()?;
    let mut changes = fleet.drains().changes();
    let mut deadline = std::pin::pin!(sleep(deadline));
    let mut ticks = interval(PROGRESS);
    let mut last_sent = None;
    let mut has_timed_out = false;
    loop {
        let views = orders.views(fleet);
        if let Some(index) = views
            .iter()
            .position(|view| view.state == DrainState::Active)
        {
            let key = &orders.targets[index].key;
            return Err(format!("the order to drain {key} was cancelled or has expired").into());
        }
        let Some(index) = views.iter().position(|view| is_pending(view, request)) else {
            // The operator means a machine, and that may have got another backend meanwhile.
            orders.extend(service, request, Purpose::Extend).await?;
            if orders.targets.len() == views.len() {
                return Ok(views);
            }
            continue;
        };
        if has_timed_out {
            return Ok(views);
        }
        let key = &orders.targets[index].key;
        tokio::select! {
            biased;
            () = service.stopped() => return Err(format!("the agent is ending; the drain of {key} stands, but is not complete").into()),
            () = &mut deadline => has_timed_out = true,
            _ = ticks.tick() => {
                if client.is_gone().await {
                    return Err(Abort::Gone(Ok(())));
                }
                let now = Some(progress(service, key, &views[index]));
                if now != last_sent {
                    client.send(&item(&now)).await.map_err(|error| Abort::Gone(Err(error)))?;
                    last_sent = now;
                }
                if !request.named.are_names_of(&orders.targets) {
                    orders.extend(service, request, Purpose::Extend).await?;
                }
            }
            _ = next(slice::from_mut(&mut changes)) => {}
        }
    }
}

/// Puts the answers on several targets together.
pub(super) fn for_each<T: Default>(
    fleet: &Fleet,
    answers: Vec<T>,
    floor_outcome: Passed,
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

/// Whether the wait for one target goes on.
fn is_pending(view: &DrainView, request: &DrainRequest) -> bool {
    let has_old_worker = || view.nodes.values().any(|node| node.old_worker.is_some());
    view.state == DrainState::Draining || (request.strict.of_old_workers && has_old_worker())
}

/// The targets of a request that have its order, and the consequences of those orders.
#[derive(Default)]
struct GivenOrders {
    targets: Vec<OrderTarget>,
    passed: Passed,
}

impl GivenOrders {
    fn views(&self, fleet: &Fleet) -> Vec<DrainView> {
        self.targets
            .iter()
            .map(|target| fleet.drains().status(&target.key))
            .collect()
    }

    /// Looks the request's selectors up, and gives the order for each target that is new.
    async fn extend(
        &mut self,
        service: &Service,
        request: &DrainRequest,
        purpose: Purpose,
    ) -> Result<(), Refusal> {
        let fleet = service.fleet()?;
        let takes_out = |key: &str| fleet.drains().status(key).orders.is_empty();
        let (mut targets, floors) =
            targets::resolve_with_floors(service, &request.named, purpose, &takes_out).await?;
        let existing_keys: BTreeSet<_> = self.targets.iter().map(|target| &target.key).collect();
        targets.retain(|target| !existing_keys.contains(&target.key));
        let change = targets::taking(targets.iter().filter(|target| takes_out(&target.key)));
        let mut floor_outcome =
            floor::check(service, &change, floors, request.drain.below_floor).await?;
        self.passed.emptied.append(&mut floor_outcome.emptied);
        self.passed.silent.append(&mut floor_outcome.silent);
        for target in targets {
            give(
                fleet,
                &target.key,
                Drain {
                    pools: target.pools.clone(),
                    ..request.drain.clone()
                },
            )?;
            self.targets.push(target);
        }
        Ok(())
    }
}

/// Gives an order beside the standing ones, so that it shortens none and erases no name or reason.
///
/// It replaces the order of a source, which the source would cancel. It also replaces an order of
/// the same author that it repeats or extends.
///
/// The other orders are written again. This node may have missed their end, and then the progress
/// on them is stale too.
fn give(fleet: &Fleet, target: &str, mut asked: Drain) -> Result<(), Refusal> {
    asked.proxy_name = fleet
        .backends()
        .get(target)
        .and_then(|entry| entry.pool)
        .unwrap_or_default();
    let mut others = fleet.drains().status(target).orders;
    asked.below_floor |= others.iter().any(|order| order.drain.below_floor);
    let mut replaced: Vec<_> = others
        .extract_if(.., |order| sources::has_given(order))
        .collect();
    let is_own = |it: &Order| {
        it.drain.who == asked.who && (asked.why.is_empty() || it.drain.why == asked.why)
    };
    if let Some(index) = others.iter().rposition(is_own) {
        let Order {
            drain, given_at, ..
        } = &others[index];
        let rest = drain
            .deadline
            .map(|all| all.saturating_sub(given_at.elapsed().unwrap_or_default()));
        let is_shorter = asked
            .deadline
            .is_some_and(|limit| rest.is_none_or(|rest| limit < rest));
        asked.close_after = asked.close_after.or(drain.close_after);
        // An order that is repeated only to wait, or to add a flag, keeps its time limit.
        if asked.deadline.is_none() && (asked.why.is_empty() || rest.is_none()) {
            asked.deadline = drain.deadline;
            asked.repeats = Some(unix_millis(*given_at));
        }
        asked.why.clone_from(&drain.why);
        if !is_shorter {
            replaced.push(others.remove(index));
        }
    }
    for order in others {
        let key = drain_key(target, &order);
        fleet.drains().replace(
            target,
            Drain {
                repeats: Some(unix_millis(order.given_at)),
                ..order.drain
            },
            &[key],
        )?;
    }
    let replaced: Vec<_> = replaced
        .iter()
        .map(|order| drain_key(target, order))
        .collect();
    fleet.drains().replace(target, asked, &replaced)?;
    Ok(())
}

fn progress(service: &Service, backend: &str, view: &DrainView) -> DrainProgress {
    let mut held_by = BTreeMap::new();
    let mut unknown = BTreeMap::new();
    for (node, at) in view
        .nodes
        .iter()
        .filter(|(node, _)| view.waiting_for.contains(*node))
    {
        if let Some(why) = &at.held {
            held_by.insert(node.clone(), why.clone());
        }
        if at.is_missing
            && let Some(info) = service.cluster().all_nodes().get(node)
        {
            unknown.insert(node.clone(), why_gone(info));
        } else if let Some(why) = &at.unknown {
            unknown.insert(node.clone(), why.clone());
        }
    }
    let notes = |note: fn(&NodeProgress) -> &Option<String>| {
        view.nodes
            .iter()
            .filter_map(|(node, at)| Some((node.clone(), note(at).clone()?)))
            .collect_map()
    };

    let mut caveats: BTreeMap<_, _> = notes(|at| &at.caveat);
    for spot in service.cluster().driver().blind_spots() {
        let caveat = caveats.entry(service.cluster().node_id()).or_default();
        let label = if caveat.is_empty() { "agent: " } else { "; " };
        caveat.extend([label, &spot]);
    }

    DrainProgress {
        backend: backend.into(),
        state: view.state,
        open: view.open,
        waiting_for: view.waiting_for.clone(),
        held_by,
        unknown,
        unconfirmed: view.unconfirmed.clone(),
        old_workers: notes(|at| &at.old_worker),
        caveats,
    }
}

pub(super) async fn report(
    service: &Service,
    strict: Strictness,
    target: &OrderTarget,
    view: &DrainView,
    seen: Option<&BalancerReports>,
) -> DrainReport {
    let mut progress = progress(service, &target.key, view);
    if let Some(seen) = seen {
        let nodes = service.cluster().all_nodes();
        for node in seen
            .silent
            .iter()
            .filter(|node| view.waiting_for.contains(*node))
        {
            // A node behind a hub answers no query, but its records are current.
            if nodes.get(node).is_none_or(|info| !is_behind_hub(info)) {
                progress
                    .unknown
                    .entry(node.clone())
                    .or_insert_with(|| "it does not answer".into());
            }
        }
    }
    if strict.of_old_workers {
        progress.unknown.append(&mut progress.old_workers);
    }
    let unknown = match progress.unknown.first_key_value() {
        Some((node, why)) => Some(format!("at {node}, {why}")),
        None if view.state == DrainState::Drained => doubt(service, strict, target, view).await,
        None => None,
    };
    let answer = match unknown {
        Some(because) => DrainAnswer::Unknown { because },
        None if view.state == DrainState::Drained => DrainAnswer::Drained,
        None => DrainAnswer::Open {
            count: view.open,
            why: None,
        },
    };
    if answer != DrainAnswer::Drained && progress.state == DrainState::Drained {
        progress.state = DrainState::Draining;
    }
    let balancers = match seen {
        Some(seen) if !view.waiting_for.is_empty() => {
            Some(awaited_balancers(seen, &target.key, view))
        }
        _ => None,
    };
    let served_by = view.nodes.values().filter(|node| node.serves).count();
    DrainReport {
        progress,
        answer: Some(answer),
        order: view.orders.last().map(readable_as),
        other_orders: view.orders.iter().rev().skip(1).map(readable_as).collect(),
        served_by,
        may_keep_idle: view.nodes.values().any(|node| node.counts_requests),
        departed: BTreeSet::new(),
        balancers,
    }
}

/// The balancers of the awaited nodes at which a backend is not drained.
pub(super) fn awaited_balancers(
    seen: &BalancerReports,
    backend: &str,
    view: &DrainView,
) -> Vec<AtBalancer> {
    let mut all = seen.of(backend, Some(view));
    all.retain(|at| {
        at.answer != Some(DrainAnswer::Drained)
            && view
                .waiting_for
                .iter()
                .any(|node| node.as_str() == at.node_id)
    });
    all
}

/// The reason why a drain that waits for nobody is no success.
async fn doubt(
    service: &Service,
    strict: Strictness,
    target: &OrderTarget,
    view: &DrainView,
) -> Option<String> {
    // The table waits for the first sync only for `DrainRules::absence`.
    if service.is_joining() {
        return Some("this node has not joined its cluster; check its seeds and its log".into());
    }
    if strict.of_lost_nodes
        && let Some(spot) = service.cluster().driver().blind_spots().into_iter().next()
    {
        return Some(spot);
    }

    let lost: Vec<_> = view.unconfirmed.iter().map(NodeId::as_str).collect();
    let is_isolated = service.cluster().view() != ClusterView::Connected;
    if lost.is_empty() || !(strict.of_lost_nodes || is_isolated) {
        return targets::blind_balancer(service, target).await;
    }
    let cause = if is_isolated {
        "this node is cut off from most of its cluster, and "
    } else {
        ""
    };
    Some(format!(
        "{cause}{} never confirmed; phalanx forget removes a node whose balancer is gone",
        lost.join(", ")
    ))
}

/// Cancels all drain orders for the targets, including those of other nodes, programs and the
/// `running` rolls.
pub(super) async fn undrain(
    service: &Service,
    selection: &Named,
    who: &str,
    running: &[RollClaim],
) -> Result<ForEach<Undrained>, Refusal> {
    let fleet = service.fleet()?;
    let mut answers = Vec::new();
    for OrderTarget { key, .. } in targets::resolve(service, selection, Purpose::Undrain).await? {
        let line = OrderLine::undrain(&key);
        let active_orders = fleet.drains().status(&key).orders;
        let mut rolls = running.to_vec();
        rolls.retain(|roll| active_orders.iter().any(|order| roll.has_given(order)));
        let orders = active_orders.iter().map(readable_as).collect();
        let undrained = fleet.drains().cancel(&key)?;
        if undrained {
            line.note_author(service.cluster(), who);
        }
        answers.push(Undrained {
            undrained,
            state: fleet.look(&key).state,
            backend: key,
            orders,
            rolls,
        });
    }
    service.shared.everywhere.clear().await;
    let records = BalancerRecords::of(service.cluster(), fleet);
    Ok(for_each(
        fleet,
        answers,
        Passed::default(),
        ignoring(&records, service.cluster(), fleet),
    ))
}
