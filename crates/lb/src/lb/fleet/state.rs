//! The fleet as one state machine, without clock, thread or I/O.
//!
//! A step has three parts:
//!
//! 1. An input changes a table: `handle` for the feed, or a method of that table for a local report
//!    or order.
//! 2. `update_decisions` passes the changed views to the steering, and updates the backends' rows.
//!    The caller then updates the *gate*, the set of backends to which requests are refused.
//! 3. `report_drain_progress` reads the open requests, and reports this node's progress with the
//!    drains. A request that the gate has admitted is counted by then.
//!
//! The *feed* is the task that passes the cluster's records and members to the tables. The
//! *steering* decides, from all tables and the floors, which backends take requests at this node. A
//! backend's *row* holds the tables' views of it, and this node's decision on it. A *waiver* is a
//! record that lets a backend be removed even below the floor.

use std::collections::{BTreeMap, BTreeSet};
use std::{sync::Arc, time::SystemTime};

use phalanx_proto::{
    NodeId,
    types::state::{StateChange, StateType},
};

use super::view::FleetRow;
use crate::lb::drain::{ApplicationLoad, DrainLogic};
use crate::lb::health::{HealthLogic, is_service_target};
use crate::lb::steering::{StateInPool, Steering, SteeringInput};
use crate::lb::table::{Changes, FeedInput, TableLogic as _};
use crate::lb::{
    Backend,
    circuit::{CircuitRule, CircuitView, CircuitViewRule},
    drain::{DrainView, balancer_report::BalancerView},
    health::HealthView,
};
use crate::lb::{
    list::SharedList, live_nodes::MonoTime, observations::Observations, registers::TableWrite,
};

pub struct FleetState {
    pub(super) local_node: NodeId,
    pub health: HealthLogic,
    pub circuits: Observations<CircuitViewRule>,
    pub drains: DrainLogic,
    pub(crate) list: SharedList<Backend>,
    pub steering: Steering,
    /// The result of the last step. A backend of which nothing is known has no row.
    rows: BTreeMap<Arc<str>, Arc<FleetRow>>,
    /// The last seen value of the health table's `fails_open`: the checks are ignored, because too
    /// many fail. A change of it affects every row.
    fails_open: bool,
    /// The pools in which a balancer does not use each backend, as the steering knows them.
    pub(super) unused: BTreeMap<Arc<str>, Vec<(String, StateInPool)>>,
    /// After a hand-over: the backends that the new process knows as drained. They replace this
    /// process's last state.
    relayed_drains: Option<BTreeSet<Arc<str>>>,
}

/// All backends between two steps. It shares its parts with the state, so taking it is quick.
pub(super) struct FleetSnapshot {
    pub(super) rows: BTreeMap<Arc<str>, Arc<FleetRow>>,
    pub(super) reports: Vec<Arc<BalancerView>>,
}

/// The changes of one step.
#[derive(Default)]
pub struct FleetEffects {
    pub health: Changes<HealthView>,
    pub circuits: Changes<CircuitView>,
    pub drains: Changes<DrainView>,
    pub(crate) list: Changes<Backend>,
    /// The backends that have changed, each with its row before the step.
    pub(super) backends: BTreeMap<Arc<str>, Arc<FleetRow>>,
}

/// A backend's row before and after a step.
pub(super) struct ChangedRow<'a> {
    pub(super) name: &'a Arc<str>,
    pub(super) old: &'a FleetRow,
    pub(super) new: Arc<FleetRow>,
}

impl ChangedRow<'_> {
    /// Whether the backend takes requests after the step.
    fn is_usable(&self) -> bool {
        let is_removed = self.old.decision.entry.is_some() && self.new.decision.entry.is_none();
        self.new.exclusion().is_none() && !is_removed
    }
}

impl FleetEffects {
    /// The changed backends with their old and new rows. Those that take requests come first, so
    /// that a pool is never emptier during a step than before and after it.
    pub(super) fn changed_rows(&self, state: &FleetState) -> Vec<ChangedRow<'_>> {
        let rows = self.backends.iter().map(|(name, old)| ChangedRow {
            name,
            old: old.as_ref(),
            new: state.row(name),
        });
        let (mut usable_rows, excluded_rows): (Vec<_>, Vec<_>) =
            rows.partition(ChangedRow::is_usable);

        usable_rows.extend(excluded_rows);
        usable_rows
    }
}

impl FleetState {
    pub fn new(
        local_node: NodeId,
        health: HealthLogic,
        circuits: CircuitRule,
        drains: DrainLogic,
        steering: Steering,
    ) -> Self {
        Self {
            health,
            circuits: Observations::new(CircuitViewRule(circuits), local_node.clone()),
            drains,
            list: SharedList::new(local_node.clone()),
            steering,
            rows: BTreeMap::new(),
            fails_open: false,
            unused: BTreeMap::new(),
            relayed_drains: None,
            local_node,
        }
    }

    pub fn handle(&mut self, input: &FeedInput<'_>, now: MonoTime, effects: &mut FleetEffects) {
        if input.is_for(HealthLogic::TYPES) {
            self.health.handle(input, now, &mut effects.health);
        }
        if input.is_for(Observations::<CircuitViewRule>::TYPES) {
            self.circuits.handle(input, now, &mut effects.circuits);
        }
        if input.is_for(DrainLogic::TYPES) {
            self.drains.handle(input, now, &mut effects.drains);
        }
        if input.is_for(SharedList::<Backend>::TYPES) {
            self.list.handle(input, now, &mut effects.list);
        }

        match input {
            FeedInput::Timeout => self.steering.handle_timeout(now),
            FeedInput::Members(_, live) => {
                self.steering.set_zone(live.local_zone(), now);
                self.steering
                    .set_return_count(live.local_return_count(), now);
            }
            FeedInput::Synced => self.steering.on_synced(now),
            // An agent leaves its balancers unchanged until it is synced, since their state may be
            // newer than its saved one.
            FeedInput::Restored if self.steering.rules.is_embedded => self.steering.on_synced(now),
            FeedInput::Record(change, _) if input.is_for(&[Steering::WAIVERS]) => {
                self.on_waiver_change(change, now);
            }
            _ => {}
        }
    }

    fn on_waiver_change(&mut self, change: &StateChange, now: MonoTime) {
        let Some(record) = change.record() else {
            return;
        };

        let is_waived = matches!(change, StateChange::Put { .. });
        let name = record.key.as_str().into();
        let input = SteeringInput::Waived(is_waived);
        self.steering.handle_input(&name, input, now);
    }

    /// Applies the drains that the node's new process relays or, with `None`, this process's own
    /// state again.
    #[cfg(unix)]
    pub(super) fn set_relayed_drains(&mut self, drained: Option<BTreeSet<Arc<str>>>) {
        if drained == self.relayed_drains {
            return;
        }

        let affected_backends = self.rows.keys().chain(drained.iter().flatten());
        self.steering.changed.extend(affected_backends.cloned());
        self.relayed_drains = drained;
    }

    /// Passes the tables' changes to the steering, and updates the rows of the affected backends.
    /// The health table learns which of them this node checks, and the drains learn which orders it
    /// does not apply.
    pub fn update_decisions(
        &mut self,
        now: MonoTime,
        wall_now: SystemTime,
        effects: &mut FleetEffects,
    ) {
        self.update_steering(now, wall_now, effects);

        let mut changed_backends = std::mem::take(&mut self.steering.changed);
        let fails_open = self.health.evaluator().fails_open();
        if self.fails_open != fails_open {
            self.fails_open = fails_open;
            changed_backends.extend(self.rows.keys().cloned());
        }

        for name in changed_backends {
            let row = self.compute_row(&name, wall_now);
            self.health
                .set_locally_checked(&name, row.decision.is_locally_checked);
            let hold_reason = row.decision.drain_hold.as_deref();
            self.drains.set_hold_reason(&name, hold_reason);
            self.replace_row(name, row, &mut effects.backends);
        }
    }

    /// Passes the tables' new views to the steering, and notifies the health table of the backends
    /// that have left the list.
    fn update_steering(&mut self, now: MonoTime, wall_now: SystemTime, effects: &FleetEffects) {
        for (name, view) in effects.health.new_views() {
            // A target of the form `service:POOL/ADDRESS` is not a backend's name.
            if !is_service_target(&name) {
                let input = SteeringInput::from_health(view.map(Arc::as_ref), &self.local_node);
                self.steering.handle_input(&name, input, now);
            }
        }

        for (name, view) in effects.circuits.new_views() {
            let input = SteeringInput::from_circuit(view.map(Arc::as_ref), &self.local_node);
            self.steering.handle_input(&name, input, now);
        }

        for (name, view) in effects.drains.new_views() {
            let input = SteeringInput::from_drain(view.map(Arc::as_ref));
            self.steering.handle_input(&name, input, now);
        }

        for (name, entry) in effects.list.new_views() {
            let input = SteeringInput::Listed(entry.cloned(), wall_now);
            self.steering.handle_input(&name, input, now);
            if entry.is_none() {
                self.health.on_unlisted(&name, now);
            }
        }
    }

    /// Reports on the drains from the open requests, and copies their new views into the rows.
    pub fn report_drain_progress(
        &mut self,
        application_load: &ApplicationLoad,
        now: MonoTime,
        effects: &mut FleetEffects,
    ) {
        self.drains
            .report_local_progress(application_load, now, &mut effects.drains);

        for (name, _) in effects.drains.new_views() {
            let row = FleetRow {
                drain: self.drains.views().get(&name),
                ..(*self.row(&name)).clone()
            };
            self.replace_row(name, row, &mut effects.backends);
        }
    }

    pub fn row(&self, name: &str) -> Arc<FleetRow> {
        self.rows.get(name).cloned().unwrap_or_default()
    }

    pub(super) fn snapshot(&self) -> FleetSnapshot {
        let reports = self.drains.local_inputs.balancers.values();
        FleetSnapshot {
            rows: self.rows.clone(),
            reports: reports.cloned().collect(),
        }
    }

    /// Computes a backend's row from the tables and the steering.
    fn compute_row(&self, name: &str, wall_now: SystemTime) -> FleetRow {
        let decision = self.steering.decision(name);
        let applies_drain = match &self.relayed_drains {
            Some(relayed_drains) => relayed_drains.contains(name),
            None => decision.is_drained,
        };

        let mut row = FleetRow {
            applies_drain,
            fails_open: false,
            decision,
            is_listed: self.list.views().get(name).is_some(),
            health: self.health.views().get(name),
            circuits: self.circuits.views().get(name),
            drain: self.drains.views().get(name),
            since: None,
        };

        // An empty row must stay empty, so that it is dropped.
        row.fails_open = self.fails_open && row != FleetRow::default();

        // `since` stays for as long as the reasons for the exclusion do.
        if row.has_exclusion_reason() && !self.steering.rules.observe {
            row.since = match self.rows.get(name) {
                Some(old) if old.exclusion_flags() == row.exclusion_flags() => old.since,
                _ => Some(wall_now),
            };
        }

        row
    }

    /// Stores a changed row, or drops an empty one. Saves the row from before the step in
    /// `old_rows`.
    fn replace_row(
        &mut self,
        name: Arc<str>,
        row: FleetRow,
        old_rows: &mut BTreeMap<Arc<str>, Arc<FleetRow>>,
    ) {
        let old = self.row(&name);
        if row == *old {
            return;
        }

        if row == FleetRow::default() {
            self.rows.remove(&name);
        } else {
            self.rows.insert(Arc::clone(&name), Arc::new(row));
        }

        old_rows.entry(name).or_insert(old);
    }

    pub fn next_timeout(&self) -> Option<MonoTime> {
        let table_timeouts = [
            self.health.next_timeout(),
            self.circuits.next_timeout(),
            self.drains.next_timeout(),
        ];
        table_timeouts
            .into_iter()
            .flatten()
            .chain(self.steering.next_timeout())
            .min()
    }

    pub fn tables_with_writes(&self) -> usize {
        let has_writes = [
            self.drains.has_writes(),
            self.circuits.has_writes(),
            self.list.has_writes(),
            self.health.has_writes(),
        ];
        has_writes
            .into_iter()
            .filter(|has_writes| *has_writes)
            .count()
    }

    pub fn take_writes(&mut self, now: MonoTime) -> Vec<TableWrite> {
        let mut writes = self.drains.take_writes(now);
        writes.extend(self.circuits.take_writes(now));
        writes.extend(self.list.take_writes(now));
        writes.extend(self.health.take_writes(now));
        writes
    }

    pub(crate) fn requeue_write(&mut self, write: &TableWrite) {
        let state_type = &write.state_type;
        if *state_type == StateType::HEALTH {
            self.health.requeue_write(write);
        } else if *state_type == StateType::CIRCUIT_BREAKER {
            self.circuits.requeue_write(write);
        } else if DrainLogic::TYPES.contains(state_type) {
            self.drains.requeue_write(write);
        } else {
            self.list.requeue_write(write);
        }
    }
}
