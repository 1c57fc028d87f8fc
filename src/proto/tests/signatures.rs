//! Record signatures: which records are accepted or refused, and which sender is blamed.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use bytes::Bytes;
use proptest::prelude::*;

use crate::{
    EventKind, NodeId, Options, StateType, Value,
    proto::{
        CoreCrypto, Now, Output, Protocol, Signed,
        testing::{fixtures::seal, support::*},
    },
    wire::{
        StreamEvent, StreamId,
        codec::{self, Packet},
        message::{
            Chain, ExchangeOpen, Lease, NeedChain, Proof, RecordBatch, Span, SpreadHead,
            WireRecord, kind,
        },
    },
};

/// Certificates that can be renewed, and that count what they are asked to verify.
pub(super) struct Renewable {
    seal: Seal,
    generation: AtomicU64,
    verified: AtomicU64,
    judged: AtomicU64,
    refuses: AtomicU64,
    slow: AtomicU64,
    distrusts: AtomicU64,
}

impl Renewable {
    pub(super) fn renew(&self) {
        self.generation.fetch_add(1, SeqCst);
    }

    pub(super) fn distrust_all(&self) {
        self.distrusts.store(1, SeqCst);
    }

    fn name(&self) -> String {
        format!("{}#{}", self.seal.0, self.generation.load(SeqCst))
    }
}

impl CoreCrypto for Renewable {
    fn chain(&self) -> Bytes {
        self.name().into()
    }

    fn sign(&self, message: &[u8]) -> Option<Bytes> {
        let willing = self.refuses.load(SeqCst) == 0;
        willing.then(|| Bytes::copy_from_slice(&seal(&self.name(), message).to_be_bytes()))
    }

    fn is_slow(&self) -> bool {
        self.slow.load(SeqCst) > 0
    }

    fn verify(
        &self,
        signer: (&NodeId, Option<&str>),
        chain: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        self.seal.verify(signer, chain, message, signature)
    }

    fn digest(&self, bytes: &[u8]) -> Bytes {
        self.seal.digest(bytes)
    }

    fn has_issued(&self, node: &NodeId, chain: &[u8]) -> bool {
        self.judged.fetch_add(1, SeqCst);
        self.distrusts.load(SeqCst) == 0 && self.seal.has_issued(node, chain)
    }

    fn is_by(&self, chain: &[u8], message: &[u8], signature: &[u8]) -> bool {
        self.verified.fetch_add(1, SeqCst);
        self.seal.is_by(chain, message, signature)
    }

    fn trusts_issuer(&self, issuer: u64) -> bool {
        self.seal.trusts_issuer(issuer)
    }

    fn is_of_unknown_root(&self, node: &NodeId, chain: &[u8]) -> bool {
        self.seal.is_of_unknown_root(node, chain)
    }
}

pub(super) fn renewable(name: &str, signed: Signed) -> (Protocol, Arc<Renewable>) {
    renewable_in("edge", name, signed)
}

fn renewable_in(cluster: &str, name: &str, signed: Signed) -> (Protocol, Arc<Renewable>) {
    let keys = Renewable {
        seal: Seal(id(name)),
        generation: AtomicU64::new(0),
        verified: AtomicU64::new(0),
        judged: AtomicU64::new(0),
        refuses: AtomicU64::new(0),
        slow: AtomicU64::new(0),
        distrusts: AtomicU64::new(0),
    };
    let keys = Arc::new(keys);
    let mut config = config(name);
    config
        .address
        .set_port(7_000 + u16::from(name.bytes().fold(0_u8, u8::wrapping_add)));
    config.push_pull_interval = Duration::from_secs(3_600);
    config.signed = signed;
    config.cluster = cluster.into();
    (
        Protocol::new(config, Arc::clone(&keys) as Arc<dyn CoreCrypto>, 7, at(0)),
        keys,
    )
}

pub(super) fn with_slow_key(name: &str) -> (Protocol, Arc<Renewable>) {
    let (core, keys) = renewable(name, Signed::All);
    keys.slow.store(1, SeqCst);
    (
        Protocol::new(core.cx.config, Arc::clone(&keys) as _, 7, at(0)),
        keys,
    )
}

pub(super) fn signing(name: &str) -> Protocol {
    renewable(name, Signed::All).0
}

pub(super) fn routes() -> StateType {
    StateType::shared("routes")
}

pub(super) fn put(core: &mut Protocol, key: &str, number: u64, ms: u64) {
    core.broadcast(
        &routes(),
        key,
        Value::encode(&number).unwrap(),
        Options::default(),
        at(ms),
    )
    .unwrap();
}

pub(super) fn number(core: &Protocol, key: &str) -> Option<u64> {
    core.get(&routes(), key)
        .map(|record| record.value.decode().unwrap())
}

/// The records in a core's outgoing messages, including hand-offs.
pub(super) fn batches(outputs: &[Output]) -> Vec<RecordBatch> {
    let mut batches = Vec::new();
    for (_, bytes) in sent(outputs) {
        for (part, body) in codec::parts(&bytes).unwrap() {
            let parts = match part {
                kind::SPREAD => codec::bare_parts(&codec::head_and_rest(&body).unwrap().1).unwrap(),
                part => vec![(part, body)],
            };
            let records = parts.into_iter().filter(|(part, _)| *part == kind::RECORDS);
            batches.extend(records.map(|(_, body)| codec::decode(&body).unwrap()));
        }
    }
    batches
}

/// The batch that `a` spreads for a write.
pub(super) fn written(a: &mut Protocol, key: &str, number: u64, ms: u64) -> RecordBatch {
    a.handle_timeout(at(ms));
    drain(a);
    put(a, key, number, ms);
    a.handle_timeout(at(ms + 2));
    batches(&drain(a))
        .into_iter()
        .next()
        .expect("it is told at once")
}

fn tell(to: &mut Protocol, from: &str, batch: &RecordBatch, ms: u64) {
    to.handle_message(&id(from), &message(kind::RECORDS, batch), at(ms));
}

fn named(core: &mut Protocol) -> Vec<String> {
    let events = events(&drain(core)).into_iter();
    events
        .filter(|(kind, _)| *kind == EventKind::RecordForged)
        .map(|(_, node)| node)
        .collect()
}

/// Cores `a`, `b` and the relay `m`, all requiring signatures.
pub(super) fn three() -> (Protocol, Protocol, Protocol) {
    let (mut a, mut b, mut m) = (signing("a"), signing("b"), signing("m"));
    connect(&mut a, &mut b, at(0));
    connect(&mut a, &mut m, at(0));
    connect(&mut b, &mut m, at(0));
    for core in [&mut a, &mut b, &mut m] {
        drain(core);
    }
    (a, b, m)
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
            (batch.records[0].deleted, batch.records[0].value) = (true, Bytes::new());
        }),
        ("ttl", |batch| batch.records[0].ttl_ms = Some(1)),
        ("value", |batch| {
            batch.records[0].value = Value::encode(&6).unwrap().into_bytes();
        }),
        ("signature", |batch| {
            let mut proof: Proof = codec::decode(&batch.records[0].proof).unwrap();
            proof.lease = Some(Lease {
                ends_ms: 1,
                value: Bytes::new(),
            });
            batch.records[0].proof = codec::encode(&proof).into();
        }),
    ];
    for (field, alter) in alterations {
        let (mut a, mut b, _) = three();
        let good = written(&mut a, "x", 5, 10);
        let mut bad = good.clone();
        alter(&mut bad);
        tell(&mut b, "m", &bad, 20);
        let counters = b.counters();
        assert_eq!(counters.records_accepted, 0, "{field}");
        if field == "source" {
            // The certificate that it names is not the other's: that one's is asked for.
            assert_eq!((counters.records_unproved, counters.records_forged), (1, 0));
        } else {
            assert_eq!(
                (counters.records_unproved, counters.records_forged),
                (0, 1),
                "{field}"
            );
            assert_eq!(named(&mut b), ["m"], "{field}");
        }
        assert_eq!(number(&b, "x"), None, "{field}");
        tell(&mut b, "m", &good, 21);
        assert_eq!(number(&b, "x"), Some(5), "{field}: its dot stayed unknown");
        b.check();
    }
}

#[test]
fn a_signature_is_valid_in_one_cluster_only() {
    let (mut a, mut b, _) = three();
    let [mut other, mut peer] = ["a", "z"].map(|name| renewable_in("other", name, Signed::All).0);
    connect(&mut other, &mut peer, at(0));
    let batch = written(&mut other, "x", 5, 10);
    tell(&mut b, "a", &batch, 20);
    assert_eq!((b.counters().records_forged, number(&b, "x")), (1, None));
    tell(&mut b, "a", &written(&mut a, "x", 5, 10), 21);
    assert_eq!(number(&b, "x"), Some(5));
}

#[test]
fn a_record_without_a_signature_is_refused_only_of_a_type_that_wants_one() {
    let signed = Signed::Types(["routes".to_owned()].into());
    let ((mut a, _), (mut b, _)) = (renewable("a", signed.clone()), renewable("b", signed));
    connect(&mut a, &mut b, at(0));
    drain(&mut b);
    let mut unsigned = written(&mut a, "x", 5, 10);
    assert!(!unsigned.records[0].proof.is_empty());
    unsigned.records[0].proof = Bytes::new();
    unsigned.carried = vec![(7, 9)];
    tell(&mut b, "a", &unsigned, 20);
    assert_eq!((b.counters().records_unsigned, number(&b, "x")), (1, None));
    assert!(
        b.store
            .ranges(&routes(), &id("a"), unsigned.epoch)
            .is_empty(),
        "nor is what it carries known"
    );
    assert_eq!(named(&mut b), ["a"]);
    a.handle_timeout(at(30));
    drain(&mut a);
    a.broadcast(
        &StateType::DRAIN,
        "x",
        Value::encode(&1).unwrap(),
        Options::default(),
        at(30),
    )
    .unwrap();
    let plain = batches(&drain(&mut a)).remove(0);
    assert!(plain.records[0].proof.is_empty());
    tell(&mut b, "a", &plain, 31);
    assert!(b.get(&StateType::DRAIN, "x").is_some());
    assert_eq!(
        b.store.alike(&StateType::DRAIN, &plain, &plain.records[0]),
        crate::proto::store::Alike::Wholly
    );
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
    let hello: crate::wire::message::CoreHello = codec::decode(&a.introduction(None).core).unwrap();
    let fields = (hello.claim.clone(), hello.clock, hello.disabled.clone());
    assert_eq!(codec::encode(&hello), codec::encode(&fields));
}

#[test]
fn known_records_are_not_verified_and_forgeries_are_rate_limited() {
    let (mut a, mut b, _) = three();
    let (mut c, keys) = renewable("c", Signed::All);
    connect(&mut a, &mut c, at(1));
    connect(&mut b, &mut c, at(1));
    let good = written(&mut a, "x", 5, 10);
    tell(&mut c, "a", &good, 20);
    let verified = keys.verified.load(SeqCst);
    let mut altered = good.clone();
    altered.records[0].value = Bytes::from_static(b"\x06");
    for ms in 21..40 {
        tell(&mut c, "a", &good, ms);
        tell(&mut c, "a", &altered, ms);
    }
    assert_eq!(
        (keys.verified.load(SeqCst), c.counters().records_forged),
        (verified, 0)
    );
    // Forged records under new dots.
    for round in 0..5_000 {
        let mut bad = good.clone();
        bad.records[0].seq = 100 + round;
        tell(&mut c, "b", &bad, 50);
    }
    assert_eq!(
        keys.verified.load(SeqCst) - verified,
        2_000,
        "the burst of its share"
    );
    assert_eq!(
        (c.counters().records_forged, c.counters().records_unproved),
        (2_000, 3_000)
    );
    assert_eq!(named(&mut c), ["b"], "once, though it told many");
    tell(&mut c, "a", &written(&mut a, "y", 6, 60), 60);
    assert_eq!(
        number(&c, "y"),
        Some(6),
        "who tells the truth is listened to"
    );
}

#[test]
fn a_chain_is_judged_once_and_again_under_another_identity() {
    let (mut a, _, _) = three();
    let (mut c, keys) = renewable("c", Signed::All);
    connect(&mut a, &mut c, at(1));
    let judged = |keys: &Renewable| keys.judged.swap(0, SeqCst);
    judged(&keys);
    for number in 0..9 {
        tell(
            &mut c,
            "a",
            &written(&mut a, &format!("k{number}"), number, 10 + 5 * number),
            100,
        );
    }
    assert_eq!((judged(&keys), c.counters().records_accepted), (1, 9));
    c.on_new_certificate(at(101));
    judged(&keys);
    for number in 0..9 {
        tell(
            &mut c,
            "a",
            &written(&mut a, &format!("k{number}"), number, 110 + 5 * number),
            200,
        );
    }
    assert_eq!((judged(&keys), c.counters().records_accepted), (1, 18));
}

/// A hand-off of those batches by `m`.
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
    packet.push_raw(
        kind::SPREAD,
        &[&codec::prefix(head.len()), &head, &payload.into_parts()],
    );
    packet.into_bytes()
}

#[test]
fn an_unverified_record_is_not_relayed() {
    let (mut a, mut b, _) = three();
    connect(&mut b, &mut signing("c"), at(1));
    drain(&mut b);
    let kinds = |outputs: &[Output]| -> Vec<u8> {
        let sent = sent(outputs);
        sent.iter()
            .flat_map(|(_, bytes)| codec::parts(bytes).unwrap())
            .map(|(kind, _)| kind)
            .collect()
    };
    let (good, other) = (written(&mut a, "x", 5, 10), written(&mut a, "y", 6, 20));
    let mut bad = other.clone();
    bad.records[0].version += 1;
    b.handle_message(&id("m"), &handoff(&[&good, &bad], 1), at(30));
    let outputs = drain(&mut b);
    assert_eq!(
        kinds(&outputs),
        [0_u8; 0],
        "neither passed on nor acknowledged"
    );
    assert_eq!(
        events(&outputs)
            .iter()
            .filter(|(kind, _)| *kind == EventKind::RecordForged)
            .count(),
        1
    );
    assert_eq!(
        (number(&b, "x"), number(&b, "y")),
        (Some(5), None),
        "what is good of it is taken"
    );
    assert_eq!(b.counters().batches_withheld, 1);
    b.handle_message(&id("m"), &handoff(&[&good, &other], 1), at(31));
    let outputs = drain(&mut b);
    assert!(kinds(&outputs).contains(&kind::SPREAD) && kinds(&outputs).contains(&kind::TOOK));
    // An altered copy of a known record is not relayed either, or peers would blame this node.
    b.handle_message(&id("m"), &handoff(&[&bad], 2), at(32));
    assert_eq!(kinds(&drain(&mut b)), [0_u8; 0]);
    assert_eq!(
        (b.counters().records_forged, b.counters().batches_withheld),
        (2, 2)
    );
}

#[test]
fn a_joiner_receives_the_certificates_of_a_departed_writer() {
    let ((mut a, keys), mut b) = (renewable("a", Signed::All), signing("b"));
    connect(&mut a, &mut b, at(0));
    wire(&mut a, &mut b, &[]).run(0, 50);
    put(&mut a, "x", 5, 50);
    wire(&mut a, &mut b, &[]).run(50, 100);
    // Its last claim used another certificate, and no other node knows the record's.
    keys.generation.fetch_add(1, SeqCst);
    a.on_new_certificate(at(100));
    wire(&mut a, &mut b, &[kind::SPREAD]).run(100, 101);
    b.handle_message(
        &id("a"),
        &message(
            kind::CLAIM,
            &a.cx.members.claim_with_chain(&id("a")).unwrap(),
        ),
        at(101),
    );
    b.handle_disconnected(&id("a"), crate::wire::CloseCode::LEFT, true, at(102));
    assert!(
        !b.store.has_signer(&id("a"), a.own_chain_hash()),
        "the record is signed by the one before"
    );
    let mut c = signing("c");
    connect(&mut b, &mut c, at(110));
    wire(&mut b, &mut c, &[kind::NEED_CHAIN]).run(110, 200);
    assert_eq!(number(&c, "x"), Some(5));
    assert_eq!(c.counters().records_unproved, 0);
}

#[test]
fn missing_certificates_are_requested_and_unsolicited_ones_ignored() {
    let (mut a, mut b, _) = three();
    let (mut c, _) = renewable("c", Signed::All);
    connect(&mut b, &mut c, at(1));
    wire(&mut b, &mut c, &[]).run(1, 9);
    c.cx.members.remove(&id("a"), at(9).time); // as if it had never heard of it
    c.cx.members
        .keep_chain(a.own_chain_hash(), &Bytes::from_static(b"b#0"));
    drain(&mut c);
    drain(&mut b);
    let batch = written(&mut a, "x", 5, 10);
    let chain = Chain {
        node_id: id("a"),
        chain: Bytes::from_static(b"a#0"),
    };
    c.handle_message(&id("b"), &message(kind::CHAIN, &chain), at(15));
    tell(&mut c, "b", &batch, 20);
    tell(&mut c, "b", &batch, 21);
    let need = NeedChain {
        node_id: id("a"),
        chain_hash: a.own_chain_hash(),
    };
    let requests = sent(&drain(&mut c));
    let in_version_2 = |packet: Bytes| Bytes::from([&[2], &packet[1..]].concat());
    assert_eq!(
        requests,
        [(id("b"), in_version_2(message(kind::NEED_CHAIN, &need)))],
        "the one not asked for was not kept"
    );
    assert_eq!((c.counters().records_unproved, number(&c, "x")), (2, None));
    tell(&mut b, "a", &batch, 22);
    drain(&mut b);
    b.handle_message(&id("c"), &message(kind::NEED_CHAIN, &need), at(22));
    let answer = sent(&drain(&mut b));
    assert_eq!(
        answer,
        [(id("c"), in_version_2(message(kind::CHAIN, &chain)))]
    );
    c.handle_message(&id("b"), &answer[0].1, at(23));
    assert_eq!(c.counters().early_syncs, 1, "what was refused is brought");
    tell(&mut c, "b", &batch, 24);
    assert_eq!(number(&c, "x"), Some(5));
}

#[test]
fn untrusted_certificates_are_refused_and_their_sender_is_reported() {
    let (mut a, _, mut m) = three();
    let (mut c, _) = renewable("c", Signed::All);
    connect(&mut m, &mut c, at(1));
    let mut batch = written(&mut a, "x", 5, 10);
    let chain = Bytes::from_static(b"mallory");
    let mut proof: Proof = codec::decode(&batch.records[0].proof).unwrap();
    proof.chain_hash = crate::proto::membership::table::stored_claim::chain_hash(&chain);
    batch.records[0].proof = codec::encode(&proof).into();
    tell(&mut c, "m", &batch, 20);
    drain(&mut c);
    c.handle_message(
        &id("m"),
        &message(
            kind::CHAIN,
            &Chain {
                node_id: id("a"),
                chain,
            },
        ),
        at(21),
    );
    assert_eq!((c.counters().records_forged, number(&c, "x")), (1, None));
    assert_eq!(named(&mut c), ["m"]);
}

#[test]
fn a_record_signed_under_an_unknown_root_names_nobody_and_its_certificates_are_asked_for_once() {
    let (mut a, _, mut m) = three();
    let (mut c, _) = renewable("c", Signed::All);
    connect(&mut m, &mut c, at(1));
    let mut batch = written(&mut a, "x", 5, 10);
    let chain = Bytes::from_static(b"a.gone");
    let mut proof: Proof = codec::decode(&batch.records[0].proof).unwrap();
    proof.chain_hash = crate::proto::membership::table::stored_claim::chain_hash(&chain);
    batch.records[0].proof = codec::encode(&proof).into();
    let need = message(
        kind::NEED_CHAIN,
        &NeedChain {
            node_id: id("a"),
            chain_hash: proof.chain_hash,
        },
    );
    let asked = |c: &mut Protocol| {
        sent(&drain(c))
            .iter()
            .filter(|(_, bytes)| bytes[1..] == need[1..])
            .count()
    };
    tell(&mut c, "m", &batch, 20);
    assert_eq!(asked(&mut c), 1);
    c.handle_message(
        &id("m"),
        &message(
            kind::CHAIN,
            &Chain {
                node_id: id("a"),
                chain,
            },
        ),
        at(21),
    );
    for ms in [1_000, 2_000, 3_000] {
        tell(&mut c, "m", &batch, ms);
        assert_eq!((named(&mut c), asked(&mut c)), (Vec::new(), 0));
    }
    let counters = c.counters();
    assert_eq!(
        (
            counters.records_forged,
            counters.records_unknown,
            number(&c, "x")
        ),
        (0, 1, None)
    );
}

/// A write of `a` with a time to live, in wire form.
fn leased(a: &mut Protocol, ttl: Duration, ms: u64) -> RecordBatch {
    a.handle_timeout(at(ms));
    drain(a);
    let options = Options {
        ttl: Some(ttl),
        ..Options::default()
    };
    a.broadcast(&routes(), "x", Value::encode(&5).unwrap(), options, at(ms))
        .unwrap();
    a.handle_timeout(at(ms + 2));
    batches(&drain(a)).remove(0)
}

#[test]
fn a_relay_cannot_have_a_record_live_longer_than_its_writer_said_nor_end_sooner() {
    let (mut a, mut b, _) = three();
    let batch = leased(&mut a, Duration::from_secs(10), 100);
    for (relayed_ttl, lives_until) in [(u64::MAX, 10_200), (10_000, 10_200), (1, 10_100)] {
        let mut b = b.clone();
        let mut batch = batch.clone();
        batch.records[0].ttl_ms = Some(relayed_ttl);
        tell(&mut b, "m", &batch, 200);
        b.handle_timeout(at(lives_until - 1));
        assert_eq!(number(&b, "x"), Some(5), "{relayed_ttl}");
        b.handle_timeout(at(lives_until));
        assert_eq!(number(&b, "x"), None, "{relayed_ttl}");
    }
    let mut bad = batch.clone();
    bad.records[0].value = Value::encode(&6).unwrap().into_bytes();
    tell(&mut b, "m", &bad, 200);
    assert_eq!(
        (number(&b, "x"), b.counters().records_forged),
        (None, 1),
        "nor say anything else"
    );
    // An expired record has no value, but verifies once its expiry has passed.
    a.handle_timeout(at(10_150));
    drain(&mut a);
    let ranges = a.store.ranges(&routes(), &id("a"), batch.epoch);
    let expired = a
        .store
        .records_at(&routes(), &id("a"), batch.epoch, ranges, 9_999, at(10_150))
        .0
        .unwrap();
    assert!(expired.records[0].deleted && expired.records[0].value.is_empty());
    tell(&mut b, "m", &expired, 10_099);
    assert!(
        b.store.ranges(&routes(), &id("a"), batch.epoch).is_empty(),
        "not yet"
    );
    assert_eq!(
        (b.counters().records_unproved, b.counters().records_forged),
        (1, 1)
    );
    tell(&mut b, "m", &expired, 10_100);
    assert_eq!(b.store.ranges(&routes(), &id("a"), batch.epoch), ranges);
    let mut other = expired.clone();
    other.records[0].key = "y".into();
    other.records[0].seq += 1;
    tell(&mut b, "m", &other, 10_200);
    assert_eq!(b.counters().records_forged, 2);
}

#[test]
fn a_record_from_a_clock_far_ahead_expires_at_its_signed_time() {
    let (mut a, mut b, mut m) = three();
    let ahead = |ms| Now {
        wall_ms: at(ms).wall_ms + 60_000,
        ..at(ms)
    };
    a.handle_timeout(ahead(100));
    drain(&mut a);
    let options = Options {
        ttl: Some(Duration::from_secs(1)),
        ..Options::default()
    };
    a.broadcast(
        &routes(),
        "x",
        Value::encode(&5).unwrap(),
        options,
        ahead(100),
    )
    .unwrap();
    a.handle_timeout(ahead(102));
    let batch = batches(&drain(&mut a)).remove(0);
    tell(&mut b, "a", &batch, 200);
    b.handle_timeout(at(61_099));
    assert_eq!(number(&b, "x"), Some(5));
    b.handle_timeout(at(61_100));
    assert_eq!(number(&b, "x"), None);
    let ranges = b.store.ranges(&routes(), &id("a"), batch.epoch);
    let expired = b
        .store
        .records_at(&routes(), &id("a"), batch.epoch, ranges, 9_999, at(61_100))
        .0
        .unwrap();
    tell(&mut m, "b", &expired, 61_100);
    assert_eq!(m.store.ranges(&routes(), &id("a"), batch.epoch), ranges);
}

#[test]
fn a_relay_cannot_turn_a_time_to_live_into_that_of_a_tombstone() {
    let (mut a, mut b, _) = three();
    let mut batch = leased(&mut a, Duration::from_secs(10), 100);
    batch.records[0].deleted = true;
    tell(&mut b, "m", &batch, 200);
    assert_eq!(
        (b.counters().records_forged, b.counters().records_unproved),
        (0, 1),
        "it is early"
    );
    assert!(b.store.ranges(&routes(), &id("a"), batch.epoch).is_empty());
}

#[test]
fn peers_compare_only_the_types_that_they_sign_alike() {
    let ((mut a, _), (mut b, _)) = (renewable("a", Signed::All), renewable("b", Signed::None));
    for core in [&mut a, &mut b] {
        core.cx.config.push_pull_interval = Duration::from_secs(1);
    }
    connect(&mut a, &mut b, at(0));
    wire(&mut a, &mut b, &[kind::SPREAD]).run(0, 50);
    put(&mut a, "of a", 1, 50);
    put(&mut b, "of b", 2, 50);
    wire(&mut a, &mut b, &[kind::SPREAD]).run(50, 5_000);
    assert_eq!((number(&a, "of b"), number(&b, "of a")), (None, None));
    assert_eq!(
        a.counters().early_syncs + b.counters().early_syncs,
        0,
        "nor does it trouble them"
    );
    assert_eq!(a.counters().records_unsigned, 0);
    // Only a node that requires no signatures accepts it; the other does not blame the sender.
    drain(&mut a);
    put(&mut a, "x", 3, 5_000);
    put(&mut b, "y", 4, 5_000);
    wire(&mut a, &mut b, &[]).run(5_000, 5_100);
    assert_eq!((number(&b, "x"), number(&a, "y")), (Some(3), None));
    assert!(a.counters().records_unsigned > 0);
    assert_eq!(named(&mut a), [""; 0]);
}

#[test]
fn a_disabled_type_is_relayed_unverified_and_without_blame() {
    let (mut a, mut b, _) = three();
    let (mut c, keys) = renewable("c", Signed::All);
    c.set_sync(&routes(), false, at(1));
    connect(&mut a, &mut c, at(1));
    connect(&mut b, &mut c, at(1));
    let mut bad = written(&mut a, "x", 5, 10);
    bad.records[0].version += 1;
    for core in [&mut b, &mut c] {
        drain(core);
    }
    let verified = keys.verified.load(SeqCst);
    c.handle_message(&id("a"), &handoff(&[&bad], 1), at(20));
    let relayed = sent(&drain(&mut c))
        .into_iter()
        .filter(|(to, _)| *to == id("b"));
    assert_eq!(keys.verified.load(SeqCst), verified);
    for (_, bytes) in relayed {
        b.handle_message(&id("c"), &bytes, at(21));
    }
    assert_eq!(
        (b.counters().records_forged, named(&mut b)),
        (1, Vec::new())
    );
}

#[test]
fn a_key_that_refuses_for_a_while_delays_what_is_written_and_loses_nothing() {
    let ((mut a, keys), mut b) = (renewable("a", Signed::All), signing("b"));
    connect(&mut a, &mut b, at(0));
    wire(&mut a, &mut b, &[]).run(0, 50);
    keys.refuses.store(1, SeqCst);
    put(&mut a, "x", 5, 50);
    wire(&mut a, &mut b, &[]).run(50, 3_000);
    assert_eq!((number(&a, "x"), number(&b, "x")), (Some(5), None));
    assert!(a.counters().sign_failures > 0);
    assert_eq!(b.counters().records_unsigned, 0, "it was not told unsigned");
    assert!(
        b.store
            .ranges(&routes(), &id("a"), a.local_node().epoch)
            .is_empty(),
        "nor claimed to be told"
    );
    keys.refuses.store(0, SeqCst);
    wire(&mut a, &mut b, &[]).run(3_000, 6_000);
    assert_eq!(number(&b, "x"), Some(5));
}

#[test]
fn a_key_that_refuses_is_asked_once_a_second_whatever_there_is_to_sign() {
    let (mut a, keys) = renewable("a", Signed::All);
    connect(&mut a, &mut signing("b"), at(0));
    keys.refuses.store(1, SeqCst);
    for ms in 0..10_000 {
        if ms % 100 == 0 {
            let (of, value) = (
                StateType::shared(format!("type-{}", ms % 500)),
                Value::encode(&ms).unwrap(),
            );
            a.broadcast(&of, "k", value, Options::default(), at(ms))
                .unwrap();
        }
        a.handle_timeout(at(ms));
        drain(&mut a);
    }
    let failures = a.counters().sign_failures;
    assert!((5..=11).contains(&failures), "{failures}");
}

#[test]
fn a_new_key_signs_no_record_before_the_claim_that_names_it() {
    let ((mut a, keys), mut b) = (renewable("a", Signed::All), signing("b"));
    connect(&mut a, &mut b, at(0));
    wire(&mut a, &mut b, &[]).run(0, 50);
    keys.generation.fetch_add(1, SeqCst);
    keys.refuses.store(1, SeqCst);
    a.on_new_certificate(at(50));
    put(&mut a, "x", 5, 51);
    wire(&mut a, &mut b, &[]).run(51, 500);
    assert_eq!((number(&b, "x"), b.counters().records_forged), (None, 0));
    keys.refuses.store(0, SeqCst);
    wire(&mut a, &mut b, &[]).run(500, 3_000);
    assert_eq!((number(&b, "x"), b.counters().records_forged), (Some(5), 0));
}

#[test]
fn an_unsigned_forgery_does_not_raise_this_nodes_epoch() {
    let (mut a, _, _) = three();
    let before = a.local_node().epoch;
    let good = written(&mut a, "x", 5, 10);
    let mut forged = good.clone();
    forged.records[0].seq += 7;
    tell(&mut a, "m", &forged, 20);
    assert_eq!(
        (a.local_node().epoch, a.counters().impersonations),
        (before, 0)
    );
    assert_eq!(
        (a.counters().records_forged, named(&mut a)),
        (1, vec!["m".to_owned()])
    );
}

#[test]
fn after_another_epoch_own_records_are_signed_under_their_new_dots() {
    let (mut a, mut b, _) = three();
    tell(&mut b, "a", &written(&mut a, "x", 5, 10), 11);
    a.as_of(at(20)).begin_epoch(WALL_MS + 500);
    drain(&mut a);
    let ranges = a.store.ranges(&routes(), &id("a"), WALL_MS + 500);
    let mut batch = a
        .store
        .records_at(&routes(), &id("a"), WALL_MS + 500, ranges, 9_999, at(30))
        .0
        .unwrap();
    assert!(a.as_of(at(30)).sign_batch(&mut batch));
    let claim = a.cx.members.claim_with_chain(&id("a")).unwrap();
    b.handle_message(&id("m"), &message(kind::CLAIM, &claim), at(31));
    tell(&mut b, "m", &batch, 31);
    assert_eq!(
        (b.counters().records_accepted, b.counters().records_forged),
        (2, 0)
    );
}

#[test]
fn a_resent_record_is_verified_although_its_dot_is_known() {
    let (mut a, mut b, _) = three();
    let batch = written(&mut a, "x", 5, 10);
    b.store.cover(&routes(), &a.store.vector(&routes()), at(20));
    let compares = |b: &mut Protocol, batch: &RecordBatch, stream: u64| {
        b.handle_stream(&id("m"), StreamId(stream), StreamEvent::Opened, at(30));
        let open = ExchangeOpen {
            clock: 0,
            members: 0,
            types: Vec::new(),
            disabled: Vec::new(),
        };
        let open = StreamEvent::Frame(message(kind::OPEN, &open));
        b.handle_stream(&id("m"), StreamId(stream), open, at(30));
        b.expect_resent(StreamId(stream), &routes());
        let anew = StreamEvent::Frame(message(kind::ANEW, batch));
        b.handle_stream(&id("m"), StreamId(stream), anew, at(30));
        b.handle_stream(&id("m"), StreamId(stream), StreamEvent::Lost, at(31));
    };
    let mut bad = batch.clone();
    bad.records[0].value = Bytes::from_static(b"\x06");
    compares(&mut b, &bad, 2_001);
    assert_eq!(
        (b.counters().records_healed, b.counters().records_forged),
        (0, 1)
    );
    compares(&mut b, &batch, 2_003);
    assert_eq!((b.counters().records_healed, number(&b, "x")), (1, Some(5)));
}

#[test]
fn no_bytes_prove_a_record() {
    let (mut a, b, _) = three();
    let good = written(&mut a, "x", 5, 10);
    let valid_proof = good.records[0].proof.clone();
    proptest!(ProptestConfig::with_cases(64), |(bytes: Vec<u8>, at in 0..cut.len(), with: u8)| {
        let mut b = b.clone();
        let mut flipped = cut.to_vec();
        flipped[at] ^= with;
        for (proof, is_good) in [(bytes, false), (cut[..at].to_vec(), false), (flipped, with == 0)] {
            let mut batch = good.clone();
            batch.records[0].proof = proof.into();
            tell(&mut b, "m", &batch, 20);
            prop_assert_eq!(number(&b, "x").is_some(), is_good);
        }
    });
}
