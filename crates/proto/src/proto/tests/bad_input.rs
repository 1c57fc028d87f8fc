//! Malformed and excessive input: the node counts it, keeps the valid part and continues.

use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::prelude::*;

use crate::{
    proto::{
        Output, Protocol,
        testing::{cases, support::*},
    },
    types::state::StateType,
    wire::{
        CloseCode, StreamEvent, StreamId,
        message::{Dots, ExchangeOpen, TypeName, Wants, kind},
    },
};

/// A message with one part of an optional kind that this version does not know.
const UNKNOWN_OPTIONAL_PART: Bytes = Bytes::from_static(b"\x01\xc8\x02hi");

/// Node `a`, and real messages that its connected peer `b` sent to it.
fn node_and_peer_messages() -> (Protocol, Vec<Bytes>) {
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    publish(&mut b, &StateType::shared("routes"), "k", &"x", 1);

    let mut messages = Vec::new();
    for ms in 1..3_000 {
        b.handle_timeout(at(ms));
        for output in drain(&mut b) {
            match output {
                Output::Send { bytes, .. }
                | Output::SendOnStream { bytes, .. }
                | Output::Frame { bytes, .. } => messages.push(bytes),
                _ => {}
            }
        }
    }

    drain(&mut a);
    (a, messages)
}

/// Asserts that the node still accepts writes and still knows its peer.
fn assert_healthy(a: &mut Protocol) {
    publish(a, &StateType::shared("still"), "here", &1, 9_000);

    assert!(a.get(&StateType::shared("still"), "here").is_some());
    assert!(a.node(&id("b")).is_some());
}

#[test]
fn no_bytes_make_the_core_panic() {
    let (_, messages) = node_and_peer_messages();
    assert!(messages.len() > 5);

    proptest!(ProptestConfig::with_cases(cases::count(2_000)), |(
        message_index in 0..messages.len(),
        cut in any::<prop::sample::Index>(),
        flips in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
        tail: Vec<u8>,
    )| {
        let (mut a, _) = connected_pair();
        let mut bytes = messages[message_index].to_vec();
        for (index, value) in flips {
            let offset = index.index(bytes.len());
            bytes[offset] = value;
        }
        bytes.truncate(cut.index(bytes.len()) + 1);
        bytes.extend(tail);
        let bytes = Bytes::from(bytes);

        a.handle_message(&id("b"), &bytes, at(10));
        a.handle_stream(&id("b"), StreamId(2), StreamEvent::Opened, at(10));
        a.handle_stream(&id("b"), StreamId(2), StreamEvent::Frame(bytes), at(10));
        drain(&mut a);

        assert_healthy(&mut a);
    });
}

fn connected_pair() -> (Protocol, Protocol) {
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    drain(&mut a);
    (a, b)
}

#[test]
fn every_message_cut_at_every_byte_is_refused_or_harmless() {
    let (mut a, messages) = node_and_peer_messages();

    for bytes in messages.iter().take(12) {
        for cut in 0..bytes.len() {
            a.handle_message(&id("b"), &bytes.slice(..cut), at(10));
            drain(&mut a);
        }
    }

    assert!(a.counters().malformed > 0);
    assert_healthy(&mut a);
}

#[test]
fn a_message_that_cannot_be_read_closes_its_connection_with_the_reason() {
    let (mut a, _) = connected_pair();

    for (bytes, expected_reason) in [
        (Bytes::from_static(b"\x09"), "version"),
        (Bytes::from_static(b"\x01\x63\x00"), "kind"),
        (Bytes::from_static(b"\x01\x01\x7f"), "claims more"),
        (message(kind::PING, &"no ping"), "not the message"),
    ] {
        let before = a.counters().malformed;

        a.handle_message(&id("b"), &bytes, at(10));

        assert_eq!(a.counters().malformed, before + 1);
        match &drain(&mut a)[..] {
            [Output::Close { peer, code, reason }] => {
                assert_eq!((peer.as_str(), *code), ("b", CloseCode::PROTOCOL_VIOLATION));
                assert!(reason.contains(expected_reason), "{reason}");
            }
            other => panic!("{other:?}"),
        }
    }

    assert_healthy(&mut a);
}

#[test]
fn a_part_of_a_later_version_is_skipped() {
    let (mut a, _) = connected_pair();

    a.handle_message(&id("b"), &UNKNOWN_OPTIONAL_PART, at(10));

    assert_eq!(a.counters().malformed, 0);
    assert_eq!(drain(&mut a), []);
}

#[test]
fn messages_from_non_members_are_ignored() {
    let (mut a, _) = connected_pair();

    a.handle_message(&id("stranger"), &Bytes::from_static(b"\x01"), at(10));

    assert_eq!(a.counters().messages_from_strangers, 1);
    assert_eq!(drain(&mut a), []);
}

#[test]
fn incoming_exchanges_are_limited_to_one_per_peer_and_two_in_total() {
    let mut a = core("a");
    for peer in ["b", "c", "d"] {
        connect(&mut a, &mut core(peer), at(0));
    }

    for (peer, stream, refused) in [("b", 2, 0), ("b", 4, 1), ("c", 6, 1), ("d", 8, 2)] {
        a.handle_stream(&id(peer), StreamId(stream), StreamEvent::Opened, at(10));
        assert_eq!(a.counters().exchanges_refused, refused);
    }

    let resets: Vec<_> = drain(&mut a)
        .into_iter()
        .filter(|output| matches!(output, Output::Reset { .. }))
        .collect();
    let streams = [StreamId(4), StreamId(8)];
    assert_eq!(resets, streams.map(|stream| Output::Reset { stream }));
    assert_healthy(&mut a);
}

#[test]
fn a_stalled_exchange_times_out() {
    let (mut a, _) = connected_pair();

    a.handle_stream(&id("b"), StreamId(2), StreamEvent::Opened, at(10));
    a.handle_timeout(at(10_009));
    assert_eq!(
        a.counters().exchanges_stalled,
        1,
        "only the exchange that `a` began has timed out"
    );

    a.handle_timeout(at(10_011));
    assert_eq!(a.counters().exchanges_stalled, 2);
    let stream = StreamId(2);
    assert!(drain(&mut a).contains(&Output::Reset { stream }));
    assert_healthy(&mut a);
}

/// The streams on which the core sends its wants.
fn drain_delta_requests(core: &mut Protocol) -> Vec<u64> {
    let mut streams = BTreeSet::new();
    for output in drain(core) {
        if let Output::Frame { stream, bytes } = output
            && first_kind(&bytes) == kind::WANTS
        {
            streams.insert(stream.0);
        }
    }
    Vec::from_iter(streams)
}

/// The kind of a frame's first part, which follows the version byte.
fn first_kind(frame: &[u8]) -> u8 {
    frame[1]
}

const STREAM_OF_B: StreamId = StreamId(2);
const STREAM_OF_C: StreamId = StreamId(6);

/// A node with which `b` and then `c` have opened an exchange. Both have new records of one type.
fn with_two_open_exchanges() -> Protocol {
    let mut a = core("a");
    for (peer, stream) in [("b", STREAM_OF_B), ("c", STREAM_OF_C)] {
        let state_type = TypeName {
            name: "routes".into(),
            per_node: false,
        };
        let digest = stream.0; // distinct for each peer
        let open = ExchangeOpen {
            types: vec![(state_type, digest)],
            ..empty_open()
        };

        connect(&mut a, &mut core(peer), at(0));
        a.handle_stream(&id(peer), stream, StreamEvent::Opened, at(0));
        receive_frame(&mut a, peer, stream, message(kind::OPEN, &open), 0);
    }
    a
}

/// A node with two open exchanges, which has requested the delta of `b` only.
fn waiting_for_b() -> Protocol {
    let mut a = with_two_open_exchanges();
    assert_eq!(
        drain_delta_requests(&mut a),
        [STREAM_OF_B.0],
        "both peers would send the same records"
    );
    a
}

#[test]
fn deltas_are_requested_from_one_peer_at_a_time_and_a_slow_peer_blocks_none() {
    // `b` finishes.
    let mut a = waiting_for_b();
    receive_frame(&mut a, "b", STREAM_OF_B, message(kind::DONE, &()), 500);
    assert_eq!(drain_delta_requests(&mut a), [STREAM_OF_C.0]);

    // The stream of `b` is lost.
    let mut a = waiting_for_b();
    a.handle_stream(&id("b"), STREAM_OF_B, StreamEvent::Lost, at(500));
    assert_eq!(drain_delta_requests(&mut a), [STREAM_OF_C.0]);

    // `b` sends tiny frames.
    let mut a = waiting_for_b();
    let tiny_frame = UNKNOWN_OPTIONAL_PART;
    receive_frame(&mut a, "b", STREAM_OF_B, tiny_frame.clone(), 900);
    assert_eq!(drain_delta_requests(&mut a), Vec::<u64>::new());
    receive_frame(&mut a, "b", STREAM_OF_B, tiny_frame, 1_100);
    assert_eq!(drain_delta_requests(&mut a), [STREAM_OF_C.0]);

    // `b` sends nothing.
    let mut a = waiting_for_b();
    a.handle_timeout(at(900));
    assert_eq!(drain_delta_requests(&mut a), Vec::<u64>::new());
    a.handle_timeout(at(1_300));
    assert_eq!(
        drain_delta_requests(&mut a),
        [STREAM_OF_C.0],
        "the wait for `b` has ended"
    );

    // `b` disconnects.
    let mut a = waiting_for_b();
    a.handle_disconnected(&id("b"), CloseCode::UNSPECIFIED, NOT_BY_PEER, at(500));
    assert_eq!(drain_delta_requests(&mut a), [STREAM_OF_C.0]);
}

#[test]
fn a_deferred_delta_request_is_sent_before_its_stream_ends() {
    let mut a = with_two_open_exchanges();

    let wants = message(kind::WANTS, &last_wants());
    receive_frame(&mut a, "c", STREAM_OF_C, wants, 0);
    receive_frame(&mut a, "b", STREAM_OF_B, message(kind::DONE, &()), 1);

    // `None` is the end of the stream.
    let mut kinds = Vec::new();
    for output in drain(&mut a) {
        match output {
            Output::Frame { stream, bytes } if stream == STREAM_OF_C => {
                kinds.push(Some(first_kind(&bytes)));
            }
            Output::Finish { stream } if stream == STREAM_OF_C => kinds.push(None),
            _ => {}
        }
    }
    kinds.dedup(); // members and vectors come in frames of their own
    assert_eq!(
        kinds,
        [Some(kind::OPEN), Some(kind::DONE), Some(kind::WANTS), None]
    );
}

mod slow {
    use super::*;

    #[test]
    fn endless_wants_frames_close_the_connection() {
        let (mut a, _) = connected_pair();
        let stream = StreamId(2);
        a.handle_stream(&id("b"), stream, StreamEvent::Opened, at(10));
        receive_frame(&mut a, "b", stream, message(kind::OPEN, &empty_open()), 10);

        let state_type = TypeName {
            name: "routes".into(),
            per_node: false,
        };
        let dots = Dots {
            state_type,
            source: id("b"),
            epoch: 1,
            ranges: vec![(1, 1)],
        };
        let wants = Wants {
            vectors: vec![dots; 4_096],
            stays: vec![0; 4_096],
            ..Wants::default()
        };
        let frame = message(kind::WANTS, &wants);

        let is_close = |output: &Output| matches!(output, Output::Close { .. });
        let mut frames = 0;
        while !drain(&mut a).iter().any(is_close) {
            receive_frame(&mut a, "b", stream, frame.clone(), 10);
            frames += 1;
            assert!(frames < 100, "the connection is never closed");
        }

        assert_eq!(a.counters().malformed, 1);
        assert_healthy(&mut a);
    }
}
