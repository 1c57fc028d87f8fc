//! Tests what a program relies on that uses only members, state and messages. Most clusters are in
//! memory, on paused time.

mod channels;
mod confirmations;
mod map;
mod members;
mod node_map;
mod records;
mod sessions;
mod stopping;
mod store_limit;
mod threads;

use std::time::Duration;

use futures_util::{FutureExt as _, Stream, StreamExt as _};
use phalanx::state::WriteOptions;

const fn secs(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn lasting(seconds: u64) -> WriteOptions {
    WriteOptions::new().with_ttl(secs(seconds))
}

/// The items that a stream has now.
fn ready<S: Stream + Unpin>(stream: &mut S) -> Vec<S::Item> {
    std::iter::from_fn(|| stream.next().now_or_never().flatten()).collect()
}
