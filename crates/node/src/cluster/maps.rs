//! The methods of `Cluster` that open typed maps.

use phalanx_proto::{
    Error,
    internals::{ErrorInternals, StateTypeInternals},
    types::state::StateType,
};
use serde::{Serialize, de::DeserializeOwned};

use super::{Cluster, check_type};
use crate::{Map, NodeMap};

/// # Maps
///
/// A map shares values of your own type among all nodes.
impl Cluster {
    /// Opens the shared map of this name, before or after [`start`](Self::start). Its entries are
    /// the records of [`StateType::shared`] with that name, which nodes without the map store and
    /// spread too.
    ///
    /// The first call decodes the stored entries before it returns, so open a large map before the
    /// start. A map with entries stays open for as long as the cluster exists, so further calls are
    /// cheap. One without entries and handles is closed once 16 newer maps are in that state. A map
    /// does not keep the node alive.
    ///
    /// The values of all maps are decoded on one background thread. So a `T` that blocks in its
    /// `Deserialize` or `Drop` delays the other maps.
    ///
    /// # Errors
    /// - [`Error::InvalidStateType`] unless the name has 1 to 64 bytes without control characters.
    /// - [`Error::ReservedName`] if phalanx uses the name itself, or it starts with `lb-`.
    /// - [`Error::WrongKind`] if this node knows the name as per-node.
    /// - [`Error::NoThread`] if a thread cannot be spawned.
    ///
    /// # Examples
    /// See [`Map`].
    pub fn map<T>(&self, name: &str) -> Result<Map<T>, Error>
    where
        T: Serialize + DeserializeOwned + Send + Sync + 'static,
    {
        let state_type = StateType::shared(name);
        self.check_map(&state_type)?;
        Map::open(&self.0.maps, self.driver(), state_type)
    }

    /// Opens a map in which each node writes its own entries. They are the records of
    /// [`StateType::per_node`] with this name. The remarks on [`map`](Self::map) apply here too.
    ///
    /// # Errors
    /// Fails like [`map`](Self::map), except that it returns [`Error::WrongKind`] if this node
    /// knows the name as shared.
    ///
    /// # Examples
    /// See [`NodeMap`].
    pub fn node_map<T>(&self, name: &str) -> Result<NodeMap<T>, Error>
    where
        T: Serialize + DeserializeOwned + Send + Sync + 'static,
    {
        let state_type = StateType::per_node(name);
        self.check_map(&state_type)?;
        NodeMap::open(&self.0.maps, self.driver(), state_type)
    }

    fn check_map(&self, state_type: &StateType) -> Result<(), Error> {
        check_type(state_type)?;
        if state_type.is_reserved() {
            return Err(Error::reserved_name(state_type));
        }

        self.check_kind(state_type)
    }
}
