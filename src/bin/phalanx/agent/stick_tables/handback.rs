//! Hands a starting HAProxy the counts of the process before it, as HAProxy's own peers do.
//!
//! Without them, a restart would give every client a new quota in the whole fleet.

use std::sync::Arc;

use super::{
    codec::{EntryUpdate, PeerSignal, PeerWriter},
    layout::{CONN_CUR, Millis, StoredType, TableLayout},
    records::StickEntry,
    sum::{EntrySum, Summand},
};

/// The entries that are written in one call, during which other connections wait.
const ENTRIES_PER_TRANSMIT: usize = 4_096;
/// The id under which the agent defines each table. Its sums use HAProxy's ids, which are small.
const TABLE_ID: u64 = 1 << 20;

/// The answer to HAProxy's request for a resync: all entries, and then the signal of their end.
#[derive(Default)]
pub(super) struct Handback {
    tables: Vec<FormerTable>,
}

/// The entries of one table that have yet to be sent.
struct FormerTable {
    /// The table's layout with only the data types that are handed back.
    layout: TableLayout,
    /// The data types that the entries have.
    types: Arc<[StoredType]>,
    entries: Vec<Arc<StickEntry>>,
}

impl Handback {
    pub(super) fn add_table(&mut self, layout: &TableLayout, entries: Vec<Arc<StickEntry>>) {
        let types = layout.summed_types();

        // The connections have ended with their process.
        let mut layout = layout.clone();
        let is_handed_back = |stored: &StoredType| stored.is_summed() && stored.id != CONN_CUR;
        layout.types.retain(is_handed_back);

        if !layout.types.is_empty() && !entries.is_empty() {
            self.tables.push(FormerTable {
                layout,
                types,
                entries,
            });
        }
    }

    /// Writes the next messages, and returns whether they were the last.
    pub(super) fn write_next(&mut self, now: Millis, out: &mut PeerWriter) -> bool {
        let Some(table) = self.tables.last_mut() else {
            out.signal(PeerSignal::ResyncFinished);
            return true;
        };

        out.define(TABLE_ID, &table.layout);
        let start = table.entries.len().saturating_sub(ENTRIES_PER_TRANSMIT);
        for entry in table.entries.split_off(start) {
            if entry.expires_at > now {
                out.update(&table.layout, &table.update_for(&entry, now));
            }
        }

        if table.entries.is_empty() {
            self.tables.pop();
        }
        false
    }
}

impl FormerTable {
    fn update_for(&self, entry: &StickEntry, now: Millis) -> EntryUpdate {
        // A sum of one summand is that entry, with its rates brought up to date.
        let summand = Summand {
            types: &self.types,
            numbers: &entry.numbers,
            age: now.abs_diff(entry.received_at),
            lifetime: entry.expires_at.abs_diff(now),
        };
        let current = EntrySum::new(&self.layout, &[summand]);

        EntryUpdate {
            id: None,
            lifetime: Some(current.lifetime),
            key: entry.key.clone(),
            numbers: current.numbers,
        }
    }
}
