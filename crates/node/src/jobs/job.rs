//! `Job`, the handle of a job's task.

use std::{
    fmt,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use phalanx_proto::{Error, internals::ValueInternals, types::state::Value};
use serde::{Serialize, de::DeserializeOwned};

use super::{
    board::JobBoard,
    claim::{ClaimStep, JobClaim, JobHolder},
    mailbox::JobMailbox,
};
use crate::{DirectMessage, util::sync::lock};

/// A job that runs at this node. [`Jobs::run`](super::Jobs::run) passes it to the job's task.
pub struct Job(pub(super) Arc<HeldJob>);

impl Job {
    /// Returns the job's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Returns the state that was saved last, at any node; `None` if there is none yet.
    ///
    /// # Errors
    /// [`Error::Decode`] or [`Error::MalformedValue`] if the state is not a `T`. It stays stored.
    pub fn load<T: DeserializeOwned>(&self) -> Result<Option<T>, Error> {
        let state = lock(&self.0.written).claim.state.clone();
        let decode = |bytes| Value::from_bytes(bytes)?.decode();
        state.map(decode).transpose()
    }

    /// Saves the job's state and starts to spread it, without waiting for a peer. A state that
    /// encodes to the same bytes as the last one is not written.
    ///
    /// If the job has been removed, or has run twice and has come further elsewhere, this saves
    /// nothing, and the task is told to end.
    ///
    /// # Errors
    /// Fails like [`Map::insert`](crate::Map::insert), but not for a full store or a backlog.
    pub fn save<T: Serialize + ?Sized>(&self, state: &T) -> Result<(), Error> {
        let state = Value::encode(state)?.into_bytes();
        self.0.save(state)
    }

    /// Waits for the next [request](super::Jobs::request). Returns `None` once the job is to move
    /// or has been removed, and has no request left. The task must then save its state and end.
    ///
    /// A job without requests awaits this too, beside its work. It is safe to cancel, as in
    /// `tokio::select!`.
    pub async fn next_request(&mut self) -> Option<DirectMessage> {
        self.0.mailbox.next().await
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.0.mailbox.decline_all();
    }
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Job")
            .field("name", &self.name())
            .finish_non_exhaustive()
    }
}

/// The state that a task shares with its worker.
pub(super) struct HeldJob {
    board: Arc<JobBoard>,
    name: String,
    written: Mutex<WrittenClaim>,
    pub(super) mailbox: JobMailbox,
}

/// The claim of a job as its task has last written it, whether or not that write has won.
struct WrittenClaim {
    claim: JobClaim,
    version: u64,
    /// Whether the task has ended. A `Job` that outlives it must not take the job back.
    is_released: bool,
}

impl HeldJob {
    pub(super) fn new(board: Arc<JobBoard>, name: &str, claim: JobClaim, version: u64) -> Self {
        let written = WrittenClaim {
            claim,
            version,
            is_released: false,
        };

        Self {
            board,
            name: name.into(),
            written: Mutex::new(written),
            mailbox: JobMailbox::default(),
        }
    }

    /// Whether the job's claim is still the task's, and names this run of the node. The node's
    /// epoch can rise while it runs.
    pub(super) fn is_held_by(&self, this_run: &JobHolder) -> bool {
        let written = lock(&self.written);
        let is_overwritten = *self.board.claim_of(&self.name) != written.claim;

        !is_overwritten && written.claim.holder.as_ref() == Some(this_run)
    }

    /// Writes the task's claim again if one of 0.2.0 has undone it, before another node starts the
    /// job from that one.
    pub(super) fn restore_if_undone(&self) -> Result<(), Error> {
        let mut written = lock(&self.written);
        let stored = self.board.claim_of(&self.name);
        if !stored.has_undone(&written.claim) {
            return Ok(());
        }

        let step = ClaimStep::Restore;
        if let Some(version) = self
            .board
            .replace(&self.name, &stored, &written.claim, step)?
        {
            written.version = version;
        }
        Ok(())
    }

    /// Ends the task's part, and returns its last claim.
    pub(super) fn release(&self) -> JobClaim {
        self.mailbox.decline_all();

        let mut written = lock(&self.written);
        written.is_released = true;
        written.claim.clone()
    }

    fn save(&self, state: Bytes) -> Result<(), Error> {
        let mut written = lock(&self.written);
        if written.is_released || written.claim.state.as_ref() == Some(&state) {
            return Ok(());
        }

        let mut next = written.claim.clone();
        next.progress = next.progress.saturating_add(1);
        next.state = Some(state);
        next.is_added |= self.board.claim_of(&self.name).is_added;

        let version = written.version.saturating_add(ClaimStep::Save as u64);
        let exists = |claim: Option<Arc<JobClaim>>| claim.is_some_and(|it| !it.is_unstarted());
        let claims = &self.board.claims;
        claims.insert_at(&self.name, &next, version, exists)?;

        written.claim = next;
        written.version = version;
        Ok(())
    }
}
