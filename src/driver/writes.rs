//! Writes that take several steps of the core: large batches, flushed batches and confirmed writes.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
    vec,
};

use crate::{
    Error, Holders, StateType, SyncableState,
    driver::Driver,
    proto::{Now, Protocol},
};

/// Records written per lock acquisition by a flushed broadcast.
const FLUSH_LEN: usize = 512;
/// Records written per lock acquisition by `broadcast_many`: a few milliseconds of work.
const BATCH_LEN: usize = 4_096;
/// Pause between two batches. The mutex is not fair, so waiters would starve without it.
const BATCH_PAUSE: Duration = Duration::from_micros(50);

impl Driver {
    /// Writes a batch. All records are validated before the first is stored.
    pub(crate) fn broadcast_many(&self, states: Vec<SyncableState>) -> Result<usize, Error> {
        if states.len() <= BATCH_LEN {
            return self.command(|protocol, now| protocol.broadcast_many(states, now)).unwrap_or(Ok(0));
        }
        // A million records under one lock would stall probes for seconds, and the node would be declared dead.
        for slice in states.chunks(BATCH_LEN) {
            self.command(|protocol, now| protocol.check_many(slice, now)).unwrap_or(Ok(()))?;
        }
        self.read(|protocol| protocol.refuse_many(&states)).unwrap_or(Ok(()))?;
        let mut states = states.into_iter();
        let mut accepted = 0;
        while states.len() > 0 {
            let slice = states.by_ref().take(BATCH_LEN).collect();
            accepted += self.command(|protocol, now| protocol.take_many(slice, now)).unwrap_or(0);
            std::thread::park_timeout(BATCH_PAUSE);
        }
        Ok(accepted)
    }

    pub(super) fn offer(&self, records: Vec<SyncableState>) -> Option<Result<usize, Error>> {
        if records.first().is_some_and(|record| self.switch_off(&record.state_type).is_some()) {
            return Some(Ok(0)); // the type is not shared
        }
        self.command(|protocol, now| protocol.broadcast_many(records, now))
    }

    /// Asks which nodes store the record under `key`.
    pub(crate) async fn holders(
        &self,
        state_type: &StateType,
        key: &str,
        limit: Duration,
    ) -> Result<Holders, Error> {
        let run = self.run().ok_or(Error::NotRunning)?;
        let holders = run.confirm(state_type, key, limit).ok_or(Error::NotRunning)?;
        let run_id = run.run_id;
        drop(run); // do not keep it alive while waiting
        tokio::select! {
            holders = holders => holders.map_err(|_| Error::NotRunning),
            () = self.lifecycle.stopping(run_id) => Err(Error::NotRunning),
        }
    }

    /// Writes records as the outbox has room for them, and waits until they have left it.
    pub(crate) async fn broadcast_many_flushed(
        self: &Arc<Self>,
        states: Vec<SyncableState>,
        limit: Duration,
    ) -> Result<usize, Error> {
        let checked = self.command(|protocol, now| protocol.check_many(&states, now));
        checked.ok_or(Error::NotRunning)??;
        let count = states.len();
        let taken = Arc::new(AtomicUsize::new(0));
        let driver = Arc::downgrade(self);
        let counted = Arc::clone(&taken);
        let mut waiting = self.run().ok_or(Error::NotRunning)?.waiting();
        let flushing = async move {
            let mut types: Vec<_> = states.iter().map(|record| &record.state_type).collect();
            types.dedup();
            let types: Vec<_> = types.into_iter().cloned().collect();
            let mut unwritten = states.into_iter();
            let mut written = 0;
            while unwritten.len() > 0 {
                waiting.borrow_and_update();
                let write = |protocol: &mut Protocol, now| write_slice(protocol, &mut unwritten, now);
                let result = driver.upgrade().ok_or(Error::NotRunning)?.command(write);
                match result.ok_or(Error::NotRunning)? {
                    Ok((accepted, last)) => {
                        counted.fetch_add(accepted, SeqCst);
                        written = last;
                    }
                    Err(Error::Overloaded { .. }) => {
                        waiting.changed().await.map_err(|_| Error::NotRunning)?;
                    }
                    Err(error) => return Err(error),
                }
            }
            waiting.wait_for(|oldest| *oldest > written).await.map(drop).map_err(|_| Error::NotRunning)?;
            // With a key in a device, records of signed types go from the outbox to the key's queue.
            let last = |protocol: &Protocol| types.iter().find_map(|of| protocol.last_to_sign(of));
            let last = driver.upgrade().and_then(|driver| driver.read(last)).flatten();
            let oldest = || driver.upgrade()?.read(Protocol::oldest_to_sign);
            while oldest().ok_or(Error::NotRunning)?.zip(last).is_some_and(|(oldest, last)| oldest <= last) {
                waiting.changed().await.map_err(|_| Error::NotRunning)?;
            }
            Ok(counted.load(SeqCst))
        };
        self.within(limit, flushing).await?.unwrap_or_else(|| {
            let taken = taken.load(SeqCst);
            let remedy =
                format!("{taken} were taken and are on their way; write more slowly, or wait longer");
            Err(Error::Timeout { what: format!("the flush of {count} records"), limit, remedy })
        })
    }
}

/// Writes the next records, or leaves them in `unwritten` if they are refused. Returns how many won, and the outbox
/// number of the last.
fn write_slice(
    protocol: &mut Protocol,
    unwritten: &mut vec::IntoIter<SyncableState>,
    now: Now,
) -> Result<(usize, u64), Error> {
    let slice = &unwritten.as_slice()[..FLUSH_LEN.min(unwritten.len())];
    protocol.check_many(slice, now)?;
    protocol.refuse_many(slice)?;
    let accepted = protocol.take_many(unwritten.take(FLUSH_LEN).collect(), now);
    let (last, _) = protocol.written_and_waiting();
    Ok((accepted, last))
}
