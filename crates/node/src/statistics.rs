//! The statistics that `Cluster::stats` returns.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::SystemTime,
};

use phalanx_proto::{NodeId, NodeInfo, NodeStatus, Status, proto::ProtoCounters};
use serde::Serialize;

use crate::{Config, net::NetStats};

/// A node's statistics, which [`Cluster::stats`](crate::Cluster::stats) returns. They can be
/// serialised with serde.
///
/// Protocol and transport counters restart with each start, and are zero while the node is stopped.
///
/// Only the counters that `docs/metrics.md` lists as stable keep their name and meaning. The others
/// describe the implementation, and may be deprecated and then removed in a breaking release.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Stats {
    /// The lifecycle status.
    pub status: Status,
    /// Member counts.
    pub membership: MembershipStats,
    /// Protocol counters.
    pub gossip: GossipStats,
    /// The current configuration. An identity supplied by the application is not serialised.
    pub config: Config,
    /// Each provider, by the name of its type.
    pub providers: BTreeMap<String, ProviderStats>,
    /// This node's certificate and revocation lists.
    pub identity: IdentityStats,
    /// Transport counters.
    pub net: NetStats,
    /// How often a subscriber's callback has panicked.
    pub subscriber_panics: u64,
    /// How often a handler of direct messages has panicked.
    pub handler_panics: u64,
    /// How often this node has acquired a [lease](crate::lease::Lease).
    pub leases_gained: u64,
    /// How often a lease of this node has ended because no majority renewed it.
    pub leases_lost: u64,
}

/// Member counts by status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct MembershipStats {
    /// This node.
    pub node_id: NodeId,
    /// Nodes believed alive, this one included.
    pub alive_count: usize,
    /// Nodes suspected of having died.
    pub suspected_count: usize,
    /// Nodes believed dead and not forgotten yet.
    pub dead_count: usize,
    /// Nodes that left and are not forgotten yet.
    pub left_count: usize,
    /// The address at which a peer sees this node, if its IP is not the advertised one. Behind NAT,
    /// set [`Config::advertise_address`]. The difference is harmless if the advertised address also
    /// works, as with a forwarded port.
    pub seen_at: Option<SocketAddr>,
    /// The counts for each zone. Nodes without a zone are under the empty name.
    pub zones: BTreeMap<String, ZoneStats>,
}

/// Member counts of one zone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ZoneStats {
    /// Nodes believed alive.
    pub alive_count: usize,
    /// Nodes suspected of having died. In an unreachable zone, all nodes are suspected.
    pub suspected_count: usize,
    /// Nodes believed dead and not forgotten yet.
    pub dead_count: usize,
    /// Nodes that left and are not forgotten yet.
    pub left_count: usize,
    /// Whether none of its nodes answers. See
    /// [`EventKind::ZoneUnreachable`](phalanx_proto::EventKind::ZoneUnreachable).
    pub unreachable: bool,
}

impl ZoneStats {
    pub(crate) fn count_by_zone<'a>(
        nodes: impl Iterator<Item = &'a NodeInfo>,
        unreachable_zones: &BTreeSet<Option<String>>,
    ) -> BTreeMap<String, Self> {
        let mut zones: BTreeMap<String, Self> = BTreeMap::new();
        for node in nodes {
            let name = node.zone.clone().unwrap_or_default();
            let zone = zones.entry(name).or_default();
            zone.unreachable = unreachable_zones.contains(&node.zone);

            match node.status {
                NodeStatus::Alive => zone.alive_count += 1,
                NodeStatus::Suspect => zone.suspected_count += 1,
                NodeStatus::Dead => zone.dead_count += 1,
                NodeStatus::Left => zone.left_count += 1,
            }
        }
        zones
    }
}

/// This node's certificate, its revocation lists, and reloads since the handle was created.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct IdentityStats {
    /// When the certificate or one of its CAs expires, or `None` without a certificate.
    pub not_after: Option<SystemTime>,
    /// When the node starts to warn of the expiry. Automatic renewal should have happened by then.
    pub renew_by: Option<SystemTime>,
    /// Whole days until `not_after`: 0 on the last day, negative after the expiry.
    pub days_left: Option<i64>,
    /// Polls of the watched files (`tls.watch`).
    pub looks: u64,
    /// Identities reloaded from files or by
    /// [`Cluster::reload_identity`](crate::Cluster::reload_identity).
    pub renewals: u64,
    /// Reloads that failed.
    pub failed_renewals: u64,
    /// The time of the last successful reload.
    pub last_renewal: Option<SystemTime>,
    /// When the issuer that this node serves expires, or `None` if it serves none.
    pub issuer_not_after: Option<SystemTime>,
    /// The revocation lists in use.
    pub revocation_lists: Vec<ListStats>,
}

/// An active revocation list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ListStats {
    /// Its number, in hexadecimal.
    pub number: String,
    /// How many certificates are on it.
    pub entries: usize,
    /// When the next revocation list is due, if stated.
    pub next_update: Option<SystemTime>,
    /// Whether the next list is overdue. This one still applies, but may be missing recent
    /// revocations.
    pub stale: bool,
}

impl ListStats {
    pub(crate) fn new(number: String, entries: usize, next_update: Option<SystemTime>) -> Self {
        Self {
            number,
            entries,
            next_update,
            stale: false,
        }
    }

    /// A copy with `stale` evaluated at `now`.
    pub(crate) fn evaluated_at(&self, now: SystemTime) -> Self {
        Self {
            stale: self.next_update.is_some_and(|next| next < now),
            ..self.clone()
        }
    }
}

/// Statistics of the gossip protocol.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct GossipStats {
    /// Whether the node runs.
    pub running: bool,
    /// How many providers are registered.
    pub provider_count: usize,
    /// The current configuration.
    pub config: Config,
    /// The protocol's counters.
    #[serde(flatten)]
    pub counters: ProtoCounters,
}

/// The counters of one provider.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ProviderStats {
    /// Calls of any of its functions.
    pub calls: u64,
    /// Records it applied.
    pub applied: u64,
    /// Records whose conflict with local state it resolved.
    pub conflicts: u64,
    /// Records it refused, and invalid records it supplied.
    pub rejected: u64,
    /// Calls that panicked.
    pub panics: u64,
    /// Records that made it panic and were withheld until their next write.
    #[serde(default)]
    pub quarantined: u64,
    /// Records currently queued for it.
    pub pending: usize,
}
