//! Removes members that are gone: after `dead_node_reclaim`, on request, or to make room. A
//! member's age is the cluster's and not this node's, or nodes that restart daily would never
//! forget anybody.

use std::time::Duration;

use super::members::MEMBERS_MAX;
use crate::proto::{Member, MemberChange, Members, Now, Output, Protocol, Timer};
use crate::wire::{CloseCode, Forget, MemberRow, Packet, RowStatus, kind};
use crate::{Error, EventKind, NodeId, NodeStatus};

impl Member {
    /// Dead and left members can be forgotten, and suspects in a lost zone, which are not declared
    /// dead.
    fn is_forgettable(&self, is_zone_lost: bool) -> bool {
        !self.is_live() || self.status == NodeStatus::Suspect && is_zone_lost
    }
}

impl Members {
    /// Takes a peer's ages where they are greater, but not from before this node last heard the
    /// member.
    pub(in crate::proto) fn adopt_ages<'a>(
        &mut self,
        rows: impl Iterator<Item = &'a MemberRow>,
        now: Now,
    ) {
        for row in rows.filter(|row| !matches!(row.standing, RowStatus::Alive | RowStatus::Suspect))
        {
            let Some(member) = self.get(&row.node_id) else {
                continue;
            };
            let is_same =
                (member.body.epoch, member.body.incarnation) == (row.epoch, row.incarnation);
            let reported = now.time - Duration::from_millis(row.since_ms);
            let since = member.heard.map_or(reported, |heard| heard.max(reported));
            if is_same && !member.is_live() && since < member.since {
                self.note(&row.node_id, |member| member.since = since);
            }
        }
    }

    /// The member to remove for a newcomer if the table is full: the one that has been gone
    /// longest.
    pub(super) fn next_to_evict(&self) -> Option<NodeId> {
        if self.len() < MEMBERS_MAX {
            return None;
        }
        let gone = self.others().filter(|(_, member)| !member.is_live());
        gone.min_by_key(|(_, member)| member.since)
            .map(|(id, _)| id.clone())
    }
}

impl Protocol {
    /// Applies a `Forget` and returns whether the member was removed.
    pub(in crate::proto) fn forget_member(&mut self, forget: &Forget) -> bool {
        if forget.node_id == self.me {
            return false; // also while it leaves
        }
        let Some(member) = self.cx.members.get(&forget.node_id) else {
            return false;
        };
        let known = (member.body.epoch, member.body.incarnation);
        if !member.is_forgettable(
            self.swim
                .lost
                .contains_member(&self.cx.members, &forget.node_id),
        ) || known > (forget.epoch, forget.incarnation)
        {
            return false;
        }
        if member.is_live() {
            // Subscribers have counted it as live until now.
            self.event(EventKind::NodeDead, &forget.node_id, "it was forgotten");
        }
        self.swim
            .checks
            .clear_suspicion(&mut self.cx.io, &mut self.swim.prober, &forget.node_id);
        self.remove_member(&forget.node_id);
        self.end_isolation();
        true
    }

    /// Removes a member and remembers its last incarnation, so that old claims cannot bring it
    /// back.
    pub(in crate::proto) fn remove_member(&mut self, id: &NodeId) {
        let now = self.cx.now;
        let mut removed = None;
        self.change_member(id, |core| removed = core.cx.members.remove(id, now.time));
        if let Some(member) = removed {
            self.cx.members.remember_forgotten(&member.body, now.time);
            self.cx.io.timers.clear(&Timer::Dial(id.clone()));
            self.cx.io.timers.clear(&Timer::DialMissing(id.clone()));
            self.swim.prober.cancel_probes_of(&mut self.cx.io, id);
            self.swim.isolation.forget_death(id);
            self.swim.piggyback.forget(id);
            self.swim.timeouts.false_alarms.forget(id);
            self.swim.dials.forget(&member);
            self.swim.indirect.forget(id);
            self.swim.end_dial(&mut self.cx, id);
            self.on_member(id, MemberChange::Removed);
            self.cx.io.outputs.push_back(Output::Forgotten(id.clone()));
            if member.linked {
                // A new handshake readmits it.
                self.cx.io.outputs.push_back(Output::Close {
                    peer: id.clone(),
                    code: CloseCode::UNSPECIFIED,
                    reason: "this node has forgotten you",
                });
            }
        }
    }

    pub(crate) fn forget(&mut self, node: &NodeId, now: Now) -> Result<(), Error> {
        self.enter(now);
        let known = self.cx.members.get(node);
        let Some(member) = known.filter(|m| {
            *node != self.me
                && m.is_forgettable(self.swim.lost.contains_member(&self.cx.members, node))
        }) else {
            let status = known
                .map_or("unknown", |member| member.status.as_str())
                .into();
            return Err(Error::NotForgettable {
                node_id: node.clone(),
                status,
            });
        };
        let forget = Forget {
            node_id: node.clone(),
            epoch: member.body.epoch,
            incarnation: member.body.incarnation,
        };
        self.forget_member(&forget);
        self.spread(Packet::of(kind::FORGET, &forget), false);
        Ok(())
    }
}
