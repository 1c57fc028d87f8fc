//! The core's interface to the host: outputs, timers, random numbers and counters. The parts of the
//! core reach it through their `context`.

pub(super) mod context;
pub(super) mod counters;
#[cfg(feature = "metrics")]
pub(super) mod samples;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::NodeId;
use crate::proto::{Output, ProtoCounters, Time, output::CoreDecision, timers::Timers};
use crate::wire::{Packet, path::PathReport};

/// Looks up the transport's report on the connection to a peer. It is an input of the timers, which
/// read only the reports that they need.
pub(crate) type PathReports<'a> = &'a dyn Fn(&NodeId) -> Option<PathReport>;

#[derive(Clone, Debug)]
pub(super) struct Io {
    pub(super) outputs: VecDeque<Output>,
    /// For each peer, the packet that further parts may join until the host takes the outputs.
    bundles: BTreeMap<NodeId, Packet>,
    pub(super) timers: Timers,
    pub(super) rng: fastrand::Rng,
    pub(super) counters: ProtoCounters,
    /// The latest time of any input that went through `Protocol::enter`. Unlike `Context::now`, it
    /// never goes back.
    pub(super) last_input: Time,
    /// The time of the latest gossip tick.
    pub(super) last_gossip: Time,
    /// The oldest and newest wire version that this node speaks.
    versions: (u16, u16),
}

impl Io {
    pub(super) fn new(rng: fastrand::Rng, versions: (u16, u16), now: Time) -> Self {
        Self {
            outputs: VecDeque::new(),
            bundles: BTreeMap::new(),
            timers: Timers::default(),
            rng,
            counters: ProtoCounters::default(),
            last_input: now,
            last_gossip: now,
            versions,
        }
    }

    #[cfg(any(test, feature = "test-hooks"))]
    pub(super) fn has_output(&self) -> bool {
        !self.outputs.is_empty() || !self.bundles.is_empty()
    }

    pub(super) fn report_decision(&mut self, decision: CoreDecision) {
        self.outputs.push_back(Output::Decided(decision));
    }

    /// A random duration of at most `max`.
    pub(super) fn jitter(&mut self, max: Duration) -> Duration {
        let micros = u64::try_from(max.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(self.rng.u64(0..=micros))
    }
}
