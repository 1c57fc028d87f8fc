//! Drops the per-node records of a node that an operator has forgotten. No other node can remove
//! them.
//!
//! The order is a record, so absent nodes get it too. While the order lasts and its node is not a
//! member, the node's vector entries are removed and refused. That deletes nothing at the writer:
//! if it returns with its records, push-pull spreads them again.
//!
//! The record of the node's balancers is shared, so it is emptied by an ordinary write.

use crate::proto::{Members, Protocol, Store};
use crate::types::known_node::KnownNode;
use crate::wire::TypeName;
use crate::{
    Error, NodeId,
    types::{
        built_in::BuiltIn,
        state::{Options, StateType, Value},
    },
};

static ORDER_TYPE: StateType = BuiltIn::Forget.state_type();
/// The prefix of the node's id in a key. No id has a slash, so no bare id is such a key.
const KEY_PREFIX: &str = "records/";

/// The names of the types to drop, each with the node's last epoch in it.
type LastEpochs = Vec<(String, u64)>;

/// Whether a node is not a member, but has left records that will not expire soon.
pub(super) fn has_leftover_records(core: &Protocol, node: &NodeId) -> bool {
    if !core.sync_state.is_synced() || core.cx.members.get(node).is_some() {
        return false;
    }

    let registers = core.store.long_lived_registers(node, core.cx.now);
    !registers.is_empty()
}

/// Whether drains know balancers of a node.
pub(super) fn has_balancers(store: &Store, node: &NodeId) -> bool {
    let Some((.., record)) = store.live_record(&KnownNode::TYPE, node.as_str()) else {
        return false;
    };

    let known = record.value.decode_compact::<KnownNode>();
    known.is_ok_and(|known| !known.balancers.is_empty())
}

/// Empties the record of a node's balancers, if it has any. A node that returns writes it again.
pub(super) fn drop_balancers(core: &mut Protocol, node: &NodeId) -> Result<(), Error> {
    if !has_balancers(&core.store, node) {
        return Ok(());
    }

    // An epoch is the wall time of a start, so this covers all runs so far.
    let now = core.cx.now;
    let value = Value::encode(&KnownNode::without_balancers(now.wall_ms))?;
    let options = Options {
        ttl: Some(KnownNode::TTL),
        urgent: true,
    };
    core.broadcast(&KnownNode::TYPE, node.as_str(), value, options, now)?;
    Ok(())
}

/// Orders all nodes to drop the permanent records of a node, if it has any.
pub(super) fn order_drop(core: &mut Protocol, node: &NodeId) -> Result<(), Error> {
    let now = core.cx.now;
    let last_epochs: LastEpochs = core.store.long_lived_registers(node, now);
    if last_epochs.is_empty() {
        return Ok(());
    }

    let options = Options {
        ttl: Some(core.cx.config.dead_node_reclaim),
        urgent: true,
    };
    let key = format!("{KEY_PREFIX}{node}");
    let value = Value::encode(&last_epochs)?;
    core.broadcast(&ORDER_TYPE, &key, value, options, now)?;

    apply_orders(core);
    Ok(())
}

/// Applies the orders. A node that is not synced does not know who is a member.
pub(in crate::proto) fn apply_orders(core: &mut Protocol) {
    if !core.sync_state.is_synced() {
        return;
    }

    let keys = core
        .store
        .live_records(&ORDER_TYPE)
        .map(|(order, _)| order.key);
    let nodes: Vec<_> = keys.filter_map(|key| node_in_key(&key)).collect();

    for node in nodes {
        let last_epochs = order_for(&core.cx.members, &core.store, &node).unwrap_or_default();
        for (name, last_epoch) in last_epochs {
            let state_type = StateType::per_node(name);
            let dropped = core.store.remove_registers(&state_type, &node, last_epoch);
            core.emit_deleted(dropped);
        }
    }
}

/// The node that an order's key names; `None` if the key has another form.
fn node_in_key(key: &str) -> Option<NodeId> {
    let name = key.strip_prefix(KEY_PREFIX)?;
    NodeId::new(name).ok()
}

/// Whether an order covers a vector entry, which a peer that has not applied it yet must not bring
/// back.
pub(in crate::proto) fn is_dropped(
    core: &Protocol,
    type_name: &TypeName,
    source: &NodeId,
    epoch: u64,
) -> bool {
    if !type_name.per_node {
        return false;
    }

    let last_epochs = order_for(&core.cx.members, &core.store, source).unwrap_or_default();
    last_epochs
        .iter()
        .any(|(name, last_epoch)| *name == type_name.name && epoch <= *last_epoch)
}

/// The content of the order about a node; `None` if there is none, or the node is a member.
fn order_for(members: &Members, store: &Store, node: &NodeId) -> Option<LastEpochs> {
    if members.get(node).is_some() {
        return None;
    }

    let key = format!("{KEY_PREFIX}{node}");
    let (.., order) = store.live_record(&ORDER_TYPE, &key)?;
    order.value.decode_compact().ok()
}
