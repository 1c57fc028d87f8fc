//! Determines from a client's error whether the backend may have processed the request.

use std::{error::Error, io, time::Duration};

use hyper_util::client::legacy;

use super::{http2::UnsentRequest, http2_connection::NotConnected};
use crate::lb::pool::error_chain::{causes, io_kinds, is_unreachable};

/// The meaning of a client's error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AttemptFailure {
    /// The backend has refused the connection, has no route, or has not answered it in time.
    Unreachable,
    /// No connection was made for another reason, which may be local to this host. With HTTP/2,
    /// hyper also gives no reason to a request that has waited for another one's connection.
    NotConnected,
    /// The request was not written, or the backend says that it has not processed it (RFC 9113,
    /// 8.7).
    Unprocessed,
    /// The backend may have processed the request.
    MaybeProcessed,
}

impl AttemptFailure {
    /// Classifies an error. A client that has not accessed the body has sent nothing, since it
    /// needs the length to write the head.
    pub(super) fn classify(error: &(dyn Error + 'static), was_body_accessed: bool) -> Self {
        let is_connect_error = causes(error).any(is_connect_failure);
        let is_unsent = is_connect_error || !was_body_accessed;

        // An established connection can time out or lose its route too.
        let is_refused = io_kinds(error).any(|kind| kind == io::ErrorKind::ConnectionRefused);
        let has_failed_to_connect = is_unsent && io_kinds(error).any(is_unreachable);
        if is_refused || has_failed_to_connect {
            return Self::Unreachable;
        }
        if is_connect_error {
            return Self::NotConnected;
        }

        for cause in causes(error) {
            if is_refused_stream(cause) {
                return Self::Unprocessed;
            }
            if is_unsent && is_timeout_or_cancellation(cause) {
                return Self::Unprocessed;
            }
        }

        Self::MaybeProcessed
    }
}

fn is_connect_failure(error: &(dyn Error + 'static)) -> bool {
    error.is::<NotConnected>() || error.downcast_ref().is_some_and(legacy::Error::is_connect)
}

#[derive(Debug, thiserror::Error)]
#[error("no answer within {0:?}")]
pub(super) struct AnswerTimeout(pub(super) Duration);

/// Whether an HTTP/2 connection has not accepted the request.
pub(super) fn is_refused_stream(error: &(dyn Error + 'static)) -> bool {
    if let Some(error) = error.downcast_ref::<h2::Error>() {
        // h2 passes a GOAWAY only to the streams after the last one that the backend has accepted.
        let is_refused = error.is_go_away() || error.reason() == Some(h2::Reason::REFUSED_STREAM);
        return error.is_remote() && is_refused;
    }

    error.is::<UnsentRequest>()
}

/// Whether the request has timed out or was cancelled. Neither proves by itself that nothing was
/// sent: hyper also cancels a request that h2 has queued, and later sends.
fn is_timeout_or_cancellation(error: &(dyn Error + 'static)) -> bool {
    error.is::<AnswerTimeout>() || error.downcast_ref().is_some_and(hyper::Error::is_canceled)
}
