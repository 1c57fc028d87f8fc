//! The rules of the table of drains.

use std::sync::{Arc, atomic::Ordering::SeqCst};

use super::{
    TableInputs as _,
    model::id,
    rules::{but, live, order, put, quiet, secs},
};
use crate::{
    StateChange, StateType, Value,
    lb::{
        drain::{Drain, DrainLogic, DrainRules, DrainState},
        live_nodes::{Live, Liveness, Moment, Sight},
    },
    types::drain_key::name_of,
};

/// A table of drains at `n0`, of three nodes.
fn drains() -> DrainLogic {
    let mut table = DrainLogic::new(id(0), DrainRules::default());
    table.begin_reading(true, Moment::ZERO);
    table.set_live(live(0, 3), Moment::ZERO, &mut quiet());
    table
}

fn given(number: usize, version: u64) -> StateChange {
    let drain = Value::encode(&Drain::new("web", "alice", "")).unwrap();
    put(StateType::DRAIN, &order("b", number), drain, version, 1)
}

fn state(table: &DrainLogic) -> DrainState {
    table.view("b").map(|view| view.state).unwrap_or_default()
}

/// Applies a node's completion of an order.
fn done(number: usize, node: usize, version: u64) -> StateChange {
    #[derive(serde::Serialize)]
    struct Progress {
        order: Option<String>,
        open: u64,
        done: bool,
        apart: bool,
    }
    let order = Some(name_of((number as u64, 0)));
    let value = Value::encode(&Progress {
        order,
        open: 0,
        done: true,
        apart: false,
    })
    .unwrap();
    put(StateType::DRAIN_PROGRESS, "b", value, version, node)
}

#[test]
fn drained_is_only_what_all_live_nodes_have_said_of_an_order_in_force() {
    let mut table = drains();
    table.on_change(&given(1, 1), 0, Moment::ZERO, &mut quiet());
    assert_eq!(state(&table), DrainState::Draining);
    table.on_change(&done(1, 1, 2), 0, Moment::ZERO, &mut quiet());
    // Of an order that is not in force.
    table.on_change(&done(9, 2, 3), 0, Moment::ZERO, &mut quiet());
    assert!(table.advance("b", 0, true, &mut quiet()));
    assert_eq!(table.view("b").unwrap().waiting_for, [id(2)].into());
    table.on_change(&done(1, 2, 4), 0, Moment::ZERO, &mut quiet());
    assert_eq!(state(&table), DrainState::Drained);
    // A newcomer has to say so too, and so has one that has vanished, for a minute. Who has left
    // need not.
    let all = live(0, 4);
    table.set_live(Arc::clone(&all), Moment::ZERO, &mut quiet());
    assert_eq!(state(&table), DrainState::Draining);
    for (liveness, is_recent, then) in [
        (Liveness::Left, true, DrainState::Drained),
        (Liveness::Dead, true, DrainState::Draining),
        (Liveness::Dead, false, DrainState::Drained),
        (Liveness::Unreachable, true, DrainState::Draining),
        (Liveness::Unreachable, false, DrainState::Drained),
    ] {
        table.set_live(
            but(&all, &[3], liveness, is_recent),
            Moment::ZERO,
            &mut quiet(),
        );
        assert_eq!(state(&table), then, "{liveness:?} {is_recent}");
        let missing = table
            .view("b")
            .unwrap()
            .nodes
            .get(&id(3))
            .is_some_and(|node| node.is_missing);
        assert_eq!(missing, then == DrainState::Draining);
    }
    let joining = Live {
        sight: Sight::Joining,
        ..Live::clone(&live(0, 1))
    };
    table.set_live(Arc::new(joining), Moment::ZERO, &mut quiet());
    assert_eq!(state(&table), DrainState::Draining, "others may be there");
}

#[test]
fn a_node_that_does_not_have_a_target_says_so_after_a_minute() {
    let answer = |act: &dyn Fn(&mut DrainLogic, u64)| {
        let mut table = drains();
        table.on_change(&given(1, 1), 0, Moment::ZERO, &mut quiet());
        for now in 0..=60 {
            act(&mut table, now);
            table.handle_timeout(secs(now), &mut quiet());
        }
        table.view("b").unwrap().nodes[&id(0)].serves
    };
    let ask = |table: &DrainLogic| {
        table
            .asked()
            .look("b", |asked| asked.unwrap().store(true, SeqCst));
    };
    assert!(!answer(&|_, _| ()), "its program has never asked for it");
    assert!(
        !answer(&|table, now| if now == 1 {
            ask(table);
        }),
        "somebody has looked at the drain"
    );
    assert!(answer(&|table, _| ask(table)), "its requests ask");
    assert!(answer(&|table, now| if now == 1 {
        assert!(table.advance("b", 7, false, &mut quiet()));
    }));
    assert!(answer(&|table, now| if now == 1 {
        table.set_apart("b", false, &mut quiet());
    }));
    let mut late = drains();
    late.on_change(&given(1, 1), 0, Moment::ZERO, &mut quiet());
    (0..=60).for_each(|now| late.handle_timeout(secs(now), &mut quiet()));
    assert!(late.advance("b", 7, false, &mut quiet()));
    assert!(
        late.view("b").unwrap().waiting_for.contains(&id(0)),
        "it has it after all"
    );
}

#[test]
fn completion_stays_valid_while_the_target_drains_without_a_break() {
    let mut table = drains();
    table.set_live(live(0, 1), Moment::ZERO, &mut quiet());
    table.on_change(&given(1, 1), 0, Moment::ZERO, &mut quiet());
    assert!(table.advance("b", 0, true, &mut quiet()));
    let gone = |number| {
        let StateChange::Put { new, .. } = given(number, 1) else {
            panic!("it is one")
        };
        StateChange::Removed { old: new }
    };
    table.on_change(&given(2, 2), 0, Moment::ZERO, &mut quiet());
    table.on_change(&gone(1), 0, Moment::ZERO, &mut quiet());
    assert_eq!(
        state(&table),
        DrainState::Drained,
        "another order took its place"
    );
    table.on_change(&gone(2), 0, Moment::ZERO, &mut quiet());
    assert_eq!(state(&table), DrainState::Active);
    table.on_change(&given(3, 3), 0, Moment::ZERO, &mut quiet());
    assert_eq!(state(&table), DrainState::Draining, "it served in between");
}

#[test]
fn a_report_on_balancers_that_a_full_read_lacks_no_longer_counts() {
    let mut table = drains();
    table.set_live(
        but(&live(0, 2), &[1], Liveness::Left, true),
        Moment::ZERO,
        &mut quiet(),
    );
    let outlasts = Value::encode(&serde_json::json!({ "outlasts": true })).unwrap();
    let report = put(StateType::DRAIN_PROGRESS, "#balancers", outlasts, 2, 1);
    table.on_change(&given(1, 1), 0, Moment::ZERO, &mut quiet());
    table.on_change(&report, 0, Moment::ZERO, &mut quiet());
    assert_eq!(table.view("b").unwrap().waiting_for, [id(0), id(1)].into());

    table.begin_reading(false, Moment::ZERO);
    table.on_change(&given(1, 1), 0, Moment::ZERO, &mut quiet());
    table.end_reading(Moment::ZERO, &mut quiet());
    assert_eq!(table.view("b").unwrap().waiting_for, [id(0)].into());
}
