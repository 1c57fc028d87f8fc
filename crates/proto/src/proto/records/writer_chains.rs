//! The certificate chains of records' writers: cached, requested when missing, and sent ahead of
//! the records.
//!
//! They are separate from the member table's chains, because records outlive the claims and members
//! that use those.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use crate::NodeId;
use crate::proto::{Context, CoreCrypto, Members, Store, Time, store::signer_of};
use crate::util::small_map::SmallMap;
use crate::wire::{Chain, NeedChain, Packet, RecordBatch, WireRecord, kind};

/// The minimum interval between requests for one chain, or each of its records would cause one.
const REQUEST_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// The maximum number of requests in flight, since a peer can name chains at will.
const REQUESTS_MAX: usize = 1_024;
/// An unanswered request is forgotten after this time, and no longer counts against the limit.
const REQUEST_TTL: Duration = Duration::from_secs(60);
/// The cache drops unused chains once it exceeds this number per member, plus `SPARE_CHAINS`.
const CHAINS_PER_MEMBER: usize = 2;
const SPARE_CHAINS: usize = 64;

/// Identifies a chain: its node and its hash.
type ChainKey = (NodeId, u64);

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct WriterChains {
    chains: BTreeMap<ChainKey, CachedChain>,
    /// When each missing chain was last requested.
    requested: SmallMap<ChainKey, Time>,
}

#[derive(Clone, Debug)]
struct CachedChain {
    chain: Bytes,
    /// The chain was verified against the current roots.
    is_verified: bool,
}

/// The cache.
impl WriterChains {
    pub(super) fn contains(&self, key: &ChainKey) -> bool {
        self.chains.contains_key(key)
    }

    /// A chain from here or from the member table, verified or not.
    pub(super) fn get(&self, members: &Members, key: &ChainKey) -> Option<Bytes> {
        if let Some(cached) = self.chains.get(key) {
            return Some(cached.chain.clone());
        }

        let (_, chain_hash) = key;
        members.chain(*chain_hash)
    }

    /// Returns a chain if it is known and a trusted root has issued it, and remembers that result.
    pub(super) fn verify(
        &mut self,
        crypto: &dyn CoreCrypto,
        store: &Store,
        members: &Members,
        key: &ChainKey,
    ) -> Option<Bytes> {
        if let Some(cached) = self.chains.get(key)
            && cached.is_verified
        {
            return Some(cached.chain.clone());
        }

        let (node_id, _) = key;
        let chain = self.get(members, key)?;
        if !crypto.has_issued(node_id, &chain) {
            return None;
        }

        self.insert_verified(store, members, key, chain.clone());
        Some(chain)
    }

    /// Stores a verified chain. Once there are many, drops those that no claim and no record uses.
    pub(in crate::proto) fn insert_verified(
        &mut self,
        store: &Store,
        members: &Members,
        key: &ChainKey,
        chain: Bytes,
    ) {
        let cached = CachedChain {
            chain,
            is_verified: true,
        };
        self.chains.insert(key.clone(), cached);

        let unpruned_max = CHAINS_PER_MEMBER * members.len() + SPARE_CHAINS;
        if self.chains.len() <= unpruned_max {
            return;
        }

        self.chains.retain(|cached_key, _| {
            let (node_id, chain_hash) = cached_key;
            let member = members.get(node_id);
            let is_claimed =
                member.is_some_and(|member| member.signed_claim.chain_hash == *chain_hash);
            let is_just_inserted = cached_key == key;
            is_just_inserted || is_claimed || store.has_signer(node_id, *chain_hash)
        });
    }

    /// Marks each chain to be verified again before its next use, because the roots may have
    /// changed.
    pub(super) fn mark_all_unverified(&mut self) {
        for cached in self.chains.values_mut() {
            cached.is_verified = false;
        }
    }
}

/// Requests for missing chains.
impl WriterChains {
    pub(super) fn request(&mut self, cx: &mut Context, peer: &NodeId, key: ChainKey) {
        let last_request = self.requested.get(&key);
        let is_recent =
            last_request.is_some_and(|sent_at| cx.now.time.since(*sent_at) < REQUEST_INTERVAL_MIN);
        if is_recent || self.requested.len() >= REQUESTS_MAX {
            return;
        }

        self.requested.insert(key.clone(), cx.now.time);

        let (node_id, chain_hash) = key;
        let request = NeedChain {
            node_id,
            chain_hash,
        };
        cx.send_part(peer, kind::NEED_CHAIN, &request);
    }

    /// Ends the request for a chain, and returns whether there was one.
    pub(super) fn end_request(&mut self, key: &ChainKey) -> bool {
        self.requested.remove(key).is_some()
    }

    #[cfg(any(test, feature = "test-hooks", feature = "metrics"))]
    pub(super) fn request_count(&self) -> usize {
        self.requested.len()
    }

    pub(super) fn sweep(&mut self, now: Time) {
        self.requested
            .retain(|_, requested_at| now.since(*requested_at) < REQUEST_TTL);
    }
}

/// Chains for peers and for the state file.
impl WriterChains {
    pub(in crate::proto) fn on_need_chain(&self, cx: &mut Context, peer: &NodeId, need: NeedChain) {
        let key = (need.node_id, need.chain_hash);
        if let Some(chain) = self.get(&cx.members, &key) {
            let (node_id, _) = key;
            cx.send_part(peer, kind::CHAIN, &Chain { node_id, chain });
        }
    }

    /// Adds the chains that signed a batch, except those already sent and one that the receiver
    /// knows.
    pub(in crate::proto) fn add_unsent_chains<K, B: AsRef<[u8]>>(
        &self,
        known_chain: Option<u64>,
        members: &Members,
        batch: &RecordBatch<WireRecord<K, B>>,
        sent: &mut BTreeSet<ChainKey>,
        packet: &mut Packet,
    ) {
        let signer_hashes = batch
            .records
            .iter()
            .filter_map(|record| signer_of(record.proof.as_ref()));
        for signer_hash in signer_hashes {
            if known_chain == Some(signer_hash) {
                continue;
            }

            let key = (batch.source.clone(), signer_hash);
            if !sent.contains(&key)
                && let Some(chain) = self.get(members, &key)
            {
                let node_id = batch.source.clone();
                packet.push(kind::CHAIN, &Chain { node_id, chain });
                sent.insert(key);
            }
        }
    }
}
