//! The cached clients of one backend. The backend's [slots](super::slot) own them, so they are
//! dropped with the last request after a drain or a removal.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::{any::Any, time::Duration};

use arc_swap::ArcSwap;
use phalanx_node::util::{clock, sync::lock};
use phalanx_proto::util::small_map::SmallMap;
use tokio::time::Instant;

use super::{recent_bodies::RecentBodies, rejections::Rejections, unresponsive::AnswerCount};

/// The number of requests that avoid reused connections after a reset. A time limit instead of this
/// count could use up the host's ports.
const NEW_CONNECTION_REQUESTS: u32 = 200;
/// The time limit for establishing an HTTP/2 connection, including TLS. Envoy allows half of it.
pub(super) const DIAL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct ClientCache {
    /// One client for each `PoolClient`.
    by_id: ArcSwap<SmallMap<u64, Arc<dyn Any + Send + Sync>>>,
    new_connection_requests: AtomicU32,
    evicted_at: Mutex<Option<Instant>>,
    pub(super) answers: AnswerCount,
    pub(super) bodies: RecentBodies,
    pub(super) rejections: Rejections,
}

impl ClientCache {
    /// Returns a clone of the cached client. If two threads create one concurrently, only one is
    /// cached.
    pub(super) fn get_or_insert_with<S: Clone + Send + Sync + 'static>(
        &self,
        id: u64,
        make: impl FnOnce() -> S,
    ) -> S {
        if let Some(cached) = self.by_id.load().get(&id)
            && let Some(client) = cached.downcast_ref::<S>()
        {
            return client.clone();
        }

        let client = make();
        let cached: Arc<dyn Any + Send + Sync> = Arc::new(client.clone());
        self.set(id, Some(&cached));
        client
    }

    /// Drops the clients, whose connections may be dead without having closed. Their replacements
    /// are not evicted before they have had time to connect.
    pub(super) fn evict_all(&self) {
        let mut evicted_at = lock(&self.evicted_at);
        if evicted_at.is_some_and(|time| time.elapsed() < DIAL_TIMEOUT) {
            return;
        }

        *evicted_at = Some(clock::monotonic());
        drop(evicted_at); // dropping a client runs the application's code

        self.by_id.store(Arc::default());
    }

    pub(super) fn remove(&self, id: u64) {
        if self.by_id.load().contains_key(&id) {
            self.set(id, None);
        }
    }

    /// Handles a connection that the backend has closed during a request. The backend may do the
    /// same with every reused connection.
    pub(super) fn on_reset(&self) {
        self.new_connection_requests
            .store(NEW_CONNECTION_REQUESTS, Relaxed);
    }

    /// Counts a request that cannot be repeated. Returns whether it should have a new connection.
    pub(super) fn take_new_connection_request(&self) -> bool {
        let decrement = |remaining: u32| remaining.checked_sub(1);
        let update = self
            .new_connection_requests
            .try_update(Relaxed, Relaxed, decrement);
        update.is_ok()
    }

    fn set(&self, id: u64, client: Option<&Arc<dyn Any + Send + Sync>>) {
        self.by_id.rcu(|clients| {
            let mut clients = SmallMap::clone(clients);
            clients.remove(&id);
            if let Some(client) = client {
                clients.insert(id, Arc::clone(client));
            }
            clients
        });
    }
}
