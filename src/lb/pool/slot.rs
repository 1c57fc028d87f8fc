//! One backend as a pool offers it, and the guard of a request that has picked it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::{fmt, net::SocketAddr};

use crate::lb::{Backend, drain::Count};

/// The end of a request, where the fleet must know of it.
#[derive(Clone, Copy)]
pub(in crate::lb) enum RequestEnd {
    /// The last open request of a backend has ended, and a drain or a removal may wait for that.
    Last,
    Unreachable,
}

pub(in crate::lb) type EndReporter = dyn Fn(&Count, RequestEnd) + Send + Sync;

/// A backend with one entry and address. Any change closes the slot for good, and the roster makes a new one.
#[repr(C)] // keeps the first two fields, which every pick reads, beside the `Arc`'s count
pub(super) struct Slot {
    pub(super) count: Arc<Count>,
    is_open: AtomicBool,
    pub(super) entry: Arc<Backend>,
    pub(super) weight: u64,
    address: SocketAddr,
    /// The address as a URI has it; `None` if no URI can.
    #[cfg(feature = "tower")]
    authority: Option<http::uri::Authority>,
    reporter: Arc<EndReporter>,
}

impl Slot {
    pub(super) fn new(
        entry: Arc<Backend>,
        address: SocketAddr,
        count: Arc<Count>,
        reporter: Arc<EndReporter>,
    ) -> Self {
        Self {
            weight: weight_of(&entry),
            entry,
            address,
            #[cfg(feature = "tower")]
            authority: address.to_string().parse().ok(),
            count,
            is_open: AtomicBool::new(true),
            reporter,
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.count.target
    }

    pub(super) fn close(&self) {
        self.is_open.store(false, SeqCst);
    }

    /// Counts a request; `None` if the slot was closed meanwhile.
    ///
    /// A drain closes the slot and then reads the count. This counts and then reads the slot. So one sees the other.
    pub(super) fn enter(self: &Arc<Self>) -> Option<Picked> {
        self.count.open.fetch_add(1, SeqCst);
        let picked = Picked(Arc::clone(self));
        self.is_open.load(SeqCst).then_some(picked)
    }
}

pub(super) fn weight_of(entry: &Backend) -> u64 {
    entry.weight.unwrap_or(1).into()
}

/// The backend that a [`Pool`](super::Pool) has chosen. It counts as one open request until it is dropped, so keep it until
/// the response has ended.
#[must_use = "the request counts as ended once this is dropped"]
pub struct Picked(Arc<Slot>);

impl Picked {
    /// The backend's name in the shared list.
    #[must_use]
    pub fn name(&self) -> &str {
        self.0.name()
    }

    /// The backend's address. A host name is resolved already.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.0.address
    }

    /// Reports that the request succeeded.
    pub fn succeeded(&self) {
        self.0.count.set_erred(false);
        self.0.count.failures.note_success();
    }

    /// Reports that the request ended in an error, such as a 5xx status, a reset or an aborted upload. This opens no
    /// circuit, because a client can provoke it. The backend only gets no more than its share until a request succeeds.
    pub fn erred(&self) {
        self.0.count.set_erred(true);
        self.0.count.failures.note_success(); // it has accepted the connection
    }

    /// Reports that no connection could be made: it was refused, had no route or timed out. Four of these in a row, or
    /// half of the requests for a while, open the backend's circuit for
    /// [`FleetRules::open_for`](crate::lb::FleetRules::open_for).
    pub fn unreachable(&self) {
        self.0.count.set_erred(true);
        (self.0.reporter)(&self.0.count, RequestEnd::Unreachable);
    }

    /// Reports an error that says nothing about the backend's circuit, for it or against it.
    #[cfg(feature = "tower")]
    pub(super) fn not_connected(&self) {
        self.0.count.set_erred(true);
    }

    #[cfg(feature = "tower")]
    pub(super) fn authority(&self) -> Option<&http::uri::Authority> {
        self.0.authority.as_ref()
    }
}

impl Drop for Picked {
    fn drop(&mut self) {
        let slot = &self.0;
        if slot.count.open.fetch_sub(1, SeqCst) == 1 && !slot.is_open.load(SeqCst) {
            (slot.reporter)(&slot.count, RequestEnd::Last);
        }
    }
}

impl fmt::Debug for Picked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Picked").field("name", &self.name()).field("address", &self.address()).finish()
    }
}
