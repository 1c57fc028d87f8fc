//! Finds the processes of the balancer that reads a generated file, and their connections. Blocks,
//! and changes nothing.
//!
//! `pid-file` distinguishes several instances of one balancer. nginx needs none if the agent can
//! read which instance includes the target. Only nginx's old workers are recognised. The old
//! workers of another balancer block a drain only while they have a connection.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::PathBuf,
};

use phalanx::for_command::cold::ColdSort as _;

use super::{
    TemplateSettings, nginx,
    nginx_config::{ConfigPlace, Inclusion},
    nginx_workers::{NginxWorkers, WorkerConfig},
};
use crate::agent::balancers::{
    address_ledger::UpstreamConnection,
    mounts::{self, MountedFile},
    process::{HostProcess, in_any_listing},
    sockets::{connections_beside, connections_of},
    witness::Census,
};

/// The maximum length in bytes of a process's name on Linux.
const NAME_MAX: usize = 15;

const UNNAMED: &str = "the agent sees no process of the program, so it may miss connections; \
    set `process`, and run the agent in the program's PID namespace, or set `balancer = false` if it is none";

const UNREADABLE: &str = "the agent cannot read nginx's configuration, so it cannot tell whether nginx \
    includes the file; run the agent as root, or set `loaded`";

/// Recognises a balancer's processes, and remembers the results of earlier searches.
#[derive(Default)]
pub(super) struct Finder {
    name: Option<String>,
    pub(super) is_nginx: bool,
    pid_file: Option<PathBuf>,
    target: PathBuf,
    /// The balancer itself reports which file it has loaded.
    has_loaded_url: bool,
    /// The main processes that the pid file has named or that read the target, each with its
    /// process group.
    masters: BTreeMap<HostProcess, Option<u32>>,
    /// The process groups of the main processes that have ended. nginx's workers go on serving when
    /// their master is killed.
    orphaned: BTreeSet<Option<u32>>,
    /// The processes of the last search, the oldest first.
    found: Vec<HostProcess>,
    /// All processes of the same name when the balancer last ran.
    known: Vec<HostProcess>,
    /// The location of the configuration with which nginx last ran.
    config: Option<ConfigPlace>,
    workers: NginxWorkers,
    /// The file that nginx's workers had at the last snapshot.
    pub(super) worker_config: WorkerConfig,
    /// This run of the agent has seen the balancer.
    pub(super) has_run: bool,
    pub(super) doubt: Option<SearchDoubt>,
}

/// The reason why the balancer may run although the last search has not found it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SearchDoubt {
    /// Several nginx run whose configurations cannot be read, so any of them may be the balancer.
    Ambiguous,
    /// The balancer is starting again: nginx has no master yet, or the pid file is not written.
    Starting,
    /// An nginx runs that may be the balancer, and its configuration is missing the target.
    NotIncluded,
}

impl Finder {
    pub(super) fn new(settings: &TemplateSettings) -> Self {
        let TemplateSettings {
            process,
            pid_file,
            target,
            ..
        } = settings.clone();
        Self {
            name: process,
            is_nginx: settings.is_nginx(),
            pid_file,
            target,
            has_loaded_url: settings.loaded.is_some(),
            ..Self::default()
        }
    }

    /// Whether the last search has not found the balancer, although it would recognise its
    /// processes.
    pub(super) fn is_missing(&self) -> bool {
        let is_include_missing =
            self.doubt == Some(SearchDoubt::NotIncluded) && !self.has_loaded_url;
        self.found.is_empty() && (self.name.is_some() || is_include_missing)
    }

    /// Whether the oldest process or the newest has ended, as they do after a stop and after a
    /// reload.
    pub(super) fn has_changed(&self) -> bool {
        let oldest_and_newest = [self.found.first(), self.found.last()];
        oldest_and_newest
            .into_iter()
            .flatten()
            .any(|process| !process.is_alive())
    }

    /// Searches the processes, and returns the ids of nginx's workers that a reload must replace.
    pub(super) fn prepare_reload(&mut self) -> BTreeSet<u32> {
        self.search();

        let accepting = self.titled(nginx::ACCEPTING);
        self.workers.on_reload(&accepting, &self.target);
        ids(&accepting)
    }

    /// Lets only the workers that have the target's current version count as loaded.
    pub(super) fn require_current_file(&mut self) {
        self.workers.forget_outdated(&self.target);
    }

    fn titled(&self, title: &str) -> BTreeSet<HostProcess> {
        self.found
            .iter()
            .copied()
            .filter(|process| process.title() == title)
            .collect()
    }

    pub(super) fn take_census(&mut self) -> Census {
        self.search();
        let accepting = self.titled(nginx::ACCEPTING);
        self.worker_config = self.examine_workers(&accepting);

        let mut snapshot = Census {
            current: ids(&accepting),
            old: ids(&self.titled(nginx::RETIRING)),
            ..Census::default()
        };

        if self.is_missing() {
            return snapshot;
        }

        snapshot.unseen = self.lack_of_sight();
        match self.read_connections() {
            Ok(connections) => snapshot.open = connections,
            Err(error) => {
                let message = format!("the agent cannot read the connections in /proc ({error})");
                snapshot.fault = Some(message);
            }
        }

        snapshot
    }

    /// The connections of the balancer's processes, or else all those of their network namespace.
    fn read_connections(&self) -> io::Result<BTreeSet<UpstreamConnection>> {
        // nginx's master has no connections to backends, and only root may read its sockets.
        let mut serving = self.found.clone();
        serving.retain(|process| !nginx::is_master(*process));

        // systemd's `ProcSubset=pid` hides `/proc/net`, and `ProtectProc` other users' processes.
        match connections_of(&serving) {
            Ok(connections) if !self.found.is_empty() => Ok(connections),
            _ => connections_beside(&self.found),
        }
    }

    fn examine_workers(&mut self, accepting: &BTreeSet<HostProcess>) -> WorkerConfig {
        // There is nothing to load yet.
        if !self.target.exists() {
            return WorkerConfig::Loaded;
        }

        // With a pid file, `command` may copy the target into place, and may modify the copy.
        let may_copy = self.pid_file.is_some();
        match self.workers.examine(accepting, &self.target) {
            WorkerConfig::Unreadable if self.has_loaded_url => WorkerConfig::Loaded,
            WorkerConfig::NotIncluded if may_copy && self.has_loaded_url => WorkerConfig::Copy,
            WorkerConfig::Copy if !may_copy => WorkerConfig::NotIncluded,
            config => config,
        }
    }

    /// The reason why the processes of the last snapshot prove nothing about the file.
    fn lack_of_sight(&self) -> Option<String> {
        if self.found.is_empty() {
            return Some(UNNAMED.into());
        }

        match self.worker_config {
            WorkerConfig::Unreadable => Some(UNREADABLE.into()),
            WorkerConfig::Copy => Some(format!(
                "nginx does not include {} itself; include it, and not a copy",
                self.target.display()
            )),
            _ => None,
        }
    }

    /// Fails if a reload cannot give the target, as it is now, to the processes of the last search.
    pub(super) fn check_reading(&self) -> Result<(), String> {
        // A balancer that does not run reads the file when it starts.
        let Some(&main) = self.found.first() else {
            return Ok(());
        };

        if mounts::mounted_file(main, &self.target) == Some(MountedFile::Replaced) {
            return Err(mounts::remedy(&self.target));
        }

        self.check_inclusion()
    }

    /// Fails if the last snapshot has found that nginx runs without the target.
    pub(super) fn check_inclusion(&self) -> Result<(), String> {
        let is_absent = self.is_missing() && self.doubt == Some(SearchDoubt::NotIncluded);
        if !is_absent && self.worker_config != WorkerConfig::NotIncluded {
            return Ok(());
        }

        Err(format!(
            "nginx runs, but does not include {}; include that file itself, and reload nginx",
            self.target.display()
        ))
    }

    /// Whether any process with the balancer's name has the target mounted as a single file.
    pub(super) fn is_target_mounted(&self) -> bool {
        self.namesakes()
            .into_iter()
            .any(|process| mounts::mounted_file(process, &self.target).is_some())
    }

    fn namesakes(&self) -> Vec<HostProcess> {
        if self.name.is_none() && !self.is_nginx {
            return Vec::new();
        }

        HostProcess::named(|name| self.is_own_name(name))
    }

    fn is_own_name(&self, other: &str) -> bool {
        match &self.name {
            Some(name) => {
                let truncated_len = name.len().min(NAME_MAX);
                other.as_bytes() == &name.as_bytes()[..truncated_len]
            }
            None => self.is_nginx && nginx::is_name(other),
        }
    }

    fn is_nginx_starting(&self) -> bool {
        let is_starting = |process: &HostProcess| nginx::is_starting(*process, &self.target);

        in_any_listing(
            |name| self.is_own_name(name),
            |processes| processes.iter().any(is_starting),
        )
    }

    pub(super) fn is_in_first_start(&self) -> bool {
        self.is_nginx && !self.has_run && self.is_nginx_starting()
    }

    fn search(&mut self) {
        self.find_running();

        if self.pid_file.is_some() && !self.is_nginx {
            self.look_for_newcomer();
        }

        // With `master_process off`, an nginx never gets a title. Such a process must not delay a
        // running one's reloads.
        let has_nginx_stopped = self.is_nginx && self.has_run && self.found.is_empty();
        if !has_nginx_stopped {
            return;
        }

        if self.is_nginx_starting() {
            self.doubt = Some(SearchDoubt::Starting);
        } else {
            // A starting process may have become a master in between.
            self.find_running();
        }
    }

    /// Treats the balancer as starting if a process has appeared since it stopped. That process may
    /// be the balancer, before it has written its pid file.
    fn look_for_newcomer(&mut self) {
        let same_name = self.namesakes();
        if self.found.is_empty() && !same_name.iter().all(|process| self.was_seen(*process)) {
            self.doubt = Some(SearchDoubt::Starting);
        }
    }

    /// Whether a process or its parent existed when the balancer last ran.
    fn was_seen(&self, process: HostProcess) -> bool {
        if self.known.contains(&process) {
            return true;
        }

        let parent = process.parent();
        parent.is_some_and(|parent| self.known.contains(&parent))
    }

    fn find_running(&mut self) {
        let mut same_name = self.namesakes();
        same_name.cold_sort();
        self.found.clone_from(&same_name);

        if self.is_nginx || self.pid_file.is_some() {
            let masters = self.find_masters();
            let orphaned = &self.orphaned;
            self.found
                .retain(|process| belongs_to_instance(*process, &masters, orphaned));
        }

        if let Some(oldest) = self.found.first() {
            self.has_run = true;
            if let Some(location) = nginx::config_place(*oldest) {
                self.config = Some(location);
            }
            self.known = same_name;
        } else if self.has_run && same_name.iter().any(|process| self.is_successor(*process)) {
            // An nginx that has returned without the target has not stopped.
            let uncertainty = match self.pid_file {
                Some(_) => SearchDoubt::Starting,
                None => SearchDoubt::NotIncluded,
            };
            self.doubt.get_or_insert(uncertainty);
        }
    }

    /// Whether a process is a master with the main file of the nginx that last ran.
    fn is_successor(&self, process: HostProcess) -> bool {
        let (Some(last), Some(location)) = (&self.config, nginx::config_place(process)) else {
            return false;
        };

        // A container has another root after each restart. A container that ran beside nginx is not
        // its successor.
        let is_new_container = self.pid_file.is_none() && !self.known.contains(&process);
        location == *last || (is_new_container && location.main == last.main)
    }

    /// The balancer's main processes. There are two while nginx upgrades its binary.
    fn find_masters(&mut self) -> BTreeSet<HostProcess> {
        self.forget_ended_masters();

        let pid_file = self.pid_file.as_ref();
        let pid_text = pid_file.map(|file| fs::read_to_string(file).unwrap_or_default());

        let mut unreadable = Vec::new();
        let mut is_target_missing = false;
        for process in self.found.iter().copied() {
            if self.masters.contains_key(&process) {
                continue;
            }

            if let Some(id) = &pid_text {
                if id.trim().parse() == Ok(process.id) {
                    self.masters.insert(process, process.group());
                }
            } else if nginx::is_master(process) {
                match self.workers.inclusion(process, &self.target) {
                    Inclusion::Direct(_) => {
                        self.masters.insert(process, process.group());
                    }
                    Inclusion::Copy => is_target_missing |= self.name.is_some(),
                    Inclusion::Absent => is_target_missing = true,
                    Inclusion::Unreadable => unreadable.push(process),
                }
            }
        }

        self.doubt = None;
        let has_known_master = !self.masters.is_empty() || !self.orphaned.is_empty();
        if has_known_master {
            return self.masters.keys().copied().collect();
        }

        // A lone nginx whose configuration cannot be read counts, since the agent has known no
        // other.
        if unreadable.len() == 1 {
            return unreadable.into_iter().collect();
        }

        if !unreadable.is_empty() {
            self.doubt = Some(SearchDoubt::Ambiguous);
        } else if is_target_missing && !self.has_run {
            self.doubt = Some(SearchDoubt::NotIncluded);
        }

        BTreeSet::new()
    }

    /// Removes the masters that have ended, and remembers their process groups.
    fn forget_ended_masters(&mut self) {
        for (master, group) in &self.masters {
            if !master.is_alive() {
                self.orphaned.insert(*group);
            }
        }

        self.masters.retain(|master, _| master.is_alive());
    }
}

/// Whether a process is one of the `masters`, a child of one, or a worker that has outlived its
/// master.
fn belongs_to_instance(
    process: HostProcess,
    masters: &BTreeSet<HostProcess>,
    orphaned_groups: &BTreeSet<Option<u32>>,
) -> bool {
    if masters.contains(&process) {
        return true;
    }

    if let Some(parent) = process.parent()
        && masters.contains(&parent)
    {
        return true;
    }

    orphaned_groups.contains(&process.group()) && nginx::is_orphan(process)
}

fn ids(processes: &BTreeSet<HostProcess>) -> BTreeSet<u32> {
    processes.iter().map(|process| process.id).collect()
}
