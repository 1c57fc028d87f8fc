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
        json::{moment, of_event},
    },
    lb::{BackendView, Change, Fleet, table::changes::follow},
    util::{clock, cold::ColdSort as _, sync::lock},
};

const EVENTS_MAX: usize = 500;

#[derive(Default)]
struct Events {
    kept: VecDeque<EventRow>,
    /// Total number of events, including evicted ones.
    count: usize,
}

type Kept = Arc<Mutex<Events>>;

pub(in crate::control) struct History {
    kept: Kept,
    subscriptions: Vec<Subscription>,
}

impl History {
    /// Records the cluster's events, and signals `closed` when the node is handed over to another
    /// process.
    pub(in crate::control) fn of(cluster: &Cluster, closed: Arc<watch::Sender<bool>>) -> Self {
        let buffer = Kept::default();

        let callback_buffer = Arc::clone(&buffer);
        let callback = Box::new(move |event: &ClusterEvent| {
            keep(&callback_buffer, of_event(event));
            if event.kind == EventKind::ClusterHandedOver {
                closed.send_replace(true);
            }
        });
        let subscription = cluster.driver().subscribe_without_records(callback);

        Self {
            kept: buffer,
            subscriptions: vec![subscription],
        }
    }

    /// Also records changes of backend state.
    pub(in crate::control) fn follow(&mut self, fleet: &Fleet) {
        let buffer = Arc::clone(&self.kept);
        let subscription = follow(fleet.look_at_changes(), move |change| {
            if let Change::Changed { old, new, .. } = change
                && let Some(event) = event(old.as_deref(), new.as_deref())
            {
                keep(&buffer, event);
            }
        });

        self.subscriptions.push(subscription);
    }

    /// The last `limit` events, the oldest first.
    pub(in crate::control) fn last(&self, limit: usize) -> Vec<EventRow> {
        let buffer = lock(&self.kept);
        let mut events: Vec<_> = buffer.kept.iter().cloned().collect();

        // An order is added once its author is known, and belongs before its effects.
        events.cold_sort_by_cached_key(|event| (event.timestamp.clone(), event.kind != "order"));
        events.split_off(events.len().saturating_sub(limit))
    }

    pub(in crate::control) fn add(&self, event: EventRow) {
        keep(&self.kept, event);
    }

    /// Returns the total count, and the retained events that follow the first `offset`.
    pub(in crate::control) fn after(&self, offset: usize) -> (usize, Vec<EventRow>) {
        let buffer = lock(&self.kept);
        let new_count = buffer.count.saturating_sub(offset);
        let first_new = buffer.kept.len().saturating_sub(new_count);

        let events = buffer.kept.iter().skip(first_new).cloned().collect();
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

fn keep(buffer: &Kept, event: EventRow) {
    let mut buffer = lock(buffer);
    if buffer.kept.len() == EVENTS_MAX {
        buffer.kept.pop_front();
    }

    buffer.kept.push_back(event);
    buffer.count += 1;
}

/// The event for a backend's change, or `None` if its state is unchanged.
fn event(old: Option<&BackendView>, new: Option<&BackendView>) -> Option<EventRow> {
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

    fn numbered(number: usize) -> EventRow {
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
    fn recent_events_are_kept_and_a_follower_gets_each_once() {
        let history = History {
            kept: Kept::default(),
            subscriptions: Vec::new(),
        };
        for number in 0..EVENTS_MAX + 3 {
            history.add(numbered(number));
        }

        let (offset, events) = history.after(0);
        assert_eq!(events.len(), EVENTS_MAX);
        assert_eq!(numbers(&events)[0], 3);
        assert_eq!(numbers(&history.last(2)), [EVENTS_MAX + 1, EVENTS_MAX + 2]);

        let (count, events) = history.after(offset);
        assert_eq!(count, offset);
        assert!(events.is_empty());

        history.add(numbered(0));
        let (count, events) = history.after(offset);
        assert_eq!(count, offset + 1);
        assert_eq!(numbers(&events), [0]);
    }
}
