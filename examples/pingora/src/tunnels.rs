//! Ends a WebSocket when its backend is drained. Pingora calls no filter while one is idle, so
//! this wraps the connection.

use std::{pin::Pin, sync::Arc};

use async_trait::async_trait;
use phalanx::lb::pool::Picked;
use pingora::{apps::ServerApp, protocols::Stream, server::ShutdownWatch};
use tokio::sync::mpsc;

/// A future that completes when a backend starts to drain.
type DrainStart = Pin<Box<dyn Future<Output = ()> + Send>>;

tokio::task_local! {
    /// Passes the `DrainStart` of a request's backend to the task of the request's connection.
    static DRAINS: mpsc::Sender<DrainStart>;
}

/// Lets a drain of this backend end the current connection. The client's script then connects
/// again.
pub fn end_at_drain(picked: &Picked) {
    // A stream of HTTP/2 runs in a task of its own, and is never upgraded.
    _ = DRAINS.try_with(|drains| {
        let drain_start: DrainStart = Box::pin(picked.draining());
        drains.try_send(drain_start)
    });
}

/// A server application whose connections [`end_at_drain`] can end.
pub struct Drainable<A>(pub Arc<A>);

#[async_trait]
impl<A: ServerApp + Send + Sync> ServerApp for Drainable<A> {
    async fn process_new(
        self: &Arc<Self>,
        stream: Stream,
        shutdown: &ShutdownWatch,
    ) -> Option<Stream> {
        let (sender, mut drains) = mpsc::channel(1);
        let drain_start = async {
            let draining = drains.recv().await?;
            draining.await;
            Some(())
        };

        // A connection that a drain has ended leaves no stream to reuse.
        tokio::select! {
            reusable = DRAINS.scope(sender, self.0.process_new(stream, shutdown)) => reusable,
            Some(()) = drain_start => None,
        }
    }

    async fn cleanup(&self) {
        self.0.cleanup().await;
    }
}
