//! The data that the API and all crates share: nodes, records, events and errors.

pub mod built_in;
pub mod drain_key;
pub mod error;
pub(crate) mod event;
pub mod grants;
pub mod known_node;
pub mod members;
pub mod node;
pub mod roles;
pub mod state;
