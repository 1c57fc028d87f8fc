//! Encodes and decodes packets. A packet is a version byte followed by parts; a part is a kind, a
//! length and a MessagePack body. Receivers skip unknown kinds from 128 up, and unknown fields at
//! the end of a struct, so that later versions can add both.

use bytes::Bytes;
use bytestring::ByteString;
use serde::{Deserialize, Serialize};

use crate::wire::{
    decoder,
    hello::VERSION_MAX,
    limits,
    message::{ReadRecord, RecordBatch, WireRecord},
};

/// The first byte of a new packet, and the lowest that is read. State files have it.
pub(crate) const PACKET_VERSION: u8 = 1;
/// The first kind that a receiver may skip.
pub const OPTIONAL_FROM: u8 = 128;
/// Maximum nesting of a message. Record values are opaque byte strings and do not count.
const DEPTH_MAX: usize = 12;
/// Enough for the head of a hand-off, which is encoded once for each relay.
const USUAL_BODY_LEN: usize = 64;
/// The initial capacity of a packet.
const USUAL_PACKET_LEN: usize = 256;

/// The bits of the value in each byte of a varint (LEB128).
pub(super) const VARINT_BITS: usize = 7;
pub(super) const VARINT_VALUE_MASK: u8 = 0x7f;
/// Set in every byte of a varint but the last.
pub(super) const VARINT_CONTINUES: u8 = 0x80;
/// The maximum number of bytes in a length that is read.
const VARINT_LEN_MAX: usize = 4;
/// A zero padded to three bytes, into which `Packet::push_long` writes the length.
const PADDED_ZERO: [u8; 3] = [VARINT_CONTINUES, VARINT_CONTINUES, 0];

/// A decoding error. The text is static, so that it never repeats bytes that a peer chose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed(pub &'static str);

/// A packet under construction.
#[derive(Clone, Debug)]
pub struct Packet {
    bytes: Vec<u8>,
}

#[cfg(any(test, feature = "test-hooks"))]
impl AsRef<[u8]> for Packet {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Packet {
    pub fn new() -> Self {
        let mut bytes = Vec::with_capacity(USUAL_PACKET_LEN);
        bytes.push(PACKET_VERSION);
        Self { bytes }
    }

    /// A packet of one part.
    pub fn with_part<T: Serialize>(kind: u8, body: &T) -> Self {
        let mut packet = Self::new();
        packet.push(kind, body);
        packet
    }

    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Whether the packet has no parts.
    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.len() <= 1
    }

    /// Sets the version byte. The receiver must support that version.
    pub(crate) fn set_version(&mut self, version: u8) {
        self.bytes[0] = version;
    }

    pub fn push<T: Serialize>(&mut self, kind: u8, body: &T) {
        let len_placeholder = 0;
        self.bytes.extend_from_slice(&[kind, len_placeholder]);
        let start = self.bytes.len();
        encode_into(&mut self.bytes, body);
        self.set_body_len(start);
    }

    /// Writes the length of the body that begins at `start` into the byte before it. Moves the body
    /// if the length needs more than one byte.
    fn set_body_len(&mut self, start: usize) {
        let len = self.bytes.len() - start;
        if let Ok(short_len) = u8::try_from(len)
            && short_len < VARINT_CONTINUES
        {
            self.bytes[start - 1] = short_len;
        } else {
            self.bytes.splice(start - 1..start, prefix(len));
        }
    }

    /// Adds a large part of roughly `estimated_len` bytes. Its length is padded to three bytes, so
    /// that the body is allocated once and never moved.
    pub(crate) fn push_long<T: Serialize>(&mut self, kind: u8, body: &T, estimated_len: usize) {
        self.bytes.reserve(estimated_len);
        self.bytes.push(kind);
        self.bytes.extend_from_slice(&PADDED_ZERO);

        let start = self.bytes.len();
        encode_into(&mut self.bytes, body);

        let len = self.bytes.len() - start;
        debug_assert!(
            len < 1 << (VARINT_BITS * PADDED_ZERO.len()),
            "a frame is shorter"
        );

        let len_bytes = &mut self.bytes[start - PADDED_ZERO.len()..start];
        for (index, byte) in len_bytes.iter_mut().enumerate() {
            *byte |= low_byte(len >> (VARINT_BITS * index)) & VARINT_VALUE_MASK;
        }
    }

    /// Adds a part whose body is the concatenation of these slices.
    pub fn push_raw(&mut self, kind: u8, body: &[&[u8]]) {
        self.bytes.push(kind);
        let len = body.iter().map(|slice| slice.len()).sum();
        put_varint(&mut self.bytes, len);

        for slice in body {
            self.bytes.extend_from_slice(slice);
        }
    }

    /// Adds encoded parts, as returned by [`Packet::into_parts`].
    pub fn push_parts(&mut self, parts: &[u8]) {
        self.bytes.extend_from_slice(parts);
    }

    pub fn into_bytes(self) -> Bytes {
        self.bytes.into()
    }

    /// The parts without the version byte, to be put into another packet.
    pub fn into_parts(self) -> Bytes {
        self.into_bytes().slice(1..)
    }
}

/// Encodes a body as MessagePack.
pub fn encode<T: Serialize>(body: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(USUAL_BODY_LEN);
    encode_into(&mut bytes, body);
    bytes
}

fn encode_into<T: Serialize>(bytes: &mut Vec<u8>, body: &T) {
    rmp_serde::encode::write(bytes, body).expect("a wire type always encodes into memory");
}

/// Decodes exactly one MessagePack value, after checking its depth and that its lengths fit the
/// input. Skips unknown fields.
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, Malformed> {
    check_bounds(bytes)?;
    decoder::from_slice(bytes).map_err(|_| Malformed("not the message its kind promises"))
}

fn check_bounds(bytes: &[u8]) -> Result<(), Malformed> {
    match limits::scan(bytes, DEPTH_MAX) {
        Ok(len) if len == bytes.len() => Ok(()),
        Ok(_) => Err(Malformed("more bytes follow the message")),
        Err((_, reason)) => Err(Malformed(reason)),
    }
}

/// Returns the name at the end of a frame, without the fields that a later version may add after a
/// zero byte.
pub fn trailing_name(bytes: &[u8]) -> Option<&str> {
    let name = bytes.split(|byte| *byte == 0).next()?;
    str::from_utf8(name).ok()
}

/// Decodes records without copying: keys and values are slices of `body`. A frame carries a
/// thousand records, and allocating for each takes longer than storing it.
pub(crate) fn decode_records(body: &Bytes) -> Result<RecordBatch, Malformed> {
    let batch: RecordBatch<ReadRecord<'_>> = decode(body)?;
    let records = batch
        .records
        .into_iter()
        .map(|record| share_record(body, &record))
        .collect();

    Ok(RecordBatch {
        state_type: batch.state_type,
        source: batch.source,
        epoch: batch.epoch,
        records,
        carried: batch.carried,
    })
}

/// Converts a record that borrows from `body` into one that shares its buffer.
#[inline]
fn share_record(body: &Bytes, record: &ReadRecord<'_>) -> WireRecord {
    let key = body.slice_ref(record.key.as_bytes());
    let key = ByteString::try_from(key).expect("the key was decoded as UTF-8");
    let value = body.slice_ref(record.value);
    let proof = body.slice_ref(record.proof);

    record.with_parts(key, value, proof)
}

/// Splits a packet into parts. Fails as a whole if any part's framing is malformed.
pub fn parts(packet: &Bytes) -> Result<Vec<(u8, Bytes)>, Malformed> {
    let newest = u8::try_from(VERSION_MAX).unwrap_or(u8::MAX);
    parts_up_to(newest, packet)
}

/// Like [`parts`], accepting packet versions up to `newest`.
pub(crate) fn parts_up_to(newest: u8, packet: &Bytes) -> Result<Vec<(u8, Bytes)>, Malformed> {
    match packet.first() {
        Some(version) if (PACKET_VERSION..=newest).contains(version) => {
            nested_parts(&packet.slice(1..))
        }
        Some(_) => Err(Malformed("a packet version this build does not speak")),
        None => Err(Malformed("empty")),
    }
}

/// Splits parts that are nested in another part, and so have no version byte.
pub fn nested_parts(bytes: &Bytes) -> Result<Vec<(u8, Bytes)>, Malformed> {
    let mut parts = Vec::new();
    let mut offset = 0;
    while offset < bytes.len() {
        let kind = bytes[offset];
        let (len, width) = read_varint(&bytes[offset + 1..])?;

        let start = offset + 1 + width;
        let end = start.checked_add(len).filter(|end| *end <= bytes.len());
        let end = end.ok_or(Malformed("a part claims more than follows"))?;

        parts.push((kind, bytes.slice(start..end)));
        offset = end;
    }

    Ok(parts)
}

/// Splits a body into its length-prefixed head and the rest.
pub fn head_and_rest(body: &Bytes) -> Result<(Bytes, Bytes), Malformed> {
    let (len, width) = read_varint(body)?;
    let end = width.checked_add(len).filter(|end| *end <= body.len());
    let end = end.ok_or(Malformed("a head claims more than follows"))?;

    Ok((body.slice(width..end), body.slice(end..)))
}

/// Encodes the length prefix of a head.
pub fn prefix(len: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(5);
    put_varint(&mut bytes, len);
    bytes
}

/// LEB128, least significant seven bits first.
fn put_varint(bytes: &mut Vec<u8>, mut value: usize) {
    while value >= usize::from(VARINT_CONTINUES) {
        bytes.push(low_byte(value) | VARINT_CONTINUES);
        value >>= VARINT_BITS;
    }
    bytes.push(low_byte(value));
}

#[inline]
fn low_byte(value: usize) -> u8 {
    value.to_le_bytes()[0]
}

/// Returns the value of a LEB128 number, and its length in bytes.
fn read_varint(bytes: &[u8]) -> Result<(usize, usize), Malformed> {
    let mut value = 0_usize;
    for (index, byte) in bytes.iter().take(VARINT_LEN_MAX).enumerate() {
        value |= usize::from(byte & VARINT_VALUE_MASK) << (VARINT_BITS * index);
        if byte & VARINT_CONTINUES == 0 {
            return Ok((value, index + 1));
        }
    }

    Err(Malformed("a length that never ends"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn parts_round_trip() {
        proptest!(|(bodies: Vec<(u8, Vec<u8>)>)| {
            let mut packet = Packet::new();
            for (kind, body) in &bodies {
                packet.push_raw(*kind, &[body]);
            }

            let decoded = parts(&packet.into_bytes()).unwrap();

            prop_assert_eq!(decoded.len(), bodies.len());
            for ((kind, body), (decoded_kind, decoded_body)) in bodies.iter().zip(&decoded) {
                prop_assert_eq!(kind, decoded_kind);
                prop_assert_eq!(&body[..], &decoded_body[..]);
            }
        });
    }

    #[test]
    fn a_body_has_the_shortest_length_prefix() {
        // The lengths around which the prefix grows to two bytes, and to three.
        for len in (120..135).chain(16_375..16_390) {
            let body = "x".repeat(len);
            let mut expected = Packet::new();
            expected.push_raw(7, &[&encode(&body)]);

            assert_eq!(
                Packet::with_part(7, &body).into_bytes(),
                expected.into_bytes()
            );
        }
    }

    #[test]
    fn splitting_arbitrary_bytes_does_not_panic() {
        proptest!(|(bytes: Vec<u8>)| {
            let bytes = Bytes::from(bytes);
            let _ = parts(&bytes);
            let _ = nested_parts(&bytes);
            let _ = head_and_rest(&bytes);
            let _ = decode::<(u64, String)>(&bytes);
        });
    }

    #[test]
    fn a_body_with_trailing_bytes_is_refused() {
        let mut body = encode(&(1_u8, "x"));
        assert_eq!(decode::<(u8, String)>(&body), Ok((1, "x".into())));

        body.push(0);
        assert_eq!(
            decode::<(u8, String)>(&body),
            Err(Malformed("more bytes follow the message"))
        );
    }

    #[test]
    fn an_unknown_version_and_an_empty_packet_are_refused() {
        assert!(parts(&Bytes::new()).is_err());
        assert!(parts(&Bytes::from_static(&[255, 1, 0])).is_err());
        assert_eq!(
            parts(&Bytes::from_static(&[PACKET_VERSION])),
            Ok(Vec::new())
        );
    }
}
