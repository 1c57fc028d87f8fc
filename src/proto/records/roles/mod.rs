//! Lets only certificates with a grant give orders. `docs/internals/protocol/roles.md` specifies
//! the rules, with their reasons.
//!
//! - This file: local writes, and the periodic review.
//! - `rights`: the grants of each signer.
//! - `orders`: which records of peers count.
//! - `orphans`: stored orders that do not count, and their adoption.
//! - `disputes`: the vote on orphans that only peers hold.
//! - `status`: each member's setting, and the account for the operator.

pub(in crate::proto) mod disputes;
mod orders;
mod orphans;
mod rights;
mod status;

use std::{collections::BTreeSet, time::Duration};

use self::{disputes::Disputes, orphans::Orphans, rights::RightsCache, status::PublishedSetting};
use super::writer_chains::WriterChains;
use crate::proto::membership::table::stored_claim::chain_hash;
use crate::proto::records::forgotten;
use crate::proto::role_rules::permits;
use crate::proto::{Context, CoreCrypto, Now, Protocol, Store, Timer};
use crate::types::grants::SignerRights;
use crate::wire::{Forget, RecordBatch, WireRecord};
use crate::{
    Error, NodeId, Options, ReviewedOrder, StateType, SyncableState, Value,
    types::built_in::BuiltIn,
};

/// The orders listed for review. The log has those that no longer fit.
const LISTED_MAX: usize = 1_024;
/// The interval between reviews, each of which may read all orders.
const REVIEW_EVERY: Duration = Duration::from_secs(1);
/// The wait for a review that has work to do. It bounds the share of time that reviews take.
const REVIEW_SOON: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct OrderGuard {
    /// The rights of this node's certificate.
    own: Option<SignerRights>,
    rights: RightsCache,
    pub(in crate::proto) orphans: Orphans,
    disputes: Disputes,
    setting: PublishedSetting,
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
        let rights = self.rights.of_signer(crypto, chains, &cx.members, signer);
        rights.is_some() && rights::judge(rights, state_type.as_str(), order.timestamp_ms).is_err()
    }

    /// Whether peers would accept an order of this type from this node.
    fn has_grant(&self, name: &str, now: Now) -> bool {
        rights::judge(self.own.as_ref(), name, now.wall_ms).is_ok()
    }
}

impl Protocol {
    /// Refuses a local write that peers would refuse for want of a grant.
    #[inline]
    pub(crate) fn check_grant(&self, state_type: &StateType, now: Now) -> Result<(), Error> {
        let roles = &self.cx.config.roles;
        if !roles.enforces(state_type.as_str()) || self.guard.has_grant(state_type.as_str(), now) {
            return Ok(());
        }
        let operators = self.cx.members.others().filter(|(_, member)| {
            let rights = || {
                self.guard
                    .rights
                    .of_member(&*self.crypto, &self.cx.members, member)
            };
            member.is_live()
                && rights::judge(rights().as_ref(), state_type.as_str(), now.wall_ms).is_ok()
        });
        Err(Error::Forbidden {
            node_id: self.me.clone(),
            state_type: state_type.to_string(),
            is_expired: self
                .guard
                .own
                .as_ref()
                .is_some_and(|own| permits(&own.grants, state_type.as_str())),
            operators: operators.map(|(id, _)| id.clone()).collect(),
        })
    }

    /// Forgets a member at all nodes. The message `Forget` has no signature, so enforcing nodes
    /// obey a record instead.
    pub(crate) fn order_forget(&mut self, node: &NodeId, now: Now) -> Result<(), Error> {
        let state_type = BuiltIn::Forget.state_type();
        self.check_grant(&state_type, now)?;
        self.enter(now);
        if forgotten::has_remains(self, node) {
            return forgotten::order_drop(self, node);
        }
        let life = self
            .cx
            .members
            .get(node)
            .map(|member| (member.body.epoch, member.body.incarnation));
        self.forget(node, now)?;
        if self.cx.config.roles.is_on() {
            let options = Options {
                ttl: Some(self.cx.config.dead_node_reclaim),
                urgent: true,
            };
            self.broadcast(
                &state_type,
                node.as_str(),
                Value::encode(&life)?,
                options,
                now,
            )?;
        }
        forgotten::order_drop(self, node)
    }

    /// Judges all signers again, because the certificate, the roots or a revocation list may have
    /// changed.
    pub(in crate::proto) fn on_trust_changed(&mut self) {
        if !self.cx.config.roles.is_on() {
            return;
        }
        let chain = self.crypto.chain();
        self.guard.own = self.crypto.judge_signer(&self.me, &chain);
        // Orders keep their signatures after a renewal, so peers go on needing this chain.
        self.signatures.chains.keep(
            &self.store,
            &self.cx.members,
            &(self.me.clone(), chain_hash(&chain)),
            chain,
        );
        self.guard.rights = RightsCache::default();
        self.guard.orphans.invalidate();
        self.cx.io.timers.set_by(Timer::Review, self.cx.now.time);
    }

    /// Finds the orphans, and settles those that this node may.
    pub(in crate::proto) fn review_orders(&mut self) {
        if self.swim.leave.has_begun() {
            return;
        }
        self.cx
            .io
            .timers
            .set(Timer::Review, self.cx.now.time + REVIEW_EVERY);
        self.guard
            .rights
            .learn_members(&*self.crypto, &self.cx.members);
        self.find_orphans();
        self.settle_orphans();
        if self.cx.config.roles.is_enforcing() {
            for forget in orders_to_forget(&self.store) {
                self.forget_member(&forget);
            }
        }
        if let Some((state_type, key, value, options)) = self.guard.setting_to_publish(&self.cx)
            && self
                .broadcast(&state_type, key, value, options, self.cx.now)
                .is_err()
        {
            self.guard.setting = PublishedSetting::default(); // the next review tries again
        }
    }
}

pub(in crate::proto) fn review_soon(cx: &mut Context) {
    cx.io
        .timers
        .set_by(Timer::Review, cx.now.time + REVIEW_SOON);
}

fn orders_to_forget(store: &Store) -> Vec<Forget> {
    let read = |(record, _): (SyncableState, u64)| {
        let (epoch, incarnation) = record.value.decode_compact().ok()?;
        Some(Forget {
            node_id: NodeId::new(record.key).ok()?,
            epoch,
            incarnation,
        })
    };
    store
        .live(&BuiltIn::Forget.state_type())
        .filter_map(read)
        .collect()
}

/// The approximate size of an order with its signature and its batch.
fn size_of_order(record: &WireRecord) -> usize {
    record.key.len() + record.value.len() + record.proof.len().max(128)
}

fn reviewed(batch: &RecordBatch, record: &WireRecord, holders: BTreeSet<NodeId>) -> ReviewedOrder {
    ReviewedOrder {
        state_type: batch.state_type.name.clone(),
        key: record.key.to_string(),
        writer: batch.source.clone(),
        deleted: record.deleted,
        holders,
    }
}
