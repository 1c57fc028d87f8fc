//! Signs and spreads this node's own claim when its tags, address, incarnation or certificate change.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use bytes::Bytes;

use super::{
    claims::signed_message,
    members::{Member, chain_hash},
};
use crate::{
    EventKind,
    proto::{ChainTerm, Now, Protocol, timers::Timer},
    wire::{
        limits,
        message::{ClaimBody, SignedClaim, kind},
    },
};

/// The first and the longest interval for polling a slow key; it doubles each time.
const SIGN_AGAIN: (Duration, Duration) = (Duration::from_millis(10), Duration::from_secs(1));

#[derive(Clone, Debug, Default)]
pub(super) struct OwnClaim {
    sign_wait: Duration,
}

impl Protocol {
    /// Signs the first claim and adds this node to its own member table.
    pub(in crate::proto) fn insert_self(&mut self, now: Now) {
        let body = ClaimBody {
            node_id: self.me.clone(),
            epoch: self.config.epoch,
            incarnation: 0,
            left: false,
            address: self.config.address,
            zone: self.config.zone.clone(),
            tags: self.config.tags.clone(),
        };
        let chain = self.vouch.chain();
        let signed = self.sign(&body, &chain);
        self.members.keep_chain(signed.chain_hash, chain);
        let mut member = Member::new(body, signed, self.members.place_of(&self.me), now.time, now.wall_ms);
        member.cause = "this node".into();
        member.signed_types = self.config.signed.clone();
        self.members.insert(member, now.time);
    }

    /// Changes this node's claim and spreads it.
    pub(super) fn update_claim(&mut self, now: Now, change: impl FnOnce(&mut ClaimBody)) {
        self.members.update(&self.me.clone(), now.time, |member| change(&mut member.body));
        self.swim.own_claim.sign_wait = SIGN_AGAIN.0;
        self.publish_claim(now);
    }

    /// Signs and spreads the claim. Until the key answers, peers get the previous one: unsigned would look forged.
    fn publish_claim(&mut self, now: Now) {
        let me = self.members.me();
        let (body, before) = (me.body.clone(), me.signed.chain_hash);
        let encoded = body.encode(self.config.versions.1);
        let message = signed_message(&self.config.cluster, &encoded);
        let Some(signature) = self.vouch.sign_later(&message) else {
            self.counters.sign_failures += u64::from(self.swim.own_claim.sign_wait >= SIGN_AGAIN.1);
            self.timers.set(Timer::Sign, now.time + self.swim.own_claim.sign_wait);
            self.swim.own_claim.sign_wait = (self.swim.own_claim.sign_wait * 2).min(SIGN_AGAIN.1);
            return;
        };
        self.timers.clear(&Timer::Sign);
        let chain = self.vouch.chain();
        let signed = SignedClaim { body: encoded, signature, chain_hash: chain_hash(&chain), chain: None };
        // The chain is attached only when new; peers that lack it request it.
        let first = body.incarnation == 0 || signed.chain_hash != before;
        let with_chain = SignedClaim { chain: Some(chain.clone()), ..signed.clone() };
        self.members.keep_chain(signed.chain_hash, chain);
        self.members.update(&self.me.clone(), now.time, |member| member.signed = signed.clone());
        self.piggyback(&self.me.clone(), kind::CLAIM, &signed);
        let sent = if first { with_chain } else { signed };
        self.spread_part(kind::CLAIM, &sent, body.left, now);
    }

    pub(in crate::proto) fn retry_signing(&mut self, now: Now) {
        self.publish_claim(now);
        if self.is_leaving() {
            self.flush(now);
            self.end_leave_if_spread();
        }
    }

    /// Signs a claim, blocking. For the first claim, without which no peer would admit this node.
    pub(in crate::proto) fn sign(&mut self, body: &ClaimBody, chain: &Bytes) -> SignedClaim {
        let encoded = body.encode(self.config.versions.1);
        let message = signed_message(&self.config.cluster, &encoded);
        let signature = self.vouch.sign(&message).unwrap_or_else(|| {
            self.counters.sign_failures += 1;
            Bytes::new()
        });
        SignedClaim { body: encoded, signature, chain_hash: chain_hash(chain), chain: None }
    }

    /// Notes the validity of this node's certificate.
    pub(crate) fn note_own_term(&mut self, term: ChainTerm) {
        self.members.note(&self.me.clone(), |member| member.term = Some(term));
    }

    /// Signs the claim and the records again after a certificate change.
    pub(crate) fn on_new_certificate(&mut self, now: Now) {
        self.enter(now);
        self.on_roots_changed(now);
        self.update_claim(now, |body| body.incarnation = body.incarnation.saturating_add(1));
        self.re_sign_records(now);
    }

    /// Replaces this node's tags, which the caller has checked.
    pub(crate) fn set_tags(&mut self, tags: BTreeMap<String, String>, now: Now) {
        debug_assert!(limits::check_tags(&tags).is_ok());
        if self.members.me().body.tags == tags {
            return;
        }
        self.update_claim(now, |body| {
            body.tags = tags;
            body.incarnation = body.incarnation.saturating_add(1);
        });
        self.event(EventKind::NodeUpdate, &self.me.clone(), "its tags were set", now);
    }

    /// Advertises a new address. Existing connections stay.
    pub(crate) fn move_to(&mut self, address: SocketAddr, now: Now) {
        self.enter(now);
        if self.members.me().body.address == address || self.is_leaving() {
            return;
        }
        self.update_claim(now, |body| {
            body.address = address;
            body.incarnation = body.incarnation.saturating_add(1);
        });
        self.event(EventKind::NodeUpdate, &self.me.clone(), "its address has changed", now);
    }
}
