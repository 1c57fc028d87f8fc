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

use super::connections::HASH_MULTIPLIER;
use crate::proto::{
    Context, Members, Now, Output, Protocol, ProtocolConfig, RingPlace, SyncState, Time, Timer,
};
use crate::{NodeId, NodeStatus};

/// The degree divided by this number gives the nearest neighbours to keep on each side. The other
/// connections keep relay trees shallow.
const NEIGHBOUR_DIVISOR: usize = 5;
/// Changes of the member table within this time are handled together, since each choice scans the
/// ring.
const REPLAN_DELAY: Duration = Duration::from_millis(50);
/// The time by which every synced peer knows of a new member. Less would probe joiners needlessly.
const JOIN_PROPAGATION_DELAY: Duration = Duration::from_secs(10);
/// The time for which surplus connections stay open, which trades their memory for handshakes. A
/// confirmed write needs a connection to every member, and another such write is likely to follow.
const RETAIN_TTL: Duration = Duration::from_secs(300);
/// A cluster is a full mesh up to this multiple of the configured degree.
const MESH_SIZE_PER_DEGREE: usize = 2;
/// The number of connections into each other zone.
pub(super) const PARTNERS_PER_ZONE: usize = 2;
/// The weight of a distance of 1. Weights are fixed-point numbers.
const UNIT_WEIGHT: u64 = 1 << 24;
/// A draw is a random fraction with this many bits.
const DRAW_BITS: u32 = 32;

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Overlay {
    /// The members to stay connected to. The set is empty in a full mesh.
    peers: BTreeSet<NodeId>,
    /// The revision of the member table from which `peers` was chosen.
    revision: u64,
    /// The connected members that were not in the overlay at the last sweep.
    surplus: BTreeSet<NodeId>,
    retain_until: Option<Time>,
}

/// The shape of the overlay, which follows from the member table.
impl Context {
    /// Whether every member stays connected to every other.
    pub(in crate::proto) fn is_meshed(&self) -> bool {
        self.members.live_count() <= self.mesh_size_max()
    }

    pub(in crate::proto) fn mesh_size_max(&self) -> usize {
        let mesh_size = MESH_SIZE_PER_DEGREE * self.config.overlay_degree;
        mesh_size.min(self.config.max_connections)
    }

    /// The number of ring neighbours on each side that belong to the overlay.
    pub(in crate::proto) fn reach(&self) -> usize {
        if self.is_meshed() {
            usize::MAX
        } else {
            (degree(&self.config) / NEIGHBOUR_DIVISOR).max(1)
        }
    }

    /// The members to keep in other zones: in each, the two around this node's position.
    pub(in crate::proto) fn remote_partners(&mut self) -> Vec<NodeId> {
        let my_place = RingPlace::for_member(self.members.me());
        let is_meshed = self.is_meshed();

        let mut partners = Vec::new();
        for zone in self.members.ring().chunk_by(|a, b| a.zone == b.zone) {
            if zone[0].zone == my_place.zone {
                continue;
            }

            let count = if is_meshed {
                zone.len()
            } else {
                PARTNERS_PER_ZONE
            };
            let places = places_around(zone, my_place.hash, count);
            partners.extend(places.map(|place| place.node_id.clone()));
        }

        partners
    }
}

impl Overlay {
    /// Whether to be connected to a member ahead of need.
    pub(in crate::proto) fn includes(&self, cx: &Context, id: &NodeId) -> bool {
        cx.is_meshed() || self.peers.contains(id)
    }

    /// Whether a member is in the overlay, or may be once the overlay is chosen.
    pub(in crate::proto) fn may_include(&self, cx: &Context, id: &NodeId) -> bool {
        self.peers.is_empty() || self.includes(cx, id)
    }

    /// Whether most of the chosen members are connected. A node that reaches few of them needs any
    /// connection.
    pub(super) fn is_established(&self, members: &Members) -> bool {
        let connected_peers = self.peers.iter().filter(|id| members.is_connected(id));
        2 * connected_peers.count() > self.peers.len()
    }

    pub(in crate::proto) fn is_missing_connections(&self, members: &Members) -> bool {
        self.peers.iter().any(|id| !members.is_connected(id))
    }

    /// Schedules `plan_overlay`, because the ring has changed.
    pub(in crate::proto) fn replan(&self, cx: &mut Context) {
        if !cx.is_meshed() || !self.peers.is_empty() {
            let plan_at = cx.now.time + REPLAN_DELAY;
            cx.io.timers.set_at_latest(Timer::Overlay, plan_at);
        }
    }

    /// Suspends the release of surplus connections for `RETAIN_TTL`.
    pub(in crate::proto) fn retain_connections(&mut self, now: Now) {
        self.retain_until = Some(now.time + RETAIN_TTL);
    }

    /// Releases the connections that have been surplus for a whole sweep.
    fn release_surplus(&mut self, cx: &mut Context, sync_state: &SyncState) {
        let is_retaining = self.retain_until.is_some_and(|until| cx.now.time < until);
        if is_retaining || !sync_state.is_synced() || !self.is_established(&cx.members) {
            return;
        }

        let surplus_ids = cx.members.ids_where(|member| {
            member.is_connected && member.is_live() && !self.peers.contains(&member.body.node_id)
        });
        let old_surplus = std::mem::take(&mut self.surplus);
        self.surplus = surplus_ids.into_iter().collect();

        for peer in self.surplus.intersection(&old_surplus) {
            let release = Output::Release { peer: peer.clone() };
            cx.io.outputs.push_back(release);
        }
    }
}

impl Protocol {
    /// Whether this node is part of an overlay.
    pub fn has_overlay(&self) -> bool {
        self.swim.overlay.is_established(&self.cx.members)
    }

    /// Chooses the members to keep, and plans the dials that are missing.
    pub(in crate::proto) fn plan_overlay(&mut self) {
        let chosen_ids = self.choose_overlay();
        self.swim.overlay.revision = self.cx.members.revision();
        self.swim.overlay.peers = if self.cx.is_meshed() {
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
        let my_place = RingPlace::for_member(self.cx.members.me());
        let local_range = self.cx.members.local_range();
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
    /// none of its ring neighbours probes it, and it would stay alive here indefinitely.
    pub(in crate::proto) fn probe_unlisted_member(
        &mut self,
        peer: &NodeId,
        is_listed: impl Fn(&NodeId) -> bool,
    ) {
        if self.cx.is_meshed() {
            return;
        }
        let member = self.cx.members.get(peer);
        if member.is_none_or(|member| member.is_unsynced) {
            return;
        }

        let now = self.cx.now.time;
        let unlisted_ids = self.cx.members.ids_where(|member| {
            let is_alive = member.status == NodeStatus::Alive;
            let is_widely_known = now.since(member.since) > JOIN_PROPAGATION_DELAY;
            is_alive && is_widely_known && !is_listed(&member.body.node_id)
        });

        let target = self.cx.io.rng.choice(unlisted_ids);
        if let Some(id) = target {
            self.probe_now(&id);
        }
    }

    /// Replaces lost connections, and releases those that have been surplus for a whole sweep.
    pub(in crate::proto) fn sweep_overlay(&mut self) {
        if self.cx.is_meshed() {
            self.swim.overlay.surplus.clear();
            return;
        }

        let overlay = &self.swim.overlay;
        let is_outdated = overlay.revision != self.cx.members.revision();
        if is_outdated || overlay.is_missing_connections(&self.cx.members) {
            self.plan_overlay();
        }

        let overlay = &mut self.swim.overlay;
        overlay.release_surplus(&mut self.cx, &self.sync_state);
    }
}

/// The mean number of connections within the zone. Half of the limit remains for those on demand.
fn degree(config: &ProtocolConfig) -> usize {
    config.overlay_degree.min(config.max_connections / 2)
}

/// Up to `count` members of a zone, starting with the last one before a position.
pub(super) fn places_around(
    zone: &[RingPlace],
    hash: u64,
    count: usize,
) -> impl Iterator<Item = &RingPlace> {
    // Adding the length lets the index before the first wrap round to the last.
    let next_index = zone.partition_point(|other| other.hash < hash);
    let start = next_index + zone.len() - 1;
    let end = start + count.min(zone.len());
    (start..end).map(|index| &zone[index % zone.len()])
}

/// Picks `reach` neighbours on each side of `me`, and about `degree` nodes in all, from the rest of
/// a ring.
fn small_world<'a>(
    me: &RingPlace,
    others: &'a [RingPlace],
    reach: usize,
    degree: usize,
) -> impl Iterator<Item = &'a NodeId> {
    let rank = others.partition_point(|other| other < me);
    let nodes = others.len() + 1;
    let my_hash = me.hash;

    let distance_to = move |index| ring_distance(rank, index, nodes);
    let total_weight: u64 = (0..others.len())
        .map(distance_to)
        .filter(|distance| *distance > reach)
        .map(distance_weight)
        .sum();
    let near_count = reach.saturating_mul(2);
    let far_count = degree.saturating_sub(near_count) as u64;

    let chosen_places = others.iter().enumerate().filter(move |(index, other)| {
        let distance = distance_to(*index);
        if distance <= reach {
            return true;
        }

        // A far node is chosen with a chance of `far_count` times its share of the total weight.
        let scaled_draw = (pair_draw(my_hash, other.hash) * total_weight) >> DRAW_BITS;
        scaled_draw < far_count * distance_weight(distance)
    });
    chosen_places.map(|(_, other)| &other.node_id)
}

/// A random fraction for a pair of nodes. It is the same at both ends, and a join changes few
/// choices.
fn pair_draw(my_hash: u64, other_hash: u64) -> u64 {
    let pair_hash = my_hash.wrapping_add(other_hash);
    pair_hash.wrapping_mul(HASH_MULTIPLIER) >> (u64::BITS - DRAW_BITS)
}

/// The shorter way round a ring of `nodes`, from the node of `rank` to the one at `index` among the
/// others.
fn ring_distance(rank: usize, index: usize, nodes: usize) -> usize {
    let steps = if index < rank {
        rank - index
    } else {
        index + 1 - rank
    };
    steps.min(nodes - steps)
}

/// The inverse of a distance, as a fixed-point number.
fn distance_weight(distance: usize) -> u64 {
    UNIT_WEIGHT / distance as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    const REACH: usize = 3;
    const DEGREE: usize = 16;

    fn ring(nodes: usize) -> Vec<RingPlace> {
        let mut random = fastrand::Rng::with_seed(1);

        let mut ring = Vec::new();
        for number in 0..nodes {
            ring.push(RingPlace {
                zone: None,
                hash: random.u64(..),
                node_id: NodeId::new(format!("n{number}")).unwrap(),
            });
        }

        ring.sort_unstable();
        ring
    }

    /// All pairs of a node and a peer that it chooses.
    fn choices(ring: &[RingPlace]) -> BTreeSet<(NodeId, NodeId)> {
        let mut pairs = BTreeSet::new();
        for me in ring {
            let others: Vec<_> = ring.iter().filter(|other| *other != me).cloned().collect();
            for peer in small_world(me, &others, REACH, DEGREE) {
                pairs.insert((me.node_id.clone(), peer.clone()));
            }
        }
        pairs
    }

    #[test]
    fn choices_are_mutual_equally_many_at_any_size_and_stable_under_a_join() {
        for nodes in [40, 400] {
            let pairs = choices(&ring(nodes));

            for (a, b) in &pairs {
                assert!(pairs.contains(&(b.clone(), a.clone())));
            }

            let expected_len = (DEGREE - 1) * nodes..(DEGREE + 1) * nodes;
            assert!(
                expected_len.contains(&pairs.len()),
                "{} of {nodes}",
                pairs.len()
            );

            let pairs_after_join = choices(&ring(nodes + 1));
            let max_new_pairs = 4 * DEGREE;
            assert!(pairs_after_join.difference(&pairs).count() < max_new_pairs);
        }
    }
}
