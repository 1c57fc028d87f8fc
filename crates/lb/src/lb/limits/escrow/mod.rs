//! The escrow behind leases, and behind strict requests that may not wait: state machines without
//! clock, thread or network.
//!
//! A limit is a token bucket. Each node owns a fraction of its rate and of its size, and decides
//! from that alone. The fractions never add up to more than one, since a node gives up a fraction
//! before another starts to use it (Balegas et al., *Extending Eventually Consistent Cloud
//! Databases for Enforcing Numeric Invariants*, 2015).
//!
//! 1. [`shares`]: the nodes agree on each node's *home share*, 1/n of every limit.
//! 2. [`cold`]: a key for which the home share is enough takes 24 bytes here, and is unknown to the
//!    peers.
//! 3. [`hot`]: a key that runs low starts a *round*. The node sends each peer its [`demand`], and
//!    the loan and tokens that the [`plan`] assigns to it. The answers carry the peers' demand, so
//!    all come to the same plan.
//! 4. [`account`]: a loan is a part of the lender's home share. Unless renewed it ends by itself,
//!    at the borrower first. A lost message or a dead borrower wastes a share for one loan TTL, and
//!    never doubles it.
//!
//! [`buckets`] stores the keys for the threads that serve requests, and [`broker`] batches the
//! rounds of all keys into one message for each peer. The bounds rest on `shares` and `account`; a
//! wrong plan costs only use of the limit.
//!
//! Amounts are floats, since a share of a small limit is a fraction of a token. Only operations
//! that IEEE 754 defines exactly are used, so a simulation replays on any machine.

#![expect(
    clippy::cast_precision_loss,
    reason = "counts above 2^53 need not be exact"
)]

mod account;
pub(super) mod broker;
pub(in crate::lb) mod buckets;
mod cold;
mod demand;
mod hot;
pub(super) mod message;
mod peers;
mod plan;
pub(super) mod shares;
#[cfg(test)]
pub(super) mod tests;

use super::params;
