//! Tests of the rules of circuit breakers. A node half-opens its breaker to send a *trial* request,
//! which shows whether the target has recovered.

use std::{sync::Arc, time::Duration};

use phalanx_proto::types::state::{StateChange, StateType, Value};

use super::{
    TableInputs as _,
    model::id,
    support::{
        LONG_AGO, NEW_STORE, alive_nodes, changes, encode, put, secs, with_liveness, zoned_nodes,
    },
};
use crate::lb::{
    circuit::{
        Breaker, CircuitRule,
        CircuitState::{self, Closed, HalfOpen, Open},
        CircuitViewRule,
    },
    live_nodes::{LiveNodes, Liveness, MonoTime},
    observations::Observations,
    table::TableLogic,
};

type CircuitTable = Observations<CircuitViewRule>;

/// A table at node `local`, in which the most severe breaker counts.
fn circuit_table(local: usize) -> CircuitTable {
    Observations::new(CircuitViewRule(CircuitRule::MostSevere), id(local))
}

fn breaker(state: CircuitState) -> Breaker {
    Breaker {
        state,
        error_rate: 0.5,
        period: secs(1),
        recovered: false,
    }
}

/// The arrival of a node's breaker for the target `b`.
fn put_breaker(state: CircuitState, version: u64, source: usize) -> StateChange {
    put_value(encode(&breaker(state)), version, source)
}

/// The arrival of a node's report that the target `b` has recovered.
fn put_recovery(version: u64, source: usize) -> StateChange {
    let recovery = Breaker {
        state: Closed,
        error_rate: 0.0,
        period: Duration::ZERO,
        recovered: true,
    };
    put_value(encode(&recovery), version, source)
}

fn put_value(value: Value, version: u64, source: usize) -> StateChange {
    put(StateType::CIRCUIT_BREAKER, "b", value, version, source)
}

fn state(table: &CircuitTable) -> CircuitState {
    table.view("b").map_or_default(|view| view.state)
}

/// The state in a cluster of four nodes after these reports, in this order.
fn combined_state(rule: CircuitRule, reports: &[(usize, CircuitState)]) -> CircuitState {
    let mut table = Observations::new(CircuitViewRule(rule), id(0));
    table.set_members(alive_nodes(0, 4));

    for (version, (node, state)) in (0..).zip(reports) {
        table.receive(&put_breaker(*state, version, *node));
    }
    state(&table)
}

#[test]
fn the_more_severe_of_two_breakers_counts_unless_the_later_one_is_a_trial() {
    let cases = [
        (Open, Closed, Open),
        (Closed, Open, Open),
        (HalfOpen, Closed, HalfOpen),
        (Closed, HalfOpen, HalfOpen),
        (HalfOpen, Open, Open),
        (Open, HalfOpen, HalfOpen),
    ];

    for (earlier, later, expected) in cases {
        for [first, second] in [[1, 2], [2, 1]] {
            let reports = [(first, earlier), (second, later)];
            assert_eq!(combined_state(CircuitRule::MostSevere, &reports), expected);
        }
    }
}

#[test]
fn a_circuit_opens_only_with_the_required_number_or_share_of_breakers() {
    let two = CircuitRule::AtLeast(2);
    assert_eq!(combined_state(two, &[(1, Open)]), Closed);
    assert_eq!(combined_state(two, &[(1, Open), (2, HalfOpen)]), HalfOpen);
    assert_eq!(combined_state(two, &[(1, Open), (2, Open)]), Open);

    let half = CircuitRule::Fraction(0.5);
    assert_eq!(combined_state(half, &[(1, Open)]), Closed, "one of four");
    let two_open = [(1, Open), (3, Open)];
    assert_eq!(combined_state(half, &two_open), Open, "two of four");
}

#[test]
fn a_late_record_does_not_reopen_an_expired_breaker() {
    let mut table = circuit_table(0);
    table.begin_reading(NEW_STORE, MonoTime::ZERO);
    let open = Breaker {
        period: secs(5),
        ..breaker(Open)
    };

    table.report("b", open.clone(), Some(secs(5)), &mut changes());
    let writes = table.take_writes(secs(1));
    assert_eq!(writes.len(), 1);
    assert_eq!(writes[0].options.ttl, Some(secs(4)));
    assert!(writes[0].options.urgent);

    table.handle_timeout(secs(5), &mut changes());
    assert!(table.view("b").is_none());

    table.receive_at(&put_breaker(Open, 1, 0), secs(5));
    assert!(table.view("b").is_none(), "the late record is ignored");

    // A late record does not reopen a closed breaker either.
    table.report("c", open, Some(secs(9)), &mut changes());
    table.withdraw("c", &mut changes());
    let value = encode(&breaker(Open));
    let late_record = put(StateType::CIRCUIT_BREAKER, "c", value, 2, 0);
    table.receive_at(&late_record, secs(6));
    assert!(table.view("c").is_none());

    let writes = table.take_writes(secs(6));
    let are_removals = writes.iter().all(|write| write.value.is_none());
    assert!(are_removals, "nothing but removals: {writes:?}");
}

#[test]
fn all_nodes_choose_the_same_prober_for_a_half_open_circuit() {
    let mut choices = Vec::new();
    for local in 0..9 {
        let mut table = circuit_table(local);
        table.set_members(alive_nodes(local, 9));
        table.receive(&put_breaker(HalfOpen, 1, 5));
        choices.push(table.view("b").unwrap().probers.clone());
    }

    for probers in &choices {
        assert_eq!(*probers, [id(5)], "{choices:?}");
    }
}

/// The state at the local node of `live` after `n5` has opened its breaker.
fn state_after_n5_opened(live: Arc<LiveNodes>) -> CircuitState {
    let rule = CircuitViewRule(CircuitRule::MostSevere);
    let mut table = Observations::new(rule, live.local_node.clone());
    table.receive(&put_breaker(Open, 1, 5));
    table.set_members(live);
    state(&table)
}

#[test]
fn a_circuit_is_open_only_in_its_zone_even_after_its_node_is_gone() {
    let states = [0, 1, 2].map(|local| state_after_n5_opened(zoned_nodes(local, 9, 3)));
    assert_eq!(states, [Closed, Closed, Open]);

    for liveness in [Liveness::Left, Liveness::Dead, Liveness::Unreachable] {
        let live = with_liveness(&zoned_nodes(2, 9, 3), &[5], liveness, LONG_AGO);
        assert_eq!(state_after_n5_opened(live), Open, "{liveness:?}");
    }

    let without_n5 = zoned_nodes(2, 5, 3);
    let state = state_after_n5_opened(without_n5);
    assert_eq!(state, Closed, "n5 was forgotten");
}

#[test]
fn the_node_that_half_opened_a_circuit_sends_the_trial() {
    // Another node may be idle, and would then never learn that the target has recovered.
    for node in 0..9 {
        let mut table = circuit_table(0);
        table.set_members(alive_nodes(0, 9));

        table.receive(&put_breaker(HalfOpen, 1, node));

        let view = table.view("b").unwrap();
        assert!(view.probers.contains(&id(node)), "n{node}");
    }
}

#[test]
fn a_successful_trial_closes_only_earlier_breakers() {
    let mut table = circuit_table(0);
    table.set_members(alive_nodes(0, 4));
    table.begin_reading(NEW_STORE, MonoTime::ZERO);

    table.report("b", breaker(HalfOpen), None, &mut changes());
    assert_eq!(table.take_writes(MonoTime::ZERO).len(), 1);

    table.receive(&put_breaker(HalfOpen, 3, 0));
    assert_eq!(state(&table), HalfOpen, "the local breaker has its version");
    table.receive(&put_breaker(HalfOpen, 4, 1));
    assert_eq!(state(&table), HalfOpen);

    table.receive(&put_recovery(5, 2));
    assert_eq!(state(&table), Closed);
    assert!(table.own("b").is_none(), "the local breaker is withdrawn");
    let writes = table.take_writes(MonoTime::ZERO);
    assert!(writes.iter().all(|write| write.value.is_none()));

    table.receive(&put_breaker(HalfOpen, 6, 3));
    assert_eq!(state(&table), HalfOpen, "a later breaker counts");

    table.receive(&put_breaker(Open, 2, 3));
    assert_eq!(state(&table), Closed, "an earlier open breaker is closed");

    table.receive(&put_breaker(Open, 7, 3));
    assert_eq!(state(&table), Open);
}

#[test]
fn a_late_change_of_an_earlier_breaker_does_not_close_one_that_opened_after_the_recovery() {
    let trial = put_breaker(HalfOpen, 3, 0);
    let old = trial.record().unwrap().clone();
    let late_changes = [
        StateChange::Removed { old: old.clone() },
        StateChange::Expired { old },
        trial.clone(),
    ];

    for late_change in late_changes {
        let mut table = circuit_table(0);
        table.set_members(alive_nodes(0, 4));
        table.begin_reading(NEW_STORE, MonoTime::ZERO);
        table.report("b", breaker(HalfOpen), None, &mut changes());
        table.receive(&trial);
        table.receive(&put_recovery(5, 2));
        assert_eq!(state(&table), Closed);

        table.report("b", breaker(Open), None, &mut changes());
        table.receive(&late_change);

        assert_eq!(state(&table), Open, "{late_change:?}");
    }
}

#[test]
fn an_invalid_error_rate_makes_a_peers_value_unreadable() {
    let mut table = circuit_table(0);
    table.set_members(alive_nodes(0, 3));
    table.receive(&put_breaker(Open, 1, 1));

    for (version, error_rate) in [(2, f64::NAN), (3, 7.0), (4, -0.5)] {
        let invalid = Breaker {
            error_rate,
            ..breaker(Open)
        };
        table.receive(&put_value(encode(&invalid), version, 1));
    }

    assert!(table.view("b").is_none());
    assert_eq!(table.unreadable(), 3);
}
