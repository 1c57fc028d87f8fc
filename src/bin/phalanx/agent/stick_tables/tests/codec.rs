//! Properties of the codec, and of a session that is fed arbitrary bytes.

use phalanx::NodeId;
use proptest::{collection::vec, option, prelude::*};

use super::fleet::{HELLO, layout};
use crate::agent::stick_tables::{
    aggregator::Aggregator,
    codec::{EntryUpdate, PeerMessage, PeerProtocolError, PeerWriter, decode, decode_hello},
    layout::{DATA_TYPES, SERVER_KEY, STRING_KEY_TYPE, StoredType, TableLayout},
    session::TABLES_MAX,
};

const CONNECTION_ID: u64 = 0;

/// Numbers of every encoded length, and those around the greatest that fits into one byte.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![
        (any::<u64>(), 0..64).prop_map(|(bits, shift)| bits >> shift),
        238..242_u64,
        Just(u64::MAX)
    ]
}

fn table() -> impl Strategy<Value = TableLayout> {
    // Each key type with its length: integer, IPv4, IPv6, string and binary.
    let key = prop::sample::select(&[(2, 4), (4, 4), (5, 16), (STRING_KEY_TYPE, 300), (7, 9)]);
    (key, any::<[u32; 3]>(), 1..4_u8).prop_map(|(key, numbers, elements)| {
        let (key_type, key_len) = key;
        let [bits, expire, period] = numbers;
        let types = (0..DATA_TYPES)
            .filter(|id| bits & (1 << id) != 0)
            .map(|id| stored_type(id, elements, period))
            .filter(|stored| stored.is_summed())
            .collect();

        TableLayout {
            name: "/t".into(),
            key_type,
            key_len,
            expire,
            types,
        }
    })
}

/// The data type `id`, with `elements` if it is an array and `period` if it is a rate.
fn stored_type(id: u8, elements: u8, period: u32) -> StoredType {
    let scalar = StoredType {
        id,
        elements: 1,
        period: 0,
    };
    StoredType {
        id,
        elements: if scalar.is_array() { elements } else { 1 },
        period: if scalar.is_rate() { period } else { 0 },
    }
}

fn table_and_update() -> impl Strategy<Value = (TableLayout, EntryUpdate)> {
    table().prop_flat_map(|table| {
        let key_len_min = if table.key_type == STRING_KEY_TYPE {
            0
        } else {
            table.key_len
        };
        let key = vec(any::<u8>(), key_len_min..=table.key_len);

        let width: usize = table.types.iter().map(|stored| stored.width()).sum();
        let numbers = vec(number(), width);

        let id = option::of(any::<u32>());
        let lifetime = option::of(any::<u32>());
        let fields = (id, lifetime, key, numbers);
        let update = fields.prop_map(|(id, lifetime, key, numbers)| EntryUpdate {
            id,
            lifetime,
            key: key.into(),
            numbers,
        });
        (Just(table), update)
    })
}

fn aggregator() -> Aggregator {
    let run_id = 1;
    let max_keys = 10;
    Aggregator::new(NodeId::new("lb-1").unwrap(), run_id, max_keys)
}

proptest! {
    #[test]
    fn messages_survive_encoding_and_any_split(
        (table, update) in table_and_update(), id in number(), chunk_len in 1..50_usize,
    ) {
        let mut writer = PeerWriter::default();
        writer.define(id, &table);
        let update_id = 7;
        writer.ack(id, update_id);
        writer.update(&table, &update);

        let mut buffer = Vec::new();
        let mut messages = Vec::new();
        for chunk in writer.bytes.chunks(chunk_len) {
            buffer.extend(chunk);
            let mut input = &buffer[..];
            while let Some(message) = decode(&mut input, Some(&table)).unwrap() {
                messages.push(message);
            }
            buffer = input.into();
        }

        let expected = [
            PeerMessage::Define(id, table),
            PeerMessage::Other,
            PeerMessage::Update(update),
        ];
        prop_assert!(buffer.is_empty());
        prop_assert_eq!(messages, expected);
    }

    #[test]
    fn damaged_input_is_refused_or_answered_with_valid_messages(
        (table, update) in table_and_update(), damage in vec(any::<(usize, u8)>(), 0..3),
    ) {
        let mut writer = PeerWriter::default();
        writer.define(1, &TableLayout { name: "/t_fleet".into(), ..table.clone() });
        writer.define(2, &table);
        writer.update(&table, &update);
        for (position, byte) in damage {
            let position = position % writer.bytes.len();
            writer.bytes[position] = byte;
        }

        let mut aggregator = aggregator();
        let received_at = 0;
        let bytes = [HELLO, &writer.bytes].concat();
        let received = aggregator.receive(CONNECTION_ID, &bytes, received_at);
        if received.is_ok() {
            let now = 20;
            let is_member = |_: &NodeId| true;
            aggregator.tick(is_member, now);
            let answer = aggregator.transmit(CONNECTION_ID, now);

            let mut input = answer.strip_prefix(b"200\n").unwrap();
            let mut current = None;
            while let Some(message) = decode(&mut input, current.as_ref()).unwrap() {
                if let PeerMessage::Define(_, table) = message {
                    current = Some(table);
                }
            }
            prop_assert!(input.is_empty());
        }
    }
}

#[test]
fn servers_tags_and_unknown_data_types_are_skipped() {
    // `server_id`, `gpt0`, `gpc0`, `server_key`, `http_fail_cnt`, and an unknown type.
    let types = [0, 1, 2, SERVER_KEY, 20, 40].map(|id| stored_type(id, 1, 0));
    let declared = TableLayout {
        types: types.into(),
        ..layout("/t")
    };
    let mut writer = PeerWriter::default();
    writer.define(1, &declared);
    let Ok(Some(PeerMessage::Define(_, table))) = decode(&mut &writer.bytes[..], None) else {
        panic!("expected a definition")
    };

    // An update with a value for each type. Only `gpc0` and `http_fail_cnt` are summed.
    let bytes = [
        &[10, 129, 15][..],  // class, type and length of the message
        &[0, 0, 0, 1],       // the key
        &[8],                // server_id
        &[9],                // gpt0
        &[0xf4, 0x94, 0x01], // gpc0: 0x1234
        &[3, 1, 1, b'a'],    // server_key
        &[5],                // http_fail_cnt
        &[77],               // the unknown type
    ]
    .concat();
    let Ok(Some(PeerMessage::Update(update))) = decode(&mut &bytes[..], Some(&table)) else {
        panic!("expected an update")
    };
    assert_eq!(update.numbers, [0x1234, 5]);
}

#[test]
fn a_hello_is_read_only_when_it_is_complete() {
    for len in 0..HELLO.len() {
        assert_eq!(decode_hello(&mut &HELLO[..len]), Ok(None));
    }
    assert_eq!(decode_hello(&mut &HELLO[..]), Ok(Some("haproxy".into())));
}

#[test]
fn each_kind_of_bad_input_is_refused() {
    let after_hello = |bytes: &[u8]| [HELLO, bytes].concat();
    let mut too_many_tables = PeerWriter::default();
    for id in 0..=TABLES_MAX as u64 {
        too_many_tables.define(id, &layout(&format!("/t{id}")));
    }

    for (bytes, expected) in [
        (b"GET /".to_vec(), PeerProtocolError::Hello),
        (b"HAProxyS 3.0\n".to_vec(), PeerProtocolError::Hello),
        (b"HAProxyS 2.1".repeat(100), PeerProtocolError::Hello),
        (
            b"HAProxyS 2.1\nphalanx\n\x1b[2J 1 1\n".to_vec(),
            PeerProtocolError::Name,
        ),
        // a body that is too long
        (
            after_hello(&[10, 130, 255, 255, 127]),
            PeerProtocolError::Invalid,
        ),
        (after_hello(&[255; 20]), PeerProtocolError::Invalid), // an endless number
        (after_hello(&[10, 129, 0]), PeerProtocolError::Invalid), // an update without a table
        // a definition that ends within the table's name
        (
            after_hello(&[10, 130, 2, 1, 9]),
            PeerProtocolError::Truncated,
        ),
        (after_hello(&[1, 0]), PeerProtocolError::Refused), // HAProxy's error message
        (
            after_hello(&too_many_tables.bytes),
            PeerProtocolError::TooManyTables,
        ),
    ] {
        let now = 0;
        let received = aggregator().receive(CONNECTION_ID, &bytes, now);
        assert_eq!(received, Err(expected), "{bytes:?}");
    }
}
