//! The state file: a node's peers, epoch and version clock and, with `persist-state`, its records. It is replaced
//! atomically and read once per start. Faults are reported, and the node runs without it.

mod format;
#[cfg(test)]
mod tests;

use std::{
    fs::{self, File},
    io::{self, BufWriter, Write},
    net::IpAddr,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, TryLockError, Weak},
    time::Duration,
};

use tokio::{task::spawn_blocking, time::sleep};

pub(super) use self::format::{SavedState, parse};
use self::format::{StateSummary, StateWriter};
use crate::{
    EventData, EventKind, NodeId, clock,
    driver::{Driver, core_clock, running::Running},
    durable,
    proto::{
        self, Now, Protocol,
        snapshot::{Refused, Slice, Written},
    },
    sync::lock,
};

/// How often the file is written, if anything has changed.
const EVERY: Duration = Duration::from_secs(10);
/// The pause after a write is at least this many times its duration.
const PAUSE_FACTOR: u32 = 30;
/// How often the file is written when only its ages have changed.
const REFRESH: Duration = Duration::from_secs(3_600);
/// The file is also written when the wall clock has been set by this much: its date would misstate the downtime.
const CLOCK_STEP: Duration = Duration::from_secs(10);

/// The state that a run starts from: read from disk, or handed over by another process.
#[derive(Default)]
pub(super) struct InitialState {
    pub(super) saved: SavedState,
    pub(super) fault: Option<String>,
    pub(super) advertised: Option<IpAddr>,
    /// The port of the previous process.
    pub(super) port: Option<u16>,
    /// This process resumes the node after a failed hand-over.
    pub(super) is_taken_back: bool,
}

/// The location and mode of a node's state file.
#[derive(Clone, Debug)]
pub(super) struct StateFile {
    path: PathBuf,
    with_records: bool,
    writing: Arc<Mutex<()>>,
}

impl StateFile {
    pub(super) fn of(dir: &Path, node: &NodeId, with_records: bool, writing: &Arc<Mutex<()>>) -> Self {
        Self { path: dir.join(format!("{node}.state")), with_records, writing: Arc::clone(writing) }
    }

    /// Returns the saved state, or an empty one and the fault. A damaged or foreign file is renamed.
    pub(super) fn read(&self, cluster: &str) -> (SavedState, Option<String>) {
        let path = &self.path;
        let read = match fs::metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return (SavedState::default(), None),
            Ok(metadata) if !metadata.is_file() => Err(io::Error::other("it is not a regular file")),
            _ => fs::read(path),
        };
        let fault = match read {
            Err(error) => return (SavedState::default(), Some(format!("{}: {error}", path.display()))),
            Ok(bytes) => match parse(&bytes.into()) {
                Ok(saved) if saved.summary.cluster == cluster => return (saved, None),
                Ok(saved) => format!("it belongs to cluster {:?}", saved.summary.cluster),
                Err(fault) => fault.to_owned(),
            },
        };
        let aside = path.with_extension("damaged");
        let moved = match durable::rename(path, &aside) {
            Ok(()) => format!("it is now {}", aside.display()),
            Err(error) => format!("it will be written over: {error}"),
        };
        (SavedState::default(), Some(format!("{}: {fault}; {moved}", path.display())))
    }

    pub(super) fn fault(&self, error: &io::Error) -> String {
        format!("{} cannot be written: {error}; it is tried again", self.path.display())
    }

    fn write(&self, run: &Running) -> io::Result<()> {
        let _writing = lock(&self.writing);
        durable::create_dir(self.path.parent().unwrap_or(Path::new(".")))?;
        let draft = self.path.with_extension("new");
        let written = self.draft(&draft, run).and_then(|()| durable::rename(&draft, &self.path));
        if written.is_err() {
            let _ = fs::remove_file(&draft); // frees space on a full disk
        }
        written
    }

    fn draft(&self, path: &Path, run: &Running) -> io::Result<()> {
        let mut options = File::options();
        options.write(true).create(true).truncate(true);
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let out = write_to(BufWriter::new(options.open(path)?), run, self.with_records)?;
        out.get_ref().sync_all()
    }
}

#[cfg(unix)]
pub(super) fn state_of(run: &Running) -> io::Result<Vec<u8>> {
    run.note_peers();
    loop {
        match write_to(Vec::new(), run, true) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            written => return written,
        }
    }
}

fn write_to<W: Write>(out: W, run: &Running, with_records: bool) -> io::Result<W> {
    let over = || io::Error::other("the node has stopped");
    let mut out = StateWriter::new(out)?;
    let written_ms = proto::time::wall_ms(clock::wall_now());
    let types = if with_records { run.read(Protocol::kept_types).ok_or_else(over)? } else { vec![] };
    for of in types {
        let mut written = Written::default();
        loop {
            let slice = run.step(|protocol, now| protocol.snapshot_slice(&of, &mut written, now));
            match slice.ok_or_else(over)? {
                Slice::Some(slice) => out.slice(&slice)?,
                Slice::Last(slice) => break out.slice(&slice)?,
                Slice::Void => return Err(io::ErrorKind::Interrupted.into()),
            }
        }
    }
    // Last, so that the clock covers all records and a run that ends meanwhile leaves no valid file.
    let (epoch, clock) = run.read(Protocol::epoch_and_clock).ok_or_else(over)?;
    let seen = |absence: Duration| written_ms.saturating_sub(absence.as_secs().saturating_mul(1_000));
    let peers = run.peers.all().into_iter().map(|(peer, absence)| (peer, seen(absence))).collect();
    out.finish(&StateSummary { cluster: run.cluster().into(), epoch, clock, written_ms, peers })
}

impl SavedState {
    pub(super) fn is_empty(&self) -> bool {
        self.slices.is_empty() && self.summary.peers.is_empty()
    }

    pub(super) fn restore(&self, run: &Running) {
        let ago = proto::time::wall_ms(clock::wall_now()).saturating_sub(self.summary.written_ms);
        let mut refused = Refused::default();
        for slice in &self.slices {
            let taken = run.step(|protocol, now| protocol.restore(slice, ago, &mut refused, now));
            if let Some(Err(fault)) = taken {
                tracing::warn!(fault = fault.0, "a part of the state file was written by another version");
            }
        }
    }
}

impl Running {
    /// Adopts an earlier process's peers. This node's downtime does not count towards forgetting them.
    pub(super) fn expect_peers(&self, summary: &StateSummary) {
        let absence = |seen| Duration::from_millis(summary.written_ms.saturating_sub(seen));
        self.peers.adopt(summary.peers.iter().map(|(peer, seen)| (*peer, absence(*seen))));
    }

    /// Remembers the current peers for the next run, and forgets those that left: they have no state to offer.
    pub(super) fn note_peers(&self) {
        let Some((peers, left)) = self.read(|core| (core.peer_addresses(), core.left_addresses())) else {
            return;
        };
        self.peers.remove(|peer| left.contains(peer));
        self.peers.see(&peers, self.run_id(), self.uptime());
    }

    fn uptime(&self) -> Duration {
        self.clock.now().time.since(proto::Time::ZERO)
    }
}

/// Writes the file whenever something has changed, until the run ends.
pub(super) async fn write_periodically(run: Weak<Running>, driver: Weak<Driver>) {
    let (mut written, mut reported, mut wait) = (None, false, Duration::ZERO);
    loop {
        sleep(wait).await;
        let Some(alive) = run.upgrade() else { return };
        let Some(file) = driver.upgrade().and_then(|driver| driver.state_file()) else { return };
        alive.note_peers();
        let Some(hashes) = alive.read(Protocol::hashes) else { return };
        wait = EVERY;
        let now = alive.clock.now();
        let contents = (hashes.0, if file.with_records { hashes.1 } else { 0 });
        if written.is_some_and(|(saved, at)| saved == contents && !is_outdated(at, now)) {
            continue;
        }
        let begun = clock::monotonic();
        let result = write(alive, file.clone()).await;
        wait = EVERY.max(begun.elapsed() * PAUSE_FACTOR);
        match result {
            Ok(()) => (written, reported) = (Some((contents, now)), false),
            Err(error) if reported || error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => {
                reported = true;
                if let Some(driver) = driver.upgrade() {
                    driver.report_state_file_fault(file.fault(&error));
                }
            }
        }
    }
}

/// Whether the ages and the date in a file need a refresh.
fn is_outdated(written: Now, now: Now) -> bool {
    let (age, wall) = (now.time.since(written.time), |of: Now| Duration::from_millis(of.wall_ms));
    // On paused time the two clocks always differ.
    age >= REFRESH
        || core_clock::paused().is_none() && (wall(written) + age).abs_diff(wall(now)) >= CLOCK_STEP
}

/// Writes the file on the blocking pool.
pub(super) async fn write(run: Arc<Running>, file: StateFile) -> io::Result<()> {
    let written = spawn_blocking(move || file.write(&run)).await;
    written.unwrap_or_else(|error| Err(io::Error::other(error)))
}

/// Waits for a write in progress; `None` if it takes longer than `limit`.
pub(super) fn lock_within(writing: &Mutex<()>, limit: Duration) -> Option<MutexGuard<'_, ()>> {
    let begun = clock::monotonic();
    loop {
        match writing.try_lock() {
            Ok(writing) => return Some(writing),
            Err(TryLockError::Poisoned(writing)) => return Some(writing.into_inner()),
            Err(TryLockError::WouldBlock) if begun.elapsed() >= limit => return None,
            Err(TryLockError::WouldBlock) => std::thread::park_timeout(Duration::from_millis(1)),
        }
    }
}

impl Driver {
    pub(super) async fn initial_state(&self) -> InitialState {
        let (saved, fault) = self.read_state_file().await;
        InitialState { saved, fault, advertised: self.advertised_ip().await, ..InitialState::default() }
    }

    pub(super) fn report_state_file_fault(&self, fault: String) {
        tracing::warn!(fault, "cannot use the state file");
        self.publish_own(EventKind::StateFileFault, EventData::Reason(fault));
    }
}
