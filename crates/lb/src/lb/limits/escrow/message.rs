//! The messages of a round: a batch of loan requests, and an answer to each.

use std::ops::{Add, Sub};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::lb::limits::rate::Allowance;

/// The maximum number of loan requests in one message.
pub(super) const REQUESTS_MAX: usize = 512;
/// The longest key, in bytes.
pub(crate) const KEY_LEN_MAX: usize = 512;
/// The largest share that counts as a rounding error.
const NEGLIGIBLE_SHARE: f64 = 1e-12;
/// The bound on a peer's numbers, far from overflow.
const AMOUNT_MAX: f64 = 1e40;

/// A random number that names one attached `Limits`, so that a restarted process counts as another
/// node in every loan.
pub(crate) type NodeNumber = u64;

/// Fractions of a bucket's rate and of its size. They differ, since a node with little demand needs
/// capacity for a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct BucketShare {
    pub(super) rate: f64,
    pub(super) size: f64,
}

impl BucketShare {
    pub(super) const ZERO: Self = Self::even(0.0);

    pub(super) const fn even(fraction: f64) -> Self {
        Self {
            rate: fraction,
            size: fraction,
        }
    }

    pub(super) fn zip(self, other: Self, combine: impl Fn(f64, f64) -> f64) -> Self {
        Self {
            rate: combine(self.rate, other.rate),
            size: combine(self.size, other.size),
        }
    }

    pub(super) fn min(self, other: Self) -> Self {
        self.zip(other, f64::min)
    }

    /// The part that exceeds `other`.
    pub(super) fn excess_over(self, other: Self) -> Self {
        (self - other).zip(Self::ZERO, f64::max)
    }

    /// Whether nothing but rounding errors is left.
    pub(super) fn is_zero(self) -> bool {
        self.rate.abs() + self.size.abs() < NEGLIGIBLE_SHARE
    }

    fn is_valid(self) -> bool {
        is_amount(self.rate) && is_amount(self.size)
    }
}

impl Add for BucketShare {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.zip(other, f64::add)
    }
}

impl Sub for BucketShare {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        self.zip(other, f64::sub)
    }
}

/// A node's demand for a key, with its share and its tokens. The default represents a node that
/// does not answer.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Position {
    /// The node's home share: its fraction of the limit, before loans.
    pub(super) home: f64,
    /// The tokens in the node's bucket; negative for a debt.
    pub(super) level: f64,
    /// The smallest capacity that is useful to the node: the cost of a request, or the number of
    /// its open leases.
    pub(super) floor: f64,
    /// The node's demand as a fraction of the rate, or the further leases that it wants.
    pub(super) demand: f64,
    pub(super) urgency: Urgency,
    /// Whether the node keeps its fraction of a token, since it denies requests and will soon have
    /// a whole one.
    pub(super) is_saving: bool,
    /// A number that changes whenever the demand changes by more than chance.
    pub(super) revision: u8,
}

impl Position {
    pub(super) fn is_active(&self) -> bool {
        self.floor > 0.0 || self.demand > 0.0
    }

    /// The tokens that the node would give up for a request that waits.
    pub(super) fn free_tokens(&self) -> f64 {
        if self.is_saving {
            0.0
        } else {
            self.level.max(0.0)
        }
    }

    pub(super) fn debt(&self) -> f64 {
        (-self.level).max(0.0)
    }

    fn is_valid(&self) -> bool {
        let amounts = [self.home, self.level.abs(), self.floor, self.demand];
        self.home <= 1.0 && amounts.into_iter().all(is_amount)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Urgency {
    /// The node serves all its requests.
    #[default]
    Served,
    /// The node has just denied a request.
    Denying,
    /// A request waits for this round.
    Waiting,
}

/// The tokens that a lender is requested to give up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Draw {
    /// Tokens that the lender does not need for its own next request.
    Spare,
    /// Any tokens.
    Any,
    /// The lender's part of bringing the borrower to the average level.
    Even,
}

/// A borrower's message about one key. Loans are stated as totals, so the next loan request
/// replaces a lost one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LoanRequest {
    pub(super) key: Arc<str>,
    pub(super) limit: Allowance,
    pub(super) position: Position,
    /// The part of the loan that the borrower keeps. It has stopped using the rest.
    pub(super) kept: BucketShare,
    /// The tokens that were in the part that the borrower gives back.
    pub(super) returned: f64,
    /// The total loan that the borrower requests.
    pub(super) wanted: BucketShare,
    /// The maximum number of tokens that the borrower accepts, besides those that fit in a greater
    /// loan.
    pub(super) tokens: f64,
    pub(super) draw: Draw,
}

impl LoanRequest {
    pub(super) fn is_valid(&self) -> bool {
        let has_bucket =
            self.key.len() <= KEY_LEN_MAX && self.limit.count > 0 && self.limit.burst > 0;
        let has_amounts = is_amount(self.returned) && is_amount(self.tokens);
        let has_shares = self.kept.is_valid() && self.wanted.is_valid();
        has_bucket && has_amounts && has_shares && self.position.is_valid()
    }
}

/// A lender's answer to a loan request.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct LoanGrant {
    pub(super) position: Position,
    /// The total loan, for one TTL from when the loan request was sent.
    pub(super) loan: BucketShare,
    pub(super) tokens: f64,
}

impl LoanGrant {
    pub(super) fn is_valid(&self) -> bool {
        let home = BucketShare::even(self.position.home);
        let is_within_home = self.loan.excess_over(home).is_zero();
        self.position.is_valid() && self.loan.is_valid() && is_within_home && is_amount(self.tokens)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LoanRequests {
    pub(crate) from: NodeNumber,
    pub(crate) to: NodeNumber,
    /// A number that grows with each message, so that the lender can ignore a reordered one. Such a
    /// loan request would give back a loan that was granted after it.
    pub(crate) sequence: u64,
    pub(super) items: Vec<LoanRequest>,
}

/// The answers in the order of the loan requests; `None` for a key that the lender does not handle.
/// The default represents no answer.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct LoanGrants(pub(super) Vec<Option<LoanGrant>>);

/// Whether a peer's number is safe to compute with: not negative, not NaN, and far from overflow.
fn is_amount(amount: f64) -> bool {
    (0.0..AMOUNT_MAX).contains(&amount)
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;

    use super::*;
    use crate::lb::limits::rate::LimitMode;

    #[test]
    fn the_encoding_matches_release_0_1_1() {
        let urgency = Urgency::Denying;
        let position = Position {
            home: 0.5,
            level: 1.0,
            floor: 2.0,
            demand: 3.0,
            urgency,
            is_saving: true,
            revision: 4,
        };
        let request = LoanRequest {
            key: "k".into(),
            limit: Allowance {
                count: 5,
                period_ms: 1_000,
                burst: 7,
                mode: LimitMode::Fair,
            },
            position,
            kept: BucketShare {
                rate: 0.25,
                size: 0.5,
            },
            returned: 4.0,
            wanted: BucketShare::even(0.125),
            tokens: 8.0,
            draw: Draw::Even,
        };
        let requests = LoanRequests {
            from: 1,
            to: 2,
            sequence: 3,
            items: vec![request],
        };

        let grant = LoanGrant {
            position,
            loan: BucketShare::even(0.25),
            tokens: 6.0,
        };
        let grants = LoanGrants(vec![None, Some(grant)]);

        let sent = [rmp_serde::to_vec(&requests), rmp_serde::to_vec(&grants)];

        let released = [
            "940102039198a16b9405cd03e807a46661697297cb3fe0000000000000cb3ff0000000000000cb4000000000000000cb\
             4008000000000000a744656e79696e67c30492cb3fd0000000000000cb3fe0000000000000cb401000000000000092cb\
             3fc0000000000000cb3fc0000000000000cb4020000000000000a44576656e",
            "92c09397cb3fe0000000000000cb3ff0000000000000cb4000000000000000cb4008000000000000a744656e79696e67\
             c30492cb3fd0000000000000cb3fd0000000000000cb4018000000000000",
        ];
        assert_eq!(sent.map(|bytes| HEXLOWER.encode(&bytes.unwrap())), released);
    }
}
