//! The only harness of the tests: nodes, agents, balancers, namespaces, ports and waiting.
//!
//! The programs `api`, `commands` and `system` each include this module.

#![allow(dead_code, reason = "each test program uses a part of the harness")]

#[cfg(all(unix, feature = "agent"))]
pub(crate) mod agents;
#[cfg(all(target_os = "linux", feature = "agent"))]
pub(crate) mod balancers;
pub(crate) mod cases;
pub(crate) mod flood;
#[cfg(all(unix, feature = "agent"))]
mod issuers;
pub(crate) mod lines;
pub(crate) mod mint;
#[cfg(target_os = "linux")]
pub(crate) mod namespaces;
pub(crate) mod nodes;
#[cfg(all(target_os = "linux", feature = "agent"))]
pub(crate) mod odd_host;
pub(crate) mod openssl;
pub(crate) mod ports;
pub(crate) mod process;
#[cfg(all(unix, feature = "agent"))]
pub(crate) mod rolls;
#[cfg(all(unix, feature = "agent"))]
pub(crate) mod service_manager;
pub(crate) mod skip;
pub(crate) mod wait;
