//! Histogram samples, buffered until the driver collects them.

use std::time::Duration;

use crate::{
    proto::{Now, Protocol},
    wire::message::{RecordBatch, WireRecord},
};

/// Further samples are dropped. Reached only if the host never collects them, as in the simulator.
const WAITING_MAX: usize = 1_024;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Sample {
    /// From a ping to its ack, on an established connection.
    RoundTrip(Duration),
    /// From the write of a batch's newest record, by the writer's clock, to its acceptance here.
    Spread(Duration),
    /// A push-pull exchange, completed.
    Exchange { took: Duration, sent: usize, received: usize },
}

impl Protocol {
    pub(in crate::proto) fn measured(&mut self, sample: Sample) {
        if self.samples.len() < WAITING_MAX {
            self.samples.push(sample);
        }
    }

    /// Samples a batch's propagation delay, except during the initial sync, whose records are old.
    pub(in crate::proto) fn measure_spread<K, B>(&mut self, batch: &RecordBatch<WireRecord<K, B>>, now: Now) {
        let newest = batch.records.iter().map(|record| record.timestamp_ms).max();
        if let Some(newest) = newest.filter(|_| self.sync_state.is_synced()) {
            // Clock skew can make the delay negative.
            self.measured(Sample::Spread(Duration::from_millis(now.wall_ms.saturating_sub(newest))));
        }
    }

    pub(crate) fn take_samples(&mut self) -> Vec<Sample> {
        std::mem::take(&mut self.samples)
    }
}
