//! Sizes exhaustive tests: `cargo test` runs a sample of cases, and all with `PHALANX_ALL_CASES=1`,
//! as in `.ci/release`.

/// Whether every case is asked for.
pub(crate) fn all() -> bool {
    std::env::var_os("PHALANX_ALL_CASES").is_some()
}

/// Configures a property test of `count` cases, or an eighth in a plain run. `PROPTEST_CASES`
/// overrides it.
#[cfg(test)]
pub(crate) fn proptest(count: u32) -> proptest::prelude::ProptestConfig {
    let asked_for = std::env::var("PROPTEST_CASES")
        .ok()
        .and_then(|count| count.parse().ok());
    let count = asked_for.unwrap_or(if all() { count } else { count / 8 });
    proptest::prelude::ProptestConfig::with_cases(count)
}
