//! A precomputed set of the backends that take no requests, which the request path reads without
//! locks.
//!
//! This set is called the *gate*. A backend's *exclusion* is the reason why it is in the set.

use std::sync::Arc;

use arc_swap::ArcSwap;
use hashbrown::HashTable;
use phalanx_node::map::sharded::Sharded;

use super::BackendState;

type GateShard = ArcSwap<HashTable<(Arc<str>, BackendState)>>;

/// The excluded backends, in shards. A change copies its shard, so that readers need no lock.
#[derive(Default)]
pub(super) struct RequestGate(Sharded<GateShard>);

impl RequestGate {
    /// The reason why a backend takes no requests, if there is one. Every drain counts as
    /// `Draining`.
    pub(super) fn get(&self, name: &str) -> Option<BackendState> {
        let (hash, shard) = self.0.locate(name);
        shard
            .load()
            .find(hash, |(stored, _)| **stored == *name)
            .map(|(_, exclusion)| *exclusion)
    }

    /// Sets or clears a backend's exclusion. Call this under the fleet's lock.
    pub(super) fn set(&self, name: &Arc<str>, exclusion: Option<BackendState>) {
        if self.get(name) == exclusion {
            return;
        }

        let (hash, shard) = self.0.locate(name);
        let mut excluded = HashTable::clone(&shard.load());
        if let Ok(stored) = excluded.find_entry(hash, |(stored, _)| stored == name) {
            stored.remove();
        }

        if let Some(exclusion) = exclusion {
            let entry = (Arc::clone(name), exclusion);
            excluded.insert_unique(hash, entry, |(stored, _)| self.hash(stored));
        }

        shard.store(Arc::new(excluded));
    }

    fn hash(&self, name: &Arc<str>) -> u64 {
        let (hash, _shard) = self.0.locate(name);
        hash
    }

    /// The backends that are excluded for this reason.
    #[cfg(unix)]
    pub(super) fn excluded_as(&self, reason: BackendState) -> std::collections::BTreeSet<Arc<str>> {
        let shards: Vec<_> = self.0.all().iter().map(ArcSwap::load_full).collect();
        shards
            .iter()
            .flat_map(|shard| shard.iter())
            .filter(|(_, exclusion)| *exclusion == reason)
            .map(|(name, _)| Arc::clone(name))
            .collect()
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn a_backend_is_excluded_until_its_exclusion_is_cleared() {
        let gate = RequestGate::default();
        let names: Vec<Arc<str>> = (0..2_000)
            .map(|number| format!("web-{number}").into())
            .collect();

        let cases = [
            (Some(BackendState::Draining), 2_000),
            (Some(BackendState::Down), 0),
            (None, 0),
        ];

        for (exclusion, drained_count) in cases {
            for name in &names {
                gate.set(name, exclusion);
            }

            assert!(names.iter().all(|name| gate.get(name) == exclusion));
            let drained_backends = gate.excluded_as(BackendState::Draining);
            assert_eq!(drained_backends.len(), drained_count);
            assert_eq!(gate.get("web-2000"), None);
        }
    }
}
