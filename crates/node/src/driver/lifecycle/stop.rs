//! Ends a run, with a leave or as in a crash.

use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use phalanx_proto::{Error, EventData, EventKind, types::error::OneLine};
use tokio::sync::mpsc;

use super::{participant::LifecycleRequest, stages::StopAction, transitions::Transition};
use crate::{
    driver::{
        Driver, QUIESCE_TIMEOUT,
        running::{Running, last_writes},
    },
    util::{parking, sync::lock, task::boxed},
};

/// The time limit of a stop, which covers confirming the last writes, disseminating the leave,
/// draining connections, and slack for a loaded machine.
const STOP_TIMEOUT: Duration = Duration::from_millis(4_500);

impl Driver {
    /// Leaves the cluster; returns once everything is closed.
    pub(crate) async fn stop(self: &Arc<Self>) -> Result<(), Error> {
        // Leases are released and the participant flushes first, because direct messages end with
        // the run. The stop continues even if this future is dropped meanwhile.
        let _request = self.leases.gate.request();
        let mut pending_stop = PendingStop { driver: Some(self) };
        if self.is_enabled() {
            self.leases.gate.released().await;
        }
        if self.run().is_some() {
            let _ = self.request_from_participant(LifecycleRequest::Flush).await;
        }
        pending_stop.disarm();

        let run_id = self.begin_stop();
        self.lifecycle.ended(run_id).await;

        if *lock(&self.unconfirmed_run) == Some(run_id) {
            return Err(last_writes::unconfirmed_error());
        }
        Ok(())
    }

    /// Returns the id of the run that stops.
    fn begin_stop(self: &Arc<Self>) -> u64 {
        #[cfg(feature = "metrics")]
        self.report_metrics(); // the counters end with the run
        self.announce_transition(Transition::Leave);

        let (run_id, action) = self.lifecycle.begin_stop();
        match action {
            StopAction::Leave(run) => self.stop_gracefully(run_id, run),
            StopAction::CancelStart => {
                // The start's future may never be polled again. If it is opening a run right now,
                // it closes that first.
                let _updating_guard = lock(&self.updating);
                self.end(run_id);
            }
            StopAction::End => self.end(run_id),
            StopAction::Wait => {}
        }
        run_id
    }

    /// Ends the run like a killed process. The handle can be started again.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn crash(&self) {
        self.end(self.lifecycle.run_id());
        self.peers.clear();
    }

    /// Called when the last handle is dropped: peers see a crash, and readers' streams end.
    pub(crate) fn close_all(&self) {
        drop(self.leases.gate.request());
        lock(&self.last_seen).close();
        self.end(self.lifecycle.run_id());

        self.subscribers.close();
        self.watchers.close();
        self.providers.close();
        self.channels.close();
        self.threads.close();
    }

    /// Disseminates the leave on the run's runtime and ends the run from a thread, so that a stop
    /// completes even if its future is dropped or the runtime is gone or stalled.
    pub(in crate::driver) fn stop_gracefully(self: &Arc<Self>, run_id: u64, run: Arc<Running>) {
        let _process = self.process.enter();
        let (leave_guard, mut leave_finished) = mpsc::channel::<()>(1);
        let leaving_run = Arc::clone(&run);

        run.runtime.spawn(boxed(async move {
            leaving_run.remember_peers();

            leaving_run.leave().await;
            leaving_run.saving.close().await;
            drop(leaving_run);
            drop(leave_guard);
        }));

        let driver = Arc::clone(self);
        let finish = move || driver.finish_stop(run_id, &run, &mut leave_finished);
        let finish = self.process.take_turns(Box::new(finish));
        let spawned = std::thread::Builder::new()
            .name("phalanx-stop".into())
            .spawn(finish);
        if let Err(error) = spawned {
            tracing::warn!(
                target: "phalanx::driver::lifecycle::stop",
                error = %OneLine(&error),
                advice = "raise TasksMax or LimitNOFILE (ulimit -u, -n), and restart the process",
                "no thread for a graceful stop; stopping without a leave"
            );
            self.end(run_id);
        }
    }

    /// Waits for a run's leave, closes the run, and ends it once its providers are idle.
    fn finish_stop(&self, run_id: u64, run: &Running, leave_finished: &mut mpsc::Receiver<()>) {
        wait_while_advancing(run, leave_finished);

        run.kill();

        let removals = self.providers.quiesce(QUIESCE_TIMEOUT);
        lock(&self.last_seen).extend(removals);

        self.end(run_id);
    }

    /// Ends a run at any stage. Anything still open is closed as in a crash.
    pub(in crate::driver) fn end(&self, run_id: u64) {
        let _process = self.process.enter();
        let has_ended = self.lifecycle.end(run_id, |run| {
            run.kill();
            tracing::info!(target: "phalanx::node", node = %self.node_id(), "the node has stopped");
            self.publish_local_event(EventKind::ClusterStopped, EventData::None);
        });

        if has_ended {
            #[cfg(feature = "metrics")]
            self.report_metrics();
        }
    }
}

/// Waits until the sender is dropped, or neither the last writes nor the state file have made
/// progress for `STOP_TIMEOUT`. A slow link or a large store may take longer than that, and a hung
/// disk must not hold the stop up.
fn wait_while_advancing(run: &Running, leave_finished: &mut mpsc::Receiver<()>) {
    let progress = || {
        let frame_count = run.saving.frame_count.load(SeqCst);
        (frame_count, run.extended_polls.load(SeqCst))
    };

    loop {
        let progress_before = progress();
        let outcome = parking::wait_timeout(STOP_TIMEOUT, |cx| leave_finished.poll_recv(cx));

        let has_timed_out = outcome.is_none();
        if !has_timed_out || progress() == progress_before {
            return;
        }
    }
}

/// A stop that waits for leases, or for the participant (see `participant`). Dropping it begins the
/// stop, as soon as the leases are released.
struct PendingStop<'a> {
    driver: Option<&'a Arc<Driver>>,
}

impl PendingStop<'_> {
    /// Leaves the stop to the caller.
    fn disarm(&mut self) {
        self.driver = None;
    }
}

impl Drop for PendingStop<'_> {
    fn drop(&mut self) {
        let Some(driver) = self.driver else { return };

        // `Lease::while_held` drops a stop that its work has called.
        if driver.is_enabled() && driver.leases.gate.is_held() {
            let request = driver.leases.gate.request();
            let stopping = Arc::clone(driver);
            let task = boxed(async move {
                stopping.leases.gate.released().await;
                stopping.begin_stop();
                drop(request);
            });

            if driver.threads.run_task(task).is_ok() {
                return;
            }
        }
        driver.begin_stop();
    }
}
