//! Tracks a generated file from its write until the balancer has loaded it. Does no I/O.

use std::{collections::BTreeSet, time::Duration};

use phalanx::for_command::backoff;
use tokio::time::Instant;

/// A balancer that has not loaded a file within this timeout has rejected it.
const LOADS_WITHIN: Duration = Duration::from_secs(10);
/// The first delay of the exponential backoff after a failure.
const RETRY: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct FileLoad {
    stage: Stage,
    /// The latest failure. It is cleared once a file is seen to be loaded.
    failure: Option<Failure>,
    /// The backends of every file that the serving processes may have. Until a file is loaded this
    /// is `None`, which means all backends.
    live: Option<BTreeSet<String>>,
    /// The live backends that are missing from the last loaded file.
    arriving: BTreeSet<String>,
}

#[derive(Default)]
enum Stage {
    /// The agent has just started, or its last command has failed.
    #[default]
    Unknown,
    Offered(Offer),
    /// The evidence is overdue, and may still come.
    Rejected(Offer),
    /// The evidence has arrived. Until this time, a request that was in flight may not have its
    /// connection yet.
    Shown(Instant),
    Loaded,
}

/// A file that the balancer has been instructed to load.
pub(super) struct Offer {
    pub(super) contents: String,
    /// nginx's workers from before the reload.
    pub(super) workers: BTreeSet<u32>,
    since: Instant,
    /// The time for which the balancer may use its old file in any case.
    grace: Duration,
}

struct Failure {
    contents: String,
    why: String,
    tries: u32,
    again: Instant,
}

impl FileLoad {
    /// Whether to write these contents and reload now. `is_stale` means that the file has other
    /// contents.
    pub(super) fn is_due(&self, contents: &str, is_stale: bool, now: Instant) -> bool {
        // While nginx replaces its workers, the workers of a second reload could not be
        // distinguished from those of the first.
        if let Stage::Offered(offer) = &self.stage {
            return is_stale && offer.workers.is_empty();
        }

        match &self.failure {
            Some(failure) => failure.contents != contents || now >= failure.again,
            None => is_stale,
        }
    }

    /// Records the backends of contents that may be written from now on.
    pub(super) fn may_use(&mut self, backends: BTreeSet<String>) {
        if let Some(live) = &mut self.live {
            self.arriving.extend(backends.difference(live).cloned());
            live.extend(backends);
        }
    }

    /// Records that the balancer has been instructed to load these contents.
    pub(super) fn offer(
        &mut self,
        contents: String,
        workers: BTreeSet<u32>,
        grace: Duration,
        now: Instant,
    ) {
        self.stage = Stage::Offered(Offer {
            contents,
            workers,
            since: now,
            grace,
        });
    }

    /// Records that `check` or `command` has failed.
    pub(super) fn fail(&mut self, contents: &str, reason: String, now: Instant) {
        let attempts = match &self.failure {
            Some(failure) if failure.contents == contents => failure.tries,
            _ => 0,
        };
        let retry_at = now + backoff::after(attempts, RETRY, RETRY_MAX);

        self.failure = Some(Failure {
            contents: contents.into(),
            why: reason,
            tries: attempts + 1,
            again: retry_at,
        });
        self.stage = Stage::Unknown;
    }

    /// The offer for which evidence is missing.
    pub(super) const fn awaited(&self) -> Option<&Offer> {
        match &self.stage {
            Stage::Offered(offer) | Stage::Rejected(offer) => Some(offer),
            _ => None,
        }
    }

    /// Handles the result of an inspection: the evidence for the pending offer, or the reason why
    /// it is missing.
    pub(super) fn look(&mut self, evidence: Result<(), String>, started_at: Instant) {
        self.stage = match (std::mem::take(&mut self.stage), evidence) {
            (Stage::Offered(offer) | Stage::Rejected(offer), Ok(())) => {
                self.failure = None;
                Stage::Shown(offer.since + offer.grace)
            }
            (Stage::Offered(offer), Err(reason)) if started_at >= offer.since + LOADS_WITHIN => {
                self.fail(&offer.contents, reason, started_at);
                Stage::Rejected(offer)
            }
            (Stage::Shown(grace_end), _) if started_at >= grace_end => Stage::Loaded,
            (stage, _) => stage,
        };
    }

    /// Records the backends of the current file; `None` if someone else has written it.
    pub(super) fn set_file(&mut self, backends: Option<BTreeSet<String>>) {
        if backends.is_none() || self.is_loaded() {
            self.live = backends;
            self.arriving.clear();
        }
    }

    /// Whether nothing has been offered or tried since the agent started.
    pub(super) const fn is_fresh(&self) -> bool {
        matches!(self.stage, Stage::Unknown) && self.failure.is_none()
    }

    /// Whether an inspection could advance the file to its next stage.
    pub(super) const fn is_under_way(&self) -> bool {
        !matches!(self.stage, Stage::Unknown | Stage::Loaded)
    }

    pub(super) const fn is_loaded(&self) -> bool {
        matches!(self.stage, Stage::Loaded)
    }

    /// Whether the balancer has the last file, or can be left to load it.
    pub(super) fn needs_no_reload(&self) -> bool {
        if self.failure.is_some() || self.is_fresh() {
            return false;
        }

        self.awaited().is_none_or(|offer| offer.workers.is_empty())
    }

    pub(super) fn fault(&self) -> Option<&String> {
        self.failure.as_ref().map(|failure| &failure.why)
    }

    /// Whether the serving processes are known to have loaded a file with the backend.
    pub(super) fn has_loaded(&self, name: &str) -> bool {
        let is_live = self.live.as_ref().is_some_and(|live| live.contains(name));
        is_live && !self.arriving.contains(name)
    }

    /// Whether a serving process may have a file that uses the backend.
    pub(super) fn is_live(&self, name: &str) -> bool {
        self.live.as_ref().is_none_or(|live| live.contains(name))
    }
}

#[cfg(test)]
mod tests;
