//! Attacks local nodes with a malicious peer built on bare quinn and rustls, and with bad files and calls.
//! Each test is named after its case in `README.md`.

#![cfg_attr(
    not(feature = "slow-tests"),
    allow(dead_code, unused_imports, reason = "slow tests use the rest")
)]
#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "a test may fail, and waits on real time")]

mod callers;
#[path = "../common/mod.rs"]
mod common;
mod device;
mod files;
#[path = "../common/flood.rs"]
mod flood;
mod home;
mod issuer;
mod lies;
#[path = "../common/lines.rs"]
mod lines;
mod messages;
#[path = "../common/mint.rs"]
mod mint;
mod peer;
mod process;
mod quic;
mod table;
mod tls;
mod wire;
mod world;
