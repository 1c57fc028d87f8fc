//! Gives the node a thread of its own.
//!
//! A packet passes through several tasks. On a pool of workers each such step may wake another
//! worker, which costs more than the step. Work that can be long or frequent stays on the pool:
//! commands, checks, the web server and rate limits.

use std::{io, thread, time::Duration};

use phalanx::{Cluster, Error, Started};
use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
    task::JoinSet,
};

/// Time allowed at shutdown for blocking threads. A DNS lookup can block one for a long time.
pub(super) const THREAD_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct NodeThread {
    runtime: Handle,
    shutdown: oneshot::Sender<()>,
    thread: thread::JoinHandle<()>,
}

impl NodeThread {
    pub(super) fn spawn() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();

        let (shutdown, shutdown_requested) = oneshot::channel();
        let thread = thread::Builder::new()
            .name("phalanx-node".into())
            .spawn(move || {
                // A dropped sender also means shutdown.
                let _ = runtime.block_on(shutdown_requested);
                runtime.shutdown_timeout(THREAD_SHUTDOWN_TIMEOUT);
            })?;

        Ok(Self {
            runtime: handle,
            shutdown,
            thread,
        })
    }

    pub(super) fn runtime(&self) -> Handle {
        self.runtime.clone()
    }

    /// Starts the node on its thread. If `interrupt` completes first, rolls the start back and
    /// returns `None`.
    pub(super) async fn start(
        &self,
        cluster: &Cluster,
        interrupt: impl Future<Output = ()>,
    ) -> Result<Option<Started>, Error> {
        let cluster = cluster.clone();
        let mut task = JoinSet::new();
        task.spawn_on(async move { cluster.start().await }, &self.runtime);

        tokio::select! {
            Some(joined) = task.join_next() => {
                joined.expect("a start does not panic, and nothing else ends it")
            }
            () = interrupt => {
                task.shutdown().await;
                Ok(None)
            }
        }
    }

    pub(super) fn join(self) {
        drop(self.shutdown);
        let _ = self.thread.join(); // a panic has been printed
    }
}
