//! Keeps a map's decoded entries equal to the store. `inputs` applies the map's queue, and `writes`
//! the application's writes.
//!
//! Lock order: `progress`, `local_writes`, then the core's lock or those of the entries. Of these
//! locks, only `progress` may be held while the application's `Serialize`, `Deserialize` or `Drop`
//! runs. Only the opening of the map waits for that lock.

mod handle;
mod inputs;
mod writes;

use std::hash::{BuildHasher as _, RandomState};
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, Weak};

use phalanx_proto::{Error, NodeId, internals::StateTypeInternals, types::state::StateType};

use self::handle::HandleCount;
pub(super) use self::handle::ReplicaHandle;
use self::inputs::QueueProgress;
use self::writes::{LocalWrites, NO_EXPIRY};
use super::{entries::TypedEntries, feed::FeedLink};
use crate::driver::{Core, Driver, MapQueue};

pub(super) struct Replica {
    link: Arc<FeedLink>,
    state_type: StateType,
    local_id: NodeId,
    queue: Arc<MapQueue>,
    entries: Arc<dyn TypedEntries>,
    /// The hasher's key is secret, so that no peer can make two writes share a hash.
    hasher: RandomState,
    /// The first expiry of a local entry in microseconds, or `NO_EXPIRY`. Every read loads it.
    next_expiry: AtomicU64,
    /// Whether the node's status is `Running`.
    is_running: Arc<AtomicBool>,
    /// Whether the map has read the store once.
    is_filled: AtomicBool,
    /// Whether neither a full store nor a backlog refuses the map's writes.
    is_exempt: AtomicBool,
    /// This and the fields below are boxed, to keep them off the cache line of `next_expiry`.
    handles: Box<HandleCount>,
    /// Locked by the thread that applies the queue.
    progress: Box<Mutex<QueueProgress>>,
    /// Locked while a write passes from the store to the entries, so that no later change overtakes
    /// it.
    local_writes: Box<Mutex<LocalWrites>>,
}

impl Replica {
    /// Returns an empty replica, which the caller must `fill`.
    pub(super) fn new(
        driver: &Driver,
        link: Arc<FeedLink>,
        state_type: StateType,
        entries: Arc<dyn TypedEntries>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this: &Weak<Self>| Self {
            link,
            queue: driver.map_queues().add(state_type.clone(), this.clone()),
            state_type,
            local_id: driver.node_id(),
            entries,
            hasher: RandomState::new(),
            next_expiry: AtomicU64::new(NO_EXPIRY),
            is_running: driver.running_flag(),
            is_filled: AtomicBool::new(false),
            is_exempt: AtomicBool::new(false),
            handles: Box::default(),
            progress: Box::default(),
            local_writes: Box::default(),
        })
    }

    pub(super) fn state_type(&self) -> &StateType {
        &self.state_type
    }

    pub(super) fn entries(&self) -> &Arc<dyn TypedEntries> {
        &self.entries
    }

    /// Whether the application has a handle, or the entries depend on the map. They do if the map
    /// renews their leases, or has their only copy.
    pub(super) fn is_in_use(&self) -> bool {
        if self.handles.is_nonzero() || self.state_type.is_per_node() {
            return true;
        }

        let driver = self.link.driver();
        driver.is_some_and(|driver| !driver.is_enabled())
    }

    /// Whether closing the map would lose nothing.
    pub(super) fn is_idle(&self) -> bool {
        !self.handles.is_nonzero() && self.entries.is_empty()
    }

    /// Unsubscribes the map from the store's changes.
    pub(super) fn close(&self, driver: &Driver) {
        driver.map_queues().remove(&self.queue);
    }

    /// Returns the hash that identifies a write.
    fn write_hash(&self, version: u64, value: &[u8]) -> NonZeroU64 {
        // The renewal of a per-node record has a new version, but must not count as a change.
        let version = if self.state_type.is_per_node() {
            0
        } else {
            version
        };
        let hash = self.hasher.hash_one((version, value));

        // Setting the lowest bit makes the hash nonzero.
        NonZeroU64::MIN | hash
    }
}

/// Refuses a name whose records in the store are all of the other kind: shared instead of per-node,
/// or the reverse.
pub(super) fn check_kind(core: &Core, state_type: &StateType) -> Result<(), Error> {
    match core.type_of_other_kind(state_type) {
        Some(other) => Err(other.wrong_kind_error()),
        None => Ok(()),
    }
}
