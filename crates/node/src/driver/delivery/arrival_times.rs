//! Samples how long the latest records of peers took to arrive. The samples depend on the wall
//! clocks of writer and reader.

use std::{
    collections::VecDeque,
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, UNIX_EPOCH},
};

use phalanx_proto::NodeId;

use crate::util::{clock, sync::lock};

/// The maximum number of samples, across all writers.
const SAMPLES_MAX: usize = 5_000;

/// Arrival times by batch. The records of a batch share one write time, so no record needs to be
/// read.
#[derive(Default)]
pub struct ArrivalTimes {
    /// The number of `sample_until` calls in progress. Without one, nothing is recorded.
    readers: AtomicUsize,
    /// Each batch's writer, propagation delay and number of records.
    batches: Mutex<VecDeque<(NodeId, Duration, usize)>>,
}

impl ArrivalTimes {
    pub(in crate::driver) fn record_batch(&self, source: NodeId, written_ms: u64, records: usize) {
        if self.readers.load(Relaxed) == 0 {
            return;
        }

        let now = clock::wall_now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        // Zero if the writer's clock is ahead.
        let elapsed = now.saturating_sub(Duration::from_millis(written_ms));

        let mut batches = lock(&self.batches);
        if batches.len() == SAMPLES_MAX {
            batches.pop_front();
        }
        batches.push_back((source, elapsed, records));
    }

    /// Collects samples until `end`.
    #[cfg(all(feature = "control", unix))]
    pub async fn sample_until(&self, end: impl Future<Output = ()>) {
        self.readers.fetch_add(1, Relaxed);
        end.await;
        self.readers.fetch_sub(1, Relaxed);
    }

    /// The writer and the propagation delay of each sample, newest first. Each record of a batch
    /// counts as one sample.
    #[cfg(all(feature = "control", unix))]
    pub fn samples(&self) -> Vec<(NodeId, Duration)> {
        let batches = lock(&self.batches).clone();
        let newest_first = batches.into_iter().rev();

        newest_first
            .flat_map(|(source, elapsed, records)| std::iter::repeat_n((source, elapsed), records))
            .take(SAMPLES_MAX)
            .collect()
    }
}
