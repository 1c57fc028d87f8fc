//! The types of cluster events. The driver delivers them.

use std::{fmt, net::SocketAddr, time::SystemTime};

use serde::{Deserialize, Serialize};

use crate::{NodeId, NodeInfo, types::state::SyncableState};

/// The kind of a [`ClusterEvent`].
///
/// Logs, serde and `phalanx watch` write the kinds in kebab-case:
///
/// | about | kinds |
/// |---|---|
/// | members | `node-join`, `node-leave`, `node-update`, `node-suspect`, `node-alive`, `node-dead`, `node-conflict` |
/// | partitions | `zone-unreachable`, `zone-reachable`, `isolation-suspected`, `isolation-ended` |
/// | state | `state-changed`, `synced`, `sync-switched`, `record-forged`, `record-quarantined`, `state-file-fault` |
/// | certificates | `identity-expiring`, `identity-reload-failed`, `revocation-list-stale` |
/// | this node | `cluster-started`, `cluster-stopped`, `cluster-handed-over`, `lagged` |
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum EventKind {
    /// A node joined, or rejoined after it left or was declared dead.
    NodeJoin,
    /// A node left gracefully.
    NodeLeave,
    /// A node did not answer a probe and is suspected.
    NodeSuspect,
    /// A suspected node proved to be alive.
    NodeAlive,
    /// A node was declared dead.
    NodeDead,
    /// A node's address, zone or tags changed, or it restarted.
    NodeUpdate,
    /// Two live processes claim one id, or one key signed two conflicting claims.
    NodeConflict,
    /// This node has the state that its peers had when it joined, or it is the cluster's first
    /// node.
    Synced,
    /// A record of shared state was put or removed.
    StateChanged,
    /// A built-in type was switched off or on at this node.
    SyncSwitched,
    /// A record made its type's provider panic, and is withheld from it until it is written again.
    RecordQuarantined,
    /// A peer sent a record without a valid signature of its writer. This is reported at most once
    /// a minute per peer.
    RecordForged,
    /// This node lost so many members at the same time that it considers itself isolated, and keeps
    /// their state.
    IsolationSuspected,
    /// The isolation ended: half of the cluster is reachable again, or the missing members were
    /// forgotten.
    IsolationEnded,
    /// No node of another zone answers. A network failure is the likelier cause, so its nodes stay
    /// suspect instead of being declared dead, for up to `dead-node-reclaim-ms`.
    ZoneUnreachable,
    /// A node of an unreachable zone answered again.
    ZoneReachable,
    /// This node's certificate or one of its issuers expires soon, or has expired.
    ///
    /// This is reported three times before the expiry, and once at the expiry. The first report
    /// comes when a fifteenth of the lifetime is left, but at most 30 days. An automatic renewal is
    /// overdue by then.
    IdentityExpiring,
    /// A new identity could not be loaded; the old one stays in use.
    IdentityReloadFailed,
    /// A revocation list is overdue. It still applies, but may be missing recent revocations.
    RevocationListStale,
    /// The state file in [`Config::state_dir`](struct.Config.html#structfield.state_dir) cannot be
    /// written, or was unreadable and has been quarantined. The node runs without it.
    StateFileFault,
    /// This node has started.
    ClusterStarted,
    /// This node has stopped.
    ClusterStopped,
    /// Another process has taken this node over. See
    /// [`Cluster::take_over`](struct.Cluster.html#method.take_over). The last known state stays
    /// readable until this one stops.
    ClusterHandedOver,
    /// The reader was too slow, and events were dropped.
    Lagged,
}

impl EventKind {
    /// Returns the kind in kebab-case: `"node-join"`.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::NodeJoin => "node-join",
            Self::NodeLeave => "node-leave",
            Self::NodeSuspect => "node-suspect",
            Self::NodeAlive => "node-alive",
            Self::NodeDead => "node-dead",
            Self::NodeUpdate => "node-update",
            Self::NodeConflict => "node-conflict",
            Self::Synced => "synced",
            Self::StateChanged => "state-changed",
            Self::SyncSwitched => "sync-switched",
            Self::RecordQuarantined => "record-quarantined",
            Self::RecordForged => "record-forged",
            Self::IsolationSuspected => "isolation-suspected",
            Self::IsolationEnded => "isolation-ended",
            Self::ZoneUnreachable => "zone-unreachable",
            Self::ZoneReachable => "zone-reachable",
            Self::IdentityExpiring => "identity-expiring",
            Self::IdentityReloadFailed => "identity-reload-failed",
            Self::RevocationListStale => "revocation-list-stale",
            Self::StateFileFault => "state-file-fault",
            Self::ClusterStarted => "cluster-started",
            Self::ClusterStopped => "cluster-stopped",
            Self::ClusterHandedOver => "cluster-handed-over",
            Self::Lagged => "lagged",
        }
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// The details of an event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum EventData {
    /// The event has no details.
    None,
    /// The member's current state and the cause of the change, in every membership event.
    Member {
        /// The member.
        info: Box<NodeInfo>,
        /// The cause of the change, for people to read.
        cause: String,
    },
    /// A record of [`EventKind::StateChanged`] or [`EventKind::RecordQuarantined`].
    State {
        /// The record that was written or removed.
        record: Box<SyncableState>,
        /// Whether it was removed or expired.
        removed: bool,
    },
    /// The details of [`EventKind::ClusterStarted`].
    Started {
        /// The address of its socket.
        address: SocketAddr,
    },
    /// The details of [`EventKind::SyncSwitched`].
    Switched {
        /// The type's name.
        state_type: String,
        /// Whether this node shares it.
        on: bool,
    },
    /// The details of [`EventKind::Synced`].
    Synced {
        /// The number of peers whose state this node has.
        peers: usize,
    },
    /// The member counts, in both isolation events.
    Isolation {
        /// Members still believed alive, this node included.
        alive: usize,
        /// Members believed alive before.
        before: usize,
    },
    /// The zone that became unreachable or reachable.
    Zone {
        /// Its name; `None` is the zone of the nodes without one.
        zone: Option<String>,
        /// The number of its nodes not known to be dead.
        nodes: usize,
    },
    /// An explanation, in the identity events, `NodeConflict`, `RecordForged` and `StateFileFault`.
    Reason(String),
    /// The details of [`EventKind::Lagged`].
    Lagged {
        /// The number of dropped events.
        missed: u64,
    },
}

/// An event in the cluster. `Display` formats it as one line.
///
/// # Examples
/// ```
/// use phalanx::{ClusterEvent, EventData, EventKind};
///
/// fn alert(event: &ClusterEvent) {
///     match (event.kind, &event.data) {
///         (EventKind::NodeDead, EventData::Member { info, cause }) => {
///             println!("{} at {} is dead: {cause}", info.node_id, info.address);
///         }
///         (EventKind::IdentityExpiring | EventKind::NodeConflict, _) => println!("somebody must act: {event}"),
///         _ => {}
///     }
/// }
/// # phalanx::Cluster::new(phalanx::Config::default())?.subscribe(alert);
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::exhaustive_structs, reason = "further details go into `data`")]
pub struct ClusterEvent {
    /// The kind of event.
    pub kind: EventKind,
    /// The node concerned, if any.
    pub node_id: Option<NodeId>,
    /// The time by this node's wall clock.
    pub timestamp: SystemTime,
    /// The details.
    pub data: EventData,
}

impl ClusterEvent {
    /// Returns the member that the event describes, whichever variant of [`EventData`] carries it.
    #[must_use]
    pub fn member(&self) -> Option<&NodeInfo> {
        if let EventData::Member { info, .. } = &self.data {
            Some(info)
        } else {
            None
        }
    }

    /// Returns the record that the event describes, whichever variant carries it.
    #[must_use]
    pub fn record(&self) -> Option<&SyncableState> {
        if let EventData::State { record, .. } = &self.data {
            Some(record)
        } else {
            None
        }
    }

    /// Returns the cause of the event, for people to read, whichever variant carries it.
    #[must_use]
    pub fn reason(&self) -> Option<&str> {
        match &self.data {
            EventData::Member { cause: reason, .. } | EventData::Reason(reason) => Some(reason),
            _ => None,
        }
    }

    pub(crate) const fn new(
        kind: EventKind,
        node_id: Option<NodeId>,
        timestamp: SystemTime,
        data: EventData,
    ) -> Self {
        Self {
            kind,
            node_id,
            timestamp,
            data,
        }
    }
}

impl fmt::Display for ClusterEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind.as_str())?;
        if let Some(node_id) = &self.node_id {
            write!(f, " {node_id}")?;
        }

        match &self.data {
            EventData::None => Ok(()),
            EventData::Member { cause, info } => write!(f, " at {}: {cause}", info.address),
            EventData::State { record, removed } => {
                let suffix = if *removed { " removed" } else { "" };
                write!(
                    f,
                    " {}/{:?} version {}{suffix}",
                    record.state_type, record.key, record.version
                )
            }
            EventData::Started { address } => write!(f, " at {address}"),
            EventData::Switched { state_type, on } => {
                let position = if *on { "on" } else { "off" };
                write!(f, ": {state_type} is switched {position}")
            }
            EventData::Synced { peers: 1 } => f.write_str(" with 1 peer"),
            EventData::Synced { peers } => write!(f, " with {peers} peers"),
            EventData::Isolation { alive, before } => {
                write!(f, ": {alive} of {before} members are reachable")
            }
            EventData::Zone { zone, nodes } => {
                let noun = if *nodes == 1 { "node" } else { "nodes" };
                match zone {
                    Some(zone) => write!(f, " {zone}: {nodes} {noun}"),
                    None => write!(f, ": {nodes} {noun} without a zone"),
                }
            }
            EventData::Reason(reason) => write!(f, ": {reason}"),
            EventData::Lagged { missed } => write!(f, ": {missed} events left out"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_kind_is_the_same_in_text_and_in_serde() {
        let kinds = [
            EventKind::NodeJoin,
            EventKind::IdentityReloadFailed,
            EventKind::RevocationListStale,
            EventKind::ClusterStopped,
            EventKind::ClusterHandedOver,
            EventKind::RecordQuarantined,
            EventKind::RecordForged,
            EventKind::IsolationEnded,
            EventKind::ZoneUnreachable,
            EventKind::ZoneReachable,
            EventKind::StateFileFault,
            EventKind::Lagged,
        ];

        for kind in kinds {
            let json = serde_json::to_string(&kind).unwrap();
            assert_eq!(json, format!("{:?}", kind.as_str()));
        }
    }
}
