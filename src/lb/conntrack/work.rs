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

/// One queue for each `FlowTask`, in the order of its variants. Each has its flows by due time.
#[derive(Default)]
pub(super) struct WorkQueue([BTreeMap<MonoTime, VecDeque<PackedKey>>; 3]);

impl WorkQueue {
    pub(super) fn push(&mut self, task: FlowTask, due_at: MonoTime, key: FlowKey) {
        let queue = &mut self.0[task as usize];
        let batch = queue.entry(round_up_to_batch(due_at)).or_default();
        batch.push_back(key.packed());
    }

    /// Dequeues the earliest flow that is due by `now`, with its due time.
    pub(super) fn pop(&mut self, task: FlowTask, now: MonoTime) -> Option<(MonoTime, FlowKey)> {
        let mut batch = self.0[task as usize].first_entry()?;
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
        let (due_at, _) = self.0[task as usize].first_key_value()?;
        Some(*due_at)
    }

    /// Turns the batches that are due into writes.
    pub(super) fn release_batches(&mut self, now: MonoTime) {
        let [_, batches, writes] = &mut self.0;
        while let Some(batch) = batches.first_entry()
            && *batch.key() <= now
        {
            let immediately = MonoTime::ZERO;
            let ready = writes.entry(immediately).or_default();
            ready.extend(batch.remove());
        }
    }

    pub(super) fn unwritten(&self) -> impl Iterator<Item = &PackedKey> {
        let [_, batches, writes] = &self.0;
        batches.values().chain(writes.values()).flatten()
    }
}

pub(super) fn round_up_to_batch(time: MonoTime) -> MonoTime {
    let interval = BATCH_INTERVAL.as_micros();
    let micros = time.as_micros().div_ceil(interval) * interval;
    Duration::from_micros(u64::try_from(micros).unwrap_or(u64::MAX))
}
