//! Finds the certificate that signed an order.

use phalanx_node::{Cluster, internals::ClusterInternals};
use phalanx_proto::{
    internals::ValueInternals,
    types::state::{StateType, SyncableState},
};
use serde::de::DeserializeOwned;

use crate::control::messages::events::OrderSigner;

impl OrderSigner {
    /// The signer of the record that gives a key this value, or of its tombstone if `value` is
    /// `None`.
    ///
    /// The store may be ahead of the table that reported the order. If the store has another value,
    /// no signer is named, because the later writer must not be blamed. An expired record keeps its
    /// signer, who has signed the time to live.
    pub(super) fn find<V: DeserializeOwned + PartialEq>(
        cluster: &Cluster,
        state_type: &str,
        key: &str,
        value: Option<&V>,
    ) -> Option<Self> {
        let state_type = StateType::from(state_type);
        let (node_id, serial) = cluster.signer_of(&state_type, key)?;
        let SyncableState {
            source_node,
            deleted,
            value: encoded,
            ..
        } = cluster.driver().last_write(&state_type, key)?;

        // Tables treat an unreadable record as removed.
        let stored = if deleted {
            None
        } else {
            encoded.decode_compact::<V>().ok()
        };

        let is_same_write = source_node == node_id && stored.as_ref() == value;
        is_same_write.then_some(Self { node_id, serial })
    }
}
