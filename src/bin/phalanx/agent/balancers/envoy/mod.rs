//! Drives an Envoy through endpoint (EDS) files, and reads back its endpoints, checks and
//! connections.
//!
//! `pool` decides what a file has, `endpoints_file` writes it, `polling` asks Envoy, and `evidence`
//! reports.

mod admin;
mod eds;
mod endpoints_file;
mod evidence;
mod examine;
mod polling;
mod pool;
mod processes;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    io,
    net::SocketAddr,
    path::PathBuf,
};

use phalanx::for_command::files;
use phalanx::lb::BalancerCondition;
use serde::Deserialize;
use tokio::time::Instant;

pub(super) use self::examine::examine;
use self::{
    admin::ClusterGauges, eds::Parting, endpoints_file::PoolFile, processes::EnvoyProcesses,
};
use crate::agent::{
    balancers::{bridge::Bridge, target::DesiredBackend},
    clock,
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
    /// The pools of the shared list. A cluster reads the one of its `service_name`, or else of its
    /// name.
    pools: Vec<String>,
    /// The address of the admin port.
    admin: String,
}

fn name() -> String {
    "envoy".into()
}

impl EnvoySettings {
    /// The pool of a listed backend. A backend that names none has one only if there is a single
    /// pool.
    fn pool_of<'a>(&'a self, target: &'a DesiredBackend) -> Option<&'a String> {
        if !target.is_listed {
            return None;
        }
        let only = if self.pools.len() == 1 {
            self.pools.first()
        } else {
            None
        };
        target.pool.as_ref().or(only)
    }
}

struct Envoy {
    bridge: Bridge,
    settings: EnvoySettings,
    pools: BTreeMap<String, PoolFile>,
    /// The pools have had the fleet's state.
    is_steered: bool,
    /// The list or Envoy's endpoints may have changed since the files were rendered.
    is_stale: bool,
    gauges: ClusterGauges,
    /// When the endpoints were last read, and their number. The time is `None` after a fault.
    read_at: Option<Instant>,
    size: usize,
    /// The gauges' numbers of endpoints at that time; empty once someone has asked for fresh
    /// counts.
    members_read: String,
    /// When Envoy last started, or a pool that it had loaded changed.
    changed_at: Instant,
    /// Envoy has answered since the agent started or saw it stop, so it may have requests open.
    has_answered: bool,
    processes: EnvoyProcesses,
    /// The addresses that an order takes out of one pool and leaves in another. A socket does not
    /// show its pool.
    shared: BTreeSet<SocketAddr>,
}

pub(super) async fn run(bridge: Bridge, settings: EnvoySettings) {
    let mut envoy = Envoy::new(bridge, settings);
    let fault = envoy.make_files().err().map(unwritable);
    envoy.bridge.log(fault);
    // Envoy is read before the first write. Otherwise a restart of the agent would lift the
    // verdicts for a moment.
    envoy.has_answered = envoy.read(false).await.is_ok(); // the first poll reports a fault
    for file in envoy.pools.values_mut() {
        file.pool.adopt_loaded();
    }
    loop {
        envoy.poll().await;
        if !envoy.bridge.wait(envoy.pause()).await {
            break;
        }
    }
    let fault = envoy.lift_verdicts().err().map(unwritable);
    envoy.bridge.log(fault);
}

fn unwritable(error: impl Display) -> String {
    format!("cannot write the endpoint files: {error}")
}

impl Envoy {
    fn new(mut bridge: Bridge, settings: EnvoySettings) -> Self {
        bridge.follow_only_list(Some(settings.pools.iter().cloned().collect()));
        let pool = |name: &String| (name.clone(), PoolFile::new(name, &settings.endpoints));
        Self {
            bridge,
            pools: settings.pools.iter().map(pool).collect(),
            settings,
            is_steered: false,
            is_stale: true,
            gauges: ClusterGauges::default(),
            read_at: None,
            members_read: String::new(),
            changed_at: clock::now(),
            size: 0,
            has_answered: false,
            processes: EnvoyProcesses::default(),
            shared: BTreeSet::new(),
        }
    }

    /// Creates the missing files, without which Envoy does not start.
    fn make_files(&mut self) -> io::Result<()> {
        if self.bridge.is_observing() {
            return Ok(());
        }
        files::create_dir(&self.settings.endpoints)?;
        for (name, pool) in self
            .pools
            .iter_mut()
            .filter(|(_, pool)| !pool.file.path().exists())
        {
            pool.file
                .settle(eds::endpoints(name, &[], &Parting::new()).as_bytes())?;
        }
        Ok(())
    }

    async fn poll(&mut self) {
        let queries = self.bridge.take_queries();
        let has_changed = self.bridge.refresh();
        let written = match has_changed {
            Some(has_changed) => self.follow(has_changed),
            None if self.bridge.is_adrift() => self.lift_verdicts().map(|()| false),
            None => Ok(false),
        };
        let has_news = has_changed != Some(false) || !matches!(written, Ok(false));
        let mut fault = written.err().map(unwritable);
        match self.read(!queries.is_empty()).await {
            Ok(has_read) => {
                self.has_answered = true;
                if has_news || has_read || self.bridge.awaited_after().is_some() {
                    self.report(fault.as_deref());
                }
            }
            Err(error) => {
                let silence = self.on_silence(&error, fault.as_deref());
                fault.get_or_insert(silence);
            }
        }
        self.bridge.log(fault);
    }

    /// Renders the files that are out of date, and returns whether that has changed anything.
    fn follow(&mut self, has_changed: bool) -> io::Result<bool> {
        if has_changed {
            self.list_backends();
        }
        let sees_sockets = matches!(self.processes, EnvoyProcesses::Seen(_));
        let needs_envoy_counter = |address: &SocketAddr| {
            self.has_answered && (!sees_sockets || self.shared.contains(address))
        };
        // It stays set if a write fails, so that the next poll tries again.
        let was_stale = std::mem::replace(&mut self.is_stale, true);
        let mut has_rendered = false;
        for file in self.pools.values_mut() {
            let was_modified = file.file.take_touch();
            if was_modified || was_stale {
                let was_loaded = file.pool.is_loaded();
                let difference = file.write(&self.bridge.node, needs_envoy_counter)?;
                has_rendered |=
                    difference != file.difference || was_loaded != file.pool.is_loaded();
                file.difference = difference;
            }
        }
        self.is_stale = false;
        if has_rendered {
            self.changed_at = clock::now();
        }
        Ok(has_rendered)
    }

    /// Gives each pool its backends.
    fn list_backends(&mut self) {
        let has = |it: &DesiredBackend| {
            self.settings
                .pool_of(it)
                .is_some_and(|pool| self.pools.contains_key(pool))
        };
        let mut targets = self.bridge.listed_targets(has);
        targets.retain(|target| has(target));
        let mut listed = BTreeSet::new();
        let mut ordered = BTreeSet::new();
        let mut others = BTreeSet::new();
        for target in &targets {
            let Some(address) = target.address else {
                continue;
            };
            listed.insert((address, target.name.clone()));
            if target.is_ordered() {
                ordered.insert(address);
            } else {
                others.insert(address);
            }
        }
        self.bridge.witness.ledger.set_listed(listed);
        self.shared = ordered.intersection(&others).copied().collect();
        for file in self.pools.values_mut() {
            file.pool.listed.clear();
        }
        for target in targets {
            if let Some(file) = self
                .settings
                .pool_of(&target)
                .and_then(|pool| self.pools.get_mut(pool))
            {
                file.pool.listed.push(target);
            }
        }
        self.is_stale = true;
        self.is_steered = true;
    }

    /// Reports an Envoy that has not answered, and returns the text for the log. `fault` says why
    /// the files cannot be written.
    fn on_silence(&mut self, error: &io::Error, write_error: Option<&str>) -> String {
        self.read_at = None;
        if !self.processes.is_any_alive() {
            self.processes.search(&self.settings.endpoints);
        }
        if self.processes != EnvoyProcesses::Gone {
            let reason = format!("Envoy does not answer at {}: {error}", self.settings.admin);
            self.bridge
                .report_silence(BalancerCondition::Unreachable, reason);
            return format!("Envoy does not answer, and drains wait for it: {error}");
        }
        // A stopped Envoy has no connections and reads the files when it starts.
        if self.has_answered {
            self.has_answered = false;
            for file in self.pools.values_mut() {
                file.pool.forget_endpoints();
            }
            self.is_stale = true;
        }
        match write_error {
            Some(error_text) => self
                .bridge
                .report_silence(BalancerCondition::Outdated, error_text),
            None if self.is_steered => self.bridge.report_stopped("Envoy does not run"),
            None => self.bridge.report_unsteered(),
        }
        format!("Envoy does not run: {error}")
    }

    fn lift_verdicts(&mut self) -> io::Result<()> {
        if self.bridge.is_observing() {
            return Ok(());
        }
        for file in self.pools.values_mut() {
            file.lift_verdicts()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, sync::Arc};

    use phalanx::{Cluster, Config, lb::Fleet};
    use tokio::sync::watch;

    use super::*;
    use crate::agent::{
        Names,
        balancers::{health_reports::Findings, shared_handles::LocalNode},
    };

    #[tokio::test]
    async fn a_file_that_cannot_be_restored_is_tried_at_every_poll() {
        let dir = tempfile::tempdir().unwrap();
        let cluster = Cluster::new(Config::default()).unwrap();
        let fleet = Fleet::attach(&cluster).unwrap();
        let names = Names::new(&fleet);
        let node = LocalNode {
            unwritten: watch::Sender::default(),
            leaving: watch::Sender::default(),
            cluster,
            fleet,
            findings: Findings::default(),
            resolved: names.changes(),
            names,
            checks: Vec::new().into(),
            shared_pools: Arc::default(),
            inboxes: Arc::default(),
            health_changes: Arc::default(),
            ended: watch::channel(false).1,
        };
        let settings = EnvoySettings {
            name: name(),
            endpoints: dir.path().into(),
            pools: vec!["web".into()],
            admin: String::new(),
        };
        let mut envoy = Envoy::new(Bridge::new(&node, "envoy", None), settings);
        envoy.make_files().unwrap();
        envoy.follow(false).unwrap();
        let path = dir.path().join(eds::file_name("web"));
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        assert!(envoy.follow(false).is_err());
        assert!(envoy.follow(false).is_err(), "the fault lasts");
    }
}
