//! Keeps a drain unconfirmed at a node until it is on that node's disk, and has another node save
//! the orders of one whose disk is full.

use std::collections::BTreeSet;
use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use phalanx_node::{
    Cluster, Subscription,
    driver::{Driver, HandlerFuture, LastOrders},
    internals::ClusterInternals,
};
use phalanx_proto::{Error, NodeId, NodeStatus, wire::decoder};
use tokio::{sync::Notify, time::sleep};

use super::Fleet;
use crate::lb::{Change, drain::DrainView, table::changes::follow as spawn_change_callback};

/// The delay before a failed write is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(2);
const SAVE_CHANNEL: &str = "phalanx.save";
/// How long another node may take to receive and save the orders.
const SAVE_TIMEOUT: Duration = Duration::from_secs(2);
const ARRIVAL_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The number of nodes that are asked in turn. It bounds the wait if no disk works.
const ASKED_PEERS_MAX: usize = 4;

/// When dropped, lets the node confirm drains again without waiting for the disk.
struct SavingGuard<'a> {
    fleet: &'a Fleet,
    subscription: Option<Subscription>,
}

impl Drop for SavingGuard<'_> {
    fn drop(&mut self) {
        if let Some(subscription) = self.subscription.take() {
            subscription.unsubscribe();
        }
        self.fleet.set_saved_orders(None);
    }
}

impl Fleet {
    /// Flushes the node's orders whenever a new drain order arrives, for as long as this is polled.
    pub(crate) async fn save_drains(&self, cluster: &Cluster) {
        let new_order = Arc::new(Notify::new());
        let notifier = Arc::clone(&new_order);
        let drain_changes = self.0.drains.changes();
        let subscription = spawn_change_callback(drain_changes, move |change| {
            if has_new_order(change) {
                notifier.notify_one();
            }
        });
        let _guard = SavingGuard {
            fleet: self,
            subscription: Some(subscription),
        };

        if cluster.driver().saves_records() {
            self.set_saved_orders(Some(BTreeSet::new()));
        }

        loop {
            let ids = self.active_order_ids();
            let result = if ids.is_empty() {
                Ok(())
            } else {
                cluster.driver().save_orders().await
            };

            // A node that cannot save holds up no drain, since the other nodes' copies suffice.
            let has_saved = result.is_ok() && cluster.driver().saves_records();
            self.set_saved_orders(has_saved.then_some(ids));

            if result.is_err() {
                sleep(RETRY_DELAY).await;
            } else {
                new_order.notified().await;
            }
        }
    }

    fn active_order_ids(&self) -> BTreeSet<String> {
        let drains = self.0.drains.all();
        let orders = drains.into_values().flat_map(|view| view.orders);
        orders.map(|order| order.id).collect()
    }

    /// Sets the ids of the orders that are on the disk. With `None`, drains do not wait for it.
    fn set_saved_orders(&self, saved_orders: Option<BTreeSet<String>>) {
        self.0
            .update_drain_inputs(|inputs| inputs.saved_orders = saved_orders);
    }
}

impl Fleet {
    /// Has the nearest node that can do so save this node's orders. Returns whether one has.
    pub(crate) async fn save_elsewhere(&self, cluster: &Cluster) -> bool {
        let mut peers: Vec<_> = cluster.all_nodes().into_values().collect();
        peers.retain(|peer| peer.status == NodeStatus::Alive && peer.node_id != cluster.node_id());
        peers.sort_by_key(|peer| peer.rtt.unwrap_or(Duration::MAX));

        let orders = cluster.driver().last_orders();
        for peer in peers.into_iter().take(ASKED_PEERS_MAX) {
            let node = vec![(peer.node_id, SAVE_TIMEOUT)];
            let answers = self.query_each(SAVE_CHANNEL, &orders, node).await;
            if matches!(answers.values().next(), Some(Ok(true))) {
                return true;
            }
        }

        false
    }
}

/// Lets other nodes ask this one to save their orders.
pub(super) fn answer_save_requests(cluster: &Cluster) -> Result<Subscription, Error> {
    let weak_driver = Arc::downgrade(cluster.driver());
    let handler = Box::new(move |source: NodeId, query: Bytes| -> HandlerFuture {
        let driver = weak_driver.upgrade();

        Box::pin(async move {
            let driver = driver.ok_or(Error::NotRunning)?;
            let orders = decoder::from_slice(&query)?;

            let saving = save_once_received(Arc::clone(&driver), source, orders);
            let is_saved = driver.wait_with_timeout(SAVE_TIMEOUT, saving).await?;
            Ok(rmp_serde::to_vec(&(is_saved == Some(true)))?.into())
        })
    });

    cluster
        .driver()
        .handle_internal_channel(SAVE_CHANNEL, handler)
}

async fn save_once_received(driver: Arc<Driver>, source: NodeId, orders: LastOrders) -> bool {
    if !driver.saves_records() {
        return false;
    }

    while !driver.has_orders(&source, &orders) {
        sleep(ARRIVAL_POLL_INTERVAL).await;
    }
    driver.save_orders().await.is_ok()
}

fn has_new_order(change: &Change<DrainView>) -> bool {
    match change {
        Change::Changed { new: None, .. } => false,
        Change::Changed {
            old: Some(old),
            new: Some(new),
            ..
        } => old.orders != new.orders,
        // A drain has begun, or changes were missed.
        _ => true,
    }
}
