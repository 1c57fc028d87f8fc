//! Record signatures: which records are accepted or refused, and which sender is blamed.

use std::{sync::atomic::Ordering::SeqCst, time::Duration};

use bytes::Bytes;
use proptest::prelude::*;

use super::signing_fixtures::{
    batches, put, renewable, renewable_in, routes, signing_core, signing_trio, stored_number,
    write_batch,
};
use crate::{
    EventKind,
    proto::{
        Now, Protocol, Signed,
        membership::table::stored_claim::chain_hash,
        store::{RecordMatch, ranges::Ranges},
        testing::support::*,
    },
    types::state::{Options, StateType, Value},
    wire::{
        CloseCode, StreamEvent, StreamId,
        codec::{self, Packet},
        message::{
            Chain, CoreHello, NeedChain, Proof, RecordBatch, SignedExpiry, Span, SpreadHead,
            WireRecord, kind,
        },
    },
};

const NOBODY: [&str; 0] = [];
const NO_KINDS: [u8; 0] = [];

fn receive_batch(to: &mut Protocol, from: &str, batch: &RecordBatch, ms: u64) {
    receive_part(to, from, kind::RECORDS, batch, ms);
}

/// Drains the outputs, and returns the nodes that they blame for forged records.
fn drain_blamed(core: &mut Protocol) -> Vec<String> {
    event_nodes(&drain(core), EventKind::RecordForged)
}

/// The dots of an epoch of `a` that a core knows.
fn dots_of_a(core: &Protocol, epoch: u64) -> &Ranges {
    core.store.ranges(&routes(), &id("a"), epoch)
}

/// The records of an epoch of `a` that a core stores, in wire form.
fn records_of_a(core: &Protocol, epoch: u64, ms: u64) -> RecordBatch {
    let dots = dots_of_a(core, epoch);
    let bytes_max = 9_999;
    let (batch, _) = core
        .store
        .records_at(&routes(), &id("a"), epoch, dots, bytes_max, at(ms));
    batch.unwrap()
}

#[test]
fn a_signed_record_is_accepted_from_any_peer_and_an_altered_one_from_none() {
    type Alter = fn(&mut RecordBatch);
    let alterations: [(&str, Alter); 12] = [
        ("type", |batch| batch.state_type.name.push('x')),
        ("kind of type", |batch| batch.state_type.per_node = true),
        ("source", |batch| batch.source = id("m")),
        ("epoch", |batch| batch.epoch -= 1),
        ("seq", |batch| batch.records[0].seq += 1),
        ("key", |batch| batch.records[0].key = "other".into()),
        ("version", |batch| batch.records[0].version += 1),
        ("timestamp", |batch| batch.records[0].timestamp_ms += 1),
        ("deleted", |batch| {
            batch.records[0].deleted = true;
            batch.records[0].value = Bytes::new();
        }),
        ("ttl", |batch| batch.records[0].ttl_ms = Some(1)),
        ("value", |batch| {
            batch.records[0].value = Value::encode(&6).unwrap().into_bytes();
        }),
        ("signature", |batch| {
            let mut proof: Proof = codec::decode(&batch.records[0].proof).unwrap();
            proof.lease = Some(SignedExpiry {
                ends_ms: 1,
                value: Bytes::new(),
            });
            batch.records[0].proof = codec::encode(&proof).into();
        }),
    ];

    for (field, alter) in alterations {
        let (mut a, mut b, _) = signing_trio();
        let good = write_batch(&mut a, "x", 5, 10);
        let mut bad = good.clone();
        alter(&mut bad);

        receive_batch(&mut b, "m", &bad, 20);
        let counters = b.counters();
        assert_eq!(counters.records_accepted, 0, "{field}");
        if field == "source" {
            // The proof names a certificate that is not the new source's, so that one is requested.
            assert_eq!((counters.records_unproved, counters.records_forged), (1, 0));
        } else {
            assert_eq!(counters.records_unproved, 0, "{field}");
            assert_eq!(counters.records_forged, 1, "{field}");
            assert_eq!(drain_blamed(&mut b), ["m"], "{field}");
        }
        assert_eq!(stored_number(&b, "x"), None, "{field}");

        receive_batch(&mut b, "m", &good, 21);
        assert_eq!(
            stored_number(&b, "x"),
            Some(5),
            "{field}: its dot stayed unknown"
        );
        b.check();
    }
}

#[test]
fn a_signature_is_valid_in_one_cluster_only() {
    let (mut a, mut b, _) = signing_trio();
    let (mut other, _) = renewable_in("other", "a", Signed::All);
    let (mut peer, _) = renewable_in("other", "z", Signed::All);
    connect(&mut other, &mut peer, at(0));

    let batch = write_batch(&mut other, "x", 5, 10);
    receive_batch(&mut b, "a", &batch, 20);
    assert_eq!(
        (b.counters().records_forged, stored_number(&b, "x")),
        (1, None)
    );

    receive_batch(&mut b, "a", &write_batch(&mut a, "x", 5, 10), 21);
    assert_eq!(stored_number(&b, "x"), Some(5));
}

#[test]
fn an_unsigned_record_is_refused_only_if_its_type_requires_a_signature() {
    let signed = Signed::Types(["routes".to_owned()].into());
    let (mut a, _) = renewable("a", signed.clone());
    let (mut b, _) = renewable("b", signed);
    connect(&mut a, &mut b, at(0));
    drain(&mut b);

    let mut unsigned = write_batch(&mut a, "x", 5, 10);
    assert!(!unsigned.records[0].proof.is_empty());
    unsigned.records[0].proof = Bytes::new();
    unsigned.carried = vec![(7, 9)];

    receive_batch(&mut b, "a", &unsigned, 20);
    assert_eq!(
        (b.counters().records_unsigned, stored_number(&b, "x")),
        (1, None)
    );
    assert!(
        dots_of_a(&b, unsigned.epoch).is_empty(),
        "its superseded dots stay unknown too"
    );
    assert_eq!(drain_blamed(&mut b), ["a"]);

    a.handle_timeout(at(30));
    drain(&mut a);
    publish(&mut a, &StateType::DRAIN, "x", &1, 30);
    let plain = batches(&drain(&mut a)).remove(0);
    assert!(plain.records[0].proof.is_empty());

    receive_batch(&mut b, "a", &plain, 31);
    assert!(b.get(&StateType::DRAIN, "x").is_some());
    let record_match = b
        .store
        .compare_with_stored(&StateType::DRAIN, &plain, &plain.records[0]);
    assert_eq!(record_match, RecordMatch::Identical);
}

#[test]
fn unsigned_types_cost_no_cryptography() {
    let record = WireRecord {
        seq: 1,
        key: "k".into(),
        version: 2,
        timestamp_ms: 3,
        deleted: false,
        ttl_ms: None,
        value: Bytes::from_static(b"\x01"),
        proof: Bytes::new(),
    };
    // The encoding has exactly these fields: an empty proof adds no byte.
    let fields = (
        1_u64,
        "k",
        2_u64,
        3_u64,
        false,
        None::<u64>,
        Bytes::from_static(b"\x01"),
    );
    assert_eq!(codec::encode(&record), codec::encode(&fields));
    assert_eq!(
        codec::decode::<WireRecord>(&codec::encode(&fields)),
        Ok(record)
    );

    let (a, _) = renewable("a", Signed::None);
    let hello: CoreHello = codec::decode(&a.introduction(None).core).unwrap();
    let fields = (hello.claim.clone(), hello.clock, hello.disabled.clone());
    let without_optional_fields: CoreHello = codec::decode(&codec::encode(&fields)).unwrap();
    assert_eq!(hello.signed, Signed::None);
    assert_eq!(without_optional_fields.signed, Signed::None);
}

#[test]
fn known_records_are_not_verified_and_forgeries_are_rate_limited() {
    let (mut a, mut b, _) = signing_trio();
    let (mut c, keys) = renewable("c", Signed::All);
    connect(&mut a, &mut c, at(1));
    connect(&mut b, &mut c, at(1));
    let good = write_batch(&mut a, "x", 5, 10);
    receive_batch(&mut c, "a", &good, 20);

    let verified = keys.signature_checks.load(SeqCst);
    let mut altered = good.clone();
    altered.records[0].value = Bytes::from_static(b"\x06");
    for ms in 21..40 {
        receive_batch(&mut c, "a", &good, ms);
        receive_batch(&mut c, "a", &altered, ms);
    }
    assert_eq!(keys.signature_checks.load(SeqCst), verified);
    assert_eq!(c.counters().records_forged, 0);

    // Forged records under new dots.
    for round in 0..5_000 {
        let mut bad = good.clone();
        bad.records[0].seq = 100 + round;
        receive_batch(&mut c, "b", &bad, 50);
    }
    assert_eq!(
        keys.signature_checks.load(SeqCst) - verified,
        2_000,
        "the burst of the sender's rate limit"
    );
    assert_eq!(c.counters().records_forged, 2_000);
    assert_eq!(c.counters().records_unproved, 3_000);
    assert_eq!(drain_blamed(&mut c), ["b"], "one event for all forgeries");

    receive_batch(&mut c, "a", &write_batch(&mut a, "y", 6, 60), 60);
    assert_eq!(
        stored_number(&c, "y"),
        Some(6),
        "an honest sender is not limited"
    );
}

#[test]
fn a_chain_is_validated_once_and_again_under_another_identity() {
    let (mut a, _, _) = signing_trio();
    let (mut c, keys) = renewable("c", Signed::All);
    connect(&mut a, &mut c, at(1));

    keys.chain_checks.store(0, SeqCst);
    for number in 0..9 {
        let write_ms = 10 + 5 * number;
        let batch = write_batch(&mut a, &format!("k{number}"), number, write_ms);
        receive_batch(&mut c, "a", &batch, 100);
    }
    assert_eq!(keys.chain_checks.load(SeqCst), 1);
    assert_eq!(c.counters().records_accepted, 9);

    c.on_new_certificate(at(101));
    keys.chain_checks.store(0, SeqCst);
    for number in 0..9 {
        let write_ms = 110 + 5 * number;
        let batch = write_batch(&mut a, &format!("k{number}"), number, write_ms);
        receive_batch(&mut c, "a", &batch, 200);
    }
    assert_eq!(keys.chain_checks.load(SeqCst), 1);
    assert_eq!(c.counters().records_accepted, 18);
}

/// A hand-off of the given batches by `m`.
fn handoff(batches: &[&RecordBatch], number: u64) -> Bytes {
    let span = Span {
        zone: None,
        lo: 0,
        hi: u64::MAX,
    };
    let head = SpreadHead {
        handoff: number,
        origin: id("a"),
        epoch: WALL_MS,
        number,
        span,
    };
    let head = codec::encode(&head);

    let mut payload = Packet::new();
    for batch in batches {
        payload.push(kind::RECORDS, batch);
    }

    let mut packet = Packet::new();
    let prefix = codec::prefix(head.len());
    packet.push_raw(kind::SPREAD, &[&prefix, &head, &payload.into_parts()]);
    packet.into_bytes()
}

#[test]
fn an_unverified_record_is_not_relayed() {
    let (mut a, mut b, _) = signing_trio();
    connect(&mut b, &mut signing_core("c"), at(1));
    drain(&mut b);

    let good = write_batch(&mut a, "x", 5, 10);
    let other = write_batch(&mut a, "y", 6, 20);
    let mut bad = other.clone();
    bad.records[0].version += 1;

    b.handle_message(&id("m"), &handoff(&[&good, &bad], 1), at(30));
    let outputs = drain(&mut b);
    assert_eq!(
        sent_kinds(&outputs),
        NO_KINDS,
        "neither relayed nor acknowledged"
    );
    assert_eq!(event_nodes(&outputs, EventKind::RecordForged).len(), 1);
    assert_eq!(
        (stored_number(&b, "x"), stored_number(&b, "y")),
        (Some(5), None),
        "the valid batch is stored"
    );
    assert_eq!(b.counters().batches_withheld, 1);

    b.handle_message(&id("m"), &handoff(&[&good, &other], 1), at(31));
    let kinds = sent_kinds(&drain(&mut b));
    assert!(kinds.contains(&kind::SPREAD));
    assert!(kinds.contains(&kind::TOOK));

    // An altered copy of a known record is not relayed either, or peers would blame this node.
    b.handle_message(&id("m"), &handoff(&[&bad], 2), at(32));
    assert_eq!(sent_kinds(&drain(&mut b)), NO_KINDS);
    assert_eq!(b.counters().records_forged, 2);
    assert_eq!(b.counters().batches_withheld, 2);
}

#[test]
fn a_joiner_receives_the_certificates_of_a_departed_writer() {
    let (mut a, keys) = renewable("a", Signed::All);
    let mut b = signing_core("b");
    connect(&mut a, &mut b, at(0));
    wire(&mut a, &mut b, &[]).run(0, 50);

    put(&mut a, "x", 5, 50);
    wire(&mut a, &mut b, &[]).run(50, 100);

    // The writer's last claim uses another certificate, and no other node knows the record's.
    keys.renew();
    a.on_new_certificate(at(100));
    wire(&mut a, &mut b, &[kind::SPREAD]).run(100, 101);
    let claim = a.cx.members.claim_with_chain(&id("a")).unwrap();
    receive_part(&mut b, "a", kind::CLAIM, &claim, 101);
    b.handle_disconnected(&id("a"), CloseCode::LEFT, BY_PEER, at(102));
    assert!(
        !b.store.has_signer(&id("a"), a.own_chain_hash()),
        "the record is signed by the previous certificate"
    );

    let mut c = signing_core("c");
    connect(&mut b, &mut c, at(110));
    wire(&mut b, &mut c, &[kind::NEED_CHAIN]).run(110, 200);
    assert_eq!(stored_number(&c, "x"), Some(5));
    assert_eq!(c.counters().records_unproved, 0);
}

#[test]
fn missing_certificates_are_requested_and_unsolicited_ones_ignored() {
    let (mut a, mut b, _) = signing_trio();
    let (mut c, _) = renewable("c", Signed::All);
    connect(&mut b, &mut c, at(1));
    wire(&mut b, &mut c, &[]).run(1, 9);
    c.cx.members.remove(&id("a"), at(9).time); // as if `c` had never known `a`
    let wrong_chain = Bytes::from_static(b"b#0");
    c.cx.members.store_chain(a.own_chain_hash(), &wrong_chain);
    drain(&mut c);
    drain(&mut b);

    let batch = write_batch(&mut a, "x", 5, 10);
    let chain = Chain {
        node_id: id("a"),
        chain: Bytes::from_static(b"a#0"),
    };
    c.handle_message(&id("b"), &message(kind::CHAIN, &chain), at(15));
    receive_batch(&mut c, "b", &batch, 20);
    receive_batch(&mut c, "b", &batch, 21);

    let need = NeedChain {
        node_id: id("a"),
        chain_hash: a.own_chain_hash(),
    };
    let requests = sent(&drain(&mut c));
    assert_eq!(
        requests,
        [(id("b"), in_version_2(&message(kind::NEED_CHAIN, &need)))],
        "the unsolicited chain was not stored"
    );
    assert_eq!(
        (c.counters().records_unproved, stored_number(&c, "x")),
        (2, None)
    );

    receive_batch(&mut b, "a", &batch, 22);
    drain(&mut b);
    b.handle_message(&id("c"), &message(kind::NEED_CHAIN, &need), at(22));
    let answer = sent(&drain(&mut b));
    assert_eq!(
        answer,
        [(id("c"), in_version_2(&message(kind::CHAIN, &chain)))]
    );

    let (_, chain_message) = &answer[0];
    c.handle_message(&id("b"), chain_message, at(23));
    assert_eq!(
        c.counters().early_syncs,
        1,
        "a push-pull fetches the record"
    );
    receive_batch(&mut c, "b", &batch, 24);
    assert_eq!(stored_number(&c, "x"), Some(5));
}

/// The packet with its first byte, the wire version, set to 2.
fn in_version_2(packet: &[u8]) -> Bytes {
    let mut bytes = packet.to_vec();
    bytes[0] = 2;
    bytes.into()
}

#[test]
fn untrusted_certificates_are_refused_and_their_sender_is_reported() {
    let (mut a, _, mut m) = signing_trio();
    let (mut c, _) = renewable("c", Signed::All);
    connect(&mut m, &mut c, at(1));

    let chain = Bytes::from_static(b"mallory");
    let batch = batch_naming_chain(&mut a, &chain);
    receive_batch(&mut c, "m", &batch, 20);
    drain(&mut c);
    let answer = Chain {
        node_id: id("a"),
        chain,
    };
    receive_part(&mut c, "m", kind::CHAIN, &answer, 21);

    assert_eq!(
        (c.counters().records_forged, stored_number(&c, "x")),
        (1, None)
    );
    assert_eq!(drain_blamed(&mut c), ["m"]);
}

/// A write of `a` whose proof names another chain as its signer.
fn batch_naming_chain(a: &mut Protocol, chain: &Bytes) -> RecordBatch {
    let mut batch = write_batch(a, "x", 5, 10);
    let mut proof: Proof = codec::decode(&batch.records[0].proof).unwrap();
    proof.chain_hash = chain_hash(chain);
    batch.records[0].proof = codec::encode(&proof).into();
    batch
}

#[test]
fn a_record_under_an_unknown_root_blames_no_peer_and_its_chain_is_requested_once() {
    let (mut a, _, mut m) = signing_trio();
    let (mut c, _) = renewable("c", Signed::All);
    connect(&mut m, &mut c, at(1));

    let chain = Bytes::from_static(b"a.gone");
    let batch = batch_naming_chain(&mut a, &chain);
    let request = NeedChain {
        node_id: id("a"),
        chain_hash: chain_hash(&chain),
    };

    receive_batch(&mut c, "m", &batch, 20);
    assert_eq!(count_requests(&mut c, &request), 1);

    let answer = Chain {
        node_id: id("a"),
        chain,
    };
    receive_part(&mut c, "m", kind::CHAIN, &answer, 21);
    for ms in [1_000, 2_000, 3_000] {
        receive_batch(&mut c, "m", &batch, ms);
        assert_eq!(drain_blamed(&mut c), NOBODY);
        assert_eq!(count_requests(&mut c, &request), 0);
    }

    assert_eq!(c.counters().records_forged, 0);
    assert_eq!(c.counters().records_unknown, 1);
    assert_eq!(stored_number(&c, "x"), None);
}

/// Drains the outputs, and counts the copies of a request in any wire version.
fn count_requests(core: &mut Protocol, request: &NeedChain) -> usize {
    let request = message(kind::NEED_CHAIN, request);
    sent(&drain(core))
        .iter()
        .filter(|(_, bytes)| bytes[1..] == request[1..])
        .count()
}

/// A write of `a` with a time to live, in wire form.
fn write_with_ttl(a: &mut Protocol, ttl: Duration, ms: u64) -> RecordBatch {
    a.handle_timeout(at(ms));
    drain(a);

    let options = Options {
        ttl: Some(ttl),
        ..Options::default()
    };
    let value = Value::encode(&5).unwrap();
    a.broadcast(&routes(), "x", value, options, at(ms)).unwrap();
    a.handle_timeout(at(ms + 2));
    batches(&drain(a)).remove(0)
}

#[test]
fn a_relay_can_neither_extend_nor_shorten_a_signed_time_to_live() {
    let (mut a, mut b, _) = signing_trio();
    let batch = write_with_ttl(&mut a, Duration::from_secs(10), 100);

    for (relayed_ttl_ms, expiry_ms) in [(u64::MAX, 10_200), (10_000, 10_200), (1, 10_100)] {
        let mut b = b.clone();
        let mut batch = batch.clone();
        batch.records[0].ttl_ms = Some(relayed_ttl_ms);
        receive_batch(&mut b, "m", &batch, 200);

        b.handle_timeout(at(expiry_ms - 1));
        assert_eq!(stored_number(&b, "x"), Some(5), "{relayed_ttl_ms}");
        b.handle_timeout(at(expiry_ms));
        assert_eq!(stored_number(&b, "x"), None, "{relayed_ttl_ms}");
    }

    let mut bad = batch.clone();
    bad.records[0].value = Value::encode(&6).unwrap().into_bytes();
    receive_batch(&mut b, "m", &bad, 200);
    assert_eq!(
        (stored_number(&b, "x"), b.counters().records_forged),
        (None, 1),
        "a relay cannot change the value either"
    );

    // An expired record has no value, but verifies once its expiry has passed.
    a.handle_timeout(at(10_150));
    drain(&mut a);
    let expired = records_of_a(&a, batch.epoch, 10_150);
    assert!(expired.records[0].deleted && expired.records[0].value.is_empty());
    receive_batch(&mut b, "m", &expired, 10_099);
    assert!(dots_of_a(&b, batch.epoch).is_empty(), "too early");
    assert_eq!(b.counters().records_unproved, 1);
    assert_eq!(b.counters().records_forged, 1);

    receive_batch(&mut b, "m", &expired, 10_100);
    assert_eq!(dots_of_a(&b, batch.epoch), dots_of_a(&a, batch.epoch));

    let mut other = expired.clone();
    other.records[0].key = "y".into();
    other.records[0].seq += 1;
    receive_batch(&mut b, "m", &other, 10_200);
    assert_eq!(b.counters().records_forged, 2);
}

#[test]
fn a_record_from_a_clock_far_ahead_expires_at_its_signed_time() {
    let (mut a, mut b, mut m) = signing_trio();

    a.handle_timeout(a_minute_ahead(100));
    drain(&mut a);
    let options = Options {
        ttl: Some(Duration::from_secs(1)),
        ..Options::default()
    };
    let value = Value::encode(&5).unwrap();
    a.broadcast(&routes(), "x", value, options, a_minute_ahead(100))
        .unwrap();
    a.handle_timeout(a_minute_ahead(102));
    let batch = batches(&drain(&mut a)).remove(0);

    receive_batch(&mut b, "a", &batch, 200);
    b.handle_timeout(at(61_099));
    assert_eq!(stored_number(&b, "x"), Some(5));
    b.handle_timeout(at(61_100));
    assert_eq!(stored_number(&b, "x"), None);

    let expired = records_of_a(&b, batch.epoch, 61_100);
    receive_batch(&mut m, "b", &expired, 61_100);
    assert_eq!(dots_of_a(&m, batch.epoch), dots_of_a(&b, batch.epoch));
}

/// The time `ms` on a host whose wall clock is a minute ahead.
fn a_minute_ahead(ms: u64) -> Now {
    Now {
        wall_ms: at(ms).wall_ms + 60_000,
        ..at(ms)
    }
}

#[test]
fn a_relay_cannot_turn_a_time_to_live_into_that_of_a_tombstone() {
    let (mut a, mut b, _) = signing_trio();
    let mut batch = write_with_ttl(&mut a, Duration::from_secs(10), 100);

    batch.records[0].deleted = true;
    receive_batch(&mut b, "m", &batch, 200);

    assert_eq!(
        (b.counters().records_forged, b.counters().records_unproved),
        (0, 1),
        "the record has not expired yet"
    );
    assert!(dots_of_a(&b, batch.epoch).is_empty());
}

#[test]
fn peers_compare_only_the_types_on_whose_signing_they_agree() {
    let mut a = signing_core("a");
    let (mut b, _) = renewable("b", Signed::None);
    for core in [&mut a, &mut b] {
        core.cx.config.push_pull_interval = Duration::from_secs(1);
    }

    connect(&mut a, &mut b, at(0));
    wire(&mut a, &mut b, &[kind::SPREAD]).run(0, 50);

    put(&mut a, "of a", 1, 50);
    put(&mut b, "of b", 2, 50);
    wire(&mut a, &mut b, &[kind::SPREAD]).run(50, 5_000);
    assert_eq!(
        (stored_number(&a, "of b"), stored_number(&b, "of a")),
        (None, None)
    );
    assert_eq!(
        a.counters().early_syncs + b.counters().early_syncs,
        0,
        "the difference causes no early push-pull"
    );
    assert_eq!(a.counters().records_unsigned, 0);

    // Only the node that requires no signatures accepts the other's record. The other node does not
    // blame the sender.
    drain(&mut a);
    put(&mut a, "x", 3, 5_000);
    put(&mut b, "y", 4, 5_000);
    wire(&mut a, &mut b, &[]).run(5_000, 5_100);
    assert_eq!(
        (stored_number(&b, "x"), stored_number(&a, "y")),
        (Some(3), None)
    );
    assert!(a.counters().records_unsigned > 0);
    assert_eq!(drain_blamed(&mut a), NOBODY);
}

#[test]
fn a_disabled_type_is_relayed_unverified_and_without_blame() {
    let (mut a, mut b, _) = signing_trio();
    let (mut c, keys) = renewable("c", Signed::All);
    let is_enabled = false;
    c.set_sync(&routes(), is_enabled, at(1));
    connect(&mut a, &mut c, at(1));
    connect(&mut b, &mut c, at(1));

    let mut bad = write_batch(&mut a, "x", 5, 10);
    bad.records[0].version += 1;
    for core in [&mut b, &mut c] {
        drain(core);
    }

    let verified = keys.signature_checks.load(SeqCst);
    c.handle_message(&id("a"), &handoff(&[&bad], 1), at(20));
    let relayed = drain_sent_to(&mut c, "b");
    assert_eq!(keys.signature_checks.load(SeqCst), verified);

    for bytes in relayed {
        b.handle_message(&id("c"), &bytes, at(21));
    }
    assert_eq!(b.counters().records_forged, 1);
    assert_eq!(drain_blamed(&mut b), NOBODY);
}

#[test]
fn a_key_that_refuses_for_a_while_delays_writes_and_loses_none() {
    let (mut a, keys) = renewable("a", Signed::All);
    let mut b = signing_core("b");
    connect(&mut a, &mut b, at(0));
    wire(&mut a, &mut b, &[]).run(0, 50);

    keys.refuses_to_sign.store(true, SeqCst);
    put(&mut a, "x", 5, 50);
    wire(&mut a, &mut b, &[]).run(50, 3_000);
    assert_eq!(
        (stored_number(&a, "x"), stored_number(&b, "x")),
        (Some(5), None)
    );
    assert!(a.counters().sign_failures > 0);
    assert_eq!(b.counters().records_unsigned, 0, "nothing is sent unsigned");
    assert!(
        dots_of_a(&b, a.local_node().epoch).is_empty(),
        "the dot of the unsent record stays unknown"
    );

    keys.refuses_to_sign.store(false, SeqCst);
    wire(&mut a, &mut b, &[]).run(3_000, 6_000);
    assert_eq!(stored_number(&b, "x"), Some(5));
}

#[test]
fn a_key_that_refuses_is_retried_once_a_second_whatever_there_is_to_sign() {
    let (mut a, keys) = renewable("a", Signed::All);
    connect(&mut a, &mut signing_core("b"), at(0));
    keys.refuses_to_sign.store(true, SeqCst);

    for ms in 0..10_000 {
        // Write every 100 ms, to five types in turn.
        if ms % 100 == 0 {
            let state_type = StateType::shared(format!("type-{}", ms % 500));
            publish(&mut a, &state_type, "k", &ms, ms);
        }
        a.handle_timeout(at(ms));
        drain(&mut a);
    }

    let failures = a.counters().sign_failures;
    assert!((5..=11).contains(&failures), "{failures}");
}

#[test]
fn a_new_key_signs_no_record_before_the_claim_that_names_it() {
    let (mut a, keys) = renewable("a", Signed::All);
    let mut b = signing_core("b");
    connect(&mut a, &mut b, at(0));
    wire(&mut a, &mut b, &[]).run(0, 50);

    keys.renew();
    keys.refuses_to_sign.store(true, SeqCst);
    a.on_new_certificate(at(50));
    put(&mut a, "x", 5, 51);
    wire(&mut a, &mut b, &[]).run(51, 500);
    assert_eq!(
        (stored_number(&b, "x"), b.counters().records_forged),
        (None, 0)
    );

    keys.refuses_to_sign.store(false, SeqCst);
    wire(&mut a, &mut b, &[]).run(500, 3_000);
    assert_eq!(
        (stored_number(&b, "x"), b.counters().records_forged),
        (Some(5), 0)
    );
}

#[test]
fn an_unsigned_forgery_does_not_raise_this_nodes_epoch() {
    let (mut a, _, _) = signing_trio();
    let before = a.local_node().epoch;

    let good = write_batch(&mut a, "x", 5, 10);
    let mut forged = good.clone();
    forged.records[0].seq += 7;
    receive_batch(&mut a, "m", &forged, 20);

    assert_eq!(a.local_node().epoch, before);
    assert_eq!(a.counters().impersonations, 0);
    assert_eq!(a.counters().records_forged, 1);
    assert_eq!(drain_blamed(&mut a), ["m"]);
}

#[test]
fn after_another_epoch_own_records_are_signed_under_their_new_dots() {
    let (mut a, mut b, _) = signing_trio();
    receive_batch(&mut b, "a", &write_batch(&mut a, "x", 5, 10), 11);

    a.as_of(at(20)).begin_epoch(WALL_MS + 500);
    drain(&mut a);
    let mut batch = records_of_a(&a, WALL_MS + 500, 30);
    assert!(a.as_of(at(30)).sign_batch(&mut batch));

    let claim = a.cx.members.claim_with_chain(&id("a")).unwrap();
    b.handle_message(&id("m"), &message(kind::CLAIM, &claim), at(31));
    receive_batch(&mut b, "m", &batch, 31);
    assert_eq!(b.counters().records_accepted, 2);
    assert_eq!(b.counters().records_forged, 0);
}

#[test]
fn a_resent_record_is_verified_although_its_dot_is_known() {
    let (mut a, mut b, _) = signing_trio();
    let batch = write_batch(&mut a, "x", 5, 10);
    b.store.cover(&routes(), &a.store.vector(&routes()), at(20));

    let mut bad = batch.clone();
    bad.records[0].value = Bytes::from_static(b"\x06");
    resend(&mut b, &bad, 2_001);
    assert_eq!(b.counters().records_healed, 0);
    assert_eq!(b.counters().records_forged, 1);

    resend(&mut b, &batch, 2_003);
    assert_eq!(
        (b.counters().records_healed, stored_number(&b, "x")),
        (1, Some(5))
    );
}

/// Has `m` resend a batch in a full comparison, and abort the exchange.
fn resend(b: &mut Protocol, batch: &RecordBatch, stream: u64) {
    let stream = StreamId(stream);
    b.handle_stream(&id("m"), stream, StreamEvent::Opened, at(30));
    receive_frame(b, "m", stream, message(kind::OPEN, &empty_open()), 30);

    b.expect_resent(stream, &routes());
    receive_frame(b, "m", stream, message(kind::ANEW, batch), 30);
    b.handle_stream(&id("m"), stream, StreamEvent::Lost, at(31));
}

#[test]
fn a_random_truncated_or_altered_proof_is_refused() {
    let (mut a, b, _) = signing_trio();
    let good = write_batch(&mut a, "x", 5, 10);
    let valid_proof = good.records[0].proof.clone();

    proptest!(ProptestConfig::with_cases(64), |(
        bytes: Vec<u8>,
        offset in 0..valid_proof.len(),
        mask: u8,
    )| {
        let mut b = b.clone();
        let truncated = valid_proof[..offset].to_vec();
        let mut flipped = valid_proof.to_vec();
        flipped[offset] ^= mask;

        for (proof, is_good) in [(bytes, false), (truncated, false), (flipped, mask == 0)] {
            let mut batch = good.clone();
            batch.records[0].proof = proof.into();
            receive_batch(&mut b, "m", &batch, 20);
            prop_assert_eq!(stored_number(&b, "x").is_some(), is_good);
        }
    });
}
