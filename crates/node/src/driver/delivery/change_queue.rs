//! The queue of changes for one watcher. Once it is full, it keeps one change for each
//! key, so that a slow reader skips versions but still ends with the right records.
//!
//! It is made of B-trees, because it grows under the core's lock, where a hash table or a ring
//! buffer would stall to move its items.

use std::collections::BTreeMap;
use std::task::{Context, Poll, Waker};

use phalanx_proto::{
    NodeId,
    types::state::{StateChange, SyncableState, merged_change},
};
use tokio::sync::mpsc;

use super::bounded_queue::QUEUED_BYTES_MAX;

/// The epoch of an input for which no reader needs one.
pub(super) const NO_EPOCH: u64 = 0;

/// An input to a table. Inputs arrive in the order in which they happened.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "nearly all are records")]
pub enum TableInput {
    /// A record change and, for types that are hidden when their source dies, the epoch of the
    /// write.
    Record(StateChange, u64),
    /// The members have changed, or the node has begun to serve from saved state.
    Members,
    /// The first sync with the peers is complete.
    Synced,
    /// The node has started or stopped, or a type was switched off or on.
    Reset,
    /// A barrier: the table's feed (its reader of this queue) drops it once it has applied all
    /// earlier inputs.
    Barrier(mpsc::Sender<()>),
}

impl TableInput {
    fn value_bytes(&self) -> usize {
        let len = |record: &SyncableState| record.value.as_bytes().len();
        match self {
            Self::Record(StateChange::Put { new, old }, _) => {
                len(new) + old.as_ref().map_or(0, len)
            }
            Self::Record(change, _) => change.record().map_or(0, len),
            _ => 0,
        }
    }
}

/// The reader of a queue, which decides what a full queue does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::driver) enum ChangeReader {
    /// Changes of one key are merged, and a record that is added and removed again is omitted.
    Application,
    /// Changes of one key are merged. No removal is omitted, since a table also learns of records
    /// in other ways.
    Feed,
    /// Further changes are dropped. A stalled client of the control socket must not cost a copy of
    /// the type.
    Client,
}

/// Identifies a register, which holds one record at a time: a key and, for a per-node type, the
/// source.
type RegisterName = (String, Option<NodeId>);

pub(in crate::driver) struct ChangeQueue {
    reader: ChangeReader,
    /// The length up to which every change is kept.
    capacity: usize,
    waiting: WaitingChanges,
    /// The sequence number of the last queued input.
    last_number: u64,
    /// The number of changes that were merged or dropped since the last `Lagged`.
    missed: u64,
    peak_len: usize,
    is_closed: bool,
    waker: Option<Waker>,
}

#[derive(Default)]
pub(in crate::driver) struct WaitingChanges {
    by_number: BTreeMap<u64, Box<TableInput>>,
    /// Each register's last change, if that arrived while the queue was full.
    mergeable: BTreeMap<RegisterName, Mergeable>,
    /// The bytes of the values in `by_number`.
    bytes: usize,
}

#[derive(Clone, Copy)]
struct Mergeable {
    number: u64,
    /// The change inserts a record under a name where the reader has none, and may be omitted if a
    /// removal follows.
    can_cancel_out: bool,
}

impl ChangeQueue {
    pub(in crate::driver) fn new(reader: ChangeReader, capacity: usize) -> Self {
        let waiting = WaitingChanges::default();
        Self {
            reader,
            capacity,
            waiting,
            last_number: 0,
            missed: 0,
            peak_len: 0,
            is_closed: false,
            waker: None,
        }
    }

    /// Queues a change. With `has_old_records`, the reader may have records of an earlier run,
    /// which are missing from the store.
    pub(super) fn push_change(&mut self, change: &StateChange, epoch: u64, has_old_records: bool) {
        let Some(record) = change.record() else {
            return;
        };

        if self.waiting.by_number.len() < self.capacity && self.waiting.bytes < QUEUED_BYTES_MAX {
            // Merging a later change into an earlier one would let it overtake this change.
            if !self.waiting.mergeable.is_empty() {
                self.waiting.mergeable.remove(&register_name(record));
            }
            self.push(TableInput::Record(change.clone(), epoch));
            return;
        }

        if self.reader == ChangeReader::Client {
            self.missed += 1;
            return;
        }

        self.push_or_merge(register_name(record), change, epoch, has_old_records);
    }

    /// Adds a change to a full queue, merging it with the register's last change if possible.
    fn push_or_merge(
        &mut self,
        name: RegisterName,
        change: &StateChange,
        epoch: u64,
        has_old_records: bool,
    ) {
        let Some(mergeable) = self.waiting.mergeable.get(&name).copied() else {
            self.push_mergeable(name, change, epoch, has_old_records);
            return;
        };

        // The reader never had the record, so its insertion and its removal cancel out.
        let is_removal = !matches!(change, StateChange::Put { .. });
        if mergeable.can_cancel_out && is_removal {
            let insertion = self.waiting.by_number.remove(&mergeable.number);
            self.waiting.bytes -= insertion.map_or(0, |input| input.value_bytes());
            self.waiting.mergeable.remove(&name);
            self.missed += 2; // the insertion and the removal
            return;
        }

        if let Some(input) = self.waiting.by_number.get_mut(&mergeable.number)
            && let TableInput::Record(earlier, _) = &**input
        {
            let combined = TableInput::Record(merged_change(earlier, change.clone()), epoch);
            self.waiting.bytes += combined.value_bytes();
            self.waiting.bytes -= input.value_bytes();

            **input = combined;
            self.missed += 1;
        }
    }

    /// Queues a change into which the register's later changes can be merged.
    fn push_mergeable(
        &mut self,
        name: RegisterName,
        change: &StateChange,
        epoch: u64,
        has_old_records: bool,
    ) {
        self.push(TableInput::Record(change.clone(), epoch));

        let may_omit = self.reader == ChangeReader::Application && !has_old_records;
        let is_insertion = matches!(change, StateChange::Put { old: None, .. });
        let mergeable = Mergeable {
            number: self.last_number,
            can_cancel_out: may_omit && is_insertion,
        };
        self.waiting.mergeable.insert(name, mergeable);
    }

    /// Queues an input whatever the queue's length.
    pub(in crate::driver) fn push(&mut self, input: TableInput) {
        self.last_number += 1;
        self.waiting.bytes += input.value_bytes();
        let input = Box::new(input);
        self.waiting.by_number.insert(self.last_number, input);

        self.peak_len = self.peak_len.max(self.waiting.by_number.len());
        self.wake();
    }

    /// Yields the next input. After merges, `Lagged` comes once the queue is empty, so that a
    /// reader that then drops the stream has every removal. A client's changes are dropped
    /// instead of merged, so it gets `Lagged` immediately.
    pub(super) fn poll_next(&mut self, cx: &Context<'_>) -> Poll<Option<TableInput>> {
        let may_report = self.reader == ChangeReader::Client || self.waiting.by_number.is_empty();
        if self.missed > 0 && may_report {
            let missed = std::mem::take(&mut self.missed);
            let lagged = StateChange::Lagged { missed };
            return Poll::Ready(Some(TableInput::Record(lagged, NO_EPOCH)));
        }

        let next = self.waiting.next();
        if next.is_none() && !self.is_closed {
            self.waker = Some(cx.waker().clone());
            return Poll::Pending;
        }

        Poll::Ready(next)
    }

    /// Removes and returns all inputs, in constant time.
    pub(super) fn take_all(&mut self) -> WaitingChanges {
        std::mem::take(&mut self.waiting)
    }

    /// Ends the stream once it is drained.
    pub(in crate::driver) fn close(&mut self) {
        self.is_closed = true;
        self.wake();
    }

    /// The current length, and the peak since the last call.
    #[cfg(feature = "metrics")]
    pub(super) fn take_lengths(&mut self) -> (usize, usize) {
        let peak_len = std::mem::take(&mut self.peak_len);
        (self.waiting.by_number.len(), peak_len)
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Iterator for WaitingChanges {
    type Item = TableInput;

    fn next(&mut self) -> Option<TableInput> {
        let (number, input) = self.by_number.pop_first()?;
        self.bytes -= input.value_bytes();
        if !self.mergeable.is_empty() {
            self.forget_mergeable(number, &input);
        }
        Some(*input)
    }
}

impl WaitingChanges {
    /// Prevents merges into an input that has left the queue.
    fn forget_mergeable(&mut self, number: u64, input: &TableInput) {
        let TableInput::Record(change, _) = input else {
            return;
        };
        let Some(name) = change.record().map(register_name) else {
            return;
        };

        let last_change = self.mergeable.get(&name);
        if last_change.is_some_and(|last_change| last_change.number == number) {
            self.mergeable.remove(&name);
        }
    }
}

fn register_name(record: &SyncableState) -> RegisterName {
    let key = record.key.clone();
    if record.state_type.is_per_node() {
        (key, Some(record.source_node.clone()))
    } else {
        (key, None)
    }
}

#[cfg(test)]
mod tests {
    use phalanx_proto::internals::ValueInternals;
    use phalanx_proto::types::state::Value;
    use proptest::prelude::*;

    use super::*;

    type Records = BTreeMap<String, SyncableState>;

    #[derive(Clone, Copy, Debug)]
    enum Action {
        Put,
        Remove,
        Read,
    }

    /// The actions to draw from. Repeated ones are drawn more often.
    const ACTIONS: &[Action] = &[
        Action::Put,
        Action::Put,
        Action::Remove,
        Action::Read,
        Action::Read,
    ];

    fn record(key: u32, version: u64) -> SyncableState {
        let source = NodeId::new("a").unwrap();
        SyncableState::new("t", key.to_string(), Value::NIL, version, source)
    }

    /// Applies the next change, which must replace what the copy has. Returns how many changes it
    /// represents.
    fn apply_next(queue: &mut ChangeQueue, copy: &mut Records) -> Option<u64> {
        let polled = queue.poll_next(&Context::from_waker(Waker::noop()));
        let Poll::Ready(Some(TableInput::Record(change, _))) = polled else {
            return None;
        };

        match change {
            StateChange::Put { new, old } => assert_eq!(copy.insert(new.key.clone(), new), old),
            StateChange::Removed { old } | StateChange::Expired { old } => {
                assert_eq!(copy.remove(&old.key), Some(old));
            }
            StateChange::Lagged { missed } => return Some(missed),
            other => panic!("an unknown change: {other:?}"),
        }
        Some(1)
    }

    #[test]
    fn a_reader_of_any_speed_ends_with_the_records_and_accounts_for_every_change() {
        let step = (proptest::sample::select(ACTIONS), 0..6_u32);
        proptest!(|(steps in proptest::collection::vec(step.clone(), 1..200))| {
            let has_old_records = false;
            let capacity = 3;
            let mut queue = ChangeQueue::new(ChangeReader::Application, capacity);
            let mut store = Records::new();
            let mut copy = Records::new();
            let mut pushed = 0;
            let mut accounted = 0;

            for (action, key) in steps {
                let new = record(key, pushed);
                let change = match action {
                    Action::Put => {
                        let old = store.insert(new.key.clone(), new.clone());
                        Some(StateChange::Put { old, new })
                    }
                    Action::Remove => store.remove(&new.key).map(|old| StateChange::Removed { old }),
                    Action::Read => None,
                };

                if let Some(change) = change {
                    queue.push_change(&change, NO_EPOCH, has_old_records);
                    pushed += 1;
                } else {
                    accounted += apply_next(&mut queue, &mut copy).unwrap_or(0);
                }
            }

            while let Some(changes) = apply_next(&mut queue, &mut copy) {
                accounted += changes;
            }
            prop_assert_eq!(copy, store);
            prop_assert_eq!(accounted, pushed);
        });
    }

    #[test]
    fn a_reader_that_has_stopped_keeps_few_expired_values() {
        let value = Value::encode(&"x".repeat(100_000)).unwrap();

        for reader in [ChangeReader::Application, ChangeReader::Client] {
            let mut queue = ChangeQueue::new(reader, 1_024);
            for key in 0..500 {
                let mut new = record(key, 1);
                new.value = value.clone();
                let expiry = StateChange::Expired { old: new.clone() };

                queue.push_change(&StateChange::Put { new, old: None }, NO_EPOCH, false);
                queue.push_change(&expiry, NO_EPOCH, false);
            }

            let mut waiting = queue.take_all();
            assert!(waiting.by_ref().count() < 200, "{reader:?}");
            assert_eq!(waiting.bytes, 0);
        }
    }

    #[test]
    fn a_record_that_is_added_and_removed_stays_queued_only_if_the_reader_may_have_it() {
        for (reader, has_old_records, len) in [
            (ChangeReader::Application, false, 0),
            (ChangeReader::Application, true, 100),
            (ChangeReader::Feed, false, 100),
            (ChangeReader::Client, true, 0),
        ] {
            let capacity = 0; // always full
            let mut queue = ChangeQueue::new(reader, capacity);

            for key in 0..100 {
                let put = StateChange::Put {
                    new: record(key, 1),
                    old: None,
                };
                let removal = StateChange::Removed {
                    old: record(key, 1),
                };
                queue.push_change(&put, NO_EPOCH, has_old_records);
                queue.push_change(&removal, NO_EPOCH, has_old_records);
            }

            assert_eq!(queue.take_all().count(), len, "{reader:?}");
        }
    }
}
