//! Tools for developers of phalanx: the simulator, fuzz targets and benchmark fixtures. Not stable
//! API.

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

/// Formats bytes in hexadecimal, for tests that compare them with the bytes of a release.
#[cfg(test)]
pub(crate) fn hex(bytes: &[u8]) -> String {
    let pairs: Vec<_> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    pairs.concat()
}
