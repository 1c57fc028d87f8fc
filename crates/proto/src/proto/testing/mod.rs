//! Hooks into the core for tests, the simulator, fuzzers and benchmarks. None is part of a node.

pub mod cases;
mod diff;
pub mod fixtures;
pub mod footprint;
mod forge;
mod inspect;
mod invariants;
pub mod lockstep;
pub(super) mod next_version;
#[cfg(test)]
pub(crate) mod support;
pub mod vectors;
