//! Reports to the steering which backends this node's balancers do not use, so that the floor does
//! not count them.
//!
//! The *steering* decides, from all tables and the floors, which backends take requests at this
//! node. A *step* applies one input to the fleet's state under its lock. The *gate* is the set of
//! backends that take no requests, which the request path reads without a lock.

use std::{collections::BTreeMap, sync::Arc};

use super::{BackendState, Fleet, Inner, state::FleetState};
use crate::lb::drain::balancer_report::{BalancerView, Carried, Unused, UnusedCause};
use crate::lb::live_nodes::MonoTime;
use crate::lb::steering::{StateInPool, SteeringInput};

impl Inner {
    /// Changes the balancers' reports as one step, which updates the drains' progress and the
    /// steering.
    pub(super) fn update_balancer_reports<R>(
        &self,
        change: impl FnOnce(&mut BTreeMap<String, Arc<BalancerView>>) -> R,
    ) -> R {
        self.update_state(|state, now| {
            let result = change(&mut state.drains.local_inputs.balancers);
            let all_backends = None;
            state.drains.mark_load_changed(all_backends);
            state.update_unused(now);
            result
        })
    }
}

impl FleetState {
    /// Collects the unused backends from the reports, and passes the changes to the steering.
    fn update_unused(&mut self, now: MonoTime) {
        let reports = self.drains.local_inputs.balancers.values();
        let mut by_backend = BTreeMap::<Arc<str>, Vec<_>>::new();
        for (name, reasons) in reports.flat_map(|view| &view.unused) {
            for Unused { pool, cause, .. } in reasons {
                let state = match cause {
                    // The balancer applies changes in sequence, so it uses this backend before it
                    // applies a later order.
                    UnusedCause::Pending => continue,
                    UnusedCause::Backup => StateInPool::Backup,
                    UnusedCause::Failing | UnusedCause::New | UnusedCause::SetAside => {
                        StateInPool::Idle
                    }
                };

                let pools = by_backend.entry(name.as_str().into()).or_default();
                pools.push((pool.clone(), state));
            }
        }

        // Newly unused backends are passed first. Otherwise the floor would still count them, and
        // could release an order that it holds back.
        for (name, pools) in &by_backend {
            if self.unused.get(name) != Some(pools) {
                let input = SteeringInput::Unused(pools.clone());
                self.steering.handle_input(name, input, now);
            }
        }

        for name in self.unused.keys() {
            if !by_backend.contains_key(name) {
                let input = SteeringInput::Unused(Vec::new());
                self.steering.handle_input(name, input, now);
            }
        }

        self.unused = by_backend;
    }
}

impl Fleet {
    /// The application's own requests, as a balancer would report them.
    pub(super) fn application_report(&self) -> BalancerView {
        let application_load = &self.0.requests.application_load;
        let mut view = BalancerView {
            knows_scopes: !application_load.chooses_by_name(),
            ..BalancerView::default()
        };
        for backend_set in self.0.requests.backend_sets.all() {
            backend_set.report_zones(&mut view);
        }

        for (name, open) in application_load.open_counts() {
            if let Some(unused) = self.application_unused_reason(&name) {
                view.unused.insert(name.clone(), vec![unused]);
            }

            // With `knows_scopes`, a reader takes `obeys` as the sign of an order.
            let is_draining = self.0.requests.gate.get(&name) == Some(BackendState::Draining);
            let obeys = is_draining || !view.knows_scopes;
            view.carried.insert(name, Carried { open, obeys });
        }

        let scope_loads = self
            .0
            .with_state(|state| state.drains.local_inputs.scope_loads.clone());
        for (scope, load) in scope_loads {
            let carried = view.carried.entry(scope.clone()).or_default();
            carried.open += load.open;
            carried.obeys = load.hold_reason.is_none() && load.chosen_by_name.is_none();
            view.lingering
                .extend(load.hold_reason.map(|reason| (scope, reason)));
        }

        view
    }

    /// The reason why the application sends a backend no requests; `None` if it may send some.
    pub(super) fn application_unused_reason(&self, name: &str) -> Option<Unused> {
        let excluded_state = self.0.requests.gate.get(name)?;
        let no_pool = "";
        let unused = match excluded_state {
            BackendState::Broken => {
                Unused::new(no_pool, UnusedCause::Failing, "its circuit is open")
            }
            BackendState::Down => Unused::new(no_pool, UnusedCause::Failing, "its checks fail"),
            _ => Unused::by_order(),
        };
        Some(unused)
    }
}
