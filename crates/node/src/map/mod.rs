//! Typed maps: decoded copies of the store's types.
//!
//! ```text
//! store ──► the driver's queue ──► replica ──► entries ──► rows ──► Map, NodeMap, MapChanges
//! ```
//!
//! A `replica` decodes the changes of one type, and performs the application's writes. `entries`
//! reports the changes to the streams, and `node_entries` hides the entries of departed nodes.
//! `open_maps` lists a node's maps, and `feed` runs their thread. The tables of `lb` use `feed`,
//! `sharded` and `shard_locks` too.

mod changes;
mod deadlines;
mod entries;
pub mod feed;
mod node_entries;
mod open_maps;
mod per_node;
mod replica;
mod rows;
pub mod shard_locks;
pub mod sharded;
mod shared;
#[cfg(test)]
#[cfg(feature = "testing")]
mod tests;

pub(crate) use self::open_maps::OpenMaps;
pub use self::{changes::MapChanges, per_node::NodeMap, shared::Map};
