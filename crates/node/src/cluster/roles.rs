//! The methods of `Cluster` for roles: which nodes may write *orders*, the records of guarded
//! types, and what blocks enforcement.

use phalanx_proto::{
    Error, NodeId,
    types::{roles::RolesStatus, state::StateType},
};

use crate::{Cluster, driver::Core};

/// # Roles
impl Cluster {
    /// Returns each member's grants and setting of [`Roles`](phalanx_proto::types::roles::Roles),
    /// and the problems that block their enforcement.
    ///
    /// # Errors
    /// Returns [`Error::NotRunning`] if the node is not running.
    ///
    /// # Examples
    /// ```
    /// # fn show(cluster: &phalanx::Cluster) -> Result<(), phalanx::Error> {
    /// for obstacle in cluster.roles()?.obstacles {
    ///     println!("{obstacle}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn roles(&self) -> Result<RolesStatus, Error> {
        self.driver()
            .command(Core::collect_roles_status)
            .ok_or(Error::NotRunning)
    }

    /// Checks whether roles let this node write a type, without writing. The check succeeds if the
    /// node is not running.
    ///
    /// # Errors
    /// Returns [`Error::Forbidden`] if roles are enforced, the type is guarded, and this node's
    /// certificate does not have the grant.
    ///
    /// # Examples
    /// ```
    /// # let cluster = phalanx::Cluster::new(phalanx::Config::default())?;
    /// let shows_drain_button = cluster.check_grant(&phalanx::state::StateType::DRAIN).is_ok();
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn check_grant(&self, state_type: &StateType) -> Result<(), Error> {
        let result = self
            .driver()
            .command(|protocol, now| protocol.check_grant(state_type, now));
        match result {
            Some(grant_check) => grant_check,
            None => Ok(()), // the node is not running
        }
    }

    /// Adopts a peer's [disputed](RolesStatus::disputed) orders, writes them again in this node's
    /// name, and returns their number. Name only a peer that you trust: whatever it stores becomes
    /// an order. One call adopts up to 1 MiB of them.
    ///
    /// # Errors
    /// - [`Error::Forbidden`] if roles are enforced, and this node does not have the grant for the
    ///   write.
    /// - [`Error::NotCompared`] if this node does not know which orders the peer stores.
    /// - [`Error::NotRunning`] if the node is not running.
    ///
    /// # Examples
    /// ```
    /// # fn settle(cluster: &phalanx::Cluster) -> Result<(), phalanx::Error> {
    /// let adopted = cluster.adopt_orders(&phalanx::NodeId::new("lb-1")?)?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn adopt_orders(&self, from: &NodeId) -> Result<usize, Error> {
        self.driver()
            .command(|protocol, now| protocol.adopt_from(from, now))
            .ok_or(Error::NotRunning)?
    }

    /// Returns the signer of the record or tombstone under a key: the node, and its certificate's
    /// serial number.
    #[cfg(all(feature = "control", unix))]
    pub(crate) fn signer_of(&self, state_type: &StateType, key: &str) -> Option<(NodeId, String)> {
        self.driver()
            .command(|protocol, now| protocol.certificate_of(state_type, key, now))
            .flatten()
    }
}
