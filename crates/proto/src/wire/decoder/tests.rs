//! Compares the decoder with rmp-serde's. `wire/tests.rs` has the round trips of all messages.

use std::{collections::BTreeMap, net::SocketAddr};

use bytes::Bytes;
use proptest::prelude::*;
use serde::{Deserialize, Serialize, de::IgnoredAny};
use serde_json::Value as Json;

use super::{DEPTH_MAX, Undecodable, from_slice};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Shape {
    Unit,
    Newtype(SocketAddr),
    Tuple(i64, f32),
    Struct {
        text: Option<String>,
        bytes: Bytes,
        list: Vec<bool>,
        map: BTreeMap<u32, u32>,
    },
}

fn shapes(len: u32) -> Vec<Shape> {
    let struct_shape = Shape::Struct {
        text: (len > 0).then(|| "x".repeat(len as usize)),
        bytes: vec![0xc1; len as usize].into(),
        list: (0..len).map(|index| index % 2 == 0).collect(),
        map: (0..len).map(|key| (key, len - key)).collect(),
    };
    let address = "[2001:db8::7]:443".parse().unwrap();

    vec![
        Shape::Unit,
        Shape::Newtype(address),
        Shape::Tuple(-i64::from(len), 0.5),
        struct_shape,
    ]
}

#[test]
fn every_shape_is_read_at_every_width_of_its_length() {
    for len in [0, 15, 16, 31, 32, 255, 256, 65_536] {
        let shapes = shapes(len);
        for bytes in [rmp_serde::to_vec(&shapes), rmp_serde::to_vec_named(&shapes)] {
            assert_eq!(from_slice::<Vec<Shape>>(&bytes.unwrap()).unwrap(), shapes);
        }
    }
}

#[test]
fn every_marker_is_decoded_as_rmp_serde_decodes_it() {
    // Small numbers and short strings are frequent, so that lengths often fit the input.
    let byte = prop_oneof![0_u8..3, 0xa0_u8..0xa3, any::<u8>()];
    proptest!(|(rest in prop::collection::vec(byte, 0..16))| {
        for marker in 0..=u8::MAX {
            let bytes = [&[marker], &rest[..]].concat();
            let actual = from_slice::<Json>(&bytes).ok();
            let expected = rmp_serde::from_slice::<Json>(&bytes).ok();
            prop_assert_eq!(actual, expected);
        }
    });
}

#[test]
fn a_truncated_value_is_refused() {
    let bytes = rmp_serde::to_vec_named(&shapes(16)).unwrap();
    for len in 0..bytes.len() {
        assert_eq!(from_slice::<Vec<Shape>>(&bytes[..len]), Err(Undecodable));
    }
}

#[test]
fn a_variant_name_without_a_map_does_not_consume_the_next_value() {
    assert_eq!(
        from_slice(b"\x81\xa5Tuple\x92\x01\x02"),
        Ok(Shape::Tuple(1, 2.0))
    );
    assert_eq!(
        from_slice::<Shape>(b"\xa5Tuple\x92\x01\x02"),
        Err(Undecodable)
    );
}

#[test]
fn appended_fields_are_skipped() {
    #[derive(Debug, PartialEq, Deserialize)]
    struct OneField {
        first: u8,
    }

    let with_extension = b"\x92\x92\x01\xd4\x05\x00\x07";
    assert_eq!(
        from_slice(with_extension),
        Ok((OneField { first: 1 }, 7_u8))
    );

    assert_eq!(
        from_slice::<OneField>(b"\xdd\xff\xff\xff\xff\x01\x02"),
        Err(Undecodable)
    );
}

#[test]
fn the_nesting_of_untyped_values_is_bounded() {
    for (depth, is_accepted) in [(DEPTH_MAX, true), (DEPTH_MAX + 1, false), (500_000, false)] {
        let bytes = [vec![0x91; depth], vec![0]].concat();
        assert_eq!(from_slice::<Json>(&bytes).is_ok(), is_accepted, "{depth}");
        assert_eq!(
            from_slice::<IgnoredAny>(&bytes).is_ok(),
            is_accepted,
            "{depth}"
        );
    }
}
