//! Creates the backend sets of the application's pools, and keeps the addresses of their host names
//! up to date.
//!
//! A *backend set* holds the backends from which one pool picks. The *steering* decides, from all
//! tables and the floors, which backends take requests at this node. A backend's *row* holds the
//! tables' views of it, and this node's decision on it. The fleet's `host` holds the lock around
//! its state, and a *step* applies one input under that lock.

use std::sync::{Arc, Weak};
use std::{net::SocketAddr, time::Duration};

use phalanx_node::{
    driver::SubscriberStream,
    util::{process::Process, sync::lock, task::boxed},
};
use tokio::{runtime::Handle, task::AbortHandle, time::sleep};

use super::{Fleet, Inner, Names};
use crate::lb::pool::backend_set::{BackendSet, BackendSetParams};
use crate::lb::pool::slot::{EndReporter, RequestEnd};
use crate::lb::{Backend, Change, drain::TargetCounter, health::Health, steering::SteeringInput};

/// The interval at which the backends' addresses are chosen again. A lookup is repeated far less
/// often, but a check may have found that another address of the name works.
const ADDRESS_UPDATE_INTERVAL: Duration = Duration::from_secs(2);
/// The minimum time between two updates, so that the lookups of a long list cause few of them.
const ADDRESS_UPDATE_INTERVAL_MIN: Duration = Duration::from_millis(5);

/// The task that resolves the pools' host names.
#[derive(Default)]
pub(super) struct HostResolver {
    /// The runtime on which the node was last started.
    runtime: Option<Handle>,
    task: Option<AbortHandle>,
}

impl Drop for HostResolver {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

impl Fleet {
    /// Returns the backend set of a pool. Creating one marks the application as counting its
    /// requests, and starts the resolver.
    pub(in crate::lb) fn get_or_create_backend_set(&self, pool: &str) -> Arc<BackendSet> {
        if let Some(backend_set) = self.0.requests.backend_sets.get(pool) {
            return backend_set;
        }

        self.0.enable_request_counting();
        let backend_set = self.0.register_backend_set(pool);
        self.ensure_resolver_runs();
        backend_set
    }

    /// The future changes of [`Self::entries`].
    pub(in crate::lb) fn applied_entry_changes(&self) -> SubscriberStream<Change<Backend>> {
        let matches_all = |_: &Change<Backend>| true;
        let host = &self.0.host;
        host.with_state(|fleet| fleet.applied_entries.stream(matches_all))
    }

    pub(in crate::lb) fn prefer_zone_in(&self, pool: &str) {
        self.0
            .update_state(|state, now| state.steering.prefer_zone_in(pool, now));
    }

    /// Sets or withdraws the result of one pool's check of a backend.
    pub(in crate::lb) fn set_pool_check(
        &self,
        pool: &str,
        name: &Arc<str>,
        health: Option<&Health>,
    ) {
        self.0.update_state(|state, now| {
            let input = SteeringInput::from_pool_check(pool, health);
            state.steering.handle_input(name, input, now);
        });
    }

    /// Whether a backend passes the check of a pool other than `pool`.
    pub(in crate::lb) fn passes_other_pool(&self, pool: &str, name: &str) -> bool {
        self.0
            .with_steering(|steering| steering.passes_other_pool(pool, name))
    }

    /// Fails over to another address of the backend's host name. Once all have failed, the failure
    /// counts for its circuit.
    fn on_unreachable(&self, counter: &TargetCounter, address: SocketAddr) {
        let view = self.peek(&counter.target);
        let name_cache = Names::new(self);
        let failover = name_cache.fail_over(&view, address);
        if let Some((next_address, has_next_failed_too)) = failover {
            let listed_address = view.entry.address.as_deref();
            for backend_set in self.0.requests.backend_sets.all() {
                backend_set.on_lookup(&counter.target, listed_address, Some(next_address));
            }

            if !has_next_failed_too {
                return;
            }
        }

        self.0.on_request_failed(counter);
    }

    pub(in crate::lb) fn process(&self) -> &Process {
        self.0.host.link.process()
    }

    /// Starts the resolver unless it runs: on the node's runtime, or else on the caller's.
    pub(in crate::lb) fn ensure_resolver_runs(&self) {
        let mut resolver = lock(&self.0.resolver);
        let task = resolver.task.as_ref();
        if task.is_some_and(|task| !task.is_finished()) {
            return;
        }

        // If the task has finished, the node's runtime has shut down.
        let node_runtime = if resolver.task.is_none() {
            resolver.runtime.clone()
        } else {
            None
        };

        if let Some(runtime) = node_runtime.or_else(|| Handle::try_current().ok()) {
            let _process = self.process().enter();
            let resolving = run_resolver(Arc::downgrade(&self.0), Names::new(self));
            let task = runtime.spawn(boxed(resolving));
            resolver.task = Some(task.abort_handle());
        }
    }
}

impl Inner {
    /// Creates and registers a pool's backend set, unless another thread just has. Drops the sets
    /// that the application no longer uses.
    fn register_backend_set(self: &Arc<Self>, pool: &str) -> Arc<BackendSet> {
        let zone = self.driver().and_then(|driver| driver.local_node().zone);
        let backend_sets = &self.requests.backend_sets;

        // Under the fleet's lock, so that no change falls between the members that are read here
        // and the next update.
        self.host.update(|fleet, now, after_unlock| {
            if let Some(backend_set) = backend_sets.get(pool) {
                return backend_set;
            }

            fleet.step(now, after_unlock, |state, _| {
                // The steering tracks from which pools the application picks backends.
                let dropped_pools = backend_sets.drop_unused();
                for dropped_pool in dropped_pools {
                    let is_picked = false;
                    state.steering.set_picked(&dropped_pool, is_picked, now);
                }

                let is_picked = true;
                state.steering.set_picked(pool, is_picked, now);
            });

            let backend_set = BackendSet::new(BackendSetParams {
                name: pool.into(),
                zone,
                may_be_emptied: fleet.state.steering.has_no_floor(pool),
                application_load: Arc::clone(&self.requests.application_load),
                scope_orders: backend_sets.scope_orders(),
                reporter: self.request_end_callback(),
            });

            for name in fleet.state.steering.backends_in(pool) {
                let row = fleet.state.row(name);
                let status = row.status_in_pool(pool, self.local_rules.observe);
                let cold_since = None;
                backend_set.update(name, row.decision.entry.as_ref(), status, cold_since);
            }

            backend_set.set_failed_over(fleet.state.steering.has_failed_over(pool));
            backend_sets.add(&backend_set);

            // The floor has yet to judge the orders on this pool's scopes.
            fleet.step(now, after_unlock, |_, _| ());
            backend_set
        })
    }

    /// Creates the callback by which a pool reports a backend's last request, or a failure to
    /// connect.
    fn request_end_callback(self: &Arc<Self>) -> Arc<EndReporter> {
        let fleet = Arc::downgrade(self);

        Arc::new(move |counter, request_end| {
            let Some(fleet) = fleet.upgrade() else {
                return;
            };

            match request_end {
                RequestEnd::Last => fleet.on_idle_or_busy(counter),
                RequestEnd::Unreachable(address) => Fleet(fleet).on_unreachable(counter, address),
            }
        })
    }

    /// Moves the resolver to the runtime on which the node starts.
    pub(super) fn restart_resolver(self: &Arc<Self>, runtime: Option<&Handle>) {
        *lock(&self.resolver) = HostResolver {
            runtime: runtime.cloned(),
            task: None,
        };

        if !self.requests.backend_sets.all().is_empty() {
            Fleet(Arc::clone(self)).ensure_resolver_runs();
        }
    }
}

async fn run_resolver(fleet: Weak<Inner>, names: Names) {
    let lookup_needed = match fleet.upgrade() {
        Some(fleet) => fleet.requests.backend_sets.lookup_needed(),
        None => return,
    };
    let mut lookups = names.changes();

    loop {
        // The task must not keep the fleet alive while it waits.
        let has_host_names = match fleet.upgrade() {
            Some(fleet) => update_addresses(&Fleet(fleet), &names),
            None => return,
        };
        if !has_host_names {
            lookup_needed.notified().await;
            continue;
        }

        sleep(ADDRESS_UPDATE_INTERVAL_MIN).await;
        tokio::select! {
            biased;
            () = lookup_needed.notified() => {}
            _ = lookups.changed() => {}
            () = sleep(ADDRESS_UPDATE_INTERVAL) => {}
        }
    }
}

/// Gives each backend with a host name its current address, and drops obsolete entries from the
/// cache of names. Returns whether there is any such backend.
fn update_addresses(fleet: &Fleet, names: &Names) -> bool {
    let mut has_host_names = false;
    for backend_set in fleet.0.requests.backend_sets.all() {
        for name in backend_set.backends_with_host_names() {
            has_host_names = true;

            let view = fleet.peek(&name);
            // This also stores the choice in the cache, and starts a lookup if one is due.
            let (address, is_pending) = names.address_for(&view);
            if !is_pending {
                backend_set.on_lookup(&name, view.entry.address.as_deref(), address);
            }
        }
    }

    names.retain(|name| has_applied_entry(fleet, name));

    has_host_names
}

/// Whether a backend is on the shared list as applied at this node.
fn has_applied_entry(fleet: &Fleet, name: &str) -> bool {
    fleet
        .0
        .with_state(|state| state.row(name).decision.entry.is_some())
}
