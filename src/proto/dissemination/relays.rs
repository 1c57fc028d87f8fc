//! Splits the ring into ranges and chooses a relay for each.

use std::sync::Arc;

use super::{BATCH_LEN, Batch};
use crate::{
    NodeId, NodeStatus,
    proto::{
        Now, Protocol,
        membership::table::{
            mass_start::is_settling,
            members::{self, Member, Members, RingPlace},
        },
    },
    wire::message::Span,
};

/// The fanout. For the same bytes, 8 needs fewer levels than 4 and so has fewer chances of loss.
const FAN: usize = 8;
/// Random draws before falling back to a full scan.
const DRAWS: usize = 4;
/// The largest range served directly when all its possible relays have just started.
const DIRECT_MAX: usize = 2 * FAN;
/// The largest batch of records that is copied to each member that has just started.
const COPIED_LEN_MAX: usize = 8 * 1024;

impl Protocol {
    /// Splits `span` among relays; without a span, the whole ring, zone by zone.
    pub(super) fn delegate(
        &mut self,
        batch: &Arc<Batch>,
        span: Option<&Span>,
        from: Option<&NodeId>,
        now: Now,
    ) {
        let ring = self.members.take_ring();
        let mut handed = Vec::new();
        if let Some(span) = span {
            if (span.lo, span.hi) == (0, u64::MAX) && span.zone != *self.my_zone() {
                // This node is the origin's helper, and one copy crosses from here too.
                let nodes: Vec<_> = members::within(&ring, span).iter().collect();
                self.assign(&nodes, span.clone(), batch, &mut handed, now);
            } else {
                self.split(&ring, span, batch, from, &mut handed, now);
            }
        } else {
            self.remember_own(batch, now);
            let my_zone = self.members.me().body.zone.clone();
            for zone in ring.chunk_by(|a, b| a.zone == b.zone) {
                if self.is_zone_lost(&zone[0].zone) {
                    continue; // push-pull catches the zone up when it returns
                }
                let whole = Span { zone: zone[0].zone.clone(), lo: 0, hi: u64::MAX };
                if whole.zone == my_zone {
                    match self.hub().filter(|_| batch.is_worth_copying(COPIED_LEN_MAX)) {
                        Some(hub) => handed.push((hub.clone(), whole, false)),
                        None => self.split(zone, &whole, batch, from, &mut handed, now),
                    }
                } else {
                    // One copy crosses to each other zone.
                    let nodes: Vec<_> = zone.iter().collect();
                    self.assign(&nodes, whole, batch, &mut handed, now);
                }
            }
        }
        if self.has_indirect_paths() {
            self.route_through_helpers(&ring, batch, &mut handed);
        }
        let me = self.members.me();
        let may_detour =
            span.is_none_or(|span| span.zone == me.body.zone && (span.lo..=span.hi).contains(&me.place));
        let except: Vec<_> = [Some(&batch.origin), from].into_iter().flatten().cloned().collect();
        for (to, span, _) in handed.iter_mut().filter(|(.., leaf)| !leaf) {
            self.avoid_dial(&ring, span, &except, to, may_detour, now);
        }
        // Members that still await their first dial catch up by push-pull. But in a small cluster, a few handshakes
        // cost less than a write that stays at its writer for a second. A node that leaves has no later chance.
        let dials_now = batch.has_local_writes && ring.len() <= FAN || self.members.me().body.left;
        self.members.put_ring(ring);
        if !dials_now && self.is_meshed() {
            handed.retain(|(to, ..)| !self.is_awaited(to, now));
        }
        for (to, span, leaf) in handed {
            self.hand_off(batch, to, span, leaf, may_detour, now);
        }
    }

    /// Replaces an unconnected relay with a connected member outside the range, since a lost handshake costs a second.
    pub(super) fn avoid_dial(
        &mut self,
        ring: &[RingPlace],
        span: &Span,
        except: &[NodeId],
        to: &mut NodeId,
        may_detour: bool,
        now: Now,
    ) {
        if self.can_relay(to) {
            return;
        }
        if !self.is_meshed() {
            self.approach(ring, span, except, to);
        }
        if may_detour
            && (self.is_meshed() || self.is_new_relay(self.members.me(), now))
            && !self.can_relay(to)
        {
            self.detour(ring, span, except, to, now);
        }
    }

    fn can_relay(&self, id: &NodeId) -> bool {
        self.members.get(id).is_some_and(Member::can_relay)
    }

    /// Routes greedily through the overlay: to the connected member nearest to the range, if it is nearer than this
    /// node, so there are no loops. Failing that, to the range's nearest member, whose connection is worth keeping.
    fn approach(&mut self, ring: &[RingPlace], span: &Span, except: &[NodeId], to: &mut NodeId) {
        let me = self.members.me();
        if span.zone != me.body.zone {
            return;
        }
        let distance = |hash: u64| span.lo.saturating_sub(hash).max(hash.saturating_sub(span.hi));
        let mine = distance(me.place);
        let around = Span {
            zone: span.zone.clone(),
            lo: span.lo.saturating_sub(mine),
            hi: span.hi.saturating_add(mine),
        };
        let untried = |span| members::within(ring, span).iter().filter(|at| !except.contains(&at.node_id));
        let nearer = untried(&around).filter(|at| distance(at.hash) < mine && self.can_relay(&at.node_id));
        let is_alive =
            |at: &&RingPlace| self.members.get(&at.node_id).is_some_and(|m| m.status == NodeStatus::Alive);
        if let Some(nearest) = nearer.min_by_key(|at| distance(at.hash)) {
            *to = nearest.node_id.clone();
            self.io.counters.detours += 1;
        } else if let Some(first) = untried(span).filter(is_alive).min_by_key(|at| at.hash.abs_diff(me.place))
        {
            *to = first.node_id.clone();
        }
    }

    /// Picks any connected member, which is better connected than this node. Only a node inside its own range may
    /// detour, which prevents loops.
    fn detour(&mut self, ring: &[RingPlace], span: &Span, except: &[NodeId], to: &mut NodeId, now: Now) {
        let linked = |id: &NodeId| self.members.get(id).filter(|member| member.can_relay());
        let part = members::part_within(ring, span);
        let (before, after) = (&ring[..part.start], &ring[part.end..]);
        let near: Vec<_> = before
            .iter()
            .chain(after)
            .filter(|at| at.zone == span.zone && !except.contains(&at.node_id))
            .filter_map(|at| linked(&at.node_id))
            .collect();
        let settled: Vec<_> = near.iter().filter(|member| !self.is_new_relay(member, now)).collect();
        let first = self.entrance();
        let chosen = match settled.len() {
            0 => near.iter().find(|member| Some(&member.body.node_id) == first).or(near.first()),
            count => Some(settled[self.io.rng.usize(..count)]),
        };
        if let Some(id) = chosen.map(|member| member.body.node_id.clone()) {
            self.io.counters.detours += 1;
            *to = id;
        }
    }

    /// Cuts a range of one zone into about `FAN` ranges, and finds a relay for each.
    fn split(
        &mut self,
        ring: &[RingPlace],
        span: &Span,
        batch: &Batch,
        from: Option<&NodeId>,
        handed: &mut Vec<(NodeId, Span, bool)>,
        now: Now,
    ) {
        let nodes: Vec<_> = members::within(ring, span)
            .iter()
            .filter(|at| at.node_id != batch.origin && Some(&at.node_id) != from)
            .collect();
        if nodes.is_empty() {
            return;
        }
        // Ranges must exclude nodes that have the batch, or a relay with a different view would send it back.
        let mut holes: Vec<_> = [Some(&self.me), Some(&batch.origin), from]
            .into_iter()
            .flatten()
            .map(|id| self.members.place_of(id))
            .collect();
        holes.sort_unstable();
        let size = nodes.len().div_ceil(FAN);
        let mut lo = span.lo;
        let mut at = 0;
        while at < nodes.len() {
            let first = nodes[at].hash;
            if let Some(hole) = holes.iter().rev().find(|hole| **hole < first) {
                lo = lo.max(hole.saturating_add(1));
            }
            let hole = holes.iter().find(|hole| **hole > first).copied();
            let stretch = &nodes[at..nodes.partition_point(|node| hole.is_none_or(|hole| node.hash < hole))];
            let end = at + self.first_range_len(stretch, size, batch, now);
            // Extend to the next range, to cover members that this node does not know.
            let next = nodes.get(end).map_or(span.hi, |next| next.hash.saturating_sub(1).min(span.hi));
            let hi = hole.map_or(next, |hole| next.min(hole - 1)).max(nodes[end - 1].hash);
            self.assign(&nodes[at..end], Span { zone: span.zone.clone(), lo, hi }, batch, handed, now);
            lo = hi.saturating_add(1);
            at = end;
        }
    }

    /// The length of the first range in a stretch of the ring, ideally `size`. In the overlay it ends halfway between
    /// two connected members, so that every range has one. A member that has just started relays as little as possible.
    fn first_range_len(&self, stretch: &[&RingPlace], size: usize, batch: &Batch, now: Now) -> usize {
        if self.is_meshed() {
            return size.min(stretch.len());
        }
        let mut relays = (0..stretch.len()).filter(|at| self.can_relay(&stretch[*at].node_id));
        let Some(mut last) = relays.next() else { return stretch.len() };
        let is_new =
            self.members.get(&stretch[last].node_id).is_some_and(|member| self.is_new_relay(member, now));
        let size = if is_new && batch.is_worth_copying(COPIED_LEN_MAX) { 1 } else { size };
        for next in relays {
            if next >= size {
                return last.midpoint(next) + 1;
            }
            last = next;
        }
        stretch.len()
    }

    /// Assigns a range to a relay, or to two if the batch is urgent. Suspects get copies but never relay.
    fn assign(
        &mut self,
        nodes: &[&RingPlace],
        span: Span,
        batch: &Batch,
        handed: &mut Vec<(NodeId, Span, bool)>,
        now: Now,
    ) {
        match self.choose_relay(nodes, &[], now) {
            Some(relay) if self.is_reached_better_without(&relay, nodes.len(), batch, now) => {
                self.serve_directly(nodes, &span, handed);
            }
            Some(relay) => {
                if batch.urgent
                    && let Some(second) = self.choose_relay(nodes, std::slice::from_ref(&relay), now)
                    && (self.is_meshed() || self.can_relay(&second))
                {
                    handed.push((second, span.clone(), false));
                }
                handed.push((relay, span, false));
            }
            None => handed.extend(nodes.iter().map(|node| {
                let only = Span { zone: span.zone.clone(), lo: node.hash, hi: node.hash };
                (node.node_id.clone(), only, true)
            })),
        }
    }

    /// Whether to serve a range directly: its relay would hand parts back, or has just started and would have to dial.
    fn is_reached_better_without(&self, relay: &NodeId, nodes: usize, batch: &Batch, now: Now) -> bool {
        if nodes > 1 && self.needs_help(relay, now) && self.is_meshed() {
            return true;
        }
        let settling =
            self.members.get(relay).is_some_and(|member| member.linked && is_settling(member, now));
        settling && self.is_meshed() && (2..=DIRECT_MAX).contains(&nodes) && batch.is_worth_copying(BATCH_LEN)
    }

    /// Sends a copy to each connected node of a range, and one to each run of unconnected nodes.
    fn serve_directly(&self, nodes: &[&RingPlace], span: &Span, handed: &mut Vec<(NodeId, Span, bool)>) {
        let linked = |place: &RingPlace| self.members.is_direct(&place.node_id);
        let mut lo = span.lo;
        for part in nodes.chunk_by(|a, b| !linked(a) && !linked(b)) {
            let last = part[part.len() - 1];
            let next = nodes.iter().find(|node| node.hash > last.hash);
            let hi = next.map_or(span.hi, |next| next.hash - 1);
            handed.push((part[0].node_id.clone(), Span { zone: span.zone.clone(), lo, hi }, false));
            lo = hi.saturating_add(1);
        }
    }

    /// Chooses a random alive member, preferring connected ones, and among them those that have not just started.
    pub(super) fn choose_relay(
        &mut self,
        nodes: &[&RingPlace],
        except: &[NodeId],
        now: Now,
    ) -> Option<NodeId> {
        let fits = |members: &Members, place: &RingPlace, linked: bool, settling: bool| {
            !except.contains(&place.node_id)
                && members.get(&place.node_id).is_some_and(|member| {
                    member.status == NodeStatus::Alive
                        && member.is_direct() == linked
                        && (settling || !is_settling(member, now))
                })
        };
        // A few draws usually suffice and avoid a full scan.
        for _ in 0..nodes.len().min(DRAWS) {
            let drawn = nodes[self.io.rng.usize(..nodes.len())];
            if fits(&self.members, drawn, true, false) {
                return Some(drawn.node_id.clone());
            }
        }
        [(true, false), (true, true), (false, true)].into_iter().find_map(|(linked, settling)| {
            let fits = |place: &&&RingPlace| fits(&self.members, place, linked, settling);
            let among: Vec<_> = nodes.iter().filter(fits).collect();
            (!among.is_empty()).then(|| among[self.io.rng.usize(..among.len())].node_id.clone())
        })
    }
}
