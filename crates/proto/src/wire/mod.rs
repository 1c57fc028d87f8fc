//! The wire format: introductions (`hello`), protocol messages (`message`), their encoding
//! (`codec`, `decoder`, `packed`), direct messages (`direct`), `enrolment`, close codes (`close`)
//! and `limits`. Contains no I/O and no protocol logic.

mod claim_header;
pub(crate) mod close;
pub mod codec;
pub mod decoder;
pub mod direct;
pub mod enrolment;
#[cfg(test)]
mod golden;
pub mod hello;
#[cfg(any(test, feature = "test-hooks"))]
pub mod later_version;
pub mod limits;
pub mod message;
pub mod packed;
pub mod path;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;

use bytes::Bytes;

pub(crate) use self::codec::Malformed;
pub use self::message::*;
pub use self::{close::CloseCode, codec::Packet};

/// Identifies a bidirectional stream, uniquely for one core. The core gives odd numbers to the
/// streams it opens; the driver gives even numbers, from 2, to those that peers open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// An event on a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamEvent {
    /// The peer opened it.
    Opened,
    /// A complete frame arrived.
    Frame(Bytes),
    /// The number of bytes of the next frame that have arrived. Reported only while a frame takes
    /// long.
    Receiving(usize),
    /// The peer is still acknowledging the bytes of earlier frames. Reported only while they take
    /// long.
    Sending,
    /// The oldest queued frame was passed to the connection, so there is capacity for another.
    Sent,
    /// The peer will send no more frames.
    Finished,
    /// The stream has ended: reset, refused, timed out, or its connection closed. Nothing follows.
    Lost,
}

/// The core's decision on a peer's introduction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdmissionDecision {
    Admit,
    Refuse(CloseCode, String),
    /// A member with this id is alive in another epoch. It must be found silent first, unless the
    /// newcomer dials from its address.
    Incumbent {
        epoch: u64,
        address: SocketAddr,
    },
}
