//! Runs a caller's waits on the node's runtime, and ends them when the node stops.

use std::{
    future::{pending, poll_fn},
    sync::{Arc, Mutex},
    task::Poll,
    time::Duration,
};

use tokio::{
    runtime::Handle,
    time::{sleep, timeout},
};

use crate::{
    Error,
    config::Seed,
    driver::{Driver, Synced, discovery::seeds},
    util::{sync::lock, task::boxed},
};

impl Driver {
    /// Whether the core is synced, and its readers have applied that state.
    pub(crate) fn has_applied_sync(&self) -> bool {
        self.lifecycle.is_synced()
    }

    pub(crate) async fn wait_synced(&self, time_limit: Duration) -> Result<Synced, Error> {
        let run = self.run().ok_or(Error::NotRunning)?;
        let mut synced = run.synced();
        drop(run); // do not keep it alive while waiting
        let waiting = async move {
            synced
                .wait_for(Option::is_some)
                .await
                .ok()
                .and_then(|peers| *peers)
        };
        match self.within(time_limit, waiting).await? {
            Some(Some(peers)) => Ok(Synced {
                peers,
                silent_seeds: self.silent_seeds().map_or(0, |seeds| seeds.len()),
            }),
            Some(None) => Err(Error::NotRunning),
            None => Err(Error::Timeout {
                what: "the first sync with peers".into(),
                limit: time_limit,
                remedy: "check that the seeds answer, or wait longer; the first node of a cluster may go on without"
                    .into(),
            }),
        }
    }

    /// Awaits `waiting`; `None` after `limit`, and an error as soon as the node begins to stop.
    ///
    /// Runs on the node's runtime, since the caller may be on another or on none. `waiting` makes
    /// no progress after the return, so the caller can tell how far it got.
    pub(crate) async fn within<R: Send + 'static>(
        &self,
        time_limit: Duration,
        waiting: impl Future<Output = R> + Send + 'static,
    ) -> Result<Option<R>, Error> {
        let run = self.run().ok_or(Error::NotRunning)?;
        let run_id = run.run_id;
        let slot = Arc::new(Mutex::new(Some(Box::pin(waiting))));
        let shared = Arc::clone(&slot);
        let waiting = poll_fn(move |cx| {
            let mut slot = lock(&shared);
            let Some(waiting) = slot.as_mut() else {
                return Poll::Pending;
            };
            waiting.as_mut().poll(cx)
        });
        let mut task = AbortOnDrop(
            run.runtime
                .spawn(async move { timeout(time_limit, waiting).await.ok() }),
        );
        drop(run);
        let result = tokio::select! {
            biased;
            result = &mut task.0 => result.map_err(|_| Error::NotRunning),
            () = self.lifecycle.stopping(run_id) => Err(Error::NotRunning),
        };
        // An abort does not wait for a poll on another thread; this lock does.
        *lock(&slot) = None;
        result
    }

    /// A timer for a caller that may be on any executor. It runs on the node's runtime, or else on
    /// the caller's; without either it never ends.
    pub(crate) fn expiry(
        driver: Option<&Self>,
        time_limit: Duration,
    ) -> impl Future<Output = ()> + use<> {
        let node_runtime = driver.and_then(Self::run).map(|run| run.runtime.clone());
        async move {
            if let Some(runtime) = node_runtime.or_else(|| Handle::try_current().ok()) {
                let mut timer =
                    AbortOnDrop(runtime.spawn(boxed(async move { sleep(time_limit).await })));
                if (&mut timer.0).await.is_ok() {
                    return;
                }
            }
            pending::<()>().await;
        }
    }

    pub(crate) async fn join(&self, seeds: Vec<Seed>) -> Result<usize, Error> {
        let run = self.run().ok_or(Error::NotRunning)?;
        let runtime = run.runtime.clone();
        let joining = runtime.spawn(async move { seeds::join(&run, seeds).await });
        let mut joining = AbortOnDrop(joining);
        (&mut joining.0).await.map_err(|_| Error::NotRunning)
    }
}

/// Aborts the task when its waiter is dropped.
struct AbortOnDrop<T>(tokio::task::JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
