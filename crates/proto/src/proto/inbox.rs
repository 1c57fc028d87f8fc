//! Decodes each incoming message in full, before any state changes, and dispatches its parts.

use bytes::Bytes;

use crate::NodeId;
use crate::proto::membership::table::claims::{ClaimOrigin, ClaimOutcome};
use crate::proto::{Io, Now, Output, Protocol, ProtocolConfig};
use crate::wire::{
    Accusation, Ack, AskHeld, AskHeldOf, Chain, CloseCode, Conflict, DotList, Dots, Forget, Held,
    HeldBy, ListHeads, ListPiece, Malformed, Nack, NeedChain, NeedClaim, NeedList, NeedPiece, Ping,
    PingReq, Reached, RecordBatch, SeenAt, SignedClaim, Solicit, Span, SyncStatus, TheList, Took,
    codec, kind, packed,
};

/// Limits amplification: each small part of a message may cause a large answer.
const PARTS_MAX: usize = 256;
/// The limit for a relayed batch, whose parts are never answered.
const SPREAD_PARTS_MAX: usize = 1_024;

/// A part of a message, decoded.
pub(super) enum Part {
    Ping(Ping),
    Ack(Ack),
    PingReq(PingReq),
    Nack(Nack),
    Reached(Reached),
    Claim(SignedClaim),
    NeedClaim(NeedClaim),
    PassOn(SignedClaim),
    Accusation(Accusation),
    Solicit(Solicit),
    Spread(Bytes),
    Took(Took),
    GossipDigest(DotList),
    Pull(DotList),
    Records(RecordBatch),
    Forget(Forget),
    AskHeld(AskHeld),
    Held(Held),
    Lacked(Held),
    AskHeldOf(AskHeldOf),
    HeldBy(HeldBy),
    NeedsHelp,
    Gone,
    NeedChain(NeedChain),
    Chain(Chain),
    Lists(ListHeads),
    NeedList(NeedList),
    List(TheList),
    NeedPiece(NeedPiece),
    ListPiece(ListPiece),
    Conflict(Conflict),
    SeenAt(SeenAt),
    Synced(SyncStatus),
    PortClosed(Solicit),
    HandingOver,
    Overrule(Dots),
    InTransit(Span),
    /// An optional part of a newer wire version.
    Unknown,
}

fn decode(kind: u8, body: &Bytes) -> Result<Part, Malformed> {
    Ok(match kind {
        kind::PING => Part::Ping(codec::decode(body)?),
        kind::ACK => Part::Ack(codec::decode(body)?),
        kind::PING_REQ => Part::PingReq(codec::decode(body)?),
        kind::NACK => Part::Nack(codec::decode(body)?),
        kind::REACHED => Part::Reached(codec::decode(body)?),
        kind::CLAIM => Part::Claim(codec::decode(body)?),
        kind::NEED_CLAIM => Part::NeedClaim(codec::decode(body)?),
        kind::PASS_ON => Part::PassOn(codec::decode(body)?),
        kind::ACCUSATION => Part::Accusation(codec::decode(body)?),
        kind::SOLICIT => Part::Solicit(codec::decode(body)?),
        kind::SPREAD => Part::Spread(body.clone()),
        kind::TOOK => Part::Took(codec::decode(body)?),
        kind::NEWS => Part::GossipDigest(codec::decode(body)?),
        kind::PULL => Part::Pull(codec::decode(body)?),
        kind::RECORDS => Part::Records(codec::decode_records(body)?),
        kind::PACKED => Part::Records(packed::decode(body)?),
        kind::FORGET => Part::Forget(codec::decode(body)?),
        kind::ASK_HELD => Part::AskHeld(codec::decode(body)?),
        kind::HELD => Part::Held(codec::decode(body)?),
        kind::GONE => Part::Gone,
        kind::NEED_CHAIN => Part::NeedChain(codec::decode(body)?),
        kind::CHAIN => Part::Chain(codec::decode(body)?),
        kind::LISTS => Part::Lists(codec::decode(body)?),
        kind::NEED_LIST => Part::NeedList(codec::decode(body)?),
        kind::LIST => Part::List(codec::decode(body)?),
        kind::NEED_PIECE => Part::NeedPiece(codec::decode(body)?),
        kind::LIST_PIECE => Part::ListPiece(codec::decode(body)?),
        kind::CONFLICT => Part::Conflict(codec::decode(body)?),
        kind::SEEN_AT => Part::SeenAt(codec::decode(body)?),
        kind::SYNCED => Part::Synced(codec::decode(body)?),
        kind::PORT_CLOSED => Part::PortClosed(codec::decode(body)?),
        kind::HANDING_OVER => Part::HandingOver,
        kind::OVERRULE => Part::Overrule(codec::decode(body)?),
        kind::IN_TRANSIT => Part::InTransit(codec::decode(body)?),
        kind::LACKED => Part::Lacked(codec::decode(body)?),
        kind::ASK_HELD_OF => Part::AskHeldOf(codec::decode(body)?),
        kind::HELD_BY => Part::HeldBy(codec::decode(body)?),
        kind::NEEDS_HELP => Part::NeedsHelp,
        kind if kind >= codec::OPTIONAL_FROM => Part::Unknown,
        _ => {
            return Err(Malformed(
                "a part of a kind this version does not know and may not skip",
            ));
        }
    })
}

/// Splits a packet or frame of any supported version into parts.
pub(super) fn split_parts(
    config: &ProtocolConfig,
    packet: &Bytes,
) -> Result<Vec<(u8, Bytes)>, Malformed> {
    let (_, newest) = config.versions;
    let newest = u8::try_from(newest).unwrap_or(u8::MAX);
    let parts = codec::parts_up_to(newest, packet)?;
    #[cfg(any(test, feature = "test-hooks"))]
    let parts = super::testing::next_version::read(packet, parts);
    Ok(parts)
}

/// Decodes all parts of a message or datagram.
fn message_parts(config: &ProtocolConfig, packet: &Bytes) -> Result<Vec<Part>, Malformed> {
    let parts = split_parts(config, packet)?;
    if parts.len() > PARTS_MAX {
        return Err(Malformed("more parts than a message may have"));
    }

    parts
        .into_iter()
        .map(|(kind, body)| decode(kind, &body))
        .collect()
}

/// Decodes a relayed batch, refusing the kinds of parts that must not be relayed.
pub(super) fn spread_parts(payload: &Bytes) -> Result<Vec<Part>, Malformed> {
    let parts = codec::nested_parts(payload)?;
    if parts.len() > SPREAD_PARTS_MAX {
        return Err(Malformed("more parts than a batch may have"));
    }

    parts
        .into_iter()
        .map(|(kind, body)| decode_relayed(kind, &body))
        .collect()
}

fn decode_relayed(kind: u8, body: &Bytes) -> Result<Part, Malformed> {
    match kind {
        kind::CLAIM
        | kind::ACCUSATION
        | kind::RECORDS
        | kind::PACKED
        | kind::FORGET
        | kind::CONFLICT
        | kind::IN_TRANSIT
        | kind::PORT_CLOSED => decode(kind, body),
        kind if kind >= codec::OPTIONAL_FROM => Ok(Part::Unknown),
        _ => Err(Malformed("a part that may not be spread")),
    }
}

impl Io {
    /// Closes the connection to a peer that sent something no honest node sends.
    pub(super) fn on_violation(&mut self, peer: &NodeId, reason: &'static str) {
        self.counters.violations += 1;
        self.outputs.push_back(Output::Close {
            peer: peer.clone(),
            code: CloseCode::PROTOCOL_VIOLATION,
            reason,
        });
    }
}

impl Protocol {
    /// Handles a message from a peer's stream. A malformed one corrupts the stream, so the
    /// connection is closed.
    pub fn handle_message(&mut self, from: &NodeId, bytes: &Bytes, now: Now) {
        let result = self.receive_message(from, bytes, now);
        if let Err(Malformed(reason)) = result {
            self.cx.io.outputs.push_back(Output::Close {
                peer: from.clone(),
                code: CloseCode::PROTOCOL_VIOLATION,
                reason,
            });
        }
    }

    /// Handles a datagram. A malformed one is dropped as if lost, since no other depends on it.
    pub fn handle_datagram(&mut self, from: &NodeId, bytes: &Bytes, now: Now) {
        let _ = self.receive_message(from, bytes, now); // the error is counted
    }

    /// Records that more bytes of a long message have arrived.
    pub fn handle_part_of_message(&mut self, from: &NodeId, now: Now) {
        self.enter(now);
        if *from != self.me && self.cx.members.get(from).is_some() {
            self.on_direct_message(from);
            self.lists.mark_progress(from, now);
        }
    }

    fn receive_message(&mut self, from: &NodeId, bytes: &Bytes, now: Now) -> Result<(), Malformed> {
        self.enter(now);
        self.cx.io.counters.messages_received += 1;

        if *from == self.me || self.cx.members.get(from).is_none() {
            self.cx.io.counters.messages_from_strangers += 1;
            return Ok(());
        }

        let result = self.handle_parts(from, bytes);
        self.disseminator.acknowledge(&mut self.cx, from);

        if result.is_err() {
            self.cx.io.counters.malformed += 1;
        }
        result
    }

    fn handle_parts(&mut self, from: &NodeId, bytes: &Bytes) -> Result<(), Malformed> {
        let parts = message_parts(&self.cx.config, bytes)?;
        self.on_direct_message(from);

        for part in parts {
            self.handle_part(from, part)?;
        }

        Ok(())
    }

    fn handle_part(&mut self, from: &NodeId, part: Part) -> Result<(), Malformed> {
        match part {
            Part::Ping(ping) => self.on_ping(from, &ping),
            Part::Ack(ack) => self.on_ack(from, &ack),
            Part::PingReq(request) => self.on_ping_req(from, &request),
            Part::Nack(nack) => self.swim.prober.on_nack(&mut self.cx.io, from, nack),
            Part::Reached(reached) => self.on_reached(from, reached),
            Part::NeedClaim(request) => self.cx.send_claim(from, &request.node_id),
            Part::PassOn(signed) => self.on_pass_on(from, &signed),
            Part::Solicit(solicit) => self.on_solicit(from, &solicit),
            Part::Spread(body) => self.on_spread(from, &body)?,
            Part::Took(ack) => self.on_handoff_acks(from, &ack),
            Part::GossipDigest(digest) => self.on_gossip_digest(from, &digest),
            Part::Pull(pull) => self.on_pull(from, &pull),
            Part::AskHeld(request) => {
                let polls = &mut self.disseminator.pending_polls;
                polls.on_poll(&mut self.cx, &self.store, from, request);
            }
            Part::Held(answer) => {
                let holds = true;
                self.on_poll_answer(from, answer, holds);
            }
            Part::Lacked(answer) => {
                let holds = false;
                self.on_poll_answer(from, answer, holds);
            }
            Part::AskHeldOf(request) => self.on_forward_request(from, request),
            Part::HeldBy(answer) => self.on_forwarded_answer(from, answer),
            Part::NeedsHelp => {
                let help_requests = &mut self.disseminator.help_requests;
                help_requests.on_request(&mut self.cx, from);
            }
            Part::Overrule(dots) => self.on_overrule(from, &dots),
            Part::Gone => self.sync_early(from),
            Part::NeedChain(request) => {
                let chains = &mut self.signatures.chains;
                chains.on_need_chain(&mut self.cx, from, request);
            }
            Part::Chain(chain) => {
                let in_exchange = false;
                self.on_chain(from, &chain, in_exchange);
            }
            Part::SeenAt(report) => {
                let report_limit = &mut self.swim.report_limit;
                self.cx.on_seen_at(report_limit, from, report);
            }
            Part::Synced(status) => self.on_synced(from, status),
            Part::HandingOver => self.swim.distrust_port(&mut self.cx, from),
            Part::Lists(heads) => {
                let crypto = &*self.crypto;
                self.lists.on_heads(&mut self.cx, from, crypto, &heads)?;
            }
            Part::NeedList(request) => self.lists.on_need_list(&mut self.cx, from, request),
            Part::NeedPiece(request) => self.lists.on_need_piece(&mut self.cx, from, request),
            Part::ListPiece(piece) => self.lists.on_piece(&mut self.cx, from, &piece),
            Part::List(list) => self.lists.on_list(&mut self.cx, from, list),
            part => self.deliver(from, part),
        }

        Ok(())
    }

    /// Applies an update, whether it was relayed or sent directly.
    pub(super) fn deliver(&mut self, from: &NodeId, part: Part) {
        match part {
            Part::Claim(signed) => self.deliver_claim(from, signed),
            Part::Accusation(accusation) => self.on_accusation(from, &accusation),
            Part::Records(batch) => {
                self.verify_and_merge(from, batch);
            }
            Part::Forget(_) if self.cx.config.roles.is_enforcing() => {} // it has no signature
            Part::Forget(forget) => {
                self.forget_member(&forget);
            }
            Part::Conflict(conflict) => {
                let report_limit = &mut self.swim.report_limit;
                self.cx.on_conflict(report_limit, from, &conflict);
            }
            Part::PortClosed(report) => self.on_port_closed(from, &report),
            Part::InTransit(span) => {
                let in_transit = &mut self.disseminator.in_transit;
                in_transit.add_notice(&self.cx, span, from);
            }
            Part::Unknown => self.cx.io.counters.parts_skipped += 1,
            _ => debug_assert!(false, "only updates are delivered"),
        }
    }

    /// Applies a claim, and piggybacks it on pings if it is new.
    fn deliver_claim(&mut self, from: &NodeId, signed: SignedClaim) {
        let outcome = self.on_claim(from, &signed, ClaimOrigin::Relayed);
        if outcome != ClaimOutcome::Changed {
            return;
        }

        let Some(body) = signed.checked_body(self.cx.now) else {
            return;
        };

        let piggyback = &mut self.swim.piggyback;
        let is_routine = !body.left && !piggyback.has_update_about(&body.node_id);
        if is_routine && !self.cx.is_meshed() && piggyback.has_backlog() {
            return;
        }

        let without_chain = SignedClaim {
            chain: None,
            ..signed
        };
        piggyback.queue(&self.cx.members, &body.node_id, kind::CLAIM, &without_chain);
    }
}
