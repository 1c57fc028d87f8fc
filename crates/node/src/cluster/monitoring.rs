//! The methods of `Cluster` that report a node's statistics and health.

use phalanx_proto::{ClusterView, NodeId};

use super::Cluster;
use crate::{
    driver::{Core, Explanation},
    statistics::Stats,
};

/// # Monitoring
impl Cluster {
    /// Returns the node's statistics, which can be serialised with serde.
    ///
    /// # Examples
    /// ```
    /// let stats = phalanx::Cluster::new(phalanx::Config::default())?.stats();
    /// assert_eq!((stats.membership.alive_count, stats.gossip.counters.records_forged), (0, 0));
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.driver().stats()
    }

    /// Explains a node's status. Returns `None` for an unknown node.
    ///
    /// # Examples
    /// ```
    /// # fn show(cluster: &phalanx::Cluster) {
    /// for node in cluster.all_nodes().into_keys().filter(|node| !cluster.is_alive(node)) {
    ///     if let Some(why) = cluster.explain(&node) {
    ///         println!("{why}"); // who suspects it, when it was last heard, how its connection ended
    ///     }
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn explain(&self, node: &NodeId) -> Option<Explanation> {
        self.driver().explain(node)
    }

    /// Returns whether this node is connected to its cluster or partitioned from most of it. While
    /// isolated, an application can keep using its state but should be slower to act on it. A
    /// stopped node reports `Connected`.
    ///
    /// # Examples
    /// ```
    /// # fn example(cluster: &phalanx::Cluster) {
    /// if let phalanx::ClusterView::Isolated(since) = cluster.view() {
    ///     println!("cut off since {since:?}: peers' health reports may be stale");
    /// }
    /// # }
    /// ```
    #[must_use]
    pub fn view(&self) -> ClusterView {
        self.read(Core::view)
    }

    /// Updates the [`metrics`](metrics/index.html) recorder now, for instance before a scrape. A
    /// running node also does so every 5 seconds.
    ///
    /// Needs the feature `metrics`.
    #[cfg(feature = "metrics")]
    pub fn report_metrics(&self) {
        self.driver().report_metrics();
        self.driver().report_tables();
    }
}
