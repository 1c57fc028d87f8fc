//! Shared state through the core: refusals, and visibility after an owner's death.

use std::time::Duration;

use crate::{
    Error, EventKind, NodeStatus,
    proto::{Output, Protocol, store::lamport, testing::support::*},
    types::state::{Options, StateChange, StateType, SyncableState, Value},
    wire::message::{Held, RecordBatch, WireRecord, kind},
};

/// The number that matches a confirmation with its outcome.
const TICKET: u64 = 7;

fn value(number: u32) -> Value {
    Value::encode(&number).unwrap()
}

fn put(core: &mut Protocol, state_type: &StateType, key: &str, number: u32, ms: u64) {
    publish(core, state_type, key, &number, ms);
}

/// Delivers all messages that `from` has sent to `to`.
fn deliver(from: &mut Protocol, to: &mut Protocol, ms: u64) {
    for bytes in drain_sent_to(from, to.id().as_str()) {
        to.handle_message(from.id(), &bytes, at(ms));
    }
}

fn pair() -> (Protocol, Protocol) {
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    drain(&mut a);
    drain(&mut b);
    (a, b)
}

#[test]
fn a_broadcast_arrives_with_one_message_and_is_applied_once() {
    let (mut a, mut b) = pair();

    put(&mut b, &StateType::DRAIN, "x", 1, 10);
    deliver(&mut b, &mut a, 10);

    let outputs = drain(&mut a);
    let is_apply = |output: &&Output| matches!(output, Output::Apply(_));
    let is_put = |output: &&Output| matches!(output, Output::Change(StateChange::Put { .. }));
    assert_eq!(outputs.iter().filter(is_apply).count(), 1);
    assert_eq!(outputs.iter().filter(is_put).count(), 1);
    assert_eq!(a.get(&StateType::DRAIN, "x").unwrap().value, value(1));
    assert_eq!(a.remote_states(&StateType::DRAIN).len(), 1);
    assert_eq!(b.remote_states(&StateType::DRAIN).len(), 0);
}

#[test]
fn a_batch_with_one_bad_record_is_refused_entirely() {
    let (mut a, _) = pair();
    let bound = lamport::bound(WALL_MS);

    let batch = vec![route("x", 1, "a"), route("y", 1, "b")];
    let error = a.broadcast_many(batch, at(0)).unwrap_err();
    assert_eq!(
        error.to_string(),
        "record 1 of the batch (\"y\") names b as its source; a node writes only its own records (a)"
    );

    let batch = vec![route("x", 1, "a"), route("y", bound + 1, "a")];
    let error = a.broadcast_many(batch, at(0)).unwrap_err();
    assert!(
        matches!(error, Error::VersionTooHigh { bound: reported, .. } if reported == bound),
        "{error}"
    );
    assert_eq!(a.states(&"routes".into()), []);

    let batch = vec![route("x", 5, "a"), route("x", 4, "a"), route("y", 1, "a")];
    assert_eq!(a.broadcast_many(batch, at(0)).unwrap(), 2);
    assert_eq!(a.states(&"routes".into()).len(), 2);
}

fn route(key: &str, version: u64, source: &str) -> SyncableState {
    SyncableState::new("routes", key, value(1), version, id(source))
}

#[test]
fn an_owners_death_hides_its_health_and_circuit_records_but_not_its_orders() {
    let mut a = core("a");
    let mut b = core("b");
    let mut c = core("c");
    connect(&mut a, &mut b, at(0));
    connect(&mut a, &mut c, at(0));

    for state_type in [
        StateType::HEALTH,
        StateType::CIRCUIT_BREAKER,
        StateType::DRAIN,
        StateType::per_node("own"),
    ] {
        put(&mut b, &state_type, "x", 1, 1);
    }
    for ms in 1..8 {
        b.handle_timeout(at(ms));
        deliver(&mut b, &mut a, ms);
    }
    assert_eq!(a.states(&StateType::HEALTH).len(), 1);

    let mut removed_types = Vec::new();
    for ms in (10..40_000).step_by(10) {
        a.handle_timeout(at(ms));
        let outputs = drain(&mut a);
        for (to, bytes) in sent(&outputs) {
            if to.as_str() == "c" {
                c.handle_message(&id("a"), &bytes, at(ms));
                deliver(&mut c, &mut a, ms);
            }
        }

        for output in outputs {
            if let Output::Change(StateChange::Removed { old }) = output {
                removed_types.push(old.state_type.to_string());
            }
        }
    }

    assert_eq!(a.node(&id("b")).unwrap().status, NodeStatus::Dead);
    removed_types.sort();
    assert_eq!(removed_types, ["circuit-breaker", "health"]);
    assert_eq!(a.states(&StateType::HEALTH), []);
    assert_eq!(a.states(&StateType::DRAIN).len(), 1);
    assert_eq!(a.states(&StateType::per_node("own")).len(), 1);
}

#[test]
fn an_isolated_node_keeps_the_registers_of_the_lost_majority() {
    let mut a = core("a");
    let mut others: Vec<_> = ["b", "c", "d", "e"].into_iter().map(core).collect();
    for other in &mut others {
        connect(&mut a, other, at(0));
        put(other, &StateType::HEALTH, "x", 1, 1);
        for ms in 1..8 {
            other.handle_timeout(at(ms));
            deliver(other, &mut a, ms);
        }
    }
    assert_eq!(a.states(&StateType::HEALTH).len(), 4);

    // Only `e` answers; the other three are lost together.
    let e = &mut others[3];
    let mut isolation_events = 0;
    for ms in (10..60_000).step_by(10) {
        a.handle_timeout(at(ms));
        let outputs = drain(&mut a);
        isolation_events += event_nodes(&outputs, EventKind::IsolationSuspected).len();
        for (to, bytes) in sent(&outputs) {
            if to.as_str() == "e" {
                e.handle_message(&id("a"), &bytes, at(ms));
                deliver(e, &mut a, ms);
            }
        }
    }

    let dead = a
        .nodes()
        .values()
        .filter(|node| node.status == NodeStatus::Dead)
        .count();
    assert_eq!((dead, isolation_events), (3, 1));
    assert_eq!(a.states(&StateType::HEALTH).len(), 4);

    // With `b` back, a majority is reachable, so the two others count as really dead.
    receive_part(&mut a, "b", kind::HELD, &Held { ticket: 0 }, 60_001);
    assert_eq!(a.states(&StateType::HEALTH).len(), 2);
}

#[test]
fn an_overloaded_writer_is_refused_but_urgent_writes_pass() {
    let (mut a, _b) = pair();
    let big = Value::encode(&vec![7_u8; 200_000]).unwrap();

    let mut written = 0;
    let error = loop {
        let key = format!("k{written}");
        let options = Options::default();
        match a.broadcast(&"bulk".into(), &key, big.clone(), options, at(10)) {
            Ok(_) => written += 1,
            Err(error) => break error,
        }
        assert!(written < 1_000, "never refused");
    };

    let Error::Overloaded { limit, .. } = error else {
        panic!("{error}");
    };
    assert_eq!(limit, 16 * 1_024 * 1_024, "{error}");
    assert!(error.to_string().contains("slow down"));
    assert_eq!(a.states(&"bulk".into()).len(), written);

    let urgent = Options {
        urgent: true,
        ..Options::default()
    };
    a.broadcast(&StateType::DRAIN, "x", value(1), urgent, at(10))
        .unwrap();
}

#[test]
fn a_confirmation_waits_for_no_timer_even_if_its_poll_overtakes_the_record() {
    let (mut a, mut b) = pair();
    a.sync_state.set_synced();

    put(&mut a, &StateType::DRAIN, "x", 1, 10);
    a.confirm(
        &StateType::DRAIN,
        "x",
        Duration::from_secs(1),
        TICKET,
        at(10),
    );

    for (_, bytes) in sent(&drain(&mut a)).into_iter().rev() {
        b.handle_message(&id("a"), &bytes, at(10));
    }
    deliver(&mut b, &mut a, 10);

    let is_complete = drain(&mut a).iter().any(|output| match output {
        Output::Confirmed { holders, .. } => holders.confirmed.len() == 2,
        _ => false,
    });
    assert!(is_complete);
}

#[test]
fn a_confirmation_separates_members_that_have_the_record_miss_it_or_are_silent() {
    let (mut a, mut b) = pair();
    a.sync_state.set_synced();
    let mut c = core("c");
    let mut d = core("d");
    connect(&mut a, &mut c, at(0));
    connect(&mut a, &mut d, at(0));

    put(&mut a, &StateType::DRAIN, "x", 1, 10);
    let timeout = Duration::from_millis(300);
    a.confirm(&StateType::DRAIN, "x", timeout, TICKET, at(10));

    let mut outcome = None;
    for ms in 10..400 {
        a.handle_timeout(at(ms));
        let outputs = drain(&mut a);
        for (to, bytes) in sent(&outputs) {
            if to.as_str() == "b" {
                b.handle_message(&id("a"), &bytes, at(ms));
                deliver(&mut b, &mut a, ms);
            }

            // The record does not reach `d`, but the poll does.
            let is_poll = part_kinds(&bytes).contains(&kind::ASK_HELD);
            if to.as_str() == "d" && is_poll {
                d.handle_message(&id("a"), &bytes, at(ms));
                deliver(&mut d, &mut a, ms);
            }
        }

        for output in outputs {
            if let Output::Confirmed {
                ticket: TICKET,
                holders,
            } = output
            {
                outcome.get_or_insert((ms, holders));
            }
        }
    }

    let (ms, holders) = outcome.expect("the confirmation ends");
    assert_eq!(ms, 310);
    assert_eq!(holders.confirmed, [id("a"), id("b")].into());
    assert_eq!(holders.silent, [id("c")].into());
    assert_eq!(holders.lacking, [id("d")].into());
}

#[test]
fn a_record_expires_at_the_end_of_its_time_to_live() {
    let (mut a, _) = pair();
    let options = Options {
        ttl: Some(Duration::from_secs(2)),
        ..Options::default()
    };
    a.broadcast(&StateType::DRAIN, "x", value(1), options, at(10))
        .unwrap();

    a.handle_timeout(at(2_009));
    assert!(a.get(&StateType::DRAIN, "x").is_some());
    drain(&mut a);

    a.handle_timeout(at(2_010));
    assert!(a.get(&StateType::DRAIN, "x").is_none());
    let is_expiry = |output: &Output| matches!(output, Output::Change(StateChange::Expired { .. }));
    assert!(drain(&mut a).iter().any(is_expiry));
}

#[test]
fn foreign_records_under_this_nodes_id_raise_its_epoch() {
    let (mut a, mut b) = pair();
    put(&mut a, &StateType::HEALTH, "x", 1, 10);
    drain(&mut a);

    let forged_epoch = WALL_MS + 3_600_000;
    let records: Vec<WireRecord> = vec![WireRecord {
        seq: 1,
        key: "x".into(),
        version: 99,
        timestamp_ms: 0,
        deleted: false,
        ttl_ms: None,
        value: value(666).into_bytes(),
        proof: bytes::Bytes::new(),
    }];
    let state_type = (&StateType::HEALTH).into();
    let forged = RecordBatch {
        state_type,
        source: id("a"),
        epoch: forged_epoch,
        records,
        carried: Vec::new(),
    };
    a.handle_message(&id("b"), &message(kind::RECORDS, &forged), at(20));

    let epoch_step_max = 1_024;
    let raised_epochs = forged_epoch + 1..=forged_epoch + epoch_step_max;
    assert!(raised_epochs.contains(&a.local_node().epoch));
    assert_eq!(a.counters().impersonations, 1);
    assert_eq!(a.counters().epochs_begun, 1);
    assert_eq!(a.get(&StateType::HEALTH, "x").unwrap().value, value(1));

    let outputs = drain(&mut a);
    assert!(events(&outputs).contains(&(EventKind::NodeConflict, "a".into())));
    for (_, bytes) in sent(&outputs) {
        b.handle_message(&id("a"), &bytes, at(21));
    }
    for ms in 22..30 {
        a.handle_timeout(at(ms));
        deliver(&mut a, &mut b, ms);
    }
    assert_eq!(b.states(&StateType::HEALTH)[0].value, value(1));

    // The node does not follow an epoch that no clock allows.
    let forged = RecordBatch {
        epoch: u64::MAX,
        ..forged
    };
    a.handle_message(&id("b"), &message(kind::RECORDS, &forged), at(5_000));
    assert!(raised_epochs.contains(&a.local_node().epoch));
}

mod slow {
    use super::*;

    /// The dot must not become known without the record, or no peer would send it again.
    #[test]
    fn a_record_of_a_later_own_epoch_is_accepted_after_the_epoch_is_raised() {
        let mut a = core("a");
        let mut b = core("b");
        let mut c = core("c");
        connect(&mut a, &mut c, at(0));
        let record: WireRecord = WireRecord {
            seq: 1,
            key: "x".into(),
            version: 9,
            timestamp_ms: WALL_MS,
            deleted: false,
            ttl_ms: None,
            value: value(7).into_bytes(),
            proof: bytes::Bytes::new(),
        };

        // `a` stores the record and does not know `b`, as after an operator has had `b` forgotten.
        let epoch = WALL_MS + 5_000;
        let batch = RecordBatch {
            state_type: (&StateType::CONNTRACK).into(),
            source: id("b"),
            epoch,
            records: vec![record],
            carried: Vec::new(),
        };
        a.handle_message(&id("c"), &message(kind::RECORDS, &batch), at(1));

        connect(&mut a, &mut b, at(2));
        wire(&mut a, &mut b, &[]).run(3, 40_000);

        assert!(b.local_node().epoch > epoch, "{}", b.local_node().epoch);
        let (_, store_hash_of_a) = a.fingerprint();
        let (_, store_hash_of_b) = b.fingerprint();
        assert_eq!(store_hash_of_a, store_hash_of_b);
        for core in [&a, &b] {
            let known_dots = core.store.ranges(&StateType::CONNTRACK, &id("b"), epoch);
            let visible = core.states(&StateType::CONNTRACK);
            assert_eq!((known_dots.count(), visible.len()), (1, 1), "{}", core.id());
        }
    }
}
