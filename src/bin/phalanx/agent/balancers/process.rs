//! Identifies processes through Linux's `/proc`, whatever they are called.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

/// The positions in `/proc/ID/stat`, counted after the name, which may contain anything.
const STATE_FIELD: usize = 0;
const PARENT_FIELD: usize = 1;
const GROUP_FIELD: usize = 2;
const FLAGS_FIELD: usize = 6;
const START_TIME_FIELD: usize = 19;
/// The flag `PF_FORKNOEXEC`.
const FORKED_WITHOUT_EXEC: u32 = 0x40;
/// A balancer forks at most twice to start a worker: into the background, and from the master.
const FORKS_MAX: usize = 2;
/// The bits of a file's mode that let its owner, its group and all others read it.
const OWNER_READ: u32 = 0o400;
const GROUP_READ: u32 = 0o040;
const OTHERS_READ: u32 = 0o004;
const ROOT_UID: u32 = 0;

/// A running process. Its start time orders it, and distinguishes it from a later one with the same
/// id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HostProcess {
    start_ticks: u64,
    pub(super) id: u32,
}

/// Whether `predicate` is true of a listing of the processes whose name passes `matches_name`.
///
/// `/proc` is not a snapshot. Between the listing and the reading, a process can fork and then exit
/// or execute itself. Only its child has its command line then. So the processes are listed again
/// until no new one has appeared.
pub(super) fn in_any_listing(
    matches_name: impl Fn(&str) -> bool,
    mut predicate: impl FnMut(&[HostProcess]) -> bool,
) -> bool {
    let mut seen = BTreeSet::new();

    for _ in 0..=FORKS_MAX {
        let listed = HostProcess::list_by_name(&matches_name);
        if predicate(&listed) {
            return true;
        }

        if listed.iter().all(|process| seen.contains(process)) {
            break;
        }
        seen.extend(listed);
    }

    false
}

/// Reads a field of `/proc/ID/stat`; `None` if the process has ended.
fn stat_field<T: std::str::FromStr>(id: u32, index: usize) -> Option<T> {
    let stat = fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
    let (_id_and_name, after_name) = stat.rsplit_once(") ")?;
    let fields: Vec<_> = after_name.split(' ').collect();
    let is_zombie = fields[STATE_FIELD] == "Z";
    if is_zombie {
        return None;
    }

    fields.get(index)?.parse().ok()
}

/// The process id that an entry of `/proc` is named after, if it is a process's directory.
fn process_id(entry: &fs::DirEntry) -> Option<u32> {
    let name = entry.file_name();
    name.to_str()?.parse().ok()
}

fn read_name(id: u32) -> String {
    let name = fs::read(format!("/proc/{id}/comm")).unwrap_or_default();
    String::from_utf8_lossy(&name).trim_end().into()
}

impl HostProcess {
    /// `None` if the process has ended or is hidden from the agent.
    pub(super) fn from_id(id: u32) -> Option<Self> {
        let start_ticks = stat_field(id, START_TIME_FIELD)?;
        Some(Self { start_ticks, id })
    }

    /// All processes whose name passes `matches_name`. Linux keeps 15 bytes of a name.
    pub(super) fn list_by_name(matches_name: impl Fn(&str) -> bool) -> Vec<Self> {
        let Ok(entries) = fs::read_dir("/proc") else {
            return Vec::new();
        };
        let ids = entries.flatten().filter_map(|entry| process_id(&entry));

        ids.filter(|id| matches_name(&read_name(*id)))
            .filter_map(Self::from_id)
            .collect()
    }

    pub(super) fn name(self) -> String {
        read_name(self.id)
    }

    pub(super) fn parent(self) -> Option<Self> {
        let parent_id = stat_field(self.id, PARENT_FIELD)?;
        Self::from_id(parent_id)
    }

    pub(super) fn group(self) -> Option<u32> {
        stat_field(self.id, GROUP_FIELD)
    }

    /// Whether the process has executed no program since it was forked.
    pub(super) fn is_fork(self) -> bool {
        stat_field(self.id, FLAGS_FIELD).is_some_and(|flags: u32| flags & FORKED_WITHOUT_EXEC != 0)
    }

    /// The process's id in its own PID namespace, which differs from `id` in a container.
    pub(super) fn own_id(self) -> u32 {
        let status = fs::read_to_string(self.path("status")).unwrap_or_default();
        let line = status.lines().find(|line| line.starts_with("NSpid:"));
        // The line has the process's id in each nested namespace, the innermost last.
        let last_word = line.and_then(|line| line.split_whitespace().last());
        let innermost_id = last_word.and_then(|word| word.parse().ok());

        innermost_id.unwrap_or(self.id)
    }

    /// The control group of a process that has its own PID namespace. Any user can read the control
    /// group, unlike the namespaces.
    pub(super) fn container(self) -> Option<String> {
        if self.own_id() == self.id {
            return None;
        }

        Some(fs::read_to_string(self.path("cgroup")).unwrap_or_default())
    }

    /// Whether a file's mode lets the process read it.
    pub(super) fn may_read(self, file: &Path) -> Option<bool> {
        let file = fs::metadata(file).ok()?;
        let status = fs::read_to_string(self.path("status")).ok()?;
        let has_id = |field, id| status_has_id(&status, field, id);

        let read_bit = if has_id("Uid:", file.uid()) {
            OWNER_READ
        } else if has_id("Gid:", file.gid()) || has_id("Groups:", file.gid()) {
            GROUP_READ
        } else {
            OTHERS_READ
        };

        let is_root = has_id("Uid:", ROOT_UID);
        let is_permitted_by_mode = file.mode() & read_bit != 0;
        Some(is_root || is_permitted_by_mode)
    }

    pub(super) fn is_alive(self) -> bool {
        Self::from_id(self.id) == Some(self)
    }

    pub(super) fn path(self, file: &str) -> PathBuf {
        format!("/proc/{}/{file}", self.id).into()
    }

    pub(super) fn title(self) -> String {
        self.arguments().join(" ")
    }

    /// The arguments, or the title with which the process has replaced them, split at blanks.
    pub(super) fn arguments(self) -> Vec<String> {
        let line = fs::read(self.path("cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&line)
            .split(['\0', ' '])
            .filter(|word| !word.is_empty())
            .map(Into::into)
            .collect()
    }
}

/// Whether the line of `/proc/ID/status` that begins with `field` lists `id`.
fn status_has_id(status: &str, field: &str, id: u32) -> bool {
    let ids = status
        .lines()
        .find_map(|line| line.strip_prefix(field))
        .unwrap_or_default();

    ids.split_whitespace()
        .any(|listed| listed.parse() == Ok(id))
}
