//! Concurrent changes and dishonest peers during a push-pull.

use bytes::Bytes;

use super::{
    member_fixtures::a_knowing_b,
    repair::{pair, put, receive_exchange, routes, stored_number},
};
use crate::{
    NodeStatus,
    proto::{Output, Protocol, store::ranges::Ranges, testing::support::*, timers::Timer},
    types::state::Value,
    wire::{
        StreamEvent, StreamId,
        message::{Bygone, Covers, Dots, ExchangeOpen, RecordBatch, TypeName, WireRecord, kind},
    },
};

/// The kind of a part from a later version, which this node skips.
const UNKNOWN_KIND: u8 = kind::NEXT + 73;

/// The epoch of the sources that these tests invent.
const SOURCE_EPOCH: u64 = 5;

/// Records of a departed node, a kibibyte each.
fn batch_of_departed(seqs: impl Iterator<Item = u64>) -> RecordBatch {
    let records = seqs.map(large_record).collect();
    RecordBatch {
        state_type: routes_name(),
        source: id("gone"),
        epoch: SOURCE_EPOCH,
        records,
        carried: Vec::new(),
    }
}

fn large_record(seq: u64) -> WireRecord {
    WireRecord {
        seq,
        key: format!("k{seq}").into(),
        version: seq,
        timestamp_ms: 0,
        deleted: false,
        ttl_ms: None,
        value: Value::encode(&"x".repeat(1_024)).unwrap().into_bytes(),
        proof: Bytes::new(),
    }
}

fn routes_name() -> TypeName {
    TypeName {
        name: "routes".into(),
        per_node: false,
    }
}

fn dots(source: &str, ranges: &[(u64, u64)]) -> Dots {
    Dots {
        state_type: routes_name(),
        source: id(source),
        epoch: SOURCE_EPOCH,
        ranges: ranges.to_vec(),
    }
}

fn known_dots(core: &Protocol, source: &str) -> Ranges {
    core.store
        .ranges(&routes(), &id(source), SOURCE_EPOCH)
        .clone()
}

#[test]
fn a_push_pull_delta_includes_records_that_arrive_below_those_already_sent() {
    const LATE_SEQ: u64 = 5;
    let (mut a, mut b) = pair();
    let batch = batch_of_departed((1..=600).filter(|seq| *seq != LATE_SEQ));
    a.as_of(at(100)).verify_and_merge(&id("b"), batch);

    b.as_of(at(100)).begin_exchange(&id("a"));
    let mut link = wire(&mut a, &mut b, &[kind::SPREAD, kind::NEWS]);
    while link.cores[1].states(&routes()).is_empty() {
        assert!(
            pass_both_ways(&mut link, 100),
            "the exchange ended without a record"
        );
    }
    let received = link.cores[1].states(&routes()).len();
    assert!(received < 500, "the delta is still in progress");

    let late_batch = batch_of_departed([LATE_SEQ].into_iter());
    link.cores[0]
        .as_of(at(100))
        .verify_and_merge(&id("b"), late_batch);
    while pass_both_ways(&mut link, 100) {}

    assert_eq!(b.states(&routes()).len(), 600);
    assert_eq!(known_dots(&b, "gone").to_wire(), [(1, 600)]);
}

/// Delivers the outputs of both ends, and returns whether there were any.
fn pass_both_ways(link: &mut Wire<'_>, ms: u64) -> bool {
    let has_sent = link.deliver_from(0, ms);
    let has_answered = link.deliver_from(1, ms);
    has_sent || has_answered
}

// A `Bygone` frame lists the dots that its sender has retired.
#[test]
fn bygone_dots_without_records_block_no_exchange() {
    let (mut a, mut b) = pair();
    put(&mut a, 1, 100);
    wire(&mut a, &mut b, &[]).run(100, 400);

    connect(&mut b, &mut core("c"), at(400));
    let stream = StreamId(2_000);
    b.handle_stream(&id("c"), stream, StreamEvent::Opened, at(400));
    receive_frame(&mut b, "c", stream, message(kind::OPEN, &empty_open()), 400);
    drain(&mut b);

    let invented = (0..1_000)
        .map(|number| dots(&format!("n{number:04}"), &[(1, 9)]))
        .collect();
    let bygone = message(kind::BYGONE, &Bygone { dots: invented });
    receive_exchange(&mut b, "a", 3_000, vec![bygone], 500);

    assert!(!b.sync_state.is_purging(&routes()));
    assert!(!drain(&mut b).contains(&Output::Reset { stream }));
}

#[test]
fn invented_types_cause_no_violation_between_honest_peers() {
    let (mut a, mut b) = pair();
    put(&mut a, 6, 50); // a type that already has a record stays within the limit

    for (core, peer, first) in [(&mut a, "b", 0), (&mut b, "a", 1_000)] {
        for number in first..first + 300 {
            let state_type = TypeName {
                name: format!("t{number}"),
                per_node: false,
            };
            let batch = RecordBatch {
                state_type,
                ..batch_of_departed([1].into_iter())
            };
            core.as_of(at(100)).verify_and_merge(&id(peer), batch);
        }
    }

    a.as_of(at(200)).begin_exchange(&id("b"));
    wire(&mut a, &mut b, &[]).run(200, 400);
    assert_eq!((a.counters().malformed, b.counters().malformed), (0, 0));

    put(&mut a, 7, 400);
    wire(&mut a, &mut b, &[]).run(400, 5_000);
    assert_eq!(a.counters().exchanges_stalled, 0);
    assert_eq!(b.counters().exchanges_stalled, 0);
}

#[test]
fn a_joiner_learns_of_dead_members_from_a_busy_seed() {
    let mut a = a_knowing_b(0);
    a.cx.members.update(&id("b"), at(0).time, |member| {
        member.status = NodeStatus::Dead;
    });

    // The seed has just requested a delta from another peer, and requests the joiner's later.
    let stream = *a
        .running_exchanges()
        .next()
        .expect("an exchange began when `c` connected");
    receive_frame(&mut a, "c", stream, open_with_routes(), 2);

    let mut joiner = core("joiner");
    connect(&mut a, &mut joiner, at(3));
    wire(&mut a, &mut joiner, &[]).run(3, 500);

    assert_eq!(
        joiner.node(&id("b")).map(|node| node.status),
        Some(NodeStatus::Dead)
    );
}

#[test]
fn only_ascending_parts_of_a_coverage_count() {
    let (_, mut b) = pair();
    let vectors = vec![
        dots("n", &[(5, 9)]),
        dots("n", &[(1, 2)]),
        dots("n", &[(11, 12)]),
    ];
    let covers = Covers {
        vectors,
        floors: vec![0; 3],
    };

    let frames = vec![message(kind::COVERS, &covers)];
    receive_exchange(&mut b, "a", 3_000, frames, 100);

    assert_eq!(known_dots(&b, "n").to_wire(), [(5, 9), (11, 12)]);
}

#[test]
fn peers_that_never_finish_do_not_monopolise_a_node() {
    let mut a = core("a");
    let mut peers = ["b", "c", "d"].map(core);
    for peer in &mut peers {
        connect(&mut a, peer, at(0));
    }
    drain(&mut a);

    open_stream(&mut a, "b", 101, 0);
    open_stream(&mut a, "c", 102, 1);
    for ms in (0..40_000).step_by(5_000) {
        for (peer, stream) in [("b", 101), ("c", 102)] {
            let unknown_part = message(UNKNOWN_KIND, &());
            receive_frame(&mut a, peer, StreamId(stream), unknown_part, ms);
        }

        if ms == 25_000 {
            drain_resets(&mut a);
            open_stream(&mut a, "d", 103, ms);
            assert_eq!(
                drain_resets(&mut a),
                [StreamId(103)],
                "both slots are in use"
            );
        }
    }

    open_stream(&mut a, "d", 104, 40_000);
    assert_eq!(
        drain_resets(&mut a),
        [StreamId(101)],
        "the oldest exchange is evicted"
    );
}

fn open_stream(a: &mut Protocol, peer: &str, stream: u64, ms: u64) {
    a.handle_stream(&id(peer), StreamId(stream), StreamEvent::Opened, at(ms));
}

/// Drains the outputs, and returns the streams that they reset.
fn drain_resets(a: &mut Protocol) -> Vec<StreamId> {
    drain(a)
        .into_iter()
        .filter_map(|output| match output {
            Output::Reset { stream } => Some(stream),
            _ => None,
        })
        .collect()
}

/// A node that has requested the delta of `b` at time 0, on the returned stream.
fn fetching_from_b() -> (Protocol, StreamId) {
    let mut a = core("a");
    for peer in ["b", "c", "d"] {
        connect(&mut a, &mut core(peer), at(0));
    }
    a.sync.reset_all(&mut a.cx.io);

    open_from(&mut a, "b", StreamId(100), 0);
    (a, StreamId(100))
}

fn open_from(a: &mut Protocol, peer: &str, stream: StreamId, ms: u64) {
    a.handle_stream(&id(peer), stream, StreamEvent::Opened, at(ms));
    receive_frame(a, peer, stream, open_with_routes(), ms);
}

/// The opening frame of a peer that has records of the type `routes`.
fn open_with_routes() -> Bytes {
    let digest = 7;
    let open = ExchangeOpen {
        types: vec![(routes_name(), digest)],
        ..empty_open()
    };
    message(kind::OPEN, &open)
}

#[test]
fn a_peer_that_sends_useless_bytes_slowly_is_replaced() {
    let (mut a, first_stream) = fetching_from_b();
    a.sync_state.set_synced();
    let useless_frame = || StreamEvent::Frame(message(UNKNOWN_KIND, &"x".repeat(5_000)));

    let mut rival_stream = StreamId(100);
    let mut rival_attempts = 0;
    let mut reset_second = None;
    for second in 1..200 {
        let has_rival = rival_stream != first_stream
            && a.running_exchanges().any(|stream| *stream == rival_stream);
        if !has_rival {
            rival_stream = StreamId(rival_stream.0 + 2); // a peer's streams have even numbers
            rival_attempts += 1;
            open_from(&mut a, "c", rival_stream, second * 1_000);
        }

        // The honest peer is no faster.
        for (peer, stream) in [("b", first_stream), ("c", rival_stream)] {
            a.handle_stream(&id(peer), stream, useless_frame(), at(second * 1_000));
        }

        if drain_resets(&mut a).contains(&first_stream) {
            reset_second = Some(second);
            break;
        }
    }

    assert!(
        reset_second.is_some_and(|second| (120..190).contains(&second)),
        "{reset_second:?}"
    );
    assert!(rival_attempts <= 5, "{rival_attempts} attempts");
}

#[test]
fn a_slow_transfer_keeps_its_slot_and_an_idle_exchange_yields() {
    let (mut a, slow_stream) = fetching_from_b();
    open_from(&mut a, "c", StreamId(102), 1);

    let progress = StreamEvent::Receiving(50_000);
    a.handle_stream(&id("b"), slow_stream, progress, at(31_000));
    open_from(&mut a, "d", StreamId(104), 31_000);

    let running: Vec<_> = a.running_exchanges().copied().collect();
    assert_eq!(running, [slow_stream, StreamId(104)]);
}

#[test]
fn a_joiner_stops_a_slow_delta_that_a_complete_one_has_overtaken() {
    for (bytes_received, is_stopped) in [(2_000, true), (20_000, false)] {
        let (mut a, slow_stream) = fetching_from_b();
        let progress = StreamEvent::Receiving(bytes_received);
        a.handle_stream(&id("b"), slow_stream, progress, at(2_000));

        open_from(&mut a, "c", StreamId(102), 2_000);
        for frame in [
            message(UNKNOWN_KIND, &"x".repeat(5_000)),
            message(kind::DONE, &()),
        ] {
            receive_frame(&mut a, "c", StreamId(102), frame, 2_100);
        }

        assert_eq!(drain_resets(&mut a).contains(&slow_stream), is_stopped);
    }
}

#[test]
fn bytes_in_either_direction_keep_an_exchange_from_stalling() {
    for event in [StreamEvent::Receiving(2_000), StreamEvent::Sending] {
        let (mut a, stream) = fetching_from_b();

        a.handle_stream(&id("b"), stream, event, at(9_000));

        let deadline = a.cx.io.timers.deadline(&Timer::Stalled(stream));
        assert_eq!(deadline, Some(at(19_000).time));
    }
}

mod slow {
    use super::*;

    #[test]
    fn invented_epochs_do_not_crowd_out_a_members_records() {
        let (mut a, mut b) = pair();
        // The peer invents epochs under other names, and under its own.
        let invented = (0..70_000).map(|number| {
            let is_under_own_name = number % 20 == 0;
            if is_under_own_name {
                Dots {
                    epoch: SOURCE_EPOCH + number,
                    ..dots("a", &[(1, 1)])
                }
            } else {
                dots(&format!("n{number}"), &[(1, 1)])
            }
        });
        let covers = Covers {
            vectors: invented.collect(),
            floors: vec![0; 70_000],
        };

        // The exchange is aborted, since its end would retire most of them.
        for event in [
            StreamEvent::Opened,
            StreamEvent::Frame(message(kind::COVERS, &covers)),
            StreamEvent::Lost,
        ] {
            b.handle_stream(&id("a"), StreamId(3_000), event, at(100));
        }
        assert!(b.store.is_at_entry_limit());

        put(&mut a, 7, 200);
        wire(&mut a, &mut b, &[]).run(200, 210);
        assert_eq!(stored_number(&b), Some(7));

        // Forwarding the invented epochs is no violation.
        b.as_of(at(300)).begin_exchange(&id("a"));
        wire(&mut a, &mut b, &[]).run(300, 310);
        assert_eq!((a.counters().malformed, b.counters().malformed), (0, 0));
        assert!(!b.store.is_at_entry_limit());

        publish(&mut b, &routes(), "y", &8, 400);
        wire(&mut a, &mut b, &[]).run(400, 410);
        assert!(a.get(&routes(), "y").is_some());
    }
}
