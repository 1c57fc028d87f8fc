//! Publishes this node's `roles` setting, and reports all members' settings and grants.

use std::{collections::BTreeSet, time::Duration};

use serde::{Deserialize, Serialize};

use super::OrderGuard;
use crate::proto::{Context, Member, Now, Protocol, ProtocolConfig, Store, Time, store::signer_of};
use crate::wire::RecordBatch;
use crate::{
    NodeId, NodeStatus,
    types::{
        built_in::BuiltIn,
        roles::{MemberRole, Roles, RolesStatus},
        state::{Options, StateType, Value},
    },
};

const SETTING_KEY: &str = "setting";
/// The record lasts as long as a dead node is remembered, within these bounds.
const SETTING_TTL_MIN: Duration = Duration::from_secs(30);
const SETTING_TTL_MAX: Duration = Duration::from_hours(24);
/// The number of renewals of the record within its time to live.
const RENEWALS_PER_TTL: u32 = 3;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Setting {
    roles: Roles,
    guard_types: BTreeSet<String>,
    orphans: u64,
}

/// The last publication of this node's setting.
#[derive(Clone, Debug)]
pub(super) struct PublishedSetting {
    /// The number of orphans: stored orders without an authorised signature.
    orphan_count: u64,
    published_at: Time,
}

/// The arguments of the write that publishes this node's setting.
pub(super) struct SettingWrite {
    pub(super) state_type: StateType,
    pub(super) key: &'static str,
    pub(super) value: Value,
    pub(super) options: Options,
}

impl OrderGuard {
    fn own_setting(&self, config: &ProtocolConfig) -> Setting {
        Setting {
            roles: config.roles.mode,
            guard_types: config.roles.extra_types.clone(),
            orphans: self.orphans.count(),
        }
    }

    /// Returns the record to write, if it has changed or is due, and marks it as published.
    pub(super) fn take_setting_to_publish(&mut self, cx: &Context) -> Option<SettingWrite> {
        let orphan_count = self.orphans.count();
        let reclaim_delay = cx.config.dead_node_reclaim;
        let ttl = reclaim_delay.clamp(SETTING_TTL_MIN, SETTING_TTL_MAX);
        if let Some(previous) = &self.published_setting {
            let age = cx.now.time.since(previous.published_at);
            let is_renewal_due = age >= ttl / RENEWALS_PER_TTL;
            if previous.orphan_count == orphan_count && !is_renewal_due {
                return None;
            }
        }

        self.published_setting = Some(PublishedSetting {
            orphan_count,
            published_at: cx.now.time,
        });

        let value = Value::encode(&self.own_setting(&cx.config)).ok()?;
        let options = Options {
            ttl: Some(ttl),
            urgent: false,
        };
        Some(SettingWrite {
            state_type: BuiltIn::RoleSetting.state_type(),
            key: SETTING_KEY,
            value,
            options,
        })
    }
}

/// The setting that a member has published since its last start.
fn setting_of(store: &Store, member: &Member) -> Option<Setting> {
    let state_type = BuiltIn::RoleSetting.state_type();
    let (record, _) = store
        .records_by_source(&state_type, &member.body.node_id)
        .into_iter()
        .find(|(record, epoch)| record.key == SETTING_KEY && *epoch == member.body.epoch)?;

    record.value.decode_compact().ok()
}

impl Protocol {
    /// Builds the report for the operator. It searches for orphans first, so that an order written
    /// since the last review is not overlooked.
    pub fn collect_roles_status(&mut self, now: Now) -> RolesStatus {
        self.enter(now);
        self.find_orphans();

        let mut status = RolesStatus {
            roles: self.cx.config.roles.mode,
            adopted: self.guard.orphans.adopted(),
            disputed: self.guard.disputes.list_open(),
            ..RolesStatus::default()
        };
        for (id, member) in self.cx.members.iter() {
            if let Some(role) = self.role_of_member(id, member) {
                status.members.insert(id.clone(), role);
            }
        }

        status.find_blockers(&self.me, self.sync_state.is_synced());
        status
    }

    /// A member's grants and setting; `None` if it has left or is revoked.
    fn role_of_member(&self, id: &NodeId, member: &Member) -> Option<MemberRole> {
        if member.status == NodeStatus::Left {
            return None;
        }

        let cache = &self.guard.rights;
        let rights = cache.for_member(&*self.crypto, &self.cx.members, member);
        if rights.as_ref().is_some_and(|rights| rights.is_revoked) {
            return None;
        }

        let setting = if *id == self.me {
            Some(self.guard.own_setting(&self.cx.config))
        } else {
            setting_of(&self.store, member)
        };
        Some(MemberRole {
            is_live: member.is_live(),
            grants: rights.map_or_default(|rights| rights.grants),
            roles: setting.as_ref().map(|setting| setting.roles),
            orphans: setting.as_ref().map_or(0, |setting| setting.orphans),
            guard_types: setting.map_or_default(|setting| setting.guard_types),
        })
    }

    /// The node and the certificate's serial number that signed the record or tombstone under a
    /// key.
    pub fn certificate_of(
        &self,
        state_type: &StateType,
        key: &str,
        now: Now,
    ) -> Option<(NodeId, String)> {
        let RecordBatch {
            source,
            epoch,
            records,
            ..
        } = self.store.batch_for_key(state_type, key, &self.me, now)?;

        let is_signed_when_sent = source == self.me
            && epoch == self.cx.members.me().body.epoch
            && self.cx.config.signs(state_type.as_str());
        let chain = if let Some(chain_hash) = signer_of(&records[0].proof) {
            let signer = (source.clone(), chain_hash);
            self.signatures.chains.get(&self.cx.members, &signer)?
        } else if is_signed_when_sent {
            // A local record is signed when it is sent, with the current chain.
            self.crypto.chain()
        } else {
            return None;
        };

        let rights = self.crypto.signer_rights(&source, &chain)?;
        Some((source, rights.serial))
    }
}
