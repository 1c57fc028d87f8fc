//! The program's writes to a map, and their deadlines.
//!
//! A per-node entry is a lease, which its writer renews. So every node drops what a departed node has left, also one of an
//! earlier release or without the map.

use std::sync::{Arc, atomic::Ordering::Relaxed};
use std::time::Duration;

use super::{Books, LOCAL, Replica, Update, check_kind};
use crate::driver::Driver;
use crate::map::{entries::AnyEntry, feed::Moment};
use crate::util::sync::lock;
use crate::wire::limits;
use crate::{Error, Options, Spread, Value};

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

/// A per-node entry of this node that has no time to live of the program's.
pub(super) struct OwnLease {
    value: Value,
    version: u64,
}

impl Replica {
    pub(in crate::map) fn insert(&self, key: &str, value: Value, options: Options) -> Result<(), Error> {
        limits::check_key(key)?;
        let entry = self.entries.decode(&value)?;
        let driver = self.link.driver().ok_or(Error::NotRunning)?;
        let name = self.name_of(key, &self.me);
        let mut update =
            Update { name, fingerprint: Some(LOCAL), value: Some(value.clone()), entry: Some(entry) };
        let mut books = lock(&self.books);
        if driver.is_enabled() {
            update.fingerprint = Some(self.store(&driver, &mut books, (&update.name.key, value), options)?);
        } else {
            self.set_expiry(&mut books, &update.name.key, options.ttl);
        }
        let replaced = self.perform_own(&mut books, &update);
        drop(books);
        drop(replaced);
        Ok(())
    }

    pub(in crate::map) async fn insert_confirmed(
        &self,
        key: &str,
        value: Value,
        limit: Duration,
    ) -> Result<Spread, Error> {
        self.insert(key, value, Options::default())?;
        let driver = self.link.driver().ok_or(Error::NotRunning)?;
        if !driver.is_enabled() {
            return Ok(Spread { reached: [self.me.clone()].into(), ..Spread::default() });
        }
        driver.holders(&self.of, key, limit).await.map(Spread::from)
    }

    pub(in crate::map) fn remove(&self, key: &str) -> Result<(), Error> {
        limits::check_key(key)?;
        let driver = self.link.driver().ok_or(Error::NotRunning)?;
        let update = Update::absent(self.name_of(key, &self.me));
        let mut books = lock(&self.books);
        if driver.is_enabled() {
            let erased = driver.command(|core, now| {
                check_kind(core, &self.of)?;
                core.erase(&self.of, key, now)
            });
            erased.ok_or(Error::NotRunning)??;
            books.renewals.clear(key);
        } else {
            self.set_expiry(&mut books, &update.name.key, None);
        }
        let replaced = self.perform_own(&mut books, &update);
        drop(books);
        drop(replaced);
        Ok(())
    }

    /// Writes a record to the store, and returns its fingerprint.
    fn store(
        &self,
        driver: &Driver,
        books: &mut Books,
        (key, value): (&Arc<str>, Value),
        options: Options,
    ) -> Result<u64, Error> {
        let lease = (self.of.is_per_node() && options.ttl.is_none()).then(|| lease_of(driver));
        let options = Options { ttl: options.ttl.or(lease), ..options };
        let written = driver.command(|core, now| {
            check_kind(core, &self.of)?;
            core.broadcast(&self.of, key, value, options, now)
        });
        let record = written.ok_or(Error::NotRunning)??;
        let fingerprint = self.fingerprint(record.version, &record.value);
        let Some(lease) = lease else {
            books.renewals.clear(key);
            return Ok(fingerprint);
        };
        let due = self.link.now() + lease / RENEWALS_PER_LEASE;
        let is_first =
            books.renewals.set(key, due, OwnLease { value: record.value, version: record.version });
        if is_first {
            self.link.wake();
        }
        Ok(fingerprint)
    }

    #[must_use]
    fn perform_own(&self, books: &mut Books, update: &Update) -> Option<AnyEntry> {
        if let Some(overtaken) = &mut books.overtaken {
            overtaken.insert(update.name.clone());
        }
        self.perform(books, update)
    }

    /// Renews some of the leases that are due.
    pub(super) fn renew_leases(&self, driver: &Driver) {
        let moment = self.link.now();
        let mut books = lock(&self.books);
        let due: Vec<_> =
            std::iter::from_fn(|| books.renewals.pop_due(moment)).take(RENEWED_AT_ONCE).collect();
        if due.is_empty() {
            return;
        }
        let lease = lease_of(driver);
        let options = Options { ttl: Some(lease), urgent: false };
        driver.command(|core, now| {
            let epoch = core.local_node().epoch;
            for (key, mut own) in due {
                // An expiry keeps the version. Any other write or removal ends the lease, and so does a restart.
                let stored = core.stored_write(&self.of, &key, &self.me);
                if stored.is_none_or(|stored| (stored.epoch, stored.version) != (epoch, own.version)) {
                    continue;
                }
                let mut pause = RETRY;
                if let Ok(record) = core.broadcast(&self.of, &key, own.value.clone(), options, now) {
                    own.version = record.version;
                    pause = lease / RENEWALS_PER_LEASE;
                }
                books.renewals.set(&key, moment + pause, own);
            }
        });
    }
}

/// Entries without a cluster.
impl Replica {
    /// Drops the local entries whose time is over. Reads call this too, since a node that is never started has no feed.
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
        let mut books = lock(&self.books);
        while let Some((key, ())) = books.expiries.pop_due(now) {
            let update = Update::absent(self.name_of(&key, &self.me));
            // The node may have joined a cluster since, which has a record of its own.
            if books.read.get(&update.name) == Some(LOCAL) {
                expired.extend(self.perform(&mut books, &update));
            }
        }
        self.publish_next_expiry(&books);
        drop(books);
        drop(expired);
    }

    fn set_expiry(&self, books: &mut Books, key: &Arc<str>, ttl: Option<Duration>) {
        books.expiries.clear(key);
        if let Some(ttl) = ttl {
            let is_first = books.expiries.set(key, self.link.now().saturating_add(ttl), ());
            if is_first {
                self.link.wake();
            }
        }
        self.publish_next_expiry(books);
    }

    fn publish_next_expiry(&self, books: &Books) {
        self.next_expiry.store(books.expiries.next().map_or(NEVER, micros), Relaxed);
    }
}

fn lease_of(driver: &Driver) -> Duration {
    driver.dead_node_reclaim().clamp(LEASE_MIN, LEASE_MAX)
}

fn micros(moment: Moment) -> u64 {
    u64::try_from(moment.as_micros()).unwrap_or(NEVER)
}
