//! Schedules active health checks. Two agents in each zone check a backend and share the result with the fleet.

mod checker;
mod grpc;
mod headers;
mod probe;
mod settings;
mod tls;
mod verifier;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use phalanx::for_command::task::boxed;
use phalanx::lb::{Backend, Change, Fleet};
use rustix::process::{Resource, getrlimit};
use tokio::{
    sync::{Notify, Semaphore, watch},
    task::AbortHandle,
};

pub(super) use self::settings::CheckSettings;
use self::{
    checker::{BackendChecker, CheckGroup, Reach, Task},
    settings::Selection,
};
use crate::agent::{Names, sync::lock};

/// The most and the fewest concurrent checks of one pool.
const AT_ONCE_MAX: usize = 256;
const AT_ONCE_MIN: usize = 2;
/// Host names that nothing uses any more are forgotten this often.
const SWEEP: Duration = Duration::from_secs(600);

struct Running {
    task: Task,
    /// Notified when this node becomes one of the backend's checkers.
    due: Arc<Notify>,
    work: AbortHandle,
}

/// The running checker of each backend.
type All = Arc<Mutex<BTreeMap<String, Running>>>;

/// The backends whose entries have changed since the scheduler last looked; `None` if any may have.
type Changed = Option<BTreeSet<String>>;

struct Scheduler {
    fleet: Fleet,
    names: Names,
    checks: Vec<Arc<CheckSettings>>,
    all: All,
    /// The number of backends in each group.
    sizes: BTreeMap<CheckGroup, usize>,
    /// The places for concurrent checks. Each pool has its own, so that a hanging pool delays no other.
    places: BTreeMap<CheckGroup, Arc<Semaphore>>,
    reach: Arc<Reach>,
    /// The backends that were logged as having no address.
    unknown: BTreeSet<String>,
}

/// Checks backends until the agent stops.
pub(super) async fn run(
    fleet: Fleet,
    names: Names,
    checks: Vec<CheckSettings>,
    mut ended: watch::Receiver<bool>,
) {
    let checking = async {
        if checks.is_empty() {
            _ = ended.wait_for(|ended| *ended).await;
        } else {
            Scheduler::new(fleet, names.clone(), checks).run(ended).await;
        }
    };
    let sweeping = async {
        loop {
            tokio::time::sleep(SWEEP).await;
            names.retain(|_| true);
        }
    };
    tokio::select! {
        () = checking => {}
        () = sweeping => {}
    }
}

/// The backends that each `[[check]]` names with their addresses, as pools for the floor.
pub(super) fn pools(checks: &[CheckSettings]) -> Vec<(String, Vec<String>)> {
    let mut pools = Vec::new();
    for (index, settings) in checks.iter().enumerate() {
        let Selection::These(names) = &settings.of else { continue };
        let addressed = names.iter().filter(|(_, address)| address.is_some()).map(|(name, _)| name.clone());
        pools.push((format!("check-{}", index + 1), addressed.collect()));
    }
    pools
}

/// The check of a backend. The first table that selects it and knows its address wins.
fn task(checks: &[Arc<CheckSettings>], name: &str, entry: &Backend) -> Option<Task> {
    for (table, settings) in checks.iter().enumerate() {
        if !settings.selects(name, entry) {
            continue;
        }
        let (given, pool) = match &settings.of {
            Selection::These(names) => (names.get(name).and_then(Option::as_ref), entry.pool.as_ref()),
            Selection::Pool(pool) => (None, Some(pool)),
            Selection::All => (None, entry.pool.as_ref()),
        };
        let Some(address) = given.or(entry.address.as_ref()) else { continue };
        return Some(Task {
            settings: Arc::clone(settings),
            address: address.clone(),
            is_listed: given.is_none(),
            group: (table, pool.cloned()),
        });
    }
    None
}

impl Scheduler {
    fn new(fleet: Fleet, names: Names, checks: Vec<CheckSettings>) -> Self {
        Self {
            fleet,
            names,
            checks: checks.into_iter().map(Arc::new).collect(),
            all: All::default(),
            sizes: BTreeMap::new(),
            places: BTreeMap::new(),
            reach: Arc::default(),
            unknown: BTreeSet::new(),
        }
    }

    async fn run(mut self, mut ended: watch::Receiver<bool>) {
        let all = Arc::clone(&self.all);
        let turns = self.fleet.health().on_turn(move |name| {
            if let Some(running) = lock(&all).get(name) {
                running.due.notify_one();
            }
        });
        let inbox = Arc::new((Mutex::new(Changed::None), Notify::new()));
        let shared = Arc::clone(&inbox);
        let listing = self.fleet.on_change(move |news| {
            let (changed, wake) = &*shared;
            match news {
                Change::Changed { old: Some(old), new: Some(new), .. } if old.entry == new.entry => return,
                Change::Changed { key, .. } => {
                    if let Some(names) = lock(changed).as_mut() {
                        names.insert(key.clone());
                    }
                }
                _ => *lock(changed) = None,
            }
            wake.notify_one();
        });
        let (changed, wake) = &*inbox;
        loop {
            let names = lock(changed).replace(BTreeSet::new());
            self.reconcile(self.entries(names));
            tokio::select! {
                _ = ended.wait_for(|ended| *ended) => break, // also if the sender was dropped
                () = wake.notified() => {}
            }
        }
        turns.unsubscribe();
        listing.unsubscribe();
        for running in lock(&self.all).values() {
            running.work.abort();
        }
    }

    /// The entries of the backends to look at. One that is not listed has an empty entry.
    fn entries(&self, changed: Changed) -> BTreeMap<String, Backend> {
        if let Some(names) = changed {
            return names.into_iter().map(|name| (name.clone(), self.fleet.view(name).entry)).collect();
        }
        let named = self.checks.iter().filter_map(|settings| match &settings.of {
            Selection::These(names) => Some(names.keys()),
            Selection::All | Selection::Pool(_) => None,
        });
        let mut entries = self.fleet.entries();
        for name in named.flatten().chain(lock(&self.all).keys()) {
            entries.entry(name.clone()).or_default();
        }
        entries
    }

    /// Starts and stops the checkers of these backends, and touches no other.
    fn reconcile(&mut self, entries: BTreeMap<String, Backend>) {
        let mut started = Vec::new();
        let mut removed = BTreeSet::new();
        for (name, entry) in entries {
            let task = task(&self.checks, &name, &entry);
            let lacks_address =
                task.is_none() && self.checks.iter().any(|settings| settings.selects(&name, &entry));
            if lacks_address && self.unknown.insert(name.clone()) {
                tracing::info!(backend = name, "not checked: no address in [[check]] or in the shared list");
            }
            if lock(&self.all).get(&name).map(|running| &running.task) == task.as_ref() {
                continue;
            }
            let before = self.stop(&name).map(|task| task.address);
            // The report is about an address that the backend no longer has, or about no backend.
            if before.is_some() && before.as_ref() != task.as_ref().map(|task| &task.address) {
                self.fleet.health().withdraw(&name);
            }
            self.reach.set_backend(&name, task.as_ref());
            if let Some(task) = task {
                *self.sizes.entry(task.group.clone()).or_default() += 1;
                started.push((name, task));
            } else if entry.address.is_none()
                && before.is_some_and(|text| text.parse::<SocketAddr>().is_err())
            {
                removed.insert(name); // its checker has chosen among the addresses of a host name
            }
        }
        if !removed.is_empty() {
            self.names.retain(|name| !removed.contains(name));
        }
        self.start(started);
    }

    fn stop(&mut self, name: &str) -> Option<Task> {
        let Running { task, work, .. } = lock(&self.all).remove(name)?;
        work.abort();
        if let Some(size) = self.sizes.get_mut(&task.group).filter(|size| **size > 1) {
            *size -= 1;
        } else {
            self.sizes.remove(&task.group);
            self.places.remove(&task.group);
        }
        Some(task)
    }

    fn start(&mut self, tasks: Vec<(String, Task)>) {
        let mut all = lock(&self.all);
        let at_once = at_once(self.sizes.len());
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
            let work = tokio::spawn(boxed(checker.run())).abort_handle();
            all.insert(name, Running { task, due, work });
        }
    }
}

/// The concurrent checks of each of so many pools. A quarter of the file descriptors is shared out, because the pools that
/// were there earlier keep their larger shares.
fn at_once(pools: usize) -> usize {
    let descriptors = getrlimit(Resource::Nofile).current.and_then(|limit| usize::try_from(limit).ok());
    (descriptors.unwrap_or(usize::MAX) / 4 / pools.max(1)).clamp(AT_ONCE_MIN, AT_ONCE_MAX)
}
