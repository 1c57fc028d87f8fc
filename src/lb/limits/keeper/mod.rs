//! The keepers behind rate limits: state machines without clock, thread or network.
//!
//! Every key falls into one of 1,024 slots, and rendezvous hashing names a *keeper* and a *deputy* for each slot. The keeper
//! has the true bucket and copies it to the deputy. Any other node has a *view*: the keeper's last answer, refilled, less its
//! own requests. A view never shows fewer tokens than the bucket has, so a denial by the view needs no message.
//!
//! 1. [`tally`]: one node's count of one bucket, whichever of these roles the node has.
//! 2. [`ledger`]: the tallies, for the threads that serve requests. It decides what it can, and leaves the rest as chores.
//! 3. [`posts`]: the keeper and deputy of each slot, and the share of a strict limit that they may use.
//! 4. [`courier`]: turns chores and changes of posts into [`message`]s, and answers those of the peers.
//!
//! Two tallies of a bucket merge to the one with more tokens used. Any node can therefore seed a new keeper, and a message
//! can be repeated. Only a refund or a reset lowers a tally, and says so.

#![expect(clippy::cast_precision_loss, reason = "counts above 2^53 need not be exact")]

pub(crate) mod courier;
pub(crate) mod ledger;
mod line;
pub(crate) mod message;
pub(crate) mod posts;
pub(super) mod tally;
