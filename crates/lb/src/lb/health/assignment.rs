//! Assigns health checks to nodes. Balancers may have different targets and do not publish their
//! lists, so a node checks each of its targets unless enough higher-ranked nodes report on it.

use std::collections::{BTreeMap, BTreeSet};
use std::{sync::Arc, time::Duration};

use phalanx_proto::{NodeId, types::state::StateType};

use super::verdict::{HealthEvaluator, is_up_to_date};
use super::{Health, HealthRule, HealthRules, HealthStatus, HealthView};
use crate::lb::live_nodes::{
    ABSENCE_TIMEOUT, LiveNodes, MonoTime, SyncPhase, highest_ranked, rank,
};
use crate::lb::observations::Observations;
use crate::lb::registers::{Register, TableWrite};
use crate::lb::table::{Changes, FeedInput, TableLogic};
use crate::lb::views::Views;

/// How long a node waits for reports on a target from nodes of higher rank, before it concludes
/// that they do not have it. The lower its own rank, the longer it waits, up to twice as long:
/// otherwise all would check the target concurrently.
const TAKEOVER_DELAY: Duration = Duration::from_secs(5);
/// The time after a change of the members by which even the lowest-ranked node has taken over.
const TAKEOVER_DELAY_MAX: Duration = TAKEOVER_DELAY.saturating_mul(2);
/// The number of steps in which the wait grows from `TAKEOVER_DELAY` to `TAKEOVER_DELAY_MAX`.
const STAGGER_STEPS: u32 = 1_000;
/// An application that skips this number of intervals for a target is assumed to have dropped it.
const MISSED_INTERVALS_MAX: u32 = 3;
/// The maximum number of targets that are reassigned in one call.
const REASSIGN_BATCH_LEN: usize = 128;

/// Receives the targets that this node has become a checker of.
pub(crate) type AssignmentSink = Box<dyn FnMut(Vec<Arc<str>>) + Send + Sync>;

/// Whether this node is to check a target.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CheckAssignment {
    Check,
    /// Check from this time on, unless enough other nodes report first.
    CheckFrom(MonoTime),
    Skip,
}

/// A target for which the application calls `should_check`.
struct AssignedCheck {
    /// The time of the last call.
    queried_at: MonoTime,
    /// The time between the last two calls.
    interval: Option<Duration>,
    /// The time since which reports of higher-ranked nodes have been missing.
    missing_reports_since: Option<MonoTime>,
    /// Whether the application knows that this node is a checker of the target.
    is_notified: bool,
    /// Whether the application has called `should_check` while its report was unconfirmed, and has
    /// not reported on the target since then.
    is_rechecking: bool,
    /// The time at which the assignment is next recomputed.
    reassign_at: MonoTime,
}

/// A status that contradicts this node's report, and has not reached its rise or fall yet.
struct PendingStatus {
    status: HealthStatus,
    consecutive_checks: u32,
}

/// The period for which the node has been stopped.
struct StoppedPeriod {
    since: MonoTime,
    /// The targets that the application has checked in this period.
    checked_targets: BTreeSet<Arc<str>>,
}

pub struct HealthLogic {
    pub(in crate::lb) observations: Observations<HealthEvaluator>,
    checks: BTreeMap<Arc<str>, AssignedCheck>,
    reassign_queue: BTreeSet<(MonoTime, Arc<str>)>,
    /// Targets whose assignments are older than the current view of the members.
    outdated_targets: BTreeSet<Arc<str>>,
    outdated_since: MonoTime,
    /// Until this time, nodes may still be taking over checks after the last change of the members.
    takeover_until: Option<MonoTime>,
    /// The targets that this node checks even if it is not assigned to them.
    locally_checked: BTreeSet<Arc<str>>,
    newly_assigned: Vec<Arc<str>>,
    sink: AssignmentSink,
    pending_statuses: BTreeMap<Arc<str>, PendingStatus>,
    /// Set while the node is stopped.
    stopped: Option<StoppedPeriod>,
}

impl HealthLogic {
    pub fn new(rules: HealthRules, local_node: NodeId, sink: AssignmentSink) -> Self {
        Self {
            observations: Observations::new(HealthEvaluator::new(rules), local_node),
            checks: BTreeMap::new(),
            reassign_queue: BTreeSet::new(),
            outdated_targets: BTreeSet::new(),
            outdated_since: MonoTime::ZERO,
            takeover_until: None,
            locally_checked: BTreeSet::new(),
            newly_assigned: Vec::new(),
            sink,
            pending_statuses: BTreeMap::new(),
            stopped: None,
        }
    }

    fn rules(&self) -> &HealthRules {
        &self.evaluator().rules
    }

    /// The nodes that should check a target if they have it: the first ones of each zone, or of the
    /// whole cluster.
    pub(super) fn checkers(&self, target: &str) -> BTreeSet<NodeId> {
        let live = &self.observations.live;
        let rules = self.rules();
        let zones: BTreeSet<_> = live
            .nodes
            .values()
            .map(|peer| peer.zone.as_deref())
            .collect();

        let checkers_of_zone =
            |zone| highest_ranked(self.candidates(zone), target.as_bytes(), rules.checkers);
        zones
            .into_iter()
            .flat_map(checkers_of_zone)
            .cloned()
            .collect()
    }

    /// The alive nodes among which the checks for a zone are distributed.
    fn candidates(&self, zone: Option<&str>) -> impl Iterator<Item = &NodeId> {
        let rules = self.rules();
        let live = &self.observations.live;
        live.alive_where(move |other| rules.share_checks(zone, other))
    }

    pub fn reported(&self, target: &str) -> Option<&Health> {
        let report = self.current_report(target, &self.observations.live.local_node)?;
        Some(&report.value)
    }

    /// A node's report on a target, unless that node is gone or has not checked since it was away.
    fn current_report(&self, target: &str, node: &NodeId) -> Option<&Register<Health>> {
        let peer = self.observations.live.get(node)?;
        let report = self.observations.registers.get(target)?.get(node)?;
        is_up_to_date(report, peer).then_some(report)
    }

    /// The reports of all nodes on a target.
    fn reports_on(&self, target: &str) -> impl Iterator<Item = &(NodeId, Register<Health>)> {
        self.observations
            .registers
            .get(target)
            .into_iter()
            .flatten()
    }

    #[cfg(any(test, feature = "test-hooks"))]
    pub fn status(&self, target: &str) -> HealthView {
        let view = self.observations.view(target);
        self.observations.rules.visible_view(view.as_deref())
    }

    pub(crate) fn evaluator(&self) -> &Arc<HealthEvaluator> {
        &self.observations.rules
    }

    /// Sets whether this node checks a target even if it is not assigned to it.
    pub(crate) fn set_locally_checked(&mut self, target: &Arc<str>, is_enabled: bool) {
        if !is_enabled {
            self.locally_checked.remove(target);
            return;
        }

        let is_new = self.locally_checked.insert(Arc::clone(target));
        if is_new {
            (self.sink)(vec![Arc::clone(target)]);
        }
    }

    /// Records a check's result. A change of status needs `required_checks` consecutive results.
    pub fn report(
        &mut self,
        target: &str,
        health: Health,
        required_checks: u32,
        changes: &mut Changes<HealthView>,
    ) {
        if let Some(check) = self.checks.get_mut(target) {
            check.is_notified = true;
            check.is_rechecking = false;
        }
        if let Some(stopped) = &mut self.stopped {
            stopped.checked_targets.insert(target.into());
        }

        let Some(health) = self.apply_rise_and_fall(target, health, required_checks) else {
            return;
        };
        if self.needs_write(target, &health) {
            let expires_at = None;
            self.observations
                .report(target, health, expires_at, changes);
        }
    }

    /// Applies rise and fall; `None` while the previous report stays.
    fn apply_rise_and_fall(
        &mut self,
        target: &str,
        mut health: Health,
        required_checks: u32,
    ) -> Option<Health> {
        let previous = self.previous_status(target);
        let is_either_unknown =
            previous == HealthStatus::Unknown || health.status == HealthStatus::Unknown;
        if required_checks <= 1 || previous == health.status || is_either_unknown {
            self.pending_statuses.remove(target);
            return Some(health);
        }

        let pending = self.pending_statuses.remove(target);
        let count = match pending {
            Some(pending) if pending.status == health.status => pending.consecutive_checks + 1,
            _ => 1,
        };
        if count < required_checks {
            let pending = PendingStatus {
                status: health.status,
                consecutive_checks: count,
            };
            self.pending_statuses.insert(target.into(), pending);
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
        let verdict = views.with_view(target, |view| view.map(|view| view.verdict));
        verdict.unwrap_or_default()
    }

    /// Whether a report needs to be written.
    fn needs_write(&self, target: &str, health: &Health) -> bool {
        let live = &self.observations.live;
        let rule = &self.rules().rule;
        let Some(own_report) = self.current_report(target, &live.local_node) else {
            return true;
        };
        if !own_report.value.has_same_result(health) {
            return true;
        }

        // A custom rule may use the counters of consecutive checks.
        if matches!(rule, HealthRule::Custom(_)) && !own_report.value.has_same_counters(health) {
            return true;
        }

        // Versions order the checks, so write again to supersede a differing report. If two live
        // nodes disagree, only the one that finds the target healthy writes again. Its report then
        // still counts after that node has gone.
        for (node, report) in self.reports_on(target) {
            if *node == live.local_node {
                continue;
            }

            let disagrees = has_known_status(report) && report.value.status != health.status;
            if !disagrees || report.version < own_report.version {
                continue;
            }

            if health.status == HealthStatus::Healthy || matches!(rule, HealthRule::Latest) {
                return true;
            }
            let is_reporter_gone = self.current_report(target, node).is_none();
            if is_reporter_gone && !self.is_takeover_pending(target) {
                return true;
            }
        }

        false
    }

    /// Whether another node may be about to replace a checker that has just gone. Until then this
    /// node's failing check must not overrule that checker: the problem may be in this node's own
    /// route.
    fn is_takeover_pending(&self, target: &str) -> bool {
        if self.takeover_until.is_none() {
            return false;
        }

        let live = &self.observations.live;
        self.candidates(live.local_zone())
            .any(|node| *node != live.local_node && self.current_report(target, node).is_none())
    }

    /// Withdraws this node's report on a target that the application does not have any more.
    /// Returns whether there was one.
    pub fn withdraw(&mut self, target: &str, changes: &mut Changes<HealthView>) -> bool {
        self.pending_statuses.remove(target);
        self.remove_check(target);
        self.observations.withdraw(target, changes)
    }

    /// Lets the check of a backend that has left the list expire, even if the application has
    /// queried it only once.
    pub(crate) fn on_unlisted(&mut self, target: &str, now: MonoTime) {
        if let Some((target, mut check)) = self.remove_check(target) {
            check.interval.get_or_insert(Duration::ZERO);

            // The table's next timeout reassigns the check, since it is due now.
            self.insert_check(target, check, CheckAssignment::CheckFrom(now));
        }
    }

    /// Records the application's query, and returns whether this node should check the target now.
    pub fn should_check(
        &mut self,
        target: &str,
        now: MonoTime,
        changes: &mut Changes<HealthView>,
    ) -> bool {
        let (target, mut check) = match self.remove_check(target) {
            Some((target, mut check)) => {
                check.interval = Some(now.saturating_sub(check.queried_at));
                check.queried_at = now;
                (target, check)
            }
            None => (target.into(), AssignedCheck::new(now)),
        };

        // Many applications report only changes, so the absence of a report since the last call
        // confirms the old one.
        let unconfirmed = self.unconfirmed_report(&target).cloned();
        let was_rechecking = check.is_rechecking;
        check.is_rechecking = unconfirmed.is_some();
        if was_rechecking && let Some(mut health) = unconfirmed {
            health.is_outdated = false;
            let expires_at = None;
            self.observations
                .report(&target, health, expires_at, changes);
        }

        let assignment = self.decide_assignment(&target, &mut check.missing_reports_since, now);
        if assignment == CheckAssignment::Skip {
            self.pending_statuses.remove(&target);
            self.observations.withdraw(&target, changes);
        }

        check.is_notified = assignment == CheckAssignment::Check;
        self.insert_check(target, check, assignment);
        assignment == CheckAssignment::Check
    }

    /// This node's report, if it is outdated or the later report of an absent node contradicts it.
    fn unconfirmed_report(&self, target: &str) -> Option<&Health> {
        let live = &self.observations.live;
        let reports = self.observations.registers.get(target)?;
        let own_report = reports.get(&live.local_node)?;
        if own_report.value.is_outdated {
            return Some(&own_report.value);
        }

        let is_contradicted = reports.iter().any(|(node, report)| {
            let is_absent = live.get(node).is_some_and(|peer| !peer.is_present());
            let is_later = report.version >= own_report.version;
            let disagrees = report.value.status != own_report.value.status;
            is_absent && is_later && disagrees
        });
        if !is_contradicted || self.reported(target).is_none() {
            return None;
        }

        let may_overrule =
            own_report.value.status == HealthStatus::Healthy || !self.is_takeover_pending(target);
        may_overrule.then_some(&own_report.value)
    }

    /// Marks this node's reports as outdated after an absence, and has all its targets checked
    /// again.
    fn mark_outdated(
        &mut self,
        exempt_targets: &BTreeSet<Arc<str>>,
        changes: &mut Changes<HealthView>,
    ) {
        for check in self.checks.values_mut() {
            check.is_notified = false;
        }

        let own_reports = self.observations.registers.own_reports();
        let reports: Vec<_> = own_reports
            .filter(|(target, health)| !health.is_outdated && !exempt_targets.contains(*target))
            .map(|(target, health)| (Arc::clone(target), health.clone()))
            .collect();

        let expires_at = None;
        for (target, mut health) in reports {
            health.is_outdated = true;
            self.observations
                .report(&target, health, expires_at, changes);
        }
    }

    /// Decides whether this node checks a target. `waiting_since` is the start of its wait for
    /// other nodes' reports.
    fn decide_assignment(
        &self,
        target: &str,
        waiting_since: &mut Option<MonoTime>,
        now: MonoTime,
    ) -> CheckAssignment {
        let previous_start = waiting_since.take(); // it is set again only if the wait continues
        if self.locally_checked.contains(target) {
            return CheckAssignment::Check;
        }

        let live: &LiveNodes = &self.observations.live;
        let checkers = self.rules().checkers;
        let own_report = self.observations.registers.own(target);
        let own_rank = rank(&live.local_node, target.as_bytes());
        let ranks_higher =
            |node: &NodeId| *node != live.local_node && rank(node, target.as_bytes()) > own_rank;

        let mut reporters = 0;
        let mut higher_reporters = 0;
        for (node, report) in self.reports_on(target) {
            if !self.is_peer_report_for_zone(node, report) {
                continue;
            }

            reporters += 1;
            let is_replacement =
                ranks_higher(node) && own_report.is_none_or(|own| can_replace(report, own));
            if is_replacement {
                higher_reporters += 1;
            }
        }

        // A node that checks already continues until enough higher-ranked nodes replace it.
        if higher_reporters >= checkers {
            return CheckAssignment::Skip;
        }
        if own_report.is_some() {
            return CheckAssignment::Check;
        }

        let zone = live.local_zone();
        let position = self
            .candidates(zone)
            .filter(|node| ranks_higher(node))
            .count();
        if position < checkers {
            return CheckAssignment::Check;
        }
        if reporters >= checkers {
            return CheckAssignment::Skip;
        }

        let wait_start = previous_start.unwrap_or(now);
        *waiting_since = Some(wait_start);

        // Stagger by rank, or all nodes would start checking concurrently.
        let candidate_count = self.candidates(zone).count().max(1);
        let step = position * STAGGER_STEPS as usize / candidate_count;
        let step = u32::try_from(step).unwrap_or(STAGGER_STEPS);
        let stagger_delay = TAKEOVER_DELAY * step / STAGGER_STEPS;

        let takeover_at = wait_start + TAKEOVER_DELAY + stagger_delay;
        if now >= takeover_at {
            CheckAssignment::Check
        } else {
            CheckAssignment::CheckFrom(takeover_at)
        }
    }

    /// Whether a report is another node's current result, and counts in this node's zone.
    fn is_peer_report_for_zone(&self, node: &NodeId, report: &Register<Health>) -> bool {
        let live = &self.observations.live;
        if *node == live.local_node || !has_known_status(report) {
            return false;
        }
        let Some(peer) = live.get(node) else {
            return false;
        };

        let rules = self.rules();
        rules.share_checks(peer.zone.as_deref(), live.local_zone()) && is_up_to_date(report, peer)
    }

    fn remove_check(&mut self, target: &str) -> Option<(Arc<str>, AssignedCheck)> {
        let (target, check) = self.checks.remove_entry(target)?;
        self.reassign_queue
            .remove(&(check.reassign_at, Arc::clone(&target)));
        Some((target, check))
    }

    /// Stores a check, and schedules its next reassignment.
    fn insert_check(
        &mut self,
        target: Arc<str>,
        mut check: AssignedCheck,
        assignment: CheckAssignment,
    ) {
        let expires_at = check.expires_at().unwrap_or(MonoTime::MAX);
        check.reassign_at = match assignment {
            CheckAssignment::CheckFrom(takeover_at) => expires_at.min(takeover_at),
            CheckAssignment::Check | CheckAssignment::Skip => expires_at,
        };

        self.reassign_queue
            .insert((check.reassign_at, Arc::clone(&target)));
        self.checks.insert(target, check);
    }

    /// Reassigns a target, and notifies the application if this node became a checker.
    fn reassign(&mut self, target: &str, now: MonoTime, changes: &mut Changes<HealthView>) {
        let Some((target, mut check)) = self.remove_check(target) else {
            return;
        };

        if let Some(expires_at) = check.expires_at()
            && expires_at <= now
        {
            self.pending_statuses.remove(&target);
            self.observations.withdraw(&target, changes);
            return;
        }

        let assignment = self.decide_assignment(&target, &mut check.missing_reports_since, now);
        if assignment == CheckAssignment::Check && !check.is_notified {
            self.newly_assigned.push(Arc::clone(&target));
        }

        check.is_notified = assignment == CheckAssignment::Check;
        self.insert_check(target, check, assignment);
    }

    fn reassign_batch(&mut self, now: MonoTime, changes: &mut Changes<HealthView>) {
        for _ in 0..REASSIGN_BATCH_LEN {
            let Some(target) = self.outdated_targets.pop_first() else {
                break;
            };
            self.reassign(&target, now, changes);
        }

        for _ in 0..REASSIGN_BATCH_LEN {
            let Some((due_at, target)) = self.reassign_queue.first() else {
                break;
            };
            if *due_at > now {
                break;
            }

            let target = Arc::clone(target);
            self.reassign(&target, now, changes);
        }

        if !self.newly_assigned.is_empty() {
            (self.sink)(std::mem::take(&mut self.newly_assigned));
        }
    }

    fn apply_members(
        &mut self,
        live: Arc<LiveNodes>,
        now: MonoTime,
        changes: &mut Changes<HealthView>,
    ) {
        let previous = &self.observations.live;
        let is_no_longer_recent = is_local_node_recent(previous) && !is_local_node_recent(&live);
        let was_absent = previous.local_return_count() < live.local_return_count();

        self.observations.apply_members(live, now, changes);
        if was_absent {
            let exempt_targets = BTreeSet::new();
            self.mark_outdated(&exempt_targets, changes);
        }

        if self.observations.live.phase == SyncPhase::Stopped {
            self.stopped.get_or_insert(StoppedPeriod {
                since: now,
                checked_targets: BTreeSet::new(),
            });
        } else if let Some(stopped) = self.stopped.take() {
            // A start writes all reports again, as if they were new.
            if now >= stopped.since + TAKEOVER_DELAY {
                self.mark_outdated(&stopped.checked_targets, changes);
            }
        }

        if is_no_longer_recent {
            self.observations.withdraw_earlier_epochs(changes);
        }

        self.outdated_targets = self.checks.keys().cloned().collect();
        self.outdated_since = now;
        self.takeover_until = Some(now + TAKEOVER_DELAY_MAX);
        self.reassign_batch(now, changes);
    }
}

/// Whether this node's reports from an earlier epoch are still within their grace period.
fn is_local_node_recent(live: &LiveNodes) -> bool {
    live.get(&live.local_node)
        .is_some_and(|node| node.is_recent)
}

fn has_known_status(report: &Register<Health>) -> bool {
    !matches!(report.value.status, HealthStatus::Unknown)
}

/// Whether another node's report can replace this node's: it agrees, or is not earlier.
fn can_replace(report: &Register<Health>, own_report: &Register<Health>) -> bool {
    report.value.status == own_report.value.status || report.version >= own_report.version
}

impl AssignedCheck {
    const fn new(now: MonoTime) -> Self {
        Self {
            queried_at: now,
            interval: None,
            missing_reports_since: None,
            is_notified: false,
            is_rechecking: false,
            reassign_at: now,
        }
    }

    /// The time at which the check is dropped, unless the application queries it again.
    fn expires_at(&self) -> Option<MonoTime> {
        let interval = self.interval?;
        let ttl = (interval * MISSED_INTERVALS_MAX).max(ABSENCE_TIMEOUT);
        Some(self.queried_at + ttl)
    }
}

impl TableLogic for HealthLogic {
    type View = HealthView;

    const TYPES: &[StateType] = &[StateType::HEALTH];

    fn views(&self) -> Arc<Views<HealthView>> {
        self.observations.views()
    }

    fn handle(&mut self, input: &FeedInput<'_>, now: MonoTime, changes: &mut Changes<HealthView>) {
        if let FeedInput::Members(_, live) = *input {
            self.apply_members(Arc::clone(live), now, changes);
            return;
        }

        self.observations.handle(input, now, changes);
        if let Some(record) = input.record() {
            self.reassign(&record.key, now, changes);
        } else if matches!(input, FeedInput::Timeout) {
            if self.takeover_until.is_some_and(|until| until <= now) {
                self.takeover_until = None;
            }
            self.reassign_batch(now, changes);
        }
    }

    fn next_timeout(&self) -> Option<MonoTime> {
        let outdated_since = if self.outdated_targets.is_empty() {
            None
        } else {
            Some(self.outdated_since)
        };

        // A check that never expires is queued for `MonoTime::MAX`.
        let next_reassign_at = self
            .reassign_queue
            .first()
            .map(|(due_at, _)| *due_at)
            .filter(|due_at| *due_at < MonoTime::MAX);

        let timeouts = [
            outdated_since,
            next_reassign_at,
            self.takeover_until,
            self.observations.next_timeout(),
        ];
        timeouts.into_iter().flatten().min()
    }

    fn has_writes(&self) -> bool {
        self.observations.has_writes()
    }

    fn take_writes(&mut self, now: MonoTime) -> Vec<TableWrite> {
        self.observations.take_writes(now)
    }

    fn requeue_write(&mut self, write: &TableWrite) {
        self.observations.requeue_write(write);
    }

    fn unreadable(&self) -> u64 {
        self.observations.unreadable()
    }
}
