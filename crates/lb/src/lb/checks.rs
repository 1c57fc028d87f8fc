//! The loop of active health checks. A pool and the agent each supply a plan, which provides their
//! probes.

use std::collections::{BTreeMap, BTreeSet};
use std::{net::SocketAddr, pin::Pin, sync::Arc, time::Duration};

use phalanx_node::util::{clock, task::boxed};
use phalanx_proto::types::error::OneLine;
use tokio::sync::{Notify, Semaphore};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep_until};

use super::{
    Backend, Change, Fleet,
    fleet::Names,
    health::{Health, HealthStatus},
};

/// The maximum number of addresses of one host name that a check tries.
const ADDRESSES_MAX: usize = 4;

/// The parameters of one backend's check. Its checker restarts when they change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackendCheck {
    /// `HOST:PORT`.
    pub address: String,
    /// The address comes from the shared list, so the allowed networks apply.
    pub is_listed: bool,
    /// The interval between checks.
    pub interval: Duration,
    /// The delay between the first check, which runs immediately, and the second.
    pub first_delay: Duration,
    /// The number of consecutive passed checks that mark the backend up.
    pub rise: u32,
    /// The number of consecutive failed checks that mark it down.
    pub fall: u32,
    /// A number that the plan chooses, and a pool. Each group has its own limit of concurrent
    /// checks, so that a hanging pool delays no other.
    pub group: (usize, Option<String>),
    /// The pool in which this node's own result counts in place of the shared verdict.
    pub own_pool: Option<Arc<str>>,
}

/// A running check of one address.
pub type ProbeFuture<'a> = Pin<Box<dyn Future<Output = Health> + Send + 'a>>;

/// Decides which backends to check, and how.
pub trait CheckPlan: Send + Sync {
    /// The backends that are checked even if they are missing from the shared list.
    fn unlisted_backends(&self) -> Vec<String>;
    /// Returns a backend's check, if it has one. Called whenever the backend's entry changes.
    fn check_for(&self, name: &str, entry: &Backend) -> Option<BackendCheck>;
    /// The maximum number of concurrent checks in a new group, given the total number of groups.
    fn max_concurrent_checks(&self, groups: usize) -> usize;
    /// Checks one address, within a time limit.
    fn probe<'a>(
        &'a self,
        name: &'a str,
        check: &'a BackendCheck,
        address: SocketAddr,
    ) -> ProbeFuture<'a>;
}

/// Keeps one task for each backend, so that a backend that hangs delays no other. The tasks end
/// when this future is dropped.
pub async fn run_checks(fleet: Fleet, plan: Arc<dyn CheckPlan>) {
    let mut applied_entry_changes = fleet.applied_entry_changes();
    let mut assignments = fleet.health().assignments();
    let mut checkers = Checkers {
        fleet,
        plan,
        running: BTreeMap::new(),
        group_permits: BTreeMap::new(),
        tasks: JoinSet::new(),
    };
    checkers.reconcile_all();

    loop {
        tokio::select! {
            biased;
            Some(change) = applied_entry_changes.recv() => checkers.on_entry_change(change),
            Some(assigned) = assignments.recv() => {
                let backend_names = &assigned.0;
                for name in backend_names.iter() {
                    checkers.wake(name);
                }
            }
            Some(Err(error)) = checkers.tasks.join_next() => {
                if error.is_panic() {
                    checkers.restart_panicked();
                }
            }
        }
    }
}

struct Checkers {
    fleet: Fleet,
    plan: Arc<dyn CheckPlan>,
    running: BTreeMap<Arc<str>, (Arc<BackendChecker>, AbortHandle)>,
    /// Limits the concurrent checks of each group.
    group_permits: BTreeMap<(usize, Option<String>), Arc<Semaphore>>,
    tasks: JoinSet<()>,
}

impl Checkers {
    fn on_entry_change(&mut self, change: Change<Backend>) {
        match change {
            Change::Changed { key, new, .. } => {
                let entry = Arc::unwrap_or_clone(new.unwrap_or_default());
                self.reconcile([(key, entry)]);
            }
            Change::Lagged { .. } => self.reconcile_all(),
        }
    }

    /// Makes a backend's checker, if it has one, run before its next interval.
    fn wake(&self, name: &str) {
        if let Some((checker, _)) = self.running.get(name) {
            checker.assigned.notify_one();
        }
    }

    fn reconcile_all(&mut self) {
        let mut entries = self.fleet.entries();
        let running = self.running.keys().map(ToString::to_string);
        for name in running.chain(self.plan.unlisted_backends()) {
            entries.entry(name).or_default();
        }

        self.reconcile(entries);
    }

    /// Starts and stops the checkers of these backends. An unlisted backend has an empty entry.
    fn reconcile(&mut self, entries: impl IntoIterator<Item = (String, Backend)>) {
        let mut new_checks = Vec::new();
        for (name, entry) in entries {
            let check = self.plan.check_for(&name, &entry);
            let current_check = self.running.get(&*name).map(|(checker, _)| &checker.check);
            if current_check == check.as_ref() {
                continue;
            }

            self.stop(&name, check.as_ref());
            if entry.address.is_none() {
                Names::new(&self.fleet).forget(&name);
            }
            if let Some(check) = check {
                new_checks.push((Arc::from(name), check));
            }
        }

        let groups = new_checks.iter().map(|(_, check)| &check.group).collect();
        self.add_groups(groups);

        for (name, check) in new_checks {
            let permits = Arc::clone(&self.group_permits[&check.group]);
            let checker = BackendChecker {
                fleet: self.fleet.clone(),
                plan: Arc::clone(&self.plan),
                permits,
                assigned: Notify::new(),
                name,
                check,
            };
            let start_at = None; // immediately
            self.start(Arc::new(checker), start_at);
        }
    }

    /// Stops a backend's checker, and withdraws its report unless `next_check` has the same
    /// address.
    fn stop(&mut self, name: &str, next_check: Option<&BackendCheck>) {
        let Some((checker, task)) = self.running.remove(name) else {
            return;
        };

        task.abort();
        let keeps_address = next_check.is_some_and(|next| next.address == checker.check.address);
        if !keeps_address {
            self.fleet.health().withdraw(name);
        }
    }

    fn add_groups(&mut self, groups: BTreeSet<&(usize, Option<String>)>) {
        let new_group_count = groups
            .iter()
            .filter(|group| !self.group_permits.contains_key(group))
            .count();
        if new_group_count == 0 {
            return;
        }

        // Drop the groups that no checker uses.
        self.group_permits
            .retain(|_, permits| Arc::strong_count(permits) > 1);

        let group_count = self.group_permits.len() + new_group_count;
        let concurrency = self.plan.max_concurrent_checks(group_count);
        for group in groups {
            self.group_permits
                .entry(group.clone())
                .or_insert_with(|| Semaphore::new(concurrency).into());
        }
    }

    /// Restarts the checkers whose probes have panicked.
    fn restart_panicked(&mut self) {
        let panicked: Vec<_> = self
            .running
            .values()
            .filter(|(_, task)| task.is_finished())
            .map(|(checker, _)| Arc::clone(checker))
            .collect();

        for checker in panicked {
            let start_at = clock::monotonic() + checker.check.interval;
            self.start(checker, Some(start_at));
        }
    }

    fn start(&mut self, checker: Arc<BackendChecker>, start_at: Option<Instant>) {
        let future = boxed(Arc::clone(&checker).run(start_at));
        let task = self.tasks.spawn(future);
        let name = Arc::clone(&checker.name);
        self.running.insert(name, (checker, task));
    }
}

struct BackendChecker {
    fleet: Fleet,
    plan: Arc<dyn CheckPlan>,
    permits: Arc<Semaphore>,
    /// Notified when this node becomes one of the backend's checkers.
    assigned: Notify,
    name: Arc<str>,
    check: BackendCheck,
}

impl BackendChecker {
    /// Checks the backend at every interval in which this node is one of its checkers.
    async fn run(self: Arc<Self>, start_at: Option<Instant>) {
        if let Some(start_at) = start_at {
            sleep_until(start_at).await;
        }

        let second_check_at = clock::monotonic() + self.check.first_delay;
        let mut ticks = interval_at(second_check_at, self.check.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);

        let mut own_result = self.check.own_pool.as_ref().map(|pool| PoolCheckResult {
            checker: &self,
            pool,
            status: None,
            contradictions: 0,
        });

        loop {
            let is_assigned = self.fleet.health().should_check(&self.name);
            if is_assigned || own_result.is_some() {
                let health = self.check().await;
                if let Some(own_result) = &mut own_result {
                    own_result.track_check(&health);
                }

                // The shared report covers all of the backend's pools. The backend is healthy while
                // it passes the check of any of its pools.
                let passes_in_other_pool = own_result
                    .as_ref()
                    .is_some_and(PoolCheckResult::passes_other_pool);
                let is_healthy = health.status == HealthStatus::Healthy;
                let is_overruled = !is_healthy && passes_in_other_pool;
                if is_assigned && !is_overruled {
                    self.publish(health);
                }
            }

            tokio::select! {
                biased;
                _ = ticks.tick() => {}
                () = self.assigned.notified() => ticks.reset(),
            }
        }
    }

    fn publish(&self, health: Health) {
        let BackendCheck { rise, fall, .. } = self.check;
        let table = self.fleet.health();

        if let Err(error) = table.report_after(&self.name, health, rise, fall) {
            tracing::debug!(
                target: "phalanx::lb::checks",
                error = %OneLine(&error),
                backend = &*self.name,
                "cannot publish a check result"
            );
        }
    }

    /// Checks the address in use. If that fails, another address of the backend's name may pass and
    /// replace it.
    async fn check(&self) -> Health {
        let names = Names::new(&self.fleet);
        let host_port = &self.check.address;
        let addresses = if self.check.is_listed {
            names.listed_address(&self.name, host_port).await
        } else {
            names.resolve(host_port).await
        };

        let _permit = self.permits.acquire().await;
        let mut first_failure = None;
        for address in addresses.into_iter().take(ADDRESSES_MAX) {
            let health = self.plan.probe(&self.name, &self.check, address).await;
            if health.status == HealthStatus::Healthy {
                return health;
            }
            first_failure.get_or_insert(health);
        }

        let (host, _) = host_port.rsplit_once(':').unwrap_or_default();
        first_failure.unwrap_or_else(|| {
            let reason = format!("{host} resolves to no address that may be used");
            no_result(&reason)
        })
    }
}

/// Returns a report that does not count, and lets another node take over this node's check.
#[must_use]
pub fn no_result(reason: &str) -> Health {
    let reason = format!("this node cannot check it: {reason}");
    Health::new(HealthStatus::Unknown, reason)
}

/// One pool's result for a backend that has other pools too. It counts until it is dropped.
struct PoolCheckResult<'a> {
    checker: &'a BackendChecker,
    pool: &'a str,
    status: Option<HealthStatus>,
    /// The number of consecutive checks that have contradicted `status`.
    contradictions: u32,
}

impl PoolCheckResult<'_> {
    /// Counts a check, and passes its result to the pool unless it is an unconfirmed change.
    fn track_check(&mut self, health: &Health) {
        let BackendChecker { fleet, name, .. } = self.checker;
        let threshold = if health.status == HealthStatus::Healthy {
            self.checker.check.rise
        } else {
            self.checker.check.fall
        };

        self.contradictions += 1;
        let is_first_check = self.status.is_none();
        let agrees = self.status == Some(health.status);
        let is_change_confirmed = self.contradictions >= threshold;
        if is_first_check || agrees || is_change_confirmed {
            self.status = Some(health.status);
            self.contradictions = 0;
            fleet.set_pool_check(self.pool, name, Some(health));
        }
    }

    /// Whether the backend passes the check of another pool.
    fn passes_other_pool(&self) -> bool {
        let BackendChecker { fleet, name, .. } = self.checker;
        fleet.passes_other_pool(self.pool, name)
    }
}

impl Drop for PoolCheckResult<'_> {
    fn drop(&mut self) {
        let BackendChecker { fleet, name, .. } = self.checker;
        fleet.set_pool_check(self.pool, name, None);
    }
}
