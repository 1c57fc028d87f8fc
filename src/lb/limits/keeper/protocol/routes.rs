//! Follows the membership: the replicas of each slot, the seeds that they need, and the node that
//! decides its requests.

use super::{KeeperProtocol, SlotState};
use crate::lb::limits::keeper::placement::{Candidates, Ranking, RunId};
use crate::lb::limits::keeper::{peer::KeeperPeer, store::SlotRoute};
use crate::lb::live_nodes::Moment;
use crate::util::small_map::SmallMap;

impl KeeperProtocol {
    /// Follows the membership, and seeds the nodes that get new roles.
    pub(crate) fn set_candidates(
        &mut self,
        local_run: Option<RunId>,
        candidates: Candidates,
        now: Moment,
    ) {
        if (local_run, &candidates) == (self.me, &self.candidates) {
            return;
        }
        let is_new_run = self.me != local_run;
        self.me = local_run;
        if is_new_run {
            self.slots.fill(SlotState::default());
        }
        if is_new_run || !self.candidates.is_complete {
            self.seeded_at = now;
        }
        self.candidates = candidates;
        let newcomers = self.update_peers(is_new_run, now);
        let local_run = local_run.unwrap_or_default();
        let ranking = Ranking::new(&self.candidates.live);
        let all = [&self.candidates.live[..], &self.candidates.vacant].concat();
        let usual = Ranking::new(&all);
        for (number, slot) in self.slots.iter_mut().enumerate() {
            let old = std::mem::replace(&mut slot.replicas, ranking.replicas(number));
            let new = &slot.replicas;
            slot.share = old.share_after(new, slot.share, local_run, &self.candidates);
            let is_keeper_silent = usual
                .keeper(number)
                .is_some_and(|of| self.candidates.is_vacant(of.run));
            slot.half = if is_keeper_silent { 2 } else { 1 };
            if new.keeper == Some(local_run) {
                for to in new.followers() {
                    let has_copies = old.keeper == new.keeper && old.followers().any(|of| of == to);
                    if !has_copies {
                        queue_seed(&mut self.peers, to, number, false);
                    }
                }
                for to in &newcomers {
                    queue_seed(&mut self.peers, *to, number, true);
                }
            } else if new.keeper != old.keeper
                && let Some(keeper) = new.keeper
            {
                queue_seed(&mut self.peers, keeper, number, false);
            }
        }
        self.update_routes();
    }

    /// Adds and removes peers, and returns the new peers.
    fn update_peers(&mut self, is_new_run: bool, now: Moment) -> Vec<RunId> {
        let mut old = std::mem::take(&mut self.peers);
        let mut newcomers = Vec::new();
        for of in self
            .candidates
            .live
            .iter()
            .filter(|of| self.me.is_some_and(|local_run| local_run != of.run))
        {
            let kept = if is_new_run {
                None
            } else {
                old.remove(&of.run)
            };
            if kept.is_none() {
                newcomers.push(of.run);
            }
            self.peers.insert(
                of.run,
                kept.unwrap_or_else(|| KeeperPeer::new(of.knows_halves())),
            );
        }
        self.retry_elsewhere(
            old.into_values().flat_map(|peer| peer.requests).collect(),
            now,
        );
        newcomers
    }

    pub(super) fn update_routes(&mut self) {
        let ranking = Ranking::new(&self.candidates.live);
        let nodes = self.peers.len() + 1;
        let is_alone = self.peers.is_empty() && self.candidates.is_whole();
        for (number, slot) in self.slots.iter_mut().enumerate() {
            let answers = |run| self.peers.get(&run).is_none_or(|peer| !peer.is_down);
            let has_stood_in = slot.decider == self.me && slot.replicas.keeper != self.me;
            slot.decider = ranking.first(number, answers).map(|of| of.run).or(self.me);
            let next = if slot.decider == self.me {
                ranking.first(number, |run| Some(run) != self.me && answers(run))
            } else {
                None
            };
            let heir = next
                .map(|of| of.run)
                .filter(|run| Some(*run) != slot.replicas.deputy);
            if slot.heir != heir
                && let Some(peer) = heir.and_then(|run| self.peers.get_mut(&run))
            {
                peer.seeds.insert(number, false);
            }
            slot.heir = heir;
            let route = match slot.decider.and_then(|run| self.peers.get_mut(&run)) {
                _ if self.me.is_none() => SlotRoute::Closed,
                Some(peer) => {
                    if has_stood_in {
                        peer.seeds.insert(number, false);
                    }
                    SlotRoute::Peer(peer.round_trip())
                }
                None if is_alone => SlotRoute::Alone,
                None => SlotRoute::Here,
            };
            if slot.route != Some((route, nodes)) {
                slot.route = Some((route, nodes));
                self.store.set_route(number, route, nodes);
            }
        }
    }
}

/// Queues a slot's buckets for a peer. A seed with all buckets takes precedence over one with only
/// the empty ones.
fn queue_seed(peers: &mut SmallMap<RunId, KeeperPeer>, to: RunId, slot: usize, only_empty: bool) {
    if let Some(peer) = peers.get_mut(&to) {
        *peer.seeds.entry(slot).or_insert(only_empty) &= only_empty;
    }
}
