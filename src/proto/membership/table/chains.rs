//! The certificate chains behind members' claims. A node needs them to pass claims on, and to verify later ones.
//!
//! Most members have the same intermediate authorities, which can take several times the room of their own
//! certificates. So a chain is stored without the end that it has in common with the first, which is this node's.

use std::{collections::BTreeMap, hash::Hasher as _};

use bytes::Bytes;
use siphasher::sip::SipHasher13;

#[derive(Clone, Debug, Default)]
pub(crate) struct Chains {
    /// Invariant: never changes once set, since every entry depends on it.
    first: Option<Bytes>,
    by_hash: BTreeMap<u64, Shortened>,
}

#[derive(Clone, Debug)]
struct Shortened {
    start: Box<[u8]>,
    /// The number of bytes that follow from the end of the first chain.
    shared: usize,
}

impl Chains {
    pub(crate) fn get(&self, hash: u64) -> Option<Bytes> {
        let (Shortened { start, shared }, first) = self.by_hash.get(&hash).zip(self.first.as_ref())?;
        Some([start, &first[first.len() - shared..]].concat().into())
    }

    pub(crate) fn insert(&mut self, hash: u64, chain: &Bytes) {
        let first = self.first.get_or_insert_with(|| chain.clone());
        let shared = chain.iter().rev().zip(first.iter().rev()).take_while(|(a, b)| a == b).count();
        self.by_hash.insert(hash, Shortened { start: chain[..chain.len() - shared].into(), shared });
    }

    pub(in crate::proto) fn len(&self) -> usize {
        self.by_hash.len()
    }

    pub(in crate::proto) fn retain(&mut self, is_used: impl Fn(u64) -> bool) {
        self.by_hash.retain(|hash, _| is_used(*hash));
    }
}

/// Identifies a certificate chain. Not collision-resistant.
pub(crate) fn chain_hash(chain: &[u8]) -> u64 {
    let mut hasher = SipHasher13::new_with_keys(0, 0);
    hasher.write(chain);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn chains_come_back_whole_even_after_the_first_is_dropped() {
        proptest!(|(all in prop::collection::vec(prop::collection::vec(0..2_u8, 0..6), 1..8))| {
            let mut chains = Chains::default();
            (0..).zip(&all).for_each(|(hash, chain)| chains.insert(hash, &chain.clone().into()));
            prop_assert_eq!(chains.get(0), Some(all[0].clone().into()));
            chains.retain(|hash| hash != 0);
            for (hash, chain) in (0..).zip(all) {
                prop_assert_eq!(chains.get(hash), (hash != 0).then(|| chain.into()));
            }
        });
    }

    #[test]
    fn an_intermediate_that_members_share_with_this_node_is_stored_once() {
        let mut chains = Chains::default();
        for leaf in 0..10_u8 {
            chains.insert(leaf.into(), &[&[leaf; 400][..], &[0xca; 1_500]].concat().into());
        }
        assert!(chains.by_hash.values().all(|chain| chain.start.len() <= 400));
    }
}
