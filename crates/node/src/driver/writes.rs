//! Writes that take several steps of the core: large batches and flushed batches.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
    vec,
};

use phalanx_proto::{
    Error,
    proto::{Now, Protocol, store::Store},
    types::state::{StateType, SyncableState},
};
use tokio::{sync::watch, task::yield_now};

use crate::driver::Driver;

/// The number of records of a long batch that are written per lock acquisition.
const SLICE_LEN: usize = 512;
/// The longest batch that `broadcast_many` promises to write in one step. Also the number of
/// records that are validated in one step.
const BATCH_LEN_MAX: usize = 4_096;

impl Driver {
    /// Writes a batch. All records are validated before the first is stored.
    pub(crate) fn broadcast_many(&self, states: Vec<SyncableState>) -> Result<usize, Error> {
        if states.len() <= BATCH_LEN_MAX {
            let result = self.command(|protocol, now| protocol.broadcast_many(states, now));
            return result.unwrap_or(Ok(0)); // a node that is not running accepts none
        }

        // A million records under one lock would stall probes for seconds, and the node would be
        // declared dead.
        let type_samples = one_of_each_type(&states);
        for slice in slices_to_validate(&states, &type_samples) {
            let validation = self.batch_command(|protocol, now| protocol.check_many(slice, now));
            if let Some(Err(error)) = validation {
                return Err(error);
            }
        }

        self.check_room_for_batch(&states)?;
        let backlog_check =
            self.read_core(|protocol| protocol.check_backlog_for_many(&type_samples));
        if let Some(Err(error)) = backlog_check {
            return Err(error);
        }

        let mut states = states.into_iter();
        let mut accepted = 0;
        while states.len() > 0 {
            let slice = states.by_ref().take(SLICE_LEN).collect();
            let count = self.batch_command(|protocol, now| protocol.write_many(slice, now));
            accepted += count.unwrap_or(0);
        }
        Ok(accepted)
    }

    /// Refuses a long batch for which the store has no room, before any of it is written.
    fn check_room_for_batch(&self, states: &[SyncableState]) -> Result<(), Error> {
        let max_growth = Store::max_growth_by(states);
        if self.read_core(|core| core.as_store().has_room(max_growth)) != Some(false) {
            return Ok(());
        }

        let growth = states
            .chunks(BATCH_LEN_MAX)
            .filter_map(|slice| self.batch_command(|core, _| core.as_store().growth_by(slice)))
            .sum();
        self.read_core(|core| core.as_store().check_room(growth))
            .unwrap_or(Ok(()))
    }

    /// Like `command`, but lets a thread that waits for the core go first.
    fn batch_command<R>(&self, command: impl FnOnce(&mut Protocol, Now) -> R) -> Option<R> {
        let run = self.run()?;
        run.yield_core_lock();
        run.command(command)
    }

    /// Writes records that a provider has supplied. Returns how many were accepted; `None` if the
    /// node is not running.
    pub(super) fn offer(&self, records: Vec<SyncableState>) -> Option<Result<usize, Error>> {
        if let Some(record) = records.first()
            && self.disabling_key(&record.state_type).is_some()
        {
            return Some(Ok(0)); // the type is not shared
        }

        self.batch_command(|protocol, now| protocol.broadcast_many(records, now))
    }

    /// Writes records as the outbox has capacity for them, and waits until they have left it.
    pub(crate) async fn broadcast_many_flushed(
        self: &Arc<Self>,
        states: Vec<SyncableState>,
        timeout: Duration,
    ) -> Result<usize, Error> {
        let type_samples = one_of_each_type(&states);
        for slice in slices_to_validate(&states, &type_samples) {
            let validation = self.batch_command(|protocol, now| protocol.check_many(slice, now));
            match validation {
                Some(Ok(())) => {}
                Some(Err(error)) => return Err(error),
                None => return Err(Error::NotRunning),
            }

            // Only a long batch has full slices, and lets other tasks run between them.
            if slice.len() == BATCH_LEN_MAX {
                yield_now().await;
            }
        }

        self.check_room_for_batch(&states)?;

        let count = states.len();
        let accepted = Arc::new(AtomicUsize::new(0));
        let run = self.run().ok_or(Error::NotRunning)?;
        let flush = Flush {
            driver: Arc::downgrade(self),
            accepted: Arc::clone(&accepted),
            oldest_unsent: run.watch_oldest_unsent(),
        };
        drop(run); // do not keep it alive while waiting

        let flushing = flush.run(states, type_samples);
        let outcome = self.wait_with_timeout(timeout, flushing).await?;
        if let Some(result) = outcome {
            return result;
        }

        let accepted = accepted.load(SeqCst);
        let remedy = format!(
            "{accepted} were taken and are on their way; write more slowly, or wait longer"
        );
        Err(Error::Timeout {
            what: format!("the flush of {count} records"),
            limit: timeout,
            remedy,
        })
    }
}

/// A call of `broadcast_many_flushed` in progress.
struct Flush {
    driver: Weak<Driver>,
    /// The number of records accepted so far, which the caller reports after a timeout.
    accepted: Arc<AtomicUsize>,
    /// The number of the oldest local write that is still in the outbox.
    oldest_unsent: watch::Receiver<u64>,
}

impl Flush {
    /// Writes `states`, and waits until they are sent. `type_samples` has one record per type.
    async fn run(
        mut self,
        states: Vec<SyncableState>,
        type_samples: Vec<SyncableState>,
    ) -> Result<usize, Error> {
        let types: Vec<_> = type_samples
            .into_iter()
            .map(|record| record.state_type)
            .collect();

        let last_number = self.write_all(states).await?;
        self.oldest_unsent
            .wait_for(|oldest| *oldest > last_number)
            .await
            .map_err(|_| Error::NotRunning)?;

        // With a key in a device, records of signed types go from the outbox to the key's queue.
        self.await_signatures(&types).await?;

        Ok(self.accepted.load(SeqCst))
    }

    /// Writes records slice by slice, waiting while the outbox is full. Returns the outbox number
    /// of the last.
    async fn write_all(&mut self, states: Vec<SyncableState>) -> Result<u64, Error> {
        let mut unwritten = states.into_iter();
        let mut last_number = 0;

        while unwritten.len() > 0 {
            // Marks the current value as seen, so that `await_progress` waits for a later one.
            self.oldest_unsent.borrow_and_update();

            match self.write_next_slice(&mut unwritten) {
                Ok((accepted, number)) => {
                    self.accepted.fetch_add(accepted, SeqCst);
                    last_number = number;

                    if unwritten.len() > 0 {
                        yield_now().await;
                    }
                }
                Err(Error::Overloaded { .. }) => self.await_progress().await?,
                Err(error) => return Err(error),
            }
        }

        Ok(last_number)
    }

    fn write_next_slice(
        &self,
        unwritten: &mut vec::IntoIter<SyncableState>,
    ) -> Result<(usize, u64), Error> {
        let driver = self.driver.upgrade().ok_or(Error::NotRunning)?;
        let result = driver.batch_command(|protocol, now| write_slice(protocol, unwritten, now));
        result.ok_or(Error::NotRunning)?
    }

    /// Waits until the signing key has signed the records of these types that are in its queue now.
    async fn await_signatures(&mut self, types: &[StateType]) -> Result<(), Error> {
        let last_queued = self.read_core(|protocol| latest_unsigned_number(protocol, types));
        let last_queued = last_queued.flatten();

        loop {
            let oldest_queued = self
                .read_core(Protocol::oldest_unsigned_number)
                .ok_or(Error::NotRunning)?;

            let is_waiting = match (oldest_queued, last_queued) {
                (Some(oldest), Some(last)) => oldest <= last,
                _ => false,
            };
            if !is_waiting {
                return Ok(());
            }
            self.await_progress().await?;
        }
    }

    async fn await_progress(&mut self) -> Result<(), Error> {
        let result = self.oldest_unsent.changed().await;
        result.map_err(|_| Error::NotRunning)
    }

    fn read_core<R>(&self, read: impl FnOnce(&Protocol) -> R) -> Option<R> {
        let driver = self.driver.upgrade()?;
        driver.read_core(read)
    }
}

/// The number of the last record in the signing key's queue, if any of `types` is signed.
fn latest_unsigned_number(protocol: &Protocol, types: &[StateType]) -> Option<u64> {
    types
        .iter()
        .find_map(|state_type| protocol.latest_unsigned_number(state_type))
}

/// Copies one record of each type. These represent the entire batch in the checks that depend only
/// on its types.
fn one_of_each_type(states: &[SyncableState]) -> Vec<SyncableState> {
    let mut type_samples = BTreeMap::new();
    for record in states {
        type_samples.entry(&record.state_type).or_insert(record);
    }
    type_samples.into_values().cloned().collect()
}

/// The slices of a long batch, and then its `type_samples`, so that its types are also checked
/// together.
fn slices_to_validate<'a>(
    states: &'a [SyncableState],
    type_samples: &'a [SyncableState],
) -> impl Iterator<Item = &'a [SyncableState]> {
    states.chunks(BATCH_LEN_MAX).chain([type_samples])
}

/// Writes the next records, or leaves them in `unwritten` if they are refused. Returns how many
/// were accepted, and the outbox number of the last.
fn write_slice(
    protocol: &mut Protocol,
    unwritten: &mut vec::IntoIter<SyncableState>,
    now: Now,
) -> Result<(usize, u64), Error> {
    let slice_len = SLICE_LEN.min(unwritten.len());
    let slice = &unwritten.as_slice()[..slice_len];
    protocol.check_many(slice, now)?;
    protocol.as_store().check_room_for_many(slice)?; // others may have filled the store meanwhile
    protocol.check_backlog_for_many(slice)?;

    let records = unwritten.take(SLICE_LEN).collect();
    let accepted = protocol.write_many(records, now);
    let (last_number, _oldest_unsent) = protocol.outbox_positions();
    Ok((accepted, last_number))
}
