//! Marks a run as synced once its maps, tables and providers have applied the state of its first
//! sync.

use std::{
    sync::{Arc, Weak, atomic::Ordering::SeqCst},
    time::Duration,
};

use phalanx_proto::proto::Protocol;
use tokio::{sync::mpsc, time::timeout};

use crate::driver::{
    Driver, LifecycleRequest, TableInput, delivery::providers::Providers, running::Running,
};

/// How long the first sync waits for providers to apply the state.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the first sync waits for the participant: the code above the driver that takes part in
/// a node's start and stop (see `participant`). It may query peers, and a peer must not delay the
/// sync indefinitely.
const PARTICIPANT_TIMEOUT: Duration = Duration::from_secs(600);

impl Running {
    /// Marks the node as synced once its readers have applied the peers' state, and its participant
    /// is ready.
    pub(in crate::driver) fn finish_sync(&self, driver: &Driver, peer_count: usize) {
        driver.watchers.notify_tables(&TableInput::Synced);
        let feed_barrier = queue_feed_barrier(driver);
        let must_compare = driver.has_records_to_compare();

        let providers = Arc::clone(&driver.providers);
        let synced = Arc::clone(&self.synced);
        let run = self.weak_self.clone();
        let participant_ready = driver.request_from_participant(LifecycleRequest::BecomeReady);

        self.spawn(async move {
            if must_compare {
                report_vanished_records(&run, peer_count).await;
            }

            await_readers(feed_barrier, &providers).await;
            let _ = timeout(PARTICIPANT_TIMEOUT, participant_ready).await;

            mark_run_synced(&run);
            synced.send_replace(Some(peer_count));
        });
    }

    /// Marks the node as synced once the readers have applied inherited state. An upgrade must not
    /// leave a node less ready than it was.
    pub(in crate::driver) fn finish_inherited_sync(&self, driver: &Driver) {
        let feed_barrier = queue_feed_barrier(driver);
        let providers = Arc::clone(&driver.providers);
        let synced = Arc::clone(&self.synced);
        let run = self.weak_self.clone();

        self.spawn(async move {
            await_readers(feed_barrier, &providers).await;

            mark_run_synced(&run);
            // Synced with no peer, unless a real sync has already reported its count.
            synced.send_modify(|peer_count| {
                peer_count.get_or_insert(0);
            });
        });
    }
}

/// Reports the records that vanished while the node was stopped, and yields between pages.
async fn report_vanished_records(run: &Weak<Running>, peer_count: usize) {
    loop {
        let may_have_more = report_vanished_page(run, peer_count).unwrap_or(false);
        if !may_have_more {
            return;
        }

        tokio::task::yield_now().await;
    }
}

/// Returns whether there may be more vanished records; `None` if the run has ended.
fn report_vanished_page(run: &Weak<Running>, peer_count: usize) -> Option<bool> {
    let run = run.upgrade()?;
    let driver = run.driver()?;
    run.read_core(|core| driver.report_vanished_page(core, peer_count))
}

fn mark_run_synced(run: &Weak<Running>) {
    if let Some(run) = run.upgrade()
        && let Some(driver) = run.driver()
    {
        if !driver.declines_jobs.load(SeqCst) {
            run.step(Protocol::announce_synced);
        }
        driver.lifecycle.mark_synced(&run);
    }
}

/// Returns a channel that closes once all maps and tables have applied the changes so far.
fn queue_feed_barrier(driver: &Driver) -> mpsc::Receiver<()> {
    let (barrier, feed_barrier) = mpsc::channel(1);
    driver.watchers.notify_tables(&TableInput::Barrier(barrier));
    feed_barrier
}

/// Waits for the providers, within a timeout, and for the feeds that update maps and tables however
/// long they take: a synced node's maps are complete.
async fn await_readers(mut feed_barrier: mpsc::Receiver<()>, providers: &Providers) {
    let (barrier, mut provider_barrier) = mpsc::channel(1);
    providers.queue_barrier(&barrier);
    drop(barrier); // the providers drop the clones

    // Nothing is ever sent, so `recv` waits until all senders are dropped.
    let applied = timeout(APPLY_TIMEOUT, provider_barrier.recv()).await;
    if applied.is_err() {
        tracing::warn!(
            target: "phalanx::driver::lifecycle::first_sync",
            advice = "look for locks or slow I/O in it; the records still follow",
            "a provider has not applied the initial state within {APPLY_TIMEOUT:?}; continuing"
        );
    }

    feed_barrier.recv().await;
}
