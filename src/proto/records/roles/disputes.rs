//! Settles *disputes*: orphans that peers hold, and that an enforcing operator lacks and must
//! refuse.
//!
//! The operator cannot tell an order that it missed from one that a thief signs with the revoked
//! key today. But honest members hold only what they accepted before they knew of the revocation,
//! so it counts the holders. Each push-pull is a vote, because a peer offers all that it holds and
//! this node lacks. `tests/revocation_model.rs` shows that simpler rules fail.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use super::rights::{self, RightsCache};
use super::{LISTED_MAX, orders::hold_to_signed_end, review_soon, reviewed, size_of_order};
use crate::proto::records::signatures::{RecordFault, read_proof};
use crate::proto::{
    Context, CoreCrypto, Members, Now, Protocol, Store, Time, store::Precedence, time::millis,
};
use crate::wire::{Dots, Packet, RecordBatch, WireRecord, codec, kind};
use crate::{
    Error, NodeId, NodeStatus, ReviewedOrder, StateType,
    types::built_in::BuiltIn,
    util::{cold::ColdSort as _, small_map::SmallMap},
};

/// The bytes of refused orders kept of one peer, some 5,000 orders. The rest has its turn once
/// those are settled.
const OFFER_LEN_MAX: usize = 1 << 20;
/// After this long, the answers of more than half of the members decide, so that a silent one
/// cannot block a vote. It is three times the default back-off between early push-pulls.
const PATIENCE: Duration = Duration::from_secs(30);
/// The disputes settled in one review, which bounds its signatures and messages.
const SETTLED_AT_ONCE: usize = 256;

/// The hash of an order without its proof and its dot, either of which would split the vote. A
/// relay can encode the proof in other ways, and a writer that raises its epoch repeats its orders
/// under new dots.
type OrderHash = Bytes;

/// The orders of one push-pull that this node has refused, although they would have won.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct RefusedOrders {
    /// Each batch has one record.
    orders: Vec<RecordBatch>,
    len: usize,
    /// Readers would see a difference.
    is_visible: bool,
}

impl RefusedOrders {
    pub(in crate::proto) fn add(
        &mut self,
        store: &Store,
        batch: &RecordBatch,
        refused: &[u64],
        now: Now,
    ) {
        let state_type = StateType::from(&batch.state_type);
        let refused = refused.iter().copied().collect::<BTreeSet<_>>();
        let records = batch
            .records
            .iter()
            .filter(|record| !state_type.is_per_node() && refused.contains(&record.seq));
        for record in records
            .filter(|record| store.precedence(&state_type, batch, record, now) == Precedence::Wins)
        {
            let is_read = !record.deleted || store.is_live(&state_type, &record.key, &batch.source);
            // Only the log reads that.
            self.is_visible |= is_read && state_type.as_str() != BuiltIn::OrderAuthor.name();
            if self.len < OFFER_LEN_MAX {
                self.len += size_of_order(record);
                // Copied, or each would pin its frame.
                let [value, proof] =
                    [&record.value, &record.proof].map(|part| Bytes::copy_from_slice(part));
                let record = record.with_parts(record.key.to_string().into(), value, proof);
                self.orders.push(RecordBatch::new(
                    &state_type,
                    &batch.source,
                    batch.epoch,
                    vec![record],
                ));
            }
        }
    }

    pub(in crate::proto) fn is_visible(&self) -> bool {
        self.is_visible
    }
}

#[derive(Clone, Debug)]
struct Dispute {
    of: StateType,
    /// Has one record, whose time to live counts from `read`.
    batch: RecordBatch,
    read: Time,
    since: Time,
    /// The revocation is its only fault. No number of members can make any other order count.
    is_genuine: bool,
}

/// A peer's latest complete push-pull.
#[derive(Clone, Debug)]
struct Ballot {
    asked: Time,
    held: BTreeSet<OrderHash>,
    /// `held` is not cut short.
    is_whole: bool,
    is_synced: bool,
    /// The guarded types that the push-pull left out.
    skipped: BTreeSet<StateType>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DisputeVerdict {
    Adopt,
    Overrule,
}

#[derive(Clone, Copy, Debug, Default)]
struct VoteCount {
    hold: usize,
    lack: usize,
    /// Members whose lack proves nothing, such as those that have just restarted.
    abstain: usize,
    silent: usize,
}

impl VoteCount {
    fn verdict(mut self, is_genuine: bool, is_overdue: bool) -> Option<DisputeVerdict> {
        if is_overdue && self.hold + self.lack > self.silent {
            self.silent = 0;
        }
        // The operator lacks the order too, and so breaks a tie among members that all know the
        // state.
        let against = self.lack + usize::from(self.lack > 0 && self.abstain == 0);
        if is_genuine && self.hold >= 2 && self.hold > self.lack + self.silent {
            Some(DisputeVerdict::Adopt)
        } else {
            (against > self.hold + self.silent).then_some(DisputeVerdict::Overrule)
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
    pub(super) fn latest(&self) -> Option<Time> {
        self.open.values().map(|dispute| dispute.since).max()
    }

    pub(super) fn has_synced_answer(&self) -> bool {
        self.ballots.values().any(|ballot| ballot.is_synced)
    }

    /// The voters within reach that have not been asked since that time.
    pub(super) fn unanswered(
        &self,
        members: &Members,
        voters: &[NodeId],
        since: Time,
    ) -> Vec<NodeId> {
        let is_due = |id: &&NodeId| {
            self.ballots
                .get(*id)
                .is_none_or(|ballot| ballot.asked < since)
        };
        let is_in_reach = |id: &&NodeId| {
            members
                .get(id)
                .is_some_and(|member| member.is_live() && !member.indirect)
        };
        voters
            .iter()
            .filter(is_due)
            .filter(is_in_reach)
            .cloned()
            .collect()
    }

    /// Ends the disputes whose order nobody holds any more, or has been replaced here.
    pub(super) fn close_settled(&mut self, cx: &Context, store: &Store) {
        self.ballots.retain(|id, _| cx.members.is_live(id));
        self.open.retain(
            |hash,
             Dispute {
                 of: state_type,
                 batch,
                 ..
             }| {
                self.ballots
                    .values()
                    .any(|ballot| ballot.held.contains(hash))
                    && store.precedence(state_type, batch, &batch.records[0], cx.now)
                        == Precedence::Wins
            },
        );
    }

    /// Takes disputes with that verdict, each with its holders.
    pub(super) fn take_decided(
        &mut self,
        verdict: DisputeVerdict,
        voters: &[NodeId],
        now: Now,
    ) -> Vec<(RecordBatch, BTreeSet<NodeId>)> {
        let decided = self.open.iter().filter(|(hash, dispute)| {
            let is_overdue = now.time.since(dispute.since) >= PATIENCE;
            self.count(hash, dispute, voters)
                .verdict(dispute.is_genuine, is_overdue)
                == Some(verdict)
        });
        let decided: Vec<_> = decided
            .take(SETTLED_AT_ONCE)
            .map(|(hash, _)| hash.clone())
            .collect();
        let mut taken = Vec::new();
        for hash in &decided {
            taken.extend(self.take(hash, now));
        }
        taken
    }

    fn count(&self, hash: &OrderHash, dispute: &Dispute, voters: &[NodeId]) -> VoteCount {
        let mut count = VoteCount::default();
        for voter in voters {
            match self.ballots.get(voter) {
                Some(ballot) if ballot.held.contains(hash) => count.hold += 1,
                Some(ballot) if ballot.asked < dispute.since || !ballot.is_whole => {
                    count.silent += 1;
                }
                Some(ballot) if ballot.is_synced && !ballot.skipped.contains(&dispute.of) => {
                    count.lack += 1;
                }
                Some(_) => count.abstain += 1,
                None => count.silent += 1,
            }
        }
        count
    }

    fn take(&mut self, hash: &OrderHash, now: Now) -> Option<(RecordBatch, BTreeSet<NodeId>)> {
        let Dispute {
            mut batch, read, ..
        } = self.open.remove(hash)?;
        let holders = self.holders(hash);
        for ballot in self.ballots.values_mut() {
            ballot.held.remove(hash);
        }
        let record = &mut batch.records[0];
        record.ttl_ms = record
            .ttl_ms
            .map(|ttl_ms| ttl_ms.saturating_sub(millis(now.time.since(read))));
        Some((batch, holders))
    }

    fn holders(&self, hash: &OrderHash) -> BTreeSet<NodeId> {
        self.ballots
            .iter()
            .filter(|(_, ballot)| ballot.held.contains(hash))
            .map(|(id, _)| id.clone())
            .collect()
    }

    pub(super) fn listed(&self) -> Vec<ReviewedOrder> {
        let mut open: Vec<_> = self
            .open
            .iter()
            .map(|(hash, it)| (hash, &it.batch, &it.batch.records[0]))
            .collect();
        open.cold_sort_by_key(|(_, batch, record)| {
            (record.deleted, &batch.state_type, &record.key)
        });
        let open = open.into_iter().take(LISTED_MAX);
        open.map(|(hash, batch, record)| reviewed(batch, record, self.holders(hash)))
            .collect()
    }
}

impl Protocol {
    /// Takes a complete push-pull as the peer's vote.
    pub(in crate::proto) fn take_ballot(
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
        let mut skipped: BTreeSet<_> = self.store.types().into_iter().collect();
        skipped.retain(|state_type| {
            self.cx.config.roles.guards(state_type.as_str())
                && (member.notes().disabled.contains(state_type)
                    || !self.cx.signs_alike(state_type, peer))
        });
        let is_complete = refused.len < OFFER_LEN_MAX;
        let mut ballot = Ballot {
            asked: requested_at,
            held: BTreeSet::new(),
            is_whole: is_complete,
            is_synced,
            skipped,
        };
        for mut batch in refused.orders {
            let state_type = StateType::from(&batch.state_type);
            if !self.guard.may_adopt(&state_type, false, now) {
                continue;
            }
            let Some(mut record) = batch.records.pop() else {
                continue;
            };
            let hash = order_hash(&*self.crypto, &batch, &record);
            ballot.held.insert(hash.clone());
            let known = self
                .guard
                .disputes
                .open
                .get(&hash)
                .map(|known| (known.since, known.is_genuine));
            let mut is_genuine = false;
            if known.is_none_or(|(_, was_genuine)| !was_genuine)
                && let Ok(proof) = read_proof(&record)
            {
                let signer = (batch.source.clone(), proof.chain_hash);
                let rights = self.guard.rights.of_signer(
                    &*self.crypto,
                    &self.signatures.chains,
                    &self.cx.members,
                    &signer,
                );
                let is_revoked = rights::judge(rights, state_type.as_str(), record.timestamp_ms)
                    == Err(RecordFault::Revoked);
                is_genuine = is_revoked
                    && self
                        .verify_proof(peer, &batch, &mut record, &proof, true)
                        .is_ok()
                    && hold_to_signed_end(&mut record, &proof, now).is_ok();
            }
            if is_genuine || known.is_none() {
                batch.records.push(record);
                let since = known.map_or(now.time, |(since, _)| since);
                self.guard.disputes.open.insert(
                    hash,
                    Dispute {
                        of: state_type,
                        batch,
                        read: now.time,
                        since,
                        is_genuine,
                    },
                );
            }
        }
        self.guard.disputes.ballots.insert(peer.clone(), ballot);
        if !self.guard.disputes.open.is_empty() || self.guard.orphans.awaits_answers() {
            review_soon(&mut self.cx);
        }
    }

    /// Adopts the disputed orders that a peer holds, whatever the vote. Returns their number.
    pub(crate) fn adopt_from(&mut self, peer: &NodeId, now: Now) -> Result<usize, Error> {
        self.enter(now);
        if !self
            .cx
            .config
            .roles
            .guarded()
            .any(|name| self.guard.has_grant(name, now))
        {
            self.check_grant(&BuiltIn::Backend.state_type(), now)?;
        }
        let Some(ballot) = self.guard.disputes.ballots.get(peer) else {
            self.sync_early(peer);
            return Err(Error::NotCompared {
                node_id: peer.clone(),
            });
        };
        let mut adopted = 0;
        for hash in ballot.held.clone() {
            if let Some((batch, holders)) = self.guard.disputes.take(&hash, now) {
                adopted += self.adopt_orders(&batch, &holders);
            }
        }
        Ok(adopted)
    }
}

/// The other members, unless they have left or are revoked. Dead ones count, or one side of a
/// partition would decide.
pub(super) fn voters(
    rights: &RightsCache,
    crypto: &dyn CoreCrypto,
    members: &Members,
) -> Vec<NodeId> {
    let voters = members.others().filter(|(_, member)| {
        member.status != NodeStatus::Left
            && !rights
                .of_member(crypto, members, member)
                .is_some_and(|it| it.is_revoked)
    });
    voters.map(|(id, _)| id.clone()).collect()
}

/// The message that replaces a disputed order by this node's record under its key, if there is one.
pub(super) fn overruling(store: &Store, disputed: &RecordBatch, now: Now) -> Packet {
    let state_type = StateType::from(&disputed.state_type);
    let record = &disputed.records[0];
    let dots = Dots::new(
        &state_type,
        &disputed.source,
        disputed.epoch,
        vec![(record.seq, record.seq)],
    );
    let mut packet = Packet::of(kind::OVERRULE, &dots);
    // A record that is still unsigned is about to be spread.
    let own = store.batch_under(&state_type, &record.key, &disputed.source, now);
    if let Some(own) = own.filter(|own| !own.records[0].proof.is_empty()) {
        packet.push(kind::RECORDS, &own);
    }
    packet
}

fn order_hash(crypto: &dyn CoreCrypto, batch: &RecordBatch, record: &WireRecord) -> OrderHash {
    let ttl_ms = (record.ttl_ms.is_some() && !record.deleted).then_some(0);
    let record = WireRecord {
        seq: 0,
        ttl_ms,
        proof: Bytes::new(),
        ..record.clone()
    };
    crypto.digest(&codec::encode(&(&batch.state_type, &batch.source, record)))
}

#[cfg(test)]
mod tests {
    use super::{DisputeVerdict::*, VoteCount};

    #[test]
    fn a_majority_of_at_least_two_adopts_and_a_silent_minority_only_delays() {
        // Holders, members that lack it, abstainers and silent ones; the verdict at once and when
        // overdue.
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
                hold: holders,
                lack: non_holders,
                abstain: abstainers,
                silent,
            };
            assert_eq!(
                [false, true].map(|is_overdue| count.verdict(true, is_overdue)),
                expected,
                "{count:?}"
            );
            assert_ne!(
                count.verdict(false, true),
                Some(Adopt),
                "no operator has signed it"
            );
        }
    }
}
