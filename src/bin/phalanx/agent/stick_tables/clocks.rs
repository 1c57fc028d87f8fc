//! Estimates each agent's clock, and decides whose entries count.
//!
//! A rate decays from the moment when it was counted, however late its record arrives. Wall clocks
//! cannot give that moment: a skew of two seconds would erase every rate with a period of one
//! second.
//!
//! A *run* is one start of an agent. Each agent regularly publishes a *clock record* with its run
//! and its time. Its stick table entries *count* while they are part of the fleet's sums.

use std::collections::BTreeMap;

use phalanx::NodeId;

use super::{layout::Millis, records::ClockReading};

/// The time without a clock record after which a live node's entries stop counting: the agent may
/// have restarted without `[haproxy-peer]`.
const SILENCE_TIMEOUT: Millis = 15_000;
/// If an offset is corrected by more than this, the sums are sent again.
const OFFSET_TOLERANCE: Millis = 100;
/// A clock record moves the estimated offset by its deviation divided by this number.
const OFFSET_SMOOTHING_DIVISOR: Millis = 8;

#[derive(Default)]
pub(super) struct AgentClocks {
    estimates: BTreeMap<NodeId, Estimate>,
}

struct Estimate {
    /// Identifies the start of the agent that the estimate belongs to.
    run_id: u64,
    /// Local time minus the agent's: the minimum seen, which includes the shortest delay.
    offset: Millis,
    last_heard: Millis,
    /// The node's entries are part of the sums.
    is_counted: bool,
    /// The offset has changed enough that the sums must be computed again.
    is_corrected: bool,
}

impl Estimate {
    fn is_recent(&self, now: Millis) -> bool {
        now - self.last_heard < SILENCE_TIMEOUT
    }
}

impl AgentClocks {
    /// Handles the reading of a clock record, which also names the node's current run.
    pub(super) fn renew(&mut self, node: &NodeId, reading: ClockReading, now: Millis) {
        let Some(estimate) = self.estimate_mut(node, reading.run) else {
            let estimate = Estimate {
                run_id: reading.run,
                offset: now.saturating_sub(reading.time),
                last_heard: now,
                is_counted: false,
                is_corrected: true,
            };
            self.estimates.insert(node.clone(), estimate);
            return;
        };

        // Let the minimum rise, to follow a slow clock or one that stood still with its suspended
        // host.
        let offset = now.saturating_sub(reading.time);
        let excess = offset.saturating_sub(estimate.offset);
        let adjustment = excess / OFFSET_SMOOTHING_DIVISOR;
        estimate.offset = estimate.offset.saturating_add(adjustment);
        estimate.last_heard = now;

        self.refine(node, reading, now);
    }

    /// Improves the estimate with a reading of any age.
    pub(super) fn refine(&mut self, node: &NodeId, reading: ClockReading, now: Millis) {
        let Some(estimate) = self.estimate_mut(node, reading.run) else {
            return;
        };

        let offset = now.saturating_sub(reading.time);
        if offset.saturating_add(OFFSET_TOLERANCE) < estimate.offset {
            estimate.is_corrected = true;
        }
        estimate.offset = estimate.offset.min(offset);
    }

    fn estimate_mut(&mut self, node: &NodeId, run_id: u64) -> Option<&mut Estimate> {
        self.estimates
            .get_mut(node)
            .filter(|estimate| estimate.run_id == run_id)
    }

    /// The time on the clock of a node's run, or `None` if the entries of that run do not count.
    pub(super) fn remote_time(&self, node: &NodeId, run_id: u64, now: Millis) -> Option<Millis> {
        let estimate = self.estimates.get(node)?;
        if !estimate.is_counted || estimate.run_id != run_id {
            return None;
        }
        Some(now.saturating_sub(estimate.offset))
    }

    /// Decides again whose entries count, and returns the nodes whose entries must be added up
    /// again. Forgets the nodes that have been silent for [`SILENCE_TIMEOUT`].
    pub(super) fn take_changed_nodes(
        &mut self,
        is_member: impl Fn(&NodeId) -> bool,
        now: Millis,
    ) -> Vec<NodeId> {
        let mut changed = Vec::new();
        for (node, estimate) in &mut self.estimates {
            let is_counted = estimate.is_recent(now) && is_member(node);
            if estimate.is_corrected || estimate.is_counted != is_counted {
                changed.push(node.clone());
            }
            estimate.is_counted = is_counted;
            estimate.is_corrected = false;
        }

        self.estimates.retain(|_, estimate| estimate.is_recent(now));
        changed
    }
}
