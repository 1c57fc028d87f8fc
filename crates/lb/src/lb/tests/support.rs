//! Builders of the members, records and tables that several test files need.

use std::{sync::Arc, time::Duration};

use phalanx_proto::types::{
    drain_key::{self, order_name},
    state::{StateChange, StateType, SyncableState, Value},
};
use serde::Serialize;

use super::{TableInputs as _, model::id};
use crate::lb::{
    conntrack::{Claim, ConntrackRules, Flow, FlowKey, Flows},
    health::Health,
    live_nodes::{LiveNode, LiveNodes, Liveness, MonoTime, SyncPhase},
    table::{Changes, TableLogic},
};

/// For `with_liveness`: the node's status has changed within the grace period.
pub(super) const RECENTLY: bool = true;
/// For `with_liveness`: the node's grace period has ended.
pub(super) const LONG_AGO: bool = false;
/// For `begin_reading`: the store has none of the table's earlier writes.
pub(super) const NEW_STORE: bool = true;
/// For `begin_reading`: the table has read this store before.
pub(super) const SAME_STORE: bool = false;
/// For a health table's `report`: one check is enough to change the report.
pub(super) const AFTER_ONE_CHECK: u32 = 1;

/// The shortest claim has 6 bytes, and at most 64 bytes of unknown fields may follow it.
pub(super) const OVERSIZED_CLAIM_LEN: usize = 6 + 64 + 1;

pub(super) const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

/// A collector of changes that the test does not read. The table computes them nevertheless.
pub(super) fn changes<V>() -> Changes<V> {
    let is_collecting = true;
    Changes::new(is_collecting)
}

pub(super) fn encode(value: &(impl Serialize + ?Sized)) -> Value {
    Value::encode(value).unwrap()
}

/// The view at node `local` of `count` nodes from `n0` on, all alive and without a zone.
pub(super) fn alive_nodes(local: usize, count: usize) -> Arc<LiveNodes> {
    nodes_with_zones(local, count, |_| None)
}

/// Like `alive_nodes`, spread over `zones` zones.
pub(super) fn zoned_nodes(local: usize, count: usize, zones: usize) -> Arc<LiveNodes> {
    nodes_with_zones(local, count, |number| Some(format!("z{}", number % zones)))
}

fn nodes_with_zones(
    local: usize,
    count: usize,
    zone: impl Fn(usize) -> Option<String>,
) -> Arc<LiveNodes> {
    let nodes = (0..count)
        .map(|number| (id(number), LiveNode::alive(zone(number))))
        .collect();

    Arc::new(LiveNodes {
        local_node: id(local),
        nodes,
        phase: SyncPhase::Synced,
    })
}

/// A copy with a different liveness for some nodes.
pub(super) fn with_liveness(
    live: &LiveNodes,
    nodes: &[usize],
    liveness: Liveness,
    is_recent: bool,
) -> Arc<LiveNodes> {
    let mut live = live.clone();
    for number in nodes {
        let peer = live.nodes.get_mut(&id(*number)).unwrap();
        peer.liveness = liveness;
        peer.is_recent = is_recent;
    }
    Arc::new(live)
}

/// The arrival of a record that node `source` has written.
pub(super) fn put(
    state_type: StateType,
    key: &str,
    value: Value,
    version: u64,
    source: usize,
) -> StateChange {
    StateChange::Put {
        new: SyncableState::new(state_type, key, value, version, id(source)),
        old: None,
    }
}

pub(super) fn put_health(
    target: &str,
    health: &Health,
    version: u64,
    source: usize,
) -> StateChange {
    put(StateType::HEALTH, target, encode(health), version, source)
}

pub(super) fn put_claim(
    flow_number: u16,
    claim: &Claim,
    version: u64,
    source: usize,
) -> StateChange {
    let key = flow_key(flow_number).to_key();
    let value = claim.to_value().unwrap();
    put(StateType::CONNTRACK, &key, value, version, source)
}

/// The key of a drain order.
pub(super) fn order_key(target: &str, number: usize) -> String {
    drain_key::order_key(target, &order_name((number as u64, 0)))
}

/// A table of flows at `n0`, in a cluster of three nodes.
pub(super) fn flow_table(rules: ConntrackRules) -> Flows {
    let mut table = Flows::new(rules, id(0), Box::new(drop));
    table.begin_reading(NEW_STORE, MonoTime::ZERO);
    table.end_reading(MonoTime::ZERO, &mut changes());
    table.set_members(alive_nodes(0, 3));
    table
}

pub(super) fn flow_key(number: u16) -> FlowKey {
    let src = ([192, 0, 2, 1], number);
    let dst = ([203, 0, 113, 1], 443);
    FlowKey::tcp(src.into(), dst.into())
}

/// A claim on a new flow without a backend.
pub(super) fn open_claim(generation: u32) -> Claim {
    Claim {
        generation,
        closed: false,
        flow: Flow::new(None),
    }
}

/// The table's next timeout, unless it is after `end`.
pub(super) fn next_timeout_by(table: &impl TableLogic, end: MonoTime) -> Option<MonoTime> {
    table.next_timeout().filter(|timeout| *timeout <= end)
}
