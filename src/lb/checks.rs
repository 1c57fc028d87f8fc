//! The loop of active health checks. A pool and the agent each give it a plan, which has their
//! probes.

use std::collections::{BTreeMap, BTreeSet};
use std::{net::SocketAddr, pin::Pin, sync::Arc, time::Duration};

use tokio::sync::{Notify, Semaphore};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep_until};

use super::{Backend, Change, Fleet, Health, HealthStatus, fleet::Names};
use crate::types::error::OneLine;
use crate::util::{clock, task::boxed};

/// The most addresses of one host name that a check tries.
const ADDRESSES_MAX: usize = 4;

/// The terms on which one backend is checked. Its checker starts again when they change.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_structs, reason = "the agent fills it in")]
pub struct BackendCheck {
    /// `HOST:PORT`.
    pub address: String,
    /// The address comes from the shared list, so the allowed networks apply.
    pub is_listed: bool,
    /// The interval.
    pub every: Duration,
    /// The time between the first check, which runs at once, and the second.
    pub first_pause: Duration,
    /// The checks in a row that mark the backend up.
    pub rise: u32,
    /// The checks in a row that mark it down.
    pub fall: u32,
    /// A number of the plan's, and a pool. Each group has its own places for concurrent checks, so
    /// that a hanging pool delays no other.
    pub group: (usize, Option<String>),
    /// The pool in which this node's own result counts in place of the shared verdict.
    pub own_pool: Option<Arc<str>>,
}

/// A check of one address.
pub type Probing<'a> = Pin<Box<dyn Future<Output = Health> + Send + 'a>>;

/// Says which backends to check, and how.
pub trait CheckPlan: Send + Sync {
    /// The backends that are checked even if the shared list lacks them.
    fn named(&self) -> Vec<String>;
    /// Called whenever a backend's entry changes.
    fn check_of(&self, name: &str, entry: &Backend) -> Option<BackendCheck>;
    /// The most concurrent checks of a new group, among so many.
    fn places(&self, groups: usize) -> usize;
    /// Checks one address, within a time limit.
    fn probe<'a>(
        &'a self,
        name: &'a str,
        check: &'a BackendCheck,
        address: SocketAddr,
    ) -> Probing<'a>;
}

/// Keeps one task for each backend, so that a backend that hangs delays no other. They end when
/// this is dropped.
pub async fn run_checks(fleet: Fleet, plan: Arc<dyn CheckPlan>) {
    let mut entries = fleet.entry_changes();
    let mut turns = fleet.health().turns();
    let mut checkers = Checkers {
        fleet,
        plan,
        running: BTreeMap::new(),
        places: BTreeMap::new(),
        tasks: JoinSet::new(),
    };
    checkers.revise_all();
    loop {
        tokio::select! {
            biased;
            Some(change) = entries.recv() => match change {
                Change::Changed { key, new, .. } => checkers.revise([(key, Arc::unwrap_or_clone(new.unwrap_or_default()))]),
                Change::Lagged { .. } => checkers.revise_all(),
            },
            Some(turns) = turns.recv() => {
                for (checker, _) in turns.0.iter().filter_map(|name| checkers.running.get(name)) {
                    checker.due.notify_one();
                }
            }
            Some(Err(error)) = checkers.tasks.join_next() => if error.is_panic() {
                checkers.restart_ended();
            },
        }
    }
}

struct Checkers {
    fleet: Fleet,
    plan: Arc<dyn CheckPlan>,
    running: BTreeMap<Arc<str>, (Arc<BackendChecker>, AbortHandle)>,
    places: BTreeMap<(usize, Option<String>), Arc<Semaphore>>,
    tasks: JoinSet<()>,
}

impl Checkers {
    fn revise_all(&mut self) {
        let mut entries = self.fleet.entries();
        for name in self
            .running
            .keys()
            .map(ToString::to_string)
            .chain(self.plan.named())
        {
            entries.entry(name).or_default();
        }
        self.revise(entries);
    }

    /// Starts and stops the checkers of these backends. One that is not listed has an empty entry.
    fn revise(&mut self, entries: impl IntoIterator<Item = (String, Backend)>) {
        let mut new_checks = Vec::new();
        for (name, entry) in entries {
            let check = self.plan.check_of(&name, &entry);
            if self.running.get(&*name).map(|(old, _)| &old.check) == check.as_ref() {
                continue;
            }
            if let Some((old, task)) = self.running.remove(&*name) {
                task.abort();
                if check
                    .as_ref()
                    .is_none_or(|check| check.address != old.check.address)
                {
                    self.fleet.health().withdraw(&name);
                }
            }
            if entry.address.is_none() {
                Names::new(&self.fleet).forget(&name);
            }
            new_checks.extend(check.map(|check| (Arc::from(name), check)));
        }
        self.add_groups(new_checks.iter().map(|(_, check)| &check.group).collect());
        for (name, check) in new_checks {
            let places = Arc::clone(&self.places[&check.group]);
            let plan = Arc::clone(&self.plan);
            let checker = BackendChecker {
                fleet: self.fleet.clone(),
                plan,
                places,
                due: Notify::new(),
                name,
                check,
            };
            self.start(Arc::new(checker), None);
        }
    }

    fn add_groups(&mut self, groups: BTreeSet<&(usize, Option<String>)>) {
        let new_groups = groups
            .iter()
            .filter(|group| !self.places.contains_key(group))
            .count();
        if new_groups == 0 {
            return;
        }
        self.places
            .retain(|_, places| Arc::strong_count(places) > 1);
        let count = self.plan.places(self.places.len() + new_groups);
        for group in groups {
            self.places
                .entry(group.clone())
                .or_insert_with(|| Semaphore::new(count).into());
        }
    }

    /// Starts the checkers again whose probes have panicked.
    fn restart_ended(&mut self) {
        let ended = self.running.values().filter(|(_, task)| task.is_finished());
        for checker in ended
            .map(|(checker, _)| Arc::clone(checker))
            .collect::<Vec<_>>()
        {
            let at = clock::monotonic() + checker.check.every;
            self.start(checker, Some(at));
        }
    }

    fn start(&mut self, checker: Arc<BackendChecker>, start_at: Option<Instant>) {
        let task = self.tasks.spawn(boxed(Arc::clone(&checker).run(start_at)));
        self.running
            .insert(Arc::clone(&checker.name), (checker, task));
    }
}

struct BackendChecker {
    fleet: Fleet,
    plan: Arc<dyn CheckPlan>,
    places: Arc<Semaphore>,
    /// Notified when this node becomes one of the backend's checkers.
    due: Notify,
    name: Arc<str>,
    check: BackendCheck,
}

impl BackendChecker {
    /// Checks the backend at every interval in which this node is one of its checkers.
    async fn run(self: Arc<Self>, start_at: Option<Instant>) {
        if let Some(start_at) = start_at {
            sleep_until(start_at).await;
        }
        let BackendCheck {
            every,
            first_pause,
            rise,
            fall,
            ref own_pool,
            ..
        } = self.check;
        let mut ticks = interval_at(clock::monotonic() + first_pause, every);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut own_result = own_pool.as_ref().map(|pool| OwnResult {
            checker: &self,
            pool,
            status: None,
            against: 0,
        });
        loop {
            let is_in_turn = self.fleet.health().should_check(&self.name);
            if is_in_turn || own_result.is_some() {
                let found = self.check().await;
                let passes_elsewhere = own_result
                    .as_mut()
                    .is_some_and(|own_result| own_result.note(&found));
                // The shared report is about the backend as a whole, which works while any of its
                // pools finds so.
                if is_in_turn
                    && (found.status == HealthStatus::Healthy || !passes_elsewhere)
                    && let Err(error) = self
                        .fleet
                        .health()
                        .report_after(&self.name, found, rise, fall)
                {
                    let backend = &*self.name;
                    tracing::debug!(target: "phalanx::agent::checks::checker", error = %OneLine(&error), backend, "cannot publish a check result");
                }
            }
            tokio::select! {
                biased;
                _ = ticks.tick() => {}
                () = self.due.notified() => ticks.reset(),
            }
        }
    }

    /// Checks the address in use. If that fails, another address of the backend's name may pass and
    /// take its place.
    async fn check(&self) -> Health {
        let names = Names::new(&self.fleet);
        let host_port = &self.check.address;
        let addresses = if self.check.is_listed {
            names.of_listed(&self.name, host_port).await
        } else {
            names.resolve(host_port).await
        };
        let _permit = self.places.acquire().await;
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
            no_result(&format!("{host} resolves to no address that may be used"))
        })
    }
}

/// A report that counts for nothing, and lets another node check in this one's place.
#[must_use]
pub fn no_result(reason: &str) -> Health {
    Health::new(
        HealthStatus::Unknown,
        format!("this node cannot check it: {reason}"),
    )
}

/// One pool's result for a backend that has other pools too. It counts until it is dropped.
struct OwnResult<'a> {
    checker: &'a BackendChecker,
    pool: &'a str,
    status: Option<HealthStatus>,
    /// The latest checks in a row that have contradicted `status`.
    against: u32,
}

impl OwnResult<'_> {
    /// Counts a check. Returns whether the backend passes the check of another pool.
    fn note(&mut self, health: &Health) -> bool {
        let BackendChecker {
            fleet, name, check, ..
        } = self.checker;
        let threshold = if health.status == HealthStatus::Healthy {
            check.rise
        } else {
            check.fall
        };
        self.against += 1;
        if self.status.is_none_or(|status| status == health.status) || self.against >= threshold {
            self.status = Some(health.status);
            self.against = 0;
            fleet.note_pool_check(self.pool, name, Some(health));
        }
        fleet.passes_other_pool(self.pool, name)
    }
}

impl Drop for OwnResult<'_> {
    fn drop(&mut self) {
        self.checker
            .fleet
            .note_pool_check(self.pool, &self.checker.name, None);
    }
}
