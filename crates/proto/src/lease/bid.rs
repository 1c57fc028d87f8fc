//! One attempt to get a lease and to keep it: a round of claims, renewals, and a release.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use super::{Ballot, BidStep, HOLD, LeaseAnswer, LeaseRequest, NAMES_MAX, QUEUE_LEN_MAX};
use crate::NodeId;

pub struct Bid {
    id: NodeId,
    request: LeaseRequest,
    stage: BidStage,
    has_won: bool,
    sent_at: Duration,
    /// The answers to the current round.
    answers: BTreeMap<NodeId, LeaseAnswer>,
}

#[derive(Clone, Copy)]
enum BidStage {
    Claiming,
    Won {
        until: Duration,
    },
    /// The ending is `None` for a bid that never won, and once it has been taken.
    Ended(Option<LeaseEnding>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseEnding {
    Released,
    Lost,
}

/// A reason for a failed claim that does not pass by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BidObstacle {
    OtherVoters(NodeId, BTreeSet<NodeId>),
    TooManyNames(NodeId),
    /// These voters have not answered.
    NoMajority(BTreeSet<NodeId>),
    /// No term suits a majority. The first voter's highest term is not below the second's clock.
    WrongClock(NodeId, NodeId),
}

impl Bid {
    pub(super) const fn new(id: NodeId, request: LeaseRequest) -> Self {
        Self {
            id,
            request,
            stage: BidStage::Claiming,
            has_won: false,
            sent_at: Duration::ZERO,
            answers: BTreeMap::new(),
        }
    }

    pub const fn term(&self) -> u64 {
        self.request.term
    }

    /// Bids with the term that the answers to an earlier bid have shown to suit the voters.
    pub fn learn_from(&mut self, earlier: &Self) {
        self.request.term = earlier.request.next_term;
        self.request.next_term = self.request.term.saturating_add(1);
    }

    /// Returns the request of a new round, and its recipients. Waiting candidates that are no
    /// voters get the holder's requests too, so that they know when to bid.
    pub fn begin_round(
        &mut self,
        step: BidStep,
        now: Duration,
    ) -> (LeaseRequest, BTreeSet<NodeId>) {
        match step {
            BidStep::Claim => {}
            // Rivals that have split the votes would get the same turn again.
            BidStep::Release if !self.has_won => self.request.queue.clear(),
            BidStep::Renew | BidStep::Release => self.update_queue(step),
        }
        self.request.step = step;
        self.sent_at = now;
        self.answers.clear();

        let mut recipients = self.request.voters.clone();
        recipients.insert(self.id.clone());
        if step != BidStep::Claim {
            recipients.extend(self.request.queue.iter().cloned());
        }
        (self.request.clone(), recipients)
    }

    pub fn on_answer(&mut self, from: NodeId, answer: LeaseAnswer, now: Duration) {
        if self.request.is_release() {
            return;
        }
        self.answers.insert(from, answer);
        self.update_next_term();

        // A renewal skips the check of terms, so it must never revive a lost lease.
        let may_win = matches!(self.stage, BidStage::Claiming) || !self.time_left(now).is_zero();
        let grant_count = self.ballots().filter(|(_, it)| it.is_granted).count();
        if may_win && self.is_majority(grant_count) {
            let until = self.sent_at + HOLD;
            self.stage = BidStage::Won { until };
            self.has_won = true;
        }
    }

    /// Whether a majority has granted the claim.
    pub const fn has_won(&self) -> bool {
        self.has_won
    }

    /// Zero unless the lease is held.
    pub const fn time_left(&self, now: Duration) -> Duration {
        match self.stage {
            BidStage::Won { until } => until.saturating_sub(now),
            BidStage::Claiming | BidStage::Ended(_) => Duration::ZERO,
        }
    }

    pub fn end(&mut self, now: Duration) {
        let ending = match self.stage {
            BidStage::Claiming => None,
            BidStage::Won { until } if now < until => Some(LeaseEnding::Released),
            BidStage::Won { .. } => Some(LeaseEnding::Lost),
            BidStage::Ended(ending) => ending,
        };
        self.stage = BidStage::Ended(ending);
    }

    /// Returns once how a lease that was held has ended.
    pub const fn take_ending(&mut self) -> Option<LeaseEnding> {
        match &mut self.stage {
            BidStage::Ended(ending) => ending.take(),
            BidStage::Claiming | BidStage::Won { .. } => None,
        }
    }

    /// Explains a round without a majority. `None` if another bid has the votes, or voters are
    /// quiet.
    pub fn obstacle(&self) -> Option<BidObstacle> {
        if self.is_majority(self.ballots().count()) {
            let suited_count = self.suited_count(self.request.next_term);
            if self.is_majority(suited_count) {
                return None;
            }

            let (ahead, _) = self.ballots().max_by_key(|(_, it)| it.highest)?;
            let (behind, _) = self.ballots().min_by_key(|(_, it)| it.wall_ms)?;
            return Some(BidObstacle::WrongClock(ahead.clone(), behind.clone()));
        }

        let mut silent = BTreeSet::new();
        for id in &self.request.voters {
            match self.answers.get(id) {
                Some(LeaseAnswer::OtherVoters(voters)) => {
                    return Some(BidObstacle::OtherVoters(id.clone(), voters.clone()));
                }
                Some(LeaseAnswer::TooManyNames) => {
                    return Some(BidObstacle::TooManyNames(id.clone()));
                }
                Some(LeaseAnswer::Ballot(_)) => {}
                None => _ = silent.insert(id.clone()),
            }
        }
        Some(BidObstacle::NoMajority(silent))
    }

    pub fn has_majority_among(&self, nodes: &BTreeSet<NodeId>) -> bool {
        self.is_majority(self.request.voters.intersection(nodes).count())
    }

    fn is_majority(&self, count: usize) -> bool {
        count > self.request.voters.len() / 2
    }

    /// The answers of the listed voters.
    fn ballots(&self) -> impl Iterator<Item = (&NodeId, &Ballot)> {
        let voters = self.request.voters.iter();
        voters.filter_map(|id| match self.answers.get(id)? {
            LeaseAnswer::Ballot(ballot) => Some((id, ballot)),
            LeaseAnswer::OtherVoters(_) | LeaseAnswer::TooManyNames => None,
        })
    }

    fn suited_count(&self, term: u64) -> usize {
        let suits = |ballot: &Ballot| ballot.highest < term && term <= ballot.wall_ms;
        self.ballots().filter(|(_, ballot)| suits(ballot)).count()
    }

    /// Finds the least term that suits the most voters, so that one wrong clock blocks nothing.
    fn update_next_term(&mut self) {
        let terms = self.ballots().map(|(_, it)| it.highest.saturating_add(1));
        let best = terms.max_by_key(|term| (self.suited_count(*term), Reverse(*term)));

        if let Some(term) = best
            && self.is_majority(self.suited_count(term))
        {
            self.request.next_term = term;
        }
    }

    /// Lines up the candidates that the last round has reported, in a ring from this node on.
    fn update_queue(&mut self, next_step: BidStep) {
        let mut waiting = BTreeSet::new();
        for answer in self.answers.values() {
            if let LeaseAnswer::Ballot(ballot) = answer {
                waiting.extend(ballot.waiting.iter().filter(|id| **id != self.id).cloned());
            }
        }

        // A release may cut a round short, before some candidates have answered.
        if next_step == BidStep::Release {
            let is_unheard = |id: &&NodeId| !self.answers.contains_key(*id);
            waiting.extend(self.request.queue.iter().filter(is_unheard).cloned());
        }

        let mut queue = Vec::from_iter(waiting);
        let before_count = queue.partition_point(|id| *id < self.id);
        queue.rotate_left(before_count);
        queue.truncate(QUEUE_LEN_MAX);
        self.request.queue = queue;
    }
}

impl BidObstacle {
    /// The step that helps.
    pub const fn advice(&self) -> &'static str {
        match self {
            Self::OtherVoters(..) => "pass the same list to `Voters::attach` on every node",
            Self::TooManyNames(_) => "use fewer leases at a time",
            Self::NoMajority(_) => {
                "start these nodes, check the network, and call `Voters::attach` on each; \
                 release 0.2.0 does not vote"
            }
            Self::WrongClock(..) => {
                "correct the wall clocks, and restart a voter whose clock was ahead"
            }
        }
    }
}

impl fmt::Display for BidObstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list =
            |ids: &BTreeSet<NodeId>| Vec::from_iter(ids.iter().map(NodeId::as_str)).join(", ");

        match self {
            Self::OtherVoters(id, voters) => write!(f, "{id} has another list: {}", list(voters)),
            Self::TooManyNames(id) => write!(f, "{id} has {NAMES_MAX} other leases"),
            Self::NoMajority(silent) => write!(f, "no majority; no answer from {}", list(silent)),
            Self::WrongClock(ahead, behind) => {
                write!(
                    f,
                    "a wrong clock: the terms of {ahead} are ahead of the clock of {behind}"
                )
            }
        }
    }
}
