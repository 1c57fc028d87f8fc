//! Makes events from the records of all nodes: each change of a balancer's condition or of its
//! routes, and each backend that fails at a node although the fleet has it ready.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_node::{Cluster, util::clock};
use phalanx_proto::{
    NodeId,
    internals::ValueInternals,
    types::{
        built_in::BuiltIn,
        state::{StateChange, SyncableState},
    },
};

use super::{backend_rows::failed_check, zone_routes};
use crate::{
    control::{
        Service,
        handlers::balancers::level_of,
        messages::{
            answers::SummaryLevel,
            events::{EventDetail, EventRow},
            json::moment,
        },
        server::connection::next,
    },
    lb::{
        BackendState, Fleet,
        drain::balancer_report::{BalancerCondition, BalancerStatus},
        fleet::BalancerRecord,
    },
};

/// The part of a node's last record whose change is an event.
#[derive(Default)]
struct NodeState {
    /// The condition of each balancer, by name.
    conditions: BTreeMap<String, BalancerCondition>,
    /// The last known zones, by balancer and pool.
    routes: BTreeMap<(String, String), BTreeSet<String>>,
    /// The failing backends, each with whether its failure at this node was an event.
    failing: BTreeMap<String, bool>,
}

/// An event without its time.
struct Finding {
    kind: &'static str,
    text: String,
    detail: EventDetail,
}

/// Adds the events to the history until the socket closes.
pub(in crate::control) async fn record(service: &Service) {
    let history = &service.shared.control.history;
    let mut watches = [service.cluster().watch(&BuiltIn::Balancers.state_type())];
    let mut by_node = BTreeMap::<NodeId, NodeState>::new();

    loop {
        let change = tokio::select! {
            (_, change) = next(&mut watches) => change,
            () = service.stopped() => return,
        };

        match change {
            StateChange::Put { new, .. } => {
                let state = by_node.entry(new.source_node.clone()).or_default();
                let findings = state.update(service, &new);

                // An old record does not tell when its conditions began.
                if new.timestamp >= history.started_at {
                    for finding in findings {
                        history.add(finding.into_event(&new));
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

impl NodeState {
    /// Follows a node's record, and returns its changes.
    fn update(&mut self, service: &Service, record: &SyncableState) -> Vec<Finding> {
        let Ok(decoded) = record.value.decode_compact::<BalancerRecord>() else {
            return Vec::new();
        };
        let node = &record.source_node;

        let mut findings = self.update_conditions(node, &decoded);
        if let Ok(fleet) = service.fleet() {
            findings.extend(self.update_failures(node, &decoded, fleet));
        }
        findings.extend(self.update_routes(node, &decoded, service.cluster()));
        findings
    }

    fn update_conditions(&mut self, node: &NodeId, record: &BalancerRecord) -> Vec<Finding> {
        self.conditions
            .retain(|name, _| record.balancers.contains_key(name));

        let mut findings = Vec::new();
        for (name, status) in &record.balancers {
            // The start of an agent is an event of its node, and says nothing of the balancer.
            if status.condition == BalancerCondition::Starting {
                continue;
            }

            let previous = self.conditions.insert(name.clone(), status.condition);
            if previous.unwrap_or_default() != status.condition {
                findings.push(Finding::of_condition(node, name, status));
            }
        }
        findings
    }

    fn update_failures(
        &mut self,
        node: &NodeId,
        record: &BalancerRecord,
        fleet: &Fleet,
    ) -> Vec<Finding> {
        let mut previous = std::mem::take(&mut self.failing);
        let mut findings = Vec::new();

        for (name, reason) in record.failing_backends() {
            if let Some(was_event) = previous.remove(name) {
                self.failing.insert(name.clone(), was_event);
                continue;
            }

            // A failure for the whole fleet has its own event.
            let view = fleet.peek(name);
            let is_event = view.state == BackendState::Ready && view.held.is_none();
            self.failing.insert(name.clone(), is_event);

            if is_event {
                let reason = failed_check(&view, node.as_str()).unwrap_or(reason);
                let text = format!("backend {name} fails at {node}: {reason}");
                findings.push(Finding::of_backend(node, name, text, SummaryLevel::Bad));
            }
        }

        // A record also omits a backend that is drained or gone, or whose balancer has stopped.
        let mut conditions = self.conditions.values();
        let is_complete = conditions.all(|condition| *condition == BalancerCondition::Ok);
        for (name, was_event) in previous {
            let view = fleet.peek(&name);
            let is_ready = view.state == BackendState::Ready && view.held.is_none();
            if was_event && is_ready && is_complete && !record.omits_failing {
                let text = format!("backend {name} has ceased to fail at {node}");
                findings.push(Finding::of_backend(node, &name, text, SummaryLevel::Ok));
            }
        }

        findings
    }

    /// Follows the routes. One that is unknown for a while changes only if it differs afterwards.
    fn update_routes(
        &mut self,
        node: &NodeId,
        record: &BalancerRecord,
        cluster: &Cluster,
    ) -> Vec<Finding> {
        let mut previous = std::mem::take(&mut self.routes);
        let mut findings = Vec::new();

        for (balancer, pools) in &record.routes {
            for (pool, zones) in pools {
                let key = (balancer.clone(), pool.clone());
                let old_zones = previous.remove(&key);
                if let Some(zones) = zones
                    && Some(zones) != old_zones.as_ref()
                {
                    let zone = cluster.all_nodes().remove(node).and_then(|info| info.zone);
                    findings.push(Finding::of_route(node, zone.as_deref(), &key, zones));
                }

                if let Some(zones) = zones.clone().or(old_zones) {
                    self.routes.insert(key, zones);
                }
            }
        }

        findings
    }
}

impl Finding {
    fn of_condition(node: &NodeId, balancer: &str, status: &BalancerStatus) -> Self {
        let BalancerStatus { condition, why } = status;
        let colon = if why.is_empty() { "" } else { ": " };

        Self {
            kind: "balancer",
            text: format!("balancer {node}/{balancer} is {condition}{colon}{why}"),
            detail: EventDetail::Balancer {
                node_id: node.clone(),
                balancer: balancer.into(),
                condition: *condition,
                level: level_of(*condition),
            },
        }
    }

    fn of_backend(node: &NodeId, backend: &str, text: String, level: SummaryLevel) -> Self {
        Self {
            kind: "backend-at-node",
            text,
            detail: EventDetail::BackendAtNode {
                backend: backend.into(),
                node_id: node.clone(),
                level,
            },
        }
    }

    fn of_route(
        node: &NodeId,
        zone: Option<&str>,
        (balancer, pool): &(String, String),
        zones: &BTreeSet<String>,
    ) -> Self {
        let place = format!("{node}/{balancer}");
        let route = zone_routes::route(pool.clone(), zone, Some(zones.clone()), vec![place]);

        Self {
            kind: "route",
            text: route.text,
            detail: EventDetail::Route {
                node_id: node.clone(),
                balancer: balancer.clone(),
                pool: route.pool,
                zones: zones.clone(),
                level: route.level,
            },
        }
    }

    fn into_event(self, record: &SyncableState) -> EventRow {
        EventRow {
            kind: self.kind.into(),
            // The writer's clock may be ahead of this node's.
            timestamp: moment(record.timestamp.min(clock::wall_now())),
            text: self.text,
            detail: self.detail,
        }
    }
}
