//! Finds the processes of the balancer that reads a generated file (the *target*), and their
//! connections. Blocks.
//!
//! `pid-file` distinguishes several instances of one balancer. nginx needs none if the agent can
//! read which instance includes the target. Only nginx's old workers are recognised. The old
//! workers of another balancer block a drain only while they have a connection.
//!
//! A *master* is the main process of any balancer. nginx's *accepting* workers are those that no
//! reload has replaced, and its *old* workers are the others.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::PathBuf,
};

use super::{
    TemplateSettings, nginx,
    nginx_config::{ConfigLocation, Inclusion},
    nginx_mark::{self, HeldMark, Mark, OpenMarks},
    nginx_proof::{self, HIDDEN_MARK_MESSAGE, NO_MARK_MESSAGE, NginxProof},
    nginx_upstreams::AddressUses,
};
use crate::agent::balancers::{
    address_ledger::UpstreamConnection,
    drain_tracker::ProcessSnapshot,
    mounts::{self, MountedFile},
    process::{HostProcess, in_any_listing},
    sockets::{namespace_connections, owned_connections},
};

/// The maximum length in bytes of a process's name on Linux.
const PROCESS_NAME_LEN_MAX: usize = 15;

const NO_PROCESS_MESSAGE: &str = "the agent sees no process of the program, so it may miss connections; \
    set `process`, and run the agent in the program's PID namespace, or set `balancer = false` if it is none";

/// Recognises a balancer's processes, and remembers the results of earlier searches.
#[derive(Default)]
pub(super) struct ProcessFinder {
    name: Option<String>,
    pub(super) is_nginx: bool,
    pid_file: Option<PathBuf>,
    target: PathBuf,
    /// Whether the balancer itself reports which file it has loaded.
    has_loaded_url: bool,
    /// The main processes that the pid file has named or that read the target, each with its
    /// process group.
    masters: BTreeMap<HostProcess, Option<u32>>,
    /// The process groups of the main processes that have ended. nginx's workers go on serving when
    /// their master is killed.
    orphaned_groups: BTreeSet<Option<u32>>,
    /// The processes of the last search, the oldest first.
    processes: Vec<HostProcess>,
    /// All processes of the same name when the balancer last ran.
    last_same_name_processes: Vec<HostProcess>,
    /// The location of the configuration with which nginx last ran.
    config_location: Option<ConfigLocation>,
    marks: OpenMarks,
    /// The file that nginx ran at the last snapshot.
    pub(super) proof: NginxProof,
    /// Whether this run of the agent has seen the balancer.
    pub(super) has_run: bool,
    pub(super) uncertainty: Option<SearchUncertainty>,
}

/// The reason why the balancer may run although the last search has not found it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SearchUncertainty {
    /// Several nginx run whose configurations cannot be read, so any of them may be the balancer.
    Ambiguous,
    /// The balancer is starting again: nginx has no master yet, or the pid file is not written.
    Starting,
    /// An nginx runs that may be the balancer, and its configuration is missing the target.
    NotIncluded,
}

impl ProcessFinder {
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
            self.uncertainty == Some(SearchUncertainty::NotIncluded) && !self.has_loaded_url;
        self.processes.is_empty() && (self.name.is_some() || is_include_missing)
    }

    /// Whether the oldest process or the newest has ended, as they do after a stop and after a
    /// reload.
    pub(super) fn has_changed(&self) -> bool {
        let oldest_and_newest = [self.processes.first(), self.processes.last()];
        oldest_and_newest
            .into_iter()
            .flatten()
            .any(|process| !process.is_alive())
    }

    /// Searches the processes, and returns the ids of nginx's workers that a reload must replace.
    pub(super) fn accepting_workers(&mut self) -> BTreeSet<u32> {
        self.search();
        self.ids_with_title(nginx::WORKER_TITLE)
    }

    /// Deletes the marks of the files that no nginx runs any more.
    pub(super) fn delete_unused_marks(&mut self) {
        if self.is_nginx
            && let Some(mark) = nginx_proof::read_mark(&self.target)
        {
            self.marks
                .delete_unused(&mark, &self.last_same_name_processes);
        }
    }

    /// Deletes the mark of these `contents`, unless nginx holds it. A check that runs as root
    /// creates it for root, and an nginx of another user could then neither reload nor start.
    pub(super) fn delete_mark_of_check(&self, contents: &str) {
        if self.is_nginx
            && let Some(mark) = Mark::in_file(contents)
        {
            mark.delete_unless_held(&self.same_name_processes());
        }
    }

    /// The addresses that the nginx of the last search uses beside the target's servers.
    pub(super) fn other_uses(&self) -> AddressUses {
        let processes = self.processes.iter().copied();
        let masters = processes.filter(|process| nginx::is_master(*process));
        masters
            .flat_map(|master| nginx::uses_beside(master, &self.target))
            .collect()
    }

    fn ids_with_title(&self, title: &str) -> BTreeSet<u32> {
        self.processes
            .iter()
            .filter(|process| process.title() == title)
            .map(|process| process.id)
            .collect()
    }

    /// Searches the processes and reads their connections. Also updates `proof`, `has_run` and
    /// `uncertainty`.
    pub(super) fn take_snapshot(&mut self) -> ProcessSnapshot {
        self.search();
        let mut snapshot = ProcessSnapshot {
            current: self.ids_with_title(nginx::WORKER_TITLE),
            old: self.ids_with_title(nginx::OLD_WORKER_TITLE),
            ..ProcessSnapshot::default()
        };

        if self.is_nginx {
            self.proof = NginxProof::read(&self.processes, &self.target, &mut self.marks);
        }

        if self.is_missing() {
            return snapshot;
        }

        if self.processes.is_empty() {
            snapshot.hidden_reason = Some(NO_PROCESS_MESSAGE.into());
        }
        snapshot.set_connections(self.read_connections());

        snapshot
    }

    /// The connections of the balancer's processes, or else all those of their network namespace.
    fn read_connections(&self) -> io::Result<BTreeSet<UpstreamConnection>> {
        // nginx's master has no connections to backends, and only root may read its sockets.
        let mut serving = self.processes.clone();
        serving.retain(|process| !nginx::is_master(*process));

        // systemd's `ProcSubset=pid` hides `/proc/net`, and `ProtectProc` other users' processes.
        let process_connections = owned_connections(&serving);
        if process_connections.is_ok() && !self.processes.is_empty() {
            return process_connections;
        }

        namespace_connections(&self.processes)
    }

    /// The reason why nothing shows which file the nginx of the last snapshot runs.
    pub(super) const fn no_proof_reason(&self) -> Option<&'static str> {
        match self.proof {
            _ if self.has_loaded_url => None,
            NginxProof::NoMark => Some(NO_MARK_MESSAGE),
            NginxProof::Hidden => Some(HIDDEN_MARK_MESSAGE),
            _ => None,
        }
    }

    /// Fails if a reload cannot make the processes of the last search load the current target.
    pub(super) fn check_reads_target(&self) -> Result<(), String> {
        // A balancer that does not run reads the file when it starts.
        let Some(&main) = self.processes.first() else {
            return Ok(());
        };

        if mounts::mounted_file(main, &self.target) == Some(MountedFile::Replaced) {
            return Err(mounts::remedy(&self.target));
        }

        Ok(())
    }

    /// Fails if the last snapshot has found that nginx runs without the target.
    pub(super) fn check_inclusion(&self) -> Result<(), String> {
        let is_absent =
            self.is_missing() && self.uncertainty == Some(SearchUncertainty::NotIncluded);
        if is_absent || self.proof == NginxProof::NotIncluded {
            return Err(nginx_proof::not_included_message(&self.target));
        }

        Ok(())
    }

    /// Whether any process with the balancer's name has the target mounted as a single file.
    pub(super) fn is_target_mounted(&self) -> bool {
        self.same_name_processes()
            .into_iter()
            .any(|process| mounts::mounted_file(process, &self.target).is_some())
    }

    fn same_name_processes(&self) -> Vec<HostProcess> {
        if self.name.is_none() && !self.is_nginx {
            return Vec::new();
        }

        HostProcess::list_by_name(|name| self.matches_name(name))
    }

    fn matches_name(&self, process_name: &str) -> bool {
        match &self.name {
            Some(name) => {
                let truncated_len = name.len().min(PROCESS_NAME_LEN_MAX);
                process_name.as_bytes() == &name.as_bytes()[..truncated_len]
            }
            None => self.is_nginx && nginx::is_process_name(process_name),
        }
    }

    fn is_nginx_starting(&self) -> bool {
        let is_starting = |process: &HostProcess| nginx::is_starting(*process, &self.target);

        in_any_listing(
            |name| self.matches_name(name),
            |processes| processes.iter().any(is_starting),
        )
    }

    /// Updates `processes`. If there are none, sets `uncertainty` when the balancer may be
    /// starting.
    fn search(&mut self) {
        self.find_running();

        if self.pid_file.is_some() && !self.is_nginx {
            self.detect_new_process();
        }

        // With `master_process off`, an nginx never gets a title. Such a process must not delay the
        // reloads of a running nginx.
        let has_nginx_stopped = self.is_nginx && self.has_run && self.processes.is_empty();
        if !has_nginx_stopped {
            return;
        }

        if self.is_nginx_starting() {
            self.uncertainty = Some(SearchUncertainty::Starting);
        } else {
            // A starting process may have become a master in between.
            self.find_running();
        }
    }

    /// Treats the balancer as starting if a process has appeared since it stopped. That process may
    /// be the balancer, before it has written its pid file.
    fn detect_new_process(&mut self) {
        let same_name = self.same_name_processes();
        if !self.processes.is_empty() {
            return;
        }

        let has_new_process = same_name.iter().any(|process| !self.was_seen(*process));
        if has_new_process {
            self.uncertainty = Some(SearchUncertainty::Starting);
        }
    }

    /// Whether a process or its parent existed when the balancer last ran.
    fn was_seen(&self, process: HostProcess) -> bool {
        if self.last_same_name_processes.contains(&process) {
            return true;
        }

        let parent = process.parent();
        parent.is_some_and(|parent| self.last_same_name_processes.contains(&parent))
    }

    /// Sets `processes` to those of the balancer, and remembers what is needed to recognise a
    /// restart. If there are none, sets `uncertainty` when nginx seems to have restarted.
    fn find_running(&mut self) {
        let mut same_name = self.same_name_processes();
        same_name.sort();
        self.processes.clone_from(&same_name);

        if self.is_nginx || self.pid_file.is_some() {
            let masters = self.find_masters();
            let orphaned = &self.orphaned_groups;
            self.processes
                .retain(|process| belongs_to_instance(*process, &masters, orphaned));
        }

        if let Some(oldest) = self.processes.first() {
            self.has_run = true;
            if let Some(location) = nginx::config_location(*oldest) {
                self.config_location = Some(location);
            }
            self.last_same_name_processes = same_name;
            return;
        }

        if !self.has_run {
            return;
        }

        // An nginx that has restarted without the target must not count as stopped.
        let has_restarted = same_name
            .iter()
            .any(|process| self.is_restarted_master(*process));
        if has_restarted && self.uncertainty.is_none() {
            self.uncertainty = match self.pid_file {
                Some(_) => Some(SearchUncertainty::Starting),
                None => Some(SearchUncertainty::NotIncluded),
            };
        }
    }

    /// Whether a process is a master with the main file of the nginx that last ran.
    fn is_restarted_master(&self, process: HostProcess) -> bool {
        let location = nginx::config_location(process);
        let (Some(last), Some(location)) = (&self.config_location, location) else {
            return false;
        };

        // A container has another root after each restart. A container that ran beside nginx is not
        // a restart of it.
        let is_new_container =
            self.pid_file.is_none() && !self.last_same_name_processes.contains(&process);
        location == *last || (is_new_container && location.main == last.main)
    }

    /// Updates and returns the balancer's main processes. There are two while nginx upgrades its
    /// binary. Also resets `uncertainty`, and sets it if none is found although the balancer may
    /// run.
    fn find_masters(&mut self) -> BTreeSet<HostProcess> {
        self.forget_ended_masters();

        let pid_file = self.pid_file.as_ref();
        let pid_text = pid_file.map(|file| fs::read_to_string(file).unwrap_or_default());

        let mut unreadable = Vec::new();
        let mut without_target = Vec::new();
        for process in self.processes.iter().copied() {
            if self.masters.contains_key(&process) {
                continue;
            }

            // With a pid file, only the process that it names is a master.
            if let Some(pid_text) = &pid_text {
                let is_named_by_pid_file = pid_text.trim().parse() == Ok(process.id);
                if is_named_by_pid_file {
                    self.masters.insert(process, process.group());
                }
            } else if nginx::is_master(process) {
                match nginx::inclusion(process, &self.target) {
                    Inclusion::Included => {
                        self.masters.insert(process, process.group());
                    }
                    Inclusion::Absent => without_target.push(process),
                    Inclusion::Unreadable => unreadable.push(process),
                }
            }
        }

        if self.masters.is_empty() {
            self.adopt_holders_of_the_mark(unreadable.iter().chain(&without_target));
        }

        self.uncertainty = None;
        let has_known_master = !self.masters.is_empty() || !self.orphaned_groups.is_empty();
        if has_known_master {
            return self.masters.keys().copied().collect();
        }

        // A single nginx whose configuration cannot be read is taken to be the balancer, since the
        // agent has seen no other.
        if unreadable.len() == 1 {
            return unreadable.into_iter().collect();
        }

        if !unreadable.is_empty() {
            self.uncertainty = Some(SearchUncertainty::Ambiguous);
        } else if !without_target.is_empty() && !self.has_run {
            self.uncertainty = Some(SearchUncertainty::NotIncluded);
        }

        BTreeSet::new()
    }

    /// Takes the masters whose workers hold the target's mark for the balancer. They run a copy of
    /// the target, or a configuration that the agent cannot read.
    fn adopt_holders_of_the_mark<'a>(&mut self, masters: impl Iterator<Item = &'a HostProcess>) {
        for master in masters {
            let Some(mark) = nginx_proof::read_mark(&self.target) else {
                return;
            };

            let mut workers = self
                .processes
                .iter()
                .filter(|process| process.parent() == Some(*master));
            if workers.any(|worker| nginx_mark::held_by(*worker, &mark) == HeldMark::Current) {
                self.masters.insert(*master, master.group());
            }
        }
    }

    /// Removes the masters that have ended, and remembers their process groups.
    fn forget_ended_masters(&mut self) {
        for (master, group) in &self.masters {
            if !master.is_alive() {
                self.orphaned_groups.insert(*group);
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
