//! Holds a pick while its request runs, and reports how that ends, also if it is dropped.

use std::fmt::Display;

use http::HeaderMap;

use super::{failure::AttemptFailure, http2::StreamPlace};
use crate::lb::error_streak::Blame;
use crate::lb::pool::{silence::RequestStart, slot::Picked};

/// A request that has no answer yet. A visitor who leaves drops it, and so does a caller's time
/// limit.
pub(super) struct Unanswered {
    picked: Option<Picked>,
    start: RequestStart,
}

impl Unanswered {
    pub(super) fn new(picked: Picked) -> Self {
        Self {
            start: picked.slot().clients.answers.start(),
            picked: Some(picked),
        }
    }

    pub(super) fn picked(&self) -> &Picked {
        self.picked.as_ref().expect("only `end` takes it")
    }

    /// Leaves the report to the caller.
    pub(super) fn end(mut self) -> Picked {
        self.picked.take().expect("only `end` takes it")
    }

    pub(super) fn report(&self, failure: AttemptFailure, error: &dyn Display) {
        let Some(picked) = &self.picked else { return };
        let slot = picked.slot();
        match failure {
            AttemptFailure::Unreachable => picked.unreachable_with(error),
            AttemptFailure::NotConnected => picked.note_error(Blame::Backend, error),
            AttemptFailure::Later => picked.erred_with(error),
            AttemptFailure::Unprocessed => {
                let is_silent = slot.clients.answers.note_dropped(self.start);
                if !is_silent {
                    return;
                }
                picked.note_error(picked.blame_of_request(), error);
            }
        }
        if slot.count.streak.is_failing() {
            slot.clients.clear(); // a connection may be dead without having ended
        }
    }
}

impl Drop for Unanswered {
    fn drop(&mut self) {
        self.report(
            AttemptFailure::Unprocessed,
            &"callers have given up, and it has answered nobody meanwhile",
        );
    }
}

/// A response whose head has arrived. It is a success once it is dropped without a fault.
pub(super) struct Answering {
    pub(super) picked: Picked,
    has_erred: bool,
    /// The backend's errors in a row when the head arrived.
    errors_before: u32,
    _stream: Option<StreamPlace>,
}

impl Answering {
    pub(super) fn new(picked: Picked, stream: Option<StreamPlace>) -> Self {
        let errors_before = picked.slot().count.streak.errors();
        Self {
            picked,
            has_erred: false,
            errors_before,
            _stream: stream,
        }
    }

    pub(super) fn note_fault(&mut self, error: &dyn Display) {
        if !self.has_erred {
            self.has_erred = true;
            self.picked.erred_with(error);
        }
    }

    /// Notes that the body has broken off. A restart breaks all open responses, and is only one
    /// error.
    pub(super) fn note_break(&mut self) {
        self.has_erred |= self.picked.slot().count.streak.errors() > self.errors_before;
        self.note_fault(&"a response has broken off");
    }
}

impl Drop for Answering {
    fn drop(&mut self) {
        if !self.has_erred {
            self.picked.succeeded();
        }
    }
}

/// The fault of a server that a head or trailers report. gRPC's other errors are about the call.
pub(super) fn grpc_fault(headers: &HeaderMap) -> Option<&'static str> {
    static GRPC_STATUS: http::HeaderName = http::HeaderName::from_static("grpc-status");
    match headers.get(&GRPC_STATUS)?.as_bytes() {
        b"2" => Some("gRPC status Unknown"),
        b"4" => Some("gRPC status DeadlineExceeded"),
        b"13" => Some("gRPC status Internal"),
        b"14" => Some("gRPC status Unavailable"),
        b"15" => Some("gRPC status DataLoss"),
        _ => None,
    }
}
