//! Tracks how often a backend rejects requests that another backend then serves. Such a pair of
//! responses shows that the backend is at fault, and not the request.

use std::sync::Mutex;
use std::time::Duration;

use phalanx_node::util::{clock, sync::lock};
use tokio::time::Instant;

use crate::lb::failure_rate::FailureRate;

/// The time for which requests that cannot be repeated avoid a backend. Only other requests test
/// it meanwhile, and those may cease. nginx's `fail_timeout` has the same default.
const AVOIDANCE_TIME: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Rejections {
    rate: FailureRate,
    avoided_until: Mutex<Option<Instant>>,
}

impl Rejections {
    pub(super) fn on_served(&self) {
        self.rate.track_success();
    }

    pub(super) fn on_served_elsewhere(&self) {
        let rejects_half = self.rate.track_failure().is_some();
        if rejects_half {
            *lock(&self.avoided_until) = Some(clock::monotonic() + AVOIDANCE_TIME);
        }
    }

    pub(super) fn is_avoided(&self) -> bool {
        lock(&self.avoided_until).is_some_and(|until| clock::monotonic() < until)
    }
}
