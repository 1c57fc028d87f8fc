//! Collects `Stats` from the parts of a node.

use std::collections::BTreeSet;

use crate::{
    GossipStats, MembershipStats, NetStats, NodeStatus, Stats, Status, ZoneStats, driver::Driver,
    util::clock,
};

impl Driver {
    pub(crate) fn stats(&self) -> Stats {
        let snapshot = self.read_core(|protocol| {
            let lost_zones: BTreeSet<_> = protocol.lost_zones().cloned().collect();
            let nodes = protocol.nodes();
            let counters = protocol.counters();
            let seen_at = protocol.mismatched_address();
            (nodes, lost_zones, counters, seen_at)
        });
        let (nodes, lost_zones, counters, seen_at) = snapshot.unwrap_or_default();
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
                seen_at,
                zones: ZoneStats::count_by_zone(nodes.values(), &lost_zones),
            },
            gossip: GossipStats {
                running: status == Status::Running,
                provider_count: providers.len(),
                config: config.clone(),
                counters,
            },
            config,
            providers,
            identity: self.renewal_stats(clock::wall_now()),
            net: self.net_stats().unwrap_or_default(),
            subscriber_panics: self.subscribers.panics(),
            handler_panics: self.channels.panics(),
        }
    }

    fn net_stats(&self) -> Option<NetStats> {
        let run = self.run()?;
        let transport = run.transport()?;
        Some(transport.counters())
    }
}
