//! Saves the steering's state to [`FleetRules::memory_file`](super::FleetRules::memory_file), and
//! restores it. That state records whether this node is frozen, and which orders it has applied or
//! held back. Its *revision* numbers its changes, and is `None` while there is nothing to save.
//!
//! The *steering* decides, from all tables and the floors, which backends take requests at this
//! node. The *host* holds the lock around the fleet's state.

use std::sync::{Arc, Mutex, Weak};
use std::{io, path::Path, path::PathBuf, time::Duration};

use phalanx_node::{
    driver::Threads,
    util::{files, sync::lock},
};
use phalanx_proto::{Error, internals::ErrorInternals, types::error::OneLine};
use tokio::{sync::watch, time::timeout};

use super::running::RunningFleet;
use crate::lb::{steering::SavedSteering, table::TableHost};

/// The delay before a failed write is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The revision of a state that was read from the file.
const RESTORED_REVISION: u64 = 0;

pub(super) struct MemoryFile {
    path: PathBuf,
    host: Arc<TableHost<RunningFleet>>,
    /// The revision that the file has. Locked while writing.
    saved_revision: Mutex<Option<u64>>,
}

/// Reads the saved state; `None` if there is no file.
pub(super) fn read(path: &Path) -> Result<Option<SavedSteering>, Error> {
    let decode = |bytes: Vec<u8>| SavedSteering::decode(&bytes).map_err(io::Error::other);
    let saved_state = files::read(path).and_then(decode);
    let error = match saved_state {
        Ok(saved_state) => return Ok(Some(saved_state)),
        Err(error) => error,
    };

    let is_missing = matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
    );
    if is_missing {
        return Ok(None);
    }

    let remedy = "correct its rights, or remove it: the node then thaws and applies the floor to all orders anew";
    Err(Error::file("read", path, error, remedy))
}

/// Saves after each change, so that the fleet's state machine never waits for the disk.
/// `saved_revision` is `None` while there is no file.
async fn save_each_revision(
    file: Weak<MemoryFile>,
    mut revisions: watch::Receiver<Option<u64>>,
    mut saved_revision: Option<u64>,
) {
    let mut has_failed = false;
    loop {
        let change = wait_for_change(&mut revisions, saved_revision);
        let next_revision = if has_failed {
            match timeout(RETRY_DELAY, change).await {
                Ok(next_revision) => next_revision,
                // Nothing has changed, so the failed write is repeated.
                Err(_elapsed) => Ok(saved_revision),
            }
        } else {
            change.await
        };

        // The channel and the file exist until the fleet is dropped.
        let Ok(next_revision) = next_revision else {
            return;
        };
        let Some(file) = file.upgrade() else {
            return;
        };
        saved_revision = next_revision;

        let save_result = Threads::run_blocking(move || file.save()).await;
        let save_error = match save_result {
            Some(Err(error)) => Some(error),
            // `None` means that `save` has panicked.
            Some(Ok(())) | None => None,
        };

        // Only the first of consecutive failures is logged.
        if let Some(error) = &save_error
            && !has_failed
        {
            tracing::warn!(
                target: "phalanx::lb::fleet::memory_file",
                error = %OneLine(error),
                advice = "let the node write to that directory, or a restart thaws it",
                "the obeyed and held orders cannot be saved"
            );
        }
        has_failed = save_error.is_some();
    }
}

/// Waits for a revision that differs from `saved_revision`.
async fn wait_for_change(
    revisions: &mut watch::Receiver<Option<u64>>,
    saved_revision: Option<u64>,
) -> Result<Option<u64>, watch::error::RecvError> {
    let revision = revisions
        .wait_for(|revision| *revision != saved_revision)
        .await?;
    Ok(*revision)
}

impl MemoryFile {
    /// Starts the task that saves each new revision.
    pub(super) fn start(
        path: PathBuf,
        host: &Arc<TableHost<RunningFleet>>,
        threads: &Threads,
    ) -> Result<Arc<Self>, Error> {
        let revisions = host.with_state(|fleet| fleet.steering_revision.subscribe());
        let saved_revision = path.exists().then_some(RESTORED_REVISION);
        let file = Arc::new(Self {
            path,
            host: Arc::clone(host),
            saved_revision: Mutex::default(),
        });

        let saving = save_each_revision(Arc::downgrade(&file), revisions, saved_revision);
        threads
            .run_task(Box::pin(saving))
            .map_err(|source| Error::NoThread { source })?;
        Ok(file)
    }

    /// Writes the state if it has changed, or removes the file if there is nothing to remember.
    pub(super) fn save(&self) -> Result<(), Error> {
        let mut saved_revision = lock(&self.saved_revision);
        let (revision, saved_state) = self.host.with_state(|fleet| {
            let steering = &fleet.state.steering;
            (steering.revision(), steering.saved_state())
        });

        // Without a revision there is nothing to remember, and a file may remain to be removed.
        let is_up_to_date = revision.is_some() && revision == *saved_revision;
        if is_up_to_date {
            return Ok(());
        }

        let result = match saved_state {
            Some(saved_state) => self.write(&saved_state.encode()),
            None if self.path.exists() => files::remove(&self.path),
            None => Ok(()),
        };
        *saved_revision = if result.is_ok() { revision } else { None };

        let remedy = "check the directory's rights and free space";
        result.map_err(|error| Error::file("write", &self.path, error, remedy))
    }

    fn write(&self, bytes: &[u8]) -> io::Result<()> {
        if let Some(dir) = self.path.parent() {
            files::create_dir(dir)?;
        }

        let replaced_file = files::replace(&self.path, bytes)?;

        // The new name is durable only once its directory is flushed.
        files::sync_name(&replaced_file)
    }
}
