//! The wire format: introductions (`hello`), protocol messages (`message`), their encoding
//! (`codec`, `decoder`, `packed`), direct messages (`direct`), `enrolment`, close codes (`close`)
//! and `limits`. Contains no I/O and no protocol logic.

mod claim_header;
pub(crate) mod close;
pub(crate) mod codec;
pub(crate) mod decoder;
pub(crate) mod direct;
#[cfg(feature = "authority")]
pub(crate) mod enrolment;
#[cfg(test)]
mod golden;
pub(crate) mod hello;
#[cfg(test)]
pub(crate) mod later_version;
pub(crate) mod limits;
pub(crate) mod message;
pub(crate) mod packed;
pub(crate) mod path;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;

use bytes::Bytes;

pub(crate) use self::close::CloseCode;
pub(crate) use self::codec::{Malformed, Packet};
pub(crate) use self::message::*;

/// Identifies a bidirectional stream, uniquely for one core. The core gives odd numbers to the
/// streams it opens; the driver gives even numbers, from 2, to those that peers open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct StreamId(pub(crate) u64);

/// An event on a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StreamEvent {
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
pub(crate) enum AdmissionDecision {
    Admit,
    Refuse(CloseCode, String),
    /// A member with this id is alive in another epoch. It must be found silent first, unless the
    /// newcomer dials from its address.
    Incumbent {
        epoch: u64,
        address: SocketAddr,
    },
}
