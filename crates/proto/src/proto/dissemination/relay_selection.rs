//! Splits the ring into ranges and chooses a relay for each.

use std::{iter, sync::Arc};

use super::helpers::route_through_helpers;
use super::{Batch, Disseminator, Route, batching::BATCH_INTERVAL};
use crate::proto::membership::{Swim, table::members};
use crate::proto::{Context, Member, Members, Protocol, RingPlace, Timer};
use crate::wire::{Span, kind, path::FAR_RTT_MIN};
use crate::{NodeId, NodeStatus};

/// The fanout. For the same bytes, 8 needs fewer levels than 4 and so has fewer chances of loss.
/// Among 1,000 simulated nodes an update takes about one copy for each, where gossip in rounds
/// takes 16.
const FANOUT: usize = 8;
/// The fanout for a short batch of records at a node that awaits no ack. Sending a copy takes less
/// time than another hop.
const WIDE_FANOUT: usize = 32;
/// The number of random draws before falling back to a full scan.
const DRAWS_MAX: usize = 4;

/// Collects the routes of one batch from this node.
struct Routing<'a> {
    batch: &'a Batch,
    disseminator: &'a Disseminator,
    fanout: usize,
    is_meshed: bool,
    /// The batch has the claims of nodes that join through this one while no cluster exists yet.
    is_founding_news: bool,
    /// Other zones get the batch twice.
    has_second_copies: bool,
    routes: Vec<Route>,
    /// The routes that get the batch again, because there is no second relay.
    repeated_routes: Vec<Route>,
}

impl Protocol {
    /// Splits `span` among relays; without a span, the entire ring, zone by zone.
    pub(super) fn delegate(
        &mut self,
        batch: &Arc<Batch>,
        span: Option<&Span>,
        from: Option<&NodeId>,
    ) {
        let ring = self.cx.members.take_ring();
        let is_meshed = self.cx.is_meshed();
        if span.is_none() {
            self.disseminator.remember_local_batch(&self.cx, batch);
        }

        let second_copies = &mut self.disseminator.second_copies;
        let has_second_copies = second_copies.grant(batch, self.cx.now.time);
        let fanout = if batch.is_small_ordinary_batch() && self.disseminator.handoffs.is_empty() {
            WIDE_FANOUT
        } else {
            FANOUT
        };

        let is_founding_news = span.is_none()
            && self.is_founding_seed()
            && batch.payload.first() == Some(&kind::CLAIM);

        let mut routing = Routing {
            batch,
            disseminator: &self.disseminator,
            fanout,
            is_meshed,
            is_founding_news,
            has_second_copies,
            routes: Vec::new(),
            repeated_routes: Vec::new(),
        };
        match span {
            Some(span) => routing.cover_span(&mut self.cx, &ring, span, from),
            None => routing.cover_ring(&mut self.cx, &self.swim, &ring, from),
        }
        let mut routes = routing.routes;

        for route in routing.repeated_routes {
            let copy = (Arc::clone(batch), route);
            self.disseminator.second_copies.waiting.push(copy);

            let next_flush = self.cx.now.time + BATCH_INTERVAL;
            self.cx.io.timers.set_at_latest(Timer::Flush, next_flush);
        }

        if self.swim.indirect_paths.has_paths() {
            let helpers_into = |span: &Span| {
                let nodes = members::within(&ring, span);
                self.swim.indirect_paths.helpers_into(&self.cx, nodes)
            };
            let detours = route_through_helpers(&self.cx.members, batch, &mut routes, helpers_into);
            self.cx.io.counters.detours += detours;
        }

        // A detour leads through a member outside the range. To prevent loops, only the origin or a
        // node inside the range that it serves may start one.
        let may_detour = span.is_none_or(|span| self.cx.members.me().is_within(span));
        let excluded: Vec<_> = iter::once(&batch.origin).chain(from).cloned().collect();
        for route in &mut routes {
            if !route.is_leaf {
                let Route { to, span, .. } = route;
                avoid_dial(&mut self.cx, &ring, span, &excluded, to, may_detour);
            }
        }

        // Members that still await their first dial catch up by push-pull. But in a small cluster,
        // a few handshakes cost less than a write that stays at its writer for a second. A node
        // that leaves has no later chance.
        let is_small_cluster = ring.len() <= FANOUT;
        let is_leaving = self.cx.members.me().body.left;
        let should_dial_now = (batch.has_local_writes && is_small_cluster) || is_leaving;
        self.cx.members.put_ring(ring);

        if !should_dial_now && is_meshed {
            routes.retain(|route| !self.awaits_first_dial(&route.to));
        }

        for route in routes {
            self.hand_off(batch, route, may_detour);
        }
    }

    fn awaits_first_dial(&self, id: &NodeId) -> bool {
        self.swim
            .should_wait_for_dial(&self.cx, &self.sync_state, id)
    }
}

impl Routing<'_> {
    /// Finds the routes for a range that this node was asked to serve.
    fn cover_span(
        &mut self,
        cx: &mut Context,
        ring: &[RingPlace],
        span: &Span,
        from: Option<&NodeId>,
    ) {
        let is_entire_zone = span.lo == 0 && span.hi == u64::MAX;
        if is_entire_zone && span.zone != *cx.members.my_zone() {
            // This node is the origin's helper, and like the origin sends one copy to another zone.
            let nodes: Vec<_> = members::within(ring, span).iter().collect();
            self.assign(cx, &nodes, span.clone());
        } else {
            self.split(cx, ring, span, from);
        }
    }

    /// Finds the routes for the entire ring, zone by zone.
    fn cover_ring(
        &mut self,
        cx: &mut Context,
        swim: &Swim,
        ring: &[RingPlace],
        from: Option<&NodeId>,
    ) {
        let my_zone = cx.members.me().body.zone.clone();

        for zone in ring.chunk_by(|a, b| a.zone == b.zone) {
            if swim.lost_zones.contains(&zone[0].zone) {
                continue; // push-pull catches the zone up when it returns
            }

            let zone_span = Span {
                zone: zone[0].zone.clone(),
                lo: 0,
                hi: u64::MAX,
            };
            if zone_span.zone == my_zone {
                self.split(cx, zone, &zone_span, from);
            } else {
                // Another zone is one range, so that its relay makes the copies there.
                let nodes: Vec<_> = zone.iter().collect();
                self.assign(cx, &nodes, zone_span);
            }
        }
    }

    fn add(&mut self, to: NodeId, span: Span) {
        self.routes.push(Route {
            to,
            span,
            is_leaf: false,
        });
    }

    /// Cuts a range of one zone into about `fanout` ranges, and finds a relay for each.
    fn split(&mut self, cx: &mut Context, ring: &[RingPlace], span: &Span, from: Option<&NodeId>) {
        let batch = self.batch;
        let nodes: Vec<_> = members::within(ring, span)
            .iter()
            .filter(|node| node.node_id != batch.origin && Some(&node.node_id) != from)
            .collect();
        if nodes.is_empty() {
            return;
        }

        // Nodes that already have the batch are holes in the ring. Ranges must exclude them, or a
        // relay with a different view would send the batch back.
        let mut holes: Vec<_> = [Some(cx.members.my_id()), Some(&batch.origin), from]
            .into_iter()
            .flatten()
            .map(|id| cx.members.position_of(id))
            .collect();
        holes.sort_unstable();

        let ideal_len = nodes.len().div_ceil(self.fanout);
        let mut lo = span.lo;
        let mut start = 0;
        while start < nodes.len() {
            let first_hash = nodes[start].hash;

            // The range lies between the holes on either side of its first node.
            let hole_before = holes.iter().rev().find(|hole| **hole < first_hash);
            let hole_after = holes.iter().find(|hole| **hole > first_hash).copied();
            if let Some(hole) = hole_before {
                lo = lo.max(hole.saturating_add(1));
            }

            // The stretch is the run of nodes up to the next hole. The range takes its first part.
            let stretch_end = match hole_after {
                Some(hole) => nodes.partition_point(|node| node.hash < hole),
                None => nodes.len(),
            };
            let stretch = &nodes[start..stretch_end];
            let end = start + self.first_range_len(&cx.members, stretch, ideal_len);

            // Extend to the next range, to cover members that this node does not know.
            let mut hi = span.hi;
            if let Some(next) = nodes.get(end) {
                hi = hi.min(next.hash.saturating_sub(1));
            }
            if let Some(hole) = hole_after {
                hi = hi.min(hole - 1);
            }
            hi = hi.max(nodes[end - 1].hash);

            let range = Span {
                zone: span.zone.clone(),
                lo,
                hi,
            };
            self.assign(cx, &nodes[start..end], range);

            lo = hi.saturating_add(1);
            start = end;
        }
    }

    /// The length of the first range in a stretch of the ring, ideally `ideal_len`. In the overlay
    /// it ends halfway between two connected members, so that every range has one.
    fn first_range_len(
        &self,
        members: &Members,
        stretch: &[&RingPlace],
        ideal_len: usize,
    ) -> usize {
        if self.is_meshed {
            return ideal_len.min(stretch.len());
        }

        let mut relays =
            (0..stretch.len()).filter(|index| members.can_relay(&stretch[*index].node_id));
        let Some(mut previous) = relays.next() else {
            return stretch.len();
        };

        for next in relays {
            if next >= ideal_len {
                return previous.midpoint(next) + 1;
            }
            previous = next;
        }

        stretch.len()
    }

    /// Assigns a range to one relay or two. Suspects get copies but never relay.
    fn assign(&mut self, cx: &mut Context, nodes: &[&RingPlace], span: Span) {
        let Some(relay) = choose_relay(cx, nodes, &[]) else {
            self.add_leaves(nodes, &span);
            return;
        };

        if self.has_no_relay_yet(cx, nodes, &span) {
            self.add_leaves(nodes, &span);
            return;
        }

        if self.should_bypass_relay(cx, &relay, nodes.len()) {
            self.serve_directly(&cx.members, nodes, &span);
            return;
        }

        // An ordinary batch within this zone needs only one relay.
        if !self.batch.urgent && span.zone == *cx.members.my_zone() {
            self.add(relay, span);
            return;
        }

        let may_dial = self.batch.urgent && self.is_meshed;
        let second = choose_relay(cx, nodes, std::slice::from_ref(&relay));
        let second = second.filter(|second| may_dial || cx.members.can_relay(second));
        self.assign_to_quicker(&cx.members, relay, second, span);
    }

    /// Gives each node of a range its own copy, with nothing to relay.
    fn add_leaves(&mut self, nodes: &[&RingPlace], span: &Span) {
        for node in nodes {
            let span = Span {
                zone: span.zone.clone(),
                lo: node.hash,
                hi: node.hash,
            };
            self.routes.push(Route {
                to: node.node_id.clone(),
                span,
                is_leaf: true,
            });
        }
    }

    /// Uses the quicker of two relays, so that a slow node relays little. The other gets any second
    /// copy.
    fn assign_to_quicker(
        &mut self,
        members: &Members,
        mut relay: NodeId,
        mut other: Option<NodeId>,
        span: Span,
    ) {
        let streams = &self.disseminator.streams;
        if let Some(other) = &mut other
            && streams.delay(members, other) < streams.delay(members, &relay)
        {
            std::mem::swap(other, &mut relay);
        }

        let gets_second_copy = self.gets_second_copy(members, &relay, other.as_ref(), &span);
        if let Some(other) = other {
            if self.batch.urgent || gets_second_copy {
                self.add(other, span.clone());
            }
        } else if gets_second_copy && members.can_relay(&relay) {
            // There is no other relay, so the same one gets the second copy, at the next flush.
            self.repeated_routes.push(Route {
                to: relay.clone(),
                span: span.clone(),
                is_leaf: false,
            });
        }

        self.add(relay, span);
    }

    /// Whether a range in another zone gets a second copy of the batch.
    fn gets_second_copy(
        &self,
        members: &Members,
        relay: &NodeId,
        other: Option<&NodeId>,
        span: &Span,
    ) -> bool {
        if !self.has_second_copies || span.zone == *members.my_zone() {
            return false;
        }

        // Between near zones a retry is quick, and the traffic is often billed.
        let round_trip = members.get(relay).and_then(Member::rtt);
        if round_trip.is_some_and(|rtt| rtt.min < FAR_RTT_MIN) {
            return false;
        }

        let mut relays = iter::once(relay).chain(other);
        relays.any(|relay| self.disseminator.has_capacity_for_copy(relay))
    }

    /// Whether this node sends to a range's members itself, because the relay has asked for help
    /// with members that it cannot reach, and would return their ranges.
    fn should_bypass_relay(&self, cx: &Context, relay: &NodeId, node_count: usize) -> bool {
        self.is_meshed && node_count > 1 && self.disseminator.help_requests.needs_help(cx, relay)
    }

    /// Whether a range's members are connected only to their seeds, such as this node. A relay
    /// would have to dial them, and to dial again as the ring grows.
    fn has_no_relay_yet(&self, cx: &Context, nodes: &[&RingPlace], span: &Span) -> bool {
        if !self.is_founding_news || span.zone != *cx.members.my_zone() {
            return false;
        }

        nodes
            .iter()
            .all(|node| cx.members.is_connected(&node.node_id))
    }

    /// Sends a copy to each connected node of a range, and one to each run of unconnected nodes.
    fn serve_directly(&mut self, members: &Members, nodes: &[&RingPlace], span: &Span) {
        let is_direct = |node: &RingPlace| members.is_direct(&node.node_id);

        let mut lo = span.lo;
        for run in nodes.chunk_by(|a, b| !is_direct(a) && !is_direct(b)) {
            let last = run[run.len() - 1];
            let next = nodes.iter().find(|node| node.hash > last.hash);
            let hi = next.map_or(span.hi, |next| next.hash - 1);

            let range = Span {
                zone: span.zone.clone(),
                lo,
                hi,
            };
            self.add(run[0].node_id.clone(), range);
            lo = hi.saturating_add(1);
        }
    }
}

/// Chooses a random alive member, preferring connected ones.
pub(super) fn choose_relay(
    cx: &mut Context,
    nodes: &[&RingPlace],
    excluded: &[NodeId],
) -> Option<NodeId> {
    // A few draws usually suffice and avoid a full scan.
    for _ in 0..nodes.len().min(DRAWS_MAX) {
        let node = nodes[cx.io.rng.usize(..nodes.len())];
        let is_direct = true;
        if is_candidate(&cx.members, node, excluded, is_direct) {
            return Some(node.node_id.clone());
        }
    }

    for is_direct in [true, false] {
        let candidates: Vec<_> = nodes
            .iter()
            .filter(|node| is_candidate(&cx.members, node, excluded, is_direct))
            .collect();

        if !candidates.is_empty() {
            let index = cx.io.rng.usize(..candidates.len());
            return Some(candidates[index].node_id.clone());
        }
    }

    None
}

/// Whether a member is alive, not excluded, and connected or not as `is_direct` requires.
fn is_candidate(members: &Members, node: &RingPlace, excluded: &[NodeId], is_direct: bool) -> bool {
    if excluded.contains(&node.node_id) {
        return false;
    }

    members
        .get(&node.node_id)
        .is_some_and(|member| member.status == NodeStatus::Alive && member.is_direct() == is_direct)
}

/// Routes greedily through the overlay: to the connected member nearest to the range, if it is
/// nearer than this node, so there are no loops. Otherwise routes to the nearest member inside the
/// range, whose connection is worth keeping.
fn route_greedily(
    cx: &mut Context,
    ring: &[RingPlace],
    span: &Span,
    excluded: &[NodeId],
    to: &mut NodeId,
) {
    let me = cx.members.me();
    if span.zone != me.body.zone {
        return;
    }

    let my_distance = distance_to(span, me.ring_position);
    let vicinity = Span {
        zone: span.zone.clone(),
        lo: span.lo.saturating_sub(my_distance),
        hi: span.hi.saturating_add(my_distance),
    };

    let nearest_relay = candidates_within(ring, &vicinity, excluded)
        .filter(|node| distance_to(span, node.hash) < my_distance)
        .filter(|node| cx.members.can_relay(&node.node_id))
        .min_by_key(|node| distance_to(span, node.hash));
    if let Some(relay) = nearest_relay {
        *to = relay.node_id.clone();
        cx.io.counters.detours += 1;
        return;
    }

    let nearest_inside = candidates_within(ring, span, excluded)
        .filter(|node| is_alive(&cx.members, &node.node_id))
        .min_by_key(|node| node.hash.abs_diff(me.ring_position));
    if let Some(node) = nearest_inside {
        *to = node.node_id.clone();
    }
}

/// The distance from a hash to the nearer end of a range, or zero inside the range.
fn distance_to(span: &Span, hash: u64) -> u64 {
    let below = span.lo.saturating_sub(hash);
    let above = hash.saturating_sub(span.hi);
    below.max(above)
}

fn candidates_within<'a>(
    ring: &'a [RingPlace],
    span: &Span,
    excluded: &[NodeId],
) -> impl Iterator<Item = &'a RingPlace> {
    members::within(ring, span)
        .iter()
        .filter(|node| !excluded.contains(&node.node_id))
}

pub(super) fn is_alive(members: &Members, id: &NodeId) -> bool {
    members
        .get(id)
        .is_some_and(|member| member.status == NodeStatus::Alive)
}

/// The members of a range's zone, outside the range, that can relay.
fn relays_outside<'a>(
    members: &'a Members,
    ring: &[RingPlace],
    span: &Span,
    excluded: &[NodeId],
) -> Vec<&'a Member> {
    let inside = members::range_within(ring, span);
    let outside = ring[..inside.start].iter().chain(&ring[inside.end..]);

    outside
        .filter(|node| node.zone == span.zone && !excluded.contains(&node.node_id))
        .filter_map(|node| members.get(&node.node_id))
        .filter(|member| member.can_relay())
        .collect()
}

/// Replaces an unconnected relay with a connected member outside the range, since a lost handshake
/// costs a second.
pub(super) fn avoid_dial(
    cx: &mut Context,
    ring: &[RingPlace],
    span: &Span,
    excluded: &[NodeId],
    to: &mut NodeId,
    may_detour: bool,
) {
    if cx.members.can_relay(to) {
        return;
    }

    if !cx.is_meshed() {
        route_greedily(cx, ring, span, excluded, to);
        return;
    }

    // Only a node inside its own range may detour, which prevents loops.
    if !may_detour {
        return;
    }

    let candidates = relays_outside(&cx.members, ring, span, excluded);
    if let Some(member) = cx.io.rng.choice(candidates) {
        cx.io.counters.detours += 1;
        *to = member.body.node_id.clone();
    }
}
