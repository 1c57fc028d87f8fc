//! The parts of phalanx for load balancers: the tables, the pool and the limits (`lb`), and the
//! `control` socket.
//!
//! **This crate is internal, and promises nothing.** Any item may change in any release. Programs
//! depend on `phalanx`, which re-exports the public API.

#![cfg(not(doctest))] // tests/doc-examples runs the examples
#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(all(feature = "control", unix))]
pub mod control;
pub mod internals;
pub mod lb;
