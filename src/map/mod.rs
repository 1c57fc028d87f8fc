//! Follows a type of the store from outside the core: typed maps for programs, and the base of `lb`'s tables.
//!
//! ```text
//! store ──► feed ──┬─► replica ──► entries ──► Map, NodeMap, MapChanges
//!                  └─► a table of `lb`
//! ```
//!
//! `feed` passes a type's changes to one follower. A map's follower is a `replica`, which decodes them, and keeps its own
//! books in `fingerprints` and `deadlines`. Readers of maps and tables see `views`. `open_maps` lists a node's maps.

mod changes;
mod deadlines;
mod entries;
pub(crate) mod feed;
mod fingerprints;
mod open_maps;
mod per_node;
mod replica;
pub(crate) mod sharded;
mod shared;
#[cfg(test)]
#[cfg(feature = "testing")]
mod tests;
pub(crate) mod views;

pub(crate) use self::open_maps::OpenMaps;
pub use self::{changes::MapChanges, per_node::NodeMap, shared::Map};
