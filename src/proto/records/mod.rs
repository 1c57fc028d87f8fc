//! Connects the store, which knows no peers, to the rest of the protocol.
//!
//! - `registers`: local writes and reads, and which records of dead members stay visible.
//! - `intake`: records from peers.
//! - `retirement`: when ended epochs are forgotten.
//! - `signatures`: signing and verifying records.

mod intake;
pub(super) mod registers;
pub(super) mod retirement;
pub(super) mod signatures;
