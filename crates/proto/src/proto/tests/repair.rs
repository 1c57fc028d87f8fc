//! Each repair mechanism on its own: gossip, digests on pings, push-pull, deletions and divergence.

use std::time::Duration;

use bytes::Bytes;

use crate::{
    proto::{
        Output, Protocol, ProtocolConfig, Vector,
        store::{lamport, ranges::Ranges},
        testing::support::*,
    },
    types::state::{StateType, Value},
    wire::{
        CloseCode, StreamEvent, StreamId, codec,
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
    let mut a = core_with("a", sync_rarely);
    let mut b = core_with("b", sync_rarely);
    a.sync_state.set_synced();

    connect(&mut a, &mut b, at(0));
    wire(&mut a, &mut b, &[]).run(0, 50);
    assert!(b.sync_state.is_synced());
    (a, b)
}

fn sync_rarely(config: &mut ProtocolConfig) {
    config.push_pull_interval = Duration::from_hours(1);
    config.epoch -= 60_000; // a new node syncs more often
}

pub(super) fn put(core: &mut Protocol, number: u32, ms: u64) {
    publish(core, &routes(), "x", &number, ms);
}

pub(super) fn stored_number(core: &Protocol) -> Option<u32> {
    let record = core.get(&routes(), "x")?;
    Some(record.value.decode().unwrap())
}

fn exchanges_started(a: &Protocol, b: &Protocol) -> u64 {
    a.counters().exchanges_begun + b.counters().exchanges_begun
}

#[test]
fn the_next_gossip_tick_repairs_a_lost_hand_off() {
    let (mut a, mut b) = pair();
    put(&mut a, 1, 100);
    let exchanges = exchanges_started(&a, &b);

    wire(&mut a, &mut b, &[kind::SPREAD]).run(100, 600);

    assert_eq!(stored_number(&b), Some(1));
    assert_eq!(b.counters().gossip_useful, 1);
    assert_eq!(exchanges_started(&a, &b), exchanges);
}

#[test]
fn an_acknowledgement_is_not_missed_by_a_node_that_was_late_to_read_it() {
    let (mut a, _b) = pair();
    let before = a.counters().handoffs;

    put(&mut a, 1, 100);
    assert_eq!(a.counters().handoffs, before + 1);

    a.handle_timeout(at(500));
    assert_eq!(a.counters().handoffs_lost, 0, "the ack may still be unread");

    a.handle_timeout(at(5_000));
    assert_eq!(
        a.counters().handoffs_lost,
        1,
        "the timeout is extended once"
    );
}

#[test]
fn a_long_write_waits_for_acknowledgements_and_not_for_silent_peers() {
    let (mut a, mut b) = pair();
    let value = "x".repeat(8 * 1024);
    for number in 0..100 {
        publish(&mut a, &routes(), &number.to_string(), &value, 100);
    }

    wire(&mut a, &mut b, &[kind::SPREAD, kind::NEWS]).run(100, 101);
    let unsent = a.store.unsent_bytes();
    assert!(unsent > 500_000, "{unsent} bytes wait");

    wire(&mut a, &mut b, &[kind::SPREAD, kind::NEWS]).run(101, 300);
    let unsent = a.store.unsent_bytes();
    assert!(!a.store.has_unsent(), "{unsent} bytes wait");

    wire(&mut a, &mut b, &[]).run(300, 5_000);
    assert_eq!(b.states(&routes()).len(), 100);
}

#[test]
fn digests_on_pings_repair_an_update_that_relays_and_gossip_have_lost() {
    let (mut a, mut b) = pair();
    put(&mut a, 1, 100);

    wire(&mut a, &mut b, &[kind::SPREAD, kind::NEWS]).run(100, 5_000);

    assert_eq!(stored_number(&b), Some(1));
    assert!(a.counters().early_syncs + b.counters().early_syncs >= 1);
}

#[test]
fn a_refused_exchange_for_missing_records_is_repeated_once() {
    let (_a, mut b) = pair();
    b.as_of(at(100)).sync_early(&id("a"));

    let mut opened_at = Vec::new();
    for ms in (100..900).step_by(10) {
        b.handle_timeout(at(ms));

        let streams: Vec<_> = b.running_exchanges().copied().collect();
        for stream in streams {
            opened_at.push(ms);
            b.handle_stream(&id("a"), stream, StreamEvent::Lost, at(ms));
        }
    }

    assert_eq!(opened_at, [100, 350]);
}

#[test]
fn an_exchange_leaves_no_gap_where_a_record_was_superseded() {
    let (mut a, mut b) = pair();
    for round in 0..5 {
        // Each write is spread by itself and lost, so that the first four dots have no record left.
        let ms = 100 + u64::from(round) * 10;
        put(&mut a, round, ms);
        wire(&mut a, &mut core("nobody"), &[]).run(ms, ms + 10);
    }

    wire(&mut a, &mut b, &[kind::SPREAD, kind::NEWS]).run(200, 5_000);
    assert_eq!(stored_number(&b), Some(4));
    assert_eq!(b.store.vector(&routes()), a.store.vector(&routes()));
    assert_eq!(b.store.digest(&routes()), a.store.digest(&routes()));

    let before = exchanges_started(&a, &b);
    wire(&mut a, &mut b, &[]).run(5_000, 15_000);
    assert_eq!(
        exchanges_started(&a, &b),
        before,
        "nodes with equal state start no exchange"
    );
}

/// Has `peer` open an exchange with `core` and send the given content.
pub(super) fn receive_exchange(
    core: &mut Protocol,
    peer: &str,
    stream: u64,
    frames: Vec<Bytes>,
    ms: u64,
) {
    let mut all_frames = vec![
        message(kind::OPEN, &empty_open()),
        message(kind::WANTS, &last_wants()),
    ];
    all_frames.extend(frames);
    all_frames.push(message(kind::DONE, &()));

    let stream = StreamId(stream);
    core.handle_stream(&id(peer), stream, StreamEvent::Opened, at(ms));
    for frame in all_frames {
        receive_frame(core, peer, stream, frame, ms);
    }
}

/// Dots of the current epoch of `source`, in the shared type `routes`.
fn shared_dots(source: &Protocol, ranges: &[(u64, u64)]) -> Dots {
    dots(&routes(), source, ranges)
}

/// Dots of the current epoch of `source`, in the per-node type `routes`.
fn per_node_dots(source: &Protocol, ranges: &[(u64, u64)]) -> Dots {
    dots(&StateType::per_node("routes"), source, ranges)
}

fn dots(state_type: &StateType, source: &Protocol, ranges: &[(u64, u64)]) -> Dots {
    Dots {
        state_type: TypeName::from(state_type),
        source: source.id().clone(),
        epoch: source.local_node().epoch,
        ranges: ranges.to_vec(),
    }
}

/// A frame that reports the records of these dots as deleted.
fn bygone_frame(dots: Vec<Dots>) -> Bytes {
    message(kind::BYGONE, &Bygone { dots })
}

/// A frame that makes the receiver count these dots as known.
fn covers_frame(dots: Dots, floors: Vec<u64>) -> Bytes {
    let vectors = vec![dots];
    message(kind::COVERS, &Covers { vectors, floors })
}

/// A version vector with one dot of the current epoch of `source`.
fn vector_with_dot(source: &Protocol, seq: u64) -> Vector {
    let key = (source.id().clone(), source.local_node().epoch);
    let ranges = Ranges::from_wire(&[(seq, seq)]).unwrap();
    [(key, ranges)].into()
}

#[test]
fn a_record_whose_dot_was_falsely_covered_is_resent() {
    let (mut a, mut b) = pair();
    let mut malicious = core("c");
    connect(&mut b, &mut malicious, at(50));

    let covers = covers_frame(shared_dots(&a, &[(1, 1)]), vec![0]);
    receive_exchange(&mut b, "c", 3_000, vec![covers], 60);
    drain(&mut malicious);
    b.handle_disconnected(&id("c"), CloseCode::LEFT, BY_PEER, at(70));

    put(&mut a, 7, 100);
    wire(&mut a, &mut b, &[]).run(100, 400);
    assert_eq!(stored_number(&b), None, "the dot counts as known");

    wire(&mut a, &mut b, &[]).run(400, 30_000);
    assert_eq!(stored_number(&b), Some(7));
    assert_eq!(b.store.digest(&routes()), a.store.digest(&routes()));
    assert!(a.counters().digests_unexplained + b.counters().digests_unexplained > 0);
    assert_eq!(a.counters().records_healed + b.counters().records_healed, 1);
}

/// A stream number for a peer's `number`th exchange. A peer's streams have even numbers.
fn nth_peer_stream(number: u64) -> u64 {
    3_000 + 2 * number
}

/// Sends a peer's vector and hash, aborts the exchange, and returns whether a full comparison
/// follows.
fn starts_comparison(
    core: &mut Protocol,
    (peer, stream): (&str, u64),
    state_type: &StateType,
    (vectors, permanent_hashes): (Vec<Dots>, Vec<u64>),
    ms: u64,
) -> bool {
    let differing_digest = 99;
    let open = ExchangeOpen {
        types: vec![(TypeName::from(state_type), differing_digest)],
        ..empty_open()
    };
    let wants = Wants {
        types: vec![state_type.into()],
        digests: vec![differing_digest],
        vectors,
        stays: permanent_hashes,
        ..last_wants()
    };

    let stream = StreamId(stream);
    core.handle_stream(&id(peer), stream, StreamEvent::Opened, at(ms));
    for frame in [message(kind::OPEN, &open), message(kind::WANTS, &wants)] {
        receive_frame(core, peer, stream, frame, ms);
    }
    core.handle_stream(&id(peer), stream, StreamEvent::Lost, at(ms));

    drain(core).into_iter().any(|output| match output {
        Output::Frame {
            stream: frame_stream,
            bytes,
        } => frame_stream == stream && requests_comparison(&bytes),
        _ => false,
    })
}

fn requests_comparison(frame: &Bytes) -> bool {
    part_bodies(frame, kind::WANTS).iter().any(|body| {
        let wants: Wants = codec::decode(body).unwrap();
        !wants.held.is_empty() || !wants.compared.is_empty()
    })
}

#[test]
fn a_lasting_divergence_of_one_source_is_found_while_others_keep_writing() {
    let (mut a, mut b) = pair();
    put(&mut a, 7, 100);
    wire(&mut a, &mut b, &[]).run(100, 400);

    // The peer's hash for `a` differs, while the source `s` keeps writing.
    let hashes_over_time = [
        (5, 1_000),
        (5, 3_000),
        (6, 7_000),
        (6, 9_000),
        (6, 12_500),
        (6, 13_000),
    ];
    let mut answers = Vec::new();
    for (number, (hash, ms)) in (1..).zip(hashes_over_time) {
        let busy_source = Dots {
            source: id("s"),
            ..shared_dots(&a, &[(1, number)])
        };
        let vectors = vec![shared_dots(&a, &[(1, 1)]), busy_source];
        let report = (vectors, vec![hash, 0]);
        let exchange = ("a", nth_peer_stream(number));
        answers.push(starts_comparison(&mut b, exchange, &routes(), report, ms));
    }

    assert_eq!(
        answers,
        [false, false, false, false, false, true],
        "a comparison starts once the same mismatch has lasted five seconds"
    );
}

#[test]
fn a_divergent_register_is_found_immediately_however_fast_its_owner_writes() {
    let state_type = StateType::per_node("routes");
    let (mut a, mut b) = pair();

    let mut answers = Vec::new();
    for number in 1..4 {
        let ms = 100 * number;
        publish(&mut a, &state_type, "x", &number, ms);
        wire(&mut a, &mut b, &[]).run(ms, ms + 50);

        let changing_hash = number;
        let report = (vec![per_node_dots(&a, &[(1, number)])], vec![changing_hash]);
        let exchange = ("a", nth_peer_stream(number));
        let is_started = starts_comparison(&mut b, exchange, &state_type, report, ms + 60);
        answers.push(is_started);
    }

    assert_eq!(
        answers,
        [false, true, false],
        "a mismatch starts a comparison in the next exchange"
    );
}

#[test]
fn a_full_comparison_with_a_malicious_peer_does_not_prevent_others() {
    let (mut a, mut b) = pair();
    put(&mut a, 7, 100);
    drain(&mut a);
    b.store.cover(&routes(), &vector_with_dot(&a, 1), at(200));

    let mut malicious = core("c");
    connect(&mut b, &mut malicious, at(200));
    let answers = [3_001, 3_003].map(|stream| {
        let false_hash = 5;
        let report = (vec![shared_dots(&a, &[(1, 1)])], vec![false_hash]);
        starts_comparison(&mut b, ("c", stream), &routes(), report, 300)
    });
    assert_eq!((answers, stored_number(&b)), ([false, true], None));

    wire(&mut a, &mut b, &[]).run(300, 15_000);
    assert_eq!(stored_number(&b), Some(7));
}

#[test]
fn only_its_live_owner_repairs_a_register() {
    let state_type = StateType::per_node("routes");
    let (mut a, mut b) = pair();
    publish(&mut a, &state_type, "x", &1, 100);
    wire(&mut a, &mut b, &[]).run(100, 400);

    // The owner removes the register, and a malicious peer has already covered that dot at `b`.
    a.remove(&state_type, "x", at(500));
    drain(&mut a);
    b.store.cover(&state_type, &vector_with_dot(&a, 2), at(500));
    a.store.collect_tombstones(at(200_000_000));

    let mut c = core("c");
    connect(&mut b, &mut c, at(600));
    wire(&mut b, &mut c, &[]).run(600, 2_000);
    let counts = [&a, &b, &c].map(|core| core.states(&state_type).len());
    assert_eq!(counts, [0, 1, 1]);

    connect(&mut a, &mut c, at(2_000));
    wire(&mut a, &mut c, &[]).run(2_000, 40_000);
    assert_eq!(c.states(&state_type).len(), 0, "the owner has repaired `c`");

    wire(&mut b, &mut c, &[]).run(40_000, 44_000);
    assert_eq!(c.states(&state_type).len(), 0, "`b` cannot undo the repair");
}

#[test]
fn an_owner_restores_a_register_hidden_by_a_forged_tombstone() {
    let state_type = StateType::per_node("routes");
    let (mut a, mut b) = pair();
    for (key, ms) in [("x", 100), ("y", 200), ("y", 300)] {
        publish(&mut a, &state_type, key, &ms, ms);
        wire(&mut a, &mut b, &[]).run(ms, ms + 50);
    }

    // The tombstone has a dot that the owner used for a record that is now superseded.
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
    let batch = RecordBatch {
        state_type: TypeName::from(&state_type),
        source: a.id().clone(),
        epoch: a.local_node().epoch,
        records: vec![record],
        carried: Vec::new(),
    };
    b.store.merge_known_dots(&batch, at(400), &mut Vec::new());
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
    let batch = RecordBatch {
        state_type: TypeName::from(&state_type),
        source: a.id().clone(),
        epoch,
        records: vec![record],
        carried: Vec::new(),
    };
    let forged_dots = Dots {
        epoch,
        ..per_node_dots(&a, &[(1, 9)])
    };
    let frames = vec![
        message(kind::RECORDS, &batch),
        covers_frame(forged_dots, vec![0]),
    ];

    receive_exchange(&mut b, "c", 3_000, frames, 60);

    assert!(b.store.ranges(&state_type, a.id(), epoch).is_empty());

    publish(&mut a, &state_type, "x", &7, 100);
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
    let bygone = bygone_frame(vec![shared_dots(&a, &[(1, 1)])]);
    receive_exchange(&mut a, "c", 3_000, vec![bygone], 500);
    a.handle_disconnected(&id("c"), CloseCode::LEFT, BY_PEER, at(510));
    assert_eq!((stored_number(&a), stored_number(&b)), (None, Some(7)));

    wire(&mut a, &mut b, &[]).run(510, 30_000);
    assert_eq!((stored_number(&a), stored_number(&b)), (Some(7), Some(7)));
}

#[test]
fn only_its_live_owner_can_report_a_register_as_bygone() {
    let (mut a, mut b) = pair();
    let state_type = StateType::per_node("routes");
    publish(&mut a, &state_type, "x", &1, 100);
    publish(&mut b, &state_type, "x", &1, 100);
    wire(&mut a, &mut b, &[]).run(100, 400);

    let mut malicious = core("c");
    connect(&mut b, &mut malicious, at(400));
    drain(&mut b);
    let both_registers = bygone_frame(vec![
        per_node_dots(&a, &[(1, 1)]),
        per_node_dots(&b, &[(1, 1)]),
    ]);
    receive_exchange(&mut b, "c", 3_000, vec![both_registers], 500);
    b.handle_timeout(at(600));
    assert_eq!(b.states(&state_type).len(), 2, "both owners are alive");
    assert_eq!(b.counters().bygone_refused, 2);
    assert_eq!(b.counters().records_bygone, 0);

    let by_owner = bygone_frame(vec![per_node_dots(&a, &[(1, 1)])]);
    receive_exchange(&mut b, "a", 3_002, vec![by_owner], 700);
    b.handle_timeout(at(800));
    assert_eq!(b.states(&state_type).len(), 1);
    assert_eq!(b.counters().records_bygone, 1);
}

#[test]
fn a_purge_up_to_the_greatest_dot_terminates() {
    let (mut a, mut b) = pair();
    put(&mut a, 1, 100);
    wire(&mut a, &mut b, &[]).run(100, 400);

    let bygone = bygone_frame(vec![shared_dots(&a, &[(1, u64::MAX)])]);
    receive_exchange(&mut b, "a", 3_000, vec![bygone], 500);
    for ms in 501..520 {
        b.handle_timeout(at(ms));
    }

    assert_eq!(stored_number(&b), None);
    assert!(!b.sync_state.is_purging(&routes()));
}

#[test]
fn an_owner_learns_dots_of_its_earlier_epochs_from_peers() {
    let (mut a, mut b) = pair();
    let state_type = StateType::per_node("routes");
    publish(&mut b, &state_type, "x", &1, 100);
    wire(&mut a, &mut b, &[]).run(100, 400);

    let earlier = Dots {
        epoch: 5,
        ..per_node_dots(&b, &[(1, 9)])
    };
    let bygone = bygone_frame(vec![per_node_dots(&b, &[(1, 1)])]);
    let covers = covers_frame(earlier, vec![9]);
    receive_exchange(&mut b, "a", 3_000, vec![bygone, covers], 500);
    b.handle_timeout(at(600));

    assert_eq!(b.store.ranges(&state_type, &id("b"), 5).to_wire(), [(1, 9)]);
    assert_eq!(b.states(&state_type).len(), 1, "`b` keeps its own register");
}

#[test]
fn bygone_dots_apply_only_when_the_peer_is_done() {
    let (mut a, mut b) = pair();
    put(&mut a, 1, 100);
    wire(&mut a, &mut b, &[]).run(100, 400);

    let bygone = bygone_frame(vec![shared_dots(&a, &[(1, 1)])]);
    let other_source = Dots {
        source: id("c"),
        ..shared_dots(&a, &[(1, 9)])
    };
    let epoch = other_source.epoch;
    let covers = covers_frame(other_source, vec![u64::MAX]);
    let dots_of_c = |b: &Protocol| b.store.ranges(&routes(), &id("c"), epoch).to_wire();

    let stream = StreamId(3_000);
    let open = message(kind::OPEN, &empty_open());
    b.handle_stream(&id("a"), stream, StreamEvent::Opened, at(500));
    for frame in [open, bygone.clone(), covers.clone()] {
        receive_frame(&mut b, "a", stream, frame, 500);
    }
    b.handle_stream(&id("a"), stream, StreamEvent::Lost, at(510));
    b.handle_timeout(at(600));
    assert_eq!(
        (stored_number(&b), dots_of_c(&b)),
        (Some(1), Vec::new()),
        "an aborted exchange changes nothing"
    );

    receive_exchange(&mut b, "a", 3_002, vec![bygone, covers], 700);
    b.handle_timeout(at(800));
    assert_eq!((stored_number(&b), dots_of_c(&b)), (None, vec![(1, 9)]));
    assert_eq!(
        b.store.floor(&routes(), &id("c"), epoch),
        9,
        "the floor does not exceed the known dots"
    );
}

#[test]
fn unordered_bygone_dots_and_a_wrong_number_of_floors_are_malformed() {
    let source = core("a");
    let bygone = |ranges: &[(u64, u64)]| bygone_frame(vec![shared_dots(&source, ranges)]);
    let covers = |floors| covers_frame(shared_dots(&source, &[(1, 1)]), floors);

    for frames in [
        vec![bygone(&[(1, 5)]), bygone(&[(5, 6)])],
        vec![bygone(&[(9, 9)]), bygone(&[(1, 2)])],
        vec![covers(Vec::new())],
        vec![covers(vec![0, 0])],
    ] {
        let (mut a, mut b) = pair();
        put(&mut a, 1, 100);
        wire(&mut a, &mut b, &[]).run(100, 400);

        receive_exchange(&mut b, "a", 3_000, frames, 500);
        b.handle_timeout(at(600));

        assert_eq!((b.counters().malformed, stored_number(&b)), (1, Some(1)));
    }
}

#[test]
fn refused_records_stay_unknown_despite_coverage() {
    let (mut a, _b) = pair();
    let state_type = TypeName {
        name: "routes".into(),
        per_node: false,
    };
    let excess = 1 << 40;
    let too_far_ahead = lamport::bound(WALL_MS) + excess;
    let records = vec![
        record_with_version(1, 7),
        record_with_version(2, too_far_ahead),
        record_with_version(3, 8),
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

    let frames = vec![message(kind::RECORDS, &batch), covers_frame(dots, vec![0])];
    receive_exchange(&mut a, "b", 2_000, frames, 100);

    let known_dots = a.store.ranges(&routes(), &id("c"), 5);
    assert_eq!(known_dots.to_wire(), [(1, 1), (3, 9)]);
    assert_eq!(a.counters().records_refused, 1);
    assert_eq!(a.counters().malformed, 0);
}

fn record_with_version(seq: u64, version: u64) -> WireRecord<String> {
    WireRecord {
        seq,
        key: format!("k{seq}"),
        version,
        timestamp_ms: 0,
        deleted: false,
        ttl_ms: None,
        value: Value::encode(&seq).unwrap().into_bytes(),
        proof: Bytes::new(),
    }
}

mod slow {
    use super::*;

    #[test]
    fn a_node_with_more_gaps_than_it_may_send_still_syncs() {
        let (mut a, mut b) = pair();
        // Every even dot is a range of its own.
        let ranges: Vec<_> = (1..=32_768).map(|gap| (gap * 2, gap * 2)).collect();
        for source in 0..40 {
            // Enough ranges to exceed the peer's limit, so the list is truncated.
            let key = (id(&format!("s{source:02}")), a.local_node().epoch);
            let vector = [(key, Ranges::from_wire(&ranges).unwrap())];
            b.store.cover(&routes(), &vector.into(), at(60));
        }

        put(&mut a, 7, 100);
        publish(&mut b, &routes(), "y", &8, 100);
        wire(&mut a, &mut b, &[kind::SPREAD, kind::NEWS]).run(100, 30_000);

        assert_eq!((a.counters().malformed, b.counters().malformed), (0, 0));
        assert_eq!(stored_number(&b), Some(7));
        assert!(a.get(&routes(), "y").is_some());
        assert_eq!(b.store.vector(&routes()), a.store.vector(&routes()));
    }

    #[test]
    fn a_long_removed_register_stays_removed_when_its_owner_restarts_with_a_stale_peer() {
        let state_type = StateType::per_node("routes");
        let [mut a, mut b, mut c] = ["a", "b", "c"].map(|name| core_with(name, shorten_tombstones));

        connect(&mut a, &mut c, at(0));
        publish(&mut a, &state_type, "x", &1, 10);
        wire(&mut a, &mut c, &[]).run(10, 500);
        assert_eq!(c.states(&state_type).len(), 1);

        // From here on `c` is unreachable.
        connect(&mut a, &mut b, at(500));
        wire(&mut a, &mut b, &[]).run(500, 1_000);
        assert_eq!(b.states(&state_type).len(), 1);

        a.remove(&state_type, "x", at(1_000)).unwrap();
        wire(&mut a, &mut b, &[]).run(1_000, 20_000);
        assert_eq!(b.states(&state_type).len(), 0);

        // The owner restarts, and meets the stale peer first.
        let mut a = core_with("a", |config| {
            shorten_tombstones(config);
            config.epoch += 20_000;
        });
        connect(&mut a, &mut c, at(20_000));
        wire(&mut a, &mut c, &[]).run(20_000, 21_000);
        assert_eq!(
            a.states(&state_type).len(),
            1,
            "neither node knows of the removal"
        );

        connect(&mut a, &mut b, at(21_000));
        wire(&mut a, &mut b, &[]).run(21_000, 60_000);
        assert_eq!(
            (a.states(&state_type).len(), b.states(&state_type).len()),
            (0, 0)
        );

        wire(&mut a, &mut c, &[]).run(60_000, 120_000);
        assert_eq!(c.states(&state_type).len(), 0);
    }

    fn shorten_tombstones(config: &mut ProtocolConfig) {
        config.tombstone_ttl = Duration::from_secs(5);
    }
}
