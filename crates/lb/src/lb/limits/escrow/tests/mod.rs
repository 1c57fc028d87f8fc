//! Tests the escrow in simulation. Every allowed request passes the checker of its bound.

mod bounds;
mod faults;
mod sharing;
pub(crate) mod traffic;
mod world;
