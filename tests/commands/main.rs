//! Tests the `phalanx` program as a process, without balancers: its commands, the agent, and files
//! as people save them.

#![cfg(unix)]
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "a test may fail, and waits on real time"
)]

mod agent;
mod apply;
mod backends;
mod balancer_settings;
mod certificates;
mod checking;
mod cli;
mod debug_log;
mod defaults;
#[cfg(all(target_os = "linux", feature = "tower"))]
mod examples;
mod files;
mod grants;
mod habits;
#[cfg(target_os = "linux")]
mod leader;
mod limit_rules;
#[cfg(target_os = "linux")]
mod limits;
mod mirroring;
mod mistakes;
mod network;
mod orders;
mod outage;
mod pipelining;
mod scripts;
mod secured_node;
mod slow;
#[path = "../support/mod.rs"]
mod support;
mod trust;
mod unusual;
#[cfg(feature = "ui")]
mod web;
