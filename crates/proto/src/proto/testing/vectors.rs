//! The samples behind the test vectors of the protocol specification.

use std::fs;

use bytes::Bytes;
use data_encoding::HEXLOWER;

use super::fixtures::{at, connect, core, id};
use crate::{
    types::state::StateType,
    wire::{Packet, RecordBatch, WireRecord},
};

const VECTORS: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../docs/internals/protocol/vectors.txt"
);

pub const EPOCH: u64 = 1_767_225_600_000;
/// The lowest version of a write at `EPOCH`.
pub const VERSION: u64 = 775_736_524_800_000;

pub fn sample_record() -> WireRecord {
    WireRecord {
        seq: 1,
        key: "/api".into(),
        version: 7,
        timestamp_ms: 0,
        deleted: false,
        ttl_ms: None,
        value: Bytes::from_static(b"\xa2up"),
        proof: Bytes::new(),
    }
}

/// Asserts that the specification's `vectors.txt` has these bytes under this name.
#[track_caller]
pub fn assert_vector(name: &str, bytes: &[u8]) {
    let vectors = fs::read_to_string(VECTORS).expect("a clone has the specification");
    let prefix = format!("{name} ");
    let specified = vectors.lines().find_map(|line| line.strip_prefix(&prefix));

    assert_eq!(specified, Some(HEXLOWER.encode(bytes).as_str()), "{name}");
}

pub fn routes(records: Vec<WireRecord>) -> RecordBatch {
    RecordBatch::new(&StateType::shared("routes"), &id("lb-1"), EPOCH, records)
}

/// The bytes of a packet as a node sends it to a connected peer of the same build.
pub fn as_sent(packet: Packet) -> Bytes {
    let mut sender = core("lb-1");
    let mut receiver = core("lb-2");
    connect(&mut sender, &mut receiver, at(0));

    sender.cx.with_version(receiver.id(), packet).into_bytes()
}
