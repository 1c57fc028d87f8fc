//! The member table, its hash, and the ring that orders members for relaying and probing.

use std::collections::{BTreeMap, BTreeSet};
use std::{hash::Hasher as _, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use siphasher::sip::SipHasher13;

pub(crate) use super::member::{Member, PortTrust, rank};
use crate::proto::{Time, membership::detection::round_trip::Rtt};
use crate::wire::{ClaimBody, RowStatus, SignedClaim, Span};
use crate::{NodeId, NodeStatus, util::small_map::SmallMap};

/// A member's place on the ring, which is ordered by zone and then by the hash of the node id.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RingPlace {
    pub(crate) zone: Option<String>,
    pub(crate) hash: u64,
    pub(crate) node_id: NodeId,
}

impl RingPlace {
    pub(crate) fn for_member(member: &Member) -> Self {
        Self {
            zone: member.body.zone.clone(),
            hash: member.ring_position,
            node_id: member.body.node_id.clone(),
        }
    }
}

/// The part of a ring that lies in a range of one zone.
pub(crate) fn within<'a>(ring: &'a [RingPlace], span: &Span) -> &'a [RingPlace] {
    &ring[range_within(ring, span)]
}

/// The ring indexes that lie in a span.
pub(crate) fn range_within(ring: &[RingPlace], span: &Span) -> Range<usize> {
    let start = ring.partition_point(|place| (&place.zone, place.hash) < (&span.zone, span.lo));
    let end = ring.partition_point(|place| (&place.zone, place.hash) <= (&span.zone, span.hi));
    start..end.max(start) // a peer may send an inverted span
}

/// The last incarnation of a forgotten member. Only a newer claim or a handshake readmits the node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Forgotten {
    pub(crate) epoch: u64,
    pub(crate) incarnation: u64,
    pub(crate) since: Time,
}

/// The maximum number of forgotten members, which bounds their memory where names change with each
/// start. The oldest are dropped first.
const FORGOTTEN_MAX: usize = 4_096;
/// The maximum size of the table, which certificates that name no node could otherwise fill.
pub(crate) const MEMBERS_MAX: usize = 65_536;
/// Unused certificate chains are dropped once there are this many chains for each member, plus
/// `SPARE_CHAINS`.
const CHAINS_PER_MEMBER: usize = 2;
const SPARE_CHAINS: usize = 64;

#[derive(Clone, Debug)]
pub(crate) struct Members {
    me: NodeId,
    hash_key: (u64, u64),
    /// Copy-on-write, so that simulated nodes can share rows: 10,000 tables of 10,000 rows would
    /// not fit in memory.
    table: BTreeMap<NodeId, Arc<Member>>,
    /// The sum of the rows' hashes.
    hash: u64,
    live_count: usize,
    forgotten: SmallMap<NodeId, Forgotten>,
    last_departure: Option<Time>,
    /// The certificate chains that claims name, by hash.
    chains: Arc<BTreeMap<u64, Bytes>>,
    /// A member was removed since the last sweep, so its chain may be unused.
    has_shrunk: bool,
    /// The other live members in ring order, built on first use.
    ring: Option<Vec<RingPlace>>,
    /// When the table last changed.
    pub(crate) changed_at: Time,
    revision: u64,
}

impl Members {
    pub(crate) fn new(me: NodeId, hash_key: (u64, u64)) -> Self {
        Self {
            me,
            hash_key,
            table: BTreeMap::new(),
            hash: 0,
            live_count: 0,
            forgotten: SmallMap::new(),
            last_departure: None,
            chains: Arc::default(),
            has_shrunk: false,
            ring: None,
            changed_at: Time::ZERO,
            revision: 0,
        }
    }

    pub(crate) fn get(&self, id: &NodeId) -> Option<&Member> {
        self.table.get(id).map(|member| &**member)
    }

    pub(crate) fn me(&self) -> &Member {
        self.table
            .get(&self.me)
            .expect("this node is in its own table from the start")
    }

    pub(crate) fn my_id(&self) -> &NodeId {
        &self.me
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&NodeId, &Member)> {
        self.table.iter().map(|(id, member)| (id, &**member))
    }

    pub(crate) fn others(&self) -> impl Iterator<Item = (&NodeId, &Member)> {
        self.iter().filter(|(id, _)| **id != self.me)
    }

    /// The ids of the other members that match.
    pub(crate) fn ids_where(&self, matches: impl Fn(&Member) -> bool) -> Vec<NodeId> {
        self.others()
            .filter(|(_, member)| matches(member))
            .map(|(id, _)| id.clone())
            .collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    /// The number of members that are alive or suspect, this node included.
    pub(crate) fn live_count(&self) -> usize {
        self.live_count
    }

    pub(crate) fn is_live(&self, id: &NodeId) -> bool {
        self.get(id).is_some_and(Member::is_live)
    }

    pub(crate) fn has_status(&self, id: &NodeId, status: NodeStatus) -> bool {
        self.get(id).is_some_and(|member| member.status == status)
    }

    pub(crate) fn is_connected(&self, id: &NodeId) -> bool {
        self.get(id).is_some_and(|member| member.is_connected)
    }

    pub(crate) fn is_direct(&self, id: &NodeId) -> bool {
        self.get(id).is_some_and(Member::is_direct)
    }

    pub(crate) fn can_relay(&self, id: &NodeId) -> bool {
        self.get(id).is_some_and(Member::can_relay)
    }

    /// Changes the fields of a member that only this node keeps, which affect neither the hash nor
    /// the ring.
    pub(crate) fn update_local(&mut self, id: &NodeId, change: impl FnOnce(&mut Member)) {
        if let Some(member) = self.table.get_mut(id) {
            change(Arc::make_mut(member));
        }
    }

    pub(crate) fn track_rtt(&mut self, peer: &NodeId, sample: Duration) {
        self.update_local(peer, |member| {
            member.details_mut().rtt = Some(Rtt::with_sample(member.rtt(), sample));
        });
    }

    /// Changes a member, its claim and status included.
    pub(crate) fn update(&mut self, id: &NodeId, now: Time, change: impl FnOnce(&mut Member)) {
        let Some(member) = self.table.remove(id) else {
            return;
        };
        let mut member = Arc::unwrap_or_clone(member);

        self.unindex(id, &member);
        change(&mut member);
        debug_assert_eq!(
            member.suspicion.is_some(),
            member.status == NodeStatus::Suspect,
            "{id}"
        );

        self.insert(member, now);
    }

    pub(crate) fn insert(&mut self, member: Member, now: Time) {
        let id = member.body.node_id.clone();
        self.hash = self.hash.wrapping_add(self.row_hash(&id, &member));
        if member.is_live() {
            self.live_count += 1;
        }

        if id != self.me
            && member.is_live()
            && let Some(ring) = &mut self.ring
        {
            let place = RingPlace::for_member(&member);
            let index = ring.partition_point(|other| *other < place);
            ring.insert(index, place);
        }

        self.table.insert(id, Arc::new(member));
        self.changed_at = now;
        self.mark_changed();
    }

    /// Raises the revision, so that readers reload the membership.
    pub(crate) fn mark_changed(&mut self) {
        self.revision += 1;
    }

    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// Counts a return from being declared dead: by this node or, for its own row, by a peer.
    pub(crate) fn count_revival(&mut self, id: &NodeId) {
        self.update_local(id, |member| {
            if member.is_death_unverified {
                member.is_death_unverified = false;
            } else {
                member.revivals = member.revivals.saturating_add(1);
            }
        });
        self.mark_changed();
    }

    pub(crate) fn remove(&mut self, id: &NodeId, now: Time) -> Option<Member> {
        debug_assert_ne!(*id, self.me);
        let member = self.table.remove(id)?;
        let member = Arc::unwrap_or_clone(member);

        self.has_shrunk = true;
        self.unindex(id, &member);
        self.changed_at = now;

        self.last_departure = self.last_departure.max(Some(member.since));
        self.mark_changed();
        Some(member)
    }

    /// The latest time of death or leave among the members that have been removed.
    pub(crate) fn last_departure(&self) -> Option<Time> {
        self.last_departure
    }

    /// Removes a member from the hash, the live count and the ring.
    fn unindex(&mut self, id: &NodeId, member: &Member) {
        self.hash = self.hash.wrapping_sub(self.row_hash(id, member));
        if member.is_live() {
            self.live_count -= 1;
        }

        if *id != self.me
            && member.is_live()
            && let Some(ring) = &mut self.ring
        {
            let place = RingPlace::for_member(member);
            let index = ring.partition_point(|other| *other < place);
            if ring.get(index) == Some(&place) {
                ring.remove(index);
            }
        }
    }

    /// Hashes the part of a row that nodes must agree on. Suspicion is local, so it counts as
    /// alive.
    fn row_hash(&self, id: &NodeId, member: &Member) -> u64 {
        let status_tag = match member.row_status() {
            RowStatus::Alive | RowStatus::Suspect => 0,
            RowStatus::Dead => 1,
            RowStatus::Left => 2,
            RowStatus::Closed => 3,
        };

        let mut hasher = SipHasher13::new_with_keys(self.hash_key.0, self.hash_key.1);
        hasher.write(id.as_str().as_bytes());
        hasher.write_u8(0); // ends the id
        hasher.write(member.signed_claim.body());
        hasher.write_u8(status_tag);
        hasher.finish()
    }

    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    /// A keyed hash, for which outsiders cannot craft collisions.
    pub(crate) fn hash_of(&self, bytes: &[u8]) -> u64 {
        let mut hasher = SipHasher13::new_with_keys(self.hash_key.0, self.hash_key.1);
        hasher.write(bytes);
        hasher.finish()
    }

    /// A node's position on the ring.
    pub(crate) fn position_of(&self, id: &NodeId) -> u64 {
        self.hash_of(id.as_str().as_bytes())
    }

    /// The other live members, by zone and position.
    pub(crate) fn ring(&mut self) -> &[RingPlace] {
        if self.ring.is_none() {
            let mut ring: Vec<_> = self
                .others()
                .filter(|(_, member)| member.is_live())
                .map(|(_, member)| RingPlace::for_member(member))
                .collect();
            ring.sort_unstable();
            self.ring = Some(ring);
        }

        self.ring.as_deref().unwrap_or_default()
    }

    /// Lends out the ring. The table must not change until [`Members::put_ring`] returns it.
    pub(crate) fn take_ring(&mut self) -> Vec<RingPlace> {
        self.ring(); // builds the ring if there is none
        self.ring.take().unwrap_or_default()
    }

    pub(crate) fn put_ring(&mut self, ring: Vec<RingPlace>) {
        self.ring = Some(ring);
    }

    pub(crate) fn chain(&self, hash: u64) -> Option<Bytes> {
        self.chains.get(&hash).cloned()
    }

    /// The chain that a claim carries, or else the stored one that it names.
    pub(crate) fn chain_for(&self, signed: &SignedClaim) -> Option<Bytes> {
        match &signed.chain {
            Some(chain) => Some(chain.clone()),
            None => self.chain(signed.chain_hash),
        }
    }

    /// A member's signed claim, with the certificates that verify it.
    pub(crate) fn claim_with_chain(&self, id: &NodeId) -> Option<SignedClaim> {
        let stored = &self.get(id)?.signed_claim;
        Some(stored.to_wire(self.chain(stored.chain_hash)))
    }

    pub(crate) fn store_chain(&mut self, hash: u64, chain: &Bytes) {
        // Most claims name a stored chain. Returning early lets simulated nodes go on sharing their
        // chains.
        if self.chain(hash).as_ref() == Some(chain) {
            return;
        }

        let max_chains = CHAINS_PER_MEMBER * self.table.len() + SPARE_CHAINS;
        if self.chains.len() >= max_chains {
            self.drop_unused_chains();
        }
        Arc::make_mut(&mut self.chains).insert(hash, chain.clone());
    }

    fn drop_unused_chains(&mut self) {
        let used_hashes: BTreeSet<_> = self
            .table
            .values()
            .map(|member| member.signed_claim.chain_hash)
            .collect();
        Arc::make_mut(&mut self.chains).retain(|hash, _| used_hashes.contains(hash));
    }

    pub(crate) fn forgotten(&self, id: &NodeId) -> Option<Forgotten> {
        self.forgotten.get(id).copied()
    }

    /// The epoch of a member, or the last one of a forgotten member.
    pub(crate) fn remembered_epoch(&self, id: &NodeId) -> Option<u64> {
        match self.get(id) {
            Some(member) => Some(member.body.epoch),
            None => self.forgotten(id).map(|forgotten| forgotten.epoch),
        }
    }

    pub(crate) fn remember_forgotten(&mut self, last_claim: &ClaimBody, now: Time) {
        let forgotten = Forgotten {
            epoch: last_claim.epoch,
            incarnation: last_claim.incarnation,
            since: now,
        };
        self.forgotten.insert(last_claim.node_id.clone(), forgotten);

        if self.forgotten.len() > FORGOTTEN_MAX {
            self.drop_oldest_forgotten();
        }
    }

    fn drop_oldest_forgotten(&mut self) {
        let entries = self.forgotten.iter();
        let Some((oldest_id, _)) = entries.min_by_key(|(_, forgotten)| forgotten.since) else {
            return;
        };

        let oldest_id = oldest_id.clone();
        self.forgotten.remove(&oldest_id);
    }

    pub(crate) fn readmit(&mut self, id: &NodeId) {
        self.forgotten.remove(id);
    }

    pub(crate) fn sweep_forgotten(&mut self, ttl: Duration, now: Time) {
        let is_recent = |forgotten: &Forgotten| now.since(forgotten.since) < ttl;
        self.forgotten.retain(|_, forgotten| is_recent(forgotten));

        if self.has_shrunk {
            self.has_shrunk = false;
            self.drop_unused_chains();
        }
    }
}
