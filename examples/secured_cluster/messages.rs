//! The messages that a child node sends to the demo, each as one line of JSON with a timestamp.
//! This module also has the example's only clock.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};

/// A message with its time in microseconds since 1970. All processes run on one machine, so their
/// times can be compared.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct TimedMessage {
    #[serde(rename = "at")]
    pub(crate) time: u64,
    #[serde(flatten)]
    pub(crate) message: NodeMessage,
}

impl TimedMessage {
    pub(crate) fn now(message: NodeMessage) -> Self {
        Self {
            time: now(),
            message,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "note", rename_all = "kebab-case")]
pub(crate) enum NodeMessage {
    /// The socket is open; peers are served.
    #[serde(rename = "serves")]
    Listening { address: String },
    /// `start` has returned, whether or not a seed admitted the node.
    Started { alive: BTreeSet<String> },
    /// The node could not be created or started.
    Failed { error: String },
    /// A member has changed. `alive` is this node's view after the change.
    Member {
        kind: String,
        about: String,
        cause: String,
        alive: BTreeSet<String>,
    },
    /// A record of shared state was stored or removed.
    Record { record: Record, removed: bool },
    /// The provider has applied a record.
    Applied { record: Record },
    /// Any other event.
    Event { text: String },
    /// This node has written a record. The message's time is from before the write.
    Wrote { record: Record },
    /// A command has failed.
    #[serde(rename = "refused")]
    CommandFailed { error: String },
    /// A `join` has finished. `answered` counts the addresses that admitted the node.
    Joined { answered: usize },
    /// All records that the node stores.
    Records { records: Vec<Record> },
    /// The number of refused connections, by cause.
    #[serde(rename = "counted")]
    RefusalCounts { refused: BTreeMap<String, u64> },
    /// The node's pool has all backends, and its clients start.
    #[serde(rename = "sends")]
    Sending,
    /// A request got no answer.
    Lost { error: String },
    /// The node's clients have ended. `requests` is their total.
    Sent { requests: usize },
    /// A drain that was ordered here is complete. `confirmations` counts the nodes that confirmed
    /// it.
    Drained { confirmations: usize },
    /// `stop` was called.
    #[serde(rename = "leaves")]
    Leaving,
    /// `stop` has returned.
    Stopped,
    /// The library logged something.
    Log { text: String },
    /// The process has ended. The parent adds this message itself.
    #[serde(rename = "gone")]
    Exited,
}

/// A record of shared state, with its value as JSON.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) state_type: String,
    pub(crate) key: String,
    pub(crate) source: String,
    pub(crate) version: u64,
    pub(crate) value: String,
}

impl From<&phalanx::state::SyncableState> for Record {
    fn from(state: &phalanx::state::SyncableState) -> Self {
        let value = match state.value.decode::<serde_json::Value>() {
            Ok(json) => json.to_string(),
            Err(_) => format!("{:?}", state.value),
        };

        Self {
            state_type: state.state_type.to_string(),
            key: state.key.clone(),
            source: state.source_node.to_string(),
            version: state.version,
            value,
        }
    }
}

impl std::fmt::Display for Record {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} {} = {} (by {}, version {})",
            self.state_type, self.key, self.value, self.source, self.version
        )
    }
}

/// Returns the microseconds since 1970.
#[expect(
    clippy::disallowed_methods,
    reason = "this is the example's only clock"
)]
pub(crate) fn now() -> u64 {
    let since_epoch = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX)
}

/// Formats the time between two timestamps.
pub(crate) fn format_elapsed(from: u64, to: u64) -> String {
    format_micros(to.saturating_sub(from))
}

/// Formats a duration in microseconds: `0.84 ms`, `183 ms`, `7.21 s`.
pub(crate) fn format_micros(micros: u64) -> String {
    let elapsed = Duration::from_micros(micros);
    let millis = elapsed.as_secs_f64() * 1e3;

    match elapsed.as_millis() {
        0..10 => format!("{millis:.2} ms"),
        10..1_000 => format!("{millis:.0} ms"),
        _ => format!("{:.2} s", elapsed.as_secs_f64()),
    }
}

/// Formats the time until an event, or returns an empty string if the event did not happen.
pub(crate) fn format_optional_elapsed(from: u64, to: Option<u64>) -> String {
    to.map_or_default(|to| format_elapsed(from, to))
}
