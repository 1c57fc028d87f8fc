//! Assigns health checks to nodes. Balancers may have different targets and do not publish their
//! lists, so a node checks each of its targets unless enough higher-ranked nodes report on it.

use std::collections::{BTreeMap, BTreeSet};
use std::{sync::Arc, time::Duration};

use super::judge::{Judge, is_present};
use super::{Health, HealthRule, HealthRules, HealthStatus, HealthView};
use crate::lb::live_nodes::{ABSENCE, Live, Moment, Sight, chosen, rank};
use crate::lb::observations::Observations;
use crate::lb::registers::{Register, TableWrite};
use crate::lb::table::{Changes, FeedInput, TableLogic};
use crate::lb::views::Views;
use crate::{NodeId, StateType};

/// How long a node waits for reports on a target from nodes of higher rank, before it concludes
/// that they do not have it. The lower its own rank, the longer it waits, up to twice as long:
/// otherwise all would check the target concurrently.
const PATIENCE: Duration = Duration::from_secs(5);
/// An application that skips this number of intervals for a target is assumed to have dropped it.
const MISSED: u32 = 3;
/// The maximum number of targets that are reassigned in one call.
const PAGE: usize = 128;

/// Receives the targets that this node has become a checker of.
pub(crate) type TurnSink = Box<dyn FnMut(Vec<Arc<str>>) + Send + Sync>;

/// Whether this node is to check a target.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Turn {
    Check,
    /// Check from this time on, unless enough other nodes report first.
    After(Moment),
    Rest,
}

/// A target for which the application calls `should_check`.
struct Duty {
    /// The time of the last call; `interval` is the gap before it.
    asked: Moment,
    interval: Option<Duration>,
    /// The time since which reports of higher-ranked nodes have been missing.
    vacant: Option<Moment>,
    /// The application knows that it is to check.
    is_notified: bool,
    /// The application has called while its report was unconfirmed, and has not reported on the
    /// target since then.
    is_rechecking: bool,
    /// The time at which the assignment is next recomputed.
    due: Moment,
}

pub(crate) struct HealthLogic {
    pub(in crate::lb) observations: Observations<Judge>,
    duties: BTreeMap<Arc<str>, Duty>,
    due: BTreeSet<(Moment, Arc<str>)>,
    /// Targets whose assignments are older than the current view of the members.
    outdated: BTreeSet<Arc<str>>,
    outdated_since: Moment,
    /// Until this time, nodes may still be taking over checks after the last change of the members.
    succession_until: Option<Moment>,
    /// The targets that this node checks even if it is not assigned to them.
    checked_here: BTreeSet<Arc<str>>,
    turned: Vec<Arc<str>>,
    sink: TurnSink,
    /// For targets whose latest checks contradict this node's report: the new status and its
    /// consecutive count.
    streaks: BTreeMap<Arc<str>, (HealthStatus, u32)>,
    /// While the node is stopped: the time of the stop, and the targets checked since.
    stopped: Option<(Moment, BTreeSet<Arc<str>>)>,
}

impl HealthLogic {
    pub(crate) fn new(rules: HealthRules, local_node: NodeId, sink: TurnSink) -> Self {
        Self {
            observations: Observations::new(Judge::new(rules), local_node),
            duties: BTreeMap::new(),
            due: BTreeSet::new(),
            outdated: BTreeSet::new(),
            outdated_since: Moment::ZERO,
            succession_until: None,
            checked_here: BTreeSet::new(),
            turned: Vec::new(),
            sink,
            streaks: BTreeMap::new(),
            stopped: None,
        }
    }

    /// The nodes that should check a target if they have it: the first ones of each zone, or of the
    /// whole cluster.
    pub(super) fn checkers(&self, target: &str) -> BTreeSet<NodeId> {
        let live = &self.observations.live;
        let rules = &self.observations.rules.rules;
        let zones: BTreeSet<_> = live
            .nodes
            .values()
            .map(|peer| peer.zone.as_deref())
            .collect();

        let checkers_of_zone =
            |zone| chosen(self.candidates(zone), target.as_bytes(), rules.checkers);
        zones
            .into_iter()
            .flat_map(checkers_of_zone)
            .cloned()
            .collect()
    }

    /// The alive nodes among which the checks for a zone are distributed.
    fn candidates(&self, zone: Option<&str>) -> impl Iterator<Item = &NodeId> {
        let rules = &self.observations.rules.rules;
        let live = &self.observations.live;
        live.alive_where(move |other| rules.joins(zone, other))
    }

    pub(crate) fn reported(&self, target: &str) -> Option<&Health> {
        let report = self.present_report(target, &self.observations.live.me)?;
        Some(&report.value)
    }

    /// A node's report on a target, unless that node is gone or has not checked since it was away.
    fn present_report(&self, target: &str, node: &NodeId) -> Option<&Register<Health>> {
        let peer = self.observations.live.get(node)?;
        let report = self.observations.registers.get(target)?.get(node)?;
        is_present(report, peer).then_some(report)
    }

    /// The reports of all nodes on a target.
    fn reports_on(&self, target: &str) -> impl Iterator<Item = &(NodeId, Register<Health>)> {
        self.observations
            .registers
            .get(target)
            .into_iter()
            .flatten()
    }

    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn status(&self, target: &str) -> HealthView {
        let view = self.observations.view(target);
        self.observations.rules.shown(view.as_deref())
    }

    pub(crate) fn judge(&self) -> &Arc<Judge> {
        &self.observations.rules
    }

    /// Sets whether this node checks a target even if it is not assigned to it.
    pub(crate) fn check_here(&mut self, target: &Arc<str>, is_enabled: bool) {
        if !is_enabled {
            self.checked_here.remove(target);
            return;
        }

        let is_new = self.checked_here.insert(Arc::clone(target));
        if is_new {
            (self.sink)(vec![Arc::clone(target)]);
        }
    }

    /// Records a check's result. A change of status needs `required_checks` consecutive results.
    pub(crate) fn report(
        &mut self,
        target: &str,
        health: Health,
        required_checks: u32,
        changes: &mut Changes<HealthView>,
    ) {
        if let Some(check) = self.duties.get_mut(target) {
            check.is_notified = true;
            check.is_rechecking = false;
        }
        if let Some((_, checked_targets)) = &mut self.stopped {
            checked_targets.insert(target.into());
        }

        let Some(health) = self.settle(target, health, required_checks) else {
            return;
        };
        if self.is_news(target, &health) {
            self.observations.report(target, health, None, changes);
        }
    }

    /// Applies rise and fall; `None` while the previous report stays.
    fn settle(&mut self, target: &str, mut health: Health, required_checks: u32) -> Option<Health> {
        let previous = self.previous_status(target);
        let is_either_unknown =
            previous == HealthStatus::Unknown || health.status == HealthStatus::Unknown;
        if required_checks <= 1 || previous == health.status || is_either_unknown {
            self.streaks.remove(target);
            return Some(health);
        }

        let count = match self.streaks.remove(target) {
            Some((status, count)) if status == health.status => count + 1,
            _ => 1,
        };
        if count < required_checks {
            self.streaks.insert(target.into(), (health.status, count));
            return None;
        }

        let counter = match health.status {
            HealthStatus::Healthy => &mut health.consecutive_successes,
            _ => &mut health.consecutive_failures,
        };
        *counter = count.max(*counter);
        Some(health)
    }

    /// The status that a new result is compared with.
    fn previous_status(&self, target: &str) -> HealthStatus {
        if let Some(report) = self.reported(target) {
            return report.status;
        }

        // A new checker, too, needs more than one check to contradict the others.
        let views = self.observations.views();
        let verdict = views.look(target, |view| view.map(|view| view.verdict));
        verdict.unwrap_or_default()
    }

    /// Whether a report needs to be written.
    fn is_news(&self, target: &str, health: &Health) -> bool {
        let live = &self.observations.live;
        let rule = &self.observations.rules.rules.rule;
        let Some(own) = self.present_report(target, &live.me) else {
            return true;
        };
        if !own.value.has_same_result(health) {
            return true;
        }

        // A custom rule may use the counters of consecutive checks.
        if matches!(rule, HealthRule::Custom(_)) && !own.value.has_same_streak(health) {
            return true;
        }

        // Versions order the checks, so write again to supersede a differing report. Of two live
        // nodes that disagree, only the one that finds the target healthy does: its report then
        // still counts after it has gone.
        for (node, report) in self.reports_on(target) {
            let disagrees =
                *node != live.me && is_known(report) && report.value.status != health.status;
            if !disagrees || report.version < own.version {
                continue;
            }

            if health.status == HealthStatus::Healthy || matches!(rule, HealthRule::Latest) {
                return true;
            }
            if self.present_report(target, node).is_none() && !self.awaits_successor(target) {
                return true;
            }
        }

        false
    }

    /// Whether another node may be about to replace a checker that has just gone. Until then this
    /// node's failing check must not overrule that checker: the problem may be in this node's own
    /// route.
    fn awaits_successor(&self, target: &str) -> bool {
        if self.succession_until.is_none() {
            return false;
        }

        let live = &self.observations.live;
        self.candidates(live.my_zone())
            .any(|node| *node != live.me && self.present_report(target, node).is_none())
    }

    /// Withdraws this node's report on a target that the application does not have any more.
    /// Returns whether there was one.
    pub(crate) fn withdraw(&mut self, target: &str, changes: &mut Changes<HealthView>) -> bool {
        self.streaks.remove(target);
        self.take_duty(target);
        self.observations.withdraw(target, changes)
    }

    /// Lets the check of a backend that has left the list expire, even if the application has
    /// queried it only once.
    pub(crate) fn note_unlisted(&mut self, target: &str, now: Moment) {
        if let Some((target, mut check)) = self.take_duty(target) {
            check.interval.get_or_insert(Duration::ZERO);
            self.keep(target, check, Turn::After(now)); // the feeder reassigns it
        }
    }

    /// Implements `should_check`.
    pub(crate) fn take_turn(
        &mut self,
        target: &str,
        now: Moment,
        changes: &mut Changes<HealthView>,
    ) -> bool {
        let (target, mut check) = match self.take_duty(target) {
            Some((target, mut check)) => {
                check.interval = Some(now.saturating_sub(check.asked));
                check.asked = now;
                (target, check)
            }
            None => (target.into(), Duty::new(now)),
        };

        // Many applications report only changes, so the absence of a report since the last call
        // confirms the old one.
        let unconfirmed = self.in_question(&target).cloned();
        let was_rechecking = check.is_rechecking;
        check.is_rechecking = unconfirmed.is_some();
        if was_rechecking && let Some(mut health) = unconfirmed {
            health.is_outdated = false;
            self.observations.report(&target, health, None, changes);
        }

        let assignment = self.turn(&target, &mut check.vacant, now);
        if assignment == Turn::Rest {
            self.streaks.remove(&target);
            self.observations.withdraw(&target, changes);
        }

        check.is_notified = assignment == Turn::Check;
        self.keep(target, check, assignment);
        assignment == Turn::Check
    }

    /// This node's report, if it is outdated or the later report of an absent node contradicts it.
    fn in_question(&self, target: &str) -> Option<&Health> {
        let live = &self.observations.live;
        let reports = self.observations.registers.get(target)?;
        let own = reports.get(&live.me)?;
        if own.value.is_outdated {
            return Some(&own.value);
        }

        let is_contradicted = reports.iter().any(|(node, report)| {
            let is_absent = live.get(node).is_some_and(|peer| !peer.is_here());
            is_absent && report.version >= own.version && report.value.status != own.value.status
        });
        if !is_contradicted || self.reported(target).is_none() {
            return None;
        }

        let may_overrule =
            own.value.status == HealthStatus::Healthy || !self.awaits_successor(target);
        may_overrule.then_some(&own.value)
    }

    /// Marks this node's reports as outdated after an absence, and has all its targets checked
    /// again.
    fn mark_outdated(&mut self, except: &BTreeSet<Arc<str>>, changes: &mut Changes<HealthView>) {
        for check in self.duties.values_mut() {
            check.is_notified = false;
        }

        let own_reports = self.observations.registers.own_reports();
        let reports: Vec<_> = own_reports
            .filter(|(target, health)| !health.is_outdated && !except.contains(*target))
            .map(|(target, health)| (Arc::clone(target), health.clone()))
            .collect();

        for (target, mut health) in reports {
            health.is_outdated = true;
            self.observations.report(&target, health, None, changes);
        }
    }

    /// Decides whether this node checks a target. `waiting_since` is the start of its wait for
    /// other nodes' reports.
    fn turn(&self, target: &str, waiting_since: &mut Option<Moment>, now: Moment) -> Turn {
        let previous_start = waiting_since.take(); // it is set again only if the wait continues
        if self.checked_here.contains(target) {
            return Turn::Check;
        }

        let live: &Live = &self.observations.live;
        let checkers = self.observations.rules.rules.checkers;
        let own_report = self.observations.registers.own(target);
        let own_rank = rank(&live.me, target.as_bytes());
        let ranks_higher =
            |node: &NodeId| *node != live.me && rank(node, target.as_bytes()) > own_rank;

        let mut reporters = 0;
        let mut higher_reporters = 0;
        for (node, report) in self.reports_on(target) {
            if !self.is_peer_report_for_zone(node, report) {
                continue;
            }

            reporters += 1;
            if ranks_higher(node) && own_report.is_none_or(|own| takes_over(report, own)) {
                higher_reporters += 1;
            }
        }

        // A node that checks already continues until enough higher-ranked nodes replace it.
        if higher_reporters >= checkers {
            return Turn::Rest;
        }
        if own_report.is_some() {
            return Turn::Check;
        }

        let zone = live.my_zone();
        let position = self
            .candidates(zone)
            .filter(|node| ranks_higher(node))
            .count();
        if position < checkers {
            return Turn::Check;
        }
        if reporters >= checkers {
            return Turn::Rest;
        }

        let wait_start = previous_start.unwrap_or(now);
        *waiting_since = Some(wait_start);

        // Stagger by rank, or all nodes would start checking concurrently.
        let candidate_count = self.candidates(zone).count().max(1);
        let per_mille = u32::try_from(position * 1_000 / candidate_count).unwrap_or(1_000);
        let takeover_at = wait_start + PATIENCE + PATIENCE * per_mille / 1_000;
        if now >= takeover_at {
            Turn::Check
        } else {
            Turn::After(takeover_at)
        }
    }

    /// Whether a report is another node's current result, and counts in this node's zone.
    fn is_peer_report_for_zone(&self, node: &NodeId, report: &Register<Health>) -> bool {
        let live = &self.observations.live;
        if *node == live.me || !is_known(report) {
            return false;
        }
        let Some(peer) = live.get(node) else {
            return false;
        };

        let rules = &self.observations.rules.rules;
        rules.joins(peer.zone.as_deref(), live.my_zone()) && is_present(report, peer)
    }

    fn take_duty(&mut self, target: &str) -> Option<(Arc<str>, Duty)> {
        let (target, check) = self.duties.remove_entry(target)?;
        self.due.remove(&(check.due, Arc::clone(&target)));
        Some((target, check))
    }

    /// Stores a check, and schedules its next review.
    fn keep(&mut self, target: Arc<str>, mut check: Duty, assignment: Turn) {
        let expires_at = check.lapses().unwrap_or(Moment::MAX);
        check.due = match assignment {
            Turn::After(takeover_at) => expires_at.min(takeover_at),
            Turn::Check | Turn::Rest => expires_at,
        };

        self.due.insert((check.due, Arc::clone(&target)));
        self.duties.insert(target, check);
    }

    /// Reassigns a target, and notifies the application if this node became a checker.
    fn revise(&mut self, target: &str, now: Moment, changes: &mut Changes<HealthView>) {
        let Some((target, mut check)) = self.take_duty(target) else {
            return;
        };

        if check.lapses().is_some_and(|expires_at| expires_at <= now) {
            self.streaks.remove(&target);
            self.observations.withdraw(&target, changes);
            return;
        }

        let assignment = self.turn(&target, &mut check.vacant, now);
        if assignment == Turn::Check && !check.is_notified {
            self.turned.push(Arc::clone(&target));
        }

        check.is_notified = assignment == Turn::Check;
        self.keep(target, check, assignment);
    }

    fn process_page(&mut self, now: Moment, changes: &mut Changes<HealthView>) {
        for _ in 0..PAGE {
            let Some(target) = self.outdated.pop_first() else {
                break;
            };
            self.revise(&target, now, changes);
        }

        for _ in 0..PAGE {
            let Some((review_at, target)) = self.due.first() else {
                break;
            };
            if *review_at > now {
                break;
            }

            let target = Arc::clone(target);
            self.revise(&target, now, changes);
        }

        if !self.turned.is_empty() {
            (self.sink)(std::mem::take(&mut self.turned));
        }
    }

    fn apply_members(&mut self, live: Arc<Live>, now: Moment, changes: &mut Changes<HealthView>) {
        let previous = &self.observations.live;
        let is_no_longer_recent = is_local_node_recent(previous) && !is_local_node_recent(&live);
        let was_away = local_node_returns(previous) < local_node_returns(&live);

        self.observations.apply_members(live, now, changes);
        if was_away {
            self.mark_outdated(&BTreeSet::new(), changes);
        }

        if self.observations.live.sight == Sight::None {
            self.stopped.get_or_insert((now, BTreeSet::new()));
        } else if let Some((stopped_at, checked_targets)) = self.stopped.take() {
            // A start writes all reports again, as if they were new.
            if now >= stopped_at + PATIENCE {
                self.mark_outdated(&checked_targets, changes);
            }
        }

        if is_no_longer_recent {
            self.observations.withdraw_earlier_epochs(changes);
        }

        self.outdated = self.duties.keys().cloned().collect();
        self.outdated_since = now;
        self.succession_until = Some(now + 2 * PATIENCE);
        self.process_page(now, changes);
    }
}

fn is_local_node_recent(live: &Live) -> bool {
    live.get(&live.me).is_some_and(|node| node.is_recent)
}

/// The number of times that this node has returned after an absence.
fn local_node_returns(live: &Live) -> u32 {
    live.get(&live.me).map_or(0, |node| node.returns)
}

fn is_known(report: &Register<Health>) -> bool {
    !matches!(report.value.status, HealthStatus::Unknown)
}

/// Whether another node's report can replace this node's: it agrees, or is not earlier.
fn takes_over(report: &Register<Health>, own: &Register<Health>) -> bool {
    report.value.status == own.value.status || report.version >= own.version
}

impl Duty {
    const fn new(now: Moment) -> Self {
        Self {
            asked: now,
            interval: None,
            vacant: None,
            is_notified: false,
            is_rechecking: false,
            due: now,
        }
    }

    /// The time at which the check is dropped, unless the application queries it again.
    fn lapses(&self) -> Option<Moment> {
        let ttl = (self.interval? * MISSED).max(ABSENCE);
        Some(self.asked + ttl)
    }
}

impl TableLogic for HealthLogic {
    type View = HealthView;

    const TYPES: &[StateType] = &[StateType::HEALTH];

    fn views(&self) -> Arc<Views<HealthView>> {
        self.observations.views()
    }

    fn handle(&mut self, input: &FeedInput<'_>, now: Moment, changes: &mut Changes<HealthView>) {
        if let FeedInput::Members(_, live) = *input {
            self.apply_members(Arc::clone(live), now, changes);
            return;
        }

        self.observations.handle(input, now, changes);
        if let Some(record) = input.record() {
            self.revise(&record.key, now, changes);
        } else if matches!(input, FeedInput::Timeout) {
            self.succession_until.take_if(|until| *until <= now);
            self.process_page(now, changes);
        }
    }

    fn next_timeout(&self) -> Option<Moment> {
        let outdated_since = (!self.outdated.is_empty()).then_some(self.outdated_since);
        let next_review_at = self
            .due
            .first()
            .map(|(review_at, _)| *review_at)
            .filter(|review_at| *review_at < Moment::MAX);

        let timeouts = [
            outdated_since,
            next_review_at,
            self.succession_until,
            self.observations.next_timeout(),
        ];
        timeouts.into_iter().flatten().min()
    }

    fn has_writes(&self) -> bool {
        self.observations.has_writes()
    }

    fn take_writes(&mut self, now: Moment) -> Vec<TableWrite> {
        self.observations.take_writes(now)
    }

    fn retry(&mut self, write: &TableWrite) {
        self.observations.retry(write);
    }

    fn unreadable(&self) -> u64 {
        self.observations.unreadable()
    }
}
