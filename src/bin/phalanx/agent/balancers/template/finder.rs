//! Finds the processes of the program that reads a generated file, and their connections. Blocks, and changes nothing.
//!
//! Several instances of one program are told apart by `pid-file`. nginx needs none if the agent can read which instance
//! includes the target. Only nginx's old workers are recognised; those of another program hold a drain only while they have a
//! connection.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
};

use super::{TemplateSettings, nginx};
use crate::agent::balancers::{
    process::HostProcess,
    sockets::{connections_beside, connections_of},
    witness::Census,
};

/// Linux keeps this many bytes of a process's name.
const NAME_MAX: usize = 15;

/// The way to recognise a program's processes.
#[derive(Default)]
pub(super) struct Finder {
    name: Option<String>,
    pub(super) is_nginx: bool,
    pid_file: Option<PathBuf>,
    target: PathBuf,
    /// The main processes that the pid file has named or that read the target, each with its process group.
    masters: BTreeMap<HostProcess, Option<u32>>,
    /// The process groups of those that have ended. nginx's workers go on serving when their master is killed.
    orphaned: BTreeSet<Option<u32>>,
    /// The processes of the last search, the oldest first.
    found: Vec<HostProcess>,
    /// This run of the agent has seen the program.
    pub(super) has_run: bool,
}

impl Finder {
    pub(super) fn new(settings: &TemplateSettings) -> Self {
        let TemplateSettings { process, pid_file, target, .. } = settings.clone();
        Self { name: process, is_nginx: settings.is_nginx(), pid_file, target, ..Self::default() }
    }

    /// Whether the program has a name, and the last search has not found it.
    pub(super) const fn is_missing(&self) -> bool {
        self.name.is_some() && self.found.is_empty()
    }

    /// Whether the oldest process or the newest has ended, as they do after a stop and after a reload.
    pub(super) fn has_changed(&self) -> bool {
        self.found.first().into_iter().chain(self.found.last()).any(|process| !process.is_alive())
    }

    /// Searches the processes, and returns the ids of nginx's workers that accept requests.
    pub(super) fn accepting(&mut self) -> BTreeSet<u32> {
        self.search();
        self.titled(nginx::ACCEPTING)
    }

    fn titled(&self, title: &str) -> BTreeSet<u32> {
        self.found.iter().filter(|process| process.title() == title).map(|process| process.id).collect()
    }

    pub(super) fn take_census(&mut self) -> Census {
        let mut census =
            Census { current: self.accepting(), old: self.titled(nginx::RETIRING), ..Census::default() };
        if self.is_missing() {
            return census;
        }
        // systemd's `ProcSubset=pid` hides `/proc/net`, and `ProtectProc` other users' processes.
        let open = match connections_of(&self.found) {
            Ok(open) if !self.found.is_empty() => Ok(open),
            _ => connections_beside(&self.found),
        };
        match open {
            Ok(open) => census.open = open,
            Err(error) => {
                census.fault = Some(format!("the agent cannot read the connections in /proc ({error})"));
            }
        }
        census
    }

    fn search(&mut self) {
        self.found = match &self.name {
            Some(name) => {
                HostProcess::named(|it| it.as_bytes() == &name.as_bytes()[..name.len().min(NAME_MAX)])
            }
            None if self.is_nginx => HostProcess::named(nginx::is_name),
            None => Vec::new(),
        };
        self.found.sort();
        if self.is_nginx || self.pid_file.is_some() {
            let masters = self.find_masters();
            let is_own = |process: &HostProcess| {
                masters.contains(process)
                    || process.parent().is_some_and(|parent| masters.contains(&parent))
                    || (self.orphaned.contains(&process.group()) && nginx::is_orphan(*process))
            };
            self.found = self.found.iter().copied().filter(is_own).collect();
        }
        self.has_run |= !self.found.is_empty();
    }

    /// The program's main processes. There are two while nginx upgrades its binary.
    fn find_masters(&mut self) -> BTreeSet<HostProcess> {
        let ended = self.masters.iter().filter(|(master, _)| !master.is_alive());
        self.orphaned.extend(ended.map(|(_, group)| *group));
        self.masters.retain(|master, _| master.is_alive());
        let named = self.pid_file.as_ref().map(|file| fs::read_to_string(file).unwrap_or_default());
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
        // A lone nginx whose configuration cannot be read counts, unless the agent has known another.
        if unreadable.len() == 1 && self.masters.is_empty() && self.orphaned.is_empty() {
            return unreadable.into_iter().collect();
        }
        self.masters.keys().copied().collect()
    }
}
