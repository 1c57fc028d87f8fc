//! Applies claims to the member table. A claim is SWIM's alive or leave message, signed by the node
//! that it describes. Claims that would change nothing are not verified.

use std::time::Duration;

use bytes::Bytes;

use super::{members::MEMBERS_MAX, stored_claim::chain_hash};
use crate::proto::membership::links::rejoin::plan_absent_dials;
use crate::proto::{Context, CoreCrypto, CrlRefusal, Member, Members, Now, Protocol, Time};
use crate::wire::{Accusation, ClaimBody, NeedClaim, RowStatus, SignedClaim, codec, kind, limits};
use crate::{EventKind, NodeId, NodeStatus, util::small_map::SmallMap};

/// How far a peer's epoch or incarnation may lie ahead of this node's wall clock. A day admits a
/// clock that is set to the wrong time zone, and bounds how long a wrong epoch outranks correct
/// ones.
pub(crate) const AHEAD_MAX_MS: u64 = 24 * 3_600 * 1_000;
/// The minimum interval between requests for one claim. Less repeats requests whose answer is on
/// its way.
const REQUEST_EVERY: Duration = Duration::from_millis(500);
/// The most claim requests in flight, since a peer can name any number of unknown nodes.
const REQUESTS_MAX: usize = 4_096;
/// An unanswered request stops counting towards that bound after this long.
const REQUEST_AGE_MAX: Duration = Duration::from_secs(60);

/// When each missing claim was last requested.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct ClaimRequests(SmallMap<NodeId, Time>);

impl ClaimRequests {
    /// Requests a claim and its certificates from the peer that named it.
    pub(super) fn request(&mut self, cx: &mut Context, peer: &NodeId, id: &NodeId) {
        let is_recent = self
            .0
            .get(id)
            .is_some_and(|asked| cx.now.time.since(*asked) < REQUEST_EVERY);
        if !is_recent && self.0.len() < REQUESTS_MAX {
            self.0.insert(id.clone(), cx.now.time);
            cx.send_part(
                peer,
                kind::NEED_CLAIM,
                &NeedClaim {
                    node_id: id.clone(),
                },
            );
        }
    }

    #[cfg(any(test, feature = "sim", feature = "fuzzing", feature = "metrics"))]
    pub(in crate::proto) fn len(&self) -> usize {
        self.0.len()
    }

    pub(in crate::proto) fn sweep(&mut self, now: Time) {
        self.0
            .retain(|_, requested_at| now.since(*requested_at) < REQUEST_AGE_MAX);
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
    pub(super) fn gone_as(self, body: &ClaimBody) -> Option<NodeStatus> {
        match self {
            _ if body.left => Some(NodeStatus::Left),
            Self::Row(RowStatus::Dead, _) => Some(NodeStatus::Dead),
            Self::Row(RowStatus::Closed, _) => Some(NodeStatus::Left),
            _ => None,
        }
    }

    /// The age of the member's status at the sender; zero if it was not sent.
    fn age(self) -> Duration {
        if let Self::Row(_, age) = self {
            age
        } else {
            Duration::ZERO
        }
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
    let is_name = |zone: &String| {
        zone.len() <= limits::ZONE_LEN_MAX && limits::find_disruptive(zone).is_none()
    };
    body.epoch <= latest
        && body.incarnation <= latest
        && body.zone.as_ref().is_none_or(is_name)
        && limits::check_tags(&body.tags).is_ok()
}

impl SignedClaim {
    /// Decodes the claim and checks it against every bound that does not need its signature.
    pub(in crate::proto) fn checked_body(&self, now: Now) -> Option<ClaimBody> {
        let body: ClaimBody = codec::decode(&self.body).ok()?;
        let chain_fits = self
            .chain
            .as_ref()
            .is_none_or(|chain| chain.len() <= limits::CHAIN_LEN_MAX);
        (chain_fits
            && self.body.len() <= limits::CLAIM_LEN_MAX
            && within_bounds(&body, now.wall_ms))
        .then_some(body)
    }
}

/// A claim with all that the check of its signature needs.
pub(in crate::proto) struct ClaimCheck<'a> {
    pub(in crate::proto) body: &'a ClaimBody,
    pub(in crate::proto) signed: &'a SignedClaim,
    pub(in crate::proto) chain: &'a Bytes,
    pub(in crate::proto) cluster: &'a str,
}

impl ClaimCheck<'_> {
    /// Whether the claim names this chain.
    pub(in crate::proto) fn names_chain(&self) -> bool {
        chain_hash(self.chain) == self.signed.chain_hash
    }

    /// Whether the chain is trusted for the claim's node and zone, and its key signed the claim.
    pub(in crate::proto) fn is_signed(&self, crypto: &dyn CoreCrypto) -> bool {
        let signer = (&self.body.node_id, self.body.zone.as_deref());
        let message = signed_message(self.cluster, &self.signed.body);
        crypto.verify(signer, self.chain, &message, &self.signed.signature)
    }

    /// Whether the chain's key signed the claim, whoever issued the chain.
    pub(in crate::proto) fn is_by_key(&self, crypto: &dyn CoreCrypto) -> bool {
        crypto.is_by(
            self.chain,
            &signed_message(self.cluster, &self.signed.body),
            &self.signed.signature,
        )
    }

    /// Whether the signature is valid if expiry, revocation and zone are ignored.
    pub(in crate::proto) fn was_signed(&self, crypto: &dyn CoreCrypto) -> bool {
        self.names_chain()
            && crypto.has_issued(&self.body.node_id, self.chain)
            && self.is_by_key(crypto)
    }
}

impl Context {
    /// Sends a peer the claim of a member, with its certificates.
    pub(in crate::proto) fn send_claim(&mut self, to: &NodeId, id: &NodeId) {
        if let Some(signed) = self.members.claim_with_chain(id) {
            self.send_part(to, kind::CLAIM, &signed);
        }
    }
}

impl Protocol {
    /// Verifies and applies a claim.
    pub(in crate::proto) fn on_claim(
        &mut self,
        sender: &NodeId,
        signed: &SignedClaim,
        origin: ClaimOrigin,
    ) -> ClaimOutcome {
        let now = self.cx.now;
        let Some(body) = signed.checked_body(now) else {
            self.cx.io.counters.claims_refused += 1;
            return ClaimOutcome::Refused;
        };
        if body.node_id == self.me {
            self.on_own_claim(sender, &body, signed);
            return ClaimOutcome::Nothing;
        }
        let news = would_change(&self.cx, &body, &signed.body, origin);
        let doubled = self.cx.members.get(&body.node_id).is_some_and(|member| {
            member.is_doubled_by(&body, &signed.body)
                && (news || member.may_report_equivocation(now))
        });
        if !news && !doubled {
            return ClaimOutcome::Nothing;
        }
        let Some(chain) = self.cx.members.chain_for(signed) else {
            if !self
                .unknown
                .has_met(&body.node_id, signed.chain_hash, now.time)
            {
                self.swim
                    .claim_requests
                    .request(&mut self.cx, sender, &body.node_id);
            }
            return ClaimOutcome::Nothing;
        };
        // Verifying a signature costs as much as a hundred pings. A push-pull carries a whole
        // cluster's claims, so only its invalid ones are charged to the rate limit.
        let is_counted = doubled || origin == ClaimOrigin::Relayed;
        let limit = &mut self.swim.report_limit;
        let is_allowed = if is_counted {
            limit.take(sender, now.time)
        } else {
            limit.has_token(sender, now.time)
        };
        if origin != ClaimOrigin::Directly && !is_allowed {
            self.cx.io.counters.claims_over_budget += 1;
            return ClaimOutcome::Nothing;
        }
        let check = ClaimCheck {
            body: &body,
            signed,
            chain: &chain,
            cluster: &self.cx.config.cluster,
        };
        let is_verified = check.names_chain() && check.is_signed(&*self.crypto);
        let unverified = &mut self.swim.unverified;
        unverified.on_claim(&mut self.cx.io, &*self.crypto, &check, origin, is_verified);
        if !is_verified {
            if let ClaimOrigin::Row(row_status, age) = origin
                && check.was_signed(&*self.crypto)
            {
                if !news {
                    return ClaimOutcome::Nothing;
                }
                return self.on_revoked_claim(body, signed, &chain, row_status, age);
            }
            self.unknown
                .count_refused_claim(&mut self.cx.io, &*self.crypto, &check, now);
            self.swim.report_limit.take(sender, now.time);
            return ClaimOutcome::Refused;
        }
        if doubled {
            let what = "two different claims under one incarnation";
            self.cx.report_equivocation(&body.node_id, what);
        }
        if !news {
            return ClaimOutcome::Nothing;
        }
        self.cx.members.keep_chain(signed.chain_hash, &chain);
        self.swim.claim_requests.0.remove(&body.node_id);
        self.store_claim(sender, body, signed, origin)
    }

    /// Applies a verified claim to its member, or admits a new one if there is room.
    fn store_claim(
        &mut self,
        sender: &NodeId,
        body: ClaimBody,
        signed: &SignedClaim,
        origin: ClaimOrigin,
    ) -> ClaimOutcome {
        let id = body.node_id.clone();
        if self.cx.members.get(&id).is_none()
            && origin.gone_as(&body).is_none()
            && let Some(gone) = self.cx.members.next_to_evict()
        {
            self.remove_member(&gone);
        }
        match self.cx.members.get(&id) {
            Some(_) => self.apply_claim(body, signed, origin),
            None if self.cx.members.len() >= MEMBERS_MAX => {
                self.cx.io.counters.members_refused += 1;
                return ClaimOutcome::Refused;
            }
            None => {
                self.admit(body, signed, origin);
                // This node has no evidence of its own, so it takes the sender's suspicion.
                if let ClaimOrigin::Row(RowStatus::Suspect, _) = origin
                    && let Some(accusation) = self.cx.members.accusation(&id, false)
                {
                    self.suspect(
                        &Accusation {
                            accuser: sender.clone(),
                            ..accusation
                        },
                        "a peer suspects it",
                    );
                }
            }
        }
        note_term(&mut self.cx.members, &*self.crypto, &id);
        self.swim.overlay.replan(&mut self.cx);
        ClaimOutcome::News
    }

    /// Stores the last claim of a revoked node from a push-pull. This never revives the node, but
    /// without it member tables would differ until the node is forgotten.
    fn on_revoked_claim(
        &mut self,
        body: ClaimBody,
        signed: &SignedClaim,
        chain: &Bytes,
        mut row_status: RowStatus,
        mut age: Duration,
    ) -> ClaimOutcome {
        let now = self.cx.now;
        let mut has_departed = row_status.is_gone_unsigned() || body.left;

        // The sender is about to declare it dead. Until then this node would miss the member, whose
        // balancer may still run.
        let member = self.cx.members.get(&body.node_id);
        let would_be_missing = member.is_none_or(|member| member.status == NodeStatus::Left);
        if !has_departed
            && would_be_missing
            && self.crypto.crl_refusal(chain) == Some(CrlRefusal::Revoked)
        {
            row_status = RowStatus::Dead;
            age = Duration::ZERO;
            has_departed = true;
        }

        if !has_departed
            || self.cx.members.is_live(&body.node_id)
            || self.cx.members.len() >= MEMBERS_MAX
        {
            self.cx.io.counters.claims_refused += 1;
            return ClaimOutcome::Refused;
        }
        self.cx.members.keep_chain(signed.chain_hash, chain);
        let id = body.node_id.clone();
        if self.cx.members.get(&id).is_none() {
            self.admit(body, signed, ClaimOrigin::Row(row_status, age));
            return ClaimOutcome::Nothing; // not worth spreading
        }
        let dead = row_status == RowStatus::Dead && !body.left;
        self.change_member(&id, |core| {
            core.cx.members.update(&id, now.time, |member| {
                member.status = if dead {
                    NodeStatus::Dead
                } else {
                    NodeStatus::Left
                };
                member.since = now.time - age;
                member.set_claim(body, signed);
            });
        });
        ClaimOutcome::Nothing
    }

    /// Adds a new member to the table.
    fn admit(&mut self, body: ClaimBody, signed: &SignedClaim, origin: ClaimOrigin) {
        let now = self.cx.now;
        let id = body.node_id.clone();
        self.cx.members.readmit(&id);
        let gone = origin.gone_as(&body);
        let mut member = Member::new(
            body,
            signed,
            self.cx.members.place_of(&id),
            now.time,
            now.wall_ms,
        );
        member.cause = "first seen".into();
        if let Some(status) = gone {
            // No event, but the member can be queried and dialled.
            member.set_status(
                status,
                "already gone when first seen",
                now.time - origin.age(),
            );
            self.cx.members.insert(member, now.time);
            plan_absent_dials(&mut self.cx);
            return;
        }
        if let ClaimOrigin::Row(RowStatus::Suspect, age) = origin {
            member.notes_mut().suspected_since = Some(now.time - age);
        }
        // Registers that arrived before the claim become visible.
        self.change_member(&id, |core| core.cx.members.insert(member, now.time));
        self.end_isolation();
        self.swim.lost.renew(&self.cx, &id);
        let cause = if origin == ClaimOrigin::Directly {
            "it connected"
        } else {
            "a peer announced it"
        };
        self.event(EventKind::NodeJoin, &id, cause);
        self.swim.plan_dial(&mut self.cx, &id);
    }

    /// Applies a newer claim of a known member, such as a refutation, a restart or a leave.
    fn apply_claim(&mut self, body: ClaimBody, signed: &SignedClaim, origin: ClaimOrigin) {
        let now = self.cx.now;
        let id = body.node_id.clone();
        let Some(before) = self.cx.members.get(&id) else {
            return;
        };
        let was = before.status;
        let old = before.body.clone();
        if let ClaimOrigin::Row(row_status, age) = origin
            && !body.left
            && matches!(
                (was, row_status),
                (NodeStatus::Dead, RowStatus::Dead | RowStatus::Closed)
                    | (NodeStatus::Left, RowStatus::Closed)
            )
        {
            // The member came back and went again without this node noticing.
            self.change_member(&id, |core| {
                core.cx.members.update(&id, now.time, |member| {
                    member.set_claim(body, signed);
                    member.since = now.time - age;
                });
            });
            if row_status == RowStatus::Closed && was == NodeStatus::Dead {
                self.note_left(&id, "a peer saw it leave");
            }
            return;
        }
        let restarted = body.epoch != old.epoch;
        let left = body.left;
        let moved = body.address != old.address;
        let status = if left {
            NodeStatus::Left
        } else {
            NodeStatus::Alive
        };
        let (kind, cause) = describe_change(was, &old, &body);
        if !left {
            self.swim.lost.renew(&self.cx, &id);
        }
        self.change_member(&id, |core| {
            core.cx.members.update(&id, now.time, |member| {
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
                    member.failed_dials = 0;
                    member.refuses = false;
                }
            });
        });
        if was == NodeStatus::Suspect && !restarted && !left {
            self.swim.timeouts.false_alarms.note(&id, now.time);
        }
        self.swim
            .checks
            .clear_suspicion(&mut self.cx.io, &mut self.swim.prober, &id);
        if restarted || moved {
            self.retest_port(&id);
        } else {
            self.swim
                .ports
                .end(&mut self.cx.io, &mut self.swim.prober, &id);
        }
        // A ping sent before a refutation must not accuse the new incarnation. Each such accusation
        // would solicit further pings, and one slow member would cause ever more of both.
        self.swim.prober.cancel_probes_of(&mut self.cx.io, &id);
        if let Some(kind) = kind {
            self.event(kind, &id, cause);
        }
        if status == NodeStatus::Alive {
            self.after_revival(&id, was);
            self.swim.plan_dial(&mut self.cx, &id);
            if self.swim.lost.contains_member(&self.cx.members, &id) {
                self.probe_now(&id); // the claim came from the zone, so a helper may reach it
            }
        } else {
            self.swim.indirect.end(&mut self.cx.members, &id);
            self.swim.await_return(&mut self.cx, &id);
        }
    }
}

/// Whether the claim, if true, changes anything. A stored epoch that this node would now refuse
/// came from wrong clocks, and would outrank the member's claims for years.
fn would_change(cx: &Context, body: &ClaimBody, encoded_body: &[u8], origin: ClaimOrigin) -> bool {
    match (
        cx.members.get(&body.node_id),
        cx.members.forgotten(&body.node_id),
    ) {
        (Some(member), _) => {
            member.is_superseded_by(body, encoded_body)
                || is_future(member.body.epoch, cx.now.wall_ms)
        }
        // A forgotten member that connects is readmitted; a relayed claim must be newer.
        (None, Some(forgotten)) if origin != ClaimOrigin::Directly => {
            (body.epoch, body.incarnation) > (forgotten.epoch, forgotten.incarnation)
                || is_future(forgotten.epoch, cx.now.wall_ms)
        }
        (None, _) => true,
    }
}

/// The event, if any, and the cause for a member with the status `was` whose claim `new` replaces
/// `old`.
fn describe_change(
    old_status: NodeStatus,
    old: &ClaimBody,
    new: &ClaimBody,
) -> (Option<EventKind>, &'static str) {
    if new.left {
        return (
            (old_status != NodeStatus::Left).then_some(EventKind::NodeLeave),
            "it left gracefully",
        );
    }
    let has_restarted = new.epoch != old.epoch;
    let kind = match old_status {
        NodeStatus::Dead | NodeStatus::Left => Some(EventKind::NodeJoin),
        NodeStatus::Suspect => Some(EventKind::NodeAlive),
        NodeStatus::Alive => {
            let is_unchanged =
                (&old.address, &old.zone, &old.tags) == (&new.address, &new.zone, &new.tags);
            (has_restarted || !is_unchanged).then_some(EventKind::NodeUpdate)
        }
    };
    let cause = match (has_restarted, old_status) {
        (true, _) => "it restarted",
        (false, NodeStatus::Dead) => "it refuted its death",
        (false, NodeStatus::Suspect) => "it refuted the suspicion",
        (false, _) => "it updated its membership data",
    };
    (kind, cause)
}

/// Notes the validity of the certificate behind a member's claim, which may be newer than its
/// connection's.
fn note_term(members: &mut Members, crypto: &dyn CoreCrypto, id: &NodeId) {
    let chain = members
        .get(id)
        .and_then(|member| members.chain(member.signed.chain_hash));
    let term = chain.and_then(|chain| crypto.term(&chain));
    members.note(id, |member| member.term = term);
}
