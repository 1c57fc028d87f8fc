//! Writes that take several steps of the core: large batches and flushed batches.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
    vec,
};

use tokio::task::yield_now;

use crate::{
    Error, SyncableState,
    driver::Driver,
    proto::{Now, Protocol},
};

/// Records of a long batch that are written per lock acquisition.
const SLICE_LEN: usize = 512;
/// The longest batch that `broadcast_many` promises to write in one step, and the records validated
/// in one.
const BATCH_LEN: usize = 4_096;

impl Driver {
    /// Writes a batch. All records are validated before the first is stored.
    pub(crate) fn broadcast_many(&self, states: Vec<SyncableState>) -> Result<usize, Error> {
        if states.len() <= BATCH_LEN {
            return self
                .command(|protocol, now| protocol.broadcast_many(states, now))
                .unwrap_or(Ok(0));
        }
        // A million records under one lock would stall probes for seconds, and the node would be
        // declared dead.
        let samples = one_of_each_type(&states);
        for slice in states.chunks(BATCH_LEN).chain([&samples[..]]) {
            self.step_of_batch(|protocol, now| protocol.check_many(slice, now))
                .unwrap_or(Ok(()))?;
        }
        self.read_core(|protocol| protocol.refuse_many(&samples))
            .unwrap_or(Ok(()))?;
        let mut states = states.into_iter();
        let mut accepted = 0;
        while states.len() > 0 {
            let slice = states.by_ref().take(SLICE_LEN).collect();
            accepted += self
                .step_of_batch(|protocol, now| protocol.take_many(slice, now))
                .unwrap_or(0);
        }
        Ok(accepted)
    }

    /// Like `command`, but lets a thread that waits for the core go first.
    fn step_of_batch<R>(&self, command: impl FnOnce(&mut Protocol, Now) -> R) -> Option<R> {
        let run = self.run()?;
        run.give_way();
        run.command(command)
    }

    pub(super) fn offer(&self, records: Vec<SyncableState>) -> Option<Result<usize, Error>> {
        if records
            .first()
            .is_some_and(|record| self.switch_off(&record.state_type).is_some())
        {
            return Some(Ok(0)); // the type is not shared
        }
        self.step_of_batch(|protocol, now| protocol.broadcast_many(records, now))
    }

    /// Writes records as the outbox has room for them, and waits until they have left it.
    pub(crate) async fn broadcast_many_flushed(
        self: &Arc<Self>,
        states: Vec<SyncableState>,
        timeout: Duration,
    ) -> Result<usize, Error> {
        let samples = one_of_each_type(&states);
        for slice in states.chunks(BATCH_LEN).chain([&samples[..]]) {
            let checked = self.step_of_batch(|protocol, now| protocol.check_many(slice, now));
            checked.ok_or(Error::NotRunning)??;
            if slice.len() == BATCH_LEN {
                yield_now().await;
            }
        }
        let count = states.len();
        let taken = Arc::new(AtomicUsize::new(0));
        let driver = Arc::downgrade(self);
        let counted = Arc::clone(&taken);
        let mut waiting = self.run().ok_or(Error::NotRunning)?.waiting();
        let flushing = async move {
            let types: Vec<_> = samples
                .into_iter()
                .map(|record| record.state_type)
                .collect();
            let mut unwritten = states.into_iter();
            let mut written = 0;
            while unwritten.len() > 0 {
                waiting.borrow_and_update();
                let write =
                    |protocol: &mut Protocol, now| write_slice(protocol, &mut unwritten, now);
                let result = driver
                    .upgrade()
                    .ok_or(Error::NotRunning)?
                    .step_of_batch(write);
                match result.ok_or(Error::NotRunning)? {
                    Ok((accepted, last)) => {
                        counted.fetch_add(accepted, SeqCst);
                        written = last;
                        if unwritten.len() > 0 {
                            yield_now().await;
                        }
                    }
                    Err(Error::Overloaded { .. }) => {
                        waiting.changed().await.map_err(|_| Error::NotRunning)?;
                    }
                    Err(error) => return Err(error),
                }
            }
            waiting
                .wait_for(|oldest| *oldest > written)
                .await
                .map(drop)
                .map_err(|_| Error::NotRunning)?;
            // With a key in a device, records of signed types go from the outbox to the key's
            // queue.
            let last = |protocol: &Protocol| types.iter().find_map(|of| protocol.last_to_sign(of));
            let last = driver
                .upgrade()
                .and_then(|driver| driver.read_core(last))
                .flatten();
            let oldest = || driver.upgrade()?.read_core(Protocol::oldest_to_sign);
            while oldest()
                .ok_or(Error::NotRunning)?
                .zip(last)
                .is_some_and(|(oldest, last)| oldest <= last)
            {
                waiting.changed().await.map_err(|_| Error::NotRunning)?;
            }
            Ok(counted.load(SeqCst))
        };
        self.within(timeout, flushing).await?.unwrap_or_else(|| {
            let taken = taken.load(SeqCst);
            let remedy = format!(
                "{taken} were taken and are on their way; write more slowly, or wait longer"
            );
            Err(Error::Timeout {
                what: format!("the flush of {count} records"),
                limit: timeout,
                remedy,
            })
        })
    }
}

/// Copies one record of each type. These stand for the whole batch in the checks that depend only
/// on its types.
fn one_of_each_type(states: &[SyncableState]) -> Vec<SyncableState> {
    let mut samples = BTreeMap::new();
    for record in states {
        samples.entry(&record.state_type).or_insert(record);
    }
    samples.into_values().cloned().collect()
}

/// Writes the next records, or leaves them in `unwritten` if they are refused. Returns how many
/// won, and the outbox number of the last.
fn write_slice(
    protocol: &mut Protocol,
    unwritten: &mut vec::IntoIter<SyncableState>,
    now: Now,
) -> Result<(usize, u64), Error> {
    let slice = &unwritten.as_slice()[..SLICE_LEN.min(unwritten.len())];
    protocol.check_many(slice, now)?;
    protocol.refuse_many(slice)?;
    let accepted = protocol.take_many(unwritten.take(SLICE_LEN).collect(), now);
    let (last_number, _) = protocol.written_and_waiting();
    Ok((accepted, last_number))
}
