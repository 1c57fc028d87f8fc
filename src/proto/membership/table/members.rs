//! The member table, its hash, and the ring that orders members for relaying and probing.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    hash::Hasher as _,
    net::SocketAddr,
    ops::Range,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use siphasher::sip::SipHasher13;

use crate::{
    LastProbe, NodeId, NodeInfo, NodeStatus, ProbeOutcome, StateType,
    proto::{
        Time,
        crypto::ChainTerm,
        membership::{
            detection::{round_trip::Rtt, suspicion::Suspicion},
            table::{chains::Chains, stored_claim::StoredClaim},
        },
        time::wall_time,
    },
    wire::message::{ClaimBody, RowStatus, Signed, SignedClaim, Span},
};

/// A member, this node included.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(crate) struct Member {
    pub(crate) body: ClaimBody,
    /// The signed encoding of `body`.
    pub(crate) signed: StoredClaim,
    pub(crate) status: NodeStatus,
    /// When the status last changed.
    pub(crate) since: Time,
    pub(crate) cause: Cow<'static, str>,
    pub(crate) joined_ms: u64,
    /// When a message last arrived directly from the member.
    pub(crate) heard: Option<Time>,
    pub(crate) heard_ms: u64,
    /// A connection is established.
    pub(crate) linked: bool,
    /// The member last reported that its initial sync is incomplete.
    pub(crate) unsynced: bool,
    /// The position on the ring.
    pub(crate) place: u64,
    /// Invariant: `Some` exactly while the status is `Suspect`. Boxed, since few rows have one.
    pub(crate) suspicion: Option<Box<Suspicion>>,
    pub(crate) port: PortTrust,
    /// Dials that failed in a row.
    pub(crate) failed_dials: u32,
    /// The last dial was refused for a lasting reason, so the member is not called.
    pub(crate) refuses: bool,
    /// The last probe succeeded only indirectly.
    pub(crate) missed: bool,
    /// The member is reached only through helpers, even if a connection has not timed out yet.
    pub(crate) indirect: bool,
    /// The member's newest wire version; 0 before the first handshake.
    pub(crate) speaks: u16,
    /// Declared dead while this node was isolated.
    pub(crate) doubted: bool,
    /// Times the member came back after being declared dead, except for doubted deaths.
    pub(crate) returns: u32,
    /// The validity of the certificate that signed the claim.
    pub(crate) term: Option<ChainTerm>,
    /// Absent from most rows of a large cluster, where a node deals with few members.
    notes: Option<Box<MemberNotes>>,
}

/// The fields of a member that keep their defaults until this node has dealt with it.
#[derive(Clone, Debug)]
pub(crate) struct MemberNotes {
    pub(crate) rtt: Option<Rtt>,
    /// How this node's last probe of it ended, and when.
    pub(crate) probed: Option<(ProbeOutcome, u64)>,
    /// Types that the member does not replicate.
    pub(crate) disabled: BTreeSet<StateType>,
    pub(crate) signed_types: Signed,
    /// Since when peers have suspected a member that this node has never heard.
    pub(crate) suspected_since: Option<Time>,
    /// The address at which the member sees this node, if it reported a mismatch.
    pub(crate) seen_at: Option<SocketAddr>,
    /// When the member was last sent an accusation against it, or its own leave claim.
    pub(crate) warned: Option<Time>,
    /// When it was last found to have signed two things under one number.
    pub(crate) doubled: Option<Time>,
    /// When a duplicate of the member's id was last reported.
    pub(crate) conflict: Option<Time>,
    /// The earliest time for the next early push-pull, and the back-off after it.
    pub(crate) early_sync: (Time, Duration),
    /// Until when the member counts as unable to reach some members of its zone.
    pub(crate) needs_help_until: Time,
}

static NO_NOTES: MemberNotes = MemberNotes {
    rtt: None,
    probed: None,
    disabled: BTreeSet::new(),
    signed_types: Signed::None,
    suspected_since: None,
    seen_at: None,
    warned: None,
    doubled: None,
    conflict: None,
    early_sync: (Time::ZERO, Duration::ZERO),
    needs_help_until: Time::ZERO,
};

/// The result of probing a member's port while it ran.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PortTrust {
    Untested,
    Answers,
    /// The port may appear closed although the member is alive.
    Misleads,
}

impl Member {
    pub(crate) fn new(body: ClaimBody, signed: &SignedClaim, place: u64, now: Time, wall_ms: u64) -> Self {
        Self {
            body,
            signed: StoredClaim::of(signed),
            status: NodeStatus::Alive,
            since: now,
            cause: Cow::default(),
            joined_ms: wall_ms,
            heard: None,
            heard_ms: wall_ms,
            linked: false,
            unsynced: false,
            place,
            suspicion: None,
            port: PortTrust::Untested,
            failed_dials: 0,
            refuses: false,
            missed: false,
            indirect: false,
            speaks: 0,
            doubted: false,
            returns: 0,
            term: None,
            notes: None,
        }
    }

    pub(crate) fn notes(&self) -> &MemberNotes {
        self.notes.as_deref().unwrap_or(&NO_NOTES)
    }

    pub(crate) fn notes_mut(&mut self) -> &mut MemberNotes {
        self.notes.get_or_insert_with(|| Box::new(NO_NOTES.clone()))
    }

    pub(crate) fn rtt(&self) -> Option<Rtt> {
        self.notes().rtt
    }

    pub(crate) fn set_claim(&mut self, body: ClaimBody, signed: &SignedClaim) {
        (self.body, self.signed) = (body, StoredClaim::of(signed));
    }

    /// Drops the traces of accusations, which a new claim overrides.
    pub(crate) fn forget_accusations(&mut self) {
        if let Some(notes) = &mut self.notes {
            (notes.suspected_since, notes.warned) = (None, None);
        }
    }

    /// Changes the status, which ends any suspicion.
    pub(crate) fn set_status(&mut self, status: NodeStatus, cause: &str, now: Time) {
        (self.status, self.since, self.cause, self.suspicion) = (status, now, cause.to_owned().into(), None);
    }

    pub(crate) fn set_suspect(&mut self, suspicion: Suspicion, cause: &str) {
        self.set_status(NodeStatus::Suspect, cause, suspicion.since);
        self.suspicion = Some(Box::new(suspicion));
    }

    pub(crate) fn is_live(&self) -> bool {
        matches!(self.status, NodeStatus::Alive | NodeStatus::Suspect)
    }

    /// Whether the member has a connection that is not known to be cut.
    pub(crate) fn is_direct(&self) -> bool {
        self.linked && !self.indirect
    }

    pub(crate) fn can_relay(&self) -> bool {
        self.status == NodeStatus::Alive && self.is_direct()
    }

    /// Whether the member speaks wire version 2 or later in the epoch of its claim. Needs no connection.
    pub(crate) fn speaks_v2(&self) -> bool {
        self.signed.speaks_v2()
    }

    pub(crate) fn is_heard_within(&self, span: Duration, now: Time) -> bool {
        self.heard.is_some_and(|heard| now.since(heard) < span)
    }

    /// Whether the last probe got no answer, and nothing has arrived since.
    pub(crate) fn is_unanswering(&self) -> bool {
        matches!(self.notes().probed, Some((ProbeOutcome::Void | ProbeOutcome::Failed, ms)) if self.heard_ms < ms)
    }

    pub(crate) fn info(&self) -> NodeInfo {
        NodeInfo {
            node_id: self.body.node_id.clone(),
            address: self.body.address,
            incarnation: self.body.incarnation,
            epoch: self.body.epoch,
            status: self.status,
            join_time: wall_time(self.joined_ms),
            last_seen: wall_time(self.heard_ms),
            last_probe: self.notes().probed.map(|(outcome, ms)| LastProbe { outcome, at: wall_time(ms) }),
            reached_through: None,
            zone: self.body.zone.clone(),
            tags: self.body.tags.clone(),
            rtt: self.rtt().map(|rtt| rtt.smooth),
            certificate_end: self.term.map(|term| wall_time(term.end_ms)),
            renew_by: self.term.map(|term| wall_time(term.renew_by_ms)),
        }
    }

    /// Dead, or left without a signed claim. Such a member is dialled periodically and revives when heard.
    pub(crate) fn is_gone_unsigned(&self) -> bool {
        self.standing().is_gone_unsigned()
    }

    /// Whether a claim supersedes the stored one. The bytes break ties, so nodes converge even if a key is shared.
    pub(crate) fn is_superseded_by(&self, body: &ClaimBody, text: &[u8]) -> bool {
        (rank(body), text) > (rank(&self.body), self.signed.body())
    }

    /// Whether a claim differs from the stored one despite equal epoch and incarnation.
    pub(crate) fn is_doubled_by(&self, body: &ClaimBody, text: &[u8]) -> bool {
        (body.epoch, body.incarnation) == (self.body.epoch, self.body.incarnation)
            && text != self.signed.body()
    }

    pub(crate) fn standing(&self) -> RowStatus {
        match self.status {
            NodeStatus::Alive => RowStatus::Alive,
            NodeStatus::Suspect => RowStatus::Suspect,
            NodeStatus::Dead => RowStatus::Dead,
            NodeStatus::Left if self.body.left => RowStatus::Left,
            NodeStatus::Left => RowStatus::Closed,
        }
    }
}

/// Orders a node's claims: by epoch, then incarnation, then leave over alive.
///
/// A leave raises the incarnation, so it follows all earlier claims of its epoch. It must not beat a greater
/// incarnation: the known incarnation would go back, and an old claim could revive the member once forgotten.
pub(crate) fn rank(body: &ClaimBody) -> (u64, u64, bool) {
    (body.epoch, body.incarnation, body.left)
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RingPlace {
    pub(crate) zone: Option<String>,
    pub(crate) hash: u64,
    pub(crate) node_id: NodeId,
}

impl RingPlace {
    pub(crate) fn of(member: &Member) -> Self {
        let zone = member.body.zone.clone();
        Self { zone, hash: member.place, node_id: member.body.node_id.clone() }
    }
}

/// The part of a ring that lies in a range of one zone.
pub(crate) fn within<'a>(ring: &'a [RingPlace], span: &Span) -> &'a [RingPlace] {
    &ring[part_within(ring, span)]
}

/// The member in a range that has exactly one.
pub(crate) fn only_within<'a>(ring: &'a [RingPlace], span: &Span) -> Option<&'a NodeId> {
    let from = ring.partition_point(|at| (&at.zone, at.hash) < (&span.zone, span.lo));
    let inside = |at: usize| ring.get(at).filter(|at| at.hash <= span.hi && at.zone == span.zone);
    inside(from).filter(|_| inside(from + 1).is_none()).map(|at| &at.node_id)
}

pub(crate) fn part_within(ring: &[RingPlace], span: &Span) -> Range<usize> {
    let from = ring.partition_point(|at| (&at.zone, at.hash) < (&span.zone, span.lo));
    let to = ring.partition_point(|at| (&at.zone, at.hash) <= (&span.zone, span.hi));
    from..to.max(from) // a peer may send an inverted span
}

/// The last incarnation of a forgotten member. Only a newer claim or a handshake readmits the node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Forgotten {
    pub(crate) epoch: u64,
    pub(crate) incarnation: u64,
    pub(crate) since: Time,
}

/// The most forgotten members remembered; the oldest go first.
const FORGOTTEN_MAX: usize = 4_096;
/// Bounds the table, which certificates that name no node could otherwise fill.
pub(crate) const MEMBERS_MAX: usize = 65_536;

#[derive(Clone, Debug)]
pub(crate) struct Members {
    me: NodeId,
    hash_key: (u64, u64),
    /// Copy-on-write, so that simulated nodes can share rows: 10,000 tables of 10,000 rows would not fit in memory.
    table: BTreeMap<NodeId, Arc<Member>>,
    /// The sum of the rows' hashes.
    hash: u64,
    live: usize,
    forgotten: BTreeMap<NodeId, Forgotten>,
    last_departure: Option<Time>,
    chains: Arc<Chains>,
    /// A member was removed since the last sweep, so its chain may be unused.
    has_shrunk: bool,
    /// The other live members in ring order, built on first use.
    ring: Option<Vec<RingPlace>>,
    /// When the table last changed.
    pub(crate) changed: Time,
    revision: u64,
}

impl Members {
    pub(crate) fn new(me: NodeId, hash_key: (u64, u64)) -> Self {
        Self {
            me,
            hash_key,
            table: BTreeMap::new(),
            hash: 0,
            live: 0,
            forgotten: BTreeMap::new(),
            last_departure: None,
            chains: Arc::default(),
            has_shrunk: false,
            ring: None,
            changed: Time::ZERO,
            revision: 0,
        }
    }

    pub(crate) fn get(&self, id: &NodeId) -> Option<&Member> {
        self.table.get(id).map(|member| &**member)
    }

    pub(crate) fn me(&self) -> &Member {
        self.table.get(&self.me).expect("this node is in its own table from the start")
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&NodeId, &Member)> {
        self.table.iter().map(|(id, member)| (id, &**member))
    }

    pub(crate) fn others(&self) -> impl Iterator<Item = (&NodeId, &Member)> {
        self.iter().filter(|(id, _)| **id != self.me)
    }

    /// The ids of the other members that match.
    pub(crate) fn ids_where(&self, matches: impl Fn(&Member) -> bool) -> Vec<NodeId> {
        self.others().filter(|(_, member)| matches(member)).map(|(id, _)| id.clone()).collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    /// How many are alive or suspect, this node included.
    pub(crate) fn live(&self) -> usize {
        self.live
    }

    pub(crate) fn is_live(&self, id: &NodeId) -> bool {
        self.get(id).is_some_and(Member::is_live)
    }

    pub(crate) fn is_linked(&self, id: &NodeId) -> bool {
        self.get(id).is_some_and(|member| member.linked)
    }

    pub(crate) fn is_direct(&self, id: &NodeId) -> bool {
        self.get(id).is_some_and(Member::is_direct)
    }

    /// Changes fields that affect neither the hash nor the ring.
    pub(crate) fn note(&mut self, id: &NodeId, change: impl FnOnce(&mut Member)) {
        if let Some(member) = self.table.get_mut(id) {
            change(Arc::make_mut(member));
        }
    }

    pub(crate) fn note_rtt(&mut self, peer: &NodeId, sample: Duration) {
        self.note(peer, |member| member.notes_mut().rtt = Some(Rtt::sampled(member.rtt(), sample)));
    }

    /// Changes a member, its claim and status included.
    pub(crate) fn update(&mut self, id: &NodeId, now: Time, change: impl FnOnce(&mut Member)) {
        let Some(member) = self.table.remove(id) else { return };
        let mut member = Arc::unwrap_or_clone(member);
        self.discount(id, &member);
        change(&mut member);
        debug_assert_eq!(member.suspicion.is_some(), member.status == NodeStatus::Suspect, "{id}");
        self.insert(member, now);
    }

    pub(crate) fn insert(&mut self, member: Member, now: Time) {
        let id = member.body.node_id.clone();
        self.hash = self.hash.wrapping_add(self.row_hash(&id, &member));
        self.live += usize::from(member.is_live());
        if let Some(ring) = self.ring.as_mut().filter(|_| id != self.me && member.is_live()) {
            let place = RingPlace::of(&member);
            let at = ring.partition_point(|other| *other < place);
            ring.insert(at, place);
        }
        self.table.insert(id, Arc::new(member));
        self.changed = now;
        self.touch();
    }

    /// Raises the revision, so that readers reload the membership.
    pub(crate) fn touch(&mut self) {
        self.revision += 1;
    }

    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// Counts a return from being declared dead: by this node or, for its own row, by a peer.
    pub(crate) fn note_return(&mut self, id: &NodeId) {
        let count = |member: &mut Member| {
            member.returns = member.returns.saturating_add(u32::from(!std::mem::take(&mut member.doubted)));
        };
        self.note(id, count);
        self.touch();
    }

    pub(crate) fn remove(&mut self, id: &NodeId, now: Time) -> Option<Member> {
        debug_assert_ne!(*id, self.me);
        let member = Arc::unwrap_or_clone(self.table.remove(id)?);
        self.has_shrunk = true;
        self.discount(id, &member);
        self.changed = now;
        self.last_departure = self.last_departure.max(Some(member.since));
        self.touch();
        Some(member)
    }

    /// The latest time at which a member died or left that has since been removed.
    pub(crate) fn last_departure(&self) -> Option<Time> {
        self.last_departure
    }

    fn discount(&mut self, id: &NodeId, member: &Member) {
        self.hash = self.hash.wrapping_sub(self.row_hash(id, member));
        self.live -= usize::from(member.is_live());
        if let Some(ring) = self.ring.as_mut().filter(|_| *id != self.me && member.is_live()) {
            let place = RingPlace::of(member);
            let at = ring.partition_point(|other| *other < place);
            if ring.get(at) == Some(&place) {
                ring.remove(at);
            }
        }
    }

    /// Hashes the part of a row that nodes must agree on. Suspicion is local, so it counts as alive.
    fn row_hash(&self, id: &NodeId, member: &Member) -> u64 {
        let mut hasher = SipHasher13::new_with_keys(self.hash_key.0, self.hash_key.1);
        hasher.write(id.as_str().as_bytes());
        hasher.write_u8(0);
        hasher.write(member.signed.body());
        hasher.write_u8(match member.standing() {
            RowStatus::Alive | RowStatus::Suspect => 0,
            RowStatus::Dead => 1,
            RowStatus::Left => 2,
            RowStatus::Closed => 3,
        });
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
    pub(crate) fn place_of(&self, id: &NodeId) -> u64 {
        self.hash_of(id.as_str().as_bytes())
    }

    /// The other live members, by zone and position.
    pub(crate) fn ring(&mut self) -> &[RingPlace] {
        if self.ring.is_none() {
            let live = self.iter().filter(|(id, member)| **id != self.me && member.is_live());
            let mut ring: Vec<_> = live.map(|(_, member)| RingPlace::of(member)).collect();
            ring.sort_unstable();
            self.ring = Some(ring);
        }
        self.ring.as_deref().unwrap_or_default()
    }

    /// Lends out the ring. The table must not change until [`Members::put_ring`] returns it.
    pub(crate) fn take_ring(&mut self) -> Vec<RingPlace> {
        self.ring();
        self.ring.take().unwrap_or_default()
    }

    pub(crate) fn put_ring(&mut self, ring: Vec<RingPlace>) {
        self.ring = Some(ring);
    }

    pub(crate) fn chain(&self, hash: u64) -> Option<Bytes> {
        self.chains.get(hash)
    }

    /// The chain that a claim carries, or else the stored one that it names.
    pub(crate) fn chain_for(&self, signed: &SignedClaim) -> Option<Bytes> {
        signed.chain.clone().or_else(|| self.chain(signed.chain_hash))
    }

    pub(crate) fn keep_chain(&mut self, hash: u64, chain: &Bytes) {
        if self.chain(hash).as_ref() == Some(chain) {
            return; // as with most claims, and simulated nodes go on sharing their chains
        }
        if self.chains.len() >= 2 * self.table.len() + 64 {
            self.drop_unused_chains();
        }
        Arc::make_mut(&mut self.chains).insert(hash, chain);
    }

    fn drop_unused_chains(&mut self) {
        let used: BTreeSet<_> = self.table.values().map(|member| member.signed.chain_hash).collect();
        Arc::make_mut(&mut self.chains).retain(|hash| used.contains(&hash));
    }

    /// Replaces the table with the rows of a whole cluster, including this node's.
    #[cfg(feature = "sim")]
    pub(crate) fn begin_with(
        &mut self,
        rows: impl Iterator<Item = (NodeId, Arc<Member>)>,
        chains: &Arc<Chains>,
        hash: Option<u64>,
    ) {
        self.table = rows.collect();
        self.chains = Arc::clone(chains);
        self.live = self.table.values().filter(|member| member.is_live()).count();
        let rows = self.table.iter().map(|(id, member)| self.row_hash(id, member));
        self.hash = hash.unwrap_or_else(|| rows.fold(0, u64::wrapping_add));
        self.ring = None;
    }

    /// Replaces a row with a shared one that has the same hash and ring position.
    #[cfg(feature = "sim")]
    pub(crate) fn share(&mut self, id: &NodeId, row: &Arc<Member>) {
        if let Some(member) = self.table.get_mut(id) {
            *member = Arc::clone(row);
        }
    }

    pub(crate) fn forgotten(&self, id: &NodeId) -> Option<Forgotten> {
        self.forgotten.get(id).copied()
    }

    pub(crate) fn remember_forgotten(&mut self, last: &ClaimBody, now: Time) {
        let forgotten = Forgotten { epoch: last.epoch, incarnation: last.incarnation, since: now };
        self.forgotten.insert(last.node_id.clone(), forgotten);
        if self.forgotten.len() > FORGOTTEN_MAX {
            let oldest =
                self.forgotten.iter().min_by_key(|(_, forgotten)| forgotten.since).map(|(id, _)| id.clone());
            if let Some(oldest) = oldest {
                self.forgotten.remove(&oldest);
            }
        }
    }

    pub(crate) fn readmit(&mut self, id: &NodeId) {
        self.forgotten.remove(id);
    }

    pub(crate) fn sweep_forgotten(&mut self, age: Duration, now: Time) {
        self.forgotten.retain(|_, forgotten| now.since(forgotten.since) < age);
        if std::mem::take(&mut self.has_shrunk) {
            self.drop_unused_chains();
        }
    }
}
