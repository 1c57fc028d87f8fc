//! Starts the core's confirmations, limits their number, and waits for their results. A
//! confirmation polls the peers to find out which of them store a write.

use std::time::Duration;

use phalanx_proto::{
    Error,
    internals::ErrorInternals,
    proto::{Now, Protocol},
    types::state::{Holders, Spread, StateType},
    wire::limits::CONFIRMS_MAX,
};
use tokio::sync::oneshot;

use super::Core;
use crate::{
    driver::{Driver, persistence::progress::SaveScope},
    util::clock,
};

/// A confirmation that has started, or was refused.
pub struct Confirmation<'a> {
    driver: &'a Driver,
    run_id: u64,
    result: Result<oneshot::Receiver<Holders>, Error>,
    /// The last write to the key is a tombstone.
    is_removal: bool,
    /// The changes that must be in the state file before the write counts as confirmed.
    save_scope: Option<SaveScope>,
    timeout: Duration,
}

impl Driver {
    /// Queries which nodes store the last write to a key.
    pub fn confirm(
        &self,
        state_type: &StateType,
        key: &str,
        timeout: Duration,
    ) -> Result<Confirmation<'_>, Error> {
        let write_nothing = |_: &mut Protocol, _: Now| Ok(());
        let ((), confirmation) = self.write_and_confirm(state_type, key, timeout, write_nothing)?;
        Ok(confirmation)
    }

    /// Runs `write`, and then queries which nodes store the last write to a key. Both are one step
    /// of the core, so the record and its poll can be sent together.
    pub(crate) fn write_and_confirm<R>(
        &self,
        state_type: &StateType,
        key: &str,
        timeout: Duration,
        write: impl FnOnce(&mut Protocol, Now) -> Result<R, Error>,
    ) -> Result<(R, Confirmation<'_>), Error> {
        let run = self.run().ok_or(Error::NotRunning)?;

        let accepts_commands = |core: &Core| !core.is_sealed;
        let result = run.step_if(accepts_commands, |core, now| {
            let written = write(&mut core.protocol, now)?;

            let is_removal = core.protocol.as_store().has_tombstone(state_type, key);
            let result = core.confirm(state_type, key, timeout, now);
            let save_scope = if core.protocol.is_order_type(state_type) {
                SaveScope::Orders
            } else {
                SaveScope::Records(state_type.clone())
            };

            let confirmation = Confirmation {
                driver: self,
                run_id: run.run_id,
                result,
                is_removal,
                save_scope: Some(save_scope),
                timeout,
            };
            Ok((written, confirmation))
        });
        result.unwrap_or(Err(Error::NotRunning))
    }
}

impl Core {
    /// Starts a confirmation. Its result arrives within `timeout`, unless the run ends.
    fn confirm(
        &mut self,
        state_type: &StateType,
        key: &str,
        timeout: Duration,
        now: Now,
    ) -> Result<oneshot::Receiver<Holders>, Error> {
        if self.pending_confirmations.len() >= CONFIRMS_MAX {
            return Err(Error::too_many_confirmations(CONFIRMS_MAX));
        }

        let (sender, receiver) = oneshot::channel();
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        self.pending_confirmations.insert(ticket, sender);

        self.protocol.confirm(state_type, key, timeout, ticket, now);
        Ok(receiver)
    }
}

impl Confirmation<'_> {
    /// Makes this a mere query, which does not wait for this node's disk.
    #[must_use]
    pub fn without_saving(mut self) -> Self {
        self.save_scope = None;
        self
    }

    /// Waits for the nodes that store the record.
    pub async fn holders_of_record(self) -> Result<Holders, Error> {
        if !self.is_removal {
            return self.holders_of_last_write().await;
        }

        // Only a node with the tombstone is known not to have the record.
        let holders = self.holders_of_last_write().await?;
        let Spread { reached, missing } = holders.into();

        let mut removal = Holders::default();
        removal.lacking = reached;
        removal.silent = missing;
        Ok(removal)
    }

    /// Waits for the nodes that store the record or the tombstone.
    pub(crate) async fn holders_of_last_write(self) -> Result<Holders, Error> {
        let receiver = self.result?;
        let driver = self.driver;

        // The disk and the peers work at the same time.
        let started_at = clock::monotonic();
        let pending_save = self.save_scope.and_then(|scope| driver.request_save(scope));

        let holders = tokio::select! {
            biased;
            holders = receiver => holders.map_err(|_| Error::NotRunning)?,
            () = driver.lifecycle.stopping(self.run_id) => return Err(Error::NotRunning),
        };

        if let Some(pending_save) = pending_save {
            let has_copy = holders.confirmed.iter().any(|node| *node != driver.node_id);
            let remaining = self.timeout.saturating_sub(started_at.elapsed());
            pending_save.confirm(driver, has_copy, remaining).await?;
        }
        Ok(holders)
    }
}
