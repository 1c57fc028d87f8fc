//! A node's votes, and the turns of its own candidates.
//!
//! A node that is no voter keeps the same state, to know when to bid. Its grants are not counted.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};

use super::{
    Ballot, Bid, BidStep, LeaseAnswer, LeaseNow, LeaseRequest, NAME_LEN_MAX, NAMES_MAX, PROMISE,
    QUEUE_LEN_MAX, QUIET_TIME, TURN,
};
use crate::NodeId;

/// The time for which a refused claim shows that its sender waits. It covers the longest back-off.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Voter {
    id: NodeId,
    voters: BTreeSet<NodeId>,
    quiet_until: Duration,
    /// An upper bound on the terms of the votes that this node has forgotten.
    term_floor: u64,
    votes: BTreeMap<String, Vote>,
    /// By name, the number of this node's calls that wait for the lease.
    candidates: BTreeMap<String, usize>,
}

/// A voter's state for one name.
#[derive(Default)]
struct Vote {
    highest: u64,
    promise: Option<Promise>,
    /// The last bid that was released. Its other requests may arrive later.
    released_ticket: Option<u64>,
    /// The candidates that are no voters, each with the time of its last refused claim.
    refused: BTreeMap<NodeId, Duration>,
    last_bid: Option<SeenBid>,
}

#[derive(Clone, Copy)]
struct Promise {
    ticket: u64,
    until: Duration,
}

/// The bid that probably holds the lease. It only decides when and how this node bids.
struct SeenBid {
    ticket: u64,
    ends_at: Duration,
    queue: Vec<NodeId>,
    next_term: u64,
}

impl Voter {
    pub fn new(id: NodeId, voters: BTreeSet<NodeId>, started: LeaseNow) -> Self {
        Self {
            id,
            voters,
            quiet_until: started.time + QUIET_TIME,
            term_floor: started.wall_ms,
            votes: BTreeMap::new(),
            candidates: BTreeMap::new(),
        }
    }

    /// Forgets all votes as a new process does, since another may have voted under this id.
    pub fn restart(&mut self, voters: BTreeSet<NodeId>, started: LeaseNow) {
        let candidates = mem::take(&mut self.candidates);
        *self = Self::new(self.id.clone(), voters, started);
        self.candidates = candidates;
    }

    pub const fn voters(&self) -> &BTreeSet<NodeId> {
        &self.voters
    }

    pub fn answer(&mut self, from: &NodeId, request: &LeaseRequest, now: LeaseNow) -> LeaseAnswer {
        if request.voters != self.voters {
            return LeaseAnswer::OtherVoters(self.voters.clone());
        }

        let is_quiet = now.time < self.quiet_until;
        let own_id = self
            .candidates
            .contains_key(&request.name)
            .then(|| self.id.clone());
        let Some(vote) = self.vote_for(&request.name, now.time) else {
            return LeaseAnswer::TooManyNames;
        };

        let is_granted = !is_quiet && vote.allows(request, now);
        if is_granted {
            vote.grant(request, now);
        }
        vote.observe(request, is_granted, now.time);

        // A voter reports its own candidates.
        if request.step == BidStep::Claim && !request.voters.contains(from) {
            vote.refused.remove(from);
            if !is_granted && vote.refused.len() < QUEUE_LEN_MAX {
                vote.refused.insert(from.clone(), now.time);
            }
        }
        vote.refused
            .retain(|_, at| now.time < *at + REFUSAL_TIMEOUT);
        let waiting = vote.refused.keys().cloned().chain(own_id).collect();

        LeaseAnswer::Ballot(Ballot {
            is_granted,
            highest: vote.highest,
            wall_ms: now.wall_ms,
            waiting,
        })
    }

    /// Returns `false` if there is no room for the name.
    pub fn add_candidate(&mut self, name: &str, now: Duration) -> bool {
        let has_room = self.vote_for(name, now).is_some();
        if has_room {
            *self.candidates.entry(name.into()).or_default() += 1;
        }
        has_room
    }

    pub fn remove_candidate(&mut self, name: &str) {
        match self.candidates.get_mut(name) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = self.candidates.remove(name),
        }
    }

    /// The time at which this node should bid, after the alive candidates that are ahead of it.
    /// `round_trip` is `None` for a node that is not alive.
    ///
    /// A node that has seen no bid asks the others once, and then waits for the end of its own
    /// quiet time. The voters of a new cluster would otherwise all bid at the same moment.
    pub fn turn(
        &self,
        name: &str,
        has_bid: bool,
        round_trip: impl Fn(&NodeId) -> Option<Duration>,
    ) -> Duration {
        let (free_at, queue) = match self.last_bid(name) {
            Some(bid) => (bid.ends_at, bid.queue.clone()),
            None if has_bid && self.voters.contains(&self.id) => (self.quiet_until, self.listed()),
            None => return Duration::ZERO,
        };

        let ahead = queue.iter().take_while(|id| **id != self.id);
        let turns = ahead.filter_map(round_trip).map(|time| time.max(TURN));
        free_at + turns.sum::<Duration>()
    }

    /// Prepares a bid of this node, with the term and the queue that it knows.
    pub fn bid(&self, name: &str, ticket: u64) -> Bid {
        let (term, queue) = match self.last_bid(name) {
            Some(bid) => (bid.next_term, bid.queue.clone()),
            None => (self.term_floor.saturating_add(1), self.listed()),
        };

        let request = LeaseRequest {
            step: BidStep::Claim,
            name: name.into(),
            term,
            ticket,
            voters: self.voters.clone(),
            queue: queue.into_iter().filter(|id| *id != self.id).collect(),
            next_term: term.saturating_add(1),
        };
        Bid::new(self.id.clone(), request)
    }

    fn listed(&self) -> Vec<NodeId> {
        self.voters.iter().cloned().collect()
    }

    fn last_bid(&self, name: &str) -> Option<&SeenBid> {
        self.votes.get(name)?.last_bid.as_ref()
    }

    fn vote_for(&mut self, name: &str, now: Duration) -> Option<&mut Vote> {
        if !self.votes.contains_key(name) {
            if self.votes.len() >= NAMES_MAX {
                self.forget_idle_votes(now);
            }
            if self.votes.len() >= NAMES_MAX || name.len() > NAME_LEN_MAX {
                return None;
            }

            let vote = Vote {
                highest: self.term_floor,
                ..Vote::default()
            };
            self.votes.insert(name.into(), vote);
        }
        self.votes.get_mut(name)
    }

    fn forget_idle_votes(&mut self, now: Duration) {
        let is_idle = |name: &String, vote: &mut Vote| {
            let is_held = vote.last_bid.as_ref().is_some_and(|bid| now < bid.ends_at);
            vote.is_free(now) && !is_held && !self.candidates.contains_key(name)
        };

        for (_, vote) in self.votes.extract_if(.., is_idle) {
            self.term_floor = self.term_floor.max(vote.highest);
        }
    }
}

impl Vote {
    fn is_free(&self, now: Duration) -> bool {
        self.promise.is_none_or(|promise| promise.until <= now)
    }

    fn allows(&self, request: &LeaseRequest, now: LeaseNow) -> bool {
        if self.released_ticket == Some(request.ticket) {
            return false;
        }

        let is_own = self.promise.is_some_and(|it| it.ticket == request.ticket);
        let is_term_valid = self.highest < request.term && request.term <= now.wall_ms;
        match request.step {
            BidStep::Claim => self.is_free(now.time) && is_term_valid,
            // A holder's term has passed a majority already.
            BidStep::Renew => self.is_free(now.time) || is_own,
            BidStep::Release => is_own,
        }
    }

    fn grant(&mut self, request: &LeaseRequest, now: LeaseNow) {
        self.highest = self.highest.max(request.term.min(now.wall_ms));

        let promise = Promise {
            ticket: request.ticket,
            until: now.time + PROMISE,
        };
        self.promise = (!request.is_release()).then_some(promise);
    }

    /// Follows the holder even while this node's own vote is not free for it.
    fn observe(&mut self, request: &LeaseRequest, is_granted: bool, now: Duration) {
        let was_released = self.released_ticket == Some(request.ticket);
        let is_last_bid = self.last_bid.as_ref().map(|bid| bid.ticket) == Some(request.ticket);
        if request.is_release() {
            self.released_ticket = Some(request.ticket);
        }

        let ends_at = match request.step {
            BidStep::Claim if is_granted => now + PROMISE,
            BidStep::Renew if !was_released => now + PROMISE,
            // Only a holder's release has a queue. A node that is no voter has missed its claim.
            BidStep::Release if is_last_bid || !request.queue.is_empty() => now,
            _ => return,
        };
        self.last_bid = Some(SeenBid {
            ticket: request.ticket,
            ends_at,
            queue: request.queue.iter().take(QUEUE_LEN_MAX).cloned().collect(),
            next_term: request.next_term,
        });
    }
}
