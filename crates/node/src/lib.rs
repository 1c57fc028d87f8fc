//! A running node of phalanx. The `driver` connects the protocol core to clocks, files and QUIC
//! (`net`), with its `config` and `identity`. A program holds a `cluster`, on which `map`,
//! `jobs` and `lease` build.
//!
//! **This crate is internal, and promises nothing.** Any item may change in any release. Programs
//! depend on `phalanx`, which re-exports the public API.

#![cfg(not(doctest))] // tests/doc-examples runs the examples
#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(not(any(feature = "aws-lc-rs", feature = "ring")))]
compile_error!("phalanx needs one of the features `aws-lc-rs` (the default) and `ring`");

mod cluster;
pub mod config;
pub mod driver;
pub mod identity;
pub mod internals;
pub mod jobs;
pub mod lease;
pub mod map;
#[cfg(feature = "metrics")]
pub mod metrics;
pub mod net;
pub mod statistics;
#[cfg(feature = "testing")]
pub mod testing;
pub mod types;
pub mod util;

pub use self::{
    cluster::{Cluster, doctor::Diagnosis},
    config::{Config, Profile, Sign, TlsConfig, TlsOptions, Updated},
    driver::{DirectMessage, DirectMessages, EventStream, Started, Subscription, Synced},
    map::{Map, MapChanges, NodeMap},
    types::{membership::Membership, provider::SeedSource},
};
