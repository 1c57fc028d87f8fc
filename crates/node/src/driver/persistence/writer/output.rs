//! Writes frames to the log and to the draft of a compaction, and recovers from the disk's errors.

use std::{io, sync::atomic::Ordering::SeqCst};

use super::{StateWriter, stopped_error};
use crate::{
    driver::persistence::{format::LogFrame, log_file::LogFile},
    util::sync::lock,
};

impl StateWriter {
    /// Makes sure that there is a log or a draft which takes the next frame.
    pub(super) fn make_writable(&mut self) -> io::Result<()> {
        if let Some(frame) = self.unwritten.take() {
            self.append(frame)?;
            self.flush()?;
        }
        if self.log.is_some() || self.compaction.is_some() {
            return Ok(());
        }

        if let Err(error) = self.obtain_access() {
            self.give_up_log();
            return Err(error);
        }

        if let Some(end) = self.access.end.take() {
            let disk = &self.run.saving.disk;
            self.log = disk.track(|| LogFile::open(&self.file.path, end)).ok();
        }
        if self.log.is_some() {
            self.remove_leftovers();
            return Ok(());
        }

        // Only orders reach a writer that has failed.
        let has_order = !self.requests.is_empty();
        self.policy.check_retry(has_order)?;
        self.begin_compaction()
    }

    /// Appends a frame to the log and to the draft.
    pub(super) fn append(&mut self, frame: LogFrame) -> io::Result<()> {
        if self.is_aborted() {
            return Err(stopped_error());
        }
        self.run.saving.frame_count.fetch_add(1, SeqCst);

        if let Some(log) = &mut self.log
            && let Err(error) = self.run.saving.disk.track(|| log.append(&frame))
        {
            return self.on_append_failed(frame, error);
        }

        self.copy_to_draft(&frame)
    }

    fn on_append_failed(&mut self, frame: LogFrame, error: io::Error) -> io::Result<()> {
        use io::ErrorKind::{QuotaExceeded, StorageFull};

        if !matches!(error.kind(), StorageFull | QuotaExceeded) {
            self.give_up_log();
            return Err(error);
        }

        // The log is intact, and needs the room more than a draft does.
        if self.compaction.is_some() {
            self.abandon_compaction(error)?;
            return self.append(frame);
        }

        self.unwritten = Some(frame);
        Err(error)
    }

    /// Makes the log survive a power cut, or gives it up if it is no longer the state file.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        let Some(log) = &mut self.log else {
            return Ok(());
        };

        let disk = &self.run.saving.disk;
        let is_in_place = disk.track(|| log.flush().map(|()| log.is_in_place()));
        match is_in_place {
            Ok(true) => self.mark_healthy(),
            // After a failed flush the kernel may have dropped the data, and not fail again.
            Ok(false) | Err(_) => self.give_up_log(),
        }
        is_in_place.map(drop)
    }

    pub(super) fn mark_healthy(&self) {
        *lock(&self.run.saving.last_error) = None;
    }

    /// Forgets the log, so that the next step writes a new one.
    pub(super) fn give_up_log(&mut self) {
        self.log = None;
        self.access.end = None;
        self.unwritten = None;
        self.compaction = None;
        self.round = None;
        self.run.step(|core, _| core.track_unsaved(false));
    }
}
