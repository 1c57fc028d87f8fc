//! Applies claims to the member table. A claim is SWIM's alive or leave message, signed by the node
//! that it describes. Claims that would change nothing are not verified.

use std::time::Duration;

use bytes::Bytes;

use super::{members::MEMBERS_MAX, stored_claim::chain_hash};
use crate::proto::membership::links::rejoin::plan_absent_dials;
use crate::proto::{Context, CoreCrypto, CrlRefusal, Member, Members, Now, Protocol, Time};
use crate::wire::{ClaimBody, NeedClaim, RowStatus, SignedClaim, codec, kind, limits};
use crate::{EventKind, NodeId, NodeStatus, util::small_map::SmallMap};

/// How far a peer's epoch or incarnation may lie ahead of this node's wall clock. A day admits a
/// clock that is set to the wrong time zone, and bounds how long a wrong epoch outranks correct
/// ones.
pub const AHEAD_MAX_MS: u64 = 24 * 3_600 * 1_000;
/// The minimum interval between requests for one claim. Less repeats requests whose answer is in
/// flight.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of claim requests in flight, since a peer can name any number of unknown
/// nodes.
const REQUESTS_MAX: usize = 4_096;
/// The time after which an unanswered request stops counting towards that bound.
const REQUEST_TTL: Duration = Duration::from_secs(60);

/// When each missing claim was last requested.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct ClaimRequests(SmallMap<NodeId, Time>);

impl ClaimRequests {
    /// Requests a claim and its certificates from the peer that named it.
    pub(super) fn request(&mut self, cx: &mut Context, peer: &NodeId, id: &NodeId) {
        let elapsed = self.0.get(id).map(|time| cx.now.time.since(*time));
        let is_recent = elapsed.is_some_and(|elapsed| elapsed < REQUEST_INTERVAL);
        if is_recent || self.0.len() >= REQUESTS_MAX {
            return;
        }

        self.0.insert(id.clone(), cx.now.time);

        let request = NeedClaim {
            node_id: id.clone(),
        };
        cx.send_part(peer, kind::NEED_CLAIM, &request);
    }

    #[cfg(any(test, feature = "test-hooks", feature = "metrics"))]
    pub(in crate::proto) fn len(&self) -> usize {
        self.0.len()
    }

    pub(in crate::proto) fn sweep(&mut self, now: Time) {
        let is_recent = |requested_at: Time| now.since(requested_at) < REQUEST_TTL;
        self.0.retain(|_, requested_at| is_recent(*requested_at));
    }
}

/// How a claim arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClaimOrigin {
    /// In its own node's handshake.
    Handshake,
    Relayed,
    /// In a row of the member table that a peer sent in a push-pull, with the member's status at
    /// the sender and the age of that status.
    Row(RowStatus, Duration),
}

impl ClaimOrigin {
    /// The member's status, if the claim or its sender reports it as dead or left.
    pub(super) fn departed_status(self, body: &ClaimBody) -> Option<NodeStatus> {
        if body.left {
            return Some(NodeStatus::Left);
        }

        match self {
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
    Changed,
    /// Nothing changed, or the certificates are missing.
    Unchanged,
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

fn is_within_bounds(body: &ClaimBody, wall_ms: u64) -> bool {
    if is_future(body.epoch, wall_ms) || is_future(body.incarnation, wall_ms) {
        return false;
    }

    body.zone.as_deref().is_none_or(is_valid_zone) && limits::check_tags(&body.tags).is_ok()
}

fn is_valid_zone(zone: &str) -> bool {
    zone.len() <= limits::ZONE_LEN_MAX && limits::find_disruptive_char(zone).is_none()
}

impl SignedClaim {
    /// Decodes the claim and checks it against every bound that does not need its signature.
    pub(in crate::proto) fn checked_body(&self, now: Now) -> Option<ClaimBody> {
        let body: ClaimBody = codec::decode(&self.body).ok()?;

        let chain_len = self.chain.as_ref().map_or(0, Bytes::len);
        if chain_len > limits::CHAIN_LEN_MAX || self.body.len() > limits::CLAIM_LEN_MAX {
            return None;
        }

        is_within_bounds(&body, now.wall_ms).then_some(body)
    }
}

/// A claim and the inputs for verifying its signature.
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
    pub(in crate::proto) fn is_signed_by_key(&self, crypto: &dyn CoreCrypto) -> bool {
        let message = signed_message(self.cluster, &self.signed.body);
        crypto.is_signed_by(self.chain, &message, &self.signed.signature)
    }

    /// Whether the signature is valid if expiry, revocation and zone are ignored.
    pub(in crate::proto) fn is_signed_ignoring_validity(&self, crypto: &dyn CoreCrypto) -> bool {
        self.names_chain()
            && crypto.has_issued(&self.body.node_id, self.chain)
            && self.is_signed_by_key(crypto)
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
            return ClaimOutcome::Unchanged;
        }

        let is_change = would_change(&self.cx, &body, &signed.body, origin);
        // A conflicting claim that changes nothing is verified only if the conflict can be
        // reported.
        let is_equivocation = self.cx.members.get(&body.node_id).is_some_and(|member| {
            let is_conflicting = member.conflicts_with(&body, &signed.body);
            is_conflicting && (is_change || member.may_report_equivocation(now))
        });
        if !is_change && !is_equivocation {
            return ClaimOutcome::Unchanged;
        }

        let Some(chain) = self.cx.members.chain_for(signed) else {
            self.request_chain(sender, &body.node_id, signed.chain_hash);
            return ClaimOutcome::Unchanged;
        };

        // Verifying a signature costs as much as a hundred pings, so relayed and conflicting claims
        // are charged to the rate limit. A push-pull carries all of a cluster's claims, so only its
        // invalid ones are charged. The limit never refuses a handshake's claim.
        let limit = &mut self.swim.report_limit;
        let is_allowed = if is_equivocation || origin == ClaimOrigin::Relayed {
            limit.take(sender, now.time)
        } else {
            limit.has_token(sender, now.time)
        };
        if origin != ClaimOrigin::Handshake && !is_allowed {
            self.cx.io.counters.claims_over_budget += 1;
            return ClaimOutcome::Unchanged;
        }

        let crypto = &*self.crypto;
        let check = ClaimCheck {
            body: &body,
            signed,
            chain: &chain,
            cluster: &self.cx.config.cluster,
        };
        let is_verified = check.names_chain() && check.is_signed(crypto);

        let io = &mut self.cx.io;
        let unverified_claims = &mut self.swim.unverified;
        unverified_claims.on_claim(io, crypto, &check, origin, is_verified);

        if !is_verified {
            // A push-pull may carry a genuine claim whose certificate is no longer valid.
            if let ClaimOrigin::Row(row_status, age) = origin
                && check.is_signed_ignoring_validity(crypto)
            {
                if !is_change {
                    return ClaimOutcome::Unchanged;
                }
                return self.on_revoked_claim(body, signed, &chain, row_status, age);
            }

            let unknown_roots = &mut self.unknown_roots;
            unknown_roots.count_refused_claim(io, crypto, &check, now);
            self.swim.report_limit.take(sender, now.time);
            return ClaimOutcome::Refused;
        }

        if is_equivocation {
            let description = "two different claims under one incarnation";
            self.cx.report_equivocation(&body.node_id, description);
        }
        if !is_change {
            return ClaimOutcome::Unchanged;
        }

        self.cx.members.store_chain(signed.chain_hash, &chain);
        self.swim.claim_requests.0.remove(&body.node_id);
        self.store_claim(sender, body, signed, origin)
    }

    /// Requests the certificates that a claim names, unless they have arrived recently.
    fn request_chain(&mut self, sender: &NodeId, id: &NodeId, chain_hash: u64) {
        let now = self.cx.now.time;
        if !self.unknown_roots.has_seen_chain(id, chain_hash, now) {
            self.swim.claim_requests.request(&mut self.cx, sender, id);
        }
    }

    /// Applies a verified claim to its member, or admits a new one if the table has capacity.
    fn store_claim(
        &mut self,
        sender: &NodeId,
        body: ClaimBody,
        signed: &SignedClaim,
        origin: ClaimOrigin,
    ) -> ClaimOutcome {
        let id = body.node_id.clone();

        // A live newcomer to a full table replaces a member that is dead or has left.
        let is_new = self.cx.members.get(&id).is_none();
        let is_live = origin.departed_status(&body).is_none();
        if is_new
            && is_live
            && let Some(evicted_id) = self.cx.members.next_to_evict()
        {
            self.remove_member(&evicted_id);
        }

        match self.cx.members.get(&id) {
            Some(_) => self.apply_claim(body, signed, origin),
            None if self.cx.members.len() >= MEMBERS_MAX => {
                self.cx.io.counters.members_refused += 1;
                return ClaimOutcome::Refused;
            }
            None => {
                self.admit(body, signed, origin);

                // This node has no evidence of its own, so it adopts the sender's suspicion.
                if let ClaimOrigin::Row(RowStatus::Suspect, _) = origin {
                    self.adopt_suspicion(sender, &id);
                }
            }
        }

        update_validity(&mut self.cx.members, &*self.crypto, &id);
        self.swim.overlay.replan(&mut self.cx);
        ClaimOutcome::Changed
    }

    fn adopt_suspicion(&mut self, accuser: &NodeId, id: &NodeId) {
        let is_dead = false;
        if let Some(mut accusation) = self.cx.members.accusation(id, is_dead) {
            accusation.accuser = accuser.clone();
            self.suspect(&accusation, "a peer suspects it");
        }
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
        let mut has_departed = row_status.is_absent_unsigned() || body.left;

        // The sender is about to declare the revoked member dead. Until then this node's table
        // would not show the member, whose balancer may still run.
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

        let is_table_full = self.cx.members.len() >= MEMBERS_MAX;
        if !has_departed || self.cx.members.is_live(&body.node_id) || is_table_full {
            self.cx.io.counters.claims_refused += 1;
            return ClaimOutcome::Refused;
        }

        self.cx.members.store_chain(signed.chain_hash, chain);

        let id = body.node_id.clone();
        if self.cx.members.get(&id).is_none() {
            self.admit(body, signed, ClaimOrigin::Row(row_status, age));
            return ClaimOutcome::Unchanged; // not worth spreading
        }

        let status = if row_status == RowStatus::Dead && !body.left {
            NodeStatus::Dead
        } else {
            NodeStatus::Left
        };
        self.change_member(&id, |core| {
            core.cx.members.update(&id, now.time, |member| {
                member.status = status;
                member.since = now.time - age;
                member.set_claim(body, signed);
            });
        });
        ClaimOutcome::Unchanged
    }

    /// Adds a new member to the table.
    fn admit(&mut self, body: ClaimBody, signed: &SignedClaim, origin: ClaimOrigin) {
        let now = self.cx.now;
        let id = body.node_id.clone();
        self.cx.members.readmit(&id);

        let departed_status = origin.departed_status(&body);
        let position = self.cx.members.position_of(&id);
        let mut member = Member::new(body, signed, position, now.time, now.wall_ms);
        member.cause = "first seen".into();

        if let Some(status) = departed_status {
            // No event is emitted, but the member can be queried and dialled.
            let since = now.time - origin.age();
            member.set_status(status, "already gone when first seen", since);
            self.cx.members.insert(member, now.time);
            plan_absent_dials(&mut self.cx);
            return;
        }

        if let ClaimOrigin::Row(RowStatus::Suspect, age) = origin {
            member.details_mut().suspected_since = Some(now.time - age);
        }

        // Registers that arrived before the claim become visible.
        self.change_member(&id, |core| core.cx.members.insert(member, now.time));
        self.end_isolation();
        self.swim.lost_zones.renew(&self.cx, &id);

        let cause = if origin == ClaimOrigin::Handshake {
            "it connected"
        } else {
            "a peer announced it"
        };
        self.emit_member_event(EventKind::NodeJoin, &id, cause);
        self.swim.plan_dial(&mut self.cx, &id);
    }

    /// Applies a newer claim of a known member, such as a refutation, a restart or a leave.
    fn apply_claim(&mut self, body: ClaimBody, signed: &SignedClaim, origin: ClaimOrigin) {
        let now = self.cx.now;
        let id = body.node_id.clone();
        let Some(member) = self.cx.members.get(&id) else {
            return;
        };
        let old_status = member.status;
        let old_body = member.body.clone();

        if let ClaimOrigin::Row(row_status, age) = origin
            && !body.left
            && has_departed_again(old_status, row_status)
        {
            self.change_member(&id, |core| {
                core.cx.members.update(&id, now.time, |member| {
                    member.set_claim(body, signed);
                    member.since = now.time - age;
                });
            });

            if row_status == RowStatus::Closed && old_status == NodeStatus::Dead {
                self.mark_left(&id, "a peer saw it leave");
            }
            return;
        }

        let has_restarted = body.epoch != old_body.epoch;
        let has_moved = body.address != old_body.address;
        let has_left = body.left;
        let status = if has_left {
            NodeStatus::Left
        } else {
            NodeStatus::Alive
        };
        let (event_kind, cause) = describe_change(old_status, &old_body, &body);

        if !has_left {
            self.swim.lost_zones.renew(&self.cx, &id);
        }

        self.change_member(&id, |core| {
            core.cx.members.update(&id, now.time, |member| {
                if member.status != status || has_restarted {
                    let was_already_gone = !has_restarted && !member.is_live();
                    member.since = match origin {
                        ClaimOrigin::Row(_, age) if has_left => now.time - age,
                        _ if has_left && was_already_gone => member.since,
                        _ => now.time,
                    };
                    member.cause = cause.into();
                }
                if event_kind == Some(EventKind::NodeJoin) || has_restarted {
                    member.joined_ms = now.wall_ms;
                }

                member.status = status;
                member.suspicion = None;
                member.forget_accusations();
                member.set_claim(body, signed);

                if has_restarted || has_moved {
                    member.failed_dials = 0;
                    member.refuses_dials = false;
                }
            });
        });

        let is_refutation = old_status == NodeStatus::Suspect && !has_restarted && !has_left;
        if is_refutation {
            self.swim.timeouts.false_alarms.track(&id, now.time);
        }

        self.swim.clear_suspicion(&mut self.cx, &id);
        if has_restarted || has_moved {
            self.retest_port(&id);
        } else {
            self.swim.end_port_check(&mut self.cx, &id);
        }

        // A ping sent before a refutation must not accuse the new incarnation. Each such accusation
        // would solicit further pings, and one slow member would cause ever more of both.
        self.swim.prober.cancel_probes_of(&mut self.cx.io, &id);

        if let Some(event_kind) = event_kind {
            self.emit_member_event(event_kind, &id, cause);
        }

        if has_left {
            self.swim.indirect_paths.end(&mut self.cx.members, &id);
            self.swim.schedule_redial(&mut self.cx, &id);
        } else {
            self.after_alive_claim(&id, old_status);
        }
    }

    fn after_alive_claim(&mut self, id: &NodeId, old_status: NodeStatus) {
        self.after_revival(id, old_status);
        self.swim.plan_dial(&mut self.cx, id);

        // The claim came from the lost zone, so a helper may reach it.
        if self.swim.lost_zones.contains_member(&self.cx.members, id) {
            self.probe_now(id);
        }
    }
}

/// Whether a row with a newer claim shows that a departed member came back and departed again,
/// without this node noticing.
fn has_departed_again(old_status: NodeStatus, row_status: RowStatus) -> bool {
    match old_status {
        NodeStatus::Dead => matches!(row_status, RowStatus::Dead | RowStatus::Closed),
        NodeStatus::Left => row_status == RowStatus::Closed,
        NodeStatus::Alive | NodeStatus::Suspect => false,
    }
}

/// Whether the claim, if true, changes anything. A stored epoch that this node would now refuse
/// came from wrong clocks, and would outrank the member's claims for years.
fn would_change(cx: &Context, body: &ClaimBody, encoded_body: &[u8], origin: ClaimOrigin) -> bool {
    let wall_ms = cx.now.wall_ms;
    if let Some(member) = cx.members.get(&body.node_id) {
        let is_superseded = member.is_superseded_by(body, encoded_body);
        return is_superseded || is_future(member.body.epoch, wall_ms);
    }

    let Some(forgotten) = cx.members.forgotten(&body.node_id) else {
        return true;
    };

    // A forgotten member that connects is readmitted; a relayed claim must be newer.
    let is_newer = (body.epoch, body.incarnation) > (forgotten.epoch, forgotten.incarnation);
    origin == ClaimOrigin::Handshake || is_newer || is_future(forgotten.epoch, wall_ms)
}

/// The event, if any, and the cause for a member whose claim `new` replaces `old`.
fn describe_change(
    old_status: NodeStatus,
    old: &ClaimBody,
    new: &ClaimBody,
) -> (Option<EventKind>, &'static str) {
    if new.left {
        let kind = (old_status != NodeStatus::Left).then_some(EventKind::NodeLeave);
        return (kind, "it left gracefully");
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

    let cause = match old_status {
        _ if has_restarted => "it restarted",
        NodeStatus::Dead => "it refuted its death",
        NodeStatus::Suspect => "it refuted the suspicion",
        NodeStatus::Alive | NodeStatus::Left => "it updated its membership data",
    };

    (kind, cause)
}

/// Stores the validity of the certificate behind a member's claim, which may be newer than its
/// connection's.
fn update_validity(members: &mut Members, crypto: &dyn CoreCrypto, id: &NodeId) {
    let member = members.get(id);
    let chain = member.and_then(|member| members.chain(member.signed_claim.chain_hash));
    let validity = chain.and_then(|chain| crypto.validity(&chain));

    members.update_local(id, |member| member.validity = validity);
}
