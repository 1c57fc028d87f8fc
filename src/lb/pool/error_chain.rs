//! Inspects the chain of errors that wrap a failed connection.

use std::{error::Error, io, iter};

/// An error and all the errors that it wraps.
pub(super) fn causes<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    iter::successors(Some(error), |error| {
        match error.downcast_ref::<io::Error>() {
            // The `source` of an I/O error skips the error that it wraps.
            Some(error) => error.get_ref().map(|wrapped| wrapped as _),
            None => (*error).source(),
        }
    })
}

/// The kinds of the I/O errors among the causes.
pub(super) fn io_kinds<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = io::ErrorKind> + 'a {
    causes(error)
        .filter_map(|cause| cause.downcast_ref())
        .map(io::Error::kind)
}

/// Whether a failure to connect of this kind is caused by the backend, and not by this host.
pub(super) const fn is_unreachable(kind: io::ErrorKind) -> bool {
    use io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};

    matches!(
        kind,
        ConnectionRefused | HostUnreachable | NetworkUnreachable | TimedOut
    )
}
