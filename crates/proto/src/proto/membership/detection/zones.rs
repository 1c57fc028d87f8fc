//! Picks peers by zone. A member of a remote zone is declared dead only if its *zone peers*, the
//! other members of that zone, confirm it. This has no effect in a single zone.

use std::ops::Range;

use crate::NodeId;
use crate::proto::membership::{links::connections::HASH_MULTIPLIER, table::members};
use crate::proto::{Context, Member, Members, RingPlace};
use crate::wire::path::FAR_RTT_MIN;
use crate::wire::{Accusation, Solicit, Span};

/// The number of periods between probes of a remote zone. It trades traffic between zones for the
/// time to notice a partition.
const REMOTE_PROBE_PERIODS: u64 = 4;
/// The share of push-pull partners drawn from all zones. It trades traffic between zones for the
/// time to repair a loss.
const REMOTE_PERCENT: u8 = 25;

/// A zone's name; nodes without one are a zone of their own.
pub(super) type Zone = Option<String>;

impl Members {
    /// Whether a member is at another site, by its zone or its shortest round trip. The link to it
    /// may have little bandwidth.
    pub(in crate::proto) fn is_far(&self, id: &NodeId) -> bool {
        let Some(member) = self.get(id) else {
            return false;
        };

        let is_remote = member.body.zone != *self.my_zone();
        is_remote || member.rtt().is_some_and(|rtt| rtt.min >= FAR_RTT_MIN)
    }

    pub(in crate::proto) fn my_zone(&self) -> &Zone {
        &self.me().body.zone
    }

    /// The ring indexes of a zone.
    pub(in crate::proto) fn zone_range(&mut self, zone: &Zone) -> Range<usize> {
        let span = Span {
            zone: zone.clone(),
            lo: 0,
            hi: u64::MAX,
        };
        members::range_within(self.ring(), &span)
    }

    /// The ring indexes of the local zone, or the whole ring if this node is alone in its zone.
    pub(in crate::proto) fn local_range(&mut self) -> Range<usize> {
        let local_range = self.zone_range(&self.my_zone().clone());
        if local_range.is_empty() {
            0..self.ring().len()
        } else {
            local_range
        }
    }

    /// Whether the accuser is another member of the accused member's zone.
    pub(in crate::proto) fn is_zone_peer(&self, accuser: &NodeId, member: &Member) -> bool {
        if *accuser == member.body.node_id {
            return false;
        }

        let accuser = self.get(accuser);
        accuser.is_some_and(|accuser| accuser.body.zone == member.body.zone)
    }
}

impl Context {
    /// The ring indexes to draw a push-pull partner from.
    pub(in crate::proto) fn pick_push_pull_range(&mut self) -> Range<usize> {
        let local_range = self.members.local_range();
        let full_range = 0..self.members.ring().len();
        if local_range == full_range {
            return full_range;
        }

        let includes_remote = self.io.rng.u8(..100) < REMOTE_PERCENT;
        if includes_remote {
            full_range
        } else {
            local_range
        }
    }

    /// Picks other members of a member's remote zone, alive before suspect. Empty for the local
    /// zone.
    pub(super) fn pick_zone_peers(&mut self, id: &NodeId, count: usize) -> Vec<NodeId> {
        let Some(member) = self.members.get(id) else {
            return Vec::new();
        };
        if member.body.zone == *self.members.my_zone() {
            return Vec::new();
        }

        let zone = member.body.zone.clone();
        let range = self.members.zone_range(&zone);
        let mut zone_peers: Vec<_> = self.members.ring()[range]
            .iter()
            .map(|place| place.node_id.clone())
            .filter(|peer| peer != id)
            .collect();

        // Alive members come first, and among them the connected ones. The sort is stable, so
        // members of equal rank stay shuffled.
        self.io.rng.shuffle(&mut zone_peers);
        zone_peers.sort_by_key(|id| {
            let member = self.members.get(id)?;
            Some((member.status, !member.is_connected))
        });

        zone_peers.truncate(count);
        zone_peers
    }
}

/// A period in which this node probes outside its zone. The nodes of a zone cover the remote
/// members together.
pub(super) struct RemoteProbeSlot {
    /// The number of slots before this one.
    number: u64,
    /// The ring indexes of the local zone, and this node's rank in it.
    local_range: Range<usize>,
    rank: u64,
}

impl RemoteProbeSlot {
    /// The slot in a period, if the period has one.
    pub(super) fn for_period(members: &mut Members, period: u64) -> Option<Self> {
        let local_range = members.zone_range(&members.my_zone().clone());
        let my_place = RingPlace::for_member(members.me());
        let ring = members.ring();

        // A node that is alone in its zone probes remote members every period anyway.
        let is_alone = local_range.is_empty();
        let is_only_zone = local_range.len() == ring.len();
        if !period.is_multiple_of(REMOTE_PROBE_PERIODS) || is_alone || is_only_zone {
            return None;
        }

        let rank = ring[local_range.clone()].partition_point(|other| *other < my_place) as u64;
        Some(Self {
            number: period / REMOTE_PROBE_PERIODS,
            local_range,
            rank,
        })
    }

    /// The target among the remote members that belong to the overlay.
    pub(super) fn target_among(&self, partners: Vec<NodeId>) -> Option<NodeId> {
        let position = (self.number + self.rank) % partners.len() as u64;
        let index = usize::try_from(position).ok()?;
        partners.into_iter().nth(index)
    }

    /// The target among all remote members.
    pub(super) fn target_in_mesh(&self, members: &mut Members) -> Option<NodeId> {
        let ring = members.ring();
        let local_range = &self.local_range;
        let remote_count = (ring.len() - local_range.len()) as u64;
        // The ring does not include this node.
        let local_count = local_range.len() as u64 + 1;

        // Rotate the pairs, so that a member is not always probed over the same bad path.
        let slot_hash = self.number.wrapping_mul(HASH_MULTIPLIER);
        let rotation = slot_hash >> u32::BITS; // the high half is the better mixed one
        let rank = (self.rank + rotation) % local_count;

        // The zone's probes are numbered consecutively, and go round the remote members.
        let earlier_probes = self.number.wrapping_mul(local_count);
        let sequence = earlier_probes.wrapping_add(rank);
        let remote_index = usize::try_from(sequence % remote_count).ok()?;

        // Skip the local zone's part of the ring.
        let index = if remote_index < local_range.start {
            remote_index
        } else {
            remote_index + local_range.len()
        };
        ring.get(index).map(|place| place.node_id.clone())
    }
}

/// The answer for a remote node that missed a member's death and still waits for a confirmation.
pub(super) fn confirm_for_remote(
    members: &Members,
    requester: &NodeId,
    solicit: &Solicit,
) -> Option<Accusation> {
    if !can_confirm_death(members, requester, solicit) {
        return None;
    }

    Some(Accusation {
        node_id: solicit.node_id.clone(),
        epoch: solicit.epoch,
        incarnation: solicit.incarnation,
        dead: true,
        accuser: members.my_id().clone(),
    })
}

fn can_confirm_death(members: &Members, requester: &NodeId, solicit: &Solicit) -> bool {
    let solicited_version = (solicit.epoch, solicit.incarnation);

    let Some(member) = members.get(&solicit.node_id) else {
        let Some(forgotten) = members.forgotten(&solicit.node_id) else {
            return false;
        };
        return (forgotten.epoch, forgotten.incarnation) >= solicited_version;
    };
    if !member.is_dead_or_closed() || member.claim_version() != solicited_version {
        return false;
    }

    let requester = members.get(requester);
    requester.is_some_and(|requester| requester.body.zone != member.body.zone)
}
