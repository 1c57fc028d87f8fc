//! Stores must converge even if malicious sources send them different records under one dot
//! (source, epoch and sequence number).

use bytestring::ByteString;
use proptest::prelude::*;

use super::{model::*, tombstone_gc::GcWorld};
use crate::{
    proto::{
        store::*,
        testing::{cases, support::id},
    },
    wire::message::{RecordBatch, TypeName, WireRecord},
};

/// A batch from one of two malicious sources, and a bit mask of the stores that receive it.
fn malicious_batch() -> impl Strategy<Value = (RecordBatch, u8)> {
    // Whether the record is deleted, and its time to live. Permanent records are twice as likely.
    let lifetime = prop::sample::select(vec![
        (false, None),
        (false, None),
        (false, Some(u64::MAX)),
        (true, None),
    ]);
    let record_fields = (1..4_u64, 0..3_u8, 1..4_u64, lifetime, 0..3_u64);
    let record = record_fields.prop_map(|fields| {
        let (seq, key, version, lifetime, number) = fields;
        let (deleted, ttl_ms) = lifetime;
        WireRecord {
            version,
            deleted,
            ttl_ms,
            value: if deleted { Bytes::new() } else { value(number) },
            ..permanent_record(seq, &key.to_string(), number)
        }
    });
    let records = prop::collection::vec(record, 1..4);
    let source = prop::sample::select(vec!["x", "y"]);

    let batch_fields = (any::<bool>(), source, records, any::<u8>());
    batch_fields.prop_map(|(per_node, source, records, receiver_mask)| {
        let batch = batch_from(source, &type_for(per_node), records);
        (batch, receiver_mask)
    })
}

fn permanent_record(seq: u64, key: &str, number: u64) -> WireRecord {
    WireRecord {
        seq,
        key: ByteString::from(key),
        version: 1,
        timestamp_ms: 0,
        deleted: false,
        ttl_ms: None,
        value: value(number),
        proof: Bytes::new(),
    }
}

fn batch_from(source: &str, state_type: &StateType, records: Vec<WireRecord>) -> RecordBatch {
    RecordBatch {
        state_type: TypeName::from(state_type),
        source: id(source),
        epoch: 1,
        records,
        carried: Vec::new(),
    }
}

/// Merges records of the source `x`.
fn merge_records(store: &mut Store, state_type: &StateType, records: Vec<WireRecord>) {
    let batch = batch_from("x", state_type, records);
    store.merge(&batch, now_at(0), &mut Vec::new());
}

#[test]
fn stores_converge_despite_duplicate_dots() {
    let batches = prop::collection::vec(malicious_batch(), 0..12);

    proptest!(ProptestConfig::with_cases(cases::count(512)), |(batches in batches, order: u64)| {
        let mut world = GcWorld::new();
        let has_expiring = batches.iter().any(|(batch, _)| has_expiring_record(batch));
        for (batch, receiver_mask) in batches {
            for receiver in nodes_in(receiver_mask) {
                world.stores[receiver].merge(&batch, now_at(0), &mut Vec::new());
            }
        }

        world.converge(order);

        for store in &world.stores {
            store.check();

            // Two expiring records may differ until they expire.
            prop_assert!(has_expiring || view_of(store) == view_of(&world.stores[0]));
            for state_type in [shared_type(), per_node_type()] {
                prop_assert_eq!(store.digest(&state_type), world.stores[0].digest(&state_type));
            }
        }
    });
}

fn has_expiring_record(batch: &RecordBatch) -> bool {
    batch.records.iter().any(|record| record.ttl_ms.is_some())
}

#[test]
fn a_duplicate_dot_resends_one_block_and_not_the_whole_store() {
    let mut a = store("a");
    let mut b = store("b");
    merge_records(&mut a, &shared_type(), records_with_one_variant(1));
    merge_records(&mut b, &shared_type(), records_with_one_variant(2));

    let peer_vector = a.vector(&shared_type());
    let peer_stored = a.stored_dots_and_hashes(&shared_type());
    let peer = PeerReplica {
        id: &id("a"),
        epoch: 1,
        vector: &peer_vector,
        stored: &peer_stored,
    };
    let deleted_if_before_ms = None;

    let mut next_page = Some(0);
    let mut resent_count = 0;
    while let Some(first_slot) = next_page {
        let page = b.missing_despite_known_dots(
            &shared_type(),
            peer,
            deleted_if_before_ms,
            first_slot,
            usize::MAX,
            now_at(0),
        );
        for batch in page.batches {
            resent_count += batch.records.len();
            a.merge_known_dots(&batch, now_at(0), &mut Vec::new());
        }
        next_page = page.next;
    }

    let dots_per_block = 256;
    assert!(
        (1..=dots_per_block).contains(&resent_count),
        "{resent_count} of 10,000"
    );
    assert_eq!(view_of(&a), view_of(&b), "the greater value wins");
}

/// Ten thousand records, of which only the middle one depends on `variant`.
fn records_with_one_variant(variant: u64) -> Vec<WireRecord> {
    (1..=10_000)
        .map(|seq| {
            let number = if seq == 5_000 { variant } else { 0 };
            permanent_record(seq, &format!("k{seq}"), number)
        })
        .collect()
}

#[test]
fn a_record_and_a_tombstone_under_one_dot_differ_unless_it_expires() {
    let permanent = permanent_record(1, "k", 1);
    let expiring = WireRecord {
        ttl_ms: Some(1_000),
        ..permanent.clone()
    };
    let tombstone = WireRecord {
        deleted: true,
        value: Bytes::new(),
        ..permanent.clone()
    };

    let cases = [
        (&permanent, &permanent, false),
        (&permanent, &tombstone, true),
        (&tombstone, &permanent, true),
        (&expiring, &tombstone, false),
        (&tombstone, &expiring, false),
        (&tombstone, &tombstone, false),
    ];
    for (stored, received, should_differ) in cases {
        let mut a = store("a");
        merge_records(&mut a, &per_node_type(), vec![stored.clone()]);

        let batch = batch_from("x", &per_node_type(), vec![received.clone()]);
        let differs = a.has_other_write_under_dot(&per_node_type(), &batch, &batch.records[0]);

        assert_eq!(differs, should_differ, "{stored:?}, {batch:?}");
    }
}

#[test]
fn an_expiring_record_is_resent_to_a_peer_that_stores_its_predecessor() {
    let predecessor = permanent_record(1, "k", 1);

    // `b` knows the dot from a malicious peer, or stores another record under it.
    let other_records = [
        None,
        Some(successor("other", None)),
        Some(successor("other", Some(60_000))),
    ];

    for other_record in other_records {
        let mut a = store("a");
        let mut b = store("b");
        for store in [&mut a, &mut b] {
            merge_records(store, &shared_type(), vec![predecessor.clone()]);
        }

        merge_records(&mut a, &shared_type(), vec![successor("k", Some(60_000))]);
        if let Some(other_record) = other_record {
            merge_records(&mut b, &shared_type(), vec![other_record]);
        }
        b.cover(&shared_type(), &a.vector(&shared_type()), now_at(0));

        repair(&a, &mut b);
        repair(&b, &mut a);

        assert_eq!(view_of(&b), view_of(&a));
        assert_eq!(b.digest(&shared_type()), a.digest(&shared_type()));
    }
}

/// A record with the second dot and version.
fn successor(key: &str, ttl_ms: Option<u64>) -> WireRecord {
    WireRecord {
        version: 2,
        ttl_ms,
        ..permanent_record(2, key, 2)
    }
}

/// Sends the records that `to` is missing although it knows their dots.
fn repair(from: &Store, to: &mut Store) {
    let peer_vector = to.vector(&shared_type());
    let peer_stored = to.stored_dots_and_hashes(&shared_type());
    let peer = PeerReplica {
        id: &id("m"),
        epoch: 1,
        vector: &peer_vector,
        stored: &peer_stored,
    };

    let deleted_if_before_ms = None;
    let first_slot = 0;
    let page = from.missing_despite_known_dots(
        &shared_type(),
        peer,
        deleted_if_before_ms,
        first_slot,
        usize::MAX,
        now_at(0),
    );
    for batch in &page.batches {
        to.merge_known_dots(batch, now_at(0), &mut Vec::new());
    }
}
