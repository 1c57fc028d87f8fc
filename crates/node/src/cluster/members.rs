//! The methods of `Cluster` that report members and events.

use std::collections::BTreeMap;

use phalanx_proto::{ClusterEvent, Error, NodeId, NodeInfo, wire::limits};

use super::Cluster;
use crate::{EventStream, Membership, Subscription};

/// # Members and events
///
/// A node that is not running knows no members.
impl Cluster {
    /// Returns a snapshot of the alive and suspect members, this node included. It copies nothing,
    /// and never waits for the protocol.
    ///
    /// The snapshot changes before the event that reports the change.
    /// [`alive_nodes`](Self::alive_nodes), [`cluster_size`](Self::cluster_size),
    /// [`is_alive`](Self::is_alive) and [`is_suspected`](Self::is_suspected) read it too.
    ///
    /// # Examples
    /// See [`Membership`].
    #[must_use]
    pub fn members(&self) -> Membership {
        self.driver().members()
    }

    /// Returns a stream of all future events. The stream ends when the last handle is dropped.
    ///
    /// Up to 1,024 events and 16 MiB are buffered. If the reader falls further behind, events are dropped, and
    /// a `Lagged` event gives their number. Events about records never cause other events to be
    /// dropped.
    ///
    /// # Examples
    /// ```
    /// use futures_util::StreamExt;
    /// use phalanx::EventKind;
    /// # async fn follow(cluster: &phalanx::Cluster) {
    /// let mut events = cluster.events();
    /// while let Some(event) = events.next().await {
    ///     if event.kind == EventKind::NodeDead {
    ///         println!("{event}"); // which node, and why it was declared dead
    ///     }
    /// }
    /// # }
    /// ```
    pub fn events(&self) -> EventStream {
        self.driver().events()
    }

    /// Calls `callback` with every event, in order. It suits code that cannot await the stream of
    /// [`events`](Self::events).
    ///
    /// The callback runs on its own thread, so it may block or panic without harm to the node.
    /// Events are buffered and dropped as for the stream. Events from before the first
    /// [`start`](Self::start) are delivered at that start.
    ///
    /// The callback may call any method, including [`Subscription::unsubscribe`]. It stays
    /// subscribed across restarts.
    ///
    /// # Examples
    /// ```
    /// let cluster = phalanx::Cluster::new(phalanx::Config::default())?;
    /// let subscription = cluster.subscribe(|event| println!("{event}"));
    /// subscription.unsubscribe();
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn subscribe(
        &self,
        callback: impl Fn(&ClusterEvent) + Send + Sync + 'static,
    ) -> Subscription {
        self.driver().subscribe(Box::new(callback))
    }

    /// Returns this node's id, which comes from the configuration or the certificate. If neither
    /// names one, it is a UUID that was generated when the handle was created.
    #[must_use]
    pub fn node_id(&self) -> NodeId {
        self.driver().node_id()
    }

    /// Returns this node as its peers see it. A stopped node has its configured values and the
    /// status `Left`.
    #[must_use]
    pub fn local_node(&self) -> NodeInfo {
        self.driver().local_node()
    }

    /// Replaces this node's tags and announces them. A stopped node announces them at its next
    /// start. A [new configuration](Self::update_config) keeps the tags that this call has added or
    /// changed.
    ///
    /// After a change, those of the next 20 ms share one announcement. So peers may skip a value.
    ///
    /// # Errors
    /// - [`Error::TooLarge`] if there are more than 64 tags, or more than 4 KiB in all.
    /// - [`Error::InvalidKey`] if a tag's name is empty.
    pub fn set_tags(&self, tags: BTreeMap<String, String>) -> Result<(), Error> {
        limits::check_tags(&tags)?;
        self.driver().set_tags(tags);
        Ok(())
    }

    /// Removes a node from every member list until it rejoins. It must be dead, have left, or be in
    /// an unreachable zone.
    ///
    /// All nodes also drop its per-node records, such as its entries of a
    /// [`NodeMap`](crate::NodeMap), and drains no longer wait for its balancers. That works even if
    /// the node has long been removed from the member lists. A node that returns with its records
    /// shares them again.
    ///
    /// # Errors
    /// - [`Error::NotForgettable`] if the node may be alive, or is unknown and has left no records.
    /// - [`Error::Forbidden`] if roles are enforced and this node is not an operator.
    /// - [`Error::NotRunning`] if the node is not running.
    pub fn forget(&self, node: &NodeId) -> Result<(), Error> {
        self.driver()
            .command(|protocol, now| protocol.order_forget(node, now))
            .ok_or(Error::NotRunning)?
    }
}
