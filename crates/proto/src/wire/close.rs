//! Close codes: the QUIC application errors with which a connection ends.

/// The reason for closing a connection. The numbers are on the wire and never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CloseCode(pub u64);

impl CloseCode {
    /// Sent by quinn when a handle is dropped. Means a crash, never a leave.
    pub const UNSPECIFIED: Self = Self(0);
    pub const LEFT: Self = Self(1);
    pub const RESTARTING: Self = Self(2);
    pub const DUPLICATE_CONNECTION: Self = Self(3);
    pub const WRONG_CLUSTER: Self = Self(0x10);
    pub const IDENTITY_MISMATCH: Self = Self(0x11);
    pub const NO_LONGER_TRUSTED: Self = Self(0x12);
    pub const DUPLICATE_ID: Self = Self(0x13);
    pub const PROTOCOL_VIOLATION: Self = Self(0x20);
    pub const VERSION_UNSUPPORTED: Self = Self(0x21);
    pub const TOO_LARGE: Self = Self(0x22);
    pub const RATE_LIMITED: Self = Self(0x23);
    pub const TOO_SLOW: Self = Self(0x24);
    pub const TOO_MANY_CONNECTIONS: Self = Self(0x25);
    pub const INTERNAL_ERROR: Self = Self(0x30);

    /// The code's name, as logs show it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::UNSPECIFIED => "unspecified",
            Self::LEFT => "left",
            Self::RESTARTING => "restarting",
            Self::DUPLICATE_CONNECTION => "duplicate-connection",
            Self::WRONG_CLUSTER => "wrong-cluster",
            Self::IDENTITY_MISMATCH => "identity-mismatch",
            Self::NO_LONGER_TRUSTED => "no-longer-trusted",
            Self::DUPLICATE_ID => "duplicate-id",
            Self::PROTOCOL_VIOLATION => "protocol-violation",
            Self::VERSION_UNSUPPORTED => "version-unsupported",
            Self::TOO_LARGE => "too-large",
            Self::RATE_LIMITED => "rate-limited",
            Self::TOO_SLOW => "too-slow",
            Self::TOO_MANY_CONNECTIONS => "too-many-connections",
            Self::INTERNAL_ERROR => "internal-error",
            Self(_) => "unknown",
        }
    }

    /// The step that ends a refusal with this code, if the code alone tells it.
    pub const fn advice(self) -> Option<&'static str> {
        match self {
            Self::VERSION_UNSUPPORTED => {
                Some("upgrade the older node; one below 0.2.0 goes to 0.2.0 first")
            }
            _ => None,
        }
    }
}
