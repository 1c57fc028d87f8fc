//! Decides whether the writer may touch the state file, which may be another process's or unread.

use std::io;

use phalanx_proto::proto::Protocol;
use rustls::pki_types::CertificateDer;

use super::{StateWriter, stopped_error};
use crate::{
    driver::persistence::{
        format::LogEnd,
        state_file::{StateLock, StateReadError, is_held_elsewhere},
    },
    identity::Identity,
    util::files,
};

/// The writer's rights to the state file, and its knowledge of the file's contents.
#[derive(Default)]
pub(in crate::driver::persistence) struct FileAccess {
    pub(in crate::driver::persistence) lock: Option<StateLock>,
    /// Another process has had the lock, so the file may have changes that this run lacks.
    pub(in crate::driver::persistence) was_held_elsewhere: bool,
    /// The file could not be read, and is not replaced until the operator has removed it.
    pub(in crate::driver::persistence) is_unreadable: bool,
    /// The place at which the file can be continued.
    pub(in crate::driver::persistence) end: Option<LogEnd>,
    /// The file has records that the run has refused.
    pub(in crate::driver::persistence) is_outdated: bool,
    pub(in crate::driver::persistence) last_written_ms: u64,
}

impl FileAccess {
    /// Takes in the result of the first attempt to lock. The writer repeats and reports a failure.
    pub(in crate::driver::persistence) fn on_locked(&mut self, result: io::Result<StateLock>) {
        self.was_held_elsewhere = result.as_ref().is_err_and(is_held_elsewhere);
        self.lock = result.ok();
    }

    /// Takes in the result of a read, and returns the fault to report.
    pub(in crate::driver::persistence) fn on_read(
        &mut self,
        error: Option<StateReadError>,
    ) -> Option<String> {
        self.is_unreadable = matches!(error, Some(StateReadError::LeftInPlace(_)));
        if self.is_unreadable || self.lock.is_none() {
            self.end = None;
        }

        let (StateReadError::LeftInPlace(reason) | StateReadError::Quarantined(reason)) = error?;
        Some(reason)
    }
}

impl StateWriter {
    /// Takes the lock, unless the writer has it, and checks that the file may be replaced.
    pub(super) fn obtain_access(&mut self) -> io::Result<()> {
        let disk = &self.run.saving.disk;
        let access = &mut self.access;
        access
            .lock
            .take_if(|lock| !disk.track(|| lock.is_in_place()));

        if access.lock.is_none() {
            // A twin that the cluster has refused must not take the files while their owner
            // restarts.
            let is_synced = self.run.read_core(Protocol::is_synced) == Some(true);
            if access.was_held_elsewhere && !is_synced {
                return Err(io::Error::other(
                    "another process with this node's id uses it",
                ));
            }

            let result = disk.track(|| self.file.lock());
            access.was_held_elsewhere |= result.as_ref().is_err_and(is_held_elsewhere);
            access.lock = Some(result?);
        }

        if self.access.was_held_elsewhere {
            self.merge_file()?;
        }

        if self.access.is_unreadable {
            let is_removed = matches!(self.file.path.try_exists(), Ok(false));
            if !is_removed {
                return Err(io::Error::other(
                    "it could not be read, and so is not replaced",
                ));
            }
            self.access.is_unreadable = false;
        }
        Ok(())
    }

    /// Takes in the records that the previous owner of the lock has saved.
    fn merge_file(&mut self) -> io::Result<()> {
        let identity = self.run.driver().and_then(|driver| driver.identity());
        let identity = identity.ok_or_else(stopped_error)?;

        let (saved, mut read_error) = self.file.read(&identity, self.access.lock.as_ref());
        if let Err(error) = saved.restore(&self.run) {
            read_error = Some(self.file.unreadable_error(&error));
        }
        self.access.was_held_elsewhere = false;

        if let Some(reason) = self.access.on_read(read_error) {
            self.report(reason);
        }
        Ok(())
    }

    /// Removes the draft that a crash has left, and the journal that a log has replaced.
    pub(super) fn remove_leftovers(&self) {
        self.run.saving.disk.track(|| {
            // Usually there is neither.
            let _ = files::Replacement::remove_draft(&self.file.path);
            let _ = files::remove(&self.file.journal_path());
        });
    }
}

/// Caches the hashes of an identity's CAs, which take the parsing of certificates.
#[derive(Default)]
pub(super) struct AuthorityHashes {
    certificates: Vec<CertificateDer<'static>>,
    hashes: Vec<u64>,
}

impl AuthorityHashes {
    pub(super) fn of(&mut self, identity: &Identity) -> Vec<u64> {
        if !identity.authorities().eq(&self.certificates) {
            self.certificates = identity.authorities().cloned().collect();
            self.hashes = identity.authority_hashes();
        }
        self.hashes.clone()
    }
}
