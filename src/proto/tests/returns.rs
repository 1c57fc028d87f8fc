//! How dead, forgotten and isolated members are reported, and how they return.

use std::time::Duration;

use crate::{
    EventData, EventKind, NodeId, NodeStatus,
    proto::{Output, Protocol, membership::table::claims::ClaimOrigin, testing::support::*},
    wire::{
        CloseCode, StreamEvent, StreamId,
        codec::{self, Packet},
        message::{
            ExchangeOpen, MemberRow, Nack, RowStatus, SignedClaim, Solicit, Span, SpreadHead,
            Wants, kind,
        },
    },
};

use super::membership::{a_knowing_b, claim, revoked_claim, run, status, tell};

/// Has `c` send `a` a row of `b` with this status in a push-pull, then its claim.
fn told_on_a_stream(a: &mut Protocol, epoch_offset: u64, row_status: RowStatus, ms: u64) {
    let epoch = config("b").epoch + epoch_offset;
    tell_on_a_stream(
        a,
        epoch,
        row_status,
        &claim(|body| body.epoch = epoch, "b"),
        ms,
    );
}

fn tell_on_a_stream(
    a: &mut Protocol,
    epoch: u64,
    row_status: RowStatus,
    claim: &SignedClaim,
    ms: u64,
) {
    let stream = StreamId(ms * 2);
    let row = MemberRow {
        node_id: id("b"),
        epoch,
        incarnation: 0,
        claim: 0,
        standing: row_status,
        since_ms: 700,
    };
    let open = ExchangeOpen {
        clock: 0,
        members: 1,
        types: Vec::new(),
        disabled: Vec::new(),
    };
    let wants = Wants {
        members: Some(vec![row]),
        last: true,
        ..Wants::default()
    };
    a.handle_stream(&id("c"), stream, StreamEvent::Opened, at(ms));
    for frame in [
        message(kind::OPEN, &open),
        message(kind::WANTS, &wants),
        message(kind::CLAIM, claim),
    ] {
        a.handle_stream(&id("c"), stream, StreamEvent::Frame(frame), at(ms));
    }
    a.handle_stream(&id("c"), stream, StreamEvent::Lost, at(ms));
}

/// The member is accused and found silent.
fn kill(a: &mut Protocol, id: &NodeId, ms: u64) {
    a.as_of(at(ms)).accuse(id, "the test says so");
    a.as_of(at(ms)).declare_dead(id);
    assert_eq!(a.node(id).map(|node| node.status), Some(NodeStatus::Dead));
}

/// Kinds of the parts that are being spread.
fn spread(outputs: &[Output]) -> Vec<u8> {
    let mut kinds = Vec::new();
    for (_, bytes) in sent(outputs) {
        for (kind, body) in codec::parts(&bytes).unwrap() {
            if kind == kind::SPREAD {
                let (_, payload) = codec::head_and_rest(&body).unwrap();
                kinds.extend(
                    codec::bare_parts(&payload)
                        .unwrap()
                        .into_iter()
                        .map(|(kind, _)| kind),
                );
            }
        }
    }
    kinds
}

#[test]
fn a_later_epoch_reported_dead_does_not_revive_a_member() {
    let mut a = a_knowing_b(0);
    a.sync_state.set_synced();
    kill(&mut a, &id("b"), 100);
    run(&mut a, 100);
    told_on_a_stream(&mut a, 5, RowStatus::Dead, 101);
    let outputs = run(&mut a, 110);
    assert_eq!(events(&outputs), []);
    let node = a.node(&id("b")).unwrap();
    assert_eq!(
        (node.status, node.epoch),
        (NodeStatus::Dead, config("b").epoch + 5)
    );
    assert!(
        !spread(&outputs).contains(&kind::CLAIM),
        "a bare claim would make it live elsewhere"
    );
    told_on_a_stream(&mut a, 6, RowStatus::Alive, 120);
    let outputs = run(&mut a, 130);
    assert_eq!(events(&outputs), [(EventKind::NodeJoin, "b".into())]);
    assert!(
        !spread(&outputs).contains(&kind::CLAIM),
        "others may have told it by then"
    );
    assert!(
        spread(&run(&mut a, 2_200)).contains(&kind::CLAIM),
        "what one half learns all of it must"
    );
}

#[test]
fn a_member_that_died_meanwhile_is_not_announced() {
    let mut a = a_knowing_b(0);
    a.sync_state.set_synced();
    kill(&mut a, &id("b"), 100);
    told_on_a_stream(&mut a, 6, RowStatus::Alive, 120);
    run(&mut a, 125);
    kill(&mut a, &id("b"), 130);
    assert!(
        !spread(&run(&mut a, 2_200)).contains(&kind::CLAIM),
        "a bare claim would make it live elsewhere"
    );
}

#[test]
fn an_established_member_is_not_announced_by_every_new_peer() {
    let (mut a, mut b) = (core("a"), core("b"));
    connect(&mut a, &mut b, at(0));
    a.handle_timeout(at(50));
    for (name, ms, knows_a) in [("c", 100, true), ("d", 200, false)] {
        let mut newcomer = core(name);
        if knows_a {
            let claim = a.cx.members.claim_with_chain(&id("a")).unwrap();
            newcomer
                .as_of(at(ms))
                .on_claim(&id("b"), &claim, ClaimOrigin::Relayed);
        }
        let before = a.counters().batches_spread;
        connect(&mut a, &mut newcomer, at(ms));
        a.handle_timeout(at(ms + 2));
        assert_eq!(
            a.counters().batches_spread - before,
            u64::from(!knows_a),
            "{name}"
        );
    }
}

#[test]
fn an_announcement_by_another_node_suppresses_ours() {
    let mut a = a_knowing_b(0);
    a.sync_state.set_synced();
    kill(&mut a, &id("b"), 100);
    told_on_a_stream(&mut a, 6, RowStatus::Alive, 120);
    run(&mut a, 125);
    let mut payload = Packet::new();
    payload.push(
        kind::CLAIM,
        &claim(|body| body.epoch = config("b").epoch + 6, "b"),
    );
    let span = Span {
        zone: None,
        lo: 0,
        hi: 0,
    };
    let head = codec::encode(&SpreadHead {
        handoff: 1,
        origin: id("c"),
        epoch: 1,
        number: 1,
        span,
    });
    let mut packet = Packet::new();
    packet.push_raw(
        kind::SPREAD,
        &[&codec::prefix(head.len()), &head, &payload.into_parts()],
    );
    a.handle_message(&id("c"), &packet.into_bytes(), at(130));
    drain(&mut a);
    assert!(!spread(&run(&mut a, 2_200)).contains(&kind::CLAIM));
}

#[test]
fn a_joiner_lists_a_revoked_node_as_dead_that_its_peer_still_lists_as_alive() {
    let (mut a, mut c) = (core("a"), core("c"));
    connect(&mut a, &mut c, at(0));

    let revoked = revoked_claim(|_| {}, "b");
    tell_on_a_stream(&mut a, config("b").epoch, RowStatus::Alive, &revoked, 10);

    assert_eq!(a.node(&id("b")).unwrap().status, NodeStatus::Dead);
}

#[test]
fn the_last_claim_of_a_revoked_node_is_stored_without_reviving_it() {
    let revoked = |epoch, left| revoked_claim(|body| (body.epoch, body.left) = (epoch, left), "b");
    let mut a = a_knowing_b(0);
    a.sync_state.set_synced();
    run(&mut a, 40); // flush earlier updates
    let epoch = config("b").epoch;
    let hears = |a: &mut Protocol, epochs, row_status, left, ms| {
        tell_on_a_stream(
            a,
            epoch + epochs,
            row_status,
            &revoked(epoch + epochs, left),
            ms,
        );
        let outputs = run(a, ms + 5);
        assert_eq!(events(&outputs), []);
        assert!(
            !spread(&outputs).contains(&kind::CLAIM),
            "whoever hears it so believes it not"
        );
        let node = a.node(&id("b")).unwrap();
        (node.status, node.epoch - epoch)
    };
    assert_eq!(
        hears(&mut a, 1, RowStatus::Dead, false, 50),
        (NodeStatus::Alive, 0),
        "here it lives"
    );
    kill(&mut a, &id("b"), 100);
    run(&mut a, 100);
    assert_eq!(
        hears(&mut a, 2, RowStatus::Alive, false, 110),
        (NodeStatus::Dead, 0)
    );
    assert_eq!(
        hears(&mut a, 3, RowStatus::Dead, false, 120),
        (NodeStatus::Dead, 3)
    );
    assert_eq!(
        hears(&mut a, 4, RowStatus::Closed, false, 130),
        (NodeStatus::Left, 4)
    );
    assert_eq!(
        hears(&mut a, 5, RowStatus::Dead, false, 140),
        (NodeStatus::Dead, 5)
    );
    assert_eq!(
        hears(&mut a, 6, RowStatus::Left, true, 150),
        (NodeStatus::Left, 6)
    );
    assert_eq!(a.counters().claims_forged, 0);
    // A node that never knew it learns the same.
    let (mut a, mut c) = (core("a"), core("c"));
    connect(&mut a, &mut c, at(0));
    wire(&mut a, &mut c, &[]).run(1, 8);
    assert_eq!(
        hears(&mut a, 7, RowStatus::Dead, false, 10),
        (NodeStatus::Dead, 7)
    );
}

#[test]
fn a_node_that_never_heard_of_it_admits_a_dead_one_as_dead() {
    let (mut a, mut c) = (core("a"), core("c"));
    connect(&mut a, &mut c, at(0));
    a.sync_state.set_synced();
    wire(&mut a, &mut c, &[]).run(1, 8); // finish the initial exchange
    told_on_a_stream(&mut a, 0, RowStatus::Dead, 10);
    let outputs = run(&mut a, 20);
    assert_eq!(status(&a), Some(NodeStatus::Dead));
    assert!(!spread(&outputs).contains(&kind::CLAIM));
}

#[test]
fn a_forgotten_node_that_returns_is_made_to_refute() {
    let (mut a, mut b) = (core("a"), core("b"));
    connect(&mut a, &mut b, at(0));
    a.handle_disconnected(&id("b"), CloseCode::LEFT, true, at(1));
    a.forget(&id("b"), at(2)).unwrap();
    assert_eq!(status(&a), None);
    connect(&mut a, &mut b, at(3));
    for (_, bytes) in sent(&drain(&mut a)) {
        b.handle_message(&id("a"), &bytes, at(4));
    }
    b.handle_timeout(at(1_000));
    assert_eq!(b.local_node().incarnation, 1, "it has refuted");
}

#[test]
fn an_unsigned_leave_corrects_a_peer_that_declared_the_node_dead() {
    let mut a = a_knowing_b(0);
    kill(&mut a, &id("b"), 5);
    run(&mut a, 6);
    let hash_while_dead = a.cx.members.hash();
    told_on_a_stream(&mut a, 0, RowStatus::Closed, 10);
    let outputs = run(&mut a, 20);
    assert_eq!(
        (status(&a), events(&outputs)),
        (
            Some(NodeStatus::Left),
            vec![(EventKind::NodeLeave, "b".into())]
        )
    );
    assert_ne!(
        a.cx.members.hash(),
        hash_while_dead,
        "who holds it dead still must see that there is something to tell"
    );
    // Nobody takes it back.
    told_on_a_stream(&mut a, 0, RowStatus::Dead, 30);
    assert_eq!(
        (status(&a), events(&run(&mut a, 40))),
        (Some(NodeStatus::Left), vec![])
    );
}

#[test]
fn a_leave_that_nobody_has_signed_ends_when_the_node_is_heard() {
    // The sender may be lying, to keep two halves of a cluster apart.
    let (mut a, mut b) = (core("a"), core("b"));
    connect(&mut a, &mut b, at(0));
    a.handle_disconnected(&id("b"), CloseCode::LEFT, true, at(1));
    drain(&mut a);
    let mut ms = 1;
    while !drain(&mut a)
        .iter()
        .any(|output| matches!(output, Output::Dial { to, .. } if *to == id("b")))
    {
        ms += 100;
        assert!(ms < 60_000, "it is never dialled");
        a.handle_timeout(at(ms));
    }
    connect(&mut a, &mut b, at(ms));
    assert_eq!(status(&a), Some(NodeStatus::Alive));
}

#[test]
fn the_status_of_the_latest_epoch_wins() {
    use NodeStatus::{Alive, Dead, Left};
    for (before, row_status, after, expected_event) in [
        (Dead, RowStatus::Dead, Dead, None),
        (Dead, RowStatus::Closed, Left, Some(EventKind::NodeLeave)),
        (Left, RowStatus::Closed, Left, None),
        (Left, RowStatus::Dead, Alive, Some(EventKind::NodeJoin)), // until it is found silent
    ] {
        let mut a = a_knowing_b(0);
        match before {
            Dead => kill(&mut a, &id("b"), 5),
            _ => a.handle_disconnected(&id("b"), CloseCode::LEFT, true, at(5)),
        }
        run(&mut a, 6);
        told_on_a_stream(&mut a, 1, row_status, 10);
        let events: Vec<_> = events(&run(&mut a, 20))
            .into_iter()
            .map(|(kind, _)| kind)
            .collect();
        assert_eq!(
            (status(&a), events),
            (Some(after), Vec::from_iter(expected_event)),
            "{before} {row_status:?}"
        );
        assert_eq!(a.node(&id("b")).unwrap().epoch, config("b").epoch + 1);
    }
}

#[test]
fn a_node_that_never_heard_of_it_admits_one_that_left_unsigned_as_left() {
    let (mut a, mut c) = (core("a"), core("c"));
    connect(&mut a, &mut c, at(0));
    a.sync_state.set_synced();
    wire(&mut a, &mut c, &[]).run(1, 8);
    told_on_a_stream(&mut a, 0, RowStatus::Closed, 10);
    let outputs = run(&mut a, 20);
    assert_eq!(status(&a), Some(NodeStatus::Left));
    assert!(!spread(&outputs).contains(&kind::CLAIM));
}

#[test]
fn a_probe_of_a_node_that_leaves_is_forgotten() {
    let mut a = a_knowing_b(0);
    let mut ms = 0;
    while a.swim.prober.running_probes().next().is_none() {
        ms += 10;
        a.handle_timeout(at(ms));
    }
    for name in ["b", "c"] {
        let goodbye = claim(
            |body| (body.node_id, body.incarnation, body.left) = (id(name), 1, true),
            name,
        );
        tell(&mut a, &goodbye, ms);
    }
    assert!(a.swim.prober.running_probes().next().is_none());
}

#[test]
fn a_solicited_ping_does_not_accuse_a_later_epoch() {
    let mut a = a_knowing_b(0);
    let solicit = Solicit {
        node_id: id("b"),
        epoch: config("b").epoch,
        incarnation: 0,
    };
    a.handle_message(&id("c"), &message(kind::SOLICIT, &solicit), at(10));
    tell(&mut a, &claim(|body| body.epoch += 1_000, "b"), 100);
    run(&mut a, 100);
    for ms in (110..1_000).step_by(10) {
        // The asker is heard, so silence would count.
        a.handle_message(&id("c"), &message(kind::NACK, &Nack { seq: 0 }), at(ms));
        a.handle_timeout(at(ms));
    }
    assert!(!events(&drain(&mut a)).contains(&(EventKind::NodeSuspect, "b".into())));
}

/// A node that has lost all of eight others at once.
fn lonely() -> Protocol {
    let mut a = core("a");
    for number in 0..8 {
        connect(&mut a, &mut core(&format!("n{number}")), at(0));
    }
    drain(&mut a);
    for number in 0..8 {
        let id = id(&format!("n{number}"));
        a.handle_disconnected(&id, CloseCode::UNSPECIFIED, false, at(10));
        kill(&mut a, &id, 10);
    }
    assert!(
        events(&drain(&mut a))
            .iter()
            .any(|(kind, _)| *kind == EventKind::IsolationSuspected)
    );
    assert!(a.is_isolated());
    a
}

#[test]
fn a_node_that_lost_the_others_is_no_longer_cut_off_once_half_are_back_or_all_are_forgotten() {
    let mut a = lonely();
    for (number, is_isolated) in [(0, true), (1, true), (2, true), (3, false)] {
        connect(
            &mut a,
            &mut core_with(&format!("n{number}"), |config| config.epoch += 9),
            at(1_000),
        );
        assert_eq!(a.is_isolated(), is_isolated, "after {number}");
    }
    let mut a = lonely();
    for number in 0..8 {
        assert!(a.is_isolated());
        a.forget(&id(&format!("n{number}")), at(1_000)).unwrap();
    }
    run(
        &mut a,
        1_000 + u64::try_from(Duration::from_secs(30).as_millis()).unwrap(),
    );
    assert!(!a.is_isolated());
}

#[test]
fn the_end_of_an_isolation_is_reported_once_with_the_live_count() {
    let ends = |outputs: &[Output]| {
        let is_end = |output: &&Output| matches!(output, Output::Event(event) if event.kind == EventKind::IsolationEnded);
        let data = |output: &Output| match output {
            Output::Event(event) => Some(event.data.clone()),
            _ => None,
        };
        outputs
            .iter()
            .filter(is_end)
            .filter_map(data)
            .collect::<Vec<_>>()
    };
    let mut a = lonely();
    for (number, is_reported) in [(0, false), (1, false), (2, false), (3, true), (4, false)] {
        connect(
            &mut a,
            &mut core_with(&format!("n{number}"), |config| config.epoch += 9),
            at(1_000),
        );
        let expected: &[_] = if is_reported {
            &[EventData::Isolation {
                alive: 5,
                before: 9,
            }]
        } else {
            &[]
        };
        assert_eq!(ends(&drain(&mut a)), expected, "after {number}");
    }
    let mut a = lonely();
    for number in 0..8 {
        a.forget(&id(&format!("n{number}")), at(1_000)).unwrap();
    }
    assert_eq!(
        ends(&run(&mut a, 31_000)),
        [EventData::Isolation {
            alive: 1,
            before: 9
        }]
    );
}

#[test]
fn a_node_cannot_forget_itself() {
    let mut a = core("a");
    a.leave(at(1));
    assert!(a.forget(&id("a"), at(2)).is_err());
}

#[test]
fn an_exchange_with_a_forgotten_member_ends_with_its_connection() {
    let mut a = a_knowing_b(0);
    connect(&mut a, &mut core("b"), at(0));
    a.handle_stream(&id("b"), StreamId(2), StreamEvent::Opened, at(1));
    a.handle_message(
        &id("c"),
        &message(kind::CLAIM, &claim(|body| body.left = true, "b")),
        at(2),
    );
    a.forget(&id("b"), at(3)).unwrap();
    a.handle_disconnected(&id("b"), CloseCode::UNSPECIFIED, false, at(4));
    let exchanges_with_c = a.running_exchanges().len();
    a.handle_disconnected(&id("c"), CloseCode::UNSPECIFIED, false, at(4));
    assert_eq!(a.running_exchanges().len(), 0, "{exchanges_with_c} before");
}

#[test]
fn a_ping_that_went_into_a_dead_connection_is_sent_again() {
    let mut a = a_knowing_b(0);
    connect(&mut a, &mut core("b"), at(0));
    a.as_of(at(10)).probe_now(&id("b"));
    drain(&mut a);
    // The old process is gone, and its successor has reset the connection.
    a.handle_disconnected(&id("b"), CloseCode::UNSPECIFIED, false, at(11));
    let to_b = sent(&drain(&mut a))
        .into_iter()
        .filter(|(to, _)| *to == id("b"));
    let pings = to_b.filter(|(_, bytes)| codec::parts(bytes).unwrap()[0].0 == kind::PING);
    assert_eq!(pings.count(), 1);
    assert_eq!(
        a.swim.prober.running_probes().len(),
        1,
        "the one before proves nothing"
    );
}
