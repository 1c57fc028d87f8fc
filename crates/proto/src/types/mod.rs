//! The data that the API and all modules share: nodes, records, events, providers and errors.

#[cfg_attr(
    not(feature = "cli"),
    allow(unreachable_pub, dead_code, reason = "`for_command` exports it")
)]
pub(crate) mod built_in;
pub(crate) mod drain_key;
pub(crate) mod error;
pub(crate) mod event;
pub(crate) mod grants;
pub(crate) mod known_node;
pub(crate) mod members;
pub(crate) mod node;
pub(crate) mod provider;
pub(crate) mod roles;
pub(crate) mod state;
