//! Reports counters and gauges to the metrics recorder, periodically and on demand.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::time::Instant;

use crate::{
    ClusterView,
    driver::Driver,
    metrics::{Levels, Queue, Reporter},
    util::{clock, small_map::SmallMap, sync::lock},
};

const INTERVAL: Duration = Duration::from_secs(5);
/// The minimum time for which a queue's peak length is reported, so that a scrape sees it.
const SHOWN: Duration = Duration::from_secs(60);

pub(in crate::driver) async fn report_periodically(driver: Weak<Driver>) {
    while let Some(driver) = driver.upgrade() {
        driver.report_metrics();
        driver.report_tables();
        drop(driver); // do not keep it alive while waiting
        tokio::time::sleep(INTERVAL).await;
    }
}

#[derive(Default)]
pub(in crate::driver) struct Reported {
    report: Reporter,
    peaks: Peaks,
    /// The reports of the attached tables, by name.
    tables: SmallMap<&'static str, Arc<dyn Fn() + Send + Sync>>,
}

/// Each queue's peak length in the current and the previous minute.
#[derive(Default)]
struct Peaks {
    begun: Option<Instant>,
    now: SmallMap<&'static str, usize>,
    before: SmallMap<&'static str, usize>,
}

impl Peaks {
    fn begin(&mut self, now: Instant) {
        let window_age = self.begun.map(|start| now.saturating_duration_since(start));
        if window_age.is_none_or(|age| age >= SHOWN) {
            self.begun = Some(now);
            self.before = std::mem::take(&mut self.now);
        }
    }

    /// Records a queue's length and its peak since the last report.
    fn note(&mut self, (name, length, peak_len): (&'static str, usize, usize)) -> Queue {
        let peak = self.now.entry(name).or_default();
        *peak = length.max(peak_len).max(*peak);

        let longest = self.before.get(name).copied().unwrap_or(0).max(*peak);
        Queue {
            name,
            length,
            longest,
        }
    }
}

impl Driver {
    /// Registers a table's report, which runs with the node's. Replaces an earlier one of that
    /// name.
    pub(crate) fn on_report(&self, table: &'static str, report: impl Fn() + Send + Sync + 'static) {
        lock(&self.reported).tables.insert(table, Arc::new(report));
    }

    /// Runs the tables' reports. The caller must hold no lock, since the tables take theirs.
    pub(crate) fn report_tables(&self) {
        let tables = lock(&self.reported).tables.clone();
        for report in tables.values() {
            report();
        }
    }

    pub(crate) fn report_metrics(&self) {
        // Lock first, so that the later of two reports cannot carry older numbers.
        let mut reported = lock(&self.reported);

        let levels = self.read_core(|protocol| Levels {
            sizes: protocol.as_store().sizes(),
            unspread_bytes: protocol.unspread_bytes(),
            is_isolated: matches!(protocol.view(), ClusterView::Isolated(_)),
            ..Levels::default()
        });
        let mut levels = levels.unwrap_or_default();
        levels.unreadable = self.map_queues().unreadable();
        levels.connections = match self.run().and_then(|run| run.transport()) {
            Some(transport) => transport.connections(),
            None => 0,
        };

        let Reported { report, peaks, .. } = &mut *reported;
        peaks.begin(clock::monotonic());
        for queue in self.queues() {
            levels.queues.push(peaks.note(queue));
        }

        report.update(&self.stats(), &levels);
    }

    /// Each queue's name, length and peak since the last call; the maximum where there is one per
    /// reader.
    fn queues(&self) -> Vec<(&'static str, usize, usize)> {
        let mut queues = self.run().map(|run| run.queues()).unwrap_or_default();

        for (name, lengths) in [
            ("events to a subscriber", self.subscribers.waiting()),
            ("changes to a watcher", self.watchers.waiting()),
            ("direct messages to a reader", self.channels.waiting()),
        ] {
            let length = lengths.iter().map(|(length, _)| *length).max();
            let peak_len = lengths.iter().map(|(_, peak_len)| *peak_len).max();
            queues.push((name, length.unwrap_or(0), peak_len.unwrap_or(0)));
        }
        queues
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_shown_for_a_minute_at_least_and_two_at_most() {
        let mut peaks = Peaks::default();
        let started_at = clock::monotonic();
        let mut longest = |second, length, peak_len| {
            peaks.begin(started_at + Duration::from_secs(second));
            peaks.note(("pings", length, peak_len)).longest
        };

        assert_eq!(longest(0, 1, 0), 1);
        assert_eq!(
            longest(59, 0, 700),
            700,
            "it was over before anybody looked"
        );
        assert_eq!(longest(60, 2, 3), 700);
        assert_eq!(longest(119, 0, 0), 700);
        assert_eq!(longest(120, 0, 0), 3);
        assert_eq!(longest(180, 0, 0), 0);
    }
}
