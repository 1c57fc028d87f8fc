//! Reads the state file at a start, loads it into the new run, and starts its writer.

use std::{
    io,
    net::IpAddr,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use phalanx_proto::{Error, EventData, EventKind};
use tokio::time::sleep;

use super::{
    saved_state::SavedState,
    slow_disk::read_patiently,
    state_file::{StateFile, StateLock, StateReadError, is_held_elsewhere},
    writer::{self, FileAccess},
};
use crate::{
    driver::{Driver, running::Running},
    util::{clock, task::spawn_blocking},
};

/// How long a start waits for the lock. An earlier run or process may be just ending.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The state that a run starts from: read from disk, or handed over by another process.
#[derive(Default)]
pub(in crate::driver) struct InitialState {
    pub(in crate::driver) saved: SavedState,
    pub(in crate::driver) advertised: Option<IpAddr>,
    /// The port of the previous process.
    pub(in crate::driver) port: Option<u16>,
    /// This process resumes the node after a failed hand-over.
    pub(in crate::driver) is_resuming: bool,
    pub(in crate::driver) file: OpenedFile,
}

/// The results of locking and reading the state file at a start.
#[derive(Default)]
pub(in crate::driver) struct OpenedFile {
    /// `None` if the node has no `state-dir`, or has inherited its state.
    lock: Option<io::Result<StateLock>>,
    /// The saved state comes from the file.
    was_read: bool,
    read_error: Option<StateReadError>,
}

impl OpenedFile {
    /// Whether another process has the file's lock.
    pub(in crate::driver) fn is_held_elsewhere(&self) -> bool {
        matches!(&self.lock, Some(Err(error)) if is_held_elsewhere(error))
    }
}

impl Driver {
    pub(in crate::driver) fn state_file(&self) -> Option<StateFile> {
        let config = &self.setup().config;
        let dir = config.state_dir.as_ref()?;
        Some(StateFile::new(dir, &self.node_id))
    }

    /// Locks and reads the state file, unless the state is `inherited`.
    pub(in crate::driver) async fn initial_state(
        &self,
        inherited: Option<InitialState>,
    ) -> InitialState {
        if let Some(mut inherited) = inherited {
            inherited.saved.end = None;
            return inherited;
        }

        let mut file = OpenedFile::default();
        if let Some(state_file) = self.state_file() {
            file.lock = Some(lock_patiently(state_file).await);
        }

        let mut saved = self.read_state_file(&mut file).await;
        let can_continue = saved.has_records() && self.saves_records();
        if !can_continue {
            saved.end = None;
        }

        InitialState {
            saved,
            advertised: self.advertised_ip().await,
            file,
            ..InitialState::default()
        }
    }

    async fn read_state_file(&self, status: &mut OpenedFile) -> SavedState {
        let (Some(file), Some(identity)) = (self.state_file(), self.identity()) else {
            return SavedState::default();
        };

        let reader = file.clone();
        let lock = status.lock.take();
        let read = move || {
            let held_lock = lock.as_ref().and_then(|lock| lock.as_ref().ok());
            (reader.read(&identity, held_lock), lock)
        };

        status.was_read = true;
        match read_patiently(&file.path, read).await {
            Ok(((saved, read_error), lock)) => {
                status.lock = lock;
                status.read_error = read_error;
                saved
            }
            Err(error) => {
                status.read_error = Some(file.unreadable_error(&error));
                SavedState::default()
            }
        }
    }

    /// Loads saved state into a new run, then starts the writer of the state file.
    pub(in crate::driver) async fn restore(
        self: &Arc<Self>,
        run: &Arc<Running>,
        saved: SavedState,
        status: OpenedFile,
    ) -> Result<(), Error> {
        let file = self.state_file();
        if file.is_none() && saved.is_empty() {
            return Ok(());
        }

        if let Some(file) = file.as_ref().filter(|_| !saved.is_empty()) {
            let file = file.path.display();
            tracing::info!(target: "phalanx::node", %file, "the node starts from its saved state");
        }
        run.expect_peers(&saved.summary);
        let uptime_ms = saved.stamp.uptime_ms;
        run.saving.earlier_uptime_ms.store(uptime_ms, SeqCst);

        let is_inherited = !status.was_read;
        let new_run = Arc::clone(run);
        let new_file = file.clone();
        let load = move || load(&new_run, new_file.as_ref(), saved, status);
        let Ok((mut access, fault)) = spawn_blocking(load).await else {
            run.saving.abort(); // nobody may wait for a writer
            return Ok(());
        };

        if let Some(reason) = fault {
            self.report_state_file_error(reason);
        }
        let Some(file) = file else { return Ok(()) };

        // Only now, so that a hand-over waits for no disk while the node's port is closed.
        if is_inherited {
            access.on_locked(lock_patiently(file.clone()).await);
        }
        writer::spawn(Arc::clone(run), file, access)
    }

    /// The age of the saved records that the node serves from, until it is synced.
    #[cfg(all(feature = "control", unix))]
    pub fn saved_state_age(&self) -> Option<Duration> {
        let run = self.run()?;
        run.read_core(|core| core.saved_state_age(run.clock.now()))?
    }

    pub(super) fn report_state_file_error(&self, reason: String) {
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

async fn lock_patiently(file: StateFile) -> io::Result<StateLock> {
    let started_at = clock::monotonic();
    loop {
        let locker = file.clone();
        let result = read_patiently(&file.path, move || locker.lock()).await?;

        let is_held = result.as_ref().is_err_and(is_held_elsewhere);
        if !is_held || started_at.elapsed() >= LOCK_TIMEOUT {
            return result;
        }
        sleep(LOCK_POLL_INTERVAL).await;
    }
}

/// Loads the records. Returns what the writer may do with the file, and the fault to report.
fn load(
    run: &Running,
    file: Option<&StateFile>,
    saved: SavedState,
    status: OpenedFile,
) -> (FileAccess, Option<String>) {
    let mut access = FileAccess {
        end: saved.end,
        last_written_ms: saved.stamp.written_ms,
        ..FileAccess::default()
    };
    if let Some(result) = status.lock {
        access.on_locked(result);
    }

    let mut read_error = status.read_error;
    match saved.restore(run) {
        Ok(has_taken_all) => access.is_outdated = !has_taken_all,
        Err(error) => {
            run.saving.was_complete.store(false, SeqCst);
            read_error = file.map(|file| file.unreadable_error(&error));
        }
    }

    // A process that has inherited its state has not read the file, so it knows no error yet.
    if !status.was_read && read_error.is_none() {
        read_error = file.and_then(StateFile::check_access);
    }

    let fault = access.on_read(read_error);
    (access, fault)
}
