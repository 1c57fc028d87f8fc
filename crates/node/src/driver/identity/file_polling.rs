//! Polls the identity's files, reloads them when they change, and reports each error once.
//!
//! File notifications miss changes on network file systems and where a symlinked directory is
//! swapped (Kubernetes, Vault), so polling would be needed anyway. It reads a few kilobytes per
//! interval.

use std::{sync::Weak, time::Duration};

use phalanx_proto::Error;
use tokio::time::sleep;

use crate::{
    driver::Driver,
    identity::{FilePaths, Files, Identity, NameRule},
    util::{clock, sync::lock, task::spawn_blocking},
};

/// How long the files must be unchanged before they are loaded, so that their writer has finished.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(250);
/// The maximum number of reads per poll while the files keep changing.
const READINGS_MAX: usize = 20;

/// The results of earlier polls.
#[derive(Clone, Debug)]
pub(in crate::driver) struct PolledFiles {
    /// The fingerprint's key; secret, so that collisions cannot be constructed.
    secret: (u64, u64),
    /// The fingerprint of the contents in use.
    applied: Option<u128>,
    /// The identity that the files had when they were last applied.
    loaded: Option<Identity>,
    /// The error that was last reported.
    rejected: Option<Rejection>,
    pub(super) polls: u64,
}

impl PolledFiles {
    pub(in crate::driver) fn new() -> Self {
        Self {
            secret: (clock::entropy(), clock::entropy()),
            applied: None,
            loaded: None,
            rejected: None,
            polls: 0,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Rejection {
    Contents(u128),
    Unreadable(String),
}

/// The files' fingerprint and, if they are new and stable, the identity loaded from them.
type PollResult = Result<(u128, Option<Result<Identity, Error>>), Error>;

pub(in crate::driver) async fn watch(driver: Weak<Driver>, paths: FilePaths, interval: Duration) {
    loop {
        let Some(upgraded) = driver.upgrade() else {
            return;
        };

        let rule = upgraded.setup().config.name_rule();
        let polled = lock(&upgraded.settings).polled_files.clone();
        drop(upgraded); // do not keep it alive while reading

        let Some(reading) = read_until_stable(&paths, rule, &polled).await else {
            return;
        };

        let Some(driver) = driver.upgrade() else {
            return;
        };
        driver.apply_files(reading);
        drop(driver); // do not keep it alive while waiting
        sleep(interval).await;
    }
}

/// Reads until two readings in a row are the same. `None` once the runtime ends.
async fn read_until_stable(
    paths: &FilePaths,
    rule: Option<NameRule>,
    polled: &PolledFiles,
) -> Option<PollResult> {
    let secret = polled.secret;
    let applied = polled.applied;

    let mut last_fingerprint = None;
    for _ in 0..READINGS_MAX {
        let paths = paths.clone();
        let rule = rule.clone();
        let previous = last_fingerprint.clone();
        let task = spawn_blocking(move || -> PollResult {
            let files = Files::read(&paths)?;
            let fingerprint = files.fingerprint(secret);

            let is_stable = previous == Some(Ok(fingerprint));
            if !is_stable || applied == Some(fingerprint) {
                return Ok((fingerprint, None));
            }

            let loaded = files.load(rule.as_ref());
            Ok((fingerprint, Some(loaded)))
        });
        let reading = task.await.ok()?;

        let current = match &reading {
            Ok((fingerprint, _)) => Ok(*fingerprint),
            Err(error) => Err(error.to_string()),
        };
        let is_stable = last_fingerprint.as_ref() == Some(&current);
        // Unreadable files have no fingerprint, so they are unchanged if no contents are applied.
        let is_unchanged = current.as_ref().ok() == applied.as_ref();
        if is_stable || is_unchanged {
            return Some(reading);
        }

        last_fingerprint = Some(current);
        sleep(DEBOUNCE_DELAY).await;
    }

    let source = std::io::Error::other("they keep changing");
    Some(Err(Error::System {
        action: "read the identity's files",
        source,
    }))
}

impl Driver {
    /// Applies new contents. Invalid files are retried at each poll, since a certificate may become
    /// valid later.
    fn apply_files(&self, reading: PollResult) {
        lock(&self.settings).polled_files.polls += 1;

        let (rejection, error) = match reading {
            Err(error) => (Rejection::Unreadable(error.to_string()), error),
            Ok((_, None)) => return,
            Ok((fingerprint, Some(loaded))) => {
                let applied = loaded.and_then(|new| self.apply_loaded(new));
                let Err(error) = applied else {
                    let polled = &mut lock(&self.settings).polled_files;
                    polled.applied = Some(fingerprint);
                    polled.rejected = None;
                    return;
                };
                (Rejection::Contents(fingerprint), error)
            }
        };

        let mut settings = lock(&self.settings);
        // If the earlier contents are restored, they must be checked again.
        settings.polled_files.applied = None;
        let is_new = settings.polled_files.rejected.as_ref() != Some(&rejection);
        settings.polled_files.rejected = Some(rejection);
        drop(settings);

        if is_new {
            self.report_failed_reload(&error);
        }
    }

    fn apply_loaded(&self, new: Identity) -> Result<(), Error> {
        if !self.is_already_supplied(&new) {
            let identity = self.keep_newer_certificate(&new);
            self.apply_identity(identity)?;
        }

        lock(&self.settings).polled_files.loaded = Some(new);
        Ok(())
    }

    /// Takes only the CRLs of `new` if nothing else in the files has changed, and the node has got
    /// another certificate meanwhile. A node cannot save its renewals in a read-only folder.
    fn keep_newer_certificate(&self, new: &Identity) -> Identity {
        let settings = lock(&self.settings);
        let loaded = settings.polled_files.loaded.as_ref();
        let has_only_new_crls =
            loaded.is_some_and(|old| old.serial() == new.serial() && old.roots() == new.roots());

        match &settings.identity {
            Some(current) if has_only_new_crls && current.serial() != new.serial() => {
                current.clone().with_lists_of(new)
            }
            _ => new.clone(),
        }
    }

    fn is_already_supplied(&self, identity: &Identity) -> bool {
        lock(&self.settings)
            .supplied_identity
            .as_ref()
            .is_some_and(|supplied| supplied.includes(identity))
    }
}
