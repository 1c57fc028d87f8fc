//! Connection handling: the handshake's contents, admission, and whom to dial when. A lost connection triggers a probe,
//! never a death.

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    time::Duration,
};

use bytes::Bytes;

use crate::{
    EventKind, NodeId, NodeStatus,
    proto::{
        MemberChange, Now, Output, Protocol, Time,
        membership::{
            detection::round_trip::Rtt,
            table::{
                claims::{ClaimOrigin, ClaimOutcome},
                members::Member,
                stored_claim::StoredClaim,
            },
        },
        timers::Timer,
    },
    wire::{
        CloseCode, Judgement, codec,
        hello::Introduction,
        message::{CoreHello, SeenAt, kind},
    },
};

/// Staggers the dials of nodes that discover each other together: a handshake costs each side about 1 ms.
const DIAL_SPREAD_PER_MEMBER: Duration = Duration::from_millis(10);
const DIAL_SPREAD_MAX: Duration = Duration::from_secs(2);
/// The node with the greater id waits this long for the other to dial.
const DIAL_WAIT: Duration = Duration::from_secs(1);
const DIAL_BACK_OFF_MAX: Duration = Duration::from_secs(60);

/// Spreads the bits of a sum (Knuth's multiplicative hash).
pub(crate) const MIX: u64 = 0x9e37_79b9_7f4a_7c15;

/// The most planned dials in flight. On busy machines more would only time out and start over.
const DIALS_AHEAD: usize = 4;
/// A dial counts as ended after this long, even if no result was reported.
const DIAL_MAX: Duration = Duration::from_secs(15);

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Dials {
    /// Invariant: the number of members whose `linked` is set.
    links: usize,
    due: VecDeque<NodeId>,
    running: BTreeMap<NodeId, Time>,
    /// The first peer that this node was connected to.
    entrance: Option<NodeId>,
}

impl Dials {
    /// Drops a member that was removed from the table.
    pub(in crate::proto) fn forget(&mut self, member: &Member) {
        let id = &member.body.node_id;
        self.links -= usize::from(member.linked);
        self.due.retain(|due| due != id);
        self.entrance.take_if(|entrance| entrance == id);
    }
}

impl Protocol {
    /// This node's part of the handshake.
    pub(crate) fn introduction(&self, peer: Option<&NodeId>) -> Introduction {
        let me = self.members.me();
        // Send the chain that signed the claim; the current one may be newer.
        let claim = me.signed.to_wire(self.members.chain(me.signed.chain_hash));
        let core = CoreHello {
            claim,
            clock: self.store.clock(),
            disabled: self.config.disabled.iter().map(Into::into).collect(),
            signed: self.config.signed.clone(),
        };
        Introduction {
            versions: self.config.versions,
            cluster: self.config.cluster.clone(),
            node_id: self.me.clone(),
            epoch: me.body.epoch,
            incarnation: me.body.incarnation,
            zone: me.body.zone.clone(),
            listen: Some(me.body.address),
            your_epoch: peer.and_then(|peer| self.remembered_epoch(peer)).unwrap_or(0),
            core: codec::encode(&core).into(),
        }
    }

    fn remembered_epoch(&self, node: &NodeId) -> Option<u64> {
        let known = self.members.get(node).map(|member| member.body.epoch);
        known.or_else(|| self.members.forgotten(node).map(|forgotten| forgotten.epoch))
    }

    /// Decides whether to admit a peer that the transport has authenticated.
    pub(crate) fn judge(&self, peer: &Introduction, now: Now) -> Judgement {
        let refuse = |code, reason: &str| Judgement::Refuse(code, reason.into());
        if peer.node_id == self.me {
            let reason = format!(
                "node id {} is in use by a live process at {}",
                self.me,
                self.members.me().body.address
            );
            return Judgement::Refuse(CloseCode::DUPLICATE_ID, reason);
        }
        let Ok(hello) = codec::decode::<CoreHello>(&peer.core) else {
            return refuse(CloseCode::PROTOCOL_VIOLATION, "its introduction cannot be read");
        };
        let Some(body) = Self::read_claim(&hello.claim, now) else {
            return refuse(
                CloseCode::PROTOCOL_VIOLATION,
                "its claim breaks a limit: an epoch over a day ahead of this node's clock, too many tags, or a zone with control characters",
            );
        };
        if body.node_id != peer.node_id || body.epoch != peer.epoch {
            return refuse(
                CloseCode::IDENTITY_MISMATCH,
                "its claim names another node or epoch than its hello",
            );
        }
        // The hello's zone was checked against the TLS certificate; an older certificate may have signed the claim.
        if body.zone != peer.zone {
            return refuse(CloseCode::IDENTITY_MISMATCH, "its claim names another zone than its hello");
        }
        // A stored claim was verified when it arrived.
        let is_known = self
            .members
            .get(&peer.node_id)
            .is_some_and(|known| known.signed == StoredClaim::of(&hello.claim));
        let is_signed = |chain: Bytes| self.is_signed(&body, &hello.claim, &chain);
        if !is_known && !self.members.chain_for(&hello.claim).is_some_and(is_signed) {
            return refuse(CloseCode::IDENTITY_MISMATCH, "its claim is not signed by its certificate");
        }
        match self.members.get(&peer.node_id) {
            // An equal address proves nothing: the newcomer may have copied it.
            Some(known) if known.is_live() && known.body.epoch != body.epoch => {
                Judgement::Incumbent { epoch: known.body.epoch, address: known.body.address }
            }
            _ => Judgement::Admit,
        }
    }

    /// Handles a connection that both sides have admitted. `from` is the peer's source address if it dialled.
    pub(crate) fn handle_connected(
        &mut self,
        peer: &NodeId,
        introduction: &Introduction,
        from: Option<SocketAddr>,
        rtt: Duration,
        now: Now,
    ) {
        self.enter(now);
        self.end_dial(peer, now);
        let Ok(hello) = codec::decode::<CoreHello>(&introduction.core) else {
            self.io.counters.malformed += 1;
            return;
        };
        let known = self.members.get(peer).is_some();
        let was_forgotten = self.members.forgotten(peer).is_some();
        let claimed = self.on_claim(peer, &hello.claim, ClaimOrigin::Directly, now);
        if claimed == ClaimOutcome::News && introduction.your_epoch == 0 {
            self.announce_joiner(peer, known, now);
        }
        if self.members.get(peer).is_none() {
            return; // its claim was refused, which was counted
        }
        let linked = self.members.is_linked(peer);
        self.swim.dials.links += usize::from(!linked);
        self.members.note(peer, |member| {
            member.linked = true;
            (member.failed_dials, member.missed, member.refuses) = (0, false, false);
            member.notes_mut().seen_at = None; // the peer reports it again
            member.speaks = introduction.versions.1;
            member.notes_mut().rtt.get_or_insert(Rtt::sampled(None, rtt));
            member.notes_mut().disabled = hello.disabled.iter().map(Into::into).collect();
            member.notes_mut().signed_types = hello.signed;
        });
        self.io.timers.clear(&Timer::Dial(peer.clone()));
        self.swim.dials.entrance.get_or_insert_with(|| peer.clone());
        self.on_member(peer, MemberChange::Connected, now);
        self.hear(peer, now);
        self.plan_port_test(peer, now);
        self.plan_measurement(peer, 0, now);
        self.await_settling(peer, now);
        self.raise_epoch_for_peer(introduction.your_epoch, now);
        if was_forgotten {
            // The other members forgot it too, and readmit it only with a higher incarnation.
            self.send_dead(peer);
        }
        if let Some(from) = from {
            self.send_seen_at(peer, from);
        }
        self.store.witness_clock(hello.clock, now);
        self.on_member(peer, MemberChange::Introduced { is_new: !known }, now);
    }

    /// Informs a peer that it dialled from an IP other than its advertised one: it may be behind NAT unknowingly.
    fn send_seen_at(&mut self, peer: &NodeId, from: SocketAddr) {
        let advertised = self.members.get(peer).map(|member| member.body.address.ip().to_canonical());
        if advertised.is_some_and(|advertised| advertised != from.ip().to_canonical()) {
            self.io.send_part(&self.members, peer, kind::SEEN_AT, &SeenAt { address: from });
        }
    }

    pub(in crate::proto) fn on_seen_at(&mut self, from: &NodeId, seen: SeenAt, now: Now) {
        let known = self.members.get(from).and_then(|member| member.notes().seen_at);
        if known == Some(seen.address) || !self.take_token(from, now) {
            return;
        }
        self.members.note(from, |member| member.notes_mut().seen_at = Some(seen.address));
        if self.seen_elsewhere_by(from).is_some() {
            self.io.outputs.push_back(Output::SeenAt { by: from.clone(), address: seen.address });
        }
    }

    /// The address at which a peer sees this node, if its IP differs from the advertised one.
    pub(in crate::proto) fn seen_elsewhere_by(&self, peer: &NodeId) -> Option<SocketAddr> {
        let advertised = self.members.me().body.address.ip().to_canonical();
        self.members.get(peer)?.notes().seen_at.filter(|seen| seen.ip().to_canonical() != advertised)
    }

    pub(crate) fn seen_elsewhere(&self) -> Option<SocketAddr> {
        self.members.others().find_map(|(id, _)| self.seen_elsewhere_by(id))
    }

    /// The last connection to a peer is gone.
    pub(crate) fn handle_disconnected(&mut self, peer: &NodeId, code: CloseCode, by_peer: bool, now: Now) {
        self.enter(now);
        self.on_member(peer, MemberChange::Disconnected, now);
        let Some(member) = self.members.get(peer) else { return };
        let (linked, live) = (member.linked, member.is_live());
        self.swim.dials.links -= usize::from(linked);
        self.members.note(peer, |member| member.linked = false);
        if !live {
            return self.await_return(peer, now); // it was still shutting down
        }
        if self.is_leaving() {
            return self.end_leave_if_spread();
        }
        if by_peer && code == CloseCode::LEFT {
            return self.note_left(peer, "it closed its connection to leave", now);
        }
        // A ping into a dead connection proves nothing: the peer may have reset it after a restart.
        self.forget_probes_of(peer);
        if code == CloseCode::TOO_MANY_CONNECTIONS {
            return; // released, or evicted: redialling would evict another peer
        }
        if code == CloseCode::RATE_LIMITED {
            // The peer is alive, and would refuse an immediate dial.
            self.members.note(peer, |member| member.failed_dials = member.failed_dials.saturating_add(1));
        } else {
            self.probe_now(peer, now);
        }
        self.plan_dial(peer, now);
    }

    /// Marks a member as left on the evidence of a close code alone. Other nodes declare it dead until a push-pull
    /// corrects them. That needs no signature, since the member is dialled and can return either way.
    pub(in crate::proto) fn note_left(&mut self, id: &NodeId, cause: &str, now: Now) {
        self.clear_suspicion(id);
        self.forget_probes_of(id);
        self.end_path(id);
        self.change_member(id, |core| {
            core.members.update(id, now.time, |member| {
                let since = if member.is_live() { now.time } else { member.since };
                member.set_status(NodeStatus::Left, cause, since);
            });
        });
        self.event(EventKind::NodeLeave, id, cause, now);
        self.replan_overlay(now);
        self.await_return(id, now);
    }

    /// Handles a failed dial. `refused` is the close code if the remote side refused it.
    pub(crate) fn handle_dial_failed(&mut self, peer: &NodeId, refused: Option<CloseCode>, now: Now) {
        self.enter(now);
        self.note_refused_call(peer, refused);
        self.members.note(peer, |member| member.failed_dials = member.failed_dials.saturating_add(1));
        self.end_dial(peer, now);
        self.plan_dial(peer, now);
        if refused.is_none() {
            self.look_for_path(peer, now);
        }
    }

    /// Schedules a dial to a live member ahead of need, if there is room.
    pub(in crate::proto) fn plan_dial(&mut self, id: &NodeId, now: Now) {
        if self.swim.dials.links >= self.config.max_connections || self.is_leaving() || !self.is_kept(id) {
            return;
        }
        let Some(member) = self.members.get(id).filter(|member| member.is_live() && !member.linked) else {
            return;
        };
        let back_off = match member.failed_dials {
            0 if self.me < *id => Duration::ZERO,
            0 => DIAL_WAIT + self.connecting_spread(),
            failed => DIAL_WAIT.saturating_mul(1 << failed.min(6)).min(DIAL_BACK_OFF_MAX),
        };
        let members =
            u32::try_from(if self.is_meshed() { self.members.live() } else { self.config.kept_connections })
                .unwrap_or(u32::MAX);
        let spread = DIAL_SPREAD_PER_MEMBER.saturating_mul(members).min(DIAL_SPREAD_MAX);
        let spread = if back_off.is_zero() { spread.max(self.connecting_spread()) } else { spread };
        let jitter = self.io.jitter(spread.max(back_off / 4));
        self.io.timers.set(Timer::Dial(id.clone()), now.time + back_off + jitter);
    }

    /// Like `plan_dial`, unless one is planned or running.
    pub(super) fn plan_missing_dial(&mut self, id: &NodeId, now: Now) {
        if !self.is_dial_pending(id) {
            self.plan_dial(id, now);
        }
    }

    fn is_dial_pending(&self, id: &NodeId) -> bool {
        let Dials { due, running, .. } = &self.swim.dials;
        self.io.timers.at(&Timer::Dial(id.clone())).is_some() || due.contains(id) || running.contains_key(id)
    }

    /// Whether to wait for a member's planned first dial, because this node has just started or is behind with its
    /// dials. Dialling on demand would make nodes that start together all dial at once.
    pub(in crate::proto) fn is_awaited(&self, id: &NodeId, now: Now) -> bool {
        let is_new = |member: &Member| !member.linked && member.rtt().is_none() && member.failed_dials == 0;
        self.members.get(id).is_some_and(is_new)
            && (!self.swim.dials.due.is_empty() || self.is_starting(now) || self.is_connecting())
            && (self.is_dial_pending(id) || self.io.timers.at(&Timer::Overlay).is_some())
    }

    /// The first peer, while connected. When many nodes start together, it is a seed that is connected to most.
    pub(in crate::proto) fn entrance(&self) -> Option<&NodeId> {
        let first = self.swim.dials.entrance.as_ref();
        first.filter(|id| self.members.get(id).is_some_and(|member| member.linked && member.is_live()))
    }

    pub(in crate::proto) fn dial_planned(&mut self, id: &NodeId, now: Now) {
        if self.awaits_calm(now) {
            return self.plan_dial(id, now);
        }
        if !self.swim.dials.due.contains(id) {
            self.swim.dials.due.push_back(id.clone());
        }
        self.dial_next(now);
    }

    pub(in crate::proto) fn end_dial(&mut self, id: &NodeId, now: Now) {
        if self.swim.dials.running.remove(id).is_some() {
            self.dial_next(now);
        }
    }

    fn dial_next(&mut self, now: Now) {
        self.swim.dials.running.retain(|_, begun| now.time.since(*begun) < DIAL_MAX);
        let ahead = if self.connecting_spread().is_zero() { DIALS_AHEAD } else { 1 };
        while self.swim.dials.running.len() < ahead
            && let Some(id) = self.swim.dials.due.pop_front()
        {
            let member = self.members.get(&id).filter(|m| m.is_live() && !m.linked && self.is_kept(&id));
            let Some(is_indirect) = member.map(|member| member.indirect) else { continue };
            self.dial(&id);
            // A dial that is expected to time out must not hold up the others.
            if !is_indirect {
                self.swim.dials.running.insert(id, now.time);
            }
        }
    }

    pub(in crate::proto) fn dial(&mut self, id: &NodeId) {
        if let Some(member) = self.members.get(id) {
            let address = member.body.address;
            self.io.outputs.push_back(Output::Dial { to: id.clone(), address });
        }
    }

    /// Opens a second connection to a silent member before it is declared dead. The first may be broken by a NAT
    /// timeout or a moved host, and would take half a minute to time out.
    pub(in crate::proto) fn redial(&mut self, id: &NodeId) {
        if let Some(member) = self.members.get(id).filter(|member| member.linked) {
            let address = member.body.address;
            self.io.outputs.push_back(Output::Redial { to: id.clone(), address });
        }
    }

    /// Handles a member that only indirect pings reached: probes again the first time, redials the second.
    pub(in crate::proto) fn check_connection(&mut self, id: &NodeId, now: Now) {
        let missed = self.members.get(id).is_some_and(|member| member.missed);
        self.members.note(id, |member| member.missed = true);
        if missed {
            self.redial(id);
        } else if self.members.is_linked(id) {
            self.probe_now(id, now);
        }
    }

    pub(in crate::proto) fn links(&self) -> usize {
        self.swim.dials.links
    }

    #[cfg(feature = "sim")]
    pub(in crate::proto) fn assume_links(&mut self, links: usize, now: Now) {
        self.swim.dials.links = links;
        self.swim.isolation.note_heard(now.time);
    }
}
