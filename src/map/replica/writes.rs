//! The program's writes to a map, and their deadlines.
//!
//! A per-node entry is a lease, which its writer renews. So every node drops what a departed node
//! has left, also one of an earlier release or without the map.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use smol_str::SmolStr;

use super::{Replica, check_kind};
use crate::driver::{Driver, SendLane, is_worth_prolonging};
use crate::map::entries::{AnyEntry, RowChange, discard};
use crate::map::rows::{Expiry, MapRow, RowSource};
use crate::map::{deadlines::Deadlines, link::Moment, node_entries::LOCAL_EPOCH};
use crate::util::sync::lock;
use crate::wire::limits;
use crate::{Error, Options, Spread, SyncableState, Value};

/// The shortest lease. A renewal may then be 40 s late.
const LEASE_MIN: Duration = Duration::from_secs(60);
/// The longest lease. A longer one saves traffic, and keeps the records of more departed nodes.
const LEASE_MAX: Duration = Duration::from_secs(3_600);
const RENEWALS_PER_LEASE: u32 = 3;
/// Leases renewed under one lock of the core.
const RENEWED_AT_ONCE: usize = 128;
/// How long a renewal waits that the core has refused.
const RETRY: Duration = Duration::from_secs(1);
pub(super) const NEVER: u64 = u64::MAX;

#[derive(Default)]
pub(super) struct OwnWrites {
    /// The removals that have overtaken the queue, each with its number.
    empty_rows: VecDeque<(u64, SmolStr)>,
    /// The ends of local entries, each with the number of its row. The store ends all others.
    expiries: Deadlines<u64>,
    /// The per-node entries that have no time to live of the program's.
    renewals: Deadlines<OwnWrite>,
}

struct OwnWrite {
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
        limits::check_key(key)?;
        let entry = self.entries.decode(value.as_bytes())?;
        let driver = self.link.driver().ok_or(Error::NotRunning)?;
        let mut local_writes = lock(&self.own);
        let mut lease = None;
        let (write, sequence) = if driver.is_enabled() {
            lease = (self.of.is_per_node() && options.ttl.is_none()).then(|| lease_of(&driver));
            self.store(
                &driver,
                key,
                value,
                Options {
                    ttl: options.ttl.or(lease),
                    ..options
                },
            )?
        } else {
            (
                OwnWrite {
                    value,
                    epoch: LOCAL_EPOCH,
                    version: 0,
                },
                self.write_locally(&mut local_writes, key, options.ttl),
            )
        };
        let row = MapRow {
            number: sequence,
            hash: Some(self.hash_of(write.version, write.value.as_bytes())),
            value: Some(entry),
            expiry: options.ttl.map_or(Expiry::NEVER, |ttl| {
                Expiry::at(self.link.now().saturating_add(ttl))
            }),
        };
        let replaced = self.entries.apply(RowChange {
            key,
            node: &self.me,
            epoch: write.epoch,
            source: RowSource::Program,
            row,
        });
        local_writes.renewals.clear(key);
        if let Some(lease) = lease {
            let is_first =
                local_writes
                    .renewals
                    .set(key, self.link.now() + lease / RENEWALS_PER_LEASE, write);
            if is_first {
                self.link.wake();
            }
        }
        drop(local_writes);
        drop(replaced);
        Ok(())
    }

    pub(in crate::map) fn remove(&self, key: &str) -> Result<(), Error> {
        limits::check_key(key)?;
        let driver = self.link.driver().ok_or(Error::NotRunning)?;
        let mut local_writes = lock(&self.own);
        let sequence = if driver.is_enabled() {
            let erased = driver.command(|core, now| {
                check_kind(core, &self.of)?;
                let (erased, sequence) = self.queue.without_echo(|| core.erase(&self.of, key, now));
                erased.map(|()| sequence)
            });
            erased.ok_or(Error::NotRunning)??
        } else {
            self.write_locally(&mut local_writes, key, None)
        };
        local_writes.renewals.clear(key);
        let replaced = self.clear_row(key, sequence, RowSource::Program);
        local_writes.empty_rows.push_back((sequence, key.into()));
        self.drop_empty_rows(&mut local_writes, 0);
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

        let left = expiry
            .moment()
            .map(|end| end.saturating_sub(self.link.now()));
        let is_due = left.is_some_and(|left| is_worth_prolonging(left, ttl));
        if !is_due && self.is_running.load(Relaxed) {
            return Ok(());
        }
        self.prolong(key, ttl)
    }

    /// The write reaches the map through the queue, since the store may have a later value than the
    /// map.
    fn prolong(&self, key: &str, ttl: Duration) -> Result<(), Error> {
        let driver = self.link.driver().ok_or(Error::NotRunning)?;
        if !driver.is_enabled() {
            self.touch_locally(key, ttl);
            return Ok(());
        }
        let result = driver.command(|core, now| {
            let Some(write) = core.as_store().prolongation(&self.of, key, ttl, now) else {
                return Ok(());
            };
            core.as_store().check_backlog(SendLane::State)?;
            core.write_at(
                (&self.of, key),
                write,
                Options {
                    ttl: Some(ttl),
                    urgent: false,
                },
                now,
            )
            .map(drop)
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
                reached: [self.me.clone()].into(),
                ..Spread::default()
            });
        }

        let confirmation = driver.confirm(&self.of, key, timeout)?;
        confirmation.holders_of_last_write().await.map(Spread::from)
    }

    /// Writes a record to the store, and returns it with the number of that change.
    fn store(
        &self,
        driver: &Driver,
        key: &str,
        value: Value,
        options: Options,
    ) -> Result<(OwnWrite, u64), Error> {
        let result = driver.command(|core, now| {
            check_kind(core, &self.of)?;
            let (record, sequence) = self
                .queue
                .without_echo(|| core.broadcast(&self.of, key, value, options, now));
            let SyncableState { value, version, .. } = record?;
            Ok((
                OwnWrite {
                    value,
                    epoch: core.as_store().epoch(),
                    version,
                },
                sequence,
            ))
        });
        result.ok_or(Error::NotRunning)?
    }

    fn clear_row(&self, key: &str, sequence: u64, source: RowSource) -> Option<AnyEntry> {
        self.entries.apply(RowChange {
            key,
            node: &self.me,
            epoch: 0,
            source,
            row: MapRow::empty(sequence),
        })
    }

    /// Drops the rows of removals that the queue has passed, given the number of the batch that was
    /// just applied.
    pub(super) fn drop_empty_rows(&self, local_writes: &mut OwnWrites, applied_sequence: u64) {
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
    pub(super) fn tend_own_entries(&self, driver: &Driver) -> Option<Moment> {
        self.expire_local();
        let mut local_writes = lock(&self.own);
        self.renew_leases(driver, &mut local_writes.renewals);
        local_writes
            .expiries
            .next()
            .into_iter()
            .chain(local_writes.renewals.next())
            .min()
    }

    fn renew_leases(&self, driver: &Driver, renewals: &mut Deadlines<OwnWrite>) {
        let moment = self.link.now();
        let due: Vec<_> = std::iter::from_fn(|| renewals.pop_due(moment))
            .take(RENEWED_AT_ONCE)
            .collect();
        if due.is_empty() {
            return;
        }
        let lease = lease_of(driver);
        let options = Options {
            ttl: Some(lease),
            urgent: false,
        };
        driver.command(|core, now| {
            for (key, mut local_writes) in due {
                // An expiry keeps the version. Any other write or removal ends the lease, and so
                // does a restart.
                let store = core.as_store();
                let is_of_this_run =
                    store.register_epoch(&self.of, &key, &self.me) == Some(store.epoch());
                if !is_of_this_run
                    || store
                        .last_write(&self.of, &key)
                        .is_none_or(|last| last.version != local_writes.version)
                {
                    continue;
                }
                let mut pause = RETRY;
                if let Ok(record) =
                    core.broadcast(&self.of, &key, local_writes.value.clone(), options, now)
                {
                    local_writes.version = record.version;
                    pause = lease / RENEWALS_PER_LEASE;
                }
                renewals.set(&key, moment + pause, local_writes);
            }
        });
    }
}

/// Entries without a cluster.
impl Replica {
    /// Drops the local entries whose time is over. Reads call this too, since a node that is never
    /// started has no feed.
    #[inline]
    pub(in crate::map) fn expire_local(&self) {
        let next = self.next_expiry.load(Relaxed);
        if next != NEVER && next <= micros(self.link.now()) {
            self.expire_due();
        }
    }

    #[cold]
    fn expire_due(&self) {
        let now = self.link.now();
        let mut expired = Vec::new();
        let mut local_writes = lock(&self.own);
        while let Some((key, sequence)) = local_writes.expiries.pop_due(now) {
            // The node may have joined a cluster since. A record from there has a higher number,
            // and stays.
            expired.extend(self.clear_row(&key, sequence, RowSource::Queue));
        }
        self.publish_next_expiry(&local_writes);
        drop(local_writes);
        discard(expired);
    }

    /// Sets the expiry of a local write, and returns the number of that write.
    fn write_locally(&self, local_writes: &mut OwnWrites, key: &str, ttl: Option<Duration>) -> u64 {
        let sequence = self.queue.next_number();
        local_writes.expiries.clear(key);
        if let Some(ttl) = ttl {
            let is_first =
                local_writes
                    .expiries
                    .set(key, self.link.now().saturating_add(ttl), sequence);
            if is_first {
                self.link.wake();
            }
        }
        self.publish_next_expiry(local_writes);
        sequence
    }

    fn touch_locally(&self, key: &str, ttl: Duration) {
        let now = self.link.now();
        let mut local_writes = lock(&self.own);
        let left = local_writes
            .expiries
            .get(key)
            .map_or(Duration::ZERO, |end| end.saturating_sub(now));
        if !left.is_zero()
            && is_worth_prolonging(left, ttl)
            && let Some(sequence) = local_writes.expiries.clear(key)
        {
            local_writes
                .expiries
                .set(key, now.saturating_add(ttl), sequence);
            self.publish_next_expiry(&local_writes);
        }
    }

    fn publish_next_expiry(&self, local_writes: &OwnWrites) {
        self.next_expiry
            .store(local_writes.expiries.next().map_or(NEVER, micros), Relaxed);
    }
}

fn lease_of(driver: &Driver) -> Duration {
    driver.dead_node_reclaim().clamp(LEASE_MIN, LEASE_MAX)
}

fn micros(time: Moment) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(NEVER)
}
