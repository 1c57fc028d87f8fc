//! Picks random alive members for indirect pings, gossip and push-pull.

use std::{collections::BTreeSet, ops::Range};

use fastrand::Rng;

use crate::proto::{Context, Members, RingPlace};
use crate::{NodeId, NodeStatus};

/// The number of random draws per requested member before falling back to a full scan.
const DRAWS_PER_MEMBER: usize = 4;
/// For a target in a remote zone, one in this many helpers comes from outside that zone.
const OUTSIDE_HELPER_DIVISOR: usize = 3;

impl Members {
    /// Picks up to `count` random alive members; only connected ones, if there are any.
    pub(in crate::proto) fn pick_alive(
        &mut self,
        rng: &mut Rng,
        count: usize,
        except: &BTreeSet<NodeId>,
    ) -> Vec<NodeId> {
        let full_range = 0..self.ring().len();
        self.pick_alive_within(rng, full_range, count, except)
    }

    /// Picks up to `count` random alive members from a part of the ring; only connected ones, if
    /// there are any.
    pub(in crate::proto) fn pick_alive_within(
        &mut self,
        rng: &mut Rng,
        range: Range<usize>,
        count: usize,
        except: &BTreeSet<NodeId>,
    ) -> Vec<NodeId> {
        let full_ring = self.take_ring();
        let places = &full_ring[range];
        let mut picks: Vec<NodeId> = Vec::new();
        let is_new = |picks: &[NodeId], id: &NodeId| !except.contains(id) && !picks.contains(id);

        // A few draws usually suffice and avoid scanning a large ring.
        for _ in 0..places.len().min(DRAWS_PER_MEMBER * count) {
            let id = &places[rng.usize(..places.len())].node_id;
            if picks.len() < count && self.can_relay(id) && is_new(&picks, id) {
                picks.push(id.clone());
            }
        }

        let ids = places.iter().map(|place| &place.node_id);
        if picks.len() < count {
            let candidates = ids
                .clone()
                .filter(|id| self.can_relay(id) && is_new(&picks, id));
            let more_picks = rng.choose_multiple(candidates, count - picks.len());
            picks.extend(more_picks.into_iter().cloned());
        }

        // Members without a direct connection are the last resort.
        if picks.is_empty() && count > 0 {
            let candidates = ids.filter(|id| self.is_alive_unconnected(id) && is_new(&picks, id));
            let more_picks = rng.choose_multiple(candidates, count);
            picks.extend(more_picks.into_iter().cloned());
        }

        self.put_ring(full_ring);
        picks
    }

    fn is_alive_unconnected(&self, id: &NodeId) -> bool {
        let member = self.get(id);
        member.is_some_and(|member| member.status == NodeStatus::Alive && !member.is_direct())
    }
}

impl Context {
    /// Picks helpers for pinging `id`, preferring its ring neighbours, which are connected to it,
    /// then its zone. For a remote zone a third come from elsewhere, since the link to that zone
    /// may be what fails.
    pub(in crate::proto) fn pick_alive_near(&mut self, id: &NodeId, count: usize) -> Vec<NodeId> {
        let ring_len = self.members.ring().len();
        let reach = self.reach();
        let members = &mut self.members;
        let rng = &mut self.io.rng;

        let mut except = BTreeSet::from([id.clone()]);
        let Some(target_place) = members.get(id).map(RingPlace::for_member) else {
            return members.pick_alive_within(rng, 0..ring_len, count, &except);
        };

        let zone_range = members.zone_range(&target_place.zone);
        let is_remote = target_place.zone != *members.my_zone();
        let max_from_zone = if is_remote {
            count - count / OUTSIDE_HELPER_DIVISOR
        } else {
            count
        };

        // Start with the target's ring neighbours, unless every member is connected to it.
        let mut helpers = Vec::new();
        if reach < ring_len {
            let rank = members
                .ring()
                .partition_point(|other| *other < target_place);
            let start = rank.saturating_sub(reach).max(zone_range.start);
            let end = (rank + reach + 1).min(zone_range.end);

            helpers = members.pick_alive_within(rng, start..end, max_from_zone, &except);
            helpers.retain(|helper| members.is_connected(helper));
            except.extend(helpers.iter().cloned());
        }

        if helpers.len() < max_from_zone {
            let missing_count = max_from_zone - helpers.len();
            let picks = members.pick_alive_within(rng, zone_range.clone(), missing_count, &except);
            helpers.extend(picks);
        }

        // Fill up from the larger part of the ring outside that zone.
        let outside_range = if zone_range.start > ring_len - zone_range.end {
            0..zone_range.start
        } else {
            zone_range.end..ring_len
        };
        if helpers.len() < count && !outside_range.is_empty() {
            except.extend(helpers.iter().cloned());

            let missing_count = count - helpers.len();
            let picks = members.pick_alive_within(rng, outside_range, missing_count, &except);
            helpers.extend(picks);
        }

        helpers
    }
}
