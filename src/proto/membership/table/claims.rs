//! Applies claims to the member table. A claim is SWIM's alive or leave message, signed by the node that it describes.
//! Claims that would change nothing are not verified.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;

use crate::{
    EventData, EventKind, NodeId, NodeStatus,
    proto::{
        Now, Protocol, Time,
        membership::table::{
            chains::chain_hash,
            members::{MEMBERS_MAX, Member, rank},
        },
    },
    wire::{
        codec::{self, Packet},
        limits,
        message::{ClaimBody, Conflict, NeedClaim, RowStatus, SignedClaim, kind},
    },
};

/// How far a peer's epoch or incarnation may lie ahead of this node's wall clock.
pub(crate) const AHEAD_MAX_MS: u64 = 24 * 3_600 * 1_000;
/// The minimum interval between conflict events for one member.
const CONFLICT_EVERY: Duration = Duration::from_secs(60);
/// The minimum interval between requests for one claim.
const NEED_EVERY: Duration = Duration::from_millis(500);
/// The most claim requests in flight.
const NEEDED_MAX: usize = 4_096;
const NEED_AGE_MAX: Duration = Duration::from_secs(60);

/// When each missing claim was last requested.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct ClaimRequests(BTreeMap<NodeId, Time>);

impl ClaimRequests {
    pub(in crate::proto) fn sweep(&mut self, now: Time) {
        self.0.retain(|_, asked| now.since(*asked) < NEED_AGE_MAX);
    }
}

/// How a claim arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClaimOrigin {
    /// In its own node's handshake.
    Directly,
    Relayed,
    /// In a push-pull, with the member's status at the sender and the age of that status.
    Row(RowStatus, Duration),
}

impl ClaimOrigin {
    /// The status of a member that the claim or its sender reports gone.
    fn gone_as(self, body: &ClaimBody) -> Option<NodeStatus> {
        match self {
            _ if body.left => Some(NodeStatus::Left),
            Self::Row(RowStatus::Dead, _) => Some(NodeStatus::Dead),
            Self::Row(RowStatus::Closed, _) => Some(NodeStatus::Left),
            _ => None,
        }
    }

    /// The age of the member's status at the sender; zero if it was not sent.
    fn age(self) -> Duration {
        if let Self::Row(_, age) = self { age } else { Duration::ZERO }
    }
}

/// The result of applying a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClaimOutcome {
    /// The table changed.
    News,
    /// Nothing changed, or the certificates are missing.
    Nothing,
    Refused,
}

/// The bytes that a claim's signature covers.
pub(crate) fn signed_message(cluster: &str, body: &[u8]) -> Vec<u8> {
    [b"phalanx claim v1\0", cluster.as_bytes(), b"\0", body].concat()
}

/// Whether a node whose clock shows `wall_ms` refuses the epoch.
pub(in crate::proto) fn is_future(epoch: u64, wall_ms: u64) -> bool {
    epoch > wall_ms.saturating_add(AHEAD_MAX_MS)
}

fn within_bounds(body: &ClaimBody, wall_ms: u64) -> bool {
    let latest = wall_ms.saturating_add(AHEAD_MAX_MS);
    let is_name =
        |zone: &String| zone.len() <= limits::ZONE_LEN_MAX && limits::find_disruptive(zone).is_none();
    body.epoch <= latest
        && body.incarnation <= latest
        && body.zone.as_ref().is_none_or(is_name)
        && limits::check_tags(&body.tags).is_ok()
}

fn may_report(last: Option<Time>, now: Now) -> bool {
    last.is_none_or(|last| now.time.since(last) >= CONFLICT_EVERY)
}

impl Protocol {
    /// Decodes a claim and checks it against every bound that does not need its signature.
    pub(in crate::proto) fn read_claim(signed: &SignedClaim, now: Now) -> Option<ClaimBody> {
        let body: ClaimBody = codec::decode(&signed.body).ok()?;
        let chain_fits = signed.chain.as_ref().is_none_or(|chain| chain.len() <= limits::CHAIN_LEN_MAX);
        (chain_fits && signed.body.len() <= limits::CLAIM_LEN_MAX && within_bounds(&body, now.wall_ms))
            .then_some(body)
    }

    pub(in crate::proto) fn is_signed(&self, body: &ClaimBody, signed: &SignedClaim, chain: &[u8]) -> bool {
        let message = signed_message(&self.config.cluster, &signed.body);
        self.crypto.verify((&body.node_id, body.zone.as_deref()), chain, &message, &signed.signature)
    }

    /// Verifies and applies a claim.
    pub(in crate::proto) fn on_claim(
        &mut self,
        sender: &NodeId,
        signed: &SignedClaim,
        origin: ClaimOrigin,
        now: Now,
    ) -> ClaimOutcome {
        let Some(body) = Self::read_claim(signed, now) else {
            self.io.counters.claims_refused += 1;
            return ClaimOutcome::Refused;
        };
        if body.node_id == self.me {
            self.on_own_claim(sender, &body, signed, now);
            return ClaimOutcome::Nothing;
        }
        let news = self.would_change(&body, &signed.body, origin, now);
        let doubled = self.members.get(&body.node_id).is_some_and(|member| {
            member.is_doubled_by(&body, &signed.body) && (news || may_report(member.notes().doubled, now))
        });
        if !news && !doubled {
            return ClaimOutcome::Nothing;
        }
        let Some(chain) = self.members.chain_for(signed) else {
            if !self.unknown.has_met(&body.node_id, signed.chain_hash, now.time) {
                self.need_claim(sender, &body.node_id, now);
            }
            return ClaimOutcome::Nothing;
        };
        // Verifying a signature costs as much as a hundred pings. A push-pull carries a whole cluster's claims, so only
        // its invalid ones are charged to the rate limit.
        let is_counted = doubled || origin == ClaimOrigin::Relayed;
        let may = if is_counted { self.take_token(sender, now) } else { self.has_token(sender, now) };
        if origin != ClaimOrigin::Directly && !may {
            self.io.counters.claims_over_budget += 1;
            return ClaimOutcome::Nothing;
        }
        if chain_hash(&chain) != signed.chain_hash || !self.is_signed(&body, signed, &chain) {
            if let ClaimOrigin::Row(standing, age) = origin
                && self.was_signed(&body, signed, &chain)
            {
                let last = (body, signed, &chain, standing, age);
                return if news { self.on_revoked_claim(last, now) } else { ClaimOutcome::Nothing };
            }
            if !self.is_claim_of_unknown_root(&body, signed, &chain, now) {
                self.io.counters.claims_forged += 1;
            }
            self.take_token(sender, now);
            return ClaimOutcome::Refused;
        }
        if doubled {
            self.report_equivocation(&body.node_id, "two different claims under one incarnation", now);
        }
        if !news {
            return ClaimOutcome::Nothing;
        }
        self.members.keep_chain(signed.chain_hash, &chain);
        self.swim.claim_requests.0.remove(&body.node_id);
        let id = body.node_id.clone();
        if self.members.get(&id).is_none() && origin.gone_as(&body).is_none() {
            self.make_room(now);
        }
        match self.members.get(&id) {
            Some(_) => self.apply_claim(body, signed, origin, now),
            None if self.members.len() >= MEMBERS_MAX => {
                self.io.counters.members_refused += 1;
                return ClaimOutcome::Refused;
            }
            None => self.admit(body, signed, origin, now),
        }
        self.note_term(&id);
        self.replan_overlay(now);
        ClaimOutcome::News
    }

    /// Notes the validity of the certificate behind a member's claim, which may be newer than its connection's.
    fn note_term(&mut self, id: &NodeId) {
        let chain = self.members.get(id).and_then(|member| self.members.chain(member.signed.chain_hash));
        let term = chain.and_then(|chain| self.crypto.term(&chain));
        self.members.note(id, |member| member.term = term);
    }

    /// Whether the claim, if true, changes anything. A stored epoch that this node would now refuse came from wrong
    /// clocks, and would outrank the member's claims for years.
    fn would_change(&self, body: &ClaimBody, text: &[u8], origin: ClaimOrigin, now: Now) -> bool {
        match (self.members.get(&body.node_id), self.members.forgotten(&body.node_id)) {
            (Some(member), _) => {
                member.is_superseded_by(body, text) || is_future(member.body.epoch, now.wall_ms)
            }
            // A forgotten member that connects is readmitted; a relayed claim must be newer.
            (None, Some(forgotten)) if origin != ClaimOrigin::Directly => {
                (body.epoch, body.incarnation) > (forgotten.epoch, forgotten.incarnation)
                    || is_future(forgotten.epoch, now.wall_ms)
            }
            (None, _) => true,
        }
    }

    /// Whether the signature is valid if expiry, revocation and zone are ignored.
    fn was_signed(&self, body: &ClaimBody, signed: &SignedClaim, chain: &Bytes) -> bool {
        let message = signed_message(&self.config.cluster, &signed.body);
        chain_hash(chain) == signed.chain_hash
            && self.crypto.has_issued(&body.node_id, chain)
            && self.crypto.is_by(chain, &message, &signed.signature)
    }

    /// Stores the last claim of a revoked node that the sender reports dead or left. This never revives the node, but
    /// without it member tables would differ until the node is forgotten.
    fn on_revoked_claim(
        &mut self,
        (body, signed, chain, standing, age): (ClaimBody, &SignedClaim, &Bytes, RowStatus, Duration),
        now: Now,
    ) -> ClaimOutcome {
        let is_gone = standing.is_gone_unsigned() || body.left;
        if !is_gone || self.members.is_live(&body.node_id) || self.members.len() >= MEMBERS_MAX {
            self.io.counters.claims_refused += 1;
            return ClaimOutcome::Refused;
        }
        self.members.keep_chain(signed.chain_hash, chain);
        let id = body.node_id.clone();
        if self.members.get(&id).is_none() {
            self.admit(body, signed, ClaimOrigin::Row(standing, age), now);
            return ClaimOutcome::Nothing; // not worth spreading
        }
        let dead = standing == RowStatus::Dead && !body.left;
        self.change_member(&id, |core| {
            core.members.update(&id, now.time, |member| {
                member.status = if dead { NodeStatus::Dead } else { NodeStatus::Left };
                member.since = now.time - age;
                member.set_claim(body, signed);
            });
        });
        ClaimOutcome::Nothing
    }

    /// Requests a claim and its certificates from the sender.
    pub(super) fn need_claim(&mut self, sender: &NodeId, node_id: &NodeId, now: Now) {
        let requests = &mut self.swim.claim_requests.0;
        let asked = requests.get(node_id);
        if asked.is_some_and(|asked| now.time.since(*asked) < NEED_EVERY) || requests.len() >= NEEDED_MAX {
            return;
        }
        requests.insert(node_id.clone(), now.time);
        self.io.send_part(&self.members, sender, kind::NEED_CLAIM, &NeedClaim { node_id: node_id.clone() });
    }

    #[cfg(any(test, feature = "sim", feature = "fuzzing", feature = "metrics"))]
    pub(in crate::proto) fn claims_requested(&self) -> usize {
        self.swim.claim_requests.0.len()
    }

    pub(in crate::proto) fn send_claim(&mut self, to: &NodeId, node_id: &NodeId) {
        if let Some(signed) = self.claim_with_chain(node_id) {
            self.io.send_part(&self.members, to, kind::CLAIM, &signed);
        }
    }

    pub(in crate::proto) fn claim_with_chain(&self, node_id: &NodeId) -> Option<SignedClaim> {
        let stored = &self.members.get(node_id)?.signed;
        Some(stored.to_wire(self.members.chain(stored.chain_hash)))
    }

    /// Adds a new member to the table.
    fn admit(&mut self, body: ClaimBody, signed: &SignedClaim, origin: ClaimOrigin, now: Now) {
        let id = body.node_id.clone();
        self.members.readmit(&id);
        let gone = origin.gone_as(&body);
        let mut member = Member::new(body, signed, self.members.place_of(&id), now.time, now.wall_ms);
        member.cause = "first seen".into();
        if let Some(status) = gone {
            // No event, but the member can be queried and dialled.
            member.set_status(status, "already gone when first seen", now.time - origin.age());
            self.members.insert(member, now.time);
            return self.plan_absent_dials(now);
        }
        if let ClaimOrigin::Row(RowStatus::Suspect, age) = origin {
            member.notes_mut().suspected_since = Some(now.time - age);
        }
        // Registers that arrived before the claim become visible.
        self.change_member(&id, |core| core.members.insert(member, now.time));
        self.end_isolation(now);
        self.renew_lost(&id, now);
        let cause = if origin == ClaimOrigin::Directly { "it connected" } else { "a peer announced it" };
        self.event(EventKind::NodeJoin, &id, cause, now);
        self.plan_dial(&id, now);
    }

    /// Applies a newer claim of a known member, such as a refutation, a restart or a leave.
    fn apply_claim(&mut self, body: ClaimBody, signed: &SignedClaim, origin: ClaimOrigin, now: Now) {
        let id = body.node_id.clone();
        let Some(before) = self.members.get(&id) else { return };
        let (was, old) = (before.status, before.body.clone());
        if let ClaimOrigin::Row(standing, age) = origin
            && !body.left
            && matches!(
                (was, standing),
                (NodeStatus::Dead, RowStatus::Dead | RowStatus::Closed)
                    | (NodeStatus::Left, RowStatus::Closed)
            )
        {
            // The member came back and went again without this node noticing.
            self.change_member(&id, |core| {
                core.members.update(&id, now.time, |member| {
                    member.set_claim(body, signed);
                    member.since = now.time - age;
                });
            });
            if standing == RowStatus::Closed && was == NodeStatus::Dead {
                self.note_left(&id, "a peer saw it leave", now);
            }
            return;
        }
        let restarted = body.epoch != old.epoch;
        let left = body.left;
        let moved = body.address != old.address;
        let (status, kind, cause) = if body.left {
            (
                NodeStatus::Left,
                (was != NodeStatus::Left).then_some(EventKind::NodeLeave),
                "it left gracefully",
            )
        } else {
            let kind = match was {
                NodeStatus::Dead | NodeStatus::Left => Some(EventKind::NodeJoin),
                NodeStatus::Suspect => Some(EventKind::NodeAlive),
                NodeStatus::Alive => {
                    let same =
                        (&old.address, &old.zone, &old.tags) == (&body.address, &body.zone, &body.tags);
                    (restarted || !same).then_some(EventKind::NodeUpdate)
                }
            };
            let cause = match (restarted, was) {
                (true, _) => "it restarted",
                (false, NodeStatus::Dead) => "it refuted its death",
                (false, NodeStatus::Suspect) => "it refuted the suspicion",
                (false, _) => "it updated its membership data",
            };
            self.renew_lost(&id, now);
            (NodeStatus::Alive, kind, cause)
        };
        self.change_member(&id, |core| {
            core.members.update(&id, now.time, |member| {
                if member.status != status || restarted {
                    member.since = match origin {
                        ClaimOrigin::Row(_, age) if left => now.time - age,
                        _ if left && !restarted && !member.is_live() => member.since,
                        _ => now.time,
                    };
                    member.cause = cause.into();
                }
                if kind == Some(EventKind::NodeJoin) || restarted {
                    member.joined_ms = now.wall_ms;
                }
                member.status = status;
                member.suspicion = None;
                member.forget_accusations();
                member.set_claim(body, signed);
                if restarted || moved {
                    (member.failed_dials, member.refuses) = (0, false);
                }
            });
        });
        if was == NodeStatus::Suspect && !restarted && !left {
            self.swim.false_alarms.note(&id, now.time);
        }
        self.clear_suspicion(&id);
        if restarted || moved {
            self.retest_port(&id, now);
        } else {
            self.end_port_check(&id);
        }
        // A ping sent before a refutation must not accuse the new incarnation. Each such accusation would solicit
        // further pings, and one slow member would set off an avalanche.
        self.forget_probes_of(&id);
        if let Some(kind) = kind {
            self.event(kind, &id, cause, now);
        }
        if status == NodeStatus::Alive {
            self.after_revival(&id, was, now);
            self.plan_dial(&id, now);
            if self.is_lost(&id) {
                self.probe_now(&id, now); // the claim came from the zone, so a helper may reach it
            }
        } else {
            self.end_path(&id);
            self.await_return(&id, now);
        }
    }

    /// Handles a claim in this node's name: an echo, or one from another process. Peers would prefer a later claim even
    /// if its process is long gone, so this node raises its epoch above it.
    fn on_own_claim(&mut self, sender: &NodeId, body: &ClaimBody, signed: &SignedClaim, now: Now) {
        let me = self.members.me();
        let same_incarnation = me.is_doubled_by(body, &signed.body);
        if rank(body) < rank(&me.body) && !same_incarnation || signed.body == me.signed.body() {
            return;
        }
        let Some(chain) = self.members.chain_for(signed) else {
            return; // cannot be verified
        };
        // Each costs a signature check, valid or not.
        if !self.take_token(sender, now) {
            self.io.counters.claims_over_budget += 1;
            return;
        }
        let mine = &self.members.me().body;
        if chain_hash(&chain) != signed.chain_hash || !self.is_signed(body, signed, &chain) {
            if !self.is_claim_of_unknown_root(body, signed, &chain, now) {
                self.io.counters.claims_forged += 1;
            }
            return;
        }
        if body.left && body.epoch == mine.epoch && !mine.left {
            // An earlier run had the same epoch and left, which is final for that epoch.
            self.raise_epoch(body.epoch, now);
            return;
        }
        let what = if same_incarnation {
            "two different claims were signed with its key under one incarnation: the key is used twice"
        } else {
            "another process signs as this node, with a later epoch: a second process under its id, or its clock went back"
        };
        self.report_conflict(&format!("{what} (reported by {sender}, address {})", body.address), now);
        if self.swim.epoch_guard.allow_for_claim(now.time) {
            // Also for equal epochs: only the epoch separates the dots of two processes.
            self.raise_epoch(body.epoch, now);
        }
    }

    /// Reports that a member signed two things under one number: its key is shared, and can be revoked.
    pub(in crate::proto) fn report_equivocation(&mut self, id: &NodeId, what: &str, now: Now) {
        if self.members.get(id).is_some_and(|member| may_report(member.notes().doubled, now)) {
            self.members.note(id, |member| member.notes_mut().doubled = Some(now.time));
            self.io.counters.signed_twice += 1;
            let data = EventData::Reason(format!("it signed {what}: its key is used twice"));
            self.io.event_data(EventKind::NodeConflict, Some(id.clone()), data, now);
        }
    }

    pub(in crate::proto) fn report_conflict(&mut self, reason: &str, now: Now) {
        self.io.counters.conflicts += 1;
        self.emit_conflict(&self.me.clone(), reason, now);
    }

    /// Reports that this node met two live processes with one id. Returns whether an event was emitted.
    pub(crate) fn meet_conflict(&mut self, node: &NodeId, reason: &str, now: Now) -> bool {
        self.enter(now);
        let news = self.emit_conflict(node, reason, now);
        if news {
            self.spread(Packet::of(kind::CONFLICT, &Conflict { node_id: node.clone() }), false, now);
        }
        news
    }

    /// Handles a peer's conflict report. It cannot be verified, so it only causes an event.
    pub(in crate::proto) fn on_conflict(&mut self, sender: &NodeId, conflict: &Conflict, now: Now) {
        if self.take_token(sender, now) {
            let reason = format!("two live processes have this id (reported by {sender})");
            self.emit_conflict(&conflict.node_id, &reason, now);
        }
    }

    /// Emits a conflict event, rate-limited per member. Returns whether it did.
    fn emit_conflict(&mut self, node: &NodeId, reason: &str, now: Now) -> bool {
        let Some(member) = self.members.get(node) else { return false };
        if !may_report(member.notes().conflict, now) {
            return false;
        }
        self.members.note(node, |member| member.notes_mut().conflict = Some(now.time));
        let data = EventData::Reason(reason.into());
        self.io.event_data(EventKind::NodeConflict, Some(node.clone()), data, now);
        true
    }
}
