//! Holds a pick while its request runs, and reports how the request ends, even if it is dropped.

use std::fmt::Display;

use http::HeaderMap;
use tokio::time::Instant;

use super::{failure::AttemptFailure, http2::StreamLease};
use crate::lb::consecutive_errors::ErrorOrigin;
use crate::lb::pool::{slot::Picked, unresponsive::RequestStart};

/// A request that has no answer yet. It is dropped when the client disconnects, or at a caller's
/// time limit.
pub(super) struct PendingAttempt {
    picked: Option<Picked>,
    start: RequestStart,
}

impl PendingAttempt {
    pub(super) fn new(picked: Picked) -> Self {
        Self {
            start: picked.slot().clients.answers.start(),
            picked: Some(picked),
        }
    }

    pub(super) fn picked(&self) -> &Picked {
        self.picked.as_ref().expect("only `end` takes it")
    }

    pub(super) const fn started_at(&self) -> Instant {
        self.start.time
    }

    /// Returns the pick, and leaves reporting to the caller.
    pub(super) fn end(mut self) -> Picked {
        self.picked.take().expect("only `end` takes it")
    }

    pub(super) fn report(&self, failure: AttemptFailure, error: &dyn Display) {
        let Some(picked) = &self.picked else { return };
        let slot = picked.slot();

        match failure {
            AttemptFailure::Unreachable => picked.report_unreachable(error),
            AttemptFailure::NotConnected => picked.count_head_error(ErrorOrigin::Backend, error),
            AttemptFailure::MaybeProcessed => picked.report_error(error),
            AttemptFailure::Unprocessed => {
                let is_unresponsive = slot.clients.answers.on_dropped(self.start);
                if !is_unresponsive {
                    return;
                }
                picked.count_head_error(picked.request_origin(), error);
            }
        }

        // A failing backend's connections may be dead without having closed.
        if slot.counter.consecutive_errors.is_failing() {
            slot.clients.evict_all();
        }
    }
}

impl Drop for PendingAttempt {
    fn drop(&mut self) {
        let error = "callers have given up, and it has answered nobody meanwhile";
        self.report(AttemptFailure::Unprocessed, &error);
    }
}

/// A response whose head has arrived. It counts as a success once it has passed the point at which
/// its backend has last failed.
pub(super) struct OpenResponse {
    pub(super) picked: Picked,
    started_at: Instant,
    /// The backend's consecutive errors after the head; `None` once the response has its result.
    errors_at_head: Option<u32>,
    _stream: Option<StreamLease>,
}

impl OpenResponse {
    /// Reports the head, which may indicate an error.
    pub(super) fn new(
        picked: Picked,
        started_at: Instant,
        error: Option<&dyn Display>,
        stream: Option<StreamLease>,
    ) -> Self {
        let counter = &picked.slot().counter;
        if let Some(error) = error {
            picked.report_error(error);
        } else {
            let is_success = counter.consecutive_errors.on_good_head(started_at);
            if is_success {
                picked.succeeded();
            } else {
                counter.failures.track_success(); // the backend has accepted the connection
            }
        }

        let errors_at_head = match error {
            None => Some(counter.consecutive_errors.errors()),
            Some(_) => None,
        };

        Self {
            errors_at_head,
            picked,
            started_at,
            _stream: stream,
        }
    }

    /// Reports that the body has ended successfully.
    pub(super) fn succeed(mut self) {
        let was_pending = self.errors_at_head.is_some();
        self.errors_at_head = None;

        // Unless the backend's last error was in a body, the head has counted as the success.
        let errors = &self.picked.slot().counter.consecutive_errors;
        if was_pending && errors.has_broken_body() {
            self.picked.succeeded();
        }
    }

    /// Reports that the body has broken off, or has ended with an error.
    pub(super) fn fail(mut self, error: &dyn Display) {
        let Some(errors_at_head) = self.errors_at_head.take() else {
            return;
        };

        let picked = &self.picked;
        let errors = &picked.slot().counter.consecutive_errors;
        let is_further_error = errors.on_broken_body(self.started_at, errors_at_head);
        if is_further_error {
            picked.count_error(picked.request_origin(), error);
        }
    }
}

impl Drop for OpenResponse {
    fn drop(&mut self) {
        if self.errors_at_head.is_none() {
            return;
        }

        let errors = &self.picked.slot().counter.consecutive_errors;
        let is_success = errors.on_dropped_body(self.started_at);
        if is_success {
            self.picked.succeeded();
        }
    }
}

/// The server error that a head or trailers report. gRPC's other errors concern the call, and not
/// the backend.
pub(super) fn grpc_server_error(headers: &HeaderMap) -> Option<&'static str> {
    static GRPC_STATUS: http::HeaderName = http::HeaderName::from_static("grpc-status");

    let status = headers.get(&GRPC_STATUS)?;
    match status.as_bytes() {
        b"2" => Some("gRPC status Unknown"),
        b"4" => Some("gRPC status DeadlineExceeded"),
        b"13" => Some("gRPC status Internal"),
        b"14" => Some("gRPC status Unavailable"),
        b"15" => Some("gRPC status DataLoss"),
        _ => None,
    }
}
