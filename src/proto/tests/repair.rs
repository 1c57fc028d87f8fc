//! Each repair mechanism on its own: gossip, digests on pings, push-pull, deletions and divergence.

use std::time::Duration;

use bytes::Bytes;

use crate::{
    Options, StateType, Value,
    proto::{
        Output, Protocol,
        store::{lamport, ranges::Ranges},
        testing::support::*,
    },
    wire::{
        StreamEvent, StreamId, codec,
        message::{
            Bygone, Covers, Dots, ExchangeOpen, RecordBatch, TypeName, Wants, WireRecord, kind,
        },
    },
};

pub(super) fn routes() -> StateType {
    StateType::shared("routes")
}

/// Two connected cores that have had their first exchange; no regular push-pull follows within an
/// hour.
pub(super) fn pair() -> (Protocol, Protocol) {
    let rare = |config: &mut crate::proto::ProtocolConfig| {
        config.push_pull_interval = Duration::from_secs(3_600);
        config.epoch -= 60_000; // a new node syncs more often
    };
    let (mut a, mut b) = (core_with("a", rare), core_with("b", rare));
    a.sync_state.set_synced();
    connect(&mut a, &mut b, at(0));
    wire(&mut a, &mut b, &[]).run(0, 50);
    assert!(b.sync_state.is_synced());
    (a, b)
}

pub(super) fn put(core: &mut Protocol, number: u32, ms: u64) {
    core.broadcast(
        &routes(),
        "x",
        Value::encode(&number).unwrap(),
        Options::default(),
        at(ms),
    )
    .unwrap();
}

pub(super) fn number(core: &Protocol) -> Option<u32> {
    core.get(&routes(), "x")
        .map(|record| record.value.decode().unwrap())
}

#[test]
fn gossip_brings_on_the_tick_what_the_spread_has_lost() {
    let (mut a, mut b) = pair();
    put(&mut a, 1, 100);
    let exchanges = a.counters().exchanges_begun + b.counters().exchanges_begun;
    wire(&mut a, &mut b, &[kind::SPREAD]).run(100, 600);
    assert_eq!(number(&b), Some(1));
    assert_eq!(b.counters().gossip_useful, 1);
    assert_eq!(
        a.counters().exchanges_begun + b.counters().exchanges_begun,
        exchanges
    );
}

#[test]
fn an_acknowledgement_is_not_missed_by_a_node_that_was_late_to_read_it() {
    let (mut a, _b) = pair();
    let before = a.counters().handoffs;
    put(&mut a, 1, 100);
    assert_eq!(a.counters().handoffs, before + 1);
    a.handle_timeout(at(500));
    assert_eq!(a.counters().handoffs_lost, 0, "it may wait to be read");
    a.handle_timeout(at(5_000));
    assert_eq!(a.counters().handoffs_lost, 1, "that excuse is good once");
}

#[test]
fn a_long_write_waits_for_acknowledgements_and_not_for_the_silent() {
    let (mut a, mut b) = pair();
    for number in 0..100 {
        let value = Value::encode(&"x".repeat(8 * 1024)).unwrap();
        a.broadcast(
            &routes(),
            &number.to_string(),
            value,
            Options::default(),
            at(100),
        )
        .unwrap();
    }
    wire(&mut a, &mut b, &[kind::SPREAD, kind::NEWS]).run(100, 101);
    assert!(
        a.store.unspread_bytes() > 500_000,
        "{} bytes wait",
        a.store.unspread_bytes()
    );
    wire(&mut a, &mut b, &[kind::SPREAD, kind::NEWS]).run(101, 300);
    assert!(
        !a.store.has_unspread(),
        "{} bytes wait",
        a.store.unspread_bytes()
    );
    wire(&mut a, &mut b, &[]).run(300, 5_000);
    assert_eq!(b.states(&routes()).len(), 100);
}

#[test]
fn digests_on_pings_bring_what_the_spread_and_gossip_have_lost() {
    let (mut a, mut b) = pair();
    put(&mut a, 1, 100);
    wire(&mut a, &mut b, &[kind::SPREAD, kind::NEWS]).run(100, 5_000);
    assert_eq!(number(&b), Some(1));
    assert!(a.counters().early_syncs + b.counters().early_syncs >= 1);
}

#[test]
fn an_exchange_leaves_no_gap_where_a_record_was_superseded() {
    let (mut a, mut b) = pair();
    for round in 0..5 {
        // Each is spread by itself and lost, so that the first four have no record any more.
        put(&mut a, round, 100 + u64::from(round) * 10);
        let mut nobody = core("nobody");
        wire(&mut a, &mut nobody, &[])
            .run(100 + u64::from(round) * 10, 110 + u64::from(round) * 10);
    }
    wire(&mut a, &mut b, &[kind::SPREAD, kind::NEWS]).run(200, 5_000);
    assert_eq!(number(&b), Some(4));
    assert_eq!(b.store.vector(&routes()), a.store.vector(&routes()));
    assert_eq!(b.store.digest(&routes()), a.store.digest(&routes()));
    let before = a.counters().exchanges_begun + b.counters().exchanges_begun;
    wire(&mut a, &mut b, &[]).run(5_000, 15_000);
    assert_eq!(
        a.counters().exchanges_begun + b.counters().exchanges_begun,
        before,
        "equal nodes ask for nothing"
    );
}

/// Has `peer` open an exchange with `core` and send the given content.
pub(super) fn hear(
    core: &mut Protocol,
    peer: &str,
    stream: u64,
    frames: Vec<bytes::Bytes>,
    ms: u64,
) {
    let open = ExchangeOpen {
        clock: 0,
        members: 0,
        types: Vec::new(),
        disabled: Vec::new(),
    };
    let wants = Wants {
        last: true,
        ..Wants::default()
    };
    let stream = StreamId(stream);
    core.handle_stream(&id(peer), stream, StreamEvent::Opened, at(ms));
    let first = [message(kind::OPEN, &open), message(kind::WANTS, &wants)];
    for frame in first
        .into_iter()
        .chain(frames)
        .chain([message(kind::DONE, &())])
    {
        core.handle_stream(&id(peer), stream, StreamEvent::Frame(frame), at(ms));
    }
}

fn dots(per_node: bool, source: &Protocol, ranges: &[(u64, u64)]) -> Dots {
    Dots {
        state_type: TypeName {
            name: "routes".into(),
            per_node,
        },
        source: source.id().clone(),
        epoch: source.local_node().epoch,
        ranges: ranges.to_vec(),
    }
}

#[test]
fn a_record_whose_dot_was_falsely_covered_is_resent() {
    let (mut a, mut b) = pair();
    let mut malicious = core("c");
    connect(&mut b, &mut malicious, at(50));
    let covers = Covers {
        vectors: vec![dots(false, &a, &[(1, 1)])],
        floors: vec![0],
    };
    hear(&mut b, "c", 3_000, vec![message(kind::COVERS, &covers)], 60);
    drain(&mut malicious);
    b.handle_disconnected(&id("c"), crate::wire::CloseCode::LEFT, true, at(70));
    put(&mut a, 7, 100);
    wire(&mut a, &mut b, &[]).run(100, 400);
    assert_eq!(number(&b), None, "it holds it for known");
    wire(&mut a, &mut b, &[]).run(400, 30_000);
    assert_eq!(number(&b), Some(7));
    assert_eq!(b.store.digest(&routes()), a.store.digest(&routes()));
    assert!(a.counters().digests_unexplained + b.counters().digests_unexplained > 0);
    assert_eq!(a.counters().records_healed + b.counters().records_healed, 1);
}

/// Sends a peer's vector and hash, aborts the exchange, and returns whether a full comparison
/// follows.
fn compares(
    core: &mut Protocol,
    (peer, stream): (&str, u64),
    state_type: &StateType,
    told: (Vec<Dots>, Vec<u64>),
    ms: u64,
) -> bool {
    let (peer, stream, types) = (
        id(peer),
        StreamId(stream),
        vec![(TypeName::from(state_type), 99)],
    );
    let open = ExchangeOpen {
        clock: 0,
        members: 0,
        types,
        disabled: Vec::new(),
    };
    let wants = Wants {
        types: vec![state_type.into()],
        digests: vec![99],
        vectors: told.0,
        ..Wants::default()
    };
    let wants = Wants {
        stays: told.1,
        last: true,
        ..wants
    };
    core.handle_stream(&peer, stream, StreamEvent::Opened, at(ms));
    for frame in [message(kind::OPEN, &open), message(kind::WANTS, &wants)] {
        core.handle_stream(&peer, stream, StreamEvent::Frame(frame), at(ms));
    }
    core.handle_stream(&peer, stream, StreamEvent::Lost, at(ms));
    let compares = |(part, body): (_, Bytes)| {
        let wants = (part == kind::WANTS).then(|| codec::decode::<Wants>(&body).unwrap());
        wants.is_some_and(|wants| !wants.held.is_empty() || !wants.compared.is_empty())
    };
    drain(core).into_iter().any(|output| match output {
        Output::Frame { stream: on, bytes } if on == stream => {
            codec::parts(&bytes).unwrap().into_iter().any(compares)
        }
        _ => false,
    })
}

#[test]
fn a_lasting_divergence_of_one_source_is_found_while_others_keep_writing() {
    let (mut a, mut b) = pair();
    put(&mut a, 7, 100);
    wire(&mut a, &mut b, &[]).run(100, 400);
    // While another source keeps writing.
    let said = [
        (5, 1_000),
        (5, 3_000),
        (6, 7_000),
        (6, 9_000),
        (6, 12_500),
        (6, 13_000),
    ];
    let answers = (1..).zip(said).map(|(number, (stays, ms))| {
        let more = Dots {
            source: id("s"),
            ..dots(false, &a, &[(1, number)])
        };
        let told = (vec![dots(false, &a, &[(1, 1)]), more], vec![stays, 0]);
        compares(&mut b, ("a", 3_000 + 2 * number), &routes(), told, ms)
    });
    let answers: Vec<_> = answers.collect();
    assert_eq!(
        answers,
        [false, false, false, false, false, true],
        "once the same has differed for five seconds"
    );
}

#[test]
fn a_divergent_register_is_found_at_once_however_fast_its_owner_writes() {
    let state_type = StateType::per_node("routes");
    let (mut a, mut b) = pair();
    let mut answers = Vec::new();
    for number in 1..4 {
        a.broadcast(
            &state_type,
            "x",
            Value::encode(&number).unwrap(),
            Options::default(),
            at(100 * number),
        )
        .unwrap();
        wire(&mut a, &mut b, &[]).run(100 * number, 100 * number + 50);
        let told = (vec![dots(true, &a, &[(1, number)])], vec![number]);
        answers.push(compares(
            &mut b,
            ("a", 3_000 + 2 * number),
            &state_type,
            told,
            100 * number + 60,
        ));
    }
    assert_eq!(
        answers,
        [false, true, false],
        "what was seen is asked in the next exchange"
    );
}

#[test]
fn a_full_comparison_with_a_liar_does_not_prevent_others() {
    let (mut a, mut b) = pair();
    put(&mut a, 7, 100);
    drain(&mut a);
    let known = [(
        (a.id().clone(), a.local_node().epoch),
        Ranges::from_wire(&[(1, 1)]).unwrap(),
    )]
    .into();
    b.store.cover(&routes(), &known, at(200));
    let mut malicious = core("c");
    connect(&mut b, &mut malicious, at(200));
    let answers = [3_001, 3_003].map(|stream| {
        compares(
            &mut b,
            ("c", stream),
            &routes(),
            (vec![dots(false, &a, &[(1, 1)])], vec![5]),
            300,
        )
    });
    assert_eq!((answers, number(&b)), ([false, true], None));
    wire(&mut a, &mut b, &[]).run(300, 15_000);
    assert_eq!(number(&b), Some(7));
}

#[test]
fn only_its_live_owner_repairs_a_register() {
    let state_type = StateType::per_node("routes");
    let (mut a, mut b) = pair();
    a.broadcast(
        &state_type,
        "x",
        Value::encode(&1).unwrap(),
        Options::default(),
        at(100),
    )
    .unwrap();
    wire(&mut a, &mut b, &[]).run(100, 400);
    // The owner removes it, and a liar has already covered that dot at `b`.
    a.remove(&state_type, "x", at(500));
    drain(&mut a);
    let gone = [(
        (a.id().clone(), a.local_node().epoch),
        Ranges::from_wire(&[(2, 2)]).unwrap(),
    )]
    .into();
    b.store.cover(&state_type, &gone, at(500));
    a.store.collect(at(200_000_000));
    let mut c = core("c");
    connect(&mut b, &mut c, at(600));
    wire(&mut b, &mut c, &[]).run(600, 2_000);
    assert_eq!(
        (
            a.states(&state_type).len(),
            b.states(&state_type).len(),
            c.states(&state_type).len()
        ),
        (0, 1, 1)
    );
    connect(&mut a, &mut c, at(2_000));
    wire(&mut a, &mut c, &[]).run(2_000, 40_000);
    assert_eq!(c.states(&state_type).len(), 0, "its owner has told it");
    wire(&mut b, &mut c, &[]).run(40_000, 44_000);
    assert_eq!(
        c.states(&state_type).len(),
        0,
        "and nobody else takes that back"
    );
}

#[test]
fn an_owner_restores_a_register_hidden_by_a_forged_tombstone() {
    let state_type = StateType::per_node("routes");
    let (mut a, mut b) = pair();
    for (key, ms) in [("x", 100), ("y", 200), ("y", 300)] {
        a.broadcast(
            &state_type,
            key,
            Value::encode(&ms).unwrap(),
            Options::default(),
            at(ms),
        )
        .unwrap();
        wire(&mut a, &mut b, &[]).run(ms, ms + 50);
    }
    // Under a dot that the owner used for a record since superseded.
    let record: WireRecord = WireRecord {
        seq: 2,
        key: "x".into(),
        version: 1,
        timestamp_ms: 0,
        deleted: true,
        ttl_ms: None,
        value: Bytes::new(),
        proof: Bytes::new(),
    };
    let (type_name, source, epoch) = (
        TypeName::from(&state_type),
        a.id().clone(),
        a.local_node().epoch,
    );
    let batch = RecordBatch {
        state_type: type_name,
        source,
        epoch,
        records: vec![record],
        carried: Vec::new(),
    };
    b.store.heal(&batch, at(400), &mut Vec::new());
    assert_eq!(b.states(&state_type).len(), 1);
    wire(&mut a, &mut b, &[]).run(400, 80_000);
    assert_eq!(b.states(&state_type).len(), 2);
}

#[test]
fn a_forged_later_epoch_hides_none_of_a_members_writes() {
    let (mut a, mut b) = pair();
    let mut malicious = core("c");
    connect(&mut b, &mut malicious, at(50));
    let record: WireRecord = WireRecord {
        seq: 1,
        key: "x".into(),
        version: 1,
        timestamp_ms: 0,
        deleted: false,
        ttl_ms: None,
        value: Value::encode(&0).unwrap().into_bytes(),
        proof: Bytes::new(),
    };
    let state_type = StateType::per_node("routes");
    let epoch = a.local_node().epoch + 1;
    let (type_name, source) = (TypeName::from(&state_type), a.id().clone());
    let batch = RecordBatch {
        state_type: type_name,
        source,
        epoch,
        records: vec![record],
        carried: Vec::new(),
    };
    let covers = Covers {
        vectors: vec![Dots {
            epoch,
            ..dots(true, &a, &[(1, 9)])
        }],
        floors: vec![0],
    };
    hear(
        &mut b,
        "c",
        3_000,
        vec![
            message(kind::RECORDS, &batch),
            message(kind::COVERS, &covers),
        ],
        60,
    );
    assert!(b.store.ranges(&state_type, a.id(), epoch).is_empty());
    a.broadcast(
        &state_type,
        "x",
        Value::encode(&7).unwrap(),
        Options::default(),
        at(100),
    )
    .unwrap();
    wire(&mut a, &mut b, &[]).run(100, 400);
    let values: Vec<u32> = b
        .states(&state_type)
        .iter()
        .map(|record| record.value.decode().unwrap())
        .collect();
    assert_eq!(values, [7]);
}

#[test]
fn an_own_shared_record_falsely_reported_as_deleted_is_restored() {
    let (mut a, mut b) = pair();
    put(&mut a, 7, 100);
    wire(&mut a, &mut b, &[]).run(100, 400);
    let mut malicious = core("c");
    connect(&mut a, &mut malicious, at(400));
    let bygone = Bygone {
        dots: vec![dots(false, &a, &[(1, 1)])],
    };
    hear(
        &mut a,
        "c",
        3_000,
        vec![message(kind::BYGONE, &bygone)],
        500,
    );
    a.handle_disconnected(&id("c"), crate::wire::CloseCode::LEFT, true, at(510));
    assert_eq!((number(&a), number(&b)), (None, Some(7)));
    wire(&mut a, &mut b, &[]).run(510, 30_000);
    assert_eq!((number(&a), number(&b)), (Some(7), Some(7)));
}

#[test]
fn only_its_live_owner_can_report_a_register_as_bygone() {
    let (mut a, mut b) = pair();
    let state_type = StateType::per_node("routes");
    let value = || Value::encode(&1).unwrap();
    a.broadcast(&state_type, "x", value(), Options::default(), at(100))
        .unwrap();
    b.broadcast(&state_type, "x", value(), Options::default(), at(100))
        .unwrap();
    wire(&mut a, &mut b, &[]).run(100, 400);
    let mut malicious = core("c");
    connect(&mut b, &mut malicious, at(400));
    drain(&mut b);
    let both = Bygone {
        dots: vec![dots(true, &a, &[(1, 1)]), dots(true, &b, &[(1, 1)])],
    };
    hear(&mut b, "c", 3_000, vec![message(kind::BYGONE, &both)], 500);
    b.handle_timeout(at(600));
    assert_eq!(b.states(&state_type).len(), 2, "both owners live");
    assert_eq!(
        (b.counters().bygone_refused, b.counters().records_bygone),
        (2, 0)
    );
    let own = Bygone {
        dots: vec![dots(true, &a, &[(1, 1)])],
    };
    hear(&mut b, "a", 3_002, vec![message(kind::BYGONE, &own)], 700);
    b.handle_timeout(at(800));
    assert_eq!(
        (b.states(&state_type).len(), b.counters().records_bygone),
        (1, 1)
    );
}

#[test]
fn a_purge_up_to_the_greatest_dot_terminates() {
    let (mut a, mut b) = pair();
    put(&mut a, 1, 100);
    wire(&mut a, &mut b, &[]).run(100, 400);
    let bygone = Bygone {
        dots: vec![dots(false, &a, &[(1, u64::MAX)])],
    };
    hear(
        &mut b,
        "a",
        3_000,
        vec![message(kind::BYGONE, &bygone)],
        500,
    );
    (501..520).for_each(|ms| b.handle_timeout(at(ms)));
    assert_eq!(
        (number(&b), b.sync_state.is_purging(&routes())),
        (None, false)
    );
}

#[test]
fn an_owner_learns_dots_of_its_earlier_epochs_from_peers() {
    let (mut a, mut b) = pair();
    let state_type = StateType::per_node("routes");
    let value = Value::encode(&1).unwrap();
    b.broadcast(&state_type, "x", value, Options::default(), at(100))
        .unwrap();
    wire(&mut a, &mut b, &[]).run(100, 400);
    let earlier = Dots {
        epoch: 5,
        ..dots(true, &b, &[(1, 9)])
    };
    let bygone = Bygone {
        dots: vec![dots(true, &b, &[(1, 1)])],
    };
    let covers = Covers {
        vectors: vec![earlier],
        floors: vec![9],
    };
    hear(
        &mut b,
        "a",
        3_000,
        vec![
            message(kind::BYGONE, &bygone),
            message(kind::COVERS, &covers),
        ],
        500,
    );
    b.handle_timeout(at(600));
    assert_eq!(b.store.ranges(&state_type, &id("b"), 5).to_wire(), [(1, 9)]);
    assert_eq!(b.states(&state_type).len(), 1, "what it wrote is its own");
}

#[test]
fn bygone_dots_apply_only_when_the_peer_is_done() {
    let (mut a, mut b) = pair();
    put(&mut a, 1, 100);
    wire(&mut a, &mut b, &[]).run(100, 400);
    let bygone = message(
        kind::BYGONE,
        &Bygone {
            dots: vec![dots(false, &a, &[(1, 1)])],
        },
    );
    let other_source = Dots {
        source: id("c"),
        ..dots(false, &a, &[(1, 9)])
    };
    let covers = message(
        kind::COVERS,
        &Covers {
            vectors: vec![other_source.clone()],
            floors: vec![u64::MAX],
        },
    );
    let stream = StreamId(3_000);
    let open = ExchangeOpen {
        clock: 0,
        members: 0,
        types: Vec::new(),
        disabled: Vec::new(),
    };
    b.handle_stream(&id("a"), stream, StreamEvent::Opened, at(500));
    for frame in [message(kind::OPEN, &open), bygone.clone(), covers.clone()] {
        b.handle_stream(&id("a"), stream, StreamEvent::Frame(frame), at(500));
    }
    b.handle_stream(&id("a"), stream, StreamEvent::Lost, at(510));
    b.handle_timeout(at(600));
    let known = |b: &Protocol| {
        b.store
            .ranges(&routes(), &id("c"), other_source.epoch)
            .to_wire()
    };
    assert_eq!(
        (number(&b), known(&b)),
        (Some(1), Vec::new()),
        "cut before the end"
    );
    hear(&mut b, "a", 3_002, vec![bygone, covers], 700);
    b.handle_timeout(at(800));
    assert_eq!((number(&b), known(&b)), (None, vec![(1, 9)]));
    assert_eq!(
        b.store.floor(&routes(), &id("c"), other_source.epoch),
        9,
        "no floor beyond what is known"
    );
}

#[test]
fn bygone_dots_that_do_not_ascend_and_claims_without_floors_are_malformed() {
    let bygone = |ranges: &[(u64, u64)]| {
        let source = core("a");
        message(
            kind::BYGONE,
            &Bygone {
                dots: vec![dots(false, &source, ranges)],
            },
        )
    };
    let covers = |floors: Vec<u64>| {
        let source = core("a");
        message(
            kind::COVERS,
            &Covers {
                vectors: vec![dots(false, &source, &[(1, 1)])],
                floors,
            },
        )
    };
    for frames in [
        vec![bygone(&[(1, 5)]), bygone(&[(5, 6)])],
        vec![bygone(&[(9, 9)]), bygone(&[(1, 2)])],
        vec![covers(Vec::new())],
        vec![covers(vec![0, 0])],
    ] {
        let (mut a, mut b) = pair();
        put(&mut a, 1, 100);
        wire(&mut a, &mut b, &[]).run(100, 400);
        hear(&mut b, "a", 3_000, frames, 500);
        b.handle_timeout(at(600));
        assert_eq!((b.counters().malformed, number(&b)), (1, Some(1)));
    }
}

#[test]
fn refused_records_stay_unknown_despite_coverage() {
    let (mut a, _b) = pair();
    let stream = StreamId(2_000);
    let state_type = TypeName {
        name: "routes".into(),
        per_node: false,
    };
    let record = |seq, version| WireRecord {
        seq,
        key: format!("k{seq}"),
        version,
        timestamp_ms: 0,
        deleted: false,
        ttl_ms: None,
        value: Value::encode(&seq).unwrap().into_bytes(),
        proof: bytes::Bytes::new(),
    };
    let records = vec![
        record(1, 7),
        record(2, lamport::bound(WALL_MS) + (1 << 40)),
        record(3, 8),
    ];
    let batch = RecordBatch {
        state_type: state_type.clone(),
        source: id("c"),
        epoch: 5,
        records,
        carried: Vec::new(),
    };
    let dots = Dots {
        state_type,
        source: id("c"),
        epoch: 5,
        ranges: vec![(1, 9)],
    };
    let frames = [
        message(
            kind::OPEN,
            &ExchangeOpen {
                clock: 0,
                members: 0,
                types: Vec::new(),
                disabled: Vec::new(),
            },
        ),
        message(
            kind::WANTS,
            &Wants {
                last: true,
                ..Wants::default()
            },
        ),
        message(kind::RECORDS, &batch),
        message(
            kind::COVERS,
            &Covers {
                vectors: vec![dots],
                floors: vec![0],
            },
        ),
        message(kind::DONE, &()),
    ];
    a.handle_stream(&id("b"), stream, StreamEvent::Opened, at(100));
    for frame in frames {
        a.handle_stream(&id("b"), stream, StreamEvent::Frame(frame), at(100));
    }
    assert_eq!(
        a.store.ranges(&routes(), &id("c"), 5).to_wire(),
        [(1, 1), (3, 9)]
    );
    assert_eq!(
        (a.counters().records_refused, a.counters().malformed),
        (1, 0)
    );
}

mod slow {
    use super::*;

    #[test]
    fn a_node_with_more_gaps_than_it_may_send_still_syncs() {
        let (mut a, mut b) = pair();
        let ranges: Vec<_> = (1..=32_768).map(|gap| (gap * 2, gap * 2)).collect();
        for source in 0..40 {
            // Enough ranges to exceed the peer's limit, so the list is truncated.
            let told = Dots {
                source: id(&format!("s{source:02}")),
                ..dots(false, &a, &ranges)
            };
            let vector = [(
                (told.source, told.epoch),
                Ranges::from_wire(&ranges).unwrap(),
            )];
            b.store.cover(&routes(), &vector.into(), at(60));
        }
        put(&mut a, 7, 100);
        b.broadcast(
            &routes(),
            "y",
            Value::encode(&8).unwrap(),
            Options::default(),
            at(100),
        )
        .unwrap();
        wire(&mut a, &mut b, &[kind::SPREAD, kind::NEWS]).run(100, 30_000);
        assert_eq!((a.counters().malformed, b.counters().malformed), (0, 0));
        assert_eq!(
            (number(&b), a.get(&routes(), "y").is_some()),
            (Some(7), true)
        );
        assert_eq!(b.store.vector(&routes()), a.store.vector(&routes()));
    }

    #[test]
    fn a_long_removed_register_stays_removed_when_its_owner_restarts_with_a_stale_peer() {
        let state_type = StateType::per_node("routes");
        let set = |config: &mut crate::proto::ProtocolConfig| {
            config.tombstone_ttl = Duration::from_secs(5);
        };
        let (mut a, mut b, mut c) = (
            core_with("a", set),
            core_with("b", set),
            core_with("c", set),
        );
        connect(&mut a, &mut c, at(0));
        a.broadcast(
            &state_type,
            "x",
            Value::encode(&1).unwrap(),
            Options::default(),
            at(10),
        )
        .unwrap();
        wire(&mut a, &mut c, &[]).run(10, 500);
        assert_eq!(c.states(&state_type).len(), 1);
        // From here on the third is away.
        connect(&mut a, &mut b, at(500));
        wire(&mut a, &mut b, &[]).run(500, 1_000);
        assert_eq!(b.states(&state_type).len(), 1);
        a.remove(&state_type, "x", at(1_000)).unwrap();
        wire(&mut a, &mut b, &[]).run(1_000, 20_000);
        assert_eq!(b.states(&state_type).len(), 0);
        let later = |config: &mut crate::proto::ProtocolConfig| {
            set(config);
            config.epoch += 20_000;
        };
        let mut a = core_with("a", later);
        connect(&mut a, &mut c, at(20_000));
        wire(&mut a, &mut c, &[]).run(20_000, 21_000);
        assert_eq!(a.states(&state_type).len(), 1, "nobody there knows better");
        connect(&mut a, &mut b, at(21_000));
        wire(&mut a, &mut b, &[]).run(21_000, 60_000);
        assert_eq!(
            (a.states(&state_type).len(), b.states(&state_type).len()),
            (0, 0)
        );
        wire(&mut a, &mut c, &[]).run(60_000, 120_000);
        assert_eq!(c.states(&state_type).len(), 0);
    }
}
