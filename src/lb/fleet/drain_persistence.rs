//! Keeps a drain unconfirmed at a node with `persist-state` until it is on that node's disk.

use std::collections::BTreeSet;
use std::{sync::Arc, time::Duration};

use tokio::{sync::Notify, time::sleep};

use super::Fleet;
use crate::lb::{Change, DrainView, table::changes::follow as spawn_change_callback};
use crate::{Cluster, Subscription};

/// The delay before a failed write is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(2);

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
    /// Saves the node's records whenever a new drain order arrives, for as long as this is polled.
    pub(crate) async fn save_drains(&self, cluster: &Cluster) {
        if !cluster.config().persist_state {
            return;
        }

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

        let nothing_saved = Ok(BTreeSet::new());
        self.set_saved_orders(Some(nothing_saved));

        loop {
            let ids = self.active_order_ids();
            let result = if ids.is_empty() {
                Ok(())
            } else {
                cluster.driver().save().await
            };

            let has_failed = result.is_err();
            let saved_ids = result.map(|()| ids);
            self.set_saved_orders(Some(saved_ids));

            if has_failed {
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

    /// Sets the ids of the orders that are on the disk, or the write's error. With `None`, drains
    /// do not wait for the disk.
    fn set_saved_orders(&self, saved_orders: Option<Result<BTreeSet<String>, String>>) {
        self.0
            .update_drain_inputs(|inputs| inputs.saved_orders = saved_orders);
    }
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
