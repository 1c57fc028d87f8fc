//! Follows the membership: the replicas of each slot, the seeds that they need, and the node that decides its requests.

use std::time::Duration;

use super::KeeperProtocol;
use crate::lb::limits::keeper::placement::{Candidates, Ranking, RunId};
use crate::lb::limits::keeper::{peer::KeeperPeer, store::SlotRoute};
use crate::lb::live_nodes::Moment;

impl KeeperProtocol {
    /// Follows the membership, and seeds the nodes that get new roles.
    pub(crate) fn set_candidates(&mut self, me: Option<RunId>, candidates: Candidates, now: Moment) {
        if (me, &candidates) == (self.me, &self.candidates) {
            return;
        }
        let is_new_run = std::mem::replace(&mut self.me, me) != me;
        if is_new_run {
            self.seeded_at = now;
            self.slots.iter_mut().for_each(|slot| (slot.replicas, slot.share) = Default::default());
        }
        self.candidates = candidates;
        let newcomers = self.update_peers(is_new_run, now);
        let (ranking, me) = (Ranking::new(&self.candidates.live), me.unwrap_or_default());
        for (number, slot) in self.slots.iter_mut().enumerate() {
            let (old, new) =
                (std::mem::replace(&mut slot.replicas, ranking.replicas(number)), &slot.replicas);
            slot.share = old.share_after(new, slot.share, me, &self.candidates.vacant);
            let mut seed = |to: RunId, only_empty: bool| {
                if let Some(peer) = self.peers.get_mut(&to) {
                    *peer.seeds.entry(number).or_insert(only_empty) &= only_empty;
                }
            };
            if new.keeper == Some(me) {
                let has_copies = |to: &RunId| old.keeper == new.keeper && old.followers().any(|of| of == *to);
                new.followers().filter(|to| !has_copies(to)).for_each(|to| seed(to, false));
                for to in &newcomers {
                    seed(*to, true);
                }
            } else if let Some(keeper) = new.keeper.filter(|_| new.keeper != old.keeper) {
                seed(keeper, false);
            }
        }
        self.update_routes();
    }

    /// Adds and removes peers, and returns the new peers.
    fn update_peers(&mut self, is_new_run: bool, now: Moment) -> Vec<RunId> {
        let runs =
            self.candidates.live.iter().map(|of| of.run).filter(|run| self.me.is_some_and(|me| me != *run));
        let (mut old, mut newcomers) = (std::mem::take(&mut self.peers), Vec::new());
        for run in runs {
            let kept = if is_new_run { None } else { old.remove(&run) };
            newcomers.extend(kept.is_none().then_some(run));
            self.peers.insert(run, kept.unwrap_or_else(KeeperPeer::new));
        }
        self.retry_elsewhere(old.into_values().flat_map(|peer| peer.requests).collect(), now);
        newcomers
    }

    pub(super) fn update_routes(&mut self) {
        let (ranking, nodes) = (Ranking::new(&self.candidates.live), self.peers.len() + 1);
        let is_alone =
            self.peers.is_empty() && self.candidates.vacant.is_empty() && self.candidates.is_complete;
        for (number, slot) in self.slots.iter_mut().enumerate() {
            let answers = |run| self.peers.get(&run).is_none_or(|peer| !peer.is_down);
            let next = || ranking.first(number, answers).map(|of| of.run).or(self.me);
            let decider =
                slot.replicas.keeper.and_then(|keeper| if answers(keeper) { Some(keeper) } else { next() });
            let has_stood_in = slot.decider == self.me && slot.replicas.keeper != self.me;
            slot.decider = decider;
            let route = match decider.and_then(|run| self.peers.get_mut(&run)) {
                _ if self.me.is_none() => SlotRoute::Closed,
                Some(peer) => {
                    peer.seeds.extend(has_stood_in.then_some((number, false)));
                    SlotRoute::Peer(peer.round_trip())
                }
                None if decider.is_none() => SlotRoute::Peer(Duration::ZERO), // requests wait for the first keeper
                None if is_alone => SlotRoute::Alone,
                None => SlotRoute::Here,
            };
            if std::mem::replace(&mut slot.route, (route, nodes)) != (route, nodes) {
                self.store.set_route(number, route, nodes);
            }
        }
    }
}
