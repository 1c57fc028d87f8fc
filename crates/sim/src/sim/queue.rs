//! The event queue, ordered by time and then by insertion.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, VecDeque},
};

use phalanx_proto::{NodeId, wire::CloseCode};

use super::{
    bandwidth::ThrottleKey,
    fault_kinds::FaultAction,
    link::HalfStreamKey,
    process::{CoreInput, Pid},
};

/// An event of the simulation.
#[derive(Debug)]
pub(crate) enum Step {
    /// A process's timer fires. Ignored if the process has since set another time.
    Wake(Pid),
    Resume(Pid),
    /// A slow process takes the next input from its inbox.
    Work(Pid),
    Input(Pid, CoreInput),
    ContactSeed(Pid, u64),
    Datagram {
        conn: usize,
        to: usize,
        bytes: bytes::Bytes,
    },
    /// The next chunk of a stream is due.
    Chunk(HalfStreamKey),
    /// A throttle is free for the next packet of a stream.
    Packet(ThrottleKey),
    Dial(usize),
    Welcome(usize),
    /// A close frame reaches `end`.
    Closed {
        conn: usize,
        end: usize,
        code: CloseCode,
    },
    /// A stateless reset reaches `end`, from a host that does not know the connection.
    StatelessReset {
        conn: usize,
        end: usize,
    },
    KeepAlive(usize),
    Fault(FaultAction),
    /// The adversary sends its next forged message.
    Lie,
    /// The adversary sends a message that it has delayed.
    SendDelayed(Pid, NodeId, bytes::Bytes),
}

/// Time, insertion number, and index into `steps`.
type Entry = (u64, u64, usize);

#[derive(Debug, Default)]
pub(crate) struct StepQueue {
    heap: BinaryHeap<Reverse<Entry>>,
    /// Entries that were pushed in time order, such as keep-alives, which are most steps of a large
    /// cluster.
    regular: VecDeque<Entry>,
    /// The number of steps pushed so far.
    insertions: u64,
    /// The steps themselves, which are too large to be moved about in a heap.
    steps: Vec<Option<Step>>,
    /// The unused indices of `steps`.
    free_slots: Vec<usize>,
}

impl StepQueue {
    pub(crate) fn push(&mut self, time: u64, step: Step) {
        let entry = self.store(time, step);
        self.heap.push(Reverse(entry));
    }

    /// Like `push`, but faster if `time` is no earlier than in previous calls.
    pub(crate) fn push_regular(&mut self, time: u64, step: Step) {
        let entry = self.store(time, step);
        let is_in_order = self
            .regular
            .back()
            .is_none_or(|&(last_time, ..)| last_time <= time);
        if is_in_order {
            self.regular.push_back(entry);
        } else {
            self.heap.push(Reverse(entry));
        }
    }

    fn store(&mut self, time: u64, step: Step) -> Entry {
        let index = if let Some(index) = self.free_slots.pop() {
            index
        } else {
            self.steps.push(None);
            self.steps.len() - 1
        };
        self.steps[index] = Some(step);

        self.insertions += 1;
        (time, self.insertions, index)
    }

    /// Removes and returns the next step, if it is due by `end`.
    pub(crate) fn pop_due(&mut self, end: u64) -> Option<(u64, Step)> {
        let next_in_heap = self.heap.peek().map(|Reverse(entry)| *entry);
        let next_regular = self.regular.front().copied();
        // Entries compare by time, and then by insertion number.
        let next = [next_in_heap, next_regular].into_iter().flatten().min()?;

        let (time, _, index) = next;
        if time > end {
            return None;
        }

        if next_regular == Some(next) {
            self.regular.pop_front();
        } else {
            self.heap.pop();
        }

        self.free_slots.push(index);
        let step = self.steps[index].take()?;
        Some((time, step))
    }
}
