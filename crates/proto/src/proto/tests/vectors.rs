//! The test vectors of the protocol specification: the hashes that nodes compare, the bytes that
//! they sign, and the packets of wire version 2. Changing one splits a cluster.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::{
    proto::{
        Output, Protocol, Signed, Time, derive_hash_key,
        membership::{
            detection::schedule::Schedule,
            table::members::{Member, Members},
        },
        store::{Store, StoreConfig},
        testing::{
            support::{at, connect, core_with, drain, id},
            vectors::{EPOCH, VERSION, as_sent, assert_vector, routes, sample_record},
        },
    },
    types::state::StateType,
    wire::{
        Packet, codec,
        later_version::with_more_fields,
        message::{ClaimBody, Nack, RecordBatch, SignedClaim, WireRecord, kind},
        packed,
    },
};

/// A table with the one member of the golden claim.
fn members() -> Members {
    let body = ClaimBody {
        node_id: id("lb-1"),
        epoch: EPOCH,
        incarnation: 3,
        left: false,
        address: ([10, 0, 0, 1], 7_946).into(),
        zone: Some("fra".into()),
        tags: BTreeMap::from([("rack".into(), "r1".into())]),
        declines_jobs: false,
    };

    let encoded = codec::encode(&body).into();
    let signed = SignedClaim {
        body: encoded,
        signature: Bytes::new(),
        chain_hash: 0,
        chain: None,
    };

    let mut members = Members::new(id("lb-1"), derive_hash_key("edge"));
    let ring_position = 0;
    let wall_ms = 0;
    let member = Member::new(body, &signed, ring_position, Time::ZERO, wall_ms);
    members.insert(member, Time::ZERO);
    members
}

/// A store with one record.
fn store() -> Store {
    let mut store = Store::new(StoreConfig {
        local_id: id("lb-2"),
        epoch: EPOCH,
        started_ms: EPOCH,
        tombstone_ttl: std::time::Duration::from_secs(1),
        max_batch_size: 1,
        disabled: BTreeSet::new(),
        signed: Signed::None,
        hash_key: derive_hash_key("edge"),
        index_key: (3, 4),
        size_limit: usize::MAX,
    });

    merge_sample(&mut store, &StateType::shared("routes"));
    store
}

fn merge_sample(store: &mut Store, state_type: &StateType) {
    let batch = RecordBatch::new(state_type, &id("lb-1"), EPOCH, vec![sample_record()]);
    let outcome = store.merge(&batch, at(0), &mut Vec::new());
    assert_eq!(outcome.accepted, 1);
}

#[test]
fn the_hashes_of_the_specification_are_those_that_nodes_compute() {
    let page = include_str!("../../../../../docs/internals/protocol.md");
    let key = derive_hash_key("edge");
    let (members, store) = (members(), store());

    for value in [
        format!("({:#018x}, {:#018x})", key.0, key.1),
        format!("{:#018x}", members.position_of(&id("lb-1"))),
        format!("{:#018x}", members.position_of(&id("lb-2"))),
        format!("{:#018x}", members.hash()),
        format!("{:#018x}", store.digest(&StateType::shared("routes"))),
        format!("{:#018x}", store.digest_all(&BTreeSet::new())),
        schedule_steps(key, 5, 4),
        schedule_steps(key, 100, 2),
    ] {
        assert!(
            page.contains(&format!("| `{value}` |")),
            "docs/internals/protocol.md is missing {value}"
        );
    }
}

/// The steps of the probe schedule in the first eight periods, as the specification prints them.
fn schedule_steps(key: (u64, u64), nodes: usize, reach: usize) -> String {
    let mut schedule = Schedule::new(key);
    let mut steps = Vec::new();
    for period in 0..8 {
        let step = schedule.step(period, nodes, reach).unwrap();
        steps.push(step.to_string());
    }
    steps.join(" ")
}

#[test]
fn a_packed_batch_has_the_specified_bytes() {
    let mut records: Vec<_> = (1..=16)
        .map(|seq| WireRecord {
            seq,
            key: format!("/api/{seq:02}").into(),
            version: VERSION + seq,
            timestamp_ms: EPOCH,
            value: Bytes::from_static(b"\xa810.0.0.1"),
            ..sample_record()
        })
        .collect();

    // The last two records show the remaining flags, and negative differences.
    records[14].timestamp_ms -= 1;
    records[14].ttl_ms = Some(30_000);
    records[15].deleted = true;
    records[15].value = Bytes::new();

    let mut packet = Packet::new();
    let was_packed = packed::push(&mut packet, &routes(records));

    assert!(was_packed);
    assert_vector("packed", &as_sent(packet));
}

#[test]
fn the_specified_unknown_fields_are_skipped() {
    let nack = Nack { seq: 1 };
    let body = with_more_fields(&nack);
    let mut packet = Packet::new();
    packet.push_raw(kind::NACK, &[&body]);

    assert_vector("extended", &as_sent(packet));
    assert_eq!(codec::decode(&body), Ok(nack));
}

/// A core with the address that the specification gives both of its nodes.
fn core_at_default_port(name: &str) -> Protocol {
    core_with(name, |config| config.address.set_port(7_946))
}

#[test]
fn an_opening_of_257_types_has_the_specified_bytes() {
    let mut opener = core_at_default_port("lb-2");
    let mut peer = core_at_default_port("lb-1");

    merge_sample(&mut opener.store, &StateType::shared("backend"));
    for number in 0..256 {
        let name = format!("t{number:03}");
        merge_sample(&mut opener.store, &StateType::shared(name.as_str()));
    }

    // A node that is not synced opens an exchange on each new connection.
    connect(&mut opener, &mut peer, at(0));
    let first_frame = drain(&mut opener)
        .into_iter()
        .find_map(|output| match output {
            Output::Frame { bytes, .. } => Some(bytes),
            _ => None,
        });

    assert_vector("open", &first_frame.unwrap());
}
