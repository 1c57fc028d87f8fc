//! Applies a map's queue, one input after the other.
//!
//! Only the maps' thread and the opening of a map apply the queue. Applying it runs the
//! application's decoder, which must never delay the task that answers pings.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use tokio::sync::mpsc;

use super::Replica;
use crate::driver::{Driver, MapInput, MapReader, QueuedBatch};
use crate::map::entries::{AnyEntry, RowChange, discard};
use crate::map::feed::MonoTime;
use crate::map::rows::{Expiry, MapRow, RowSource};
use crate::util::sync::{call_user_code, lock, try_lock};
use crate::util::{clock, log_backoff::LogBackoff};

/// How long a restarted node shows the entries of its previous run while it waits for the sync. The
/// tables of `lb` use the same timeout.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of records that a map applies in one pass, whether they came in one batch or
/// in many. All other maps wait while these are decoded.
const RECORD_BUDGET: usize = 256;
/// A record costs one more unit of the budget for each multiple of this size, since it takes longer
/// to decode.
const BYTES_PER_BUDGET_UNIT: usize = 1_024;

#[derive(Default)]
pub(super) struct QueueProgress {
    /// The batch that an earlier pass has left unfinished.
    unfinished_batch: Option<PartialBatch>,
    /// The sequence number at which the current read of the store started.
    read_start_sequence: Option<u64>,
    /// Whether changes were dropped since that read started, so that another read must follow.
    has_lagged: bool,
    /// Set from a restart until the sync.
    previous_run: Option<PreviousRun>,
    /// The barriers that wait for the current read.
    barriers: Vec<mpsc::Sender<()>>,
    /// The barriers that wait for the next read.
    next_barriers: Vec<mpsc::Sender<()>>,
    warnings: LogBackoff,
}

impl QueueProgress {
    /// Keeps a barrier until the map has applied the changes that came before it. Dropping a
    /// barrier releases the caller that waits for it.
    fn on_barrier(&mut self, barrier: mpsc::Sender<()>) {
        if self.has_lagged {
            self.next_barriers.push(barrier);
        } else if self.read_start_sequence.is_some() {
            self.barriers.push(barrier);
        } else {
            drop(barrier);
        }
    }
}

/// The rows that remain from before the node's restart.
struct PreviousRun {
    /// Rows with a lower sequence number belong to the previous run.
    end_sequence: u64,
    /// The time at which the rows are dropped even without a sync.
    deadline: Option<MonoTime>,
}

struct PartialBatch {
    sequence: u64,
    queued: Arc<QueuedBatch>,
    /// The number of its records that the map has applied.
    applied: usize,
}

impl PartialBatch {
    /// The part of the budget that an average record costs. No batch is empty.
    fn record_weight(&self) -> usize {
        let records = &self.queued.batch.records;
        let average_bytes = records.bytes() / records.len();
        let extra_units = average_bytes / BYTES_PER_BUDGET_UNIT;
        1 + extra_units
    }
}

impl MapReader for Replica {
    fn wake(&self) {
        self.link.wake();
    }

    #[cfg(feature = "metrics")]
    fn unreadable(&self) -> usize {
        self.entries.count_unreadable()
    }
}

impl Replica {
    /// Reads the store on this thread, unless the map has read it before.
    pub(in crate::map) fn fill(&self, driver: &Driver) {
        if self.is_filled.load(SeqCst) {
            return;
        }

        let mut progress = lock(&self.progress);
        while !self.is_filled.load(SeqCst) {
            // A read always has its next page in the queue, so this loop makes progress.
            self.apply_queued(driver, &mut progress);
        }
        drop(progress);

        self.link.wake();
    }

    /// Does a slice of the map's background work. Returns the time at which more is due.
    pub(in crate::map) fn run_once(&self, driver: &Driver) -> Option<MonoTime> {
        let local_deadline = self.maintain_local_entries(driver);
        let Some(mut progress) = try_lock(&self.progress) else {
            return local_deadline;
        };

        let has_more = self.apply_queued(driver, &mut progress);
        if has_more {
            return Some(MonoTime::ZERO);
        }

        let sync_deadline = self.check_sync_timeout(driver, &mut progress);
        local_deadline.into_iter().chain(sync_deadline).min()
    }

    /// Drops the previous run's entries if the sync is overdue. Returns the deadline if it is still
    /// ahead.
    fn check_sync_timeout(
        &self,
        driver: &Driver,
        progress: &mut QueueProgress,
    ) -> Option<MonoTime> {
        let previous_run = progress.previous_run.as_mut()?;
        let deadline = previous_run.deadline?;
        if self.link.now() < deadline {
            return Some(deadline);
        }

        // A stopped node keeps its entries.
        previous_run.deadline = None;
        if driver.run_id().is_some() {
            self.drop_previous_run(progress);
        }
        None
    }

    /// Applies up to `RECORD_BUDGET` records and other inputs. Returns whether more may be queued.
    fn apply_queued(&self, driver: &Driver, progress: &mut QueueProgress) -> bool {
        let mut budget = RECORD_BUDGET;
        while budget > 0 {
            if let Some(batch) = progress.unfinished_batch.take() {
                let weight = batch.record_weight();
                let max_count = budget.div_ceil(weight);
                let applied = self.apply_batch(progress, batch, max_count);
                budget = budget.saturating_sub(applied * weight);
                continue;
            }

            let Some((sequence, input)) = self.queue.pop() else {
                return false;
            };

            // A batch is charged for its records above, when they are applied.
            if !matches!(input, MapInput::Changes(_)) {
                budget -= 1;
            }
            self.on_input(driver, progress, sequence, input);
        }
        true
    }

    fn on_input(
        &self,
        driver: &Driver,
        progress: &mut QueueProgress,
        sequence: u64,
        input: MapInput,
    ) {
        match input {
            MapInput::Changes(queued) => {
                progress.unfinished_batch = Some(PartialBatch {
                    sequence,
                    queued,
                    applied: 0,
                });
            }
            MapInput::Lagged => progress.has_lagged = true,
            MapInput::PageEnd(Some(next)) => self.read_page(driver, progress, next),
            MapInput::PageEnd(None) => self.on_last_page(progress),
            MapInput::NewStore if self.state_type.is_per_node() => {
                self.entries.drop_rows_below(sequence);
            }
            MapInput::NewStore => {
                progress.previous_run = Some(PreviousRun {
                    end_sequence: sequence,
                    deadline: Some(self.link.now() + SYNC_TIMEOUT),
                });
            }
            MapInput::Synced => self.drop_previous_run(progress),
            MapInput::Members => self.entries.refresh_members(),
            MapInput::Barrier(barrier) => progress.on_barrier(barrier),
        }

        // Dropped changes are recovered by reading the store again.
        if progress.has_lagged && progress.read_start_sequence.is_none() {
            progress.has_lagged = false;
            progress.barriers.append(&mut progress.next_barriers);
            progress.read_start_sequence = Some(self.queue.resume());
            let first_page = 0;
            self.read_page(driver, progress, first_page);
        }
    }

    /// Drops the rows that a complete read of the store has not confirmed, and ends the read.
    fn on_last_page(&self, progress: &mut QueueProgress) {
        if let Some(start_sequence) = progress.read_start_sequence {
            match &mut progress.previous_run {
                // An unsynced store does not prove that the previous run's entries were removed.
                Some(run) => run.end_sequence = start_sequence.max(run.end_sequence),
                None => self.entries.drop_rows_below(start_sequence),
            }
        }

        self.end_read(progress);
    }

    fn read_page(&self, driver: &Driver, progress: &mut QueueProgress, start: u32) {
        let has_store = self.queue.read_page(driver, start);
        if !has_store {
            self.end_read(progress);
        }
    }

    fn end_read(&self, progress: &mut QueueProgress) {
        progress.read_start_sequence = None;
        progress.barriers.clear();
        self.is_filled.store(true, SeqCst);
    }

    /// Drops the entries of the previous run that are missing from this one. During a read of the
    /// store, that is deferred to the end of the read.
    fn drop_previous_run(&self, progress: &mut QueueProgress) {
        let Some(run) = progress.previous_run.take() else {
            return;
        };

        match progress.read_start_sequence {
            Some(start_sequence) => {
                progress.read_start_sequence = Some(start_sequence.max(run.end_sequence));
            }
            None => self.entries.drop_rows_below(run.end_sequence),
        }
    }

    /// Applies up to `max_count` further records of a batch, and returns their number. The rest of
    /// the batch is left in `progress`.
    fn apply_batch(
        &self,
        progress: &mut QueueProgress,
        batch: PartialBatch,
        max_count: usize,
    ) -> usize {
        let len = batch.queued.batch.records.len();
        let end = len.min(batch.applied + max_count);
        let changes: Vec<_> = (batch.applied..end)
            .map(|index| self.decode(&batch, index))
            .collect();

        let count = changes.len();
        let unreadable_key = changes
            .iter()
            .find(|change| change.row.is_unreadable())
            .map(|change| change.key);

        let mut replaced_values = Vec::new();
        let mut local_writes = lock(&self.local_writes);
        for change in changes {
            let old_value = self.entries.apply(change);
            replaced_values.extend(old_value);
        }
        if end == len {
            self.queue.mark_applied();
            self.drop_empty_rows(&mut local_writes, batch.sequence);
        }
        drop(local_writes);
        discard(replaced_values);

        if let Some(key) = unreadable_key {
            self.warn_unreadable(progress, key);
        }

        if end < len {
            progress.unfinished_batch = Some(PartialBatch {
                applied: end,
                ..batch
            });
        }

        count
    }

    fn decode<'a>(&self, partial: &'a PartialBatch, index: usize) -> RowChange<'a> {
        let batch = &partial.queued.batch;
        let (key, version, value) = batch.records.record_parts(index);

        let hash = value.map(|value| self.write_hash(version, value));
        let value = value.and_then(|value| self.decode_value(value));
        let expiry = match partial.queued.expiry(index) {
            Some(expires_at) => Expiry::from_time(self.link.to_mono_time(expires_at)),
            None => Expiry::NEVER,
        };
        let row = MapRow {
            sequence: partial.sequence,
            hash,
            value,
            expiry,
        };

        RowChange {
            key,
            node: batch.records.source(),
            epoch: batch.epoch,
            source: RowSource::Queue,
            row,
        }
    }

    /// Runs the application's decoder. Returns `None` if it fails or panics.
    fn decode_value(&self, value: &[u8]) -> Option<AnyEntry> {
        let decoded = call_user_code("the decoder of a map's values", || {
            self.entries.decode(value).ok()
        });
        decoded.flatten()
    }

    /// Warns of an unreadable entry. The decoder's error is left out, because it quotes the value.
    fn warn_unreadable(&self, progress: &mut QueueProgress, key: &str) {
        let should_log = progress.warnings.record(clock::monotonic()).is_some();
        if should_log {
            tracing::warn!(
                target: "phalanx::map::replica::inputs",
                map = %self.state_type,
                key,
                unreadable = self.entries.count_unreadable(),
                advice = "look at it with `phalanx get` or `Cluster::states`; give new fields `#[serde(default)]`",
                "an entry does not decode into the map's type, and counts as absent here"
            );
        }
    }
}
