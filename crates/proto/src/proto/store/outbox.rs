//! The queue of unsent local writes. It refers to slots, so a key that changes faster than it
//! is sent needs one entry and sends its latest value. Types are served round-robin, so that none
//! waits for the backlog of another.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::proto::store::ranges::Ranges;
use crate::types::built_in::{BuiltIn, Priority};
use crate::types::state::StateType;
use crate::util::small_map::SmallMap;

/// More than two datagrams of one type go as bulk: a stream costs less than datagrams that are each
/// acknowledged.
const BULK_THRESHOLD: usize = 1_800;

/// A *lane* is a send priority. Membership updates have their own queue, ahead of all lanes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SendLane {
    /// Circuit breakers, drains, and writes marked urgent.
    Urgent,
    State,
    /// Tracked connections, which are many and can wait.
    Bulk,
}

impl SendLane {
    pub(crate) fn for_write(state_type: &StateType, urgent: bool) -> Self {
        if urgent {
            return Self::Urgent;
        }
        match BuiltIn::from_name(state_type.as_str()).map(BuiltIn::priority) {
            Some(Priority::Urgent) => Self::Urgent,
            Some(Priority::Bulk) => Self::Bulk,
            Some(Priority::Ordinary) | None => Self::State,
        }
    }
}

/// A key with an unsent write.
#[derive(Clone, Debug)]
pub(super) struct QueuedWrite {
    pub(super) state_type: StateType,
    /// The slot in the type's table.
    pub(super) slot: u32,
    /// The dot of its newest write.
    pub(super) seq: u64,
    /// Unsent earlier dots, which the newest supersedes.
    pub(super) superseded: Ranges,
    /// Whether the write is sent through two relays for each range of members.
    pub(super) urgent: bool,
    pub(super) size: usize,
}

/// A write that has left the outbox.
pub(super) struct PoppedWrite {
    pub(super) queued: QueuedWrite,
    pub(super) lane: SendLane,
    /// The value that was passed to `keep_value`.
    pub(super) zero_ttl_value: Option<Bytes>,
}

/// The position of a write in its type's queue. The fields are compared in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct OrderKey {
    lane: SendLane,
    /// Entries are numbered from 1, in the order in which they were first queued.
    number: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Outbox {
    queues: SmallMap<StateType, TypeQueue>,
    last_number: u64,
    round_robin_clock: u64,
    len: usize,
    bytes: usize,
    /// The values of writes whose time to live is zero, by their keys in `order`. Such writes
    /// expire before they are sent.
    zero_ttl_values: BTreeMap<OrderKey, Bytes>,
}

/// The unsent writes of one type.
#[derive(Clone, Debug, Default)]
struct TypeQueue {
    /// By lane, then in the order in which they were first queued.
    order: BTreeMap<OrderKey, QueuedWrite>,
    /// Invariant: maps exactly the slots in `order` to their keys there.
    order_keys: BTreeMap<u32, OrderKey>,
    bytes: usize,
    /// The `round_robin_clock` at which the type was last served, or began to wait.
    waiting_since: u64,
}

/// The type with the lowest rank is sent next. The fields are compared in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SendRank {
    lane: SendLane,
    is_bulk: bool,
    waiting_since: u64,
}

impl TypeQueue {
    fn rank(&self) -> Option<SendRank> {
        let (first_key, _) = self.order.first_key_value()?;
        let lane = first_key.lane;

        Some(SendRank {
            lane,
            is_bulk: lane != SendLane::Urgent && self.bytes > BULK_THRESHOLD,
            waiting_since: self.waiting_since,
        })
    }

    /// The number of the oldest entry in any lane.
    fn oldest(&self) -> Option<u64> {
        let lanes = [SendLane::Urgent, SendLane::State, SendLane::Bulk];
        lanes
            .into_iter()
            .filter_map(|lane| self.order.range(OrderKey { lane, number: 0 }..).next())
            .map(|(order_key, _)| order_key.number)
            .min()
    }
}

impl Outbox {
    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Queues a write. With `is_new_key`, any queued entry for the slot belongs to another key and
    /// is dropped.
    pub(super) fn push(
        &mut self,
        state_type: &StateType,
        slot: u32,
        is_new_key: bool,
        seq: u64,
        size: usize,
        urgent: bool,
    ) {
        let lane = SendLane::for_write(state_type, urgent);
        let queue = self.queues.entry(state_type.clone()).or_default();
        if queue.order.is_empty() {
            self.round_robin_clock += 1;
            queue.waiting_since = self.round_robin_clock;
        }

        // One lookup both finds the slot's order key and reserves its entry. A slot that is not
        // queued gets a placeholder, which is replaced below. Entries are numbered from 1, so no
        // queued write has the placeholder as its key.
        let placeholder_key = OrderKey { lane, number: 0 };
        let order_key = queue.order_keys.entry(slot).or_insert(placeholder_key);
        let previous = if *order_key == placeholder_key {
            None
        } else {
            queue.order.remove(order_key)
        };

        if let Some(previous) = &previous {
            self.zero_ttl_values.remove(order_key);
            self.bytes -= previous.size;
            queue.bytes -= previous.size;
        } else {
            self.len += 1;
        }
        self.bytes += size;
        queue.bytes += size;

        let superseded_write = if is_new_key { None } else { previous };
        let queued = if let Some(mut queued) = superseded_write {
            if queued.seq != seq {
                queued.superseded.insert(queued.seq);
            }

            // The entry keeps its number, and moves to the more urgent of the two lanes.
            order_key.lane = lane.min(order_key.lane);

            queued.seq = seq;
            queued.urgent |= urgent;
            queued.size = size;
            queued
        } else {
            self.last_number += 1;
            *order_key = OrderKey {
                lane,
                number: self.last_number,
            };
            QueuedWrite {
                state_type: state_type.clone(),
                slot,
                seq,
                superseded: Ranges::default(),
                urgent,
                size,
            }
        };

        queue.order.insert(*order_key, queued);
    }

    /// Keeps the value of a slot's queued write, whose time to live is zero.
    pub(super) fn keep_value(&mut self, state_type: &StateType, slot: u32, value: Bytes) {
        let Some(queue) = self.queues.get(state_type) else {
            return;
        };

        if let Some(order_key) = queue.order_keys.get(&slot) {
            self.zero_ttl_values.insert(*order_key, value);
        }
    }

    /// The number of the newest entry.
    pub(super) fn last(&self) -> u64 {
        self.last_number
    }

    /// The number of the oldest entry; `u64::MAX` if there is none.
    pub(super) fn oldest(&self) -> u64 {
        self.queues
            .values()
            .filter_map(TypeQueue::oldest)
            .min()
            .unwrap_or(u64::MAX)
    }

    pub(super) fn next_lane(&self) -> Option<SendLane> {
        self.next_rank().map(|rank| rank.lane)
    }

    pub(super) fn is_next_bulk(&self) -> bool {
        self.next_rank().is_some_and(|rank| rank.is_bulk)
    }

    fn next_rank(&self) -> Option<SendRank> {
        self.queues.values().filter_map(TypeQueue::rank).min()
    }

    /// The entries in the order in which the next batch takes them.
    pub(super) fn iter(&self) -> impl Iterator<Item = &QueuedWrite> {
        let mut queues: Vec<_> = self.queues.values().collect();
        queues.sort_by_key(|queue| queue.rank());
        queues.into_iter().flat_map(|queue| queue.order.values())
    }

    /// Pops the next entry. With `filter`, pops the next entry of that type if it is in that lane.
    pub(super) fn pop(&mut self, filter: Option<(&StateType, SendLane)>) -> Option<PoppedWrite> {
        let queue = match filter {
            Some((state_type, _)) => self.queues.get_mut(state_type)?,
            None => self
                .queues
                .values_mut()
                .filter(|queue| !queue.order.is_empty())
                .min_by_key(|queue| queue.rank())?,
        };

        let next = queue.order.first_entry()?;
        let lane = next.key().lane;
        if filter.is_some_and(|(_, required_lane)| required_lane != lane) {
            return None;
        }

        let zero_ttl_value = self.zero_ttl_values.remove(next.key());
        let queued = next.remove();
        queue.order_keys.remove(&queued.slot);
        queue.bytes -= queued.size;
        self.bytes -= queued.size;
        self.len -= 1;

        self.round_robin_clock += 1;
        queue.waiting_since = self.round_robin_clock;

        Some(PoppedWrite {
            queued,
            lane,
            zero_ttl_value,
        })
    }

    pub(super) fn clear(&mut self) {
        *self = Self {
            last_number: self.last_number,
            ..Self::default()
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW_KEY: bool = true;
    const SAME_KEY: bool = false;
    const URGENT: bool = true;
    const NOT_URGENT: bool = false;
    /// The size of a write in bytes.
    const SIZE: usize = 10;

    /// The queued slots in send order, each with its dots.
    fn queued_dots(outbox: &Outbox) -> Vec<(u32, Vec<u64>)> {
        let mut outbox = outbox.clone();
        let mut slots = Vec::new();
        while let Some(PoppedWrite { queued, .. }) = outbox.pop(None) {
            let superseded = queued.superseded.iter().flat_map(|(lo, hi)| lo..=hi);
            let dots = superseded.chain([queued.seq]).collect();
            slots.push((queued.slot, dots));
        }

        slots
    }

    #[test]
    fn a_rewritten_key_keeps_its_position_and_supersedes_its_earlier_dots() {
        let mut outbox = Outbox::default();
        let state_type = StateType::shared("routes");
        for (slot, seq) in [(7, 1), (8, 2), (7, 3), (7, 4)] {
            outbox.push(&state_type, slot, SAME_KEY, seq, SIZE, NOT_URGENT);
        }

        assert_eq!(queued_dots(&outbox), [(7, vec![1, 3, 4]), (8, vec![2])]);
        assert_eq!(outbox.bytes(), 2 * SIZE);
        assert_eq!((outbox.last(), outbox.oldest()), (2, 1));

        outbox.push(&state_type, 8, SAME_KEY, 5, SIZE, URGENT);
        assert_eq!(outbox.next_lane(), Some(SendLane::Urgent));
        assert_eq!(queued_dots(&outbox)[0], (8, vec![2, 5]));
    }

    #[test]
    fn a_short_queue_goes_first_and_long_ones_are_served_round_robin() {
        let mut outbox = Outbox::default();
        for (name, slots, size) in [("a", 0..3, 2_000), ("b", 10..12, 2_000), ("c", 20..21, 50)] {
            let state_type = StateType::shared(name);
            for slot in slots {
                outbox.push(&state_type, slot, NEW_KEY, slot.into(), size, NOT_URGENT);
            }
        }

        let slots: Vec<_> = queued_dots(&outbox)
            .into_iter()
            .map(|(slot, _)| slot)
            .collect();
        assert_eq!(slots, [20, 0, 10, 1, 11, 2]);
        assert!(!outbox.is_next_bulk());

        outbox.pop(None);
        assert!(outbox.is_next_bulk());
        assert_eq!(outbox.oldest(), 1);
    }

    /// The earlier dot must stay a gap: a peer that treated it as superseded would keep the record
    /// that it deleted.
    #[test]
    fn a_reused_slot_supersedes_no_earlier_dots() {
        let mut outbox = Outbox::default();
        let state_type = StateType::shared("routes");
        outbox.push(&state_type, 7, NEW_KEY, 1, SIZE, NOT_URGENT);
        outbox.push(&state_type, 7, NEW_KEY, 2, SIZE, NOT_URGENT);

        assert_eq!(queued_dots(&outbox), [(7, vec![2])]);
        assert_eq!(outbox.bytes(), SIZE);

        assert!(outbox.pop(None).is_some());
        assert!(outbox.pop(None).is_none());
        assert!(outbox.is_empty());
    }
}
