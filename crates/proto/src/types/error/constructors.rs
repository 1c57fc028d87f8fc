//! Constructors of the errors that other crates return. Their variants are `non_exhaustive`, so
//! only this crate can build them.

use std::path::PathBuf;

use super::Error;
use crate::types::state::StateType;

impl Error {
    /// Creates an [`Error::NoKeeper`].
    pub(crate) const fn no_keeper(reason: &'static str) -> Self {
        Self::NoKeeper { reason }
    }

    /// Creates an [`Error::ReservedName`].
    pub(crate) fn reserved_name(state_type: &StateType) -> Self {
        Self::ReservedName {
            name: state_type.to_string(),
        }
    }

    /// Creates an [`Error::Socket`].
    pub(crate) const fn socket(path: PathBuf, fault: String) -> Self {
        Self::Socket { path, fault }
    }

    /// Creates an [`Error::SocketTaken`].
    pub(crate) const fn socket_taken(path: PathBuf) -> Self {
        Self::SocketTaken { path }
    }

    /// Creates an [`Error::TooManyConfirmations`].
    pub(crate) const fn too_many_confirmations(limit: usize) -> Self {
        Self::TooManyConfirmations { limit }
    }

    pub(crate) const fn invalid_lease(fault: String) -> Self {
        Self::InvalidLease { fault }
    }

    /// Creates an [`Error::Unreadable`].
    pub(crate) fn unreadable(
        state_type: &StateType,
        key: &str,
        fault: String,
        expected: &'static str,
    ) -> Self {
        Self::Unreadable {
            state_type: state_type.to_string(),
            key: key.into(),
            fault,
            expected,
        }
    }
}
