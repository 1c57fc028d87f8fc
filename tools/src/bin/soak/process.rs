//! The soak's handle on a node: its files, its process, and the resources that the kernel reports
//! for it.

use std::{
    fs::{self, File},
    io::{self, BufRead as _, BufReader, Write as _},
    os::{fd::OwnedFd, unix::net::UnixStream},
    path::Path,
    process::Child,
    time::Duration,
};

use phalanx::{NodeId, certs::Authority};
use serde::de::DeserializeOwned;

use crate::{
    Result,
    checks::Usage,
    node::Request,
    sandbox::{self, FILES, SLOW_DISK},
};

/// The time limit for an answer, and for recovery from a fault.
pub(crate) const LIMIT: Duration = Duration::from_secs(90);
/// The retention of tombstones and dead members. Ended epochs stay 30 times as long, which must fit
/// in the warm-up.
const RETENTION_MS: u32 = 60_000;

pub(crate) struct Process {
    pub(crate) name: String,
    /// Whether it is synced, and neither paused nor stopping.
    pub(crate) takes_writes: bool,
    child: Child,
    socket: BufReader<UnixStream>,
}

impl Process {
    pub(crate) fn start(
        host: usize,
        name: String,
        authority: &Authority,
        logs: &Path,
    ) -> Result<Self> {
        let dir = format!("{FILES}/{name}");
        let config = format!("{dir}/node.toml");
        if !Path::new(&config).exists() {
            authority.issue(&NodeId::new(&name)?)?.write_to(&dir)?;
            fs::write(&config, settings(host))?;
        }
        let log = File::options()
            .create(true)
            .append(true)
            .open(logs.join(format!("{name}.log")))?;
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_read_timeout(Some(LIMIT))?;
        let child = sandbox::command(host)
            .args(["node", &config])
            .stdin(OwnedFd::from(theirs))
            .stderr(log)
            .spawn()?;
        Ok(Self {
            name,
            takes_writes: false,
            child,
            socket: BufReader::new(ours),
        })
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn ask<T: DeserializeOwned>(&mut self, request: &Request) -> Result<T> {
        let (line, mut answer) = (serde_json::to_string(request)? + "\n", String::new());
        let sent = self.socket.get_mut().write_all(line.as_bytes());
        match sent.and_then(|()| self.socket.read_line(&mut answer)) {
            Ok(1..) => Ok(serde_json::from_str(&answer)?),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                Err(format!("{} did not answer {request:?} within {LIMIT:?}", self.name).into())
            }
            _ => Err(format!("{} has crashed; see its log", self.name).into()),
        }
    }

    /// Replaces the key and certificate in the files that the node watches.
    pub(crate) fn renew(&self, authority: &Authority) -> Result {
        authority
            .renew(&NodeId::new(&self.name)?)?
            .write_to(format!("{FILES}/{}", self.name))?;
        Ok(())
    }

    pub(crate) fn has_stopped(&mut self) -> Result<bool> {
        match self.child.try_wait()? {
            Some(status) if !status.success() => {
                Err(format!("{} ended with {status}", self.name).into())
            }
            status => Ok(status.is_some()),
        }
    }

    pub(crate) fn kill(&mut self) -> Result {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    pub(crate) fn usage(&mut self) -> Result<Usage> {
        // The figure in `status` is approximate, by more than the slope that is looked for.
        let memory = fs::read_to_string(format!("/proc/{}/smaps_rollup", self.id()))?;
        // Code pages are left out: a path that runs for the first time loads them, and is no leak.
        let resident = memory
            .split_whitespace()
            .skip_while(|word| *word != "Anonymous:")
            .nth(1);
        Ok(Usage {
            resident_kib: resident
                .ok_or("the kernel reports no resident memory")?
                .parse()?,
            heap_kib: self.ask(&Request::HeapKib)?,
            descriptors: fs::read_dir(format!("/proc/{}/fd", self.id()))?.count(),
        })
    }

    /// Whether one of its threads is in uninterruptible sleep.
    pub(crate) fn waits_for_disk(&self) -> bool {
        let threads = fs::read_dir(format!("/proc/{}/task", self.id()))
            .into_iter()
            .flatten()
            .flatten();
        threads
            .flat_map(|thread| fs::read_to_string(thread.path().join("stat")))
            .any(|stat| stat.contains(") D "))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.kill();
    }
}

/// Every third host has no disk, and every third the slow one.
fn settings(host: usize) -> String {
    let disk = match host % 3 {
        0 => String::new(),
        1 => format!("persist-state = true\nstate-dir = '{SLOW_DISK}'"),
        _ => "persist-state = true\nstate-dir = 'state'".into(),
    };
    let seeds = [0, 7, 8].map(|seed| format!("{}:7946", sandbox::address(seed)));
    format!(
        "[cluster]
         enabled = true
         seeds = {seeds:?}
         tls = {{ ca = 'ca.pem', cert = 'cert.pem', key = 'key.pem', watch = true, watch-interval-ms = 3000 }}
         tombstone-ttl-ms = {RETENTION_MS}
         dead-node-reclaim-ms = {RETENTION_MS}
         {disk}"
    )
}
