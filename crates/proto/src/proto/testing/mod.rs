//! Hooks into the core for tests, the simulator, fuzzers and benchmarks. None is part of a node.

#[cfg(any(test, feature = "sim"))]
mod diff;
pub(crate) mod fixtures;
#[cfg(any(test, feature = "sim"))]
pub(crate) mod footprint;
#[cfg(any(test, feature = "sim"))]
mod forge;
#[cfg(any(test, feature = "fuzzing"))]
mod invariants;
#[cfg(any(test, feature = "sim"))]
pub(crate) mod lockstep;
#[cfg(test)]
pub(super) mod next_version;
#[cfg(test)]
pub(crate) mod support;
