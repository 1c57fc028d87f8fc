//! How dead, forgotten and isolated members are reported, and how they return.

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

use super::member_fixtures::{a_knowing_b, claim, receive_claim, revoked_claim, run, status};

/// Has `c` send `a` a row of `b` with this status in a push-pull, and then the claim of `b`.
fn report_epoch(a: &mut Protocol, epoch_offset: u64, row_status: RowStatus, ms: u64) {
    let epoch = config("b").epoch + epoch_offset;
    let claim = claim(|body| body.epoch = epoch, "b");
    report_claim(a, epoch, row_status, &claim, ms);
}

fn report_claim(a: &mut Protocol, epoch: u64, row_status: RowStatus, claim: &SignedClaim, ms: u64) {
    // Each report uses a new stream, and a peer's streams have even numbers.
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
        members: 1,
        ..empty_open()
    };
    let wants = Wants {
        members: Some(vec![row]),
        ..last_wants()
    };

    a.handle_stream(&id("c"), stream, StreamEvent::Opened, at(ms));
    for frame in [
        message(kind::OPEN, &open),
        message(kind::WANTS, &wants),
        message(kind::CLAIM, claim),
    ] {
        receive_frame(a, "c", stream, frame, ms);
    }
    a.handle_stream(&id("c"), stream, StreamEvent::Lost, at(ms));
}

/// Accuses a member, and declares it dead.
fn kill(a: &mut Protocol, id: &NodeId, ms: u64) {
    a.as_of(at(ms)).accuse(id, "the test says so");
    a.as_of(at(ms)).declare_dead(id);
    assert_eq!(a.node(id).map(|node| node.status), Some(NodeStatus::Dead));
}

/// The kinds of the parts in all hand-offs among the outputs.
fn handoff_kinds(outputs: &[Output]) -> Vec<u8> {
    let mut kinds = Vec::new();
    for (_, bytes) in sent(outputs) {
        for body in part_bodies(&bytes, kind::SPREAD) {
            let (_, payload) = codec::head_and_rest(&body).unwrap();
            let parts = codec::nested_parts(&payload).unwrap();
            kinds.extend(parts.into_iter().map(|(kind, _)| kind));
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

    report_epoch(&mut a, 5, RowStatus::Dead, 101);
    let outputs = run(&mut a, 110);
    assert_eq!(events(&outputs), []);
    let node = a.node(&id("b")).unwrap();
    assert_eq!(node.status, NodeStatus::Dead);
    assert_eq!(node.epoch, config("b").epoch + 5);
    assert!(
        !handoff_kinds(&outputs).contains(&kind::CLAIM),
        "a claim without its status would revive the member at other nodes"
    );

    report_epoch(&mut a, 6, RowStatus::Alive, 120);
    let outputs = run(&mut a, 130);
    assert_eq!(events(&outputs), [(EventKind::NodeJoin, "b".into())]);
    assert!(
        !handoff_kinds(&outputs).contains(&kind::CLAIM),
        "the announcement is delayed, since another node may send it first"
    );
    assert!(
        handoff_kinds(&run(&mut a, 2_200)).contains(&kind::CLAIM),
        "a member learnt by push-pull is announced to the cluster"
    );
}

#[test]
fn a_member_that_died_meanwhile_is_not_announced() {
    let mut a = a_knowing_b(0);
    a.sync_state.set_synced();
    kill(&mut a, &id("b"), 100);

    report_epoch(&mut a, 6, RowStatus::Alive, 120);
    run(&mut a, 125);
    kill(&mut a, &id("b"), 130);

    assert!(
        !handoff_kinds(&run(&mut a, 2_200)).contains(&kind::CLAIM),
        "a claim without its status would revive the member at other nodes"
    );
}

#[test]
fn an_established_member_is_not_announced_by_every_new_peer() {
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    a.handle_timeout(at(50));

    for (name, ms, knows_a, expected_announcements) in [("c", 100, true, 0), ("d", 200, false, 1)] {
        let mut newcomer = core(name);
        if knows_a {
            let claim = a.cx.members.claim_with_chain(&id("a")).unwrap();
            let newcomer = newcomer.as_of(at(ms));
            newcomer.on_claim(&id("b"), &claim, ClaimOrigin::Relayed);
        }

        let before = a.counters().batches_spread;
        connect(&mut a, &mut newcomer, at(ms));
        a.handle_timeout(at(ms + 2));

        let announcements = a.counters().batches_spread - before;
        assert_eq!(announcements, expected_announcements, "{name}");
    }
}

#[test]
fn an_announcement_by_another_node_suppresses_the_local_one() {
    let mut a = a_knowing_b(0);
    a.sync_state.set_synced();
    kill(&mut a, &id("b"), 100);
    report_epoch(&mut a, 6, RowStatus::Alive, 120);
    run(&mut a, 125);

    let announcement = claim(|body| body.epoch = config("b").epoch + 6, "b");
    let mut payload = Packet::new();
    payload.push(kind::CLAIM, &announcement);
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
    let prefix = codec::prefix(head.len());
    packet.push_raw(kind::SPREAD, &[&prefix, &head, &payload.into_parts()]);
    a.handle_message(&id("c"), &packet.into_bytes(), at(130));
    drain(&mut a);

    assert!(!handoff_kinds(&run(&mut a, 2_200)).contains(&kind::CLAIM));
}

#[test]
fn a_joiner_lists_a_revoked_node_as_dead_that_its_peer_still_lists_as_alive() {
    let mut a = core("a");
    let mut c = core("c");
    connect(&mut a, &mut c, at(0));

    let revoked = revoked_claim(|_| {}, "b");
    report_claim(&mut a, config("b").epoch, RowStatus::Alive, &revoked, 10);

    assert_eq!(a.node(&id("b")).unwrap().status, NodeStatus::Dead);
}

#[test]
fn the_last_claim_of_a_revoked_node_is_stored_without_reviving_it() {
    use NodeStatus::{Alive, Dead, Left};

    let mut a = a_knowing_b(0);
    a.sync_state.set_synced();
    run(&mut a, 40); // flush earlier updates
    let outcome = report_revoked(&mut a, 1, RowStatus::Dead, 50);
    assert_eq!(
        outcome,
        (Alive, 0),
        "a member that is alive here is unchanged"
    );

    kill(&mut a, &id("b"), 100);
    run(&mut a, 100);
    for (epoch_offset, row_status, ms, expected) in [
        (2, RowStatus::Alive, 110, (Dead, 0)),
        (3, RowStatus::Dead, 120, (Dead, 3)),
        (4, RowStatus::Closed, 130, (Left, 4)),
        (5, RowStatus::Dead, 140, (Dead, 5)),
        (6, RowStatus::Left, 150, (Left, 6)),
    ] {
        let outcome = report_revoked(&mut a, epoch_offset, row_status, ms);
        assert_eq!(outcome, expected);
    }
    assert_eq!(a.counters().claims_forged, 0);

    // A node that never knew the member learns the same.
    let mut a = core("a");
    let mut c = core("c");
    connect(&mut a, &mut c, at(0));
    wire(&mut a, &mut c, &[]).run(1, 8);
    assert_eq!(report_revoked(&mut a, 7, RowStatus::Dead, 10), (Dead, 7));
}

/// Reports a later epoch of `b` with a revoked claim, which must cause no event and no
/// announcement. Returns the status and the epoch offset that `a` then stores.
fn report_revoked(
    a: &mut Protocol,
    epoch_offset: u64,
    row_status: RowStatus,
    ms: u64,
) -> (NodeStatus, u64) {
    let first_epoch = config("b").epoch;
    let epoch = first_epoch + epoch_offset;
    let claim = revoked_claim(
        |body| {
            body.epoch = epoch;
            body.left = row_status == RowStatus::Left;
        },
        "b",
    );
    report_claim(a, epoch, row_status, &claim, ms);

    let outputs = run(a, ms + 5);
    assert_eq!(events(&outputs), []);
    assert!(
        !handoff_kinds(&outputs).contains(&kind::CLAIM),
        "peers would refuse an announcement with a revoked claim"
    );

    let node = a.node(&id("b")).unwrap();
    (node.status, node.epoch - first_epoch)
}

#[test]
fn an_unknown_member_reported_dead_is_stored_as_dead() {
    let mut a = core("a");
    let mut c = core("c");
    connect(&mut a, &mut c, at(0));
    a.sync_state.set_synced();
    wire(&mut a, &mut c, &[]).run(1, 8); // finish the initial exchange

    report_epoch(&mut a, 0, RowStatus::Dead, 10);
    let outputs = run(&mut a, 20);

    assert_eq!(status(&a), Some(NodeStatus::Dead));
    assert!(!handoff_kinds(&outputs).contains(&kind::CLAIM));
}

#[test]
fn a_forgotten_node_that_returns_is_made_to_refute() {
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    a.handle_disconnected(&id("b"), CloseCode::LEFT, BY_PEER, at(1));
    a.forget(&id("b"), at(2)).unwrap();
    assert_eq!(status(&a), None);

    connect(&mut a, &mut b, at(3));
    for (_, bytes) in sent(&drain(&mut a)) {
        b.handle_message(&id("a"), &bytes, at(4));
    }
    b.handle_timeout(at(1_000));

    assert_eq!(b.local_node().incarnation, 1, "`b` has refuted");
}

#[test]
fn an_unsigned_leave_corrects_a_peer_that_declared_the_node_dead() {
    let mut a = a_knowing_b(0);
    kill(&mut a, &id("b"), 5);
    run(&mut a, 6);
    let hash_while_dead = a.cx.members.hash();

    report_epoch(&mut a, 0, RowStatus::Closed, 10);
    let outputs = run(&mut a, 20);
    assert_eq!(status(&a), Some(NodeStatus::Left));
    assert_eq!(events(&outputs), [(EventKind::NodeLeave, "b".into())]);
    assert_ne!(
        a.cx.members.hash(),
        hash_while_dead,
        "a peer that still lists the member as dead must see a different hash"
    );

    // A later report of its death does not undo the leave.
    report_epoch(&mut a, 0, RowStatus::Dead, 30);
    assert_eq!(status(&a), Some(NodeStatus::Left));
    assert_eq!(events(&run(&mut a, 40)), []);
}

#[test]
fn an_unsigned_leave_ends_when_the_node_reconnects() {
    // The sender may be lying, to keep two halves of a cluster apart.
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    a.handle_disconnected(&id("b"), CloseCode::LEFT, BY_PEER, at(1));
    drain(&mut a);

    let dials_b = |output: &Output| matches!(output, Output::Dial { to, .. } if *to == id("b"));
    let mut ms = 1;
    while !drain(&mut a).iter().any(dials_b) {
        ms += 100;
        assert!(ms < 60_000, "`b` is never dialled");
        a.handle_timeout(at(ms));
    }

    connect(&mut a, &mut b, at(ms));
    assert_eq!(status(&a), Some(NodeStatus::Alive));
}

#[test]
fn the_status_of_the_latest_epoch_wins() {
    use NodeStatus::{Alive, Dead, Left};
    for (status_before, row_status, status_after, expected_event) in [
        (Dead, RowStatus::Dead, Dead, None),
        (Dead, RowStatus::Closed, Left, Some(EventKind::NodeLeave)),
        (Left, RowStatus::Closed, Left, None),
        (Left, RowStatus::Dead, Alive, Some(EventKind::NodeJoin)), // until it is found silent
    ] {
        let mut a = a_knowing_b(0);
        if status_before == Dead {
            kill(&mut a, &id("b"), 5);
        } else {
            a.handle_disconnected(&id("b"), CloseCode::LEFT, BY_PEER, at(5));
        }
        run(&mut a, 6);

        report_epoch(&mut a, 1, row_status, 10);
        let events: Vec<_> = events(&run(&mut a, 20))
            .into_iter()
            .map(|(kind, _)| kind)
            .collect();

        assert_eq!(
            status(&a),
            Some(status_after),
            "{status_before} {row_status:?}"
        );
        let expected_events = Vec::from_iter(expected_event);
        assert_eq!(events, expected_events, "{status_before} {row_status:?}");
        assert_eq!(a.node(&id("b")).unwrap().epoch, config("b").epoch + 1);
    }
}

#[test]
fn an_unknown_member_with_an_unsigned_leave_is_stored_as_left() {
    let mut a = core("a");
    let mut c = core("c");
    connect(&mut a, &mut c, at(0));
    a.sync_state.set_synced();
    wire(&mut a, &mut c, &[]).run(1, 8);

    report_epoch(&mut a, 0, RowStatus::Closed, 10);
    let outputs = run(&mut a, 20);

    assert_eq!(status(&a), Some(NodeStatus::Left));
    assert!(!handoff_kinds(&outputs).contains(&kind::CLAIM));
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
        let leave = claim(
            |body| {
                body.node_id = id(name);
                body.incarnation = 1;
                body.left = true;
            },
            name,
        );
        receive_claim(&mut a, &leave, ms);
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
    receive_claim(&mut a, &claim(|body| body.epoch += 1_000, "b"), 100);
    run(&mut a, 100);

    for ms in (110..1_000).step_by(10) {
        // Messages of the requester arrive, so silence would count.
        a.handle_message(&id("c"), &message(kind::NACK, &Nack { seq: 0 }), at(ms));
        a.handle_timeout(at(ms));
    }

    assert!(!events(&drain(&mut a)).contains(&(EventKind::NodeSuspect, "b".into())));
}

/// A node that has lost all of its eight peers at the same time.
fn isolated_node() -> Protocol {
    let mut a = core("a");
    for number in 0..8 {
        connect(&mut a, &mut core(&format!("n{number}")), at(0));
    }
    drain(&mut a);

    for number in 0..8 {
        let id = id(&format!("n{number}"));
        a.handle_disconnected(&id, CloseCode::UNSPECIFIED, NOT_BY_PEER, at(10));
        kill(&mut a, &id, 10);
    }

    let isolations = event_nodes(&drain(&mut a), EventKind::IsolationSuspected);
    assert!(!isolations.is_empty());
    assert!(a.is_isolated());
    a
}

/// Connects a new process of a lost peer.
fn reconnect(a: &mut Protocol, number: u32) {
    let mut restarted = core_with(&format!("n{number}"), |config| config.epoch += 9);
    connect(a, &mut restarted, at(1_000));
}

#[test]
fn an_isolation_ends_once_half_of_the_members_are_back_or_all_are_forgotten() {
    let mut a = isolated_node();

    for (number, is_isolated) in [(0, true), (1, true), (2, true), (3, false)] {
        reconnect(&mut a, number);
        assert_eq!(a.is_isolated(), is_isolated, "after {number}");
    }

    let mut a = isolated_node();
    for number in 0..8 {
        assert!(a.is_isolated());
        a.forget(&id(&format!("n{number}")), at(1_000)).unwrap();
    }
    run(&mut a, 31_000);
    assert!(!a.is_isolated());
}

#[test]
fn the_end_of_an_isolation_is_reported_once_with_the_live_count() {
    let ended_with = |alive| EventData::Isolation { alive, before: 9 };

    let mut a = isolated_node();
    for (number, is_reported) in [(0, false), (1, false), (2, false), (3, true), (4, false)] {
        reconnect(&mut a, number);

        let expected = if is_reported {
            vec![ended_with(5)]
        } else {
            Vec::new()
        };
        assert_eq!(isolation_ends(&drain(&mut a)), expected, "after {number}");
    }

    let mut a = isolated_node();
    for number in 0..8 {
        a.forget(&id(&format!("n{number}")), at(1_000)).unwrap();
    }
    assert_eq!(isolation_ends(&run(&mut a, 31_000)), [ended_with(1)]);
}

/// The data of the events that report the end of an isolation.
fn isolation_ends(outputs: &[Output]) -> Vec<EventData> {
    let mut ends = Vec::new();
    for output in outputs {
        if let Output::Event(event) = output
            && event.kind == EventKind::IsolationEnded
        {
            ends.push(event.data.clone());
        }
    }
    ends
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

    receive_claim(&mut a, &claim(|body| body.left = true, "b"), 2);
    a.forget(&id("b"), at(3)).unwrap();

    a.handle_disconnected(&id("b"), CloseCode::UNSPECIFIED, NOT_BY_PEER, at(4));
    let exchanges_with_c = a.running_exchanges().len();
    a.handle_disconnected(&id("c"), CloseCode::UNSPECIFIED, NOT_BY_PEER, at(4));
    assert_eq!(a.running_exchanges().len(), 0, "{exchanges_with_c} before");
}

#[test]
fn a_ping_that_went_into_a_dead_connection_is_sent_again() {
    let mut a = a_knowing_b(0);
    connect(&mut a, &mut core("b"), at(0));
    a.as_of(at(10)).probe_now(&id("b"));
    drain(&mut a);

    // The old process is gone, and its successor has reset the connection.
    a.handle_disconnected(&id("b"), CloseCode::UNSPECIFIED, NOT_BY_PEER, at(11));

    let messages = drain_sent_to(&mut a, "b");
    let pings = messages
        .iter()
        .filter(|bytes| part_kinds(bytes)[0] == kind::PING);
    assert_eq!(pings.count(), 1);
    assert_eq!(
        a.swim.prober.running_probes().len(),
        1,
        "the new probe replaces the one on the dead connection"
    );
}
