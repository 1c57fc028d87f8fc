//! Computes the verdict on a target as a pure function of the reports and the membership.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use phalanx_node::util::sync::{AfterUnlock, call_user_code};
use phalanx_proto::{NodeId, types::state::StateType};

use super::{
    CustomRule, Health, HealthRule, HealthRules, HealthStatus, HealthView, Opinion,
    has_unhealthy_verdict,
};
use crate::lb::live_nodes::{LiveNode, LiveNodes};
use crate::lb::observations::ViewRule;
use crate::lb::registers::{NodeReports, Register};

/// The health rules, with the counts needed for failing open: if too many targets are unhealthy,
/// all are reported as healthy.
#[derive(Default)]
pub struct HealthEvaluator {
    pub(super) rules: HealthRules,
    pub(super) targets: AtomicUsize,
    unhealthy: AtomicUsize,
}

impl HealthEvaluator {
    pub fn new(rules: HealthRules) -> Self {
        Self {
            rules,
            ..Self::default()
        }
    }

    /// Whether the share of unhealthy targets exceeds the panic threshold.
    pub(in crate::lb) fn fails_open(&self) -> bool {
        let unhealthy = self.unhealthy.load(SeqCst);
        let targets = self.targets.load(SeqCst);

        // Both operands are integers that a float holds exactly, so all nodes compute the same
        // share.
        #[expect(clippy::cast_precision_loss, reason = "nobody has 2^52 targets")]
        let share = unhealthy as f64 / targets.max(1) as f64;
        share > self.rules.unhealthy_max
    }

    /// A target's view for readers, with failing open applied.
    pub(in crate::lb) fn visible_view(&self, view: Option<&HealthView>) -> HealthView {
        self.visible_view_with(self.fails_open(), view)
    }

    /// A target's view for readers, given whether the table fails open.
    pub(in crate::lb) fn visible_view_with(
        &self,
        fails_open: bool,
        view: Option<&HealthView>,
    ) -> HealthView {
        let Some(view) = view.cloned() else {
            return HealthView {
                reason: "nobody has an opinion".into(),
                ..HealthView::default()
            };
        };
        if view.verdict != HealthStatus::Unhealthy || !fails_open {
            return view;
        }

        let unhealthy = self.unhealthy.load(SeqCst);
        let targets = self.targets.load(SeqCst);
        let reason = format!(
            "{unhealthy} of {targets} targets are unhealthy, more than the share of {}: the checks are doubted; {}",
            self.rules.unhealthy_max, view.reason
        );
        HealthView {
            status: HealthStatus::Healthy,
            fails_open: true,
            reason,
            ..view
        }
    }

    /// Selects the reports that decide: the current ones, plus for each missing checker the latest
    /// past report that no later check contradicts. Without current reports all past ones count, so
    /// the last verdict remains.
    fn deciding_opinions(
        &self,
        current: &[Opinion],
        past: &[Opinion],
        is_selected: impl Fn(&&Opinion) -> bool,
    ) -> Vec<Opinion> {
        let mut deciding: Vec<_> = current.iter().filter(&is_selected).cloned().collect();
        let known_opinions: Vec<_> = deciding
            .iter()
            .filter(|opinion| has_known_status(opinion))
            .collect();

        let mut substitutes: Vec<_> = past
            .iter()
            .filter(&is_selected)
            .filter(|earlier| has_known_status(earlier))
            .filter(|earlier| !is_contradicted(earlier, &known_opinions))
            .cloned()
            .collect();

        // The latest report comes first.
        substitutes.sort_by(|a, b| recency(b).cmp(&recency(a)));

        let missing_checkers = if known_opinions.is_empty() {
            substitutes.len()
        } else {
            self.rules.checkers.saturating_sub(known_opinions.len())
        };
        deciding.extend(substitutes.into_iter().take(missing_checkers));
        deciding
    }

    fn verdict(
        &self,
        target: &str,
        opinions: &[Opinion],
        after_unlock: &mut AfterUnlock<'_>,
    ) -> (HealthStatus, String) {
        let known_opinions: Vec<_> = opinions
            .iter()
            .filter(|opinion| has_known_status(opinion))
            .collect();
        if known_opinions.is_empty() {
            return (HealthStatus::Unknown, "nobody has an opinion".into());
        }
        if covers_several_services(&known_opinions) {
            let reason = "the reports are about different pools or addresses";
            return (HealthStatus::Unknown, reason.into());
        }

        let total = known_opinions.len();
        let failures = known_opinions
            .iter()
            .filter(|opinion| is_unhealthy(opinion))
            .count();
        let is_down = match &self.rules.rule {
            HealthRule::Any => failures > 0,
            HealthRule::Majority => failures * 2 > total,
            HealthRule::AtLeast(min) => failures >= *min,
            // Divide, because the quotient is rounded as the configured share was. A product is
            // not: 0.28 * 25.0 is over 7.
            #[expect(clippy::cast_precision_loss, reason = "nobody has 2^52 nodes")]
            HealthRule::Fraction(share) => failures as f64 / total as f64 >= *share,
            HealthRule::Latest => return latest_verdict(&known_opinions),
            HealthRule::Custom(rule) => {
                let status = run_custom_rule(&**rule, target, opinions, after_unlock);
                return (status, "by the program's own rule".into());
            }
        };

        let status = if is_down {
            HealthStatus::Unhealthy
        } else {
            HealthStatus::Healthy
        };
        (status, explain_vote(&known_opinions, failures))
    }

    /// Whether the reporting node shares its checks and its verdict with this node.
    fn shares_local_checks(&self, opinion: &Opinion, live: &LiveNodes) -> bool {
        self.rules
            .share_checks(opinion.zone.as_deref(), live.local_zone())
    }

    /// Whether two nodes share their checks and their verdict.
    fn share_verdict(&self, first: &Opinion, second: &Opinion) -> bool {
        self.rules
            .share_checks(first.zone.as_deref(), second.zone.as_deref())
    }

    /// Drops the reports of returned nodes (which were away, and have not checked again) that
    /// disagree with a current report, or with another returned node's "unhealthy".
    ///
    /// Marking a report as outdated gives it a new version, so versions cannot show that it is the
    /// older one.
    fn drop_overruled_returned(&self, opinions: &mut OpinionGroups) {
        if opinions.returned.is_empty() {
            return;
        }

        let unhealthy_returned = opinions
            .returned
            .iter()
            .filter(|opinion| is_unhealthy(opinion));
        let overruling: Vec<_> = opinions
            .current
            .iter()
            .chain(unhealthy_returned)
            .filter(|opinion| has_known_status(opinion))
            .cloned()
            .collect();

        opinions.returned.retain(|returned| {
            !overruling
                .iter()
                .any(|other| self.disagree(other, returned))
        });
    }

    /// Whether two nodes share their verdict, but report different statuses.
    fn disagree(&self, first: &Opinion, second: &Opinion) -> bool {
        self.share_verdict(first, second) && first.health.status != second.health.status
    }

    /// Until a returned node checks again, its "unhealthy" overrules the earlier reports of nodes
    /// that are still absent.
    fn drop_overruled_absent(&self, opinions: &mut OpinionGroups) {
        opinions.absent.retain(|absent| {
            !opinions
                .returned
                .iter()
                .any(|returned| self.overrules_absent(returned, absent))
        });
    }

    fn overrules_absent(&self, returned: &Opinion, absent: &Opinion) -> bool {
        is_unhealthy(returned)
            && self.share_verdict(returned, absent)
            && contradicts(returned, absent)
    }
}

/// The verdict of [`HealthRule::Latest`], and its reason.
fn latest_verdict(opinions: &[&Opinion]) -> (HealthStatus, String) {
    let latest = opinions.iter().max_by_key(|opinion| recency(opinion));
    match latest {
        Some(latest) => (latest.health.status, format!("{} spoke last", latest.node)),
        None => (HealthStatus::Unknown, String::new()),
    }
}

/// Orders reports from the earliest to the latest. The node id breaks ties between equal versions.
fn recency(opinion: &Opinion) -> (u64, &NodeId) {
    (opinion.version, &opinion.node)
}

/// Calls the application's rule. A panic makes the verdict `Unknown`.
fn run_custom_rule(
    rule: &CustomRule,
    target: &str,
    opinions: &[Opinion],
    after_unlock: &mut AfterUnlock<'_>,
) -> HealthStatus {
    let payload = match catch_unwind(AssertUnwindSafe(|| rule(target, opinions))) {
        Ok(status) => return status,
        Err(payload) => payload,
    };

    // `call_user_code` logs the panic, once the table's lock is released.
    after_unlock.push(move || {
        _ = call_user_code::<()>("a health table's own rule", || resume_unwind(payload));
    });
    HealthStatus::Unknown
}

/// The reason for a verdict that was reached by counting reports.
fn explain_vote(opinions: &[&Opinion], failures: usize) -> String {
    let mut reason = format!("{} of {} say it is unhealthy", failures, opinions.len());

    let first_with_reason = opinions
        .iter()
        .find(|opinion| is_unhealthy(opinion) && !opinion.health.reason.is_empty());
    if let Some(first) = first_with_reason {
        reason = format!("{reason}; {}: {}", first.node, first.health.reason);
    }

    if opinions.iter().all(|opinion| opinion.is_past) {
        reason += "; nobody has checked it since";
    }
    reason
}

/// Whether the reports that name a pool differ in their pools or addresses.
fn covers_several_services(opinions: &[&Opinion]) -> bool {
    let mut services = opinions.iter().filter_map(|opinion| {
        let pool = opinion.health.pool.as_ref()?;
        Some((pool, opinion.health.address))
    });
    let Some(first) = services.next() else {
        return false;
    };
    services.any(|other| other != first)
}

fn is_contradicted(earlier: &Opinion, opinions: &[&Opinion]) -> bool {
    opinions.iter().any(|later| contradicts(later, earlier))
}

fn contradicts(later: &Opinion, earlier: &Opinion) -> bool {
    later.version > earlier.version && later.health.status != earlier.health.status
}

fn has_known_status(opinion: &Opinion) -> bool {
    opinion.health.status != HealthStatus::Unknown
}

fn is_unhealthy(opinion: &Opinion) -> bool {
    opinion.health.status == HealthStatus::Unhealthy
}

/// Whether a report is current, and not marked as outdated by its own node.
pub(super) fn is_up_to_date(report: &Register<Health>, peer: &LiveNode) -> bool {
    report.is_current(peer) && !report.value.is_outdated
}

/// Whether a past report may replace a checker that is missing. A report is past if its node has
/// gone, has been away, or has restarted since.
fn can_substitute(register: &Register<Health>, peer: &LiveNode) -> bool {
    // A node that has not checked again may be the only one that has the target.
    if peer.may_be_alive() && register.is_from_current_epoch(peer) {
        return true;
    }

    // Any other report counts only for the grace period, since a new process may not have the
    // target.
    peer.is_recent
}

/// The reports on a target that may count, grouped by the state of their nodes.
#[derive(Default)]
struct OpinionGroups {
    current: Vec<Opinion>,
    /// The past reports of nodes that were away, and have not checked again.
    returned: Vec<Opinion>,
    /// The past reports of nodes that are still away, or have restarted.
    absent: Vec<Opinion>,
}

impl OpinionGroups {
    fn new(reports: &NodeReports<Health>, live: &LiveNodes) -> Self {
        let mut groups = Self::default();
        for (node, register) in reports {
            let Some(peer) = live.get(node) else { continue };
            let is_current = is_up_to_date(register, peer);
            if !is_current && !can_substitute(register, peer) {
                continue;
            }

            let opinion = Opinion {
                node: node.clone(),
                zone: peer.zone.clone(),
                version: register.version,
                health: register.value.clone(),
                is_past: !is_current,
            };

            let is_same_process = peer.is_present() && register.is_from_current_epoch(peer);
            let has_returned = register.value.is_outdated || is_same_process;
            if is_current {
                groups.current.push(opinion);
            } else if has_returned {
                groups.returned.push(opinion);
            } else {
                groups.absent.push(opinion);
            }
        }
        groups
    }
}

impl ViewRule for HealthEvaluator {
    type Value = Health;
    type View = HealthView;

    const TYPE: StateType = StateType::HEALTH;
    const URGENT: bool = false;

    fn view(
        &self,
        key: &str,
        reports: &NodeReports<Health>,
        live: &LiveNodes,
        after_unlock: &mut AfterUnlock<'_>,
    ) -> Option<HealthView> {
        let mut groups = OpinionGroups::new(reports, live);
        self.drop_overruled_returned(&mut groups);
        self.drop_overruled_absent(&mut groups);

        let current = groups.current;
        let mut past = groups.absent;
        past.append(&mut groups.returned);

        // A target that is unreachable from another zone may be reachable from this one.
        let is_local = |opinion: &&Opinion| self.shares_local_checks(opinion, live);
        let mut deciding = self.deciding_opinions(&current, &past, is_local);

        // If no node that shares this node's checks knows the status, the reports of all zones
        // decide.
        if !deciding.iter().any(has_known_status) {
            let is_in_any_zone = |_: &&Opinion| true;
            deciding = self.deciding_opinions(&current, &past, is_in_any_zone);
        }

        let mut opinions = current;
        opinions.extend(deciding.iter().filter(|opinion| opinion.is_past).cloned());
        opinions.sort_by(|a, b| a.node.cmp(&b.node));
        if opinions.is_empty() {
            return None;
        }
        opinions.shrink_to_fit();

        let (verdict, reason) = self.verdict(key, &deciding, after_unlock);
        Some(HealthView {
            status: verdict,
            verdict,
            fails_open: false,
            opinions,
            reason,
        })
    }

    fn track_view(&self, old: Option<&HealthView>, new: Option<&HealthView>) {
        update_count(&self.targets, old.is_some(), new.is_some());

        let was_unhealthy = has_unhealthy_verdict(old);
        let is_unhealthy = has_unhealthy_verdict(new);
        update_count(&self.unhealthy, was_unhealthy, is_unhealthy);
    }
}

/// Updates a count after one target has begun or ceased to be part of it.
fn update_count(count: &AtomicUsize, was_counted: bool, is_counted: bool) {
    if is_counted && !was_counted {
        count.fetch_add(1, SeqCst);
    } else if was_counted && !is_counted {
        count.fetch_sub(1, SeqCst);
    }
}
