//! Finds out whether the workers of nginx have loaded the *target*: the file that the agent
//! generates. Blocks, and changes nothing on the host.
//!
//! The files show only what nginx would load now. A worker has loaded them if they have not changed
//! since it started. The agent knows this for the workers that follow its own reload. For any other
//! worker, it compares the start time with the last change of each file.
//!
//! A line in the template could make each worker hold a file open whose name has the target's
//! revision (its hash), which would be simpler to read. But templates without that line would still
//! need all of this.
//!
//! The *accepting* workers are those that no reload has replaced.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use super::{
    nginx,
    nginx_config::{ContentHash, IncludeChain, Inclusion},
};
use crate::agent::balancers::process::HostProcess;

/// The agent's knowledge of the file that the accepting workers have, from the best case to the
/// worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WorkerConfig {
    #[default]
    Loaded,
    /// nginx's configuration cannot be read.
    Unreadable,
    /// nginx includes a copy of the target.
    Copy,
    /// The target, or a file that includes it, has changed since a worker started.
    Unverified,
    /// The `include` is new, and nginx has not been reloaded since.
    NotReloaded,
    NotIncluded,
}

#[derive(Default)]
pub(super) struct NginxWorkers {
    /// The workers that have loaded the target, each with the version that it has.
    loaded_versions: BTreeMap<HostProcess, ContentHash>,
    /// The masters whose configuration was once missing the target, and that have not loaded it
    /// since.
    masters_without_target: BTreeSet<HostProcess>,
    /// The workers just before the agent's last reload.
    replaced_workers: BTreeSet<HostProcess>,
    /// The masters of `replaced_workers`.
    reloaded_masters: BTreeSet<HostProcess>,
    /// The versions of the masters' files that the agent's last reload has read.
    chains_at_reload: Vec<IncludeChain>,
    /// Whether the files had new metadata, but the same texts, after the last reload's command.
    has_command_touched_files: bool,
}

impl NginxWorkers {
    /// Searches a master's configuration for the target, and remembers the master if the target is
    /// missing.
    pub(super) fn track_inclusion(&mut self, master: HostProcess, target: &Path) -> Inclusion {
        let inclusion = nginx::inclusion(master, target);
        if inclusion == Inclusion::Absent {
            self.masters_without_target
                .retain(|master| master.is_alive());
            self.masters_without_target.insert(master);
        }

        inclusion
    }

    /// Records the workers that the coming reload will replace, and the files that it will read.
    pub(super) fn on_reload(&mut self, accepting: &BTreeSet<HostProcess>, target: &Path) {
        self.replaced_workers.clone_from(accepting);
        self.reloaded_masters = accepting.iter().copied().filter_map(master_of).collect();
        self.chains_at_reload = include_chains(&self.reloaded_masters, target);
    }

    /// Accepts the metadata that the reload's command has left on the files, as by `chmod`.
    ///
    /// New metadata may also hide an edit that was loaded and then undone. So it is taken for the
    /// command's own work only if the previous command has left some too.
    pub(super) fn on_reload_finished(&mut self, target: &Path) {
        let mut touched_chains = include_chains(&self.reloaded_masters, target);
        touched_chains.retain(|chain| self.has_only_new_metadata(chain));

        let was_touched_before = self.has_command_touched_files;
        self.has_command_touched_files = !touched_chains.is_empty();
        if was_touched_before {
            self.chains_at_reload.extend(touched_chains);
        }
    }

    fn has_only_new_metadata(&self, chain: &IncludeChain) -> bool {
        self.chains_at_reload
            .iter()
            .any(|before| before != chain && before.has_same_texts(chain))
    }

    /// Forgets the workers whose version of the target is not the current one.
    pub(super) fn forget_outdated(&mut self, target: &Path) {
        let current = ContentHash::read(target);
        self.loaded_versions
            .retain(|_, version| Some(*version) == current);
    }

    /// Returns the worst case among the workers, and remembers those that have loaded the target.
    /// Such a worker counts as loaded, whatever its version, until `forget_outdated` drops it.
    pub(super) fn classify(
        &mut self,
        accepting: &BTreeSet<HostProcess>,
        target: &Path,
    ) -> WorkerConfig {
        self.loaded_versions
            .retain(|worker, _| accepting.contains(worker));

        let mut unverified_by_master = BTreeMap::<_, Vec<_>>::new();
        for worker in accepting {
            if !self.loaded_versions.contains_key(worker) {
                let workers = unverified_by_master.entry(master_of(*worker)).or_default();
                workers.push(*worker);
            }
        }

        let mut worst = WorkerConfig::Loaded;
        for (master, workers) in unverified_by_master {
            let config = match master {
                Some(master) => self.classify_workers_of(master, &workers, target),
                None => WorkerConfig::Unverified,
            };
            worst = worst.max(config);
        }

        worst
    }

    /// Classifies the workers of one master. If they have loaded the target, records their version.
    fn classify_workers_of(
        &mut self,
        master: HostProcess,
        workers: &[HostProcess],
        target: &Path,
    ) -> WorkerConfig {
        let chain = match self.track_inclusion(master, target) {
            Inclusion::Direct(chain) => chain,
            Inclusion::Copy => return WorkerConfig::Copy,
            Inclusion::Absent => return WorkerConfig::NotIncluded,
            Inclusion::Unreadable => return WorkerConfig::Unreadable,
        };

        let are_all_newer = workers
            .iter()
            .all(|worker| self.started_after(*worker, &chain));
        if !are_all_newer {
            if self.masters_without_target.contains(&master) {
                return WorkerConfig::NotReloaded;
            }
            return WorkerConfig::Unverified;
        }

        self.masters_without_target.remove(&master);
        for worker in workers {
            self.loaded_versions.insert(*worker, chain.target);
        }

        WorkerConfig::Loaded
    }

    /// Whether a worker started after the last change of these files.
    fn started_after(&self, worker: HostProcess, chain: &IncludeChain) -> bool {
        // This needs no clock, so a reload decides it even if a file has a timestamp in the future.
        let follows_reload =
            self.chains_at_reload.contains(chain) && !self.replaced_workers.contains(&worker);
        follows_reload || !chain.has_changed_since(worker.started_at())
    }
}

fn master_of(worker: HostProcess) -> Option<HostProcess> {
    worker.parent().filter(|parent| nginx::is_master(*parent))
}

/// The current files through which these masters include the target.
fn include_chains(masters: &BTreeSet<HostProcess>, target: &Path) -> Vec<IncludeChain> {
    let mut chains = Vec::new();
    for master in masters {
        if let Inclusion::Direct(chain) = nginx::inclusion(*master, target) {
            chains.push(chain);
        }
    }
    chains
}
