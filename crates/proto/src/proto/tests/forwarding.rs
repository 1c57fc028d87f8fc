//! Tests what a peer can and cannot get from a helper, which forwards messages for members that
//! cannot reach one another.

use bytes::Bytes;

use crate::{
    proto::{Output, Protocol, testing::support::*},
    types::state::StateType,
    wire::{
        codec::{self, Packet},
        message::{AskHeld, AskHeldOf, Held, HeldBy, Span, SpreadHead, kind},
    },
};

/// The number that matches a poll with its answer.
const TICKET: u64 = 7;

/// Node `a`, connected to `b`, `c` and `d`, which has written a record since `b` requested help.
fn helper() -> Protocol {
    let mut a = core("a");
    for name in ["b", "c", "d"] {
        connect(&mut a, &mut core(name), at(0));
    }

    let mut packet = Packet::new();
    packet.push_raw(kind::NEEDS_HELP, &[]);
    a.handle_message(&id("b"), &packet.into_bytes(), at(1));
    a.handle_timeout(at(5));
    drain(&mut a);

    publish(&mut a, &StateType::DRAIN, "x", &1, 10);
    a
}

/// The bodies of the parts of a kind that a core has sent to a peer.
fn parts_to(core: &mut Protocol, peer: &str, part_kind: u8) -> Vec<Bytes> {
    drain_sent_to(core, peer)
        .iter()
        .flat_map(|message| part_bodies(message, part_kind))
        .collect()
}

/// A request of `b` to poll `c` on its behalf.
fn request_to_poll_c() -> Bytes {
    let poll = AskHeld {
        ticket: TICKET,
        state_type: (&StateType::DRAIN).into(),
        source: id("b"),
        epoch: 1,
        seq: 1,
    };
    let request = AskHeldOf {
        target: id("c"),
        ask: poll,
    };
    message(kind::ASK_HELD_OF, &request)
}

#[test]
fn an_origin_takes_back_a_range_of_its_own_batch_but_relays_no_forgery_in_its_name() {
    let mut a = helper();
    let handoff = parts_to(&mut a, "b", kind::SPREAD).pop().unwrap();
    let (head, payload) = codec::head_and_rest(&handoff).unwrap();

    let position = a.cx.members.position_of(&id("c"));
    let span = Span {
        zone: None,
        lo: position,
        hi: position,
    };
    let head = codec::encode(&SpreadHead {
        span,
        ..codec::decode(&head).unwrap()
    });

    // An appended empty part makes the payload differ from the batch that `a` sent.
    let forged_suffix: &[u8] = &[codec::OPTIONAL_FROM, 0];
    for (suffix, relayed) in [(forged_suffix, 0), (&[], 1)] {
        let mut packet = Packet::new();
        let prefix = codec::prefix(head.len());
        packet.push_raw(kind::SPREAD, &[&prefix, &head, &payload, suffix]);
        a.handle_message(&id("b"), &packet.into_bytes(), at(11));
        assert_eq!(parts_to(&mut a, "c", kind::SPREAD).len(), relayed);
    }
}

#[test]
fn an_unsolicited_forwarded_answer_confirms_nothing() {
    let mut a = helper();
    let timeout = std::time::Duration::from_millis(5);
    a.confirm(&StateType::DRAIN, "x", timeout, TICKET, at(10));
    a.handle_timeout(at(14));

    let unsolicited = HeldBy {
        ticket: TICKET,
        node_id: id("c"),
        holds: true,
    };
    receive_part(&mut a, "b", kind::HELD_BY, &unsolicited, 14);
    a.handle_timeout(at(15));

    let reports_c_silent = drain(&mut a).iter().any(|output| match output {
        Output::Confirmed { holders, .. } => holders.silent.contains("c"),
        _ => false,
    });
    assert!(reports_c_silent);
}

#[test]
fn a_helper_passes_back_only_the_answer_of_the_member_it_polled() {
    let mut a = helper();
    a.handle_message(&id("b"), &request_to_poll_c(), at(11));
    let polls = parts_to(&mut a, "c", kind::ASK_HELD);
    let AskHeld { ticket, .. } = codec::decode(&polls[0]).unwrap();

    let forged = HeldBy {
        ticket,
        node_id: id("c"),
        holds: true,
    };
    receive_part(&mut a, "d", kind::HELD, &Held { ticket }, 12);
    receive_part(&mut a, "d", kind::HELD_BY, &forged, 12);
    receive_part(&mut a, "c", kind::LACKED, &Held { ticket }, 12);

    let [answer] = &parts_to(&mut a, "b", kind::HELD_BY)[..] else {
        panic!("one answer")
    };
    let expected = HeldBy {
        ticket: TICKET,
        node_id: id("c"),
        holds: false,
    };
    assert_eq!(codec::decode(answer), Ok(expected));
}

#[test]
fn forwarded_polls_are_limited_for_each_peer() {
    let mut a = helper();
    let request = request_to_poll_c();

    for _ in 0..2_001 {
        a.handle_message(&id("b"), &request, at(11));
    }

    assert_eq!(parts_to(&mut a, "c", kind::ASK_HELD).len(), 2_000);
    assert_eq!(a.cx.io.counters.helps_refused, 1);
}
