//! Histogram samples, buffered until the driver collects them.

use std::time::Duration;

use crate::proto::{Now, Protocol};
use crate::wire::{RecordBatch, WireRecord};

/// The maximum number of buffered samples. Further ones are dropped, which happens only if the host
/// never collects them, as in the simulator.
const BUFFERED_MAX: usize = 1_024;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Sample {
    /// From a ping to its ack, on an established connection.
    RoundTrip(Duration),
    /// From the write of a batch's newest record, by the writer's clock, to its acceptance here.
    Spread(Duration),
    /// A push-pull exchange, completed.
    Exchange {
        elapsed: Duration,
        sent: usize,
        received: usize,
    },
}

impl Sample {
    /// The propagation delay of a batch; `None` if it is empty.
    pub(in crate::proto) fn for_batch<K, B>(
        batch: &RecordBatch<WireRecord<K, B>>,
        now: Now,
    ) -> Option<Self> {
        let newest = batch
            .records
            .iter()
            .map(|record| record.timestamp_ms)
            .max()?;

        // Clock skew can make the delay negative.
        let delay_ms = now.wall_ms.saturating_sub(newest);
        Some(Self::Spread(Duration::from_millis(delay_ms)))
    }

    /// Adds the sample to the buffer for the driver, unless that is full.
    pub(in crate::proto) fn push_to(self, buffer: &mut Vec<Self>) {
        if buffer.len() < BUFFERED_MAX {
            buffer.push(self);
        }
    }
}

impl Protocol {
    pub fn take_samples(&mut self) -> Vec<Sample> {
        std::mem::take(&mut self.samples)
    }
}
