//! Dead and left members: how long they are remembered, what they cost, and what remains after they
//! are forgotten.

use std::{assert_matches, time::Duration};

use super::member_fixtures::{a_knowing_b, claim, leave_claim, receive_claim, run, status};
use crate::{
    ClusterView, NodeStatus,
    proto::{
        Output, Protocol,
        membership::table::members::MEMBERS_MAX,
        testing::{fixtures::signed, support::*},
    },
    wire::{
        CloseCode, StreamEvent, StreamId,
        message::{ClaimBody, ExchangeOpen, MemberRow, RowStatus, Wants, kind},
    },
};

const HOUR_MS: u64 = 3_600_000;

fn a_with_c() -> Protocol {
    let mut a = core("a");
    connect(&mut a, &mut core("c"), at(0));
    a
}

/// Has `c` report in a push-pull that `b` died or left 23 hours ago.
fn report_departure(a: &mut Protocol, row_status: RowStatus) {
    let has_left = row_status == RowStatus::Left;
    // A leave raises the incarnation.
    let (incarnation, claim) = if has_left {
        (1, leave_claim(1))
    } else {
        (0, claim(|_| (), "b"))
    };
    let row = MemberRow {
        node_id: id("b"),
        epoch: WALL_MS,
        incarnation,
        claim: 0,
        standing: row_status,
        since_ms: 23 * HOUR_MS,
    };
    let open = ExchangeOpen {
        members: 1,
        ..empty_open()
    };
    let wants = Wants {
        members: Some(vec![row]),
        ..last_wants()
    };

    a.handle_stream(&id("c"), StreamId(2), StreamEvent::Opened, at(10));
    for frame in [
        message(kind::OPEN, &open),
        message(kind::WANTS, &wants),
        message(kind::CLAIM, &claim),
    ] {
        receive_frame(a, "c", StreamId(2), frame, 10);
    }
    a.handle_stream(&id("c"), StreamId(2), StreamEvent::Lost, at(10));
}

#[track_caller]
fn assert_forgotten_after_an_hour(mut a: Protocol) {
    a.as_of(at(HOUR_MS - 1_000)).sweep();
    assert_matches!(status(&a), Some(NodeStatus::Dead | NodeStatus::Left));

    a.as_of(at(HOUR_MS + 1_000)).sweep();
    assert_eq!(status(&a), None);
}

#[test]
fn a_joiner_keeps_a_departed_member_only_for_its_remaining_time() {
    for row_status in [RowStatus::Dead, RowStatus::Left, RowStatus::Closed] {
        let mut a = a_with_c();
        report_departure(&mut a, row_status);
        assert_forgotten_after_an_hour(a);
    }
}

#[test]
fn a_leave_that_is_learnt_late_keeps_its_age() {
    let mut a = a_knowing_b(0);
    report_departure(&mut a, RowStatus::Left);
    assert_forgotten_after_an_hour(a);

    let mut a = a_with_c();
    receive_claim(&mut a, &leave_claim(1), 0);
    report_departure(&mut a, RowStatus::Left);
    assert_forgotten_after_an_hour(a);
}

#[test]
fn a_death_that_turns_out_to_be_a_leave_keeps_its_age() {
    let mut a = a_with_c();
    report_departure(&mut a, RowStatus::Dead);
    let mut a_seeing_close = a.clone();

    receive_claim(&mut a, &leave_claim(1), 20);
    assert_forgotten_after_an_hour(a);

    report_departure(&mut a_seeing_close, RowStatus::Closed);
    assert_forgotten_after_an_hour(a_seeing_close);
}

#[test]
fn a_member_is_not_older_than_its_last_message() {
    let mut a = a_with_c();
    connect(&mut a, &mut core("b"), at(0));

    receive_claim(&mut a, &leave_claim(1), 5);
    report_departure(&mut a, RowStatus::Left);

    assert!(a.explain(&id("b")).unwrap().since < Duration::from_secs(1));
}

#[test]
fn a_full_table_evicts_the_oldest_departed_member_for_a_live_joiner() {
    let mut a = a_with_c();
    report_departure(&mut a, RowStatus::Dead);

    let mut pod = a.cx.members.get(&id("b")).unwrap().clone();
    pod.since = at(0).time;
    for number in a.cx.members.len()..MEMBERS_MAX {
        pod.body.node_id = id(&format!("pod-{number}"));
        a.cx.members.insert(pod.clone(), at(10).time);
    }

    let leave = signed(&ClaimBody {
        node_id: id("left"),
        left: true,
        ..pod.body
    });
    receive_claim(&mut a, &leave, 20);
    assert_eq!(a.node(&id("left")), None);
    assert_eq!(status(&a), Some(NodeStatus::Dead));

    connect(&mut a, &mut core("new"), at(20));
    assert!(a.cx.members.is_live(&id("new")));
    assert_eq!((a.cx.members.len(), status(&a)), (MEMBERS_MAX, None));
}

#[test]
fn dials_to_absent_members_are_bounded_and_end_at_a_refusal() {
    let mut a = a_with_c();
    for number in 0..50 {
        let body = ClaimBody {
            node_id: id(&format!("pod-{number}")),
            address: ([10, 1, 0, number], 1).into(),
            left: true,
            ..a.cx.members.me().body.clone()
        };
        receive_claim(&mut a, &signed(&body), number.into());
    }
    a.handle_dial_failed(&id("pod-49"), Some(CloseCode::IDENTITY_MISMATCH), at(49));

    let outputs = run(&mut a, 10_000);
    let dialled: Vec<_> = outputs.iter().filter_map(dialled_pod).collect();
    assert_eq!(dialled.len(), 40, "{dialled:?}");
    assert!(
        dialled.iter().all(|pod| (41..49).contains(pod)),
        "{dialled:?}"
    );
}

/// The number of the absent pod that an output dials.
fn dialled_pod(output: &Output) -> Option<u8> {
    let Output::DialMissing { to, .. } = output else {
        return None;
    };

    to.as_str().strip_prefix("pod-")?.parse().ok()
}

#[test]
fn the_last_node_keeps_nothing_of_forgotten_members() {
    let mut a = core_with("a", |config| {
        config.dead_node_reclaim = Duration::from_secs(100);
    });
    a.sync_state.set_synced();
    for name in ["pod-1", "pod-2"] {
        let mut pod = core(name);
        connect(&mut a, &mut pod, at(0));
        super::repair::put(&mut pod, 1, 0);
        wire(&mut a, &mut pod, &[]).run(0, 1);
    }

    run(&mut a, 90_000);
    assert_matches!(a.view(), ClusterView::Isolated(_));

    assert!(run(&mut a, 500_000).contains(&Output::Forgotten(id("pod-1"))));
    assert_eq!(a.view(), ClusterView::Connected);

    let state = (
        &a.cx.members,
        &a.swim,
        &a.disseminator,
        &a.gossip,
        &a.bootstrap,
        &a.cx.io.timers,
    );
    let debug_text = format!("{state:?}");
    assert!(!debug_text.contains("pod-"), "{debug_text}");
}

#[test]
fn a_pod_that_has_left_is_not_dialled() {
    let count_dials = |tag: &str| {
        let leave = |body: &mut ClaimBody| {
            body.incarnation = 1;
            body.left = true;
            body.tags.insert(tag.into(), "edge-7".into());
        };
        let mut a = a_knowing_b(0);
        receive_claim(&mut a, &claim(leave, "b"), 10);

        let outputs = run(&mut a, 300_000);
        let is_dial =
            |output: &&Output| matches!(output, Output::DialMissing { to, .. } if *to == id("b"));
        outputs.iter().filter(is_dial).count()
    };

    assert!(count_dials("host") > 100);
    assert_eq!(count_dials("phalanx-pod"), 0);
}
