//! A state file that has been checked, in any format, and its way into a run's core.
//!
//! Its slices are read again one at a time, because a node may have no room for the whole file
//! beside its records.

use std::{
    io::{self, BufReader, Read, Seek},
    ops::Range,
    sync::atomic::Ordering::SeqCst,
};

use phalanx_proto::proto::{
    Now, Protocol, Time,
    saving::{Restoration, SliceAge},
    time::millis,
};

use super::{
    format::{self, FrameStamp, LogEnd, LogFrame},
    old_formats::{self, OldJournal, OldStateFile},
    origin::StateOrigin,
    summary::StateSummary,
};
use crate::driver::running::{Fallback, Running};

/// A file, or the bytes from another process.
pub(in crate::driver) trait StateSource: Read + Seek + Send + Sync {}

impl<T: Read + Seek + Send + Sync> StateSource for T {}

#[derive(Default)]
pub(in crate::driver) struct SavedState {
    pub(in crate::driver) summary: StateSummary,
    /// The clocks at the file's last write.
    pub(super) stamp: FrameStamp,
    /// The place at which the file can be continued.
    pub(super) end: Option<LogEnd>,
    /// A part of the file is lost.
    pub(super) is_damaged: bool,
    /// `None` if the file has no records.
    slices: Option<(Box<dyn StateSource>, SliceIndex)>,
    restoration: Restoration,
}

/// Tells where a file's slices are.
enum SliceIndex {
    Log(Vec<Range<u64>>),
    Old(Box<OldStateFile>, Vec<LogFrame>),
}

#[derive(Debug, thiserror::Error)]
pub(in crate::driver) enum ParseError {
    #[error("it is not a state file of this version")]
    OtherFormat,
    #[error("it is damaged, or was cut short")]
    Damaged,
    #[error(transparent)]
    Io(io::Error),
}

impl From<io::Error> for ParseError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => Self::Damaged,
            _ => Self::Io(error),
        }
    }
}

impl SavedState {
    /// Checks a whole file, and decodes its summary.
    pub(in crate::driver) fn parse(
        mut file: impl StateSource + 'static,
    ) -> Result<Self, ParseError> {
        let mut first_line = [0; format::MAGIC.len()];
        file.read_exact(&mut first_line)?;

        match &first_line {
            format::MAGIC => Self::parse_log(file),
            old_formats::MAGIC => Self::parse_old(BufReader::new(file)),
            _ => Err(ParseError::OtherFormat),
        }
    }

    fn parse_log(mut file: impl StateSource + 'static) -> Result<Self, ParseError> {
        let mut restoration = Restoration::default();
        let scan = format::scan(&mut file, &mut restoration)?;

        let mut saved = Self {
            summary: scan.summary.ok_or(ParseError::Damaged)?,
            stamp: scan.last_stamp,
            end: Some(scan.end),
            is_damaged: false,
            slices: None,
            restoration,
        };
        if !scan.groups.is_empty() {
            saved.slices = Some((Box::new(file), SliceIndex::Log(scan.groups)));
        }

        if scan.is_damaged {
            saved.is_damaged = true;
            saved.end = None;
            saved.summary.origin = StateOrigin::Partial;
            saved.restoration.mark_incomplete();
        }
        Ok(saved)
    }

    fn parse_old(mut file: impl StateSource + 'static) -> Result<Self, ParseError> {
        let mut restoration = Restoration::default();
        let old = OldStateFile::open(&mut file, &mut restoration)?;

        let mut saved = Self {
            summary: old.summary.clone(),
            stamp: old.stamp,
            restoration,
            ..Self::default()
        };
        if old.slice_count > 0 {
            let index = SliceIndex::Old(Box::new(old), Vec::new());
            saved.slices = Some((Box::new(file), index));
        }
        Ok(saved)
    }

    /// The id of the journal that continues a file of format 3.
    pub(super) fn journal_id(&self) -> Option<u64> {
        match &self.slices {
            Some((_, SliceIndex::Old(old, _))) => old.journal_id,
            _ => None,
        }
    }

    pub(super) fn add_journal(&mut self, journal: OldJournal) {
        for frame in &journal.frames {
            self.restoration
                .preview(&frame.body, frame.stamp.written_ms);
        }

        if let Some((_, SliceIndex::Old(_, frames))) = &mut self.slices {
            *frames = journal.frames;
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.has_records() && self.summary.peers.is_empty()
    }

    pub(super) const fn has_records(&self) -> bool {
        self.slices.is_some()
    }

    /// Whether the run appends to this file, and so must track its changes from its first write on.
    pub(in crate::driver) const fn is_continued(&self) -> bool {
        self.end.is_some()
    }

    /// The greatest version that the writer had seen.
    pub(in crate::driver) const fn clock(&self) -> u64 {
        self.stamp.clock
    }

    /// The kind of fallback that this state allows while no peer answers; `None` if it has no
    /// records, or only a part of the cluster's. With `is_inherited`, the state comes from the
    /// previous process and not from the disk.
    pub(in crate::driver) fn fallback(&self, is_inherited: bool) -> Option<Fallback> {
        let origin = self.summary.origin;
        if !self.has_records() || origin == StateOrigin::Partial {
            return None;
        }
        if !is_inherited {
            return Some(Fallback::Saved);
        }

        // A synced process that knew no peer had the latest state that there is.
        let was_alone = self.summary.peers.is_empty();
        if origin == StateOrigin::Synced && was_alone {
            Some(Fallback::Latest)
        } else {
            Some(Fallback::Inherited)
        }
    }

    /// Loads the records into the run, and returns whether it has taken them all. After an error,
    /// it has only a part of them.
    pub(super) fn restore(self, run: &Running) -> io::Result<bool> {
        let Some((mut file, index)) = self.slices else {
            return Ok(true);
        };

        let mut restoration = self.restoration;
        let result = index.for_each_group(&mut file, |slices| {
            restore_slices(run, slices, self.stamp, &mut restoration);
        });
        if result.is_err() {
            restoration.mark_incomplete();
        }

        let has_taken_all = run.step(|core, now| core.finish_restore(restoration, now));
        result.map(|()| has_taken_all == Some(true))
    }
}

impl SliceIndex {
    /// Reads the slices in the order in which they are restored.
    fn for_each_group(
        self,
        file: &mut impl StateSource,
        mut restore: impl FnMut(&[LogFrame]),
    ) -> io::Result<()> {
        match self {
            Self::Log(groups) => {
                for group in groups.iter().rev() {
                    restore(&format::read_group(file, group)?);
                }
            }
            // These slices cancel nothing, so a later record has to beat an earlier one.
            Self::Old(mut old, journal) => {
                while let Some(slice) = old.next_slice(file)? {
                    restore(&[slice]);
                }
                for slice in journal {
                    restore(&[slice]);
                }
            }
        }
        Ok(())
    }
}

fn restore_slices(
    run: &Running,
    slices: &[LogFrame],
    last_stamp: FrameStamp,
    restoration: &mut Restoration,
) {
    let mut fault = None;
    run.yield_core_lock();
    run.step(|core, now| {
        for slice in slices {
            let age = SliceAge {
                written_ms: slice.stamp.written_ms,
                uptime_since_ms: last_stamp.uptime_ms.saturating_sub(slice.stamp.uptime_ms),
            };
            if let Err(error) = core.restore(&slice.body, age, restoration, now) {
                fault = Some(error.0);
            }
        }
    });

    if let Some(fault) = fault {
        tracing::warn!(
            target: "phalanx::driver::persistence::state_file",
            fault,
            advice = "nothing is lost, since peers supply that part",
            "a part of the state file was written by another version"
        );
    }
}

/// Encodes the state with all records, for the next process of an upgrade.
#[cfg(unix)]
pub(in crate::driver) fn serialize_state(run: &Running) -> io::Result<Vec<u8>> {
    let stopped_error = || io::Error::other("the node has stopped");
    run.remember_peers();

    let authorities = Vec::new(); // only a file is checked against them
    let summary = StateSummary::of(run, authorities).ok_or_else(stopped_error)?;
    let snapshot = run.read_core(Protocol::begin_snapshot);
    let mut snapshot = snapshot.ok_or_else(stopped_error)?;

    let mut end = LogEnd::new(0);
    let mut state = end.header();
    let mut last_stamp = FrameStamp::default();
    while !snapshot.is_finished() {
        let encoded = run.encode(|core, now| core.snapshot_slice(&mut snapshot, now));
        let (slice, stamp) = encoded.ok_or_else(stopped_error)?;
        if let Some(slice) = slice {
            state.extend(end.append(&LogFrame::slice(slice, stamp)));
        }
        last_stamp = stamp;
    }
    state.extend(end.append(&LogFrame::summary(&summary, last_stamp)));

    let header = end.header();
    state[..header.len()].copy_from_slice(&header);
    Ok(state)
}

impl Running {
    /// Runs one step of a save, and reads the clocks with it. `None` once the run has ended.
    pub(super) fn encode<R>(
        &self,
        encode: impl FnOnce(&mut Protocol, Now) -> R,
    ) -> Option<(R, FrameStamp)> {
        self.yield_core_lock();
        self.step(|core, now| {
            let (_epoch, clock) = core.epoch_and_clock();
            let earlier_uptime_ms = self.saving.earlier_uptime_ms.load(SeqCst);
            let stamp = FrameStamp {
                written_ms: now.wall_ms,
                uptime_ms: earlier_uptime_ms.saturating_add(millis(now.time.since(Time::ZERO))),
                clock,
            };
            (encode(core, now), stamp)
        })
    }
}
