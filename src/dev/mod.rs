//! Tools for developers of phalanx: the simulator, fuzz targets and benchmark rigs. Not stable API.

#[cfg(feature = "bench")]
#[doc(hidden)]
pub mod bench;
#[cfg(any(test, feature = "sim"))]
pub(crate) mod cases;
#[cfg(any(all(test, feature = "authority"), feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
#[cfg(any(test, feature = "sim"))]
#[cfg_attr(
    not(all(test, feature = "sim")),
    allow(dead_code, reason = "the tests and `simulate` each use a part")
)]
#[doc(hidden)]
pub mod sim;

/// Writes bytes as tests compare them with those of a release.
#[cfg(test)]
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect::<Vec<_>>()
        .concat()
}
