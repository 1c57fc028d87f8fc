//! Chooses the peers of the initial sync in a cluster that is too large for a full mesh.
//!
//! Each exchange there lists all members, and most need a handshake. So nodes that start together
//! ask only as many unsynced peers as it takes to found a cluster, and only connected ones. Those
//! peers report when they are synced.

use std::time::Duration;

use super::bootstrap::{Bootstrap, may_have_founded};
use crate::proto::{Context, Member, Protocol};
use crate::{NodeId, NodeStatus};

/// The time without an exchange after which a node asks any peer again, since the report that a peer
/// is synced may be lost.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// The least that a peer must be for an exchange.
#[derive(Clone, Copy)]
enum Need {
    /// No exchange has ended for `POLL_INTERVAL`.
    Any,
    /// The cluster exists, so any member is probably synced.
    Untried,
    /// The node collects unsynced peers, to found the cluster.
    Connected,
    /// The node has enough of those.
    Synced,
}

/// The likely result of an exchange with a member, the best last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Prospect {
    /// It was unsynced at its last exchange.
    NothingNew,
    Unknown,
    /// It has said that it is synced, or is old enough for that.
    Synced,
}

impl Protocol {
    /// Picks the next peer, or none while the node can only wait.
    pub(super) fn choose_first_peer(&mut self) -> Option<NodeId> {
        let skipped = self.bootstrap.peers_to_skip(self.cx.now);
        let candidates = self.cx.members.others().filter(|(id, member)| {
            let is_available = member.status == NodeStatus::Alive && !skipped.contains(*id);
            let is_busy = !self.cx.is_meshed() && self.bootstrap.is_busy(id, self.cx.now.time);
            is_available && !is_busy && !self.sync.has_exchange_with(id)
        });

        let need = self.current_need();
        let ranked: Vec<_> = candidates
            .filter(|(_, member)| self.is_worth_asking(member, need))
            .map(|(id, member)| (self.rank(member), id))
            .collect();
        let best_rank = ranked.iter().map(|(rank, _)| *rank).max()?;

        let best: Vec<_> = ranked
            .iter()
            .filter(|(rank, _)| *rank == best_rank)
            .collect();
        let (_, id) = self.cx.io.rng.choice(best)?;
        Some((*id).clone())
    }

    /// Whether this node starts an exchange on a new connection. Otherwise `choose_first_peer` may
    /// pick the peer later, so that two unsynced nodes do not both start one.
    pub(super) fn asks_on_connection(&self, peer: &NodeId) -> bool {
        let Some(member) = self.cx.members.get(peer) else {
            return false;
        };
        if self.bootstrap.last_exchange_at().is_none() {
            return true;
        }

        match self.current_need() {
            Need::Any | Need::Untried => true,
            Need::Connected | Need::Synced => {
                prospect(&self.bootstrap, &self.cx, member) == Prospect::Synced
            }
        }
    }

    fn current_need(&self) -> Need {
        let now = self.cx.now.time;
        let exchanged_at = self.bootstrap.last_exchange_at();
        let overload_delay = self.swim.timeouts.before_retry(&self.cx).overload_delay;
        let interval = POLL_INTERVAL + overload_delay;
        let is_poll_due = exchanged_at.is_none_or(|time| now.since(time) >= interval);
        let has_met_synced_peer = self.bootstrap.has_met_synced_peer();

        if is_poll_due && !self.sync_state.awaits_members {
            Need::Any
        } else if has_met_synced_peer && !self.bootstrap.is_among_founders() {
            Need::Untried
        } else if has_met_synced_peer || self.bootstrap.needs_unsynced_peers(&self.cx.members) {
            Need::Connected
        } else {
            Need::Synced
        }
    }

    fn is_worth_asking(&self, member: &Member, need: Need) -> bool {
        let prospect = prospect(&self.bootstrap, &self.cx, member);
        match need {
            Need::Any => true,
            Need::Untried => prospect >= Prospect::Unknown,
            Need::Connected if member.is_connected => prospect >= Prospect::Unknown,
            Need::Connected | Need::Synced => {
                // All founders would dial the first of them that is synced.
                let is_founder =
                    self.bootstrap.is_among_founders() && self.cx.starts_beside(member);
                let may_ask = member.is_connected || !is_founder;
                may_ask && prospect == Prospect::Synced
            }
        }
    }

    /// Orders the members that are worth asking, the best last. A member whose dial has failed would
    /// be chosen again and again. A member of the overlay is dialled anyway.
    fn rank(&self, member: &Member) -> (bool, Prospect, bool, bool) {
        let may_be_reachable = member.is_connected || member.failed_dials == 0;
        let prospect = prospect(&self.bootstrap, &self.cx, member);
        let is_kept = self.swim.overlay.includes(&self.cx, &member.body.node_id);
        (may_be_reachable, prospect, member.is_connected, is_kept)
    }
}

fn prospect(bootstrap: &Bootstrap, cx: &Context, member: &Member) -> Prospect {
    let has_exchanged = bootstrap.has_exchanged(&member.body.node_id);
    if member.is_unsynced {
        return if has_exchanged {
            Prospect::NothingNew
        } else {
            Prospect::Unknown
        };
    }

    // After an exchange, only the member's own report clears `is_unsynced`.
    let takes_jobs = cx.config.announces_sync && !member.body.declines_jobs;
    let is_old = cx.is_much_older(member) || may_have_founded(member, &cx.members);
    if has_exchanged || takes_jobs || is_old {
        Prospect::Synced
    } else {
        Prospect::Unknown
    }
}
