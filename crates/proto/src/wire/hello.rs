//! The introductions that open a connection: the dialler's hello and the listener's welcome. They
//! are the only messages that `net` decodes.

use std::net::SocketAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::NodeId;

/// The oldest wire version this build speaks.
pub const VERSION_MIN: u16 = 2;
/// The newest wire version this build speaks.
///
/// A cluster is upgraded node by node: two nodes use the newest version that both support. Relayed
/// data (claims, records) has no version, and must stay readable for the oldest node. Most changes
/// need no new version, because receivers skip unknown kinds from
/// [`OPTIONAL_FROM`](super::codec::OPTIONAL_FROM) up, and unknown fields.
pub const VERSION_MAX: u16 = 2;
/// A mock next version for upgrade tests. Each of its packets has a part that the current version
/// refuses.
#[cfg(any(test, feature = "test-hooks"))]
pub const VERSION_NEXT: u16 = VERSION_MAX + 1;

/// A node's description of itself, sent as hello or welcome.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// The oldest and newest wire version it speaks.
    pub versions: (u16, u16),
    pub cluster: String,
    pub node_id: NodeId,
    /// Identifies this run of the node.
    pub epoch: u64,
    pub incarnation: u64,
    pub zone: Option<String>,
    /// The advertised address, which may differ from the one it dials from.
    pub listen: Option<SocketAddr>,
    /// The receiver's greatest epoch known to the sender, or 0. A node that lost its state or its
    /// clock learns from it that it must raise its epoch.
    pub your_epoch: u64,
    /// An encoded `CoreHello`, opaque to the transport.
    pub core: Bytes,
}
