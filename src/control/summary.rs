//! The one-line health summary that heads the live view and `phalanx top`.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    answers::{BalancerRow, Summary, SummaryLevel as Level},
    balancers::{self, no_backend_in},
    certificates, roles, roll, sources,
};
use crate::{
    Cluster, ClusterView, NodeId, NodeStatus, Status,
    lb::{
        BackendState, BalancerCondition, Fleet, HoldCause, external::UnusedCause, fleet::BalancerRecords,
        roll_claim::RollClaim,
    },
    util::shown::{self, listed},
};

/// The most characters of a cause that the summary quotes.
const CAUSE_MAX: usize = 160;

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
    /// The members that have roles off, while others enforce them.
    unguarded: Vec<NodeId>,
    local: Local,
    reported: Reported,
}

/// The exceptions that the nodes have published. Each backend has its nodes and a reason behind its name.
#[derive(Default)]
struct Reported {
    failing: BTreeMap<String, String>,
    set_aside: Vec<String>,
    /// A node has more failing backends than it names.
    is_partial: bool,
    kept: BTreeSet<String>,
    unsaved: Vec<String>,
}

/// The ways in which this node and its balancers do not follow the fleet.
#[derive(Default)]
struct Local {
    is_frozen: bool,
    is_observing: bool,
    held: Vec<(String, HoldCause)>,
    empty_pools: BTreeSet<String>,
}

pub(super) fn of(cluster: &Cluster, fleet: Option<&Fleet>) -> Summary {
    if cluster.status() != Status::Running {
        let text = format!("This node is {}: its view is out of date", cluster.status());
        return Summary { level: Level::Bad, text };
    }
    let nodes = cluster.all_nodes();
    let alive = nodes.iter().filter(|(_, node)| node.status == NodeStatus::Alive);
    let reached_through = alive
        .filter_map(|(id, node)| Some((id.to_string(), node.reached_through.as_ref()?.to_string())))
        .collect();
    let nodes = nodes.into_iter().filter(|(_, node)| node.status != NodeStatus::Left);
    let zones = cluster.stats().membership.zones.into_iter();
    let mut seen = Seen {
        troubled_sources: sources::troubles(cluster),
        rolls: roll::running(cluster).iter().map(RollClaim::progress).collect(),
        reached_through,
        certificates: certificates::findings(cluster),
        unguarded: roles::unguarded(cluster),
        is_isolated: matches!(cluster.view(), ClusterView::Isolated(_)),
        nodes: nodes.map(|(id, node)| (id.to_string(), node.status, node.zone.unwrap_or_default())).collect(),
        lost_zones: zones.filter(|(_, zone)| zone.unreachable).map(|(name, _)| name).collect(),
        ..Seen::default()
    };
    if let Some(fleet) = fleet {
        seen.add_fleet(cluster, fleet);
    }
    let (level, text) = seen.summary();
    Summary { level, text }
}

impl Seen {
    fn add_fleet(&mut self, cluster: &Cluster, fleet: &Fleet) {
        let records = BalancerRecords::of(cluster, fleet);
        let has_no_verdict = records.speak_for(fleet);
        for (name, mut view) in fleet.all() {
            if has_no_verdict {
                records.replace_verdict(&mut view);
            }
            self.unused_pools.extend(view.entry.pools().map(str::to_owned));
            self.local.held.extend(view.held.map(|held| (name.clone(), held.cause)));
            self.backends.push((name, view.state));
        }
        self.unused_pools.retain(|pool| records.lack(pool));
        self.balancers = balancers::rows(&records);
        self.local.empty_pools.extend(records.empty_pools().cloned());
        if !has_no_verdict {
            self.local.empty_pools.extend(fleet.empty_pools());
        }
        self.balancers.retain(|row| {
            row.node_id != cluster.node_id().as_str()
                || !matches!(row.condition, BalancerCondition::Frozen | BalancerCondition::Observing)
        });
        self.local.is_frozen = fleet.is_frozen();
        self.local.is_observing = fleet.is_observing();
        self.reported = Reported::of(&records);
        for (backend, roll) in roll::left_drained(cluster, fleet) {
            self.left_by_rolls.push(format!("{backend} ({})", shown::beginning(&roll, CAUSE_MAX)));
        }
    }

    fn summary(&self) -> (Level, String) {
        let all = self.nodes.len();
        let alive = self.nodes.iter().filter(|(_, status, _)| *status == NodeStatus::Alive).count();
        let mut line = SummaryLine::default();
        for (level, text) in self.certificates.clone() {
            line.add(level, text);
        }
        if self.is_isolated {
            line.add(Level::Bad, "this node is cut off from most of its cluster, and steers alone".into());
        }
        for zone in &self.lost_zones {
            let count = self.nodes.iter().filter(|(_, _, of)| of == zone).count();
            let zone =
                if zone.is_empty() { "the zone without a name".into() } else { format!("zone {zone}") };
            line.add(Level::Bad, format!("{zone} does not answer ({})", plural(count, "node")));
        }
        // Members of an unreachable zone are covered by the zone's entry.
        let nodes = |wanted| {
            let in_state = self.nodes.iter().filter(move |(_, status, _)| *status == wanted);
            in_state.filter(|(.., zone)| !self.lost_zones.contains(zone)).map(|(name, ..)| name)
        };
        line.add_named(Level::Bad, "node", "dead", nodes(NodeStatus::Dead));
        line.add_named(Level::Warn, "node", "suspected", nodes(NodeStatus::Suspect));
        self.report_indirect(&mut line);
        let unguarded = self.unguarded.iter().map(NodeId::as_str);
        line.add_named(Level::Bad, "node", "with roles off, which others enforce", unguarded);
        let in_state = |state| self.backends.iter().filter(move |(_, is)| *is == state).map(|(name, _)| name);
        line.add_named(Level::Bad, "backend", "down", in_state(BackendState::Down));
        line.add_named(Level::Bad, "backend", "broken", in_state(BackendState::Broken));
        let mut failing = self.reported.failing.clone();
        for name in in_state(BackendState::Down).chain(in_state(BackendState::Broken)) {
            failing.remove(name);
        }
        let more = if self.reported.is_partial { "or more " } else { "" };
        line.add_named(Level::Bad, "backend", &format!("{more}down at a balancer"), failing.values());
        let ready = in_state(BackendState::Ready).filter(|name| !failing.contains_key(*name)).count();
        let backends = self.backends.len();
        if backends > 0 && in_state(BackendState::Ready).next().is_none() {
            line.add(Level::Bad, "no backend takes requests".into());
        } else if !self.local.empty_pools.is_empty() {
            line.add(Level::Bad, no_backend_in(&self.local.empty_pools));
        }
        line.add_named(Level::Warn, "backend", "left drained by a stopped roll", self.left_by_rolls.iter());
        self.report_balancers(&mut line);
        line.add_named(Level::Warn, "source", "not followed", self.troubled_sources.iter());
        line.add_named(Level::Bad, "node", "unable to save orders", self.reported.unsaved.iter());
        self.local.report(&mut line, self.reported.kept.clone());
        let mut well = match (alive == all, all) {
            (true, 1) => "1 node alive, and no other is known".into(),
            (true, _) => format!("all {all} nodes alive"),
            (false, _) => format!("{alive} of {all} nodes alive"),
        };
        if backends > 0 {
            well = format!("{well}, {ready} of {} ready", plural(backends, "backend"));
        }
        line.add(Level::Ok, well);
        line.add_named(Level::Ok, "backend", "set aside", self.reported.set_aside.iter());
        if !self.rolls.is_empty() {
            line.add(Level::Ok, listed(&self.rolls));
        }
        (line.level, capitalised(&line.parts.join("; ")))
    }

    /// Names the zones whose alive members are all reached through others, and then the remaining such members.
    fn report_indirect(&self, line: &mut SummaryLine) {
        let alive = || self.nodes.iter().filter(|(_, status, _)| *status == NodeStatus::Alive);
        let with_direct: BTreeSet<_> = alive()
            .filter(|(name, ..)| !self.reached_through.contains_key(name))
            .map(|(.., zone)| zone)
            .collect();
        let mut zones = BTreeMap::new();
        let mut nodes = BTreeMap::new();
        for (name, _, zone) in alive() {
            let Some(helper) = self.reached_through.get(name) else { continue };
            if zone.is_empty() || with_direct.contains(zone) {
                nodes.entry(name.as_str()).or_insert(helper.as_str());
            } else {
                zones.entry(zone.as_str()).or_insert(helper.as_str());
            }
        }
        for (group, what) in [(zones, "zone"), (nodes, "node")] {
            let helpers = listed(group.values().collect::<BTreeSet<_>>());
            line.add_named(Level::Warn, what, &format!("reached only through {helpers}"), group.keys());
        }
    }

    /// Names the troubled balancers by condition, with the cause at the first of each.
    fn report_balancers(&self, line: &mut SummaryLine) {
        let conditions: BTreeSet<_> = self.balancers.iter().map(|row| row.condition).collect();
        for condition in conditions.into_iter().rev().filter(|condition| *condition != BalancerCondition::Ok)
        {
            let rows: Vec<_> = self.balancers.iter().filter(|row| row.condition == condition).collect();
            let names = listed(rows.iter().map(|row| format!("{}/{}", row.node_id, row.balancer)));
            // A cause may go on with its remedy, and a semicolon separates the parts of the summary.
            let why = shown::beginning(rows[0].why.split("; ").next().unwrap_or_default(), CAUSE_MAX);
            line.add(
                rows[0].level,
                format!("{} {condition}: {names} ({why})", plural(rows.len(), "balancer")),
            );
        }
        if !self.unused_pools.is_empty() {
            line.add(Level::Warn, format!("no balancer has pool {}", listed(&self.unused_pools)));
        }
    }
}

impl Reported {
    fn of(records: &BalancerRecords) -> Self {
        let mut all = Self::default();
        for (name, mut places) in records.unused() {
            places.sort_by_key(|(_, unused)| unused.cause);
            let worst = places[0].1;
            places.retain(|(_, unused)| unused.cause == worst.cause);
            let why = shown::beginning(&worst.why, CAUSE_MAX);
            let text = format!("{name} ({}: {why})", listed(places.iter().map(|(node, _)| node)));
            if worst.cause == UnusedCause::Failing {
                all.failing.insert(name.clone(), text);
            } else {
                all.set_aside.push(text);
            }
        }
        for (node, record) in records.current() {
            all.is_partial |= record.omits_failing;
            all.kept.extend(record.kept.iter().cloned());
            all.unsaved.extend(record.save_fault.as_ref().map(|fault| format!("{node} ({fault})")));
        }
        all
    }
}

impl Local {
    fn report(&self, line: &mut SummaryLine, mut kept: BTreeSet<String>) {
        if self.is_frozen {
            line.add(Level::Warn, "this node is frozen, and ignores the fleet".into());
        }
        if self.is_observing {
            line.add(Level::Warn, "this node only observes".into());
        }
        let held = |cause| self.held.iter().filter(move |(_, is)| *is == cause).map(|(name, _)| name);
        let ordered = held(HoldCause::Order).chain(held(HoldCause::Removal));
        kept.extend(held(HoldCause::Health).cloned());
        line.add_named(Level::Bad, "backend", "failing, but kept by the floor", kept.iter());
        line.add_named(Level::Warn, "backend", "with an order held by the floor", ordered);
        line.add_named(Level::Bad, "backend", "with a refused address", held(HoldCause::Address));
    }
}

/// The parts of a summary, and the worst level among them.
#[derive(Default)]
struct SummaryLine {
    level: Level,
    parts: Vec<String>,
}

impl SummaryLine {
    fn add(&mut self, level: Level, text: String) {
        self.level = self.level.max(level);
        self.parts.push(text);
    }

    /// Adds a part such as `2 nodes dead: lb-1, lb-2`, unless there are no names.
    fn add_named(&mut self, level: Level, noun: &str, what: &str, names: impl Iterator<Item: AsRef<str>>) {
        let names: Vec<_> = names.collect();
        if !names.is_empty() {
            self.add(level, format!("{} {what}: {}", plural(names.len(), noun), listed(&names)));
        }
    }
}

fn capitalised(text: &str) -> String {
    let mut letters = text.chars();
    let Some(first) = letters.next() else { return String::new() };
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
        all.enumerate().map(|(at, (status, _, zone))| (format!("lb-{at}"), *status, (*zone).into())).collect()
    }

    #[test]
    fn the_summary_says_who_is_reached_through_whom() {
        let alive = |count, zone| (NodeStatus::Alive, count, zone);
        let reached_through = ["lb-1", "lb-2", "lb-3"].map(|name| (name.into(), "lb-0".into())).into();
        let nodes = nodes(&[alive(2, "fra"), alive(2, "lon")]);
        let text = "1 zone reached only through lb-0: lon; 1 node reached only through lb-0: lb-1; all 4 nodes alive";
        assert_eq!(Seen { nodes, reached_through, ..Seen::default() }.summary(), (Level::Warn, text.into()));
    }

    #[test]
    fn a_summary_that_begins_with_a_letter_of_several_bytes_stays_whole() {
        let certificates = vec![(Level::Warn, "émetteur".into())];
        let nodes = nodes(&[(NodeStatus::Alive, 2, "")]);
        let (_, text) = Seen { nodes, certificates, ..Seen::default() }.summary();
        assert_eq!(text, "Émetteur; all 2 nodes alive");
    }

    #[test]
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
            unguarded: Vec::new(),
            reached_through: BTreeMap::new(),
            nodes,
            lost_zones: lost.iter().map(ToString::to_string).collect(),
            backends: backends.iter().map(|(name, state)| ((*name).into(), *state)).collect(),
        };
        for (seen, level, text) in [
            (seen(nodes(&[(Alive, 30, "fra")]), &[], &[]), Level::Ok, "All 30 nodes alive"),
            (seen(nodes(&[(Alive, 1, "")]), &[], &[]), Level::Ok, "1 node alive, and no other is known"),
            (
                seen(nodes(&[(Alive, 18, "fra"), (Dead, 2, "fra"), (Suspect, 10, "lon")]), &["lon"], &[]),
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
                    &[("a", BackendState::Ready), ("b", BackendState::Down), ("c", BackendState::Drained)],
                ),
                Level::Bad,
                "1 backend down: b; all 3 nodes alive, 1 of 3 backends ready",
            ),
            (
                seen(nodes(&[(Alive, 2, "")]), &[], &[("a", BackendState::Drained)]),
                Level::Bad,
                "No backend takes requests; all 2 nodes alive, 0 of 1 backend ready",
            ),
        ] {
            assert_eq!(seen.summary(), (level, text.into()));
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
            (Seen { balancers: vec![refusing], ..well() }, "lb-1/haproxy"),
            (Seen { unused_pools: ["wbe".into()].into(), ..well() }, "wbe"),
            (
                Seen { certificates: vec![(Level::Warn, "its certificate ends".into())], ..well() },
                "certificate",
            ),
        ] {
            let (level, text) = seen.summary();
            assert!(level > Level::Ok && text.contains(words), "{text}");
        }
    }
}
