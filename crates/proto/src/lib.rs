//! The protocol core of phalanx (`proto`), its wire format (`wire`), the rules of a `lease`, and
//! the `types` that all crates share. The crate has no socket, file or task.
//!
//! **This crate is internal, and promises nothing.** Any item may change in any release. Programs
//! depend on `phalanx`, which re-exports the public API.

#![cfg(not(doctest))] // tests/doc-examples runs the examples
#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod internals;
pub mod lease;
pub mod proto;
pub mod types;
pub mod util;
pub mod wire;

pub use self::types::{
    error::{ConfigChange, ConfigFault, DirectFault, Error, ErrorKind},
    event::{ClusterEvent, EventData, EventKind},
    members::LiveMember,
    node::{ClusterView, NodeId, NodeInfo, NodeStatus, Status},
};
