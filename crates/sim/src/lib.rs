//! The tools for developers of phalanx: the simulator (`sim`), the fuzz targets (`fuzzing`), and
//! the fixtures of the benchmarks (`bench`).
//!
//! **This crate is internal, and promises nothing.** It is not published.

#![cfg(any(test, feature = "test-hooks"))]

pub mod bench;
pub mod fuzzing;
#[cfg_attr(not(test), allow(dead_code, reason = "`simulate` uses only a part"))]
pub mod sim;
