//! The state file: a node's peers, epoch and version clock and, with `persist-state`, its records.
//! It is replaced atomically and read once per start. Errors are reported, and the node runs
//! without it. A file that could not be read is never replaced.

mod format;
#[cfg(test)]
mod tests;

use std::{
    fmt::Display,
    fs,
    io::{self, BufWriter, Write},
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, TryLockError, Weak, atomic::Ordering::SeqCst},
    time::Duration,
};

use tokio::{task::spawn_blocking, time::timeout};

use self::format::{Basis, StateSummary, StateWriter};
pub(in crate::driver) use self::format::{SavedState, parse};
use crate::{
    EventData, EventKind, NodeId, StateType,
    driver::{
        Driver, core_clock,
        running::{Fallback, Running},
    },
    proto::{
        self, Now, Protocol,
        snapshot::{Refused, Slice, Written},
    },
    util::{
        clock,
        files::{self, Replacement},
        sync::lock,
    },
};

/// The maximum number of damaged files that are kept besides the latest.
const SET_ASIDE_MAX: u32 = 9;
/// How often the file is written, if anything has changed.
const EVERY: Duration = Duration::from_secs(10);
/// The minimum delay after a write, as a multiple of the time that the write took.
const PAUSE_FACTOR: u32 = 30;
/// How often the file is written when only its ages have changed.
const REFRESH: Duration = Duration::from_secs(3_600);
/// The file is also written when the wall clock has been set by this much: its date would misstate
/// the downtime.
const CLOCK_STEP: Duration = Duration::from_secs(10);

/// The state that a run starts from: read from disk, or handed over by another process.
#[derive(Default)]
pub(in crate::driver) struct InitialState {
    pub(in crate::driver) saved: SavedState,
    pub(in crate::driver) fault: Option<ReadFault>,
    pub(in crate::driver) advertised: Option<IpAddr>,
    /// The port of the previous process.
    pub(in crate::driver) port: Option<u16>,
    /// This process resumes the node after a failed hand-over.
    pub(in crate::driver) is_taken_back: bool,
}

/// The reason why a node starts without its state file.
#[derive(Debug)]
pub(in crate::driver) enum ReadFault {
    /// The file is still at its path, and may be the only copy of the records.
    Kept(String),
    SetAside(String),
}

/// The location and mode of a node's state file.
#[derive(Clone, Debug)]
pub(in crate::driver) struct StateFile {
    path: PathBuf,
    with_records: bool,
    writing: Arc<Mutex<()>>,
}

impl StateFile {
    pub(in crate::driver) fn of(
        dir: &Path,
        node: &NodeId,
        with_records: bool,
        writing: &Arc<Mutex<()>>,
    ) -> Self {
        Self {
            path: dir.join(format!("{node}.state")),
            with_records,
            writing: Arc::clone(writing),
        }
    }

    /// Returns the saved state, or an empty one and the error. A damaged or foreign file is
    /// renamed.
    pub(in crate::driver) fn read(&self, cluster: &str) -> (SavedState, Option<ReadFault>) {
        let contents = match fs::metadata(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return (SavedState::default(), None);
            }
            Ok(metadata) if !metadata.is_file() => {
                Err(io::Error::other("it is not a regular file"))
            }
            _ => files::read(&self.path),
        };

        let read_error = match contents.map(|bytes| parse(&bytes.into())) {
            Err(error) => self.kept(&error),
            Ok(Ok(saved)) if saved.summary.cluster == cluster => return (saved, None),
            Ok(Ok(saved)) => {
                let reason = format!("it belongs to cluster {:?}", saved.summary.cluster);
                self.set_aside(&reason)
            }
            Ok(Err(reason)) => self.set_aside(reason),
        };
        (SavedState::default(), Some(read_error))
    }

    pub(in crate::driver) fn kept(&self, cause: &dyn Display) -> ReadFault {
        let remedy = "make it readable and restart the node, or remove it";
        ReadFault::Kept(format!(
            "{}: {cause}; it is kept, and nothing is saved: {remedy}",
            self.path.display()
        ))
    }

    /// Renames the file to `NODE.damaged`. An earlier file of that name gets a number.
    fn set_aside(&self, reason: &str) -> ReadFault {
        let quarantine_path = self.path.with_extension("damaged");
        if quarantine_path.exists() {
            let unused_path = (1..=SET_ASIDE_MAX)
                .map(|number| self.path.with_extension(format!("damaged-{number}")))
                .find(|path| !path.exists());
            if let Some(unused_path) = unused_path {
                let _ = files::rename(&quarantine_path, &unused_path);
            }
        }

        match files::rename(&self.path, &quarantine_path) {
            Ok(()) => ReadFault::SetAside(format!(
                "{}: {reason}; it is now {}",
                self.path.display(),
                quarantine_path.display()
            )),
            Err(error) => self.kept(&format_args!("{reason}, and cannot be renamed: {error}")),
        }
    }

    /// Returns an error if the file cannot be opened. A process that was handed its state has not
    /// read the file.
    pub(in crate::driver) fn check_access(&self) -> Option<ReadFault> {
        if !self.path.is_file() {
            return None;
        }

        let error = files::open(&self.path).err()?;
        Some(self.kept(&error))
    }

    /// The file of the revocation lists from peers.
    pub(super) fn lists_path(&self) -> PathBuf {
        self.path.with_extension("lists")
    }

    pub(in crate::driver) fn fault(&self, error: &io::Error) -> String {
        format!(
            "{} cannot be written: {error}; it is tried again",
            self.path.display()
        )
    }

    fn write(&self, run: &Running) -> io::Result<()> {
        let _writing = lock(&self.writing);
        files::create_dir(self.path.parent().unwrap_or(Path::new(".")))?;

        let lists_result = run.saving.lists.save(|bytes| self.write_lists(bytes));

        // A file that could not be read is never replaced, until the operator has removed it.
        if run.saving.is_unread.load(SeqCst) {
            let is_removed = matches!(self.path.try_exists(), Ok(false));
            if !is_removed {
                return lists_result;
            }
            run.saving.is_unread.store(false, SeqCst);
        }

        replace(&self.path, |out| write_to(out, run, self.with_records))?;
        lists_result
    }

    fn write_lists(&self, bytes: &[u8]) -> io::Result<()> {
        replace(&self.lists_path(), |mut out| {
            out.write_all(bytes)?;
            Ok(out)
        })
    }
}

/// Replaces a file durably with the bytes that `fill` writes.
fn replace(
    path: &Path,
    fill: impl FnOnce(BufWriter<Replacement>) -> io::Result<BufWriter<Replacement>>,
) -> io::Result<()> {
    let out = BufWriter::new(Replacement::of(path, 0o600)?);
    let draft = fill(out)?.into_inner()?;

    let published = draft.publish()?;
    files::sync_name(&published)
}

#[cfg(unix)]
pub(in crate::driver) fn state_of(run: &Running) -> io::Result<Vec<u8>> {
    run.note_peers();
    loop {
        match write_to(Vec::new(), run, true) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

fn write_to<W: Write>(out: W, run: &Running, with_records: bool) -> io::Result<W> {
    let mut writer = StateWriter::new(out)?;
    let written_ms = proto::time::wall_ms(clock::wall_now());

    let mut origin = Basis::Synced;
    if with_records {
        origin = run.basis();
        write_records(&mut writer, run)?;
    }

    // Last, so that the clock covers all records and a run that ends meanwhile leaves no valid
    // file.
    let (epoch, clock) = run
        .read_core(Protocol::epoch_and_clock)
        .ok_or_else(stopped_error)?;

    let summary = StateSummary {
        cluster: run.cluster.clone(),
        epoch,
        clock,
        written_ms,
        peers: peers_last_seen(run, written_ms),
    };
    writer.finish(&summary, origin)
}

fn write_records<W: Write>(writer: &mut StateWriter<W>, run: &Running) -> io::Result<()> {
    let types = run
        .read_core(Protocol::kept_types)
        .ok_or_else(stopped_error)?;
    for state_type in types {
        write_type(writer, run, &state_type)?;
    }

    let closing_slice = run.step(|protocol, now| protocol.closing_slice(now));
    writer.slice(&closing_slice.ok_or_else(stopped_error)?)
}

/// Writes the records of one type, taking the core's lock once for each slice.
fn write_type<W: Write>(
    writer: &mut StateWriter<W>,
    run: &Running,
    state_type: &StateType,
) -> io::Result<()> {
    let mut progress = Written::default();
    loop {
        run.give_way();
        let slice =
            run.step(|protocol, now| protocol.snapshot_slice(state_type, &mut progress, now));

        match slice.ok_or_else(stopped_error)? {
            Slice::Some(slice) => writer.slice(&slice)?,
            Slice::Last(slice) => return writer.slice(&slice),
            Slice::Void => return Err(io::ErrorKind::Interrupted.into()),
        }
    }
}

/// Each known peer, with the Unix time in milliseconds at which it was last seen.
fn peers_last_seen(run: &Running, now_ms: u64) -> Vec<(SocketAddr, u64)> {
    let peers = run.peers.all().into_iter();
    peers
        .map(|(peer, absence)| {
            let absence_ms = absence.as_secs().saturating_mul(1_000);
            (peer, now_ms.saturating_sub(absence_ms))
        })
        .collect()
}

fn stopped_error() -> io::Error {
    io::Error::other("the node has stopped")
}

impl SavedState {
    pub(in crate::driver) fn is_empty(&self) -> bool {
        self.slices.is_empty() && self.summary.peers.is_empty()
    }

    /// The use of this state while no peer answers; `None` if it has no records, or only a part of
    /// the cluster's.
    pub(in crate::driver) fn fallback(&self, is_inherited: bool) -> Option<Fallback> {
        if self.slices.is_empty() {
            return None;
        }

        match self.basis {
            Basis::Partial => None,
            Basis::Synced if is_inherited && self.summary.peers.is_empty() => {
                Some(Fallback::Latest)
            }
            Basis::Synced | Basis::Restored if is_inherited => Some(Fallback::Inherited),
            Basis::Synced | Basis::Restored => Some(Fallback::Saved),
        }
    }

    pub(in crate::driver) fn restore(&self, run: &Running) {
        let written_ms = self.summary.written_ms;
        let mut refused = Refused::default();

        for slice in &self.slices {
            run.give_way();
            let result =
                run.step(|protocol, now| protocol.restore(slice, written_ms, &mut refused, now));

            if let Some(Err(error)) = result {
                tracing::warn!(
                target: "phalanx::driver::state_file",
                fault = error.0,
                                advice = "nothing is lost, since peers supply that part",
                                "a part of the state file was written by another version"
                            );
            }
        }
    }
}

impl Running {
    /// Adopts an earlier process's peers. This node's downtime does not count towards forgetting
    /// them.
    pub(in crate::driver) fn expect_peers(&self, summary: &StateSummary) {
        let absences = summary.peers.iter().map(|&(peer, last_seen_ms)| {
            let absence_ms = summary.written_ms.saturating_sub(last_seen_ms);
            (peer, Duration::from_millis(absence_ms))
        });
        self.peers.adopt(absences);
    }

    /// Remembers the current peers for the next run, and forgets those that left: they have no
    /// state to offer.
    pub(in crate::driver) fn note_peers(&self) {
        let addresses = self.read_core(|core| (core.peer_addresses(), core.left_addresses()));
        let Some((peers, left_peers)) = addresses else {
            return;
        };

        self.peers.remove(|peer| left_peers.contains(peer));
        self.peers.see(&peers, self.run_id, self.uptime());
    }

    fn basis(&self) -> Basis {
        if self.read_core(Protocol::is_synced) == Some(true) {
            Basis::Synced
        } else if self.saving.was_whole.load(SeqCst) {
            Basis::Restored
        } else {
            Basis::Partial
        }
    }

    fn uptime(&self) -> Duration {
        self.clock.now().time.since(proto::Time::ZERO)
    }
}

/// Writes the file whenever something has changed, until the run ends.
pub(in crate::driver) async fn write_periodically(run: Weak<Running>, driver: Weak<Driver>) {
    let Some(first_run) = run.upgrade() else {
        return;
    };
    let new_lists = first_run.saving.lists.changes();
    let mut last_check = first_run.clock.now();
    drop(first_run); // do not keep the run alive while waiting

    let mut last_write = None;
    let mut has_reported_error = false;
    let mut delay = Duration::ZERO;
    loop {
        let _ = timeout(delay, new_lists.notified()).await;
        delay = EVERY;

        let Some(run) = run.upgrade() else { return };
        let Some(file) = driver.upgrade().and_then(|driver| driver.state_file()) else {
            return;
        };

        run.note_peers();
        let Some(hashes) = run.read_core(Protocol::hashes) else {
            return;
        };

        let now = run.clock.now();
        if is_clock_set(last_check, now) {
            run.step(Protocol::handle_clock_step);
        }
        last_check = now;

        // Skip the write if the file on disk is up to date.
        let records = file.with_records.then(|| (hashes.1, run.basis()));
        let contents = (hashes.0, records);
        let is_saved = last_write
            .is_some_and(|(saved, written_at)| saved == contents && !is_outdated(written_at, now));
        let has_error = run.saving.is_unread.load(SeqCst) || lock(&run.saving.fault).is_some();
        if is_saved && run.saving.lists.is_empty() && !has_error {
            continue;
        }

        let started_at = clock::monotonic();
        let result = write(run, file.clone()).await;
        delay = EVERY.max(started_at.elapsed() * PAUSE_FACTOR);

        match result {
            Ok(()) => {
                last_write = Some((contents, now));
                has_reported_error = false;
            }
            Err(error) if has_reported_error || error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => {
                has_reported_error = true;
                if let Some(driver) = driver.upgrade() {
                    driver.report_state_file_fault(file.fault(&error));
                }
            }
        }
    }
}

/// Whether the ages and the date in a file need a refresh.
fn is_outdated(written_at: Now, now: Now) -> bool {
    now.time.since(written_at.time) >= REFRESH || is_clock_set(written_at, now)
}

/// Whether the wall clock was set between two readings.
fn is_clock_set(before: Now, now: Now) -> bool {
    // On paused time the two clocks always differ.
    if core_clock::paused().is_some() {
        return false;
    }

    let expected = Duration::from_millis(before.wall_ms) + now.time.since(before.time);
    let actual = Duration::from_millis(now.wall_ms);
    expected.abs_diff(actual) >= CLOCK_STEP
}

/// Writes the file on the blocking pool.
pub(in crate::driver) async fn write(run: Arc<Running>, file: StateFile) -> io::Result<()> {
    spawn_blocking(move || write_and_track_error(&run, &file))
        .await
        .unwrap_or_else(|error| Err(io::Error::other(error)))
}

/// Writes the file, and stores the reason for a failure in the run.
fn write_and_track_error(run: &Running, file: &StateFile) -> io::Result<()> {
    let result = file.write(run);
    if is_interrupted(&result) {
        return result;
    }

    let reason = match &result {
        Ok(()) => None,
        Err(error) => Some(format!(
            "{} cannot be written: {error}",
            file.path.display()
        )),
    };
    *lock(&run.saving.fault) = reason;
    result
}

/// Whether the records have changed in a way that calls for another write.
fn is_interrupted(result: &io::Result<()>) -> bool {
    result
        .as_ref()
        .is_err_and(|error| error.kind() == io::ErrorKind::Interrupted)
}

/// Waits for a write in progress; `None` if it takes longer than `timeout`.
pub(in crate::driver) fn lock_within(
    writing: &Mutex<()>,
    timeout: Duration,
) -> Option<MutexGuard<'_, ()>> {
    let started_at = clock::monotonic();
    loop {
        match writing.try_lock() {
            Ok(writing) => return Some(writing),
            Err(TryLockError::Poisoned(writing)) => return Some(writing.into_inner()),
            Err(TryLockError::WouldBlock) if started_at.elapsed() >= timeout => return None,
            Err(TryLockError::WouldBlock) => std::thread::park_timeout(Duration::from_millis(1)),
        }
    }
}

impl Driver {
    pub(in crate::driver) async fn initial_state(&self) -> InitialState {
        let (saved, read_error) = self.read_state_file().await;
        InitialState {
            saved,
            fault: read_error,
            advertised: self.advertised_ip().await,
            ..InitialState::default()
        }
    }

    /// With `persist-state`, writes the records to the disk now, and fails with the reason if they
    /// are not there.
    #[cfg(all(feature = "control", unix))]
    pub(crate) async fn save(&self) -> Result<(), String> {
        let Some(file) = self.state_file().filter(|file| file.with_records) else {
            return Ok(());
        };

        // A file that is written before the old one is loaded would be missing its records.
        let run = self.run().filter(|run| run.saving.is_restored.load(SeqCst));
        let run = run.ok_or("the node does not run")?;

        loop {
            let result = write(Arc::clone(&run), file.clone()).await;
            if !is_interrupted(&result) {
                break;
            }
        }

        match self.save_fault() {
            Some(reason) => Err(reason),
            None => Ok(()),
        }
    }

    /// With `persist-state`, the reason why a restart would lose records.
    #[cfg(all(feature = "control", unix))]
    pub(crate) fn save_fault(&self) -> Option<String> {
        let file = self.state_file().filter(|file| file.with_records)?;
        let run = self.run()?;

        if run.saving.is_unread.load(SeqCst) {
            return Some(format!(
                "{} could not be read, and so is not replaced",
                file.path.display()
            ));
        }
        lock(&run.saving.fault).clone()
    }

    pub(in crate::driver) fn report_state_file_fault(&self, reason: String) {
        tracing::warn!(
            target: "phalanx::driver::state_file",
            fault = reason,
            advice = "check the free space and the permissions of state-dir; an unreadable file is kept until you remove \
                      it or restart the node",
            "cannot use the state file"
        );

        self.publish_own(EventKind::StateFileFault, EventData::Reason(reason));
    }
}
