//! A precomputed set of the backends that take no requests, which the request path reads without locks.

use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use arc_swap::ArcSwap;
use hashbrown::HashTable;

use crate::map::sharded::Sharded;
use crate::util::{clock, sync::lock};

#[derive(Clone, Copy)]
pub(super) enum Exclusion {
    Disabled = 1,
    Drain = 2,
    Health = 4,
    Circuit = 8,
}

/// A backend's exclusions, and when they last changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Marks {
    all: u8,
    pub(super) since: SystemTime,
}

impl Marks {
    pub(super) const fn has(self, against: Exclusion) -> bool {
        self.all & against as u8 != 0
    }

    pub(super) const fn has_only(self, against: Exclusion) -> bool {
        self.all == against as u8
    }
}

type Shard = ArcSwap<HashTable<(Arc<str>, Marks)>>;

#[derive(Default)]
pub(super) struct RequestGate {
    /// A change copies its shard.
    shards: Sharded<Shard>,
    /// Serialises writers.
    turn: Mutex<()>,
}

impl RequestGate {
    pub(super) fn get(&self, name: &str) -> Option<Marks> {
        let (hash, shard) = self.shards.place(name);
        shard.load().find(hash, |(stored, _)| **stored == *name).map(|(_, marks)| *marks)
    }

    /// Replaces a backend's exclusions.
    pub(super) fn set(&self, name: &Arc<str>, against: impl IntoIterator<Item = Exclusion>) {
        let (hash, shard) = self.shards.place(name);
        let _turn = lock(&self.turn);
        let old = self.get(name).map_or(0, |marks| marks.all);
        let all = against.into_iter().fold(0, |all, against| all | against as u8);
        if all == old {
            return;
        }
        let mut marked = HashTable::clone(&shard.load());
        if let Ok(stored) = marked.find_entry(hash, |(stored, _)| stored == name) {
            stored.remove();
        }
        if all != 0 {
            let marks = Marks { all, since: clock::wall_now() };
            marked.insert_unique(hash, (Arc::clone(name), marks), |(stored, _)| self.shards.place(stored).0);
        }
        shard.store(Arc::new(marked));
    }

    pub(super) fn all(&self, against: Exclusion) -> Vec<Arc<str>> {
        let mut all = Vec::new();
        for shard in self.shards.all() {
            let shard = shard.load();
            all.extend(
                shard.iter().filter(|(_, marks)| marks.has(against)).map(|(name, _)| Arc::clone(name)),
            );
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backend_is_marked_until_nothing_speaks_against_it_any_more() {
        let gate = RequestGate::default();
        let names: Vec<Arc<str>> = (0..2_000).map(|number| format!("web-{number}").into()).collect();
        for name in &names {
            gate.set(name, [Exclusion::Health]);
            gate.set(name, [Exclusion::Health, Exclusion::Drain]);
        }
        assert_eq!(gate.all(Exclusion::Drain).len(), names.len());
        for name in &names {
            gate.set(name, [Exclusion::Health]);
            assert!(gate.get(name).is_some_and(|marks| marks.has_only(Exclusion::Health)), "{name}");
        }
        assert!(gate.get("web-2000").is_none() && gate.all(Exclusion::Drain).is_empty());
        for name in &names {
            gate.set(name, []);
            assert_eq!(gate.get(name), None);
        }
    }
}
