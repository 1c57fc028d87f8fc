//! Establishes an HTTP/2 connection in a separate task, so that it outlives the request that
//! started it. A handshake may take longer than any caller waits.

use std::io;
use std::sync::{Arc, OnceLock};

use tokio::{sync::SetOnce, task::AbortHandle, time::timeout};

use super::BoxError;
use super::http2_connection::{Http2Connection, NotConnected};
use crate::lb::pool::client_cache::DIAL_TIMEOUT;

type DialResult = Result<Http2Connection, NotConnected>;

/// One attempt to connect, whose result all waiting requests share. Dropping it ends the attempt.
#[derive(Default)]
pub(super) struct Http2Dial {
    result: Arc<SetOnce<DialResult>>,
    task: OnceLock<AbortHandle>,
}

impl Http2Dial {
    /// Waits for the connection. The first caller starts the future that `open` returns.
    pub(super) async fn connection<F>(
        &self,
        open: impl FnOnce() -> F,
    ) -> Result<&Http2Connection, NotConnected>
    where
        F: Future<Output = Result<Http2Connection, BoxError>> + Send + 'static,
    {
        self.task.get_or_init(|| {
            let result = PendingResult(Arc::clone(&self.result));
            let task = tokio::spawn(dial(open(), result));
            task.abort_handle()
        });

        let result = self.result.wait().await;
        result.as_ref().map_err(Clone::clone)
    }

    /// The result, unless the attempt is still running.
    pub(super) fn result(&self) -> Option<&DialResult> {
        self.result.get()
    }
}

impl Drop for Http2Dial {
    fn drop(&mut self) {
        if let Some(task) = self.task.get() {
            task.abort();
        }
    }
}

async fn dial(
    connecting: impl Future<Output = Result<Http2Connection, BoxError>>,
    result: PendingResult,
) {
    let Ok(connection) = timeout(DIAL_TIMEOUT, connecting).await else {
        let reason = format!("no connection within {DIAL_TIMEOUT:?}");
        let error = io::Error::new(io::ErrorKind::TimedOut, reason);
        result.set(Err(error.into()));
        return;
    };

    result.set(connection);
}

/// Fails the waiting requests if the task ends without a result, as after a connector's panic.
struct PendingResult(Arc<SetOnce<DialResult>>);

impl PendingResult {
    fn set(&self, connection: Result<Http2Connection, BoxError>) {
        let result = connection.map_err(|error| NotConnected(error.into()));

        // Only the first result counts.
        let _ = self.0.set(result);
    }
}

impl Drop for PendingResult {
    fn drop(&mut self) {
        let reason = "the connector has panicked, or its runtime has ended";
        self.set(Err(reason.into()));
    }
}
