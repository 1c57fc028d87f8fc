//! Follows the membership: the replicas of each slot, the initial snapshots that they need, and the
//! node that decides its requests.

use phalanx_proto::util::small_map::SmallMap;

use super::{KeeperProtocol, SlotState};
use crate::lb::limits::keeper::placement::{Candidates, Ranking, RunId, SlotReplicas};
use crate::lb::limits::keeper::{peer::KeeperPeer, store::SlotRoute};
use crate::lb::live_nodes::MonoTime;

impl KeeperProtocol {
    /// Follows the membership, and queues initial snapshots for the nodes that get new roles.
    pub fn set_candidates(
        &mut self,
        local_run: Option<RunId>,
        candidates: Candidates,
        now: MonoTime,
    ) {
        if local_run == self.local_run && candidates == self.candidates {
            return;
        }

        let is_new_run = self.local_run != local_run;
        self.local_run = local_run;
        if is_new_run {
            self.slots.fill(SlotState::default());
        }
        // The timeout for initial snapshots runs only once this run knows all nodes.
        if is_new_run || !self.candidates.is_complete {
            self.last_seeding_at = now;
        }
        self.candidates = candidates;

        let new_peers = self.update_peers(is_new_run, now);
        self.update_replicas(&new_peers);
        self.update_routes();
    }

    /// Adds and removes peers, and returns the new peers.
    fn update_peers(&mut self, is_new_run: bool, now: MonoTime) -> Vec<RunId> {
        let mut old_peers = std::mem::take(&mut self.peers);
        let mut new_peers = Vec::new();
        for candidate in &self.candidates.live {
            let is_peer = self.local_run.is_some_and(|run| run != candidate.run);
            if !is_peer {
                continue;
            }

            let existing_peer = if is_new_run {
                None
            } else {
                old_peers.remove(&candidate.run)
            };
            if existing_peer.is_none() {
                new_peers.push(candidate.run);
            }

            let peer = existing_peer.unwrap_or_else(KeeperPeer::new);
            self.peers.insert(candidate.run, peer);
        }

        let unsent_requests = old_peers.into_values().flat_map(|peer| peer.requests);
        self.reroute_requests(unsent_requests.collect(), now);

        new_peers
    }

    /// Recomputes each slot's replicas, share and half, and queues the initial snapshots that the
    /// change needs.
    fn update_replicas(&mut self, new_peers: &[RunId]) {
        let local_run = self.local_run.unwrap_or_default();
        let candidates = &self.candidates;
        let ranking = Ranking::new(&candidates.live);
        let live_and_silent = [&candidates.live[..], &candidates.silent].concat();
        let full_ranking = Ranking::new(&live_and_silent);

        for (index, slot) in self.slots.iter_mut().enumerate() {
            let old_replicas = std::mem::replace(&mut slot.replicas, ranking.replicas(index));
            let new_replicas = &slot.replicas;
            slot.share = old_replicas.share_after(new_replicas, slot.share, local_run, candidates);

            let is_keeper_silent = full_ranking
                .keeper(index)
                .is_some_and(|keeper| candidates.is_silent(keeper.run));
            // Each side of a partition counts strict keys in its own half: see `SlotState::half`.
            slot.half = if is_keeper_silent { 2 } else { 1 };

            if new_replicas.keeper == Some(local_run) {
                queue_for_new_followers(&mut self.peers, index, &old_replicas, new_replicas);

                // Every new peer learns which buckets are empty, so that it denies their keys too.
                let only_empty = true;
                for to in new_peers {
                    queue_initial_snapshots(&mut self.peers, *to, index, only_empty);
                }
            } else if new_replicas.keeper != old_replicas.keeper
                && let Some(keeper) = new_replicas.keeper
            {
                let only_empty = false;
                queue_initial_snapshots(&mut self.peers, keeper, index, only_empty);
            }
        }
    }

    /// Recomputes each slot's decider and successor, and passes changed routes to the store.
    pub(super) fn update_routes(&mut self) {
        let ranking = Ranking::new(&self.candidates.live);
        let nodes = self.peers.len() + 1;
        let is_alone = self.peers.is_empty() && self.candidates.are_all_live();

        for (index, slot) in self.slots.iter_mut().enumerate() {
            let is_up = |run| self.peers.get(&run).is_none_or(|peer| !peer.is_down);
            let is_keeper = slot.replicas.keeper == self.local_run;
            let was_substitute = slot.decider == self.local_run && !is_keeper;
            let decider = ranking.highest_ranked(index, is_up);
            slot.decider = decider.map(|candidate| candidate.run).or(self.local_run);

            // The successor is the node that would decide without this one, unless that is the
            // deputy.
            let runner_up = if slot.decider == self.local_run {
                ranking.highest_ranked(index, |run| Some(run) != self.local_run && is_up(run))
            } else {
                None
            };
            let successor = runner_up
                .map(|candidate| candidate.run)
                .filter(|run| Some(*run) != slot.replicas.deputy);

            let only_empty = false;
            let has_successor_changed = slot.successor != successor;
            if has_successor_changed
                && let Some(run) = successor
                && let Some(peer) = self.peers.get_mut(&run)
            {
                peer.initial_slots.insert(index, only_empty);
            }
            slot.successor = successor;

            let deciding_peer = slot.decider.and_then(|run| self.peers.get_mut(&run));
            let route = if self.local_run.is_none() {
                SlotRoute::NotRunning
            } else if let Some(peer) = deciding_peer {
                // The new decider needs the buckets that this node has kept for it meanwhile.
                if was_substitute {
                    peer.initial_slots.insert(index, only_empty);
                }
                SlotRoute::Peer(peer.round_trip())
            } else if is_alone {
                SlotRoute::Alone
            } else {
                SlotRoute::Local
            };

            if slot.route != Some((route, nodes)) {
                slot.route = Some((route, nodes));
                self.store.set_route(index, route, nodes);
            }
        }
    }
}

/// Queues a slot's buckets for the followers that have not been getting this keeper's copies.
fn queue_for_new_followers(
    peers: &mut SmallMap<RunId, KeeperPeer>,
    slot: usize,
    old_replicas: &SlotReplicas,
    new_replicas: &SlotReplicas,
) {
    let is_same_keeper = old_replicas.keeper == new_replicas.keeper;
    for to in new_replicas.followers() {
        let has_copies = is_same_keeper && old_replicas.followers().any(|run| run == to);
        if !has_copies {
            let only_empty = false;
            queue_initial_snapshots(peers, to, slot, only_empty);
        }
    }
}

/// Queues initial snapshots of a slot's buckets for a peer: of all, or only of those that are out
/// of tokens. If both are queued, all are sent.
fn queue_initial_snapshots(
    peers: &mut SmallMap<RunId, KeeperPeer>,
    to: RunId,
    slot: usize,
    only_empty: bool,
) {
    if let Some(peer) = peers.get_mut(&to) {
        let is_only_empty = peer.initial_slots.entry(slot).or_insert(only_empty);
        *is_only_empty &= only_empty;
    }
}
