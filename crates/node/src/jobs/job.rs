//! `Job`, the handle of a job's task.

use std::{
    fmt,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use phalanx_proto::{Error, internals::ValueInternals, types::state::Value};
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::mpsc;

use super::claim::{JobBoard, JobClaim};
use crate::{DirectMessage, util::sync::lock};

/// A job that runs at this node. [`Jobs::run`](super::Jobs::run) passes it to the job's task.
pub struct Job {
    pub(super) claim: Arc<HeldClaim>,
    pub(super) requests: mpsc::Receiver<DirectMessage>,
}

impl Job {
    /// Returns the job's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.claim.job
    }

    /// Returns the state that was saved last, at any node; `None` if there is none yet.
    ///
    /// # Errors
    /// [`Error::Decode`] or [`Error::MalformedValue`] if the state is not a `T`. It stays stored.
    pub fn load<T: DeserializeOwned>(&self) -> Result<Option<T>, Error> {
        let state = self.claim.latest().state;
        let decode = |bytes| Value::from_bytes(bytes)?.decode();
        state.map(decode).transpose()
    }

    /// Saves the job's state and starts to spread it, without waiting for a peer. If the job has
    /// run twice and has come further elsewhere, this saves nothing, and the task is told to end.
    ///
    /// # Errors
    /// Fails like [`Map::insert`](crate::Map::insert).
    pub fn save<T: Serialize + ?Sized>(&self, state: &T) -> Result<(), Error> {
        let state = Value::encode(state)?.into_bytes();
        self.claim.advance(Some(state))
    }

    /// Waits for the next [request](super::Jobs::request). Returns `None` once the job is to move,
    /// and has no request left. The task must then save its state and end.
    ///
    /// A job without requests awaits this too, beside its work. It is safe to cancel, as in
    /// `tokio::select!`.
    pub async fn next_request(&mut self) -> Option<DirectMessage> {
        loop {
            let request = self.requests.recv().await?;
            if !request.is_abandoned() {
                return Some(request);
            }
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        // The requests that the task has not seen go to the next one.
        self.requests.close();
        while let Ok(request) = self.requests.try_recv() {
            request.decline();
        }
    }
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Job")
            .field("name", &self.name())
            .finish_non_exhaustive()
    }
}

/// The claim of a job as its task has last written it.
pub(super) struct HeldClaim {
    board: Arc<JobBoard>,
    job: String,
    latest: Mutex<JobClaim>,
}

impl HeldClaim {
    pub(super) fn new(board: Arc<JobBoard>, job: &str, claim: JobClaim) -> Self {
        Self {
            board,
            job: job.into(),
            latest: Mutex::new(claim),
        }
    }

    pub(super) fn latest(&self) -> JobClaim {
        lock(&self.latest).clone()
    }

    /// Whether the job has come further at another node.
    pub(super) fn is_overtaken(&self) -> bool {
        let latest = lock(&self.latest);
        self.board.claim_of(&self.job).progress > latest.progress
    }

    /// Whether another node has written over this claim.
    pub(super) fn is_overwritten(&self) -> bool {
        let latest = lock(&self.latest);
        *self.board.claim_of(&self.job) != *latest
    }

    /// Writes the claim again, with a new state if there is one, unless it has been overtaken.
    pub(super) fn advance(&self, state: Option<Bytes>) -> Result<(), Error> {
        let mut latest = lock(&self.latest);
        if self.board.claim_of(&self.job).progress > latest.progress {
            return Ok(());
        }

        let next = JobClaim {
            holder: latest.holder.clone(),
            progress: latest.progress.saturating_add(1),
            state: state.or_else(|| latest.state.clone()),
        };
        self.board.claims.insert(&self.job, &next)?;
        *latest = next;
        Ok(())
    }
}
