//! Tests that solicited pings cannot start a cascade of accusations, although each failed one
//! solicits more.

use std::time::Duration;

use super::member_fixtures::{a_knowing_b, claim, receive_claim, run, status};
use crate::{
    NodeStatus,
    proto::{Protocol, testing::support::*, timers::Timer},
    wire::{
        codec,
        message::{Solicit, kind},
    },
};

/// A node without probes of its own, which `c` has solicited to ping the silent `b`.
fn solicited_node() -> Protocol {
    let mut a = a_knowing_b(0);
    a.cx.io.timers.clear(&Timer::Period);

    let solicit = Solicit {
        node_id: id("b"),
        epoch: config("b").epoch,
        incarnation: 0,
    };
    a.handle_message(&id("c"), &message(kind::SOLICIT, &solicit), at(1));
    a.handle_message(&id("c"), &message(codec::OPTIONAL_FROM, &()), at(2));
    a
}

#[test]
fn a_ping_sent_before_a_refutation_does_not_accuse_the_new_incarnation() {
    for (incarnation, expected) in [(0, NodeStatus::Suspect), (1, NodeStatus::Alive)] {
        let mut a = solicited_node();

        let claim = claim(|body| body.incarnation = incarnation, "b");
        receive_claim(&mut a, &claim, 3);
        run(&mut a, 600);

        assert_eq!(status(&a), Some(expected));
    }
}

#[test]
fn a_solicited_ping_waits_longer_while_acks_are_slow() {
    let mut a = solicited_node();
    connect(&mut a, &mut core("d"), at(3));
    let ack_delay = Duration::from_millis(200);
    for peer in ["c", "d"] {
        a.swim.timeouts.on_ack(&mut a.cx, &id(peer), ack_delay);
    }

    run(&mut a, 700);
    assert_eq!(status(&a), Some(NodeStatus::Alive));

    run(&mut a, 2_200);
    assert_eq!(status(&a), Some(NodeStatus::Suspect));
}
