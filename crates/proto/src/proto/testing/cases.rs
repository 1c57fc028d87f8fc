//! Sizes exhaustive tests: `cargo test` runs a sample of cases, and all with `PHALANX_ALL_CASES=1`,
//! as in `.ci/release`.

use std::ops::Range;

/// Whether every case should run.
pub fn all() -> bool {
    std::env::var_os("PHALANX_ALL_CASES").is_some()
}

/// The number of cases of a property test: `all_count` if all cases run, and otherwise an eighth of
/// them. `PROPTEST_CASES` overrides the number.
pub fn count(all_count: u32) -> u32 {
    const SAMPLE_DIVISOR: u32 = 8;

    let default_count = if all() {
        all_count
    } else {
        all_count / SAMPLE_DIVISOR
    };
    let override_count = std::env::var("PROPTEST_CASES")
        .ok()
        .and_then(|count| count.parse().ok());

    override_count.unwrap_or(default_count)
}

/// The sim seeds that `PHALANX_SIM_SEED` or `PHALANX_SIM_SEEDS` selects, if either is set.
pub fn seeds_from_env() -> Option<Range<u64>> {
    if let Ok(seed) = std::env::var("PHALANX_SIM_SEED") {
        let seed: u64 = seed.parse().expect("PHALANX_SIM_SEED is a number");
        return Some(seed..seed + 1);
    }

    let range = std::env::var("PHALANX_SIM_SEEDS").ok()?;
    let (start, end) = range
        .split_once("..")
        .expect("PHALANX_SIM_SEEDS is a range such as 0..200");
    Some(parse_bound(start)..parse_bound(end))
}

fn parse_bound(text: &str) -> u64 {
    text.parse()
        .expect("PHALANX_SIM_SEEDS is a range of numbers")
}
