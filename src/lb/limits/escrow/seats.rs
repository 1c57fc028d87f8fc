//! Divides every limit into home shares.
//!
//! A node with `Limits` publishes a *seat*; members without one own nothing. The fair share is one
//! over the live seats.
//!
//! Strict shares must add up while views of the membership differ, so a seat states the share that
//! its node wants, and a digest of the live shares that the node has seen. A node lowers the share
//! that it holds at once. It raises it only if all stated shares fit in the limit and all live
//! seats show its own digest, and then only after a delay in which the last owner's loans end. The
//! share of a dead node stays reserved, since it may be alive behind a partition.

use std::{collections::BTreeSet, hash::Hasher as _, time::Duration};

use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use super::{message::NodeNumber, terms::TERM_MIN};
use crate::lb::{limits::rate::LimitMode, live_nodes::Moment};

/// The share that is a whole limit. Shares are integers so that their sum is exact.
const WHOLE: u64 = 1 << 52;
/// The delay of a raise: a term for old loans to end, and a second in which the share's bucket
/// would have filled.
const RAISE_DELAY: Duration = TERM_MIN.saturating_add(Duration::from_secs(1));
/// The time for which a new node assumes that live members have seats that it has not seen yet.
const DISCOVERY: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Seat {
    #[serde(rename = "party")]
    pub(crate) node: NodeNumber,
    #[serde(rename = "claim")]
    share: u64,
    /// The digest of the live shares; `None` while the shares exceed the limit.
    seen: Option<u64>,
}

/// The other members as one node sees them, without those that have left.
#[derive(Clone, Debug, Default)]
pub(crate) struct Roster {
    pub(crate) live: Vec<Seat>,
    /// The seats of members that are dead or unreachable.
    pub(crate) silent: Vec<Seat>,
    /// The number of all members, including this node.
    pub(crate) members: usize,
    /// The number of live members that have no seat and are no onlookers.
    pub(crate) unseated: usize,
    /// Whether the node runs and has its peers' records.
    pub(crate) is_synced: bool,
}

/// A node's home shares and its peers.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Division {
    pub(super) me: NodeNumber,
    pub(super) live: BTreeSet<NodeNumber>,
    pub(super) silent: BTreeSet<NodeNumber>,
    fair: f64,
    strict: f64,
}

impl Division {
    pub(super) const fn home(&self, mode: LimitMode) -> f64 {
        match mode {
            LimitMode::Fair => self.fair,
            LimitMode::Strict => self.strict,
        }
    }

    /// Whether a peer's open leases count against a limit.
    pub(super) fn counts(&self, node: NodeNumber, mode: LimitMode) -> bool {
        self.live.contains(&node) || (mode == LimitMode::Strict && self.silent.contains(&node))
    }
}

/// This node's seat and strict share.
#[derive(Debug, Default)]
pub(crate) struct Seating {
    seat: Seat,
    held: u64,
    /// An agreed share, and the time from which it may be used.
    raise: Option<(u64, Moment)>,
    synced_at: Option<Moment>,
    discovery_ends: Option<Moment>,
    has_had_company: bool,
}

impl Seating {
    pub(crate) fn new(node: NodeNumber) -> Self {
        Self {
            seat: Seat {
                node,
                ..Seat::default()
            },
            ..Self::default()
        }
    }

    /// The seat to publish, once the latest division is in force.
    pub(crate) const fn seat(&self) -> Seat {
        self.seat
    }

    /// Whether the node has all of the share that its seat states.
    pub(crate) const fn is_ready(&self) -> bool {
        self.held > 0 && self.held == self.seat.share && self.discovery_ends.is_none()
    }

    /// Whether the node is synced, and expects no further seats of live members.
    pub(crate) const fn knows_all_seats(&self) -> bool {
        self.synced_at.is_some() && self.discovery_ends.is_none()
    }

    pub(crate) fn next_timeout(&self) -> Option<Moment> {
        self.raise
            .map(|(_, at)| at)
            .into_iter()
            .chain(self.discovery_ends)
            .min()
    }

    pub(crate) fn update(&mut self, claims: &Roster, now: Moment) -> Division {
        self.synced_at = claims.is_synced.then(|| self.synced_at.unwrap_or(now));
        self.discovery_ends = match self.synced_at {
            Some(at) if claims.unseated > 0 && now < at + DISCOVERY => Some(at + DISCOVERY),
            _ => None,
        };
        self.has_had_company |= claims.members > 1;
        let assumed = if self.discovery_ends.is_some() || !claims.is_synced {
            claims.unseated
        } else {
            0
        };
        let live = (1 + claims.live.len() + assumed) as u64;

        let unreserved = WHOLE.saturating_sub(shares(&claims.silent));
        let equal = WHOLE / (live + claims.silent.len() as u64);
        self.seat.share = if claims.is_synced {
            equal.min(unreserved / live)
        } else {
            0
        };
        let fits = shares(&claims.live).saturating_add(self.seat.share) <= unreserved;
        self.seat.seen = fits.then(|| digest(claims.live.iter().chain([&self.seat])));
        let is_agreed =
            fits && assumed == 0 && claims.live.iter().all(|claim| claim.seen == self.seat.seen);
        self.follow_share(is_agreed, now);

        let numbers = |claims: &[Seat]| claims.iter().map(|claim| claim.node).collect();
        Division {
            me: self.seat.node,
            live: numbers(&claims.live),
            silent: numbers(&claims.silent),
            fair: 1.0 / live as f64,
            strict: self.held as f64 / WHOLE as f64,
        }
    }

    fn follow_share(&mut self, is_agreed: bool, now: Moment) {
        let share = self.seat.share;
        if let Some((agreed, raise_at)) = self.raise
            && raise_at <= now
        {
            self.held = agreed;
            self.raise = None;
        }
        self.held = if self.has_had_company {
            self.held.min(share)
        } else {
            share
        };
        self.raise = match self.raise {
            Some((agreed, raise_at)) if agreed.min(share) > self.held => {
                Some((agreed.min(share), raise_at))
            }
            _ if is_agreed && share > self.held => Some((share, now + RAISE_DELAY)),
            _ => None,
        };
    }
}

fn shares(claims: &[Seat]) -> u64 {
    claims
        .iter()
        .fold(0, |sum, claim| sum.saturating_add(claim.share))
}

/// A hash of shares that does not depend on their order.
fn digest<'a>(claims: impl Iterator<Item = &'a Seat>) -> u64 {
    let mut sum = 0_u64;
    for claim in claims {
        let mut hasher = SipHasher13::new();
        hasher.write(&claim.node.to_le_bytes());
        hasher.write(&claim.share.to_le_bytes());
        sum = sum.wrapping_add(hasher.finish());
    }
    sum
}
