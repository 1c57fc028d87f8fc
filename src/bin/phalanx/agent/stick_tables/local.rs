//! The agent's copy of one table of a local HAProxy, and the assignment of its entries to pages.
//!
//! Changed entries move together to the emptiest page, as in a log-structured store. Traffic thus
//! follows the rate of changes, whereas with a fixed page for each key every change would resend
//! the unchanged entries of its page.
//!
//! A *page* is a cluster record with some of the entries of one HAProxy's table. A *flush* collects
//! the pages to publish. A *session* is one connection from HAProxy, whose id rises with each
//! connection. In a *resync*, a peer sends all entries of all its tables.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use super::{
    codec::EntryUpdate,
    layout::{self, CONN_CUR, Millis, StickKey, StoredType, TableLayout},
    queue::{KeyQueue, LIVE_CHANGE_HEAD_START},
    records::{PAGE_RENEWAL_INTERVAL, StickEntry},
};

const PAGE_ENTRIES_MAX: usize = 256;
/// Half the limit on a record's value.
const PAGE_BYTES_MAX: usize = 128 * 1_024;
/// While there are fewer pages than this, changes always go to an empty page.
const SPARSE_PAGES_MAX: usize = 256;
/// Limits on the work of one flush. The rest waits, and further changes to a waiting entry cost
/// nothing.
const CHANGES_PER_FLUSH: usize = 2_048;
const REWRITES_PER_FLUSH: usize = 8;
/// The delay before a page is rewritten without its outdated entries, so that one rewrite covers
/// many.
const CLEANUP_DELAY: Millis = 5_000;
/// The lifetime of an entry that does not expire: 35 years. Being finite, it keeps such entries in
/// the order of use.
const UNLIMITED_TTL: Millis = 1 << 40;
/// The lifetime of an entry that an open connection tracks. A full table drops these entries last.
const TRACKED_TTL: Millis = 2 * UNLIMITED_TTL;

pub(super) struct LocalTable {
    layout: TableLayout,
    types: Arc<[StoredType]>,
    max_keys: usize,
    entries: HashMap<StickKey, LocalEntry>,
    /// The keys, in the order in which their entries expire.
    expiry: BTreeSet<(Millis, StickKey)>,
    /// The keys whose entries have changed since they were last moved to a page.
    changed: KeyQueue,
    pages: Vec<Page>,
}

/// An entry with the data that stays on this node.
struct LocalEntry {
    entry: Arc<StickEntry>,
    /// The number of the page that has the entry; `None` until its first flush.
    page: Option<usize>,
    origin: UpdateOrigin,
}

/// Identifies the last update of an entry.
#[derive(Clone, Copy, PartialEq, Eq)]
struct UpdateOrigin {
    session: u64,
    update_id: Option<u32>,
}

#[derive(Default)]
struct Page {
    keys: BTreeSet<StickKey>,
    /// The time by which the page is to be written again; `None` if it has no record.
    rewrite_at: Option<Millis>,
}

impl Page {
    /// Brings the next rewrite forward to `time`, if the page has a record.
    fn schedule_rewrite(&mut self, time: Millis) {
        self.rewrite_at = self.rewrite_at.map(|rewrite_at| rewrite_at.min(time));
    }

    fn is_due(&self, now: Millis) -> bool {
        self.rewrite_at.is_some_and(|rewrite_at| rewrite_at <= now)
    }
}

impl LocalTable {
    pub(super) fn new(layout: &TableLayout, max_keys: usize) -> Self {
        Self {
            layout: layout.clone(),
            types: layout.summed_types(),
            max_keys,
            entries: HashMap::new(),
            expiry: BTreeSet::new(),
            changed: KeyQueue::default(),
            pages: Vec::new(),
        }
    }

    pub(super) fn layout(&self) -> &TableLayout {
        &self.layout
    }

    /// Whether the table has neither entries nor records.
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.pages.iter().all(|page| page.rewrite_at.is_none())
    }

    pub(super) fn is_full(&self) -> bool {
        self.entries.len() >= self.max_keys
    }

    /// Adopts the layout that a reloaded HAProxy declares. A changed layout drops all entries,
    /// which HAProxy's resync brings back.
    pub(super) fn redefine(&mut self, layout: &TableLayout, now: Millis) {
        if self.layout != *layout {
            self.clear(now);
            self.layout = layout.clone();
            self.types = layout.summed_types();
        }
    }

    /// Stores an entry. A full table drops the entry that would expire first.
    pub(super) fn update(&mut self, session: u64, update: EntryUpdate, now: Millis) {
        self.store(session, update, now, now);
    }

    /// Like `update`, for numbers that HAProxy has sent at `received_at`.
    fn store(&mut self, session: u64, update: EntryUpdate, received_at: Millis, now: Millis) {
        let origin = UpdateOrigin {
            session,
            update_id: update.id,
        };
        let expires_at = self.expiry_of(origin, &update, now);

        // A known entry keeps its page, and its key's allocation, which the indexes share.
        let mut key = update.key;
        let mut page = None;
        if let Some(old) = self.entries.get(&key) {
            key = old.entry.key.clone();
            page = old.page;
            self.expiry.remove(&(old.entry.expires_at, key.clone()));

            // The published copy must not outlive its successor, or a node that joins later would
            // count it.
            if old.entry.expires_at > expires_at
                && let Some(page) = page
            {
                self.pages[page].schedule_rewrite(now + CLEANUP_DELAY);
            }
        } else if self.is_full() {
            self.remove_next_to_expire(now);
        }

        // Only an update of a resync has a lifetime. Other changes are published first.
        let is_resync = update.lifetime.is_some();
        let due_at = if is_resync {
            now
        } else {
            now - LIVE_CHANGE_HEAD_START
        };
        self.changed.push(&key, due_at);
        self.expiry.insert((expires_at, key.clone()));

        let entry = Arc::new(StickEntry {
            key: key.clone(),
            received_at,
            expires_at,
            numbers: update.numbers.into(),
        });
        let local = LocalEntry {
            entry,
            page,
            origin,
        };
        self.entries.insert(key, local);
    }

    /// Drops the entries that only sessions before `session` have sent.
    pub(super) fn drop_sessions_before(&mut self, session: u64, now: Millis) {
        let stale: Vec<_> = self
            .entries
            .extract_if(|_, local| local.origin.session < session)
            .collect();
        for (_, local) in &stale {
            self.unlink(local, now);
        }

        if !stale.is_empty() {
            // Any page may have an older copy of a dropped entry.
            for page in &mut self.pages {
                page.schedule_rewrite(now);
            }
        }
    }

    /// The entries that only sessions before `session` have sent.
    pub(super) fn entries_before(&self, session: u64) -> Vec<Arc<StickEntry>> {
        self.entries
            .values()
            .filter(|local| local.origin.session < session)
            .map(|local| local.entry.clone())
            .collect()
    }

    /// Counts no open connections any more, because their process has ended. The other counts stay
    /// until they expire.
    pub(super) fn end_connections(&mut self, now: Millis) {
        let tracked: Vec<_> = self
            .entries
            .values()
            .filter(|local| self.is_tracked(&local.entry.numbers))
            .map(|local| (local.origin.session, local.entry.clone()))
            .collect();

        for (session, entry) in tracked {
            let mut numbers = entry.numbers.to_vec();
            layout::clear_numbers(CONN_CUR, &self.types, &mut numbers);

            let update = EntryUpdate {
                id: None,
                lifetime: None,
                key: entry.key.clone(),
                numbers,
            };
            self.store(session, update, entry.received_at, now);
        }
    }

    fn is_tracked(&self, numbers: &[u64]) -> bool {
        let connections = layout::find_numbers(CONN_CUR, &self.types, numbers);
        connections.is_some_and(|(_, open_count)| open_count != [0])
    }

    fn clear(&mut self, now: Millis) {
        let after_all_sessions = u64::MAX;
        self.drop_sessions_before(after_all_sessions, now);
    }

    /// Drops expired entries, moves changed ones to pages, and returns the pages to publish, with
    /// their numbers. Schedules the renewal of each. The record of an empty page is to be removed.
    pub(super) fn flush(&mut self, now: Millis) -> Vec<(usize, Vec<Arc<StickEntry>>)> {
        while let Some((expires_at, _)) = self.expiry.first()
            && *expires_at <= now
        {
            self.remove_next_to_expire(now);
        }

        let mut page_numbers = self.move_changes_to_pages(now);
        let due_pages = (0..self.pages.len()).filter(|number| self.pages[*number].is_due(now));
        page_numbers.extend(due_pages.take(REWRITES_PER_FLUSH));

        let mut pages = Vec::with_capacity(page_numbers.len());
        for number in page_numbers {
            let page = &mut self.pages[number];
            page.rewrite_at = if page.keys.is_empty() {
                None
            } else {
                Some(now + PAGE_RENEWAL_INTERVAL)
            };

            let entries = page
                .keys
                .iter()
                .filter_map(|key| self.entries.get(key))
                .map(|local| local.entry.clone())
                .collect();
            pages.push((number, entries));
        }
        pages
    }

    fn expiry_of(&self, origin: UpdateOrigin, update: &EntryUpdate, now: Millis) -> Millis {
        // HAProxy keeps an entry as long as a connection tracks it.
        if self.is_tracked(&update.numbers) {
            return now + TRACKED_TTL;
        }

        if self.layout.expire == 0 {
            return now + UNLIMITED_TTL;
        }

        let lifetime = update.lifetime.unwrap_or(self.layout.expire);
        let expires_at = now + Millis::from(lifetime);
        match self.entries.get(&update.key) {
            // After a resync HAProxy repeats its unacknowledged updates, without their lifetimes.
            Some(old) if old.origin == origin => old.entry.expires_at.min(expires_at),
            _ => expires_at,
        }
    }

    /// Moves changed entries to the emptiest pages, and returns the numbers of these pages.
    fn move_changes_to_pages(&mut self, now: Millis) -> BTreeSet<usize> {
        let mut keys = Vec::new();
        while keys.len() < CHANGES_PER_FLUSH {
            let Some(key) = self.changed.pop_due(now) else {
                break;
            };
            keys.push(key);
        }

        for key in &keys {
            if let Some(page) = self.entries.get(key).and_then(|local| local.page) {
                self.leave_page(page, key, now);
            }
        }

        let mut page_numbers = BTreeSet::new();
        let capacity = self.page_capacity();
        while !keys.is_empty() {
            let number = self.find_or_add_sparse_page(capacity);
            let page = &mut self.pages[number];
            let free_len = capacity - page.keys.len();
            let start = keys.len().saturating_sub(free_len);

            for key in keys.drain(start..) {
                if let Some(local) = self.entries.get_mut(&key) {
                    local.page = Some(number);
                }
                page.keys.insert(key);
            }
            page_numbers.insert(number);
        }
        page_numbers
    }

    /// Finds or adds a page that is at most a quarter full, which bounds both resent entries and
    /// the number of pages.
    fn find_or_add_sparse_page(&mut self, capacity: usize) -> usize {
        let quarter_page = capacity / 4;
        let resent_max = if self.pages.len() < SPARSE_PAGES_MAX {
            0
        } else {
            quarter_page
        };

        let sizes = self.pages.iter().map(|page| page.keys.len());
        let emptiest = sizes.enumerate().min_by_key(|(_, len)| *len);
        if let Some((number, len)) = emptiest
            && len <= resent_max
        {
            return number;
        }

        self.pages.push(Page::default());
        self.pages.len() - 1
    }

    fn page_capacity(&self) -> usize {
        // MessagePack's longest encodings.
        const NUMBER_LEN_MAX: usize = 9;
        const KEY_BYTE_LEN_MAX: usize = 2;
        // An allowance for an entry's two times and its array headers.
        const OVERHEAD_NUMBERS: usize = 3;

        let width: usize = self.types.iter().map(|stored| stored.width()).sum();
        let numbers_per_entry = OVERHEAD_NUMBERS + width;
        let key_len = self.layout.key_len.min(PAGE_BYTES_MAX);

        let entry_len_max = NUMBER_LEN_MAX * numbers_per_entry + KEY_BYTE_LEN_MAX * key_len;
        (PAGE_BYTES_MAX / entry_len_max).clamp(1, PAGE_ENTRIES_MAX)
    }

    fn remove_next_to_expire(&mut self, now: Millis) {
        let Some((_, key)) = self.expiry.pop_first() else {
            return;
        };
        if let Some(local) = self.entries.remove(&key) {
            self.unlink(&local, now);
        }
    }

    /// Removes a dropped entry from the expiry index, the queue of changes and its page.
    fn unlink(&mut self, local: &LocalEntry, now: Millis) {
        let entry = &local.entry;
        self.expiry.remove(&(entry.expires_at, entry.key.clone()));
        self.changed.remove(&entry.key);

        let Some(page) = local.page else { return };
        self.leave_page(page, &entry.key, now);

        // Other nodes drop an expired entry themselves; an earlier removal must be published.
        if entry.expires_at > now {
            self.pages[page].schedule_rewrite(now + CLEANUP_DELAY);
        }
    }

    /// Removes a key from a page. A page that becomes empty is scheduled for a rewrite, which
    /// removes its record.
    fn leave_page(&mut self, number: usize, key: &StickKey, now: Millis) {
        let page = &mut self.pages[number];
        page.keys.remove(key);
        if page.keys.is_empty() {
            page.schedule_rewrite(now + CLEANUP_DELAY);
        }
    }
}
