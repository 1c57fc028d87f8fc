//! Tracks a generated file from its write until the balancer has loaded it. Does no I/O.
//!
//! Evidence is a sign that the balancer has the file, such as the mark that nginx's workers hold.
//! An inspection of the balancer's processes looks for it.
//!
//! A backend is *live* while a serving process may have a file that uses it.

use std::{collections::BTreeSet, time::Duration};

use phalanx_proto::util::backoff;
use tokio::time::Instant;

/// A balancer that has not loaded a file within this timeout has rejected it.
const LOAD_TIMEOUT: Duration = Duration::from_secs(10);
/// The first delay of the exponential backoff after a failure.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// The balancer's progress in loading the generated file, and the backends that it may still use.
#[derive(Default)]
pub(super) struct FileLoad {
    stage: Stage,
    /// The latest failure. It is cleared once a file is seen to be loaded.
    failure: Option<Failure>,
    /// The backends of every file that the serving processes may have. Until a file is loaded this
    /// is `None`, which means all backends.
    live_backends: Option<BTreeSet<String>>,
    /// The live backends that are missing from the last loaded file.
    unloaded_backends: BTreeSet<String>,
}

#[derive(Default)]
enum Stage {
    /// The agent has just started, or its last command has failed.
    #[default]
    Unknown,
    /// The balancer has been instructed to load a file, and the evidence has not arrived yet.
    Requested(ReloadRequest),
    /// The evidence is overdue, but may still arrive.
    Rejected(ReloadRequest),
    /// The evidence has arrived. Until this time, a request that was in flight may not have its
    /// connection yet.
    Confirmed(Instant),
    /// The evidence has arrived, and the grace period has ended.
    Loaded,
}

/// A file that the balancer has been instructed to load.
pub(super) struct ReloadRequest {
    pub(super) contents: String,
    /// nginx's workers from before the reload.
    pub(super) old_workers: BTreeSet<u32>,
    requested_at: Instant,
    /// The time for which the balancer may still use its old file, whatever the evidence.
    grace_period: Duration,
}

impl ReloadRequest {
    fn is_overdue(&self, now: Instant) -> bool {
        now >= self.requested_at + LOAD_TIMEOUT
    }
}

/// Contents that could not be loaded, and the backoff until they are tried again.
struct Failure {
    contents: String,
    reason: String,
    attempts: u32,
    retry_at: Instant,
}

impl FileLoad {
    /// Whether to write these contents and reload now. `is_stale` means that the file has other
    /// contents.
    pub(super) fn is_reload_due(&self, contents: &str, is_stale: bool, now: Instant) -> bool {
        // If the contents returned to those that nginx's workers have, their mark would count as
        // evidence while nginx is still loading the file in between.
        if let Stage::Requested(request) = &self.stage {
            return is_stale && request.old_workers.is_empty();
        }

        match &self.failure {
            Some(failure) => failure.contents != contents || now >= failure.retry_at,
            None => is_stale,
        }
    }

    /// Marks the backends of contents that may be written from now on as live. Those that are new
    /// count as not loaded until `set_file_backends` finds the file loaded.
    pub(super) fn add_live_backends(&mut self, backends: BTreeSet<String>) {
        if let Some(live) = &mut self.live_backends {
            self.unloaded_backends
                .extend(backends.difference(live).cloned());
            live.extend(backends);
        }
    }

    /// Records that the balancer has been instructed to load these contents.
    pub(super) fn on_reload_requested(
        &mut self,
        contents: String,
        old_workers: BTreeSet<u32>,
        grace_period: Duration,
        now: Instant,
    ) {
        self.stage = Stage::Requested(ReloadRequest {
            contents,
            old_workers,
            requested_at: now,
            grace_period,
        });
    }

    /// Records that these contents were not loaded, and schedules another reload after a backoff.
    /// The backoff starts again for other contents.
    pub(super) fn on_failure(&mut self, contents: &str, reason: String, now: Instant) {
        let attempts = match &self.failure {
            Some(failure) if failure.contents == contents => failure.attempts,
            _ => 0,
        };
        let retry_at = now + backoff::after_doublings(attempts, RETRY_DELAY_MIN, RETRY_DELAY_MAX);

        self.failure = Some(Failure {
            contents: contents.into(),
            reason,
            attempts: attempts + 1,
            retry_at,
        });
        self.stage = Stage::Unknown;
    }

    /// Schedules a reload of these contents, as after a failure. Until it is loaded, the balancer
    /// may have any file, so all backends are live.
    pub(super) fn schedule_reload(&mut self, contents: &str, reason: String, now: Instant) {
        self.on_failure(contents, reason, now);
        self.set_file_backends(None);
    }

    /// The reload request for which evidence is missing.
    pub(super) const fn pending_request(&self) -> Option<&ReloadRequest> {
        match &self.stage {
            Stage::Requested(request) | Stage::Rejected(request) => Some(request),
            _ => None,
        }
    }

    /// Advances the file by at most one stage. `evidence` is the result of an inspection: `Ok` if
    /// the balancer has the file of the pending request, or else the reason why it has not.
    pub(super) fn on_inspection(&mut self, evidence: Result<(), String>, started_at: Instant) {
        self.stage = match (std::mem::take(&mut self.stage), evidence) {
            (Stage::Requested(request) | Stage::Rejected(request), Ok(())) => {
                self.failure = None;
                Stage::Confirmed(request.requested_at + request.grace_period)
            }
            (Stage::Requested(request), Err(reason)) if request.is_overdue(started_at) => {
                self.on_failure(&request.contents, reason, started_at);
                Stage::Rejected(request)
            }
            (Stage::Confirmed(grace_end), _) if started_at >= grace_end => Stage::Loaded,
            (unchanged_stage, _) => unchanged_stage,
        };
    }

    /// Makes the backends of the current file the only live ones, once that file is loaded. `None`
    /// means that the file's backends are unknown, as after a manual edit, and makes all backends
    /// live immediately.
    pub(super) fn set_file_backends(&mut self, backends: Option<BTreeSet<String>>) {
        // Until the file is loaded, the balancer may still use the backends of earlier files.
        let may_use_any_backend = backends.is_none();
        if may_use_any_backend || self.is_loaded() {
            self.live_backends = backends;
            self.unloaded_backends.clear();
        }
    }

    /// Whether no reload has been requested or has failed since the agent started.
    pub(super) const fn is_untried(&self) -> bool {
        matches!(self.stage, Stage::Unknown) && self.failure.is_none()
    }

    /// Whether an inspection could advance the file to its next stage.
    pub(super) const fn is_in_progress(&self) -> bool {
        !matches!(self.stage, Stage::Unknown | Stage::Loaded)
    }

    pub(super) const fn is_loaded(&self) -> bool {
        matches!(self.stage, Stage::Loaded)
    }

    /// Whether the balancer has the last file, or will load it without another reload.
    pub(super) fn needs_no_reload(&self) -> bool {
        if self.failure.is_some() || self.is_untried() {
            return false;
        }

        match self.pending_request() {
            // While nginx's old workers are not yet replaced, it may still reject the file.
            Some(request) => request.old_workers.is_empty(),
            None => true,
        }
    }

    pub(super) fn failure_reason(&self) -> Option<&String> {
        self.failure.as_ref().map(|failure| &failure.reason)
    }

    /// Whether the serving processes are known to have loaded a file with the backend.
    pub(super) fn has_loaded(&self, name: &str) -> bool {
        let is_live = self
            .live_backends
            .as_ref()
            .is_some_and(|live| live.contains(name));
        is_live && !self.unloaded_backends.contains(name)
    }

    /// Whether a serving process may have a file that uses the backend.
    pub(super) fn is_live(&self, name: &str) -> bool {
        self.live_backends
            .as_ref()
            .is_none_or(|live| live.contains(name))
    }
}

#[cfg(test)]
mod tests;
