//! The keepers behind rate limits: state machines without clock, thread or network.
//!
//! Every key falls into one of 1,024 slots, and rendezvous hashing names a *keeper* and a *deputy*
//! for each slot. The keeper has the authoritative bucket and copies it to the deputy. Any other
//! node has a *view*: the keeper's last answer, refilled, less its own requests. A view never shows
//! fewer tokens than the bucket has, so a denial by the view needs no message.
//!
//! 1. `bucket`: one node's copy of one bucket, whichever of these roles the node has.
//! 2. [`store`]: these copies, for the threads that serve requests. It decides what it can, and
//!    queues the rest as tasks.
//! 3. [`placement`]: the keeper and deputy of each slot, and the share of a strict limit that they
//!    may use.
//! 4. [`protocol`]: turns tasks and changes of placement into [`message`]s, and answers those of
//!    the peers.
//!
//! Two copies of a bucket merge to the one with more tokens used. Any node can therefore *seed* a
//! new keeper (send it initial snapshots of its buckets), and a message can be repeated. Only a
//! refund or a reset lowers a copy, and its snapshot is marked as lowered. That merge would lose
//! what one side of a partition has used, so each side counts a strict key in a
//! half (`BucketName::half`) of its own as well.

#![expect(
    clippy::cast_precision_loss,
    reason = "counts above 2^53 need not be exact"
)]
#![expect(
    clippy::inline_always,
    reason = "the path of a check, measured with `bench limits`"
)]

pub(super) mod bucket;
pub(crate) mod call;
mod hash;
pub mod message;
mod peer;
pub mod placement;
pub mod protocol;
pub mod store;
