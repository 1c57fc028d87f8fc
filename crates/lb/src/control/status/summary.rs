//! The one-line health summary that heads the live view and `phalanx top`.

mod line;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use phalanx_node::{Cluster, internals::ClusterInternals};
use phalanx_proto::{
    ClusterView, NodeId, NodeStatus, Status,
    util::{
        display::{self, short_list},
        small_map::SmallMap,
    },
};

use self::line::{SummaryLine, plural, without_detail};
use super::{
    balancer_reports::BalancerReports,
    certificates,
    readiness::{Readiness, ReadinessTotals},
    roles,
};
use crate::{
    control::{
        handlers::{
            balancers::{self, empty_pools_message},
            roll,
        },
        messages::answers::{BackendRow, BalancerRow, Summary, SummaryLevel as Level},
        sources,
    },
    lb::{
        BackendState, BackendView, Fleet, HoldCause,
        drain::balancer_report::{BalancerCondition, UnusedCause},
        fleet::BalancerRecords,
        roll_claim::RollClaim,
    },
};

/// The maximum number of characters of a cause that the summary quotes.
const CAUSE_LEN_MAX: usize = 160;
/// A node that has not synced cannot know which members and balancers exist.
const UNSYNCED_WARNING: &str = "this node has not synced with its cluster yet";
/// The share of `max-store-mib` from which the summary warns, as `contrib/alerts.yml` does.
const STORE_WARNING_PERCENT: usize = 75;

/// The data from which a summary is made.
#[derive(Default)]
struct SummaryInput {
    is_isolated: bool,
    /// The members that have not left.
    nodes: Vec<NodeEntry>,
    /// The members that count as alive, but have not answered their last probe or query.
    silent_nodes: BTreeSet<String>,
    unreachable_zones: BTreeSet<String>,
    /// The alive members without a direct path, each with the member that reaches it.
    reached_through: BTreeMap<String, String>,
    backends: Vec<(String, BackendState)>,
    totals: ReadinessTotals,
    /// The totals come from a query, so they cover the failures that the records omit.
    is_queried: bool,
    /// The balancers of all nodes, except this node's frozen and observing ones, which `local`
    /// covers.
    balancers: Vec<BalancerRow>,
    /// The listed pools that no balancer has.
    unused_pools: BTreeSet<String>,
    source_problems: Vec<String>,
    /// The progress of each running roll.
    rolls: Vec<String>,
    /// The backends that a stopped roll has left drained, each with that roll.
    abandoned_drains: Vec<String>,
    certificates: Vec<(Level, String)>,
    store_warning: Option<String>,
    /// The reasons why this node may not see all of its cluster.
    visibility_warnings: Vec<String>,
    /// The members that have roles off, while others enforce them.
    nodes_without_roles: Vec<NodeId>,
    /// The members whose id a second process uses.
    cloned_nodes: Vec<NodeId>,
    local: LocalExceptions,
    reported: ReportedExceptions,
}

struct NodeEntry {
    name: String,
    status: NodeStatus,
    /// Empty if the node has no zone.
    zone: String,
}

/// The exceptions to normal operation that the nodes have published. The description of a backend
/// has its name, its nodes and a reason.
#[derive(Default)]
struct ReportedExceptions {
    /// The descriptions of the failing backends, by name.
    failing: BTreeMap<String, String>,
    /// The descriptions of the backends that get no requests for another cause than a failure.
    excluded: Vec<String>,
    /// A node has more failing backends than it names.
    is_partial: bool,
    /// The failing backends that stay in use because of a floor: a pool's minimum of backends in
    /// use.
    kept_by_floor: BTreeSet<String>,
    /// The nodes that cannot save their orders, each with the error.
    save_errors: Vec<String>,
    /// The nodes at which no backend of a pool takes requests, by pool.
    empty_at: BTreeMap<String, BTreeSet<NodeId>>,
    is_every_balancer_stopped: bool,
}

/// The ways in which this node and its balancers do not follow the fleet.
#[derive(Default)]
struct LocalExceptions {
    is_frozen: bool,
    is_observing: bool,
    /// The backends for which this node holds a change back, each with the cause.
    holds: Vec<(String, HoldCause)>,
    empty_pools: BTreeSet<String>,
}

/// Summarises this node's replica, without querying another node. Each node's record names only a
/// limited number of failing backends.
pub(in crate::control) fn from_replica(cluster: &Cluster, fleet: Option<&Fleet>) -> Summary {
    summarise(cluster, fleet, None)
}

/// Summarises with the list of all `backends` and the `reports` that it was made from, so that the
/// summary and the lists agree when they are displayed together.
pub(super) fn from_query(
    cluster: &Cluster,
    fleet: &Fleet,
    backends: &[BackendRow],
    reports: &BalancerReports,
) -> Summary {
    summarise(cluster, Some(fleet), Some((backends, reports)))
}

fn summarise(
    cluster: &Cluster,
    fleet: Option<&Fleet>,
    query: Option<(&[BackendRow], &BalancerReports)>,
) -> Summary {
    if cluster.status() != Status::Running {
        let text = format!("this node is {}: its view is out of date", cluster.status());
        let mut line = SummaryLine::default();
        line.add(Level::Bad, text);
        return line.finish(None);
    }

    let mut input = SummaryInput::from_cluster(cluster);
    if let Some(fleet) = fleet {
        input.add_fleet(cluster, fleet, query.map(|(_, reports)| reports));
    }
    if let Some((backends, reports)) = query {
        input.is_queried = true;
        input.totals = ReadinessTotals::from_rows(backends);
        input
            .silent_nodes
            .extend(reports.silent.iter().map(ToString::to_string));
    }

    input.summary()
}

/// Describes a store that nears or has reached its limit.
fn store_warning(cluster: &Cluster) -> Option<String> {
    let (percent, largest_types) = cluster.driver().store_usage()?;
    if percent < STORE_WARNING_PERCENT {
        return None;
    }

    Some(format!(
        "this node's store is at {percent} % of max-store-mib: {largest_types}"
    ))
}

impl SummaryInput {
    fn from_cluster(cluster: &Cluster) -> Self {
        let mut input = Self::default();
        input.add_nodes(cluster);

        for (name, zone) in cluster.stats().membership.zones {
            if zone.unreachable {
                input.unreachable_zones.insert(name);
            }
        }

        input.source_problems = sources::with_problems(cluster);
        let rolls = roll::running(cluster);
        input.rolls = rolls.iter().map(RollClaim::progress).collect();
        input.certificates = certificates::findings(cluster);
        input.store_warning = store_warning(cluster);
        input.visibility_warnings = cluster.driver().visibility_warnings();
        input.nodes_without_roles = roles::nodes_without_roles(cluster);
        input.cloned_nodes = cluster.driver().cloned_members();
        input.is_isolated = matches!(cluster.view(), ClusterView::Isolated(_));

        input
            .visibility_warnings
            .extend(crate::control::saved_state::describe(cluster));
        if input.visibility_warnings.is_empty() && !cluster.is_synced() {
            input.visibility_warnings.push(UNSYNCED_WARNING.into());
        }

        input
    }

    fn add_nodes(&mut self, cluster: &Cluster) {
        for (id, node) in cluster.all_nodes() {
            if node.status == NodeStatus::Left {
                continue;
            }

            if node.status == NodeStatus::Alive
                && let Some(relay) = &node.reached_through
            {
                self.reached_through
                    .insert(id.to_string(), relay.to_string());
            }

            if balancers::is_silent(&node) {
                self.silent_nodes.insert(id.to_string());
            }

            self.nodes.push(NodeEntry {
                name: id.to_string(),
                status: node.status,
                zone: node.zone.unwrap_or_default(),
            });
        }
    }

    fn add_fleet(&mut self, cluster: &Cluster, fleet: &Fleet, reports: Option<&BalancerReports>) {
        let records = BalancerRecords::collect(cluster, fleet);
        let uses_reported_verdicts = records.overrides_local_verdicts(fleet);
        self.reported = ReportedExceptions::from_records(&records);

        for (name, mut view) in fleet.peek_all() {
            let failure = self.reported.failure(&view, &records);
            let reported = failure.or_else(|| {
                records
                    .is_unused_everywhere(&view)
                    .then_some(Readiness::Unused)
            });
            if uses_reported_verdicts {
                records.replace_local_verdict(&mut view);
            }
            records.drop_idle_hold(&mut view);
            self.add_backend(name, &view, reported);
        }

        self.unused_pools
            .retain(|pool| records.is_pool_missing_everywhere(pool));

        self.balancers = match reports {
            Some(reports) => balancers::queried_rows(&records, fleet, reports),
            None => balancers::rows(&records, fleet),
        };
        self.reported.is_every_balancer_stopped = self.is_every_balancer_stopped(&records);

        let empty_pools = &mut self.local.empty_pools;
        empty_pools.extend(records.empty_pools().cloned());
        if !uses_reported_verdicts {
            empty_pools.extend(fleet.empty_pools());
        }

        // This node's own frozen and observing balancers are reported through `local`.
        self.balancers.retain(|row| {
            let is_local = row.node_id == cluster.node_id().as_str();
            !(is_local && ignores_orders(row.condition))
        });

        self.local.is_frozen = fleet.is_frozen();
        self.local.is_observing = fleet.is_observing();

        for (backend, roll) in roll::abandoned_drains(cluster, fleet) {
            let roll = display::truncated(&roll, CAUSE_LEN_MAX);
            self.abandoned_drains.push(format!("{backend} ({roll})"));
        }
    }

    fn add_backend(&mut self, name: String, view: &BackendView, reported: Option<Readiness>) {
        let readiness = readiness(view, reported);
        let zone = view.entry.zone.as_deref();
        self.totals.add(&name, readiness, view.entry.pools(), zone);

        let pools = view.entry.pools().map(str::to_owned);
        self.unused_pools.extend(pools);

        if let Some(hold) = &view.held {
            self.local.holds.push((name.clone(), hold.cause));
        }
        if !view.is_new() {
            self.backends.push((name, view.state));
        }
    }

    fn is_every_balancer_stopped(&self, records: &BalancerRecords) -> bool {
        // An application that embeds a node has no row among the balancers.
        let has_embedded_balancer = records
            .current()
            .any(|(_, record)| record.has_balancer && record.balancers.is_empty());
        if has_embedded_balancer {
            return false;
        }

        self.balancers
            .iter()
            .all(|row| row.condition == BalancerCondition::Stopped)
    }

    fn summary(&self) -> Summary {
        let mut line = SummaryLine::default();
        let partitions = self.partitions();

        for (level, text) in &self.certificates {
            line.add(*level, text.clone());
        }
        for text in &partitions {
            line.add(Level::Bad, text.clone());
        }
        for text in &self.visibility_warnings {
            line.add(Level::Warn, text.clone());
        }

        self.report_nodes(&mut line);
        self.report_backends(&mut line);
        self.report_balancers(&mut line);

        let sources = self.source_problems.iter();
        line.add_named(Level::Warn, "source", "not followed", sources);
        let save_errors = self.reported.save_errors.iter();
        line.add_named(Level::Bad, "node", "unable to save orders", save_errors);
        if let Some(warning) = &self.store_warning {
            line.add(Level::Warn, warning.clone());
        }
        self.local.report(&mut line);

        line.add(Level::Ok, self.describe_counts());
        let excluded = self.reported.excluded.iter();
        line.add_named(Level::Ok, "backend", "set aside", excluded);
        if !self.rolls.is_empty() {
            line.add(Level::Ok, short_list(&self.rolls));
        }

        Summary {
            alive: self.alive_count(),
            ..line.finish(self.worst_problem(&partitions))
        }
    }

    /// The problem that takes precedence as the headline: an outage, a partition, or a widespread
    /// failure.
    fn worst_problem(&self, partitions: &[String]) -> Option<String> {
        if let Some(outage) = self.totals.outage(&self.reported.empty_at) {
            return Some(outage);
        }
        if let Some(partition) = partitions.first() {
            return Some(without_detail(partition));
        }

        self.totals.widespread_failure()
    }

    fn alive_count(&self) -> usize {
        self.nodes_with(NodeStatus::Alive).count() - self.silent_alive_nodes().count()
    }

    /// Describes how many nodes are alive, and how many backends are ready.
    fn describe_counts(&self) -> String {
        let total = self.nodes.len();
        let alive = self.alive_count();
        let nodes = if alive < total {
            format!("{alive} of {total} nodes alive")
        } else if total == 1 {
            "1 node alive, and no other is known".into()
        } else {
            format!("all {total} nodes alive")
        };
        if self.totals.total() == 0 {
            return nodes;
        }

        let backends = plural(self.totals.total(), "backend");
        format!("{nodes}, {} of {backends} ready", self.totals.ready())
    }

    /// Describes whether this node is isolated from most of its cluster, and which zones do not
    /// answer.
    fn partitions(&self) -> Vec<String> {
        let mut texts = Vec::new();
        if self.is_isolated {
            texts.push("this node is cut off from most of its cluster, and steers alone".into());
        }

        for zone in &self.unreachable_zones {
            let count = self.nodes.iter().filter(|node| node.zone == *zone).count();
            let nodes = plural(count, "node");
            let zone = if zone.is_empty() {
                "the zone without a name".into()
            } else {
                format!("zone {zone}")
            };
            texts.push(format!("{zone} does not answer ({nodes})"));
        }

        texts
    }

    fn report_nodes(&self, line: &mut SummaryLine) {
        // Members of an unreachable zone are covered by the zone's entry.
        let dead = self.names_in_reachable_zones(NodeStatus::Dead);
        line.add_named(Level::Bad, "node", "dead", dead);
        let suspects = self.names_in_reachable_zones(NodeStatus::Suspect);
        line.add_named(Level::Warn, "node", "suspected", suspects);

        let silent = self
            .silent_alive_nodes()
            .filter(|node| !self.unreachable_zones.contains(&node.zone));
        line.add_named(Level::Warn, "node", "silent", silent.map(|node| &node.name));

        self.report_indirect(line);

        let label = "with roles off, which others enforce";
        let names = self.nodes_without_roles.iter().map(NodeId::as_str);
        line.add_named(Level::Bad, "node", label, names);

        let label = "whose clone was refused, and gets no orders unless it has enrolled anew";
        let names = self.cloned_nodes.iter().map(NodeId::as_str);
        line.add_named(Level::Warn, "node", label, names);
    }

    fn names_in_reachable_zones(&self, status: NodeStatus) -> impl Iterator<Item = &String> {
        self.nodes_with(status)
            .filter(|node| !self.unreachable_zones.contains(&node.zone))
            .map(|node| &node.name)
    }

    /// A member behind a hub answers no query, and is reported for that.
    fn silent_alive_nodes(&self) -> impl Iterator<Item = &NodeEntry> {
        self.nodes_with(NodeStatus::Alive).filter(|node| {
            self.silent_nodes.contains(&node.name) && !self.reached_through.contains_key(&node.name)
        })
    }

    fn nodes_with(&self, status: NodeStatus) -> impl Iterator<Item = &NodeEntry> {
        self.nodes.iter().filter(move |node| node.status == status)
    }

    /// Names the zones whose alive members are all reached indirectly, and then the indirectly
    /// reached members of the other zones.
    fn report_indirect(&self, line: &mut SummaryLine) {
        let zones_with_direct_path: BTreeSet<_> = self
            .nodes_with(NodeStatus::Alive)
            .filter(|node| !self.reached_through.contains_key(&node.name))
            .map(|node| &node.zone)
            .collect();

        let mut zones = SmallMap::new();
        let mut nodes = SmallMap::new();
        for NodeEntry { name, zone, .. } in self.nodes_with(NodeStatus::Alive) {
            let Some(relay) = self.reached_through.get(name) else {
                continue;
            };

            if zone.is_empty() || zones_with_direct_path.contains(zone) {
                nodes.entry(name.as_str()).or_insert(relay.as_str());
            } else {
                zones.entry(zone.as_str()).or_insert(relay.as_str());
            }
        }

        for (group, noun) in [(zones, "zone"), (nodes, "node")] {
            let relays = short_list(group.values().collect::<BTreeSet<_>>());
            let label = format!("reached only through {relays}");
            line.add_named(Level::Warn, noun, &label, group.keys());
        }
    }

    fn report_backends(&self, line: &mut SummaryLine) {
        self.report_failures(line);

        let has_ready_backend = self.backends_in(BackendState::Ready).next().is_some();
        if !self.backends.is_empty() && !has_ready_backend {
            line.add(Level::Bad, "no backend takes requests".into());
        } else if !self.local.empty_pools.is_empty() {
            line.add(Level::Bad, self.describe_empty_pools());
        }

        let label = "left drained by a stopped roll";
        line.add_named(Level::Warn, "backend", label, self.abandoned_drains.iter());
    }

    /// Names the failing backends, by the way in which they fail.
    fn report_failures(&self, line: &mut SummaryLine) {
        let down: Vec<_> = self.backends_in(BackendState::Down).collect();
        let broken: Vec<_> = self.backends_in(BackendState::Broken).collect();

        let mut kept: BTreeSet<_> = self.reported.kept_by_floor.iter().collect();
        kept.extend(self.local.backends_with_hold(HoldCause::Health));

        let mut at_a_balancer = self.reported.failing.clone();
        for name in down.iter().chain(&broken) {
            at_a_balancer.remove(*name);
        }

        // A floor splits one outage into the backends that it keeps and the others. The records lag
        // behind a query, and cannot hold all the names of a mass failure.
        let not_kept_count = down.len() + broken.len() + at_a_balancer.len();
        let is_split = !kept.is_empty() && not_kept_count > 0;
        let lacks_names = not_kept_count + kept.len() < self.totals.failing();
        if self.totals.failing() > 0 && (is_split || lacks_names) {
            self.report_failure_totals(line);
            if !kept.is_empty() {
                line.add(Level::Bad, "some are failing, but kept by the floor".into());
            }
            return;
        }

        line.add_named(Level::Bad, "backend", "down", down.iter());
        line.add_named(Level::Bad, "backend", "broken", broken.iter());

        let label = self.count_label("down at a balancer");
        line.add_named(Level::Bad, "backend", &label, at_a_balancer.values());
        let label = "failing, but kept by the floor";
        line.add_named(Level::Bad, "backend", label, kept.iter());
    }

    /// Names the failing backends as the headline counts them.
    fn report_failure_totals(&self, line: &mut SummaryLine) {
        for (readiness, label) in [
            (Readiness::Down, "down"),
            (Readiness::PartlyDown, "down at a balancer"),
        ] {
            let names = self.totals.failing_names(readiness);
            line.add_named(Level::Bad, "backend", &self.count_label(label), names);
        }
    }

    /// The words after a count of failing backends, which may be too low.
    fn count_label(&self, label: &str) -> String {
        if self.reported.is_partial && !self.is_queried {
            format!("or more {label}")
        } else {
            label.into()
        }
    }

    fn backends_in(&self, state: BackendState) -> impl Iterator<Item = &String> {
        self.backends
            .iter()
            .filter(move |(_, backend_state)| *backend_state == state)
            .map(|(name, _)| name)
    }

    /// Names the empty pools, and the nodes of those that are not empty everywhere.
    fn describe_empty_pools(&self) -> String {
        let mut locations = Vec::new();
        for (pool, nodes) in &self.reported.empty_at {
            if self.totals.has_working_in(pool) {
                let nodes = short_list(nodes.iter().map(NodeId::as_str));
                locations.push(format!("{pool} at {nodes}"));
            }
        }

        let text = empty_pools_message(&self.local.empty_pools);
        if locations.is_empty() {
            text
        } else {
            format!("{text} ({})", short_list(&locations))
        }
    }

    fn report_balancers(&self, line: &mut SummaryLine) {
        let conditions: BTreeSet<_> = self.balancers.iter().map(|row| row.condition).collect();
        // The conditions are reported in descending order.
        for condition in conditions.into_iter().rev() {
            if condition != BalancerCondition::Ok {
                self.report_condition(condition, line);
            }
        }

        if !self.unused_pools.is_empty() {
            let pools = short_list(&self.unused_pools);
            line.add(Level::Warn, format!("no balancer has pool {pools}"));
        }
    }

    /// Names the balancers in a condition, with the cause at the first. There must be at least one.
    fn report_condition(&self, condition: BalancerCondition, line: &mut SummaryLine) {
        let rows: Vec<_> = self
            .balancers
            .iter()
            .filter(|row| row.condition == condition)
            .collect();
        let names = rows
            .iter()
            .map(|row| format!("{}/{}", row.node_id, row.balancer));
        let names = short_list(names);

        let first = rows[0];

        // Only the first clause is quoted: a remedy may follow it, and a semicolon separates the
        // parts of the summary.
        let cause = first.why.split("; ").next().unwrap_or_default();
        let cause = display::truncated(cause, CAUSE_LEN_MAX);

        let is_outage =
            condition == BalancerCondition::Stopped && self.reported.is_every_balancer_stopped;
        let level = if is_outage { Level::Bad } else { first.level };

        let balancers = plural(rows.len(), "balancer");
        line.add(level, format!("{balancers} {condition}: {names} ({cause})"));
    }
}

/// Whether a balancer in this condition follows no new order.
fn ignores_orders(condition: BalancerCondition) -> bool {
    matches!(
        condition,
        BalancerCondition::Frozen | BalancerCondition::Observing
    )
}

impl ReportedExceptions {
    fn from_records(records: &BalancerRecords) -> Self {
        let mut exceptions = Self::default();

        for (name, mut reports) in records.unused() {
            // Only the reports with a backend's worst cause, which sorts first, are described.
            reports.sort_by_key(|(_, unused)| unused.cause);
            let (_, worst) = reports[0];
            reports.retain(|(_, unused)| unused.cause == worst.cause);

            let reason = display::truncated(&worst.why, CAUSE_LEN_MAX);
            let nodes = short_list(reports.iter().map(|(node, _)| node));
            let text = format!("{name} ({nodes}: {reason})");
            if worst.cause == UnusedCause::Failing {
                exceptions.failing.insert(name.clone(), text);
            } else {
                exceptions.excluded.push(text);
            }
        }

        for (node, record) in records.current() {
            exceptions.is_partial |= record.omits_failing;
            exceptions
                .kept_by_floor
                .extend(record.kept_by_floor.iter().cloned());

            if let Some(error) = &record.save_error {
                exceptions.save_errors.push(format!("{node} ({error})"));
            }
            for pool in &record.empty {
                let nodes = exceptions.empty_at.entry(pool.clone()).or_default();
                nodes.insert(node.clone());
            }
        }

        exceptions
    }

    /// How widely a backend fails, if some record says so. The records do not say which balancers
    /// are missing a backend, so it is down only if it fails at every node with a balancer.
    fn failure(&self, view: &BackendView, records: &BalancerRecords) -> Option<Readiness> {
        let is_failing =
            self.is_kept_by_floor(view, records) || self.failing.contains_key(&view.name);
        if !is_failing {
            return None;
        }

        if records.fails_everywhere(view) {
            Some(Readiness::Down)
        } else {
            Some(Readiness::PartlyDown)
        }
    }

    /// Whether some node's floor keeps the backend in use although it fails.
    fn is_kept_by_floor(&self, view: &BackendView, records: &BalancerRecords) -> bool {
        let may_be_kept = view.held.is_some()
            || view.state == BackendState::Down
            || self.kept_by_floor.contains(&view.name);
        if !may_be_kept {
            return false;
        }

        records
            .current()
            .any(|(node, _)| records.is_retained_by_floor_at(node.as_str(), view))
    }
}

/// Applies the rule of [`BackendRow::is_ready`] to a backend of the replica, with the readiness
/// that the records have `reported`.
fn readiness(view: &BackendView, reported: Option<Readiness>) -> Readiness {
    if view.is_new() {
        return reported.unwrap_or(Readiness::New);
    }

    let by_state = Readiness::from_state(view.state);
    if by_state != Readiness::Ready {
        return by_state;
    }
    if let Some(reported) = reported {
        return reported;
    }

    // A health hold keeps a failing backend in use, so its state is still `Ready`.
    let has_health_hold = view
        .held
        .as_ref()
        .is_some_and(|hold| hold.cause == HoldCause::Health);
    if has_health_hold {
        Readiness::Down
    } else {
        Readiness::Ready
    }
}

impl LocalExceptions {
    fn report(&self, line: &mut SummaryLine) {
        if self.is_frozen {
            let text = "this node is frozen, and ignores the fleet";
            line.add(Level::Warn, text.into());
        }
        if self.is_observing {
            line.add(Level::Warn, "this node only observes".into());
        }

        let orders = self.backends_with_hold(HoldCause::Order);
        let removals = self.backends_with_hold(HoldCause::Removal);
        let label = "with an order held by the floor";
        line.add_named(Level::Warn, "backend", label, orders.chain(removals));

        let refused = self.backends_with_hold(HoldCause::Address);
        line.add_named(Level::Bad, "backend", "with a refused address", refused);
    }

    /// The backends that have a hold with this cause.
    fn backends_with_hold(&self, cause: HoldCause) -> impl Iterator<Item = &String> {
        self.holds
            .iter()
            .filter(move |(_, hold_cause)| *hold_cause == cause)
            .map(|(name, _)| name)
    }
}
