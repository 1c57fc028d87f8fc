//! Chooses the seed of a test.

use std::{cell::Cell, env};

const VARIABLE: &str = "PHALANX_TEST_SEED";
const DEFAULT_SEED: u64 = 0;

thread_local! {
    /// The seed of the tests on this thread, unless the variable is set.
    static SEED: Cell<u64> = const { Cell::new(DEFAULT_SEED) };
}

/// Returns the seed for a new simulation, and prints it. The test harness shows the line if the
/// test fails, whether by a panic or by an error.
#[expect(clippy::print_stderr, reason = "tests seldom have a log")]
pub(crate) fn announce() -> u64 {
    let seed = from_variable().unwrap_or(SEED.get());
    eprintln!("phalanx: this cluster has the seed {seed}; replay it with {VARIABLE}={seed}");
    seed
}

/// The seed in the environment, which overrides all others.
pub(crate) fn from_variable() -> Option<u64> {
    let value = env::var_os(VARIABLE)?;
    let text = value.to_string_lossy();
    if text.trim().is_empty() {
        return None;
    }

    let seed = text.trim().parse().ok();
    assert!(
        seed.is_some(),
        "{VARIABLE} is {text:?}; set it to a seed that a test has printed, such as 7, or unset it"
    );
    seed
}

/// Gives the simulations on this thread a seed until it is dropped.
#[cfg(feature = "testing")]
pub(crate) struct SeedScope {
    previous: u64,
}

#[cfg(feature = "testing")]
impl SeedScope {
    pub(crate) fn enter(seed: u64) -> Self {
        Self {
            previous: SEED.replace(seed),
        }
    }
}

#[cfg(feature = "testing")]
impl Drop for SeedScope {
    fn drop(&mut self) {
        SEED.set(self.previous);
    }
}
