//! The headers of direct messages and of their responses.

use bytes::{BufMut as _, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use crate::wire::{codec, limits::CHANNEL_LEN_MAX};

/// The longest head, in bytes, with space for the fields of later versions.
pub const HEAD_LEN_MAX: usize = 1024;

/// The header of a direct message: one byte for `wants_answer`, then the channel's name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Head {
    pub channel: String,
    /// Whether the sender waits for the handler's reply, or only until the message is queued.
    pub wants_answer: bool,
}

impl Head {
    pub fn encode(&self) -> Bytes {
        let mut head = BytesMut::with_capacity(1 + self.channel.len());
        head.put_u8(self.wants_answer.into());
        head.put_slice(self.channel.as_bytes());
        head.freeze()
    }

    /// Returns `None` for an invalid channel or an unknown first byte.
    pub fn decode(head: &[u8]) -> Option<Self> {
        let (flag, channel) = head.split_first()?;
        let wants_answer = match flag {
            0 => false,
            1 => true,
            _ => return None,
        };

        let channel = codec::trailing_name(channel).filter(|name| is_channel(name))?;
        Some(Self {
            channel: channel.into(),
            wants_answer,
        })
    }
}

/// Whether `name` is a valid channel name.
pub fn is_channel(name: &str) -> bool {
    (1..=CHANNEL_LEN_MAX).contains(&name.len()) && !name.chars().any(char::is_control)
}

/// The frame of a response on the channel `phalanx.written`. Release 0.2.0 leaves it empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteReport {
    /// The number of polled dots that the member lacks.
    pub missing_count: u64,
    /// Whether the member is stopping, so that its copy keeps no write.
    pub is_leaving: bool,
}

/// The status byte of a response. A frame follows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Outcome {
    /// The message is queued for its handler. The frame is empty.
    Queued = 0,
    /// The handler's answer.
    Answer = 1,
    /// The handler failed. The frame has its reason.
    Failed = 2,
    /// The channel has no handler.
    NoHandler = 3,
    /// The handler's queue is full.
    Busy = 4,
    /// The header is from a later version.
    Unknown = 5,
}

impl Outcome {
    /// Decodes statuses of later versions as `Unknown`.
    pub fn decode(byte: u8) -> Self {
        let outcomes = [
            Self::Queued,
            Self::Answer,
            Self::Failed,
            Self::NoHandler,
            Self::Busy,
        ];

        outcomes
            .into_iter()
            .find(|outcome| *outcome as u8 == byte)
            .unwrap_or(Self::Unknown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_round_trips_and_invalid_ones_are_refused() {
        for wants_answer in [false, true] {
            let head = Head {
                channel: "config/reload é".into(),
                wants_answer,
            };
            let bytes = head.encode();
            assert_eq!(Head::decode(&bytes), Some(head));

            let too_long = [&bytes[..], &[b'x'; CHANNEL_LEN_MAX]].concat();
            assert_eq!(Head::decode(&too_long), None);
        }

        let invalid_heads = [
            &b""[..],
            b"\x00",
            b"\x01",
            b"\x02cfg",
            b"\x00\xff",
            b"\x00a\nb",
        ];
        for head in invalid_heads {
            assert_eq!(Head::decode(head), None, "{head:x?}");
        }
    }

    #[test]
    fn unknown_fields_of_a_header_are_skipped() {
        let head = Head {
            channel: "purge".into(),
            wants_answer: true,
        };

        assert_eq!(Head::decode(b"\x01purge\x00\xff\x00later"), Some(head));
        assert_eq!(Head::decode(b"\x01\x00later"), None);
    }

    #[test]
    fn an_outcome_of_a_later_version_decodes_as_unknown() {
        for byte in 0..=u8::MAX {
            assert_eq!(
                Outcome::decode(byte) as u8,
                byte.min(Outcome::Unknown as u8)
            );
        }
    }
}
