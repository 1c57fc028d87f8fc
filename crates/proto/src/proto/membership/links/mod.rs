//! Reaching peers: `seeds` for the first contact, `connections` along the `overlay`, the
//! `handshake` that opens each, `rejoin` after a partition, `peer_selection` for gossip and
//! push-pull, `indirect_paths` where no connection is possible, and `helper_selection` for indirect
//! pings.

pub(in crate::proto) mod connections;
mod handshake;
mod helper_selection;
pub(super) mod indirect_paths;
pub(super) mod overlay;
pub(super) mod peer_selection;
pub(in crate::proto) mod rejoin;
pub mod seeds;
