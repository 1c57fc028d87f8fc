//! A ring buffer of recent node and backend events, and of orders.
//!
//! Record changes are left out: they would evict everything else.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};

use tokio::sync::watch;

use crate::{
    Cluster, ClusterEvent, EventKind, Subscription,
    control::messages::{
        events::{EventDetail, EventRow},
        json::{event_row, moment},
    },
    lb::{BackendView, Change, Fleet, table::changes::follow},
    util::{clock, compact_sort::ColdSort as _, sync::lock},
};

const EVENTS_MAX: usize = 500;

#[derive(Default)]
struct EventBuffer {
    events: VecDeque<EventRow>,
    /// Total number of events, including evicted ones.
    count: usize,
}

type SharedBuffer = Arc<Mutex<EventBuffer>>;

pub(in crate::control) struct History {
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
            buffer,
            subscriptions: vec![subscription],
        }
    }

    /// Also records changes of backend state.
    pub(in crate::control) fn follow(&mut self, fleet: &Fleet) {
        let buffer = Arc::clone(&self.buffer);
        let subscription = follow(fleet.peek_changes(), move |change| {
            if let Change::Changed { old, new, .. } = change
                && let Some(event) = backend_event(old.as_deref(), new.as_deref())
            {
                push_event(&buffer, event);
            }
        });

        self.subscriptions.push(subscription);
    }

    /// The last `limit` events, the oldest first.
    pub(in crate::control) fn last(&self, limit: usize) -> Vec<EventRow> {
        let buffer = lock(&self.buffer);
        let mut events: Vec<_> = buffer.events.iter().cloned().collect();

        // An order is added once its author is known, and belongs before its effects. So among
        // events with the same timestamp, orders sort first.
        events.cold_sort_by_cached_key(|event| {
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
        let new_count = buffer.count.saturating_sub(offset);
        let first_new = buffer.events.len().saturating_sub(new_count);

        let events = buffer.events.iter().skip(first_new).cloned().collect();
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
    let mut buffer = lock(buffer);
    if buffer.events.len() == EVENTS_MAX {
        buffer.events.pop_front();
    }

    buffer.events.push_back(event);
    buffer.count += 1;
}

/// The event for a backend's change, or `None` if its state is unchanged.
fn backend_event(old: Option<&BackendView>, new: Option<&BackendView>) -> Option<EventRow> {
    let state = |view: Option<&BackendView>| view.map(|view| view.state).unwrap_or_default();
    let old_state = state(old);
    let new_state = state(new);
    if old_state == new_state {
        return None;
    }

    let view = new.or(old)?;
    let text = match new {
        None => format!("backend {} is no longer known", view.name),
        Some(new) if new.why.is_empty() => format!("backend {} is {new_state}", view.name),
        Some(new) => format!("backend {} is {new_state}: {}", view.name, new.why),
    };
    let detail = EventDetail::Backend {
        backend: view.name.clone(),
        state: new_state,
        was: old_state,
    };

    Some(EventRow {
        kind: "backend".into(),
        timestamp: moment(clock::wall_now()),
        text,
        detail,
    })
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

    #[test]
    fn recent_events_are_retained_and_a_reader_gets_each_once() {
        let history = History {
            buffer: SharedBuffer::default(),
            subscriptions: Vec::new(),
        };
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
