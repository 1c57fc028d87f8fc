//! A live member, and the hash by which members own keys.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use siphasher::sip::SipHasher13;

use crate::{NodeId, NodeStatus};

/// The key of the hash that chooses owners. Nodes of all releases must agree on it.
const OWNER_KEY: &[u8; 16] = b"phalanx owner v1";

/// The members in the order of their ids. Consecutive lists share the members that have not
/// changed.
pub type LiveMembers = Arc<[Arc<LiveMember>]>;

/// A member that is alive or suspect.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LiveMember {
    /// The member's id.
    pub node_id: NodeId,
    /// Its advertised address.
    pub address: SocketAddr,
    /// The number that identifies the member's current run. It changes when the member restarts.
    pub epoch: u64,
    /// The member's status, which is `Alive` or `Suspect`.
    pub status: NodeStatus,
    /// The zone that it claims.
    pub zone: Option<String>,
    /// Its metadata.
    pub tags: BTreeMap<String, String>,
    /// Whether it is suspect because its whole zone does not answer, which can last for a day.
    pub(crate) is_in_unreachable_zone: bool,
    /// Whether it still waits for the cluster's state, or is an agent.
    pub(crate) declines_jobs: bool,
    /// The `owner_hash` of its id.
    pub(crate) hash: u64,
}

impl LiveMember {
    /// Whether the member is suspect because its whole zone does not answer, which can last for a
    /// day.
    #[inline]
    pub(crate) fn is_in_unreachable_zone(&self) -> bool {
        self.is_in_unreachable_zone
    }

    /// Whether the member still waits for the cluster's state, or is an agent.
    #[inline]
    pub(crate) fn declines_jobs(&self) -> bool {
        self.declines_jobs
    }

    /// Whether the member can be given jobs.
    #[inline]
    pub(crate) fn can_work(&self) -> bool {
        !self.declines_jobs && !self.is_in_unreachable_zone
    }

    /// The member's weight for the key with this [`owner_hash`]. The heaviest member owns the key.
    #[inline]
    pub(crate) fn rendezvous_weight(&self, key_hash: u64) -> u64 {
        mix(self.hash.wrapping_add(key_hash))
    }
}

/// Hashes a key, or the name of a member or a backend.
#[inline]
pub fn owner_hash(bytes: &[u8]) -> u64 {
    SipHasher13::new_with_key(OWNER_KEY).hash(bytes)
}

/// The finaliser of `SplitMix64`, so that a member costs two multiplications in place of a hash.
pub const fn mix(mut bits: u64) -> u64 {
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}
