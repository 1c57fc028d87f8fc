//! Packs a run of unsigned records, each as its difference from the one before. Since wire
//! version 2.
//!
//! Values are not compressed: their size would reveal secrets to whoever can write a value beside
//! them.

use std::ops::Range;

use bytes::Bytes;
use bytestring::ByteString;
use serde::{Deserialize, Serialize};

use crate::{
    NodeId,
    wire::{
        codec::{self, Malformed, Packet, VARINT_BITS, VARINT_CONTINUES, VARINT_VALUE_MASK},
        message::{RecordBatch, TypeName, WireRecord, kind},
    },
};

/// Shorter runs are not worth packing.
const RECORDS_MIN: usize = 16;
/// The longest prefix that a key takes from its predecessor, and the minimum mean size of a record.
/// Together they bound the memory that a sender can make a reader use.
const PREFIX_MAX: u8 = 64;
const MEAN_LEN_MIN: usize = 8;

/// The typical length of a packed record, for sizing buffers.
const USUAL_PACKED_LEN: usize = 64;
/// The capacity that is reserved for a batch's fields other than its records.
const BATCH_OVERHEAD_LEN: usize = 256;
/// The reader first allocates for records of this multiple of `MEAN_LEN_MIN`.
const EXPECTED_LEN_FACTOR: usize = 4;
/// The bytes that begin each record: its flags, and the length of its key's shared prefix.
const RECORD_HEADER_LEN: u64 = 2;

/// A record's sequence number, version, timestamp, time to live, key length and value length.
type Numbers = [u64; 6];
/// The usual step of each number: its difference from the previous record's. Bit `n` of a record's
/// first byte is set if number `n` has a different step.
const STEPS: Numbers = [1, 1, 0, 0, 0, 0];
const DELETED: u8 = 1 << 6;
const HAS_TTL: u8 = 1 << 7;

const TRUNCATED: Malformed = Malformed("packed records that end in the middle");
const BAD_KEY: Malformed = Malformed("a packed key with an impossible prefix, or that is no text");

#[derive(Serialize, Deserialize)]
struct PackedBatch<'a> {
    state_type: TypeName,
    source: NodeId,
    epoch: u64,
    #[serde(borrow)]
    records: &'a serde_bytes::Bytes,
    carried: Vec<(u64, u64)>,
}

/// Adds a batch in packed form if that is possible and worthwhile. Returns whether it did.
pub fn push<K: AsRef<str>, B: AsRef<[u8]>>(
    packet: &mut Packet,
    batch: &RecordBatch<WireRecord<K, B>>,
) -> bool {
    let records = &batch.records;
    let is_signed = |record: &WireRecord<K, B>| !record.proof.as_ref().is_empty();
    if records.len() < RECORDS_MIN || records.iter().any(is_signed) {
        return false;
    }

    let bytes = pack(records);
    if bytes.len() < records.len() * MEAN_LEN_MIN {
        return false;
    }

    let body = PackedBatch {
        state_type: batch.state_type.clone(),
        source: batch.source.clone(),
        epoch: batch.epoch,
        records: serde_bytes::Bytes::new(&bytes),
        carried: batch.carried.clone(),
    };
    packet.push_long(kind::PACKED, &body, bytes.len() + BATCH_OVERHEAD_LEN);
    true
}

fn pack<K: AsRef<str>, B: AsRef<[u8]>>(records: &[WireRecord<K, B>]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(records.len() * USUAL_PACKED_LEN);
    let mut previous = Numbers::default();
    let mut previous_key: &[u8] = &[];

    for record in records {
        let key = record.key.as_ref().as_bytes();
        let value = record.value.as_ref();
        let ttl_ms = record.ttl_ms.unwrap_or(0);
        let numbers = [
            record.seq,
            record.version,
            record.timestamp_ms,
            ttl_ms,
            key.len() as u64,
            value.len() as u64,
        ];

        // The flags are written once the steps are known.
        let prefix = shared_prefix(key, previous_key);
        let flags_offset = bytes.len();
        bytes.extend_from_slice(&[0, prefix]);

        let mut flags = 0;
        if record.deleted {
            flags |= DELETED;
        }
        if record.ttl_ms.is_some() {
            flags |= HAS_TTL;
        }

        for index in 0..STEPS.len() {
            let step = numbers[index].wrapping_sub(previous[index]);
            if step != STEPS[index] {
                flags |= 1 << index;
                put_step(&mut bytes, step);
            }
        }
        bytes[flags_offset] = flags;

        bytes.extend_from_slice(&key[prefix.into()..]);
        bytes.extend_from_slice(value);

        previous = numbers;
        previous_key = key;
    }

    bytes
}

/// The number of leading bytes that two keys share, up to `PREFIX_MAX`.
fn shared_prefix(key: &[u8], other: &[u8]) -> u8 {
    const WORD: usize = size_of::<u64>();

    // Compare a word at a time, and then the remaining bytes.
    let (key_words, _) = key.as_chunks::<WORD>();
    let (other_words, _) = other.as_chunks::<WORD>();
    let offset = WORD * equal_prefix_len(key_words, other_words);
    let len = offset + equal_prefix_len(&key[offset..], &other[offset..]);

    u8::try_from(len).map_or(PREFIX_MAX, |len| len.min(PREFIX_MAX))
}

#[inline]
fn equal_prefix_len<T: PartialEq>(first: &[T], second: &[T]) -> usize {
    first.iter().zip(second).take_while(|(a, b)| a == b).count()
}

/// Zigzag and LEB128, so that a small step back is short too.
fn put_step(bytes: &mut Vec<u8>, step: u64) {
    let mut rest = to_zigzag(step);
    while rest >= u64::from(VARINT_CONTINUES) {
        bytes.push(rest.to_le_bytes()[0] | VARINT_CONTINUES);
        rest >>= VARINT_BITS;
    }
    bytes.push(rest.to_le_bytes()[0]);
}

/// Moves the sign of a two's complement number to the lowest bit: 0, -1, 1, -2 become 0, 1, 2, 3.
#[inline]
fn to_zigzag(step: u64) -> u64 {
    let sign_bit = step >> (u64::BITS - 1);
    (step << 1) ^ sign_bit.wrapping_neg()
}

fn take_step(bytes: &mut &[u8]) -> Result<u64, Malformed> {
    let mut zigzag = 0;
    for shift in (0..u64::BITS).step_by(VARINT_BITS) {
        let byte = take(bytes, 1)?[0];
        zigzag |= u64::from(byte & VARINT_VALUE_MASK) << shift;
        if byte < VARINT_CONTINUES {
            return Ok(from_zigzag(zigzag));
        }
    }

    Err(Malformed("a packed number that never ends"))
}

#[inline]
fn from_zigzag(zigzag: u64) -> u64 {
    let sign_bit = zigzag & 1;
    (zigzag >> 1) ^ sign_bit.wrapping_neg()
}

fn take<'a>(bytes: &mut &'a [u8], len: u64) -> Result<&'a [u8], Malformed> {
    let Ok(len) = usize::try_from(len) else {
        return Err(TRUNCATED);
    };
    bytes.split_off(..len).ok_or(TRUNCATED)
}

/// Decodes a packed batch into records that share its buffer.
pub(crate) fn decode(body: &Bytes) -> Result<RecordBatch, Malformed> {
    let (batch, keys) = unpack(body)?;
    let keys = ByteString::from(keys);

    let to_key = |range| keys.get(range).map(|key| keys.slice_ref(key));
    resolve(batch, to_key, |value| body.slice_ref(value))
}

/// Decodes a packed batch into records that borrow from it, and from `keys`.
pub(crate) fn decode_in_place<'a>(
    body: &'a [u8],
    keys: &'a mut String,
) -> Result<RecordBatch<WireRecord<&'a str, &'a [u8]>>, Malformed> {
    let (batch, all_keys) = unpack(body)?;
    *keys = all_keys;
    let keys = &*keys;

    resolve(batch, |range| keys.get(range), |value| value)
}

/// A batch whose keys are ranges of one string.
type Unpacked<'a> = RecordBatch<WireRecord<Range<usize>, &'a [u8]>>;

fn unpack(body: &[u8]) -> Result<(Unpacked<'_>, String), Malformed> {
    let packed: PackedBatch<'_> = codec::decode(body)?;
    let mut rest: &[u8] = packed.records;

    let records_max = rest.len() / MEAN_LEN_MIN;
    let mut records = Vec::with_capacity(records_max / EXPECTED_LEN_FACTOR);
    let mut keys = Vec::with_capacity(rest.len());
    let mut numbers = Numbers::default();
    let mut previous_key = 0..0;

    while !rest.is_empty() {
        if records.len() == records_max {
            return Err(Malformed("more packed records than their size allows"));
        }

        let header = take(&mut rest, RECORD_HEADER_LEN)?;
        let &[flags, prefix] = header else {
            return Err(TRUNCATED);
        };
        for (index, number) in numbers.iter_mut().enumerate() {
            let has_usual_step = flags & (1 << index) == 0;
            let step = if has_usual_step {
                STEPS[index]
            } else {
                take_step(&mut rest)?
            };
            *number = number.wrapping_add(step);
        }
        let [seq, version, timestamp_ms, ttl_ms, key_len, value_len] = numbers;

        let fits_both_keys =
            usize::from(prefix) <= previous_key.len() && u64::from(prefix) <= key_len;
        if prefix > PREFIX_MAX || !fits_both_keys {
            return Err(BAD_KEY);
        }

        // The key is a prefix of the previous key, followed by its own suffix.
        let suffix = take(&mut rest, key_len - u64::from(prefix))?;
        keys.extend_from_within(previous_key.start..previous_key.start + usize::from(prefix));
        keys.extend_from_slice(suffix);
        let key = previous_key.end..keys.len();
        previous_key = key.clone();

        let value = take(&mut rest, value_len)?;
        let has_ttl = flags & HAS_TTL != 0;
        records.push(WireRecord {
            seq,
            key,
            version,
            timestamp_ms,
            deleted: flags & DELETED != 0,
            ttl_ms: has_ttl.then_some(ttl_ms),
            value,
            proof: &[],
        });
    }

    let keys = String::from_utf8(keys).map_err(|_| BAD_KEY)?;
    let batch = RecordBatch {
        state_type: packed.state_type,
        source: packed.source,
        epoch: packed.epoch,
        records,
        carried: packed.carried,
    };
    Ok((batch, keys))
}

/// Converts the key range and the value of each record to their final types.
fn resolve<'a, K, B: Default>(
    batch: Unpacked<'a>,
    to_key: impl Fn(Range<usize>) -> Option<K>,
    to_value: impl Fn(&'a [u8]) -> B,
) -> Result<RecordBatch<WireRecord<K, B>>, Malformed> {
    // Collected in place, if the sizes allow it.
    let records = batch.records.into_iter().map(|record| {
        let key = to_key(record.key.clone()).ok_or(BAD_KEY)?;
        Ok(record.with_parts(key, to_value(record.value), B::default()))
    });
    let records = records.collect::<Result<_, _>>()?;

    Ok(RecordBatch {
        state_type: batch.state_type,
        source: batch.source,
        epoch: batch.epoch,
        records,
        carried: batch.carried,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn record(seq: u64, key: &str, value: Vec<u8>) -> WireRecord {
        WireRecord {
            seq,
            key: key.into(),
            version: seq,
            timestamp_ms: 5,
            deleted: false,
            ttl_ms: None,
            value: value.into(),
            proof: Bytes::new(),
        }
    }

    fn batch(records: Vec<WireRecord>) -> RecordBatch {
        let state_type = TypeName {
            name: "routes".into(),
            per_node: false,
        };
        RecordBatch {
            state_type,
            source: NodeId::new("a").unwrap(),
            epoch: 7,
            records,
            carried: vec![(1, 2)],
        }
    }

    fn sample_batch(value_len: usize) -> RecordBatch {
        let records = (0..100)
            .map(|seq| record(seq, &format!("{seq:016x}"), vec![1; value_len]))
            .collect();
        batch(records)
    }

    fn packed_parts(batch: &RecordBatch) -> Option<Bytes> {
        let mut packet = Packet::new();
        let was_packed = push(&mut packet, batch);
        was_packed.then(|| packet.into_parts())
    }

    /// A body with these packed bytes, and a field of a later version.
    fn body_with(records: &[u8]) -> Bytes {
        let batch = batch(Vec::new());
        let records = serde_bytes::Bytes::new(records);
        let fields = (
            batch.state_type,
            batch.source,
            batch.epoch,
            records,
            batch.carried,
            "later",
        );

        codec::encode(&fields).into()
    }

    prop_compose! {
        fn any_record()(
            [seq, version, timestamp_ms] in any::<[u64; 3]>(),
            deleted in any::<bool>(),
            ttl_ms in any::<Option<u64>>(),
            value in any::<Vec<u8>>(),
            key in "(k{70})?[aäö]{0,4}",
        ) -> WireRecord {
            WireRecord { version, timestamp_ms, deleted, ttl_ms, ..record(seq, &key, value) }
        }
    }

    #[test]
    fn any_records_round_trip() {
        let any_records = prop::collection::vec(any_record(), 0..20);

        proptest!(ProptestConfig::with_cases(32), |(records in any_records)| {
            let body = body_with(&pack(&records));
            prop_assert_eq!(decode(&body), Ok(batch(records)));
        });
    }

    #[test]
    fn the_packed_bytes_are_as_specified() {
        let second = WireRecord {
            ttl_ms: Some(64),
            timestamp_ms: 4,
            ..record(2, "ac", vec![8])
        };

        assert_eq!(
            pack(&[record(1, "ab", vec![7]), second]),
            b"\x34\0\x0a\x04\x02ab\x07\x8c\x01\x01\x80\x01c\x08"
        );
    }

    #[test]
    fn signed_short_and_tiny_runs_stay_unpacked() {
        let mut signed = sample_batch(32);
        signed.records[99].proof = Bytes::from_static(b"proof");
        let mut short = sample_batch(32);
        short.records.truncate(RECORDS_MIN - 1);
        let tiny = sample_batch(1);

        assert_eq!(packed_parts(&signed), None);
        assert_eq!(packed_parts(&short), None);
        assert_eq!(packed_parts(&tiny), None);

        let packed_len = packed_parts(&sample_batch(32)).unwrap().len();
        let record_len_max = 36; // a value of 32 bytes, and 4 for everything else
        assert!(packed_len < 100 * record_len_max);
    }

    #[test]
    fn malformed_runs_are_refused() {
        let split_character = b"\x30\0\x02\x0a\xc3value\0\0\xa4value";
        let malformed_runs = [
            &[0; 64][..],
            &[0xff; 64],
            b"\x10\x01\x10abcdefg",
            b"\x20\0\x7eshort",
            split_character,
        ];
        for bytes in malformed_runs {
            assert!(decode(&body_with(bytes)).is_err(), "{bytes:x?}");
        }

        let valid = pack(&sample_batch(9).records);
        proptest!(|(index in 0..valid.len(), flipped_bits in 1..=u8::MAX)| {
            let mut bytes = valid.clone();
            bytes[index] ^= flipped_bits;
            prop_assert_ne!(decode(&body_with(&bytes)), Ok(sample_batch(9)));
        });
    }
}
