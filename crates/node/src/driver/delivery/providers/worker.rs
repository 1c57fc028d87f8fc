//! The queue and the thread of one provider. The thread delivers records to the provider.
//!
//! The thread also makes *offers*: it reads the provider's own records with `sync_state`, and
//! passes them to the core.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    hash::{BuildHasher as _, RandomState},
    io,
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};

use phalanx_proto::{
    ClusterEvent, Error, EventData, EventKind, NodeId,
    internals::ClusterEventInternals,
    proto::{Protocol, store::ProviderBatch},
    types::{
        error::OneLine,
        state::{StateKey, StateType, SyncableState},
    },
    util::small_map::SmallMap,
    wire::limits,
};
use tokio::sync::mpsc;

use crate::{
    driver::{
        Driver,
        delivery::{provider_queue::ProviderQueue, threads::Threads},
    },
    statistics::ProviderStats,
    types::provider::StateProvider,
    util::{
        clock,
        log_backoff::LogBackoff,
        parking,
        sync::{call_user_code, lock},
        task::ThreadJob,
    },
};

/// The maximum number of quarantined records per provider. Beyond it, the oldest may be delivered
/// again.
const QUARANTINE_MAX: usize = 1_024;
/// The number of a provider's records that are offered to the core per lock acquisition.
const OFFER_CHUNK_LEN: usize = 1_000;
/// The delay before records are offered again when the outbox is full.
const OFFER_RETRY_DELAY: Duration = Duration::from_millis(20);

/// One provider, its queue and its thread.
pub(in crate::driver) struct Worker {
    state_type: StateType,
    provider: Arc<dyn StateProvider>,
    driver: Weak<Driver>,
    node_id: NodeId,
    /// The maximum number of records per call; can be reconfigured.
    batch_len: Arc<AtomicUsize>,
    queue: Mutex<WorkerQueue>,
    /// The waker of the thread, once that runs.
    waker: OnceLock<Waker>,
    threads: Arc<Threads>,
    has_thread: AtomicBool,
    counters: Counters,
    rejection_log: Mutex<LogBackoff>,
    quarantine: Mutex<Quarantine>,
    hasher: RandomState,
}

impl Worker {
    pub(in crate::driver) fn new(
        state_type: StateType,
        provider: Arc<dyn StateProvider>,
        driver: &Arc<Driver>,
    ) -> Self {
        Self {
            state_type,
            provider,
            driver: Arc::downgrade(driver),
            node_id: driver.node_id(),
            batch_len: Arc::clone(&driver.batch_len),
            queue: Mutex::default(),
            waker: OnceLock::new(),
            threads: Arc::clone(&driver.threads),
            has_thread: AtomicBool::new(false),
            counters: Counters::default(),
            rejection_log: Mutex::default(),
            quarantine: Mutex::default(),
            hasher: RandomState::new(),
        }
    }

    pub(super) fn state_type(&self) -> &StateType {
        &self.state_type
    }

    /// Adds work, and starts the thread unless it is running.
    pub(super) fn submit(self: &Arc<Self>, add: impl FnOnce(&mut WorkerQueue)) {
        self.enqueue(add);
        let _ = self.ensure_thread(); // not logged: the core may be locked
    }

    pub(super) fn enqueue(&self, add: impl FnOnce(&mut WorkerQueue)) {
        let needs_waking = self.enqueue_without_waking(add);
        if needs_waking {
            self.wake();
        }
    }

    /// Returns whether the thread needs waking. It only sleeps on an empty queue.
    pub(super) fn enqueue_without_waking(&self, add: impl FnOnce(&mut WorkerQueue)) -> bool {
        let mut queue = lock(&self.queue);
        let was_idle = queue.is_idle();
        add(&mut queue);
        was_idle || queue.is_closed
    }

    pub(in crate::driver) fn wake(&self) {
        if let Some(waker) = self.waker.get() {
            waker.wake_by_ref();
        }
    }

    pub(in crate::driver) fn start_thread(self: &Arc<Self>) {
        if let Err(error) = self.ensure_thread() {
            tracing::warn!(
                target: "phalanx::driver::delivery::providers::worker",
                error = %OneLine(&error),
                state_type = %self.state_type,
                advice = "raise TasksMax or LimitNOFILE (ulimit -u, -n), and restart the process",
                "no thread for a provider; its records wait"
            );
        }
    }

    pub(super) fn ensure_thread(self: &Arc<Self>) -> io::Result<()> {
        self.threads
            .ensure_thread("phalanx-provider", &self.has_thread, || self.thread_job())
    }

    fn thread_job(self: &Arc<Self>) -> ThreadJob {
        let worker = Arc::clone(self);
        Box::new(move || worker.serve())
    }

    pub(super) fn close(&self) {
        self.enqueue(|queue| queue.is_closed = true);
    }

    /// Discards the queued records, and returns the removals among them.
    pub(super) fn discard_records(&self) -> Vec<SyncableState> {
        let mut queue = lock(&self.queue);
        let mut removals = std::mem::take(&mut queue.vanished);

        let max_len = usize::MAX;
        let records = queue.records.take(max_len).to_vec();
        removals.extend(records.into_iter().filter(|record| record.deleted));
        removals
    }

    /// Discards the queued failures and offer, and waits for the call in progress. Returns `false`
    /// if the call outlasts `timeout`.
    pub(super) fn quiesce(&self, timeout: Duration) -> bool {
        let mut queue = lock(&self.queue);
        queue.failed_nodes.clear();
        queue.offer = None;
        drop(queue);

        let outcome = parking::wait_timeout(timeout, |cx| self.poll_call_ended(cx));
        outcome.is_some()
    }

    fn poll_call_ended(&self, cx: &Context<'_>) -> Poll<()> {
        let mut queue = lock(&self.queue);
        if !queue.is_busy {
            return Poll::Ready(());
        }

        queue.waiting_stop = Some(cx.waker().clone());
        Poll::Pending
    }

    pub(super) fn stats(&self) -> ProviderStats {
        let counters = &self.counters;
        ProviderStats {
            calls: counters.calls.load(SeqCst),
            applied: counters.applied.load(SeqCst),
            conflicts: counters.conflicts.load(SeqCst),
            rejected: counters.rejected.load(SeqCst),
            panics: counters.panics.load(SeqCst),
            quarantined: counters.quarantined.load(SeqCst),
            pending: lock(&self.queue).records.len(),
        }
    }

    /// The body of the provider's thread.
    fn serve(&self) {
        self.waker.get_or_init(parking::waker);
        self.catch_up();

        let mut digest_hash = None;
        while let Some(work) = parking::wait(|_| self.poll_work()) {
            self.apply(&work.batch);

            for node in &work.failed_nodes {
                self.call(|provider| provider.on_node_failure(node));
            }

            if let Some(mode) = work.offer {
                self.offer_provider_records(mode, &mut digest_hash);
            }

            // After the offer, so that the provider's own records are in the store again.
            self.remove_vanished(&work.vanished);
        }
    }

    /// Delivers the existing records page by page, so that a large table neither stalls the
    /// protocol nor is copied in full.
    fn catch_up(&self) {
        lock(&self.queue).is_busy = true;

        let mut next_page = Some(0);
        let mut digest = None;
        while let Some(page_start) = next_page {
            let page = self.read_core(|core| self.read_page(core, page_start));
            let Some((records, next_start)) = page else {
                return; // stopped: the next start delivers all records
            };

            let (local, remote): (Vec<_>, _) = records
                .into_iter()
                .partition(|record| record.source_node == self.node_id);
            self.apply_all(&remote);
            self.deliver_local(local, &mut digest);

            next_page = next_start;
        }
    }

    /// Returns a page of records and the start of the next. Drops the queued changes that this
    /// page or a later one covers.
    fn read_page(&self, core: &Protocol, page_start: u32) -> (Vec<SyncableState>, Option<u32>) {
        let mut queue = lock(&self.queue);
        queue
            .records
            .retain(|record| !is_covered(core, record, page_start));

        let (records, next_start) = core.visible_page(&self.state_type, page_start);
        // A closed queue ends the delivery, so no page follows.
        if queue.is_closed {
            (records, None)
        } else {
            (records, next_start)
        }
    }

    /// Delivers this node's own earlier records, unless the provider has that version or a newer
    /// one.
    fn deliver_local(
        &self,
        mut records: Vec<SyncableState>,
        digest: &mut Option<HashMap<StateKey, u64>>,
    ) {
        if records.is_empty() {
            return;
        }

        let digest = digest.get_or_insert_with(|| self.provider_digest());
        records.retain(|record| self.is_newer_than_digest(record, digest));

        self.apply_all(&records);
    }

    /// The provider's digest, or an empty one if the provider panics.
    fn provider_digest(&self) -> HashMap<StateKey, u64> {
        self.call(StateProvider::state_digest).unwrap_or_default()
    }

    /// Whether the provider's digest has an older version of `record`, or none.
    fn is_newer_than_digest(
        &self,
        record: &SyncableState,
        digest: &HashMap<StateKey, u64>,
    ) -> bool {
        let key = StateKey {
            state_type: self.state_type.clone(),
            key: record.key.clone(),
        };
        let provider_version = digest.get(&key);
        provider_version.is_none_or(|version| *version < record.version)
    }

    /// Takes the next work; `None` once the queue is closed.
    fn poll_work(&self) -> Poll<Option<WorkItem>> {
        let mut queue = lock(&self.queue);
        queue.is_busy = false;
        if let Some(stop) = queue.waiting_stop.take() {
            stop.wake();
        }

        if queue.is_closed {
            return Poll::Ready(None);
        }
        if queue.is_idle() {
            queue.barriers.clear();
            return Poll::Pending;
        }

        queue.is_busy = true;
        let batch = queue.records.take(self.batch_len.load(SeqCst));

        // A node's records are delivered before its failure.
        let failed_nodes = if queue.records.is_empty() {
            std::mem::take(&mut queue.failed_nodes)
        } else {
            BTreeSet::new()
        };

        Poll::Ready(Some(WorkItem {
            batch,
            vanished: std::mem::take(&mut queue.vanished),
            failed_nodes,
            offer: queue.offer.take(),
        }))
    }

    /// Delivers the removals of the keys that are unknown to the store. The store has delivered a
    /// record or a tombstone for each of the others.
    fn remove_vanished(&self, removals: &[SyncableState]) {
        for page in removals.chunks(OFFER_CHUNK_LEN) {
            let unknown_records = self.read_core(|core| unknown_to_store(core, page));
            self.apply_all(&unknown_records.unwrap_or_default());
        }
    }

    fn apply_all(&self, records: &[SyncableState]) {
        for chunk in records.chunks(self.batch_len.load(SeqCst)) {
            self.apply(&ProviderBatch {
                unpacked: chunk.to_vec(),
                packed: Vec::new(),
            });
        }
    }

    /// Delivers a batch. After a panic it retries record by record, to quarantine the records that
    /// cause the panic and deliver the others.
    fn apply(&self, batch: &ProviderBatch) {
        let records = self.without_quarantined(batch);
        let len = records.len();
        if len == 0 {
            return;
        }

        let is_applied = self.try_apply(records);
        if !is_applied {
            for record in self.without_quarantined(batch) {
                if len == 1 {
                    // A record that was alone in its batch needs no second attempt.
                    self.quarantine_record(&record);
                } else {
                    self.apply_or_quarantine(&record);
                }
            }
        }

        self.queue_superseding(batch);
    }

    fn apply_or_quarantine(&self, record: &SyncableState) {
        let is_applied = self.try_apply(vec![record.clone()]);
        if !is_applied {
            self.quarantine_record(record);
        }
    }

    /// The records of a batch that are not quarantined.
    fn without_quarantined(&self, batch: &ProviderBatch) -> Vec<SyncableState> {
        let mut records = batch.to_vec();

        let quarantine = lock(&self.quarantine);
        if !quarantine.versions.is_empty() {
            records.retain(|record| !quarantine.contains(record));
        }
        records
    }

    /// Returns `false` if the provider panicked.
    fn try_apply(&self, batch: Vec<SyncableState>) -> bool {
        #[cfg(feature = "metrics")]
        let started_at = clock::monotonic();
        let result = self.call(|provider| provider.apply_remote_state(batch));
        #[cfg(feature = "metrics")]
        crate::metrics::record_provider_apply(
            &self.node_id,
            &self.state_type,
            started_at.elapsed(),
        );

        let Some(result) = result else { return false };

        let counts = [
            (&self.counters.applied, result.applied),
            (&self.counters.conflicts, result.conflicts),
            (&self.counters.rejected, result.rejected),
        ];
        for (counter, count) in counts {
            counter.fetch_add(count as u64, SeqCst);
        }
        true
    }

    /// Withholds a record from the provider until its version changes.
    fn quarantine_record(&self, record: &SyncableState) {
        self.counters.quarantined.fetch_add(1, SeqCst);
        lock(&self.quarantine).insert(record);

        let SyncableState {
            state_type,
            key,
            source_node,
            version,
            ..
        } = record;
        tracing::warn!(
            target: "phalanx::driver::delivery::providers::worker",
            %state_type,
            key,
            %source_node,
            version,
            advice = "fix the provider, or write the record again",
            "a record makes its provider panic; quarantined until its next write"
        );

        if let Some(driver) = self.driver.upgrade() {
            let source = Some(source_node.clone());
            let now = clock::wall_now();
            let data = EventData::State {
                record: Box::new(record.clone()),
                removed: record.deleted,
            };
            let event = ClusterEvent::new(EventKind::RecordQuarantined, source, now, data);
            driver.publish(event);
        }
    }

    /// Queues local writes that supersede records just delivered. Providers are not notified of
    /// local writes, so a remote record that waited in the queue would otherwise overwrite a newer
    /// value.
    fn queue_superseding(&self, delivered: &ProviderBatch) {
        // In a per-node type, a local write can only supersede a record of this node.
        let may_be_superseded =
            !self.state_type.is_per_node() || delivered.has_source(&self.node_id);
        if !may_be_superseded {
            return;
        }

        // Under the core's lock, so that records are delivered in the order of acceptance.
        self.read_core(|core| self.queue_newer_local_writes(core, delivered));
    }

    fn queue_newer_local_writes(&self, core: &Protocol, delivered: &ProviderBatch) {
        let local_writes: BTreeMap<_, _> = core
            .newer_local_writes(delivered)
            .into_iter()
            .map(|record| (record.key.clone(), record))
            .collect();
        if local_writes.is_empty() {
            return;
        }

        self.enqueue(|queue| {
            for record in local_writes.into_values() {
                queue.records.push(record);
            }
        });
    }

    /// Offers the provider's records unless its digest is unchanged. An empty digest counts as
    /// changed, since providers that keep none return that.
    fn offer_provider_records(&self, mode: OfferMode, last_hash: &mut Option<u64>) {
        // Read before the records, so that a change in between is noticed next time.
        let digest = self.call(StateProvider::state_digest);
        let has_panicked = digest.is_none();
        let hash = match digest {
            Some(digest) if !digest.is_empty() => Some(self.hash_digest(&digest)),
            _ => None,
        };

        let is_unchanged = hash.is_some() && hash == *last_hash;
        let may_have_changed = !has_panicked && !is_unchanged;
        if mode == OfferMode::IfChanged && !may_have_changed {
            return;
        }

        let Some(records) = self.call(StateProvider::sync_state) else {
            return;
        };
        let total_count = records.len();
        let records: Vec<_> = records
            .into_iter()
            .filter(|record| self.may_offer(record))
            .collect();

        let refused = total_count - records.len();
        if refused > 0 {
            self.counters.rejected.fetch_add(refused as u64, SeqCst);
            let state_type = &self.state_type;
            tracing::debug!(
                target: "phalanx::driver::delivery::providers::worker",
                %state_type,
                refused,
                "a provider offered records of other types or nodes, or no key"
            );
        }

        let is_complete = self.offer_in_chunks(&records);
        if is_complete {
            *last_hash = hash;
        }
    }

    /// An order-independent hash, so that the digest need not be kept between rounds.
    fn hash_digest(&self, digest: &HashMap<StateKey, u64>) -> u64 {
        digest
            .iter()
            .map(|entry| self.hasher.hash_one(entry))
            .fold(0, u64::wrapping_add)
    }

    /// Whether a record has the provider's type, this node as its source, and a valid key.
    fn may_offer(&self, record: &SyncableState) -> bool {
        let has_own_type = record.state_type == self.state_type;
        let is_local = record.source_node == self.node_id;
        let has_valid_key = (1..=limits::KEY_LEN_MAX).contains(&record.key.len());
        has_own_type && is_local && has_valid_key
    }

    /// Offers records to the core. Returns `false` if they must be offered again, because the node
    /// is not running or its store is full.
    fn offer_in_chunks(&self, records: &[SyncableState]) -> bool {
        let mut rejected = 0;
        let mut had_room = true;
        for chunk in records.chunks(OFFER_CHUNK_LEN) {
            let Some(chunk_result) = self.offer(chunk) else {
                return false;
            };
            if chunk_result.is_ok() {
                continue;
            }

            // One invalid record fails the entire chunk, so retry its records singly.
            for record in chunk {
                let Some(result) = self.offer(std::slice::from_ref(record)) else {
                    return false;
                };
                let Err(error) = result else { continue };

                had_room &= !matches!(error, Error::StoreFull { .. });

                // Only the first rejection is logged.
                rejected += 1;
                if rejected == 1 {
                    self.log_rejection(&error);
                }
            }
        }

        self.counters.rejected.fetch_add(rejected, SeqCst);
        had_room
    }

    fn log_rejection(&self, error: &Error) {
        let times = lock(&self.rejection_log).record(clock::monotonic());
        let Some(times) = times else { return };

        let state_type = &self.state_type;
        tracing::warn!(
            target: "phalanx::driver::delivery::providers::worker",
            %state_type,
            error = %OneLine(error),
            times,
            advice = "keep the keys and values of `sync_state` within their limits",
            "records of a provider were refused"
        );
    }

    /// Offers records to the core, as soon as it has capacity for them; `None` if it is not
    /// running.
    fn offer(&self, records: &[SyncableState]) -> Option<Result<usize, Error>> {
        loop {
            let result = self.offer_once(records)?;
            if !matches!(result, Err(Error::Overloaded { .. })) {
                return Some(result);
            }

            let closing = parking::wait_timeout(OFFER_RETRY_DELAY, |_| self.poll_closed());
            if closing.is_some() {
                return None;
            }
        }
    }

    fn poll_closed(&self) -> Poll<()> {
        if lock(&self.queue).is_closed {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    fn offer_once(&self, records: &[SyncableState]) -> Option<Result<usize, Error>> {
        let driver = self.driver.upgrade()?;
        driver.offer(records.to_vec())
    }

    /// Calls the provider; `None` if it panics.
    fn call<R>(&self, call: impl FnOnce(&dyn StateProvider) -> R) -> Option<R> {
        self.counters.calls.fetch_add(1, SeqCst);

        let result = call_user_code("a state provider", || call(&*self.provider));
        if result.is_none() {
            self.counters.panics.fetch_add(1, SeqCst);
        }
        result
    }

    fn read_core<R>(&self, read: impl FnOnce(&Protocol) -> R) -> Option<R> {
        self.driver.upgrade()?.read_core(read)
    }
}

/// Whether the page at `page_start`, or a later one, makes a queued record redundant.
fn is_covered(core: &Protocol, record: &SyncableState, page_start: u32) -> bool {
    let is_in_remaining_pages = core
        .slot_of(record)
        .is_some_and(|index| index >= page_start);
    if !is_in_remaining_pages {
        return false;
    }

    // No page reports a deletion, so one is redundant only if the key was written again.
    !record.deleted || core.is_key_visible(record)
}

/// The records for whose keys the store has neither a record nor a tombstone.
fn unknown_to_store(core: &Protocol, records: &[SyncableState]) -> Vec<SyncableState> {
    records
        .iter()
        .filter(|record| core.slot_of(record).is_none())
        .cloned()
        .collect()
}

/// The work that waits for a provider's thread, and the state of that thread.
#[derive(Default)]
pub(super) struct WorkerQueue {
    pub(super) records: ProviderQueue,
    /// Removals that are delivered unless the store has the key by then.
    pub(super) vanished: Vec<SyncableState>,
    pub(super) failed_nodes: BTreeSet<NodeId>,
    /// A pending request to pass the provider's own records to the core.
    pub(super) offer: Option<OfferMode>,
    /// Senders that are dropped when the queue is empty.
    pub(super) barriers: Vec<mpsc::Sender<()>>,
    is_busy: bool,
    /// The waker of a stop that waits for the current call.
    waiting_stop: Option<Waker>,
    is_closed: bool,
}

impl WorkerQueue {
    fn is_idle(&self) -> bool {
        self.records.is_empty()
            && self.vanished.is_empty()
            && self.failed_nodes.is_empty()
            && self.offer.is_none()
    }
}

/// The condition under which a provider's records are offered to the core.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OfferMode {
    Always,
    /// Only if the provider's digest has changed.
    IfChanged,
}

/// The work that the thread takes from the queue in one step.
struct WorkItem {
    batch: ProviderBatch,
    vanished: Vec<SyncableState>,
    failed_nodes: BTreeSet<NodeId>,
    offer: Option<OfferMode>,
}

/// The records that made the provider panic.
#[derive(Default)]
struct Quarantine {
    versions: SmallMap<QuarantineKey, QuarantinedVersion>,
    insertion_order: VecDeque<QuarantineKey>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct QuarantineKey {
    key: String,
    source: NodeId,
}

impl QuarantineKey {
    fn for_record(record: &SyncableState) -> Self {
        Self {
            key: record.key.clone(),
            source: record.source_node.clone(),
        }
    }
}

#[derive(PartialEq, Eq)]
struct QuarantinedVersion {
    version: u64,
    is_deletion: bool,
}

impl QuarantinedVersion {
    fn for_record(record: &SyncableState) -> Self {
        Self {
            version: record.version,
            is_deletion: record.deleted,
        }
    }
}

impl Quarantine {
    fn contains(&self, record: &SyncableState) -> bool {
        let key = QuarantineKey::for_record(record);
        let version = QuarantinedVersion::for_record(record);
        self.versions.get(&key) == Some(&version)
    }

    fn insert(&mut self, record: &SyncableState) {
        let key = QuarantineKey::for_record(record);
        let version = QuarantinedVersion::for_record(record);

        let previous = self.versions.insert(key.clone(), version);
        if previous.is_none() {
            self.insertion_order.push_back(key);
        }

        if self.insertion_order.len() > QUARANTINE_MAX
            && let Some(oldest) = self.insertion_order.pop_front()
        {
            self.versions.remove(&oldest);
        }
    }
}

#[derive(Default)]
struct Counters {
    calls: AtomicU64,
    applied: AtomicU64,
    conflicts: AtomicU64,
    rejected: AtomicU64,
    panics: AtomicU64,
    quarantined: AtomicU64,
}
