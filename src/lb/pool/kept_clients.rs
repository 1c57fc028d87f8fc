//! The clients of one backend. Its slots own them, so they go with the last request after a drain
//! or a removal.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::{any::Any, sync::Arc};

use arc_swap::ArcSwap;

use super::silence::AnswerCount;
use crate::util::small_map::SmallMap;

/// The requests that avoid kept connections after a reset. A time in place of this count could use
/// up the host's ports.
const WARY_REQUESTS: u32 = 200;

#[derive(Default)]
pub(super) struct KeptClients {
    /// One client for each `PoolClient`.
    by_id: ArcSwap<SmallMap<u64, Arc<dyn Any + Send + Sync>>>,
    wary_requests: AtomicU32,
    pub(super) answers: AnswerCount,
}

impl KeptClients {
    /// A clone of the kept client. If two threads make one at once, only one is kept.
    pub(super) fn get_or<S: Clone + Send + Sync + 'static>(
        &self,
        id: u64,
        make: impl FnOnce() -> S,
    ) -> S {
        if let Some(kept) = self
            .by_id
            .load()
            .get(&id)
            .and_then(|kept| kept.downcast_ref::<S>())
        {
            return kept.clone();
        }
        let client = make();
        self.set(id, Some(&(Arc::new(client.clone()) as _)));
        client
    }

    pub(super) fn clear(&self) {
        self.by_id.store(Arc::default());
    }

    pub(super) fn remove(&self, id: u64) {
        if self.by_id.load().contains_key(&id) {
            self.set(id, None);
        }
    }

    /// Notes that the backend has ended a connection under a request. It may do so with every kept
    /// one.
    pub(super) fn note_reset(&self) {
        self.wary_requests.store(WARY_REQUESTS, Relaxed);
    }

    /// Counts a request that cannot be repeated. Returns whether it should have a new connection.
    pub(super) fn take_wary_request(&self) -> bool {
        self.wary_requests
            .fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1))
            .is_ok()
    }

    fn set(&self, id: u64, client: Option<&Arc<dyn Any + Send + Sync>>) {
        self.by_id.rcu(|clients| {
            let mut clients = SmallMap::clone(clients);
            clients.remove(&id);
            clients.extend(client.map(|client| (id, Arc::clone(client))));
            clients
        });
    }
}
