//! Reports conflicts: a node id that two processes use, or a key that has signed two different
//! messages under one number (an equivocation).

use std::time::Duration;

use super::{claims::ClaimCheck, members::rank, rate_limit::RateLimit};
use crate::proto::{Context, Member, Now, Protocol, Time};
use crate::wire::{ClaimBody, Conflict, Packet, SignedClaim, kind};
use crate::{EventData, EventKind, NodeId};

/// The minimum interval between conflict events for one member. A conflict lasts until an operator
/// ends it.
const CONFLICT_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// A conflict counts as present for this time. A refused process that a service manager starts
/// again is reported sooner.
const CONFLICT_TTL: Duration = Duration::from_mins(5);

fn may_report(reported_at: Option<Time>, now: Now) -> bool {
    reported_at.is_none_or(|reported_at| now.time.since(reported_at) >= CONFLICT_REPORT_INTERVAL)
}

impl Member {
    pub(super) fn may_report_equivocation(&self, now: Now) -> bool {
        may_report(self.details().equivocation_reported_at, now)
    }
}

impl Context {
    /// Reports that a member signed two different messages under one number: its key is shared, and
    /// can be revoked.
    pub(in crate::proto) fn report_equivocation(&mut self, id: &NodeId, description: &str) {
        let member = self.members.get(id);
        if !member.is_some_and(|member| member.may_report_equivocation(self.now)) {
            return;
        }

        self.members.update_local(id, |member| {
            member.details_mut().equivocation_reported_at = Some(self.now.time);
        });
        self.io.counters.signed_twice += 1;

        let data = EventData::Reason(format!("it signed {description}: its key is used twice"));
        self.emit_event(EventKind::NodeConflict, Some(id.clone()), data);
    }

    /// Reports that another process acts in this node's name.
    pub(in crate::proto) fn report_conflict(&mut self, reason: &str) {
        self.io.counters.conflicts += 1;
        self.emit_conflict(&self.members.my_id().clone(), reason);
    }

    /// Handles a peer's conflict report. It cannot be verified, so it only causes an event.
    pub(in crate::proto) fn on_conflict(
        &mut self,
        limit: &mut RateLimit,
        sender: &NodeId,
        conflict: &Conflict,
    ) {
        let is_allowed = limit.take(sender, self.now.time);
        if is_allowed {
            let reason = format!("two live processes have this id (reported by {sender})");
            self.emit_conflict(&conflict.node_id, &reason);
        }
    }

    /// Emits a conflict event, rate-limited per member. Returns whether it did.
    fn emit_conflict(&mut self, node: &NodeId, reason: &str) -> bool {
        let Some(member) = self.members.get(node) else {
            return false;
        };
        if !may_report(member.details().conflict_reported_at, self.now) {
            return false;
        }

        self.members.update_local(node, |member| {
            member.details_mut().conflict_reported_at = Some(self.now.time);
        });

        let data = EventData::Reason(reason.into());
        self.emit_event(EventKind::NodeConflict, Some(node.clone()), data);
        true
    }
}

impl Protocol {
    /// Handles a claim in this node's name: an echo, or one from another process. Peers would
    /// prefer a later claim even if its process is long gone, so this node raises its epoch above
    /// it.
    pub(super) fn on_own_claim(&mut self, sender: &NodeId, body: &ClaimBody, signed: &SignedClaim) {
        let now = self.cx.now;
        let me = self.cx.members.me();

        let has_same_incarnation = me.conflicts_with(body, &signed.body);
        let is_outdated = rank(body) < rank(&me.body) && !has_same_incarnation;
        let is_echo = signed.body == me.signed_claim.body();
        if is_echo {
            self.on_own_claim_echoed();
            return;
        }
        if is_outdated {
            return;
        }

        let Some(chain) = self.cx.members.chain_for(signed) else {
            return; // cannot be verified
        };

        // Each such claim costs a signature check, valid or not.
        let is_allowed = self.swim.report_limit.take(sender, now.time);
        if !is_allowed {
            self.cx.io.counters.claims_over_budget += 1;
            return;
        }

        let crypto = &*self.crypto;
        let check = ClaimCheck {
            body,
            signed,
            chain: &chain,
            cluster: &self.cx.config.cluster,
        };
        if !check.names_chain() || !check.is_signed(crypto) {
            let io = &mut self.cx.io;
            let unknown_roots = &mut self.unknown_roots;
            unknown_roots.count_refused_claim(io, crypto, &check, now);
            return;
        }

        let local_claim = &self.cx.members.me().body;
        if body.left && body.epoch == local_claim.epoch && !local_claim.left {
            // An earlier run had the same epoch and left, which is final for that epoch.
            self.raise_epoch(body.epoch);
            return;
        }

        let description = if has_same_incarnation {
            "two different claims were signed with its key under one incarnation: the key is used twice"
        } else {
            "another process signs as this node, with a later epoch: a second process under its id, or its clock went back"
        };
        let reason = format!(
            "{description} (reported by {sender}, address {})",
            body.address
        );
        self.cx.report_conflict(&reason);

        let may_raise = self.swim.epoch_guard.allow_for_claim(now.time);
        if may_raise {
            // This includes equal epochs: only the epoch distinguishes the writes of two processes.
            self.raise_epoch(body.epoch);
        }
    }

    /// The members whose id a second process has lately been reported to use.
    pub fn recent_conflicts(&self) -> Vec<NodeId> {
        self.cx.members.ids_where(|member| {
            let reported_at = member.details().conflict_reported_at;
            reported_at.is_some_and(|time| self.cx.now.time.since(time) < CONFLICT_TTL)
        })
    }

    /// Reports that this node found two live processes with one id. Returns whether an event was
    /// emitted.
    pub fn report_duplicate_id(&mut self, node: &NodeId, reason: &str, now: Now) -> bool {
        self.enter(now);

        let was_emitted = self.cx.emit_conflict(node, reason);
        if was_emitted {
            let conflict = Conflict {
                node_id: node.clone(),
            };
            let is_urgent = false;
            self.spread(Packet::with_part(kind::CONFLICT, &conflict), is_urgent);
        }

        was_emitted
    }
}
