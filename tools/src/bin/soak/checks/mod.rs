//! The soak's checkers. Each takes observations, and returns one sentence for each failure.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::{Duration, SystemTime},
};

use serde::{Deserialize, Serialize};

const KEYS: u16 = 1_024;
/// A final check that began during an outage may fail this long after it.
const GRACE: Duration = Duration::from_secs(5);
pub(crate) const WARM_UP: Duration = Duration::from_mins(30);
/// The limit for the growth of the heap in use, in percent an hour. The heap follows the traffic,
/// so a slope near the limit neither shows a leak nor rules one out.
pub(crate) const HEAP_SLOPE_MAX: f64 = 0.2;
/// The standard errors by which a slope must be above or below the limit to decide.
const ERRORS_TO_DECIDE: f64 = 2.0;

pub(crate) type Records = BTreeMap<u16, u64>;

/// The records that every node must have. A key is written at most once between two checks, so that
/// no write can hide the loss of another.
#[derive(Default)]
pub(crate) struct Ledger {
    checked: Records,
    unchecked: BTreeMap<u16, Write>,
    next_key: u16,
}

struct Write {
    writer: String,
    /// `None` is a deletion.
    value: Option<u64>,
    may_be_lost: bool,
}

impl Ledger {
    /// Records a write or deletion and returns its key, unless every key has been written since the
    /// last check.
    pub(crate) fn write(&mut self, writer: &str, value: Option<u64>) -> Option<u16> {
        let key = Some(self.next_key).filter(|key| !self.unchecked.contains_key(key))?;
        self.next_key = (key + 1) % KEYS;
        self.unchecked.insert(
            key,
            Write {
                writer: writer.into(),
                value,
                may_be_lost: false,
            },
        );
        Some(key)
    }

    /// Excuses the writes of a killed node that had not reached a survivor, and returns their
    /// number. All nodes must still agree on their outcome.
    pub(crate) fn writer_killed(&mut self, writer: &str, survivor: &Records) -> usize {
        let mut excused = 0;
        for (key, write) in &mut self.unchecked {
            if write.writer == writer && survivor.get(key) != write.value.as_ref() {
                write.may_be_lost = true;
                excused += 1;
            }
        }
        excused
    }

    /// Finds the keys that are missing, stale or resurrected on any node.
    pub(crate) fn lost_writes(&mut self, nodes: &[(String, Records)]) -> Vec<String> {
        let (first, writes) = (&nodes[0].1, std::mem::take(&mut self.unchecked));
        let lost = (0..KEYS).filter_map(|key| {
            let write = writes
                .get(&key)
                .filter(|write| !write.may_be_lost || first.get(&key) == write.value.as_ref());
            let expected = write.map_or(self.checked.get(&key), |write| write.value.as_ref());
            let wrong: Vec<_> = nodes.iter().filter(|(_, records)| records.get(&key) != expected).collect();
            let (node, records) = wrong.first()?;
            let origin = write.map_or("an earlier round", |write| &write.writer);
            let (found, count) = (records.get(&key), wrong.len());
            Some(format!(
                "key {key} is wrong on {count} nodes: {node} has {found:?}, not {expected:?} from {origin}"
            ))
        });
        let lost = lost.collect();
        self.checked.clone_from(first); // a loss counts once
        lost
    }
}

/// A node's members and tables after a quiet minute.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct View {
    pub(crate) alive: BTreeSet<String>,
    /// The number of records with a time to live, all of which should have expired.
    pub(crate) leases: usize,
    pub(crate) tables: BTreeMap<String, String>,
}

pub(crate) fn disagreements(nodes: &[(String, View)]) -> Vec<String> {
    let running: BTreeSet<_> = nodes.iter().map(|(name, _)| name.clone()).collect();
    let mut failures = Vec::new();
    for (name, view) in nodes {
        if view.alive != running {
            failures.push(format!(
                "{name} has the wrong status for {:?}",
                &view.alive ^ &running
            ));
        }
        if view.leases > 0 {
            failures.push(format!("{name} has {} expired records", view.leases));
        }
    }
    for row in nodes
        .iter()
        .flat_map(|(_, view)| view.tables.keys())
        .collect::<BTreeSet<_>>()
    {
        let mut values = BTreeMap::<_, Vec<_>>::new();
        for (name, view) in nodes {
            values.entry(view.tables.get(row)).or_default().push(name);
        }
        if values.len() > 1 {
            failures.push(format!("nodes disagree on the {row}: {values:?}"));
        }
    }
    failures
}

/// One node's declaration that another is dead.
#[derive(Serialize, Deserialize)]
pub(crate) struct Death {
    pub(crate) observer: String,
    pub(crate) node: String,
    pub(crate) at: SystemTime,
}

/// A fault that justifies a death. Graceful restarts, short pauses, renewals and slow disks justify
/// none.
pub(crate) enum Outage {
    /// A node was killed, or paused for longer than the suspicion timeout.
    Down(String, Range<SystemTime>),
    /// These nodes reached only one another.
    Cut(BTreeSet<String>, Range<SystemTime>),
}

impl Outage {
    fn justifies(&self, death: &Death) -> bool {
        let (was_unreachable, time) = match self {
            Self::Down(node, time) => (*node == death.node, time),
            Self::Cut(side, time) => (
                side.contains(&death.node) != side.contains(&death.observer),
                time,
            ),
        };
        was_unreachable && (time.start..time.end + GRACE).contains(&death.at)
    }
}

pub(crate) fn false_deaths(deaths: &[Death], outages: &[Outage]) -> Vec<String> {
    (deaths.iter())
        .filter(|death| !outages.iter().any(|outage| outage.justifies(death)))
        .map(|Death { observer, node, at }| {
            format!("{observer} declared {node} dead at {}", time_of_day(*at))
        })
        .collect()
}

/// The time in UTC, as in the nodes' logs.
pub(crate) fn time_of_day(time: SystemTime) -> String {
    let time = time
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    let (seconds, millis) = (time.as_secs(), time.subsec_millis());
    format!(
        "{:02}:{:02}:{:02}.{millis:03}",
        seconds / 3_600 % 24,
        seconds / 60 % 60,
        seconds % 60
    )
}

/// The resources of one or more processes.
#[derive(Clone, Copy)]
pub(crate) struct Usage {
    /// Resident memory without the pages of the program and its libraries.
    pub(crate) resident_kib: u32,
    /// Allocated and not freed. It shows a leak that is still below the high-water mark of resident
    /// memory.
    pub(crate) heap_kib: u32,
    pub(crate) descriptors: usize,
}

impl Usage {
    pub(crate) fn sum(parts: &[Self]) -> Self {
        Self {
            resident_kib: parts.iter().map(|part| part.resident_kib).sum(),
            heap_kib: parts.iter().map(|part| part.heap_kib).sum(),
            descriptors: parts.iter().map(|part| part.descriptors).sum(),
        }
    }
}

/// The resources of the same processes over time.
#[derive(Default)]
pub(crate) struct Trend(Vec<(Duration, Usage)>);

impl Trend {
    pub(crate) fn add(&mut self, at: Duration, usage: Usage) {
        self.0.push((at, usage));
    }

    /// The least-squares slope of the heap in use after the warm-up and its standard error, in
    /// percent of the mean an hour. `None` until the run has lasted twice the warm-up.
    pub(crate) fn heap_slope(&self) -> Option<(f64, f64)> {
        self.0.last().filter(|(at, _)| *at >= WARM_UP * 2)?;
        let points: Vec<_> = (self.0.iter().filter(|(at, _)| *at >= WARM_UP))
            .map(|(at, usage)| (at.as_secs_f64() / 3_600.0, f64::from(usage.heap_kib)))
            .collect();
        let count = f64::from(u32::try_from(points.len()).ok()?);
        let mean_hours = points.iter().map(|(hours, _)| hours).sum::<f64>() / count;
        let mean_kib = points.iter().map(|(_, kib)| kib).sum::<f64>() / count;
        let covariance: f64 = points
            .iter()
            .map(|(hours, kib)| (hours - mean_hours) * (kib - mean_kib))
            .sum();
        let variance: f64 = points
            .iter()
            .map(|(hours, _)| (hours - mean_hours).powi(2))
            .sum();
        let slope = covariance / variance;
        let residual =
            |(hours, kib): &(f64, f64)| (kib - mean_kib - slope * (hours - mean_hours)).powi(2);
        let error = (points.iter().map(residual).sum::<f64>() / (count - 2.0) / variance).sqrt();
        Some((slope / mean_kib * 100.0, error / mean_kib * 100.0))
    }

    /// The fastest growth of the heap that the samples do not rule out, in percent an hour. `None`
    /// if that is below the limit, or if the run is too short to be judged.
    pub(crate) fn possible_leak(&self) -> Option<f64> {
        let (slope, error) = self.heap_slope()?;
        let fastest = slope + ERRORS_TO_DECIDE * error;
        (fastest >= HEAP_SLOPE_MAX).then_some(fastest)
    }

    pub(crate) fn leaks(&self) -> Vec<String> {
        let mut leaks = Vec::new();
        if let Some((slope, _)) = self
            .heap_slope()
            .filter(|(slope, error)| slope - ERRORS_TO_DECIDE * error >= HEAP_SLOPE_MAX)
        {
            leaks.push(format!("the heap in use grows by {slope:.3} % an hour"));
        }

        // The least of three samples, since one may catch a file that is open for a moment.
        let mut least = self
            .0
            .windows(3)
            .filter_map(|three| three.iter().map(|(_, usage)| usage.descriptors).min());
        if let (Some(first), Some(last)) = (least.next(), least.next_back())
            && last > first
        {
            leaks.push(format!("descriptors grew from {first} to {last}"));
        }
        leaks
    }
}
