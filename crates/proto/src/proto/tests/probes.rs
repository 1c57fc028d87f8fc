//! Failure detection: probes, the last check, pauses and closed connections.

use std::time::Duration;

use super::member_fixtures::{a_knowing_b, receive_death_report, receive_suspicion, run, status};
use crate::{
    EventKind, NodeStatus,
    proto::{Now, Output, Protocol, revocation_lists::ListVerdict, testing::support::*},
    types::{node::ProbeOutcome, state::StateType},
    wire::{
        CloseCode, codec,
        message::{Ack, Digests, Ping, kind},
    },
};

#[test]
fn a_ping_is_answered_and_measures_the_path() {
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    drain(&mut a);

    let ping = Ping {
        seq: 5,
        digests: Digests::default(),
    };
    a.handle_message(&id("b"), &message(kind::PING, &ping), at(1));

    let answers = sent(&drain(&mut a));
    let (_, answer) = &answers[0];
    assert_eq!(part_kinds(answer)[0], kind::ACK);
    assert_eq!(
        b.node(&id("a")).unwrap().rtt,
        Some(Duration::from_micros(500))
    );
}

#[test]
fn the_outcome_of_the_last_probe_survives_later_messages() {
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    let last_probe = |a: &Protocol| a.node(&id("b")).unwrap().last_probe;
    assert_eq!(last_probe(&a), None);

    wire(&mut a, &mut b, &[]).run(0, 3_000);
    let answered = last_probe(&a).unwrap();
    assert_eq!(answered.outcome, ProbeOutcome::Answered);

    wire(&mut a, &mut b, &[kind::ACK]).run(3_000, 6_000); // pings still come
    let failed = last_probe(&a).unwrap();
    assert_eq!(failed.outcome, ProbeOutcome::Failed);
    let last_seen = a.node(&id("b")).unwrap().last_seen;
    assert!(
        answered.at < failed.at && failed.at <= last_seen,
        "{failed:?}, last seen {last_seen:?}"
    );
}

#[test]
fn a_silent_member_is_suspected_then_declared_dead_then_dialled() {
    let mut a = core("a");
    let mut b = core("b");
    let mut c = core("c");
    connect(&mut a, &mut b, at(0));
    connect(&mut a, &mut c, at(0));

    let mut all_outputs = Vec::new();
    for ms in (0..40_000).step_by(10) {
        a.handle_timeout(at(ms));
        let outputs = drain(&mut a);
        for (to, bytes) in sent(&outputs) {
            if to.as_str() == "c" {
                c.handle_message(&id("a"), &bytes, at(ms));
                for answer in drain_sent_to(&mut c, "a") {
                    a.handle_message(&id("c"), &answer, at(ms));
                }
            }
        }

        if ms == 30_000 {
            // The connection times out long after.
            a.handle_disconnected(&id("b"), CloseCode::UNSPECIFIED, NOT_BY_PEER, at(ms));
        }
        all_outputs.extend(outputs);
    }

    let events_of_b: Vec<_> = events(&all_outputs)
        .into_iter()
        .filter(|(_, node)| node == "b")
        .map(|(kind, _)| kind)
        .collect();
    assert_eq!(
        events_of_b,
        [
            EventKind::NodeJoin,
            EventKind::NodeSuspect,
            EventKind::NodeDead
        ]
    );

    assert!(all_outputs.contains(&Output::NodeFailed(id("b"))));
    let dials = all_outputs
        .iter()
        .filter(|output| matches!(output, Output::Dial { to, .. } if to.as_str() == "b"))
        .count();
    assert!(dials >= 2, "dialled {dials} times");

    let explanation = a.explain(&id("b")).unwrap();
    assert!(
        explanation.cause.contains("reported by a"),
        "{}",
        explanation.cause
    );
}

#[test]
fn a_suspect_that_answers_the_last_check_is_not_declared_dead() {
    let mut a = core("a");
    let mut b = core("b");
    let mut c = core("c");
    connect(&mut a, &mut b, at(0));
    connect(&mut a, &mut c, at(0));
    drain(&mut a);

    receive_death_report(&mut a, 0, "c", 5_000);
    receive_death_report(&mut a, 0, "d", 5_000);
    assert_eq!(status(&a), Some(NodeStatus::Suspect));

    for ms in (5_000..30_000).step_by(10) {
        a.handle_timeout(at(ms));
        for (to, bytes) in sent(&drain(&mut a)) {
            let peer = if to.as_str() == "b" { &mut b } else { &mut c };
            peer.handle_message(&id("a"), &bytes, at(ms));
            for answer in drain_sent_to(peer, "a") {
                a.handle_message(peer.id(), &answer, at(ms));
            }
        }
    }

    assert_eq!(status(&a), Some(NodeStatus::Alive));
    assert_eq!(a.counters().deaths, 0);
}

#[test]
fn a_member_falsely_reported_dead_survives_a_short_pause() {
    let mut a = core("a");
    let mut b = core("b");
    let mut c = core("c");
    connect(&mut a, &mut b, at(0));
    connect(&mut a, &mut c, at(0));

    // At first all members answer. Then `b` pauses, and is reported dead.
    for ms in 0..2_900 {
        a.handle_timeout(at(ms));
        if ms == 2_500 {
            receive_death_report(&mut a, 0, "c", ms);
            assert_eq!(status(&a), Some(NodeStatus::Suspect));
        }

        let is_b_paused = ms >= 1_000;
        for (to, bytes) in sent(&drain(&mut a)) {
            if to == id("c") {
                c.handle_message(&id("a"), &bytes, at(ms));
            } else if !is_b_paused {
                b.handle_message(&id("a"), &bytes, at(ms));
            }
        }

        for (from, other) in [("b", &mut b), ("c", &mut c)] {
            for (_, bytes) in sent(&drain(other)) {
                a.handle_message(&id(from), &bytes, at(ms));
            }
        }
    }
    assert_eq!(status(&a), Some(NodeStatus::Suspect));
    assert_eq!(a.counters().self_checks, 1);

    let ack = Ack {
        seq: 0,
        digests: Digests::default(),
    };
    a.handle_datagram(&id("b"), &message(kind::ACK, &ack), at(2_900));
    assert_eq!(status(&a), Some(NodeStatus::Alive));
}

#[test]
fn solicited_peers_ping_a_suspect_and_confirm_the_suspicion() {
    let mut a = core("a");
    let mut b = core("b");
    let mut c = core("c");
    connect(&mut a, &mut b, at(0));
    connect(&mut a, &mut c, at(0));
    connect(&mut b, &mut c, at(0));

    let mut is_solicited = false;
    let mut has_accused = false;

    // `c` is silent, and only solicitations and probes pass from `a` to `b`.
    for ms in (2..6_000).step_by(5) {
        // A probe counts only if some peer is heard meanwhile.
        a.handle_message(&id("b"), &message(codec::OPTIONAL_FROM, &()), at(ms));
        a.handle_timeout(at(ms));
        for bytes in drain_sent_to(&mut a, "b") {
            let kind = part_kinds(&bytes)[0];
            if kind == kind::SOLICIT {
                is_solicited = true;
            }
            if [kind::SOLICIT, kind::PING, kind::PING_REQ].contains(&kind) {
                b.handle_message(&id("a"), &bytes, at(ms));
            }
        }

        if is_solicited {
            b.handle_timeout(at(ms));
        }
        let outputs = drain(&mut b);
        let has_spread = sent_kinds(&outputs).contains(&kind::SPREAD);
        if has_spread && b.node(&id("c")).unwrap().status != NodeStatus::Alive {
            has_accused = true;
        }
        for (to, bytes) in sent(&outputs) {
            if to.as_str() == "a" {
                a.handle_message(&id("b"), &bytes, at(ms));
            }
        }
    }

    assert!(is_solicited && has_accused, "{is_solicited} {has_accused}");
}

#[test]
fn a_probe_without_any_sign_of_life_accuses_nobody() {
    let mut a = core("a");
    let mut b = core("b");
    let mut c = core("c");
    connect(&mut a, &mut b, at(0));
    connect(&mut a, &mut c, at(0));

    // No peer answers, so the fault is local.
    let all_outputs = run(&mut a, 15_000);

    assert!(event_nodes(&all_outputs, EventKind::NodeSuspect).is_empty());
    assert!(a.counters().probes_void > 3);
    assert!(a.counters().health_score >= 3);
}

#[test]
fn a_node_without_answers_reports_isolation_and_dials_the_dead() {
    let mut a = core("a");
    let mut b = core("b");
    let mut c = core("c");
    connect(&mut a, &mut b, at(0));
    connect(&mut a, &mut c, at(0));

    let early = run(&mut a, 17_000);
    assert!(event_nodes(&early, EventKind::IsolationSuspected).is_empty());

    let late = run(&mut a, 90_000);
    let late_kinds: Vec<_> = events(&late).into_iter().map(|(kind, _)| kind).collect();
    let index_of = |kind| late_kinds.iter().position(|other| *other == kind).unwrap();
    assert!(index_of(EventKind::IsolationSuspected) < index_of(EventKind::NodeSuspect));
    assert_eq!(event_nodes(&late, EventKind::NodeDead).len(), 2);
    assert_eq!(event_nodes(&late, EventKind::IsolationSuspected).len(), 1);
    assert!(a.is_isolated());

    let mut restarted = core_with("b", |config| config.epoch += 100);
    connect(&mut a, &mut restarted, at(91_000));
    assert!(!a.is_isolated(), "two of three members are alive");
}

#[test]
fn a_paused_process_does_not_blame_its_peers_for_the_silence() {
    let mut a = a_knowing_b(0);
    receive_suspicion(&mut a, 0, "c", 10);
    assert_eq!(status(&a), Some(NodeStatus::Suspect));

    // A minute passes in which this process does not run.
    a.handle_timeout(at(60_000));
    assert_eq!(status(&a), Some(NodeStatus::Suspect));
    assert_eq!(a.counters().late_wakeups, 1);
}

#[test]
fn a_pause_is_detected_by_whichever_input_comes_first() {
    type Input = fn(&mut Protocol, Now);
    let inputs: [(&str, Input); 7] = [
        ("confirm", |a, now| {
            a.confirm(&StateType::DRAIN, "x", Duration::ZERO, 1, now);
        }),
        ("set_tags", |a, now| {
            a.set_tags([("rack".into(), "7".into())].into(), now);
        }),
        ("forget", |a, now| drop(a.forget(&id("c"), now))),
        ("collect_roles_status", |a, now| {
            drop(a.collect_roles_status(now));
        }),
        ("poll_record_to_sign", |a, now| {
            drop(a.poll_record_to_sign(now));
        }),
        ("set_lists", |a, now| a.set_lists(Vec::new(), now)),
        ("on_list_verdict", |a, now| {
            a.on_list_verdict(&id("c"), ListVerdict::Known, now);
        }),
    ];

    let mut undetected_by = Vec::new();
    for (name, input) in inputs {
        let mut a = a_knowing_b(0);
        receive_suspicion(&mut a, 0, "c", 10);

        input(&mut a, at(60_000));
        if a.counters().late_wakeups == 0 {
            undetected_by.push(name);
        }

        a.handle_timeout(at(60_000));
        assert_eq!(status(&a), Some(NodeStatus::Suspect), "{name}");
        assert_eq!(a.counters().late_wakeups, 1, "{name}");
    }

    assert_eq!(undetected_by, Vec::<&str>::new());
}

#[test]
fn a_close_with_the_code_left_is_a_leave_and_any_other_a_reason_to_probe() {
    for (code, expected, expected_probes) in [
        (CloseCode::LEFT, NodeStatus::Left, 0),
        (CloseCode::UNSPECIFIED, NodeStatus::Alive, 1),
    ] {
        let mut a = core("a");
        let mut b = core("b");
        connect(&mut a, &mut b, at(0));
        let probes = a.counters().probes;

        a.handle_disconnected(&id("b"), code, BY_PEER, at(10));

        assert_eq!(status(&a), Some(expected));
        assert_eq!(a.counters().probes - probes, expected_probes);
    }
}

#[test]
fn a_peer_at_its_connection_limit_is_dialled_only_on_demand() {
    for (code, dials) in [
        (CloseCode::TOO_MANY_CONNECTIONS, 0),
        (CloseCode::UNSPECIFIED, 1),
    ] {
        let mut a = core("a");
        let mut b = core("b");
        connect(&mut a, &mut b, at(0));
        let probes = a.counters().probes;

        a.handle_disconnected(&id("b"), code, BY_PEER, at(10));
        let next_timer_ms = a.poll_timeout().unwrap().as_micros() / 1_000;
        // Run to the next timer: past the close, but for half a second at most.
        let end_ms = next_timer_ms.clamp(11, 500);
        let outputs = run(&mut a, end_ms);
        let dialled = outputs
            .iter()
            .filter(|output| matches!(output, Output::Dial { .. }))
            .count();

        assert_eq!(dialled, dials, "{code:?}");
        assert_eq!(a.counters().probes - probes, dials as u64, "{code:?}");
        assert_eq!(status(&a), Some(NodeStatus::Alive));
    }
}
