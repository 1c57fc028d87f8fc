//! A bounded queue from the protocol to one reader. Pushing never blocks: items that do not fit are
//! dropped, and the reader gets their exact number at the position of the gap.

use std::{
    collections::VecDeque,
    sync::Mutex,
    task::{Context, Poll, Waker},
};

use crate::{
    net::Peak,
    util::{parking, sync::lock},
};

/// The default capacity.
pub(crate) const DEFAULT_QUEUE_CAPACITY: usize = 1_024;
/// The bytes of records at which a queue is full, whatever its length. A reader that has stopped
/// would otherwise keep a thousand long values that the store has dropped.
pub(super) const QUEUED_BYTES_MAX: usize = 16 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::driver) enum Item<T> {
    Next(T),
    /// The number of items dropped at this position.
    Lagged(u64),
}

/// Decides when an item is dropped from a full queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueuePriority {
    /// The item comes in bursts, and has this many bytes. It is dropped while the queue is full of
    /// any items.
    Bulk(usize),
    /// The item is dropped while the queue is full of items that are not bulk.
    Normal,
    /// The item is rare, and never dropped.
    Critical,
}

pub(in crate::driver) struct BoundedQueue<T> {
    capacity: usize,
    state: Mutex<State<T>>,
    peak_len: Peak,
}

struct State<T> {
    /// Invariant: at most `capacity` are bulk, at most `capacity` are normal, and no two `Lagged`
    /// are adjacent.
    items: VecDeque<(Item<T>, QueuePriority)>,
    /// The number of `items` that are `Next`.
    len: usize,
    /// The number of `items` that are bulk.
    bulk_len: usize,
    bulk_bytes: usize,
    is_closed: bool,
    waker: Option<Waker>,
}

impl<T> BoundedQueue<T> {
    pub(super) fn with_capacity(capacity: usize) -> Self {
        let state = State {
            items: VecDeque::new(),
            len: 0,
            bulk_len: 0,
            bulk_bytes: 0,
            is_closed: false,
            waker: None,
        };
        Self {
            capacity,
            state: Mutex::new(state),
            peak_len: Peak::default(),
        }
    }

    #[cfg(test)]
    fn push(&self, item: T) {
        self.push_with_priority(QueuePriority::Normal, item);
    }

    pub(super) fn push_with_priority(&self, priority: QueuePriority, item: T) {
        let mut state = lock(&self.state);
        if state.is_closed {
            return;
        }

        let is_full = match priority {
            QueuePriority::Bulk(_) => {
                state.len >= self.capacity || state.bulk_bytes >= QUEUED_BYTES_MAX
            }
            QueuePriority::Normal => state.len - state.bulk_len >= self.capacity,
            QueuePriority::Critical => false,
        };
        if is_full {
            state.count_dropped();
            return;
        }

        state.items.push_back((Item::Next(item), priority));
        state.len += 1;
        if let QueuePriority::Bulk(bytes) = priority {
            state.bulk_len += 1;
            state.bulk_bytes += bytes;
        }
        self.peak_len.track(state.len);

        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Refuses further pushes. Queued items can still be read.
    pub(in crate::driver) fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        let waker = state.waker.take();
        drop(state);

        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Closes the queue and discards its items.
    pub(in crate::driver) fn close_and_discard(&self) {
        let discarded = {
            let mut state = lock(&self.state);
            state.is_closed = true;
            state.len = 0;
            state.bulk_len = 0;
            state.bulk_bytes = 0;
            std::mem::take(&mut state.items)
        };

        self.close();
        drop(discarded); // outside the lock, since a drop may run user code
    }

    #[cfg(test)]
    fn drain(&self) -> Vec<Item<T>> {
        let mut state = lock(&self.state);
        std::iter::from_fn(|| state.pop()).collect()
    }

    /// Waits for the next item; `None` once the queue is closed and drained.
    pub(super) fn next_blocking(&self) -> Option<Item<T>> {
        parking::wait(|cx| self.poll_next(cx))
    }

    pub(super) fn poll_next(&self, cx: &mut Context<'_>) -> Poll<Option<Item<T>>> {
        let mut state = lock(&self.state);
        if let Some(item) = state.pop() {
            return Poll::Ready(Some(item));
        }
        if state.is_closed {
            return Poll::Ready(None);
        }

        if let Some(waker) = &mut state.waker {
            waker.clone_from(cx.waker());
        } else {
            state.waker = Some(cx.waker().clone());
        }
        Poll::Pending
    }

    /// The current length, and the peak since the last call.
    #[cfg(feature = "metrics")]
    pub(in crate::driver) fn take_lengths(&self) -> (usize, usize) {
        (lock(&self.state).len, self.peak_len.take())
    }
}

impl<T> State<T> {
    /// Counts a dropped item in the gap at the end of the queue.
    fn count_dropped(&mut self) {
        if let Some((Item::Lagged(missed), _)) = self.items.back_mut() {
            *missed += 1;
        } else {
            let gap = Item::Lagged(1);
            self.items.push_back((gap, QueuePriority::Critical));
        }
    }

    fn pop(&mut self) -> Option<Item<T>> {
        let (item, priority) = self.items.pop_front()?;
        if let QueuePriority::Bulk(bytes) = priority {
            self.bulk_len -= 1;
            self.bulk_bytes -= bytes;
        }
        if matches!(item, Item::Next(_)) {
            self.len -= 1;
        }

        Some(item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_reader_gets_the_size_and_position_of_each_gap() {
        let queue = BoundedQueue::with_capacity(DEFAULT_QUEUE_CAPACITY);
        let overflow = 6;
        for number in 0..DEFAULT_QUEUE_CAPACITY + overflow {
            queue.push(number);
        }

        assert_eq!(queue.next_blocking(), Some(Item::Next(0)));
        queue.push(5_000);
        queue.push(5_001);

        let remaining = queue.drain();
        let items_before_gap = DEFAULT_QUEUE_CAPACITY - 1; // one was read
        assert_eq!(
            remaining[items_before_gap..],
            [
                Item::Lagged(overflow as u64),
                Item::Next(5_000),
                Item::Lagged(1)
            ]
        );
        assert_eq!(queue.drain(), []);
    }

    #[test]
    fn bulk_items_do_not_displace_others_and_a_critical_item_is_never_dropped() {
        let queue = BoundedQueue::with_capacity(2);
        let priorities = [
            QueuePriority::Bulk(0),
            QueuePriority::Bulk(0),
            QueuePriority::Bulk(0),
            QueuePriority::Normal,
            QueuePriority::Normal,
            QueuePriority::Normal,
            QueuePriority::Critical,
        ];
        for (number, priority) in priorities.into_iter().enumerate() {
            queue.push_with_priority(priority, number);
        }

        let next = Item::Next;
        assert_eq!(
            queue.drain(),
            [
                next(0),
                next(1),
                Item::Lagged(1),
                next(3),
                next(4),
                Item::Lagged(1),
                next(6)
            ]
        );
    }

    #[test]
    fn queued_items_are_read_after_the_close() {
        let queue = BoundedQueue::with_capacity(DEFAULT_QUEUE_CAPACITY);
        queue.push(1);
        queue.close();
        queue.push(2);

        assert_eq!(queue.drain(), [Item::Next(1)]);
        assert_eq!(queue.next_blocking(), None);
    }

    #[test]
    fn close_and_discard_drops_the_queued_items() {
        let queue = BoundedQueue::with_capacity(DEFAULT_QUEUE_CAPACITY);
        queue.push(1);
        queue.close_and_discard();

        assert_eq!(queue.next_blocking(), None);
    }

    /// The number of pushes that `item` represents. Panics unless it follows `seen` earlier ones.
    fn pushes_represented(item: &Item<u32>, seen: u64) -> u64 {
        match *item {
            Item::Next(number) => {
                assert_eq!(u64::from(number), seen, "{number} after {seen}");
                1
            }
            Item::Lagged(missed) => missed,
        }
    }

    #[test]
    fn any_mix_of_pushes_and_reads_accounts_for_every_item() {
        use proptest::prelude::*;
        proptest!(|(steps in proptest::collection::vec((0_u32..700, 0_usize..700), 1..12))| {
            let queue = BoundedQueue::with_capacity(DEFAULT_QUEUE_CAPACITY);
            let mut pushed = 0_u64;
            let mut seen = 0_u64;

            for (pushes, reads) in steps {
                for _ in 0..pushes {
                    queue.push(u32::try_from(pushed).unwrap());
                    pushed += 1;
                }

                for _ in 0..reads {
                    if let Some(item) = lock(&queue.state).pop() {
                        seen += pushes_represented(&item, seen);
                    }
                }
            }

            for item in queue.drain() {
                seen += pushes_represented(&item, seen);
            }
            prop_assert_eq!(seen, pushed);
        });
    }
}
