//! Picks the helpers of an indirect ping. For a member that seems out of reach, the choice is a
//! search for a path.

use std::cmp::Reverse;

use super::{indirect_paths::distinct, overlay};
use crate::NodeId;
use crate::proto::{Context, Members, RingPlace, membership::Swim};

/// The maximum number of members queried when no helper is known. Most may be in this node's own
/// site, where they cannot help.
const SEARCH_HELPERS_MAX: usize = 12;
/// The maximum number of unconnected members dialled in such a search, since each costs a
/// handshake.
const SEARCH_DIALS_MAX: usize = 4;

impl Swim {
    /// Picks the helpers of a probe, and extra helpers, whose nacks say nothing about this node's
    /// health.
    pub(in crate::proto) fn choose_helpers(
        &self,
        cx: &mut Context,
        id: &NodeId,
    ) -> (Vec<NodeId>, Vec<NodeId>) {
        let count = cx.config.ping_req_count;
        let mut nearby_peers = cx.pick_alive_near(id, count);
        if count == 0 {
            return (nearby_peers, Vec::new());
        }
        let Some(target_place) = cx.members.get(id).map(RingPlace::for_member) else {
            return (nearby_peers, Vec::new());
        };

        let known_helpers = self.indirect_paths.helpers_of_any(&cx.members, [id]);

        if !self.seems_out_of_reach(cx, id) {
            let rng = &mut cx.io.rng;
            let third_zone_peers = pick_third_zone_peers(rng, &mut cx.members, &target_place);
            let candidates = known_helpers
                .iter()
                .chain(&third_zone_peers)
                .filter(|peer| *peer != id && !nearby_peers.contains(peer));
            let extra_helpers = distinct(candidates, SEARCH_HELPERS_MAX.saturating_sub(count));

            if nearby_peers.is_empty() {
                return (extra_helpers, Vec::new());
            }
            return (nearby_peers, extra_helpers);
        }

        nearby_peers.retain(|helper| cx.members.is_direct(helper));
        let relays = relays_farthest_first(&cx.members).filter(|peer| *peer != id);
        let known_helpers = known_helpers.iter().filter(|peer| *peer != id);

        let path_helper = self.indirect_paths.helpers_of(&cx.members, id).next();
        let has_path = path_helper.is_some();
        if has_path {
            let helpers = distinct(known_helpers.chain(relays), count);
            return (helpers, Vec::new());
        }

        // No path is known, so search for one.
        let candidates = known_helpers.chain(&nearby_peers).chain(relays);
        let mut helpers = distinct(candidates, SEARCH_HELPERS_MAX.max(count));
        let mut extra_helpers = helpers.split_off(count.min(helpers.len()));

        for partner in unconnected_partners_of(cx, &target_place) {
            cx.dial(&partner);
            extra_helpers.push(partner);
        }

        (helpers, extra_helpers)
    }

    /// Whether there is evidence that the direct path is broken. A member that falls silent must
    /// not qualify immediately, or every prober would query a malicious peer, which could then hide
    /// any death.
    fn seems_out_of_reach(&self, cx: &Context, id: &NodeId) -> bool {
        let Some(member) = cx.members.get(id) else {
            return false;
        };
        if member.is_indirect || member.missed_direct_ping || member.is_alive_but_unreached() {
            return true;
        }

        // The member should be connected, but has never been heard from.
        member.last_heard.is_none() && !member.is_connected && self.overlay.includes(cx, id)
    }
}

/// The members that can relay, with the likeliest hubs first. A hub is in another zone, or at least
/// farther away than the members of this node's site.
fn relays_farthest_first(members: &Members) -> impl Iterator<Item = &NodeId> {
    let my_zone = members.my_zone();
    let mut relays: Vec<_> = members
        .others()
        .filter(|(_, member)| member.can_relay())
        .collect();

    relays.sort_by_key(|(_, member)| {
        let is_local = member.body.zone == *my_zone;
        let min_rtt = member.rtt().map(|rtt| rtt.min);
        (is_local, Reverse(min_rtt))
    });

    relays.into_iter().map(|(id, _)| id)
}

/// Picks a connected member of each zone except this node's and the remote target's. Without these
/// helpers, a failed link between two sites causes suspicions although a third site reaches both.
fn pick_third_zone_peers(
    rng: &mut fastrand::Rng,
    members: &mut Members,
    target_place: &RingPlace,
) -> Vec<NodeId> {
    if target_place.zone == members.me().body.zone {
        return Vec::new();
    }

    let full_ring = members.take_ring();
    let mut peers = Vec::new();
    for zone_places in full_ring.chunk_by(|a, b| a.zone == b.zone) {
        let zone = &zone_places[0].zone;
        if *zone == target_place.zone || zone == members.my_zone() {
            continue;
        }

        let relays: Vec<_> = zone_places
            .iter()
            .filter(|other| members.can_relay(&other.node_id))
            .collect();
        if let Some(relay) = rng.choice(relays) {
            peers.push(relay.node_id.clone());
        }
    }

    members.put_ring(full_ring);
    peers
}

/// The members to which a remote target keeps connections in the overlay, and to which this node
/// has none. If the target is behind NAT, no others reach it.
fn unconnected_partners_of(cx: &mut Context, target_place: &RingPlace) -> Vec<NodeId> {
    if cx.is_meshed() {
        return Vec::new();
    }

    let ring = cx.members.take_ring();
    let members = &cx.members;
    let can_relay = |other: &RingPlace| members.can_relay(&other.node_id);

    let mut partners: Vec<_> = ring
        .chunk_by(|a, b| a.zone == b.zone)
        .filter(|zone| zone[0].zone != target_place.zone && zone.iter().any(can_relay))
        .flat_map(|zone| {
            overlay::places_around(zone, target_place.hash, overlay::PARTNERS_PER_ZONE)
        })
        .collect();

    partners.retain(|partner| {
        let member = members.get(&partner.node_id);
        member.is_some_and(|member| !member.is_connected && !member.is_indirect)
    });

    // Members of other zones come first.
    partners.sort_by_key(|partner| partner.zone == *members.my_zone());

    let partner_ids = partners.into_iter().map(|partner| &partner.node_id);
    let partner_ids = distinct(partner_ids, SEARCH_DIALS_MAX);

    cx.members.put_ring(ring);
    partner_ids
}
