//! The application's writes to a map, and their deadlines.
//!
//! A per-node entry is a lease, which its writer renews. So every node drops a departed node's
//! entries, even a node that runs an earlier release or has not opened the map.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use phalanx_proto::{
    Error,
    types::state::{Options, Spread, SyncableState, Value},
    wire::limits,
};
use smol_str::SmolStr;

use super::{Replica, check_kind};
use crate::driver::{Core, Driver, SendLane, is_worth_prolonging};
use crate::map::entries::{AnyEntry, RowChange, discard};
use crate::map::rows::{Expiry, MapRow, RowSource};
use crate::map::{deadlines::Deadlines, feed::MonoTime, node_entries::LOCAL_EPOCH};
use crate::util::sync::lock;

/// The shortest lease. A renewal may then be 40 s late.
const LEASE_TTL_MIN: Duration = Duration::from_secs(60);
/// The longest lease. A longer one saves traffic, and keeps the records of more departed nodes.
const LEASE_TTL_MAX: Duration = Duration::from_hours(1);
const RENEWALS_PER_LEASE: u32 = 3;
/// The maximum number of leases that are renewed under one lock of the core.
const RENEWAL_BATCH_LEN: usize = 128;
/// The delay before retrying a renewal that the core has refused.
const RENEWAL_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The value of `next_expiry` while no local entry expires.
pub(super) const NO_EXPIRY: u64 = u64::MAX;

#[derive(Default)]
pub(super) struct LocalWrites {
    /// The removals that have overtaken the queue, each with its sequence number.
    empty_rows: VecDeque<(u64, SmolStr)>,
    /// The expiries of entries that were written without a cluster, each with the sequence number
    /// of its row. The store expires all other entries.
    expiries: Deadlines<u64>,
    /// The per-node entries to which the application has given no time to live.
    renewals: Deadlines<LocalWrite>,
}

struct LocalWrite {
    value: Value,
    epoch: u64,
    version: u64,
}

impl Replica {
    pub(in crate::map) fn insert(
        &self,
        key: &str,
        value: Value,
        options: Options,
    ) -> Result<(), Error> {
        self.insert_if(key, value, options, None, || true).map(drop)
    }

    /// Writes with `version`, or else with the clock's. Returns `false` if `condition` is not met,
    /// or the store has that or a later version. No local write comes between the two.
    pub(in crate::map) fn insert_if(
        &self,
        key: &str,
        value: Value,
        options: Options,
        version: Option<u64>,
        condition: impl FnOnce() -> bool,
    ) -> Result<bool, Error> {
        limits::check_key(key)?;
        let entry = self.entries.decode(value.as_bytes())?;
        let driver = self.link.driver().ok_or(Error::NotRunning)?;

        let mut local_writes = lock(&self.local_writes);
        if !condition() {
            return Ok(false);
        }

        let mut lease = None;
        let (write, sequence) = if driver.is_enabled() {
            if self.state_type.is_per_node() && options.ttl.is_none() {
                lease = Some(lease_ttl(&driver));
            }
            let ttl = options.ttl.or(lease);
            let options = Options { ttl, ..options };
            let Some(written) = self.write_record(&driver, key, value, options, version)? else {
                return Ok(false);
            };
            written
        } else {
            let write = LocalWrite {
                value,
                epoch: LOCAL_EPOCH,
                version: 0,
            };
            let sequence = self.write_locally(&mut local_writes, key, options.ttl);
            (write, sequence)
        };

        let expiry = match options.ttl {
            Some(ttl) => Expiry::from_time(self.link.now().saturating_add(ttl)),
            None => Expiry::NEVER,
        };
        let row = MapRow {
            sequence,
            hash: Some(self.write_hash(write.version, write.value.as_bytes())),
            value: Some(entry),
            expiry,
        };
        let replaced = self.entries.apply(RowChange {
            key,
            node: &self.local_id,
            epoch: write.epoch,
            source: RowSource::Application,
            row,
        });

        local_writes.renewals.remove(key);
        if let Some(lease) = lease {
            let renew_at = self.link.now() + lease / RENEWALS_PER_LEASE;
            let is_earliest = local_writes.renewals.set(key, renew_at, write);
            if is_earliest {
                self.link.wake();
            }
        }

        // The replaced value runs the application's `Drop`, so the lock is released first.
        drop(local_writes);
        drop(replaced);
        Ok(true)
    }

    pub(in crate::map) fn remove(&self, key: &str) -> Result<(), Error> {
        limits::check_key(key)?;
        let driver = self.link.driver().ok_or(Error::NotRunning)?;

        let mut local_writes = lock(&self.local_writes);
        let sequence = if driver.is_enabled() {
            self.write_tombstone(&driver, key)?
        } else {
            self.write_locally(&mut local_writes, key, None)
        };

        local_writes.renewals.remove(key);
        let replaced = self.clear_row(key, sequence, RowSource::Application);
        local_writes.empty_rows.push_back((sequence, key.into()));
        let no_applied_batch = 0;
        self.drop_empty_rows(&mut local_writes, no_applied_batch);

        drop(local_writes);
        drop(replaced);
        Ok(())
    }

    /// Prolongs an entry, given the expiry in its row. Takes no lock unless a write is due.
    #[inline]
    pub(in crate::map) fn touch(
        &self,
        key: &str,
        expiry: Expiry,
        ttl: Duration,
    ) -> Result<(), Error> {
        limits::check_key(key)?;

        let is_due = expiry.time().is_some_and(|expires_at| {
            let remaining = expires_at.saturating_sub(self.link.now());
            is_worth_prolonging(remaining, ttl)
        });
        // On a node that is not running, `prolong` handles a local entry or reports the error.
        if !is_due && self.is_running.load(Relaxed) {
            return Ok(());
        }

        self.prolong(key, ttl)
    }

    /// Prolongs the stored record. The write reaches the map through the queue, since the store may
    /// have a later value than the map.
    fn prolong(&self, key: &str, ttl: Duration) -> Result<(), Error> {
        let driver = self.link.driver().ok_or(Error::NotRunning)?;
        if !driver.is_enabled() {
            self.touch_locally(key, ttl);
            return Ok(());
        }

        let result = driver.command(|core, now| {
            let store = core.as_store();
            let Some(write) = store.prolongation(&self.state_type, key, ttl, now) else {
                return Ok(());
            };

            core.as_store().check_backlog(SendLane::State)?;

            let options = Options {
                ttl: Some(ttl),
                urgent: false,
            };
            core.write_at((&self.state_type, key), write, options, now)?;
            Ok(())
        });
        result.ok_or(Error::NotRunning)?
    }

    /// Waits until the other nodes have the last write to a key.
    pub(in crate::map) async fn confirm(
        &self,
        key: &str,
        timeout: Duration,
    ) -> Result<Spread, Error> {
        let driver = self.link.driver().ok_or(Error::NotRunning)?;
        if !driver.is_enabled() {
            return Ok(Spread {
                reached: [self.local_id.clone()].into(),
                ..Spread::default()
            });
        }

        let confirmation = driver.confirm(&self.state_type, key, timeout)?;
        confirmation.holders_of_last_write().await.map(Spread::from)
    }

    /// Writes a record to the store, and returns it with the sequence number of that change.
    /// Returns `None` if `version` loses.
    fn write_record(
        &self,
        driver: &Driver,
        key: &str,
        value: Value,
        options: Options,
        version: Option<u64>,
    ) -> Result<Option<(LocalWrite, u64)>, Error> {
        let result = driver.command(|core, now| {
            check_kind(core, &self.state_type)?;

            let state_type = &self.state_type;
            let write = |core: &mut Core| match version {
                Some(version) => core.write_at((state_type, key), (version, value), options, now),
                None => core
                    .broadcast(state_type, key, value, options, now)
                    .map(Some),
            };
            let (record, sequence) = self.queue.run_muted(|| self.with_limits(core, write));
            let Some(SyncableState { value, version, .. }) = record? else {
                return Ok(None);
            };

            let write = LocalWrite {
                value,
                epoch: core.as_store().epoch(),
                version,
            };
            Ok(Some((write, sequence)))
        });
        result.ok_or(Error::NotRunning)?
    }

    /// Runs a write under the store's limits, unless the map is exempt from them.
    fn with_limits<R>(&self, core: &mut Core, write: impl FnOnce(&mut Core) -> R) -> R {
        if self.is_exempt.load(Relaxed) {
            core.without_limits(write)
        } else {
            write(core)
        }
    }

    pub(in crate::map) fn exempt_from_limits(&self) {
        self.is_exempt.store(true, Relaxed);
    }

    /// Writes a tombstone to the store, and returns the sequence number of that change.
    fn write_tombstone(&self, driver: &Driver, key: &str) -> Result<u64, Error> {
        let result = driver.command(|core, now| {
            check_kind(core, &self.state_type)?;

            let erase = || core.erase(&self.state_type, key, now);
            let (result, sequence) = self.queue.run_muted(erase);
            result.map(|()| sequence)
        });
        result.ok_or(Error::NotRunning)?
    }

    fn clear_row(&self, key: &str, sequence: u64, source: RowSource) -> Option<AnyEntry> {
        self.entries.apply(RowChange {
            key,
            node: &self.local_id,
            epoch: 0,
            source,
            row: MapRow::empty(sequence),
        })
    }

    /// Drops the rows of removals that the queue has passed, given the sequence number of the batch
    /// that was just applied.
    pub(super) fn drop_empty_rows(&self, local_writes: &mut LocalWrites, applied_sequence: u64) {
        // A queue with nothing left to apply has passed every removal.
        let queue_position = if self.queue.has_unapplied() {
            applied_sequence
        } else {
            u64::MAX
        };
        let count = local_writes
            .empty_rows
            .partition_point(|(sequence, _)| *sequence < queue_position);

        for (sequence, key) in local_writes.empty_rows.drain(..count) {
            self.clear_row(&key, sequence, RowSource::Queue);
        }
    }

    /// Expires local entries, and renews some leases. Returns the time at which more is due.
    pub(super) fn maintain_local_entries(&self, driver: &Driver) -> Option<MonoTime> {
        self.expire_local();

        let mut local_writes = lock(&self.local_writes);
        self.renew_leases(driver, &mut local_writes.renewals);

        let next_expiry = local_writes.expiries.earliest();
        let next_renewal = local_writes.renewals.earliest();
        next_expiry.into_iter().chain(next_renewal).min()
    }

    fn renew_leases(&self, driver: &Driver, renewals: &mut Deadlines<LocalWrite>) {
        let feed_time = self.link.now();
        let due_writes: Vec<_> = std::iter::from_fn(|| renewals.pop_due(feed_time))
            .take(RENEWAL_BATCH_LEN)
            .collect();
        if due_writes.is_empty() {
            return;
        }

        let lease = lease_ttl(driver);
        let options = Options {
            ttl: Some(lease),
            urgent: false,
        };

        driver.command(|core, now| {
            for (key, mut write) in due_writes {
                if !self.is_lease_current(core, &key, &write) {
                    continue;
                }

                let value = write.value.clone();
                let renew =
                    |core: &mut Core| core.broadcast(&self.state_type, &key, value, options, now);
                let delay = match self.with_limits(core, renew) {
                    Ok(record) => {
                        write.version = record.version;
                        lease / RENEWALS_PER_LEASE
                    }
                    Err(_) => RENEWAL_RETRY_DELAY,
                };
                renewals.set(&key, feed_time + delay, write);
            }
        });
    }

    /// Whether a lease is still to be renewed. An expiry keeps the version. Any other write or
    /// removal ends the lease, and so does a restart.
    fn is_lease_current(&self, core: &Core, key: &str, write: &LocalWrite) -> bool {
        let store = core.as_store();
        let stored_epoch = store.register_epoch(&self.state_type, key, &self.local_id);
        if stored_epoch != Some(store.epoch()) {
            return false;
        }

        let last_write = store.last_write(&self.state_type, key);
        last_write.is_some_and(|last| last.version == write.version)
    }
}

/// The methods for entries that were written without a cluster.
impl Replica {
    /// Drops the local entries that have expired. Reads call this too, since a node that is never
    /// started has no feed.
    #[inline]
    pub(in crate::map) fn expire_local(&self) {
        let next_expiry = self.next_expiry.load(Relaxed);
        let has_expiry = next_expiry != NO_EXPIRY;
        if has_expiry && next_expiry <= to_micros(self.link.now()) {
            self.remove_expired();
        }
    }

    #[cold]
    fn remove_expired(&self) {
        let now = self.link.now();
        let mut expired = Vec::new();

        let mut local_writes = lock(&self.local_writes);
        while let Some((key, sequence)) = local_writes.expiries.pop_due(now) {
            // The node may have joined a cluster since. A record from there has a higher sequence
            // number, and is not removed.
            let old_value = self.clear_row(&key, sequence, RowSource::Queue);
            expired.extend(old_value);
        }

        self.publish_next_expiry(&local_writes);
        drop(local_writes);
        discard(expired);
    }

    /// Sets the expiry of a local write, and returns the sequence number of that write.
    fn write_locally(
        &self,
        local_writes: &mut LocalWrites,
        key: &str,
        ttl: Option<Duration>,
    ) -> u64 {
        let sequence = self.queue.next_number();

        local_writes.expiries.remove(key);
        if let Some(ttl) = ttl {
            let expires_at = self.link.now().saturating_add(ttl);
            let is_earliest = local_writes.expiries.set(key, expires_at, sequence);
            if is_earliest {
                self.link.wake();
            }
        }

        self.publish_next_expiry(local_writes);
        sequence
    }

    fn touch_locally(&self, key: &str, ttl: Duration) {
        let now = self.link.now();
        let mut local_writes = lock(&self.local_writes);
        let Some(expires_at) = local_writes.expiries.get(key) else {
            return;
        };

        let remaining = expires_at.saturating_sub(now);
        if remaining.is_zero() || !is_worth_prolonging(remaining, ttl) {
            return;
        }

        if let Some(sequence) = local_writes.expiries.remove(key) {
            let expires_at = now.saturating_add(ttl);
            local_writes.expiries.set(key, expires_at, sequence);
            self.publish_next_expiry(&local_writes);
        }
    }

    fn publish_next_expiry(&self, local_writes: &LocalWrites) {
        let next_expiry = local_writes
            .expiries
            .earliest()
            .map_or(NO_EXPIRY, to_micros);
        self.next_expiry.store(next_expiry, Relaxed);
    }
}

fn lease_ttl(driver: &Driver) -> Duration {
    driver
        .dead_node_reclaim()
        .clamp(LEASE_TTL_MIN, LEASE_TTL_MAX)
}

fn to_micros(time: MonoTime) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(NO_EXPIRY)
}
