//! Performs a table's pending writes, and queues those again that the core refuses.

use std::sync::atomic::Ordering::SeqCst;

use super::{HostedState, TableHost};
use crate::{
    Error,
    driver::Driver,
    lb::registers::TableWrite,
    types::error::OneLine,
    util::sync::{lock, write},
};

/// The result of one batch of writes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Flush {
    /// No write is pending any more.
    Whole,
    /// Further writes are pending.
    More,
    /// The core has refused some writes, which are pending again.
    Refused,
}

impl<S: HostedState + ?Sized> TableHost<S> {
    /// Performs the pending writes, as far as the core takes them.
    pub(in crate::lb) fn flush_all(&self) {
        while self.flush() == Flush::More {}
    }

    /// Performs the next batch of pending writes.
    pub(super) fn flush(&self) -> Flush {
        let driver = self.link.driver();
        let attached = lock(&self.attached);
        let mut writes = write(&self.state).take_writes(self.link.now());
        writes.retain(|write| attached.contains(&write.state_type)); // another table may have the type by now
        let (refused, fault) = match &driver {
            Some(driver) => perform(driver, &writes),
            None => (Vec::new(), None),
        };
        if refused.is_empty() {
            return if self.look(S::tables_with_writes) > 0 { Flush::More } else { Flush::Whole };
        }
        let mut state = write(&self.state);
        for write in refused {
            state.retry(write);
        }
        drop(state);
        drop(attached);
        if let Some(error) = fault {
            self.warn_once(&error);
        }
        Flush::Refused
    }

    fn warn_once(&self, error: &Error) {
        let had_warned = self.has_warned.swap(true, SeqCst);
        if !had_warned {
            tracing::warn!(
                target: "phalanx::lb::table",
                error = %OneLine(error),
                advice = "if all 256 types are taken, use fewer, and restart all nodes together",
                "a table's records cannot be shared"
            );
        }
    }
}

/// Performs writes in one step of the core. Returns those to repeat, and the error if an operator must act on it.
fn perform<'a>(driver: &Driver, writes: &'a [TableWrite]) -> (Vec<&'a TableWrite>, Option<Error>) {
    let mut refused = Vec::new();
    let mut fault = None;
    driver.edit_records(|editor| {
        for write in writes.iter().filter(|write| driver.switch_off(&write.state_type).is_none()) {
            let of = &write.state_type;
            let key = write.key.as_str();
            let written = match write.value.clone() {
                Some(value) => editor.write(of, key, value, write.version, write.options),
                None => Ok(editor.remove(of, key)),
            };
            match written {
                Err(Error::Overloaded { .. }) => refused.push(write),
                Err(error @ Error::TooManyTypes { .. }) => {
                    refused.push(write);
                    fault = Some(error);
                }
                // An operator's node repairs the entry.
                Ok(_) | Err(Error::Forbidden { .. }) => {}
                Err(error) => debug_assert!(false, "{of}/{key:?} was checked: {error}"),
            }
        }
    });
    (refused, fault)
}
