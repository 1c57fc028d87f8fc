//! Chooses the connections to keep in a cluster that is too large for a full mesh, and releases the others.
//!
//! The overlay is a small world (Kleinberg 2000). A node keeps its nearest neighbours on its zone's ring, which probe it,
//! and others with a chance inverse to their distance. So a relay has a connection into each side of its range, and
//! ranges shrink geometrically. Two more connections lead into each other zone.

use std::{collections::BTreeSet, time::Duration};

use super::connections::MIX;
use crate::{
    NodeId, NodeStatus,
    proto::{
        Now, Output, Protocol, Time,
        membership::table::members::{Member, RingPlace},
        timers::Timer,
    },
};

/// One in this many connections goes to the nearest neighbours on each side.
const NEAR_PART: usize = 5;
/// Changes of the member table within this time are handled together.
const REPLAN: Duration = Duration::from_millis(50);
/// By this time every synced peer has heard of a new member.
const KNOWN_TO_ALL: Duration = Duration::from_secs(10);
/// A confirmed write needs a connection to every member, and another such write is likely to follow.
const MESH_HELD: Duration = Duration::from_secs(300);

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Overlay {
    /// Empty in a full mesh.
    kept: BTreeSet<NodeId>,
    /// The revision of the member table from which `kept` was chosen.
    revision: u64,
    /// Connected members that were not kept at the last sweep.
    surplus: BTreeSet<NodeId>,
    held_until: Option<Time>,
}

impl Protocol {
    /// Whether every member stays connected to every other.
    pub(in crate::proto) fn is_meshed(&self) -> bool {
        self.members.live() <= (2 * self.config.kept_connections).min(self.config.max_connections)
    }

    /// Whether to be connected to a member ahead of need.
    pub(in crate::proto) fn is_kept(&self, id: &NodeId) -> bool {
        self.is_meshed() || self.swim.overlay.kept.contains(id)
    }

    /// Whether a member is kept, or may be once the overlay is chosen.
    pub(in crate::proto) fn will_meet(&self, id: &NodeId) -> bool {
        self.swim.overlay.kept.is_empty() || self.is_kept(id)
    }

    /// Whether this node is part of an overlay. One that reaches few of its chosen members needs any connection.
    pub(crate) fn has_overlay(&self) -> bool {
        let kept = &self.swim.overlay.kept;
        2 * kept.iter().filter(|id| self.members.is_linked(id)).count() > kept.len()
    }

    pub(in crate::proto) fn lacks_connections(&self) -> bool {
        self.swim.overlay.kept.iter().any(|id| !self.members.is_linked(id))
    }

    /// The number of ring neighbours on each side that are kept.
    pub(in crate::proto) fn reach(&self) -> usize {
        if self.is_meshed() { usize::MAX } else { (self.degree() / NEAR_PART).max(1) }
    }

    /// The mean number of connections within the zone. Half of the limit remains for those on demand.
    fn degree(&self) -> usize {
        self.config.kept_connections.min(self.config.max_connections / 2)
    }

    /// Schedules `plan_overlay`, because the ring has changed.
    pub(in crate::proto) fn replan_overlay(&mut self, now: Now) {
        if !self.is_meshed() || !self.swim.overlay.kept.is_empty() {
            self.io.timers.set_by(Timer::Overlay, now.time + REPLAN);
        }
    }

    /// Chooses the members to keep, and plans the dials that are missing.
    pub(in crate::proto) fn plan_overlay(&mut self, now: Now) {
        self.detect_mass_start(now);
        let chosen = self.choose_overlay();
        self.swim.overlay.revision = self.members.revision();
        self.swim.overlay.kept = if self.is_meshed() { BTreeSet::new() } else { chosen.clone() };
        for id in &chosen {
            self.plan_missing_dial(id, now);
        }
    }

    /// The members to keep. Within a zone, two nodes with equal tables choose each other.
    pub(crate) fn choose_overlay(&mut self) -> BTreeSet<NodeId> {
        let (me, home) = (RingPlace::of(self.members.me()), self.local_part());
        let (near, degree) = (self.reach(), self.degree());
        let others = &self.members.ring()[home];
        let mut chosen: BTreeSet<_> = small_world(&me, others, near, degree).cloned().collect();
        chosen.extend(self.remote_partners());
        chosen
    }

    /// The members to keep in other zones: in each, the two around this node's position.
    pub(in crate::proto) fn remote_partners(&mut self) -> Vec<NodeId> {
        let (me, is_meshed) = (RingPlace::of(self.members.me()), self.is_meshed());
        let zones = self.members.ring().chunk_by(|a, b| a.zone == b.zone);
        let partners = zones.filter(|zone| zone[0].zone != me.zone).flat_map(|zone| {
            around(zone, me.hash, if is_meshed { zone.len() } else { 2 }).map(|at| at.node_id.clone())
        });
        partners.collect()
    }

    /// Probes one of the alive members that a peer does not list. If the others have forgotten it, no neighbour watches
    /// it, and it would stay alive here for ever.
    pub(in crate::proto) fn probe_unwatched(
        &mut self,
        peer: &NodeId,
        is_listed: impl Fn(&NodeId) -> bool,
        now: Now,
    ) {
        if self.is_meshed() || self.members.get(peer).is_none_or(|peer| peer.unsynced) {
            return;
        }
        let is_old = |member: &Member| {
            member.status == NodeStatus::Alive && now.time.since(member.since) > KNOWN_TO_ALL
        };
        let unlisted = self.members.ids_where(|member| is_old(member) && !is_listed(&member.body.node_id));
        if let Some(id) = self.io.rng.choice(unlisted) {
            self.probe_now(&id, now);
        }
    }

    /// Releases no connection for a while.
    pub(in crate::proto) fn hold_connections(&mut self, now: Now) {
        self.swim.overlay.held_until = Some(now.time + MESH_HELD);
    }

    /// Replaces lost connections, and releases those that have been surplus for a whole sweep.
    pub(in crate::proto) fn sweep_overlay(&mut self, now: Now) {
        if self.is_meshed() {
            return self.swim.overlay.surplus.clear();
        }
        if self.swim.overlay.revision != self.members.revision() || self.lacks_connections() {
            self.plan_overlay(now);
        }
        let Overlay { kept, held_until, .. } = &self.swim.overlay;
        if !self.has_overlay()
            || !self.sync_state.is_synced()
            || held_until.is_some_and(|until| now.time < until)
        {
            return;
        }
        let surplus = self.members.ids_where(|m| m.linked && m.is_live() && !kept.contains(&m.body.node_id));
        let before = std::mem::replace(&mut self.swim.overlay.surplus, surplus.into_iter().collect());
        for peer in self.swim.overlay.surplus.intersection(&before) {
            self.io.outputs.push_back(Output::Release { peer: peer.clone() });
        }
    }
}

/// Up to `count` members of a zone, starting with the last one before a position.
pub(in crate::proto) fn around(
    zone: &[RingPlace],
    hash: u64,
    count: usize,
) -> impl Iterator<Item = &RingPlace> {
    let before = zone.partition_point(|other| other.hash < hash) + zone.len() - 1;
    (before..before + count.min(zone.len())).map(|at| &zone[at % zone.len()])
}

/// Picks `near` neighbours on each side of `me`, and about `degree` nodes in all, from the rest of a ring.
fn small_world<'a>(
    me: &RingPlace,
    others: &'a [RingPlace],
    near: usize,
    degree: usize,
) -> impl Iterator<Item = &'a NodeId> {
    let (rank, nodes, mine) = (others.partition_point(|other| other < me), others.len() + 1, me.hash);
    let distance = move |at: usize| {
        let apart = if at < rank { rank - at } else { at + 1 - rank };
        apart.min(nodes - apart)
    };
    let weight = |distance: usize| (1_u64 << 24) / distance as u64;
    let total: u64 = (0..others.len()).map(distance).filter(|distance| *distance > near).map(weight).sum();
    let far = degree.saturating_sub(near.saturating_mul(2)) as u64;
    let is_chosen = move |(at, other): &(usize, &RingPlace)| {
        // The draw belongs to the pair, so it is the same at both ends, and a join changes few choices.
        let draw = mine.wrapping_add(other.hash).wrapping_mul(MIX) >> 32;
        distance(*at) <= near || (draw * total) >> 32 < far * weight(distance(*at))
    };
    others.iter().enumerate().filter(is_chosen).map(|(_, other)| &other.node_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ring(nodes: usize) -> Vec<RingPlace> {
        let mut draws = fastrand::Rng::with_seed(1);
        let place = |number| RingPlace {
            zone: None,
            hash: draws.u64(..),
            node_id: NodeId::new(format!("n{number}")).unwrap(),
        };
        let mut ring: Vec<_> = (0..nodes).map(place).collect();
        ring.sort_unstable();
        ring
    }

    fn choices(ring: &[RingPlace]) -> BTreeSet<(NodeId, NodeId)> {
        let of = |me: &RingPlace| {
            let others: Vec<_> = ring.iter().filter(|other| *other != me).cloned().collect();
            small_world(me, &others, 3, 16)
                .map(|other| (me.node_id.clone(), other.clone()))
                .collect::<Vec<_>>()
        };
        ring.iter().flat_map(of).collect()
    }

    #[test]
    fn choices_are_mutual_equally_many_at_any_size_and_stable_under_a_join() {
        for nodes in [40, 400] {
            let chosen = choices(&ring(nodes));
            assert!(chosen.iter().all(|(a, b)| chosen.contains(&(b.clone(), a.clone()))));
            assert!((15 * nodes..17 * nodes).contains(&chosen.len()), "{} of {nodes}", chosen.len());
            assert!(choices(&ring(nodes + 1)).difference(&chosen).count() < 4 * 16);
        }
    }
}
