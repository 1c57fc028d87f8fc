//! The times that the latest records of peers took to arrive. They depend on the wall clocks of writer and reader.

use std::{
    collections::VecDeque,
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::{
    NodeId, StateChange,
    util::{clock, sync::lock},
};

/// Samples kept, across all writers.
const SAMPLES_MAX: usize = 5_000;

/// The samples are taken under the core's lock, since waking a subscriber for each would cost far more.
#[derive(Default)]
pub(crate) struct ArrivalTimes {
    readers: AtomicUsize,
    samples: Mutex<VecDeque<(NodeId, Duration)>>,
}

impl ArrivalTimes {
    pub(in crate::driver) fn has_readers(&self) -> bool {
        self.readers.load(Relaxed) > 0
    }

    pub(in crate::driver) fn note(&self, change: &StateChange, me: &NodeId) {
        let StateChange::Put { new, .. } = change else { return };
        if !self.has_readers() || new.source_node == *me {
            return;
        }
        // Zero if the writer's clock is ahead.
        let took = clock::wall_now().duration_since(new.timestamp).unwrap_or_default();
        let mut samples = lock(&self.samples);
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back((new.source_node.clone(), took));
    }

    /// Takes samples until `end`.
    #[cfg(all(feature = "control", unix))]
    pub(crate) async fn sample_until(&self, end: impl Future<Output = ()>) {
        self.readers.fetch_add(1, Relaxed);
        end.await;
        self.readers.fetch_sub(1, Relaxed);
    }

    /// The writer and the time of each sample.
    #[cfg(all(feature = "control", unix))]
    pub(crate) fn samples(&self) -> VecDeque<(NodeId, Duration)> {
        lock(&self.samples).clone()
    }
}
