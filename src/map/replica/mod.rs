//! Keeps a map's decoded entries equal to the store.
//!
//! A change from the feed only names a record. The replica reads that record from the store, so a change that has waited
//! cannot undo a later write of the program. `writes` has those writes, which reach the store and the map under one lock.
//!
//! Lock order: `books`, then the core's lock or those of the entries. The program's `Serialize`, `Deserialize` and `Drop`
//! run under none of them.

mod writes;

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, Mutex, atomic::AtomicU64};
use std::time::Duration;

use self::writes::{NEVER, OwnLease};
use super::deadlines::Deadlines;
use super::entries::{AnyEntry, TypedEntries};
use super::feed::{Feed, FeedLink, Follower, Moment, ResetCause, SLICE};
use super::fingerprints::{Fingerprints, KeyGroup, RecordName};
use crate::driver::{Core, Driver, StoredWrite};
use crate::util::sync::{guarded, lock};
use crate::util::{clock, log_backoff::Repeats};
use crate::{Error, Membership, NodeId, StateChange, StateType, Value};

/// How long a restarted node shows the entries of its last run while it waits for the sync. Tables wait as long.
const PATIENCE: Duration = Duration::from_secs(60);
/// The fingerprint of a record whose writer has gone or restarted.
const HIDDEN: u64 = 0;
/// The fingerprint of an entry that was written without a cluster.
const LOCAL: u64 = 1;

pub(super) struct Replica {
    link: FeedLink,
    of: StateType,
    me: NodeId,
    entries: Arc<dyn TypedEntries>,
    /// Secret, so that no peer can make two writes share a fingerprint.
    hasher: RandomState,
    /// The first of `Books::expiries` in microseconds, or `NEVER`. Every read loads it.
    next_expiry: AtomicU64,
    /// Boxed, so that writers do not dirty the cache line of `next_expiry`.
    books: Box<Mutex<Books>>,
}

struct Books {
    read: Fingerprints,
    unreadable: BTreeSet<RecordName>,
    warnings: Repeats,
    /// The members by which per-node records are shown or hidden.
    members: Membership,
    /// While the feed decodes, the records that the program has written since the feed read them.
    overtaken: Option<BTreeSet<RecordName>>,
    /// The groups to compare with the store at the end of a full read.
    unconfirmed: BTreeSet<KeyGroup>,
    /// The groups to compare with the store now.
    stale: BTreeSet<KeyGroup>,
    /// The ends of local entries. The store ends all others.
    expiries: Deadlines<()>,
    renewals: Deadlines<OwnLease>,
}

/// A record as the map is to have it.
struct Update {
    name: RecordName,
    /// `None` if the store has no live record.
    fingerprint: Option<u64>,
    /// `None` also if the record is hidden.
    value: Option<Value>,
    /// `None` also if the value does not decode.
    entry: Option<AnyEntry>,
}

impl Update {
    fn absent(name: RecordName) -> Self {
        Self { name, fingerprint: None, value: None, entry: None }
    }

    fn is_unreadable(&self) -> bool {
        self.value.is_some() && self.entry.is_none()
    }
}

impl Replica {
    /// Returns a replica that has the store's current records.
    pub(super) fn open(
        driver: &Arc<Driver>,
        of: StateType,
        entries: Arc<dyn TypedEntries>,
    ) -> Result<Arc<Self>, Error> {
        driver.read(|core| check_kind(core, &of)).transpose()?;
        let books = Books {
            read: Fingerprints::default(),
            unreadable: BTreeSet::new(),
            warnings: Repeats::default(),
            members: driver.members(),
            overtaken: None,
            unconfirmed: BTreeSet::new(),
            stale: BTreeSet::new(),
            expiries: Deadlines::default(),
            renewals: Deadlines::default(),
        };
        let replica = Arc::new(Self {
            link: FeedLink::new(driver),
            of: of.clone(),
            me: driver.node_id(),
            entries,
            hasher: RandomState::new(),
            next_expiry: AtomicU64::new(NEVER),
            books: Box::new(Mutex::new(books)),
        });
        let follower: Arc<dyn Follower> = replica.clone();
        Feed::new(driver, &follower, &[of], PATIENCE).spawn(&replica.link, "phalanx-map", || ())?;
        Ok(replica)
    }

    pub(super) fn state_type(&self) -> &StateType {
        &self.of
    }

    pub(super) fn entries(&self) -> Arc<dyn TypedEntries> {
        Arc::clone(&self.entries)
    }

    pub(super) fn unreadable(&self) -> usize {
        lock(&self.books).unreadable.len()
    }

    /// Ends the feed and the streams.
    pub(super) fn close(&self) {
        self.link.close();
        self.entries.close();
    }

    /// Makes the map agree with the store on up to `SLICE` records.
    fn refresh(&self, driver: &Driver, names: &[RecordName]) {
        let mut updates = self.read_updates(driver, names);
        if updates.is_empty() {
            return;
        }
        for update in &mut updates {
            let Some(value) = &update.value else { continue };
            update.entry =
                guarded("the decoder of a map's values", || self.entries.decode(value).ok()).flatten();
        }
        let mut books = lock(&self.books);
        let overtaken = books.overtaken.take().unwrap_or_default();
        let mut replaced = Vec::new();
        for update in updates.iter().filter(|update| !overtaken.contains(&update.name)) {
            replaced.extend(self.perform(&mut books, update));
        }
        drop(books);
        if let Some(update) = updates.iter().find(|update| update.is_unreadable()) {
            self.warn_unreadable(&update.name);
        }
        guarded("the drop of a map's value", || drop((replaced, updates)));
    }

    /// Reads the records, and returns those that differ from the map's.
    fn read_updates(&self, driver: &Driver, names: &[RecordName]) -> Vec<Update> {
        let mut books = lock(&self.books);
        let stored = driver.read(|core| {
            let writes = names.iter().map(|name| self.stored(core, name));
            (writes.collect::<Vec<_>>(), core.local_node().epoch)
        });
        let (writes, own_epoch) = match stored {
            Some(stored) => stored,
            // A stopped node knows of no live writer. Shared and local entries stay.
            None if self.of.is_per_node() && driver.is_enabled() => (vec![None; names.len()], 0),
            None => return Vec::new(),
        };
        let mut updates = Vec::new();
        for (name, write) in names.iter().zip(writes) {
            let first_epoch = match &name.node {
                None => Some(0),
                // Not by `members`, which may be older than the program's first write.
                Some(node) if *node == self.me => Some(own_epoch),
                Some(node) => books.members.get(node).map(|member| member.epoch),
            };
            let update = self.update_for(name, write, first_epoch);
            if update.fingerprint != books.read.get(name) {
                updates.push(update);
            }
        }
        if !updates.is_empty() {
            books.overtaken = Some(BTreeSet::new());
        }
        updates
    }

    fn stored(&self, core: &Core, name: &RecordName) -> Option<StoredWrite> {
        core.stored_write(&self.of, &name.key, name.node.as_ref().unwrap_or(&self.me))
    }

    /// The undecoded update for a stored write, which is shown only if it is of `first_epoch` or later.
    fn update_for(&self, name: &RecordName, write: Option<StoredWrite>, first_epoch: Option<u64>) -> Update {
        let absent = Update::absent(name.clone());
        let Some(StoredWrite { value: Some(value), version, epoch }) = write else { return absent };
        if first_epoch.is_none_or(|first| epoch < first) {
            return Update { fingerprint: Some(HIDDEN), ..absent };
        }
        Update { fingerprint: Some(self.fingerprint(version, &value)), value: Some(value), ..absent }
    }

    fn fingerprint(&self, version: u64, value: &Value) -> u64 {
        // The renewal of a per-node record has a new version, and is no change.
        let version = if self.of.is_per_node() { 0 } else { version };
        self.hasher.hash_one((version, value))
    }

    /// Changes the map. Returns the replaced value, for the caller to drop once it has unlocked.
    #[must_use]
    fn perform(&self, books: &mut Books, update: &Update) -> Option<AnyEntry> {
        books.read.set(&update.name, update.fingerprint);
        if update.is_unreadable() {
            books.unreadable.insert(update.name.clone());
        } else {
            books.unreadable.remove(&update.name);
        }
        self.entries.show(&update.name, update.entry.clone())
    }

    /// Logs no error of the decoder, because those quote the value.
    fn warn_unreadable(&self, name: &RecordName) {
        let times = lock(&self.books).warnings.note(clock::monotonic());
        if times.is_some() {
            tracing::warn!(
                target: "phalanx::map",
                map = %self.of,
                key = &*name.key,
                unreadable = self.unreadable(),
                advice = "look at it with `phalanx get` or `Cluster::states`; give new fields `#[serde(default)]`",
                "an entry does not decode into the map's type, and counts as absent here"
            );
        }
    }

    fn name_of(&self, key: &str, source: &NodeId) -> RecordName {
        RecordName { node: self.of.is_per_node().then(|| source.clone()), key: key.into() }
    }

    /// The records of the next stale group.
    fn take_stale(&self) -> Option<Vec<RecordName>> {
        let mut books = lock(&self.books);
        let group = books.stale.pop_first()?;
        Some(books.read.names_in(&group))
    }
}

impl Follower for Replica {
    fn link(&self) -> &FeedLink {
        &self.link
    }

    fn reset(&self, _: &Driver, _: ResetCause) {
        let mut books = lock(&self.books);
        if self.of.is_per_node() {
            books.stale = books.read.groups();
        } else {
            books.unconfirmed = books.read.groups();
        }
    }

    fn update_members(&self, driver: &Driver, _: bool) -> Option<Moment> {
        if !self.of.is_per_node() {
            return None;
        }
        let books = &mut *lock(&self.books);
        let before = std::mem::replace(&mut books.members, driver.members());
        for (members, others) in [(&before, &books.members), (&books.members, &before)] {
            for member in members {
                if others.get(&member.node_id).is_none_or(|other| other.epoch != member.epoch) {
                    books.stale.extend(books.read.groups_of(&member.node_id));
                }
            }
        }
        None
    }

    fn apply(&self, driver: &Driver, changes: &[(StateChange, u64)]) {
        let records = changes.iter().filter_map(|(change, _)| change.record());
        let mut seen = BTreeSet::new();
        let names = records.map(|record| self.name_of(&record.key, &record.source_node));
        let names: Vec<_> = names.filter(|name| seen.insert(name.clone())).collect();
        if !names.is_empty() {
            self.refresh(driver, &names);
        }
    }

    fn end_reading(&self) {
        let books = &mut *lock(&self.books);
        books.stale.append(&mut books.unconfirmed);
    }

    fn work(&self, driver: &Driver) -> bool {
        self.expire_local();
        self.renew_leases(driver);
        let Some(names) = self.take_stale() else { return false };
        for slice in names.chunks(SLICE) {
            self.refresh(driver, slice);
        }
        true
    }

    fn next_timeout(&self) -> Option<Moment> {
        let books = lock(&self.books);
        books.expiries.next().into_iter().chain(books.renewals.next()).min()
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        self.link.close();
    }
}

/// Refuses a name whose records in the store are all of the other kind.
fn check_kind(core: &Core, of: &StateType) -> Result<(), Error> {
    core.other_kind(of).map_or(Ok(()), |other| Err(other.missed()))
}
