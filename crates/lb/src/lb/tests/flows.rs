//! Tests of the rules of connection tracking.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use phalanx_proto::types::state::{StateChange, StateType};

use super::{
    TableInputs as _,
    model::{ModelCluster, id},
    support::{
        NEW_STORE, OVERSIZED_CLAIM_LEN, alive_nodes, changes, encode, flow_key, flow_table,
        next_timeout_by, open_claim, put, put_claim, secs,
    },
};
use crate::lb::{
    conntrack::{Claim, ConntrackRules, Flow, FlowKey, Flows, Handover},
    live_nodes::MonoTime,
    table::TableLogic,
};

type HandoverLog = Arc<Mutex<Vec<(FlowKey, Handover)>>>;

/// A table at `n0`, and the handovers that it publishes.
fn table_with_handover_log() -> (Flows, HandoverLog) {
    let log = HandoverLog::default();
    let recorded = Arc::clone(&log);
    let sink = Box::new(move |handovers: Vec<_>| recorded.lock().unwrap().extend(handovers));

    (Flows::new(ConntrackRules::default(), id(0), sink), log)
}

fn rules_without_min_age() -> ConntrackRules {
    ConntrackRules {
        min_age: Duration::ZERO,
        ..ConntrackRules::default()
    }
}

/// Inserts a new flow at time zero.
fn insert_flow(table: &mut Flows, number: u16) {
    let key = flow_key(number);
    table.insert(key, Flow::new(None), MonoTime::ZERO, &mut changes());
}

fn count_packet(flow: &mut Flow) {
    flow.packets += 1;
}

/// Runs all timers up to `end`, and returns the number of writes.
fn run_until(table: &mut Flows, end: MonoTime) -> usize {
    let mut write_count = 0;
    while let Some(now) = next_timeout_by(table, end) {
        table.handle_timeout(now, &mut changes());
        write_count += table.take_writes(now).len();
    }
    write_count
}

#[test]
fn a_flow_is_shared_once_old_or_busy_and_then_refreshed_rarely() {
    let mut table = flow_table(ConntrackRules {
        ttl: secs(60),
        min_age: secs(2),
        min_packets: 8,
        ..ConntrackRules::default()
    });
    for number in 0..100 {
        insert_flow(&mut table, number);
    }

    let ended_at = Duration::from_millis(500);
    for number in 0..97 {
        table.remove(&flow_key(number), ended_at, &mut changes());
    }

    let busy_key = flow_key(97);
    table.update(&busy_key, secs(1), &mut changes(), |flow| flow.packets = 8);
    let write_count = run_until(&mut table, Duration::from_millis(1_500));
    assert_eq!(write_count, 1, "only the busy flow is shared");

    let write_count = run_until(&mut table, secs(3));
    assert_eq!(write_count, 2, "the 97 flows that ended are never shared");

    // A thousand packets in one time to live cost a few writes.
    let mut write_count = 0;
    let packet_interval = Duration::from_millis(60);
    for packet in 0..1_000_u32 {
        let now = secs(3) + packet_interval * packet;
        write_count += run_until(&mut table, now);
        table.update(&busy_key, now, &mut changes(), count_packet);
    }
    assert!((2..=3).contains(&write_count), "{write_count}");

    // The two idle flows have expired meanwhile.
    assert_eq!(table.len(), 1);
}

#[test]
fn a_flow_that_ended_at_its_new_owner_does_not_come_back_through_the_old_one() {
    let rules = rules_without_min_age();
    let mut cluster = ModelCluster::new(3, move |node| Flows::new(rules, node, Box::new(drop)));
    cluster.detects_isolation = true;
    let key = flow_key(1);
    insert_flow(&mut cluster.nodes[2].logic, 1);
    cluster.repair();

    cluster.isolate(2);
    cluster.repair();

    let now = cluster.now;
    let owner = cluster.nodes[0].logic.view(&key).unwrap().owner;
    let owner_index = cluster
        .nodes
        .iter()
        .position(|node| node.id == owner)
        .unwrap();
    assert_ne!(owner_index, 2, "a survivor has taken the flow over");
    let owner_table = &mut cluster.nodes[owner_index].logic;
    assert!(owner_table.remove(&key, now, &mut changes()));
    cluster.repair();

    cluster.heal(2);
    cluster.repair();
    for node in &cluster.nodes {
        assert_eq!(node.logic.view(&key), None, "{}", node.id);
    }
}

#[test]
fn an_onlooker_does_not_take_over_its_own_flow() {
    let mut table = flow_table(ConntrackRules::default());
    let mut peers = Arc::into_inner(alive_nodes(0, 3)).unwrap();
    peers.nodes.remove(&id(0));
    table.set_members(Arc::new(peers));
    insert_flow(&mut table, 1);

    assert!(table.update(&flow_key(1), secs(1), &mut changes(), count_packet));

    assert_eq!(table.view(&flow_key(1)).unwrap().generation, 0);
}

#[test]
fn a_node_that_yields_a_flow_is_notified() {
    let (mut table, handovers) = table_with_handover_log();
    table.set_members(alive_nodes(0, 3));
    insert_flow(&mut table, 1);

    // n2 took the flow over at the same time, or receives its packets now.
    table.receive_at(&put_claim(1, &open_claim(1), 1, 2), secs(1));
    table.handle_timeout(secs(1), &mut changes());

    let expected = [(flow_key(1), Handover::Yielded { to: id(2) })];
    assert_eq!(*handovers.lock().unwrap(), expected);
}

/// Three nodes, of which `n1` has taken flow 1 over from `n0`. Only `n0` has heard of that.
pub(super) fn after_a_takeover_unknown_to_the_third_node() -> ModelCluster<Flows> {
    let rules = rules_without_min_age();
    let mut cluster = ModelCluster::new(3, move |node| Flows::new(rules, node, Box::new(drop)));
    let key = flow_key(1);
    insert_flow(&mut cluster.nodes[0].logic, 1);
    cluster.repair();

    let now = cluster.now;
    let new_owner = &mut cluster.nodes[1].logic;
    new_owner.route(&key, now, &mut changes(), count_packet);
    cluster.advance(secs(1));
    cluster.deliver_all(1, 0);
    assert_eq!(cluster.nodes[0].logic.view(&key).unwrap().owner, id(1));

    cluster
}

#[test]
fn a_third_node_keeps_a_flow_while_the_new_owners_claim_is_on_its_way() {
    let mut cluster = after_a_takeover_unknown_to_the_third_node();
    let key = flow_key(1);

    cluster.advance(secs(1));
    cluster.deliver_all(0, 2);
    assert!(cluster.nodes[2].logic.view(&key).is_some());

    // The old claim still goes long before it would expire.
    cluster.advance(secs(3));
    cluster.deliver_all(0, 2);
    assert_eq!(cluster.nodes[2].logic.view(&key), None);
}

#[test]
fn a_restarted_process_is_notified_of_its_own_flows() {
    let (mut table, handovers) = table_with_handover_log();
    table.begin_reading(NEW_STORE, MonoTime::ZERO);
    table.set_members(alive_nodes(0, 3));

    for (number, closed) in [(1, false), (2, true)] {
        let claim = Claim {
            closed,
            ..open_claim(1)
        };
        let change = put_claim(number, &claim, 1, 0);
        table.receive_at(&change, secs(1));
        table.receive_at(&change, secs(1)); // a duplicate causes no second notification
    }
    table.handle_timeout(secs(1), &mut changes());

    let handovers = handovers.lock().unwrap();
    let [(key, Handover::Taken { .. })] = &handovers[..] else {
        panic!("{handovers:?}");
    };
    assert_eq!(*key, flow_key(1));
}

/// The arrival of a claim that another table has written for a new flow.
fn put_from_peer(flow_number: u16, source: usize) -> StateChange {
    let mut peer_table = flow_table(rules_without_min_age());
    insert_flow(&mut peer_table, flow_number);
    peer_table.handle_timeout(secs(1), &mut changes());
    peer_table.handle_timeout(secs(2), &mut changes());

    let write = peer_table.take_writes(secs(2)).remove(0);
    let value = write.value.unwrap();
    put(StateType::CONNTRACK, &write.key, value, 1, source)
}

#[test]
fn flows_beyond_the_limit_per_source_are_skipped_and_counted() {
    let mut table = flow_table(ConntrackRules {
        max_per_source: 10,
        ..ConntrackRules::default()
    });

    for number in 0..15 {
        table.receive(&put_from_peer(number, 1));
    }
    table.receive(&put_from_peer(100, 2));

    assert_eq!(table.len(), 11);
    assert_eq!(table.counts.over_cap, 5);
}

#[test]
fn an_invalid_flow_is_skipped_and_counted() {
    let mut table = flow_table(ConntrackRules::default());
    let binary = |bytes: &[u8]| encode(serde_bytes::Bytes::new(bytes));
    let valid_key = flow_key(1).to_key();

    let unknown_flags = binary(&[0xff, 0, 0, 0, 0, 0]);
    let too_many_extra_bytes = binary(&[0; OVERSIZED_CLAIM_LEN]);
    let invalid_records = [
        ("no-flow", binary(&[0, 0, 0, 0, 0, 0])),
        (valid_key.as_str(), encode("text")),
        (valid_key.as_str(), binary(&[])),
        (valid_key.as_str(), unknown_flags),
        (valid_key.as_str(), too_many_extra_bytes),
    ];
    for (key, value) in invalid_records {
        table.receive(&put(StateType::CONNTRACK, key, value, 1, 1));
    }
    assert_eq!(table.len(), 0);
    assert_eq!(table.unreadable(), 5);

    let with_extra_bytes = binary(&[0, 0, 0, 0, 0, 0, 7, 7]);
    let change = put(StateType::CONNTRACK, &valid_key, with_extra_bytes, 1, 1);
    table.receive(&change);
    assert_eq!(table.len(), 1, "a later version's fields are accepted");
    assert_eq!(table.view(&flow_key(1)).unwrap().owner, id(1));
}
