//! Applies a map's queue, one input after the other.
//!
//! The task that has received a small batch applies it, which saves waking a thread. That task also
//! answers pings, so it does this only with a decoder that has proved quick on the maps' thread.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use tokio::sync::mpsc;

use super::Replica;
use crate::driver::{Driver, MapBatch, MapInput, MapReader};
use crate::map::entries::{RowChange, discard};
use crate::map::link::Moment;
use crate::map::rows::{MapRow, RowSource};
use crate::util::sync::{guarded, lock, try_lock};
use crate::util::{clock, log_backoff::Repeats};

/// How long a restarted node shows the entries of its last run while it waits for the sync. Tables
/// wait as long.
const PATIENCE: Duration = Duration::from_secs(60);
/// The most records of a small batch.
const SMALL_LEN: usize = 16;
/// The most bytes of a small batch.
const SMALL_BYTES: usize = 2_048;
/// A quick decoder needs less than this for a small batch.
const QUICK: Duration = Duration::from_micros(500);

#[derive(Default)]
pub(super) struct QueueProgress {
    /// The number at which the running read of the store has begun.
    reading_since: Option<u64>,
    /// Changes were dropped since then, so another read must follow.
    has_lagged: bool,
    /// Until the sync, the number below which rows are of an earlier run, and the time at which
    /// they go without a sync.
    earlier_run: Option<(u64, Option<Moment>)>,
    /// The barriers that wait for the running read.
    marks: Vec<mpsc::Sender<()>>,
    /// The barriers that wait for the next read.
    later_marks: Vec<mpsc::Sender<()>>,
    /// The quick batches that must follow the last slow one; `None` before the first batch.
    probation: Option<u128>,
    warnings: Repeats,
}

impl MapReader for Replica {
    fn wake(&self) {
        self.link.wake();
    }

    fn catch_up(&self) {
        let is_small =
            |input: &MapInput| matches!(input, MapInput::Changes(batch) if weight(batch) == 1);
        let mut has_other_work = false;
        if let Some(mut progress) = try_lock(&self.progress) {
            if progress.probation == Some(0)
                && let Some((number, MapInput::Changes(batch))) = self.queue.pop_if(is_small)
            {
                self.apply(&mut progress, number, &batch);
            }
            // The thread may have skipped its turn because of this lock.
            has_other_work = progress.earlier_run.is_some();
        }
        if has_other_work || !self.queue.is_empty() {
            self.link.wake();
        }
    }

    #[cfg(feature = "metrics")]
    fn unreadable(&self) -> usize {
        self.entries.unreadable()
    }
}

impl Replica {
    /// Reads the store on this thread, unless the map has done so.
    pub(in crate::map) fn fill(&self, driver: &Driver) {
        if self.is_filled.load(SeqCst) {
            return;
        }
        let mut progress = lock(&self.progress);
        while !self.is_filled.load(SeqCst) {
            self.take_input(driver, &mut progress); // a read always has its next page in the queue
        }
        drop(progress);
        self.link.wake();
    }

    /// Does a slice of the map's background work. Returns the time at which more is due.
    pub(in crate::map) fn work(&self, driver: &Driver) -> Option<Moment> {
        let own_work = self.tend_own_entries(driver);
        let Some(mut progress) = try_lock(&self.progress) else {
            return own_work;
        };
        if self.take_input(driver, &mut progress) {
            return Some(Moment::ZERO);
        }
        let Some((number, Some(end))) = progress.earlier_run else {
            return own_work;
        };
        if self.link.now() < end {
            return Some(own_work.map_or(end, |due| due.min(end)));
        }
        progress.earlier_run = Some((number, None));
        if driver.run_id().is_some() {
            self.end_earlier_run(&mut progress);
        }
        own_work
    }

    /// Returns whether there was an input.
    fn take_input(&self, driver: &Driver, progress: &mut QueueProgress) -> bool {
        let Some((number, input)) = self.queue.pop_if(|_| true) else {
            return false;
        };
        match input {
            MapInput::Changes(batch) => self.apply(progress, number, &batch),
            MapInput::Lagged => progress.has_lagged = true,
            MapInput::PageEnd(Some(next)) => self.read_page(driver, progress, next),
            MapInput::PageEnd(None) => {
                // An unsynced store is no evidence against the entries of the last run.
                if let Some(since) = progress.reading_since {
                    match &mut progress.earlier_run {
                        Some((below, _)) => *below = since.max(*below),
                        None => self.entries.drop_rows_below(since),
                    }
                }
                self.end_read(progress);
            }
            MapInput::NewStore if self.of.is_per_node() => self.entries.drop_rows_below(number),
            MapInput::NewStore => {
                progress.earlier_run = Some((number, Some(self.link.now() + PATIENCE)));
            }
            MapInput::Synced => self.end_earlier_run(progress),
            MapInput::Members => self.entries.follow_members(),
            MapInput::Mark(mark) if progress.has_lagged => progress.later_marks.push(mark),
            MapInput::Mark(mark) if progress.reading_since.is_some() => progress.marks.push(mark),
            MapInput::Mark(_) => {}
        }
        if progress.has_lagged && progress.reading_since.is_none() {
            progress.has_lagged = false;
            progress.marks.append(&mut progress.later_marks);
            progress.reading_since = Some(self.queue.resume());
            self.read_page(driver, progress, 0);
        }
        true
    }

    fn read_page(&self, driver: &Driver, progress: &mut QueueProgress, first: u32) {
        let has_store = self.queue.read_page(driver, first);
        if !has_store {
            self.end_read(progress);
        }
    }

    fn end_read(&self, progress: &mut QueueProgress) {
        progress.reading_since = None;
        progress.marks.clear();
        self.is_filled.store(true, SeqCst);
    }

    /// Drops the entries of the last run that this one lacks. During a read of the store, the end
    /// of that read does it.
    fn end_earlier_run(&self, progress: &mut QueueProgress) {
        let Some((below, _)) = progress.earlier_run.take() else {
            return;
        };
        match progress.reading_since {
            Some(since) => progress.reading_since = Some(since.max(below)),
            None => self.entries.drop_rows_below(below),
        }
    }

    fn apply(&self, progress: &mut QueueProgress, number: u64, batch: &MapBatch) {
        let begun = clock::monotonic();
        let decode = |value| {
            guarded("the decoder of a map's values", || {
                self.entries.decode(value).ok()
            })?
        };
        let changes = batch.records.borrowed().map(|(key, version, value)| {
            let hash = value.map(|value| self.hash_of(version, value));
            let row = MapRow {
                number,
                hash,
                value: value.and_then(decode),
            };
            RowChange {
                key,
                node: batch.records.source(),
                epoch: batch.epoch,
                source: RowSource::Queue,
                row,
            }
        });
        let changes: Vec<_> = changes.collect();
        let unreadable = changes
            .iter()
            .find(|change| change.row.is_unreadable())
            .map(|change| change.key);
        let mut replaced = Vec::new();
        let mut own = lock(&self.own);
        for change in changes {
            replaced.extend(self.entries.apply(change));
        }
        self.queue.note_applied();
        self.drop_empty_rows(&mut own, number);
        drop(own);
        discard(replaced);
        let slowness = begun.elapsed().as_micros() / QUICK.as_micros() / weight(batch);
        progress.probation = Some(slowness.max(progress.probation.unwrap_or(0).saturating_sub(1)));
        if let Some(key) = unreadable {
            self.warn_unreadable(progress, key);
        }
    }

    /// Logs no error of the decoder, because those quote the value.
    fn warn_unreadable(&self, progress: &mut QueueProgress, key: &str) {
        if progress.warnings.note(clock::monotonic()).is_some() {
            tracing::warn!(
                target: "phalanx::map",
                map = %self.of,
                key,
                unreadable = self.entries.unreadable(),
                advice = "look at it with `phalanx get` or `Cluster::states`; give new fields `#[serde(default)]`",
                "an entry does not decode into the map's type, and counts as absent here"
            );
        }
    }
}

/// The size of a batch, in small batches. No batch is empty.
fn weight(batch: &MapBatch) -> u128 {
    batch
        .records
        .len()
        .div_ceil(SMALL_LEN)
        .max(batch.records.bytes().div_ceil(SMALL_BYTES)) as u128
}
