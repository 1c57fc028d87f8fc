//! Runs each `StateProvider` on its own thread, behind a bounded queue. A provider that blocks
//! delays only itself, and one that panics is called again. Providers are never called under a
//! lock.

mod worker;

use std::{
    collections::BTreeMap,
    sync::{Arc, RwLock},
    time::Duration,
};

use phalanx_proto::{
    Error, NodeId,
    proto::store::Delivery,
    types::state::{StateType, SyncableState},
    util::small_map::SmallMap,
};
use tokio::sync::mpsc;

use self::worker::OfferMode;
pub(in crate::driver) use self::worker::Worker;
use crate::{
    statistics::ProviderStats,
    util::{
        clock,
        sync::{read, write},
    },
};

#[derive(Default)]
pub(in crate::driver) struct Providers {
    workers: RwLock<SmallMap<StateType, Arc<Worker>>>,
}

impl Providers {
    pub(in crate::driver) fn register(&self, worker: Worker) -> Result<Arc<Worker>, Error> {
        let state_type = worker.state_type().clone();
        let mut workers = write(&self.workers);
        if workers.contains_key(&state_type) {
            return Err(Error::ProviderExists {
                state_type: state_type.to_string(),
            });
        }

        // The thread begins with an offer: it passes all of the provider's own records to the core.
        worker.enqueue(|queue| queue.offer = Some(OfferMode::Always));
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

    pub(in crate::driver) fn contains(&self, state_type: &StateType) -> bool {
        read(&self.workers).contains_key(state_type)
    }

    /// The provided type with this name, unless several have it.
    pub(in crate::driver) fn unique_type_named(&self, name: &str) -> Option<StateType> {
        let workers = read(&self.workers);
        let mut matches = workers
            .keys()
            .filter(|state_type| state_type.as_str() == name);

        let first_match = matches.next()?;
        if matches.next().is_some() {
            return None;
        }
        Some(first_match.clone())
    }

    pub(in crate::driver) fn types(&self) -> Vec<StateType> {
        read(&self.workers).keys().cloned().collect()
    }

    /// Queues the removal of a record that vanished while the node was stopped.
    pub(in crate::driver) fn queue_vanished(&self, removal: SyncableState) {
        if let Some(worker) = read(&self.workers).get(&removal.state_type) {
            worker.submit(|queue| queue.vanished.push(removal));
        }
    }

    /// Queues records. Returns their worker if the caller must wake it.
    #[must_use]
    pub(in crate::driver) fn queue_delivery(&self, delivery: Delivery) -> Option<Arc<Worker>> {
        let workers = read(&self.workers);
        let worker = workers.get(delivery.state_type())?;

        let needs_waking = worker.enqueue_without_waking(|queue| queue.records.add(delivery));
        let _ = worker.ensure_thread(); // not logged: the core is locked

        if !needs_waking {
            return None;
        }
        Some(Arc::clone(worker))
    }

    pub(in crate::driver) fn queue_node_failure(&self, node: &NodeId) {
        for worker in read(&self.workers).values() {
            worker.submit(|queue| {
                queue.failed_nodes.insert(node.clone());
            });
        }
    }

    /// Each provider drops a clone of `barrier` once it has applied everything queued before.
    pub(in crate::driver) fn queue_barrier(&self, barrier: &mpsc::Sender<()>) {
        for worker in read(&self.workers).values() {
            worker.submit(|queue| queue.barriers.push(barrier.clone()));
        }
    }

    /// Requests from the providers, before a push-pull, the changes that were never broadcast.
    pub(in crate::driver) fn request_changed_records(&self) {
        for worker in read(&self.workers).values() {
            worker.submit(|queue| {
                queue.offer.get_or_insert(OfferMode::IfChanged);
            });
        }
    }

    /// Requests all records from the providers of the matching types, because the store has none of
    /// them.
    pub(in crate::driver) fn request_all_records(&self, matches_type: impl Fn(&StateType) -> bool) {
        for (state_type, worker) in read(&self.workers).iter() {
            if matches_type(state_type) {
                worker.enqueue(|queue| queue.offer = Some(OfferMode::Always));
                worker.start_thread();
            }
        }
    }

    /// Discards queued work and waits for calls in progress, for at most `timeout` in total.
    /// Returns the removals that were not delivered.
    pub(in crate::driver) fn quiesce(&self, timeout: Duration) -> Vec<SyncableState> {
        let workers: Vec<_> = read(&self.workers).values().cloned().collect();
        let deadline = clock::monotonic() + timeout;
        let mut removals = Vec::new();

        for worker in workers {
            removals.extend(worker.discard_records());

            let remaining = deadline.saturating_duration_since(clock::monotonic());
            let is_idle = worker.quiesce(remaining);
            if !is_idle {
                let state_type = worker.state_type();
                tracing::warn!(
                    target: "phalanx::driver::delivery::providers",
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
        let mut workers = write(&self.workers);
        let removed = std::mem::take(&mut *workers);
        for worker in removed.values() {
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
