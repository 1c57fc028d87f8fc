//! Remembers the dots that peers have polled for. They tell this node which writes of a leaving
//! peer are still on their way, and which it may be the only one to hold.

use std::{collections::BTreeMap, time::Duration};

use phalanx_proto::{NodeId, wire::Dots};
use tokio::time::Instant;

use crate::util::clock;

/// The number of runs that are remembered. Further ones are ignored.
const RUNS_MAX: usize = 256;
/// The time after which push-pulls are trusted to have spread a run's writes.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(600);
/// The time without a record's arrival after which a run's missing writes count as lost. It covers
/// some push-pulls with a peer that has them.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(30);

/// A node and its epoch.
pub(super) type PolledRun = (NodeId, u64);

#[derive(Default)]
pub(in crate::driver::running) struct PolledDots(BTreeMap<PolledRun, LastPoll>);

struct LastPoll {
    dots: Vec<Dots>,
    polled_at: Instant,
    /// Whether the run has left while other members lacked its writes.
    is_entrusted: bool,
    missing_count: Option<u64>,
    advanced_at: Instant,
}

impl PolledDots {
    /// Keeps the dots of a poll that concern its sender, if this node lacks any.
    pub(super) fn on_poll(&mut self, sender: &NodeId, mut dots: Vec<Dots>, missing_count: u64) {
        dots.retain(|dots| dots.source == *sender);
        let Some(first) = dots.first() else { return };

        let run = (sender.clone(), first.epoch);
        if missing_count > 0
            && let Some(poll) = self.refresh(run)
        {
            poll.dots = dots;
        }
    }

    pub(super) fn on_entrusted(&mut self, all_dots: Vec<Dots>) {
        for dots in all_dots {
            if let Some(poll) = self.refresh((dots.source, dots.epoch)) {
                poll.is_entrusted = true;
            }
        }
    }

    /// The runs whose writes this node must pass on before it leaves.
    pub(super) fn entrusted(&self) -> Vec<PolledRun> {
        let is_due = |poll: &LastPoll| poll.is_entrusted && poll.is_recent();
        let due = self.0.iter().filter(|(_, poll)| is_due(poll));
        due.map(|(run, _)| run.clone()).collect()
    }

    /// Whether some of a run's polled dots are missing by `count_missing`, and may still arrive.
    pub(super) fn is_arriving(
        &mut self,
        run: &PolledRun,
        count_missing: impl Fn(&Dots) -> u64,
    ) -> bool {
        let Some(poll) = self.0.get_mut(run) else {
            return false;
        };

        let counts = poll.dots.iter().map(count_missing);
        let missing_count = counts.fold(0, u64::saturating_add);
        let previous_count = poll.missing_count.replace(missing_count);
        if previous_count.is_some_and(|previous| missing_count < previous) {
            poll.advanced_at = clock::monotonic();
        }

        missing_count > 0 && poll.advanced_at.elapsed() < ARRIVAL_TIMEOUT
    }

    fn refresh(&mut self, run: PolledRun) -> Option<&mut LastPoll> {
        self.0.retain(|_, poll| poll.is_recent());
        if self.0.len() >= RUNS_MAX && !self.0.contains_key(&run) {
            return None;
        }

        let now = clock::monotonic();
        let poll = self.0.entry(run).or_insert(LastPoll {
            dots: Vec::new(),
            polled_at: now,
            is_entrusted: false,
            missing_count: None,
            advanced_at: now,
        });
        poll.polled_at = now;
        poll.advanced_at = now;
        Some(poll)
    }
}

impl LastPoll {
    fn is_recent(&self) -> bool {
        self.polled_at.elapsed() < MEMORY_TIMEOUT
    }
}
