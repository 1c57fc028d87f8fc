//! The queue of pending work on flows, processed in pages so that the table's lock is never held
//! for long.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::flow::{FlowKey, PackedKey};
use crate::lb::live_nodes::MonoTime;

/// Due times are rounded up to a multiple of this interval, so that flows are processed and sent in
/// batches.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
/// Roughly the number of flows processed in one call; each costs up to a few microseconds.
pub(super) const FLOWS_PER_PAGE: usize = 256;

/// The kinds of work. Each has its own queue, so that a backlog of one does not starve the others.
#[derive(Clone, Copy)]
pub(super) enum FlowTask {
    /// Check the flow's timers: sharing, refresh, expiry and takeover.
    Review,
    /// Wait for more writes to join the batch; becomes `TableWrite` when it is due.
    Batch,
    /// Write or remove this node's claim.
    TableWrite,
}

/// Batches of flows, by due time.
type TaskQueue = BTreeMap<MonoTime, VecDeque<PackedKey>>;

/// One queue for each `FlowTask`.
#[derive(Default)]
pub(super) struct WorkQueue {
    reviews: TaskQueue,
    batches: TaskQueue,
    writes: TaskQueue,
}

impl WorkQueue {
    pub(super) fn push(&mut self, task: FlowTask, due_at: MonoTime, key: FlowKey) {
        let queue = self.queue_mut(task);
        let batch = queue.entry(round_up_to_batch(due_at)).or_default();
        batch.push_back(key.packed());
    }

    /// Dequeues the earliest flow that is due by `now`, with its due time.
    pub(super) fn pop(&mut self, task: FlowTask, now: MonoTime) -> Option<(MonoTime, FlowKey)> {
        let mut batch = self.queue_mut(task).first_entry()?;
        let due_at = *batch.key();
        if due_at > now {
            return None;
        }

        let key = batch.get_mut().pop_front()?;
        if batch.get().is_empty() {
            batch.remove();
        }
        Some((due_at, key.unpacked()))
    }

    pub(super) fn next_due_at(&self, task: FlowTask) -> Option<MonoTime> {
        let (due_at, _) = self.queue(task).first_key_value()?;
        Some(*due_at)
    }

    /// Turns the batches that are due into writes.
    pub(super) fn release_batches(&mut self, now: MonoTime) {
        while let Some(batch) = self.batches.first_entry()
            && *batch.key() <= now
        {
            let immediately = MonoTime::ZERO;
            let ready = self.writes.entry(immediately).or_default();
            ready.extend(batch.remove());
        }
    }

    pub(super) fn unwritten(&self) -> impl Iterator<Item = &PackedKey> {
        self.batches.values().chain(self.writes.values()).flatten()
    }

    const fn queue(&self, task: FlowTask) -> &TaskQueue {
        match task {
            FlowTask::Review => &self.reviews,
            FlowTask::Batch => &self.batches,
            FlowTask::TableWrite => &self.writes,
        }
    }

    const fn queue_mut(&mut self, task: FlowTask) -> &mut TaskQueue {
        match task {
            FlowTask::Review => &mut self.reviews,
            FlowTask::Batch => &mut self.batches,
            FlowTask::TableWrite => &mut self.writes,
        }
    }
}

pub(super) fn round_up_to_batch(time: MonoTime) -> MonoTime {
    let interval = BATCH_INTERVAL.as_micros();
    let micros = time.as_micros().div_ceil(interval) * interval;
    Duration::from_micros(u64::try_from(micros).unwrap_or(u64::MAX))
}
