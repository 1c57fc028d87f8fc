//! Keeps the recent events of nodes, backends and balancers, and the recent orders.
//!
//! Record changes are left out: they would evict everything else.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex},
    time::SystemTime,
};

use phalanx_node::{
    Cluster, Subscription,
    internals::ClusterInternals,
    util::{clock, sync::lock},
};
use phalanx_proto::{ClusterEvent, EventKind};
use tokio::sync::watch;

use super::backend_events;
use crate::{
    control::messages::{
        events::{EventDetail, EventRow},
        json::event_row,
    },
    lb::{Change, Fleet, table::changes::follow},
};

/// The number of events that are kept of each [`Topic`].
const EVENTS_MAX: usize = 500;

/// Only events of the same topic evict each other, so that a backend that flaps evicts no order.
#[derive(Clone, Copy)]
enum Topic {
    Order,
    Backend,
    Route,
    Other,
}

#[derive(Default)]
struct EventBuffer {
    by_number: BTreeMap<usize, EventRow>,
    /// The numbers of each topic's events, the oldest first.
    numbers: [VecDeque<usize>; 4],
    /// Total number of events, including evicted ones.
    count: usize,
}

type SharedBuffer = Arc<Mutex<EventBuffer>>;

pub(in crate::control) struct History {
    pub(super) started_at: SystemTime,
    buffer: SharedBuffer,
    subscriptions: Vec<Subscription>,
}

impl History {
    /// Records the cluster's events, and signals `closed` when the node is handed over to another
    /// process.
    pub(in crate::control) fn new(cluster: &Cluster, closed: Arc<watch::Sender<bool>>) -> Self {
        let buffer = SharedBuffer::default();

        let callback_buffer = Arc::clone(&buffer);
        let callback = Box::new(move |event: &ClusterEvent| {
            push_event(&callback_buffer, event_row(event));
            if event.kind == EventKind::ClusterHandedOver {
                closed.send_replace(true);
            }
        });
        let subscription = cluster.driver().subscribe_without_records(callback);

        Self {
            started_at: clock::wall_now(),
            buffer,
            subscriptions: vec![subscription],
        }
    }

    /// Also records changes of backend state.
    pub(in crate::control) fn follow(&mut self, fleet: &Fleet) {
        let buffer = Arc::clone(&self.buffer);
        let callback_fleet = fleet.clone();
        let started_at = self.started_at;

        let subscription = follow(fleet.peek_changes(), move |change| {
            if let Change::Changed { old, new, .. } = change
                && let Some(event) = backend_events::for_change(
                    &callback_fleet,
                    started_at,
                    old.as_deref(),
                    new.as_deref(),
                )
            {
                push_event(&buffer, event);
            }
        });

        self.subscriptions.push(subscription);
    }

    /// The last `limit` events, the oldest first.
    pub(in crate::control) fn last(&self, limit: usize) -> Vec<EventRow> {
        let buffer = lock(&self.buffer);
        let mut events: Vec<_> = buffer.by_number.values().cloned().collect();

        // An order is added once its author is known, and belongs before its effects. So among
        // events with the same timestamp, orders sort first.
        events.sort_by_cached_key(|event| {
            let is_effect = event.kind != "order";
            (event.timestamp.clone(), is_effect)
        });

        let first = events.len().saturating_sub(limit);
        events.split_off(first)
    }

    pub(in crate::control) fn add(&self, event: EventRow) {
        push_event(&self.buffer, event);
    }

    /// Returns the total count, and the retained events that follow the first `offset`.
    pub(in crate::control) fn after(&self, offset: usize) -> (usize, Vec<EventRow>) {
        let buffer = lock(&self.buffer);
        let new_events = buffer.by_number.range(offset..);

        let events = new_events.map(|(_, event)| event.clone()).collect();
        (buffer.count, events)
    }
}

impl Drop for History {
    fn drop(&mut self) {
        for subscription in self.subscriptions.drain(..) {
            subscription.unsubscribe();
        }
    }
}

fn push_event(buffer: &SharedBuffer, event: EventRow) {
    let topic = match event.detail {
        EventDetail::Order { .. } => Topic::Order,
        EventDetail::Backend { .. } | EventDetail::BackendAtNode { .. } => Topic::Backend,
        EventDetail::Route { .. } => Topic::Route,
        _ => Topic::Other,
    };

    let buffer = &mut *lock(buffer);
    let numbers = &mut buffer.numbers[topic as usize];
    if numbers.len() == EVENTS_MAX
        && let Some(oldest) = numbers.pop_front()
    {
        buffer.by_number.remove(&oldest);
    }

    numbers.push_back(buffer.count);
    buffer.by_number.insert(buffer.count, event);
    buffer.count += 1;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::messages::events::EventSubject;

    fn numbered_event(number: usize) -> EventRow {
        let detail = EventDetail::Cluster {
            node_id: None,
            data: EventSubject::Other("none".into()),
        };
        EventRow {
            kind: String::new(),
            timestamp: String::new(),
            text: number.to_string(),
            detail,
        }
    }

    fn numbers(events: &[EventRow]) -> Vec<usize> {
        events
            .iter()
            .map(|event| event.text.parse().unwrap())
            .collect()
    }

    fn empty_history() -> History {
        History {
            started_at: SystemTime::UNIX_EPOCH,
            buffer: SharedBuffer::default(),
            subscriptions: Vec::new(),
        }
    }

    #[test]
    fn a_flood_of_other_events_evicts_no_order() {
        let history = empty_history();
        let detail = EventDetail::Order {
            what: "drain web-1".into(),
            who: String::new(),
            why: String::new(),
            node_id: None,
            signer: None,
        };
        history.add(EventRow {
            detail,
            ..numbered_event(7)
        });

        for _ in 0..2 * EVENTS_MAX {
            history.add(numbered_event(0));
        }

        let (_, events) = history.after(0);
        assert_eq!(numbers(&events)[..2], [7, 0]);
    }

    #[test]
    fn recent_events_are_retained_and_a_reader_gets_each_once() {
        let history = empty_history();
        let evicted_count = 3;
        for number in 0..EVENTS_MAX + evicted_count {
            history.add(numbered_event(number));
        }

        let (offset, events) = history.after(0);
        assert_eq!(events.len(), EVENTS_MAX);
        assert_eq!(numbers(&events)[0], evicted_count);
        assert_eq!(numbers(&history.last(2)), [EVENTS_MAX + 1, EVENTS_MAX + 2]);

        let (count, events) = history.after(offset);
        assert_eq!(count, offset);
        assert!(events.is_empty());

        history.add(numbered_event(0));
        let (count, events) = history.after(offset);
        assert_eq!(count, offset + 1);
        assert_eq!(numbers(&events), [0]);
    }
}
