//! Appends to the state file, flushes it, and replaces it with a draft. These are all calls by
//! which a save changes the disk, so the tests of power cuts observe them here.

use std::{
    fs::File,
    io::{self, Seek as _, SeekFrom, Write as _},
    path::{Path, PathBuf},
};

use super::format::{LogEnd, LogFrame};
#[cfg(all(test, unix))]
use super::tests::disk::{DiskEvent, observe};
use crate::util::files::{self, Replacement};

/// The file mode that lets only the owner read and write.
pub(super) const FILE_MODE: u32 = 0o600;
/// A draft is flushed after this many bytes, so that no single flush holds up the appends for long.
const UNFLUSHED_DRAFT_MAX: u64 = 8 << 20;

/// The state file, open for appends.
pub(super) struct LogFile {
    file: File,
    path: PathBuf,
    end: LogEnd,
    is_flushed: bool,
}

impl LogFile {
    /// Continues a log. A torn frame behind `end` is cut off.
    pub(super) fn open(path: &Path, end: LogEnd) -> io::Result<Self> {
        let file = files::open_to_write(path)?;
        file.set_len(end.len)?;

        let mut log = Self {
            file,
            path: path.into(),
            end,
            is_flushed: false,
        };
        log.flush()?;

        // The process that has renamed the file may have been killed before it could do this.
        files::sync_name(path)?;
        #[cfg(all(test, unix))]
        observe(path, &DiskEvent::FolderFlushed);

        Ok(log)
    }

    pub(super) const fn len(&self) -> u64 {
        self.end.len
    }

    /// Appends a frame. After an error, the same frame can be appended again.
    pub(super) fn append(&mut self, frame: &LogFrame) -> io::Result<()> {
        let mut new_end = self.end;
        let bytes = new_end.append(frame);

        self.is_flushed = false;
        self.write_at(self.end.len, &bytes)?;
        self.end = new_end;
        Ok(())
    }

    /// Makes all frames survive a power cut.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        if self.is_flushed {
            return Ok(());
        }

        self.file.sync_data()?;
        #[cfg(all(test, unix))]
        observe(&self.path, &DiskEvent::Flushed(&self.file));
        self.is_flushed = true;

        // The header need not be flushed: an older one states less, and that is still true.
        self.write_at(0, &self.end.header())
    }

    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.seek(SeekFrom::Start(offset))?;
        self.file.write_all(bytes)?;
        #[cfg(all(test, unix))]
        observe(&self.path, &DiskEvent::Changed);
        Ok(())
    }

    /// Whether a restart would find the frames. An open file takes writes even after somebody has
    /// deleted or overwritten it.
    pub(super) fn is_in_place(&self) -> bool {
        let has_own_len = self
            .file
            .metadata()
            .is_ok_and(|file| file.len() == self.len());
        has_own_len && files::is_at(&self.file, &self.path)
    }
}

/// The next state file, under another name until it is complete.
pub(super) struct LogDraft {
    replacement: Replacement,
    path: PathBuf,
    end: LogEnd,
    flushed_len: u64,
}

impl LogDraft {
    pub(super) fn create(path: &Path, id: u64) -> io::Result<Self> {
        let end = LogEnd::new(id);
        let mut replacement = Replacement::new(path, FILE_MODE)?;
        replacement.write_all(&end.header())?;

        Ok(Self {
            replacement,
            path: path.into(),
            end,
            flushed_len: 0,
        })
    }

    pub(super) const fn len(&self) -> u64 {
        self.end.len
    }

    pub(super) fn append(&mut self, frame: &LogFrame) -> io::Result<()> {
        self.replacement.write_all(&self.end.append(frame))?;
        #[cfg(all(test, unix))]
        observe(&self.path, &DiskEvent::Changed);

        if self.len() - self.flushed_len >= UNFLUSHED_DRAFT_MAX {
            self.replacement.sync()?;
            self.flushed_len = self.len();
        }
        Ok(())
    }

    /// Flushes the draft, and makes it the state file.
    pub(super) fn publish(self) -> io::Result<LogFile> {
        #[cfg(all(test, unix))]
        let draft = self.replacement.handle()?;

        let published = self.replacement.publish()?;
        #[cfg(all(test, unix))]
        observe(&self.path, &DiskEvent::Flushed(&draft));

        let mut log = LogFile::open(&published, self.end)?;
        log.path = self.path;
        if !log.is_in_place() {
            return Err(io::Error::other("it was changed just after it was written"));
        }
        Ok(log)
    }
}
