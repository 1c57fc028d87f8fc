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
    /// The agent has seen none: they may be in another container, or have another name.
    #[default]
    Unseen,
    /// An Envoy runs whose open files the agent may not read, so it may be another.
    Hidden,
    /// These processes watch the directory, the oldest first.
    Seen(Vec<HostProcess>),
    /// All processes that the agent has seen have ended.
    Gone,
}

impl EnvoyProcesses {
    pub(super) fn search(&mut self, dir: &Path) {
        let watch = format!(
            " ino:{:x} ",
            fs::metadata(dir).map(|dir| dir.ino()).unwrap_or_default()
        );
        let mut own = Vec::new();
        let mut has_hidden = false;
        for process in HostProcess::named(|name| name.contains("envoy")) {
            let Ok(files) = descriptors(process) else {
                has_hidden = true;
                continue;
            };
            let watchers = files
                .iter()
                .filter(|(_, link)| link == "anon_inode:inotify");
            let mut infos = watchers
                .filter_map(|(file, _)| fs::read_to_string(process.path("fdinfo").join(file)).ok());
            if infos.any(|info| info.contains(&watch)) {
                own.push(process);
            }
        }
        own.cold_sort();
        *self = if !own.is_empty() {
            Self::Seen(own)
        } else if has_hidden {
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

    /// Counts the processes; `None` unless the agent can see their sockets. Only the newest has the
    /// admin port.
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
