//! Finds an Envoy's processes: those that watch the directory of its endpoint files. A hot restart
//! leaves several.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path};

use phalanx::for_command::cold::ColdSort as _;

use crate::agent::balancers::{
    process::HostProcess,
    sockets::{connections_of, descriptors},
    witness::Census,
};

/// The result of the agent's search for an Envoy's processes.
#[derive(Default, PartialEq, Eq)]
pub(super) enum EnvoyProcesses {
    /// The agent has seen no process. Envoy may be in another container, or have another name.
    #[default]
    Unseen,
    /// An Envoy runs whose open files the agent may not read, so it may be another instance.
    Hidden,
    /// These processes watch the directory, the oldest first.
    Seen(Vec<HostProcess>),
    /// All processes that the agent has seen have ended.
    Gone,
}

impl EnvoyProcesses {
    /// Searches the host for the processes that watch `dir`.
    pub(super) fn search(&mut self, dir: &Path) {
        let inode = fs::metadata(dir).map(|dir| dir.ino()).unwrap_or_default();
        let inode_field = format!(" ino:{inode:x} ");

        let mut watchers = Vec::new();
        let mut has_hidden_process = false;
        for process in HostProcess::named(|name| name.contains("envoy")) {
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
        watchers.cold_sort();

        *self = if !watchers.is_empty() {
            Self::Seen(watchers)
        } else if has_hidden_process {
            Self::Hidden
        } else if *self == Self::Unseen {
            Self::Unseen
        } else {
            Self::Gone
        };
    }

    /// Whether the last search has found no process that may be this Envoy.
    pub(super) const fn is_none(&self) -> bool {
        matches!(self, Self::Unseen | Self::Gone)
    }

    /// Whether a process that the last search has found still runs.
    pub(super) fn is_any_alive(&self) -> bool {
        let Self::Seen(processes) = self else {
            return false;
        };

        processes.iter().any(|process| process.is_alive())
    }

    /// The processes and their connections; `None` unless the agent can see their sockets. Only the
    /// newest process has the admin port.
    pub(super) fn census(&self) -> Option<Census> {
        let Self::Seen(processes) = self else {
            return None;
        };
        let (newest, older) = processes.split_last()?;

        let old = older.iter().map(|process| process.id).collect();
        let open = connections_of(processes).ok()?;
        Some(Census {
            current: [newest.id].into(),
            old,
            open,
            ..Census::default()
        })
    }
}

/// Whether an inotify descriptor of a process watches the inode that `inode_field` names.
fn has_watch(process: HostProcess, descriptor: impl AsRef<Path>, inode_field: &str) -> bool {
    let info = fs::read_to_string(process.path("fdinfo").join(descriptor));
    info.is_ok_and(|info| info.contains(inode_field))
}
