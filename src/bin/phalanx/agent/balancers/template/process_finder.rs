//! Finds the processes of the program that reads a generated file, and their connections. Blocks,
//! and changes nothing.
//!
//! Several instances of one program are told apart by `pid-file`. nginx needs none if the agent can
//! read which instance includes the target. Only nginx's old workers are recognised; those of
//! another program hold a drain only while they have a connection.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
};

use phalanx::for_command::cold::ColdSort as _;

use super::{TemplateSettings, nginx, nginx_config::ConfigPlace};
use crate::agent::balancers::{
    mounts::{self, MountedFile},
    process::{HostProcess, in_any_listing},
    sockets::{connections_beside, connections_of},
    witness::Census,
};

/// Linux keeps this many bytes of a process's name.
const NAME_MAX: usize = 15;

const UNNAMED: &str = "the agent sees no process of the program, so it may miss connections; \
    set `process`, and run the agent in the program's PID namespace, or set `balancer = false` if it is none";

/// The way to recognise a program's processes.
#[derive(Default)]
pub(super) struct Finder {
    name: Option<String>,
    pub(super) is_nginx: bool,
    pid_file: Option<PathBuf>,
    target: PathBuf,
    /// The main processes that the pid file has named or that read the target, each with its
    /// process group.
    masters: BTreeMap<HostProcess, Option<u32>>,
    /// The process groups of those that have ended. nginx's workers go on serving when their master
    /// is killed.
    orphaned: BTreeSet<Option<u32>>,
    /// The processes of the last search, the oldest first.
    found: Vec<HostProcess>,
    /// All processes of the same name when the program last ran, if it has a pid file.
    known: Vec<HostProcess>,
    /// The place of the configuration with which nginx last ran.
    config: Option<ConfigPlace>,
    /// This run of the agent has seen the program.
    pub(super) has_run: bool,
    pub(super) doubt: Option<SearchDoubt>,
}

/// The reason why the program may run although the last search has not found it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SearchDoubt {
    /// Several nginx run whose configurations cannot be read, so any of them may be the program.
    Ambiguous,
    /// The program is starting again: nginx has no master yet, or the pid file is not written.
    Starting,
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
            ..Self::default()
        }
    }

    /// Whether the program has a name, and the last search has not found it.
    pub(super) const fn is_missing(&self) -> bool {
        self.name.is_some() && self.found.is_empty()
    }

    /// Whether the oldest process or the newest has ended, as they do after a stop and after a
    /// reload.
    pub(super) fn has_changed(&self) -> bool {
        self.found
            .first()
            .into_iter()
            .chain(self.found.last())
            .any(|process| !process.is_alive())
    }

    /// Searches the processes, and returns the ids of nginx's workers that accept requests.
    pub(super) fn accepting(&mut self) -> BTreeSet<u32> {
        self.search();
        self.titled(nginx::ACCEPTING)
    }

    fn titled(&self, title: &str) -> BTreeSet<u32> {
        self.found
            .iter()
            .filter(|process| process.title() == title)
            .map(|process| process.id)
            .collect()
    }

    pub(super) fn take_census(&mut self) -> Census {
        let mut census = Census {
            current: self.accepting(),
            old: self.titled(nginx::RETIRING),
            ..Census::default()
        };
        if self.is_missing() {
            return census;
        }
        census.unseen = self.lack_of_sight();
        // nginx's master has no connections to backends, and only root may read its sockets.
        let serving: Vec<_> = self
            .found
            .iter()
            .copied()
            .filter(|it| !nginx::is_master(*it))
            .collect();
        // systemd's `ProcSubset=pid` hides `/proc/net`, and `ProtectProc` other users' processes.
        let open = match connections_of(&serving) {
            Ok(open) if !self.found.is_empty() => Ok(open),
            _ => connections_beside(&self.found),
        };
        match open {
            Ok(open) => census.open = open,
            Err(error) => {
                census.fault = Some(format!(
                    "the agent cannot read the connections in /proc ({error})"
                ));
            }
        }
        census
    }

    /// The reason why the processes of the last search say nothing about the file.
    fn lack_of_sight(&self) -> Option<String> {
        if self.found.is_empty() {
            return Some(UNNAMED.into());
        }
        // `command` may copy the file into place.
        (self.pid_file.is_some() && self.has_other_file()).then(|| self.not_included())
    }

    /// Fails if a reload cannot give the target, as it is now, to the processes of the last search.
    pub(super) fn check_reading(&self) -> Result<(), String> {
        let mount = self
            .found
            .first()
            .and_then(|main| mounts::mounted_file(*main, &self.target));
        if mount == Some(MountedFile::Replaced) {
            return Err(mounts::remedy(&self.target));
        }
        if self.pid_file.is_none() && self.has_other_file() {
            Err(self.not_included())
        } else {
            Ok(())
        }
    }

    /// Whether any process with the program's name has the target mounted by itself.
    pub(super) fn is_target_mounted(&self) -> bool {
        self.namesakes()
            .into_iter()
            .any(|process| mounts::mounted_file(process, &self.target).is_some())
    }

    fn has_other_file(&self) -> bool {
        let mut masters = self.masters.keys().filter(|it| nginx::is_master(**it));
        masters.any(|master| nginx::reads(*master, &self.target) == Some(false))
    }

    fn not_included(&self) -> String {
        format!(
            "nginx does not include {} itself; include it, and not a copy",
            self.target.display()
        )
    }

    fn namesakes(&self) -> Vec<HostProcess> {
        if self.name.is_none() && !self.is_nginx {
            return Vec::new();
        }
        HostProcess::named(|name| self.is_own_name(name))
    }

    fn is_own_name(&self, other: &str) -> bool {
        match &self.name {
            Some(name) => other.as_bytes() == &name.as_bytes()[..name.len().min(NAME_MAX)],
            None => self.is_nginx && nginx::is_name(other),
        }
    }

    fn is_nginx_starting(&self) -> bool {
        in_any_listing(
            |name| self.is_own_name(name),
            |listed| {
                listed
                    .iter()
                    .any(|process| nginx::is_starting(*process, &self.target))
            },
        )
    }

    pub(super) fn is_in_first_start(&self) -> bool {
        self.is_nginx && !self.has_run && self.is_nginx_starting()
    }

    /// Whether an nginx counts only because it is the sole one.
    pub(super) fn is_guessing(&self) -> bool {
        self.is_nginx && self.masters.is_empty() && !self.found.is_empty()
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
            self.find_running(); // it may have become a master in between
        }
    }

    /// A process that has appeared since the program stopped may be the program, before it has
    /// written its pid file.
    fn look_for_newcomer(&mut self) {
        let namesakes = self.namesakes();
        let is_known = |it: &HostProcess| {
            self.known.contains(it) || it.parent().is_some_and(|it| self.known.contains(&it))
        };
        if !self.found.is_empty() {
            self.known = namesakes;
        } else if !namesakes.iter().all(is_known) {
            self.doubt = Some(SearchDoubt::Starting);
        }
    }

    fn find_running(&mut self) {
        self.found = self.namesakes();
        self.found.cold_sort();
        let candidate = self.master_with_last_config();
        if self.is_nginx || self.pid_file.is_some() {
            let masters = self.find_masters();
            let is_own = |process: &HostProcess| {
                masters.contains(process)
                    || process
                        .parent()
                        .is_some_and(|parent| masters.contains(&parent))
                    || (self.orphaned.contains(&process.group()) && nginx::is_orphan(*process))
            };
            self.found = self.found.iter().copied().filter(is_own).collect();
        }
        if let Some(oldest) = self.found.first() {
            self.has_run = true;
            self.config = nginx::config_place(*oldest).or(self.config.take());
        } else if self.doubt.is_none() && candidate.is_some_and(nginx::is_master) {
            // nginx still runs, but is not known to read the target. That must not count as a stop.
            self.has_run = false;
        }
    }

    fn master_with_last_config(&self) -> Option<HostProcess> {
        let last = self.config.as_ref()?;
        self.found
            .iter()
            .copied()
            .find(|process| nginx::config_place(*process).as_ref() == Some(last))
    }

    /// The program's main processes. There are two while nginx upgrades its binary.
    fn find_masters(&mut self) -> BTreeSet<HostProcess> {
        let ended = self.masters.iter().filter(|(master, _)| !master.is_alive());
        self.orphaned.extend(ended.map(|(_, group)| *group));
        self.masters.retain(|master, _| master.is_alive());
        let named = self
            .pid_file
            .as_ref()
            .map(|file| fs::read_to_string(file).unwrap_or_default());
        let mut unreadable = Vec::new();
        for process in &self.found {
            let is_master = match &named {
                _ if self.masters.contains_key(process) => continue,
                Some(id) => Some(id.trim().parse() == Ok(process.id)),
                None => nginx::reads(*process, &self.target),
            };
            match is_master {
                Some(true) => _ = self.masters.insert(*process, process.group()),
                Some(false) => {}
                None => unreadable.push(*process),
            }
        }
        // A lone nginx whose configuration cannot be read counts, unless the agent has known
        // another.
        let knows_none = self.masters.is_empty() && self.orphaned.is_empty();
        self.doubt = (knows_none && unreadable.len() > 1).then_some(SearchDoubt::Ambiguous);
        if knows_none && unreadable.len() == 1 {
            return unreadable.into_iter().collect();
        }
        self.masters.keys().copied().collect()
    }
}
