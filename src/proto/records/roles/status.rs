//! Publishes this node's setting of roles, and gives an account of all members' settings and
//! grants.

use std::{collections::BTreeSet, time::Duration};

use serde::{Deserialize, Serialize};

use super::OrderGuard;
use crate::proto::{Context, Member, Now, Protocol, ProtocolConfig, Store, Time, store::signer_of};
use crate::wire::RecordBatch;
use crate::{
    MemberRole, NodeId, NodeStatus, Options, Roles, RolesStatus, StateType, Value,
    types::built_in::BuiltIn,
};

const KEY: &str = "setting";
/// The record lasts as long as a dead node is remembered, within these bounds. It is renewed after
/// a third of that.
const LASTS_MIN: Duration = Duration::from_secs(30);
const LASTS_MAX: Duration = Duration::from_secs(24 * 3_600);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Setting {
    roles: Roles,
    guard_types: BTreeSet<String>,
    orphans: u64,
}

/// The number of orphans that was last published, and when.
#[derive(Clone, Debug, Default)]
pub(super) struct PublishedSetting(Option<(u64, Time)>);

impl OrderGuard {
    fn own_setting(&self, config: &ProtocolConfig) -> Setting {
        Setting {
            roles: config.roles.mode,
            guard_types: config.roles.further.clone(),
            orphans: self.orphans.count(),
        }
    }

    /// Takes the record to write, if it has changed or is due.
    pub(super) fn setting_to_publish(
        &mut self,
        cx: &Context,
    ) -> Option<(StateType, &'static str, Value, Options)> {
        let orphans = self.orphans.count();
        let ttl = cx.config.dead_node_reclaim.clamp(LASTS_MIN, LASTS_MAX);
        if self
            .setting
            .0
            .is_some_and(|(before, at)| before == orphans && cx.now.time.since(at) < ttl / 3)
        {
            return None;
        }
        self.setting.0 = Some((orphans, cx.now.time));
        let value = Value::encode(&self.own_setting(&cx.config)).ok()?;
        Some((
            BuiltIn::RoleSetting.state_type(),
            KEY,
            value,
            Options {
                ttl: Some(ttl),
                urgent: false,
            },
        ))
    }
}

/// The setting that a member has published since its last start.
fn setting_of(store: &Store, member: &Member) -> Option<Setting> {
    let mut records = store
        .of_source(&BuiltIn::RoleSetting.state_type(), &member.body.node_id)
        .into_iter();
    records
        .find(|(record, epoch)| record.key == KEY && *epoch == member.body.epoch)?
        .0
        .value
        .decode_compact()
        .ok()
}

impl Protocol {
    /// Searches for orphans first, so that an order of the last second is not overlooked.
    pub(crate) fn survey_roles(&mut self, now: Now) -> RolesStatus {
        self.enter(now);
        self.find_orphans();
        let Self { guard, store, .. } = &*self;
        let members = &self.cx.members;
        let config = &self.cx.config;
        let mut status = RolesStatus {
            roles: config.roles.mode,
            adopted: guard.orphans.adopted(),
            disputed: guard.disputes.listed(),
            ..RolesStatus::default()
        };
        for (id, member) in members
            .iter()
            .filter(|(_, member)| member.status != NodeStatus::Left)
        {
            let rights = guard.rights.of_member(&*self.crypto, members, member);
            if rights.as_ref().is_some_and(|rights| rights.is_revoked) {
                continue;
            }
            let setting = if *id == self.me {
                Some(guard.own_setting(config))
            } else {
                setting_of(store, member)
            };
            let role = MemberRole {
                is_live: member.is_live(),
                grants: rights.map(|rights| rights.grants).unwrap_or_default(),
                roles: setting.as_ref().map(|setting| setting.roles),
                orphans: setting.as_ref().map_or(0, |setting| setting.orphans),
                guard_types: setting
                    .map(|setting| setting.guard_types)
                    .unwrap_or_default(),
            };
            status.members.insert(id.clone(), role);
        }
        status.find_obstacles(&self.me, self.sync_state.is_synced());
        status
    }

    /// The node and the certificate's serial number that signed the record or tombstone under a
    /// key.
    #[cfg_attr(
        not(all(feature = "control", unix)),
        allow(dead_code, reason = "only the control socket logs orders")
    )]
    pub(crate) fn certificate_of(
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
        } = self.store.batch_under(state_type, key, &self.me, now)?;
        let is_unsent = source == self.me
            && epoch == self.cx.members.me().body.epoch
            && self.cx.config.signs(state_type.as_str());
        let chain = match signer_of(&records[0].proof) {
            Some(hash) => self
                .signatures
                .chains
                .get(&self.cx.members, &(source.clone(), hash))?,
            None if is_unsent => self.crypto.chain(),
            None => return None,
        };
        let serial = self.crypto.judge_signer(&source, &chain)?.serial;
        Some((source, serial))
    }
}
