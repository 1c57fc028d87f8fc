//! Tests that each checker fires on a violation of its invariant.
//!
//! The first argument of a `check_*` call on a member, record or event is the observing process. A
//! pair of numbers is an epoch and an incarnation.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::UNIX_EPOCH,
};

use phalanx_proto::{
    ClusterEvent, EventData, EventKind, NodeId, NodeStatus,
    internals::{ClusterEventInternals, ValueInternals},
    proto::Signed,
    types::state::{StateType, SyncableState, Value},
    wire::CloseCode,
};

use crate::sim::{
    arrivals::Arrivals,
    check::{
        Checker, FRAMES_WAITING_MAX, NodeSnapshot, OUTPUTS_PER_INPUT_MAX, STEPS_PER_INSTANT_MAX,
        disagreement,
    },
    fault_kinds::Lie,
    micros,
};

/// The id of the adversary, in the tests that have one.
const ADVERSARY: &str = "liar";
/// The process that writes, and its epoch.
const WRITER: usize = 3;
const EPOCH: u64 = 5;
/// The `expires` argument for a write without a time to live.
const NEVER_EXPIRES: bool = false;

fn id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

#[test]
fn a_decreasing_epoch_is_detected() {
    let mut checker = Checker::default();
    assert!(checker.check_incarnation(0, &id("a"), (5, 3)).is_ok());
    assert!(checker.check_incarnation(0, &id("a"), (6, 0)).is_ok());
    assert!(
        checker.check_incarnation(1, &id("a"), (5, 3)).is_ok(),
        "observers are independent"
    );

    assert!(checker.check_incarnation(0, &id("a"), (5, 9)).is_err());
}

fn record(state_type: StateType, source: &str, version: u64) -> SyncableState {
    let value = Value::encode(&version).unwrap();
    SyncableState::new(state_type, "k", value, version, id(source))
}

#[test]
fn a_version_applied_twice_is_detected() {
    let mut checker = Checker::default();
    let mut record = record(StateType::DRAIN, "a", 1);

    assert!(checker.check_delivery(0, &record).is_ok());
    assert!(checker.check_delivery(1, &record).is_ok());
    assert!(checker.check_delivery(0, &record).is_err());

    record.deleted = true;
    assert!(
        checker.check_delivery(0, &record).is_ok(),
        "the record has expired"
    );
    assert!(checker.check_delivery(0, &record).is_err());

    record.version = 2;
    record.deleted = false;
    assert!(checker.check_delivery(0, &record).is_ok());
}

#[test]
fn a_write_applied_out_of_order_is_detected() {
    let mut checker = Checker::default();
    let [from_a, from_b, from_c] =
        ["a", "b", "c"].map(|source| record(StateType::DRAIN, source, 7));

    assert!(checker.check_delivery(0, &from_b).is_ok());
    assert!(
        checker.check_delivery(0, &from_c).is_ok(),
        "the greater source wins"
    );
    assert!(checker.check_delivery(0, &from_a).is_err());

    let mut checker = Checker::default();
    let [early, late] = [9, 3].map(|version| record(StateType::CONNTRACK, "b", version));
    let other_writers_record = record(StateType::CONNTRACK, "a", 1);
    for write in [&early, &late, &other_writers_record] {
        checker.on_write(7, EPOCH, write, NEVER_EXPIRES);
    }

    assert!(checker.check_delivery(0, &early).is_ok());
    assert!(
        checker.check_delivery(0, &late).is_ok(),
        "the writer has restarted with lower versions"
    );
    assert!(
        checker.check_delivery(0, &other_writers_record).is_ok(),
        "each writer has its own register"
    );

    assert!(checker.check_delivery(1, &late).is_ok());
    assert!(checker.check_delivery(1, &early).is_err());

    // A writer whose clock went back uses an epoch below the one that others know.
    let regressed = record(StateType::CONNTRACK, "b", 1);
    checker.on_write(8, EPOCH - 1, &regressed, NEVER_EXPIRES);
    assert!(checker.check_delivery(2, &regressed).is_ok());
    assert!(
        checker.check_delivery(2, &late).is_ok(),
        "the record is from a later epoch"
    );
    assert!(
        checker.check_delivery(2, &late).is_err(),
        "the record is applied twice"
    );
    assert!(
        checker.check_delivery(2, &regressed).is_err(),
        "the writer has not passed that epoch"
    );

    checker.on_own_claim(8, &id("b"), (EPOCH + 1, 0));
    assert!(
        checker.check_delivery(2, &regressed).is_ok(),
        "the record was republished in a later epoch"
    );

    assert!(checker.check_delivery(3, &late).is_ok());
    assert!(
        checker.check_delivery(3, &early).is_err(),
        "both records are from the same epoch"
    );
}

#[test]
fn a_record_that_nobody_wrote_is_detected() {
    let mut checker = Checker::default();
    let written = record(StateType::DRAIN, "a", 1);
    checker.on_write(WRITER, EPOCH, &written, NEVER_EXPIRES);

    assert!(checker.check_delivery(0, &written).is_ok());

    let changes: [fn(&mut SyncableState); 4] = [
        |record| record.source_node = id("b"),
        |record| record.value = Value::encode("other").unwrap(),
        |record| record.key = "x".into(),
        |record| record.deleted = true,
    ];
    for change in changes {
        let mut record = written.clone();
        record.version = 2;
        change(&mut record);
        assert!(checker.check_delivery(0, &record).is_err(), "{record:?}");
    }

    let mut removed = written;
    removed.version = 3;
    removed.deleted = true;
    checker.on_remove(WRITER, EPOCH, (&StateType::DRAIN, "k", &id("a")));

    assert!(checker.check_delivery(0, &removed).is_ok());
}

#[test]
fn a_record_that_comes_back_to_its_writer_is_detected() {
    let mut checker = Checker::default();
    let written = record(StateType::DRAIN, "me", 1);
    checker.on_write(WRITER, EPOCH, &written, NEVER_EXPIRES);

    assert!(checker.check_delivery(WRITER, &written).is_err());
    assert!(
        checker.check_delivery(WRITER + 1, &written).is_ok(),
        "the record is new to a later process of the writer's node"
    );
}

#[test]
fn an_incarnation_that_was_never_claimed_is_detected() {
    let mut checker = Checker::default();
    checker.on_own_claim(WRITER, &id("a"), (5, 2));

    assert!(checker.check_incarnation(0, &id("a"), (5, 2)).is_ok());
    assert!(checker.check_incarnation(1, &id("a"), (5, 3)).is_err());
}

#[test]
fn an_unbounded_queue_is_detected() {
    assert!(Checker::check_queues(&[("pings", 1_000), ("exchanges", 16)]).is_ok());
    assert!(Checker::check_queues(&[("pings", 1_001)]).is_err());
    assert!(Checker::check_queues(&[("pings", 1), ("exchanges", 17)]).is_err());
}

fn emit(checker: &mut Checker, kind: EventKind) -> Result<(), String> {
    let event = ClusterEvent::new(kind, Some(id("a")), UNIX_EPOCH, EventData::None);
    checker.check_event(0, &id("me"), &event)
}

/// Whether the checker accepts all these events about the member `a`, in order.
fn accepts_all(checker: &mut Checker, kinds: &[EventKind]) -> bool {
    kinds.iter().all(|kind| emit(checker, *kind).is_ok())
}

#[test]
fn a_left_member_declared_dead_is_detected() {
    let sequence = [EventKind::NodeJoin, EventKind::NodeSuspect];
    let mut checker = Checker::default();
    assert!(accepts_all(&mut checker, &sequence));

    checker.on_leave(&id("a"));
    assert!(emit(&mut checker, EventKind::NodeDead).is_err());

    checker.on_restart(&id("a"));
    assert!(emit(&mut checker, EventKind::NodeDead).is_ok());
}

#[test]
fn events_out_of_order_are_detected() {
    use EventKind::{NodeAlive, NodeDead, NodeJoin, NodeLeave, NodeSuspect, NodeUpdate};

    let legal: [&[EventKind]; 4] = [
        &[
            NodeJoin,
            NodeUpdate,
            NodeSuspect,
            NodeAlive,
            NodeSuspect,
            NodeDead,
            NodeJoin,
        ],
        &[NodeJoin, NodeLeave, NodeJoin],
        &[NodeJoin, NodeSuspect, NodeDead, NodeLeave],
        &[NodeLeave, NodeJoin],
    ];
    for sequence in legal {
        let mut checker = Checker::default();
        assert!(accepts_all(&mut checker, sequence), "{sequence:?}");
    }

    let illegal: [&[EventKind]; 7] = [
        &[NodeDead],
        &[NodeUpdate],
        &[NodeJoin, NodeJoin],
        &[NodeJoin, NodeDead],
        &[NodeJoin, NodeAlive],
        &[NodeJoin, NodeLeave, NodeLeave],
        &[NodeJoin, NodeLeave, NodeSuspect],
    ];
    for sequence in illegal {
        let mut checker = Checker::default();
        let (last, prefix) = sequence.split_last().unwrap();
        assert!(accepts_all(&mut checker, prefix), "{sequence:?}");
        assert!(emit(&mut checker, *last).is_err(), "{sequence:?}");
    }

    let mut checker = Checker::default();
    assert!(emit(&mut checker, NodeJoin).is_ok());
    checker.on_forget(&id("a"));
    assert!(
        emit(&mut checker, NodeJoin).is_ok(),
        "a forgotten node is new again"
    );
}

#[test]
fn overdue_timers_and_endless_loops_are_detected() {
    assert!(Checker::check_timers(Some(11), 10).is_ok());
    assert!(Checker::check_timers(None, 10).is_ok());
    assert!(Checker::check_timers(Some(10), 10).is_err());

    let mut checker = Checker::default();
    assert!((0..STEPS_PER_INSTANT_MAX).all(|_| checker.check_step(5).is_ok()));
    assert!(checker.check_step(5).is_err());
    assert!(checker.check_step(6).is_ok());

    assert!(Checker::check_output_count(OUTPUTS_PER_INPUT_MAX).is_ok());
    assert!(Checker::check_output_count(OUTPUTS_PER_INPUT_MAX + 1).is_err());

    assert!(Checker::check_queued_frames(FRAMES_WAITING_MAX).is_ok());
    assert!(Checker::check_queued_frames(FRAMES_WAITING_MAX + 1).is_err());
}

/// The views of two nodes that agree that both are alive, that `dead` crashed and that `gone` left.
fn agreeing_views() -> (Vec<NodeSnapshot>, Checker, BTreeSet<NodeId>) {
    let mut checker = Checker::default();
    checker.on_crash(&id("dead"), 1);
    checker.on_leave(&id("gone"));

    // Each member has a status, an epoch and an incarnation.
    let members = BTreeMap::from([
        (id("a"), (NodeStatus::Alive, 1, 0)),
        (id("b"), (NodeStatus::Alive, 1, 0)),
        (id("dead"), (NodeStatus::Dead, 1, 0)),
        (id("gone"), (NodeStatus::Left, 1, 1)),
    ]);
    let record_key = (StateType::DRAIN, "k".into(), id("a"));
    let version = 1;
    let value = vec![1];
    let states = BTreeMap::from([(record_key, (version, value))]);
    let views = Vec::from(["a", "b"].map(|observer| NodeSnapshot {
        observer: observer.into(),
        members: members.clone(),
        states: states.clone(),
    }));

    let live = BTreeSet::from([id("a"), id("b")]);
    (views, checker, live)
}

#[test]
fn equal_views_agree() {
    let (views, checker, live) = agreeing_views();
    assert_eq!(disagreement(&views, &checker, &live), None);
}

#[test]
fn a_node_whose_last_epoch_went_unnoticed_may_still_show_as_left() {
    let (mut views, mut checker, live) = agreeing_views();
    checker.on_crash(&id("gone"), 2);
    assert_eq!(disagreement(&views, &checker, &live), None);

    let members = &mut views[0].members;
    members.insert(id("gone"), (NodeStatus::Dead, 2, 0));
    assert!(
        disagreement(&views, &checker, &live).is_some(),
        "only one node knows of the last epoch"
    );
}

#[test]
fn every_difference_between_views_is_detected() {
    let mutations: [fn(&mut NodeSnapshot); 9] = [
        |view| _ = view.members.insert(id("dead"), (NodeStatus::Left, 1, 1)),
        |view| _ = view.members.insert(id("a"), (NodeStatus::Suspect, 1, 0)),
        |view| _ = view.members.insert(id("a"), (NodeStatus::Alive, 1, 1)),
        |view| _ = view.members.insert(id("a"), (NodeStatus::Alive, 2, 0)),
        |view| _ = view.members.remove(&id("a")),
        |view| _ = view.members.insert(id("dead"), (NodeStatus::Alive, 1, 0)),
        |view| _ = view.members.insert(id("gone"), (NodeStatus::Dead, 1, 1)),
        |view| view.states.clear(),
        |view| {
            for (version, _) in view.states.values_mut() {
                *version += 1;
            }
        },
    ];

    for (index, mutate) in mutations.iter().enumerate() {
        let (mut views, checker, live) = agreeing_views();
        mutate(&mut views[1]);

        assert!(
            disagreement(&views, &checker, &live).is_some(),
            "mutation {index} was not detected"
        );
    }
}

/// A checker for a world in which the adversary sends these kinds of lies.
fn checker_with_adversary(signed: &Signed, lies: &[Lie]) -> Checker {
    let mut checker = Checker::default();
    let lies = lies.iter().copied().collect();
    checker.set_adversary(&id(ADVERSARY), signed, &lies, super::secs(30));
    checker
}

#[test]
fn an_honest_node_that_a_lie_makes_dead_or_left_is_detected() {
    for kind in [EventKind::NodeDead, EventKind::NodeLeave] {
        let mut checker = checker_with_adversary(&Signed::None, &[]);
        let sequence = [EventKind::NodeJoin, EventKind::NodeSuspect];
        assert!(accepts_all(&mut checker, &sequence));
        assert!(emit(&mut checker, kind).is_err(), "{kind:?}");

        checker.on_leave(&id("a"));
        assert!(
            emit(&mut checker, EventKind::NodeLeave).is_ok(),
            "the member has really left"
        );
    }

    let mut checker = checker_with_adversary(&Signed::None, &[]);
    for kind in [
        EventKind::NodeJoin,
        EventKind::NodeSuspect,
        EventKind::NodeDead,
    ] {
        let event = ClusterEvent::new(kind, Some(id(ADVERSARY)), UNIX_EPOCH, EventData::None);
        assert!(
            checker.check_event(0, &id("me"), &event).is_ok(),
            "any event about the adversary is accepted"
        );
    }
}

#[test]
fn a_connection_that_one_honest_node_closes_to_another_is_detected() {
    let checker = checker_with_adversary(&Signed::None, &[]);

    let to_adversary =
        checker.check_close(&id(ADVERSARY), CloseCode::PROTOCOL_VIOLATION, "nonsense");
    assert!(to_adversary.is_ok());

    let to_honest = checker.check_close(&id("a"), CloseCode::PROTOCOL_VIOLATION, "nonsense");
    assert!(to_honest.is_err());

    let ordinary = Checker::default().check_close(&id("a"), CloseCode::UNSPECIFIED, "forgotten");
    assert!(ordinary.is_ok());
}

#[test]
fn a_member_invented_by_an_adversary_is_detected() {
    let mut checker = checker_with_adversary(&Signed::None, &[]);
    assert!(checker.check_incarnation(0, &id("ghost"), (5, 0)).is_err());

    checker.on_signed_claim(&id(ADVERSARY), (5, 1));
    assert!(
        checker.check_incarnation(0, &id(ADVERSARY), (5, 1)).is_ok(),
        "the adversary has signed this claim"
    );
    assert!(
        checker
            .check_incarnation(0, &id(ADVERSARY), (5, 2))
            .is_err()
    );
}

#[test]
fn a_deleted_record_reappears_only_with_an_adversary_and_after_its_tombstone_is_collected() {
    let before_collection = apply_after_removal(checker_with_adversary(&Signed::All, &[]), 29);
    assert!(before_collection.is_err());

    let after_collection = apply_after_removal(checker_with_adversary(&Signed::All, &[]), 30);
    assert!(
        after_collection.is_ok(),
        "the adversary may have retained the record"
    );

    let without_adversary = apply_after_removal(Checker::default(), 3_600);
    assert!(without_adversary.is_err());
}

/// Writes and removes a record, and applies it again `seconds` later.
fn apply_after_removal(mut checker: Checker, seconds: u64) -> Result<(), String> {
    let written = record(StateType::DRAIN, "a", 1);
    checker.on_write(WRITER, EPOCH, &written, NEVER_EXPIRES);
    checker.check_delivery(0, &written).unwrap();
    checker.on_remove(WRITER, EPOCH, (&StateType::DRAIN, "k", &id("a")));

    let now = micros(super::secs(seconds));
    checker.check_step(now).unwrap();
    checker.check_delivery(0, &written)
}

#[test]
fn a_record_altered_by_an_adversary_is_detected_if_records_are_signed() {
    let written = record(StateType::DRAIN, "a", 1);
    let mut altered = written.clone();
    altered.value = Value::encode("lies").unwrap();
    let mut tombstone = written.clone();
    tombstone.value = Value::NIL;
    tombstone.deleted = true;

    let checker = checker_with_adversary(&Signed::All, &[Lie::Bygone]);
    assert!(apply_instead(&written, &altered, checker).is_err());

    let checker = checker_with_adversary(&Signed::None, &[]);
    let result = apply_instead(&written, &altered, checker);
    assert!(
        result.is_ok(),
        "changes to unsigned records are undetectable"
    );

    let checker = checker_with_adversary(&Signed::All, &[]);
    assert!(apply_instead(&written, &tombstone, checker).is_err());

    let checker = checker_with_adversary(&Signed::All, &[Lie::Bygone]);
    let result = apply_instead(&written, &tombstone, checker);
    assert!(result.is_ok(), "any member may report an old deletion");

    let mut adversary_record = altered;
    adversary_record.source_node = id(ADVERSARY);
    let checker = checker_with_adversary(&Signed::All, &[]);
    let result = apply_instead(&written, &adversary_record, checker);
    assert!(result.is_ok(), "the adversary may write its own records");
}

/// Writes one record, and applies another in its place.
fn apply_instead(
    written: &SyncableState,
    applied: &SyncableState,
    mut checker: Checker,
) -> Result<(), String> {
    checker.on_write(WRITER, EPOCH, written, NEVER_EXPIRES);
    checker.check_delivery(0, applied)
}

#[test]
fn an_undelivered_write_is_detected() {
    let genuine = true;
    let forged = false;
    let mut arrivals = Arrivals::default();
    let [first, second] = [5, 8].map(|version| record(StateType::CONNTRACK, "a", version));
    arrivals.on_write(100, &first);

    assert_eq!(arrivals.pop_written_by(99), None);
    let write = arrivals.pop_written_by(100).unwrap();
    assert_eq!(arrivals.delivered_at(0, &write), None);

    arrivals.on_delivery(150, 0, &record(StateType::CONNTRACK, "b", 9), genuine);
    arrivals.on_delivery(150, 0, &second, forged);
    assert_eq!(
        arrivals.delivered_at(0, &write),
        None,
        "one record is from another writer, and the other is forged"
    );

    arrivals.on_delivery(160, 0, &second, genuine);
    assert_eq!(arrivals.delivered_at(0, &write), Some(160));
    assert_eq!(arrivals.delivered_at(1, &write), None);

    arrivals.on_write(200, &record(StateType::DRAIN, "a", 5));
    let write = arrivals.pop_written_by(200).unwrap();
    arrivals.on_delivery(210, 0, &record(StateType::DRAIN, "b", 4), genuine);
    assert_eq!(arrivals.delivered_at(0, &write), None);

    arrivals.on_delivery(220, 0, &record(StateType::DRAIN, "b", 5), forged);
    assert_eq!(
        arrivals.delivered_at(0, &write),
        Some(220),
        "a record that wins has superseded the write"
    );
}
