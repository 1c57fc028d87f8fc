//! Chooses the keeper and the deputy of each slot, and the share of its strict limits that they may
//! use.
//!
//! A node that starts is a *learner* of the slots that it will hold, and takes its roles once it
//! has been *seeded*: its peers have sent it initial snapshots of those slots' buckets. A node that
//! reaches some peers only through others ranks below those that reach all.
//!
//! A *silent* (dead or unreachable) node may be alive behind a partition, so the keeper and the
//! deputy each own half of a slot's strict limits: one without the other uses half, and a node that
//! was seeded by neither uses nothing. This lasts until the silent node returns or is forgotten, or
//! the fleet again has as many nodes as that node last saw.

use std::cmp::Reverse;

use phalanx_proto::NodeId;
use serde::{Deserialize, Serialize};

use super::hash::hash;
use super::message::{SLOTS, StrictShare};

/// A number that names one run of a node with `Limits`.
pub(crate) type RunId = u64;

/// The part of a node's claim record that concerns keepers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidacy {
    pub is_seeded: bool,
    /// Whether the node reaches some of its peers only through others.
    pub is_remote: bool,
    /// The live nodes with `Limits` that the node sees, including itself.
    pub nodes: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    pub node: NodeId,
    pub run: RunId,
    pub zone: Option<String>,
    pub candidacy: Candidacy,
}

/// The nodes that can keep buckets, as one member sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Candidates {
    /// The live nodes, including this one if it has a share claim.
    pub live: Vec<Candidate>,
    /// The silent nodes that no other node has replaced.
    pub silent: Vec<Candidate>,
    /// Whether the member is synced, and so knows all nodes.
    pub is_complete: bool,
}

impl Candidates {
    pub(super) fn is_silent(&self, run: RunId) -> bool {
        self.silent.iter().any(|candidate| candidate.run == run)
    }

    /// Whether all nodes are live: this member knows them all, and none is silent.
    pub(super) const fn are_all_live(&self) -> bool {
        self.is_complete && self.silent.is_empty()
    }
}

/// The nodes that hold the buckets of one slot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SlotReplicas {
    pub(super) keeper: Option<RunId>,
    pub(super) deputy: Option<RunId>,
    pub(super) learners: Vec<RunId>,
}

impl SlotReplicas {
    /// The nodes that get the keeper's copies.
    pub(super) fn followers(&self) -> impl Iterator<Item = RunId> {
        self.deputy.into_iter().chain(self.learners.iter().copied())
    }

    fn contains(&self, run: RunId) -> bool {
        self.keeper == Some(run) || self.followers().any(|follower| follower == run)
    }

    /// The strict share of the node `local_run` once these replicas have become `next`.
    pub(super) fn share_after(
        &self,
        next: &Self,
        share: StrictShare,
        local_run: RunId,
        candidates: &Candidates,
    ) -> StrictShare {
        let has_lost_partner = [self.keeper, self.deputy]
            .iter()
            .flatten()
            .any(|run| candidates.is_silent(*run));

        // A node loses its share when it stops being a replica. One that was no replica before
        // either keeps a share that a peer has sent it, until all nodes are live.
        let are_all_live = candidates.are_all_live();
        if !next.contains(local_run) {
            let was_replica = self.contains(local_run);
            if was_replica || are_all_live {
                return StrictShare::Nothing;
            }
        }

        if are_all_live {
            StrictShare::Whole
        } else if share == StrictShare::Whole && has_lost_partner {
            StrictShare::Half
        } else {
            share
        }
    }
}

/// A candidate with the hash of its name.
type HashedCandidate<'a> = (u64, &'a Candidate);

/// The candidates, prepared for rendezvous hashing.
pub(crate) struct Ranking<'a> {
    holders: Vec<HashedCandidate<'a>>,
    learners: Vec<HashedCandidate<'a>>,
}

impl<'a> Ranking<'a> {
    pub(crate) fn new(nodes: &'a [Candidate]) -> Self {
        // A fleet whose nodes all start together has nothing to hand over, so all its nodes hold
        // buckets immediately.
        let is_new_fleet = nodes.iter().all(|node| !node.candidacy.is_seeded);
        let (holders, learners) = nodes
            .iter()
            .map(|candidate| (hash(candidate.node.as_str()), candidate))
            .partition(|(_, candidate)| candidate.candidacy.is_seeded || is_new_fleet);
        Self { holders, learners }
    }

    pub(crate) fn keeper(&self, slot: usize) -> Option<&'a Candidate> {
        self.highest_ranked(slot, |_| true)
    }

    /// The holder with the highest rank among the eligible ones.
    pub(super) fn highest_ranked(
        &self,
        slot: usize,
        is_eligible: impl Fn(RunId) -> bool,
    ) -> Option<&'a Candidate> {
        let holders = self.holders.iter().copied();
        let eligible = holders.filter(|(_, candidate)| is_eligible(candidate.run));
        highest_ranked(eligible, slot)
    }

    pub(super) fn replicas(&self, slot: usize) -> SlotReplicas {
        let [keeper, deputy] = keeper_and_deputy(self.holders.iter().copied(), slot);
        let learners = self
            .learners
            .iter()
            .filter(|learner| self.will_be_replica(**learner, slot))
            .map(|(_, candidate)| candidate.run)
            .collect();

        SlotReplicas {
            keeper,
            deputy,
            learners,
        }
    }

    /// Whether a learner will be the slot's keeper or deputy once it is seeded.
    fn will_be_replica(&self, learner: HashedCandidate<'a>, slot: usize) -> bool {
        let (_, candidate) = learner;
        let holders = self.holders.iter().copied().chain([learner]);
        keeper_and_deputy(holders, slot).contains(&Some(candidate.run))
    }
}

fn highest_ranked<'a>(
    nodes: impl Iterator<Item = HashedCandidate<'a>>,
    slot: usize,
) -> Option<&'a Candidate> {
    let highest = nodes.max_by_key(|(node_hash, candidate)| {
        let reaches_all_peers = !candidate.candidacy.is_remote;
        (reaches_all_peers, rank(*node_hash, slot))
    });
    highest.map(|(_, candidate)| candidate)
}

/// The keeper, and its deputy. The deputy is in another zone if there is one, so that the loss of a
/// zone loses no bucket.
fn keeper_and_deputy<'a>(
    nodes: impl Iterator<Item = HashedCandidate<'a>> + Clone,
    slot: usize,
) -> [Option<RunId>; 2] {
    let Some(keeper) = highest_ranked(nodes.clone(), slot) else {
        return [None; 2];
    };

    // Prefer a node that reaches all peers, then another zone, then the higher rank. The run breaks
    // ties.
    let deputy = nodes
        .filter(|(_, candidate)| candidate.run != keeper.run)
        .min_by_key(|(node_hash, candidate)| {
            let is_remote = candidate.candidacy.is_remote;
            let is_in_same_zone = candidate.zone == keeper.zone;
            let rank = rank(*node_hash, slot);
            (is_remote, is_in_same_zone, Reverse(rank), candidate.run)
        });
    [Some(keeper.run), deputy.map(|(_, deputy)| deputy.run)]
}

/// A node's rendezvous rank for a slot. The constants are those of `SplitMix64` (Steele, Lea and
/// Flood, 2014).
const fn rank(node_hash: u64, slot: usize) -> u64 {
    debug_assert!(slot < SLOTS);
    let mixed = node_hash.wrapping_add((slot as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Six seeded nodes, two in each of three zones.
    fn fleet() -> Vec<Candidate> {
        let candidacy = Candidacy {
            is_seeded: true,
            is_remote: false,
            nodes: 6,
        };
        let node = |run| NodeId::new(format!("n{run}")).unwrap();
        (0..6)
            .map(|run| Candidate {
                node: node(run),
                run,
                zone: Some((run % 3).to_string()),
                candidacy,
            })
            .collect()
    }

    #[test]
    fn every_node_keeps_about_its_part_and_its_deputies_are_in_other_zones() {
        let fleet = fleet();
        let mut slot_counts = [0; 6];

        for slot in 0..SLOTS {
            let replicas = Ranking::new(&fleet).replicas(slot);
            let keeper = usize::try_from(replicas.keeper.unwrap()).unwrap();
            let deputy = usize::try_from(replicas.deputy.unwrap()).unwrap();
            assert_ne!(keeper % 3, deputy % 3);
            slot_counts[keeper] += 1;
        }

        let is_balanced = slot_counts.iter().all(|count| (130..210).contains(count));
        assert!(is_balanced, "{slot_counts:?}");
    }

    #[test]
    fn only_the_nodes_of_a_hub_keep_keys_while_there_is_one() {
        let mut fleet = fleet();
        for spoke in &mut fleet[2..] {
            spoke.candidacy.is_remote = true;
        }

        let ranking = Ranking::new(&fleet);
        assert!((0..SLOTS).all(|slot| ranking.keeper(slot).unwrap().run < 2));
        assert!(Ranking::new(&fleet[2..]).keeper(0).is_some());
    }

    #[test]
    fn the_only_node_of_a_hub_has_deputies_in_the_spokes() {
        let mut fleet = fleet();
        for spoke in &mut fleet[1..] {
            spoke.candidacy.is_remote = true;
        }

        let ranking = Ranking::new(&fleet);
        assert!((0..SLOTS).all(|slot| ranking.replicas(slot).deputy.is_some()));
    }

    #[test]
    fn a_candidacy_of_release_0_2_0_is_read() {
        let released = b"\x84\xa9is_seeded\xc3\xa9is_remote\xc2\xa5nodes\x06\xa6format\x02";
        let candidacy = Candidacy {
            is_seeded: true,
            is_remote: false,
            nodes: 6,
        };

        let decoded: Candidacy = rmp_serde::from_slice(released).unwrap();
        assert_eq!(decoded, candidacy);
    }
}
