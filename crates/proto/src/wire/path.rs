//! The transport's evidence about one connection, which the core consults before it blames a peer
//! for a missing answer.

use std::time::Duration;

/// The shortest round trip from which a path leads to another site, so that its peer counts as
/// *far*.
pub const FAR_RTT_MIN: Duration = Duration::from_millis(10);

/// The state of a connection, as QUIC sees it. The time since an event that has not happened is the
/// connection's age.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PathReport {
    /// An upper bound on the time since an authenticated packet arrived.
    pub since_arrival: Duration,
    /// The time since the peer acknowledged a packet, which shows that both directions work.
    pub since_ack: Duration,
    /// The time since the peer acknowledged a full packet, such as those of a stream.
    pub since_delivery: Duration,
    /// The time within which a packet should be answered at present.
    pub answer_timeout: Duration,
    /// Packets wait in a queue on the path.
    pub is_queued: bool,
}
