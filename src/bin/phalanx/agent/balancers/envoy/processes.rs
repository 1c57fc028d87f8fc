//! Finds an Envoy's processes: those that have an inotify watch on the directory of its endpoint
//! files. A hot restart leaves several.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path};

use crate::agent::balancers::{
    drain_tracker::ProcessSnapshot,
    process::HostProcess,
    sockets::{descriptors, owned_connections},
};

/// The result of the agent's search for an Envoy's processes.
#[derive(Default, PartialEq, Eq)]
pub(super) enum EnvoyProcesses {
    /// The agent has seen no process. Envoy may be in another container, or have another name.
    #[default]
    NeverSeen,
    /// An Envoy runs whose open files the agent may not read, so it may be another instance.
    Hidden,
    /// These processes watch the directory.
    Visible(Vec<HostProcess>),
    /// All processes that the agent has seen have ended.
    Exited,
}

impl EnvoyProcesses {
    /// Searches the host for the processes that watch `dir`.
    pub(super) fn refresh(&mut self, dir: &Path) {
        // A directory that cannot be read gets the inode 0, which matches no watch.
        let inode = fs::metadata(dir).map_or_default(|metadata| metadata.ino());
        // The `fdinfo` file of an inotify descriptor has this field for each watched inode.
        let inode_field = format!(" ino:{inode:x} ");

        let mut watchers = Vec::new();
        let mut has_hidden_process = false;
        for process in HostProcess::list_by_name(|name| name.contains("envoy")) {
            let Ok(files) = descriptors(process) else {
                has_hidden_process = true;
                continue;
            };

            let is_watcher = files
                .iter()
                .filter(|(_, link)| link == "anon_inode:inotify")
                .any(|(descriptor, _)| has_watch(process, descriptor, &inode_field));
            if is_watcher {
                watchers.push(process);
            }
        }

        *self = if !watchers.is_empty() {
            Self::Visible(watchers)
        } else if has_hidden_process {
            Self::Hidden
        } else if *self == Self::NeverSeen {
            Self::NeverSeen
        } else {
            Self::Exited
        };
    }

    /// Whether the last search has found no process that may be this Envoy.
    pub(super) const fn has_no_candidate(&self) -> bool {
        matches!(self, Self::NeverSeen | Self::Exited)
    }

    /// Whether a process that the last search has found still runs.
    pub(super) fn is_any_alive(&self) -> bool {
        let Self::Visible(processes) = self else {
            return false;
        };

        processes.iter().any(|process| process.is_alive())
    }

    /// The processes and their connections; `None` unless the agent can see their sockets. Only the
    /// newest process has the admin port, but all follow the files.
    pub(super) fn snapshot(&self) -> Option<ProcessSnapshot> {
        let Self::Visible(processes) = self else {
            return None;
        };

        let mut snapshot = ProcessSnapshot {
            current: processes.iter().map(|process| process.id).collect(),
            ..ProcessSnapshot::default()
        };
        snapshot.set_connections(owned_connections(processes));
        Some(snapshot)
    }
}

/// Whether an inotify descriptor of a process watches the inode that `inode_field` names.
fn has_watch(process: HostProcess, descriptor: impl AsRef<Path>, inode_field: &str) -> bool {
    let info = fs::read_to_string(process.path("fdinfo").join(descriptor));
    info.is_ok_and(|info| info.contains(inode_field))
}
