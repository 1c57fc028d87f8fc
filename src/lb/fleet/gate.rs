//! A precomputed set of the backends that take no requests, which the request path reads without locks.

use std::sync::Arc;

use arc_swap::ArcSwap;
use hashbrown::HashTable;

use crate::map::sharded::Sharded;

/// The reason why a backend takes no requests. If several apply, the first counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Exclusion {
    Drain,
    Disabled,
    Circuit,
    Health,
}

type Shard = ArcSwap<HashTable<(Arc<str>, Exclusion)>>;

/// A change copies its shard.
#[derive(Default)]
pub(super) struct RequestGate(Sharded<Shard>);

impl RequestGate {
    pub(super) fn get(&self, name: &str) -> Option<Exclusion> {
        let (hash, shard) = self.0.place(name);
        shard.load().find(hash, |(stored, _)| **stored == *name).map(|(_, exclusion)| *exclusion)
    }

    /// Call this under the fleet's lock.
    pub(super) fn set(&self, name: &Arc<str>, exclusion: Option<Exclusion>) {
        if self.get(name) == exclusion {
            return;
        }
        let (hash, shard) = self.0.place(name);
        let mut excluded = HashTable::clone(&shard.load());
        if let Ok(stored) = excluded.find_entry(hash, |(stored, _)| stored == name) {
            stored.remove();
        }
        if let Some(exclusion) = exclusion {
            excluded.insert_unique(hash, (Arc::clone(name), exclusion), |(stored, _)| self.0.place(stored).0);
        }
        shard.store(Arc::new(excluded));
    }

    #[cfg(unix)]
    pub(super) fn all(&self, wanted: Exclusion) -> std::collections::BTreeSet<Arc<str>> {
        let shards: Vec<_> = self.0.all().iter().map(ArcSwap::load_full).collect();
        let all = shards.iter().flat_map(|shard| shard.iter());
        all.filter(|(_, exclusion)| *exclusion == wanted).map(|(name, _)| Arc::clone(name)).collect()
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn a_backend_is_excluded_until_nothing_speaks_against_it_any_more() {
        let gate = RequestGate::default();
        let names: Vec<Arc<str>> = (0..2_000).map(|number| format!("web-{number}").into()).collect();
        for (exclusion, drained) in [(Some(Exclusion::Drain), 2_000), (Some(Exclusion::Health), 0), (None, 0)]
        {
            for name in &names {
                gate.set(name, exclusion);
            }
            assert!(names.iter().all(|name| gate.get(name) == exclusion));
            assert_eq!(gate.all(Exclusion::Drain).len(), drained);
            assert_eq!(gate.get("web-2000"), None);
        }
    }
}
