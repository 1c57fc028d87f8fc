//! Connects the store, which knows no peers, to the rest of the protocol.
//!
//! - `registers`: local writes and reads, and which records of dead members stay visible.
//! - `intake`: records from peers.
//! - `retirement`: when ended epochs are forgotten.
//! - `signatures`: signing and verifying records. `slow_key`: records that wait for their signatures.
//! - `renewal`: new signatures after a writer's certificate has changed.
//! - `old_writes`: stored records that may have been deleted, and removals before the initial sync.

mod intake;
pub(super) mod old_writes;
pub(super) mod registers;
pub(super) mod renewal;
pub(super) mod retirement;
pub(super) mod signatures;
mod slow_key;
