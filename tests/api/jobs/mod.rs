//! Tests how jobs move between nodes, on paused time: by `worker` alone, and with `Jobs`.

mod drawn;
mod hand_over;
mod workers;

use std::time::Duration;

const fn secs(count: u64) -> Duration {
    Duration::from_secs(count)
}

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}
