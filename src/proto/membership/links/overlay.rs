//! Chooses the connections to keep in a cluster that is too large for a full mesh, and releases the
//! others.
//!
//! The overlay is a small world (Kleinberg 2000). A node keeps its nearest neighbours on its zone's
//! ring, which probe it, and others with a chance inverse to their distance. So a relay has a
//! connection into each side of its range, and ranges shrink geometrically. Two more connections
//! lead into each other zone.
//!
//! The default degree is 16, since more connections cost memory and handshakes and save little but
//! hops. An update reaches 1,000 simulated nodes in 4.6 ms with 8, in 2.6 ms with 16 and in 1.6 ms
//! with 32. Under 1 % loss all take 8 to 12 ms.

use std::{collections::BTreeSet, time::Duration};

use super::connections::MIX;
use crate::proto::{
    Context, Member, Members, Now, Output, Protocol, ProtocolConfig, RingPlace, SyncState, Time,
    Timer,
};
use crate::{NodeId, NodeStatus};

/// One in this many connections goes to the nearest neighbours on each side. The rest keep relay
/// trees shallow.
const NEAR_PART: usize = 5;
/// Changes of the member table within this time are handled together, since each choice scans the
/// ring.
const REPLAN: Duration = Duration::from_millis(50);
/// By this time every synced peer has heard of a new member. Less would probe joiners needlessly.
const KNOWN_TO_ALL: Duration = Duration::from_secs(10);
/// A confirmed write needs a connection to every member, and another such write is likely to
/// follow. Holding the connections this long trades their memory for handshakes.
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

/// The shape of the overlay, which follows from the member table.
impl Context {
    /// Whether every member stays connected to every other.
    pub(in crate::proto) fn is_meshed(&self) -> bool {
        self.members.live() <= (2 * self.config.kept_connections).min(self.config.max_connections)
    }

    /// The number of ring neighbours on each side that are kept.
    pub(in crate::proto) fn reach(&self) -> usize {
        if self.is_meshed() {
            usize::MAX
        } else {
            (degree(&self.config) / NEAR_PART).max(1)
        }
    }

    /// The members to keep in other zones: in each, the two around this node's position.
    pub(in crate::proto) fn remote_partners(&mut self) -> Vec<NodeId> {
        let me = RingPlace::of(self.members.me());
        let is_meshed = self.is_meshed();
        let zones = self.members.ring().chunk_by(|a, b| a.zone == b.zone);
        let partners = zones
            .filter(|zone| zone[0].zone != me.zone)
            .flat_map(|zone| {
                around(zone, me.hash, if is_meshed { zone.len() } else { 2 })
                    .map(|at| at.node_id.clone())
            });
        partners.collect()
    }
}

impl Overlay {
    /// Whether to be connected to a member ahead of need.
    pub(in crate::proto) fn keeps(&self, cx: &Context, id: &NodeId) -> bool {
        cx.is_meshed() || self.kept.contains(id)
    }

    /// Whether a member is kept, or may be once the overlay is chosen.
    pub(in crate::proto) fn may_keep(&self, cx: &Context, id: &NodeId) -> bool {
        self.kept.is_empty() || self.keeps(cx, id)
    }

    /// Whether most of the chosen members are connected. A node that reaches few of them needs any
    /// connection.
    pub(super) fn is_established(&self, members: &Members) -> bool {
        2 * self.kept.iter().filter(|id| members.is_linked(id)).count() > self.kept.len()
    }

    pub(in crate::proto) fn lacks_connections(&self, members: &Members) -> bool {
        self.kept.iter().any(|id| !members.is_linked(id))
    }

    /// Schedules `plan_overlay`, because the ring has changed.
    pub(in crate::proto) fn replan(&self, cx: &mut Context) {
        if !cx.is_meshed() || !self.kept.is_empty() {
            cx.io.timers.set_by(Timer::Overlay, cx.now.time + REPLAN);
        }
    }

    /// Releases no connection for a while.
    pub(in crate::proto) fn hold_connections(&mut self, now: Now) {
        self.held_until = Some(now.time + MESH_HELD);
    }

    /// Releases the connections that have been surplus for a whole sweep.
    fn release_surplus(&mut self, cx: &mut Context, sync_state: &SyncState) {
        let is_retaining = self.held_until.is_some_and(|until| cx.now.time < until);
        if is_retaining || !sync_state.is_synced() || !self.is_established(&cx.members) {
            return;
        }
        let surplus = cx
            .members
            .ids_where(|m| m.linked && m.is_live() && !self.kept.contains(&m.body.node_id));
        let before = std::mem::replace(&mut self.surplus, surplus.into_iter().collect());
        for peer in self.surplus.intersection(&before) {
            cx.io
                .outputs
                .push_back(Output::Release { peer: peer.clone() });
        }
    }
}

impl Protocol {
    /// Whether this node is part of an overlay.
    pub(crate) fn has_overlay(&self) -> bool {
        self.swim.overlay.is_established(&self.cx.members)
    }

    /// Chooses the members to keep, and plans the dials that are missing.
    pub(in crate::proto) fn plan_overlay(&mut self) {
        let chosen_ids = self.choose_overlay();
        self.swim.overlay.revision = self.cx.members.revision();
        self.swim.overlay.kept = if self.cx.is_meshed() {
            BTreeSet::new()
        } else {
            chosen_ids.clone()
        };
        for id in &chosen_ids {
            if !self.swim.dials.is_pending(&self.cx.io, id) {
                self.swim.plan_dial(&mut self.cx, id);
            }
        }
    }

    /// The members to keep. Within a zone, two nodes with equal tables choose each other.
    pub(crate) fn choose_overlay(&mut self) -> BTreeSet<NodeId> {
        let my_place = RingPlace::of(self.cx.members.me());
        let local_range = self.cx.members.local_part();
        let reach = self.cx.reach();
        let degree = degree(&self.cx.config);
        let others = &self.cx.members.ring()[local_range];
        let mut chosen_ids: BTreeSet<_> = small_world(&my_place, others, reach, degree)
            .cloned()
            .collect();
        chosen_ids.extend(self.cx.remote_partners());
        chosen_ids
    }

    /// Probes one of the alive members that a peer does not list. If the others have forgotten it,
    /// no neighbour watches it, and it would stay alive here for ever.
    pub(in crate::proto) fn probe_unwatched(
        &mut self,
        peer: &NodeId,
        is_listed: impl Fn(&NodeId) -> bool,
    ) {
        if self.cx.is_meshed() || self.cx.members.get(peer).is_none_or(|peer| peer.unsynced) {
            return;
        }
        let is_old = |member: &Member| {
            member.status == NodeStatus::Alive
                && self.cx.now.time.since(member.since) > KNOWN_TO_ALL
        };
        let unlisted = self
            .cx
            .members
            .ids_where(|member| is_old(member) && !is_listed(&member.body.node_id));
        if let Some(id) = self.cx.io.rng.choice(unlisted) {
            self.probe_now(&id);
        }
    }

    /// Replaces lost connections, and releases those that have been surplus for a whole sweep.
    pub(in crate::proto) fn sweep_overlay(&mut self) {
        if self.cx.is_meshed() {
            self.swim.overlay.surplus.clear();
            return;
        }
        if self.swim.overlay.revision != self.cx.members.revision()
            || self.swim.overlay.lacks_connections(&self.cx.members)
        {
            self.plan_overlay();
        }
        self.swim
            .overlay
            .release_surplus(&mut self.cx, &self.sync_state);
    }
}

/// The mean number of connections within the zone. Half of the limit remains for those on demand.
fn degree(config: &ProtocolConfig) -> usize {
    config.kept_connections.min(config.max_connections / 2)
}

/// Up to `count` members of a zone, starting with the last one before a position.
pub(super) fn around(
    zone: &[RingPlace],
    hash: u64,
    count: usize,
) -> impl Iterator<Item = &RingPlace> {
    let before = zone.partition_point(|other| other.hash < hash) + zone.len() - 1;
    (before..before + count.min(zone.len())).map(|at| &zone[at % zone.len()])
}

/// Picks `near` neighbours on each side of `me`, and about `degree` nodes in all, from the rest of
/// a ring.
fn small_world<'a>(
    me: &RingPlace,
    others: &'a [RingPlace],
    reach: usize,
    degree: usize,
) -> impl Iterator<Item = &'a NodeId> {
    let rank = others.partition_point(|other| other < me);
    let nodes = others.len() + 1;
    let mine = me.hash;
    let distance = move |at: usize| {
        let apart = if at < rank { rank - at } else { at + 1 - rank };
        apart.min(nodes - apart)
    };
    let weight = |distance: usize| (1_u64 << 24) / distance as u64;
    let total: u64 = (0..others.len())
        .map(distance)
        .filter(|distance| *distance > reach)
        .map(weight)
        .sum();
    let far = degree.saturating_sub(reach.saturating_mul(2)) as u64;
    let is_chosen = move |(at, other): &(usize, &RingPlace)| {
        // The draw belongs to the pair, so it is the same at both ends, and a join changes few
        // choices.
        let draw = mine.wrapping_add(other.hash).wrapping_mul(MIX) >> 32;
        distance(*at) <= reach || (draw * total) >> 32 < far * weight(distance(*at))
    };
    others
        .iter()
        .enumerate()
        .filter(is_chosen)
        .map(|(_, other)| &other.node_id)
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
            let chosen_ids = choices(&ring(nodes));
            assert!(
                chosen_ids
                    .iter()
                    .all(|(a, b)| chosen_ids.contains(&(b.clone(), a.clone())))
            );
            assert!(
                (15 * nodes..17 * nodes).contains(&chosen_ids.len()),
                "{} of {nodes}",
                chosen_ids.len()
            );
            assert!(choices(&ring(nodes + 1)).difference(&chosen_ids).count() < 4 * 16);
        }
    }
}
