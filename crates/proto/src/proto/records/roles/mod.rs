//! Lets only certificates with a grant give orders. `docs/internals/protocol/roles.md` specifies
//! the rules, with their reasons.
//!
//! - This file: local writes, and the periodic review.
//! - `signer_rights`: the grants of each signer.
//! - `orders`: which orders from peers are valid.
//! - `orphans`: stored orders that are not valid, and their adoption.
//! - `disputes`: the vote on orphans that only peers store.
//! - `status`: each member's setting, and the report for the operator.

pub(in crate::proto) mod disputes;
mod orders;
mod orphans;
mod signer_rights;
mod status;

use std::{collections::BTreeSet, time::Duration};

use self::{
    disputes::Disputes,
    orphans::Orphans,
    signer_rights::RightsCache,
    status::{PublishedSetting, SettingWrite},
};
use super::signatures::RecordError;
use super::writer_chains::WriterChains;
use crate::proto::membership::table::stored_claim::chain_hash;
use crate::proto::records::forgotten;
use crate::proto::{Context, CoreCrypto, Member, Now, Protocol, Store, Timer};
use crate::types::grants::SignerRights;
use crate::wire::{Forget, RecordBatch, WireRecord};
use crate::{
    Error, NodeId,
    types::{
        built_in::BuiltIn,
        roles::ReviewedOrder,
        state::{Options, StateType, SyncableState, Value},
    },
};

/// The maximum number of orders listed for review. The log has those that no longer fit.
const LISTED_MAX: usize = 1_024;
/// The interval between reviews, each of which may read all orders.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// The wait for a review that has work to do. It bounds the share of time that reviews take.
const EARLY_REVIEW_DELAY: Duration = Duration::from_millis(100);
/// The size that is assumed for a proof, even if the order has none yet.
const PROOF_LEN_MIN: usize = 128;

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct OrderGuard {
    /// The rights of this node's certificate.
    own_rights: Option<SignerRights>,
    rights: RightsCache,
    pub(in crate::proto) orphans: Orphans,
    disputes: Disputes,
    published_setting: Option<PublishedSetting>,
}

impl OrderGuard {
    /// Whether the rights of an order's signer are known, and do not cover the order.
    pub(super) fn refuses_signer(
        &mut self,
        cx: &Context,
        crypto: &dyn CoreCrypto,
        chains: &WriterChains,
        signer: &(NodeId, u64),
        state_type: &StateType,
        order: &WireRecord,
    ) -> bool {
        let rights = self.rights.for_signer(crypto, chains, &cx.members, signer);
        if rights.is_none() {
            return false;
        }

        signer_rights::validate(rights, state_type.as_str(), order.timestamp_ms).is_err()
    }

    /// Whether peers would accept an order of this type from this node.
    fn has_grant(&self, name: &str, now: Now) -> bool {
        signer_rights::validate(self.own_rights.as_ref(), name, now.wall_ms).is_ok()
    }
}

impl Protocol {
    /// Refuses a local write that peers would refuse because a grant is missing.
    #[inline]
    pub fn check_grant(&self, state_type: &StateType, now: Now) -> Result<(), Error> {
        let name = state_type.as_str();
        if !self.cx.config.roles.enforces(name) || self.guard.has_grant(name, now) {
            return Ok(());
        }

        Err(self.missing_grant_error(state_type, now))
    }

    /// The error for a write without a grant. It names the live members that have the grant.
    fn missing_grant_error(&self, state_type: &StateType, now: Now) -> Error {
        let name = state_type.as_str();
        let members = &self.cx.members;
        let operators = members
            .others()
            .filter(|(_, member)| member.is_live() && self.member_has_grant(member, name, now))
            .map(|(id, _)| id.clone())
            .collect();

        let own_rights = self.guard.own_rights.as_ref();
        let error = signer_rights::validate(own_rights, name, now.wall_ms).err();
        Error::Forbidden {
            node_id: self.me.clone(),
            state_type: state_type.to_string(),
            is_expired: matches!(error, Some(RecordError::Postdated)),
            is_revoked: matches!(error, Some(RecordError::Revoked)),
            operators,
        }
    }

    fn member_has_grant(&self, member: &Member, name: &str, now: Now) -> bool {
        let cache = &self.guard.rights;
        let rights = cache.for_member(&*self.crypto, &self.cx.members, member);
        signer_rights::validate(rights.as_ref(), name, now.wall_ms).is_ok()
    }

    /// Forgets a member at all nodes. The message `Forget` has no signature, so enforcing nodes
    /// apply a record instead.
    pub fn order_forget(&mut self, node: &NodeId, now: Now) -> Result<(), Error> {
        let state_type = BuiltIn::Forget.state_type();
        self.check_grant(&state_type, now)?;
        self.enter(now);

        if forgotten::has_leftover_records(self, node) {
            forgotten::drop_balancers(self, node)?;
            return forgotten::order_drop(self, node);
        }

        let is_member = self.cx.members.get(node).is_some();
        if !is_member && forgotten::has_balancers(&self.store, node) {
            return forgotten::drop_balancers(self, node);
        }

        // The record names the epoch and incarnation to forget. They are read before `forget`
        // removes the member.
        let member = self.cx.members.get(node);
        let epoch_and_incarnation =
            member.map(|member| (member.body.epoch, member.body.incarnation));
        self.forget(node, now)?;

        if self.cx.config.roles.is_on() {
            let options = Options {
                ttl: Some(self.cx.config.dead_node_reclaim),
                urgent: true,
            };
            let value = Value::encode(&epoch_and_incarnation)?;
            self.broadcast(&state_type, node.as_str(), value, options, now)?;
        }

        forgotten::drop_balancers(self, node)?;
        forgotten::order_drop(self, node)
    }

    /// Evaluates all signers again, because the certificate, the roots or a revocation list may
    /// have changed.
    pub(in crate::proto) fn on_trust_changed(&mut self) {
        if !self.cx.config.roles.is_on() {
            return;
        }

        let chain = self.crypto.chain();
        self.guard.own_rights = self.crypto.signer_rights(&self.me, &chain);

        // Orders keep their signatures after a renewal, so peers go on needing this chain.
        let chain_key = (self.me.clone(), chain_hash(&chain));
        let chains = &mut self.signatures.chains;
        chains.insert_verified(&self.store, &self.cx.members, &chain_key, chain);

        self.guard.rights = RightsCache::default();
        self.guard.orphans.invalidate();

        let now = self.cx.now.time;
        self.cx.io.timers.set_at_latest(Timer::Review, now);
    }

    /// Finds the orphans, and resolves those that this node may.
    pub(in crate::proto) fn review_orders(&mut self) {
        if self.swim.leave.has_started() {
            return;
        }

        let next_review = self.cx.now.time + REVIEW_INTERVAL;
        self.cx.io.timers.set(Timer::Review, next_review);

        let cache = &mut self.guard.rights;
        cache.cache_members(&*self.crypto, &self.cx.members);
        self.find_orphans();
        self.resolve_orphans();

        if self.cx.config.roles.is_enforcing() {
            for forget in orders_to_forget(&self.store) {
                self.forget_member(&forget);
            }
        }

        self.publish_role_setting();
    }

    fn publish_role_setting(&mut self) {
        let Some(write) = self.guard.take_setting_to_publish(&self.cx) else {
            return;
        };
        let SettingWrite {
            state_type,
            key,
            value,
            options,
        } = write;

        let result = self.broadcast(&state_type, key, value, options, self.cx.now);
        if result.is_err() {
            self.guard.published_setting = None; // the next review tries again
        }
    }
}

pub(in crate::proto) fn schedule_early_review(cx: &mut Context) {
    let review_at = cx.now.time + EARLY_REVIEW_DELAY;
    cx.io.timers.set_at_latest(Timer::Review, review_at);
}

fn orders_to_forget(store: &Store) -> Vec<Forget> {
    store
        .live_records(&BuiltIn::Forget.state_type())
        .filter_map(|(record, _)| decode_forget(record))
        .collect()
}

fn decode_forget(record: SyncableState) -> Option<Forget> {
    let (epoch, incarnation) = record.value.decode_compact().ok()?;
    let node_id = NodeId::new(record.key).ok()?;
    Some(Forget {
        node_id,
        epoch,
        incarnation,
    })
}

/// The approximate size of an order with its signature and its batch.
fn size_of_order(record: &WireRecord) -> usize {
    record.key.len() + record.value.len() + record.proof.len().max(PROOF_LEN_MIN)
}

fn to_reviewed_order(
    batch: &RecordBatch,
    record: &WireRecord,
    holders: BTreeSet<NodeId>,
) -> ReviewedOrder {
    ReviewedOrder {
        state_type: batch.state_type.name.clone(),
        key: record.key.to_string(),
        writer: batch.source.clone(),
        deleted: record.deleted,
        holders,
    }
}
