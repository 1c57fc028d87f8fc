//! Counts the program's handles of a map, so that an empty map can be closed once it has none.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use super::Replica;

/// The reference to its replica that a map or a stream of its changes has.
pub(in crate::map) struct ReplicaHandle(Arc<Replica>);

#[derive(Default)]
pub(super) struct HandleCount {
    count: AtomicUsize,
    /// The count has fallen to zero before.
    was_released: AtomicBool,
}

impl HandleCount {
    pub(super) fn any(&self) -> bool {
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

        // The maps' thread closes idle maps. It is woken only the first time, because a program may
        // open the map for each request.
        if was_last && !handles.was_released.swap(true, SeqCst) {
            self.0.link.wake();
        }
    }
}
