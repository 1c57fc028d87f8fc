//! Tests the `phalanx` program as a process: its certificate commands, the agent, its checks and its HTTP server.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "a test may fail, and waits on real time")]

#[cfg(all(unix, feature = "agent"))]
mod agent;
#[cfg(all(unix, feature = "agent"))]
#[path = "../common/agents.rs"]
mod agents;
#[cfg(all(unix, feature = "agent"))]
mod checking;
mod cli;
#[path = "../common/mod.rs"]
mod common;
#[cfg(all(unix, feature = "ui"))]
mod web;
