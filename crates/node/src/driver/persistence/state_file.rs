//! The state file: a node's peers, epoch and version clock and, with `persist-state`, its records.
//! It is replaced atomically and read once per start. Errors are reported, and the node runs
//! without it. A file that could not be read is never replaced. The `journal` has the orders since
//! the last write.

mod format;
#[cfg(test)]
mod tests;

use std::{
    fmt::Display,
    fs,
    io::{self, BufReader, BufWriter, Write},
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, TryLockError, Weak, atomic::Ordering::SeqCst},
    time::Duration,
};

use bytes::Bytes;
use phalanx_proto::{
    EventData, EventKind, NodeId,
    proto::{
        self, Now, Protocol,
        snapshot::{RestoreFailures, Slice, SnapshotProgress},
    },
    types::state::StateType,
};
use tokio::time::timeout;

use self::format::{ParseError, StateSummary, StateWriter};
pub(in crate::driver) use self::format::{SavedState, parse};
use super::{
    journal::{self, FILE_MODE},
    origin::StateOrigin,
};
use crate::{
    driver::{
        Driver,
        running::{Fallback, Running},
    },
    util::{
        clock,
        files::{self, Replacement},
        sync::lock,
        task::spawn_blocking,
    },
};

/// The maximum number of damaged files that are kept besides the latest.
const QUARANTINED_FILES_MAX: u32 = 9;
/// How often the file is written, if anything has changed.
const WRITE_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum delay after a write, as a multiple of the time that the write took.
const WRITE_DELAY_FACTOR: u32 = 30;
/// The maximum of that delay. It bounds what a crash loses after one slow write.
const WRITE_DELAY_MAX: Duration = Duration::from_secs(30);
/// How often the file is written when nothing has changed but the ages of its contents.
const REFRESH_INTERVAL: Duration = Duration::from_hours(1);
/// The file is also written when the wall clock has stepped by at least this amount: its write
/// time would misstate the downtime.
const CLOCK_STEP_THRESHOLD: Duration = Duration::from_secs(10);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(1);
const MS_PER_SECOND: u64 = 1_000;

/// The state that a run starts from: read from disk, or handed over by another process.
#[derive(Default)]
pub(in crate::driver) struct InitialState {
    pub(in crate::driver) saved: SavedState,
    pub(in crate::driver) read_error: Option<StateReadError>,
    pub(in crate::driver) advertised: Option<IpAddr>,
    /// The port of the previous process.
    pub(in crate::driver) port: Option<u16>,
    /// This process resumes the node after a failed hand-over.
    pub(in crate::driver) is_resuming: bool,
}

/// The reason why a node starts without its state file.
#[derive(Debug)]
pub(in crate::driver) enum StateReadError {
    /// The file is still at its path, and may be the only copy of the records.
    LeftInPlace(String),
    Quarantined(String),
}

/// The location and mode of a node's state file.
#[derive(Clone, Debug)]
pub(in crate::driver) struct StateFile {
    pub(super) path: PathBuf,
    pub(super) with_records: bool,
    write_lock: Arc<Mutex<()>>,
}

impl StateFile {
    pub(in crate::driver) fn new(
        dir: &Path,
        node: &NodeId,
        with_records: bool,
        write_lock: &Arc<Mutex<()>>,
    ) -> Self {
        Self {
            path: dir.join(format!("{node}.state")),
            with_records,
            write_lock: Arc::clone(write_lock),
        }
    }

    /// Returns the saved state, or an empty one and the error. A damaged or foreign file is
    /// renamed.
    pub(in crate::driver) fn read(&self, cluster: &str) -> (SavedState, Option<StateReadError>) {
        match self.load(cluster) {
            Ok(saved) => (saved, None),
            Err(read_error) => (SavedState::default(), Some(read_error)),
        }
    }

    /// Returns the saved state, which is empty if there is no file.
    fn load(&self, cluster: &str) -> Result<SavedState, StateReadError> {
        let file = match fs::metadata(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(SavedState::default());
            }
            Ok(metadata) if !metadata.is_file() => {
                let error = io::Error::other("it is not a regular file");
                return Err(self.unreadable_error(&error));
            }
            // Any other error recurs in the call, which reports it.
            _ => files::open(&self.path).map_err(|error| self.unreadable_error(&error))?,
        };

        let mut saved = parse(BufReader::new(file)).map_err(|error| match error {
            ParseError::Io(error) => self.unreadable_error(&error),
            invalid => self.quarantine(&invalid.to_string()),
        })?;
        if saved.summary.cluster != cluster {
            let reason = format!("it belongs to cluster {:?}", saved.summary.cluster);
            return Err(self.quarantine(&reason));
        }

        if let Some(id) = saved.journal_id {
            saved.journal = journal::parse(&self.read_journal()?.into(), id);
        }
        Ok(saved)
    }

    /// The bytes of the journal. A state file from a backup may have none.
    fn read_journal(&self) -> Result<Vec<u8>, StateReadError> {
        let path = self.journal_path();
        match files::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            result => result.map_err(|error| {
                self.unreadable_error(&format_args!("its journal {}: {error}", path.display()))
            }),
        }
    }

    pub(super) fn journal_path(&self) -> PathBuf {
        self.path.with_extension("journal")
    }

    pub(in crate::driver) fn unreadable_error(&self, cause: &dyn Display) -> StateReadError {
        let remedy = "make it readable and restart the node, or remove it";
        StateReadError::LeftInPlace(format!(
            "{}: {cause}; it is kept, and nothing is saved: {remedy}",
            self.path.display()
        ))
    }

    /// Renames the file to `NODE.damaged`. An earlier file of that name gets a number.
    fn quarantine(&self, reason: &str) -> StateReadError {
        let quarantine_path = self.path.with_extension("damaged");
        if quarantine_path.exists() {
            let unused_path = (1..=QUARANTINED_FILES_MAX)
                .map(|number| self.path.with_extension(format!("damaged-{number}")))
                .find(|path| !path.exists());
            if let Some(unused_path) = unused_path {
                let _ = files::rename(&quarantine_path, &unused_path);
            }
        }

        match files::rename(&self.path, &quarantine_path) {
            Ok(()) => StateReadError::Quarantined(format!(
                "{}: {reason}; it is now {}",
                self.path.display(),
                quarantine_path.display()
            )),
            Err(error) => {
                self.unreadable_error(&format_args!("{reason}, and cannot be renamed: {error}"))
            }
        }
    }

    /// Returns an error if the file cannot be opened. A process that has inherited its state needs
    /// this check, because it has not read the file.
    pub(in crate::driver) fn check_access(&self) -> Option<StateReadError> {
        if !self.path.is_file() {
            return None;
        }

        match files::open(&self.path) {
            Ok(_) => None,
            Err(error) => Some(self.unreadable_error(&error)),
        }
    }

    /// The file of the revocation lists from peers.
    pub(super) fn crls_path(&self) -> PathBuf {
        self.path.with_extension("lists")
    }

    pub(in crate::driver) fn describe_write_error(&self, error: &io::Error) -> String {
        format!(
            "{} cannot be written: {error}; it is tried again",
            self.path.display()
        )
    }

    fn write(&self, run: &Running) -> io::Result<()> {
        let _guard = lock(&self.write_lock);
        let dir = self.path.parent().unwrap_or(Path::new("."));
        files::create_dir(dir)?;

        let crls_result = run.saving.unsaved_crls.save(|bytes| self.write_crls(bytes));

        // A file that could not be read is never replaced, until the operator has removed it.
        if run.saving.has_unreadable_file.load(SeqCst) {
            let is_removed = matches!(self.path.try_exists(), Ok(false));
            if !is_removed {
                return crls_result;
            }
            run.saving.has_unreadable_file.store(false, SeqCst);
        }

        if self.with_records {
            self.write_and_compact(run)?;
        } else {
            replace(&self.path, |out| write_to(out, run, Contents::NoRecords))?;
            lock(&run.saving.journal).remove(&self.journal_path());
        }
        crls_result
    }

    /// Writes the file with its records. Meanwhile orders go on being appended to the journal.
    fn write_and_compact(&self, run: &Running) -> io::Result<()> {
        let journal = lock(&run.saving.journal);
        let orders = run.read_core(Protocol::current_orders);
        let checkpoint = journal.checkpoint(orders.ok_or_else(stopped_error)?);
        drop(journal);

        let origin = run.state_origin();
        let journal_id = Some(checkpoint.id);
        let contents = Contents::Records { origin, journal_id };
        replace(&self.path, |out| write_to(out, run, contents))?;

        lock(&run.saving.journal).compact(&self.journal_path(), checkpoint, origin)
    }

    fn write_crls(&self, bytes: &[u8]) -> io::Result<()> {
        replace(&self.crls_path(), |mut out| {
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
    let replacement = Replacement::new(path, FILE_MODE)?;
    let filled = fill(BufWriter::new(replacement))?;
    let replacement = filled.into_inner()?;

    let published = replacement.publish()?;
    files::sync_name(&published)
}

/// Encodes the state with all records, for the next process of an upgrade.
#[cfg(unix)]
pub(in crate::driver) fn serialize_state(run: &Running) -> io::Result<Vec<u8>> {
    run.remember_peers();

    loop {
        let contents = Contents::Records {
            origin: run.state_origin(),
            journal_id: None,
        };
        let result = write_to(Vec::new(), run, contents);
        if !is_interrupted(&result) {
            return result;
        }
    }
}

#[derive(Clone, Copy)]
enum Contents {
    NoRecords,
    Records {
        origin: StateOrigin,
        journal_id: Option<u64>,
    },
}

fn write_to<W: Write>(out: W, run: &Running, contents: Contents) -> io::Result<W> {
    let mut writer = StateWriter::new(out)?;
    let written_ms = proto::time::wall_ms(clock::wall_now());

    let (origin, journal_id) = match contents {
        Contents::NoRecords => (StateOrigin::Synced, None),
        Contents::Records { origin, journal_id } => {
            write_records(&mut writer, run)?;
            (origin, journal_id)
        }
    };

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
    writer.finish(&summary, origin, journal_id)
}

fn write_records<W: Write>(writer: &mut StateWriter<W>, run: &Running) -> io::Result<()> {
    let types = run
        .read_core(Protocol::replicated_types)
        .ok_or_else(stopped_error)?;
    for state_type in types {
        write_type(writer, run, &state_type)?;
    }

    let closing_slice = run
        .step(|protocol, now| protocol.closing_slice(now))
        .ok_or_else(stopped_error)?;
    writer.write_slice(&closing_slice)
}

/// Writes the records of one type, taking the core's lock once for each slice.
fn write_type<W: Write>(
    writer: &mut StateWriter<W>,
    run: &Running,
    state_type: &StateType,
) -> io::Result<()> {
    let mut progress = SnapshotProgress::default();
    loop {
        run.yield_core_lock();
        let slice = run
            .step(|protocol, now| protocol.snapshot_slice(state_type, &mut progress, now))
            .ok_or_else(stopped_error)?;
        run.saving.slice_count.fetch_add(1, SeqCst);

        match slice {
            Slice::Partial(slice) => writer.write_slice(&slice)?,
            Slice::Last(slice) => return writer.write_slice(&slice),
            // Earlier slices may have records that were dropped since, so the write is repeated.
            Slice::Invalid => return Err(io::ErrorKind::Interrupted.into()),
        }
    }
}

/// Each known peer, with the Unix time in milliseconds at which it was last seen.
fn peers_last_seen(run: &Running, now_ms: u64) -> Vec<(SocketAddr, u64)> {
    let peers = run.peers.all().into_iter();
    peers
        .map(|(peer, absence)| {
            let absence_ms = absence.as_secs().saturating_mul(MS_PER_SECOND);
            (peer, now_ms.saturating_sub(absence_ms))
        })
        .collect()
}

pub(super) fn stopped_error() -> io::Error {
    io::Error::other("the node has stopped")
}

impl SavedState {
    pub(in crate::driver) fn is_empty(&self) -> bool {
        self.slices.is_empty() && self.summary.peers.is_empty()
    }

    /// The kind of fallback that this state allows while no peer answers; `None` if it has no
    /// records, or only a part of the cluster's. With `is_inherited`, the state comes from the
    /// previous process and not from the disk.
    pub(in crate::driver) fn fallback(&self, is_inherited: bool) -> Option<Fallback> {
        if self.slices.is_empty() || self.origin == StateOrigin::Partial {
            return None;
        }
        if !is_inherited {
            return Some(Fallback::Saved);
        }

        // A synced process that knew no peer had the latest state that there is.
        let was_alone = self.summary.peers.is_empty();
        if self.origin == StateOrigin::Synced && was_alone {
            Some(Fallback::Latest)
        } else {
            Some(Fallback::Inherited)
        }
    }

    /// Loads the records into the run. After an error, it has only a part of them.
    pub(in crate::driver) fn restore(self, run: &Running) -> io::Result<()> {
        let mut failures = RestoreFailures::default();
        for slice in self.slices {
            restore_slice(run, &slice?, self.summary.written_ms, &mut failures);
        }

        for frame in self.journal {
            restore_slice(run, &frame.slice, frame.written_ms, &mut failures);
        }
        Ok(())
    }
}

fn restore_slice(run: &Running, slice: &Bytes, written_ms: u64, failures: &mut RestoreFailures) {
    run.yield_core_lock();
    let result = run.step(|protocol, now| protocol.restore(slice, written_ms, failures, now));

    if let Some(Err(error)) = result {
        tracing::warn!(
            target: "phalanx::driver::persistence::state_file",
            fault = error.0,
            advice = "nothing is lost, since peers supply that part",
            "a part of the state file was written by another version"
        );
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
    /// state to sync from.
    pub(in crate::driver) fn remember_peers(&self) {
        let addresses = self.read_core(|core| (core.peer_addresses(), core.left_addresses()));
        let Some((peers, left_peers)) = addresses else {
            return;
        };

        self.peers.remove(|peer| left_peers.contains(peer));
        self.peers.track_live(&peers, self.run_id, self.uptime());
    }

    /// Whether the saved state that this run has restored had all of the cluster's records.
    pub(in crate::driver) fn had_complete_state(&self) -> bool {
        self.saving.was_complete.load(SeqCst)
    }

    pub(super) fn state_origin(&self) -> StateOrigin {
        if self.read_core(Protocol::is_synced) == Some(true) {
            StateOrigin::Synced
        } else if self.had_complete_state() {
            StateOrigin::Restored
        } else {
            StateOrigin::Partial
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
    let new_crls = first_run.saving.unsaved_crls.changes();
    let mut last_check = first_run.clock.now();
    drop(first_run); // do not keep the run alive while waiting

    let mut last_write: Option<CompletedWrite> = None;
    let mut has_reported_error = false;
    let mut delay = Duration::ZERO;
    loop {
        // New revocation lists end the wait early.
        let _ = timeout(delay, new_crls.notified()).await;
        delay = WRITE_INTERVAL;

        let Some(run) = run.upgrade() else { return };
        let Some(file) = driver.upgrade().and_then(|driver| driver.state_file()) else {
            return;
        };

        run.remember_peers();
        let Some((members_hash, store_hash)) = run.read_core(Protocol::hashes) else {
            return;
        };

        let now = run.clock.now();
        if has_clock_stepped(last_check, now) {
            run.step(Protocol::handle_clock_step);
        }
        last_check = now;

        let records = if file.with_records {
            Some((store_hash, run.state_origin()))
        } else {
            None
        };
        let fingerprint = Fingerprint {
            members_hash,
            records,
        };

        // Skip the write if the file on disk is up to date. After an error it is always attempted.
        let is_saved = last_write.is_some_and(|last| last.is_up_to_date(fingerprint, now));
        let has_error =
            run.saving.has_unreadable_file.load(SeqCst) || lock(&run.saving.last_error).is_some();
        let has_unsaved_crls = !run.saving.unsaved_crls.is_empty();
        if is_saved && !has_unsaved_crls && !has_error {
            continue;
        }

        let started_at = clock::monotonic();
        let result = write(run, file.clone()).await;
        delay = delay_after_write(started_at.elapsed());

        let Err(error) = result else {
            last_write = Some(CompletedWrite {
                fingerprint,
                written_at: now,
            });
            has_reported_error = false;
            continue;
        };

        // The next round repeats an interrupted write. A series of errors is reported once.
        let was_interrupted = error.kind() == io::ErrorKind::Interrupted;
        if was_interrupted || has_reported_error {
            continue;
        }

        has_reported_error = true;
        if let Some(driver) = driver.upgrade() {
            driver.report_state_file_error(file.describe_write_error(&error));
        }
    }
}

fn delay_after_write(duration: Duration) -> Duration {
    (duration * WRITE_DELAY_FACTOR).clamp(WRITE_INTERVAL, WRITE_DELAY_MAX)
}

/// Summarises the contents of the file, so that a change can be detected without encoding them.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Fingerprint {
    members_hash: u64,
    /// The hash of the store and the origin of its records; `None` if the file has no records.
    records: Option<(u64, StateOrigin)>,
}

#[derive(Clone, Copy)]
struct CompletedWrite {
    fingerprint: Fingerprint,
    written_at: Now,
}

impl CompletedWrite {
    fn is_up_to_date(self, current: Fingerprint, now: Now) -> bool {
        self.fingerprint == current && !is_outdated(self.written_at, now)
    }
}

/// Whether the ages and the write time in a file need a refresh.
fn is_outdated(written_at: Now, now: Now) -> bool {
    now.time.since(written_at.time) >= REFRESH_INTERVAL || has_clock_stepped(written_at, now)
}

/// Whether the wall clock was set between two readings.
fn has_clock_stepped(before: Now, now: Now) -> bool {
    let expected = Duration::from_millis(before.wall_ms) + now.time.since(before.time);
    let actual = Duration::from_millis(now.wall_ms);
    expected.abs_diff(actual) >= CLOCK_STEP_THRESHOLD
}

/// Writes the file on the blocking pool.
pub(in crate::driver) async fn write(run: Arc<Running>, file: StateFile) -> io::Result<()> {
    let writing = spawn_blocking(move || write_and_track_error(&run, &file));
    match writing.await {
        Ok(result) => result,
        Err(join_error) => Err(io::Error::other(join_error)),
    }
}

/// Writes the file, and stores the reason for a failure in the run.
fn write_and_track_error(run: &Running, file: &StateFile) -> io::Result<()> {
    let result = run.saving.pending_file.track(|| file.write(run));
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
    *lock(&run.saving.last_error) = reason;
    result
}

/// Whether the write was abandoned because the records changed meanwhile, and must be repeated.
pub(super) fn is_interrupted<T>(result: &io::Result<T>) -> bool {
    result
        .as_ref()
        .is_err_and(|error| error.kind() == io::ErrorKind::Interrupted)
}

/// Waits for a write in progress; `None` if it takes longer than `timeout`.
pub(in crate::driver) fn lock_with_timeout(
    write_lock: &Mutex<()>,
    timeout: Duration,
) -> Option<MutexGuard<'_, ()>> {
    let started_at = clock::monotonic();
    loop {
        match write_lock.try_lock() {
            Ok(guard) => return Some(guard),
            Err(TryLockError::Poisoned(guard)) => return Some(guard.into_inner()),
            Err(TryLockError::WouldBlock) if started_at.elapsed() >= timeout => return None,
            Err(TryLockError::WouldBlock) => std::thread::park_timeout(LOCK_POLL_INTERVAL),
        }
    }
}

impl Driver {
    pub(in crate::driver) async fn initial_state(&self) -> InitialState {
        let (saved, read_error) = self.read_state_file().await;
        InitialState {
            saved,
            read_error,
            advertised: self.advertised_ip().await,
            ..InitialState::default()
        }
    }

    pub(in crate::driver) fn report_state_file_error(&self, reason: String) {
        tracing::warn!(
            target: "phalanx::driver::persistence::state_file",
            fault = reason,
            advice = "check the free space and the permissions of state-dir; an unreadable file is kept until you remove \
                      it or restart the node",
            "cannot use the state file"
        );

        self.publish_local_event(EventKind::StateFileFault, EventData::Reason(reason));
    }
}
