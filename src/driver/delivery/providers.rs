//! Runs each `StateProvider` on its own thread, behind a bounded queue. A provider that blocks
//! delays only itself, and one that panics is called again. Providers are never called under a
//! lock.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    hash::{BuildHasher as _, RandomState},
    sync::{
        Arc, Condvar, Mutex, PoisonError, RwLock, Weak,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use tokio::sync::mpsc;

use super::{provider_queue::ProviderQueue, threads::Threads};
use crate::{
    ClusterEvent, Error, EventData, EventKind, NodeId, ProviderStats, StateKey, StateProvider,
    StateType, SyncableState,
    driver::Driver,
    proto::{
        Protocol,
        store::{Delivery, ProviderBatch},
    },
    types::error::OneLine,
    util::{
        clock,
        log_backoff::Repeats,
        small_map::SmallMap,
        sync::{guarded, lock, read, write},
    },
    wire::limits,
};

/// Quarantined records per provider. Beyond this the oldest may be delivered again.
const QUARANTINE_MAX: usize = 1_024;
/// A provider's records passed to the core per lock acquisition.
const OFFER_LEN: usize = 1_000;
/// Delay before offering records again when the outbox is full.
const RETRY: Duration = Duration::from_millis(20);

#[derive(Default)]
pub(in crate::driver) struct Providers {
    workers: RwLock<SmallMap<StateType, Arc<Worker>>>,
}

impl Providers {
    pub(in crate::driver) fn register(&self, worker: Worker) -> Result<Arc<Worker>, Error> {
        let state_type = worker.state_type.clone();
        let mut workers = write(&self.workers);
        if workers.contains_key(&state_type) {
            return Err(Error::ProviderExists {
                state_type: state_type.to_string(),
            });
        }
        worker.enqueue(|queue| queue.ask = Some(Ask::Offer));
        let worker = Arc::new(worker);
        workers.insert(state_type, Arc::clone(&worker));
        Ok(worker)
    }

    pub(in crate::driver) fn unregister(&self, state_type: &StateType) -> bool {
        let worker = write(&self.workers).remove(state_type);
        let Some(worker) = worker else { return false };
        worker.close();
        true
    }

    pub(in crate::driver) fn has(&self, state_type: &StateType) -> bool {
        read(&self.workers).contains_key(state_type)
    }

    pub(in crate::driver) fn only_named(&self, name: &str) -> Option<StateType> {
        let workers = read(&self.workers);
        let mut named = workers.keys().filter(|of| of.as_str() == name);
        let first = named.next()?;
        named.next().is_none().then(|| first.clone())
    }

    pub(in crate::driver) fn types(&self) -> Vec<StateType> {
        read(&self.workers).keys().cloned().collect()
    }

    /// Queues the removal of a record that vanished while the node was stopped.
    pub(in crate::driver) fn vanished(&self, removal: SyncableState) {
        if let Some(worker) = read(&self.workers).get(&removal.state_type) {
            worker.submit(|queue| queue.vanished.push(removal));
        }
    }

    /// Queues records. Returns their worker if the caller must wake it.
    #[must_use]
    pub(in crate::driver) fn apply(&self, delivery: Delivery) -> Option<Arc<Worker>> {
        let workers = read(&self.workers);
        let worker = workers.get(delivery.state_type())?;
        let may_sleep = worker.enqueue_quietly(|queue| queue.records.add(delivery));
        let _ = worker.ensure_thread(); // not logged: the core is locked
        may_sleep.then(|| Arc::clone(worker))
    }

    pub(in crate::driver) fn node_failed(&self, node: &NodeId) {
        for worker in read(&self.workers).values() {
            worker.submit(|queue| {
                queue.failed.insert(node.clone());
            });
        }
    }

    /// Each provider drops a clone of `mark` once it has applied everything queued before.
    pub(in crate::driver) fn mark(&self, mark: &mpsc::Sender<()>) {
        for worker in read(&self.workers).values() {
            worker.submit(|queue| queue.marks.push(mark.clone()));
        }
    }

    /// Asks providers, before a push-pull, for changes that were never broadcast.
    pub(in crate::driver) fn ask(&self) {
        for worker in read(&self.workers).values() {
            worker.submit(|queue| queue.ask = queue.ask.or(Some(Ask::IfChanged)));
        }
    }

    /// Asks the providers of the matching types for all their records, because the store has none
    /// of them.
    pub(in crate::driver) fn offer_if(&self, meant: impl Fn(&StateType) -> bool) {
        for (_, worker) in read(&self.workers)
            .iter()
            .filter(|(state_type, _)| meant(state_type))
        {
            worker.enqueue(|queue| queue.ask = Some(Ask::Offer));
            worker.start_thread();
        }
    }

    /// Discards queued work and waits for calls in progress, for at most `limit` in total. Returns
    /// the removals that were not delivered.
    pub(in crate::driver) fn rest(&self, limit: Duration) -> Vec<SyncableState> {
        let workers: Vec<_> = read(&self.workers).values().cloned().collect();
        let end = clock::monotonic() + limit;
        let mut removals = Vec::new();
        for worker in workers {
            removals.extend(worker.discard_records());
            if !worker.rest(end.saturating_duration_since(clock::monotonic())) {
                let state_type = &worker.state_type;
                tracing::warn!(
                    target: "phalanx::driver::providers",
                    %state_type,
                    advice = "return from its calls within half a second, or expect it to outlive `stop`",
                    "a provider is still in a call; stopping without waiting for it"
                );
            }
        }
        removals
    }

    /// Ends each thread after its current call.
    pub(in crate::driver) fn close(&self) {
        for worker in std::mem::take(&mut *write(&self.workers)).values() {
            worker.close();
        }
    }

    pub(in crate::driver) fn stats(&self) -> BTreeMap<String, ProviderStats> {
        let workers = read(&self.workers);
        workers
            .iter()
            .map(|(state_type, worker)| (state_type.to_string(), worker.stats()))
            .collect()
    }
}

/// One provider, its queue and its thread.
pub(in crate::driver) struct Worker {
    state_type: StateType,
    provider: Arc<dyn StateProvider>,
    driver: Weak<Driver>,
    node_id: NodeId,
    /// The most records per call; can be reconfigured.
    batch_len: Arc<AtomicUsize>,
    queue: Mutex<Queue>,
    changed: Condvar,
    threads: Arc<Threads>,
    has_thread: AtomicBool,
    counters: Counters,
    rejections: Mutex<Repeats>,
    quarantine: Mutex<Quarantine>,
    hasher: RandomState,
}

/// Records that made the provider panic: version and deletion flag, by key and source.
#[derive(Default)]
struct Quarantine {
    versions: SmallMap<(String, NodeId), (u64, bool)>,
    order: VecDeque<(String, NodeId)>,
}

impl Quarantine {
    fn holds(&self, record: &SyncableState) -> bool {
        let register = (record.key.clone(), record.source_node.clone());
        self.versions.get(&register) == Some(&(record.version, record.deleted))
    }

    fn set_aside(&mut self, record: &SyncableState) {
        let register = (record.key.clone(), record.source_node.clone());
        if self
            .versions
            .insert(register.clone(), (record.version, record.deleted))
            .is_none()
        {
            self.order.push_back(register);
        }
        if self.order.len() > QUARANTINE_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.versions.remove(&oldest);
        }
    }
}

#[derive(Default)]
struct Queue {
    records: ProviderQueue,
    /// Removals that are due unless the store has the key by the time of their delivery.
    vanished: Vec<SyncableState>,
    failed: BTreeSet<NodeId>,
    ask: Option<Ask>,
    /// Barriers, dropped when the queue is empty.
    marks: Vec<mpsc::Sender<()>>,
    busy: bool,
    /// A stop waits for the current call.
    is_awaited: bool,
    closed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Ask {
    /// Offer all records.
    Offer,
    /// Offer them only if the digest has changed.
    IfChanged,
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

struct Work {
    batch: ProviderBatch,
    vanished: Vec<SyncableState>,
    failed: BTreeSet<NodeId>,
    ask: Option<Ask>,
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
            changed: Condvar::new(),
            threads: Arc::clone(&driver.threads),
            has_thread: AtomicBool::new(false),
            counters: Counters::default(),
            rejections: Mutex::default(),
            quarantine: Mutex::default(),
            hasher: RandomState::new(),
        }
    }

    fn enqueue(&self, add: impl FnOnce(&mut Queue)) {
        if self.enqueue_quietly(add) {
            self.wake();
        }
    }

    /// Returns whether the thread needs waking. It only sleeps on an empty queue, and a
    /// notification costs even when nobody sleeps.
    fn enqueue_quietly(&self, add: impl FnOnce(&mut Queue)) -> bool {
        let mut queue = lock(&self.queue);
        let was_idle = queue.is_idle();
        add(&mut queue);
        was_idle || queue.closed
    }

    pub(in crate::driver) fn wake(&self) {
        self.changed.notify_all();
    }

    fn submit(self: &Arc<Self>, add: impl FnOnce(&mut Queue)) {
        self.enqueue(add);
        let _ = self.ensure_thread(); // not logged: the core may be locked
    }

    fn ensure_thread(self: &Arc<Self>) -> std::io::Result<()> {
        self.threads
            .ensure("phalanx-provider", &self.has_thread, || {
                let worker = Arc::clone(self);
                Box::new(move || worker.serve())
            })
    }

    pub(in crate::driver) fn start_thread(self: &Arc<Self>) {
        if let Err(error) = self.ensure_thread() {
            tracing::warn!(
                target: "phalanx::driver::providers",
                error = %OneLine(&error),
                state_type = %self.state_type,
                advice = "raise TasksMax or LimitNOFILE (ulimit -u, -n), and restart the process",
                "no thread for a provider; its records wait"
            );
        }
    }

    fn close(&self) {
        self.enqueue(|queue| queue.closed = true);
    }

    /// Empties the queue of records, and returns the removals among them.
    fn discard_records(&self) -> Vec<SyncableState> {
        let mut queue = lock(&self.queue);
        let mut removals = std::mem::take(&mut queue.vanished);
        removals.extend(
            queue
                .records
                .take(usize::MAX)
                .to_vec()
                .into_iter()
                .filter(|record| record.deleted),
        );
        removals
    }

    fn rest(&self, limit: Duration) -> bool {
        let mut queue = lock(&self.queue);
        queue.failed.clear();
        queue.ask = None;
        queue.is_awaited = true;
        let waited = self
            .changed
            .wait_timeout_while(queue, limit, |queue| queue.busy);
        let (mut queue, _) = waited.unwrap_or_else(PoisonError::into_inner);
        queue.is_awaited = false;
        !queue.busy
    }

    fn stats(&self) -> ProviderStats {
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

    fn serve(&self) {
        self.catch_up();
        let mut digest = None;
        while let Some(work) = self.next() {
            self.apply(&work.batch);
            for node in &work.failed {
                self.call(|provider| provider.on_node_failure(node));
            }
            if let Some(ask) = work.ask {
                self.ask(ask, &mut digest);
            }
            // After the offer, so that the provider's own records are in the store again.
            self.remove_vanished(&work.vanished);
        }
    }

    /// Delivers the removals of the keys that the store knows nothing of. It has delivered a record
    /// or a tombstone for each of the others.
    fn remove_vanished(&self, removals: &[SyncableState]) {
        for page in removals.chunks(OFFER_LEN) {
            let unknown = |core: &Protocol| {
                page.iter()
                    .filter(|removal| core.place_of(removal).is_none())
                    .cloned()
                    .collect::<Vec<_>>()
            };
            self.apply_all(&self.read(unknown).unwrap_or_default());
        }
    }

    /// Delivers the existing records page by page, so that a large table neither stalls the
    /// protocol nor is copied whole. Queued changes that a later page covers are dropped.
    fn catch_up(&self) {
        lock(&self.queue).busy = true;
        let mut next = Some(0);
        let mut digest = None;
        while let Some(first) = next {
            let read = self.read(|protocol| {
                let mut queue = lock(&self.queue);
                queue.records.retain(|record| {
                    let is_to_come = protocol
                        .place_of(record)
                        .is_some_and(|place| place >= first);
                    // No page reports a deletion, so keep it unless the key was written again.
                    !is_to_come || record.deleted && !protocol.is_shown(record)
                });
                let (page, next) = protocol.states_from(&self.state_type, first);
                if queue.closed {
                    (page, None)
                } else {
                    (page, next)
                }
            });
            let Some((page, rest)) = read else { return }; // stopped: the next start delivers all
            let (own, theirs): (Vec<_>, _) = page
                .into_iter()
                .partition(|record| record.source_node == self.node_id);
            self.apply_all(&theirs);
            self.deliver_own(own, &mut digest);
            next = rest;
        }
    }

    /// Delivers this node's own earlier records, unless the provider has that version or a newer
    /// one.
    fn deliver_own(
        &self,
        mut own: Vec<SyncableState>,
        digest: &mut Option<HashMap<StateKey, u64>>,
    ) {
        if own.is_empty() {
            return;
        }
        let digest = digest
            .get_or_insert_with(|| self.call(StateProvider::state_digest).unwrap_or_default());
        own.retain(|record| {
            let key = StateKey {
                state_type: self.state_type.clone(),
                key: record.key.clone(),
            };
            digest
                .get(&key)
                .is_none_or(|version| *version < record.version)
        });
        self.apply_all(&own);
    }

    /// Queues local writes that supersede records just delivered. Providers are not notified of
    /// local writes, so a remote record that waited in the queue would otherwise overwrite a newer
    /// value.
    fn queue_superseding(&self, delivered: &ProviderBatch) {
        if self.state_type.is_per_node() && !delivered.has_source(&self.node_id) {
            return;
        }
        self.read(|protocol| {
            let newer = protocol.own_since(delivered).into_iter();
            let newer: BTreeMap<_, _> = newer.map(|record| (record.key.clone(), record)).collect();
            if !newer.is_empty() {
                // Under the core's lock, so that records are delivered in the order of acceptance.
                self.enqueue(|queue| {
                    for record in newer.into_values() {
                        queue.records.push(record);
                    }
                });
            }
        });
    }

    fn read<R>(&self, read: impl FnOnce(&Protocol) -> R) -> Option<R> {
        self.driver.upgrade()?.read_core(read)
    }

    fn apply_all(&self, records: &[SyncableState]) {
        for batch in records.chunks(self.batch_len.load(SeqCst)) {
            self.apply(&ProviderBatch {
                unpacked: batch.to_vec(),
                packed: Vec::new(),
            });
        }
    }

    /// Waits for something to do; `None` once closed.
    fn next(&self) -> Option<Work> {
        let mut queue = lock(&self.queue);
        queue.busy = false;
        if queue.is_awaited {
            self.changed.notify_all();
        }
        while queue.is_idle() && !queue.closed {
            queue.marks.clear();
            queue = self
                .changed
                .wait(queue)
                .unwrap_or_else(PoisonError::into_inner);
        }
        if queue.closed {
            return None;
        }
        queue.busy = true;
        let batch = queue.records.take(self.batch_len.load(SeqCst));
        // A node's records are delivered before its failure.
        let failed = if queue.records.is_empty() {
            std::mem::take(&mut queue.failed)
        } else {
            BTreeSet::new()
        };
        Some(Work {
            batch,
            vanished: std::mem::take(&mut queue.vanished),
            failed,
            ask: queue.ask.take(),
        })
    }

    fn call<R>(&self, call: impl FnOnce(&dyn StateProvider) -> R) -> Option<R> {
        self.counters.calls.fetch_add(1, SeqCst);
        let result = guarded("a state provider", || call(&*self.provider));
        if result.is_none() {
            self.counters.panics.fetch_add(1, SeqCst);
        }
        result
    }

    /// Delivers a batch. After a panic it retries record by record, to quarantine the culprits and
    /// keep the rest.
    fn apply(&self, batch: &ProviderBatch) {
        let records = self.admitted(batch);
        let len = records.len();
        if len == 0 {
            return;
        }
        if !self.try_apply(records) {
            for record in self.admitted(batch) {
                if len == 1 || !self.try_apply(vec![record.clone()]) {
                    self.set_aside(&record);
                }
            }
        }
        self.queue_superseding(batch);
    }

    /// The records of a batch that are not quarantined.
    fn admitted(&self, batch: &ProviderBatch) -> Vec<SyncableState> {
        let mut records = batch.to_vec();
        let quarantine = lock(&self.quarantine);
        if !quarantine.versions.is_empty() {
            records.retain(|record| !quarantine.holds(record));
        }
        records
    }

    /// Returns `false` if the provider panicked.
    fn try_apply(&self, batch: Vec<SyncableState>) -> bool {
        #[cfg(feature = "metrics")]
        let begun = clock::monotonic();
        let applied = self.call(|provider| provider.apply_remote_state(batch));
        #[cfg(feature = "metrics")]
        crate::metrics::applied(&self.node_id, &self.state_type, begun.elapsed());
        let Some(applied) = applied else { return false };
        self.counters
            .applied
            .fetch_add(applied.applied as u64, SeqCst);
        self.counters
            .conflicts
            .fetch_add(applied.conflicts as u64, SeqCst);
        self.counters
            .rejected
            .fetch_add(applied.rejected as u64, SeqCst);
        true
    }

    /// Withholds a record from the provider until its version changes.
    fn set_aside(&self, record: &SyncableState) {
        self.counters.quarantined.fetch_add(1, SeqCst);
        lock(&self.quarantine).set_aside(record);
        let SyncableState {
            state_type,
            key,
            source_node,
            version,
            ..
        } = record;
        tracing::warn!(
            target: "phalanx::driver::providers",
            %state_type,
            key,
            %source_node,
            version,
            advice = "fix the provider, or write the record again",
            "a record makes its provider panic; quarantined until its next write"
        );
        if let Some(driver) = self.driver.upgrade() {
            driver.publish(ClusterEvent::new(
                EventKind::RecordQuarantined,
                Some(source_node.clone()),
                clock::wall_now(),
                EventData::State {
                    record: Box::new(record.clone()),
                    removed: record.deleted,
                },
            ));
        }
    }

    /// An order-independent hash, so that the digest need not be kept between rounds.
    fn hash(&self, digest: &HashMap<StateKey, u64>) -> u64 {
        digest
            .iter()
            .map(|version| self.hasher.hash_one(version))
            .fold(0, u64::wrapping_add)
    }

    /// Offers the provider's records unless its digest is unchanged. An empty digest counts as
    /// changed, since providers that keep none return that.
    fn ask(&self, ask: Ask, last: &mut Option<u64>) {
        // Read before the records, so that a change in between is noticed next time.
        let digest = self.call(StateProvider::state_digest);
        let has_panicked = digest.is_none();
        let digest = digest
            .filter(|digest| !digest.is_empty())
            .map(|digest| self.hash(&digest));
        let is_as_before = digest.is_some() && digest == *last;
        if ask == Ask::IfChanged && (has_panicked || is_as_before) {
            return;
        }
        let Some(records) = self.call(StateProvider::sync_state) else {
            return;
        };
        let offered = records.len();
        let records: Vec<_> = records
            .into_iter()
            .filter(|record| self.may_offer(record))
            .collect();
        let refused = offered - records.len();
        if refused > 0 {
            self.counters.rejected.fetch_add(refused as u64, SeqCst);
            let state_type = &self.state_type;
            tracing::debug!(
                target: "phalanx::driver::providers",
                %state_type,
                refused,
                "a provider offered records of other types or nodes, or no key"
            );
        }
        if self.hand_over(&records) {
            *last = digest;
        }
    }

    /// Whether a record has the provider's type, this node as its source, and a valid key.
    fn may_offer(&self, record: &SyncableState) -> bool {
        record.state_type == self.state_type
            && record.source_node == self.node_id
            && (1..=limits::KEY_LEN_MAX).contains(&record.key.len())
    }

    /// Returns `false` if the node is not running.
    fn hand_over(&self, records: &[SyncableState]) -> bool {
        let mut rejected = 0;
        for slice in records.chunks(OFFER_LEN) {
            match self.offer(slice) {
                Some(Ok(_)) => continue,
                Some(Err(_)) => {}
                None => return false,
            }
            // One invalid record fails the whole batch, so retry them singly.
            for record in slice {
                let Some(offered) = self.offer(std::slice::from_ref(record)) else {
                    return false;
                };
                let Err(error) = offered else { continue };
                rejected += 1;
                if rejected > 1 {
                    continue; // only the first is logged
                }
                let times = lock(&self.rejections).note(clock::monotonic());
                if let Some(times) = times {
                    let state_type = &self.state_type;
                    tracing::warn!(
                        target: "phalanx::driver::providers",
                        %state_type,
                        error = %OneLine(&error),
                        times,
                        advice = "keep the keys and values of `sync_state` within their limits",
                        "a provider offered invalid records"
                    );
                }
            }
        }
        self.counters.rejected.fetch_add(rejected, SeqCst);
        true
    }

    /// Offers records to the core, as soon as there is room for them; `None` if it does not run.
    fn offer(&self, records: &[SyncableState]) -> Option<Result<usize, Error>> {
        loop {
            let result = self.driver.upgrade()?.offer(records.to_vec())?;
            if !matches!(result, Err(Error::Overloaded { .. })) {
                return Some(result);
            }
            let waited = self
                .changed
                .wait_timeout_while(lock(&self.queue), RETRY, |queue| !queue.closed);
            if waited.unwrap_or_else(PoisonError::into_inner).0.closed {
                return None;
            }
        }
    }
}

impl Queue {
    fn is_idle(&self) -> bool {
        self.records.is_empty()
            && self.vanished.is_empty()
            && self.failed.is_empty()
            && self.ask.is_none()
    }
}
