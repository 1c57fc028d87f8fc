//! Runs the examples in the documentation of the internal crates. `build.rs` collects them.
//!
//! The examples use the paths of `phalanx`, as users do. An internal crate could run them only with
//! `phalanx` as a dev-dependency, and its unit tests would then wait for every crate above it.

#[cfg(doctest)]
include!(concat!(env!("OUT_DIR"), "/examples.rs"));
