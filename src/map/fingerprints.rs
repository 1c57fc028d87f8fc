//! Remembers which records a map has read, so that it decodes and reports each write once.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use crate::NodeId;

/// Names a record of a map.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RecordName {
    /// The writer, if the type is per-node.
    pub(super) node: Option<NodeId>,
    pub(super) key: Arc<str>,
}

/// One of the 256 parts of a node's records, or of a shared type's. A part is quick to grow and to list.
pub(super) type KeyGroup = (Option<NodeId>, u8);

/// A hash of each record that the map has read, whether or not it shows the record.
#[derive(Default)]
pub(super) struct Fingerprints {
    /// Invariant: no group is empty.
    groups: BTreeMap<KeyGroup, HashMap<Arc<str>, u64>>,
    hasher: RandomState,
}

impl Fingerprints {
    pub(super) fn get(&self, name: &RecordName) -> Option<u64> {
        self.groups.get(&self.group_of(name))?.get(&name.key).copied()
    }

    pub(super) fn set(&mut self, name: &RecordName, fingerprint: Option<u64>) {
        let group = self.group_of(name);
        if let Some(fingerprint) = fingerprint {
            self.groups.entry(group).or_default().insert(Arc::clone(&name.key), fingerprint);
            return;
        }
        let Some(keys) = self.groups.get_mut(&group) else { return };
        keys.remove(&name.key);
        if keys.is_empty() {
            self.groups.remove(&group);
        }
    }

    pub(super) fn groups(&self) -> BTreeSet<KeyGroup> {
        self.groups.keys().cloned().collect()
    }

    pub(super) fn groups_of(&self, node: &NodeId) -> impl Iterator<Item = KeyGroup> {
        let all = (Some(node.clone()), 0)..=(Some(node.clone()), u8::MAX);
        self.groups.range(all).map(|(group, _)| group.clone())
    }

    pub(super) fn names_in(&self, group: &KeyGroup) -> Vec<RecordName> {
        let keys = self.groups.get(group).into_iter().flat_map(HashMap::keys);
        keys.map(|key| RecordName { node: group.0.clone(), key: Arc::clone(key) }).collect()
    }

    fn group_of(&self, name: &RecordName) -> KeyGroup {
        let [part, ..] = self.hasher.hash_one(&name.key).to_le_bytes();
        (name.node.clone(), part)
    }
}
