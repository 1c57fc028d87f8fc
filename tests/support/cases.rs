//! Sizes long tests: `cargo test` runs a small case, and the full one with `PHALANX_ALL_CASES=1`,
//! as in `.ci/release`.

/// Whether every case is asked for.
pub(crate) fn all() -> bool {
    std::env::var_os("PHALANX_ALL_CASES").is_some()
}
