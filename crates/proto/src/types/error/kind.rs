//! Groups errors by what an application can do about them.

use super::{DirectFault, Error};

/// The class of an [`Error`]. An application that matches on it also handles the variants that
/// later versions add.
///
/// # Examples
/// ```
/// use phalanx::{ErrorKind, NodeId};
///
/// assert_eq!(NodeId::new("two words").unwrap_err().kind(), ErrorKind::InvalidInput);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// An argument is malformed or over a limit.
    InvalidInput,
    /// The configuration or identity is invalid, or does not allow the call.
    Config,
    /// A file, socket, thread or runtime is not available.
    System,
    /// The node is not running.
    NotRunning,
    /// The call does not fit the current state; for example, a name is taken.
    Conflict,
    /// A peer refused the request, or its handler failed.
    Refused,
    /// A peer cannot be reached.
    Unreachable,
    /// The time limit passed.
    TimedOut,
    /// A queue or the store is full; the call may succeed later.
    Overloaded,
}

impl Error {
    /// Returns the class of this error.
    ///
    /// # Examples
    /// See [`ErrorKind`].
    #[must_use]
    pub const fn kind(&self) -> ErrorKind {
        match self {
            Self::InvalidNodeId { .. }
            | Self::InvalidClusterName { .. }
            | Self::InvalidKey { .. }
            | Self::InvalidReport { .. }
            | Self::InvalidStateType { .. }
            | Self::InvalidChannel { .. }
            | Self::InvalidLease { .. }
            | Self::NotSwitchable { .. }
            | Self::ValueTooLarge { .. }
            | Self::MalformedValue { .. }
            | Self::Encode { .. }
            | Self::Decode { .. }
            | Self::ForeignSource { .. }
            | Self::VersionTooHigh { .. }
            | Self::Unreadable { .. }
            | Self::TooManyTypes { .. }
            | Self::WrongKind { .. }
            | Self::ReservedName { .. }
            | Self::TooLarge { .. } => ErrorKind::InvalidInput,
            Self::Config { .. }
            | Self::NeedsRestart { .. }
            | Self::Identity { .. }
            | Self::Forbidden { .. }
            | Self::TypeDisabled { .. } => ErrorKind::Config,
            Self::File { .. }
            | Self::Bind { .. }
            | Self::NoRuntime
            | Self::NoThread { .. }
            | Self::Socket { .. }
            | Self::System { .. } => ErrorKind::System,
            Self::NotRunning | Self::StoppedWhileStarting => ErrorKind::NotRunning,
            Self::DuplicateNodeId { .. }
            | Self::TableAttached { .. }
            | Self::NotDraining { .. }
            | Self::ProviderExists { .. }
            | Self::HandlerExists { .. }
            | Self::SocketTaken { .. }
            | Self::NotCompared { .. }
            | Self::NotForgettable { .. } => ErrorKind::Conflict,
            Self::Refused { .. } => ErrorKind::Refused,
            Self::Unreachable { .. } | Self::NoKeeper { .. } => ErrorKind::Unreachable,
            Self::Timeout { .. } => ErrorKind::TimedOut,
            Self::Overloaded { .. }
            | Self::StoreFull { .. }
            | Self::TooManyConfirmations { .. } => ErrorKind::Overloaded,
            Self::Direct { fault: error, .. } => error.kind(),
        }
    }
}

impl DirectFault {
    const fn kind(&self) -> ErrorKind {
        match self {
            Self::UnknownNode
            | Self::NotAlive(_)
            | Self::Unreachable { .. }
            | Self::Lost { .. } => ErrorKind::Unreachable,
            Self::Unsupported | Self::NoHandler | Self::Failed { .. } => ErrorKind::Refused,
            Self::Busy => ErrorKind::Overloaded,
            Self::TimedOut { .. } => ErrorKind::TimedOut,
        }
    }
}
