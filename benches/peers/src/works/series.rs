//! Times a series of updates, each from its write until the last node has it.

use std::{
    collections::BTreeMap,
    ops::Range,
    time::{Duration, Instant},
};

use super::millis;
use crate::{
    fleet::Fleet,
    systems::{News, Observation},
    table,
};

/// The time for which a series waits after its last update.
pub(super) const LATE: Duration = Duration::from_secs(5);

pub(super) struct Series<'a> {
    fleet: &'a Fleet,
    /// The first so many nodes have to get each update.
    nodes: usize,
    updates: BTreeMap<u64, TimedUpdate>,
}

struct TimedUpdate {
    written: Instant,
    /// The first arrival at each node, the writer included.
    arrivals: BTreeMap<usize, Instant>,
}

impl<'a> Series<'a> {
    pub(super) fn new(fleet: &'a Fleet, nodes: usize) -> Self {
        Self {
            fleet,
            nodes,
            updates: BTreeMap::new(),
        }
    }

    /// Lets the nodes write these updates in turn, with a pause after each.
    pub(super) fn write(&mut self, updates: Range<u64>, pause: Duration) {
        for update in updates {
            let writer = self.updates.len() % self.fleet.observers.len();
            let written = Instant::now();
            self.fleet.nodes[writer].write(update..update + 1);
            self.updates.insert(
                update,
                TimedUpdate {
                    written,
                    arrivals: [(writer, written)].into(),
                },
            );
            // Arrivals carry their time. A thread that woke for each would take processors from the
            // nodes.
            std::thread::sleep(pause);
        }
    }

    /// Returns the sorted times in milliseconds. That of an update which some node has not got is
    /// infinite.
    pub(super) fn finish(mut self) -> Vec<f64> {
        self.fleet.listen(LATE, |observation| {
            self.note(observation);
            self.updates
                .values()
                .all(|update| update.arrivals.len() == self.nodes)
        });
        table::sorted(
            self.updates
                .values()
                .map(|update| update.millis_until(self.nodes))
                .collect(),
        )
    }

    fn note(&mut self, observation: &Observation) {
        if let News::Update(number) = observation.news
            && let Some(update) = self.updates.get_mut(&number)
            && observation.by < self.nodes
        {
            update
                .arrivals
                .entry(observation.by)
                .or_insert(observation.at);
        }
    }
}

impl TimedUpdate {
    fn millis_until(&self, nodes: usize) -> f64 {
        match self.arrivals.values().max() {
            Some(last) if self.arrivals.len() == nodes => millis(last.duration_since(self.written)),
            _ => f64::INFINITY,
        }
    }
}
