//! Detects, through Linux's `/proc`, whether a process has one of the agent's files as a
//! single-file mount.
//!
//! The agent replaces a file by a rename. A mount of the file, unlike a mount of its directory,
//! keeps showing the old file.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::process::HostProcess;

/// The kernel appends this to the source of a mount once that file has been replaced.
const REPLACED_SUFFIX: &str = "//deleted";

/// The state of a single-file mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MountedFile {
    /// The mount shows the current file, until the next write.
    Current,
    Replaced,
}

/// A line of a mount table.
struct Mount<'a> {
    device: &'a str,
    /// The mounted file or directory, as a path within its device.
    source: String,
    /// The mount point.
    target: PathBuf,
}

/// The state of the process's single-file mount of `file`; `None` if it has none, or the mount
/// tables cannot be read.
pub(super) fn mounted_file(process: HostProcess, file: &Path) -> Option<MountedFile> {
    let own_table = fs::read_to_string("/proc/self/mountinfo").ok()?;
    let table = fs::read_to_string(process.path("mountinfo")).ok()?;
    let file = file.canonicalize().ok()?;
    find_file_mount(&table, &own_table, &file)
}

/// Describes the problem with a single-file mount, and the remedy.
pub(super) fn remedy(file: &Path) -> String {
    format!(
        "its container mounts the file {} itself, and so misses every change; mount the directory instead",
        file.display()
    )
}

fn find_file_mount(table: &str, own_table: &str, file: &Path) -> Option<MountedFile> {
    // Locate the file within its device, through the innermost of the agent's mounts above it.
    let own_mount = own_table
        .lines()
        .filter_map(parse_mount)
        .filter(|mount| file.starts_with(&mount.target))
        .max_by_key(|mount| mount.target.components().count())?;
    let relative_path = file.strip_prefix(&own_mount.target).ok()?;
    let source = Path::new(&own_mount.source).join(relative_path);

    for mount in table.lines().filter_map(parse_mount) {
        if mount.device != own_mount.device {
            continue;
        }

        let (path, state) = match mount.source.strip_suffix(REPLACED_SUFFIX) {
            Some(former) => (former, MountedFile::Replaced),
            None => (mount.source.as_str(), MountedFile::Current),
        };
        if Path::new(path) == source {
            return Some(state);
        }
    }

    None
}

fn parse_mount(line: &str) -> Option<Mount<'_>> {
    // The first two fields are the ids of the mount and of its parent.
    let mut fields = line.split(' ').skip(2);
    let device = fields.next()?;
    let source = fields.next()?;
    let target = fields.next()?;

    Some(Mount {
        device,
        source: unescape(source),
        target: unescape(target).into(),
    })
}

/// The kernel writes these four characters of a path in octal.
fn unescape(field: &str) -> String {
    field
        .replace(r"\040", " ")
        .replace(r"\011", "\t")
        .replace(r"\012", "\n")
        .replace(r"\134", r"\")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_file_mount_counts_even_if_the_agent_sees_another_path() {
        let own_table = "1 0 0:9 / / rw\n2 1 8:1 /volumes/my\\040site /conf rw";
        let mount = |line: &str| find_file_mount(line, own_table, Path::new("/conf/web.conf"));

        assert_eq!(
            mount(r"5 4 8:1 /volumes/my\040site/web.conf /a rw"),
            Some(MountedFile::Current)
        );
        assert_eq!(
            mount(r"5 4 8:1 /volumes/my\040site/web.conf//deleted /a rw"),
            Some(MountedFile::Replaced)
        );
        assert_eq!(mount(r"5 4 8:1 /volumes/my\040site /a rw"), None);
        assert_eq!(mount(r"5 4 8:2 /volumes/my\040site/web.conf /a rw"), None);
        assert_eq!(mount("5 4 0:9 /conf/web.conf /a rw"), None);
    }
}
