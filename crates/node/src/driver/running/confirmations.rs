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
use crate::driver::Driver;

/// A confirmation that has started, or was refused.
pub struct Confirmation<'a> {
    driver: &'a Driver,
    run_id: u64,
    result: Result<oneshot::Receiver<Holders>, Error>,
    /// The last write to the key is a tombstone.
    is_removal: bool,
}

impl Driver {
    /// Queries which nodes store the last write to a key.
    pub(crate) fn confirm(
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
            let confirmation = Confirmation {
                driver: self,
                run_id: run.run_id,
                result,
                is_removal,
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
        tokio::select! {
            biased;
            holders = receiver => holders.map_err(|_| Error::NotRunning),
            () = self.driver.lifecycle.stopping(self.run_id) => Err(Error::NotRunning),
        }
    }
}
