//! The course of a soak: rounds of work under faults, each followed by a quiet minute and the
//! checks.

use std::{io, process::ExitCode, thread::sleep, time::Duration};

use crate::{
    Result,
    checks::{self, Death, Usage, WARM_UP},
    faults::Fault,
    node::Request,
    process::Process,
    sandbox::HOSTS,
    workload::{LONG_LIVED, Soak},
};

const QUIET: Duration = Duration::from_secs(60);

impl Soak {
    /// Runs whole rounds until `length` is over.
    pub(crate) fn run(mut self, length: Duration) -> ExitCode {
        if let Err(error) = self.rounds(length) {
            self.report.fail(&[format!("the soak ends early: {error}")]);
        }
        self.nodes.clear();
        self.report.finish()
    }

    fn rounds(&mut self, length: Duration) -> Result {
        (0..HOSTS).try_for_each(|host| self.work_until_synced(host))?;
        self.work_until_whole()?;
        if length >= WARM_UP * 2 {
            self.warm_up()?;
        }
        loop {
            let mut faults = Fault::ALL;
            self.fault_rng.shuffle(&mut faults);
            for fault in faults {
                self.inject(fault)?;
                self.work_until_whole()?;
            }
            sleep(QUIET);
            self.check()?;
            if self.report.elapsed() >= length {
                return Ok(());
            }
        }
    }

    fn check(&mut self) -> Result {
        let usage: Vec<Usage> = self
            .nodes
            .iter_mut()
            .map(Process::usage)
            .collect::<Result<_>>()?;
        let (mut records, mut views) = (Vec::new(), Vec::new());
        for node in &mut self.nodes {
            records.push((node.name.clone(), node.ask(&Request::Records)?));
            views.push((node.name.clone(), node.ask(&Request::View)?));
        }
        let deaths = io::read_to_string(&self.deaths)?;
        let deaths: Vec<Death> = deaths
            .lines()
            .map(serde_json::from_str)
            .collect::<serde_json::Result<_>>()?;
        let report = &mut self.report;
        report.deaths += deaths.len();
        report.lost += report.fail(&self.ledger.lost_writes(&records));
        report.false_deaths += report.fail(&checks::false_deaths(&deaths, &self.outages));
        report.disagreements += report.fail(&checks::disagreements(&views));
        report.row(
            Usage::sum(&usage[..LONG_LIVED]),
            Usage::sum(&usage[LONG_LIVED..]),
        );
        Ok(())
    }
}
