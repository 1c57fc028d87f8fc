//! Picks the helpers of an indirect ping. For a member that seems out of reach, the choice is a
//! search for a path.

use std::cmp::Reverse;

use super::{indirect_paths::distinct, overlay};
use crate::NodeId;
use crate::proto::{Context, Members, RingPlace, membership::Swim};
use crate::util::cold::ColdSort as _;

/// The most members asked when no helper is known. Most may be in this node's own site, and of no
/// use.
const SEARCH_MAX: usize = 12;
/// The most unconnected members dialled in such a search, since each costs a handshake.
const DIALLED_MAX: usize = 4;

impl Swim {
    /// Picks the helpers of a probe, and further members to ask, whose nacks say nothing about this
    /// node's health.
    pub(in crate::proto) fn choose_helpers(
        &self,
        cx: &mut Context,
        id: &NodeId,
    ) -> (Vec<NodeId>, Vec<NodeId>) {
        let count = cx.config.ping_req_count;
        let mut near = cx.some_alive_near(id, count);
        if count == 0 {
            return (near, Vec::new());
        }
        let Some(place) = cx.members.get(id).map(RingPlace::of) else {
            return (near, Vec::new());
        };
        let known = self.indirect.helpers_of_any(&cx.members, [id]);
        if !self.seems_out_of_reach(cx, id) {
            let third = one_of_each_third_zone(&mut cx.io.rng, &mut cx.members, &place);
            let further = known
                .iter()
                .chain(&third)
                .filter(|other| *other != id && !near.contains(other));
            let further = distinct(further, SEARCH_MAX.saturating_sub(count));
            return if near.is_empty() {
                (further, near)
            } else {
                (near, further)
            };
        }
        near.retain(|helper| cx.members.is_direct(helper));
        // A hub is in another zone, or at least farther away than the members of this node's site.
        let my_zone = &cx.members.me().body.zone;
        let mut rest: Vec<_> = cx
            .members
            .others()
            .filter(|(_, member)| member.can_relay())
            .collect();
        rest.cold_sort_by_key(|(_, m)| {
            (
                m.body.zone == *my_zone,
                Reverse(m.rtt().map(|rtt| rtt.least)),
            )
        });
        let rest = rest
            .into_iter()
            .map(|(id, _)| id)
            .filter(|other| *other != id);
        let known = known.iter().filter(|other| *other != id);
        if self.indirect.helpers_of(&cx.members, id).next().is_some() {
            return (distinct(known.chain(rest), count), Vec::new());
        }
        let mut helpers = distinct(known.chain(&near).chain(rest), SEARCH_MAX.max(count));
        let mut further = helpers.split_off(count.min(helpers.len()));
        for partner in unconnected_partners_of(cx, &place) {
            cx.dial(&partner);
            further.push(partner);
        }
        (helpers, further)
    }

    /// Whether there is evidence that the direct path is at fault. A member that falls silent must
    /// not qualify at once, or every prober would ask a liar, which could then hide any death.
    fn seems_out_of_reach(&self, cx: &Context, id: &NodeId) -> bool {
        cx.members.get(id).is_some_and(|member| {
            let is_unmet = member.heard.is_none() && !member.linked && self.overlay.keeps(cx, id);
            member.indirect || member.missed || is_unmet || member.is_alive_but_unreached()
        })
    }
}

/// Picks a connected member of each zone but this node's and that of a remote member.
/// Without these helpers, a cut between two sites causes suspicions although a third reaches both.
fn one_of_each_third_zone(
    rng: &mut fastrand::Rng,
    members: &mut Members,
    place: &RingPlace,
) -> Vec<NodeId> {
    if place.zone == members.me().body.zone {
        return Vec::new();
    }
    let places = members.take_ring();
    let mut chosen = Vec::new();
    for zone in places.chunk_by(|a, b| a.zone == b.zone) {
        if zone[0].zone != place.zone && zone[0].zone != members.me().body.zone {
            let connected: Vec<_> = zone
                .iter()
                .filter(|at| members.can_relay(&at.node_id))
                .collect();
            if let Some(drawn) = rng.choice(connected) {
                chosen.push(drawn.node_id.clone());
            }
        }
    }
    members.put_ring(places);
    chosen
}

/// The unconnected members to which a remote member keeps connections in the overlay. Behind NAT,
/// no others reach it.
fn unconnected_partners_of(cx: &mut Context, place: &RingPlace) -> Vec<NodeId> {
    if cx.is_meshed() {
        return Vec::new();
    }
    let ring = cx.members.take_ring();
    let zones = ring.chunk_by(|a, b| a.zone == b.zone).filter(|zone| {
        zone[0].zone != place.zone && zone.iter().any(|at| cx.members.can_relay(&at.node_id))
    });
    let mut partners: Vec<_> = zones
        .flat_map(|zone| overlay::around(zone, place.hash, 2))
        .collect();
    partners.retain(|at| {
        cx.members
            .get(&at.node_id)
            .is_some_and(|m| !m.linked && !m.indirect)
    });
    partners.cold_sort_by_key(|at| at.zone == cx.members.me().body.zone);
    let partners = distinct(partners.into_iter().map(|at| &at.node_id), DIALLED_MAX);
    cx.members.put_ring(ring);
    partners
}
