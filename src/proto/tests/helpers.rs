//! Tests what a peer can and cannot get from the parts that serve members out of reach.

use bytes::Bytes;

use crate::{
    Options, StateType, Value,
    proto::{Output, Protocol, testing::support::*},
    wire::{
        codec::{self, Packet},
        message::{AskHeld, AskHeldOf, Held, HeldBy, Span, SpreadHead, kind},
    },
};

/// Node `a`, connected to `b`, `c` and `d`, which has written a record since `b` said that it needs
/// help.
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
    a.broadcast(
        &StateType::DRAIN,
        "x",
        Value::encode(&1).unwrap(),
        Options::default(),
        at(10),
    )
    .unwrap();
    a
}

/// The bodies of the parts of a kind that a core has sent to a peer.
fn parts_to(core: &mut Protocol, peer: &str, part_kind: u8) -> Vec<Bytes> {
    let messages = sent(&drain(core))
        .into_iter()
        .filter(|(to, _)| *to == id(peer));
    let parts = messages.flat_map(|(_, bytes)| codec::parts(&bytes).unwrap());
    parts
        .filter(|(kind, _)| *kind == part_kind)
        .map(|(_, body)| body)
        .collect()
}

#[test]
fn an_origin_takes_back_a_range_of_its_own_batch_but_relays_no_forgery_in_its_name() {
    let mut a = helper();
    let (head, payload) =
        codec::head_and_rest(&parts_to(&mut a, "b", kind::SPREAD).pop().unwrap()).unwrap();
    let position = a.cx.members.place_of(&id("c"));
    let span = Span {
        zone: None,
        lo: position,
        hi: position,
    };
    let head = codec::encode(&SpreadHead {
        span,
        ..codec::decode(&head).unwrap()
    });
    for (suffix, relayed) in [(&[codec::OPTIONAL_FROM, 0][..], 0), (&[], 1)] {
        let mut packet = Packet::new();
        packet.push_raw(
            kind::SPREAD,
            &[&codec::prefix(head.len()), &head, &payload, suffix],
        );
        a.handle_message(&id("b"), &packet.into_bytes(), at(11));
        assert_eq!(parts_to(&mut a, "c", kind::SPREAD).len(), relayed);
    }
}

#[test]
fn a_second_hand_answer_that_was_not_asked_for_confirms_nothing() {
    let mut a = helper();
    a.confirm(
        &StateType::DRAIN,
        "x",
        std::time::Duration::from_millis(5),
        7,
        at(10),
    );
    a.handle_timeout(at(14));
    let unsolicited = HeldBy {
        ticket: 7,
        node_id: id("c"),
        holds: true,
    };
    a.handle_message(&id("b"), &message(kind::HELD_BY, &unsolicited), at(14));
    a.handle_timeout(at(15));
    let is_silent = |output: &Output| matches!(output, Output::Confirmed { holders, .. } if holders.silent.contains("c"));
    assert!(drain(&mut a).iter().any(is_silent));
}

#[test]
fn a_helper_passes_back_only_the_answer_of_the_member_it_polled() {
    let mut a = helper();
    let ask = AskHeld {
        ticket: 7,
        state_type: (&StateType::DRAIN).into(),
        source: id("b"),
        epoch: 1,
        seq: 1,
    };
    a.handle_message(
        &id("b"),
        &message(
            kind::ASK_HELD_OF,
            &AskHeldOf {
                target: id("c"),
                ask,
            },
        ),
        at(11),
    );
    let AskHeld { ticket, .. } = codec::decode(&parts_to(&mut a, "c", kind::ASK_HELD)[0]).unwrap();
    a.handle_message(&id("d"), &message(kind::HELD, &Held { ticket }), at(12));
    a.handle_message(
        &id("d"),
        &message(
            kind::HELD_BY,
            &HeldBy {
                ticket,
                node_id: id("c"),
                holds: true,
            },
        ),
        at(12),
    );
    a.handle_message(&id("c"), &message(kind::LACKED, &Held { ticket }), at(12));
    let [answer] = &parts_to(&mut a, "b", kind::HELD_BY)[..] else {
        panic!("one answer")
    };
    assert_eq!(
        codec::decode(answer),
        Ok(HeldBy {
            ticket: 7,
            node_id: id("c"),
            holds: false
        })
    );
}

#[test]
fn forwarded_polls_are_limited_for_each_peer() {
    let mut a = helper();
    let ask = AskHeld {
        ticket: 7,
        state_type: (&StateType::DRAIN).into(),
        source: id("b"),
        epoch: 1,
        seq: 1,
    };
    let request = message(
        kind::ASK_HELD_OF,
        &AskHeldOf {
            target: id("c"),
            ask,
        },
    );
    for _ in 0..2_001 {
        a.handle_message(&id("b"), &request, at(11));
    }
    assert_eq!(
        (
            parts_to(&mut a, "c", kind::ASK_HELD).len(),
            a.cx.io.counters.helps_refused
        ),
        (2_000, 1)
    );
}
