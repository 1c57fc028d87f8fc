//! A backend that a pool can pick, and the guard of a request that has picked it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::{fmt, net::SocketAddr, num::NonZero};

use phalanx_proto::types::{error::OneLine, members::owner_hash};
use tokio::{sync::watch, time::Instant};

#[cfg(feature = "tower")]
use super::client_cache::ClientCache;
use super::{consecutive_successes::ConsecutiveSuccesses, upstream::Upstream};
use crate::lb::{Backend, consecutive_errors::ErrorOrigin, drain::TargetCounter};

/// The end of a request that must be reported to the fleet.
#[derive(Clone, Copy)]
pub(in crate::lb) enum RequestEnd {
    /// The last open request of a backend has ended, and a drain or a removal may wait for that.
    Last,
    /// No connection could be made to this address.
    Unreachable(SocketAddr),
}

pub(in crate::lb) type EndReporter = dyn Fn(&TargetCounter, RequestEnd) + Send + Sync;

/// Decides whether a body that has broken at some age counts against a slot's backend. Only the
/// pool can tell, which knows the other backends.
#[cfg(feature = "tower")]
pub(super) type BreakJudge = dyn Fn(&Slot, std::time::Duration) -> bool + Send + Sync;

/// A backend with one entry and address. Any change closes the slot permanently, and the backend
/// set creates a new one.
#[repr(C)] // keeps the first two fields, which every pick reads, beside the `Arc`'s count
pub(super) struct Slot {
    pub(super) counter: Arc<TargetCounter>,
    is_open: AtomicBool,
    /// Whether the backend fails its checks, and is in use only because the pool would otherwise
    /// fall below its floor, the minimum that must stay in use.
    pub(super) is_kept_by_floor: bool,
    pub(super) pool_successes: Arc<ConsecutiveSuccesses>,
    pub(super) weight: u64,
    /// The hash of the backend's name, from which `keyed` derives the backend's points on its
    /// consistent-hashing rings.
    pub(super) hash: u64,
    pub(super) upstream: Upstream,
    /// The start of the backend's slow start, if it has one.
    pub(super) cold_since: Option<Instant>,
    #[cfg(feature = "tower")]
    pub(super) break_judge: Option<Arc<BreakJudge>>,
    /// Becomes true when an order takes the backend out of the pool. The channel outlives the slot.
    pub(super) is_excluded_by_order: watch::Sender<bool>,
    #[cfg(feature = "tower")]
    pub(super) clients: Arc<ClientCache>,
    /// The address as a URI's authority; `None` if it is not a valid one.
    #[cfg(feature = "tower")]
    authority: Option<http::uri::Authority>,
    reporter: Arc<EndReporter>,
}

impl Slot {
    pub(super) fn new(
        entry: Arc<Backend>,
        address: SocketAddr,
        counter: Arc<TargetCounter>,
        reporter: Arc<EndReporter>,
    ) -> Self {
        Self {
            weight: weight_of(&entry),
            hash: owner_hash(counter.target.as_bytes()),
            upstream: Upstream::new(Arc::clone(&counter.target), address, entry),
            is_kept_by_floor: false,
            cold_since: None,
            pool_successes: Arc::default(),
            #[cfg(feature = "tower")]
            break_judge: None,
            is_excluded_by_order: watch::Sender::default(),
            #[cfg(feature = "tower")]
            clients: Arc::default(),
            #[cfg(feature = "tower")]
            authority: address.to_string().parse().ok(),
            counter,
            is_open: AtomicBool::new(true),
            reporter,
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.counter.target
    }

    /// Reuses the clients of the previous slot, unless a field has changed that a client may
    /// depend on.
    #[cfg(feature = "tower")]
    pub(super) fn inherit_clients(&mut self, old: &Self) {
        let old_entry = old.upstream.entry();
        let new_entry = self.upstream.entry();
        let has_same_address = old.upstream.address() == self.upstream.address()
            && old_entry.address == new_entry.address;
        if has_same_address && old_entry.labels == new_entry.labels {
            self.clients = Arc::clone(&old.clients);
        }
    }

    /// The open requests to this backend, in all its pools.
    pub(super) fn open_at_backend(&self) -> u64 {
        self.counter.open.load(SeqCst)
    }

    pub(super) fn close(&self) {
        self.is_open.store(false, SeqCst);
    }

    /// Counts a request; `None` if the slot was closed meanwhile.
    ///
    /// A drain closes the slot and then reads the count. This method increments the count and then
    /// reads whether the slot is open. So at least one of them sees the other's write.
    pub(super) fn enter(self: &Arc<Self>, key_hash: Option<u64>) -> Option<Picked> {
        self.counter.open.fetch_add(1, SeqCst);
        let picked = Picked {
            slot: Arc::clone(self),
            key: key_hash.and_then(NonZero::new),
        };

        if !self.is_open.load(SeqCst) {
            drop(picked); // undoes the count
            return None;
        }
        Some(picked)
    }
}

pub(super) fn weight_of(entry: &Backend) -> u64 {
    entry.weight.unwrap_or(1).into()
}

/// The backend that a [`Pool`](super::Pool) has chosen. It counts as one open request until it is
/// dropped, so keep it until the response has ended.
#[must_use = "the request counts as ended once this is dropped"]
pub struct Picked {
    slot: Arc<Slot>,
    /// The hash of the request's key.
    key: Option<NonZero<u64>>,
}

impl Picked {
    /// The backend's name in the shared list.
    #[must_use]
    pub fn name(&self) -> &str {
        self.slot.name()
    }

    /// The backend's address. A host name is resolved already.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.slot.upstream.address()
    }

    /// The backend's description, which can outlive the request.
    #[must_use]
    pub fn upstream(&self) -> &Upstream {
        &self.slot.upstream
    }

    /// Waits until an order takes the backend out of this pool: a drain, a removal, `disable` or a
    /// weight of 0. An application can then end a long request, such as a WebSocket, for which the
    /// drain would wait. Failing checks do not end the wait.
    ///
    /// # Examples
    /// ```
    /// # async fn tunnel(picked: phalanx::lb::pool::Picked, relay: impl Future<Output = ()>) {
    /// tokio::select! {
    ///     () = relay => {}
    ///     () = picked.draining() => println!("closing the connection to {}", picked.name()),
    /// }
    /// # }
    /// ```
    pub fn draining(&self) -> impl Future<Output = ()> + Send + use<> {
        let is_excluded = self.slot.is_excluded_by_order.clone();
        async move {
            // The wait cannot fail, since this future owns a sender.
            let mut receiver = is_excluded.subscribe();
            let _ = receiver.wait_for(|is_excluded| *is_excluded).await;
        }
    }

    /// Reports that the request succeeded.
    pub fn succeeded(&self) {
        let has_recovered = self.slot.counter.consecutive_errors.on_success();
        if has_recovered {
            self.log_recovery();
        }

        self.slot.pool_successes.increment();
        self.slot.counter.failures.track_success();
    }

    /// Reports that the request ended in an error, such as a 5xx status, a reset or a time-out.
    /// This opens no circuit, because a client can provoke it. Consecutive errors
    /// [eject the backend](super::Pool). If the client has merely gone away, report nothing.
    pub fn erred(&self) {
        self.report_error(&"the program has reported an error");
    }

    /// Reports that no connection could be made: it was refused, had no route or timed out. If that
    /// happens four times in a row, or to half of the recent requests, the backend's circuit opens
    /// for [`FleetRules::open_for`](crate::lb::FleetRules::open_for). If its host name has another
    /// address, the pool tries that address first.
    pub fn unreachable(&self) {
        self.report_unreachable(&"no connection could be made");
    }

    pub(super) fn report_error(&self, error: &dyn fmt::Display) {
        self.count_head_error(self.request_origin(), error);
        self.slot.counter.failures.track_success(); // the backend has accepted the connection
    }

    pub(super) fn report_unreachable(&self, error: &dyn fmt::Display) {
        self.count_head_error(ErrorOrigin::Backend, error);
        let end = RequestEnd::Unreachable(self.address());
        (self.slot.reporter)(&self.slot.counter, end);
    }

    pub(super) fn request_origin(&self) -> ErrorOrigin {
        ErrorOrigin::Request(self.key.map(NonZero::get))
    }

    /// Counts an error before the response body. This does not affect the backend's circuit either
    /// way.
    pub(super) fn count_head_error(&self, origin: ErrorOrigin, error: &dyn fmt::Display) {
        #[cfg(feature = "tower")]
        self.slot.counter.consecutive_errors.on_failed_head();
        self.count_error(origin, error);
    }

    /// Counts an error, wherever in the response it was.
    pub(super) fn count_error(&self, origin: ErrorOrigin, error: &dyn fmt::Display) {
        let errors = &self.slot.counter.consecutive_errors;
        if !errors.is_failing() {
            self.slot.pool_successes.reset();
        } else if self.slot.pool_successes.has_enough() {
            // The pool's other requests succeed, so the error is the backend's own.
            errors.on_attributed_error(origin);
        }

        let reaches_limit = errors.on_error(origin);
        if !reaches_limit {
            return;
        }

        let should_warn = errors.take_warning();
        if should_warn {
            tracing::warn!(
                target: "phalanx::lb::pool::slot",
                backend = self.name(),
                error = %OneLine(&error),
                advice = "check the backend; the pool still uses it if the others fail too, and after a successful trial",
                "too many errors in a row; the backend is set aside"
            );
        }
    }

    fn log_recovery(&self) {
        tracing::debug!(
            target: "phalanx::lb::pool::slot",
            backend = self.name(),
            "a request has succeeded; the backend gets its share again"
        );
    }

    #[cfg(feature = "tower")]
    pub(super) fn slot(&self) -> &Slot {
        &self.slot
    }

    #[cfg(feature = "tower")]
    pub(super) fn authority(&self) -> Option<&http::uri::Authority> {
        self.slot.authority.as_ref()
    }
}

impl Drop for Picked {
    fn drop(&mut self) {
        let slot = &self.slot;
        let open_before = slot.counter.open.fetch_sub(1, SeqCst);
        let was_last = open_before == 1;

        // The last request of a closed slot may be the one that a drain or a removal waits for.
        if was_last && !slot.is_open.load(SeqCst) {
            (slot.reporter)(&slot.counter, RequestEnd::Last);
        }
    }
}

impl fmt::Debug for Picked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Picked")
            .field("name", &self.name())
            .field("address", &self.address())
            .finish()
    }
}
