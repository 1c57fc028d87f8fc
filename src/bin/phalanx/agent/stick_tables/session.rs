//! The state of one connection from HAProxy: handshake, resyncs, acknowledgements, and the sums
//! that are still to be sent.
//!
//! In a *resync*, a peer sends all entries of all its tables. A *source* table has HAProxy's own
//! counts, and is *shared* if some of them can be added up. A *receiving* table gets their sums
//! over all balancers, which are computed from the *replicas* of all agents' entries.

use std::collections::BTreeMap;

use super::{
    codec::{self, EntryUpdate, PeerMessage, PeerProtocolError, PeerSignal, PeerWriter},
    handback::Handback,
    layout::{CONN_CUR, GPT0, Millis, StickKey, StoredType, TableFamily, TableLayout},
    queue::KeyQueue,
    replicas::TableReplicas,
    sum::EntrySum,
};

/// The limit on the tables of one connection, and on the tables that an agent shares.
pub(super) const TABLES_MAX: usize = 256;
/// HAProxy closes a connection that is silent for five seconds.
const HEARTBEAT_INTERVAL: Millis = 2_000;
/// The delay before a partial resync is repeated. HAProxy never pushes the entries that it inherits
/// in a reload.
const RESYNC_RETRY_DELAY: Millis = 500;
/// Sums computed for each table in one call, during which other connections wait.
const SUMS_PER_TRANSMIT: usize = 512;
/// The limit on a table's waiting sums. Further keys are skipped until they change again.
const WAITING_MAX: usize = 2_000_000;

/// A change that a message from HAProxy reports.
pub(super) enum SessionEvent<'a> {
    Defined(&'a TableLayout),
    Updated(&'a TableLayout, EntryUpdate),
    /// HAProxy has sent all its entries.
    Resynced,
    /// HAProxy has started, and asks for its entries. The handler adds them.
    Started(&'a mut Handback),
}

#[derive(Default)]
pub(super) struct PeerSession {
    /// HAProxy's `localpeer`, once the hello has arrived.
    name: Option<String>,
    unread: Vec<u8>,
    unsent: PeerWriter,
    replies: Vec<PeerSignal>,
    handback: Option<Handback>,
    /// The tables, by HAProxy's id, which the agent uses for its own messages too.
    tables: BTreeMap<u64, SessionTable>,
    current_table: u64,
    /// The time at which the next request for a resync is due.
    resync_at: Option<Millis>,
    /// The time at which the next heartbeat is due.
    heartbeat_at: Millis,
    is_resynced: bool,
    /// A table was defined, or a resync has finished, since `gpt0` was last assigned.
    needs_gpt0_assignment: bool,
}

struct SessionTable {
    layout: TableLayout,
    last_update_id: u32,
    unacknowledged_id: Option<u32>,
    sums: Option<OutgoingSums>,
}

/// The state of a table that receives sums.
struct OutgoingSums {
    family: TableFamily,
    /// The table's layout without the data types that the agent does not write.
    layout: TableLayout,
    waiting: KeyQueue,
    last_update_id: u32,
}

impl PeerSession {
    pub(super) fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }

    pub(super) fn layouts(&self) -> impl Iterator<Item = &TableLayout> {
        self.tables.values().map(|table| &table.layout)
    }

    /// Consumes bytes from HAProxy. Calls `handle` with HAProxy's name and each event of a shared
    /// table.
    pub(super) fn receive(
        &mut self,
        bytes: &[u8],
        replicas: &TableReplicas,
        now: Millis,
        mut handle: impl FnMut(&str, SessionEvent<'_>) -> Result<(), PeerProtocolError>,
    ) -> Result<(), PeerProtocolError> {
        let buffer = [&self.unread, bytes].concat();
        let mut input = &buffer[..];

        if self.name.is_none()
            && let Some(name) = codec::decode_hello(&mut input)?
        {
            self.unsent.accept_hello();
            self.name = Some(name);
            self.resync_at = Some(now);
        }

        if let Some(name) = self.name.clone() {
            while let Some(message) = codec::decode(&mut input, self.current_layout())? {
                let event = match message {
                    PeerMessage::Signal(signal) => self.on_signal(signal, now),
                    PeerMessage::Define(id, layout) => self.on_define(id, layout, replicas, now)?,
                    PeerMessage::Update(update) => self.on_update(update, now),
                    PeerMessage::Switch(id) => {
                        self.current_table = id;
                        None
                    }
                    PeerMessage::Other => None,
                };
                if let Some(event) = event {
                    handle(&name, event)?;
                }
            }
        }

        self.unread = input.into();
        Ok(())
    }

    /// Queues the sum of a key, if this HAProxy has a table for it.
    pub(super) fn queue(&mut self, family: &TableFamily, key: &StickKey, due_at: Millis) {
        for table in self.tables.values_mut() {
            if let Some(sums) = &mut table.sums
                && sums.family == *family
            {
                sums.queue(key, due_at);
            }
        }
    }

    /// Returns the next bytes for HAProxy; none if nothing is due. First decides on the use of
    /// `gpt0`, if that is pending.
    pub(super) fn transmit(&mut self, replicas: &TableReplicas, now: Millis) -> Vec<u8> {
        self.assign_gpt0(replicas, now);
        let Some(name) = &self.name else {
            return Vec::new();
        };

        let mut out = std::mem::take(&mut self.unsent);
        for signal in self.replies.drain(..) {
            out.signal(signal);
        }

        if let Some(handback) = &mut self.handback {
            let is_done = handback.write_next(now, &mut out);
            if is_done {
                self.handback = None;
            }
        }

        for (id, table) in &mut self.tables {
            if let Some(update_id) = table.unacknowledged_id.take() {
                out.ack(*id, update_id);
            }
            if let Some(sums) = &mut table.sums {
                sums.write_due(*id, name, replicas, now, &mut out);
            }
        }

        if self.resync_at.is_some_and(|due_at| due_at <= now) {
            self.resync_at = None;
            out.signal(PeerSignal::ResyncRequest);
        }
        if self.heartbeat_at <= now {
            self.heartbeat_at = now + HEARTBEAT_INTERVAL;
            out.signal(PeerSignal::Heartbeat);
        }

        out.bytes
    }

    /// Decides whether a receiving table's `gpt0`, HAProxy's general-purpose tag, holds the sum of
    /// `conn_cur`. It does not if the source table has a `gpt0` of its own. In that case the
    /// receiving table's declaration is a copy of the source's, and rules read that field as a
    /// flag. A changed decision queues all sums of the table again.
    fn assign_gpt0(&mut self, replicas: &TableReplicas, now: Millis) {
        if !self.needs_gpt0_assignment {
            return;
        }
        self.needs_gpt0_assignment = false;

        let sources: Vec<_> = self
            .layouts()
            .filter(|layout| !layout.receives_sums())
            .cloned()
            .collect();

        for table in self.tables.values_mut() {
            let Some(sums) = &mut table.sums else {
                continue;
            };

            let source = sources
                .iter()
                .find(|source| table.layout.accepts_sums_of(source));
            let is_gpt0_free = match source {
                Some(source) => source.stores(CONN_CUR) && !source.stores(GPT0),
                // HAProxy has defined all its tables once it has sent all entries.
                None => self.is_resynced,
            };

            let is_gpt0_in_use = sums.layout.stores(GPT0);
            let must_reassign = is_gpt0_free != is_gpt0_in_use;
            if table.layout.stores(GPT0) && must_reassign {
                sums.configure(table.layout.clone(), is_gpt0_free, replicas, now);
            }
        }
    }

    fn current_layout(&self) -> Option<&TableLayout> {
        self.tables
            .get(&self.current_table)
            .map(|table| &table.layout)
    }

    /// Queues the reply to a signal, and schedules another resync after a partial one.
    fn on_signal(&mut self, signal: PeerSignal, now: Millis) -> Option<SessionEvent<'_>> {
        let reply = match signal {
            // HAProxy holds back its updates until it has the answer. That needs no sums, which
            // every session gets anyway.
            PeerSignal::ResyncRequest => {
                let handback = self.handback.insert(Handback::default());
                return Some(SessionEvent::Started(handback));
            }
            PeerSignal::ResyncFinished => {
                self.is_resynced = true;
                self.needs_gpt0_assignment = true;
                PeerSignal::ResyncConfirm
            }
            PeerSignal::ResyncPartial => {
                self.resync_at = Some(now + RESYNC_RETRY_DELAY);
                PeerSignal::ResyncConfirm
            }
            PeerSignal::ResyncConfirm | PeerSignal::Heartbeat => return None,
        };

        if !self.replies.contains(&reply) {
            self.replies.push(reply);
        }

        if signal == PeerSignal::ResyncFinished {
            Some(SessionEvent::Resynced)
        } else {
            None
        }
    }

    /// Makes the table the current one, and adds it if it is new. A new receiving table has all its
    /// sums queued.
    fn on_define(
        &mut self,
        id: u64,
        layout: TableLayout,
        replicas: &TableReplicas,
        now: Millis,
    ) -> Result<Option<SessionEvent<'_>>, PeerProtocolError> {
        self.current_table = id;

        // HAProxy repeats the definition whenever it changes between tables.
        if let Some(defined) = self.current_layout() {
            return if *defined == layout {
                Ok(None)
            } else {
                Err(PeerProtocolError::Invalid)
            };
        }
        if self.tables.len() == TABLES_MAX {
            return Err(PeerProtocolError::TooManyTables);
        }

        self.needs_gpt0_assignment = true;
        let sums = if layout.receives_sums() {
            Some(OutgoingSums::new(layout.clone(), replicas, now))
        } else {
            None
        };
        let table = self.tables.entry(id).or_insert(SessionTable {
            layout,
            last_update_id: 0,
            unacknowledged_id: None,
            sums,
        });

        if !table.layout.is_shared() {
            return Ok(None);
        }
        Ok(Some(SessionEvent::Defined(&table.layout)))
    }

    /// Tracks the update's id for the acknowledgement. An update of a receiving table queues its
    /// key's sum.
    fn on_update(&mut self, mut update: EntryUpdate, now: Millis) -> Option<SessionEvent<'_>> {
        let table = self.tables.get_mut(&self.current_table)?;
        let implied_id = table.last_update_id.wrapping_add(1);
        table.last_update_id = update.id.unwrap_or(implied_id);
        update.id = Some(table.last_update_id);

        // The ids in a resync are not in order, and HAProxy would resume from an acknowledged one.
        let is_resync = update.lifetime.is_some();
        if !is_resync {
            table.unacknowledged_id = update.id;
        }

        if let Some(sums) = &mut table.sums {
            // HAProxy has sent a sum from an earlier session. It is computed again, because its
            // summands may no longer exist.
            sums.queue(&update.key, now);
        }

        if !table.layout.is_shared() {
            return None;
        }
        Some(SessionEvent::Updated(&table.layout, update))
    }
}

impl OutgoingSums {
    fn new(layout: TableLayout, replicas: &TableReplicas, now: Millis) -> Self {
        let mut sums = Self {
            family: layout.family(),
            layout: layout.clone(),
            waiting: KeyQueue::default(),
            last_update_id: 0,
        };

        let uses_gpt0 = false; // until `assign_gpt0` has seen the source table
        sums.configure(layout, uses_gpt0, replicas, now);
        sums
    }

    /// Chooses the data types that the agent writes, and queues all sums.
    fn configure(
        &mut self,
        mut layout: TableLayout,
        uses_gpt0: bool,
        replicas: &TableReplicas,
        now: Millis,
    ) {
        let is_written =
            |stored: &StoredType| stored.is_summed() || (stored.id == GPT0 && uses_gpt0);
        layout.types.retain(is_written);
        self.layout = layout;

        let family = self.family.clone();
        for key in replicas.keys(&family) {
            self.queue(key, now);
        }
    }

    fn queue(&mut self, key: &StickKey, due_at: Millis) {
        // HAProxy would cut a longer string, and so overwrite another key's sum. `key_len` includes
        // a closing NUL.
        let fits = match self.family.key_len {
            Some(len) => key.len() == len,
            None => key.len() < self.layout.key_len,
        };
        if fits && self.waiting.len() < WAITING_MAX {
            self.waiting.push(key, due_at);
        }
    }

    /// Writes the sums that are due to `out`. A sum that is valid only for a time is queued again
    /// for the end of that time.
    fn write_due(
        &mut self,
        id: u64,
        balancer: &str,
        replicas: &TableReplicas,
        now: Millis,
        out: &mut PeerWriter,
    ) {
        if self.layout.types.is_empty() {
            return;
        }

        let excluded_balancer = if self.layout.omits_own_counts() {
            Some(balancer)
        } else {
            None
        };

        for written_count in 0..SUMS_PER_TRANSMIT {
            let Some(key) = self.waiting.pop_due(now) else {
                return;
            };
            if written_count == 0 {
                out.define(id, &self.layout);
            }

            let summands = replicas.summands(&self.family, &key, excluded_balancer, now);
            let sum = EntrySum::new(&self.layout, &summands);
            if let Some(valid_for) = sum.valid_for {
                // Without a delay, this loop would take the same key again.
                let resend_delay = Millis::from(valid_for.max(1));
                self.waiting.push(&key, now + resend_delay);
            }

            self.last_update_id = self.last_update_id.wrapping_add(1);
            let update = EntryUpdate {
                id: Some(self.last_update_id),
                lifetime: Some(sum.lifetime),
                key,
                numbers: sum.numbers,
            };
            out.update(&self.layout, &update);
        }
    }
}
