//! Lets a fleet's drains wait for the tracked flows of all nodes.
//!
//! A *pick* is a pool's choice of a backend for a new flow. It counts as an open request until the
//! application drops it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use tokio::time::sleep;

use super::{BackendState, BackendView, Fleet, balancer::Balancer, host_names::Names};
use crate::lb::{
    conntrack::Conntrack,
    drain::balancer_report::{BalancerView, Carried},
};

/// The delay that counting adds to a drain. Each count reads all backends.
const COUNT_INTERVAL: Duration = Duration::from_millis(250);

impl Fleet {
    /// Returns a future that makes the drain of a listed backend wait until no node has a flow to
    /// it. The node lists that as a balancer named `flows`.
    ///
    /// Call this before the node starts, and keep each [`Picked`](crate::lb::pool::Picked) until
    /// its flow is inserted. Drop the future before [`Cluster::stop`](phalanx_node::Cluster::stop).
    /// Otherwise the other nodes must assume that this one still forwards packets, and their drains
    /// wait a minute for it.
    ///
    /// # Panics
    /// If the future is polled outside a tokio runtime with timers.
    ///
    /// # Examples
    /// ```
    /// use phalanx::lb::{Fleet, conntrack::Conntrack};
    /// # async fn run(cluster: phalanx::Cluster, forward: impl Future<Output = ()>) -> Result<(), phalanx::Error> {
    /// let fleet = Fleet::attach(&cluster)?;
    /// let counting = fleet.count_flows(&Conntrack::attach(&cluster)?);
    /// cluster.start().await?;
    /// tokio::select! {
    ///     () = forward => {}
    ///     () = counting => {} // never ends
    /// }
    /// cluster.stop().await
    /// # }
    /// ```
    pub fn count_flows(&self, flows: &Conntrack) -> impl Future<Output = ()> + Send + use<> {
        let balancer = Balancer::flow_counter(&self.0);
        let mut counter = FlowCounter {
            fleet: self.clone(),
            flows: flows.clone(),
            addresses: BTreeMap::new(),
        };

        self.process().run(async move {
            loop {
                if counter.is_flow_table_synced() {
                    let report = counter.update_addresses_and_count();
                    balancer.report_all(report);
                }
                sleep(COUNT_INTERVAL).await;
            }
        })
    }
}

struct FlowCounter {
    fleet: Fleet,
    flows: Conntrack,
    /// Each backend's addresses, and its former ones that still have flows.
    addresses: BTreeMap<String, BTreeSet<SocketAddr>>,
}

impl FlowCounter {
    /// Whether the table of flows has applied the state with which the node has synced.
    fn is_flow_table_synced(&self) -> bool {
        let driver = self.fleet.0.driver();
        if !self.fleet.is_synced() {
            return false;
        }
        let Some(driver) = driver else {
            return false;
        };

        // A node that has not synced has no such state to apply.
        driver.has_applied_sync() || !driver.is_synced()
    }

    /// Updates each backend's `addresses`, and counts the flows to them. The orders are read first,
    /// then the states and then the flows, so that no flow begins after its count.
    fn update_addresses_and_count(&mut self) -> BalancerView {
        let drains = self.fleet.drains().all();
        let orders = drains.into_values().flat_map(|drain| drain.orders);
        let mut report = BalancerView {
            read_after: Some(orders.map(|order| order.id).collect()),
            ..BalancerView::default()
        };

        let mut previous_addresses = std::mem::take(&mut self.addresses);
        for (name, view) in self.fleet.peek_all() {
            // A backend that was just picked has no flow yet.
            let application_load = &self.fleet.0.requests.application_load;
            let pick_count = application_load.open_count(&name).unwrap_or(0);

            let mut addresses = previous_addresses.remove(&name).unwrap_or_default();
            addresses.retain(|address| self.flows.count(*address) > 0);
            match self.look_up_listed_addresses(&view) {
                Some(listed) if listed.is_empty() && addresses.is_empty() => continue,
                Some(listed) => addresses.extend(listed),
                None => {
                    let reason = "the lookup of its host has not ended".into();
                    report.unknown.insert(name.clone(), reason);
                }
            }

            let flow_count: usize = addresses
                .iter()
                .map(|address| self.flows.count(*address))
                .sum();

            // A picked backend counts as at least one open flow, so that it does not look idle.
            // Picks are not added to the flows, since a pick may have its flow already.
            let open_min = pick_count.min(1);
            let load = Carried {
                open: (flow_count as u64).max(open_min),
                obeys: view.drain.is_some() && view.state != BackendState::Ready,
            };
            report.carried.insert(name.clone(), load);
            self.addresses.insert(name, addresses);
        }

        report
    }

    /// The cached addresses of a backend's entry in the shared list. Starts a lookup if one is due.
    /// `None` until the first has ended.
    fn look_up_listed_addresses(&self, view: &BackendView) -> Option<Vec<SocketAddr>> {
        let Some(host_port) = &view.entry.address else {
            return Some(Vec::new());
        };

        let name_cache = Names::new(&self.fleet);
        name_cache.lookup(host_port)
    }
}
