//! Signs and spreads this node's own claim when its tags, address, incarnation or certificate
//! change.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use bytes::Bytes;

use crate::EventKind;
use crate::proto::membership::table::claims::signed_message;
use crate::proto::membership::table::stored_claim::{StoredClaim, chain_hash};
use crate::proto::{
    ChainValidity, Context, CoreCrypto, Member, Now, Protocol, ProtocolConfig, Timer,
};
use crate::wire::{ClaimBody, Packet, SignedClaim, kind, limits};

/// The wait after the key failed to sign. A shorter delay burdens a failing key; a longer one
/// delays a refutation.
const SIGN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The time after which a slow key's missing answer counts as a failure. It counts again after each
/// further timeout, and the request is not withdrawn.
const SIGN_TIMEOUT: Duration = Duration::from_secs(3);
/// Further changes of the tags within this time share one claim. Every peer verifies each claim, and
/// accepts only `limits::MEMBER_REPORTS` of them.
const TAGS_INTERVAL: Duration = Duration::from_millis(20);

/// The progress of signing the claim with a slow key: one that the host calls asynchronously.
/// `Timer::Sign` is set for as long as the current claim is unsigned.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) enum ClaimSigning {
    #[default]
    Idle,
    NeedsSignature,
    /// The key is signing this claim. A claim that is outdated meanwhile is still sent, or frequent
    /// changes would keep every claim from spreading.
    Signing(Box<ClaimBody>),
}

impl Protocol {
    /// Signs the first claim and adds this node to its own member table.
    pub(in crate::proto) fn insert_self(&mut self) {
        let now = self.cx.now;
        let body = ClaimBody {
            node_id: self.me.clone(),
            epoch: self.cx.config.epoch,
            incarnation: 0,
            left: false,
            address: self.cx.config.address,
            zone: self.cx.config.zone.clone(),
            tags: self.cx.config.tags.clone(),
            declines_jobs: self.cx.config.announces_sync,
        };

        let chain = self.crypto.chain();
        let signed = if self.crypto.is_slow() {
            // The claim has an empty signature until the key answers.
            self.publish_claim();
            with_signature(&body, Bytes::new(), &chain)
        } else {
            body.sign(&mut self.cx, &*self.crypto, &chain)
        };
        self.cx.members.store_chain(signed.chain_hash, &chain);

        let position = self.cx.members.position_of(&self.me);
        let mut member = Member::new(body, &signed, position, now.time, now.wall_ms);
        member.cause = "this node".into();
        member.details_mut().signed_types = self.cx.config.signed.clone();
        self.cx.members.insert(member, now.time);
    }

    /// Changes this node's claim and spreads it.
    pub(super) fn update_claim(&mut self, change: impl FnOnce(&mut ClaimBody)) {
        let now = self.cx.now.time;
        self.cx.members.update(&self.me, now, |member| {
            change(&mut member.body);
        });
        self.publish_claim();
    }

    /// Signs and spreads the claim. Until the key answers, peers get the previous claim, since an
    /// unsigned one would look forged.
    fn publish_claim(&mut self) {
        if !self.crypto.is_slow() {
            let body = self.cx.members.me().body.clone();
            let signature = self.crypto.sign(&claim_message(&self.cx.config, &body));
            self.spread_own_claim(&body, signature);
            return;
        }

        let deadline = self.cx.now.time + SIGN_TIMEOUT;
        self.cx.io.timers.set_at_latest(Timer::Sign, deadline);
        if matches!(self.swim.own_claim, ClaimSigning::Idle) {
            self.swim.own_claim = ClaimSigning::NeedsSignature;
        }
    }

    /// Returns the claim for the host to sign, one at a time. The host answers with
    /// `on_claim_signed`.
    pub fn take_claim_to_sign(&mut self) -> Option<Vec<u8>> {
        if !matches!(self.swim.own_claim, ClaimSigning::NeedsSignature) {
            return None;
        }

        let body = &self.cx.members.me().body;
        self.swim.own_claim = ClaimSigning::Signing(Box::new(body.clone()));
        Some(claim_message(&self.cx.config, body))
    }

    /// Handles the signature for `take_claim_to_sign`; `None` if the key failed.
    pub fn on_claim_signed(&mut self, signature: Option<Bytes>, now: Now) {
        self.enter(now);
        let ClaimSigning::Signing(body) = std::mem::take(&mut self.swim.own_claim) else {
            return;
        };

        let is_outdated = signature.is_some() && *body != self.cx.members.me().body;
        self.spread_own_claim(&body, signature);
        if is_outdated {
            self.publish_claim();
        }

        self.continue_leave();
    }

    /// Whether this node has a claim to introduce itself with.
    pub fn has_signed_claim(&self) -> bool {
        !self.cx.members.me().signed_claim.signature().is_empty()
    }

    fn spread_own_claim(&mut self, body: &ClaimBody, signature: Option<Bytes>) {
        let Some(signature) = signature else {
            self.cx.io.counters.sign_failures += 1;
            let retry_at = self.cx.now.time + SIGN_RETRY_DELAY;
            self.cx.io.timers.set(Timer::Sign, retry_at);
            return;
        };

        self.cx.io.timers.clear(&Timer::Sign);

        let chain = self.crypto.chain();
        let old_chain_hash = self.cx.members.me().signed_claim.chain_hash;
        let signed = with_signature(body, signature, &chain);

        // The chain is attached only when new; peers that are missing it request it.
        let needs_chain = body.incarnation == 0 || signed.chain_hash != old_chain_hash;
        let signed_with_chain = SignedClaim {
            chain: Some(chain.clone()),
            ..signed.clone()
        };

        let members = &mut self.cx.members;
        members.store_chain(signed.chain_hash, &chain);
        members.update(&self.me, self.cx.now.time, |member| {
            member.signed_claim = StoredClaim::from_wire(&signed);
        });

        let claim = if needs_chain {
            signed_with_chain
        } else {
            signed
        };

        let is_with_seed = self.hand_claim_to_seed((body.epoch, body.incarnation), &claim);
        if !is_with_seed {
            self.spread_signed_claim(&claim, body.left);
        }
    }

    /// Passes a claim of this node to the relays, and piggybacks it on pings.
    pub(super) fn spread_signed_claim(&mut self, claim: &SignedClaim, is_urgent: bool) {
        let without_chain = SignedClaim {
            chain: None,
            ..claim.clone()
        };
        let piggyback = &mut self.swim.piggyback;
        piggyback.queue(&self.cx.members, &self.me, kind::CLAIM, &without_chain);

        self.spread(Packet::with_part(kind::CLAIM, claim), is_urgent);
    }

    pub(in crate::proto) fn retry_signing(&mut self) {
        if matches!(self.swim.own_claim, ClaimSigning::Signing(_)) {
            self.cx.io.counters.sign_failures += 1;
        }

        self.publish_claim();
        self.continue_leave();
    }

    /// Signs the claim again after a certificate change.
    pub(in crate::proto) fn re_sign_claim(&mut self) {
        self.swim.own_claim = ClaimSigning::Idle;
        self.update_claim(|body| body.incarnation = body.incarnation.saturating_add(1));
    }

    fn continue_leave(&mut self) {
        if self.swim.leave.has_started() {
            self.flush_now();
            self.end_leave_if_spread();
        }
    }

    /// Stores the validity of this node's certificate.
    pub fn set_own_validity(&mut self, validity: ChainValidity) {
        self.cx.members.update_local(&self.me, |member| {
            member.validity = Some(validity);
        });
    }

    /// Replaces this node's tags, which the caller has checked.
    pub fn set_tags(&mut self, tags: BTreeMap<String, String>, now: Now) {
        self.enter(now);
        debug_assert!(limits::check_tags(&tags).is_ok());
        if self.cx.members.me().body.tags == tags {
            return;
        }

        self.cx
            .members
            .update(&self.me, self.cx.now.time, |member| {
                member.body.tags = tags;
                member.body.incarnation = member.body.incarnation.saturating_add(1);
            });
        self.publish_tags();
        self.emit_member_event(EventKind::NodeUpdate, &self.me.clone(), "its tags were set");
    }

    /// Publishes the claim now, or at the end of the interval that an earlier change has begun.
    fn publish_tags(&mut self) {
        let now = self.cx.now.time;
        let interval_end = self.swim.tags_interval_end;

        // A slow key signs one claim at a time anyway.
        if now < interval_end && !self.crypto.is_slow() {
            self.cx.io.timers.set_at_latest(Timer::Sign, interval_end);
            return;
        }

        self.swim.tags_interval_end = now + TAGS_INTERVAL;
        self.publish_claim();
    }

    /// Advertises a new address. Existing connections stay.
    pub fn move_to(&mut self, address: SocketAddr, now: Now) {
        self.enter(now);
        if self.cx.members.me().body.address == address || self.swim.leave.has_started() {
            return;
        }

        self.update_claim(|body| {
            body.address = address;
            body.incarnation = body.incarnation.saturating_add(1);
        });

        let cause = "its address has changed";
        self.emit_member_event(EventKind::NodeUpdate, &self.me.clone(), cause);
    }
}

impl ClaimBody {
    /// Signs the claim synchronously. The signature is empty if the key fails.
    pub(in crate::proto) fn sign(
        &self,
        cx: &mut Context,
        crypto: &dyn CoreCrypto,
        chain: &[u8],
    ) -> SignedClaim {
        let signature = crypto.sign(&claim_message(&cx.config, self));
        if signature.is_none() {
            cx.io.counters.sign_failures += 1;
        }

        with_signature(self, signature.unwrap_or_default(), chain)
    }
}

fn with_signature(body: &ClaimBody, signature: Bytes, chain: &[u8]) -> SignedClaim {
    SignedClaim {
        body: body.encode(),
        signature,
        chain_hash: chain_hash(chain),
        chain: None,
    }
}

fn claim_message(config: &ProtocolConfig, body: &ClaimBody) -> Vec<u8> {
    signed_message(&config.cluster, &body.encode())
}
