//! Attaches a table's logic to a cluster.
//!
//! A *host* holds the lock around one table, or around all tables of a fleet. Its *feed* is the
//! task that delivers the cluster's records and members. The module `writes` stores this node's
//! reports.
//!
//! A table's *logic* is its state machine, which derives a *view* for each key from the records.

pub mod changes;
mod feed;
mod host;
mod logic;
mod writes;

use std::sync::Arc;

use phalanx_node::{
    Cluster, Subscription,
    driver::{Driver, RecordCheck},
    internals::ClusterInternals,
};
use phalanx_proto::{Error, NodeId};

use self::host::StandaloneTable;
pub use self::{
    changes::{Change, ChangeStream, Changes},
    logic::{FeedInput, TableLogic},
};
pub(super) use self::{
    changes::{TableSubscribers, table_subscribers},
    feed::{Attachment, Feed},
    host::{HasTable, HostedState, TableHost},
};
use super::{live_nodes::MonoTime, views::Views};

/// A table attached to a cluster. Dropping it detaches it, but does not withdraw its records.
pub(crate) struct AttachedTable<L: TableLogic> {
    pub(super) host: Arc<TableHost<dyn HasTable<L>>>,
    pub(super) attachment: Attachment,
    subscribers: TableSubscribers<L::View>,
    views: Arc<Views<L::View>>,
    node: NodeId,
}

impl<L: TableLogic> AttachedTable<L> {
    /// Attaches a table alone, and feeds it the cluster's current records.
    pub(super) fn attach(
        cluster: &Cluster,
        logic: L,
        record_check: RecordCheck,
    ) -> Result<Self, Error> {
        let driver = cluster.driver();
        let table = StandaloneTable {
            logic,
            subscribers: table_subscribers(driver),
        };
        let host = Arc::new(TableHost::new(driver, table));

        let mut feed = Feed::new(&host);
        let table = Self::attach_to_host(driver, host, &mut feed, record_check)?;
        feed.start(L::THREAD)?;

        Ok(table)
    }

    /// Attaches one of a host's tables, before their feed starts.
    pub(super) fn attach_to_host(
        driver: &Arc<Driver>,
        host: Arc<TableHost<dyn HasTable<L>>>,
        feed: &mut Feed,
        record_check: RecordCheck,
    ) -> Result<Self, Error> {
        let absence_timeout = host.with_state(|state| state.table().absence_timeout());
        let attachment = feed.attach(driver, L::TYPES, absence_timeout, record_check)?;

        Ok(Self {
            attachment,
            subscribers: host.with_state(|state| Arc::clone(state.subscribers())),
            views: host.with_state(|state| state.table().views()),
            node: driver.node_id(),
            host,
        })
    }

    /// Reads the logic under the host's lock, so `reader` must not call any table. Until the feed
    /// has started, this first runs the timers that are due.
    pub(super) fn with_state<R>(&self, reader: impl FnOnce(&L) -> R) -> R {
        self.host.run_timers_if_unstarted();
        self.host.with_state(|state| reader(state.table()))
    }

    /// The views by key, for the request path: a reader does not wait for the host's lock.
    pub(super) fn views(&self) -> &Views<L::View> {
        self.host.run_timers_if_unstarted();
        &self.views
    }

    pub(super) const fn node(&self) -> &NodeId {
        &self.node
    }

    /// Changes the logic, notifies subscribers and performs the resulting writes.
    pub(super) fn update<R>(
        &self,
        change: impl FnOnce(&mut L, MonoTime, &mut Changes<L::View>) -> R,
    ) -> R {
        // The state is a trait object, which can neither accept an `FnOnce` nor return its result.
        // So both pass through an `Option`.
        let mut change = Some(change);
        let mut result = None;

        self.host.update(|state, now, after_unlock| {
            state.update_table(now, after_unlock, &mut |logic, changes| {
                if let Some(change) = change.take() {
                    result = Some(change(logic, now, changes));
                }
            });
        });

        result.expect("a state calls its argument once")
    }

    pub(super) fn subscribe(
        &self,
        callback: impl Fn(&Change<L::View>) + Send + Sync + 'static,
    ) -> Subscription {
        self.subscribers.subscribe(Box::new(callback))
    }

    pub(super) fn changes(&self) -> ChangeStream<L::View> {
        let matches_all = |_: &Change<L::View>| true;
        ChangeStream(self.subscribers.stream(matches_all))
    }

    pub(super) fn driver(&self) -> Option<Arc<Driver>> {
        self.host.link.driver()
    }
}

impl<L: TableLogic> Drop for AttachedTable<L> {
    fn drop(&mut self) {
        self.subscribers.close();
    }
}

#[cfg(test)]
mod tests;
