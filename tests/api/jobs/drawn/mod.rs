//! Drawn histories of services. `PHALANX_JOB_SEEDS=FIRST..END` chooses other seeds.

mod example;
mod judge;
mod tasks;
mod unruly;

use std::ops::Range;

fn seeds(default: Range<u64>) -> Range<u64> {
    let Ok(seeds) = std::env::var("PHALANX_JOB_SEEDS") else {
        return default;
    };

    let (first, end) = seeds.split_once("..").unwrap();
    first.parse().unwrap()..end.parse().unwrap()
}
