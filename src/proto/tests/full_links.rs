//! The core's use of the transport's reports, and of notices that a backlog is in transit.

use std::time::Duration;

use super::repair::{pair, routes};
use crate::{
    NodeStatus, Options, Value,
    proto::{Output, Protocol, testing::support::*},
    wire::{Span, kind, path::PathReport},
};

/// Runs the timers beside a peer whose core says nothing. Returns the first millisecond at which a
/// condition holds.
fn until(
    a: &mut Protocol,
    path: impl Fn(u64) -> Option<PathReport>,
    condition: impl Fn(&Protocol) -> bool,
) -> u64 {
    for ms in (100..60_000).step_by(5) {
        a.handle_timeout_on(&|_| path(ms), at(ms));
        if condition(a) {
            return ms;
        }
    }
    panic!("the condition never holds");
}

/// A transport on which packets arrive all the time. Its round trip is no whole number of the
/// core's microseconds.
fn busy() -> PathReport {
    PathReport {
        answer_within: Duration::from_nanos(10_000_500),
        ..PathReport::default()
    }
}

fn status(a: &Protocol) -> NodeStatus {
    a.node(&id("b")).unwrap().status
}

#[test]
fn a_peer_whose_packets_arrive_is_neither_accused_nor_redialled_until_its_grace_ends() {
    let (mut a, _) = pair();
    let is_redialled = |a: &Protocol| {
        a.cx.io
            .outputs
            .iter()
            .any(|it| matches!(it, Output::Redial { .. }))
    };
    let blamed_at = until(
        &mut a,
        |_| Some(busy()),
        |a| status(a) != NodeStatus::Alive || is_redialled(a),
    );
    assert!((10_000..12_000).contains(&blamed_at), "{blamed_at}");
}

#[test]
fn a_hung_core_above_a_running_transport_dies() {
    let dead_at = until(
        &mut pair().0,
        |_| Some(busy()),
        |a| status(a) == NodeStatus::Dead,
    );
    assert!((13_000..16_000).contains(&dead_at), "{dead_at}");
}

#[test]
fn a_silent_host_gets_no_grace() {
    let silent = |ms| {
        let since = Duration::from_millis(ms);
        Some(PathReport {
            since_arrival: since,
            since_ack: since,
            since_delivery: since,
            ..busy()
        })
    };
    let is_dead = |a: &Protocol| status(a) == NodeStatus::Dead;
    assert_eq!(
        until(&mut pair().0, silent, is_dead),
        until(&mut pair().0, |_| None, is_dead)
    );
}

#[test]
fn a_streamed_hand_off_to_a_hung_core_times_out_although_packets_are_delivered() {
    let (mut a, _) = pair();
    let value = Value::encode(&"x".repeat(8_000)).unwrap();
    a.broadcast(&routes(), "large", value, Options::default(), at(100))
        .unwrap();
    let before = a.cx.io.counters.handoffs_lost;
    let lost_at = until(
        &mut a,
        |_| Some(busy()),
        |a| a.cx.io.counters.handoffs_lost > before,
    );
    assert!((2_000..2_500).contains(&lost_at), "{lost_at}");
}

#[test]
fn endless_notices_of_a_backlog_do_not_end_repairs() {
    let (mut a, _) = pair();
    let position = a.cx.members.me().place;
    let notice = message(
        kind::IN_TRANSIT,
        &Span {
            zone: None,
            lo: position,
            hi: position,
        },
    );
    let mut unblocked_seconds = Vec::new();
    for second in 1..=200 {
        a.handle_message(&id("b"), &notice, at(second * 1_000));
        if !a.spreader.in_transit.separates(&a.cx, &id("b")) {
            unblocked_seconds.push(second);
        }
    }
    assert_eq!(unblocked_seconds, (121..=150).collect::<Vec<_>>());
    a.cx.now = at(203_000);
    assert!(
        !a.spreader.in_transit.separates(&a.cx, &id("b")),
        "the last notice has expired"
    );
}
