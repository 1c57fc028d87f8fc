//! The core's settings, which the driver derives from the user's `Config`.

use std::collections::{BTreeMap, BTreeSet};
use std::{net::SocketAddr, time::Duration};

pub use crate::wire::{
    hello::{VERSION_MAX, VERSION_MIN},
    message::Signed,
};
use crate::{NodeId, proto::role_rules::RoleRules, types::state::StateType};

/// Lifeguard's K: more confirmations of a suspicion change nothing.
pub const CONFIRMATIONS: usize = 3;

/// The core's settings. Checked by `config::check` before they get here.
#[derive(Clone, Debug)]
pub struct ProtocolConfig {
    pub node_id: NodeId,
    /// The cluster's name: part of every signed claim, and the key of every hash that orders nodes.
    pub cluster: String,
    /// Identifies this run of the node: the wall clock at start in ms, or above the epoch of the
    /// previous run.
    pub epoch: u64,
    /// The oldest and newest supported wire version. Only upgrade tests change it.
    pub versions: (u16, u16),
    /// The advertised address.
    pub address: SocketAddr,
    pub zone: Option<String>,
    pub tags: BTreeMap<String, String>,
    /// Whether the first claim says that the node declines jobs. That lasts until the host calls
    /// `announce_synced`.
    pub announces_sync: bool,
    pub gossip_interval: Duration,
    pub gossip_fanout: usize,
    pub push_pull_interval: Duration,
    /// The maximum number of records in one batch.
    pub max_batch_size: usize,
    /// SWIM's protocol period.
    pub ping_interval: Duration,
    pub ping_timeout: Duration,
    pub ping_req_count: usize,
    pub suspicion_mult: u32,
    /// Whether a closed port speeds up the detection of a killed process.
    pub port_probes: bool,
    /// Overrides the minimum suspicion timeout. For simulations only.
    pub suspicion: Option<Duration>,
    /// The number of confirmations that shrink a suspicion to its minimum.
    pub confirmations: usize,
    pub dead_node_reclaim: Duration,
    pub tombstone_ttl: Duration,
    /// The size in bytes beyond which the local writes of programs are refused.
    pub store_size_limit: usize,
    /// The maximum number of connections that are dialled in advance. Further peers are dialled on
    /// demand.
    pub max_connections: usize,
    /// The mean degree of the overlay. Up to twice as many nodes form a full mesh.
    pub overlay_degree: usize,
    /// Types that this node neither publishes nor stores at startup. The store tracks later changes
    /// to this set.
    pub disabled: BTreeSet<StateType>,
    /// Types whose records must be signed whatever the roles. Peers compare this setting.
    pub signed: Signed,
    pub roles: RoleRules,
}

impl ProtocolConfig {
    /// The defaults of the public configuration, for simulated nodes.
    #[cfg(any(test, feature = "test-hooks"))]
    pub fn with_defaults(name: &str, epoch: u64) -> Self {
        Self {
            node_id: NodeId::new(name).expect("a valid name"),
            cluster: "edge".into(),
            epoch,
            versions: (VERSION_MIN, VERSION_MAX),
            address: ([10, 0, 0, 1], 7946).into(),
            zone: None,
            tags: BTreeMap::new(),
            announces_sync: false,
            gossip_interval: Duration::from_millis(200),
            gossip_fanout: 2,
            push_pull_interval: Duration::from_secs(10),
            max_batch_size: 100,
            ping_interval: Duration::from_secs(1),
            ping_timeout: Duration::from_millis(500),
            ping_req_count: 3,
            suspicion_mult: 3,
            port_probes: true,
            suspicion: None,
            confirmations: CONFIRMATIONS,
            dead_node_reclaim: Duration::from_hours(24),
            tombstone_ttl: Duration::from_hours(24),
            store_size_limit: 1 << 30,
            max_connections: 512,
            overlay_degree: 16,
            disabled: BTreeSet::new(),
            signed: Signed::None,
            roles: RoleRules::default(),
        }
    }

    /// Applies the `fast-detection` preset: about a second to detect a crash.
    #[must_use]
    pub fn with_fast_detection(self) -> Self {
        Self {
            ping_interval: Duration::from_millis(200),
            ping_timeout: Duration::from_millis(100),
            suspicion_mult: 1,
            ..self
        }
    }

    /// Whether this node signs its records of a type, and verifies and keeps the signatures of
    /// others.
    #[inline]
    pub(crate) fn signs(&self, name: &str) -> bool {
        self.signed.covers(name) || self.roles.signs(name)
    }

    pub fn signs_nothing(&self) -> bool {
        self.signed.is_none() && !self.roles.is_on()
    }

    /// Whether this node refuses a type's records unless they are signed.
    pub(crate) fn requires_signatures(&self, name: &str) -> bool {
        self.signed.covers(name) || (self.roles.is_enforcing() && self.roles.signs(name))
    }
}
