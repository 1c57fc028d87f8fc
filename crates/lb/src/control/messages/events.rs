//! The events of the history, and the items of a watch, as the control socket sends them.

use std::collections::BTreeSet;

use phalanx_proto::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{answers::SummaryLevel, node_answers::RecordRow};
use crate::lb::{BackendState, drain::balancer_report::BalancerCondition};

/// The answer to `events`. Commands read it with `E = Value`, because a newer agent may have other
/// kinds of event.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EventList<E> {
    pub events: Vec<E>,
}

/// An event of the cluster, a change of a backend or balancer, or an order.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct EventRow {
    pub kind: String,
    pub timestamp: String,
    pub text: String,
    #[serde(flatten)]
    pub detail: EventDetail,
}

/// The fields of an event that depend on its kind.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
#[non_exhaustive]
pub enum EventDetail {
    #[non_exhaustive]
    Cluster {
        node_id: Option<NodeId>,
        data: EventSubject,
    },
    #[non_exhaustive]
    Backend {
        backend: String,
        state: BackendState,
        was: BackendState,
        /// The backend fails, and its state is `ready` only because of a floor.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        kept: bool,
        /// The backend is `down` only because it awaits its first check.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        is_new: bool,
    },
    #[non_exhaustive]
    Balancer {
        node_id: NodeId,
        balancer: String,
        condition: BalancerCondition,
        level: SummaryLevel,
    },
    /// A backend has begun or ceased to fail at one node, although the fleet has it ready.
    #[non_exhaustive]
    BackendAtNode {
        backend: String,
        node_id: NodeId,
        level: SummaryLevel,
    },
    /// A pool's requests go to other zones than before.
    #[non_exhaustive]
    Route {
        node_id: NodeId,
        balancer: String,
        pool: String,
        zones: BTreeSet<String>,
        level: SummaryLevel,
    },
    #[non_exhaustive]
    Order {
        what: String,
        who: String,
        why: String,
        node_id: Option<NodeId>,
        signer: Option<OrderSigner>,
    },
}

/// An [`EventData`](phalanx_proto::EventData) with readable times and values.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum EventSubject {
    #[non_exhaustive]
    Member { info: Value, cause: String },
    #[non_exhaustive]
    State {
        record: Box<RecordRow>,
        removed: bool,
    },
    #[non_exhaustive]
    Zone { zone: Option<String>, nodes: usize },
    #[serde(untagged)]
    #[non_exhaustive]
    Other(Value),
}

/// The certificate that signed an order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct OrderSigner {
    pub node_id: NodeId,
    pub serial: String,
}

/// An item of a watch of backends.
#[derive(Serialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub(in crate::control) enum BackendChange<'a> {
    Backend {
        timestamp: String,
        was: Option<BackendState>,
        backend: &'a Value,
    },
    Gone {
        timestamp: String,
        was: Option<BackendState>,
        backend: RemovedBackend<'a>,
    },
    Complete {
        backends: usize,
    },
}

#[derive(Serialize)]
pub(in crate::control) struct RemovedBackend<'a> {
    pub(in crate::control) name: &'a str,
}

/// The last line of a watch of events or records.
#[derive(Serialize)]
pub(in crate::control) struct WatchEnd {
    pub(in crate::control) ended: &'static str,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_event_has_the_fields_of_its_kind_beside_the_common_ones() {
        let data = EventSubject::Zone {
            zone: None,
            nodes: 2,
        };
        let detail = EventDetail::Cluster {
            node_id: None,
            data,
        };
        let event = EventRow {
            kind: "k".into(),
            timestamp: "t".into(),
            text: "x".into(),
            detail,
        };

        assert_eq!(
            json!(event).to_string(),
            r#"{"data":{"zone":{"nodes":2,"zone":null}},"kind":"k","node_id":null,"text":"x","timestamp":"t"}"#
        );
    }

    #[test]
    fn data_of_an_unknown_kind_is_kept_as_it_is() {
        for data in [json!("none"), json!({ "novel": { "count": 1 } })] {
            let subject = EventSubject::deserialize(&data).unwrap();
            assert_eq!(json!(subject), data);
        }
    }
}
