//! Lets callers wait until their writes are in the state file.

use std::{io, sync::Arc, time::Duration};

use phalanx_proto::Error;
use tokio::sync::oneshot;

use super::progress::{HUNG_DISK, HUNG_DISK_REASON, SaveRequest, SaveScope, WriterPhase};
use crate::{
    driver::{Driver, running::Running},
    util::clock,
};

/// A disk that is quicker than this is waited for even if another node has the write.
const SLOW_DISK: Duration = Duration::from_millis(500);

/// The time within which every other node has flushed its copy of an order.
const FLUSHED_ELSEWHERE: Duration = Duration::from_secs(2);

/// A request that the writer has not answered yet.
pub(in crate::driver) struct PendingSave {
    run: Arc<Running>,
    scope: SaveScope,
    answer: oneshot::Receiver<Result<(), String>>,
}

impl Driver {
    /// Whether the node is configured to save its records.
    pub fn saves_records(&self) -> bool {
        let config = &self.setup().config;
        config.persist_state && config.state_dir.is_some()
    }

    /// The reason why a restart would lose records, although the node is to save them.
    pub fn save_error(&self) -> Option<String> {
        if !self.saves_records() {
            return None;
        }

        let run = self.run()?;
        let reason = run.saving.failure()?;
        Some(self.describe_save_error(&reason))
    }

    pub(super) fn describe_save_error(&self, reason: &str) -> String {
        let path = self.state_file().map_or_default(|file| file.path);
        format!("{} cannot be written: {reason}", path.display())
    }

    /// Flushes the orders to the disk now, if the node saves its records. Returns the reason if
    /// that fails.
    pub async fn save_orders(&self) -> Result<(), String> {
        if !self.saves_records() {
            return Ok(());
        }

        let pending = self.request_save(SaveScope::Orders);
        let mut pending = pending.ok_or("the node does not run")?;
        let result = pending.wait(self, Duration::MAX).await;
        result.map_err(|reason| self.describe_save_error(&reason))
    }

    /// Flushes the orders before a call confirms one. If another node `has_copy`, it saves the
    /// order too, and a failure of this node's disk is no error.
    pub async fn save_confirmed_order(
        &self,
        has_copy: bool,
        time_limit: Duration,
    ) -> Result<(), Error> {
        match self.request_save(SaveScope::Orders) {
            Some(pending) => pending.confirm(self, has_copy, time_limit).await,
            None => Ok(()),
        }
    }

    /// Has the writer save some changes now; `None` if the node saves no records or does not run.
    pub(in crate::driver) fn request_save(&self, scope: SaveScope) -> Option<PendingSave> {
        if !self.saves_records() {
            return None;
        }

        let run = self.run()?;
        let (sender, answer) = oneshot::channel();

        // An order makes the writer try a failed disk again. Other writes are too many for that.
        let is_order = scope == SaveScope::Orders;
        let saving = &run.saving;
        let is_hung = saving.disk.is_older_than(HUNG_DISK);
        if let Some(reason) = saving.failure()
            && (is_hung || !is_order)
        {
            let _ = sender.send(Err(reason));
        } else {
            saving.add_request(SaveRequest {
                scope: scope.clone(),
                answer: sender,
            });
        }

        Some(PendingSave { run, scope, answer })
    }
}

impl PendingSave {
    /// Waits for the disk before a call confirms a write. If another node `has_copy`, the write
    /// survives a kill of this one, so a slow or failed disk does not fail the call.
    pub(in crate::driver) async fn confirm(
        mut self,
        driver: &Driver,
        has_copy: bool,
        time_limit: Duration,
    ) -> Result<(), Error> {
        let disk = &self.run.saving.disk;
        let time_limit = match self.scope {
            _ if !has_copy => time_limit.max(SLOW_DISK),
            SaveScope::Orders => time_limit.clamp(SLOW_DISK, FLUSHED_ELSEWHERE),
            SaveScope::Records(_) if disk.is_older_than(SLOW_DISK) => Duration::ZERO,
            SaveScope::Records(_) => SLOW_DISK,
        };

        let result = self.wait(driver, time_limit).await;
        let reason = match result {
            Err(reason) if !has_copy => reason,
            _ => return Ok(()),
        };

        if self.run.saving.phase() == WriterPhase::Aborted {
            return Err(Error::NotRunning);
        }
        Err(Error::File {
            action: "write",
            path: driver.state_file().map_or_default(|file| file.path),
            source: io::Error::other(reason),
            remedy: "the change is in force, but a restart may lose it: repair that disk, or make room there"
                .into(),
        })
    }

    /// Waits for the answer, unless the disk hangs.
    async fn wait(&mut self, driver: &Driver, time_limit: Duration) -> Result<(), String> {
        if let Ok(answer) = self.answer.try_recv() {
            return answer;
        }

        let started_at = clock::monotonic();
        loop {
            let remaining = time_limit.saturating_sub(started_at.elapsed());
            if remaining.is_zero() || self.run.saving.disk.is_older_than(HUNG_DISK) {
                return Err(HUNG_DISK_REASON.into());
            }

            // `try_recv` has used the receiver up if the writer had ended.
            if self.answer.is_terminated() {
                return Err("the node has stopped".into());
            }

            tokio::select! {
                biased;
                answer = &mut self.answer => {
                    if let Ok(answer) = answer {
                        return answer;
                    }
                }
                () = Driver::timer(Some(driver), remaining.min(SLOW_DISK)) => {}
            }
        }
    }
}
