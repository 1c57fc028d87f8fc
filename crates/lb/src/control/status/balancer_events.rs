//! Makes an event of each change of a balancer's condition, from the records of all nodes.

use std::collections::BTreeMap;

use phalanx_node::util::clock;
use phalanx_proto::{
    NodeId,
    internals::ValueInternals,
    types::{
        built_in::BuiltIn,
        state::{StateChange, SyncableState},
    },
};

use crate::{
    control::{
        Service,
        handlers::balancers::level_of,
        messages::{
            events::{EventDetail, EventRow},
            json::moment,
        },
        server::connection::next,
    },
    lb::{
        drain::balancer_report::{BalancerCondition, BalancerStatus},
        fleet::BalancerRecord,
    },
};

/// The last condition of each of a node's balancers, by name.
type Conditions = BTreeMap<String, BalancerCondition>;

/// Adds the events to the history until the socket closes.
pub(in crate::control) async fn record(service: &Service) {
    let history = &service.shared.control.history;
    let mut watches = [service.cluster().watch(&BuiltIn::Balancers.state_type())];
    let mut by_node = BTreeMap::<NodeId, Conditions>::new();

    loop {
        let change = tokio::select! {
            (_, change) = next(&mut watches) => change,
            () = service.stopped() => return,
        };

        match change {
            StateChange::Put { new, .. } => {
                let conditions = by_node.entry(new.source_node.clone()).or_default();
                let events = update(conditions, &new);

                // An old record does not tell when its conditions began.
                if new.timestamp >= history.started_at {
                    for event in events {
                        history.add(event);
                    }
                }
            }
            StateChange::Removed { old } | StateChange::Expired { old } => {
                by_node.remove(&old.source_node);
            }
            _ => {}
        }
    }
}

/// Replaces a node's conditions by those of its record, and returns an event for each change.
fn update(conditions: &mut Conditions, record: &SyncableState) -> Vec<EventRow> {
    let Ok(decoded) = record.value.decode_compact::<BalancerRecord>() else {
        return Vec::new();
    };
    conditions.retain(|name, _| decoded.balancers.contains_key(name));

    let mut events = Vec::new();
    for (name, status) in decoded.balancers {
        // The start of an agent is an event of its node, and says nothing of the balancer.
        if status.condition == BalancerCondition::Starting {
            continue;
        }

        let previous = conditions.insert(name.clone(), status.condition);
        if previous.unwrap_or_default() != status.condition {
            events.push(event(record, name, &status));
        }
    }
    events
}

fn event(record: &SyncableState, balancer: String, status: &BalancerStatus) -> EventRow {
    let node_id = record.source_node.clone();
    let BalancerStatus { condition, why } = status;
    let colon = if why.is_empty() { "" } else { ": " };

    EventRow {
        kind: "balancer".into(),
        // The writer's clock may be ahead of this node's.
        timestamp: moment(record.timestamp.min(clock::wall_now())),
        text: format!("balancer {node_id}/{balancer} is {condition}{colon}{why}"),
        detail: EventDetail::Balancer {
            node_id,
            balancer,
            condition: *condition,
            level: level_of(*condition),
        },
    }
}
