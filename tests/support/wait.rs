//! Waiting for conditions that involve a dozen processes, on a machine that may be busy.

use std::time::{Duration, Instant};

pub(crate) const LIMIT: Duration = Duration::from_secs(120);

pub(crate) async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !condition() {
        assert!(begun.elapsed() < LIMIT, "not within {LIMIT:?}: {what}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
