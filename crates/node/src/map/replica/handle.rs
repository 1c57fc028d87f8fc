//! Counts the application's handles of a map, so that an empty map can be closed once it has none.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use super::Replica;

/// A counted reference to a replica. Each map and each stream of changes has one.
pub(in crate::map) struct ReplicaHandle(Arc<Replica>);

#[derive(Default)]
pub(super) struct HandleCount {
    count: AtomicUsize,
    /// Whether the count has fallen to zero before.
    was_released: AtomicBool,
}

impl HandleCount {
    pub(super) fn is_nonzero(&self) -> bool {
        self.count.load(SeqCst) > 0
    }
}

impl ReplicaHandle {
    pub(in crate::map) fn new(replica: &Arc<Replica>) -> Self {
        replica.handles.count.fetch_add(1, SeqCst);
        Self(Arc::clone(replica))
    }
}

impl Clone for ReplicaHandle {
    fn clone(&self) -> Self {
        Self::new(&self.0)
    }
}

impl Deref for ReplicaHandle {
    type Target = Replica;

    #[inline]
    fn deref(&self) -> &Replica {
        &self.0
    }
}

impl Drop for ReplicaHandle {
    fn drop(&mut self) {
        let handles = &self.0.handles;
        let was_last = handles.count.fetch_sub(1, SeqCst) == 1;

        // The maps' thread closes idle maps. It is woken only the first time, because an
        // application may open the map for each request.
        if was_last {
            let was_released = handles.was_released.swap(true, SeqCst);
            if !was_released {
                self.0.link.wake();
            }
        }
    }
}
