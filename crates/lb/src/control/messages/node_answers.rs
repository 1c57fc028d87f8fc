//! The control socket's answers about the node, its members and its records.
//!
//! A new field needs a default, since the agent of the last release does not send it. Statuses are
//! strings and unknown fields go to `rest`, so that a command can show and pass on what a newer
//! agent sends. Durations are in milliseconds.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_proto::NodeId;
use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};
use serde_json::{Map, Number, Value};

use super::answers::{Summary, default_true};

/// The answer to a request that has only success to report.
#[derive(Serialize)]
pub(in crate::control) struct EmptyAnswer {}

/// The answer to `members`. Read with `M = Value`, it keeps each member exactly as it was sent.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MemberList<M = MemberPart> {
    pub members: Vec<M>,
    #[serde(default, deserialize_with = "if_readable")]
    pub summary: Option<Summary>,
}

/// A [`NodeInfo`](phalanx_proto::NodeInfo) with readable times, and with ages, which do not depend
/// on the client's clock.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct MemberPart {
    pub node_id: String,
    pub status: String,
    pub address: String,
    pub zone: Option<String>,
    pub tags: BTreeMap<String, String>,
    pub rtt: Option<Number>,
    pub reached_through: Option<String>,
    pub last_probe: Option<ProbePart>,
    pub seen_ago: Option<Number>,
    pub probed_ago: Option<Number>,
    /// The age of the status, unless the member is alive.
    pub since_ago: Option<Number>,
    pub is_self: bool,
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ProbePart {
    pub outcome: String,
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// The answer to `info`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct InfoAnswer {
    pub info: NodeDescription,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NodeDescription {
    pub node_id: String,
    pub cluster: Option<String>,
    pub status: String,
    pub address: String,
    pub zone: Option<String>,
    pub tags: BTreeMap<String, String>,
    /// A [`ClusterView`](phalanx_proto::ClusterView) with a readable time.
    pub view: Value,
    pub synced: bool,
    /// Present while the node has neither its cluster's state nor a saved one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lacks_state: Option<bool>,
    pub alive: usize,
    pub records: u64,
    pub started: String,
    pub certificate_end: Option<String>,
    /// The path of the configuration file.
    pub config: Option<String>,
    pub socket: String,
    pub pid: u32,
    pub version: String,
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// The answer to `latency`, which commands also send as their first request to learn the version.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct LatencyList {
    pub latencies: Vec<LatencyRow>,
    /// An agent that names its version accepts `who` with every order.
    pub version: Option<String>,
}

/// The replication latency of one writer's recent changes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct LatencyRow {
    pub node_id: String,
    pub changes: usize,
    pub median: Option<Number>,
    pub p99: Option<Number>,
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// The answer to `stats`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StatsAnswer {
    /// The node's [`Stats`](phalanx_node::statistics::Stats). Commands list whichever counters the
    /// agent has.
    pub stats: Value,
}

/// The answer to `explain`. Both fields are null for an unknown node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ExplainAnswer {
    pub explanation: Value,
    pub text: Option<String>,
}

/// The answer to `join`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct JoinAnswer {
    pub answered: usize,
}

/// The answer to `reload`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ReloadAnswer {
    pub changes: Vec<String>,
    pub needs_restart: Vec<String>,
}

/// The answer to `keys` without a type.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct TypeList {
    pub types: Vec<TypeRow>,
    /// The node has not received its cluster's state, so it lists only its own writes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_state: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct TypeRow {
    pub state_type: String,
    pub per_node: bool,
    pub records: usize,
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// A [`SyncableState`](phalanx_proto::types::state::SyncableState) with a readable time and value.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RecordRow {
    pub state_type: String,
    pub key: String,
    pub value: Value,
    pub version: u64,
    pub source_node: String,
    pub timestamp: String,
    /// The age by the writer's clock. Only the items of `get` have it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub age: Option<Number>,
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

/// The last line of the answer to `get`, and to `keys` with a type.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ScanEnd {
    pub count: usize,
    /// The request's limit has left items out.
    pub more: bool,
    pub per_node: bool,
    /// The node has not received its cluster's state, so it lists only its own writes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_state: bool,
}

/// The answer to `set`. It names nodes only after a wait.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RecordWritten {
    pub record: Option<RecordRow>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reached: Option<BTreeSet<NodeId>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing: Option<BTreeSet<NodeId>>,
    /// The missing nodes that have not answered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub silent: Option<BTreeSet<NodeId>>,
    /// The reached nodes for which another node has confirmed, each with that node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub second_hand: Option<BTreeMap<NodeId, NodeId>>,
}

/// The answer to `remove`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RecordRemoval {
    pub removed: Option<RecordRow>,
    /// The node is in sync with its cluster.
    #[serde(default = "default_true")]
    pub current: bool,
}

/// Reads a field as `None` if its shape does not match its type.
///
/// # Errors
/// If the input is malformed.
pub fn if_readable<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    field: D,
) -> Result<Option<T>, D::Error> {
    let value = Value::deserialize(field)?;
    Ok(serde_json::from_value(value).ok())
}
