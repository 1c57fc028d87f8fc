//! Holds a pick while its request runs, and reports how the request ends, even if it is dropped.

use std::fmt::Display;

use http::HeaderMap;
use tokio::time::Instant;

use super::{failure::AttemptFailure, http2::StreamLease};
use crate::lb::consecutive_errors::ErrorOrigin;
use crate::lb::pool::recent_bodies::{BodyEnd, OpenBody};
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
    /// `None` once the response has its result.
    pending: Option<PendingBody>,
    _stream: Option<StreamLease>,
}

#[derive(Clone, Copy)]
struct PendingBody {
    body: OpenBody,
    /// The backend's consecutive errors after the head.
    errors_at_head: u32,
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

        let pending = error.is_none().then(|| PendingBody {
            body: picked.slot().clients.bodies.on_start(started_at),
            errors_at_head: counter.consecutive_errors.errors(),
        });

        Self {
            picked,
            pending,
            _stream: stream,
        }
    }

    /// Reports that the body has ended successfully.
    pub(super) fn succeed(mut self) {
        let was_pending = self.end(BodyEnd::Whole).is_some();

        // Unless the backend's last error was in a body, the head has counted as the success.
        let errors = &self.picked.slot().counter.consecutive_errors;
        if was_pending && errors.has_broken_body() {
            self.picked.succeeded();
        }
    }

    /// Reports that the body has broken off, or has ended with an error.
    pub(super) fn fail(mut self, error: &dyn Display) {
        let Some(pending) = self.end(BodyEnd::Broken) else {
            return;
        };
        let started_at = pending.body.started_at;
        let slot = self.picked.slot();
        let errors = &slot.counter.consecutive_errors;

        let judge = slot.break_judge.as_ref();
        let age = started_at.elapsed();
        if !judge.is_some_and(|does_count| does_count(slot, age)) {
            // This is how responses end in the pool. One that began after the errors ends them.
            if errors.has_broken_body_before(started_at) {
                self.picked.succeeded();
            }
            return;
        }

        let is_further_error = errors.on_broken_body(started_at, pending.errors_at_head);
        if is_further_error {
            self.picked.count_error(self.picked.request_origin(), error);
        }
    }

    /// Notes the end of the body; `None` if the response had its result before.
    fn end(&mut self, end: BodyEnd) -> Option<PendingBody> {
        let pending = self.pending.take()?;
        self.picked.slot().clients.bodies.on_end(pending.body, end);
        Some(pending)
    }
}

impl Drop for OpenResponse {
    fn drop(&mut self) {
        let Some(pending) = self.end(BodyEnd::Dropped) else {
            return;
        };

        let errors = &self.picked.slot().counter.consecutive_errors;
        let is_success = errors.on_dropped_body(pending.body.started_at);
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
