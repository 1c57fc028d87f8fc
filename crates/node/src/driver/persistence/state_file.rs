//! Finds, locks and reads a node's state file, and sets a damaged or foreign one aside.
//!
//! Only the process that has the lock changes a file. A file that could not be read is never
//! replaced.

use std::{
    fmt::Display,
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
};

use phalanx_proto::NodeId;

use super::{
    old_formats::OldJournal,
    saved_state::{ParseError, SavedState},
};
use crate::{identity::Identity, util::files};

/// The maximum number of damaged files that are kept besides the latest.
const QUARANTINED_FILES_MAX: u32 = 9;

/// The reason why a node starts without its state file, or without a part of it.
#[derive(Debug)]
pub(in crate::driver) enum StateReadError {
    /// The file is still at its path, and may be the only copy of the records.
    LeftInPlace(String),
    Quarantined(String),
}

/// The location of a node's state file.
#[derive(Clone, Debug)]
pub(in crate::driver) struct StateFile {
    pub(super) path: PathBuf,
}

/// The right to change a node's files, which ends when this is dropped or the process dies.
pub(in crate::driver) struct StateLock {
    file: File,
    path: PathBuf,
}

impl StateLock {
    /// Whether the lock still keeps others out. Somebody may have deleted its file.
    pub(super) fn is_in_place(&self) -> bool {
        files::is_at(&self.file, &self.path)
    }
}

impl Drop for StateLock {
    fn drop(&mut self) {
        let _ = self.file.unlock(); // a child that is being forked shares the open file
    }
}

/// Whether the error of `StateFile::lock` says that another process has the lock.
pub(super) fn is_held_elsewhere(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::WouldBlock
}

impl StateFile {
    pub(super) fn new(dir: &Path, node: &NodeId) -> Self {
        let path = dir.join(format!("{node}.state"));
        Self { path }
    }

    /// The file of the revocation lists from peers.
    pub(super) fn crls_path(&self) -> PathBuf {
        self.path.with_extension("lists")
    }

    /// The journal of format 1.
    pub(super) fn journal_path(&self) -> PathBuf {
        self.path.with_extension("journal")
    }

    /// Takes the lock, which is on a file of its own since the state file gets replaced.
    pub(super) fn lock(&self) -> io::Result<StateLock> {
        files::create_dir(self.path.parent().unwrap_or(Path::new(".")))?;

        let path = self.path.with_extension("lock");
        let file = files::open_lock_of_folder_owner(&path).map_err(|error| {
            io::Error::new(error.kind(), format!("{}: {error}", path.display()))
        })?;

        match file.try_lock() {
            // A file system without locks must still be able to save.
            Ok(()) | Err(TryLockError::Error(_)) => Ok(StateLock { file, path }),
            Err(TryLockError::WouldBlock) => Err(io::Error::new(
                io::ErrorKind::WouldBlock,
                "another process with this node's id uses it",
            )),
        }
    }

    /// Returns the saved state, which is empty if there is no file, and the reason if any of it is
    /// lost. With the lock, a damaged or foreign file is renamed.
    pub(super) fn read(
        &self,
        identity: &Identity,
        lock: Option<&StateLock>,
    ) -> (SavedState, Option<StateReadError>) {
        let without_state = |error| (SavedState::default(), Some(error));

        let mut saved = match self.parse() {
            Ok(None) => return (SavedState::default(), None),
            Ok(Some(saved)) => saved,
            Err(ParseError::Io(error)) => return without_state(self.unreadable_error(&error)),
            Err(invalid) => return without_state(self.quarantine(&invalid, lock)),
        };
        if let Some(reason) = saved.summary.foreign_reason(identity) {
            return without_state(self.quarantine(&reason, lock));
        }

        let damaged_path = match saved.journal_id().map(|id| self.read_journal(id)) {
            None => saved.is_damaged.then(|| self.path.clone()),
            Some(Ok(journal)) => {
                let damaged_path = journal.is_damaged.then(|| self.journal_path());
                saved.add_journal(journal);
                damaged_path
            }
            Some(Err(error)) => {
                let cause = format!("its journal {}: {error}", self.journal_path().display());
                return without_state(self.unreadable_error(&cause));
            }
        };

        let reason =
            "it is damaged, so records and orders may be missing, and removed ones may be back";
        let error = damaged_path.map(|path| self.keep_damaged(&path, reason, lock));
        (saved, error)
    }

    fn parse(&self) -> Result<Option<SavedState>, ParseError> {
        match fs::metadata(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            // Any other error recurs in the call, which reports it.
            _ => SavedState::parse(files::open(&self.path).map_err(ParseError::Io)?).map(Some),
        }
    }

    /// A state file from a backup may have no journal.
    fn read_journal(&self, id: u64) -> io::Result<OldJournal> {
        match files::read(&self.journal_path()) {
            Ok(bytes) => Ok(OldJournal::parse(&bytes.into(), id)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(OldJournal::default()),
            Err(error) => Err(error),
        }
    }

    pub(super) fn unreadable_error(&self, cause: &dyn Display) -> StateReadError {
        let remedy = "make it readable and restart the node, or remove it";
        StateReadError::LeftInPlace(format!(
            "{}: {cause}; it is kept, and nothing is saved: {remedy}",
            self.path.display()
        ))
    }

    /// Renames the file to `NODE.damaged`.
    fn quarantine(&self, reason: &dyn Display, lock: Option<&StateLock>) -> StateReadError {
        self.set_aside(&self.path, reason, lock, files::rename)
    }

    /// Gives a damaged file the second name `NODE.damaged`. It keeps its first until a new file has
    /// its intact parts, or a restart would lose those too.
    fn keep_damaged(&self, path: &Path, reason: &str, lock: Option<&StateLock>) -> StateReadError {
        let kept_path = self.path.with_extension("damaged");
        if files::open(path).is_ok_and(|file| files::is_at(&file, &kept_path)) {
            return set_aside_error(path, &reason, &kept_path);
        }

        // Some file systems have no hard links.
        let link_or_rename =
            |from: &Path, to: &Path| files::link(from, to).or_else(|_| files::rename(from, to));
        self.set_aside(path, &reason, lock, link_or_rename)
    }

    /// Lets `give_name` name a file `NODE.damaged`. An earlier file of that name gets a number.
    fn set_aside(
        &self,
        path: &Path,
        reason: &dyn Display,
        lock: Option<&StateLock>,
        give_name: fn(&Path, &Path) -> io::Result<()>,
    ) -> StateReadError {
        if lock.is_none() {
            return self.unreadable_error(&format_args!("{reason}, and cannot be renamed"));
        }

        let kept_path = self.path.with_extension("damaged");
        if kept_path.exists() {
            let unused_path = (1..=QUARANTINED_FILES_MAX)
                .map(|number| self.path.with_extension(format!("damaged-{number}")))
                .find(|path| !path.exists());
            if let Some(unused_path) = unused_path {
                let _ = files::rename(&kept_path, &unused_path);
            }
        }

        match give_name(path, &kept_path) {
            Ok(()) => set_aside_error(path, reason, &kept_path),
            Err(error) => {
                self.unreadable_error(&format_args!("{reason}, and cannot be renamed: {error}"))
            }
        }
    }

    /// Returns an error if the file cannot be opened. A process that has inherited its state needs
    /// this check, because it has not read the file.
    pub(super) fn check_access(&self) -> Option<StateReadError> {
        if !self.path.is_file() {
            return None;
        }

        match files::open(&self.path) {
            Ok(_) => None,
            Err(error) => Some(self.unreadable_error(&error)),
        }
    }
}

fn set_aside_error(path: &Path, reason: &dyn Display, kept_path: &Path) -> StateReadError {
    let path = path.display();
    let kept_path = kept_path.display();
    StateReadError::Quarantined(format!("{path}: {reason}; it is now {kept_path}"))
}
