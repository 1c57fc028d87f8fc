//! Tracks claims and records signed under an untrusted root, such as those of nodes that left
//! before a root rotation. They are refused without blaming the sender, counted once, and rarely
//! requested again.

use std::{collections::BTreeMap, time::Duration};

use crate::NodeId;
use crate::proto::membership::table::claims::ClaimCheck;
use crate::proto::{CoreCrypto, EntryKey, Io, Member, Now, Protocol, Ranges, Time};
use crate::util::small_map::SmallMap;
use crate::wire::Wants;

/// The maximum number of entries in each map. Data beyond that is counted each time it arrives.
const REMEMBERED_MAX: usize = 4_096;
/// The maximum number of ranges per entry.
const RANGES_MAX: usize = 1_024;
/// The time after which refused data is requested again, since it may have been re-signed.
const REFUSAL_TTL: Duration = Duration::from_secs(600);

#[derive(Clone, Debug, Default)]
pub(super) struct UnknownRoots {
    /// When each chain last arrived, by node and hash.
    chains: SmallMap<(NodeId, u64), Time>,
    /// The dots of the refused records that have been counted.
    counted_dots: BTreeMap<EntryKey, Ranges>,
    /// Refused records by sender, so that one peer cannot block the genuine records from another.
    refused_records: BTreeMap<(NodeId, EntryKey), RefusedRecords>,
}

#[derive(Clone, Debug)]
struct RefusedRecords {
    dots: Ranges,
    since: Time,
    /// The peer's record hash for this source epoch, once it has sent one.
    permanent_hash: Option<u64>,
}

impl UnknownRoots {
    /// Counts a refused claim as forged, unless an honest peer may have relayed it. That peer may
    /// have other revocation lists or other roots. A claim under an untrusted root is remembered,
    /// and counted once.
    pub(super) fn count_refused_claim(
        &mut self,
        io: &mut Io,
        crypto: &dyn CoreCrypto,
        claim: &ClaimCheck<'_>,
        now: Now,
    ) {
        let id = &claim.body.node_id;
        let is_signed = || claim.names_chain() && claim.is_signed_by_key(crypto);

        if crypto.has_unknown_root(id, claim.chain) && is_signed() {
            let is_new = self.track_chain((id.clone(), claim.signed.chain_hash), now.time);
            if is_new {
                io.counters.claims_unknown += 1;
            }
            return;
        }

        let is_refused_by_crl = crypto.crl_refusal(claim.chain).is_some();
        if is_refused_by_crl && claim.is_signed_ignoring_validity(crypto) {
            io.counters.claims_refused += 1;
        } else {
            io.counters.claims_forged += 1;
        }
    }

    /// Remembers a chain and returns whether it is new.
    pub(super) fn track_chain(&mut self, key: (NodeId, u64), now: Time) -> bool {
        if self.chains.len() >= REMEMBERED_MAX && !self.chains.contains_key(&key) {
            return true;
        }

        let previous = self.chains.insert(key, now);
        previous.is_none()
    }

    /// Whether the chain arrived recently. Hash collisions can be crafted, so this must only
    /// suppress requests.
    pub(super) fn has_seen_chain(&self, node: &NodeId, chain_hash: u64, now: Time) -> bool {
        let last_seen = self.chains.get(&(node.clone(), chain_hash));
        last_seen.is_some_and(|seen_at| now.since(*seen_at) < REFUSAL_TTL)
    }

    /// Remembers a refused record and returns whether it is new.
    pub(super) fn track_record(
        &mut self,
        peer: &NodeId,
        key: EntryKey,
        seq: u64,
        now: Time,
    ) -> bool {
        let sender_key = (peer.clone(), key.clone());
        let has_capacity = self.refused_records.len() < REMEMBERED_MAX;
        if has_capacity || self.refused_records.contains_key(&sender_key) {
            let entry = self.refused_records.entry(sender_key);
            let refused = entry.or_insert_with(|| RefusedRecords {
                dots: Ranges::default(),
                since: now,
                permanent_hash: None,
            });
            refused.dots.insert(seq);
            refused.dots.truncate(RANGES_MAX);
        }

        if self.counted_dots.len() >= REMEMBERED_MAX && !self.counted_dots.contains_key(&key) {
            return true;
        }

        let counted = self.counted_dots.entry(key).or_default();
        let is_new = counted.insert(seq);
        counted.truncate(RANGES_MAX);
        is_new
    }

    /// The dots that a peer need not resend yet, with the hash to echo so that it sees no
    /// divergence.
    pub(super) fn suppressed_dots(
        &self,
        peer: &NodeId,
    ) -> impl Iterator<Item = (&EntryKey, &Ranges, u64)> {
        self.refused_records
            .iter()
            .filter(move |((sender, _), _)| sender == peer)
            .filter_map(|((_, key), refused)| {
                let hash = refused.permanent_hash?;
                Some((key, &refused.dots, hash))
            })
    }

    /// Stores the peer's record hashes.
    pub(super) fn store_permanent_hashes(&mut self, peer: &NodeId, wants: &Wants) {
        if self.refused_records.is_empty() {
            return;
        }

        for (dots, hash) in wants.vectors.iter().zip(&wants.stays) {
            let key = dots.entry_key();
            if let Some(refused) = self.refused_records.get_mut(&(peer.clone(), key)) {
                refused.permanent_hash = Some(*hash);
            }
        }
    }

    pub(super) fn sweep(&mut self, now: Time) {
        self.refused_records
            .retain(|_, refused| now.since(refused.since) < REFUSAL_TTL);
    }
}

impl Protocol {
    /// Forgets members that signed their leave under a removed root: new nodes cannot verify those
    /// claims, so member tables would differ. Dead members stay, since they may be alive behind a
    /// partition.
    pub(super) fn on_roots_changed(&mut self) {
        self.unknown_roots = UnknownRoots::default();

        let members = &self.cx.members;
        let unverifiable = members.ids_where(|member| self.has_left_under_unknown_root(member));
        for id in unverifiable {
            self.remove_member(&id);
        }
    }

    fn has_left_under_unknown_root(&self, member: &Member) -> bool {
        if member.is_live() || !member.body.left {
            return false;
        }

        let chain = self.cx.members.chain(member.signed_claim.chain_hash);
        chain.is_some_and(|chain| self.crypto.has_unknown_root(&member.body.node_id, &chain))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{proto::testing::fixtures::id, types::state::StateType, wire::message::Dots};

    #[test]
    fn refused_records_are_suppressed_only_for_their_sender_and_for_a_time() {
        let mut roots = UnknownRoots::default();
        let state_type = StateType::shared("routes");
        let key = (state_type.clone(), id("a"), 7);

        let is_new = roots.track_record(&id("m"), key.clone(), 1, Time::ZERO);
        assert!(is_new, "the first arrival is counted");
        let is_new = roots.track_record(&id("b"), key.clone(), 1, Time::ZERO);
        assert!(!is_new, "a record is counted only once");

        let suppressed =
            |roots: &UnknownRoots, peer: &str| roots.suppressed_dots(&id(peer)).count();
        assert_eq!(suppressed(&roots, "m"), 0, "the peer has sent no hash yet");

        let dots = Dots {
            state_type: (&state_type).into(),
            source: id("a"),
            epoch: 7,
            ranges: vec![(1, 1)],
        };
        let wants = Wants {
            vectors: vec![dots],
            stays: vec![5],
            ..Wants::default()
        };
        roots.store_permanent_hashes(&id("m"), &wants);
        assert_eq!(suppressed(&roots, "m"), 1);
        assert_eq!(suppressed(&roots, "b"), 0);

        roots.sweep(Time::ZERO + REFUSAL_TTL);
        assert_eq!(suppressed(&roots, "m"), 0);
    }
}
