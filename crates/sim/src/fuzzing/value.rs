//! Differential fuzzing of value validation, against a naive MessagePack reader and rmp-serde.

use std::{collections::BTreeMap, fmt};

use phalanx_proto::{
    types::state::Value,
    wire::{codec, limits},
};
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{IgnoredAny, MapAccess, SeqAccess, Visitor},
    ser::{SerializeMap as _, SerializeSeq as _},
};

/// Checks that the validation and both readers accept exactly one value of bounded depth, and that
/// they decode it to the same result.
pub(super) fn value(bytes: &[u8]) {
    let result = limits::check_value(bytes);
    let reference = read(bytes, limits::VALUE_DEPTH_MAX);
    let is_single_value = reference.as_ref().is_some_and(|(_, rest)| rest.is_empty());
    let is_valid = is_single_value && bytes.len() <= limits::VALUE_LEN_MAX;
    assert_eq!(result.is_ok(), is_valid, "{result:?}, {reference:?}");

    // The scanner and the reference reader must find the same end at other depth limits too.
    for depth in [0, 1, 12] {
        let scanned_len = limits::scan(bytes, depth).ok();
        let reference_len = read(bytes, depth).map(|(_, rest)| bytes.len() - rest.len());
        assert_eq!(scanned_len, reference_len, "depth {depth}");
    }

    let is_valid_message = codec::decode::<IgnoredAny>(bytes).is_ok();
    let validated = Value::from_bytes(bytes.to_vec());
    let (Ok(value), Some((tree, _))) = (validated, reference) else {
        assert!(!is_valid_message, "an invalid value passes as a message");
        return;
    };

    assert_eq!(value.as_bytes(), bytes);
    compare_with_rmp_serde(&value, &tree);
    decode_common_types(&value);
}

/// Checks that rmp-serde accepts a valid value, and decodes it as the reference reader does.
fn compare_with_rmp_serde(value: &Value, reference: &Tree) {
    let skipped = rmp_serde::from_slice::<IgnoredAny>(value.as_bytes());
    assert!(skipped.is_ok(), "rmp-serde cannot skip a valid value");

    let Ok(tree) = value.decode::<Tree>() else {
        return;
    };
    if reference.is_unambiguous() {
        assert_eq!(&tree, reference, "the readers disagree");
    }

    let encoded = Value::encode(&tree).expect("a decoded value can be encoded");
    assert_eq!(encoded.decode::<Tree>().ok(), Some(tree), "no round trip");
}

/// Decodes into common user types, which may fail but must not panic.
fn decode_common_types(value: &Value) {
    let _ = value.decode::<String>();
    let _ = value.decode::<u64>();
    let _ = value.decode::<(i8, f32, Option<char>)>();
    let _ = value.decode::<Vec<u8>>();
    let _ = value.decode::<serde_bytes::ByteBuf>();
    let _ = value.decode::<BTreeMap<String, Vec<Option<u16>>>>();
    let _ = value.decode::<phalanx_proto::NodeId>();
    let _ = value.decode::<phalanx_proto::types::state::SyncableState>();
    let _ = value.decode::<std::net::SocketAddr>();
    let _ = value.decode::<std::time::Duration>();
}

/// A value of any shape.
#[derive(Clone, Debug, PartialEq)]
enum Tree {
    Nil,
    Bool(bool),
    Integer(i128),
    /// Stored as bits, so that NaN equals itself.
    Float(u64),
    Text(String),
    Bytes(Vec<u8>),
    List(Vec<Self>),
    Map(Vec<(Self, Self)>),
    /// Invalid UTF-8 or an extension type, on which readers differ.
    Ambiguous,
}

impl Tree {
    fn is_unambiguous(&self) -> bool {
        match self {
            Self::Ambiguous => false,
            Self::List(items) => items.iter().all(Self::is_unambiguous),
            Self::Map(pairs) => pairs
                .iter()
                .all(|(key, value)| key.is_unambiguous() && value.is_unambiguous()),
            _ => true,
        }
    }
}

/// The reference reader: returns the first value in `bytes` and the rest. The comments give the
/// names of the formats in the MessagePack specification. Within a family of formats, the width of
/// the number or length doubles from each marker to the next.
fn read(bytes: &[u8], depth: usize) -> Option<(Tree, &[u8])> {
    /// The byte that precedes the data of an extension.
    const EXT_TYPE_LEN: u64 = 1;

    let (marker, rest) = bytes.split_first()?;

    let (tree, rest) = match marker {
        // positive and negative fixint
        0x00..=0x7f => (Tree::Integer((*marker).into()), rest),
        0xe0..=0xff => (Tree::Integer(marker.cast_signed().into()), rest),
        // fixmap, fixarray and fixstr, whose markers contain the length
        0x80..=0x8f => return read_map(rest, u64::from(marker - 0x80), depth),
        0x90..=0x9f => return read_list(rest, u64::from(marker - 0x90), depth),
        0xa0..=0xbf => read_text(rest, u64::from(marker - 0xa0))?,
        // nil, the marker that is never used, false and true
        0xc0 => (Tree::Nil, rest),
        0xc1 => return None,
        0xc2 => (Tree::Bool(false), rest),
        0xc3 => (Tree::Bool(true), rest),
        // bin 8 to 32
        0xc4..=0xc6 => {
            let (len, rest) = read_number(rest, 1 << (marker - 0xc4))?;
            let (body, rest) = take(rest, len)?;
            (Tree::Bytes(body.to_vec()), rest)
        }
        // ext 8 to 32
        0xc7..=0xc9 => {
            let (len, rest) = read_number(rest, 1 << (marker - 0xc7))?;
            let (_, rest) = take(rest, EXT_TYPE_LEN + len)?;
            (Tree::Ambiguous, rest)
        }
        // float 32
        0xca => {
            let (bits, rest) = read_number(rest, 4)?;
            let bits = u32::try_from(bits).ok()?;
            let float = f64::from(f32::from_bits(bits));
            (Tree::Float(float.to_bits()), rest)
        }
        // float 64
        0xcb => {
            let (bits, rest) = read_number(rest, 8)?;
            (Tree::Float(bits), rest)
        }
        // uint 8 to 64
        0xcc..=0xcf => {
            let (number, rest) = read_number(rest, 1 << (marker - 0xcc))?;
            (Tree::Integer(number.into()), rest)
        }
        // int 8 to 64
        0xd0..=0xd3 => {
            let width = 1 << (marker - 0xd0);
            let (number, rest) = read_number(rest, width)?;
            let used_bits = u64::from(u8::BITS) * width;
            let unused_bits = u64::from(u64::BITS) - used_bits;
            let sign_extended = (number << unused_bits).cast_signed() >> unused_bits;
            (Tree::Integer(sign_extended.into()), rest)
        }
        // fixext 1 to 16
        0xd4..=0xd8 => {
            let len = 1 << (marker - 0xd4);
            let (_, rest) = take(rest, EXT_TYPE_LEN + len)?;
            (Tree::Ambiguous, rest)
        }
        // str 8 to 32
        0xd9..=0xdb => {
            let (len, rest) = read_number(rest, 1 << (marker - 0xd9))?;
            read_text(rest, len)?
        }
        // array 16 and 32
        0xdc | 0xdd => {
            let (count, rest) = read_number(rest, 2 << (marker - 0xdc))?;
            return read_list(rest, count, depth);
        }
        // map 16 and 32
        0xde | 0xdf => {
            let (count, rest) = read_number(rest, 2 << (marker - 0xde))?;
            return read_map(rest, count, depth);
        }
    };

    Some((tree, rest))
}

fn read_list(mut rest: &[u8], count: u64, depth: usize) -> Option<(Tree, &[u8])> {
    let mut items = Vec::new();
    for _ in 0..count {
        let inner_depth = depth.checked_sub(1)?;
        let (item, after_item) = read(rest, inner_depth)?;
        items.push(item);
        rest = after_item;
    }
    Some((Tree::List(items), rest))
}

fn read_map(mut rest: &[u8], count: u64, depth: usize) -> Option<(Tree, &[u8])> {
    let mut pairs = Vec::new();
    for _ in 0..count {
        let inner_depth = depth.checked_sub(1)?;
        let (key, after_key) = read(rest, inner_depth)?;
        let (value, after_value) = read(after_key, inner_depth)?;
        pairs.push((key, value));
        rest = after_value;
    }
    Some((Tree::Map(pairs), rest))
}

fn read_text(rest: &[u8], len: u64) -> Option<(Tree, &[u8])> {
    let (body, rest) = take(rest, len)?;
    let tree = match std::str::from_utf8(body) {
        Ok(text) => Tree::Text(text.into()),
        Err(_) => Tree::Ambiguous,
    };
    Some((tree, rest))
}

/// Reads a big-endian number of `width` bytes.
fn read_number(rest: &[u8], width: u64) -> Option<(u64, &[u8])> {
    let (bytes, rest) = take(rest, width)?;
    let number = bytes
        .iter()
        .fold(0, |number, byte| number << 8 | u64::from(*byte));
    Some((number, rest))
}

fn take(rest: &[u8], len: u64) -> Option<(&[u8], &[u8])> {
    let len = usize::try_from(len).ok()?;
    rest.split_at_checked(len)
}

impl<'de> Deserialize<'de> for Tree {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TreeVisitor)
    }
}

struct TreeVisitor;

impl<'de> Visitor<'de> for TreeVisitor {
    type Value = Tree;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E>(self) -> Result<Tree, E> {
        Ok(Tree::Nil)
    }

    fn visit_none<E>(self) -> Result<Tree, E> {
        Ok(Tree::Nil)
    }

    fn visit_bool<E>(self, flag: bool) -> Result<Tree, E> {
        Ok(Tree::Bool(flag))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Tree, E> {
        Ok(Tree::Integer(number.into()))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Tree, E> {
        Ok(Tree::Integer(number.into()))
    }

    fn visit_f32<E>(self, number: f32) -> Result<Tree, E> {
        Ok(Tree::Float(f64::from(number).to_bits()))
    }

    fn visit_f64<E>(self, number: f64) -> Result<Tree, E> {
        Ok(Tree::Float(number.to_bits()))
    }

    fn visit_str<E>(self, text: &str) -> Result<Tree, E> {
        Ok(Tree::Text(text.into()))
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Tree, E> {
        Ok(Tree::Bytes(bytes.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Tree, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = seq.next_element()? {
            items.push(item);
        }
        Ok(Tree::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Tree, A::Error> {
        let mut pairs = Vec::new();
        while let Some(pair) = map.next_entry()? {
            pairs.push(pair);
        }
        Ok(Tree::Map(pairs))
    }
}

impl Serialize for Tree {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Nil | Self::Ambiguous => serializer.serialize_unit(),
            Self::Bool(flag) => serializer.serialize_bool(*flag),
            Self::Integer(number) => match u64::try_from(*number) {
                Ok(number) => serializer.serialize_u64(number),
                Err(_) => serializer.serialize_i64(i64::try_from(*number).unwrap_or(i64::MIN)),
            },
            Self::Float(bits) => serializer.serialize_f64(f64::from_bits(*bits)),
            Self::Text(text) => serializer.serialize_str(text),
            Self::Bytes(bytes) => serializer.serialize_bytes(bytes),
            Self::List(items) => {
                let mut seq = serializer.serialize_seq(Some(items.len()))?;
                for item in items {
                    seq.serialize_element(item)?;
                }
                seq.end()
            }
            Self::Map(pairs) => {
                let mut map = serializer.serialize_map(Some(pairs.len()))?;
                for (key, value) in pairs {
                    map.serialize_entry(key, value)?;
                }
                map.end()
            }
        }
    }
}
