//! Tests phalanx among real programs and networks: balancers, namespaces, hostile peers and earlier
//! releases.
//!
//! These tests take minutes and need root, so `cargo test` leaves them out; `--test system` runs
//! them. The variables `HAPROXY`, `ENVOY`, `NGINX`, `TRAEFIK` and `CADDY` name programs that are
//! not on the `PATH`.

#![cfg(target_os = "linux")]
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "a test may fail, and waits on real time"
)]

mod abuse;
mod balancers;
mod checks;
mod disks;
mod host_names;
mod known_faults;
mod links;
mod lost_nodes;
mod netns;
mod odd_hosts;
mod pool;
mod releases;
mod skipping;
mod sources;
#[path = "../support/mod.rs"]
mod support;
mod udp;
mod users;
mod vault;
mod years;
