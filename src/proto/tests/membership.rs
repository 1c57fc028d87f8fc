//! Claims, accusations, refutation and probes.

use std::time::Duration;

use bytes::Bytes;

use crate::{
    Error, EventKind, NodeStatus, ProbeOutcome, StateType,
    proto::{
        Now, Output, Protocol,
        membership::table::{
            claims::{ClaimOrigin, ClaimOutcome, signed_message},
            stored_claim::chain_hash,
        },
        revocation_lists::ListVerdict,
        testing::{fixtures::seal, support::*},
    },
    wire::{
        CloseCode, Judgement, codec,
        hello::Introduction,
        message::{
            Accusation, Ack, ClaimBody, CoreHello, Digests, Ping, RowStatus, Signed, SignedClaim,
            kind,
        },
    },
};

/// A claim of `b`, signed with a revoked certificate of `signer`.
pub(super) fn revoked_claim(change: impl FnOnce(&mut ClaimBody), signer: &str) -> SignedClaim {
    let body = claim(change, signer).body;
    let chain = format!("{signer}#revoked");
    let signature = seal(&chain, &signed_message("edge", &body)).to_be_bytes();
    SignedClaim {
        body,
        signature: Bytes::copy_from_slice(&signature),
        chain_hash: chain_hash(chain.as_bytes()),
        chain: Some(chain.into()),
    }
}

/// A claim of `b`, signed by `signer`.
pub(super) fn claim(change: impl FnOnce(&mut ClaimBody), signer: &str) -> SignedClaim {
    let b = core("b");
    let mut body = ClaimBody {
        node_id: id("b"),
        epoch: config("b").epoch,
        incarnation: 0,
        left: false,
        address: b.local_node().address,
        zone: None,
        tags: [].into(),
    };
    change(&mut body);
    let seal = Seal(id(signer));
    let chain = crate::proto::CoreCrypto::chain(&seal);
    let mut signing = core(signer);
    SignedClaim {
        chain: Some(chain.clone()),
        ..signing.sign(&body, &chain)
    }
}

/// `a`, connected with `c`, and with `b` known to it by a claim with that incarnation.
pub(super) fn a_knowing_b(incarnation: u64) -> Protocol {
    let (mut a, mut c) = (core("a"), core("c"));
    connect(&mut a, &mut c, at(0));
    tell(
        &mut a,
        &claim(|body| body.incarnation = incarnation, "b"),
        0,
    );
    assert_eq!(a.node(&id("b")).unwrap().status, NodeStatus::Alive);
    drain(&mut a);
    a
}

pub(super) fn tell(a: &mut Protocol, claim: &SignedClaim, ms: u64) {
    tell_as(a, "c", claim, ms);
}

pub(super) fn tell_as(a: &mut Protocol, sender: &str, claim: &SignedClaim, ms: u64) {
    a.handle_message(&id(sender), &message(kind::CLAIM, claim), at(ms));
}

pub(super) fn accuse(a: &mut Protocol, incarnation: u64, dead: bool, accuser: &str, ms: u64) {
    let epoch = config("b").epoch;
    let accusation = Accusation {
        node_id: id("b"),
        epoch,
        incarnation,
        dead,
        accuser: id(accuser),
    };
    a.handle_message(&id("c"), &message(kind::ACCUSATION, &accusation), at(ms));
}

pub(super) fn run(a: &mut Protocol, to_ms: u64) -> Vec<Output> {
    let mut outputs = drain(a);
    while let Some(deadline) = a
        .poll_timeout()
        .filter(|deadline| deadline.as_micros() <= to_ms * 1_000)
    {
        a.handle_timeout(at(deadline.as_micros().div_ceil(1_000)));
        outputs.extend(drain(a));
    }
    outputs
}

pub(super) fn status(a: &Protocol) -> Option<NodeStatus> {
    a.node(&id("b")).map(|node| node.status)
}

#[test]
fn a_claim_counts_only_if_its_node_signed_it() {
    let mut a = a_knowing_b(0);
    tell(&mut a, &claim(|body| body.incarnation = 9, "mallory"), 1);
    tell(&mut a, &claim(|body| body.left = true, "mallory"), 1);
    assert_eq!(a.node(&id("b")).unwrap().incarnation, 0);
    assert_eq!(status(&a), Some(NodeStatus::Alive));
    assert_eq!(a.counters().claims_forged, 2);
    tell(&mut a, &claim(|body| body.incarnation = 9, "b"), 2);
    assert_eq!(a.node(&id("b")).unwrap().incarnation, 9);
}

#[test]
fn a_claim_whose_certificate_is_not_known_is_asked_for() {
    let (mut a, mut c) = (core("a"), core("c"));
    connect(&mut a, &mut c, at(0));
    drain(&mut a);
    let without_chain = SignedClaim {
        chain: None,
        ..claim(|_| (), "b")
    };
    tell(&mut a, &without_chain, 1);
    assert_eq!(status(&a), None);
    let requests = sent(&drain(&mut a));
    assert_eq!(requests.len(), 1);
    assert_eq!(codec::parts(&requests[0].1).unwrap()[0].0, kind::NEED_CLAIM);
    // At most two requests a second, however often the claim arrives.
    tell(&mut a, &without_chain, 2);
    assert!(sent(&drain(&mut a)).is_empty());
    tell(&mut a, &claim(|_| (), "b"), 3);
    assert_eq!(status(&a), Some(NodeStatus::Alive));
}

#[test]
fn claims_are_ordered_by_epoch_then_incarnation_then_leave() {
    let epoch = config("b").epoch;
    let claims = [
        (0, 1, true),
        (0, 2, false),
        (0, 2, true),
        (1, 0, false),
        (1, 0, true),
        (1, 1, false),
        (1, 1, true),
    ];
    let signed = |(life, incarnation, left)| {
        claim(
            |body| (body.epoch, body.incarnation, body.left) = (epoch + life, incarnation, left),
            "b",
        )
    };
    for (first_index, first) in claims.iter().enumerate() {
        for (second_index, second) in claims.iter().enumerate() {
            let (mut a, mut c) = (core("a"), core("c"));
            connect(&mut a, &mut c, at(0));
            tell(&mut a, &signed(*first), 1);
            tell(&mut a, &signed(*second), 2);
            let (epoch_offset, incarnation, left) = claims[first_index.max(second_index)];
            let node = a.node(&id("b")).unwrap();
            let expected = if left {
                NodeStatus::Left
            } else {
                NodeStatus::Alive
            };
            assert_eq!(
                (node.epoch, node.incarnation, node.status),
                (epoch + epoch_offset, incarnation, expected),
                "{first:?} {second:?}"
            );
        }
    }
}

#[test]
fn no_earlier_claim_supersedes_a_leave() {
    let mut a = a_knowing_b(0);
    tell(
        &mut a,
        &claim(|body| (body.incarnation, body.left) = (7, true), "b"),
        1,
    );
    assert_eq!(events(&drain(&mut a)), [(EventKind::NodeLeave, "b".into())]);
    tell(&mut a, &claim(|body| body.incarnation = 7, "b"), 2);
    accuse(&mut a, 7, true, "c", 3);
    let later_events = events(&run(&mut a, 30_000));
    assert!(
        later_events
            .iter()
            .all(|(kind, node)| node != "b" || *kind == EventKind::NodeConflict),
        "{later_events:?}"
    );
    assert_eq!(status(&a), Some(NodeStatus::Left));
    tell(&mut a, &claim(|body| body.epoch += 1, "b"), 30_001);
    assert!(events(&drain(&mut a)).contains(&(EventKind::NodeJoin, "b".into())));
}

#[test]
fn a_leave_with_a_lower_incarnation_is_ignored() {
    // From another process with the same epoch, or signed with a stolen key.
    let mut a = a_knowing_b(2);
    tell(
        &mut a,
        &claim(|body| (body.incarnation, body.left) = (1, true), "b"),
        1,
    );
    assert_eq!(
        (a.node(&id("b")).unwrap().incarnation, status(&a)),
        (2, Some(NodeStatus::Alive))
    );
    // Nor does a claim from before the leave revive a forgotten member.
    tell(
        &mut a,
        &claim(|body| (body.incarnation, body.left) = (3, true), "b"),
        2,
    );
    tell(
        &mut a,
        &claim(|body| (body.incarnation, body.left) = (1, true), "b"),
        3,
    );
    a.forget(&id("b"), at(4)).unwrap();
    tell(&mut a, &claim(|body| body.incarnation = 2, "b"), 5);
    assert_eq!(status(&a), None);
}

#[test]
fn an_epoch_or_incarnation_more_than_a_day_ahead_is_refused() {
    let mut a = a_knowing_b(0);
    let day = 24 * 3_600 * 1_000;
    tell(
        &mut a,
        &claim(|body| body.epoch = WALL_MS + day + 10, "b"),
        1,
    );
    tell(&mut a, &claim(|body| body.incarnation = u64::MAX, "b"), 1);
    assert_eq!(
        (
            a.counters().claims_refused,
            a.node(&id("b")).unwrap().incarnation
        ),
        (2, 0)
    );
}

#[test]
fn an_accusation_counts_by_its_incarnation() {
    for (incarnation, expected) in [
        (4, NodeStatus::Alive),
        (5, NodeStatus::Suspect),
        (6, NodeStatus::Alive),
    ] {
        let mut a = a_knowing_b(5);
        accuse(&mut a, incarnation, false, "c", 1);
        assert_eq!(status(&a), Some(expected), "incarnation {incarnation}");
        let kinds: Vec<_> = sent(&drain(&mut a))
            .iter()
            .map(|(_, m)| codec::parts(m).unwrap()[0].0)
            .collect();
        match incarnation {
            4 => assert!(
                kinds.contains(&kind::CLAIM),
                "the accuser is told the newer claim"
            ),
            6 => assert!(
                kinds.contains(&kind::NEED_CLAIM),
                "the newer claim is asked for"
            ),
            _ => {}
        }
    }
}

#[test]
fn a_refutation_ends_a_suspicion_and_an_older_claim_does_not() {
    let mut a = a_knowing_b(5);
    accuse(&mut a, 5, false, "c", 1);
    drain(&mut a);
    tell(&mut a, &claim(|body| body.incarnation = 5, "b"), 2);
    assert_eq!(status(&a), Some(NodeStatus::Suspect));
    tell(&mut a, &claim(|body| body.incarnation = 6, "b"), 3);
    assert_eq!(events(&drain(&mut a)), [(EventKind::NodeAlive, "b".into())]);
    // The timer of the old incarnation is gone.
    assert!(!events(&run(&mut a, 2_000)).contains(&(EventKind::NodeDead, "b".into())));
}

#[test]
fn an_accusation_never_outweighs_a_packet_just_received() {
    let (mut a, mut b, mut c) = (core("a"), core("b"), core("c"));
    connect(&mut a, &mut b, at(0));
    connect(&mut a, &mut c, at(0));
    drain(&mut a);
    accuse(&mut a, 0, true, "c", 500);
    assert_eq!(status(&a), Some(NodeStatus::Alive));
    // The accusation is forwarded, so that the member can refute it.
    let forwarded = sent(&drain(&mut a));
    assert_eq!(
        forwarded
            .iter()
            .map(|(to, _)| to.as_str())
            .collect::<Vec<_>>(),
        ["b"]
    );
    b.handle_message(&id("a"), &forwarded[0].1, at(501));
    assert_eq!(b.local_node().incarnation, 1);
    accuse(&mut a, 0, false, "c", 5_000);
    assert_eq!(status(&a), Some(NodeStatus::Suspect));
}

#[test]
fn a_suspect_that_answers_the_last_check_is_not_declared_dead() {
    let (mut a, mut b, mut c) = (core("a"), core("b"), core("c"));
    connect(&mut a, &mut b, at(0));
    connect(&mut a, &mut c, at(0));
    drain(&mut a);
    accuse(&mut a, 0, true, "c", 5_000);
    accuse(&mut a, 0, true, "d", 5_000);
    assert_eq!(status(&a), Some(NodeStatus::Suspect));
    let mut ms = 5_000;
    while ms < 30_000 {
        a.handle_timeout(at(ms));
        for (to, bytes) in sent(&drain(&mut a)) {
            let peer = if to.as_str() == "b" { &mut b } else { &mut c };
            peer.handle_message(&id("a"), &bytes, at(ms));
            for (to, bytes) in sent(&drain(peer)) {
                if to.as_str() == "a" {
                    a.handle_message(&peer.id().clone(), &bytes, at(ms));
                }
            }
        }
        ms += 10;
    }
    assert_eq!(status(&a), Some(NodeStatus::Alive));
    assert_eq!(a.counters().deaths, 0);
}

#[test]
fn an_accused_node_refutes_at_most_once_a_gossip_tick() {
    let (mut b, mut c) = (core("b"), core("c"));
    connect(&mut b, &mut c, at(0));
    for round in 0..50 {
        let mine = b.local_node().incarnation;
        let accusation = Accusation {
            node_id: id("b"),
            epoch: config("b").epoch,
            incarnation: mine,
            dead: round % 2 == 0,
            accuser: id("c"),
        };
        b.handle_message(
            &id("c"),
            &message(kind::ACCUSATION, &accusation),
            at(1_000 + round),
        );
    }
    assert_eq!(b.local_node().incarnation, 1);
    b.handle_timeout(at(1_200));
    assert_eq!(b.local_node().incarnation, 2);
}

#[test]
fn a_silent_member_is_suspected_then_declared_dead_then_dialled() {
    let (mut a, mut b, mut c) = (core("a"), core("b"), core("c"));
    connect(&mut a, &mut b, at(0));
    connect(&mut a, &mut c, at(0));
    let mut all_outputs = Vec::new();
    for ms in (0..40_000).step_by(10) {
        a.handle_timeout(at(ms));
        let outputs = drain(&mut a);
        for (to, bytes) in sent(&outputs) {
            if to.as_str() == "c" {
                c.handle_message(&id("a"), &bytes, at(ms));
                for (_, bytes) in sent(&drain(&mut c))
                    .iter()
                    .filter(|(to, _)| to.as_str() == "a")
                {
                    a.handle_message(&id("c"), bytes, at(ms));
                }
            }
        }
        if ms == 30_000 {
            // The connection times out long after.
            a.handle_disconnected(&id("b"), CloseCode::UNSPECIFIED, false, at(ms));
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
fn a_member_falsely_reported_dead_survives_a_short_pause() {
    let (mut a, mut b, mut c) = (core("a"), core("b"), core("c"));
    connect(&mut a, &mut b, at(0));
    connect(&mut a, &mut c, at(0));
    // For two seconds all answer, then one pauses, and is said to be dead.
    for ms in 0..2_900 {
        a.handle_timeout(at(ms));
        if ms == 2_500 {
            accuse(&mut a, 0, true, "c", ms);
            assert_eq!(status(&a), Some(NodeStatus::Suspect));
        }
        for (to, bytes) in sent(&drain(&mut a)) {
            let receiver = if to == id("c") { &mut c } else { &mut b };
            if ms < 1_000 || to == id("c") {
                receiver.handle_message(&id("a"), &bytes, at(ms));
            }
        }
        for (from, other) in [("b", &mut b), ("c", &mut c)] {
            for (_, bytes) in sent(&drain(other)) {
                a.handle_message(&id(from), &bytes, at(ms));
            }
        }
    }
    assert_eq!(
        (status(&a), a.counters().self_checks),
        (Some(NodeStatus::Suspect), 1)
    );
    a.handle_datagram(
        &id("b"),
        &message(
            kind::ACK,
            &Ack {
                seq: 0,
                digests: Digests::default(),
            },
        ),
        at(2_900),
    );
    assert_eq!(status(&a), Some(NodeStatus::Alive));
}

#[test]
fn a_probe_without_any_sign_of_life_accuses_nobody() {
    let (mut a, mut b, mut c) = (core("a"), core("b"), core("c"));
    connect(&mut a, &mut b, at(0));
    connect(&mut a, &mut c, at(0));
    // No peer answers, so the fault is local.
    let all_outputs = run(&mut a, 15_000);
    assert!(
        !events(&all_outputs)
            .iter()
            .any(|(kind, _)| *kind == EventKind::NodeSuspect)
    );
    assert!(a.counters().probes_void > 3);
    assert!(a.counters().health_score >= 3);
}

#[test]
fn a_node_that_hears_no_peer_reports_isolation_and_dials_the_dead() {
    let (mut a, mut b, mut c) = (core("a"), core("b"), core("c"));
    connect(&mut a, &mut b, at(0));
    connect(&mut a, &mut c, at(0));
    let kinds = |outputs: &[Output]| {
        events(outputs)
            .into_iter()
            .map(|(kind, _)| kind)
            .collect::<Vec<_>>()
    };
    let early = kinds(&run(&mut a, 17_000));
    assert!(!early.contains(&EventKind::IsolationSuspected));
    let late = kinds(&run(&mut a, 90_000));
    let place = |kind| late.iter().position(|of| *of == kind).unwrap();
    assert!(place(EventKind::IsolationSuspected) < place(EventKind::NodeSuspect));
    assert_eq!(
        late.iter()
            .filter(|kind| **kind == EventKind::NodeDead)
            .count(),
        2
    );
    assert_eq!(
        late.iter()
            .filter(|kind| **kind == EventKind::IsolationSuspected)
            .count(),
        1
    );
    assert!(a.is_isolated());
    let mut restarted = core_with("b", |config| config.epoch += 100);
    connect(&mut a, &mut restarted, at(91_000));
    assert!(!a.is_isolated(), "two of three are there");
}

#[test]
fn a_paused_process_does_not_blame_its_peers_for_the_silence() {
    let mut a = a_knowing_b(0);
    accuse(&mut a, 0, false, "c", 10);
    assert_eq!(status(&a), Some(NodeStatus::Suspect));
    // A minute passes in which this process does not run.
    a.handle_timeout(at(60_000));
    assert_eq!(status(&a), Some(NodeStatus::Suspect));
    assert_eq!(a.counters().late_wakeups, 1);
}

#[test]
fn a_pause_is_noticed_by_whichever_input_comes_first() {
    type Input = fn(&mut Protocol, Now);
    let inputs: [(&str, Input); 7] = [
        ("confirm", |a, now| {
            a.confirm(&StateType::DRAIN, "x", Duration::ZERO, 1, now);
        }),
        ("set_tags", |a, now| {
            a.set_tags([("rack".into(), "7".into())].into(), now);
        }),
        ("forget", |a, now| drop(a.forget(&id("c"), now))),
        ("survey_roles", |a, now| drop(a.survey_roles(now))),
        ("record_to_sign", |a, now| drop(a.record_to_sign(now))),
        ("take_lists", |a, now| a.take_lists(Vec::new(), now)),
        ("list_judged", |a, now| {
            a.list_judged(&id("c"), ListVerdict::Known, now);
        }),
    ];
    let mut unnoticed = Vec::new();
    for (name, input) in inputs {
        let mut a = a_knowing_b(0);
        accuse(&mut a, 0, false, "c", 10);
        input(&mut a, at(60_000));
        if a.counters().late_wakeups == 0 {
            unnoticed.push(name);
        }
        a.handle_timeout(at(60_000));
        assert_eq!(
            (status(&a), a.counters().late_wakeups),
            (Some(NodeStatus::Suspect), 1),
            "{name}"
        );
    }
    assert_eq!(unnoticed, [""; 0]);
}

#[test]
fn a_close_with_the_code_left_is_a_leave_and_any_other_a_reason_to_probe() {
    for (code, expected) in [
        (CloseCode::LEFT, NodeStatus::Left),
        (CloseCode::UNSPECIFIED, NodeStatus::Alive),
    ] {
        let (mut a, mut b) = (core("a"), core("b"));
        connect(&mut a, &mut b, at(0));
        let probes = a.counters().probes;
        a.handle_disconnected(&id("b"), code, true, at(10));
        assert_eq!(status(&a), Some(expected));
        assert_eq!(
            a.counters().probes - probes,
            u64::from(code == CloseCode::UNSPECIFIED)
        );
    }
}

#[test]
fn a_peer_at_its_connection_limit_is_dialled_only_on_demand() {
    for (code, dials) in [
        (CloseCode::TOO_MANY_CONNECTIONS, 0),
        (CloseCode::UNSPECIFIED, 1),
    ] {
        let (mut a, mut b) = (core("a"), core("b"));
        connect(&mut a, &mut b, at(0));
        let probes = a.counters().probes;
        a.handle_disconnected(&id("b"), code, true, at(10));
        let next = a.poll_timeout().unwrap().as_micros() / 1_000;
        let outputs = run(&mut a, next.clamp(11, 500));
        let dialled = outputs
            .iter()
            .filter(|output| matches!(output, Output::Dial { .. }))
            .count();
        assert_eq!(
            (dialled, a.counters().probes - probes),
            (dials, dials as u64),
            "{code:?}"
        );
        assert_eq!(status(&a), Some(NodeStatus::Alive));
    }
}

#[test]
fn only_dead_or_left_members_can_be_forgotten_and_old_claims_do_not_revive_them() {
    let mut a = a_knowing_b(0);
    let error = a.forget(&id("b"), at(1)).unwrap_err().to_string();
    assert_eq!(
        error,
        "node b is alive; only dead and left nodes can be forgotten"
    );
    assert!(matches!(
        a.forget(&id("nobody"), at(1)),
        Err(Error::NotForgettable { .. })
    ));
    tell(
        &mut a,
        &claim(|body| (body.incarnation, body.left) = (1, true), "b"),
        2,
    );
    a.forget(&id("b"), at(3)).unwrap();
    tell(
        &mut a,
        &claim(|body| (body.incarnation, body.left) = (1, true), "b"),
        4,
    );
    tell(&mut a, &claim(|_| (), "b"), 4);
    assert_eq!(status(&a), None);
    tell(&mut a, &claim(|body| body.epoch += 1, "b"), 5);
    assert_eq!(status(&a), Some(NodeStatus::Alive));
}

#[test]
fn two_processes_with_one_key_are_reported() {
    let mut a = a_knowing_b(0);
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    drain(&mut b);
    let twin = claim(|body| body.tags = [("x".into(), "y".into())].into(), "b");
    b.handle_message(&id("a"), &message(kind::CLAIM, &twin), at(1));
    let epoch = b.local_node().epoch;
    assert!(
        epoch > config("b").epoch,
        "both would number their records alike"
    );
    // Peers prefer the later epoch, so this node raises its own, but does not race the other
    // process.
    let tell_later = |b: &mut Protocol, by, ms| {
        let later = claim(|body| body.epoch += by, "b");
        b.handle_message(&id("a"), &message(kind::CLAIM, &later), at(ms));
        b.local_node().epoch - config("b").epoch
    };
    assert_eq!(tell_later(&mut b, 10_000, 2), epoch - config("b").epoch);
    assert_eq!(
        tell_later(&mut b, 50_000, 29_000),
        epoch - config("b").epoch
    );
    let beyond = tell_later(&mut b, 50_000, 31_000);
    assert!(beyond > 50_000, "{beyond}");
    assert_eq!(tell_later(&mut b, 90_000, 32_000), beyond);
    assert_eq!(
        events(&drain(&mut b)),
        [(EventKind::NodeConflict, "b".into())],
        "told once a minute"
    );
    assert_eq!(b.counters().conflicts, 5);
}

#[test]
fn two_claims_under_one_incarnation_are_reported_and_the_greater_is_kept() {
    let said = |word: &str| claim(|body| body.tags = [("x".into(), word.into())].into(), "b");
    let hear = |words: &[&str]| {
        let (mut a, mut c) = (core("a"), core("c"));
        connect(&mut a, &mut c, at(0));
        for (word, ms) in words.iter().zip(1..) {
            tell(&mut a, &said(word), ms);
        }
        a
    };
    let (mut one, mut other) = (hear(&["1", "2", "1"]), hear(&["2", "1", "2"]));
    for a in [&mut one, &mut other] {
        let outputs = drain(a);
        let named = events(&outputs)
            .into_iter()
            .filter(|event| event.0 == EventKind::NodeConflict);
        assert_eq!(
            named.collect::<Vec<_>>(),
            [(EventKind::NodeConflict, "b".into())],
            "named once a minute"
        );
        assert_eq!(a.node(&id("b")).unwrap().tags["x"], "2");
        assert_eq!(a.counters().signed_twice, 1);
    }
    assert_eq!(one.cx.members.hash(), other.cx.members.hash());
    // A member is not blamed for a claim that it did not sign.
    let mut forged = claim(|body| body.tags = [("x".into(), "3".into())].into(), "c");
    forged.chain = said("1").chain;
    let mut a = hear(&["1"]);
    tell(&mut a, &forged, 9);
    assert_eq!(
        (a.counters().signed_twice, a.counters().claims_forged),
        (0, 1)
    );
}

#[test]
fn a_member_table_that_has_just_changed_is_not_compared() {
    let mut a = a_knowing_b(0);
    let mut told = |ms| {
        let ping = Ping {
            seq: 1,
            digests: Digests::default(),
        };
        a.handle_datagram(&id("c"), &message(kind::PING, &ping), at(ms));
        let parts = sent(&drain(&mut a))
            .into_iter()
            .flat_map(|(_, bytes)| codec::parts(&bytes).unwrap());
        let acks = parts.filter(|(kind, _)| *kind == kind::ACK);
        acks.map(|(_, body)| codec::decode::<Ack>(&body).unwrap().digests.members)
            .collect::<Vec<_>>()
    };
    // Others hear of a death or a joiner some moments later; each would begin a push-pull.
    assert_eq!(told(900), [0]);
    assert_ne!(told(1_100), [0]);
}

#[test]
fn differing_claims_under_one_incarnation_are_rate_limited() {
    let mut a = a_knowing_b(0);
    let mut believed = 0;
    for number in 0..3_000 {
        let said = claim(
            |body| body.tags = [("x".into(), format!("{number:04}"))].into(),
            "b",
        );
        let told = ClaimOrigin::Row(RowStatus::Alive, Duration::ZERO);
        believed +=
            usize::from(a.as_of(at(1)).on_claim(&id("c"), &said, told) == ClaimOutcome::News);
    }
    assert!(believed <= 2_000, "{believed}");
}

#[test]
fn a_node_learns_of_a_later_epoch_under_its_id_by_push_pull() {
    // A second process with its id came and went while it was cut off.
    let (mut a, mut b) = (core("a"), core("b"));
    connect(&mut a, &mut b, at(0));
    wire(&mut a, &mut b, &[]).run(1, 20_000);
    tell_as(
        &mut a,
        "b",
        &claim(|body| body.epoch += 100_000, "b"),
        20_001,
    );
    let believed = a.node(&id("b")).unwrap().epoch;
    assert_eq!(believed, config("b").epoch + 100_000);
    wire(&mut a, &mut b, &[]).run(20_002, 40_000);
    assert!(b.local_node().epoch > believed);
    assert_eq!(a.node(&id("b")).unwrap().epoch, b.local_node().epoch);
}

#[test]
fn a_node_below_an_epoch_that_left_is_sent_that_leave_claim() {
    let (mut a, mut b) = (core("a"), core("b"));
    connect(&mut a, &mut b, at(0));
    wire(&mut a, &mut b, &[]).run(1, 1_000);
    tell_as(
        &mut a,
        "b",
        &claim(
            |body| (body.epoch, body.left) = (body.epoch + 100_000, true),
            "b",
        ),
        1_001,
    );
    assert_eq!(status(&a), Some(NodeStatus::Left));
    wire(&mut a, &mut b, &[]).run(1_002, 4_000);
    assert_eq!(status(&a), Some(NodeStatus::Alive));
    assert!(b.local_node().epoch > config("b").epoch + 100_000);
}

#[test]
fn a_node_whose_clock_went_back_goes_beyond_the_epoch_that_peers_remember() {
    let mut a = a_knowing_b(0);
    let remembered = a.node(&id("b")).unwrap().epoch;
    let mut b = core_with("b", |config| config.epoch -= 5_000);
    connect(&mut a, &mut b, at(1));
    assert!((remembered + 1..=remembered + 1_024).contains(&b.local_node().epoch));
}

type Change = Box<dyn Fn(&mut Introduction)>;

fn core_of(claim: SignedClaim) -> Bytes {
    codec::encode(&CoreHello {
        claim,
        clock: 0,
        disabled: Vec::new(),
        signed: Signed::None,
    })
    .into()
}

#[test]
fn a_peer_is_judged_by_its_introduction() {
    let a = a_knowing_b(0);
    let b = core("b");
    let refused = |change: &Change| {
        let mut introduction = b.introduction(None);
        change(&mut introduction);
        match a.judge(&introduction, at(0)) {
            Judgement::Refuse(code, reason) => (code, reason),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(a.judge(&b.introduction(None), at(0)), Judgement::Admit);
    for (code, says, change) in [
        (
            CloseCode::DUPLICATE_ID,
            "in use by a live process at 10.0.0.1:",
            Box::new(|i: &mut Introduction| i.node_id = id("a")) as Change,
        ),
        (
            CloseCode::PROTOCOL_VIOLATION,
            "cannot be read",
            Box::new(|i: &mut Introduction| i.core = "x".into()),
        ),
        (
            CloseCode::IDENTITY_MISMATCH,
            "another node or epoch",
            Box::new(|i: &mut Introduction| i.epoch += 1),
        ),
        (
            CloseCode::IDENTITY_MISMATCH,
            "another zone than its hello",
            Box::new(|i: &mut Introduction| i.zone = Some("east".into())),
        ),
        (
            CloseCode::IDENTITY_MISMATCH,
            "not signed by its certificate",
            Box::new(|i: &mut Introduction| i.core = core_of(claim(|_| (), "mallory"))),
        ),
        (
            CloseCode::PROTOCOL_VIOLATION,
            "a day ahead",
            Box::new(|i: &mut Introduction| {
                i.core = core_of(claim(|body| body.epoch = u64::MAX, "b"));
            }),
        ),
    ] {
        let (got, reason) = refused(&change);
        assert_eq!(got, code, "{reason}");
        assert!(reason.contains(says), "{reason}");
    }
}

#[test]
fn a_second_process_must_find_the_incumbent_silent_whatever_address_it_claims() {
    let a = a_knowing_b(0);
    let incumbent = a.node(&id("b")).unwrap();
    for port in [9, incumbent.address.port()] {
        let twin = core_with("b", |config| {
            config.epoch += 7;
            config.address.set_port(port);
        });
        let decision = a.judge(&twin.introduction(None), at(10));
        assert_eq!(
            decision,
            Judgement::Incumbent {
                epoch: incumbent.epoch,
                address: incumbent.address
            }
        );
    }
}

#[test]
fn an_address_change_spreads_without_suspicion() {
    let (mut a, mut b) = (core("a"), core("b"));
    connect(&mut a, &mut b, at(0));
    drain(&mut a);
    drain(&mut b);
    let new_address = ([10, 0, 9, 9], 7_946).into();
    a.move_to(new_address, at(1_000));
    for (_, bytes) in sent(&drain(&mut a)) {
        b.handle_datagram(&id("a"), &bytes, at(1_001));
    }
    assert_eq!(b.node(&id("a")).unwrap().address, new_address);
    let new_events = events(&drain(&mut b));
    assert_eq!(new_events, [(EventKind::NodeUpdate, "a".into())]);
    a.move_to(new_address, at(1_002));
    assert!(sent(&drain(&mut a)).is_empty(), "it is there already");
}

#[test]
fn tags_spread_as_a_claim() {
    let (mut a, mut b) = (core("a"), core("b"));
    connect(&mut a, &mut b, at(0));
    drain(&mut b);
    b.set_tags([("role".into(), "edge".into())].into(), at(1));
    for (_, bytes) in sent(&drain(&mut b)) {
        a.handle_message(&id("b"), &bytes, at(1));
    }
    assert_eq!(a.node(&id("b")).unwrap().tags["role"], "edge");
    assert!(events(&drain(&mut a)).contains(&(EventKind::NodeUpdate, "b".into())));
}

#[test]
fn a_ping_is_answered_and_measures_the_path() {
    let (mut a, mut b) = (core("a"), core("b"));
    connect(&mut a, &mut b, at(0));
    drain(&mut a);
    let ping = Ping {
        seq: 5,
        digests: Digests::default(),
    };
    a.handle_message(&id("b"), &message(kind::PING, &ping), at(1));
    let answer = sent(&drain(&mut a));
    assert_eq!(codec::parts(&answer[0].1).unwrap()[0].0, kind::ACK);
    assert_eq!(
        b.node(&id("a")).unwrap().rtt,
        Some(Duration::from_micros(500))
    );
}

#[test]
fn how_the_last_probe_of_a_member_ended_is_kept_though_it_was_heard_since() {
    let (mut a, mut b) = (core("a"), core("b"));
    connect(&mut a, &mut b, at(0));
    let last = |a: &Protocol| a.node(&id("b")).unwrap().last_probe;
    assert_eq!(last(&a), None);
    wire(&mut a, &mut b, &[]).run(0, 3_000);
    let answered = last(&a).unwrap();
    assert_eq!(answered.outcome, ProbeOutcome::Answered);
    wire(&mut a, &mut b, &[kind::ACK]).run(3_000, 6_000); // pings still come
    let failed = last(&a).unwrap();
    assert_eq!(failed.outcome, ProbeOutcome::Failed);
    let last_seen = a.node(&id("b")).unwrap().last_seen;
    assert!(
        answered.at < failed.at && failed.at <= last_seen,
        "{failed:?}, heard {last_seen:?}"
    );
}

#[test]
fn a_leave_ends_once_it_is_acknowledged_and_after_two_seconds_anyway() {
    let (mut a, mut b) = (core("a"), core("b"));
    connect(&mut a, &mut b, at(0));
    run(&mut a, 100);
    a.leave(at(100));
    let outputs = drain(&mut a);
    assert!(!outputs.contains(&Output::LeaveSpread));
    for (_, bytes) in sent(&outputs) {
        b.handle_message(&id("a"), &bytes, at(101));
    }
    assert!(
        events(&drain(&mut b)).contains(&(EventKind::NodeLeave, "a".into()))
            || b.node(&id("a")).unwrap().status == NodeStatus::Left
    );
    assert!(run(&mut a, 2_100).contains(&Output::LeaveSpread));
    assert_eq!(a.local_node().status, NodeStatus::Left);
}

#[test]
fn a_forgotten_node_that_is_still_connected_must_say_hello_again() {
    let (mut a, mut b) = (core("a"), core("b"));
    connect(&mut a, &mut b, at(0));
    drain(&mut a);
    tell_as(
        &mut a,
        "b",
        &claim(|body| (body.incarnation, body.left) = (1, true), "b"),
        1,
    );
    a.forget(&id("b"), at(2)).unwrap();
    let closes =
        |output: &Output| matches!(output, Output::Close { peer, .. } if peer.as_str() == "b");
    assert!(drain(&mut a).iter().any(closes));
    a.handle_disconnected(&id("b"), CloseCode::UNSPECIFIED, false, at(3));
    let mut restarted = core_with("b", |config| config.epoch += 10);
    connect(&mut a, &mut restarted, at(4));
    assert_eq!(status(&a), Some(NodeStatus::Alive));
}

#[test]
fn solicited_peers_ping_a_suspect_and_confirm_the_suspicion() {
    let (mut a, mut b, mut c) = (core("a"), core("b"), core("c"));
    connect(&mut a, &mut b, at(0));
    connect(&mut a, &mut c, at(0));
    connect(&mut b, &mut c, at(0));
    let kinds = |outputs: &[Output]| -> Vec<u8> {
        sent(outputs)
            .iter()
            .flat_map(|(_, bytes)| codec::parts(bytes).unwrap())
            .map(|(kind, _)| kind)
            .collect()
    };
    let (mut is_solicited, mut has_accused) = (false, false);
    // `c` is silent, and only solicitations pass from `a` to `b`.
    for ms in (2..6_000).step_by(5) {
        // A probe counts only if some peer is heard meanwhile.
        a.handle_message(&id("b"), &message(codec::OPTIONAL_FROM, &()), at(ms));
        a.handle_timeout(at(ms));
        for (to, bytes) in sent(&drain(&mut a)) {
            let kind = codec::parts(&bytes).unwrap()[0].0;
            if to.as_str() == "b" && [kind::SOLICIT, kind::PING, kind::PING_REQ].contains(&kind) {
                is_solicited |= kind == kind::SOLICIT;
                b.handle_message(&id("a"), &bytes, at(ms));
            }
        }
        if is_solicited {
            b.handle_timeout(at(ms));
        }
        let outputs = drain(&mut b);
        has_accused |= kinds(&outputs).contains(&kind::SPREAD)
            && b.node(&id("c")).unwrap().status != NodeStatus::Alive;
        for (to, bytes) in sent(&outputs) {
            if to.as_str() == "a" {
                a.handle_message(&id("b"), &bytes, at(ms));
            }
        }
    }
    assert!(is_solicited && has_accused, "{is_solicited} {has_accused}");
}

#[test]
fn a_peer_that_dials_from_an_unadvertised_address_is_informed() {
    let (mut a, mut b) = (core("a"), core("b"));
    let (outside, rtt) = (
        ([203, 0, 113, 7], 40_000).into(),
        Duration::from_micros(500),
    );
    let (from_a, from_b) = (a.introduction(None), b.introduction(None));
    a.handle_connected(&id("b"), &from_b, None, rtt, at(0));
    b.handle_connected(&id("a"), &from_a, Some(outside), rtt, at(0));
    let mut reports = Vec::new();
    for (_, bytes) in sent(&drain(&mut b)) {
        a.handle_datagram(&id("b"), &bytes, at(1));
        reports.extend(
            drain(&mut a)
                .into_iter()
                .filter(|output| matches!(output, Output::SeenAt { .. })),
        );
    }
    assert_eq!(
        reports,
        [Output::SeenAt {
            by: id("b"),
            address: outside
        }]
    );
    assert_eq!(a.seen_elsewhere(), Some(outside));
    assert_eq!(
        a.explain(&id("b")).unwrap().sees_this_node_at,
        Some(outside)
    );
    assert_eq!(b.seen_elsewhere(), None);
    // It advertises that IP from now on; the port is irrelevant.
    a.move_to((outside.ip(), 7_946).into(), at(2));
    assert_eq!(a.seen_elsewhere(), None);
}

mod slow {
    use super::*;

    #[test]
    fn push_pull_resolves_differing_claims_under_one_incarnation() {
        let (mut a, mut b) = (core("a"), core("b"));
        connect(&mut a, &mut b, at(0));
        let said = |word: &str| {
            let body = ClaimBody {
                node_id: id("c"),
                epoch: config("c").epoch,
                incarnation: 0,
                left: false,
                address: ([10, 0, 0, 3], 7_000).into(),
                zone: None,
                tags: [("x".to_owned(), word.to_owned())].into(),
            };
            crate::proto::testing::fixtures::signed(&body)
        };
        wire(&mut a, &mut b, &[]).run(1, 1_000);
        tell_as(&mut a, "b", &said("1"), 1_001);
        tell_as(&mut b, "a", &said("2"), 1_001);
        wire(&mut a, &mut b, &[kind::CLAIM]).run(1_002, 30_000);
        assert_eq!(
            [
                a.node(&id("c")).unwrap().tags["x"].clone(),
                b.node(&id("c")).unwrap().tags["x"].clone()
            ],
            ["2", "2"]
        );
        assert_eq!(
            (a.counters().signed_twice, b.counters().signed_twice),
            (1, 1),
            "both have heard both"
        );
    }
}
