//! Runs a caller's waits on the node's runtime, and ends them when the node stops.

use std::{
    future::{pending, poll_fn},
    sync::{Arc, Mutex},
    task::Poll,
    time::Duration,
};

use phalanx_proto::Error;
use tokio::{
    runtime::Handle,
    time::{sleep, timeout},
};

use crate::{
    config::Seed,
    driver::{Driver, Synced, discovery::seeds},
    util::{sync::lock, task::boxed},
};

impl Driver {
    /// Whether the core is synced, and its readers have applied that state.
    pub fn has_applied_sync(&self) -> bool {
        self.lifecycle.is_synced()
    }

    pub(crate) async fn wait_synced(&self, time_limit: Duration) -> Result<Synced, Error> {
        let run = self.run().ok_or(Error::NotRunning)?;
        let mut synced = run.synced();
        drop(run); // do not keep it alive while waiting

        let first_sync = async move {
            // The sender is dropped when the run ends.
            let Ok(peer_count) = synced.wait_for(Option::is_some).await else {
                return None;
            };
            *peer_count
        };

        let outcome = self.wait_with_timeout(time_limit, first_sync).await?;
        let Some(peer_count) = outcome else {
            return Err(sync_timeout_error(time_limit));
        };

        let peers = peer_count.ok_or(Error::NotRunning)?;
        let silent_seeds = self.silent_seeds().map_or(0, |seeds| seeds.len());
        Ok(Synced {
            peers,
            silent_seeds,
        })
    }

    /// Awaits `future`; `None` after `time_limit`, and an error as soon as the node begins to stop.
    ///
    /// Runs on the node's runtime, since the caller may be on another or on none. `future` makes no
    /// progress after the return, so the caller can determine how far it got.
    pub async fn wait_with_timeout<R: Send + 'static>(
        &self,
        time_limit: Duration,
        future: impl Future<Output = R> + Send + 'static,
    ) -> Result<Option<R>, Error> {
        let run = self.run().ok_or(Error::NotRunning)?;
        let run_id = run.run_id;

        // The task polls the future through a slot, so that this function can drop it.
        let slot = Arc::new(Mutex::new(Some(Box::pin(future))));
        let task_slot = Arc::clone(&slot);
        let cancellable = poll_fn(move |cx| match lock(&task_slot).as_mut() {
            Some(future) => future.as_mut().poll(cx),
            None => Poll::Pending,
        });

        let timed = async move { timeout(time_limit, cancellable).await.ok() };
        let mut task = AbortOnDrop(run.runtime.spawn(run.process.run(timed)));
        drop(run);

        let result = tokio::select! {
            biased;
            result = task.join() => result.map_err(|_| Error::NotRunning),
            () = self.lifecycle.stopping(run_id) => Err(Error::NotRunning),
        };

        // An abort does not wait for a poll on another thread; this lock does.
        *lock(&slot) = None;
        result
    }

    /// A timer for a caller that may be on any executor. It runs on the node's runtime, or else on
    /// the caller's; without either it never ends.
    pub fn timer(driver: Option<&Self>, time_limit: Duration) -> impl Future<Output = ()> + use<> {
        let node_runtime = driver.and_then(Self::run).map(|run| run.runtime.clone());
        async move {
            let runtime = node_runtime.or_else(|| Handle::try_current().ok());
            if let Some(runtime) = runtime {
                let task = boxed(async move { sleep(time_limit).await });
                let mut timer = AbortOnDrop(runtime.spawn(task));

                let has_fired = timer.join().await.is_ok();
                if has_fired {
                    return;
                }
            }

            pending::<()>().await;
        }
    }

    pub(crate) async fn join(&self, seeds: Vec<Seed>) -> Result<usize, Error> {
        let run = self.run().ok_or(Error::NotRunning)?;
        let runtime = run.runtime.clone();

        let joining = async move { seeds::join(&run, seeds).await };
        let mut joining = AbortOnDrop(runtime.spawn(self.process.run(joining)));
        joining.join().await.map_err(|_| Error::NotRunning)
    }
}

fn sync_timeout_error(time_limit: Duration) -> Error {
    Error::Timeout {
        what: "the first sync with peers".into(),
        limit: time_limit,
        remedy: "check that the seeds answer, or wait longer; the first node of a cluster may go on without"
            .into(),
    }
}

/// Aborts the task when its waiter is dropped.
struct AbortOnDrop<T>(tokio::task::JoinHandle<T>);

impl<T> AbortOnDrop<T> {
    /// The future of the task's result.
    fn join(&mut self) -> &mut tokio::task::JoinHandle<T> {
        &mut self.0
    }
}

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
