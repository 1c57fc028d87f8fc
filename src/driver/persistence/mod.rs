//! Saves records, peers and CRLs for the next run, and restores them.

pub(super) mod fallback;
mod restore;
pub(super) mod saved_crls;
pub(super) mod state_file;
