//! Reports the nodes whose wall clocks differ from this node's, as shown by their push-pull
//! exchanges and the timestamps of their records.

use std::time::Duration;

use crate::NodeId;
use crate::proto::{Context, Output, Time};
use crate::util::small_map::SmallMap;

/// A smaller difference may be the time that a frame has spent on a low-bandwidth link, or in a
/// paused process.
const DIFFERENCE_MIN_MS: u64 = 10 * 60 * 1_000;
/// The interval between warnings about one node. A wrong clock persists, and would otherwise fill
/// the log.
const WARNING_INTERVAL: Duration = Duration::from_hours(1);
/// The maximum number of nodes reported in that interval. If this node's clock is the wrong one,
/// all others differ.
const WARNINGS_MAX: usize = 16;

/// The time of the last warning about each node.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct WrongClocks(SmallMap<NodeId, Time>);

impl WrongClocks {
    /// Warns if a node's clock has just shown a time that is far from this node's.
    pub(in crate::proto) fn compare(&mut self, cx: &mut Context, node: &NodeId, wall_ms: u64) {
        let difference_ms = wall_ms.abs_diff(cx.now.wall_ms);
        if difference_ms < DIFFERENCE_MIN_MS {
            return;
        }

        cx.io.counters.clock_differences += 1;

        let warnings = &mut self.0;
        warnings.retain(|_, warned_at| cx.now.time.since(*warned_at) < WARNING_INTERVAL);
        if warnings.len() >= WARNINGS_MAX || warnings.contains_key(node) {
            return;
        }

        warnings.insert(node.clone(), cx.now.time);
        cx.io.outputs.push_back(Output::ClockDiffers {
            node: node.clone(),
            difference: Duration::from_millis(difference_ms),
            is_ahead: wall_ms > cx.now.wall_ms,
        });
    }
}
