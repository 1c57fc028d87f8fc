//! The soak's output: a row for each round, every failed check, and the verdict.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::Write as _,
    path::PathBuf,
    process::ExitCode,
    time::{Duration, Instant, SystemTime},
};

use crate::{
    Result,
    checks::{HEAP_SLOPE_MAX, Trend, Usage, time_of_day},
    sandbox::HOSTS,
};

/// The most failures shown for one check in one round.
const SHOWN_MAX: usize = 10;

pub(crate) struct Report {
    /// The directory with the nodes' logs and `faults.log`. It is kept unless the soak passes.
    pub(crate) logs: PathBuf,
    pub(crate) writes: usize,
    pub(crate) lost: usize,
    /// Writes that were not replicated yet when their writer was killed.
    pub(crate) in_flight: usize,
    pub(crate) deaths: usize,
    pub(crate) false_deaths: usize,
    pub(crate) disagreements: usize,
    pub(crate) stalled_writes: usize,
    faults: BTreeMap<&'static str, usize>,
    trend: Trend,
    has_failed: bool,
    begun: Instant,
}

impl Report {
    pub(crate) fn new(seed: u64) -> Result<Self> {
        let logs = tempfile::Builder::new()
            .prefix("phalanx-soak-")
            .tempdir()?
            .keep();
        println!("{HOSTS} processes, seed {seed}, logs in {}", logs.display());
        println!("{:>88}{:>37}", "nodes never restarted", "other nodes");
        println!(
            "minute  writes  lost  deaths  false  disagreements {}",
            "  resident KiB  heap KiB  descriptors".repeat(2)
        );
        Ok(Self {
            logs,
            writes: 0,
            lost: 0,
            in_flight: 0,
            deaths: 0,
            false_deaths: 0,
            disagreements: 0,
            stalled_writes: 0,
            faults: BTreeMap::new(),
            trend: Trend::default(),
            has_failed: false,
            begun: Instant::now(),
        })
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.begun.elapsed()
    }

    pub(crate) fn fault(&mut self, kind: &'static str, details: &str) -> Result {
        *self.faults.entry(kind).or_default() += 1;
        let mut log = File::options()
            .create(true)
            .append(true)
            .open(self.logs.join("faults.log"))?;
        Ok(writeln!(
            log,
            "{} {kind}: {details}",
            time_of_day(SystemTime::now())
        )?)
    }

    /// Fails the soak if there are failures, and returns their number.
    pub(crate) fn fail(&mut self, failures: &[String]) -> usize {
        for failure in failures.iter().take(SHOWN_MAX) {
            println!("FAILED: {failure}");
            self.has_failed = true;
        }
        failures.len()
    }

    pub(crate) fn row(&mut self, long_lived: Usage, others: Usage) {
        self.trend.add(self.elapsed(), long_lived);
        let minute = self.elapsed().as_secs_f64() / 60.0;
        let Self {
            writes,
            lost,
            deaths,
            false_deaths,
            disagreements,
            ..
        } = self;
        let usage = [long_lived, others].map(|usage| {
            format!(
                "{:14}{:10}{:13}",
                usage.resident_kib, usage.heap_kib, usage.descriptors
            )
        });
        println!(
            "{minute:6.1}{writes:8}{lost:6}{deaths:8}{false_deaths:7}{disagreements:15} {}",
            usage.concat()
        );
    }

    pub(crate) fn finish(mut self) -> ExitCode {
        let faults: Vec<_> = self
            .faults
            .iter()
            .map(|(kind, count)| format!("{count} {kind}"))
            .collect();
        println!(
            "faults: {}; {} state file writes stalled",
            faults.join(", "),
            self.stalled_writes
        );
        println!(
            "lost writes: {} of {} ({} in flight at a kill may go either way)",
            self.lost, self.writes, self.in_flight
        );
        println!(
            "false deaths: {} of {} declared",
            self.false_deaths, self.deaths
        );
        println!("disagreements: {}", self.disagreements);
        match self.trend.heap_slope() {
            Some((slope, error)) => println!(
                "slope of the heap in use: {slope:+.3} ± {error:.3} % an hour (limit {HEAP_SLOPE_MAX})"
            ),
            None => println!("slope of the heap in use: not judged, which takes a run of an hour"),
        }
        self.fail(&self.trend.leaks());
        if self.has_failed {
            println!("failed; the logs are in {}", self.logs.display());
            return ExitCode::FAILURE;
        }
        let _ = fs::remove_dir_all(&self.logs);
        match self.trend.possible_leak() {
            Some(slope) => println!(
                "passed, but the heap is undecided: it may grow by up to {slope:.1} % an hour; \
                 a longer run has a smaller error"
            ),
            None => println!("passed"),
        }
        ExitCode::SUCCESS
    }
}
