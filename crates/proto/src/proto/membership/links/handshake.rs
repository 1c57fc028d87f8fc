//! The core's part of the handshake: this node's introduction, the admission of a peer, and the
//! first steps on a new connection.

use std::{net::SocketAddr, time::Duration};

use crate::NodeId;
use crate::proto::membership::detection::round_trip::Rtt;
use crate::proto::membership::table::claims::{ClaimCheck, ClaimOrigin, ClaimOutcome};
use crate::proto::membership::table::{rate_limit::RateLimit, stored_claim::StoredClaim};
use crate::proto::{Context, MemberChange, Members, Now, Output, Protocol};
use crate::wire::{
    AdmissionDecision, ClaimBody, CloseCode, CoreHello, SeenAt, SignedClaim, codec,
    hello::Introduction, kind,
};

impl Protocol {
    /// This node's part of the handshake.
    pub fn introduction(&self, peer: Option<&NodeId>) -> Introduction {
        let me = self.cx.members.me();

        // Send the chain that signed the claim; the current one may be newer.
        let chain = self.cx.members.chain(me.signed_claim.chain_hash);
        let claim = me.signed_claim.to_wire(chain);
        let core = CoreHello {
            claim,
            clock: self.store.clock(),
            disabled: self.store.disabled_types(),
            signed: self.cx.config.signed.clone(),
            passes_on_claims: true,
        };

        let peer_epoch = peer.and_then(|peer| self.cx.members.remembered_epoch(peer));
        Introduction {
            versions: self.cx.config.versions,
            cluster: self.cx.config.cluster.clone(),
            node_id: self.me.clone(),
            epoch: me.body.epoch,
            incarnation: me.body.incarnation,
            zone: me.body.zone.clone(),
            listen: Some(me.body.address),
            your_epoch: peer_epoch.unwrap_or(0),
            core: codec::encode(&core).into(),
        }
    }

    /// Decides whether to admit a peer that the transport has authenticated.
    pub fn evaluate_admission(&self, peer: &Introduction, now: Now) -> AdmissionDecision {
        let refuse = |code, reason: &str| AdmissionDecision::Refuse(code, reason.into());

        if peer.node_id == self.me {
            let reason = format!(
                "node id {} is in use by a live process at {}",
                self.me,
                self.cx.members.me().body.address
            );
            return AdmissionDecision::Refuse(CloseCode::DUPLICATE_ID, reason);
        }

        let Ok(hello) = codec::decode::<CoreHello>(&peer.core) else {
            return refuse(
                CloseCode::PROTOCOL_VIOLATION,
                "its introduction cannot be read",
            );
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

        // The hello's zone was checked against the TLS certificate; an older certificate may have
        // signed the claim.
        if body.zone != peer.zone {
            return refuse(
                CloseCode::IDENTITY_MISMATCH,
                "its claim names another zone than its hello",
            );
        }

        if !self.is_hello_claim_signed(&body, &hello.claim) {
            return refuse(
                CloseCode::IDENTITY_MISMATCH,
                "its claim is not signed by its certificate",
            );
        }

        match self.cx.members.get(&peer.node_id) {
            // An equal address proves nothing: the newcomer may have copied it.
            Some(member) if member.is_live() && member.body.epoch != body.epoch => {
                AdmissionDecision::Incumbent {
                    epoch: member.body.epoch,
                    address: member.body.address,
                }
            }
            _ => AdmissionDecision::Admit,
        }
    }

    fn is_hello_claim_signed(&self, body: &ClaimBody, signed: &SignedClaim) -> bool {
        // A stored claim was verified when it arrived.
        let member = self.cx.members.get(&body.node_id);
        if member.is_some_and(|member| member.signed_claim == StoredClaim::from_wire(signed)) {
            return true;
        }

        let Some(chain) = self.cx.members.chain_for(signed) else {
            return false;
        };
        let check = ClaimCheck {
            body,
            signed,
            chain: &chain,
            cluster: &self.cx.config.cluster,
        };
        check.is_signed(&*self.crypto)
    }

    /// Handles a connection that both sides have admitted. `from` is the peer's source address if
    /// it dialled.
    pub fn handle_connected(
        &mut self,
        peer: &NodeId,
        introduction: &Introduction,
        from: Option<SocketAddr>,
        rtt: Duration,
        now: Now,
    ) {
        self.enter(now);
        self.swim.end_dial(&mut self.cx, peer);

        let Ok(hello) = codec::decode::<CoreHello>(&introduction.core) else {
            self.cx.io.counters.malformed += 1;
            return;
        };

        let is_new = self.cx.members.get(peer).is_none();
        let was_forgotten = self.cx.members.forgotten(peer).is_some();
        let outcome = self.on_claim(peer, &hello.claim, ClaimOrigin::Handshake);

        // A peer that knows no epoch of this node has joined through it, so the other members may
        // not know the peer yet. But if an unsynced node dials, that node is the one that joins.
        let may_be_seed = from.is_some() || self.sync_state.is_synced();
        let is_news = outcome == ClaimOutcome::Changed;
        let is_joining = may_be_seed && is_news && introduction.your_epoch == 0;
        if is_joining {
            self.pass_on_claims([peer.clone()]);
        }

        if self.cx.members.get(peer).is_none() {
            return; // its claim was refused, which was counted
        }

        self.swim.dials.mark_connected(&mut self.cx, peer);
        if !may_be_seed {
            self.swim.first_contacts.add(peer);
        }

        if hello.signed != self.cx.config.signed {
            let output = Output::SigningDiffers(peer.clone());
            self.cx.io.outputs.push_back(output);
        }

        self.cx.members.update_local(peer, |member| {
            let (_, newest_version) = introduction.versions;
            member.wire_version = newest_version;
            member.lacks_members = is_joining;
            member.passes_on_claims = hello.passes_on_claims;

            let details = member.details_mut();
            details.observed_address = None; // the peer reports it again
            details.rtt.get_or_insert(Rtt::with_sample(None, rtt));
            details.disabled_types = hello.disabled.iter().map(Into::into).collect();
            details.signed_types = hello.signed;
        });

        self.swim.indirect_paths.end(&mut self.cx.members, peer);
        self.on_direct_message(peer);
        self.swim.port_tests.schedule(&mut self.cx, peer);
        self.swim.port_tests.send_hand_over(&mut self.cx, peer);
        if !self.cx.is_starting(&self.sync_state) {
            self.cx.schedule_warm_up_end(peer);
        }

        self.raise_epoch_for_peer(introduction.your_epoch);
        if was_forgotten {
            // The other members forgot it too, and readmit it only with a higher incarnation.
            self.cx.send_dead(peer);
        }

        if let Some(from) = from {
            send_seen_at(&mut self.cx, peer, from);
        }

        self.store.observe_version(hello.clock, now);
        self.on_member_change(peer, MemberChange::Introduced { is_new });
    }

    /// An address at which some peer sees this node, if its IP differs from the advertised one.
    pub fn mismatched_address(&self) -> Option<SocketAddr> {
        let members = &self.cx.members;
        let mut peers = members.others();
        peers.find_map(|(id, _)| members.mismatched_address_at(id))
    }
}

/// Informs a peer that it dialled from an IP other than its advertised one: it may be behind NAT
/// unknowingly.
fn send_seen_at(cx: &mut Context, peer: &NodeId, from: SocketAddr) {
    let Some(member) = cx.members.get(peer) else {
        return;
    };

    let advertised_ip = member.body.address.ip().to_canonical();
    if advertised_ip != from.ip().to_canonical() {
        cx.send_part(peer, kind::SEEN_AT, &SeenAt { address: from });
    }
}

impl Members {
    /// The address at which a peer sees this node, if its IP differs from the advertised one.
    pub(in crate::proto) fn mismatched_address_at(&self, peer: &NodeId) -> Option<SocketAddr> {
        let advertised_ip = self.me().body.address.ip().to_canonical();
        let observed_address = self.get(peer)?.details().observed_address;
        observed_address.filter(|address| address.ip().to_canonical() != advertised_ip)
    }
}

impl Context {
    /// Stores the address from which a peer saw this node dial, and reports it if it is not the
    /// advertised one.
    pub(in crate::proto) fn on_seen_at(
        &mut self,
        limit: &mut RateLimit,
        from: &NodeId,
        report: SeenAt,
    ) {
        let member = self.members.get(from);
        let stored_address = member.and_then(|member| member.details().observed_address);
        if stored_address == Some(report.address) {
            return;
        }

        let is_allowed = limit.take(from, self.now.time);
        if !is_allowed {
            return;
        }

        self.members.update_local(from, |member| {
            member.details_mut().observed_address = Some(report.address);
        });

        if self.members.mismatched_address_at(from).is_some() {
            self.io.outputs.push_back(Output::SeenAt {
                by: from.clone(),
                address: report.address,
            });
        }
    }
}
