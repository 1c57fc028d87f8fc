//! Establishes an HTTP/2 connection in a separate task, so that it outlives the request that
//! started it. A handshake may take longer than any caller waits.
//!
//! An attempt may also hang because it began during an outage. So a later caller starts a further
//! attempt beside it.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use phalanx_node::util::{clock, sync::lock};
use tokio::sync::SetOnce;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::BoxError;
use super::http2_connection::{Http2Connection, NotConnected};
use crate::lb::pool::client_cache::DIAL_TIMEOUT;

/// The minimum time between the starts of two attempts. TCP repeats its first SYN after this time.
const ATTEMPT_INTERVAL_MIN: Duration = Duration::from_secs(1);

type DialResult = Result<Http2Connection, NotConnected>;

/// The attempts to make one connection. All waiting requests share the first result. Dropping this
/// ends the attempts.
#[derive(Default)]
pub(super) struct Http2Dial {
    result: Arc<SetOnce<DialResult>>,
    attempts: Mutex<DialAttempts>,
}

#[derive(Default)]
struct DialAttempts {
    tasks: JoinSet<()>,
    last_started_at: Option<Instant>,
}

impl Http2Dial {
    /// Waits for the connection. If an attempt is due, starts the future that `open` returns.
    pub(super) async fn connection<F>(
        &self,
        open: impl FnOnce() -> F,
    ) -> Result<&Http2Connection, NotConnected>
    where
        F: Future<Output = Result<Http2Connection, BoxError>> + Send + 'static,
    {
        if let Some(result) = self.result() {
            return result.as_ref().map_err(Clone::clone);
        }

        self.start_attempt_if_due(open);

        let result = self.result.wait().await;
        result.as_ref().map_err(Clone::clone)
    }

    fn start_attempt_if_due<F>(&self, open: impl FnOnce() -> F)
    where
        F: Future<Output = Result<Http2Connection, BoxError>> + Send + 'static,
    {
        let now = clock::monotonic();
        let mut attempts = lock(&self.attempts);
        if !attempts.is_next_due(now) {
            return;
        }

        let result = PendingResult(Arc::clone(&self.result));
        attempts.tasks.spawn(dial(open(), result));
        attempts.last_started_at = Some(now);
    }

    /// The result, unless the attempts are still running.
    pub(super) fn result(&self) -> Option<&DialResult> {
        self.result.get()
    }
}

impl DialAttempts {
    fn is_next_due(&self, now: Instant) -> bool {
        self.last_started_at
            .is_none_or(|started_at| now >= started_at + ATTEMPT_INTERVAL_MIN)
    }
}

async fn dial(
    connecting: impl Future<Output = Result<Http2Connection, BoxError>>,
    result: PendingResult,
) {
    let attempt = tokio::select! {
        biased;
        _ = result.0.wait() => return, // another attempt has finished
        attempt = timeout(DIAL_TIMEOUT, connecting) => attempt,
    };

    let Ok(connection) = attempt else {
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
