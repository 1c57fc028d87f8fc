//! Performs a table's pending writes, and queues those again that the protocol core refuses.
//!
//! The *core* is the node's protocol state machine, which owns the store of records. A *host* holds
//! the lock around one or more tables.

use phalanx_node::{
    driver::Driver,
    util::sync::{lock, write},
};
use phalanx_proto::Error;

use super::{HostedState, TableHost};
use crate::lb::registers::TableWrite;

/// The result of one batch of writes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FlushOutcome {
    /// No write is pending any more.
    Complete,
    /// Further writes are pending.
    MorePending,
    /// The core has refused some writes, which are pending again.
    Refused,
}

impl<S: HostedState + ?Sized> TableHost<S> {
    /// Performs the pending writes, as far as the core accepts them.
    pub(in crate::lb) fn flush_all_writes(&self) {
        loop {
            let outcome = self.flush_write_batch();
            if outcome != FlushOutcome::MorePending {
                break;
            }
        }
    }

    /// Performs the next batch of pending writes.
    pub(super) fn flush_write_batch(&self) -> FlushOutcome {
        let driver = self.link.driver();
        let attached_types = lock(&self.attached_types);

        let mut writes = write(&self.state).take_writes(self.link.now());
        // A table that was detached must not write: another table may have its type by now.
        writes.retain(|write| attached_types.contains(&write.state_type));

        let refused_writes = match &driver {
            Some(driver) => write_to_store(driver, &writes),
            None => Vec::new(),
        };
        if refused_writes.is_empty() {
            let has_more = self.with_state(S::tables_with_writes) > 0;
            return if has_more {
                FlushOutcome::MorePending
            } else {
                FlushOutcome::Complete
            };
        }

        let mut state = write(&self.state);
        for write in refused_writes {
            state.requeue_write(write);
        }
        FlushOutcome::Refused
    }
}

/// Performs writes in one step of the core. Returns the writes to retry.
fn write_to_store<'a>(driver: &Driver, writes: &'a [TableWrite]) -> Vec<&'a TableWrite> {
    let mut refused_writes = Vec::new();

    driver.edit_records(|editor| {
        for write in writes {
            let is_type_disabled = driver.disabling_key(&write.state_type).is_some();
            if is_type_disabled {
                continue;
            }

            let state_type = &write.state_type;
            let key = write.key.as_str();
            let result = match write.value.clone() {
                Some(value) => editor.write(state_type, key, value, write.version, write.options),
                None => Ok(editor.remove(state_type, key)),
            };

            match result {
                Err(Error::Overloaded { .. }) => refused_writes.push(write),
                // A forbidden write is dropped: an operator's node repairs the entry.
                Ok(_) | Err(Error::Forbidden { .. }) => {}
                Err(error) => debug_assert!(false, "{state_type}/{key:?} was checked: {error}"),
            }
        }
    });

    refused_writes
}
