//! Limits on sizes, rates and times, and the validation of MessagePack before it is decoded.

use std::{collections::BTreeMap, sync::LazyLock, time::Duration};

use crate::Error;

/// The longest key, in bytes.
pub(crate) const KEY_LEN_MAX: usize = 512;
/// The longest name of a state type, in bytes.
pub(crate) const TYPE_LEN_MAX: usize = 64;
/// The most types of programs that a node stores, however many its peers send. Up to 0.1.3 the
/// built-in types count too, and those releases refuse a longer list of types.
pub(crate) const TYPES_MAX: usize = 256;
/// The most types with the built-in ones, which always have room. It leaves some for those of later
/// releases.
pub(crate) const ALL_TYPES_MAX: usize = TYPES_MAX + 64;
/// The longest value, in bytes of MessagePack.
pub(crate) const VALUE_LEN_MAX: usize = 256 * 1024;
/// How deep arrays and maps of a value may nest.
pub(crate) const VALUE_DEPTH_MAX: usize = 32;
const TOO_DEEP: &str = "it nests deeper than 32 levels";
/// The most tags a node may have.
pub(crate) const TAGS_MAX: usize = 64;
/// The length of all tags together, keys and values, in bytes.
pub(crate) const TAGS_LEN_MAX: usize = 4 * 1024;
/// The longest zone name, in bytes.
pub(crate) const ZONE_LEN_MAX: usize = 64;
/// The longest frame on a stream, in bytes.
pub(crate) const FRAME_LEN_MAX: usize = 1024 * 1024;
/// The longest direct message, and the longest answer to one, in bytes: each goes as one frame.
pub(crate) const DIRECT_LEN_MAX: usize = FRAME_LEN_MAX;
/// The longest name of a channel of direct messages, in bytes.
pub(crate) const CHANNEL_LEN_MAX: usize = 64;
/// The longest hello or welcome, in bytes: a certificate chain, a claim and tags fit.
pub(crate) const HELLO_LEN_MAX: usize = 32 * 1024;
/// The longest message that SWIM sends as a datagram, in bytes. Ordinary loss can pass for an MTU
/// black hole, after which a path carries 1,162.
pub(crate) const DATAGRAM_LEN_MAX: usize = 1_150;
/// The longest certificate chain in a claim, in bytes.
pub(crate) const CHAIN_LEN_MAX: usize = 16 * 1024;
/// The longest body of a claim, in bytes. Its known fields take under 5 KiB; unknown ones are
/// stored and relayed too.
pub(crate) const CLAIM_LEN_MAX: usize = 8 * 1024;
/// The longest proof of a record, in bytes: an RSA-8192 signature and the other fields.
pub(crate) const PROOF_LEN_MAX: usize = 1_200;

/// The longest revocation list that is sent whole, in bytes: about 29,000 entries of 35 bytes (with
/// 16-byte serial numbers). A longer one does not fit a frame, and is sent in pieces.
pub(crate) const LIST_LEN_MAX: usize = FRAME_LEN_MAX - 1024;

/// The maximum number of confirmations that a node runs concurrently.
pub(crate) const CONFIRMS_MAX: usize = 1_024;

/// The terms of a token bucket. Reading pauses while a peer is over a budget. Datagrams have no
/// flow control, so a lasting excess of them closes the connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RateBudget {
    pub(crate) per_second: u32,
    pub(crate) burst: u32,
}

/// Datagrams received from one peer.
pub(crate) const DATAGRAMS: RateBudget = RateBudget {
    per_second: 5_000,
    burst: 10_000,
};
/// Datagrams sent to one peer; the excess takes the message stream, which has flow control. Below
/// [`DATAGRAMS`], because clocks differ and a path may bunch packets.
pub(crate) const DATAGRAMS_SENT: RateBudget = RateBudget {
    per_second: 4_000,
    burst: 8_000,
};
/// Records received from one peer outside exchanges.
pub(crate) const RECORDS: RateBudget = RateBudget {
    per_second: 200_000,
    burst: 200_000,
};
/// Claims, accusations and requests about other members, from one peer. The burst covers a node's
/// share of the claims when a thousand nodes start at once.
pub(crate) const HEARSAY: RateBudget = RateBudget {
    per_second: 200,
    burst: 2_000,
};
/// Streams opened by one peer, excluding direct messages.
pub(crate) const STREAMS: RateBudget = RateBudget {
    per_second: 20,
    burst: 40,
};
/// Concurrent streams of one peer, excluding direct messages: one for messages, the rest for
/// exchanges and echoes.
pub(crate) const STREAMS_OPEN_MAX: u32 = 8;
/// Streams of any kind that a peer opens.
pub(crate) const STREAMS_ALL: RateBudget = RateBudget {
    per_second: 5_000,
    burst: 10_000,
};
/// Direct messages sent to one peer. Below [`STREAMS_ALL`], so that they never delay an exchange.
pub(crate) const DIRECT_SENT: RateBudget = RateBudget {
    per_second: 4_000,
    burst: 8_000,
};
/// Direct messages of one channel that are in flight to one node or await its reply. Further ones
/// wait at the sender. All channels share that many until the peer has widened the connection.
pub(crate) const DIRECT_OPEN_MAX: u32 = 64;
/// The direct messages of all channels on a widened connection.
pub(crate) const DIRECT_WIDE_MAX: u32 = 8 * DIRECT_OPEN_MAX;
/// Unacknowledged bytes of direct messages or replies to one peer: half the window that its streams
/// share.
pub(crate) const DIRECT_BYTES_SENT: usize = 2 << 20;
/// Direct messages that are queued or being handled on one channel.
pub(crate) const DIRECT_WAITING_MAX: usize = 1_024;
/// The bytes of those messages.
pub(crate) const DIRECT_WAITING_BYTES_MAX: usize = 16 << 20;
/// The part of both limits that one peer may use: a quarter.
pub(crate) const DIRECT_WAITING_SHARES: usize = 4;
/// [`FRAME`] for direct messages and replies, of which long ones have the lowest priority. The
/// sender has its own time-out.
pub(crate) const DIRECT_COMES: Duration = Duration::from_secs(20);
/// Direct messages that one handler works on at a time.
pub(crate) const DIRECT_RUNNING_MAX: usize = 64;
/// Concurrent push-pull exchanges in each direction. Incoming ones must be from different peers.
pub(crate) const EXCHANGES_MAX: usize = 2;
/// Bytes of hand-offs that wait in the stream to one relay. A full outbox leaves fewer at
/// 10 Mbit/s. Push-pull brings further ones.
pub(crate) const BACKLOG_LEN_MAX: usize = 8 << 20;
/// The number of such hand-offs.
pub(crate) const BACKLOG_MAX: usize = 16_384;
/// Dots in one pull. A node that lacks more starts a push-pull.
pub(crate) const PULL_MAX: u64 = 64;
/// Handshakes from one address. The burst admits all nodes of one test machine at once.
pub(crate) const HANDSHAKES: RateBudget = RateBudget {
    per_second: 20,
    burst: 160,
};
/// Handshakes from all addresses: both the rate per second and the burst.
pub(crate) const HANDSHAKES_ALL: u32 = 500;
/// Connections that are not welcomed yet.
pub(crate) const UNWELCOMED_MAX: usize = 1_024;
/// Pending handshakes from unvalidated addresses at which new ones must validate their address
/// first.
pub(crate) const UNVALIDATED_MAX: usize = 64;

/// How long a handshake may take.
pub(crate) const HANDSHAKE: Duration = Duration::from_secs(5);
/// Time for the first response to a dial that is repeated every second. By then quinn has sent its
/// fourth packet.
pub(crate) const ANSWER: Duration = Duration::from_millis(950);
/// Time for the hello, from the end of the handshake.
pub(crate) const HELLO: Duration = Duration::from_secs(2);
/// Time for a stream's first byte, and for the rest of a frame header once it has begun. A long
/// path gets more.
pub(crate) const HEADER: Duration = Duration::from_secs(2);
/// Time for the next [`FRAME_STEP`] bytes of a frame's body, or for its end.
pub(crate) const FRAME: Duration = Duration::from_secs(10);
/// The bytes that count as progress: about a packet.
pub(crate) const FRAME_STEP: usize = 1_024;
/// The shortest interval at which the transport reports the progress of a frame.
pub(crate) const PROGRESS: Duration = Duration::from_millis(250);
/// How long an exchange may be idle in both directions.
pub(crate) const STILL: Duration = Duration::from_secs(30);
/// From this age on, an exchange must have moved [`EXCHANGE_RATE`] on average.
pub(crate) const EXCHANGE_AGE: Duration = Duration::from_secs(60);
/// Bytes a second, both directions together.
pub(crate) const EXCHANGE_RATE: u64 = 1_024;
/// How long a peer may stay over its budget of datagrams.
pub(crate) const OVER_BUDGET: Duration = Duration::from_secs(2);
/// The first ban of a peer that was closed for exceeding its budget. The ban doubles each time.
pub(crate) const BAN_MIN: Duration = Duration::from_secs(1);
/// The longest ban.
pub(crate) const BAN_MAX: Duration = Duration::from_secs(60);

/// Refuses a key that is empty or too long.
pub(crate) fn check_key(key: &str) -> Result<(), Error> {
    if key.is_empty() || key.len() > KEY_LEN_MAX {
        return Err(Error::InvalidKey {
            size: key.len(),
            limit: KEY_LEN_MAX,
        });
    }
    Ok(())
}

/// Refuses tags over a limit, and one without a name.
pub(crate) fn check_tags(tags: &BTreeMap<String, String>) -> Result<(), Error> {
    let size = tags
        .iter()
        .map(|(key, value)| key.len() + value.len())
        .sum();
    if tags.len() > TAGS_MAX {
        return Err(Error::TooLarge {
            what: "number of tags",
            size: tags.len(),
            limit: TAGS_MAX,
        });
    }
    if size > TAGS_LEN_MAX {
        return Err(Error::TooLarge {
            what: "length of all tags in bytes",
            size,
            limit: TAGS_LEN_MAX,
        });
    }
    if tags.contains_key("") {
        return Err(Error::InvalidKey {
            size: 0,
            limit: TAGS_LEN_MAX,
        });
    }
    Ok(())
}

/// Finds the first control, line-separator or bidirectional character in `name`. Names are logged
/// unescaped.
pub(crate) fn find_disruptive(name: &str) -> Option<char> {
    name.chars().find(|c| c.is_control() || alters_layout(*c))
}

/// Whether a character separates lines, or changes the direction of text.
const fn alters_layout(c: char) -> bool {
    matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Refuses bytes that are not exactly one MessagePack value of bounded size and depth.
///
/// Iterative and without allocation: a hostile value costs its length and no stack. rmp-serde's own
/// depth limit misses newtype enums, and its decoding can cost 136 times the input.
#[inline]
pub(crate) fn check_value(bytes: &[u8]) -> Result<(), Error> {
    if bytes.len() > VALUE_LEN_MAX {
        return Err(Error::ValueTooLarge {
            size: bytes.len(),
            limit: VALUE_LEN_MAX,
        });
    }
    if head(bytes, 0) == Ok((bytes.len(), 0)) {
        return Ok(()); // most values are scalars
    }
    match scan(bytes, VALUE_DEPTH_MAX) {
        Ok(len) if len == bytes.len() => Ok(()),
        Ok(len) => Err(malformed(len, "more bytes follow the value")),
        Err((offset, reason)) => Err(malformed(offset, reason)),
    }
}

fn malformed(offset: usize, reason: &'static str) -> Error {
    Error::MalformedValue {
        at: offset,
        fault: reason,
    }
}

/// Returns the length of the first value in `bytes`, or the offset and description of the error.
pub(crate) fn scan(bytes: &[u8], depth_max: usize) -> Result<usize, (usize, &'static str)> {
    let (mut offset, mut remaining) = head(bytes, 0)?;
    if remaining == 0 {
        return Ok(offset);
    }
    if depth_max == 0 {
        return Err((offset, TOO_DEEP));
    }
    let fixed_lens: &[u8; 256] = &PLAIN;
    let mut enclosing = [0_u64; 64]; // values remaining at each enclosing level
    debug_assert!(depth_max < enclosing.len());
    let mut depth = 1;
    loop {
        while remaining == 0 {
            if depth == 1 {
                return Ok(offset);
            }
            depth -= 1;
            remaining = enclosing[depth];
        }
        remaining -= 1;
        let len = bytes
            .get(offset)
            .map_or(0, |marker| usize::from(fixed_lens[usize::from(*marker)]));
        if len > 0 && len <= bytes.len() - offset {
            offset += len;
            continue;
        }
        let (end, children) = head(bytes, offset)?;
        offset = end;
        if children > 0 {
            enclosing[depth] = remaining;
            remaining = children;
            depth += 1;
            if depth > depth_max {
                return Err((offset, TOO_DEEP));
            }
        }
    }
}

/// The encoded length of each value whose marker alone determines it; 0 for other markers.
static PLAIN: LazyLock<[u8; 256]> = LazyLock::new(|| {
    let len = |marker| match shape(marker, &[]) {
        Some((0, body, 0)) if marker != 0xc1 => u8::try_from(1 + body).unwrap_or(0),
        _ => 0,
    };
    std::array::from_fn(|marker| u8::try_from(marker).map_or(0, len))
});

/// Returns the end of the value at `at`, excluding its children, and the number of children.
#[inline]
pub(super) fn head(bytes: &[u8], offset: usize) -> Result<(usize, u64), (usize, &'static str)> {
    let marker = *bytes.get(offset).ok_or((offset, "it ends in the middle"))?;
    let (header, body, children) =
        shape(marker, &bytes[offset + 1..]).ok_or((offset, "it ends in the middle"))?;
    let available = (bytes.len() - offset) as u64;
    if body > available || children > available {
        return Err((offset, "it claims more than follows"));
    }
    if marker == 0xc1 {
        return Err((offset, "the marker 0xc1 is reserved"));
    }
    let end = offset
        + 1
        + header
        + usize::try_from(body).map_err(|_| (offset, "it claims more than follows"))?;
    if end > bytes.len() {
        Err((end, "it ends in the middle"))
    } else {
        Ok((end, children))
    }
}

/// Decodes a marker into (width of length field, bytes of body, children). `None` if the length
/// field is truncated.
fn shape(marker: u8, rest: &[u8]) -> Option<(usize, u64, u64)> {
    let length = |width: usize| -> Option<u64> {
        Some(
            rest.get(..width)?
                .iter()
                .fold(0, |length, byte| length << 8 | u64::from(*byte)),
        )
    };
    Some(match marker {
        0x80..=0x8f => (0, 0, u64::from(marker & 0x0f) * 2),
        0x90..=0x9f => (0, 0, u64::from(marker & 0x0f)),
        0xa0..=0xbf => (0, u64::from(marker & 0x1f), 0),
        0xc4 | 0xd9 => (1, length(1)?, 0),
        0xc5 | 0xda => (2, length(2)?, 0),
        0xc6 | 0xdb => (4, length(4)?, 0),
        0xc7 => (1, length(1)? + 1, 0),
        0xc8 => (2, length(2)? + 1, 0),
        0xc9 => (4, length(4)? + 1, 0),
        0xcc | 0xd0 => (0, 1, 0),
        0xcd | 0xd1 => (0, 2, 0),
        0xca | 0xce | 0xd2 => (0, 4, 0),
        0xcb | 0xcf | 0xd3 => (0, 8, 0),
        0xd4..=0xd8 => (0, 1 + (1 << (marker - 0xd4)), 0),
        0xdc => (2, 0, length(2)?),
        0xdd => (4, 0, length(4)?),
        0xde => (2, 0, length(2)? * 2),
        0xdf => (4, 0, length(4)? * 2),
        0x00..=0x7f | 0xc0..=0xc3 | 0xe0..=0xff => (0, 0, 0),
    })
}

/// Tracks the nesting depth of MessagePack that is written in arbitrary chunks.
#[derive(Default)]
struct Levels {
    /// Values remaining in each open array or map.
    open: Vec<u64>,
    /// The part of the current value's marker and length that has been written.
    head: Vec<u8>,
    /// Bytes remaining of the current value's body.
    body: u64,
}

impl Levels {
    /// Consumes `bytes`, and returns whether the depth is still within the limit.
    fn allow(&mut self, mut bytes: &[u8]) -> bool {
        while let Some((first, rest)) = bytes.split_first() {
            if self.body > 0 {
                let skipped = bytes
                    .len()
                    .min(usize::try_from(self.body).unwrap_or(usize::MAX));
                self.body -= skipped as u64;
                bytes = &bytes[skipped..];
                continue;
            }
            bytes = rest;
            self.head.push(*first);
            let Some((_, body, children)) = shape(self.head[0], &self.head[1..]) else {
                continue;
            };
            self.head.clear();
            self.body = body;
            while self.open.last() == Some(&0) {
                self.open.pop();
            }
            if let Some(remaining) = self.open.last_mut() {
                *remaining -= 1;
            }
            if children > 0 {
                if self.open.len() == VALUE_DEPTH_MAX {
                    return false;
                }
                self.open.push(children);
            }
        }
        true
    }
}

/// A writer that limits length and depth, so that encoding an endless or recursive value fails
/// before memory or stack run out.
pub(crate) struct Capped {
    bytes: Vec<u8>,
    max: usize,
    overflow: Option<usize>,
    levels: Levels,
    is_too_deep: bool,
}

impl Capped {
    pub(crate) fn new(max: usize) -> Self {
        Self {
            bytes: Vec::new(),
            max,
            overflow: None,
            levels: Levels::default(),
            is_too_deep: false,
        }
    }

    /// The error, if encoding stopped at the depth limit.
    pub(crate) fn too_deep(&self) -> Option<Error> {
        self.is_too_deep
            .then(|| malformed(self.bytes.len(), TOO_DEEP))
    }

    /// How large the value had become when it passed the bound.
    pub(crate) const fn overflow(&self) -> Option<usize> {
        self.overflow
    }

    pub(crate) fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }
}

impl std::io::Write for Capped {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let size = self.bytes.len().saturating_add(bytes.len());
        if size > self.max {
            self.overflow = Some(size);
            return Err(std::io::Error::other("over the limit"));
        }
        if !self.levels.allow(bytes) {
            self.is_too_deep = true;
            return Err(std::io::Error::other(TOO_DEEP));
        }
        self.bytes.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_marker_is_measured() {
        let samples: &[&[u8]] = &[
            b"\x00",
            b"\x7f",
            b"\xe0",
            b"\xc0",
            b"\xc2",
            b"\xc3",
            b"\xa1a",
            b"\xd9\x01a",
            b"\xda\x00\x01a",
            b"\xdb\x00\x00\x00\x01a",
            b"\xc4\x01a",
            b"\xc5\x00\x01a",
            b"\xc6\x00\x00\x00\x01a",
            b"\xcc\x01",
            b"\xcd\x01\x01",
            b"\xce\x01\x01\x01\x01",
            b"\xcf\x01\x01\x01\x01\x01\x01\x01\x01",
            b"\xd0\x01",
            b"\xd1\x01\x01",
            b"\xd2\x01\x01\x01\x01",
            b"\xd3\x01\x01\x01\x01\x01\x01\x01\x01",
            b"\xca\x01\x01\x01\x01",
            b"\xcb\x01\x01\x01\x01\x01\x01\x01\x01",
            b"\xd4\x01a",
            b"\xd5\x01ab",
            b"\xd6\x01abcd",
            b"\xd7\x01abcdefgh",
            b"\xd8\x01abcdefghijklmnop",
            b"\xc7\x01\x01a",
            b"\xc8\x00\x01\x01a",
            b"\xc9\x00\x00\x00\x01\x01a",
            b"\x91\x00",
            b"\x81\x00\x00",
            b"\xdc\x00\x01\x00",
            b"\xdd\x00\x00\x00\x01\x00",
            b"\xde\x00\x01\x00\x00",
            b"\xdf\x00\x00\x00\x01\x00\x00",
            b"\x90",
            b"\x80",
        ];
        for sample in samples {
            assert!(check_value(sample).is_ok(), "{sample:x?}");
            for cut in 0..sample.len() {
                assert!(
                    check_value(&sample[..cut]).is_err(),
                    "{sample:x?} cut at {cut}"
                );
            }
            let longer = [sample, &b"\x00"[..]].concat();
            assert!(
                check_value(&longer)
                    .unwrap_err()
                    .to_string()
                    .contains("more bytes follow"),
                "{sample:x?}"
            );
        }
        assert!(
            check_value(b"\xc1")
                .unwrap_err()
                .to_string()
                .contains("0xc1")
        );
    }

    #[test]
    fn depth_is_bounded_without_stack() {
        let nested = |depth: usize| [vec![0x91; depth], vec![0xc0]].concat();
        assert!(check_value(&nested(32)).is_ok());
        assert!(check_value(&nested(33)).is_err());
        assert!(check_value(&nested(200_000)).is_err());
        let maps = [b"\x81\x00".repeat(33), vec![0]].concat();
        assert!(check_value(&maps).is_err());
    }

    #[test]
    fn depth_is_tracked_across_chunks_of_any_size() {
        for wrapper in [
            &b"\x91"[..],
            b"\x81\x00",
            b"\xdc\x00\x02\xa2ab",
            b"\xdf\0\0\0\x01\xc4\x03abc",
        ] {
            for (depth, is_allowed) in [(32, true), (33, false)] {
                let value = [wrapper.repeat(depth), vec![0xc0; 40]].concat();
                for chunk_len in [1, 2, 3, 7, 1_000] {
                    let mut levels = Levels::default();
                    assert_eq!(
                        value.chunks(chunk_len).all(|piece| levels.allow(piece)),
                        is_allowed,
                        "{wrapper:x?} {depth}"
                    );
                }
            }
        }
        // Siblings add no depth.
        let wide = [b"\xdc\x01\x00".to_vec(), b"\x91\xc0".repeat(256)].concat();
        assert!(Levels::default().allow(&wide));
    }

    #[test]
    fn a_claimed_count_over_what_follows_is_refused() {
        for header in [
            &b"\xdd\xff\xff\xff\xff\x00\x00"[..],
            b"\xdf\xff\xff\xff\xff",
            b"\xc6\xff\xff\xff\xff",
            b"\xc9\xff\xff\xff\xff\x01",
        ] {
            assert!(check_value(header).is_err(), "{header:x?}");
        }
    }

    #[test]
    fn no_bytes_make_the_scan_panic() {
        use proptest::prelude::*;
        proptest!(|(bytes: Vec<u8>)| {
            if check_value(&bytes).is_ok() {
                prop_assert!(rmp_serde::from_slice::<serde::de::IgnoredAny>(&bytes).is_ok());
            }
        });
    }

    mod slow {
        use super::*;

        #[test]
        fn the_scan_agrees_with_rmp_on_what_it_encodes() {
            use proptest::prelude::*;
            proptest!(|(value: Vec<(String, Option<i64>, Vec<u8>, (f64, bool, char))>)| {
                let bytes = rmp_serde::to_vec_named(&value).unwrap();
                prop_assert!(check_value(&bytes).is_ok());
            });
        }
    }
}
