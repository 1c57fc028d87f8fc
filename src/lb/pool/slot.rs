//! One backend as a pool offers it, and the guard of a request that has picked it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::{fmt, net::SocketAddr};

use tokio::sync::watch;

#[cfg(feature = "tower")]
use super::kept_clients::KeptClients;
use super::upstream::Upstream;
use crate::lb::{Backend, drain::Count};
use crate::types::members::owner_hash;

/// The end of a request, where the fleet must know of it.
#[derive(Clone, Copy)]
pub(in crate::lb) enum RequestEnd {
    /// The last open request of a backend has ended, and a drain or a removal may wait for that.
    Last,
    /// No connection could be made to this address.
    Unreachable(SocketAddr),
}

pub(in crate::lb) type EndReporter = dyn Fn(&Count, RequestEnd) + Send + Sync;

/// A backend with one entry and address. Any change closes the slot for good, and the roster makes a new one.
#[repr(C)] // keeps the first two fields, which every pick reads, beside the `Arc`'s count
pub(super) struct Slot {
    pub(super) count: Arc<Count>,
    is_open: AtomicBool,
    /// The backend fails its checks, and only the floor keeps it in use.
    pub(super) is_spared: bool,
    pub(super) weight: u64,
    /// The hash of its name, which places it on the rings of keys.
    pub(super) hash: u64,
    pub(super) upstream: Upstream,
    /// Turns true when an order takes the backend out of the pool. It outlasts the slot.
    pub(super) is_ordered_out: watch::Sender<bool>,
    #[cfg(feature = "tower")]
    pub(super) clients: Arc<KeptClients>,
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
            hash: owner_hash(count.target.as_bytes()),
            upstream: Upstream::new(Arc::clone(&count.target), address, entry),
            is_spared: false,
            is_ordered_out: watch::Sender::default(),
            #[cfg(feature = "tower")]
            clients: Arc::default(),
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

    pub(super) fn is_set_aside(&self) -> bool {
        self.count.streak.is_set_aside()
    }

    /// Takes over the clients of the previous slot, unless something has changed from which a client may be made.
    #[cfg(feature = "tower")]
    pub(super) fn inherit_clients(&mut self, old: &Self) {
        let [before, now] =
            [&old.upstream, &self.upstream].map(|it| (it.address(), &it.entry().address, &it.entry().labels));
        if before == now {
            self.clients = Arc::clone(&old.clients);
        }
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
        self.0.upstream.address()
    }

    /// The backend's description, which can outlive the request.
    #[must_use]
    pub fn upstream(&self) -> &Upstream {
        &self.0.upstream
    }

    /// Waits until an order takes the backend out of this pool: a drain, a removal, `disable` or a weight of 0. A program can
    /// then end a long request, such as a WebSocket, for which the drain would wait. Failing checks do not end the wait.
    ///
    /// # Examples
    /// ```
    /// # async fn tunnel(picked: phalanx::lb::Picked, relay: impl Future<Output = ()>) {
    /// tokio::select! {
    ///     () = relay => {}
    ///     () = picked.draining() => println!("closing the connection to {}", picked.name()),
    /// }
    /// # }
    /// ```
    pub fn draining(&self) -> impl Future<Output = ()> + Send + use<> {
        let is_ordered_out = self.0.is_ordered_out.clone();
        async move {
            let _ = is_ordered_out.subscribe().wait_for(|is_out| *is_out).await; // this future has a sender
        }
    }

    /// Reports that the request succeeded.
    pub fn succeeded(&self) {
        let is_back = self.0.count.streak.note_success();
        if is_back {
            tracing::debug!(
                backend = self.name(),
                "a request has succeeded; the backend gets its share again"
            );
        }
        self.0.count.failures.note_success();
    }

    /// Reports that the request ended in an error, such as a 5xx status, a reset or a time-out. This opens no
    /// circuit, because a client can provoke it. After five in a row, this node sets the backend aside.
    pub fn erred(&self) {
        self.note_error();
        self.0.count.failures.note_success(); // it has accepted the connection
    }

    /// Reports that no connection could be made: it was refused, had no route or timed out. Four of these in a row, or
    /// half of the requests for a while, open the backend's circuit for
    /// [`FleetRules::open_for`](crate::lb::FleetRules::open_for). If its host name has another address, that is used first.
    pub fn unreachable(&self) {
        self.note_error();
        (self.0.reporter)(&self.0.count, RequestEnd::Unreachable(self.address()));
    }

    /// Reports an error that says nothing about the backend's circuit, for it or against it.
    pub(super) fn note_error(&self) {
        let is_set_aside = self.0.count.streak.note_error();
        if is_set_aside {
            tracing::debug!(backend = self.name(), "too many errors in a row; the backend is set aside");
        }
    }

    #[cfg(feature = "tower")]
    pub(super) fn slot(&self) -> &Slot {
        &self.0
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
