//! Gives each driver a thread of its own.
//!
//! A driver waits for the disk, and computes for tens of milliseconds at a large balancer. On the
//! agent's workers that would delay commands, and the allocator would keep the memory of a poll
//! once for each thread.

use phalanx_node::util::task::boxed;
use tokio::{
    runtime::Builder,
    sync::{oneshot, watch},
    task::{JoinHandle, spawn_blocking},
};

/// A driver that is ready to run. Dropping this ends it at its next wait.
pub(super) struct DriverThread {
    start: watch::Sender<()>,
    thread: JoinHandle<()>,
}

impl DriverThread {
    /// Returns once `create` has built the driver.
    pub(super) async fn prepare<D: Send, F: Future<Output = ()> + Send>(
        create: impl Future<Output = D> + Send + 'static,
        run: impl FnOnce(D) -> F + Send + 'static,
    ) -> Self {
        let (start, mut started) = watch::channel(());
        // Nothing is sent on this channel: the drop of its sender signals that the driver is built.
        let (preparing, prepared) = oneshot::channel::<()>();

        let task = Box::pin(async move {
            let driver = create.await;
            drop(preparing);

            let Ok(()) = started.changed().await else {
                return;
            };

            // After the start, `changed` returns only when the `DriverThread` is dropped.
            tokio::select! {
                () = run(driver) => {}
                _ = started.changed() => {}
            }
        });

        let thread = match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => spawn_blocking(move || {
                runtime.block_on(task);
                runtime.shutdown_background(); // a DNS lookup can block a thread for a long time
            }),
            // Without spare file descriptors the driver shares the agent's workers.
            Err(_) => tokio::spawn(boxed(task)),
        };

        let _ = prepared.await;
        Self { start, thread }
    }

    pub(super) async fn run(self) {
        self.start.send_replace(());
        let _ = self.thread.await;
    }
}
