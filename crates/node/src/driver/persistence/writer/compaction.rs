//! Replaces the log with a snapshot once much of it is obsolete.
//!
//! The snapshot goes into a draft, which also gets every frame that is appended meanwhile. It is
//! paced by those appends, so that a small change never causes a large write.

use std::{io, sync::atomic::Ordering::SeqCst};

use phalanx_proto::proto::{
    Protocol,
    saving::{LoggedParts, StoreSnapshot},
};

use super::{StateWriter, stopped_error};
use crate::{
    driver::persistence::{
        format::LogFrame,
        log_file::{LogDraft, LogFile},
    },
    util::files,
};

/// The bytes of the snapshot for each byte that is appended. With the two copies of the append
/// itself, a node then writes five bytes for each.
const PACE: u64 = 3;

pub(super) struct Compaction {
    draft: LogDraft,
    /// `None` if the node saves no records.
    snapshot: Option<StoreSnapshot>,
    /// The bytes of the draft that are copies of appends.
    copied_len: u64,
}

impl Compaction {
    fn is_finished(&self) -> bool {
        self.snapshot
            .as_ref()
            .is_none_or(StoreSnapshot::is_finished)
    }

    const fn snapshot_len(&self) -> u64 {
        self.draft.len() - self.copied_len
    }
}

impl StateWriter {
    pub(super) fn begin_compaction_if_due(&mut self) -> io::Result<()> {
        self.update_estimate();

        let is_due = self
            .log
            .as_ref()
            .is_some_and(|log| self.policy.is_due(log.len()));
        let has_order = false; // the log takes orders
        if !is_due || self.compaction.is_some() || self.policy.check_retry(has_order).is_err() {
            return Ok(());
        }
        self.begin_compaction()
    }

    fn update_estimate(&mut self) {
        let estimate = self.run.read_core(Protocol::snapshot_len);
        self.policy.estimated_len = if self.saves_records {
            estimate.unwrap_or(0)
        } else {
            0
        };
    }

    pub(super) fn begin_compaction(&mut self) -> io::Result<()> {
        let summary = self.current_summary()?;
        let summary_frame = self.summary_frame(&summary)?;

        let draft = self.run.saving.disk.track(|| {
            let mut draft = LogDraft::create(&self.file.path, self.run.saving.log_ids.take())?;
            draft.append(&summary_frame)?;
            Ok(draft)
        });
        let draft = match draft {
            Ok(draft) => draft,
            Err(error) => return self.abandon_compaction(error),
        };

        let is_first_log = self.log.is_none();
        let snapshot = self.run.step(|core, _| {
            if is_first_log {
                core.track_unsaved(self.saves_records);
            }
            self.saves_records.then(|| core.begin_snapshot())
        });
        self.compaction = Some(Compaction {
            draft,
            snapshot: snapshot.ok_or_else(stopped_error)?,
            copied_len: 0,
        });

        // From now on a part can be omitted only if both files have it.
        self.logged = LoggedParts::default();
        if is_first_log {
            self.summary = Some(summary);
        } else {
            self.summary.take_if(|saved| *saved != summary);
        }
        Ok(())
    }

    /// Whether the compaction may write its next slice now.
    pub(super) fn is_compaction_waiting(&self) -> bool {
        self.compaction.as_ref().is_some_and(|compaction| {
            let has_credit = compaction.snapshot_len() <= PACE * compaction.copied_len;
            let may_go_on = has_credit || compaction.is_finished();
            self.is_compaction_urgent() || (may_go_on && self.round.is_none())
        })
    }

    fn is_compaction_urgent(&self) -> bool {
        let log_len = self.log.as_ref().map(LogFile::len);
        log_len.is_none_or(|len| self.policy.is_urgent(len))
    }

    /// Writes a few slices of the snapshot, and publishes the draft after the last.
    pub(super) fn continue_compaction(&mut self) -> io::Result<()> {
        for _ in 0..PACE {
            if self.is_compaction_waiting() {
                self.write_snapshot_slice()?;
            }
        }
        Ok(())
    }

    fn write_snapshot_slice(&mut self) -> io::Result<()> {
        let Some(compaction) = &mut self.compaction else {
            return Ok(());
        };
        let unfinished = compaction.snapshot.as_mut();
        let Some(snapshot) = unfinished.filter(|snapshot| !snapshot.is_finished()) else {
            return self.publish_draft();
        };

        let encoded = self
            .run
            .encode(|core, now| core.compaction_slice(snapshot, now));
        let (Some(slice), stamp) = encoded.ok_or_else(stopped_error)? else {
            return Ok(());
        };

        let saving = &self.run.saving;
        saving.frame_count.fetch_add(1, SeqCst);
        let frame = LogFrame::slice(slice, stamp);
        let result = saving.disk.track(|| compaction.draft.append(&frame));
        result.or_else(|error| self.abandon_compaction(error))
    }

    /// Adds a frame of the log to the draft.
    pub(super) fn copy_to_draft(&mut self, frame: &LogFrame) -> io::Result<()> {
        let Some(compaction) = &mut self.compaction else {
            return Ok(());
        };

        let len_before = compaction.draft.len();
        let result = self
            .run
            .saving
            .disk
            .track(|| compaction.draft.append(frame));
        compaction.copied_len += compaction.draft.len() - len_before;
        result.or_else(|error| self.abandon_compaction(error))
    }

    fn publish_draft(&mut self) -> io::Result<()> {
        if self.is_aborted() {
            return Err(stopped_error());
        }
        let Some(compaction) = self.compaction.take() else {
            return Ok(());
        };

        let snapshot_len = compaction.snapshot_len();
        let draft_len = compaction.draft.len();
        match self.run.saving.disk.track(|| compaction.draft.publish()) {
            Ok(log) => self.log = Some(log),
            Err(error) => {
                // The error may have come after the rename.
                self.log.take_if(|log| !log.is_in_place());
                return self.on_compaction_failed(draft_len, error);
            }
        }

        self.update_estimate();
        self.policy.on_success(snapshot_len);
        self.mark_healthy();
        self.remove_leftovers();
        Ok(())
    }

    /// Repeats a compaction at once if the room that it lacked is there now. The log is given up,
    /// since its further appends could take that room again.
    pub(super) fn retry_if_room(&mut self) {
        if !self.policy.has_failed() || self.compaction.is_some() {
            return;
        }

        self.update_estimate();
        let free_len = files::free_space(&self.file.path);
        if free_len.is_some_and(|free_len| self.policy.has_room_again(free_len)) {
            self.give_up_log();
            self.policy.allow_retry();
        }
    }

    /// Keeps a log that cannot be compacted from taking the last room of its disk.
    pub(super) fn check_room_for_round(&self) -> io::Result<()> {
        if !self.policy.has_failed() || self.log.is_none() {
            return Ok(());
        }

        match files::free_space(&self.file.path) {
            Some(free_len) if self.policy.is_out_of_room(free_len) => Err(io::Error::other(
                "its disk is full, apart from some room for orders",
            )),
            _ => Ok(()),
        }
    }

    /// Removes the draft after an error. That is a failure of the writer only if it has no log.
    pub(super) fn abandon_compaction(&mut self, error: io::Error) -> io::Result<()> {
        let compaction = self.compaction.take();
        let wasted_len = compaction.map_or(0, |compaction| compaction.draft.len());
        self.on_compaction_failed(wasted_len, error)
    }

    fn on_compaction_failed(&mut self, wasted_len: u64, error: io::Error) -> io::Result<()> {
        let is_first_failure = !self.policy.has_failed();
        self.update_estimate();
        let free_len = files::free_space(&self.file.path);
        self.policy.on_failure(&error, wasted_len, free_len);

        if self.log.is_none() {
            self.give_up_log();
            return Err(error);
        }

        if is_first_failure {
            let path = self.file.path.display();
            self.report(format!(
                "{path} cannot be compacted: {error}; changes are still saved, but the file grows"
            ));
        }
        Ok(())
    }
}
