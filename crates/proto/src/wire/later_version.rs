//! Encodes wire types for tests as a later version might: with more fields after those of every
//! struct.

#![allow(clippy::unwrap_used, reason = "only tests call this")]

use serde::Serialize;

use crate::wire::{codec, limits::msgpack::scan_header};

/// Two fields: a number, and a map that contains a string, bytes and nil.
const EXTRA_FIELDS: &[u8] = b"\x2a\x81\xa1k\x93\xa1x\xc4\x01\xff\xc0";
const EXTRA_FIELD_COUNT: u8 = 2;
/// The marker of an array with a 16-bit length.
const ARRAY_16: u8 = 0xdc;

pub fn with_more_fields<T: Serialize>(value: &T) -> Vec<u8> {
    let compact = codec::encode(value);
    let named = rmp_serde::to_vec_named(value).unwrap();

    let mut out = Vec::new();
    extend(&mut &compact[..], &mut &named[..], &mut out);
    out
}

/// Copies one value. A struct is an array in the `compact` encoding and a map in the `named` one.
fn extend(compact: &mut &[u8], named: &mut &[u8], out: &mut Vec<u8>) {
    let (header, children) = take_header(compact);
    let (named_header, _) = take_header(named);

    let is_struct = header != named_header;
    if !is_struct {
        out.extend(header);
        for _ in 0..children {
            extend(compact, named, out);
        }
        return;
    }

    let mut fields = Vec::new();
    let mut keys = Vec::new();
    for _ in 0..children {
        // A key is a short string, whose first byte is its marker.
        let (key, _) = take_header(named);
        keys.push(str::from_utf8(&key[1..]).unwrap());
        extend(compact, named, &mut fields);
    }

    // Only the last field can be omitted. Its default must be written out before further fields
    // follow: a record's empty proof, a claim's `false`, or a hello's `Signed::None`.
    let omitted_field: &[u8] = match keys[..] {
        [.., "ttl_ms", "value"] => b"\xc4\x00",
        [.., "left", "address", "zone", "tags"] => b"\xc2",
        ["claim", .., "disabled"] => b"\xa1n",
        _ => b"",
    };

    let mut field_count = u8::try_from(children).unwrap() + EXTRA_FIELD_COUNT;
    if !omitted_field.is_empty() {
        field_count += 1;
    }

    out.extend([ARRAY_16, 0, field_count]);
    out.extend(fields);
    out.extend(omitted_field);
    out.extend(EXTRA_FIELDS);
}

/// Consumes a scalar, or the header of an array or map, and returns it with its number of children.
fn take_header<'a>(bytes: &mut &'a [u8]) -> (&'a [u8], u64) {
    let (end, children) = scan_header(bytes, 0).unwrap();
    (bytes.split_off(..end).unwrap(), children)
}
