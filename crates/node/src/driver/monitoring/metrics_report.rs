//! Reports counters and gauges to the metrics recorder, periodically and on demand.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use phalanx_proto::{ClusterView, util::small_map::SmallMap};
use tokio::time::Instant;

use crate::{
    driver::Driver,
    metrics::{GaugeValues, QueueLength, Reporter},
    util::{clock, sync::lock},
};

const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum time for which a queue's peak length is reported, so that a scrape sees it.
const PEAK_WINDOW_INTERVAL: Duration = Duration::from_secs(60);

pub(in crate::driver) async fn report_periodically(driver: Weak<Driver>) {
    while let Some(driver) = driver.upgrade() {
        driver.report_metrics();
        driver.report_tables();
        drop(driver); // do not keep it alive while waiting
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}

#[derive(Default)]
pub(in crate::driver) struct ReportingState {
    reporter: Reporter,
    peaks: Peaks,
    /// The reports of the attached tables, by name.
    tables: SmallMap<&'static str, Arc<dyn Fn() + Send + Sync>>,
}

/// The length of a queue, and its peak since the last report.
#[derive(Clone, Copy)]
pub(in crate::driver) struct QueueReading {
    pub(in crate::driver) name: &'static str,
    pub(in crate::driver) length: usize,
    pub(in crate::driver) peak_len: usize,
}

/// Each queue's peak length in the current and the previous minute.
#[derive(Default)]
struct Peaks {
    window_start: Option<Instant>,
    current: SmallMap<&'static str, usize>,
    previous: SmallMap<&'static str, usize>,
}

impl Peaks {
    fn advance_window(&mut self, now: Instant) {
        let is_window_open = self
            .window_start
            .is_some_and(|start| now.saturating_duration_since(start) < PEAK_WINDOW_INTERVAL);
        if !is_window_open {
            self.window_start = Some(now);
            self.previous = std::mem::take(&mut self.current);
        }
    }

    /// Tracks a queue's peak. Returns its length, and its peak in both windows.
    fn track(&mut self, reading: QueueReading) -> QueueLength {
        let QueueReading {
            name,
            length,
            peak_len,
        } = reading;

        let peak = self.current.entry(name).or_default();
        *peak = length.max(peak_len).max(*peak);

        let previous_peak = self.previous.get(name).copied().unwrap_or(0);
        QueueLength {
            name,
            length,
            peak_length: previous_peak.max(*peak),
        }
    }
}

impl Driver {
    /// Registers a table's report, which runs with the node's. Replaces an earlier one of that
    /// name.
    pub fn set_table_reporter(
        &self,
        table: &'static str,
        report: impl Fn() + Send + Sync + 'static,
    ) {
        lock(&self.reporting).tables.insert(table, Arc::new(report));
    }

    /// Runs the tables' reports. The caller must hold no lock, since the tables take theirs.
    pub(crate) fn report_tables(&self) {
        let tables = lock(&self.reporting).tables.clone();
        for report in tables.values() {
            report();
        }
    }

    pub(crate) fn report_metrics(&self) {
        // Lock first, so that the later of two reports cannot carry older numbers.
        let mut reporting = lock(&self.reporting);

        let gauges = self.read_core(|protocol| GaugeValues {
            sizes: protocol.as_store().sizes(),
            unsent_bytes: protocol.unsent_bytes(),
            store_size: protocol.as_store().total_size(),
            store_limit: protocol.as_store().size_limit(),
            is_isolated: matches!(protocol.view(), ClusterView::Isolated(_)),
            ..GaugeValues::default()
        });
        let mut gauges = gauges.unwrap_or_default();
        gauges.unreadable = self.map_queues().unreadable();
        gauges.connections = self.connection_count();

        let ReportingState {
            reporter, peaks, ..
        } = &mut *reporting;
        peaks.advance_window(clock::monotonic());
        for reading in self.take_queue_lengths() {
            let queue_length = peaks.track(reading);
            gauges.queues.push(queue_length);
        }

        reporter.update(&self.stats(), &gauges);
    }

    fn connection_count(&self) -> usize {
        let transport = self.run().and_then(|run| run.transport());
        transport.map_or(0, |transport| transport.connections())
    }

    /// Reads the length of each queue, and resets its peak. Where each reader has a queue, the
    /// numbers are the maxima over the readers.
    fn take_queue_lengths(&self) -> Vec<QueueReading> {
        let mut queues = self.run().map_or_default(|run| run.take_queue_lengths());

        for (name, lengths) in [
            ("events to a subscriber", self.subscribers.take_lengths()),
            ("changes to a watcher", self.watchers.take_lengths()),
            ("direct messages to a reader", self.channels.take_lengths()),
        ] {
            let length = lengths.iter().map(|(length, _)| *length).max();
            let peak_len = lengths.iter().map(|(_, peak_len)| *peak_len).max();
            queues.push(QueueReading {
                name,
                length: length.unwrap_or(0),
                peak_len: peak_len.unwrap_or(0),
            });
        }
        queues
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_reported_for_one_to_two_minutes() {
        let mut peaks = Peaks::default();
        let started_at = clock::monotonic();
        let at_second = |second| started_at + Duration::from_secs(second);

        assert_eq!(reported_peak(&mut peaks, at_second(0), 1, 0), 1);
        assert_eq!(
            reported_peak(&mut peaks, at_second(59), 0, 700),
            700,
            "a burst between two reports counts"
        );
        assert_eq!(reported_peak(&mut peaks, at_second(60), 2, 3), 700);
        assert_eq!(reported_peak(&mut peaks, at_second(119), 0, 0), 700);
        assert_eq!(reported_peak(&mut peaks, at_second(120), 0, 0), 3);
        assert_eq!(reported_peak(&mut peaks, at_second(180), 0, 0), 0);
    }

    fn reported_peak(peaks: &mut Peaks, now: Instant, length: usize, peak_len: usize) -> usize {
        peaks.advance_window(now);

        let reading = QueueReading {
            name: "pings",
            length,
            peak_len,
        };
        peaks.track(reading).peak_length
    }
}
