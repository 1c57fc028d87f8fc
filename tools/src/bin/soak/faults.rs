//! The faults of a round. Writes go on during each, on both sides of a cut.

use std::time::{Duration, SystemTime};

use crate::{
    Result,
    checks::Outage,
    node::Request,
    process::{LIMIT, Process},
    sandbox::{self, HOSTS},
    workload::{LONG_LIVED, Soak},
};

/// The node of this host has a new name after each restart, as a pod has.
const POD: usize = HOSTS - 1;
/// Longer than the time between two writes of a state file.
const STALL: Duration = Duration::from_secs(12);

/// The longest cut of a round.
const OUTAGE_MAX: Duration = Duration::from_secs(35);

#[derive(Clone, Copy)]
pub(crate) enum Fault {
    Restart,
    Kill,
    /// A pause below the suspicion timeout, which justifies no death.
    ShortPause,
    LongPause,
    Renewal,
    Cut,
    SlowDisk,
}

impl Fault {
    pub(crate) const ALL: [Self; 7] = [
        Self::Restart,
        Self::Kill,
        Self::ShortPause,
        Self::LongPause,
        Self::Renewal,
        Self::Cut,
        Self::SlowDisk,
    ];
}

impl Soak {
    /// Brings all that is bounded to its bound, so that later growth is a leak.
    ///
    /// A type keeps its latest 64 ended epochs. And tables keep the capacity of the largest
    /// burst of handshakes, which follows a node's longest outage. A renewal empties the cache of
    /// session tickets, so the restarts come after it.
    pub(crate) fn warm_up(&mut self) -> Result {
        (0..LONG_LIVED).try_for_each(|host| self.renew(host))?;
        for (host, lasting) in (LONG_LIVED..HOSTS)
            .cycle()
            .zip((0..LONG_LIVED).cycle())
            .take(100)
        {
            self.write_everywhere(lasting)?; // their flows outlive the restarts
            self.write_everywhere(host)?;
            self.restart(host, Duration::ZERO)?;
            self.work_until_whole()?;
        }
        for host in 0..LONG_LIVED {
            self.cut(&[host], OUTAGE_MAX)?;
            self.work_until_whole()?;
            self.pause_until_dead(host, OUTAGE_MAX)?;
            self.work_until_whole()?;
        }
        Ok(())
    }

    pub(crate) fn inject(&mut self, fault: Fault) -> Result {
        let (any, restartable) = (
            self.fault_rng.usize(..HOSTS),
            self.fault_rng.usize(LONG_LIVED..HOSTS),
        );
        let length = Duration::from_secs(self.fault_rng.u64(..=15));
        match fault {
            Fault::Restart => self.restart(restartable, length / 4),
            Fault::Kill => self.kill(restartable, length),
            Fault::ShortPause => self.pause(any, Duration::from_millis(1_500)),
            Fault::LongPause => self.pause_until_dead(any, Duration::from_secs(4) + length),
            Fault::Renewal => self.renew(any),
            Fault::Cut => {
                let size = self.fault_rng.usize(1..=HOSTS / 2);
                let hosts = self.fault_rng.choose_multiple(0..HOSTS, size);
                self.cut(&hosts, Duration::from_secs(5) + length * 2)
            }
            Fault::SlowDisk => self.stall_disk(),
        }
    }

    fn restart(&mut self, host: usize, down: Duration) -> Result {
        let name = self.nodes[host].name.clone();
        self.report
            .fault("graceful restarts", &format!("{name} for {down:?}"))?;
        self.write_record(host)?; // the write that a stop is most likely to lose
        self.nodes[host].takes_writes = false;
        self.nodes[host].ask::<()>(&Request::Stop)?;
        self.work_until(&format!("{name} stops"), |nodes| nodes[host].has_stopped())?;
        self.work_for(down)?;
        self.start(host)
    }

    fn kill(&mut self, host: usize, down: Duration) -> Result {
        let (name, from) = (self.nodes[host].name.clone(), SystemTime::now());
        self.report
            .fault("kills", &format!("{name} for {down:?}"))?;
        self.nodes[host].takes_writes = false;
        self.nodes[host].kill()?;
        self.report.in_flight += self
            .ledger
            .writer_killed(&name, &self.nodes[0].ask(&Request::Records)?);
        self.work_for(down)?;
        self.start(host)?;
        // A pod's old name never returns, and its death may be declared later.
        let until = SystemTime::now() + if host == POD { LIMIT } else { Duration::ZERO };
        self.outages.push(Outage::Down(name, from..until));
        Ok(())
    }

    fn start(&mut self, host: usize) -> Result {
        let name = match host {
            POD => format!("pod-{:08x}", self.fault_rng.u32(..)),
            _ => self.nodes[host].name.clone(),
        };
        self.nodes[host] = Process::start(host, name, &self.authority, &self.report.logs)?;
        self.work_until_synced(host)
    }

    fn pause_until_dead(&mut self, host: usize, length: Duration) -> Result {
        let from = SystemTime::now();
        self.pause(host, length)?;
        self.outages.push(Outage::Down(
            self.nodes[host].name.clone(),
            from..SystemTime::now(),
        ));
        Ok(())
    }

    fn pause(&mut self, host: usize, length: Duration) -> Result {
        self.report.fault(
            "pauses",
            &format!("{} for {length:?}", self.nodes[host].name),
        )?;
        self.nodes[host].takes_writes = false;
        let _paused = sandbox::pause(self.nodes[host].id())?;
        self.work_for(length)?;
        self.nodes[host].takes_writes = true;
        Ok(())
    }

    fn renew(&mut self, host: usize) -> Result {
        let node = &mut self.nodes[host];
        self.report.fault("certificate renewals", &node.name)?;
        let before: u64 = node.ask(&Request::Renewals)?;
        node.renew(&self.authority)?;
        let goal = format!("{} uses its new certificate", node.name);
        self.work_until(&goal, |nodes| {
            Ok(nodes[host].ask::<u64>(&Request::Renewals)? > before)
        })
    }

    fn cut(&mut self, hosts: &[usize], length: Duration) -> Result {
        let names = hosts
            .iter()
            .map(|host| self.nodes[*host].name.clone())
            .collect();
        self.report
            .fault("cuts", &format!("{names:?} for {length:?}"))?;
        let from = SystemTime::now();
        let cut = sandbox::cut(hosts)?;
        self.work_for(length)?;
        drop(cut);
        self.outages
            .push(Outage::Cut(names, from..SystemTime::now()));
        Ok(())
    }

    fn stall_disk(&mut self) -> Result {
        self.report
            .fault("disk stalls", &format!("for {STALL:?}"))?;
        let _stalled = sandbox::stall_disk()?;
        self.work_for(STALL)?;
        self.report.stalled_writes += self
            .nodes
            .iter()
            .filter(|node| node.waits_for_disk())
            .count();
        Ok(())
    }
}
