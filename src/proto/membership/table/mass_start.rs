//! Announces joiners, and keeps that cheap when many nodes start together.
//!
//! They all dial one seed. It gathers their claims and spreads them in one batch, or each joiner would cost a message
//! to every other. Planned dials wait until the member table is stable, since the overlay changes with it. On a
//! busy machine they are then spread over seconds. Meanwhile the seed relays for all.

use std::time::Duration;

use super::members::{Member, Members};
use crate::{
    NodeId, NodeStatus,
    proto::{
        Now, Protocol, ProtocolConfig, Rule, Time, io::Io, membership::Swim, sync_state::SyncState,
        timers::Timer,
    },
    wire::{codec::Packet, message::kind},
};

/// A node this young is not fully connected yet. Clock skew only costs a few extra copies or dials.
const SETTLING_MS: u64 = 4_000;
/// A node this young may lack connections of the overlay, whose dials may be spread out.
const CONNECTING_MS: u64 = 15_000;
/// After an overload, the dials of a mass start are spread over this time per member. Nodes that share processors
/// would otherwise do nothing but handshakes for seconds. Handshakes delayed the acks of 128 nodes on two cores.
const DIAL_SPREAD_PER_MEMBER: Duration = Duration::from_millis(60);
/// The cap on that spread, which leaves the dials time to end within `CONNECTING_MS`.
const DIAL_SPREAD_MAX: Duration = Duration::from_secs(6);
/// A new node starts dialling once its member table has been stable for this long. Less wastes handshakes on an
/// overlay that still changes; more keeps the load on the seed.
const STABLE_FOR: Duration = Duration::from_secs(1);
/// The new members that make a mass start. Fewer are announced singly, which is quicker.
const JOINERS_MIN: usize = 16;
/// The most claims that fit in a message.
const CLAIMS_MAX: usize = 256;
/// The bytes of claims in a message. Two such messages fit in a connection's queue.
const CLAIMS_LEN: usize = 96 * 1024;
/// Joiners are gathered until none has come for this long. More makes fewer batches, but later ones.
const GATHER_PAUSE: Duration = Duration::from_millis(50);
/// The longest that gathering delays the announcement of a joiner.
const GATHER_MAX: Duration = Duration::from_millis(400);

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

impl Members {
    /// Whether most members, and many, have just started. They push-pull several times a second.
    pub(in crate::proto) fn is_mass_start(&self, now: Now) -> bool {
        let new = || self.others().filter(|(_, member)| is_settling(member, now)).count();
        self.live() > JOINERS_MIN && 2 * new() > self.live()
    }

    /// Whether this node has just started. In a large cluster that lasts until it is synced.
    pub(in crate::proto) fn is_starting(
        &self,
        config: &ProtocolConfig,
        sync_state: &SyncState,
        now: Now,
    ) -> bool {
        config.has(Rule::PatientDials)
            && (is_settling(self.me(), now) || !sync_state.is_synced() && !self.is_meshed(config))
    }

    /// Whether a member is too new to have the connections of a relay.
    pub(in crate::proto) fn is_new_relay(&self, config: &ProtocolConfig, member: &Member, now: Now) -> bool {
        config.has(Rule::SpareNewRelays)
            && now.wall_ms.abs_diff(member.body.epoch)
                < if self.is_meshed(config) { SETTLING_MS } else { CONNECTING_MS }
    }
}

impl MassStart {
    /// Notes whether this node has started together with most others. Runs whenever the overlay is chosen.
    pub(in crate::proto) fn detect(&mut self, members: &Members, now: Now) {
        let me = members.me();
        if is_settling(me, now) && members.is_mass_start(now) {
            let rest = Duration::from_millis(CONNECTING_MS - now.wall_ms.abs_diff(me.body.epoch));
            self.ends.get_or_insert(now.time + rest);
        }
    }

    /// Whether the overlay of a mass start is still being dialled.
    pub(in crate::proto) fn is_connecting(
        &self,
        io: &Io,
        members: &Members,
        config: &ProtocolConfig,
    ) -> bool {
        config.has(Rule::Hub) && !members.is_meshed(config) && self.ends.is_some_and(|ends| io.entered < ends)
    }

    /// Whether planned dials must wait, because members are still joining or the last handshakes caused an overload.
    pub(in crate::proto) fn delays_dials(
        &self,
        io: &Io,
        members: &Members,
        config: &ProtocolConfig,
        sync_state: &SyncState,
        overload_delay: Duration,
        now: Now,
    ) -> bool {
        members.is_starting(config, sync_state, now)
            && now.time.since(members.changed) < STABLE_FOR + overload_delay
            || self.is_connecting(io, members, config) && !overload_delay.is_zero()
    }

    /// Sets `Timer::Settled` for a member that has just started, unless this node is starting too.
    pub(in crate::proto) fn await_settling(
        &self,
        io: &mut Io,
        members: &Members,
        config: &ProtocolConfig,
        sync_state: &SyncState,
        id: &NodeId,
        now: Now,
    ) {
        let Some(member) = members.get(id).filter(|member| is_settling(member, now)) else { return };
        if !members.is_starting(config, sync_state, now) && !self.is_connecting(io, members, config) {
            let rest = member.body.epoch.saturating_add(SETTLING_MS).saturating_sub(now.wall_ms);
            io.timers.set(Timer::Settled(id.clone()), now.time + Duration::from_millis(rest));
        }
    }
}

impl Swim {
    /// The extra time over which planned dials are spread.
    pub(in crate::proto) fn connecting_spread(
        &self,
        io: &Io,
        members: &Members,
        config: &ProtocolConfig,
    ) -> Duration {
        let is_busy =
            self.mass_start.is_connecting(io, members, config) && self.timeouts.overload.was_ever_seen();
        let count = if is_busy { members.live() } else { 0 };
        DIAL_SPREAD_PER_MEMBER.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX)).min(DIAL_SPREAD_MAX)
    }

    /// The seed that relays to this node's zone until its own connections stand. None at such a seed.
    pub(in crate::proto) fn hub(
        &self,
        io: &Io,
        members: &Members,
        config: &ProtocolConfig,
    ) -> Option<&NodeId> {
        if !self.mass_start.is_connecting(io, members, config)
            || 2 * self.dials.links() > members.live()
            || !self.overlay.lacks_connections(members)
        {
            return None;
        }
        let fits = |hub: &Member| hub.status == NodeStatus::Alive && hub.body.zone == members.me().body.zone;
        self.dials.first_peer(members).filter(|id| members.get(id).is_some_and(fits))
    }
}

impl Protocol {
    /// Spreads the claim of a node that has entered the cluster here, since no other member may know it.
    pub(in crate::proto) fn announce_joiner(&mut self, id: &NodeId, has_restarted: bool, now: Now) {
        let (others, is_first) = (new_peers(&self.members, now), self.swim.mass_start.joiners.is_empty());
        let is_gathered = (!is_first || others.len() >= JOINERS_MIN)
            && !self.swim.leave.has_begun()
            && self.config.has(Rule::GatherJoiners);
        // A restart cannot wait, or peers would go on to suspect the previous epoch.
        if has_restarted || !is_gathered {
            let claim = pack_claims(&self.members, &mut [id].into_iter());
            self.spread(claim, false, now);
        }
        if !is_gathered {
            return;
        }
        let joiners = &mut self.swim.mass_start.joiners;
        if is_first && others.len() == JOINERS_MIN {
            // They were announced singly, so each lacks those that came before it.
            joiners.extend(others.into_iter().map(|other| (other, now.time)));
        }
        joiners.push((id.clone(), now.time));
        self.io.timers.set(Timer::Joiners, (now.time + GATHER_PAUSE).min(joiners[0].1 + GATHER_MAX));
    }

    /// Spreads the gathered claims. The joiners also get those of earlier ones, as their turn to push-pull is far off.
    pub(in crate::proto) fn announce_gathered(&mut self, now: Now) {
        let joiners = std::mem::take(&mut self.swim.mass_start.joiners).into_iter().map(|(id, _)| id);
        // A claim without its status would revive a dead member.
        let joiners: Vec<_> = joiners.filter(|id| self.members.is_live(id)).collect();
        let earlier = pack_claims(
            &self.members,
            &mut new_peers(&self.members, now).iter().filter(|id| !joiners.contains(id)),
        );
        for joiner in joiners.iter().filter(|_| !earlier.is_empty()) {
            self.io.send(&self.members, joiner, earlier.clone());
        }
        let mut rest = joiners.iter();
        while rest.len() > 0 {
            let claims = pack_claims(&self.members, &mut rest);
            self.spread(claims, false, now);
        }
    }
}

/// The connected members that have just started.
fn new_peers(members: &Members, now: Now) -> Vec<NodeId> {
    members.ids_where(|m| m.status == NodeStatus::Alive && m.linked && is_settling(m, now))
}

/// Takes members until their claims fill a message.
fn pack_claims<'a>(members: &Members, ids: &mut impl Iterator<Item = &'a NodeId>) -> Packet {
    let mut packet = Packet::new();
    for claim in ids.take(CLAIMS_MAX).filter_map(|id| members.claim_with_chain(id)) {
        packet.push(kind::CLAIM, &claim);
        if packet.len() >= CLAIMS_LEN {
            break;
        }
    }
    packet
}
