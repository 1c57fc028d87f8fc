//! Real balancers obey the fleet under load. Behaviour is asserted; times are printed.
//!
//! The variables `HAPROXY`, `ENVOY`, `NGINX`, `TRAEFIK`, `CADDY` and `PINGORA` (the binary of `examples/pingora`) give
//! the paths of programs that are not on the `PATH`. A missing program is skipped, or fails the test in CI.

#![cfg_attr(
    not(feature = "slow-tests"),
    allow(dead_code, unused_imports, reason = "slow tests use the rest")
)]
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "a test may fail, and waits on real time")]

#[path = "../common/agents.rs"]
mod agents;
mod alerts;
mod changes;
#[path = "../common/mod.rs"]
mod common;
mod drained;
mod fleet;
mod floor;
mod http;
#[path = "../common/issuers.rs"]
mod issuers;
mod jinja;
mod limits;
#[path = "../common/mint.rs"]
mod mint;
mod network;
mod own_files;
#[path = "../abuse/peer.rs"]
#[expect(dead_code, reason = "the abuse tests use the rest")]
mod peer;
mod programs;
mod renewal;
mod roles;
mod settings;
mod stick_tables;
mod story;
mod twin;
mod verdicts;
mod wait;
#[path = "../abuse/wire.rs"]
#[expect(dead_code, reason = "the abuse tests use the rest")]
mod wire;
