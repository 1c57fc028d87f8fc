//! The core's use of the transport's reports, and of notices that a backlog is in transit.

use std::time::Duration;

use super::repair::{pair, routes};
use crate::{
    NodeStatus,
    proto::{Output, Protocol, testing::support::*},
    wire::{Span, kind, path::PathReport},
};

/// Runs the timers while the peer's core sends nothing. Returns the first millisecond at which the
/// condition holds.
fn run_until(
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

/// A transport on which packets arrive all the time. Its answer timeout includes a fraction of a
/// microsecond, which the core's clock cannot represent.
fn busy_path() -> PathReport {
    PathReport {
        answer_timeout: Duration::from_nanos(10_000_500),
        ..PathReport::default()
    }
}

fn status(a: &Protocol) -> NodeStatus {
    a.node(&id("b")).unwrap().status
}

fn is_dead(a: &Protocol) -> bool {
    status(a) == NodeStatus::Dead
}

fn is_accused_or_redialled(a: &Protocol) -> bool {
    let is_redial = |output: &Output| matches!(output, Output::Redial { .. });
    status(a) != NodeStatus::Alive || a.cx.io.outputs.iter().any(is_redial)
}

#[test]
fn a_peer_whose_packets_arrive_is_neither_accused_nor_redialled_until_its_grace_ends() {
    let (mut a, _) = pair();

    let blamed_at = run_until(&mut a, |_| Some(busy_path()), is_accused_or_redialled);

    assert!((10_000..12_000).contains(&blamed_at), "{blamed_at}");
}

#[test]
fn a_peer_with_a_hung_core_and_a_running_transport_is_declared_dead() {
    let (mut a, _) = pair();

    let dead_at = run_until(&mut a, |_| Some(busy_path()), is_dead);

    assert!((13_000..16_000).contains(&dead_at), "{dead_at}");
}

#[test]
fn a_silent_host_gets_no_grace() {
    let (mut a, _) = pair();
    let with_reports = run_until(&mut a, |ms| Some(path_silent_for(ms)), is_dead);

    let (mut a, _) = pair();
    let without_reports = run_until(&mut a, |_| None, is_dead);

    assert_eq!(with_reports, without_reports);
}

/// A transport on which nothing has arrived for `ms` milliseconds.
fn path_silent_for(ms: u64) -> PathReport {
    let since = Duration::from_millis(ms);
    PathReport {
        since_arrival: since,
        since_ack: since,
        since_delivery: since,
        ..busy_path()
    }
}

#[test]
fn a_streamed_hand_off_to_a_hung_core_times_out_although_packets_are_delivered() {
    let (mut a, _) = pair();
    publish(&mut a, &routes(), "large", &"x".repeat(8_000), 100);
    let before = a.cx.io.counters.handoffs_lost;

    let has_lost_handoff = |a: &Protocol| a.cx.io.counters.handoffs_lost > before;
    let lost_at = run_until(&mut a, |_| Some(busy_path()), has_lost_handoff);

    assert!((2_000..2_500).contains(&lost_at), "{lost_at}");
}

#[test]
fn endless_notices_of_a_backlog_do_not_end_repairs() {
    let (mut a, _) = pair();
    let position = a.cx.members.me().ring_position;
    let span = Span {
        zone: None,
        lo: position,
        hi: position,
    };
    let notice = message(kind::IN_TRANSIT, &span);

    let mut unblocked_seconds = Vec::new();
    for second in 1..=200 {
        a.handle_message(&id("b"), &notice, at(second * 1_000));
        if !a.disseminator.in_transit.has_backlog_with(&a.cx, &id("b")) {
            unblocked_seconds.push(second);
        }
    }
    assert_eq!(unblocked_seconds, (121..=150).collect::<Vec<_>>());

    a.cx.now = at(203_000);
    assert!(
        !a.disseminator.in_transit.has_backlog_with(&a.cx, &id("b")),
        "the last notice has expired"
    );
}
