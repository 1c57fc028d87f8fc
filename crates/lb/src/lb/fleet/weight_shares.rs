//! Computes the part of a pool's requests that a weight gives a backend at each balancer.

use std::collections::BTreeMap;

use phalanx_proto::{
    NodeId,
    util::{display, small_map::SmallMap},
};

use super::Fleet;
use crate::lb::{
    Backend,
    drain::balancer_report::{BalancerView, PoolServer, UnusedCause},
};

/// The weight of a server for which neither the shared list nor its balancer gives one.
const DEFAULT_WEIGHT: u32 = 1;

impl Fleet {
    /// Describes the share of requests that the weight of the entry `key` gives: one line for each
    /// pool and share, with its balancers.
    pub(crate) fn describe_shares(
        &self,
        nodes: &BTreeMap<NodeId, BTreeMap<String, BalancerView>>,
        key: &str,
    ) -> Vec<String> {
        let mut balancers_by_share = SmallMap::<_, Vec<_>>::new();
        for (node, balancers) in nodes {
            for (balancer, view) in balancers {
                for share in self.shares_at(view, key) {
                    let labels = balancers_by_share.entry(share).or_default();
                    labels.push(format!("{node}/{balancer}"));
                }
            }
        }

        let mut lines = Vec::new();
        for ((pool, percent), labels) in balancers_by_share {
            let pool_phrase = if pool.is_empty() {
                String::new()
            } else {
                format!(" of pool {pool}")
            };
            let balancers = display::short_list(labels);
            lines.push(format!(
                "it gets {percent} % of the requests{pool_phrase} at {balancers}"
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
        let weight = u64::from(entry.weight.unwrap_or_default());

        let mut shares = Vec::new();
        for server in servers() {
            let matches_name = server.name == key && applies_in_pool(&entry, &server.pool);
            if !matches_name && !server.scopes().any(|scope| scope == key) {
                continue;
            }

            let other_weights: u64 = servers()
                .filter(|other| other.pool == server.pool && other.name != server.name)
                .map(|other| self.weight_in_use(view, other))
                .sum();
            let total = weight + other_weights;

            if let Some(percent) = rounded_percent(weight, total) {
                shares.push((server.pool.clone(), percent));
            }
        }

        shares
    }

    /// The listed backends of a balancer that names no servers, such as an application.
    fn listed_servers_of(&self, view: &BalancerView) -> Vec<PoolServer> {
        let mut servers = Vec::new();
        for name in view.carried.keys() {
            // The weight of a server that is not listed is unknown.
            let Some(entry) = self.0.backends.get(name) else {
                return Vec::new();
            };
            servers.extend(entry.servers(name));
        }

        servers
    }

    /// A server's weight, or 0 while it gets no requests. The shared list takes precedence, since
    /// it is newer than the balancer's report.
    fn weight_in_use(&self, view: &BalancerView, server: &PoolServer) -> u64 {
        let mut reasons = view.unused.get(&server.name).into_iter().flatten();
        let is_unused = reasons
            .any(|unused| unused.pool == server.pool && unused.cause != UnusedCause::Pending);
        let entry = self.0.backends.get(&server.name).unwrap_or_default();
        if is_unused || entry.disable_reason().is_some() {
            return 0;
        }

        let is_draining = !self.0.drains.status(&server.name).orders.is_empty();
        if is_draining {
            return 0;
        }

        let listed_weight = if applies_in_pool(&entry, &server.pool) {
            entry.weight
        } else {
            None
        };
        listed_weight
            .or(server.weight)
            .unwrap_or(DEFAULT_WEIGHT)
            .into()
    }
}

/// `part` as a percentage of `total`, rounded to the nearest; `None` if `total` is zero.
fn rounded_percent(part: u64, total: u64) -> Option<u64> {
    let rounding = total / 2;
    (part * 100 + rounding).checked_div(total)
}

/// Whether an entry applies in a pool. An entry that names no pool applies in all.
fn applies_in_pool(entry: &Backend, pool: &str) -> bool {
    entry.pool.is_none() || entry.pools().any(|other| other == pool)
}
