//! The queue of packed changes for one map.
//!
//! Changes get their numbers under the core's lock, so a higher number means a later state of the
//! store. A queue that has grown much larger than the stored type accepts no more changes, and
//! its map reads the store again.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, RwLock, Weak};

use phalanx_proto::{
    proto::store::{MapBatch, TypeSize},
    types::state::StateType,
};
use tokio::{sync::mpsc, time::Instant};

use crate::driver::{Core, Driver, TableInput, core_clock::CoreClock};
use crate::util::sync::{lock, read, write};

/// The number of bytes that may be queued for a map, however small its type is.
const QUEUE_BYTES_MIN: usize = 4 << 20;
/// A queue may exceed that minimum by this multiple of its type's stored size.
const QUEUE_SIZE_FACTOR: usize = 2;
/// The bytes of a queued record besides its key and value.
const RECORD_OVERHEAD: usize = 64;

/// The map that reads a queue.
pub(crate) trait MapReader: Send + Sync {
    /// Wakes the map's thread. May be called under any lock.
    fn wake(&self);
    /// The number of stored entries that do not decode. Takes no lock.
    #[cfg(feature = "metrics")]
    fn unreadable(&self) -> usize;
}

pub(crate) enum MapInput {
    Changes(Arc<QueuedBatch>),
    /// Changes were dropped, or the map is new. No further ones come before `MapQueue::resume`.
    Lagged,
    /// The end of a page of the store, with the start of the next.
    PageEnd(Option<u32>),
    /// A run has begun, with an empty store. All of its changes follow.
    NewStore,
    /// The first sync with the peers is complete.
    Synced,
    Members,
    /// A barrier: the map drops it once it has all earlier changes.
    Barrier(mpsc::Sender<()>),
}

/// A batch with the clock of its run.
pub(crate) struct QueuedBatch {
    pub(crate) batch: MapBatch,
    clock: CoreClock,
}

impl QueuedBatch {
    /// The expiry of a record; `None` if it has none, or one beyond the clock's range.
    pub(crate) fn expiry(&self, index: usize) -> Option<Instant> {
        let expiry = self.batch.expiry(index)?;
        self.clock.instant(expiry)
    }
}

pub(crate) struct MapQueue {
    state_type: StateType,
    reader: Weak<dyn MapReader>,
    waiting: Mutex<WaitingInputs>,
}

#[derive(Default)]
struct WaitingInputs {
    inputs: VecDeque<(u64, MapInput)>,
    last_number: u64,
    /// Invariant: the sum of `MapInput::size` over `inputs`.
    size: usize,
    /// The batches that the map has not applied, including one that it has taken.
    unapplied: usize,
    has_lagged: bool,
    /// The map itself is writing, so the change is not queued for it.
    is_muted: bool,
}

/// The queues of a node's maps. A type has one for each Rust type into which the application
/// decodes it.
#[derive(Default)]
pub(crate) struct MapQueues(RwLock<Vec<Arc<MapQueue>>>);

impl MapInput {
    fn size(&self) -> usize {
        let Self::Changes(queued) = self else {
            return 0;
        };
        let records = &queued.batch.records;
        records.bytes() + records.len() * RECORD_OVERHEAD
    }
}

impl WaitingInputs {
    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    fn push(&mut self, input: MapInput) {
        self.size += input.size();
        if matches!(input, MapInput::Changes(_)) {
            self.unapplied += 1;
        }
        if matches!(input, MapInput::Lagged) {
            self.has_lagged = true;
        }

        let number = self.next_number();
        self.inputs.push_back((number, input));
    }
}

impl MapQueue {
    /// Removes and returns the next input with its number.
    pub(crate) fn pop(&self) -> Option<(u64, MapInput)> {
        let mut waiting = lock(&self.waiting);
        let (number, input) = waiting.inputs.pop_front()?;
        waiting.size -= input.size();
        Some((number, input))
    }

    pub(crate) fn mark_applied(&self) {
        lock(&self.waiting).unapplied -= 1;
    }

    pub(crate) fn has_unapplied(&self) -> bool {
        lock(&self.waiting).unapplied > 0
    }

    /// Numbers a change that does not pass through the queue.
    pub(crate) fn next_number(&self) -> u64 {
        lock(&self.waiting).next_number()
    }

    /// Runs the map's own write, under the core's lock, without queueing the change for the map.
    /// Returns its result and its number.
    pub(crate) fn run_muted<R>(&self, write: impl FnOnce() -> R) -> (R, u64) {
        lock(&self.waiting).is_muted = true;
        let result = write();

        let mut waiting = lock(&self.waiting);
        waiting.is_muted = false;
        (result, waiting.next_number())
    }

    /// Accepts changes again. Returns a number that is lower than any of theirs.
    pub(crate) fn resume(&self) -> u64 {
        let mut waiting = lock(&self.waiting);
        waiting.has_lagged = false;
        waiting.next_number()
    }

    /// Queues a page of the store, which is thus ordered among the changes. Returns whether
    /// there is a store.
    pub(crate) fn read_page(&self, driver: &Driver, page_start: u32) -> bool {
        let Some(run) = driver.lifecycle.readable() else {
            return false;
        };

        run.yield_core_lock();
        let pushed = run.read_core(|core| self.push_page(core, run.clock, page_start));
        pushed.is_some()
    }

    fn push_page(&self, core: &Core, clock: CoreClock, page_start: u32) {
        let (page, next_page) = core.as_store().packed_page(&self.state_type, page_start);

        let mut waiting = lock(&self.waiting);
        for batch in page {
            let queued = Arc::new(QueuedBatch { batch, clock });
            waiting.push(MapInput::Changes(queued));
        }
        waiting.push(MapInput::PageEnd(next_page));
    }

    fn wants_changes_of(&self, state_type: &StateType) -> bool {
        self.state_type == *state_type && !lock(&self.waiting).is_muted
    }

    fn push_changes(&self, batch: &Arc<QueuedBatch>, type_size: TypeSize) {
        let entries = type_size.records + type_size.tombstones;
        let stored_size = type_size.bytes + entries * RECORD_OVERHEAD;
        let size_limit = QUEUE_BYTES_MIN + QUEUE_SIZE_FACTOR * stored_size;

        let mut waiting = lock(&self.waiting);
        if waiting.has_lagged {
            return;
        }

        if waiting.size > size_limit {
            waiting.push(MapInput::Lagged);
        } else {
            waiting.push(MapInput::Changes(Arc::clone(batch)));
        }
    }
}

#[cfg(feature = "metrics")]
impl MapQueue {
    /// The map's type and its number of unreadable entries; `None` if the map was dropped.
    fn unreadable_count(&self) -> Option<(StateType, usize)> {
        let reader = self.reader.upgrade()?;
        Some((self.state_type.clone(), reader.unreadable()))
    }
}

impl MapQueues {
    /// Adds a queue, which begins with `Lagged`.
    pub(crate) fn add(&self, state_type: StateType, reader: Weak<dyn MapReader>) -> Arc<MapQueue> {
        let mut waiting = WaitingInputs::default();
        waiting.push(MapInput::Lagged);
        let queue = Arc::new(MapQueue {
            state_type,
            reader,
            waiting: Mutex::new(waiting),
        });

        write(&self.0).push(Arc::clone(&queue));
        queue
    }

    pub(crate) fn remove(&self, queue: &Arc<MapQueue>) {
        write(&self.0).retain(|other| !Arc::ptr_eq(other, queue));
    }

    #[cfg(feature = "metrics")]
    pub(in crate::driver) fn unreadable(&self) -> Vec<(StateType, usize)> {
        read(&self.0)
            .iter()
            .filter_map(|queue| queue.unreadable_count())
            .collect()
    }

    /// Whether a map wants the type's changes. A map does not while it is writing itself.
    pub(super) fn is_following(&self, state_type: &StateType) -> bool {
        let queues = read(&self.0);
        queues
            .iter()
            .any(|queue| queue.wants_changes_of(state_type))
    }

    /// Queues a batch, and returns the maps that must be woken once the core is unlocked.
    pub(in crate::driver) fn publish(
        &self,
        core: &Core,
        clock: CoreClock,
        batch: MapBatch,
    ) -> Vec<Arc<dyn MapReader>> {
        let queued = Arc::new(QueuedBatch { batch, clock });
        let state_type = queued.batch.records.state_type();

        let mut readers = Vec::new();
        for queue in read(&self.0).iter() {
            if queue.state_type == *state_type {
                queue.push_changes(&queued, core.as_store().size_of(&queue.state_type));
                readers.extend(queue.reader.upgrade());
            }
        }
        readers
    }

    /// Forwards a table input to the maps that it concerns.
    pub(in crate::driver) fn notify(&self, input: &TableInput) {
        self.push_to_each(|state_type| match input {
            TableInput::Reset if state_type.is_per_node() => Some(MapInput::Members),
            TableInput::Synced => Some(MapInput::Synced),
            TableInput::Barrier(barrier) => Some(MapInput::Barrier(barrier.clone())),
            _ => None,
        });
    }

    pub(in crate::driver) fn notify_members_changed(&self) {
        self.push_to_each(|state_type| state_type.is_per_node().then_some(MapInput::Members));
    }

    pub(in crate::driver) fn notify_new_store(&self) {
        self.push_to_each(|_| Some(MapInput::NewStore));
    }

    fn push_to_each(&self, input_for: impl Fn(&StateType) -> Option<MapInput>) {
        for queue in read(&self.0).iter() {
            let Some(input) = input_for(&queue.state_type) else {
                continue;
            };

            lock(&queue.waiting).push(input);
            if let Some(reader) = queue.reader.upgrade() {
                reader.wake();
            }
        }
    }
}

impl Driver {
    pub(crate) fn map_queues(&self) -> &MapQueues {
        &self.watchers.maps
    }
}
