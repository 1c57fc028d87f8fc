//! Finds peers through seeds, DNS and earlier runs, and chooses the address at which they find this
//! node.

pub(super) mod advertise;
pub(super) mod first_round;
pub(super) mod known_peers;
pub(super) mod routes;
pub(super) mod seed_tracker;
pub(super) mod seeds;
mod silent_seeds;
#[cfg(feature = "srv")]
pub mod srv;
