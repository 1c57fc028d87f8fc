//! Schedules active health checks. Two agents in each zone check a backend and share the result with the fleet.

mod checker;
mod probe;
mod settings;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use phalanx::lb::{Backend, Change, Fleet};
use rustix::process::{Resource, getrlimit};
use tokio::{
    sync::{Notify, Semaphore, watch},
    task::AbortHandle,
};

pub(super) use self::settings::CheckSettings;
use self::{
    checker::{BackendChecker, Reach, Task},
    settings::Selection,
};
use crate::agent::{names::Names, sync::lock};

/// The most and the fewest concurrent checks of one pool.
const AT_ONCE_MAX: usize = 256;
const AT_ONCE_MIN: usize = 2;

struct Running {
    task: Task,
    /// Notified when this node becomes one of the backend's checkers.
    due: Arc<Notify>,
    work: AbortHandle,
}

type All = Arc<Mutex<BTreeMap<String, Running>>>;

struct Scheduler {
    fleet: Fleet,
    names: Names,
    all: All,
    /// The places for concurrent checks. Each pool has its own, so that a hanging pool delays no other.
    places: BTreeMap<(usize, Option<String>), Arc<Semaphore>>,
    reach: Arc<Reach>,
}

/// Checks backends until the agent stops.
pub(super) async fn run(
    fleet: Fleet,
    names: Names,
    checks: Vec<CheckSettings>,
    mut ended: watch::Receiver<bool>,
) {
    let all = All::default();
    let turns = Arc::clone(&all);
    let turns = fleet.health().on_turn(move |name| {
        if let Some(running) = lock(&turns).get(name) {
            running.due.notify_one();
        }
    });
    let (change, mut changed) = watch::channel(());
    let listing = fleet.on_change(move |news| match news {
        Change::Changed { old: Some(old), new: Some(new), .. } if old.entry == new.entry => {}
        _ => _ = change.send(()),
    });
    let mut scheduler = Scheduler { fleet, names, all, places: BTreeMap::new(), reach: Arc::default() };
    let mut unknown = BTreeSet::new();
    loop {
        let listed = scheduler.fleet.entries();
        let tasks = tasks(&checks, &listed);
        log_unknown(&checks, &tasks, &mut unknown);
        scheduler.names.retain(|name| listed.contains_key(name));
        scheduler.reconcile(tasks);
        tokio::select! {
            _ = ended.wait_for(|ended| *ended) => break, // also if the sender was dropped
            _ = changed.changed() => {}
        }
    }
    turns.unsubscribe();
    listing.unsubscribe();
    lock(&scheduler.all).values().for_each(|running| running.work.abort());
}

/// The backends that each `[[check]]` names with their addresses, as pools for the floor.
pub(super) fn pools(checks: &[CheckSettings]) -> Vec<(String, Vec<String>)> {
    let pool = |(index, settings): (usize, &CheckSettings)| {
        let Selection::These(names) = &settings.of else { return None };
        let names = names.iter().filter(|(_, address)| address.is_some()).map(|(name, _)| name.clone());
        Some((format!("check-{}", index + 1), names.collect()))
    };
    checks.iter().enumerate().filter_map(pool).collect()
}

/// The check of each backend. The first table that selects a backend wins.
fn tasks(checks: &[CheckSettings], listed: &BTreeMap<String, Backend>) -> BTreeMap<String, Task> {
    let (mut tasks, unlisted) = (BTreeMap::new(), Backend::default());
    for (table, settings) in checks.iter().enumerate() {
        let named: BTreeMap<_, _> = match &settings.of {
            Selection::These(names) => names.iter().map(|(name, given)| (name, given.as_ref())).collect(),
            Selection::All | Selection::Pool(_) => listed.keys().map(|name| (name, None)).collect(),
        };
        let settings = Arc::new(settings.clone());
        for (name, given) in named {
            let entry = listed.get(name).unwrap_or(&unlisted);
            let Some(address) = given.or(entry.address.as_ref()).filter(|_| settings.selects(name, entry))
            else {
                continue;
            };
            tasks.entry(name.clone()).or_insert_with(|| Task {
                settings: Arc::clone(&settings),
                address: address.clone(),
                is_listed: given.is_none(),
                group: (table, entry.pool.clone()),
            });
        }
    }
    tasks
}

/// Logs each selected backend that has no address, once.
fn log_unknown(checks: &[CheckSettings], tasks: &BTreeMap<String, Task>, logged: &mut BTreeSet<String>) {
    let named = checks.iter().filter_map(|settings| match &settings.of {
        Selection::These(names) => Some(names.keys()),
        Selection::All | Selection::Pool(_) => None,
    });
    for name in named.flatten().filter(|name| !tasks.contains_key(*name)) {
        if logged.insert(name.clone()) {
            tracing::info!(backend = name, "not checked: no address in [[check]] or in the shared list");
        }
    }
}

impl Scheduler {
    /// Starts and stops checkers to match `tasks`.
    fn reconcile(&mut self, mut tasks: BTreeMap<String, Task>) {
        let groups: BTreeSet<_> = tasks.values().map(|task| task.group.clone()).collect();
        self.places.retain(|group, _| groups.contains(group));
        self.reach.set_backends(&tasks);
        let mut all = lock(&self.all);
        all.retain(|name, running| {
            let stays = tasks.get(name) == Some(&running.task);
            if stays {
                tasks.remove(name);
            } else {
                running.work.abort();
                // The report is about an address that the backend no longer has, or about no backend.
                if tasks.get(name).is_none_or(|task| task.address != running.task.address) {
                    self.fleet.health().withdraw(name);
                }
            }
            stays
        });
        let at_once = at_once(groups.len());
        for (name, task) in tasks {
            let places =
                self.places.entry(task.group.clone()).or_insert_with(|| Semaphore::new(at_once).into());
            let due = Arc::new(Notify::new());
            let checker = BackendChecker {
                fleet: self.fleet.clone(),
                names: self.names.clone(),
                reach: Arc::clone(&self.reach),
                places: Arc::clone(places),
                due: Arc::clone(&due),
                name: name.clone(),
                task: task.clone(),
            };
            all.insert(name, Running { task, due, work: tokio::spawn(checker.run()).abort_handle() });
        }
    }
}

/// The concurrent checks of each of so many pools. A quarter of the file descriptors is shared out, because the pools that
/// were there earlier keep their larger shares.
fn at_once(pools: usize) -> usize {
    let descriptors = getrlimit(Resource::Nofile).current.and_then(|limit| usize::try_from(limit).ok());
    (descriptors.unwrap_or(usize::MAX) / 4 / pools.max(1)).clamp(AT_ONCE_MIN, AT_ONCE_MAX)
}
