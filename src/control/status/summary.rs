//! The one-line health summary that heads the live view and `phalanx top`.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    certificates,
    readiness::{BackendCensus, Readiness},
    roles,
};
use crate::{
    Cluster, ClusterView, NodeId, NodeStatus, Status,
    control::{
        handlers::{
            balancers::{self, no_backend_in},
            roll,
        },
        messages::answers::{BackendRow, BalancerRow, Summary, SummaryLevel as Level},
        sources,
    },
    lb::{
        BackendState, BackendView, BalancerCondition, Fleet, HoldCause, external::UnusedCause,
        fleet::BalancerRecords, roll_claim::RollClaim,
    },
    util::{
        cold::{ColdSort as _, CollectMap as _},
        shown::{self, listed},
        small_map::SmallMap,
    },
};

/// The most characters of a cause that the summary quotes.
const CAUSE_MAX: usize = 160;
/// A longer part becomes a headline without its names and causes.
const HEADLINE_MAX: usize = 60;
/// Such a node cannot know which members and balancers exist.
const UNSYNCED: &str = "this node has not synced with its cluster yet";

/// The facts from which a summary is made.
#[derive(Default)]
struct Seen {
    is_isolated: bool,
    /// Name, status and zone of each member that has not left.
    nodes: Vec<(String, NodeStatus, String)>,
    lost_zones: BTreeSet<String>,
    /// The alive members without a direct path, each with the member that reaches it.
    reached_through: BTreeMap<String, String>,
    backends: Vec<(String, BackendState)>,
    census: BackendCensus,
    /// The other nodes' frozen and observing balancers count too; this node's are in `local`.
    balancers: Vec<BalancerRow>,
    /// The listed pools that no balancer has.
    unused_pools: BTreeSet<String>,
    troubled_sources: Vec<String>,
    /// The progress of each roll that is under way.
    rolls: Vec<String>,
    /// The backends that a stopped roll has left drained, each with that roll.
    left_by_rolls: Vec<String>,
    certificates: Vec<(Level, String)>,
    /// The reasons why this node may not see all of its cluster.
    blind_spots: Vec<String>,
    /// The members that have roles off, while others enforce them.
    unguarded: Vec<NodeId>,
    local: Local,
    reported: Reported,
}

/// The exceptions that the nodes have published. Each backend has its nodes and a reason behind its
/// name.
#[derive(Default)]
struct Reported {
    failing: BTreeMap<String, String>,
    set_aside: Vec<String>,
    /// A node has more failing backends than it names.
    is_partial: bool,
    kept: BTreeSet<String>,
    unsaved: Vec<String>,
    /// The nodes at which no backend of a pool takes requests, by pool.
    empty_at: BTreeMap<String, BTreeSet<NodeId>>,
    is_every_balancer_stopped: bool,
}

/// The ways in which this node and its balancers do not follow the fleet.
#[derive(Default)]
struct Local {
    is_frozen: bool,
    is_observing: bool,
    held: Vec<(String, HoldCause)>,
    empty_pools: BTreeSet<String>,
}

/// Summarises this node's replica, without asking another node. The records name only the first
/// failing backends.
pub(in crate::control) fn of(cluster: &Cluster, fleet: Option<&Fleet>) -> Summary {
    summarise(cluster, fleet, None)
}

/// Summarises with the counts of a list of all backends, so that the two agree when they are shown
/// together.
pub(super) fn of_list(cluster: &Cluster, fleet: &Fleet, backends: &[BackendRow]) -> Summary {
    summarise(cluster, Some(fleet), Some(BackendCensus::of(backends)))
}

fn summarise(cluster: &Cluster, fleet: Option<&Fleet>, census: Option<BackendCensus>) -> Summary {
    if cluster.status() != Status::Running {
        let mut line = SummaryLine::default();
        line.add(
            Level::Bad,
            format!("this node is {}: its view is out of date", cluster.status()),
        );
        return line.finish(None);
    }
    let nodes = cluster.all_nodes();
    let alive = nodes
        .iter()
        .filter(|(_, node)| node.status == NodeStatus::Alive);
    let reached_through = alive
        .filter_map(|(id, node)| Some((id.to_string(), node.reached_through.as_ref()?.to_string())))
        .collect_map();
    let nodes = nodes
        .into_iter()
        .filter(|(_, node)| node.status != NodeStatus::Left);
    let zones = cluster.stats().membership.zones.into_iter();
    let mut seen = Seen {
        troubled_sources: sources::troubles(cluster),
        rolls: roll::running(cluster)
            .iter()
            .map(RollClaim::progress)
            .collect(),
        reached_through,
        certificates: certificates::findings(cluster),
        blind_spots: cluster.driver().blind_spots(),
        unguarded: roles::unguarded(cluster),
        is_isolated: matches!(cluster.view(), ClusterView::Isolated(_)),
        nodes: nodes
            .map(|(id, node)| (id.to_string(), node.status, node.zone.unwrap_or_default()))
            .collect(),
        lost_zones: zones
            .filter(|(_, zone)| zone.unreachable)
            .map(|(name, _)| name)
            .collect(),
        ..Seen::default()
    };
    if seen.blind_spots.is_empty() && !cluster.is_synced() {
        seen.blind_spots.push(UNSYNCED.into());
    }
    if let Some(fleet) = fleet {
        seen.add_fleet(cluster, fleet);
    }
    if let Some(census) = census {
        seen.census = census;
    }
    seen.summary()
}

impl Seen {
    fn add_fleet(&mut self, cluster: &Cluster, fleet: &Fleet) {
        let records = BalancerRecords::of(cluster, fleet);
        let has_no_verdict = records.speak_for(fleet);
        self.reported = Reported::of(&records);
        for (name, mut view) in fleet.look_at_all() {
            let failure = self.reported.failure(&view, &records);
            if has_no_verdict {
                records.replace_verdict(&mut view);
            }
            self.census.add(
                readiness(&view, failure),
                view.entry.pools(),
                view.entry.zone.as_deref(),
            );
            self.unused_pools
                .extend(view.entry.pools().map(str::to_owned));
            self.local
                .held
                .extend(view.held.map(|held| (name.clone(), held.cause)));
            self.backends.push((name, view.state));
        }
        self.unused_pools.retain(|pool| records.lack(pool));
        self.balancers = balancers::rows(&records);
        let has_program = records
            .current()
            .any(|(_, it)| it.has_balancer && it.balancers.is_empty());
        self.reported.is_every_balancer_stopped = !has_program
            && self
                .balancers
                .iter()
                .all(|row| row.condition == BalancerCondition::Stopped);
        self.local
            .empty_pools
            .extend(records.empty_pools().cloned());
        if !has_no_verdict {
            self.local.empty_pools.extend(fleet.empty_pools());
        }
        self.balancers.retain(|row| {
            row.node_id != cluster.node_id().as_str()
                || !matches!(
                    row.condition,
                    BalancerCondition::Frozen | BalancerCondition::Observing
                )
        });
        self.local.is_frozen = fleet.is_frozen();
        self.local.is_observing = fleet.is_observing();
        for (backend, roll) in roll::left_drained(cluster, fleet) {
            self.left_by_rolls.push(format!(
                "{backend} ({})",
                shown::beginning(&roll, CAUSE_MAX)
            ));
        }
    }

    fn summary(&self) -> Summary {
        let all = self.nodes.len();
        let alive = self
            .nodes
            .iter()
            .filter(|(_, status, _)| *status == NodeStatus::Alive)
            .count();
        let mut line = SummaryLine::default();
        for (level, text) in self.certificates.clone() {
            line.add(level, text);
        }
        let partitions = self.partitions();
        for text in &partitions {
            line.add(Level::Bad, text.clone());
        }
        for text in &self.blind_spots {
            line.add(Level::Warn, text.clone());
        }
        // Members of an unreachable zone are covered by the zone's entry.
        let nodes = |wanted| {
            let in_state = self
                .nodes
                .iter()
                .filter(move |(_, status, _)| *status == wanted);
            in_state
                .filter(|(.., zone)| !self.lost_zones.contains(zone))
                .map(|(name, ..)| name)
        };
        line.add_named(Level::Bad, "node", "dead", nodes(NodeStatus::Dead));
        line.add_named(Level::Warn, "node", "suspected", nodes(NodeStatus::Suspect));
        self.report_indirect(&mut line);
        let unguarded = self.unguarded.iter().map(NodeId::as_str);
        line.add_named(
            Level::Bad,
            "node",
            "with roles off, which others enforce",
            unguarded,
        );
        self.report_backends(&mut line);
        self.report_balancers(&mut line);
        line.add_named(
            Level::Warn,
            "source",
            "not followed",
            self.troubled_sources.iter(),
        );
        line.add_named(
            Level::Bad,
            "node",
            "unable to save orders",
            self.reported.unsaved.iter(),
        );
        self.local.report(&mut line, self.reported.kept.clone());
        let mut well = match (alive == all, all) {
            (true, 1) => "1 node alive, and no other is known".into(),
            (true, _) => format!("all {all} nodes alive"),
            (false, _) => format!("{alive} of {all} nodes alive"),
        };
        if self.census.total() > 0 {
            well = format!(
                "{well}, {} of {} ready",
                self.census.ready(),
                plural(self.census.total(), "backend")
            );
        }
        line.add(Level::Ok, well);
        line.add_named(
            Level::Ok,
            "backend",
            "set aside",
            self.reported.set_aside.iter(),
        );
        if !self.rolls.is_empty() {
            line.add(Level::Ok, listed(&self.rolls));
        }
        let outage = self.census.outage(&self.reported.empty_at);
        let partition = partitions.first().map(|text| without_detail(text));
        line.finish(
            outage
                .or(partition)
                .or_else(|| self.census.widespread_failure()),
        )
    }

    fn report_backends(&self, line: &mut SummaryLine) {
        let in_state = |state| {
            self.backends
                .iter()
                .filter(move |(_, is)| *is == state)
                .map(|(name, _)| name)
        };

        line.add_named(Level::Bad, "backend", "down", in_state(BackendState::Down));
        line.add_named(
            Level::Bad,
            "backend",
            "broken",
            in_state(BackendState::Broken),
        );

        let mut failing = self.reported.failing.clone();
        for name in in_state(BackendState::Down).chain(in_state(BackendState::Broken)) {
            failing.remove(name);
        }
        let more = if self.reported.is_partial {
            "or more "
        } else {
            ""
        };
        line.add_named(
            Level::Bad,
            "backend",
            &format!("{more}down at a balancer"),
            failing.values(),
        );

        // The records lag behind a list, and have no room for the names of a mass failure.
        if self.census.failing() > 0 && !self.names_a_failure() {
            line.add(
                Level::Bad,
                format!("{} failing", plural(self.census.failing(), "backend")),
            );
        }

        if !self.backends.is_empty() && in_state(BackendState::Ready).next().is_none() {
            line.add(Level::Bad, "no backend takes requests".into());
        } else if !self.local.empty_pools.is_empty() {
            line.add(Level::Bad, self.empty_pools());
        }

        line.add_named(
            Level::Warn,
            "backend",
            "left drained by a stopped roll",
            self.left_by_rolls.iter(),
        );
    }

    fn names_a_failure(&self) -> bool {
        let is_down = self
            .backends
            .iter()
            .any(|(_, state)| Readiness::of_state(*state) == Readiness::Down);
        let is_held = self
            .local
            .held
            .iter()
            .any(|(_, cause)| *cause == HoldCause::Health);
        is_down || is_held || !self.reported.failing.is_empty() || !self.reported.kept.is_empty()
    }

    /// Names the empty pools, and the nodes of those that are not empty everywhere.
    fn empty_pools(&self) -> String {
        let mut places = Vec::new();
        for (pool, nodes) in &self.reported.empty_at {
            if self.census.has_working_in(pool) {
                places.push(format!(
                    "{pool} at {}",
                    listed(nodes.iter().map(NodeId::as_str))
                ));
            }
        }
        let text = no_backend_in(&self.local.empty_pools);
        if places.is_empty() {
            text
        } else {
            format!("{text} ({})", listed(&places))
        }
    }

    /// Says whether this node is cut off, and which zones do not answer.
    fn partitions(&self) -> Vec<String> {
        let mut all = Vec::new();
        if self.is_isolated {
            all.push("this node is cut off from most of its cluster, and steers alone".into());
        }
        for zone in &self.lost_zones {
            let count = self.nodes.iter().filter(|(_, _, of)| of == zone).count();
            let zone = if zone.is_empty() {
                "the zone without a name".into()
            } else {
                format!("zone {zone}")
            };
            all.push(format!(
                "{zone} does not answer ({})",
                plural(count, "node")
            ));
        }
        all
    }

    /// Names the zones whose alive members are all reached through others, and then the remaining
    /// such members.
    fn report_indirect(&self, line: &mut SummaryLine) {
        let alive = || {
            self.nodes
                .iter()
                .filter(|(_, status, _)| *status == NodeStatus::Alive)
        };
        let with_direct: BTreeSet<_> = alive()
            .filter(|(name, ..)| !self.reached_through.contains_key(name))
            .map(|(.., zone)| zone)
            .collect();
        let mut zones = SmallMap::new();
        let mut nodes = SmallMap::new();
        for (name, _, zone) in alive() {
            let Some(helper) = self.reached_through.get(name) else {
                continue;
            };
            if zone.is_empty() || with_direct.contains(zone) {
                nodes.entry(name.as_str()).or_insert(helper.as_str());
            } else {
                zones.entry(zone.as_str()).or_insert(helper.as_str());
            }
        }
        for (group, what) in [(zones, "zone"), (nodes, "node")] {
            let helpers = listed(group.values().collect::<BTreeSet<_>>());
            line.add_named(
                Level::Warn,
                what,
                &format!("reached only through {helpers}"),
                group.keys(),
            );
        }
    }

    /// Names the troubled balancers by condition, with the cause at the first of each.
    fn report_balancers(&self, line: &mut SummaryLine) {
        let conditions: BTreeSet<_> = self.balancers.iter().map(|row| row.condition).collect();
        for condition in conditions
            .into_iter()
            .rev()
            .filter(|condition| *condition != BalancerCondition::Ok)
        {
            let rows: Vec<_> = self
                .balancers
                .iter()
                .filter(|row| row.condition == condition)
                .collect();
            let names = listed(
                rows.iter()
                    .map(|row| format!("{}/{}", row.node_id, row.balancer)),
            );
            // A cause may go on with its remedy, and a semicolon separates the parts of the
            // summary.
            let why = shown::beginning(
                rows[0].why.split("; ").next().unwrap_or_default(),
                CAUSE_MAX,
            );
            let is_outage =
                condition == BalancerCondition::Stopped && self.reported.is_every_balancer_stopped;
            line.add(
                if is_outage { Level::Bad } else { rows[0].level },
                format!(
                    "{} {condition}: {names} ({why})",
                    plural(rows.len(), "balancer")
                ),
            );
        }
        if !self.unused_pools.is_empty() {
            line.add(
                Level::Warn,
                format!("no balancer has pool {}", listed(&self.unused_pools)),
            );
        }
    }
}

impl Reported {
    fn of(records: &BalancerRecords) -> Self {
        let mut all = Self::default();
        for (name, mut places) in records.unused() {
            places.cold_sort_by_key(|(_, unused)| unused.cause);
            let worst = places[0].1;
            places.retain(|(_, unused)| unused.cause == worst.cause);
            let why = shown::beginning(&worst.why, CAUSE_MAX);
            let text = format!(
                "{name} ({}: {why})",
                listed(places.iter().map(|(node, _)| node))
            );
            if worst.cause == UnusedCause::Failing {
                all.failing.insert(name.clone(), text);
            } else {
                all.set_aside.push(text);
            }
        }
        for (node, record) in records.current() {
            all.is_partial |= record.omits_failing;
            all.kept.extend(record.kept.iter().cloned());
            all.unsaved.extend(
                record
                    .save_fault
                    .as_ref()
                    .map(|fault| format!("{node} ({fault})")),
            );
            for pool in &record.empty {
                all.empty_at
                    .entry(pool.clone())
                    .or_default()
                    .insert(node.clone());
            }
        }
        all
    }

    /// How widely a backend fails, if some record says so. The records do not say which balancers
    /// lack a backend, so it is down only if it fails at every node with a balancer.
    fn failure(&self, view: &BackendView, records: &BalancerRecords) -> Option<Readiness> {
        let may_be_kept = view.held.is_some()
            || view.state == BackendState::Down
            || self.kept.contains(&view.name);
        let is_kept = may_be_kept
            && records
                .current()
                .any(|(node, _)| records.is_kept_at(node.as_str(), view));
        if !is_kept && !self.failing.contains_key(&view.name) {
            return None;
        }
        Some(if records.fails_everywhere(view) {
            Readiness::Down
        } else {
            Readiness::PartlyDown
        })
    }
}

/// Applies the rule of [`BackendRow::is_ready`] to a backend of the replica, with the `failure`
/// that the records report.
fn readiness(view: &BackendView, failure: Option<Readiness>) -> Readiness {
    let is_held = view
        .held
        .as_ref()
        .is_some_and(|held| held.cause == HoldCause::Health);
    match (Readiness::of_state(view.state), failure) {
        (Readiness::Ready, Some(failure)) => failure,
        (Readiness::Ready, None) if is_held => Readiness::Down,
        (by_state, _) => by_state,
    }
}

impl Local {
    fn report(&self, line: &mut SummaryLine, mut kept: BTreeSet<String>) {
        if self.is_frozen {
            line.add(
                Level::Warn,
                "this node is frozen, and ignores the fleet".into(),
            );
        }
        if self.is_observing {
            line.add(Level::Warn, "this node only observes".into());
        }
        let held = |cause| {
            self.held
                .iter()
                .filter(move |(_, is)| *is == cause)
                .map(|(name, _)| name)
        };
        let ordered = held(HoldCause::Order).chain(held(HoldCause::Removal));
        kept.extend(held(HoldCause::Health).cloned());
        line.add_named(
            Level::Bad,
            "backend",
            "failing, but kept by the floor",
            kept.iter(),
        );
        line.add_named(
            Level::Warn,
            "backend",
            "with an order held by the floor",
            ordered,
        );
        line.add_named(
            Level::Bad,
            "backend",
            "with a refused address",
            held(HoldCause::Address),
        );
    }
}

/// The parts of a summary, each with its level.
#[derive(Default)]
struct SummaryLine {
    parts: Vec<(Level, String)>,
}

impl SummaryLine {
    fn add(&mut self, level: Level, text: String) {
        self.parts.push((level, text));
    }

    /// Adds a part such as `2 nodes dead: lb-1, lb-2`, unless there are no names.
    fn add_named(
        &mut self,
        level: Level,
        noun: &str,
        what: &str,
        names: impl Iterator<Item: AsRef<str>>,
    ) {
        let names: Vec<_> = names.collect();
        if !names.is_empty() {
            self.add(
                level,
                format!("{} {what}: {}", plural(names.len(), noun), listed(&names)),
            );
        }
    }

    /// Joins the parts. The headline is `gravest` if something is bad, or else the first part of
    /// the worst level.
    fn finish(self, gravest: Option<String>) -> Summary {
        let level = self
            .parts
            .iter()
            .map(|(level, _)| *level)
            .max()
            .unwrap_or_default();
        let all: Vec<_> = self.parts.iter().map(|(_, text)| text.as_str()).collect();
        let first = self.at(level).first().map(|text| without_detail(text));
        let headline = gravest
            .filter(|_| level == Level::Bad)
            .or(first)
            .unwrap_or_default();
        Summary {
            level,
            text: capitalised(&all.join("; ")),
            headline: capitalised(&headline),
            faults: self.at(Level::Bad),
            warnings: self.at(Level::Warn),
            notes: self.at(Level::Ok),
        }
    }

    fn at(&self, wanted: Level) -> Vec<String> {
        self.parts
            .iter()
            .filter(|(level, _)| *level == wanted)
            .map(|(_, text)| capitalised(text))
            .collect()
    }
}

/// Shortens a long part: first by its cause, then by its names, and then to its first clause.
fn without_detail(part: &str) -> String {
    let mut text = part;
    for mark in [" (", "; ", ": ", ", "] {
        if text.chars().count() > HEADLINE_MAX
            && let Some((beginning, _)) = text.split_once(mark)
        {
            text = beginning;
        }
    }
    text.into()
}

fn capitalised(text: &str) -> String {
    let mut letters = text.chars();
    let Some(first) = letters.next() else {
        return String::new();
    };
    first.to_uppercase().chain(letters).collect()
}

fn plural(count: usize, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(of: &[(NodeStatus, usize, &str)]) -> Vec<(String, NodeStatus, String)> {
        let all = of.iter().flat_map(|one| std::iter::repeat_n(one, one.1));
        all.enumerate()
            .map(|(at, (status, _, zone))| (format!("lb-{at}"), *status, (*zone).into()))
            .collect()
    }

    fn census(backends: &[(&str, BackendState)]) -> BackendCensus {
        let mut census = BackendCensus::default();
        for (_, state) in backends {
            census.add(Readiness::of_state(*state), ["web"], None);
        }
        census
    }

    #[test]
    fn the_headline_is_the_worst_fact_without_its_detail() {
        let warned = || Seen {
            certificates: vec![(Level::Warn, "its certificate ends".into())],
            nodes: nodes(&[(NodeStatus::Alive, 2, "fra")]),
            ..Seen::default()
        };
        let zone = || Seen {
            nodes: nodes(&[(NodeStatus::Alive, 2, "fra"), (NodeStatus::Dead, 2, "lon")]),
            lost_zones: ["lon".into()].into(),
            ..warned()
        };
        let dead = census(&[("a", BackendState::Down), ("b", BackendState::Down)]);
        let left_by_rolls = vec!["web-1 (roll 0a1b2c3d of alice)".into()];
        for (seen, headline) in [
            (
                Seen {
                    certificates: Vec::new(),
                    ..warned()
                },
                "All 2 nodes alive",
            ),
            (warned(), "Its certificate ends"),
            (
                Seen {
                    nodes: nodes(&[(NodeStatus::Dead, 1, "")]),
                    ..warned()
                },
                "1 node dead: lb-0",
            ),
            (zone(), "Zone lon does not answer (2 nodes)"),
            (
                Seen {
                    is_isolated: true,
                    ..zone()
                },
                "This node is cut off from most of its cluster",
            ),
            (
                Seen {
                    census: dead,
                    ..zone()
                },
                "All 2 backends are down",
            ),
            (
                Seen {
                    left_by_rolls,
                    certificates: Vec::new(),
                    ..warned()
                },
                "1 backend left drained by a stopped roll: web-1",
            ),
        ] {
            assert_eq!(seen.summary().headline, headline);
        }
    }

    #[test]
    fn a_pool_that_is_empty_at_one_node_names_that_node() {
        let mut seen = Seen {
            census: census(&[("a", BackendState::Ready)]),
            ..Seen::default()
        };
        seen.local.empty_pools.insert("web".into());
        seen.reported
            .empty_at
            .insert("web".into(), [NodeId::new("lb-7").unwrap()].into());
        assert_eq!(
            seen.summary().faults,
            ["No backend takes requests in pool web (web at lb-7)"]
        );
    }

    #[test]
    fn failures_that_no_record_names_are_not_green() {
        let census = census(&[("a", BackendState::Down), ("b", BackendState::Ready)]);
        let summary = Seen {
            census,
            ..Seen::default()
        }
        .summary();
        assert_eq!(
            (summary.level, summary.headline.as_str()),
            (Level::Bad, "1 backend failing")
        );
    }

    #[test]
    fn the_summary_says_who_is_reached_through_whom() {
        let alive = |count, zone| (NodeStatus::Alive, count, zone);
        let reached_through = ["lb-1", "lb-2", "lb-3"]
            .map(|name| (name.into(), "lb-0".into()))
            .into();
        let nodes = nodes(&[alive(2, "fra"), alive(2, "lon")]);
        let text = "1 zone reached only through lb-0: lon; 1 node reached only through lb-0: lb-1; all 4 nodes alive";
        let summary = Seen {
            nodes,
            reached_through,
            ..Seen::default()
        }
        .summary();
        assert_eq!((summary.level, summary.text.as_str()), (Level::Warn, text));
    }

    #[test]
    fn a_summary_that_begins_with_a_letter_of_several_bytes_stays_whole() {
        let certificates = vec![(Level::Warn, "émetteur".into())];
        let nodes = nodes(&[(NodeStatus::Alive, 2, "")]);
        let Summary { text, .. } = Seen {
            nodes,
            certificates,
            ..Seen::default()
        }
        .summary();
        assert_eq!(text, "Émetteur; all 2 nodes alive");
    }

    #[test]
    #[expect(clippy::too_many_lines, reason = "a table")]
    fn one_line_says_what_is_wrong_and_how_much_is_well() {
        use NodeStatus::{Alive, Dead, Suspect};

        let seen = |nodes, lost: &[&str], backends: &[(&str, BackendState)]| Seen {
            troubled_sources: Vec::new(),
            rolls: Vec::new(),
            left_by_rolls: Vec::new(),
            is_isolated: false,
            local: Local::default(),
            reported: Reported::default(),
            balancers: Vec::new(),
            unused_pools: BTreeSet::new(),
            certificates: Vec::new(),
            blind_spots: Vec::new(),
            unguarded: Vec::new(),
            reached_through: BTreeMap::new(),
            census: census(backends),
            nodes,
            lost_zones: lost.iter().map(ToString::to_string).collect(),
            backends: backends
                .iter()
                .map(|(name, state)| ((*name).into(), *state))
                .collect(),
        };
        for (seen, level, text) in [
            (
                seen(nodes(&[(Alive, 30, "fra")]), &[], &[]),
                Level::Ok,
                "All 30 nodes alive",
            ),
            (
                seen(nodes(&[(Alive, 1, "")]), &[], &[]),
                Level::Ok,
                "1 node alive, and no other is known",
            ),
            (
                seen(
                    nodes(&[(Alive, 18, "fra"), (Dead, 2, "fra"), (Suspect, 10, "lon")]),
                    &["lon"],
                    &[],
                ),
                Level::Bad,
                "Zone lon does not answer (10 nodes); 2 nodes dead: lb-18, lb-19; 18 of 30 nodes alive",
            ),
            (
                seen(nodes(&[(Alive, 2, ""), (Suspect, 7, "")]), &[], &[]),
                Level::Warn,
                "7 nodes suspected: lb-2, lb-3, lb-4, lb-5, lb-6 and 2 more; 2 of 9 nodes alive",
            ),
            (
                seen(
                    nodes(&[(Alive, 3, "")]),
                    &[],
                    &[
                        ("a", BackendState::Ready),
                        ("b", BackendState::Down),
                        ("c", BackendState::Drained),
                    ],
                ),
                Level::Bad,
                "1 backend down: b; all 3 nodes alive, 1 of 3 backends ready",
            ),
            (
                seen(
                    nodes(&[(Alive, 2, "")]),
                    &[],
                    &[("a", BackendState::Drained)],
                ),
                Level::Bad,
                "No backend takes requests; all 2 nodes alive, 0 of 1 backend ready",
            ),
        ] {
            let summary = seen.summary();
            assert_eq!((summary.level, summary.text.as_str()), (level, text));
        }
        let well = || seen(nodes(&[(Alive, 2, "")]), &[], &[("a", BackendState::Ready)]);
        let refusing = BalancerRow {
            node_id: "lb-1".into(),
            balancer: "haproxy".into(),
            condition: BalancerCondition::Refusing,
            level: Level::Bad,
            ..BalancerRow::default()
        };
        for (seen, words) in [
            (
                Seen {
                    balancers: vec![refusing],
                    ..well()
                },
                "lb-1/haproxy",
            ),
            (
                Seen {
                    unused_pools: ["wbe".into()].into(),
                    ..well()
                },
                "wbe",
            ),
            (
                Seen {
                    certificates: vec![(Level::Warn, "its certificate ends".into())],
                    ..well()
                },
                "certificate",
            ),
        ] {
            let Summary { level, text, .. } = seen.summary();
            assert!(level > Level::Ok && text.contains(words), "{text}");
        }
    }
}
