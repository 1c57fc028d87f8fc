//! phalanx as it is used: restarted as the manual says, with certificates of other authorities' tools, files as people save
//! them, inside other people's processes. Each part holds one kind of use and the right result of each case.

#![cfg_attr(
    not(feature = "slow-tests"),
    allow(dead_code, unused_imports, reason = "slow tests use the rest")
)]
#![cfg(unix)]
#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "a test may fail, and waits on real time")]

#[path = "../common/agents.rs"]
mod agents;
mod apply;
mod backends;
mod certificates;
mod checks;
mod commands;
#[path = "../common/mod.rs"]
mod common;
mod defaults;
mod enrolment;
mod files;
mod grants;
#[path = "../common/issuers.rs"]
mod issuers;
mod kills;
#[path = "../common/mint.rs"]
mod mint;
mod mistakes;
mod names;
mod network;
mod openssl;
mod orders;
mod processes;
mod readers;
mod released;
mod restarts;
mod roles;
#[path = "../common/rolling.rs"]
mod rolling;
mod skipping;
mod sources;
mod trust;
mod vault;
