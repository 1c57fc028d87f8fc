//! Announces joiners, and keeps that cheap when many nodes start together.
//!
//! They all dial one seed. It gathers their claims and spreads them in one batch, or each joiner would cost a message
//! to every other. Planned dials wait until the member table is calm, since the overlay changes with it. On a
//! busy machine they are then spread over seconds. Meanwhile the seed relays for all.

use std::{ops::Range, time::Duration};

use super::members::Member;
use crate::{
    NodeId, NodeStatus,
    proto::{Now, Protocol, Time, timers::Timer},
    wire::{codec::Packet, message::kind},
};

/// A node this young is not fully connected yet. Clock skew only costs a few extra copies or dials.
const SETTLING_MS: u64 = 4_000;
/// A node this young may lack connections of the overlay, whose dials may be spread out.
const CONNECTING_MS: u64 = 15_000;
/// After an overload, the dials of a mass start are spread over this time per member, with a cap. Nodes that share
/// processors would otherwise do nothing but handshakes for seconds.
const DIAL_SPREAD: (Duration, Duration) = (Duration::from_millis(60), Duration::from_secs(6));
/// A new node starts dialling once its member table has been stable for this long.
const CALM: Duration = Duration::from_secs(1);
/// The new members that make a mass start, and the most claims that fit in a message.
const CROWD: Range<usize> = 16..256;
/// The bytes of claims in a message. Two such messages fit in a connection's queue.
const CLAIMS_LEN: usize = 96 * 1024;
/// Joiners are gathered until none has come for the first span, and at most for the second.
const GATHER: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(400));

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct MassStart {
    /// The joiners not yet announced, and when each came. Invariant: `Timer::Joiners` is set while there are any.
    joiners: Vec<(NodeId, Time)>,
    /// The end of the mass start that this node was part of.
    ends: Option<Time>,
}

/// Whether a member has just started. An epoch far in the future was raised, and says nothing about the start.
pub(crate) fn is_settling(member: &Member, now: Now) -> bool {
    now.wall_ms.abs_diff(member.body.epoch) < SETTLING_MS
}

impl Protocol {
    /// Spreads the claim of a node that has entered the cluster here, since no other member may know it.
    pub(in crate::proto) fn announce_joiner(&mut self, id: &NodeId, has_restarted: bool, now: Now) {
        let (others, is_first) = (self.new_peers(now), self.swim.mass_start.joiners.is_empty());
        let is_gathered = (!is_first || others.len() >= CROWD.start) && !self.is_leaving();
        // A restart cannot wait, or peers would go on to suspect the previous epoch.
        if has_restarted || !is_gathered {
            let claim = self.pack_claims(&mut [id].into_iter());
            self.spread(claim, false, now);
        }
        if !is_gathered {
            return;
        }
        let joiners = &mut self.swim.mass_start.joiners;
        if is_first && others.len() == CROWD.start {
            // They were announced singly, so each lacks those that came before it.
            joiners.extend(others.into_iter().map(|other| (other, now.time)));
        }
        joiners.push((id.clone(), now.time));
        self.io.timers.set(Timer::Joiners, (now.time + GATHER.0).min(joiners[0].1 + GATHER.1));
    }

    /// Spreads the gathered claims. The joiners also get those of earlier ones, as their turn to push-pull is far off.
    pub(in crate::proto) fn announce_gathered(&mut self, now: Now) {
        let joiners = std::mem::take(&mut self.swim.mass_start.joiners).into_iter().map(|(id, _)| id);
        // A claim without its status would revive a dead member.
        let joiners: Vec<_> = joiners.filter(|id| self.members.is_live(id)).collect();
        let earlier = self.pack_claims(&mut self.new_peers(now).iter().filter(|id| !joiners.contains(id)));
        for joiner in joiners.iter().filter(|_| !earlier.is_empty()) {
            self.io.send(&self.members, joiner, earlier.clone());
        }
        let mut rest = joiners.iter();
        while rest.len() > 0 {
            let claims = self.pack_claims(&mut rest);
            self.spread(claims, false, now);
        }
    }

    /// The connected members that have just started.
    fn new_peers(&self, now: Now) -> Vec<NodeId> {
        self.members.ids_where(|m| m.status == NodeStatus::Alive && m.linked && is_settling(m, now))
    }

    /// Takes members until their claims fill a message.
    fn pack_claims<'a>(&self, ids: &mut impl Iterator<Item = &'a NodeId>) -> Packet {
        let mut packet = Packet::new();
        for claim in ids.take(CROWD.end).filter_map(|id| self.claim_with_chain(id)) {
            packet.push(kind::CLAIM, &claim);
            if packet.len() >= CLAIMS_LEN {
                break;
            }
        }
        packet
    }

    /// Whether this node has just started. In a large cluster that lasts until it is synced.
    pub(in crate::proto) fn is_starting(&self, now: Now) -> bool {
        is_settling(self.members.me(), now) || !self.sync_state.is_synced() && !self.is_meshed()
    }

    /// Plans `forget_slow_start` for a member that has just started, unless this node is starting too.
    pub(in crate::proto) fn await_settling(&mut self, id: &NodeId, now: Now) {
        let Some(member) = self.members.get(id).filter(|member| is_settling(member, now)) else { return };
        if !self.is_starting(now) && !self.is_connecting() {
            let rest = member.body.epoch.saturating_add(SETTLING_MS).saturating_sub(now.wall_ms);
            self.io.timers.set(Timer::Settled(id.clone()), now.time + Duration::from_millis(rest));
        }
    }

    /// Whether planned dials must wait, because members are still joining or the last handshakes caused an overload.
    pub(in crate::proto) fn awaits_calm(&self, now: Now) -> bool {
        self.is_starting(now) && now.time.since(self.members.changed) < CALM + self.overload_delay()
            || self.is_connecting() && !self.overload_delay().is_zero()
    }

    /// Whether a member is too new to have the connections of a relay.
    pub(in crate::proto) fn is_new_relay(&self, member: &Member, now: Now) -> bool {
        now.wall_ms.abs_diff(member.body.epoch) < if self.is_meshed() { SETTLING_MS } else { CONNECTING_MS }
    }

    /// Notes whether this node has started together with most others. Runs whenever the overlay is chosen.
    pub(in crate::proto) fn detect_mass_start(&mut self, now: Now) {
        let me = self.members.me();
        if is_settling(me, now) && self.is_mass_start(now) {
            let rest = Duration::from_millis(CONNECTING_MS - now.wall_ms.abs_diff(me.body.epoch));
            self.swim.mass_start.ends.get_or_insert(now.time + rest);
        }
    }

    /// Whether the overlay of a mass start is still being dialled.
    pub(in crate::proto) fn is_connecting(&self) -> bool {
        !self.is_meshed() && self.swim.mass_start.ends.is_some_and(|ends| self.io.entered < ends)
    }

    /// The extra time over which planned dials are spread.
    pub(in crate::proto) fn connecting_spread(&self) -> Duration {
        let is_busy = self.is_connecting() && self.swim.overload.was_ever_seen();
        let members = if is_busy { self.members.live() } else { 0 };
        DIAL_SPREAD.0.saturating_mul(u32::try_from(members).unwrap_or(u32::MAX)).min(DIAL_SPREAD.1)
    }

    /// The seed that relays to this node's zone until its own connections stand. None at such a seed.
    pub(in crate::proto) fn hub(&self) -> Option<&NodeId> {
        if !self.is_connecting() || 2 * self.links() > self.members.live() || !self.lacks_connections() {
            return None;
        }
        let fits = |hub: &Member| hub.status == NodeStatus::Alive && hub.body.zone == *self.my_zone();
        self.entrance().filter(|id| self.members.get(id).is_some_and(fits))
    }

    /// Whether most members, and many, have just started. They push-pull several times a second.
    pub(in crate::proto) fn is_mass_start(&self, now: Now) -> bool {
        let new = || self.members.others().filter(|(_, member)| is_settling(member, now)).count();
        self.members.live() > CROWD.start && 2 * new() > self.members.live()
    }
}
