//! The tools for developers of phalanx: the simulator (`sim`), the fuzz targets (`fuzzing`), and
//! the fixtures of the benchmarks (`bench`).
//!
//! **This crate is internal, and promises nothing.** It is not published.

#[cfg(any(test, feature = "test-hooks"))]
pub mod bench;
#[cfg(any(test, feature = "test-hooks"))]
pub mod fuzzing;
#[cfg(any(test, feature = "test-hooks"))]
#[cfg_attr(not(test), allow(dead_code, reason = "`simulate` uses only a part"))]
pub mod sim;

// Without its modules, Cargo would warn that the crate uses no dependency.
use phalanx_lb as _;
