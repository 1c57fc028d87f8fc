//! Removes members that are dead or have left: after `dead_node_reclaim`, on request, or to free a
//! row of a full table. The time since a departure is shared across the cluster, or nodes that
//! restart daily would never forget a member.

use std::time::Duration;

use super::members::MEMBERS_MAX;
use crate::proto::{Member, MemberChange, Members, Now, Output, Protocol, Timer};
use crate::wire::{CloseCode, Forget, MemberRow, Packet, RowStatus, kind};
use crate::{Error, EventKind, NodeId, NodeStatus};

impl Member {
    /// Whether the member is dead, has left, or is a suspect in a lost zone, where it is not
    /// declared dead.
    fn is_forgettable(&self, is_zone_lost: bool) -> bool {
        let is_lost_suspect = self.status == NodeStatus::Suspect && is_zone_lost;
        !self.is_live() || is_lost_suspect
    }
}

impl Members {
    /// Adopts a peer's times of death or leave where they are earlier, but none before the member's
    /// last message to this node.
    pub(in crate::proto) fn adopt_ages<'a>(
        &mut self,
        rows: impl Iterator<Item = &'a MemberRow>,
        now: Now,
    ) {
        for row in rows {
            if matches!(row.standing, RowStatus::Alive | RowStatus::Suspect) {
                continue;
            }
            let Some(member) = self.get(&row.node_id) else {
                continue;
            };

            let mut since = now.time - Duration::from_millis(row.since_ms);
            if let Some(last_heard) = member.last_heard {
                since = since.max(last_heard);
            }

            let is_same_claim = member.claim_version() == (row.epoch, row.incarnation);
            if is_same_claim && !member.is_live() && since < member.since {
                self.update_local(&row.node_id, |member| member.since = since);
            }
        }
    }

    /// The member to remove for a newcomer if the table is full: the one that died or left first.
    pub(super) fn next_to_evict(&self) -> Option<NodeId> {
        if self.len() < MEMBERS_MAX {
            return None;
        }

        self.others()
            .filter(|(_, member)| !member.is_live())
            .min_by_key(|(_, member)| member.since)
            .map(|(id, _)| id.clone())
    }
}

impl Protocol {
    /// Applies a `Forget` and returns whether the member was removed.
    pub(in crate::proto) fn forget_member(&mut self, forget: &Forget) -> bool {
        let id = &forget.node_id;
        if *id == self.me {
            return false; // even while this node leaves
        }
        let Some(member) = self.cx.members.get(id) else {
            return false;
        };

        let is_zone_lost = self.swim.lost_zones.contains_member(&self.cx.members, id);
        let is_outdated = member.claim_version() > (forget.epoch, forget.incarnation);
        if !member.is_forgettable(is_zone_lost) || is_outdated {
            return false;
        }

        if member.is_live() {
            // Subscribers have counted it as live until now.
            self.emit_member_event(EventKind::NodeDead, id, "it was forgotten");
        }

        self.swim.clear_suspicion(&mut self.cx, id);
        self.remove_member(id);
        self.end_isolation();
        true
    }

    /// Removes a member and remembers its last incarnation, so that old claims cannot bring it
    /// back.
    pub(in crate::proto) fn remove_member(&mut self, id: &NodeId) {
        let now = self.cx.now;

        let mut removed_member = None;
        self.change_member(id, |core| {
            removed_member = core.cx.members.remove(id, now.time);
        });
        let Some(member) = removed_member else {
            return;
        };
        self.cx.members.remember_forgotten(&member.body, now.time);

        self.cx.io.timers.clear(&Timer::Dial(id.clone()));
        self.cx.io.timers.clear(&Timer::DialMissing(id.clone()));
        self.swim.prober.cancel_probes_of(&mut self.cx.io, id);
        self.swim.isolation.forget_death(id);
        self.swim.piggyback.forget(id);
        self.swim.timeouts.false_alarms.forget(id);
        self.swim.dials.forget(&member);
        self.swim.indirect_paths.forget(id);
        self.swim.end_dial(&mut self.cx, id);

        self.on_member_change(id, MemberChange::Removed);
        self.cx.io.outputs.push_back(Output::Forgotten(id.clone()));

        if member.is_connected {
            // A new handshake readmits it.
            self.cx.io.outputs.push_back(Output::Close {
                peer: id.clone(),
                code: CloseCode::UNSPECIFIED,
                reason: "this node has forgotten you",
            });
        }
    }

    pub fn forget(&mut self, node: &NodeId, now: Now) -> Result<(), Error> {
        self.enter(now);

        let Some(member) = self.cx.members.get(node) else {
            return Err(not_forgettable(node, "unknown"));
        };

        let is_zone_lost = self.swim.lost_zones.contains_member(&self.cx.members, node);
        if *node == self.me || !member.is_forgettable(is_zone_lost) {
            return Err(not_forgettable(node, member.status.as_str()));
        }

        let forget = Forget {
            node_id: node.clone(),
            epoch: member.body.epoch,
            incarnation: member.body.incarnation,
        };
        self.forget_member(&forget);
        let is_urgent = false;
        self.spread(Packet::with_part(kind::FORGET, &forget), is_urgent);
        Ok(())
    }
}

fn not_forgettable(node: &NodeId, status: &str) -> Error {
    Error::NotForgettable {
        node_id: node.clone(),
        status: status.into(),
    }
}
