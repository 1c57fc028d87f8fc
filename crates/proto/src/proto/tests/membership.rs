//! Claims, accusations, refutation, leaves and the admission of peers.

use std::{assert_matches, time::Duration};

use bytes::Bytes;

use super::member_fixtures::{
    a_knowing_b, claim, leave_claim, receive_claim, receive_claim_from, receive_death_report,
    receive_suspicion, run, status, tagged_claim,
};
use crate::{
    Error, EventKind, NodeStatus,
    proto::{
        Output, Protocol,
        membership::table::claims::{ClaimOrigin, ClaimOutcome},
        testing::{fixtures::signed, support::*},
    },
    wire::{
        AdmissionDecision, CloseCode, codec,
        hello::Introduction,
        message::{
            Accusation, Ack, ClaimBody, CoreHello, Digests, Ping, RowStatus, Signed, SignedClaim,
            kind,
        },
    },
};

#[test]
fn a_claim_counts_only_if_its_node_signed_it() {
    let mut a = a_knowing_b(0);

    receive_claim(&mut a, &claim(|body| body.incarnation = 9, "mallory"), 1);
    receive_claim(&mut a, &claim(|body| body.left = true, "mallory"), 1);
    assert_eq!(a.node(&id("b")).unwrap().incarnation, 0);
    assert_eq!(status(&a), Some(NodeStatus::Alive));
    assert_eq!(a.counters().claims_forged, 2);

    receive_claim(&mut a, &claim(|body| body.incarnation = 9, "b"), 2);
    assert_eq!(a.node(&id("b")).unwrap().incarnation, 9);
}

#[test]
fn a_claim_whose_certificate_is_unknown_is_requested() {
    let mut a = core("a");
    let mut c = core("c");
    connect(&mut a, &mut c, at(0));
    drain(&mut a);
    let without_chain = SignedClaim {
        chain: None,
        ..claim(|_| (), "b")
    };

    receive_claim(&mut a, &without_chain, 1);
    assert_eq!(status(&a), None);
    let requests = sent(&drain(&mut a));
    assert_eq!(requests.len(), 1);
    let (_, request) = &requests[0];
    assert_eq!(part_kinds(request)[0], kind::NEED_CLAIM);

    // At most two requests a second, however often the claim arrives.
    receive_claim(&mut a, &without_chain, 2);
    assert!(sent(&drain(&mut a)).is_empty());

    receive_claim(&mut a, &claim(|_| (), "b"), 3);
    assert_eq!(status(&a), Some(NodeStatus::Alive));
}

#[test]
fn claims_are_ordered_by_epoch_then_incarnation_then_leave() {
    let epoch = config("b").epoch;
    // Epoch offset, incarnation and leave flag, in ascending order of precedence.
    let claims = [
        (0, 1, true),
        (0, 2, false),
        (0, 2, true),
        (1, 0, false),
        (1, 0, true),
        (1, 1, false),
        (1, 1, true),
    ];

    for (first_index, first) in claims.iter().enumerate() {
        for (second_index, second) in claims.iter().enumerate() {
            let mut a = core("a");
            let mut c = core("c");
            connect(&mut a, &mut c, at(0));

            receive_claim(&mut a, &claim_at(*first), 1);
            receive_claim(&mut a, &claim_at(*second), 2);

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

/// A claim of `b` with the given epoch offset, incarnation and leave flag.
fn claim_at((epoch_offset, incarnation, left): (u64, u64, bool)) -> SignedClaim {
    claim(
        |body| {
            body.epoch += epoch_offset;
            body.incarnation = incarnation;
            body.left = left;
        },
        "b",
    )
}

#[test]
fn no_earlier_claim_supersedes_a_leave() {
    let mut a = a_knowing_b(0);
    receive_claim(&mut a, &leave_claim(7), 1);
    assert_eq!(events(&drain(&mut a)), [(EventKind::NodeLeave, "b".into())]);

    receive_claim(&mut a, &claim(|body| body.incarnation = 7, "b"), 2);
    receive_death_report(&mut a, 7, "c", 3);
    let later_events = events(&run(&mut a, 30_000));
    for (kind, node) in &later_events {
        assert!(
            node != "b" || *kind == EventKind::NodeConflict,
            "{later_events:?}"
        );
    }
    assert_eq!(status(&a), Some(NodeStatus::Left));

    receive_claim(&mut a, &claim(|body| body.epoch += 1, "b"), 30_001);
    assert!(events(&drain(&mut a)).contains(&(EventKind::NodeJoin, "b".into())));
}

#[test]
fn a_leave_with_a_lower_incarnation_is_ignored() {
    // Such a leave comes from another process with the same epoch, or is signed with a stolen key.
    let mut a = a_knowing_b(2);
    receive_claim(&mut a, &leave_claim(1), 1);
    assert_eq!(a.node(&id("b")).unwrap().incarnation, 2);
    assert_eq!(status(&a), Some(NodeStatus::Alive));

    // Nor does a claim from before the leave revive a forgotten member.
    receive_claim(&mut a, &leave_claim(3), 2);
    receive_claim(&mut a, &leave_claim(1), 3);

    a.forget(&id("b"), at(4)).unwrap();
    receive_claim(&mut a, &claim(|body| body.incarnation = 2, "b"), 5);
    assert_eq!(status(&a), None);
}

#[test]
fn an_epoch_or_incarnation_more_than_a_day_ahead_is_refused() {
    let mut a = a_knowing_b(0);
    let day_ms = 24 * 3_600 * 1_000;

    let far_epoch = claim(|body| body.epoch = WALL_MS + day_ms + 10, "b");
    receive_claim(&mut a, &far_epoch, 1);
    receive_claim(&mut a, &claim(|body| body.incarnation = u64::MAX, "b"), 1);

    assert_eq!(a.counters().claims_refused, 2);
    assert_eq!(a.node(&id("b")).unwrap().incarnation, 0);
}

#[test]
fn an_accusation_counts_by_its_incarnation() {
    let stored_incarnation = 5;
    for (incarnation, expected) in [
        (4, NodeStatus::Alive),
        (5, NodeStatus::Suspect),
        (6, NodeStatus::Alive),
    ] {
        let mut a = a_knowing_b(stored_incarnation);

        receive_suspicion(&mut a, incarnation, "c", 1);
        assert_eq!(status(&a), Some(expected), "incarnation {incarnation}");

        let kinds: Vec<_> = sent(&drain(&mut a))
            .iter()
            .map(|(_, message)| part_kinds(message)[0])
            .collect();
        if incarnation < stored_incarnation {
            assert!(
                kinds.contains(&kind::CLAIM),
                "the accuser is sent the newer claim"
            );
        }
        if incarnation > stored_incarnation {
            assert!(
                kinds.contains(&kind::NEED_CLAIM),
                "the newer claim is requested"
            );
        }
    }
}

#[test]
fn a_refutation_ends_a_suspicion_and_an_older_claim_does_not() {
    let mut a = a_knowing_b(5);
    receive_suspicion(&mut a, 5, "c", 1);
    drain(&mut a);

    receive_claim(&mut a, &claim(|body| body.incarnation = 5, "b"), 2);
    assert_eq!(status(&a), Some(NodeStatus::Suspect));

    receive_claim(&mut a, &claim(|body| body.incarnation = 6, "b"), 3);
    assert_eq!(events(&drain(&mut a)), [(EventKind::NodeAlive, "b".into())]);

    // The timer of the old incarnation is gone.
    assert!(!events(&run(&mut a, 2_000)).contains(&(EventKind::NodeDead, "b".into())));
}

#[test]
fn an_accusation_never_outweighs_a_packet_just_received() {
    let mut a = core("a");
    let mut b = core("b");
    let mut c = core("c");
    connect(&mut a, &mut b, at(0));
    connect(&mut a, &mut c, at(0));
    drain(&mut a);

    receive_death_report(&mut a, 0, "c", 500);
    assert_eq!(status(&a), Some(NodeStatus::Alive));

    // The accusation is forwarded, so that the member can refute it.
    let forwarded = sent(&drain(&mut a));
    let receivers: Vec<_> = forwarded.iter().map(|(to, _)| to.as_str()).collect();
    assert_eq!(receivers, ["b"]);
    let (_, accusation) = &forwarded[0];
    b.handle_message(&id("a"), accusation, at(501));
    assert_eq!(b.local_node().incarnation, 1);

    receive_suspicion(&mut a, 0, "c", 5_000);
    assert_eq!(status(&a), Some(NodeStatus::Suspect));
}

#[test]
fn an_accused_node_refutes_at_most_once_a_gossip_tick() {
    let mut b = core("b");
    let mut c = core("c");
    connect(&mut b, &mut c, at(0));

    for round in 0..50 {
        let accusation = Accusation {
            node_id: id("b"),
            epoch: config("b").epoch,
            incarnation: b.local_node().incarnation,
            dead: round % 2 == 0,
            accuser: id("c"),
        };
        receive_part(&mut b, "c", kind::ACCUSATION, &accusation, 1_000 + round);
    }

    assert_eq!(b.local_node().incarnation, 1);

    b.handle_timeout(at(1_200));
    assert_eq!(b.local_node().incarnation, 2);
}

#[test]
fn only_dead_or_left_members_can_be_forgotten_and_old_claims_do_not_revive_them() {
    let mut a = a_knowing_b(0);
    let error = a.forget(&id("b"), at(1)).unwrap_err().to_string();
    assert_eq!(
        error,
        "node b is alive; only dead and left nodes can be forgotten"
    );

    assert_matches!(
        a.forget(&id("nobody"), at(1)),
        Err(Error::NotForgettable { .. })
    );

    receive_claim(&mut a, &leave_claim(1), 2);
    a.forget(&id("b"), at(3)).unwrap();
    receive_claim(&mut a, &leave_claim(1), 4);
    receive_claim(&mut a, &claim(|_| (), "b"), 4);
    assert_eq!(status(&a), None);

    receive_claim(&mut a, &claim(|body| body.epoch += 1, "b"), 5);
    assert_eq!(status(&a), Some(NodeStatus::Alive));
}

#[test]
fn two_processes_with_one_key_are_reported() {
    let mut a = a_knowing_b(0);
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    drain(&mut b);

    receive_claim_from(&mut b, "a", &tagged_claim("y", "b"), 1);
    let epoch = b.local_node().epoch;
    assert!(
        epoch > config("b").epoch,
        "two processes in one epoch would use the same dots"
    );

    // Peers prefer the later epoch, so this node raises its own, but does not race the other
    // process.
    let first_offset = epoch - config("b").epoch;
    assert_eq!(receive_later_epoch(&mut b, 10_000, 2), first_offset);
    assert_eq!(receive_later_epoch(&mut b, 50_000, 29_000), first_offset);
    let second_offset = receive_later_epoch(&mut b, 50_000, 31_000);
    assert!(second_offset > 50_000, "{second_offset}");
    assert_eq!(receive_later_epoch(&mut b, 90_000, 32_000), second_offset);

    assert_eq!(
        events(&drain(&mut b)),
        [(EventKind::NodeConflict, "b".into())],
        "reported once a minute"
    );
    assert_eq!(b.counters().conflicts, 5);
}

/// Delivers to `b` a claim of its own id with a later epoch. Returns how far `b` is then above its
/// first epoch.
fn receive_later_epoch(b: &mut Protocol, epoch_offset: u64, ms: u64) -> u64 {
    let later = claim(|body| body.epoch += epoch_offset, "b");
    receive_claim_from(b, "a", &later, ms);
    b.local_node().epoch - config("b").epoch
}

#[test]
fn two_claims_under_one_incarnation_are_reported_and_the_greater_is_stored() {
    let mut first = core_after_tags(&["1", "2", "1"]);
    let mut second = core_after_tags(&["2", "1", "2"]);

    for a in [&mut first, &mut second] {
        let reported = event_nodes(&drain(a), EventKind::NodeConflict);
        assert_eq!(reported, ["b"], "reported once a minute");
        assert_eq!(a.node(&id("b")).unwrap().tags["x"], "2");
        assert_eq!(a.counters().signed_twice, 1);
    }
    assert_eq!(first.cx.members.hash(), second.cx.members.hash());

    // A member is not blamed for a claim that it did not sign.
    let mut forged = tagged_claim("3", "c");
    forged.chain = tagged_claim("1", "b").chain;
    let mut a = core_after_tags(&["1"]);
    receive_claim(&mut a, &forged, 9);
    assert_eq!(a.counters().signed_twice, 0);
    assert_eq!(a.counters().claims_forged, 1);
}

/// A node that has received one claim of `b` for each tag, all with the same incarnation.
fn core_after_tags(tags: &[&str]) -> Protocol {
    let mut a = core("a");
    let mut c = core("c");
    connect(&mut a, &mut c, at(0));

    for (tag, ms) in tags.iter().zip(1..) {
        receive_claim(&mut a, &tagged_claim(tag, "b"), ms);
    }
    a
}

#[test]
fn a_member_table_that_has_just_changed_is_not_compared() {
    let mut a = a_knowing_b(0);

    // Peers learn of a death or a joiner a little later, and each would start a push-pull.
    assert_eq!(member_digests_in_acks(&mut a, 900), [0]);
    assert_ne!(member_digests_in_acks(&mut a, 1_100), [0]);
}

/// Pings `a`, and returns the digest of the member table in each of its acks.
fn member_digests_in_acks(a: &mut Protocol, ms: u64) -> Vec<u64> {
    let ping = Ping {
        seq: 1,
        digests: Digests::default(),
    };
    a.handle_datagram(&id("c"), &message(kind::PING, &ping), at(ms));

    sent(&drain(a))
        .iter()
        .flat_map(|(_, bytes)| part_bodies(bytes, kind::ACK))
        .map(|body| codec::decode::<Ack>(&body).unwrap().digests.members)
        .collect()
}

#[test]
fn differing_claims_under_one_incarnation_are_rate_limited() {
    let mut a = a_knowing_b(0);

    let mut accepted = 0;
    for number in 0..3_000 {
        let claim = tagged_claim(&format!("{number:04}"), "b");
        let origin = ClaimOrigin::Row(RowStatus::Alive, Duration::ZERO);
        let outcome = a.as_of(at(1)).on_claim(&id("c"), &claim, origin);
        if outcome == ClaimOutcome::Changed {
            accepted += 1;
        }
    }

    assert!(accepted <= 2_000, "{accepted}");
}

#[test]
fn a_node_learns_of_a_later_epoch_under_its_id_by_push_pull() {
    // A second process with the id `b` started and stopped while the first was unreachable.
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    wire(&mut a, &mut b, &[]).run(1, 20_000);

    let later = claim(|body| body.epoch += 100_000, "b");
    receive_claim_from(&mut a, "b", &later, 20_001);
    let stored_epoch = a.node(&id("b")).unwrap().epoch;
    assert_eq!(stored_epoch, config("b").epoch + 100_000);

    wire(&mut a, &mut b, &[]).run(20_002, 40_000);
    assert!(b.local_node().epoch > stored_epoch);
    assert_eq!(a.node(&id("b")).unwrap().epoch, b.local_node().epoch);
}

#[test]
fn a_node_below_an_epoch_that_left_is_sent_that_leave_claim() {
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    wire(&mut a, &mut b, &[]).run(1, 1_000);

    let later_leave = claim(
        |body| {
            body.epoch += 100_000;
            body.left = true;
        },
        "b",
    );
    receive_claim_from(&mut a, "b", &later_leave, 1_001);
    assert_eq!(status(&a), Some(NodeStatus::Left));

    wire(&mut a, &mut b, &[]).run(1_002, 4_000);
    assert_eq!(status(&a), Some(NodeStatus::Alive));
    assert!(b.local_node().epoch > config("b").epoch + 100_000);
}

#[test]
fn a_node_whose_clock_went_back_raises_its_epoch_above_the_remembered_one() {
    let mut a = a_knowing_b(0);
    let remembered = a.node(&id("b")).unwrap().epoch;
    let mut b = core_with("b", |config| config.epoch -= 5_000);

    connect(&mut a, &mut b, at(1));
    let step_max = 1_024;
    assert!((remembered + 1..=remembered + step_max).contains(&b.local_node().epoch));
}

fn encode_core_hello(claim: SignedClaim) -> Bytes {
    let hello = CoreHello {
        claim,
        clock: 0,
        disabled: Vec::new(),
        signed: Signed::None,
        passes_on_claims: false,
    };
    codec::encode(&hello).into()
}

#[test]
fn a_peer_is_admitted_or_refused_by_its_introduction() {
    type Change = fn(&mut Introduction);
    let a = a_knowing_b(0);
    let b = core("b");
    assert_eq!(
        a.evaluate_admission(&b.introduction(None), at(0)),
        AdmissionDecision::Admit
    );

    let refusals: [(CloseCode, &str, Change); 6] = [
        (
            CloseCode::DUPLICATE_ID,
            "in use by a live process at 10.0.0.1:",
            |hello| hello.node_id = id("a"),
        ),
        (CloseCode::PROTOCOL_VIOLATION, "cannot be read", |hello| {
            hello.core = "x".into();
        }),
        (
            CloseCode::IDENTITY_MISMATCH,
            "another node or epoch",
            |hello| hello.epoch += 1,
        ),
        (
            CloseCode::IDENTITY_MISMATCH,
            "another zone than its hello",
            |hello| hello.zone = Some("east".into()),
        ),
        (
            CloseCode::IDENTITY_MISMATCH,
            "not signed by its certificate",
            |hello| hello.core = encode_core_hello(claim(|_| (), "mallory")),
        ),
        (CloseCode::PROTOCOL_VIOLATION, "a day ahead", |hello| {
            hello.core = encode_core_hello(claim(|body| body.epoch = u64::MAX, "b"));
        }),
    ];
    for (expected_code, expected_reason, change) in refusals {
        let mut introduction = b.introduction(None);
        change(&mut introduction);

        let decision = a.evaluate_admission(&introduction, at(0));

        let AdmissionDecision::Refuse(code, reason) = &decision else {
            panic!("{decision:?}");
        };
        assert_eq!(*code, expected_code, "{reason}");
        assert!(reason.contains(expected_reason), "{reason}");
    }
}

#[test]
fn a_second_process_with_a_live_id_causes_a_check_of_the_incumbent_at_any_address() {
    let a = a_knowing_b(0);
    let incumbent = a.node(&id("b")).unwrap();

    for port in [9, incumbent.address.port()] {
        let twin = core_with("b", |config| {
            config.epoch += 7;
            config.address.set_port(port);
        });
        let decision = a.evaluate_admission(&twin.introduction(None), at(10));

        let expected = AdmissionDecision::Incumbent {
            epoch: incumbent.epoch,
            address: incumbent.address,
        };
        assert_eq!(decision, expected);
    }
}

#[test]
fn an_address_change_spreads_without_suspicion() {
    let mut a = core("a");
    let mut b = core("b");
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
    assert!(sent(&drain(&mut a)).is_empty(), "the address is unchanged");
}

#[test]
fn tags_spread_as_a_claim() {
    let mut a = core("a");
    let mut b = core("b");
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
fn a_burst_of_tags_spreads_its_first_and_its_last_claim() {
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    drain(&mut a);
    drain(&mut b);

    for load in 1..=100 {
        b.set_tags([("load".into(), load.to_string())].into(), at(1));
    }
    assert_eq!(b.local_node().tags["load"], "100");

    for ms in 2..=22 {
        b.handle_timeout(at(ms));
        for (_, bytes) in sent(&drain(&mut b)) {
            a.handle_message(&id("b"), &bytes, at(ms));
        }
    }

    assert_eq!(a.node(&id("b")).unwrap().tags["load"], "100");
    let update = (EventKind::NodeUpdate, "b".into());
    assert_eq!(events(&drain(&mut a)), [update.clone(), update]);
}

#[test]
fn a_leave_ends_once_it_is_acknowledged_and_after_two_seconds_anyway() {
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    run(&mut a, 100);

    a.leave(at(100));
    let outputs = drain(&mut a);
    assert!(!outputs.contains(&Output::LeaveSpread));

    for (_, bytes) in sent(&outputs) {
        b.handle_message(&id("a"), &bytes, at(101));
    }
    let has_event = events(&drain(&mut b)).contains(&(EventKind::NodeLeave, "a".into()));
    assert!(has_event || b.node(&id("a")).unwrap().status == NodeStatus::Left);

    assert!(run(&mut a, 2_100).contains(&Output::LeaveSpread));
    assert_eq!(a.local_node().status, NodeStatus::Left);
}

#[test]
fn a_forgotten_node_that_is_still_connected_must_say_hello_again() {
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    drain(&mut a);

    receive_claim_from(&mut a, "b", &leave_claim(1), 1);
    a.forget(&id("b"), at(2)).unwrap();

    let closed_b = drain(&mut a).iter().any(|output| match output {
        Output::Close { peer, .. } => peer.as_str() == "b",
        _ => false,
    });
    assert!(closed_b);

    a.handle_disconnected(&id("b"), CloseCode::UNSPECIFIED, NOT_BY_PEER, at(3));
    let mut restarted = core_with("b", |config| config.epoch += 10);
    connect(&mut a, &mut restarted, at(4));
    assert_eq!(status(&a), Some(NodeStatus::Alive));
}

#[test]
fn a_peer_that_dials_from_an_unadvertised_address_is_informed() {
    let mut a = core("a");
    let mut b = core("b");
    let public_address = ([203, 0, 113, 7], 40_000).into();
    let rtt = Duration::from_micros(500);
    let from_a = a.introduction(None);
    let from_b = b.introduction(None);
    a.handle_connected(&id("b"), &from_b, None, rtt, at(0));
    b.handle_connected(&id("a"), &from_a, Some(public_address), rtt, at(0));

    let mut reports = Vec::new();
    for (_, bytes) in sent(&drain(&mut b)) {
        a.handle_datagram(&id("b"), &bytes, at(1));
        for output in drain(&mut a) {
            if matches!(output, Output::SeenAt { .. }) {
                reports.push(output);
            }
        }
    }

    let expected = Output::SeenAt {
        by: id("b"),
        address: public_address,
    };
    assert_eq!(reports, [expected]);
    assert_eq!(a.mismatched_address(), Some(public_address));
    assert_eq!(
        a.explain(&id("b")).unwrap().sees_this_node_at,
        Some(public_address)
    );
    assert_eq!(b.mismatched_address(), None);

    // The node advertises that IP from now on; the port is irrelevant.
    a.move_to((public_address.ip(), 7_946).into(), at(2));
    assert_eq!(a.mismatched_address(), None);
}

mod slow {
    use super::*;

    #[test]
    fn push_pull_resolves_differing_claims_under_one_incarnation() {
        let mut a = core("a");
        let mut b = core("b");
        connect(&mut a, &mut b, at(0));
        wire(&mut a, &mut b, &[]).run(1, 1_000);

        receive_claim_from(&mut a, "b", &claim_of_c("1"), 1_001);
        receive_claim_from(&mut b, "a", &claim_of_c("2"), 1_001);
        wire(&mut a, &mut b, &[kind::CLAIM]).run(1_002, 30_000);

        for core in [&a, &b] {
            assert_eq!(core.node(&id("c")).unwrap().tags["x"], "2");
            assert_eq!(
                core.counters().signed_twice,
                1,
                "each node has seen both claims"
            );
        }
    }

    fn claim_of_c(tag: &str) -> SignedClaim {
        let body = ClaimBody {
            node_id: id("c"),
            epoch: config("c").epoch,
            incarnation: 0,
            left: false,
            address: ([10, 0, 0, 3], 7_000).into(),
            zone: None,
            tags: [("x".to_owned(), tag.to_owned())].into(),
            declines_jobs: false,
        };
        signed(&body)
    }
}
