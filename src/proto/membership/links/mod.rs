//! Reaching peers: `seeds` for the first contact, `connections` along the `overlay`, `rejoin` after a partition,
//! `peer_selection` for gossip and push-pull, and `indirect_paths` where no connection is possible.

pub(in crate::proto) mod connections;
pub(super) mod indirect_paths;
pub(super) mod overlay;
pub(super) mod peer_selection;
pub(in crate::proto) mod rejoin;
pub(crate) mod seeds;
