//! Writes the files that are generated for other programs, and detects and backs up manual edits.
//!
//! A replaced file keeps its mode, its access control list and other attributes, and a symbolic
//! link to it. It keeps its owner and group as far as the agent's user may set them. Another hard
//! link keeps the old contents.
//!
//! A link that belongs to a user other than root is neither written nor read, since a backup would
//! reveal its target.

use std::{
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use phalanx_node::util::files::{self, FileStamp, Replacement, hidden_sibling, replace};
use rustix::fs::Access;

/// The maximum number of backups besides the latest. The first ones stay, since the user's original
/// is among them.
const BACKUPS_MAX: usize = 20;
/// The mode of a hidden copy: only its owner may read and write it.
const OWNER_ONLY_MODE: u32 = 0o600;

/// A generated file and the contents that phalanx last wrote to it, of which a hidden copy outlives
/// the agent.
#[derive(Debug)]
pub(super) struct GeneratedFile {
    path: PathBuf,
    written: Option<Vec<u8>>,
    /// The contents that the file would have without health verdicts: the fleet's decisions that
    /// backends are unhealthy.
    neutral: Option<Vec<u8>>,
    /// The file's stamp when it was last checked for modifications.
    stamp: Option<FileStamp>,
}

/// The contents of a generated file at one moment, and those that phalanx had last written.
pub(super) struct FileSnapshot {
    on_disk: Option<Vec<u8>>,
    written: Option<Vec<u8>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileStatus {
    Same,
    Written,
    /// The file was edited by hand. The edit stays until the generated contents change.
    ManuallyEdited,
}

impl GeneratedFile {
    pub(super) fn new(path: PathBuf) -> Self {
        Self {
            written: files::read(&hidden_sibling(&path, "last")).ok(),
            neutral: files::read(&hidden_sibling(&path, "neutral")).ok(),
            stamp: None,
            path,
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn read(&self) -> io::Result<Option<Vec<u8>>> {
        match files::read(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            result => result.map(Some),
        }
    }

    /// Whether the file was written, replaced or removed since the last call, by anyone.
    pub(super) fn take_modified(&mut self) -> bool {
        let previous = self.stamp;
        self.stamp = FileStamp::for_path(&self.path);
        self.stamp != previous
    }

    /// Whether [`Self::reconcile`] would write `contents` over `on_disk`.
    pub(super) fn is_stale(&self, on_disk: Option<&[u8]>, contents: &[u8]) -> bool {
        let Some(on_disk) = on_disk else {
            return true;
        };

        // If phalanx has written these contents before, the difference on disk is a manual edit.
        on_disk != contents && self.written.as_deref() != Some(contents)
    }

    /// Writes `contents`, unless the file has them already or was edited by hand since it had them.
    pub(super) fn reconcile(&mut self, contents: &[u8]) -> io::Result<FileStatus> {
        let on_disk = self.read()?;

        let status = if on_disk.as_deref() == Some(contents) {
            FileStatus::Same
        } else if self.is_stale(on_disk.as_deref(), contents) {
            self.overwrite(on_disk.as_deref(), contents)?;
            FileStatus::Written
        } else {
            return Ok(FileStatus::ManuallyEdited);
        };

        if self.written.as_deref() != Some(contents) {
            self.save_written(contents.into())?;
        }
        Ok(status)
    }

    /// Writes `contents`, after backing up the contents `on_disk` if phalanx did not write them.
    fn overwrite(&mut self, on_disk: Option<&[u8]>, contents: &[u8]) -> io::Result<()> {
        if let Some(on_disk) = on_disk
            && Some(on_disk) != self.written.as_deref()
        {
            let backup = self.back_up(on_disk)?;
            let path = self.path.display();
            let old = backup.display();
            tracing::info!(%path, %old, "replacing a file that phalanx did not write; a backup is kept");
        }

        self.clear_written();
        replace(&self.path, contents)?;
        Ok(())
    }

    /// Whether the file has contents from before phalanx managed it.
    pub(super) fn is_foreign(&self) -> bool {
        if self.written.is_some() {
            return false;
        }

        let Ok(Some(on_disk)) = self.read() else {
            return false;
        };
        !on_disk.trim_ascii().is_empty()
    }

    /// Saves the contents that the file would have without health verdicts; `None` if it has none.
    /// A verdict is a lease: an agent that stops, or restarts and cannot follow the fleet, goes
    /// back to these contents.
    pub(super) fn set_neutral(&mut self, contents: Option<&[u8]>) -> io::Result<()> {
        if self.neutral.as_deref() == contents {
            return Ok(());
        }

        if let Some(contents) = contents {
            self.write_hidden_copy(contents, "neutral")?;
        } else {
            let _ = files::remove(&hidden_sibling(&self.path, "neutral"));
        }
        self.neutral = contents.map(Into::into);
        Ok(())
    }

    /// The contents without verdicts, unless the file has no verdict or was edited by hand.
    pub(super) fn neutral(&self) -> Option<Vec<u8>> {
        let neutral = self.neutral.as_ref()?;
        // Without the last written contents, an edit cannot be detected.
        let is_unedited =
            self.written.is_none() || self.read().is_ok_and(|on_disk| on_disk == self.written);
        if !is_unedited {
            return None;
        }

        Some(neutral.clone())
    }

    pub(super) fn snapshot(&self) -> io::Result<FileSnapshot> {
        Ok(FileSnapshot {
            on_disk: self.read()?,
            written: self.written.clone(),
        })
    }

    /// Restores the file and its last written contents after a failed check.
    pub(super) fn restore(&mut self, snapshot: FileSnapshot) -> io::Result<()> {
        self.clear_written();
        if let Some(contents) = snapshot.on_disk {
            replace(&self.path, &contents)?;
        } else {
            files::remove(&self.path)?;
        }

        if let Some(written) = snapshot.written {
            self.save_written(written)?;
        }
        Ok(())
    }

    fn save_written(&mut self, written: Vec<u8>) -> io::Result<()> {
        self.write_hidden_copy(&written, "last")?;
        self.written = Some(written);
        Ok(())
    }

    /// Saves contents that phalanx did not write. An earlier backup gets the first number that is
    /// free.
    fn back_up(&self, contents: &[u8]) -> io::Result<PathBuf> {
        if let Ok(earlier) = files::read(&hidden_sibling(&self.path, "old"))
            && earlier != contents
        {
            let mut suffixes = (1..=BACKUPS_MAX).map(|number| format!("old-{number}"));
            let is_free = |suffix: &String| !hidden_sibling(&self.path, suffix).exists();
            if let Some(free_suffix) = suffixes.find(is_free) {
                self.write_hidden_copy(&earlier, &free_suffix)?;
            }
        }

        self.write_hidden_copy(contents, "old")
    }

    /// Forgets the last written contents. Called before each write, so that a crash cannot make the
    /// write look like a manual edit.
    fn clear_written(&mut self) {
        self.written = None;
        let _ = files::remove(&hidden_sibling(&self.path, "last"));
    }

    /// Writes a hidden copy that only the agent's user can read: the file may contain secrets.
    fn write_hidden_copy(&self, contents: &[u8], suffix: &str) -> io::Result<PathBuf> {
        // The copy is published atomically, because the neutral copy may go live.
        let path = hidden_sibling(&self.path, suffix);
        let mut copy = Replacement::without_inheriting(&path, OWNER_ONLY_MODE)?;
        copy.write_all(contents)?;

        // An Envoy with `watched_directory` loads all its files again at each rename, but not for a
        // new link.
        let linked = copy.publish_if_absent();
        if linked.is_err() {
            copy.publish()?;
        }

        Ok(path)
    }
}

/// The reason why the agent cannot create a file in the directory of `path`; `None` if it can.
pub(super) fn write_blocker(path: &Path) -> Option<String> {
    let dir = path
        .parent()
        .filter(|dir| !dir.as_os_str().is_empty())
        .unwrap_or(Path::new("."));

    if let Err(error) = rustix::fs::access(dir, Access::WRITE_OK | Access::EXEC_OK) {
        let error = io::Error::from(error);
        return Some(format!(
            "{} cannot be written ({error}); create its directory, and let the agent write there",
            path.display()
        ));
    }

    match files::check_links(path) {
        Ok(()) => None,
        Err(error) => Some(format!("{} cannot be written: {error}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_file_that_is_restored_after_a_failed_check_does_not_count_as_foreign() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = GeneratedFile::new(dir.path().join("f"));
        fs::write(file.path(), "by hand").unwrap();
        file.reconcile(b"1").unwrap();

        let before = file.snapshot().unwrap();
        file.reconcile(b"2").unwrap();
        file.restore(before).unwrap();

        let mut file = GeneratedFile::new(file.path); // the agent restarts
        assert!(!file.is_foreign());

        file.reconcile(b"2").unwrap();
        let backup = fs::read_to_string(dir.path().join(".f.phalanx-old")).unwrap();
        assert_eq!(backup, "by hand");
    }

    #[test]
    fn the_backup_of_an_edit_does_not_destroy_that_of_the_original() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = GeneratedFile::new(dir.path().join("f"));

        for (by_hand, generated) in [("original", "1"), ("edit", "2"), ("edit", "3")] {
            fs::write(file.path(), by_hand).unwrap();
            file.reconcile(generated.as_bytes()).unwrap();
        }

        let backup =
            |suffix| fs::read_to_string(hidden_sibling(file.path(), suffix)).unwrap_or_default();
        assert_eq!(
            ["old", "old-1", "old-2"].map(backup),
            ["edit", "original", ""]
        );
    }

    #[test]
    fn a_manual_edit_stays_until_the_generated_contents_change_and_is_then_backed_up() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = GeneratedFile::new(dir.path().join("f"));
        let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
        assert_eq!(file.reconcile(b"1").unwrap(), FileStatus::Written);
        assert_eq!(file.reconcile(b"1").unwrap(), FileStatus::Same);

        fs::write(file.path(), "mine").unwrap();
        let mut file = GeneratedFile::new(file.path); // the agent restarts
        assert_eq!(file.reconcile(b"1").unwrap(), FileStatus::ManuallyEdited);
        assert_eq!(read("f"), "mine");

        assert_eq!(file.reconcile(b"2").unwrap(), FileStatus::Written);
        assert_eq!(read("f"), "2");
        assert_eq!(read(".f.phalanx-old"), "mine");

        fs::remove_file(file.path()).unwrap();
        assert_eq!(file.reconcile(b"2").unwrap(), FileStatus::Written);
        assert_eq!(read("f"), "2");
    }
}
