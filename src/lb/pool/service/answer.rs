//! Holds a pick while its request runs, and reports how that ends, also if it is dropped.

use http::HeaderMap;

use crate::lb::pool::slot::Picked;

/// A request that has no answer yet. Dropping it counts as an error, since that is how a caller's time limit ends it.
pub(super) struct Unanswered(Option<Picked>);

impl Unanswered {
    pub(super) const fn new(picked: Picked) -> Self {
        Self(Some(picked))
    }

    pub(super) fn picked(&self) -> &Picked {
        self.0.as_ref().expect("only `end` takes it")
    }

    /// Leaves the report to the caller.
    pub(super) fn end(mut self) -> Picked {
        self.0.take().expect("only `end` takes it")
    }
}

impl Drop for Unanswered {
    fn drop(&mut self) {
        if let Some(picked) = &self.0 {
            picked.note_error();
        }
    }
}

/// A response whose head has arrived. It is a success once it is dropped without a fault.
///
/// A good head alone is none: it would reset the errors of a backend that always fails in the body or the trailers.
#[derive(Debug)]
pub(super) struct Answering {
    pub(super) picked: Picked,
    has_erred: bool,
}

impl Answering {
    pub(super) const fn new(picked: Picked) -> Self {
        Self { picked, has_erred: false }
    }

    pub(super) fn note_fault(&mut self) {
        if !self.has_erred {
            self.has_erred = true;
            self.picked.erred();
        }
    }
}

impl Drop for Answering {
    fn drop(&mut self) {
        if !self.has_erred {
            self.picked.succeeded();
        }
    }
}

/// Whether a head or trailers have `Unknown`, `DeadlineExceeded`, `Internal`, `Unavailable` or `DataLoss`. gRPC's other
/// errors are about the call.
pub(super) fn has_grpc_fault(headers: &HeaderMap) -> bool {
    static GRPC_STATUS: http::HeaderName = http::HeaderName::from_static("grpc-status");
    headers
        .get(&GRPC_STATUS)
        .is_some_and(|code| matches!(code.as_bytes(), b"2" | b"4" | b"13" | b"14" | b"15"))
}
