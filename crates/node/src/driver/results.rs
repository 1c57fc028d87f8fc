//! The result types of `Cluster::start`, `wait_synced` and `explain`.

use std::{fmt, net::SocketAddr, time::SystemTime};

use phalanx_proto::{NodeId, NodeInfo, NodeStatus, proto::MemberExplanation};
use serde::{Deserialize, Serialize};

use crate::{identity, net::ConnectionInfo};

/// The result of [`Cluster::start`](crate::Cluster::start).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(
    clippy::exhaustive_structs,
    reason = "an id and an address are all there is"
)]
pub struct Started {
    /// The node's id.
    pub node_id: NodeId,
    /// The address to which the socket is bound. If `bind-port` is 0, it has the port that the
    /// system picked.
    pub address: SocketAddr,
}

/// The result of [`Cluster::wait_synced`](crate::Cluster::wait_synced).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Synced {
    /// The number of peers whose state, as of the join, this node has received.
    pub peers: usize,
    /// The number of seeds that have never answered, if this node has founded its cluster although
    /// at least half of its seeds were silent. Otherwise 0, also once most have answered.
    ///
    /// Above 0, the cluster's real state may be behind those seeds.
    /// [`require_most_seeds`](crate::Config::require_most_seeds) forbids such a founding.
    #[serde(default)]
    pub silent_seeds: usize,
}

/// The reasons for a node's status. [`Cluster::explain`](crate::Cluster::explain) returns them.
///
/// `Display` prints a summary of a few lines.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Explanation {
    /// The node as [`Cluster::all_nodes`](crate::Cluster::all_nodes) returns it.
    pub node: NodeInfo,
    /// The members that suspect it, when it was last heard, and why its status changed.
    pub member: MemberExplanation,
    /// The current connection to it, if any.
    pub connection: Option<ConnectionInfo>,
    /// How the last connection to it ended, if one did.
    pub last_close: Option<CloseInfo>,
    /// Why the last attempt to connect to it failed, if one did since the last connection.
    pub last_dial_error: Option<String>,
}

/// The details of a connection's end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct CloseInfo {
    /// The close code. For example, 0 means that no reason was given, as in a crash, 1 that the
    /// node left, and 0x12 that it is no longer trusted. TLS alerts start at 0x100.
    pub code: u64,
    /// The code's name.
    pub name: &'static str,
    /// The reason given, escaped, on one line.
    pub reason: String,
    /// Whether the peer closed it.
    pub by_peer: bool,
    /// When it was closed.
    pub at: SystemTime,
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.fmt_membership(f)?;
        self.fmt_connection(f)?;
        self.fmt_connection_problems(f)
    }
}

impl Explanation {
    fn fmt_membership(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = &self.node;
        write!(
            f,
            "{} at {} is {} (epoch {}, incarnation {})",
            node.node_id, node.address, node.status, node.epoch, node.incarnation
        )?;

        let member = &self.member;
        write!(f, "\n  for {:.1?}: {}", member.since, member.cause)?;
        match member.last_heard {
            Some(elapsed) => write!(f, "\n  last heard {elapsed:.1?} ago")?,
            None => write!(f, "\n  never heard by this node")?,
        }

        if !member.accusers.is_empty() {
            let names: Vec<_> = member.accusers.iter().map(NodeId::as_str).collect();
            write!(f, "\n  reported by {}", names.join(", "))?;
        }
        if let Some(remaining) = member.suspicion_ends_in {
            write!(f, "; final check in {remaining:.1?}")?;
        }

        if let Some(address) = member.sees_this_node_at {
            write!(
                f,
                "\n  sees this node at {address}, which is not the advertised address"
            )?;
        }
        Ok(())
    }

    fn fmt_connection(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(connection) = &self.connection else {
            return write!(f, "\n  not connected");
        };

        let direction = if connection.dialled {
            "dialled"
        } else {
            "accepted"
        };
        write!(
            f,
            "\n  connected to {} ({direction}), round trip {:.1?}",
            connection.remote, connection.rtt
        )?;
        write!(
            f,
            ", {} of {} packets lost",
            connection.packets_lost, connection.packets_sent
        )?;

        let certificate_end = identity::format_time(connection.certificate_end);
        write!(f, ", certificate until {certificate_end}")?;

        // A crashed process does not close its connections.
        if self.node.status == NodeStatus::Dead {
            write!(
                f,
                "\n  dead and connected: the connection has not timed out yet"
            )?;
        }
        Ok(())
    }

    /// Writes the member through which the node is reached, the last close and the last dial error.
    fn fmt_connection_problems(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(helper) = &self.node.reached_through {
            write!(
                f,
                "\n  reached only through {helper}: records arrive, direct messages do not"
            )?;
        }

        if let Some(close) = &self.last_close {
            let closed_by = if close.by_peer {
                "the peer"
            } else {
                "this node"
            };
            let closed_at = identity::format_time(close.at);
            write!(
                f,
                "\n  last closed at {closed_at} by {closed_by}: {} ({:#x}) {}",
                close.name, close.code, close.reason
            )?;
        }

        if let Some(error) = &self.last_dial_error {
            write!(f, "\n  last dial: {error}")?;
        }
        Ok(())
    }
}
