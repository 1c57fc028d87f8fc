//! Picks peers by zone. A member of a remote zone is declared dead only if its neighbours, the
//! other members of that zone, confirm it. Has no effect in a single zone.

use std::ops::Range;

use crate::NodeId;
use crate::proto::membership::{links::connections::MIX, table::members};
use crate::proto::{Context, Member, Members, RingPlace};
use crate::util::cold::ColdSort as _;
use crate::wire::path::FAR;
use crate::wire::{Accusation, Solicit, Span};

/// A remote zone is also probed once in this many periods. It trades traffic between zones for the
/// time to notice a cut.
const REMOTE_EVERY: u64 = 4;
/// The share of push-pull partners drawn from all zones. It trades traffic between zones for the
/// time to repair a loss.
const REMOTE_PERCENT: u8 = 25;

/// A zone's name; nodes without one are a zone of their own.
pub(super) type Zone = Option<String>;

impl Members {
    /// Whether a member is at another site, by its zone or its shortest round trip. The link to it
    /// may be thin.
    pub(in crate::proto) fn is_far(&self, id: &NodeId) -> bool {
        self.get(id).is_some_and(|member| {
            member.body.zone != *self.my_zone() || member.rtt().is_some_and(|rtt| rtt.least >= FAR)
        })
    }

    pub(in crate::proto) fn my_zone(&self) -> &Zone {
        &self.me().body.zone
    }

    /// The ring indexes of a zone.
    pub(in crate::proto) fn part_of(&mut self, zone: &Zone) -> Range<usize> {
        let span = Span {
            zone: zone.clone(),
            lo: 0,
            hi: u64::MAX,
        };
        members::part_within(self.ring(), &span)
    }

    /// The ring indexes of the local zone, or the whole ring if this node is alone in its zone.
    pub(in crate::proto) fn local_part(&mut self) -> Range<usize> {
        let local_range = self.part_of(&self.my_zone().clone());
        if local_range.is_empty() {
            0..self.ring().len()
        } else {
            local_range
        }
    }

    /// Whether the accuser is in the accused member's zone.
    pub(in crate::proto) fn is_neighbour(&self, accuser: &NodeId, member: &Member) -> bool {
        *accuser != member.body.node_id
            && self
                .get(accuser)
                .is_some_and(|accuser| accuser.body.zone == member.body.zone)
    }
}

impl Context {
    /// The ring indexes to draw a push-pull partner from.
    pub(in crate::proto) fn part_to_compare_with(&mut self) -> Range<usize> {
        let local_range = self.members.local_part();
        let all = 0..self.members.ring().len();
        if local_range == all || self.io.rng.u8(..100) < REMOTE_PERCENT {
            all
        } else {
            local_range
        }
    }

    /// Picks other members of a member's remote zone, alive before suspect. Empty for the local
    /// zone.
    pub(super) fn pick_neighbours(&mut self, id: &NodeId, count: usize) -> Vec<NodeId> {
        let zone = self.members.get(id).map(|member| &member.body.zone);
        let Some(zone) = zone.filter(|zone| *zone != self.members.my_zone()).cloned() else {
            return Vec::new();
        };
        let part = self.members.part_of(&zone);
        let others = self.members.ring()[part]
            .iter()
            .map(|place| place.node_id.clone());
        let mut others: Vec<_> = others.filter(|other| other != id).collect();
        self.io.rng.shuffle(&mut others);
        others.cold_sort_by_key(|id| {
            self.members
                .get(id)
                .map(|member| (member.status, !member.linked))
        });
        others.truncate(count);
        others
    }
}

/// This node's turn to probe outside its zone. A zone's nodes work through the remote members
/// together.
pub(super) struct RemoteTurn {
    number: u64,
    /// The ring indexes of the local zone, and this node's rank in it.
    home: Range<usize>,
    rank: u64,
}

impl RemoteTurn {
    /// The turn in a period, if it has one.
    pub(super) fn of(members: &mut Members, period: u64) -> Option<Self> {
        let local_range = members.part_of(&members.my_zone().clone());
        let me = RingPlace::of(members.me());
        let ring = members.ring();
        if !period.is_multiple_of(REMOTE_EVERY)
            || local_range.is_empty()
            || local_range.len() == ring.len()
        {
            return None; // a node alone in its zone probes remote members every period anyway
        }
        let rank = ring[local_range.clone()].partition_point(|other| *other < me) as u64;
        Some(Self {
            number: period / REMOTE_EVERY,
            home: local_range,
            rank,
        })
    }

    /// The target among the remote members that the overlay keeps.
    pub(super) fn target_among(&self, partners: Vec<NodeId>) -> Option<NodeId> {
        let index = (self.number + self.rank) % partners.len() as u64;
        partners.into_iter().nth(usize::try_from(index).ok()?)
    }

    /// The target among all remote members.
    pub(super) fn target_in_mesh(&self, members: &mut Members) -> Option<NodeId> {
        let ring = members.ring();
        let local_range = &self.home;
        let remote = (ring.len() - local_range.len()) as u64;
        let nodes = local_range.len() as u64 + 1;
        // Rotate the pairs, so that a member is not always judged over the same bad path.
        let rank = (self.rank + (self.number.wrapping_mul(MIX) >> 32)) % nodes;
        let at =
            usize::try_from(self.number.wrapping_mul(nodes).wrapping_add(rank) % remote).ok()?;
        let place = if at < local_range.start {
            at
        } else {
            at + local_range.len()
        };
        ring.get(place).map(|place| place.node_id.clone())
    }
}

/// The answer for a remote node that missed a member's death and still waits for a confirmation.
pub(super) fn confirm_for_remote(
    members: &Members,
    requester: &NodeId,
    solicit: &Solicit,
) -> Option<Accusation> {
    let Solicit {
        node_id,
        epoch,
        incarnation,
    } = solicit;
    let is_remote = |zone: &Zone| {
        members
            .get(requester)
            .is_some_and(|asker| asker.body.zone != *zone)
    };
    let is_gone = match (members.get(node_id), members.forgotten(node_id)) {
        (Some(member), _) => {
            let known = (member.body.epoch, member.body.incarnation);
            member.is_gone_unsigned()
                && known == (*epoch, *incarnation)
                && is_remote(&member.body.zone)
        }
        (None, Some(forgotten)) => {
            (forgotten.epoch, forgotten.incarnation) >= (*epoch, *incarnation)
        }
        (None, None) => false,
    };
    is_gone.then(|| Accusation {
        node_id: node_id.clone(),
        epoch: *epoch,
        incarnation: *incarnation,
        dead: true,
        accuser: members.my_id().clone(),
    })
}
