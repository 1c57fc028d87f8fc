//! Saves records, peers and CRLs for the next run, and restores them.
//!
//! - `format`: the bytes of the log. `old_formats`: the readers of earlier releases' files.
//! - `state_file`: finds, locks and reads the file. `restore` loads its `saved_state` into a run.
//! - `writer`: the thread that decides what is written when. `log_file`: its calls to the disk.
//! - `requests`: how callers wait for that thread, through the `progress` that they share with it.

pub(super) mod fallback;
mod format;
mod log_file;
mod old_formats;
mod origin;
pub(super) mod progress;
mod requests;
pub(super) mod restore;
pub(super) mod saved_crls;
pub(super) mod saved_state;
mod slow_disk;
mod state_file;
mod summary;
#[cfg(test)]
mod tests;
mod writer;
