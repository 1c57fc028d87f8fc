//! The library on real networks: each host is a network namespace with an address of its own, each node a process in it.
//! Covers several data centres, NAT, hosts that change address, and rollouts.
//!
//! `cargo test --features slow-tests --test netns`, on Linux and as root, with `ip` (iproute2) and, for address
//! translation, `nft` (nftables); without them each test says what is missing, and is skipped, or fails in CI. Every host is removed at
//! the end, also after a panic, and those of runs that were killed are removed by the next one. Nothing outside of the
//! namespaces is touched.
//!
//! `NETNS_CUT_SECONDS=60` cuts a data centre off for that long instead of 20 s; `NETNS_LOG` is a filter such as
//! `phalanx=debug`, by which the nodes log to the terminal. `PHALANX_ALL_CASES=1` sends a megabyte over the slow links.

#![cfg_attr(
    not(feature = "slow-tests"),
    allow(dead_code, unused_imports, reason = "slow tests use the rest")
)]
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "a test may fail, and waits on real time")]

mod balancers;
#[cfg(feature = "agent")]
mod hub;
#[path = "../../examples/multi_datacenter/links.rs"]
mod links;
mod moving;
#[cfg(feature = "srv")]
mod name_server;
mod nat;
mod net;
mod node;
mod relay;
mod rolling;
#[path = "../common/skip.rs"]
mod skip;
mod slow_links;
mod two_networks;
mod worker;
mod zones;
