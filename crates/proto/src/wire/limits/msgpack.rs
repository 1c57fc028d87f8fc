//! Checks the size and depth of MessagePack values, before they are decoded and while they are
//! encoded.

use std::sync::LazyLock;

use super::{VALUE_DEPTH_MAX, VALUE_LEN_MAX};
use crate::Error;

const TOO_DEEP: &str = "it nests deeper than 32 levels";
/// The only marker that MessagePack does not use.
const RESERVED_MARKER: u8 = 0xc1;

/// Refuses bytes that are not exactly one MessagePack value of bounded size and depth.
///
/// Iterative and without allocation: a hostile value costs its length and no stack. rmp-serde's own
/// depth limit misses newtype enums, and its decoding can cost 136 times the input.
#[inline]
pub fn check_value(bytes: &[u8]) -> Result<(), Error> {
    if bytes.len() > VALUE_LEN_MAX {
        return Err(Error::ValueTooLarge {
            size: bytes.len(),
            limit: VALUE_LEN_MAX,
        });
    }

    if let Ok((end, children)) = scan_header(bytes, 0)
        && end == bytes.len()
        && children == 0
    {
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
pub fn scan(bytes: &[u8], depth_max: usize) -> Result<usize, (usize, &'static str)> {
    let (mut offset, mut remaining) = scan_header(bytes, 0)?;
    if remaining == 0 {
        return Ok(offset);
    }
    if depth_max == 0 {
        return Err((offset, TOO_DEEP));
    }

    let fixed_lens: &[u8; 256] = &FIXED_LENS;
    let mut enclosing = [0_u64; 64]; // values remaining at each enclosing level
    debug_assert!(depth_max < enclosing.len());
    let mut depth = 1;

    loop {
        // Leave the arrays and maps that are complete.
        while remaining == 0 {
            if depth == 1 {
                return Ok(offset);
            }
            depth -= 1;
            remaining = enclosing[depth];
        }
        remaining -= 1;

        // The fast path: most values have a length that their marker determines.
        let len = match bytes.get(offset) {
            Some(marker) => usize::from(fixed_lens[usize::from(*marker)]),
            None => 0,
        };
        if len > 0 && len <= bytes.len() - offset {
            offset += len;
            continue;
        }

        let (end, children) = scan_header(bytes, offset)?;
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
static FIXED_LENS: LazyLock<[u8; 256]> =
    LazyLock::new(|| std::array::from_fn(|marker| u8::try_from(marker).map_or(0, fixed_len)));

fn fixed_len(marker: u8) -> u8 {
    // Without the following bytes, a marker that has a length field does not decode.
    let Some((_, body_len, children)) = decode_marker(marker, &[]) else {
        return 0;
    };
    if children > 0 || marker == RESERVED_MARKER {
        return 0;
    }

    u8::try_from(1 + body_len).unwrap_or(0)
}

/// Returns the end of the value at `offset`, excluding its children, and the number of children.
#[inline]
pub(in crate::wire) fn scan_header(
    bytes: &[u8],
    offset: usize,
) -> Result<(usize, u64), (usize, &'static str)> {
    let marker = *bytes.get(offset).ok_or((offset, "it ends in the middle"))?;
    let rest = &bytes[offset + 1..];
    let (header_len, body_len, children) =
        decode_marker(marker, rest).ok_or((offset, "it ends in the middle"))?;

    let available = (bytes.len() - offset) as u64;
    if body_len > available || children > available {
        return Err((offset, "it claims more than follows"));
    }
    if marker == RESERVED_MARKER {
        return Err((offset, "the marker 0xc1 is reserved"));
    }

    let Ok(body_len) = usize::try_from(body_len) else {
        return Err((offset, "it claims more than follows"));
    };

    let end = offset + 1 + header_len + body_len;
    if end > bytes.len() {
        return Err((end, "it ends in the middle"));
    }

    Ok((end, children))
}

/// Decodes a marker into (width of length field, bytes of body, children). `None` if the length
/// field is truncated.
fn decode_marker(marker: u8, rest: &[u8]) -> Option<(usize, u64, u64)> {
    let length = |width| read_length(rest, width);

    // A map has two children for each entry. The body of an extension begins with a type byte.
    Some(match marker {
        0x80..=0x8f => (0, 0, u64::from(marker & 0x0f) * 2), // fixmap
        0x90..=0x9f => (0, 0, u64::from(marker & 0x0f)),     // fixarray
        0xa0..=0xbf => (0, u64::from(marker & 0x1f), 0),     // fixstr
        0xc4 | 0xd9 => (1, length(1)?, 0),                   // bin 8, str 8
        0xc5 | 0xda => (2, length(2)?, 0),                   // bin 16, str 16
        0xc6 | 0xdb => (4, length(4)?, 0),                   // bin 32, str 32
        0xc7 => (1, length(1)? + 1, 0),                      // ext 8
        0xc8 => (2, length(2)? + 1, 0),                      // ext 16
        0xc9 => (4, length(4)? + 1, 0),                      // ext 32
        0xcc | 0xd0 => (0, 1, 0),                            // 8-bit integers
        0xcd | 0xd1 => (0, 2, 0),                            // 16-bit integers
        0xca | 0xce | 0xd2 => (0, 4, 0),                     // 32-bit numbers
        0xcb | 0xcf | 0xd3 => (0, 8, 0),                     // 64-bit numbers
        0xd4..=0xd8 => (0, 1 + (1 << (marker - 0xd4)), 0),   // fixext 1, 2, 4, 8, 16
        0xdc => (2, 0, length(2)?),                          // array 16
        0xdd => (4, 0, length(4)?),                          // array 32
        0xde => (2, 0, length(2)? * 2),                      // map 16
        0xdf => (4, 0, length(4)? * 2),                      // map 32
        0x00..=0x7f | 0xc0..=0xc3 | 0xe0..=0xff => (0, 0, 0), // fixint, nil, reserved, bool
    })
}

/// Reads a big-endian length field of `width` bytes.
#[inline]
fn read_length(bytes: &[u8], width: usize) -> Option<u64> {
    let field = bytes.get(..width)?;
    let length = field
        .iter()
        .fold(0, |length, byte| length << 8 | u64::from(*byte));
    Some(length)
}

/// Tracks the nesting depth of MessagePack that is written in arbitrary chunks.
#[derive(Default)]
struct DepthTracker {
    /// Values remaining in each open array or map.
    open_containers: Vec<u64>,
    /// The part of the current value's marker and length that has been written.
    head: Vec<u8>,
    /// Bytes remaining of the current value's body.
    body_remaining: u64,
}

impl DepthTracker {
    /// Consumes `bytes`, and returns whether the depth is still within the limit.
    fn consume(&mut self, mut bytes: &[u8]) -> bool {
        while let Some((first, rest)) = bytes.split_first() {
            if self.body_remaining > 0 {
                let remaining = usize::try_from(self.body_remaining).unwrap_or(usize::MAX);
                let skipped = bytes.len().min(remaining);
                self.body_remaining -= skipped as u64;
                bytes = &bytes[skipped..];
                continue;
            }

            bytes = rest;
            self.head.push(*first);
            let Some((_, body_len, children)) = decode_marker(self.head[0], &self.head[1..]) else {
                continue;
            };
            self.head.clear();
            self.body_remaining = body_len;

            // Leave the containers that are complete, and count this value in the one that encloses
            // it.
            while self.open_containers.last() == Some(&0) {
                self.open_containers.pop();
            }
            if let Some(remaining) = self.open_containers.last_mut() {
                *remaining -= 1;
            }

            if children > 0 {
                if self.open_containers.len() == VALUE_DEPTH_MAX {
                    return false;
                }
                self.open_containers.push(children);
            }
        }

        true
    }
}

/// A writer that limits length and depth, so that encoding an endless or recursive value fails
/// before memory or stack run out.
pub(crate) struct CappedWriter {
    bytes: Vec<u8>,
    max: usize,
    overflow: Option<usize>,
    depth_tracker: DepthTracker,
    is_too_deep: bool,
}

impl CappedWriter {
    pub(crate) fn new(max: usize) -> Self {
        Self {
            bytes: Vec::new(),
            max,
            overflow: None,
            depth_tracker: DepthTracker::default(),
            is_too_deep: false,
        }
    }

    /// The error, if encoding stopped at the depth limit.
    pub(crate) fn depth_error(&self) -> Option<Error> {
        if !self.is_too_deep {
            return None;
        }

        Some(malformed(self.bytes.len(), TOO_DEEP))
    }

    /// How large the value had become when it passed the bound.
    pub(crate) const fn overflow(&self) -> Option<usize> {
        self.overflow
    }

    pub(crate) fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }
}

impl std::io::Write for CappedWriter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let size = self.bytes.len().saturating_add(bytes.len());
        if size > self.max {
            self.overflow = Some(size);
            return Err(std::io::Error::other("over the limit"));
        }

        let is_within_depth = self.depth_tracker.consume(bytes);
        if !is_within_depth {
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

            for len in 0..sample.len() {
                assert!(
                    check_value(&sample[..len]).is_err(),
                    "{sample:x?} cut at {len}"
                );
            }

            let longer = [sample, &b"\x00"[..]].concat();
            let error = check_value(&longer).unwrap_err().to_string();
            assert!(error.contains("more bytes follow"), "{sample:x?}");
        }

        let error = check_value(b"\xc1").unwrap_err().to_string();
        assert!(error.contains("0xc1"));
    }

    #[test]
    fn depth_is_bounded_without_recursion() {
        let nested = |depth: usize| [vec![0x91; depth], vec![0xc0]].concat();
        assert!(check_value(&nested(32)).is_ok());
        assert!(check_value(&nested(33)).is_err());
        assert!(check_value(&nested(200_000)).is_err());

        let maps = [b"\x81\x00".repeat(33), vec![0]].concat();
        assert!(check_value(&maps).is_err());
    }

    #[test]
    fn depth_is_tracked_across_chunks_of_any_size() {
        let wrappers = [
            &b"\x91"[..],
            b"\x81\x00",
            b"\xdc\x00\x02\xa2ab",
            b"\xdf\0\0\0\x01\xc4\x03abc",
        ];
        for wrapper in wrappers {
            for (depth, is_allowed) in [(32, true), (33, false)] {
                let value = [wrapper.repeat(depth), vec![0xc0; 40]].concat();
                for chunk_len in [1, 2, 3, 7, 1_000] {
                    let mut depth_tracker = DepthTracker::default();
                    let is_within_depth = value
                        .chunks(chunk_len)
                        .all(|chunk| depth_tracker.consume(chunk));
                    assert_eq!(is_within_depth, is_allowed, "{wrapper:x?} {depth}");
                }
            }
        }

        // Siblings add no depth.
        let wide = [b"\xdc\x01\x00".to_vec(), b"\x91\xc0".repeat(256)].concat();
        assert!(DepthTracker::default().consume(&wide));
    }

    #[test]
    fn a_length_beyond_the_end_of_the_input_is_refused() {
        let headers = [
            &b"\xdd\xff\xff\xff\xff\x00\x00"[..],
            b"\xdf\xff\xff\xff\xff",
            b"\xc6\xff\xff\xff\xff",
            b"\xc9\xff\xff\xff\xff\x01",
        ];
        for header in headers {
            assert!(check_value(header).is_err(), "{header:x?}");
        }
    }

    #[test]
    fn scanning_arbitrary_bytes_does_not_panic() {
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
