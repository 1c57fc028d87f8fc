//! Saves records, peers and CRLs for the next run, and restores them.

pub(super) mod fallback;
pub(super) mod journal;
#[cfg(all(feature = "control", unix))]
pub(super) mod orders;
mod origin;
mod restore;
pub(super) mod saved_crls;
pub(super) mod slow_disk;
pub(super) mod state_file;
