//! Reports this node's progress with each drain.
//!
//! The progress comes from the application's own calls, or from the local load. A node that shows
//! no use of a target for a while reports that the drain need not wait for it.
//!
//! A *hold* is this node's refusal to apply an order, such as for a pool at its floor.
//!
//! A target's *usage* records whether the application uses it. A *predecessor* is an earlier
//! process of this node that an upgrade has replaced, and that still finishes its requests. The
//! node's *report on itself* states whether its load would continue after it has left.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

#[cfg(unix)]
use super::PredecessorLoad;
use super::{DrainLogic, NODE_REPORT_KEY, Progress, TargetUsage};
use crate::lb::drain::{ApplicationLoad, DrainView, ScopeLoad};
use crate::lb::live_nodes::MonoTime;
use crate::lb::registers::interned_key;
use crate::lb::table::Changes;

/// The interval between reports on remaining connections. Completion is reported immediately.
const COUNT_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// A backend that is not listed is forgotten after one or two of these intervals without a request.
const COUNTER_CLEANUP_INTERVAL: Duration = Duration::from_mins(15);

/// Progress that the application reports itself.
impl DrainLogic {
    /// Reports this node's progress. Returns `false` if the target has no active order.
    pub fn report_progress(
        &mut self,
        target: &str,
        open: u64,
        done: bool,
        changes: &mut Changes<DrainView>,
    ) -> bool {
        let Some(order) = self.newest_order_name(target) else {
            return false;
        };

        self.mark_used_and_retract_unused(target, changes);

        let hold_reason = self.hold_reasons.get(target).cloned();
        let progress = Progress {
            order: Some(order),
            open,
            done: done && hold_reason.is_none(),
            is_unused: self.own_progress(target).is_unused,
            hold_reason,
            ..Progress::default()
        };

        let target = interned_key(&self.orders, target);
        self.publish_progress(&target, &progress);
        self.update_view(&target, changes);
        true
    }

    /// Stores and reports the application's declaration of whether it uses a target.
    pub(crate) fn set_unused(
        &mut self,
        target: &str,
        is_unused: bool,
        changes: &mut Changes<DrainView>,
    ) {
        self.mark_used_and_retract_unused(target, changes);

        let target: Arc<str> = target.into();
        if is_unused {
            self.served_targets.remove(&target);
        } else {
            self.served_targets.insert(Arc::clone(&target));
        }

        self.report_unused(&target, is_unused, changes);
    }

    /// Marks a draining target as used, since the application has reported on it. Retracts an
    /// earlier report that it is unused.
    fn mark_used_and_retract_unused(&mut self, target: &str, changes: &mut Changes<DrainView>) {
        let Some(usage) = self.usages.get_mut(target) else {
            return;
        };

        let was_unused = *usage == TargetUsage::Unused;
        *usage = TargetUsage::Used;
        if was_unused {
            let is_unused = false;
            self.report_unused(&target.into(), is_unused, changes);
        }
    }

    /// Sets `is_unused` in this node's report on a target, and updates the view.
    fn report_unused(
        &mut self,
        target: &Arc<str>,
        is_unused: bool,
        changes: &mut Changes<DrainView>,
    ) {
        let mut progress = self.own_progress(target);
        progress.is_unused = is_unused;

        self.publish_progress(target, &progress);
        self.update_view(target, changes);
    }
}

/// Progress that follows from the local load.
impl DrainLogic {
    /// Marks the local load as changed on one target or, with `None`, on all.
    pub fn mark_load_changed(&mut self, target: Option<&str>) {
        let Some(target) = target else {
            self.are_all_targets_dirty = true;
            return;
        };

        if let Some((target, _)) = self.orders.get_key_value(target) {
            self.dirty_targets.insert(Arc::clone(target));
        }
    }

    pub(in crate::lb) fn set_scope_loads(&mut self, loads: BTreeMap<String, ScopeLoad>) {
        if loads != self.local_inputs.scope_loads {
            self.local_inputs.scope_loads = loads;

            let all_targets = None;
            self.mark_load_changed(all_targets);
        }
    }

    /// Stores the reason why this node does not apply a target's drain; `None` if it does. After a
    /// change, the next `report_local_progress` updates the report.
    pub(crate) fn set_hold_reason(&mut self, target: &Arc<str>, reason: Option<&str>) {
        let old_reason = match reason {
            Some(reason) => self.hold_reasons.insert(Arc::clone(target), reason.into()),
            None => self.hold_reasons.remove(target),
        };

        if old_reason.as_deref() != reason {
            self.mark_load_changed(Some(target));
        }
    }

    /// Stores the load of this process's predecessors, and updates the reports that it changes.
    #[cfg(unix)]
    pub(in crate::lb) fn set_predecessor_load(
        &mut self,
        load: Option<PredecessorLoad>,
        changes: &mut Changes<DrainView>,
    ) {
        if load == self.predecessor_load {
            return;
        }
        self.predecessor_load = load;

        for target in self.targets() {
            let own_progress = self.own_progress(&target);
            if own_progress.order.is_none() {
                continue;
            }

            let combined_progress = self.with_predecessor_load(&target, &own_progress);
            if combined_progress != self.published_progress(&target) {
                self.publish_progress(&target, &own_progress);
                self.update_view(&target, changes);
            }
        }
    }

    /// Reports progress where the load or the orders have changed, and drops the application's
    /// unused counters when that is due. A fleet calls this last, after each input.
    pub(crate) fn report_local_progress(
        &mut self,
        application_load: &ApplicationLoad,
        now: MonoTime,
        changes: &mut Changes<DrainView>,
    ) {
        self.drop_unused_counters_if_due(application_load, now);

        let is_count_report_due = is_due(self.next_count_report_at, now);
        if is_count_report_due {
            self.next_count_report_at = None;
        }

        if is_count_report_due || self.are_all_targets_dirty {
            self.are_all_targets_dirty = false;
            self.dirty_targets.extend(self.orders.keys().cloned());
            self.publish_node_report(application_load);
            self.publish_own_record(now);
        }

        while let Some(target) = self.dirty_targets.pop_first() {
            let has_changed =
                self.report_target_progress(&target, application_load, is_count_report_due, now);
            if has_changed {
                self.update_view(&target, changes);
            } else {
                // A balancer's wait reason can change while the node's report stays the same.
                self.log_waits(&target, changes);
            }
        }
    }

    /// Drops the application's unused counters if that is due, and schedules the next time.
    fn drop_unused_counters_if_due(&mut self, application_load: &ApplicationLoad, now: MonoTime) {
        if is_due(self.next_counter_cleanup_at, now) {
            self.next_counter_cleanup_at = None;
            application_load.drop_unused_counters();
        }

        if application_load.is_counting() && self.next_counter_cleanup_at.is_none() {
            self.next_counter_cleanup_at = Some(now + COUNTER_CLEANUP_INTERVAL);
        }
    }

    /// Updates the node's report on itself.
    fn publish_node_report(&mut self, application_load: &ApplicationLoad) {
        let node_report = self.local_inputs.node_report(application_load);
        if !self.local_inputs.reports_on_itself {
            return;
        }

        if self.own_progress(NODE_REPORT_KEY) != node_report {
            let expires_at = None;
            self.progress
                .report(NODE_REPORT_KEY, &node_report, expires_at);
        }
    }

    /// Reports progress from the local load, and returns whether the report has changed. A change
    /// of the count alone waits until `is_count_report_due`. Also updates the target's usage, and
    /// schedules the next report of the count.
    fn report_target_progress(
        &mut self,
        target: &Arc<str>,
        application_load: &ApplicationLoad,
        is_count_report_due: bool,
        now: MonoTime,
    ) -> bool {
        let Some(order) = self.newest_order_name(target) else {
            return false;
        };

        let stored = &self.orders[target][&order];
        let load = self
            .local_inputs
            .progress(target, &stored.order, application_load);
        let hold_reason = self.hold_reasons.get(target).cloned();
        let reported = self.own_progress(target);

        let (progress, usage) = if let Some(load) = load {
            progress_from_load(order, load, hold_reason)
        } else if reported.is_unused {
            // The node has reported that it does not use the target.
            return false;
        } else if hold_reason.is_some() {
            // The application reports for itself, so only a hold can change the report.
            let progress = Progress {
                order: Some(order),
                hold_reason,
                open: reported.open,
                ..Progress::default()
            };
            (progress, TargetUsage::Used)
        } else if reported.hold_reason.is_some() {
            // The hold has ended. The application now reports for itself, or shows that it does not
            // use the target.
            (Progress::default(), self.initial_usage(target, now))
        } else {
            return false;
        };
        self.set_usage(target, usage);

        // Requests to a held target continue, and nothing signals a change of their count.
        let is_count_change = differs_only_in_count(&reported, &progress);
        let may_count_change = progress.open > 0 || progress.hold_reason.is_some();
        let needs_count_report = is_count_change || may_count_change;
        if needs_count_report && self.next_count_report_at.is_none() {
            self.next_count_report_at = Some(now + COUNT_REPORT_INTERVAL);
        }

        let is_deferred = is_count_change && !is_count_report_due;
        if reported == progress || is_deferred {
            return false;
        }

        self.publish_progress(target, &progress);
        true
    }
}

/// Turns the local load on a target into a report on `order`, and the usage that this implies.
fn progress_from_load(
    order: String,
    load: Progress,
    hold_reason: Option<String>,
) -> (Progress, TargetUsage) {
    let order = Some(order);
    if load.is_unused {
        return (Progress { order, ..load }, TargetUsage::Unused);
    }

    let hold_reason = hold_reason.or_else(|| load.hold_reason.clone());
    let done = load.done && hold_reason.is_none();
    let progress = Progress {
        order,
        hold_reason,
        done,
        load_outlives_node: !done,
        counts_requests: done && load.counts_requests,
        ..load
    };
    (progress, TargetUsage::Used)
}

fn is_due(deadline: Option<MonoTime>, now: MonoTime) -> bool {
    deadline.is_some_and(|deadline| deadline <= now)
}

fn differs_only_in_count(old: &Progress, new: &Progress) -> bool {
    if old == new {
        return false;
    }

    let with_old_count = Progress {
        open: old.open,
        ..new.clone()
    };
    *old == with_old_count
}

/// Detection of the draining targets that the application does not use.
impl DrainLogic {
    /// The usage with which a drain begins: `Used` if the application has declared that.
    pub(super) fn initial_usage(&self, target: &str, now: MonoTime) -> TargetUsage {
        if self.served_targets.contains(target) {
            TargetUsage::Used
        } else {
            TargetUsage::New(now + self.usage_period())
        }
    }

    /// The duration of each of the two periods, `New` and `Watched`, which together last as long as
    /// the wait for a vanished node.
    fn usage_period(&self) -> Duration {
        self.rules.absence / 2
    }

    /// Stores a target's usage, and sets a timer for the end of its period.
    pub(super) fn set_usage(&mut self, target: &Arc<str>, usage: TargetUsage) {
        self.schedule_timer(usage.deadline());
        self.usages.insert(Arc::clone(target), usage);
    }

    /// Advances each usage whose period has ended, and reports the targets that turn out unused.
    pub(super) fn advance_usages(&mut self, now: MonoTime, changes: &mut Changes<DrainView>) {
        let expired_usages: Vec<_> = self
            .usages
            .iter()
            .filter(|(_, usage)| is_due(usage.deadline(), now))
            .map(|(target, usage)| (Arc::clone(target), *usage))
            .collect();

        for (target, old_usage) in expired_usages {
            let was_queried = self.take_query_flag(&target);
            let usage = if matches!(old_usage, TargetUsage::New(_)) {
                TargetUsage::Watched(now + self.usage_period())
            } else if was_queried || self.own_progress(&target) != Progress::default() {
                TargetUsage::Used
            } else {
                TargetUsage::Unused
            };
            self.usages.insert(Arc::clone(&target), usage);

            if usage == TargetUsage::Unused {
                let progress = Progress {
                    order: self.newest_order_name(&target),
                    is_unused: true,
                    ..Progress::default()
                };
                self.publish_progress(&target, &progress);
                self.update_view(&target, changes);
            }
        }
    }

    /// Clears a target's query flag. Returns whether the application has queried the target since
    /// the last call.
    fn take_query_flag(&self, target: &str) -> bool {
        let Some(flag) = self.query_flags.get(target) else {
            return false;
        };

        flag.swap(false, SeqCst)
    }
}

/// Reading and writing this node's reports.
impl DrainLogic {
    /// If the order that this node has reported on has ended, moves the report to a remaining order
    /// or withdraws it. `last_usage` is set if the target's last order has ended.
    pub(super) fn move_or_withdraw_report(
        &mut self,
        target: &Arc<str>,
        last_usage: Option<TargetUsage>,
    ) {
        let own_progress = self.own_progress(target);
        let Some(reported_order) = &own_progress.order else {
            return;
        };
        if self.has_order(target, reported_order) {
            return;
        }

        // A declaration that the target is unused outlives the drain; an assumption does not.
        let was_assumed_unused = last_usage == Some(TargetUsage::Unused);
        let progress = match self.newest_order_name(target) {
            Some(order) => Progress {
                order: Some(order),
                ..own_progress
            },
            None => Progress {
                is_unused: own_progress.is_unused && !was_assumed_unused,
                ..Progress::default()
            },
        };
        self.publish_progress(target, &progress);
    }

    /// Publishes this process's progress, together with the load of its predecessors. An empty
    /// report is withdrawn instead.
    fn publish_progress(&mut self, target: &Arc<str>, own_progress: &Progress) {
        let progress = self.with_predecessor_load(target, own_progress);
        if progress == *own_progress {
            self.process_progress.remove(target);
        } else {
            self.process_progress
                .insert(Arc::clone(target), own_progress.clone());
        }

        if progress == Progress::default() {
            self.progress.withdraw(target);
        } else {
            let expires_at = None;
            self.progress.report(target, &progress, expires_at);
        }
    }

    /// Adds the predecessors' load to this process's progress with an order.
    fn with_predecessor_load(&self, target: &str, own_progress: &Progress) -> Progress {
        if own_progress.order.is_none() {
            return own_progress.clone();
        }
        let Some(predecessor_load) = &self.predecessor_load else {
            return own_progress.clone();
        };

        let pending = Progress {
            done: false,
            is_unused: false,
            load_outlives_node: true,
            ..own_progress.clone()
        };
        match predecessor_load.get(target) {
            Some(0) => own_progress.clone(),
            Some(open) => Progress {
                open: own_progress.open.saturating_add(*open),
                ..pending
            },
            None => {
                let reason = "the process that had the node before has not counted its requests";
                Progress {
                    unknown: Some(reason.into()),
                    ..pending
                }
            }
        }
    }

    /// This process's part of the node's progress report.
    fn own_progress(&self, target: &str) -> Progress {
        match self.process_progress.get(target) {
            Some(part) => part.clone(),
            None => self.published_progress(target),
        }
    }

    /// This node's progress report in its current epoch.
    fn published_progress(&self, target: &str) -> Progress {
        let local_node = self.live.get(&self.live.local_node);
        let Some(register) = self.progress.own(target) else {
            return Progress::default();
        };

        if let Some(local_node) = local_node
            && !register.is_from_current_epoch(local_node)
        {
            return Progress::default();
        }

        register.value.clone()
    }
}
