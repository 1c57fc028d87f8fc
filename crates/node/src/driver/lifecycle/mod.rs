//! Starts, reconfigures, upgrades and stops a node.

pub(super) mod background;
pub(super) mod exit_gate;
mod first_sync;
mod member_views;
pub(super) mod participant;
pub(super) mod reconfigure;
pub(super) mod runtime_check;
pub(super) mod stages;
mod start;
mod stop;
pub(super) mod transitions;
#[cfg(unix)]
mod upgrade;
