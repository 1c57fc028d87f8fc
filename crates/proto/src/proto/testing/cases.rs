//! Sizes exhaustive tests: `cargo test` runs a sample of cases, and all with `PHALANX_ALL_CASES=1`,
//! as in `.ci/release`.

/// Whether every case should run.
pub(crate) fn all() -> bool {
    std::env::var_os("PHALANX_ALL_CASES").is_some()
}

/// Configures a property test with `count` cases if all cases run, and otherwise with an eighth of
/// them. `PROPTEST_CASES` overrides the number.
#[cfg(test)]
pub(crate) fn proptest(count: u32) -> proptest::prelude::ProptestConfig {
    const SAMPLE_DIVISOR: u32 = 8;

    let default_count = if all() { count } else { count / SAMPLE_DIVISOR };
    let override_count = std::env::var("PROPTEST_CASES")
        .ok()
        .and_then(|count| count.parse().ok());

    proptest::prelude::ProptestConfig::with_cases(override_count.unwrap_or(default_count))
}
