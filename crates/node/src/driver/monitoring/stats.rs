//! Collects `Stats` from the parts of a node.

use std::sync::atomic::Ordering::SeqCst;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use phalanx_proto::{
    NodeId, NodeInfo, NodeStatus, Status,
    proto::{ProtoCounters, Protocol},
};

use crate::{
    driver::Driver,
    net::NetStats,
    statistics::{GossipStats, MembershipStats, Stats, ZoneStats},
    util::clock,
};

/// The core's part of the statistics, which is read under one lock.
#[derive(Default)]
struct CoreSnapshot {
    nodes: BTreeMap<NodeId, NodeInfo>,
    lost_zones: BTreeSet<Option<String>>,
    counters: ProtoCounters,
    mismatched_address: Option<SocketAddr>,
}

impl CoreSnapshot {
    fn read(protocol: &Protocol) -> Self {
        Self {
            nodes: protocol.nodes(),
            lost_zones: protocol.lost_zones().cloned().collect(),
            counters: protocol.counters(),
            mismatched_address: protocol.mismatched_address(),
        }
    }
}

impl Driver {
    pub(crate) fn stats(&self) -> Stats {
        let snapshot = self.read_core(CoreSnapshot::read).unwrap_or_default();
        let nodes = &snapshot.nodes;
        let count = |status| nodes.values().filter(|node| node.status == status).count();

        let status = self.status();
        let config = self.config();
        let providers = self.providers.stats();

        Stats {
            status,
            membership: MembershipStats {
                node_id: self.node_id(),
                alive_count: count(NodeStatus::Alive),
                suspected_count: count(NodeStatus::Suspect),
                dead_count: count(NodeStatus::Dead),
                left_count: count(NodeStatus::Left),
                seen_at: snapshot.mismatched_address,
                zones: ZoneStats::count_by_zone(nodes.values(), &snapshot.lost_zones),
            },
            gossip: GossipStats {
                running: status == Status::Running,
                provider_count: providers.len(),
                config: config.clone(),
                counters: snapshot.counters,
            },
            config,
            providers,
            identity: self.renewal_stats(clock::wall_now()),
            net: self.net_stats().unwrap_or_default(),
            subscriber_panics: self.subscribers.panics(),
            handler_panics: self.channels.panics(),
            leases_gained: self.leases.gained_count.load(SeqCst),
            leases_lost: self.leases.lost_count.load(SeqCst),
        }
    }

    fn net_stats(&self) -> Option<NetStats> {
        let run = self.run()?;
        let transport = run.transport()?;
        Some(transport.counters())
    }
}
