//! Computes the verdict on a target as a pure function of the reports and the membership.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use super::{Health, HealthRule, HealthRules, HealthStatus, HealthView, Opinion};
use crate::StateType;
use crate::lb::live_nodes::{Live, LiveNode};
use crate::lb::observations::ViewRule;
use crate::lb::registers::{NodeReports, Register};
use crate::util::cold::ColdSort as _;
use crate::util::sync::{DeferredLogs, guarded};

/// The health rules, with the counts needed for failing open.
#[derive(Default)]
pub(crate) struct Judge {
    pub(super) rules: HealthRules,
    pub(super) targets: AtomicUsize,
    unhealthy: AtomicUsize,
}

impl Judge {
    pub(crate) fn new(rules: HealthRules) -> Self {
        Self {
            rules,
            ..Self::default()
        }
    }

    /// Whether the share of unhealthy targets exceeds the panic threshold.
    pub(in crate::lb) fn fails_open(&self) -> bool {
        let unhealthy = self.unhealthy.load(SeqCst);
        let targets = self.targets.load(SeqCst);
        // Whole numbers on both sides that a float holds exactly: the same at every node.
        #[expect(clippy::cast_precision_loss, reason = "nobody has 2^52 targets")]
        let share = unhealthy as f64 / targets.max(1) as f64;
        share > self.rules.unhealthy_max
    }

    /// A target's view for readers, with failing open applied.
    pub(in crate::lb) fn shown(&self, view: Option<&HealthView>) -> HealthView {
        self.shown_if(self.fails_open(), view)
    }

    pub(in crate::lb) fn shown_if(
        &self,
        fails_open: bool,
        view: Option<&HealthView>,
    ) -> HealthView {
        let nobody = || HealthView {
            reason: "nobody has an opinion".into(),
            ..HealthView::default()
        };
        let view = view.cloned().unwrap_or_else(nobody);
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
    /// the last verdict stands.
    fn deciding(
        &self,
        present: &[Opinion],
        past: &[Opinion],
        is_meant: impl Fn(&&Opinion) -> bool,
    ) -> Vec<Opinion> {
        let mut deciding: Vec<_> = present.iter().filter(&is_meant).cloned().collect();
        let known: Vec<_> = deciding
            .iter()
            .filter(|opinion| is_known(opinion))
            .cloned()
            .collect();
        let stands =
            |past: &&Opinion| is_known(past) && !known.iter().any(|now| contradicts(now, past));
        let mut past: Vec<_> = past
            .iter()
            .filter(&is_meant)
            .filter(stands)
            .cloned()
            .collect();
        past.cold_sort_by(|a, b| (b.version, &b.node).cmp(&(a.version, &a.node)));
        let missing = if known.is_empty() {
            past.len()
        } else {
            self.rules.checkers.saturating_sub(known.len())
        };
        deciding.extend(past.into_iter().take(missing));
        deciding
    }

    fn verdict(
        &self,
        target: &str,
        opinions: &[Opinion],
        after_unlock: &mut DeferredLogs<'_>,
    ) -> (HealthStatus, String) {
        let known: Vec<_> = opinions
            .iter()
            .filter(|opinion| is_known(opinion))
            .collect();
        let against: Vec<_> = known
            .iter()
            .filter(|opinion| opinion.health.status == HealthStatus::Unhealthy)
            .collect();
        if known.is_empty() {
            return (HealthStatus::Unknown, "nobody has an opinion".into());
        }
        if names_several_services(&known) {
            return (
                HealthStatus::Unknown,
                "the reports are about different pools or addresses".into(),
            );
        }
        let unhealthy = match &self.rules.rule {
            HealthRule::Any => !against.is_empty(),
            HealthRule::Majority => against.len() * 2 > known.len(),
            HealthRule::AtLeast(least) => against.len() >= *least,
            // A quotient is rounded as the share was. A product is not: 0.28 * 25.0 is over 7.
            #[expect(clippy::cast_precision_loss, reason = "nobody has 2^52 nodes")]
            HealthRule::Fraction(share) => against.len() as f64 / known.len() as f64 >= *share,
            HealthRule::Latest => {
                let last = known
                    .iter()
                    .max_by_key(|opinion| (opinion.version, &opinion.node));
                let status = last.map(|last| last.health.status).unwrap_or_default();
                let who = last
                    .map(|last| format!("{} spoke last", last.node))
                    .unwrap_or_default();
                return (status, who);
            }
            HealthRule::Custom(rule) => {
                let status = match catch_unwind(AssertUnwindSafe(|| rule(target, opinions))) {
                    Ok(status) => status,
                    Err(payload) => {
                        // `guarded` logs the panic, once the table's lock is released.
                        after_unlock.push(move || {
                            _ = guarded::<()>("a health table's own rule", || {
                                resume_unwind(payload)
                            });
                        });
                        HealthStatus::Unknown
                    }
                };
                return (status, "by the program's own rule".into());
            }
        };
        let status = if unhealthy {
            HealthStatus::Unhealthy
        } else {
            HealthStatus::Healthy
        };
        let mut reason = format!("{} of {} say it is unhealthy", against.len(), known.len());
        if let Some(first) = against
            .iter()
            .find(|opinion| !opinion.health.reason.is_empty())
        {
            reason = format!("{reason}; {}: {}", first.node, first.health.reason);
        }
        if known.iter().all(|opinion| opinion.is_past) {
            reason += "; nobody has checked it since";
        }
        (status, reason)
    }
}

/// Whether the reports that name a pool differ in their pools or addresses.
fn names_several_services(opinions: &[&Opinion]) -> bool {
    let mut services = opinions
        .iter()
        .filter_map(|opinion| Some((opinion.health.pool.as_ref()?, opinion.health.address)));
    let Some(first) = services.next() else {
        return false;
    };
    services.any(|other| other != first)
}

fn contradicts(later: &Opinion, earlier: &Opinion) -> bool {
    later.version > earlier.version && later.health.status != earlier.health.status
}

fn is_known(opinion: &Opinion) -> bool {
    opinion.health.status != HealthStatus::Unknown
}

/// Whether a report is current, and not marked as outdated by its own node.
pub(super) fn is_present(report: &Register<Health>, peer: &LiveNode) -> bool {
    report.is_current(peer) && !report.value.is_outdated
}

/// Whether a past report may stand in for a checker that is missing.
fn stands(register: &Register<Health>, peer: &LiveNode) -> bool {
    // A node that has not checked again may be the only one that has the target. A report from an
    // earlier epoch counts only for the grace period, since the new process may not have the
    // target.
    (peer.may_live() && register.is_of(peer)) || peer.is_recent
}

impl ViewRule for Judge {
    type Value = Health;
    type View = HealthView;

    const TYPE: StateType = StateType::HEALTH;
    const URGENT: bool = false;

    fn view(
        &self,
        key: &str,
        reports: &NodeReports<Health>,
        live: &Live,
        after_unlock: &mut DeferredLogs<'_>,
    ) -> Option<HealthView> {
        let mut present = Vec::new();
        let mut back = Vec::new();
        let mut past = Vec::new();
        for (node, register) in reports {
            let Some(peer) = live.get(node) else { continue };
            let opinion = |is_past| Opinion {
                node: node.clone(),
                zone: peer.zone.clone(),
                version: register.version,
                health: register.value.clone(),
                is_past,
            };
            if is_present(register, peer) {
                present.push(opinion(false));
            } else if stands(register, peer) {
                let came_back =
                    register.value.is_outdated || (peer.is_here() && register.is_of(peer));
                if came_back {
                    back.push(opinion(true));
                } else {
                    past.push(opinion(true));
                }
            }
        }
        // Marking a report as outdated gives it a new version, so versions cannot show that it is
        // the older one.
        let joins =
            |a: &Opinion, b: &Opinion| self.rules.joins(a.zone.as_deref(), b.zone.as_deref());
        if !back.is_empty() {
            let down = back
                .iter()
                .filter(|back| back.health.status == HealthStatus::Unhealthy);
            let stronger: Vec<_> = present
                .iter()
                .chain(down)
                .filter(|other| is_known(other))
                .cloned()
                .collect();
            back.retain(|back| {
                stronger
                    .iter()
                    .all(|other| !joins(other, back) || other.health.status == back.health.status)
            });
        }
        // Until a returning node checks again, its "unhealthy" beats the earlier reports of nodes
        // that are still gone.
        past.retain(|gone| {
            let is_later = |back: &Opinion| joins(back, gone) && contradicts(back, gone);
            !back
                .iter()
                .any(|back| back.health.status == HealthStatus::Unhealthy && is_later(back))
        });
        past.append(&mut back);
        // A target that is unreachable from another zone may be reachable from this one.
        let is_near =
            |opinion: &&Opinion| self.rules.joins(opinion.zone.as_deref(), live.my_zone());
        let mut deciding = self.deciding(&present, &past, is_near);
        if !deciding.iter().any(is_known) {
            deciding = self.deciding(&present, &past, |_| true);
        }
        let mut opinions = present;
        opinions.extend(deciding.iter().filter(|opinion| opinion.is_past).cloned());
        opinions.cold_sort_by(|a, b| a.node.cmp(&b.node));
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

    fn count(&self, old: Option<&HealthView>, new: Option<&HealthView>) {
        let is_bad = |view: Option<&HealthView>| {
            view.is_some_and(|view| view.verdict == HealthStatus::Unhealthy)
        };
        change(&self.targets, old.is_some(), new.is_some());
        change(&self.unhealthy, is_bad(old), is_bad(new));
    }
}

/// Updates a count after one target has begun or ceased to be part of it.
fn change(count: &AtomicUsize, was_counted: bool, is_counted: bool) {
    match (was_counted, is_counted) {
        (false, true) => _ = count.fetch_add(1, SeqCst),
        (true, false) => _ = count.fetch_sub(1, SeqCst),
        _ => {}
    }
}
