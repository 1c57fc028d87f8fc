//! Tests the library's public API with nodes on real sockets.
//!
//! The topics share one binary, so that it is linked once and their waits overlap. A test that changes the whole process,
//! as `tests/metrics.rs` does with its recorder, needs a binary of its own.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "a test may fail, and waits on real time")]

mod api;
mod cluster;
mod coming_back;
#[path = "../common/mod.rs"]
mod common;
mod direct;
mod fleet;
mod lb;
#[path = "../common/lines.rs"]
mod lines;
#[path = "../common/mint.rs"]
mod mint;
mod misuse;
mod providers;
mod reload;
mod security;
mod signatures;
mod strangers;
mod tracing;
mod update;
mod waiting;
