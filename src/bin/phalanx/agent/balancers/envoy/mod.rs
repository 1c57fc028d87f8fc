//! Drives an Envoy through endpoint (EDS) files, and reads back its checks and active requests.
//!
//! `pool` writes one file, `polling` asks Envoy, and `evidence` reports.

mod admin;
mod eds;
mod evidence;
mod polling;
mod pool;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fs, io,
    path::{Path, PathBuf},
};

use phalanx::lb::BalancerCondition;
use serde::Deserialize;
use tokio::time::Instant;

use self::{
    admin::{ClusterGauges, LoadedPool},
    pool::PoolFile,
};
use crate::agent::{
    balancers::{bridge::Bridge, desired::DesiredChanges, file, target::DesiredBackend},
    input::path_below,
};

/// An `[[envoy]]` table.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(in crate::agent) struct EnvoySettings {
    /// The name shown by `phalanx backends`.
    #[serde(default = "name")]
    pub(in crate::agent) name: String,
    /// The directory of the EDS files, one per cluster: `web.json`.
    pub(in crate::agent) endpoints: PathBuf,
    /// The pools of the shared list. A cluster reads the one of its `service_name`, or else of its name.
    pools: Vec<String>,
    /// The address of the admin port.
    admin: String,
}

fn name() -> String {
    "envoy".into()
}

impl EnvoySettings {
    pub(in crate::agent) fn below(mut self, dir: &Path) -> Self {
        self.endpoints = path_below(dir, &self.endpoints);
        self
    }

    /// The pool of a listed backend. A backend that names none has one only if there is a single pool.
    fn pool_of<'a>(&'a self, target: &'a DesiredBackend) -> Option<&'a String> {
        let only = self.pools.first().filter(|_| self.pools.len() == 1);
        target.pool.as_ref().or(only).filter(|_| target.is_listed)
    }
}

/// Returns a warning for each thing that the agent could not do.
pub(super) async fn examine(settings: &EnvoySettings) -> Vec<String> {
    let (admin, mut warnings) = (&settings.admin, Vec::new());
    match admin::pools(admin, &BTreeSet::new()).await {
        _ if admin.contains('/') => warnings.push(format!("admin = {admin:?} is a URL; write HOST:PORT")),
        Err(error) => {
            warnings.push(format!("Envoy does not answer at {admin} ({error}); drains wait until it does"));
        }
        Ok(loaded) => {
            let unread = settings.pools.iter().filter(|pool| !loaded.contains_key(*pool));
            warnings.extend(unread.map(|pool| evidence::unread(pool)));
        }
    }
    // The agent creates the directory, so the nearest one that exists decides.
    let file = settings.endpoints.join("*.json");
    let first_new = file
        .ancestors()
        .find(|path| path.parent().is_none_or(|dir| dir.as_os_str().is_empty() || dir.exists()));
    warnings.extend(first_new.and_then(file::unwritable));
    warnings.into_iter().map(|warning| format!("{}: {warning}", settings.name)).collect()
}

struct Envoy {
    bridge: Bridge,
    settings: EnvoySettings,
    pools: BTreeMap<String, PoolFile>,
    /// The pools have had the fleet's state.
    is_steered: bool,
    gauges: ClusterGauges,
    /// From the last read of everything: its time, the clusters with health checks, and the number of endpoints. The time is
    /// `None` after a fault.
    read_at: Option<Instant>,
    checked: BTreeSet<String>,
    size: usize,
    /// Envoy has answered this run of the agent. Until then, a closed port may as well be a wrong one.
    has_answered: bool,
    /// The clusters that are known never to panic, and when that was read.
    calm: Option<(BTreeSet<String>, Instant)>,
    fault: Option<String>,
}

pub(super) async fn run(bridge: Bridge, settings: EnvoySettings) {
    let pool = |name: &String| (name.clone(), PoolFile::new(name, &settings.endpoints));
    let mut envoy = Envoy {
        bridge,
        pools: settings.pools.iter().map(pool).collect(),
        settings,
        is_steered: false,
        gauges: ClusterGauges::default(),
        read_at: None,
        checked: BTreeSet::new(),
        size: 0,
        has_answered: false,
        calm: None,
        fault: None,
    };
    if let Err(error) = envoy.make_files() {
        envoy.warn(unwritable(&error));
    }
    // Before the first write, or a restart of the agent would lift the verdicts for a moment.
    let _ = envoy.read(&BTreeSet::new(), false).await; // the first poll reports a fault
    loop {
        envoy.poll().await;
        if !envoy.bridge.wait(envoy.pause()).await {
            break;
        }
    }
    if let Err(error) = envoy.lift_verdicts() {
        envoy.warn(unwritable(&error));
    }
}

fn unwritable(error: &io::Error) -> String {
    format!("cannot write the endpoint files: {error}")
}

impl Envoy {
    /// Creates the missing files, without which Envoy does not start.
    fn make_files(&mut self) -> io::Result<()> {
        if self.bridge.is_observing() {
            return Ok(());
        }
        fs::create_dir_all(&self.settings.endpoints)?;
        for (name, pool) in self.pools.iter_mut().filter(|(_, pool)| !pool.file.path().exists()) {
            pool.file.settle(eds::endpoints(name, &[]).as_bytes())?;
        }
        Ok(())
    }

    async fn poll(&mut self) {
        let (queries, changes) = (self.bridge.take_queries(), self.bridge.refresh());
        let written = match &changes {
            Some(changes) => self.follow(changes),
            None if self.bridge.is_adrift() => self.lift_verdicts(),
            None => Ok(()),
        };
        let (mut fault, mut awaited) =
            (written.err().map(|error| unwritable(&error)), self.bridge.awaited_drains());
        awaited.extend(changes.iter().flat_map(|changes| &changes.states).cloned());
        match self.read(&awaited, !queries.is_empty()).await {
            Ok(has_read_all) => {
                self.has_answered = true;
                let is_partial = !has_read_all && changes.is_none_or(|changes| !changes.has_others);
                self.report(fault.as_deref(), is_partial.then_some(&awaited));
            }
            Err(error) => fault = fault.clone().or(Some(self.on_silence(&error, fault.as_deref()))),
        }
        match fault {
            Some(fault) => self.warn(fault),
            None => self.fault = None,
        }
    }

    /// Gives each pool its backends, and writes the files that are out of date.
    fn follow(&mut self, changes: &DesiredChanges) -> io::Result<()> {
        if changes.has_others || !changes.states.iter().all(|name| self.follow_one(name)) {
            let has = |it: &DesiredBackend| {
                self.settings.pool_of(it).is_some_and(|pool| self.pools.contains_key(pool))
            };
            let mut listed: HashMap<_, _> =
                self.settings.pools.iter().map(|pool| (pool.as_str(), Vec::new())).collect();
            for target in self.bridge.listed_targets(changes, has) {
                if let Some(pool) =
                    self.settings.pool_of(&target).and_then(|pool| listed.get_mut(pool.as_str()))
                {
                    pool.push(target);
                }
            }
            for (name, pool) in &mut self.pools {
                pool.set_listed(listed.remove(name.as_str()).unwrap_or_default());
            }
            self.is_steered = true;
        }
        self.pools.values_mut().try_for_each(|pool| pool.update(&self.bridge.node))
    }

    /// Gives a backend's pools its new state. Returns `false` if that is not enough.
    fn follow_one(&mut self, name: &str) -> bool {
        let target = self
            .bridge
            .targets()
            .get(name)
            .filter(|it| it.address.is_some() && self.bridge.scopes.is_empty());
        let Some(target) = target else { return false };
        target.in_each_pool().all(|target| {
            let pool = self.settings.pool_of(&target).and_then(|pool| self.pools.get_mut(pool));
            pool.is_none_or(|pool| pool.replace(target))
        })
    }

    /// Reports an Envoy that has not answered, and returns the text for the log. `fault` says why the files cannot be written.
    fn on_silence(&mut self, error: &io::Error, fault: Option<&str>) -> String {
        self.read_at = None;
        if error.kind() != io::ErrorKind::ConnectionRefused || !self.has_answered {
            let why = format!("Envoy does not answer at {}: {error}", self.settings.admin);
            self.bridge.report_silence(BalancerCondition::Unreachable, why);
            return format!("Envoy does not answer, and drains wait for it: {error}");
        }
        // A stopped Envoy has no connections and reads the files when it starts.
        self.calm = None;
        for pool in self.pools.values_mut().filter(|pool| !pool.loaded.endpoints.is_empty()) {
            pool.set_loaded(LoadedPool { endpoints: BTreeMap::new(), ..pool.loaded.clone() });
            pool.set_calm(&BTreeSet::new());
            pool.lags_since = None;
        }
        match fault {
            Some(fault) => self.bridge.report_silence(BalancerCondition::Outdated, fault),
            None if self.is_steered => self.bridge.report_stopped("Envoy does not run"),
            None => self.bridge.report_unsteered(),
        }
        format!("Envoy does not run: {error}")
    }

    fn lift_verdicts(&mut self) -> io::Result<()> {
        self.pools.values_mut().filter(|_| !self.bridge.is_observing()).try_for_each(PoolFile::lift_verdicts)
    }

    /// Logs a fault unless it repeats the previous one.
    fn warn(&mut self, fault: String) {
        if self.fault.as_ref() != Some(&fault) {
            tracing::warn!(envoy = self.bridge.balancer.name(), "{fault}");
            self.fault = Some(fault);
        }
    }
}
