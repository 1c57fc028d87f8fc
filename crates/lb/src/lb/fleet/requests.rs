//! The request path of an application that chooses its backends itself: the gate, which refuses
//! requests to excluded backends, and the guard that counts a request.

use std::fmt;
use std::sync::{Arc, Weak, atomic::Ordering::SeqCst};

use super::{BackendState, Fleet, Inner};
use crate::lb::circuit::CircuitState;
use crate::lb::drain::TargetCounter;

impl Fleet {
    /// Counts a request until the guard is dropped, if the backend
    /// [takes requests](Self::takes_requests). A drain either prevents the request or waits for it.
    /// Calling `takes_requests` and then `opened` is not as safe, because a drain can complete
    /// between the two calls.
    ///
    /// # Examples
    /// ```
    /// # fn example(fleet: &phalanx::lb::Fleet) {
    /// let backends = ["web-1", "web-2"];
    /// if let Some(request) = backends.into_iter().find_map(|name| fleet.try_open(name)) {
    ///     // Send it.
    ///     request.succeeded();
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn try_open(&self, name: impl AsRef<str>) -> Option<Open> {
        let name = name.as_ref();
        self.0.enable_request_counting();

        // Without this first test, every refused request would show in the drain's count for a
        // moment.
        if !self.takes_requests(name) {
            return None;
        }

        let (counter, _was_idle) = self.0.requests.application_load.open_request(name);
        let guard = Open {
            fleet: Arc::downgrade(&self.0),
            counter,
        };

        // Test again after counting, so that a drain that began meanwhile cannot miss the request.
        if !self.takes_requests(name) {
            return None;
        }

        Some(guard)
    }

    /// Whether this node may send new requests to a backend: it is not disabled, draining or
    /// unhealthy, and its circuit lets them pass, or the [floor](crate::lb::FloorRules) keeps it.
    /// An unknown backend takes requests. This does not take the fleet's lock, so it can be called
    /// for each request.
    ///
    /// From this call on, drains [wait for the application](Self#drains).
    #[must_use]
    pub fn takes_requests(&self, name: impl AsRef<str>) -> bool {
        let name = name.as_ref();
        let fleet = &self.0;
        fleet.requests.application_load.mark_may_use_any();
        fleet.requests.application_load.mark_chooses_by_name();
        fleet.host.run_timers_if_unstarted();

        let exclusion = fleet.requests.gate.get(name);
        if exclusion == Some(BackendState::Draining) {
            fleet.drains.mark_queried(name);
        }
        exclusion.is_none()
    }

    /// Counts an open request or connection until the guard is dropped, whether or not the backend
    /// takes requests. A drain completes at this node once none is left.
    pub fn opened(&self, name: impl AsRef<str>) -> Open {
        self.0.requests.application_load.mark_chooses_by_name();

        let (counter, was_idle) = self.0.requests.application_load.open_request(name.as_ref());
        self.0.enable_request_counting();
        if was_idle {
            self.0.on_idle_or_busy(&counter);
        }

        Open {
            fleet: Arc::downgrade(&self.0),
            counter,
        }
    }
}

impl Inner {
    /// Notifies the drains that the application counts its requests, so that they need not wait for
    /// its reports.
    pub(super) fn enable_request_counting(&self) {
        let has_changed = self.requests.application_load.begin_counting();
        if has_changed {
            let all_backends = None;
            self.update_state(|state, _| state.drains.mark_load_changed(all_backends));
        }
    }

    /// Handles a backend's count of open requests reaching or leaving zero. Updates the progress of
    /// its drain, and drops the counter of a backend that has left the list.
    pub(super) fn on_idle_or_busy(&self, counter: &TargetCounter) {
        if self.requests.gate.get(&counter.target) == Some(BackendState::Draining) {
            self.update_state(|state, _| state.drains.mark_load_changed(Some(&counter.target)));
        }

        self.requests.application_load.forget_if_removed(counter);
    }

    /// Counts a failure, and opens the backend's circuit if too many requests have failed.
    pub(super) fn on_request_failed(&self, counter: &TargetCounter) {
        let excessive_error_rate = counter.failures.track_failure();
        let Some(error_rate) = excessive_error_rate else {
            return;
        };

        let target = &*counter.target;
        let breaker = self.circuits.own(target);
        let is_open = breaker.is_some_and(|breaker| breaker.state == CircuitState::Open);
        if !is_open {
            // This fails for a name that is not a valid record key, which then has no circuit.
            let _ = self.circuits.open(target, error_rate, self.open_for);
        }
    }
}

/// A guard that counts as one open request or connection until it is dropped: see
/// [`Fleet::try_open`].
#[must_use = "the request counts as ended once this is dropped"]
pub struct Open {
    fleet: Weak<Inner>,
    counter: Arc<TargetCounter>,
}

impl Open {
    /// Reports that the request succeeded.
    pub fn succeeded(&self) {
        self.counter.failures.track_success();
    }

    /// Reports that the request failed. If four requests in a row fail, or half of the recent ones,
    /// the backend's circuit opens in the entire zone for
    /// [`FleetRules::open_for`](super::FleetRules::open_for). After that the first failure opens it
    /// again.
    ///
    /// Report only failures that no client can provoke, such as a refused connection. A 5xx status
    /// may come from one broken page.
    pub fn failed(&self) {
        if let Some(fleet) = self.fleet.upgrade() {
            fleet.on_request_failed(&self.counter);
        }
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        let previous_count = self.counter.open.fetch_sub(1, SeqCst);
        let was_last = previous_count == 1;
        if was_last && let Some(fleet) = self.fleet.upgrade() {
            fleet.on_idle_or_busy(&self.counter);
        }
    }
}

impl fmt::Debug for Open {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Open")
            .field("backend", &self.counter.target)
            .finish_non_exhaustive()
    }
}
