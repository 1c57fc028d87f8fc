//! Test vectors for the hashes that nodes compare, as the protocol specification gives them.
//! Changing one splits a cluster.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::{
    StateType,
    proto::{
        Signed, Time, derive_hash_key,
        membership::{
            detection::schedule::Schedule,
            table::members::{Member, Members},
        },
        store::{Store, StoreConfig},
        testing::support::{at, id},
    },
    wire::{
        codec,
        message::{ClaimBody, RecordBatch, SignedClaim, WireRecord},
    },
};

const EPOCH: u64 = 1_767_225_600_000;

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
    });

    let record: WireRecord = WireRecord {
        seq: 1,
        key: "/api".into(),
        version: 7,
        timestamp_ms: 0,
        deleted: false,
        ttl_ms: None,
        value: Bytes::from_static(b"\xa2up"),
        proof: Bytes::new(),
    };
    let batch = RecordBatch {
        state_type: (&StateType::shared("routes")).into(),
        source: id("lb-1"),
        epoch: EPOCH,
        records: vec![record],
        carried: Vec::new(),
    };

    let outcome = store.merge(&batch, at(0), &mut Vec::new());
    assert_eq!(outcome.accepted, 1);
    store
}

#[test]
fn the_hashes_of_the_specification_are_those_that_nodes_compute() {
    let page = include_str!("../../../docs/internals/protocol.md");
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
