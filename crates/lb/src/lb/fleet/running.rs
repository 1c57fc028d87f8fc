//! Steps the fleet's state machine under its one lock, and performs the effects: on the gate (the
//! table of backends that take no requests), the pools and the subscribers.
//!
//! A *step* applies one input. The *steering* decides, from all tables and the floors, which
//! backends take requests at this node. A backend's *row* holds the tables' views of it, and this
//! node's decision on it.

use std::sync::Arc;

use phalanx_node::{
    driver::Driver,
    util::{clock, sync::AfterUnlock},
};
use tokio::sync::{Notify, watch};

use super::pool_scopes::{self, PoolScopes};
use super::state::{ChangedRow, FleetEffects, FleetState};
use super::{gate::RequestGate, log, published::PublishedViews};
use crate::lb::drain::{ApplicationLoad, DrainLogic};
use crate::lb::table::{
    Changes, FeedInput, HasTable, HostedState, TableSubscribers, table_subscribers,
};
use crate::lb::{
    Backend, Change,
    circuit::{CircuitView, CircuitViewRule},
    drain::DrainView,
    health::{HealthLogic, HealthView},
};
use crate::lb::{list::SharedList, live_nodes::MonoTime, observations::Observations};
use crate::lb::{pool::backend_set::BackendSets, registers::TableWrite};

/// The part of a fleet that requests use without its lock.
#[derive(Default)]
pub(super) struct RequestPath {
    pub(super) gate: RequestGate,
    pub(super) backend_sets: BackendSets,
    pub(super) application_load: Arc<ApplicationLoad>,
}

pub(super) struct RunningFleet {
    pub(super) state: FleetState,
    pub(super) requests: Arc<RequestPath>,
    pub(super) views: PublishedViews,
    /// The subscribers to the shared list as applied at this node: after the floor, the allowed
    /// networks and a freeze. `list` has the subscribers to the list as it is stored.
    pub(super) applied_entries: TableSubscribers<Backend>,
    /// The revision of the steering state that is saved to the memory file.
    pub(super) steering_revision: watch::Sender<Option<u64>>,
    /// Notified after every step.
    pub(super) step_finished: Arc<Notify>,
    pub(super) custom_rule: Option<CustomRuleRunner>,
    scopes: PoolScopes,
    health: TableSubscribers<HealthView>,
    circuits: TableSubscribers<CircuitView>,
    drains: TableSubscribers<DrainView>,
    list: TableSubscribers<Backend>,
}

/// The two ways to run an application's health rule: on the caller's thread, or on its own.
pub(super) struct CustomRuleRunner {
    pub(super) evaluate: Arc<dyn Fn() + Send + Sync>,
    /// Wakes the rule's thread, and ends it when dropped.
    pub(super) wake_sender: std::sync::mpsc::SyncSender<()>,
}

impl RunningFleet {
    pub(super) fn new(driver: &Driver, state: FleetState) -> Self {
        Self {
            step_finished: Arc::default(),
            steering_revision: watch::Sender::new(state.steering.revision()),
            state,
            requests: Arc::default(),
            views: PublishedViews::new(table_subscribers(driver)),
            applied_entries: table_subscribers(driver),
            custom_rule: None,
            scopes: PoolScopes::default(),
            health: table_subscribers(driver),
            circuits: table_subscribers(driver),
            drains: table_subscribers(driver),
            list: table_subscribers(driver),
        }
    }

    /// Applies an input to the state, and performs all effects of that.
    pub(super) fn step<R>(
        &mut self,
        now: MonoTime,
        after_unlock: &mut AfterUnlock<'static>,
        input: impl FnOnce(&mut FleetState, &mut FleetEffects) -> R,
    ) -> R {
        // The backends that arrive with the first sync are not new.
        let is_established = self.state.steering.has_synced();
        self.requests.backend_sets.set_established(is_established);

        let mut effects = FleetEffects::default();
        let result = input(&mut self.state, &mut effects);
        self.finish_step(effects, is_established, now, after_unlock);
        result
    }

    /// Recomputes the decisions on the changed backends, applies them to the request path, reports
    /// this node's progress with the drains, and then notifies the subscribers.
    fn finish_step(
        &mut self,
        mut effects: FleetEffects,
        had_synced: bool,
        now: MonoTime,
        after_unlock: &mut AfterUnlock<'static>,
    ) {
        self.state
            .update_decisions(now, clock::wall_now(), &mut effects);
        self.update_request_path(&effects, after_unlock);
        self.update_failovers();

        let backend_sets = &self.requests.backend_sets;
        let application_load = &self.requests.application_load;
        let excluded_by_scopes = self.scopes.follow(
            &mut self.state,
            backend_sets,
            application_load,
            had_synced,
            after_unlock,
        );

        self.state
            .report_drain_progress(application_load, now, &mut effects);

        // The drains' log lines come first, so that the log has a cause before its effect.
        let drain_log_lines = std::mem::take(&mut effects.drains.after_unlock);
        after_unlock.append(drain_log_lines);

        for ChangedRow { name, old, new } in effects.changed_rows(&self.state) {
            log::queue_row_change(&self.state, name, old, &new, after_unlock);
            self.views.publish_if_changed(&self.state, name, &new);

            let old_entry = old.decision.entry.clone();
            let new_entry = new.decision.entry.clone();
            if old_entry != new_entry {
                self.applied_entries.publish(Change::Changed {
                    key: name.to_string(),
                    old: old_entry,
                    new: new_entry,
                });
            }
        }

        effects.health.publish(&self.health, after_unlock);
        effects.circuits.publish(&self.circuits, after_unlock);
        effects.drains.publish(&self.drains, after_unlock);
        effects.list.publish(&self.list, after_unlock);

        let revision = self.state.steering.revision();
        if *self.steering_revision.borrow() != revision {
            self.steering_revision.send_replace(revision);
        }

        self.step_finished.notify_one();

        // The floors must no longer count these backends, which takes a step of its own.
        if let Some(pools) = excluded_by_scopes {
            let steering = &mut self.state.steering;
            steering.set_balancer_pools(pool_scopes::BALANCER_NAME, pools, now);
            self.finish_step(FleetEffects::default(), had_synced, now, after_unlock);
        }
    }

    /// Tells the pools whether failures keep their requests from this node's zone.
    fn update_failovers(&mut self) {
        let steering = &mut self.state.steering;
        while let Some(pool) = steering.moved_pools.pop_first() {
            if let Some(backend_set) = self.requests.backend_sets.get(&pool) {
                backend_set.set_failed_over(steering.has_failed_over(&pool));
            }
        }
    }

    /// Applies the changed rows to the gate and to the pools, and releases the request counters of
    /// the backends that have left the list.
    fn update_request_path(
        &mut self,
        effects: &FleetEffects,
        after_unlock: &mut AfterUnlock<'static>,
    ) {
        let requests = &*self.requests;
        let is_observing = self.state.steering.rules.observe;

        for row in effects.changed_rows(&self.state) {
            if !is_observing {
                self.scopes.on_changed(&row);
            }

            let ChangedRow { name, old, new } = row;
            let exclusion = if is_observing { None } else { new.exclusion() };
            requests.gate.set(name, exclusion);

            let old_entry = old.decision.entry.as_ref();
            let new_entry = new.decision.entry.as_ref();
            let status_in = |pool: &str| new.status_in_pool(pool, is_observing);
            requests
                .backend_sets
                .update(name, old_entry, new_entry, status_in, after_unlock);

            let is_removed = old_entry.is_some() && new_entry.is_none();
            if is_removed {
                requests.application_load.on_unlisted(name);
            }
        }
    }
}

impl HostedState for RunningFleet {
    fn handle(
        &mut self,
        input: &FeedInput<'_>,
        now: MonoTime,
        after_unlock: &mut AfterUnlock<'static>,
    ) {
        self.step(now, after_unlock, |state, effects| {
            state.handle(input, now, effects);
        });

        if let Some(rule) = &self.custom_rule
            && !self.are_views_current()
        {
            let _ = rule.wake_sender.try_send(()); // a full queue wakes it too
        }
    }

    fn next_timeout(&self) -> Option<MonoTime> {
        self.state.next_timeout()
    }

    fn are_views_current(&self) -> bool {
        !self.state.health.observations.has_pending_views()
    }

    fn start_callback_threads(&self) {
        self.health.start_threads();
        self.circuits.start_threads();
        self.drains.start_threads();
        self.list.start_threads();
        self.views.subscribers.start_threads();
    }

    fn tables_with_writes(&self) -> usize {
        self.state.tables_with_writes()
    }

    fn take_writes(&mut self, now: MonoTime) -> Vec<TableWrite> {
        self.state.take_writes(now)
    }

    fn requeue_write(&mut self, write: &TableWrite) {
        self.state.requeue_write(write);
    }
}

/// Gives a public table access to its part of the fleet. The state, the effects and the subscribers
/// have the same name for it.
macro_rules! has_table {
    ($name:ident, $logic:ty, $view:ty $(, $after_step:ident)?) => {
        impl HasTable<$logic> for RunningFleet {
            fn table(&self) -> &$logic {
                &self.state.$name
            }

            fn subscribers(&self) -> &TableSubscribers<$view> {
                &self.$name
            }

            fn update_table(
                &mut self,
                now: MonoTime,
                after_unlock: &mut AfterUnlock<'static>,
                change: &mut dyn FnMut(&mut $logic, &mut Changes<$view>),
            ) {
                self.step(now, after_unlock, |state, effects| {
                    change(&mut state.$name, &mut effects.$name);
                });
                $(self.$after_step(after_unlock);)?
            }
        }
    };
}

has_table!(
    health,
    HealthLogic,
    HealthView,
    run_custom_rule_after_unlock
);
has_table!(circuits, Observations<CircuitViewRule>, CircuitView);
has_table!(drains, DrainLogic, DrainView);
has_table!(list, SharedList<Backend>, Backend);
