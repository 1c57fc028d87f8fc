//! Connects the sessions, the local tables and the replicas. Bytes, records and time go in; bytes
//! and records come out.
//!
//! A *session* is one connection from an HAProxy. A *local table* is the agent's copy of one of its
//! stick tables. A *page* is a cluster record with some of the entries of one HAProxy's table. The
//! *replicas* are the pages of all agents. In a *resync*, a peer sends all entries of all its
//! tables.

use std::collections::{BTreeMap, BTreeSet};

use phalanx::NodeId;

use super::{
    codec::{EntryUpdate, PeerProtocolError},
    layout::{Millis, TableLayout},
    local::LocalTable,
    queue::LIVE_CHANGE_HEAD_START,
    records::{CLOCK_KEY, CLOCK_RENEWAL_INTERVAL, ClockReading, EntryPage, StickRecord},
    replicas::TableReplicas,
    session::{PeerSession, SessionEvent, TABLES_MAX},
};

/// The time for which a disconnected HAProxy's open connections count. It redials within about two
/// seconds.
const RECONNECT_TIMEOUT: Millis = 3_000;
/// If two processes share a name for longer than this timeout, they are not the old and the new
/// process of a reload.
const OVERLAP_TIMEOUT: Millis = 10_000;

pub(super) struct Aggregator {
    node: NodeId,
    /// Identifies this start of the agent.
    run_id: u64,
    max_keys: usize,
    /// The sessions, by an id that rises with each connection.
    sessions: BTreeMap<u64, PeerSession>,
    /// The tables, by the name of the HAProxy and the name of the table. Both names survive a
    /// reload.
    tables: BTreeMap<(String, String), SharedTable>,
    replicas: TableReplicas,
    next_clock_renewal: Millis,
}

/// A local table and the sessions that feed it.
struct SharedTable {
    table: LocalTable,
    sessions: BTreeSet<u64>,
    /// The time of the last change to `sessions`, until `apply_session_timeouts` has acted on it.
    sessions_changed_at: Option<Millis>,
    has_warned_of_full_table: bool,
}

impl Aggregator {
    pub(super) fn new(node: NodeId, run_id: u64, max_keys: usize) -> Self {
        let replicas = TableReplicas::new(node.clone());
        Self {
            node,
            run_id,
            max_keys,
            sessions: BTreeMap::new(),
            tables: BTreeMap::new(),
            replicas,
            next_clock_renewal: Millis::MIN,
        }
    }

    /// Consumes bytes from a connection, and updates the local tables. The end of a resync drops
    /// the entries that only earlier sessions have sent. After an error the connection must be
    /// closed.
    pub(super) fn receive(
        &mut self,
        id: u64,
        bytes: &[u8],
        now: Millis,
    ) -> Result<(), PeerProtocolError> {
        let session = self.sessions.entry(id).or_default();

        let mut is_resynced = false;
        session.receive(bytes, &self.replicas, now, |balancer, event| {
            match event {
                SessionEvent::Defined(layout) => {
                    let shared =
                        find_or_add_table(&mut self.tables, balancer, layout, self.max_keys)?;
                    shared.attach(id, layout, now);
                }
                SessionEvent::Updated(layout, update) => {
                    update_table(&mut self.tables, id, layout, update, now);
                }
                SessionEvent::Resynced => is_resynced = true,
                SessionEvent::Started(handback) => {
                    for ((owner, _), SharedTable { table, .. }) in &self.tables {
                        if owner == balancer {
                            handback.add_table(table.layout(), table.entries_before(id));
                        }
                    }
                }
            }
            Ok(())
        })?;

        if is_resynced {
            for shared in self.tables.values_mut() {
                if shared.sessions.contains(&id) {
                    shared.table.drop_sessions_before(id, now);
                }
            }
            log_summed_tables(session);
        }

        Ok(())
    }

    /// Returns the next bytes for a connection; none if nothing is due.
    pub(super) fn transmit(&mut self, id: u64, now: Millis) -> Vec<u8> {
        let Some(session) = self.sessions.get_mut(&id) else {
            return Vec::new();
        };
        session.transmit(&self.replicas, now)
    }

    pub(super) fn close(&mut self, id: u64, now: Millis) {
        self.sessions.remove(&id);
        for shared in self.tables.values_mut() {
            let was_attached = shared.sessions.remove(&id);
            if was_attached {
                shared.sessions_changed_at = Some(now);
            }
        }
    }

    /// Applies a record from the cluster, or its removal. This node's own records are skipped: they
    /// are already applied, or belong to an earlier run.
    pub(super) fn apply(
        &mut self,
        node: NodeId,
        key: String,
        record: Option<StickRecord>,
        now: Millis,
    ) {
        if node != self.node {
            self.replicate(node, key, record, now);
        }
    }

    /// Advances time, and returns the records to write (`Some`) and to remove (`None`), by key.
    /// These are already applied to the local replicas, and the changed sums are queued.
    pub(super) fn tick(
        &mut self,
        is_member: impl Fn(&NodeId) -> bool,
        now: Millis,
    ) -> Vec<(String, Option<StickRecord>)> {
        let records = self.flush(now);
        for (key, record) in records.iter().cloned() {
            self.replicate(self.node.clone(), key, record, now);
        }

        self.replicas.tick(is_member, now, |table, key| {
            for session in self.sessions.values_mut() {
                session.queue(table, key, now);
            }
        });

        records
    }

    /// Returns the clock record and the pages that are due. Also applies the session timeouts, and
    /// drops the tables that are no longer in use.
    fn flush(&mut self, now: Millis) -> Vec<(String, Option<StickRecord>)> {
        let reading = ClockReading {
            run: self.run_id,
            time: now,
        };

        let mut records = Vec::new();
        if !self.tables.is_empty() && self.next_clock_renewal <= now {
            self.next_clock_renewal = now + CLOCK_RENEWAL_INTERVAL;
            records.push((CLOCK_KEY.into(), Some(StickRecord::Clock(reading))));
        }

        for ((balancer, name), shared) in &mut self.tables {
            shared.apply_session_timeouts(balancer, now);

            let due_pages = shared.table.flush(now);
            for (page_number, entries) in due_pages {
                let table = shared.table.layout().family();
                let types = shared.table.layout().summed_types();
                let page = EntryPage {
                    written: reading,
                    balancer: balancer.clone(),
                    table,
                    types,
                    entries,
                };

                // The record of an empty page is removed.
                let record = if page.entries.is_empty() {
                    None
                } else {
                    Some(StickRecord::Page(page))
                };
                records.push((format!("{balancer} {name} {page_number}"), record));
            }
        }

        self.tables.retain(|_, shared| shared.is_in_use());
        records
    }

    /// Applies a record to the replicas, and queues the changed sums in every session, ahead of
    /// those of a resync.
    fn replicate(&mut self, node: NodeId, key: String, record: Option<StickRecord>, now: Millis) {
        self.replicas.apply(node, key, record, now, |table, key| {
            for session in self.sessions.values_mut() {
                session.queue(table, key, now - LIVE_CHANGE_HEAD_START);
            }
        });
    }
}

fn find_or_add_table<'a>(
    tables: &'a mut BTreeMap<(String, String), SharedTable>,
    balancer: &str,
    layout: &TableLayout,
    max_keys: usize,
) -> Result<&'a mut SharedTable, PeerProtocolError> {
    let names = (balancer.into(), layout.name.clone());
    if tables.len() == TABLES_MAX && !tables.contains_key(&names) {
        return Err(PeerProtocolError::TooManyTables);
    }

    let entry = tables.entry(names);
    Ok(entry.or_insert_with(|| SharedTable::new(layout, max_keys)))
}

/// Passes an update to the table that `session` feeds, if there is one.
fn update_table(
    tables: &mut BTreeMap<(String, String), SharedTable>,
    session: u64,
    layout: &TableLayout,
    update: EntryUpdate,
    now: Millis,
) {
    let shared = tables
        .values_mut()
        .find(|shared| shared.is_fed_by(session, layout));
    if let Some(shared) = shared {
        shared.update(session, update, now);
    }
}

impl SharedTable {
    fn new(layout: &TableLayout, max_keys: usize) -> Self {
        Self {
            table: LocalTable::new(layout, max_keys),
            sessions: BTreeSet::new(),
            sessions_changed_at: None,
            has_warned_of_full_table: false,
        }
    }

    fn is_fed_by(&self, session: u64, layout: &TableLayout) -> bool {
        self.table.layout() == layout && self.sessions.contains(&session)
    }

    fn is_in_use(&self) -> bool {
        !self.sessions.is_empty() || !self.table.is_empty()
    }

    fn is_newest_session(&self, session: u64) -> bool {
        self.sessions.last() == Some(&session)
    }

    /// Adds a session to the table. The newest session sets the layout, and another layout clears
    /// the table.
    fn attach(&mut self, session: u64, layout: &TableLayout, now: Millis) {
        self.sessions.insert(session);
        self.sessions_changed_at = Some(now);

        if self.is_newest_session(session) {
            self.table.redefine(layout, now);
        }
    }

    fn update(&mut self, session: u64, update: EntryUpdate, now: Millis) {
        // Only the newest session counts: in a reload, the old process may report a connection
        // whose end it will never report.
        if self.is_newest_session(session) {
            self.table.update(session, update, now);
        }

        if self.table.is_full() && !self.has_warned_of_full_table {
            self.has_warned_of_full_table = true;
            tracing::warn!(
                table = self.table.layout().name,
                advice = "raise max-keys, or the oldest entries leave the sums",
                "a stick table has reached max-keys"
            );
        }
    }

    /// Ends the table's open connections once it has had no session for [`RECONNECT_TIMEOUT`], and
    /// warns once it has had several for [`OVERLAP_TIMEOUT`].
    fn apply_session_timeouts(&mut self, balancer: &str, now: Millis) {
        let Some(changed_at) = self.sessions_changed_at else {
            return;
        };

        let timeout = if self.sessions.is_empty() {
            RECONNECT_TIMEOUT
        } else {
            OVERLAP_TIMEOUT
        };
        if now - changed_at < timeout {
            return;
        }

        self.sessions_changed_at = None;
        if self.sessions.is_empty() {
            self.table.end_connections(now);
        } else if self.sessions.len() > 1 {
            tracing::warn!(
                balancer,
                advice = "rename one; only the newest counts",
                "several HAProxies have the same localpeer"
            );
        }
    }
}

/// Logs for each shared table of a session whether HAProxy has a table for its sums.
fn log_summed_tables(session: &PeerSession) {
    let balancer = session.name();
    for source in session.layouts().filter(|layout| layout.is_shared()) {
        let has_sum_table = session
            .layouts()
            .any(|layout| layout.accepts_sums_of(source));
        if has_sum_table {
            tracing::info!(balancer, table = source.name, "a stick table is summed");
        } else {
            tracing::warn!(
                balancer,
                table = source.name,
                advice = "declare NAME_fleet or NAME_others, with equal type and len",
                "a stick table has no table for its sums"
            );
        }
    }
}
