//! Decides whether a fleet's tables are up to date, or at least complete enough to route requests.
//!
//! A node that cannot sync may *fall back* on state that it has saved, or inherited in an upgrade.
//! The *steering* decides, from all tables and the floors, which backends take requests at this
//! node. The *host* holds the lock around the tables.

use phalanx_node::driver::{Driver, Fallback};
use phalanx_proto::{ClusterView, Status};

use super::Fleet;
use crate::lb::steering::Steering;

impl Fleet {
    /// Whether this node knows enough of the backends and their drains to send requests. A starting
    /// balancer should wait for this before it takes requests.
    ///
    /// The node must be running, and must have received the cluster's complete state. A frozen node
    /// must have had that state when it was frozen. If no peer answers for 2 s,
    /// [saved](phalanx_node::Config::persist_state) or
    /// [inherited](phalanx_node::Cluster::take_over) state is enough. Unlike
    /// [`is_current`](Self::is_current), this stays true while the node is isolated. With
    /// `enabled = false` it is always true.
    #[must_use]
    pub fn is_synced(&self) -> bool {
        let Some(driver) = self.0.driver() else {
            return false;
        };
        if !driver.is_enabled() {
            return true;
        }

        self.has_synced() || self.applied_fallback(&driver).is_some()
    }

    /// Whether the tables are up to date: the node is running, synced and not isolated, and its
    /// runtime has run its tasks within the last seconds. If this turns `false`, keep serving with
    /// the last view.
    ///
    /// With `enabled = false` it is always true. It is also true after a hand-over from a synced
    /// process whose peers had all left.
    #[must_use]
    pub fn is_current(&self) -> bool {
        let Some(driver) = self.0.driver() else {
            return false;
        };
        if !driver.is_enabled() {
            return true;
        }

        if driver.status() != Status::Running || driver.is_stalled() {
            return false;
        }

        if !driver.is_synced() {
            // A node without peers cannot sync, so the latest saved state is as current as it can
            // get.
            return driver.is_alone() && self.applied_fallback(&driver) == Some(Fallback::Latest);
        }

        driver.cluster_view() == Some(ClusterView::Connected) && self.0.host.has_applied_sync()
    }

    /// Whether the node runs, and has had the complete state from its cluster or was frozen with
    /// it.
    pub(crate) fn has_synced(&self) -> bool {
        let Some(driver) = self.0.driver() else {
            return false;
        };
        if driver.status() != Status::Running {
            return false;
        }

        let has_complete_state = self.0.with_steering(Steering::has_complete_state);
        if !has_complete_state {
            return false;
        }

        self.is_frozen() || driver.is_synced()
    }

    /// The saved state that the node has fallen back on, once the tables have applied it.
    fn applied_fallback(&self, driver: &Driver) -> Option<Fallback> {
        // An agent does not route requests by saved state.
        if !self.0.local_rules.is_embedded {
            return None;
        }

        let is_applied = self.0.with_steering(Steering::has_complete_state);
        if is_applied { driver.fallback() } else { None }
    }
}
