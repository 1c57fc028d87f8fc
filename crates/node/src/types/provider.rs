//! The traits through which an application supplies shared state and seeds.

use std::collections::HashMap;

use phalanx_proto::{
    NodeId,
    types::state::{StateKey, StateType, SyncableState},
};

/// The counts that a provider reports for a batch of records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[expect(
    clippy::exhaustive_structs,
    reason = "users build it as the answer of `apply_remote_state`"
)]
pub struct Applied {
    /// Records applied.
    pub applied: usize,
    /// Records that conflicted with local state and were resolved.
    pub conflicts: usize,
    /// Records rejected.
    pub rejected: usize,
}

/// An application's own source of seeds, such as an instance registry, a key-value store or a cloud
/// API.
///
/// # Examples
/// ```
/// use std::sync::Arc;
/// use phalanx::{Cluster, Config, SeedSource};
///
/// struct Registry;
///
/// impl SeedSource for Registry {
///     fn seeds(&self) -> Vec<String> {
///         vec!["lb-1.example:7946".into()] // called periodically
///     }
/// }
///
/// let cluster = Cluster::new(Config::default())?;
/// cluster.add_seed_source(Arc::new(Registry));
/// # Ok::<(), phalanx::Error>(())
/// ```
pub trait SeedSource: Send + Sync + 'static {
    /// Returns addresses as in [`Config::seeds`](crate::Config::seeds), and may block. It is called
    /// every 30 s, or after 1 to 60 s while no seed answers. Invalid addresses are logged, and a
    /// panic counts as an empty list.
    fn seeds(&self) -> Vec<String>;
}

/// A component whose state is replicated: it supplies its own records and receives those of other
/// nodes.
///
/// For values by key, a [`Map`](crate::Map) is simpler.
///
/// Its methods run on a thread of the provider's own, one call at a time: a provider that blocks
/// delays only itself, and one that panics is caught, logged, counted, and called again for the
/// next batch. All of them may call back into the [`Cluster`](crate::Cluster).
///
/// # Examples
/// ```
/// use std::{collections::BTreeMap, sync::{Arc, Mutex}};
/// use phalanx::{Cluster, Config, state::{Applied, StateProvider, StateType, SyncableState}};
///
/// /// Weights of backends, as some node has set them.
/// #[derive(Default)]
/// struct Weights(Mutex<BTreeMap<String, u32>>);
///
/// impl Weights {
///     /// A provider applies the program's own writes itself. The lock keeps a peer's from coming in between.
///     fn set(&self, cluster: &Cluster, backend: &str, weight: u32) -> Result<(), phalanx::Error> {
///         let mut weights = self.0.lock().unwrap();
///         cluster.broadcast("weights", backend, &weight)?.ok_or(phalanx::Error::NotRunning)?;
///         weights.insert(backend.into(), weight);
///         Ok(())
///     }
/// }
///
/// impl StateProvider for Weights {
///     fn provider_type(&self) -> StateType {
///         StateType::shared("weights")
///     }
///
///     fn sync_state(&self) -> Vec<SyncableState> {
///         Vec::new() // weights are broadcast when they are set
///     }
///
///     fn apply_remote_state(&self, states: Vec<SyncableState>) -> Applied {
///         let mut weights = self.0.lock().unwrap();
///         let mut applied = Applied::default();
///         for state in states {
///             if state.deleted {
///                 weights.remove(&state.key);
///             } else if let Ok(weight) = state.value.decode() {
///                 weights.insert(state.key, weight);
///             } else {
///                 applied.rejected += 1; // from another version, or a faulty node
///                 continue;
///             }
///             applied.applied += 1;
///         }
///         applied
///     }
/// }
///
/// let cluster = Cluster::new(Config::default())?;
/// cluster.register_provider(Arc::new(Weights::default()))?;
/// # Ok::<(), phalanx::Error>(())
/// ```
pub trait StateProvider: Send + Sync + 'static {
    /// Returns the type that this provider handles. It is called once, at registration.
    fn provider_type(&self) -> StateType;

    /// Returns this node's records of the type, each with this node as its source.
    ///
    /// This method is called at registration, at each start, and before a push-pull when
    /// [`state_digest`](Self::state_digest) has changed, so that changes spread even without a
    /// broadcast. Records that do not fit into the send queue are accepted as it drains.
    ///
    /// Keep each record's version and timestamp when you store it. An
    /// [old record](crate::Cluster::broadcast_many) that was deleted while this node was off is
    /// then not written again, and the provider receives its removal. A node that finds no peer
    /// bootstraps a cluster and writes all old records, so give each node another as a seed.
    fn sync_state(&self) -> Vec<SyncableState>;

    /// Returns the version of each of this node's keys. It is called before each push-pull. While
    /// the digest is unchanged and not empty, [`sync_state`](Self::sync_state) is skipped and
    /// nothing is sent.
    ///
    /// The default derives it from [`sync_state`](Self::sync_state); override it if there are many
    /// records.
    fn state_digest(&self) -> HashMap<StateKey, u64> {
        self.sync_state()
            .into_iter()
            .map(|record| {
                let key = StateKey {
                    state_type: record.state_type,
                    key: record.key,
                };
                (key, record.version)
            })
            .collect()
    }

    /// Applies other nodes' writes and removals. They arrive in order and in batches, and each
    /// accepted version arrives once. A removed or expired record has `deleted` set and a nil
    /// value. Expiry is reported for this node's own records too, with the version under which the
    /// record was written.
    ///
    /// An operator's writes through this node's control socket count as another node's. After a
    /// restart that syncs with a peer, a record that has vanished meanwhile is delivered as
    /// removed. A node that finds no peer delivers no such removal, since the provider may have the
    /// last copy.
    ///
    /// The application's own writes are delivered in only three cases:
    ///
    /// - At registration, a write is newer than its version in
    ///   [`state_digest`](Self::state_digest).
    /// - After a restart, a write comes from an earlier run.
    /// - An older version was still queued for the provider, which would otherwise keep that
    ///   version.
    ///
    /// A provider that falls behind receives only the newest version of each key.
    ///
    /// After a panic the batch is delivered again, record by record. A record that panics by itself
    /// is quarantined, by key and source, until another version arrives. It is counted in
    /// [`ProviderStats::quarantined`](crate::statistics::ProviderStats), and named in an event.
    fn apply_remote_state(&self, states: Vec<SyncableState>) -> Applied;

    /// Notifies the provider that a node was declared dead. The default does nothing.
    fn on_node_failure(&self, node: &NodeId) {
        let _ = node;
    }
}
