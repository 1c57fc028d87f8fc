//! The table of connections, one per peer. It resolves duplicates, queues messages during a dial,
//! and chooses the connections to evict. Does no I/O.

use std::{
    collections::VecDeque,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use phalanx_proto::{NodeId, util::small_map::SmallMap, wire::CloseCode};
use tokio::sync::oneshot;

use crate::net::{Closed, conn::Conn};

/// Limits on the messages queued while a peer is being dialled.
const WAITING_MAX: usize = 64;
const WAITING_BYTES_MAX: usize = 256 * 1024;

/// The longest a dial can take. Connections further apart were not dialled simultaneously.
pub(super) const DIAL_DURATION_MAX: Duration = Duration::from_secs(8);

#[derive(Default)]
pub(crate) struct ConnectionPool {
    slots: SmallMap<NodeId, Slot>,
    /// Every admitted connection, those that are being closed included.
    all: SmallMap<u64, Arc<Conn>>,
    is_stopped: bool,
    /// Counts the uses of all connections, which orders them for eviction.
    use_count: u64,
}

#[derive(Default)]
struct Slot {
    current: Option<Arc<Conn>>,
    is_dialling: bool,
    /// A `Transport::reconnect` is in progress, independently of `is_dialling`.
    is_reconnecting: bool,
    waiting: DialQueue,
}

impl Slot {
    fn is_current(&self, conn: &Conn) -> bool {
        self.current
            .as_ref()
            .is_some_and(|current| current.id == conn.id)
    }

    fn is_unused(&self) -> bool {
        self.current.is_none() && !self.is_dialling && !self.is_reconnecting
    }
}

/// Messages and callers that wait for a dial.
#[derive(Default)]
pub(crate) struct DialQueue {
    pub(super) messages: VecDeque<Bytes>,
    bytes: usize,
    /// Senders of direct messages, each with its own timeout.
    pub(super) callers: Vec<oneshot::Sender<Result<Arc<Conn>, String>>>,
}

impl DialQueue {
    /// Returns the new length, or `None` if the queue is full. Older messages are not dropped
    /// instead, since they were reported as sent.
    pub(crate) fn push(&mut self, bytes: Bytes) -> Option<usize> {
        let total = self.bytes.saturating_add(bytes.len());
        if self.messages.len() >= WAITING_MAX || total > WAITING_BYTES_MAX {
            return None;
        }

        self.bytes = total;
        self.messages.push_back(bytes);
        Some(self.messages.len())
    }
}

/// The destination of a message to a peer.
pub(crate) enum Route<'a> {
    Connection(Arc<Conn>),
    Queue(&'a mut DialQueue),
    Unreachable,
}

/// The result of looking for a peer's connection.
pub(crate) enum ConnectionLookup {
    Ready(Arc<Conn>),
    /// `receiver` yields the connection or the failure. If `must_dial` is set, the caller must
    /// start the dial.
    Pending {
        must_dial: bool,
        receiver: oneshot::Receiver<Result<Arc<Conn>, String>>,
    },
    /// The transport has stopped.
    Stopped,
}

/// The effect of a new connection on the peer's earlier one.
pub(super) enum InsertOutcome {
    First,
    /// The peer has restarted. Holds the connection of its previous epoch.
    Replaces(Arc<Conn>),
    /// Both connections have the same epoch. Holds the one to close.
    Duplicate(Arc<Conn>),
}

impl ConnectionPool {
    /// Adds a connection. Of two simultaneous dials, this node's stays if `keeps_own_dial`.
    pub(super) fn insert(
        &mut self,
        conn: &Arc<Conn>,
        keeps_own_dial: bool,
    ) -> Result<InsertOutcome, Closed> {
        if self.is_stopped {
            return Err(Closed::local(CloseCode::LEFT, "the node is stopping"));
        }

        self.use_count += 1;
        conn.last_used.store(self.use_count, Relaxed);

        let new = Arc::clone(conn);
        let (current, outcome) = match self.current(&conn.peer) {
            None => (new, InsertOutcome::First),
            Some(old) if is_live_successor(&old, conn) => {
                let reason = format!(
                    "{} lives on with epoch {}, this is {}",
                    conn.peer, old.epoch, conn.epoch
                );
                return Err(Closed::local(CloseCode::DUPLICATE_ID, reason));
            }
            Some(old) if old.epoch != conn.epoch => (new, InsertOutcome::Replaces(old)),
            Some(old) if replaces_duplicate(conn, &old, keeps_own_dial) => {
                (new, InsertOutcome::Duplicate(old))
            }
            Some(old) => (old, InsertOutcome::Duplicate(new)),
        };

        let slot = self.slots.entry(conn.peer.clone()).or_default();
        slot.current = Some(current);
        self.all.insert(conn.id, Arc::clone(conn));
        Ok(outcome)
    }

    /// Removes a closed connection. Returns whether it was the peer's last, or `None` if it is
    /// unknown.
    pub(super) fn remove(&mut self, conn: &Conn) -> Option<bool> {
        if !self.all.contains_key(&conn.id) {
            return None;
        }
        self.all.remove(&conn.id);

        let mut was_last = false;
        if let Some(slot) = self.slots.get_mut(&conn.peer)
            && slot.is_current(conn)
        {
            let mut others = self.all.values();
            let successor = others.find(|other| other.peer == conn.peer && other.is_open());
            slot.current = successor.cloned();

            if let Some(successor) = &slot.current {
                for caller in std::mem::take(&mut slot.waiting.callers) {
                    let _ = caller.send(Ok(Arc::clone(successor))); // the caller may be gone
                }
            }
            was_last = slot.current.is_none();
        }

        self.remove_slot_if_unused(&conn.peer);
        Some(was_last)
    }

    /// Empties the peer's queue; `None` if the peer is neither connected nor being dialled.
    pub(super) fn take_waiting(&mut self, peer: &NodeId) -> Option<DialQueue> {
        let slot = self.slots.get_mut(peer)?;
        Some(std::mem::take(&mut slot.waiting))
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    /// Returns the peer's open connection, which counts as a use of it, or registers the caller to
    /// wait for a dial.
    pub(crate) fn get_or_wait(&mut self, peer: &NodeId) -> ConnectionLookup {
        if let Some(conn) = self.open(peer) {
            self.use_count += 1;
            conn.last_used.store(self.use_count, Relaxed);
            return ConnectionLookup::Ready(conn);
        }

        if self.is_stopped {
            return ConnectionLookup::Stopped;
        }

        let must_dial = self.begin_dial(peer);
        let (sender, receiver) = oneshot::channel();

        let slot = self.slots.entry(peer.clone()).or_default();
        let callers = &mut slot.waiting.callers;
        callers.retain(|caller| !caller.is_closed());
        callers.push(sender);

        ConnectionLookup::Pending {
            must_dial,
            receiver,
        }
    }

    /// Returns where a message to the peer must go, and counts that as a use of its connection.
    pub(crate) fn route(&mut self, peer: &NodeId) -> Route<'_> {
        self.use_count += 1;
        let Some(slot) = self.slots.get_mut(peer) else {
            return Route::Unreachable;
        };

        if let Some(conn) = &slot.current {
            conn.last_used.store(self.use_count, Relaxed);
            Route::Connection(Arc::clone(conn))
        } else if slot.is_dialling {
            Route::Queue(&mut slot.waiting)
        } else {
            Route::Unreachable
        }
    }

    pub(crate) fn current(&self, peer: &NodeId) -> Option<Arc<Conn>> {
        self.slots.get(peer)?.current.clone()
    }

    /// The peer's connection if it is not known to be dead.
    pub(crate) fn open(&self, peer: &NodeId) -> Option<Arc<Conn>> {
        self.current(peer).filter(|conn| conn.is_open())
    }

    pub(crate) fn connections_to(&self, peer: &NodeId) -> Vec<Arc<Conn>> {
        self.all
            .values()
            .filter(|conn| conn.peer == *peer)
            .cloned()
            .collect()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Conn>> {
        self.all.values().cloned().collect()
    }

    /// Registers a dial; `false` if the peer is connected or being dialled.
    pub(crate) fn begin_dial(&mut self, peer: &NodeId) -> bool {
        if self.open(peer).is_some() {
            return false;
        }

        self.begin_redial(peer)
    }

    /// Registers a dial even if the peer is connected.
    pub(crate) fn begin_redial(&mut self, peer: &NodeId) -> bool {
        if self.is_stopped {
            return false;
        }

        let slot = self.slots.entry(peer.clone()).or_default();
        let is_first = !slot.is_dialling;
        slot.is_dialling = true;
        is_first
    }

    pub(super) fn end_dial(&mut self, peer: &NodeId) {
        if let Some(slot) = self.slots.get_mut(peer) {
            slot.is_dialling = false;
        }
        self.remove_slot_if_unused(peer);
    }

    /// Registers a `Transport::reconnect`; `false` if one is in progress.
    pub(crate) fn begin_reconnect(&mut self, peer: &NodeId) -> bool {
        if self.is_stopped {
            return false;
        }

        let slot = self.slots.entry(peer.clone()).or_default();
        let is_first = !slot.is_reconnecting;
        slot.is_reconnecting = true;
        is_first
    }

    pub(super) fn end_reconnect(&mut self, peer: &NodeId) {
        if let Some(slot) = self.slots.get_mut(peer) {
            slot.is_reconnecting = false;
        }
        self.remove_slot_if_unused(peer);
    }

    /// Refuses further connections and removes all current ones.
    pub(crate) fn stop(&mut self) -> Vec<Arc<Conn>> {
        self.is_stopped = true;
        self.slots.clear();
        std::mem::take(&mut self.all).into_values().collect()
    }

    fn remove_slot_if_unused(&mut self, peer: &NodeId) {
        if self.slots.get(peer).is_some_and(Slot::is_unused) {
            self.slots.remove(peer);
        }
    }

    /// The longest per-peer queues of messages and of direct messages.
    #[cfg(feature = "metrics")]
    pub(crate) fn longest_queues(&self) -> (usize, usize) {
        let on_connections = self.all.values().map(|conn| conn.messages.len());
        let during_dials = self.slots.values().map(|slot| slot.waiting.messages.len());
        let messages = on_connections.chain(during_dials).max();
        let directs = self.all.values().map(|conn| conn.directs.sending()).max();
        (messages.unwrap_or(0), directs.unwrap_or(0))
    }

    /// The connections to evict: idle and least recently used first, and never `newest`.
    pub(crate) fn surplus(&self, max: usize, newest: Option<u64>) -> Vec<Arc<Conn>> {
        let current = || self.slots.values().filter_map(|slot| slot.current.as_ref());
        // Runs at each admission, so only query quinn about each connection when over the limit.
        if current().count() <= max {
            return Vec::new();
        }

        let open_count = current().filter(|conn| conn.is_open()).count();
        let surplus = open_count.saturating_sub(max);

        let mut candidates: Vec<_> = current()
            .filter(|conn| conn.is_open() && Some(conn.id) != newest)
            .cloned()
            .collect();
        candidates.sort_by_key(|conn| {
            let is_busy = !conn.directs.is_idle();
            (is_busy, conn.last_used.load(Relaxed))
        });
        candidates.truncate(surplus);
        candidates
    }
}

/// Whether `old` belongs to a live process with a later epoch than that of `new`.
///
/// From the same address, a lower epoch is a restart with the clock set back: the old process is
/// gone.
fn is_live_successor(old: &Conn, new: &Conn) -> bool {
    old.epoch > new.epoch
        && old.is_open()
        && old.connection.remote_address() != new.connection.remote_address()
}

/// Whether `new` is the one to keep of two connections to the same process.
fn replaces_duplicate(new: &Conn, old: &Conn, keeps_own_dial: bool) -> bool {
    if !old.is_open() {
        return true;
    }

    // If both go in one direction or are far apart, the dialler knew that the older one is
    // useless.
    let has_same_direction = old.dialled == new.dialled;
    let time_between = new.admitted_at.duration_since(old.admitted_at);
    if has_same_direction || time_between > DIAL_DURATION_MAX {
        return true;
    }

    // The dials were simultaneous. Both ends keep the one that the same node has dialled.
    let is_own_dial = new.dialled;
    is_own_dial == keeps_own_dial
}
