//! Follows a generated file from its write until the program has loaded it. Does no I/O.

use std::{collections::BTreeSet, time::Duration};

use phalanx::for_command::backoff;
use tokio::time::Instant;

/// A program that has not loaded a file within this time has rejected it.
const LOADS_WITHIN: Duration = Duration::from_secs(10);
/// The first delay of the exponential backoff after a failure.
const RETRY: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct FileLoad {
    stage: Stage,
    /// The latest failure. It stands until a file is seen to be loaded.
    failure: Option<Failure>,
    /// The backends of every file that the serving processes may have. `None`, which means all,
    /// until one is loaded.
    live: Option<BTreeSet<String>>,
    /// The live backends that the last loaded file lacks.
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
    /// The evidence has come. Until this time, a request that was on its way may not have its
    /// connection yet.
    Shown(Instant),
    Loaded,
}

/// A file that the program has been told to load.
pub(super) struct Offer {
    pub(super) contents: String,
    /// nginx's workers from before the reload.
    pub(super) workers: BTreeSet<u32>,
    since: Instant,
    /// The program may use its old file for this long in any case.
    grace: Duration,
}

struct Failure {
    contents: String,
    why: String,
    tries: u32,
    again: Instant,
}

impl FileLoad {
    /// Whether to write these contents and reload now. `is_stale` if the file has others.
    pub(super) fn is_due(&self, contents: &str, is_stale: bool, now: Instant) -> bool {
        let failure = self.failure.as_ref();
        match &self.stage {
            // While nginx replaces its workers, those of a second reload could not be told from the
            // first's.
            Stage::Offered(offer) => is_stale && offer.workers.is_empty(),
            _ => failure.map_or(is_stale, |failure| {
                failure.contents != contents || now >= failure.again
            }),
        }
    }

    /// Takes note of the backends of contents that may be written from now on.
    pub(super) fn may_use(&mut self, backends: BTreeSet<String>) {
        if let Some(live) = &mut self.live {
            self.arriving.extend(backends.difference(live).cloned());
            live.extend(backends);
        }
    }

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

    /// Takes note that `check` or `command` has failed.
    pub(super) fn fail(&mut self, contents: &str, reason: String, now: Instant) {
        let attempts = self
            .failure
            .as_ref()
            .filter(|it| it.contents == contents)
            .map_or(0, |it| it.tries);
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

    /// Takes the result of a look that began `at`: the evidence for the awaited offer, or the
    /// reason for its lack.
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

    /// Takes note of the backends of the file as it is; `None` if someone else has written it.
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

    /// Whether a look could move the file on.
    pub(super) const fn is_under_way(&self) -> bool {
        !matches!(self.stage, Stage::Unknown | Stage::Loaded)
    }

    pub(super) const fn is_loaded(&self) -> bool {
        matches!(self.stage, Stage::Loaded)
    }

    /// Whether the program has the last file, or can be left to load it.
    pub(super) fn needs_no_reload(&self) -> bool {
        self.failure.is_none()
            && self.awaited().is_none_or(|offer| offer.workers.is_empty())
            && !self.is_fresh()
    }

    pub(super) fn fault(&self) -> Option<&String> {
        self.failure.as_ref().map(|failure| &failure.why)
    }

    /// Whether the serving processes are known to have loaded a file with the backend.
    pub(super) fn has_loaded(&self, name: &str) -> bool {
        self.live.as_ref().is_some_and(|live| live.contains(name)) && !self.arriving.contains(name)
    }

    /// Whether a serving process may have a file that uses the backend.
    pub(super) fn is_live(&self, name: &str) -> bool {
        self.live.as_ref().is_none_or(|live| live.contains(name))
    }
}

#[cfg(test)]
mod tests;
