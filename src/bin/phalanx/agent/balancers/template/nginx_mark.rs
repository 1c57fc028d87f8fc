//! Reads from nginx's processes which generated file they run.
//!
//! The template names a log after the file's revision, and nginx never writes to it. That log is
//! the *mark*. Each process that runs the file holds the mark open, whenever and however it has
//! started.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
};

use super::{nginx_config::split_words, source::revision_in};
use crate::agent::balancers::{process::HostProcess, sockets::descriptors};

/// The kernel appends this to the name of an open file that has been deleted.
const DELETED_SUFFIX: &str = " (deleted)";

/// The mark of one version of a generated file.
pub(super) struct Mark {
    /// The path in the file. Only a command beside the agent finds the log there, because a
    /// container has its own directories.
    path: PathBuf,
    name: String,
    /// The parts of the name before and after the revision, which all versions share.
    prefix: String,
    suffix: String,
}

/// The mark that a process holds, from the best case to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum HeldMark {
    Current,
    /// The agent may not read the process's open files.
    Hidden,
    Missing,
    /// The mark of another version.
    Other,
}

impl Mark {
    /// Finds the `access_log` of a generated file whose name has the file's revision.
    pub(super) fn in_file(contents: &str) -> Option<Self> {
        let words = split_words(contents);
        let mut logs = words.windows(2).filter(|pair| pair[0] == "access_log");
        logs.find_map(|pair| Self::from_path(Path::new(pair[1])))
    }

    fn from_path(path: &Path) -> Option<Self> {
        let name = path.file_name()?.to_str()?;
        let (prefix, suffix) = name.split_once(revision_in(name)?)?;

        Some(Self {
            path: path.into(),
            name: name.into(),
            prefix: prefix.into(),
            suffix: suffix.into(),
        })
    }

    /// Deletes the log, if it is empty and none of the `processes` is known to hold it.
    pub(super) fn delete_unless_held(&self, processes: &[HostProcess]) {
        let mut processes = processes.iter();
        let is_held = processes.any(|process| held_by(*process, self) == HeldMark::Current);

        if self.path.is_absolute() && !is_held && is_empty_file(&self.path) {
            // An agent that may not write there has run a check that could not either.
            let _ = fs::remove_file(&self.path);
        }
    }

    fn is_at(&self, path: &Path) -> bool {
        path.ends_with(&self.name)
    }

    /// Whether a path is the mark of this or another version of the file.
    fn is_like(&self, path: &Path) -> bool {
        let other = Self::from_path(path);
        other.is_some_and(|other| other.prefix == self.prefix && other.suffix == self.suffix)
    }
}

/// The marks that nginx's processes hold.
#[derive(Default)]
pub(super) struct OpenMarks {
    /// The workers that have been seen with a mark. A worker keeps its configuration for life, and
    /// may have tens of thousands of open files.
    seen_at_workers: BTreeMap<HostProcess, PathBuf>,
    /// The mark whose predecessors were last deleted.
    cleaned_for: Option<String>,
}

impl OpenMarks {
    pub(super) fn retain_workers(&mut self, workers: &BTreeSet<HostProcess>) {
        self.seen_at_workers
            .retain(|worker, _| workers.contains(worker));
    }

    pub(super) fn held_by_worker(&mut self, worker: HostProcess, mark: &Mark) -> HeldMark {
        let seen = self.seen_at_workers.get(&worker);
        if seen.is_some_and(|path| mark.is_at(path)) {
            return HeldMark::Current;
        }

        let (held, path) = find(worker, mark);
        if let Some(path) = path {
            self.seen_at_workers.insert(worker, path);
        }
        held
    }

    /// Deletes the earlier marks that none of the `processes` holds, once a worker has the current
    /// one. A held mark stays, because nginx opens it again when its logs are rotated.
    pub(super) fn delete_unused(&mut self, mark: &Mark, processes: &[HostProcess]) {
        if self.cleaned_for.as_ref() == Some(&mark.name) {
            return;
        }
        let Some(dir) = self.directory_of(mark) else {
            return;
        };
        self.cleaned_for = Some(mark.name.clone());

        let held: BTreeSet<_> = processes
            .iter()
            .flat_map(|process| open_marks(*process, mark).unwrap_or_default())
            .filter_map(|path| path.file_name().map(ToOwned::to_owned))
            .collect();

        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let is_unused = mark.is_like(&entry.path()) && !held.contains(&entry.file_name());
            if is_unused && is_empty_file(&entry.path()) {
                // An agent that may not write there proves its drains all the same.
                let _ = fs::remove_file(entry.path());
            }
        }
    }

    /// The directory of the marks as the agent reaches it, also in another mount namespace.
    fn directory_of(&self, mark: &Mark) -> Option<PathBuf> {
        let mut seen = self.seen_at_workers.iter();
        let (worker, path) = seen.find(|(_, path)| mark.is_at(path))?;

        let dir = path.parent()?.strip_prefix("/").ok()?;
        Some(worker.path("root").join(dir))
    }
}

pub(super) fn held_by(process: HostProcess, mark: &Mark) -> HeldMark {
    let (held, _) = find(process, mark);
    held
}

/// The mark that a process holds, and its path if it is the current one.
fn find(process: HostProcess, mark: &Mark) -> (HeldMark, Option<PathBuf>) {
    let Ok(paths) = open_marks(process, mark) else {
        return (HeldMark::Hidden, None);
    };
    if paths.is_empty() {
        return (HeldMark::Missing, None);
    }

    match paths.into_iter().find(|path| mark.is_at(path)) {
        Some(path) => (HeldMark::Current, Some(path)),
        None => (HeldMark::Other, None),
    }
}

/// The paths of the marks of any version that a process has open.
fn open_marks(process: HostProcess, mark: &Mark) -> io::Result<Vec<PathBuf>> {
    let paths = descriptors(process)?
        .iter()
        .map(|(_, link)| Path::new(link.strip_suffix(DELETED_SUFFIX).unwrap_or(link)))
        .filter(|path| mark.is_like(path))
        .map(Into::into)
        .collect();
    Ok(paths)
}

fn is_empty_file(path: &Path) -> bool {
    let metadata = fs::symlink_metadata(path);
    metadata.is_ok_and(|metadata| metadata.is_file() && metadata.len() == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const REVISION: &str = "rev0123456789abcdef";

    #[test]
    fn only_an_access_log_that_is_named_after_the_revision_is_a_mark() {
        for (line, is_mark) in [
            ("access_log /logs/.phalanx-@ combined if=0;", true),
            ("upstream web {}access_log\t\"logs/@.log\" main;\r", true),
            ("# access_log /logs/.phalanx-@ combined if=0;", false),
            ("access_log /logs/@/access.log;", false),
            ("access_log off; return 200 @;", false),
        ] {
            let mark = Mark::in_file(&line.replace('@', REVISION));
            assert_eq!(mark.is_some(), is_mark, "{line}");
        }
    }

    #[test]
    fn a_mark_is_like_those_of_other_revisions_and_no_other_file() {
        let mark = Mark::from_path(Path::new(&format!(".phalanx-{REVISION}"))).unwrap();

        assert!(mark.is_like(Path::new("/logs/.phalanx-revfedcba9876543210")));
        for other in [".other-revfedcba9876543210", ".phalanx-rev1", "access.log"] {
            assert!(!mark.is_like(Path::new(other)), "{other}");
        }
    }
}
