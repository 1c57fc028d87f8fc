//! Tests the library's public API: with nodes on real sockets, and the tables with nodes in memory
//! on paused time.

#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "a test may fail, and waits on real time"
)]

mod cluster;
mod coming_back;
mod contract;
mod direct;
#[cfg(unix)]
mod embedding;
mod fleet;
mod functions;
#[cfg(feature = "testing")]
mod issuers;
#[cfg(feature = "testing")]
mod jobs;
mod lb;
#[cfg(feature = "testing")]
mod leases;
#[cfg(feature = "metrics")]
mod metrics;
mod misuse;
mod names;
#[cfg(feature = "testing")]
mod partitions;
#[cfg(unix)]
mod processes;
mod providers;
mod reload;
mod restarts;
mod security;
mod signatures;
#[cfg(feature = "testing")]
mod state;
mod strangers;
#[path = "../support/mod.rs"]
mod support;
#[cfg(feature = "testing")]
mod tables;
#[cfg(feature = "testing")]
mod test_cluster;
mod tracing;
mod update;
mod waiting;
