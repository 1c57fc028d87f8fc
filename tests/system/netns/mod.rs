//! The library on real networks: each host is a network namespace with an address of its own, each
//! node a process in it. Covers several data centres, NAT, hosts that change address, and rollouts.
//!
//! The tests need root, `ip` (iproute2) and, for address translation, `nft` (nftables). Every host
//! is removed at the end, also after a panic, and those of runs that were killed are removed by the
//! next one. Nothing outside of the namespaces is touched.
//!
//! `NETNS_CUT_SECONDS=60` cuts a data centre off for that long instead of 20 s; `NETNS_LOG` is a
//! filter such as `phalanx=debug`, by which the nodes log to the terminal. `PHALANX_ALL_CASES=1`
//! sends a megabyte over the slow links.

mod balancers;
mod ecn;
mod hub;
#[path = "../../../examples/multi_datacenter/links.rs"]
mod links;
mod loopbacks;
mod moving;
mod name_server;
mod nat;
mod node;
mod relay;
mod rolling;
mod slow_links;
mod two_networks;
mod worker;
mod zones;
