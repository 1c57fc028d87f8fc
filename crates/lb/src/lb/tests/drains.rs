//! Tests of the rules of the drain table.

use std::sync::{Arc, atomic::Ordering::SeqCst};

use phalanx_proto::types::{
    drain_key::order_name,
    known_node::KnownNode,
    state::{StateChange, StateType},
};

use super::{
    TableInputs as _,
    model::id,
    support::{
        LONG_AGO, NEW_STORE, RECENTLY, SAME_STORE, alive_nodes, changes, encode, order_key, put,
        secs, with_liveness,
    },
};
use crate::lb::{
    drain::{Drain, DrainLogic, DrainRules, DrainState},
    live_nodes::{LiveNodes, Liveness, MonoTime, SyncPhase},
    table::TableLogic as _,
};

/// For `report_progress`: whether the node has completed the drain.
const DONE: bool = true;
const NOT_DONE: bool = false;

/// A table of drains at `n0`, in a cluster of three nodes.
fn drain_table() -> DrainLogic {
    let mut table = DrainLogic::new(id(0), DrainRules::default());
    table.begin_reading(NEW_STORE, MonoTime::ZERO);
    table.set_members(alive_nodes(0, 3));
    table
}

/// The arrival of an order to drain the target `b`.
fn put_order(number: usize, version: u64) -> StateChange {
    let drain = encode(&Drain::new("web", "alice", ""));
    put(StateType::DRAIN, &order_key("b", number), drain, version, 1)
}

fn remove_order(number: usize) -> StateChange {
    let StateChange::Put { new, .. } = put_order(number, 1) else {
        panic!("`put_order` returns a put")
    };
    StateChange::Removed { old: new }
}

/// The arrival of a node's report that it has completed an order.
fn put_completion(number: usize, node: usize, version: u64) -> StateChange {
    #[derive(serde::Serialize)]
    struct Progress {
        order: Option<String>,
        open: u64,
        done: bool,
        apart: bool,
    }

    let progress = encode(&Progress {
        order: Some(order_name((number as u64, 0))),
        open: 0,
        done: true,
        apart: false,
    });
    put(StateType::DRAIN_PROGRESS, "b", progress, version, node)
}

fn state(table: &DrainLogic) -> DrainState {
    table.view("b").map_or_default(|view| view.state)
}

#[test]
fn a_target_is_drained_only_when_all_live_nodes_confirm_an_active_order() {
    let mut table = drain_table();
    table.receive(&put_order(1, 1));
    assert_eq!(state(&table), DrainState::Draining);

    // n2 reports on an order that is not active.
    table.receive(&put_completion(1, 1, 2));
    table.receive(&put_completion(9, 2, 3));
    assert!(table.report_progress("b", 0, DONE, &mut changes()));
    assert_eq!(table.view("b").unwrap().waiting_for, [id(2)].into());

    table.receive(&put_completion(1, 2, 4));
    assert_eq!(state(&table), DrainState::Drained);

    // A new member must confirm the drain too.
    let all_alive = alive_nodes(0, 4);
    table.set_members(Arc::clone(&all_alive));
    assert_eq!(state(&table), DrainState::Draining);

    // The drain waits for a member that has vanished, but not for one that has left.
    let cases = [
        (Liveness::Left, RECENTLY, DrainState::Drained),
        (Liveness::Dead, RECENTLY, DrainState::Draining),
        (Liveness::Dead, LONG_AGO, DrainState::Draining),
        (Liveness::Unreachable, RECENTLY, DrainState::Draining),
        (Liveness::Unreachable, LONG_AGO, DrainState::Draining),
    ];
    for (liveness, is_recent, expected) in cases {
        table.set_members(with_liveness(&all_alive, &[3], liveness, is_recent));
        assert_eq!(state(&table), expected, "{liveness:?} {is_recent}");

        let view = table.view("b").unwrap();
        let is_missing = view.nodes.get(&id(3)).is_some_and(|node| node.is_missing);
        assert_eq!(is_missing, expected == DrainState::Draining);
    }

    let joining = LiveNodes {
        phase: SyncPhase::Joining,
        ..LiveNodes::clone(&alive_nodes(0, 1))
    };
    table.set_members(Arc::new(joining));
    assert_eq!(
        state(&table),
        DrainState::Draining,
        "there may be unknown members"
    );
}

/// Whether `n0` reports that it serves a draining target, after a minute in which `each_second` is
/// called with the time in seconds.
fn serves_after_a_minute(each_second: impl Fn(&mut DrainLogic, u64)) -> bool {
    let mut table = drain_table();
    table.receive(&put_order(1, 1));

    for second in 0..=60 {
        each_second(&mut table, second);
        table.handle_timeout(secs(second), &mut changes());
    }
    table.view("b").unwrap().nodes[&id(0)].serves
}

/// Marks the target as queried, as the application does when it reads the target's state.
fn mark_queried(table: &DrainLogic) {
    let flags = table.query_flags();
    flags.with_view("b", |flag| flag.unwrap().store(true, SeqCst));
}

#[test]
fn a_node_that_does_not_serve_a_target_reports_that_after_a_minute() {
    let serves = serves_after_a_minute(|_, _| ());
    assert!(!serves, "the application never queried the target");

    let serves = serves_after_a_minute(|table, second| {
        if second == 1 {
            mark_queried(table);
        }
    });
    assert!(!serves, "a single query is not traffic");

    let serves = serves_after_a_minute(|table, _| mark_queried(table));
    assert!(serves, "requests keep querying the target");

    let serves = serves_after_a_minute(|table, second| {
        if second == 1 {
            assert!(table.report_progress("b", 7, NOT_DONE, &mut changes()));
        }
    });
    assert!(serves);

    let serves = serves_after_a_minute(|table, second| {
        if second == 1 {
            let is_unused = false;
            table.set_unused("b", is_unused, &mut changes());
        }
    });
    assert!(serves);

    // The node reports open requests only after the minute.
    let mut table = drain_table();
    table.receive(&put_order(1, 1));
    for second in 0..=60 {
        table.handle_timeout(secs(second), &mut changes());
    }
    assert!(table.report_progress("b", 7, NOT_DONE, &mut changes()));
    let view = table.view("b").unwrap();
    assert!(view.waiting_for.contains(&id(0)), "n0 serves the target");
}

#[test]
fn completion_stays_valid_while_the_target_drains_without_a_break() {
    let mut table = drain_table();
    table.set_members(alive_nodes(0, 1));
    table.receive(&put_order(1, 1));
    assert!(table.report_progress("b", 0, DONE, &mut changes()));

    table.receive(&put_order(2, 2));
    table.receive(&remove_order(1));
    assert_eq!(
        state(&table),
        DrainState::Drained,
        "another order has replaced the first"
    );

    table.receive(&remove_order(2));
    assert_eq!(state(&table), DrainState::Active);

    table.receive(&put_order(3, 3));
    assert_eq!(
        state(&table),
        DrainState::Draining,
        "the target served between the orders"
    );
}

#[test]
fn a_report_on_balancers_missing_from_a_full_read_no_longer_counts() {
    let mut table = drain_table();
    let n1_left = with_liveness(&alive_nodes(0, 2), &[1], Liveness::Left, RECENTLY);
    table.set_members(n1_left);

    let outlasts = encode(&serde_json::json!({ "outlasts": true }));
    let report = put(StateType::DRAIN_PROGRESS, "#balancers", outlasts, 2, 1);
    table.receive(&put_order(1, 1));
    table.receive(&report);
    assert_eq!(table.view("b").unwrap().waiting_for, [id(0), id(1)].into());

    table.begin_reading(SAME_STORE, MonoTime::ZERO);
    table.receive(&put_order(1, 1));
    table.end_reading(MonoTime::ZERO, &mut changes());
    assert_eq!(table.view("b").unwrap().waiting_for, [id(0)].into());
}

/// The arrival of a node's record of its balancers.
fn put_balancers(node: usize, names: &[&str]) -> StateChange {
    let record = KnownNode {
        balancers: names.iter().map(ToString::to_string).collect(),
        ..KnownNode::default()
    };
    put(KnownNode::TYPE, id(node).as_str(), encode(&record), 1, node)
}

/// The table of `n0` in a cluster of two. Only `n1` has yet to confirm a drain.
fn table_that_awaits_n1() -> DrainLogic {
    let mut table = drain_table();
    table.set_members(alive_nodes(0, 2));
    table.receive(&put_order(1, 1));
    table.report_progress("b", 0, DONE, &mut changes());
    table
}

#[test]
fn a_balancer_that_is_no_member_holds_up_drains_until_its_record_expires() {
    let mut table = table_that_awaits_n1();
    let known = put_balancers(1, &["haproxy"]);
    table.receive(&known);
    table.set_members(alive_nodes(0, 1));
    assert_eq!(table.view("b").unwrap().unconfirmed, [id(1)].into());
    assert_eq!(state(&table), DrainState::Draining);

    let old = known.record().unwrap().clone();
    table.receive(&StateChange::Expired { old });
    assert_eq!(state(&table), DrainState::Drained);
}

#[test]
fn a_closed_port_ends_the_wait_for_a_program_and_not_for_an_agent() {
    for (name, is_gone) in [("program", true), ("haproxy", false)] {
        let mut table = table_that_awaits_n1();
        table.receive(&put_balancers(1, &[name]));

        let dead = with_liveness(&alive_nodes(0, 2), &[1], Liveness::Dead, RECENTLY);
        let mut killed = LiveNodes::clone(&dead);
        killed.nodes.get_mut(&id(1)).unwrap().is_port_closed = true;
        table.set_members(Arc::new(killed));

        let writes = table.take_writes(MonoTime::ZERO);
        let tells_the_others = writes.iter().any(|write| write.key == id(1).as_str());
        assert_eq!(state(&table) == DrainState::Drained, is_gone, "{name}");
        assert_eq!(tells_the_others, is_gone, "{name}");
    }
}

#[test]
fn a_node_renews_its_record_of_thirty_days_every_hour() {
    let mut table = drain_table();
    let mut members = LiveNodes::clone(&alive_nodes(0, 1));
    members.nodes.get_mut(&id(0)).unwrap().epoch = 7;
    table.set_members(Arc::new(members));

    for hour in 1..3 {
        let writes = table.take_writes(MonoTime::ZERO);
        assert_eq!(writes.len(), 1);
        assert_eq!(writes[0].options.ttl, Some(secs(30 * 24 * 3_600)));

        let due = secs(hour * 3_600);
        assert_eq!(table.next_timeout(), Some(due));
        table.handle(&crate::lb::table::FeedInput::Timeout, due, &mut changes());
    }
}
