//! Computes the part of a pool's requests that a weight gives a backend at each balancer.

use std::collections::BTreeMap;

use super::Fleet;
use crate::lb::{BalancerView, PoolServer, external::UnusedCause};
use crate::{
    NodeId,
    util::{shown, small_map::SmallMap},
};

impl Fleet {
    /// Says what the weight of the entry `key` comes to: one line for each pool and share, with its
    /// balancers.
    pub(crate) fn shares(
        &self,
        nodes: &BTreeMap<NodeId, BTreeMap<String, BalancerView>>,
        key: &str,
    ) -> Vec<String> {
        let mut places = SmallMap::<_, Vec<_>>::new();
        for (node, balancers) in nodes {
            for (balancer, view) in balancers {
                for share in self.shares_at(view, key) {
                    places
                        .entry(share)
                        .or_default()
                        .push(format!("{node}/{balancer}"));
                }
            }
        }
        let mut lines = Vec::new();
        for ((pool, percent), places) in places {
            let pool = if pool.is_empty() {
                pool
            } else {
                format!(" of pool {pool}")
            };
            lines.push(format!(
                "it gets {percent} % of the requests{pool} at {}",
                shown::listed(places)
            ));
        }
        lines
    }

    /// Each pool in which the weight of the entry `key` applies, with the percentage of its
    /// requests that results.
    fn shares_at(&self, view: &BalancerView, key: &str) -> Vec<(String, u64)> {
        let entry = self.0.backends.get(key).unwrap_or_default();
        let listed_servers = if view.servers.is_empty() {
            self.listed_servers_of(view)
        } else {
            Vec::new()
        };
        let servers = || view.servers.iter().chain(&listed_servers);
        let is_meant = |server: &&PoolServer| {
            let applies = entry.pool.is_none() || entry.pools().any(|pool| pool == server.pool);
            (server.name == key && applies) || server.scopes().any(|scope| scope == key)
        };
        let weight = u64::from(entry.weight.unwrap_or_default());
        let mut shares = Vec::new();
        for own in servers().filter(is_meant) {
            let others = servers().filter(|other| other.pool == own.pool && other.name != own.name);
            let total = weight
                + others
                    .map(|other| self.weight_in_use(view, other))
                    .sum::<u64>();
            if let Some(percent) = (weight * 100 + total / 2).checked_div(total) {
                shares.push((own.pool.clone(), percent));
            }
        }
        shares
    }

    /// The listed backends of a balancer that names no servers, such as a program.
    fn listed_servers_of(&self, view: &BalancerView) -> Vec<PoolServer> {
        let mut servers = Vec::new();
        for name in view.carried.keys() {
            // Nothing is known of the weight of a server of its own.
            let Some(entry) = self.0.backends.get(name) else {
                return Vec::new();
            };
            servers.extend(entry.servers(name));
        }
        servers
    }

    /// A server's weight, or 0 while it gets no requests. The list is ahead of the balancer's
    /// report.
    fn weight_in_use(&self, view: &BalancerView, server: &PoolServer) -> u64 {
        let mut unused = view.unused.get(&server.name).into_iter().flatten();
        let is_unused = unused.any(|it| it.pool == server.pool && it.cause != UnusedCause::Pending);
        let entry = self.0.backends.get(&server.name).unwrap_or_default();
        if is_unused
            || entry.off().is_some()
            || !self.0.drains.status(&server.name).orders.is_empty()
        {
            return 0;
        }
        let applies = entry.pool.is_none() || entry.pools().any(|pool| pool == server.pool);
        let listed = if applies { entry.weight } else { None };
        listed.or(server.weight).unwrap_or(1).into()
    }
}
