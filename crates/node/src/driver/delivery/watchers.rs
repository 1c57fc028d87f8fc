//! Delivers a type's records and then its changes, to the application's streams and to the feeds of
//! tables.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
    pin::Pin,
    sync::{
        Arc, Mutex, RwLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    task::{Context, Poll, ready},
};

use futures_core::Stream;
use phalanx_proto::{
    internals::StateTypeInternals,
    proto::{Protocol, store::PAGE},
    types::state::{StateChange, StateType, SyncableState},
};

use super::change_queue::{ChangeQueue, ChangeReader, NO_EPOCH, TableInput};
use super::map_queue::MapQueues;
use crate::{
    driver::{Driver, StreamBudget},
    util::sync::{lock, read, write},
};

struct Watcher {
    queue: Arc<Mutex<ChangeQueue>>,
    /// Tables also receive the records of dead nodes, and inputs other than records.
    is_for_table: bool,
}

/// The queues of all `StateStream`s, by type.
#[derive(Default)]
pub(crate) struct Watchers {
    /// Invariant: each type has a watcher.
    queues: RwLock<BTreeMap<StateType, BTreeMap<u64, Watcher>>>,
    pub(super) maps: MapQueues,
    last_id: AtomicU64,
    is_closed: AtomicBool,
    /// Readers may have records of an earlier run that have not been compared with the store.
    pub(super) readers_have_old_records: AtomicBool,
}

impl Watchers {
    /// Publishes a change of the visible records.
    pub(crate) fn publish(&self, change: &StateChange) {
        // Some types hide a node's records when it dies. Tables get their changes from
        // `publish_stored` instead.
        self.publish_to(change, NO_EPOCH, |state_type, watcher| {
            let gets_stored_changes = watcher.is_for_table && state_type.stops_counting_at_death();
            !gets_stored_changes
        });
    }

    /// Publishes a change of the store to tables, whether or not the record is visible.
    pub(crate) fn publish_stored(&self, change: &StateChange, epoch: u64) {
        self.publish_to(change, epoch, |_, watcher| watcher.is_for_table);
    }

    /// Publishes a change to the application's streams only.
    pub(super) fn publish_to_streams(&self, change: &StateChange) {
        self.publish_to(change, NO_EPOCH, |_, watcher| !watcher.is_for_table);
    }

    /// The types that the application's streams follow.
    pub(super) fn streamed_types(&self) -> BTreeSet<StateType> {
        let queues = read(&self.queues);
        let mut types = BTreeSet::new();
        for (state_type, watchers) in &*queues {
            if watchers.values().any(|watcher| !watcher.is_for_table) {
                types.insert(state_type.clone());
            }
        }
        types
    }

    fn publish_to(
        &self,
        change: &StateChange,
        epoch: u64,
        is_recipient: impl Fn(&StateType, &Watcher) -> bool,
    ) {
        let Some(state_type) = change.record().map(|record| &record.state_type) else {
            return;
        };
        let queues = read(&self.queues);
        let Some(watchers) = queues.get(state_type) else {
            return;
        };

        for watcher in watchers.values() {
            if is_recipient(state_type, watcher) {
                let mut queue = lock(&watcher.queue);
                queue.push_change(change, epoch, self.readers_have_old_records.load(SeqCst));
            }
        }
    }

    /// Notifies all tables and maps.
    pub(crate) fn notify_tables(&self, input: &TableInput) {
        self.maps.notify(input);
        self.notify_tables_of(input, |_| true);
    }

    pub(crate) fn notify_tables_of(
        &self,
        input: &TableInput,
        matches_type: impl Fn(&StateType) -> bool,
    ) {
        let queues = read(&self.queues);
        for (state_type, watchers) in &*queues {
            for watcher in watchers.values() {
                if watcher.is_for_table && matches_type(state_type) {
                    lock(&watcher.queue).push(input.clone());
                }
            }
        }
    }

    pub(crate) fn is_watching(&self, state_type: &StateType) -> bool {
        read(&self.queues).contains_key(state_type)
    }

    /// Each watcher's queue length, and its peak since the last call.
    #[cfg(feature = "metrics")]
    pub(crate) fn take_lengths(&self) -> Vec<(usize, usize)> {
        read(&self.queues)
            .values()
            .flat_map(BTreeMap::values)
            .map(|watcher| lock(&watcher.queue).take_lengths())
            .collect()
    }

    fn add(
        &self,
        state_type: &StateType,
        capacity: usize,
        reader: ChangeReader,
    ) -> (u64, Arc<Mutex<ChangeQueue>>) {
        let id = self.last_id.fetch_add(1, SeqCst) + 1;
        let queue = Arc::new(Mutex::new(ChangeQueue::new(reader, capacity)));
        let watcher = Watcher {
            queue: Arc::clone(&queue),
            is_for_table: reader == ChangeReader::Feed,
        };

        write(&self.queues)
            .entry(state_type.clone())
            .or_default()
            .insert(id, watcher);
        if self.is_closed.load(SeqCst) {
            self.close(); // the watcher was added after the close
        }
        (id, queue)
    }

    fn remove(&self, state_type: &StateType, id: u64) {
        let mut queues = write(&self.queues);
        let Some(watchers) = queues.get_mut(state_type) else {
            return;
        };

        watchers.remove(&id);
        if watchers.is_empty() {
            queues.remove(state_type);
        }
    }

    pub(crate) fn close(&self) {
        self.is_closed.store(true, SeqCst);
        let queues = std::mem::take(&mut *write(&self.queues));
        for watcher in queues.values().flat_map(BTreeMap::values) {
            lock(&watcher.queue).close();
        }
    }
}

/// A stream of a type's records, followed by every change.
/// [`Cluster::watch`](crate::Cluster::watch) returns it.
///
/// The stream ends when the last handle of the cluster is dropped.
#[must_use = "streams do nothing unless polled"]
pub struct StateStream {
    driver: Weak<Driver>,
    watchers: Arc<Watchers>,
    state_type: StateType,
    watcher_id: u64,
    queue: Arc<Mutex<ChangeQueue>>,
    is_for_table: bool,
    /// The start of the next page of existing records; `None` after the last.
    next_page: Option<u32>,
    /// Items to yield before those in the queue.
    ready: VecDeque<TableInput>,
    budget: StreamBudget,
}

impl StateStream {
    pub(in crate::driver) fn new(
        driver: &Arc<Driver>,
        state_type: &StateType,
        capacity: usize,
        reader: ChangeReader,
    ) -> Self {
        let watchers = Arc::clone(&driver.watchers);
        let (id, queue) = watchers.add(state_type, capacity, reader);

        let mut stream = Self {
            driver: Arc::downgrade(driver),
            watchers,
            state_type: state_type.clone(),
            watcher_id: id,
            queue,
            is_for_table: reader == ChangeReader::Feed,
            next_page: Some(0),
            ready: VecDeque::new(),
            budget: StreamBudget::default(),
        };

        stream.read_page(); // immediately, however late the first poll comes
        stream
    }

    /// Replays all existing records.
    pub(crate) fn read_again(&mut self) {
        self.next_page = Some(0);
    }

    /// Whether existing records remain to be yielded.
    pub(crate) fn is_catching_up(&self) -> bool {
        self.next_page.is_some() || !self.ready.is_empty()
    }

    #[cfg(test)]
    pub(in crate::driver) fn ready_len(&self) -> usize {
        self.ready.len()
    }

    /// Reads a page of existing records, and the changes since the previous page.
    ///
    /// A put that a later page covers is skipped: that page has the current value. Removals are
    /// always kept, since the record may have been yielded earlier from another position.
    fn read_page(&mut self) {
        let Some(page_start) = self.next_page.take() else {
            return;
        };
        let Some(driver) = self.driver.upgrade() else {
            return;
        };
        if let Some(run) = driver.run() {
            run.yield_core_lock();
        }

        // Under one lock of the core, so that no change falls between the queue and the page.
        let snapshot = driver.read_core(|core| {
            let queued_inputs = lock(&self.queue).take_all();
            let page = self.page_at(core, page_start);
            (queued_inputs, page)
        });
        let Some((queued_inputs, page)) = snapshot else {
            return;
        };
        let (records, next_start) = page;

        // In chunks, so that the core is never locked for long.
        let mut queued_inputs = queued_inputs.peekable();
        while queued_inputs.peek().is_some() {
            let mut chunk: Vec<_> = queued_inputs.by_ref().take(PAGE as usize).collect();
            driver.read_core(|core| drop_covered_puts(core, &mut chunk, page_start));
            self.ready.extend(chunk);
        }

        for (new, epoch) in records {
            let put = StateChange::Put { new, old: None };
            self.ready.push_back(TableInput::Record(put, epoch));
        }
        self.next_page = next_start;
    }

    /// A page of records with their epochs, and the start of the next.
    fn page_at(
        &self,
        core: &Protocol,
        page_start: u32,
    ) -> (Vec<(SyncableState, u64)>, Option<u32>) {
        if self.is_for_table {
            return core.stored_page(&self.state_type, page_start);
        }

        let (records, next_start) = core.visible_page(&self.state_type, page_start);
        let page = records
            .into_iter()
            .map(|record| (record, NO_EPOCH))
            .collect();
        (page, next_start)
    }

    pub(crate) fn poll_input(&mut self, cx: &mut Context<'_>) -> Poll<Option<TableInput>> {
        while self.ready.is_empty() && self.next_page.is_some() {
            self.read_page();
        }

        match self.ready.pop_front() {
            Some(input) => Poll::Ready(Some(input)),
            None => lock(&self.queue).poll_next(cx),
        }
    }
}

/// Removes the puts whose records the pages from `page_start` on will yield.
fn drop_covered_puts(core: &Protocol, inputs: &mut Vec<TableInput>, page_start: u32) {
    inputs.retain(|input| !is_covered(core, input, page_start));
}

/// Whether an input is the put of a record that lies in a page from `page_start` on.
fn is_covered(core: &Protocol, input: &TableInput, page_start: u32) -> bool {
    let TableInput::Record(StateChange::Put { new, .. }, _) = input else {
        return false;
    };
    core.slot_of(new).is_some_and(|index| index >= page_start)
}

impl Stream for StateStream {
    type Item = StateChange;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<StateChange>> {
        if self.is_catching_up() {
            ready!(self.budget.poll_proceed(cx)); // a type may have millions of records
        }

        loop {
            match ready!(self.poll_input(cx)) {
                Some(TableInput::Record(change, _)) => return Poll::Ready(Some(change)),
                Some(_) => {} // for tables
                None => return Poll::Ready(None),
            }
        }
    }
}

impl Drop for StateStream {
    fn drop(&mut self) {
        self.watchers.remove(&self.state_type, self.watcher_id);
    }
}

impl fmt::Debug for StateStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateStream")
            .field("state_type", &self.state_type)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, StreamExt};

    use super::*;

    fn put(state_type: &str) -> StateChange {
        let value = phalanx_proto::types::state::Value::encode(&1).unwrap();
        let source = phalanx_proto::NodeId::new("a").unwrap();
        let new = SyncableState::new(state_type, "k", value, 1, source);
        StateChange::Put { new, old: None }
    }

    #[test]
    fn dropping_a_stream_removes_its_watcher() {
        let driver = Driver::new(crate::Config::default()).unwrap();
        drop(driver.watch(&StateType::HEALTH));
        assert!(read(&driver.watchers.queues).is_empty());
    }

    #[test]
    fn a_watcher_receives_changes_of_its_own_type_only() {
        let driver = Driver::new(crate::Config::default()).unwrap();

        let mut stream = driver.watch(&StateType::from("b"));
        for state_type in ["a", "b", "c"] {
            driver.watchers.publish(&put(state_type));
        }

        let Some(StateChange::Put { new, .. }) = stream.next().now_or_never().unwrap() else {
            panic!()
        };
        assert_eq!(new.state_type.as_str(), "b");
        assert!(stream.next().now_or_never().is_none());
    }
}
