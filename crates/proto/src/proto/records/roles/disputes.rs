//! Resolves *disputes*: orphans (orders without an authorised signature) that peers store, and that
//! an enforcing operator (a node with the grant) is missing and must refuse.
//!
//! The operator cannot distinguish an order that it missed from one that an attacker signs with the
//! revoked key today. But honest members store only what they accepted before they knew of the
//! revocation, so the operator counts the members that store the order (its holders). Each
//! push-pull is a vote, because a peer sends every order that it stores and this node is missing.
//! `tests/revocation_model.rs` shows that simpler rules fail.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use super::signer_rights::{self, RightsCache};
use super::{
    LISTED_MAX, orders::clamp_to_signed_expiry, schedule_early_review, size_of_order,
    to_reviewed_order,
};
use crate::proto::records::signatures::{RecordError, read_proof};
use crate::proto::{
    Context, CoreCrypto, Members, Now, Protocol, Store, Time, store::Precedence, time::millis,
};
use crate::wire::{Dots, Packet, RecordBatch, WireRecord, codec, kind};
use crate::{
    Error, NodeId, NodeStatus,
    types::{built_in::BuiltIn, roles::ReviewedOrder, state::StateType},
    util::small_map::SmallMap,
};

/// The maximum bytes of refused orders retained per peer, some 5,000 orders. The rest follows once
/// those are resolved.
const REFUSED_BYTES_MAX: usize = 1024 * 1024;
/// After this timeout, the answers of more than half of the members decide, so that a silent one
/// cannot block a vote. It is three times the default back-off between early push-pulls.
const VOTE_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of disputes decided in one review, which bounds its signatures and messages.
const DECIDED_PER_REVIEW_MAX: usize = 256;
/// The minimum number of holders for an adoption, so that one malicious member cannot decide it.
const HOLDERS_MIN: usize = 2;

/// The hash of an order without its proof and its dot, either of which would split the vote. A
/// relay can encode the proof in other ways, and a writer that raises its epoch repeats its orders
/// under new dots.
type OrderHash = Bytes;

/// The orders of one push-pull that this node has refused, although they would have won.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct RefusedOrders {
    /// Each batch has one record.
    orders: Vec<RecordBatch>,
    total_bytes: usize,
    /// Readers would see a difference if these orders were accepted.
    would_change_state: bool,
}

impl RefusedOrders {
    pub(in crate::proto) fn add(
        &mut self,
        store: &Store,
        batch: &RecordBatch,
        refused_seqs: &[u64],
        now: Now,
    ) {
        let state_type = StateType::from(&batch.state_type);
        if state_type.is_per_node() {
            return;
        }

        let refused_seqs: BTreeSet<_> = refused_seqs.iter().copied().collect();
        for record in &batch.records {
            if !refused_seqs.contains(&record.seq) {
                continue;
            }
            if store.precedence(&state_type, batch, record, now) != Precedence::Wins {
                continue;
            }

            // A deletion of a key that is not live changes nothing. Records that name an order's
            // author are read only for the log.
            let changes_key =
                !record.deleted || store.is_live(&state_type, &record.key, &batch.source);
            let is_author_record = state_type.as_str() == BuiltIn::OrderAuthor.name();
            if changes_key && !is_author_record {
                self.would_change_state = true;
            }

            if self.total_bytes < REFUSED_BYTES_MAX {
                self.total_bytes += size_of_order(record);
                let records = vec![copy_out_of_frame(record)];
                let order = RecordBatch::new(&state_type, &batch.source, batch.epoch, records);
                self.orders.push(order);
            }
        }
    }

    pub(in crate::proto) fn would_change_state(&self) -> bool {
        self.would_change_state
    }
}

/// Copies a record, which would otherwise pin the buffer of its frame.
fn copy_out_of_frame(record: &WireRecord) -> WireRecord {
    let value = Bytes::copy_from_slice(&record.value);
    let proof = Bytes::copy_from_slice(&record.proof);
    record.with_parts(record.key.to_string().into(), value, proof)
}

#[derive(Clone, Debug)]
struct Dispute {
    state_type: StateType,
    /// A batch of one record, whose time to live counts from `ttl_starts_at`.
    batch: RecordBatch,
    ttl_starts_at: Time,
    opened_at: Time,
    /// The revocation of its signer is the order's only defect. No vote can make any other order
    /// count.
    is_authentic: bool,
}

impl Dispute {
    fn order(&self) -> &WireRecord {
        &self.batch.records[0]
    }
}

/// The order of a dispute that has ended.
pub(super) struct DecidedOrder {
    /// A batch of one record, with its remaining time to live.
    pub(super) batch: RecordBatch,
    pub(super) holders: BTreeSet<NodeId>,
}

/// A peer's latest complete push-pull.
#[derive(Clone, Debug)]
struct Ballot {
    requested_at: Time,
    stored_orders: BTreeSet<OrderHash>,
    /// `stored_orders` is not truncated.
    is_complete: bool,
    is_synced: bool,
    /// The guarded types that the push-pull left out.
    skipped_types: BTreeSet<StateType>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DisputeVerdict {
    Adopt,
    Overrule,
}

#[derive(Clone, Copy, Debug, Default)]
struct VoteCount {
    holders: usize,
    non_holders: usize,
    /// Members that are missing the order for an unrelated reason, such as a recent restart.
    abstainers: usize,
    /// Members that have given no conclusive answer yet.
    silent_members: usize,
}

impl VoteCount {
    fn verdict(mut self, is_authentic: bool, is_overdue: bool) -> Option<DisputeVerdict> {
        // After the timeout, a silent minority is ignored.
        let is_silent_minority = self.silent_members < self.holders + self.non_holders;
        if is_overdue && is_silent_minority {
            self.silent_members = 0;
        }

        // The operator is missing the order too, and so breaks a tie among members that all know
        // the state.
        let has_operator_vote = self.non_holders > 0 && self.abstainers == 0;
        let mut votes_against = self.non_holders;
        if has_operator_vote {
            votes_against += 1;
        }

        // A verdict must hold even if all silent members turn out to be on the other side.
        let has_majority =
            self.holders >= HOLDERS_MIN && self.holders > self.non_holders + self.silent_members;
        let is_outvoted = votes_against > self.holders + self.silent_members;
        if is_authentic && has_majority {
            Some(DisputeVerdict::Adopt)
        } else if is_outvoted {
            Some(DisputeVerdict::Overrule)
        } else {
            None
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Disputes {
    open: BTreeMap<OrderHash, Dispute>,
    ballots: SmallMap<NodeId, Ballot>,
}

impl Disputes {
    /// When the latest dispute began.
    pub(super) fn latest_opened_at(&self) -> Option<Time> {
        self.open.values().map(|dispute| dispute.opened_at).max()
    }

    pub(super) fn has_synced_answer(&self) -> bool {
        self.ballots.values().any(|ballot| ballot.is_synced)
    }

    /// The reachable voters that have not answered a request made since that time.
    pub(super) fn pending_voters(
        &self,
        members: &Members,
        voters: &[NodeId],
        since: Time,
    ) -> Vec<NodeId> {
        voters
            .iter()
            .filter(|id| !self.has_answered(id, since) && is_reachable(members, id))
            .cloned()
            .collect()
    }

    fn has_answered(&self, voter: &NodeId, since: Time) -> bool {
        let ballot = self.ballots.get(voter);
        ballot.is_some_and(|ballot| ballot.requested_at >= since)
    }

    /// Ends the disputes whose order is no longer stored by any peer, or has been replaced here.
    pub(super) fn close_obsolete(&mut self, cx: &Context, store: &Store) {
        self.ballots.retain(|id, _| cx.members.is_live(id));

        self.open.retain(|hash, dispute| {
            let mut ballots = self.ballots.values();
            if !ballots.any(|ballot| ballot.stored_orders.contains(hash)) {
                return false;
            }

            let order = dispute.order();
            store.precedence(&dispute.state_type, &dispute.batch, order, cx.now) == Precedence::Wins
        });
    }

    /// Removes and returns the disputes with that verdict, each with its holders.
    pub(super) fn take_decided(
        &mut self,
        verdict: DisputeVerdict,
        voters: &[NodeId],
        now: Now,
    ) -> Vec<DecidedOrder> {
        let hashes: Vec<_> = self
            .open
            .iter()
            .filter(|(hash, dispute)| self.verdict_on(hash, dispute, voters, now) == Some(verdict))
            .take(DECIDED_PER_REVIEW_MAX)
            .map(|(hash, _)| hash.clone())
            .collect();

        let mut decided = Vec::new();
        for hash in &hashes {
            if let Some(dispute) = self.take(hash, now) {
                decided.push(dispute);
            }
        }
        decided
    }

    fn verdict_on(
        &self,
        hash: &OrderHash,
        dispute: &Dispute,
        voters: &[NodeId],
        now: Now,
    ) -> Option<DisputeVerdict> {
        let is_overdue = now.time.since(dispute.opened_at) >= VOTE_TIMEOUT;
        let count = self.count_votes(hash, dispute, voters);
        count.verdict(dispute.is_authentic, is_overdue)
    }

    fn count_votes(&self, hash: &OrderHash, dispute: &Dispute, voters: &[NodeId]) -> VoteCount {
        let mut count = VoteCount::default();
        for voter in voters {
            let Some(ballot) = self.ballots.get(voter) else {
                count.silent_members += 1;
                continue;
            };

            // Only a complete answer from after the dispute began shows that the order is absent.
            let is_conclusive = ballot.is_complete && ballot.requested_at >= dispute.opened_at;
            if ballot.stored_orders.contains(hash) {
                count.holders += 1;
            } else if !is_conclusive {
                count.silent_members += 1;
            } else if ballot.is_synced && !ballot.skipped_types.contains(&dispute.state_type) {
                count.non_holders += 1;
            } else {
                count.abstainers += 1;
            }
        }

        count
    }

    fn take(&mut self, hash: &OrderHash, now: Now) -> Option<DecidedOrder> {
        let dispute = self.open.remove(hash)?;

        let holders = self.holders(hash);
        for ballot in self.ballots.values_mut() {
            ballot.stored_orders.remove(hash);
        }

        let mut batch = dispute.batch;
        if let Some(ttl_ms) = &mut batch.records[0].ttl_ms {
            let elapsed_ms = millis(now.time.since(dispute.ttl_starts_at));
            *ttl_ms = ttl_ms.saturating_sub(elapsed_ms);
        }

        Some(DecidedOrder { batch, holders })
    }

    fn holders(&self, hash: &OrderHash) -> BTreeSet<NodeId> {
        self.ballots
            .iter()
            .filter(|(_, ballot)| ballot.stored_orders.contains(hash))
            .map(|(id, _)| id.clone())
            .collect()
    }

    pub(super) fn list_open(&self) -> Vec<ReviewedOrder> {
        // Live orders go before deletions, so that the limit drops the deletions first.
        let mut open: Vec<_> = self.open.iter().collect();
        open.sort_by_key(|&(_, dispute)| {
            let order = dispute.order();
            (order.deleted, &dispute.batch.state_type, &order.key)
        });

        open.into_iter()
            .take(LISTED_MAX)
            .map(|(hash, dispute)| {
                let holders = self.holders(hash);
                to_reviewed_order(&dispute.batch, dispute.order(), holders)
            })
            .collect()
    }
}

impl Protocol {
    /// Records a complete push-pull as the peer's vote.
    pub(in crate::proto) fn record_ballot(
        &mut self,
        peer: &NodeId,
        refused: RefusedOrders,
        requested_at: Time,
        is_synced: bool,
    ) {
        let now = self.cx.now;
        let Some(member) = self.cx.members.get(peer) else {
            return;
        };

        let mut skipped_types: BTreeSet<_> = self.store.types().into_iter().collect();
        skipped_types.retain(|state_type| {
            if !self.cx.config.roles.guards(state_type.as_str()) {
                return false;
            }
            member.details().disabled_types.contains(state_type)
                || !self.cx.agrees_on_signing(state_type, peer)
        });

        let mut ballot = Ballot {
            requested_at,
            stored_orders: BTreeSet::new(),
            is_complete: refused.total_bytes < REFUSED_BYTES_MAX,
            is_synced,
            skipped_types,
        };
        for order in refused.orders {
            let disputed_hash = self.open_dispute(peer, order, now);
            if let Some(hash) = disputed_hash {
                ballot.stored_orders.insert(hash);
            }
        }

        self.guard.disputes.ballots.insert(peer.clone(), ballot);
        if !self.guard.disputes.open.is_empty() || self.guard.orphans.awaits_answers() {
            schedule_early_review(&mut self.cx);
        }
    }

    /// Opens a dispute over a refused order, or gives an open one its first authentic copy. Returns
    /// the order's hash, unless this node could not adopt it.
    fn open_dispute(
        &mut self,
        peer: &NodeId,
        mut batch: RecordBatch,
        now: Now,
    ) -> Option<OrderHash> {
        let state_type = StateType::from(&batch.state_type);
        let is_own = false;
        if !self.guard.may_adopt(&state_type, is_own, now) {
            return None;
        }

        // The batch has exactly one record.
        let mut record = batch.records.pop()?;
        let hash = order_hash(&*self.crypto, &batch, &record);
        let existing = self.guard.disputes.open.get(&hash);
        if existing.is_some_and(|dispute| dispute.is_authentic) {
            return Some(hash);
        }
        let opened_at = existing.map(|dispute| dispute.opened_at);

        let is_authentic = self.verify_revoked_order(peer, &state_type, &batch, &mut record, now);
        let is_new_dispute = opened_at.is_none();
        if is_authentic || is_new_dispute {
            batch.records.push(record);
            let dispute = Dispute {
                state_type,
                batch,
                ttl_starts_at: now.time,
                opened_at: opened_at.unwrap_or(now.time),
                is_authentic,
            };
            self.guard.disputes.open.insert(hash.clone(), dispute);
        }

        Some(hash)
    }

    /// Returns whether the revocation of its signer is an order's only defect. Charges the peer's
    /// rate limit, and clamps the order's time to live.
    fn verify_revoked_order(
        &mut self,
        peer: &NodeId,
        state_type: &StateType,
        batch: &RecordBatch,
        record: &mut WireRecord,
        now: Now,
    ) -> bool {
        let Ok(proof) = read_proof(record) else {
            return false;
        };

        let signer = (batch.source.clone(), proof.chain_hash);
        let chains = &self.signatures.chains;
        let cache = &mut self.guard.rights;
        let rights = cache.for_signer(&*self.crypto, chains, &self.cx.members, &signer);
        let rights_check =
            signer_rights::validate(rights, state_type.as_str(), record.timestamp_ms);
        if rights_check != Err(RecordError::Revoked) {
            return false;
        }

        let is_charged = true;
        let signature_check = self.verify_proof(peer, batch, record, &proof, is_charged);
        if signature_check.is_err() {
            return false;
        }

        clamp_to_signed_expiry(record, &proof, now).is_ok()
    }

    /// Adopts the disputed orders that a peer stores, whatever the vote. Returns their number.
    pub fn adopt_from(&mut self, peer: &NodeId, now: Now) -> Result<usize, Error> {
        self.enter(now);

        let roles = &self.cx.config.roles;
        let has_any_grant = roles
            .guarded_types()
            .any(|name| self.guard.has_grant(name, now));
        if !has_any_grant {
            // This fails if roles are enforced, with the error that names the operators.
            self.check_grant(&BuiltIn::Backend.state_type(), now)?;
        }

        let Some(ballot) = self.guard.disputes.ballots.get(peer) else {
            self.sync_early(peer);
            return Err(Error::NotCompared {
                node_id: peer.clone(),
            });
        };

        let mut adopted_count = 0;
        for hash in ballot.stored_orders.clone() {
            if let Some(DecidedOrder { batch, holders }) = self.guard.disputes.take(&hash, now) {
                adopted_count += self.adopt_orders(&batch, &holders);
            }
        }

        Ok(adopted_count)
    }
}

fn is_reachable(members: &Members, id: &NodeId) -> bool {
    let member = members.get(id);
    member.is_some_and(|member| member.is_live() && !member.is_indirect)
}

/// The other members, unless they have left or are revoked. Dead ones count, or one side of a
/// partition would decide.
pub(super) fn voters(
    rights: &RightsCache,
    crypto: &dyn CoreCrypto,
    members: &Members,
) -> Vec<NodeId> {
    members
        .others()
        .filter(|(_, member)| member.status != NodeStatus::Left)
        .filter(|(_, member)| {
            let member_rights = rights.for_member(crypto, members, member);
            let is_revoked = member_rights.is_some_and(|rights| rights.is_revoked);
            !is_revoked
        })
        .map(|(id, _)| id.clone())
        .collect()
}

/// The message that replaces a disputed order by this node's record under its key, if there is one.
pub(super) fn overrule_packet(store: &Store, disputed: &RecordBatch, now: Now) -> Packet {
    let state_type = StateType::from(&disputed.state_type);
    let record = &disputed.records[0];
    let ranges = vec![(record.seq, record.seq)];
    let dots = Dots::new(&state_type, &disputed.source, disputed.epoch, ranges);
    let mut packet = Packet::with_part(kind::OVERRULE, &dots);

    // A record that is still unsigned is about to be spread.
    if let Some(replacement) = store.batch_for_key(&state_type, &record.key, &disputed.source, now)
        && !replacement.records[0].proof.is_empty()
    {
        packet.push(kind::RECORDS, &replacement);
    }

    packet
}

fn order_hash(crypto: &dyn CoreCrypto, batch: &RecordBatch, record: &WireRecord) -> OrderHash {
    // The remaining time differs between holders, so only its presence counts.
    let expires = record.ttl_ms.is_some() && !record.deleted;
    let ttl_ms = if expires { Some(0) } else { None };
    let record = WireRecord {
        seq: 0,
        ttl_ms,
        proof: Bytes::new(),
        ..record.clone()
    };

    let encoded = codec::encode(&(&batch.state_type, &batch.source, record));
    crypto.digest(&encoded)
}

#[cfg(test)]
mod tests {
    use super::{DisputeVerdict::*, VoteCount};

    #[test]
    fn a_majority_of_at_least_two_adopts_and_a_silent_minority_only_delays() {
        // The holders, non-holders, abstainers and silent members; then the verdict before and
        // after the timeout.
        let cases = [
            ([2, 1, 0, 0], [Some(Adopt); 2]),
            ([2, 0, 5, 0], [Some(Adopt); 2]),
            ([1, 0, 0, 0], [None; 2]),
            ([1, 1, 0, 0], [Some(Overrule); 2]),
            ([1, 1, 3, 0], [None; 2]),
            ([1, 2, 3, 0], [Some(Overrule); 2]),
            ([2, 1, 0, 1], [None, Some(Adopt)]),
            ([1, 2, 0, 2], [None, Some(Overrule)]),
            ([2, 0, 0, 2], [None; 2]),
        ];

        for ([holders, non_holders, abstainers, silent], expected) in cases {
            let count = VoteCount {
                holders,
                non_holders,
                abstainers,
                silent_members: silent,
            };

            let is_authentic = true;
            let verdicts = [false, true].map(|is_overdue| count.verdict(is_authentic, is_overdue));
            assert_eq!(verdicts, expected, "{count:?}");

            let is_authentic = false;
            let is_overdue = true;
            assert_ne!(
                count.verdict(is_authentic, is_overdue),
                Some(Adopt),
                "an order that is not authentic must not be adopted"
            );
        }
    }
}
