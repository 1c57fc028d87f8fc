//! The soak's nodes, and the writes that go on while it waits.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    thread::sleep,
    time::{Duration, Instant},
};

use fastrand::Rng;
use phalanx::certs::Authority;

use crate::{
    Result,
    checks::{Ledger, Outage},
    node::{DEATHS, Request},
    process::{LIMIT, Process},
    report::Report,
    sandbox::HOSTS,
};

/// The nodes of the first hosts are never restarted, so that a leak shows. They suffer all other
/// faults.
pub(crate) const LONG_LIVED: usize = 6;

/// The time between two writes, which keeps the whole soak below a tenth of a core.
const STEP: Duration = Duration::from_millis(200);

pub(crate) struct Soak {
    pub(crate) authority: Authority,
    pub(crate) nodes: Vec<Process>,
    pub(crate) ledger: Ledger,
    pub(crate) outages: Vec<Outage>,
    pub(crate) report: Report,
    /// Faults have a generator of their own, since the number of writes depends on timing.
    pub(crate) fault_rng: Rng,
    work_rng: Rng,
    pub(crate) deaths: File,
}

impl Soak {
    pub(crate) fn new(seed: u64) -> Result<Self> {
        fs::write(DEATHS, "")?;
        let (authority, report) = (Authority::generate("soak")?, Report::new(seed)?);
        let start = |host| Process::start(host, format!("lb-{host}"), &authority, &report.logs);
        let nodes = (0..HOSTS).map(start).collect::<Result<_>>()?;
        let mut fault_rng = Rng::with_seed(seed);
        let (work_rng, deaths) = (fault_rng.fork(), File::open(DEATHS)?);
        Ok(Self {
            authority,
            nodes,
            ledger: Ledger::default(),
            outages: Vec::new(),
            report,
            fault_rng,
            work_rng,
            deaths,
        })
    }

    pub(crate) fn work_for(&mut self, length: Duration) -> Result {
        let begun = Instant::now();
        while begun.elapsed() < length {
            self.write()?;
            sleep(STEP);
        }
        Ok(())
    }

    pub(crate) fn work_until(
        &mut self,
        goal: &str,
        is_reached: impl Fn(&mut [Process]) -> Result<bool>,
    ) -> Result {
        let begun = Instant::now();
        while !is_reached(&mut self.nodes)? {
            if begun.elapsed() > LIMIT {
                return Err(format!("not within {LIMIT:?}: {goal}").into());
            }
            self.work_for(STEP)?;
        }
        Ok(())
    }

    pub(crate) fn work_until_synced(&mut self, host: usize) -> Result {
        let goal = format!("{} is synced", self.nodes[host].name);
        self.work_until(&goal, |nodes| nodes[host].ask(&Request::IsSynced))?;
        self.nodes[host].takes_writes = true;
        Ok(())
    }

    pub(crate) fn work_until_whole(&mut self) -> Result {
        let names: BTreeSet<_> = self.nodes.iter().map(|node| node.name.clone()).collect();
        (0..HOSTS).try_for_each(|host| {
            let goal = format!(
                "{} sees exactly the running nodes alive",
                self.nodes[host].name
            );
            self.work_until(
                &goal,
                |nodes| Ok(names == nodes[host].ask(&Request::Alive)?),
            )
        })
    }

    /// Has a node write to about every table.
    pub(crate) fn write_everywhere(&mut self, host: usize) -> Result {
        self.nodes[host].ask::<()>(&Request::Lease(self.work_rng.u8(..32)))?;
        for _ in 0..20 {
            self.nodes[host].ask::<()>(&Request::ChangeTable(self.work_rng.u64(..)))?;
        }
        self.write_record(host)
    }

    fn write(&mut self) -> Result {
        let host = self.work_rng.usize(..HOSTS);
        if !self.nodes[host].takes_writes {
            return Ok(());
        }
        match self.work_rng.u8(..10) {
            0 => self.nodes[host].ask(&Request::Lease(self.work_rng.u8(..32))),
            1 | 2 => self.nodes[host].ask(&Request::ChangeTable(self.work_rng.u64(..))),
            _ => self.write_record(host),
        }
    }

    pub(crate) fn write_record(&mut self, host: usize) -> Result {
        let value = (self.work_rng.u8(..4) > 0).then(|| self.work_rng.u64(..));
        let node = &mut self.nodes[host];
        let Some(key) = self.ledger.write(&node.name, value) else {
            return Ok(());
        };
        self.report.writes += 1;
        node.ask(&Request::Write(key, value))
    }
}
