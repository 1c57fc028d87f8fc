//! The rules of a lease that a majority of fixed voters grants. `voter` and `bid` are its two
//! sides.
//!
//! # Why two holders never overlap
//! A holder trusts a round for `HOLD` from before it sent the requests. Each voter of the round's
//! majority refuses all other bids for `PROMISE` from after it received one, even if it restarts.
//! Any other majority contains one of these voters. This assumes that no holder's clock runs at
//! less than `HOLD / PROMISE` of a voter's, and that each voter's id has one running process.
//!
//! # Why terms rise
//! The claims of two holders share a voter. That voter granted them in the order in which they
//! were held, because a holder begins while the promise for its claim lasts. A voter grants only a
//! term above its earlier ones. It grants none above its wall clock, so after a restart the wall
//! clock bounds the terms that it has forgotten. This assumes that a voter does not start with a
//! wall clock below a term that it has granted. The voters' wall clocks need not agree, unless
//! the list changes: a new voter starts from its own clock.

mod bid;
mod voter;

use std::{collections::BTreeSet, time::Duration};

use serde::{Deserialize, Serialize};

pub use self::{
    bid::{Bid, BidObstacle, LeaseEnding},
    voter::Voter,
};
use crate::NodeId;

/// How long a voter refuses other bids. The rest of five seconds is for the successor's claim. All
/// nodes must agree on it, so it is no setting.
const PROMISE: Duration = Duration::from_millis(4_800);
/// How long a voter grants nothing after a start. It covers every promise that it has forgotten.
const QUIET_TIME: Duration = Duration::from_secs(5);
/// How long a holder trusts a round. The rest of the promise covers drift, and the work's last
/// step.
const HOLD: Duration = Duration::from_secs(4);
/// The interval of renewals, and the timeout of a request.
pub const ROUND: Duration = Duration::from_secs(1);
/// How long a candidate waits for each one that is ahead of it, unless their round trip is longer.
const TURN: Duration = Duration::from_millis(100);

pub const NAME_LEN_MAX: usize = 128;
pub const NAMES_MAX: usize = 1_024;
pub const VOTERS_MAX: usize = 15;
/// The number of waiting candidates that get a turn of their own.
const QUEUE_LEN_MAX: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BidStep {
    Claim,
    Renew,
    Release,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LeaseRequest {
    step: BidStep,
    name: String,
    term: u64,
    /// A random number that tells a bid from others of the same node.
    ticket: u64,
    voters: BTreeSet<NodeId>,
    /// The candidates that wait, in the order of their turns. Like `next_term`, it is only a hint.
    queue: Vec<NodeId>,
    /// The term with which a successor should bid.
    next_term: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum LeaseAnswer {
    Ballot(Ballot),
    /// The voter has this other list.
    OtherVoters(BTreeSet<NodeId>),
    TooManyNames,
}

/// A voter's decision. It grants a claim only with a term in `highest + 1..=wall_ms`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Ballot {
    is_granted: bool,
    highest: u64,
    wall_ms: u64,
    /// The candidates that the voter knows of.
    waiting: BTreeSet<NodeId>,
}

/// A reading of a node's clocks.
#[derive(Clone, Copy)]
pub struct LeaseNow {
    /// The time since any fixed moment. It counts a suspend of the host.
    pub time: Duration,
    pub wall_ms: u64,
}

impl LeaseRequest {
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn is_release(&self) -> bool {
        self.step == BidStep::Release
    }
}

#[cfg(test)]
mod tests;
