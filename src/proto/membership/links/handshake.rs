//! The core's part of the handshake: this node's introduction, the admission of a peer, and the first steps on a new
//! connection.

use std::{net::SocketAddr, time::Duration};

use crate::NodeId;
use crate::proto::membership::detection::round_trip::Rtt;
use crate::proto::membership::table::claims::{ClaimCheck, ClaimOrigin, ClaimOutcome};
use crate::proto::membership::table::{rate_limit::RateLimit, stored_claim::StoredClaim};
use crate::proto::{Io, MemberChange, Members, Now, Output, Protocol};
use crate::wire::{CloseCode, CoreHello, Judgement, SeenAt, codec, hello::Introduction, kind};

impl Protocol {
    /// This node's part of the handshake.
    pub(crate) fn introduction(&self, peer: Option<&NodeId>) -> Introduction {
        let me = self.members.me();
        // Send the chain that signed the claim; the current one may be newer.
        let claim = me.signed.to_wire(self.members.chain(me.signed.chain_hash));
        let core = CoreHello {
            claim,
            clock: self.store.clock(),
            disabled: self.store.disabled_types(),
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
            your_epoch: peer.and_then(|peer| self.members.remembered_epoch(peer)).unwrap_or(0),
            core: codec::encode(&core).into(),
        }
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
        let Some(body) = hello.claim.checked_body(now) else {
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
        let signed = &hello.claim;
        let cluster = &self.config.cluster;
        let verifies =
            |chain| ClaimCheck { body: &body, signed, chain: &chain, cluster }.is_signed(&*self.crypto);
        if !is_known && !self.members.chain_for(signed).is_some_and(verifies) {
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
        self.swim.end_dial(&mut self.io, &self.members, &self.config, peer, now);
        let Ok(hello) = codec::decode::<CoreHello>(&introduction.core) else {
            self.io.counters.malformed += 1;
            return;
        };
        let known = self.members.get(peer).is_some();
        let was_forgotten = self.members.forgotten(peer).is_some();
        let claimed = self.on_claim(peer, &hello.claim, ClaimOrigin::Directly, now);
        // It has entered the cluster here, so no other member may know it.
        if claimed == ClaimOutcome::News
            && introduction.your_epoch == 0
            && let Some(claim) = self.members.claim_with_chain(peer)
        {
            self.spread(codec::Packet::of(kind::CLAIM, &claim), false, now);
        }
        if self.members.get(peer).is_none() {
            return; // its claim was refused, which was counted
        }
        self.swim.dials.note_connected(&mut self.io, &mut self.members, peer);
        self.members.note(peer, |member| {
            member.speaks = introduction.versions.1;
            let notes = member.notes_mut();
            notes.seen_at = None; // the peer reports it again
            notes.rtt.get_or_insert(Rtt::sampled(None, rtt));
            notes.disabled = hello.disabled.iter().map(Into::into).collect();
            notes.signed_types = hello.signed;
        });
        self.swim.indirect.end(&mut self.members, peer);
        self.on_member(peer, MemberChange::Connected, now);
        self.hear(peer, now);
        self.swim.port_tests.plan(&mut self.io, &self.members, &self.config, peer, now);
        if !self.members.is_starting(&self.config, &self.sync_state, now) {
            self.members.await_settling(&mut self.io, peer, now);
        }
        self.raise_epoch_for_peer(introduction.your_epoch, now);
        if was_forgotten {
            // The other members forgot it too, and readmit it only with a higher incarnation.
            self.io.send_dead(&self.members, peer);
        }
        if let Some(from) = from {
            send_seen_at(&mut self.io, &self.members, peer, from);
        }
        self.store.witness_clock(hello.clock, now);
        self.on_member(peer, MemberChange::Introduced { is_new: !known }, now);
    }

    pub(crate) fn seen_elsewhere(&self) -> Option<SocketAddr> {
        self.members.others().find_map(|(id, _)| self.members.seen_elsewhere_by(id))
    }
}

/// Informs a peer that it dialled from an IP other than its advertised one: it may be behind NAT unknowingly.
fn send_seen_at(io: &mut Io, members: &Members, peer: &NodeId, from: SocketAddr) {
    let advertised = members.get(peer).map(|member| member.body.address.ip().to_canonical());
    if advertised.is_some_and(|advertised| advertised != from.ip().to_canonical()) {
        io.send_part(members, peer, kind::SEEN_AT, &SeenAt { address: from });
    }
}

impl Members {
    /// Notes the address from which a peer saw this node dial, and reports it if it is not the advertised one.
    pub(in crate::proto) fn on_seen_at(
        &mut self,
        io: &mut Io,
        limit: &mut RateLimit,
        from: &NodeId,
        seen: SeenAt,
        now: Now,
    ) {
        let known = self.get(from).and_then(|member| member.notes().seen_at);
        if known == Some(seen.address) || !limit.take(from, now.time) {
            return;
        }
        self.note(from, |member| member.notes_mut().seen_at = Some(seen.address));
        if self.seen_elsewhere_by(from).is_some() {
            io.outputs.push_back(Output::SeenAt { by: from.clone(), address: seen.address });
        }
    }

    /// The address at which a peer sees this node, if its IP differs from the advertised one.
    pub(in crate::proto) fn seen_elsewhere_by(&self, peer: &NodeId) -> Option<SocketAddr> {
        let advertised = self.me().body.address.ip().to_canonical();
        self.get(peer)?.notes().seen_at.filter(|seen| seen.ip().to_canonical() != advertised)
    }
}
