//! Connects the store, which knows no peers, to the rest of the protocol.
//!
//! - `writes`: local writes.
//! - `registers`: reads, reports of changes, and which records of dead members stay visible.
//! - `intake`: records from peers.
//! - `path`: the paths by which records arrive.
//! - `retirement`: when ended epochs are forgotten.
//! - `cleanup`: the pace of expiry and of tombstone collection.
//! - `forgotten`: the per-node records of a node that an operator has forgotten.
//! - `signing`: signing local records.
//! - `signing_queue`: records that wait for their signatures.
//! - `signatures`: verifying the records of peers.
//! - `writer_chains`: the certificates that verification needs.
//! - `precheck`: the signatures that the host verifies in advance.
//! - `renewal`: new signatures after a writer's certificate has changed.
//! - `roles`: which signers may give orders.
//! - `deferred_writes`: stored records that may have been deleted, and removals before the initial
//!   sync.
//! - `stale_state_file`: state files with entries that the cluster has retired since.
//! - `expiry_guesses`: times to live after a restart.

pub(super) mod cleanup;
pub(super) mod deferred_writes;
pub(super) mod expiry_guesses;
pub(super) mod forgotten;
pub(super) mod intake;
pub(super) mod path;
pub(super) mod precheck;
pub(super) mod registers;
pub(super) mod renewal;
pub(super) mod retirement;
pub(super) mod roles;
pub(super) mod signatures;
pub(super) mod signing;
mod signing_queue;
pub(super) mod stale_state_file;
mod writer_chains;
mod writes;

/// The state that an earlier run or the application has stored, and that has yet to be checked
/// against peers.
#[derive(Clone, Debug, Default)]
pub(super) struct RestoredState {
    pub(super) writes: deferred_writes::DeferredWrites,
    pub(super) file: stale_state_file::RestoredFile,
    pub(super) guesses: expiry_guesses::ExpiryGuesses,
}
