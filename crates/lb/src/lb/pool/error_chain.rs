//! Inspects the chain of errors that wrap a failed connection.

use std::{error::Error, io, iter};

/// An error and all the errors that it wraps.
pub(super) fn causes<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    iter::successors(Some(error), |error| wrapped_error(*error))
}

/// The error that `error` wraps directly.
fn wrapped_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a (dyn Error + 'static)> {
    let Some(io_error) = error.downcast_ref::<io::Error>() else {
        return error.source();
    };

    // The `source` of an I/O error skips the error that it wraps.
    let wrapped = io_error.get_ref()?;
    Some(wrapped)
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
