//! The core's side of the host: outputs, timers, random numbers and counters. Parts reach it
//! through their `context`.

pub(super) mod context;
pub(super) mod counters;
#[cfg(feature = "metrics")]
pub(super) mod samples;

use std::{collections::VecDeque, time::Duration};

use crate::proto::{Output, ProtoCounters, Time, output::CoreDecision, timers::Timers};
use crate::{NodeId, wire::path::PathReport};

/// The transport's report on the connection to each peer. It is an input of the timers, which read
/// the few that they need.
pub(crate) type PathReports<'a> = &'a dyn Fn(&NodeId) -> Option<PathReport>;

#[derive(Clone, Debug)]
pub(super) struct Io {
    pub(super) outputs: VecDeque<Output>,
    pub(super) timers: Timers,
    pub(super) rng: fastrand::Rng,
    pub(super) counters: ProtoCounters,
    /// The latest time of any input that went through `Protocol::enter`. Unlike `Context::now`, it
    /// never goes back.
    pub(super) entered: Time,
    /// The time of the latest gossip tick.
    pub(super) gossiped: Time,
    /// The oldest and newest wire version that this node speaks.
    versions: (u16, u16),
}

impl Io {
    pub(super) fn new(rng: fastrand::Rng, versions: (u16, u16), now: Time) -> Self {
        Self {
            outputs: VecDeque::new(),
            timers: Timers::default(),
            rng,
            counters: ProtoCounters::default(),
            entered: now,
            gossiped: now,
            versions,
        }
    }

    pub(super) fn explain(&mut self, decision: CoreDecision) {
        self.outputs.push_back(Output::Decided(decision));
    }

    /// A random part of `span`.
    pub(super) fn jitter(&mut self, span: Duration) -> Duration {
        let micros = u64::try_from(span.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(self.rng.u64(0..=micros))
    }
}
