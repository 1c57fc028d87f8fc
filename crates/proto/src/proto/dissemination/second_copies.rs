//! Sends a small update to each far zone twice, so that neither a lost packet nor a dead relay
//! delays it.

use std::{sync::Arc, time::Duration};

use super::{Batch, Disseminator, Route};
use crate::NodeId;
use crate::proto::Time;

/// A writer is lightly loaded while its small batches are at least this far apart on average. The
/// copies then stay below 1.2 Mbit/s.
const LIGHT_LOAD_INTERVAL: Duration = Duration::from_millis(10);
/// The number of batches that may come in a burst.
const BURST_MAX: u32 = 20;
/// A relay with this number of unacknowledged bytes gets no copy. Losses can shrink a congestion
/// window to little more.
const IN_FLIGHT_MAX: usize = 4 * 1024;

#[derive(Clone, Debug, Default)]
pub(super) struct SecondCopies {
    /// Each batch advances this time by `LIGHT_LOAD_INTERVAL`, so it runs ahead of the clock under
    /// a heavy load.
    busy_until: Time,
    /// Copies for a zone's only relay. They wait for the next flush, or they would share a packet
    /// with the first copy.
    pub(super) waiting: Vec<(Arc<Batch>, Route)>,
}

impl SecondCopies {
    /// Counts a batch towards the load, and returns whether it gets second copies.
    pub(super) fn grant(&mut self, batch: &Batch, now: Time) -> bool {
        if !batch.has_local_writes || batch.needs_stream() {
            return false;
        }

        let burst_limit = now + LIGHT_LOAD_INTERVAL * BURST_MAX;
        let with_this_batch = self.busy_until.max(now) + LIGHT_LOAD_INTERVAL;
        self.busy_until = with_this_batch.min(burst_limit);
        self.busy_until < burst_limit
    }
}

impl Disseminator {
    pub(super) fn has_capacity_for_copy(&self, relay: &NodeId) -> bool {
        self.datagram_bytes(|handoff| handoff.to == *relay) < IN_FLIGHT_MAX
    }
}
