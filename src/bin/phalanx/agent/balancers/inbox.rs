//! Collects the names of changed backends for one driver, and decides when the driver reads them.
//!
//! An order, such as a drain, is passed on immediately. Other changes are debounced, because each
//! poll may cost the balancer time in proportion to its backends: listing them one by one would
//! otherwise be quadratic.

use std::{collections::BTreeSet, sync::Mutex, time::Duration};

use phalanx::lb::{BackendView, Change};
use tokio::{
    sync::Notify,
    time::{Instant, sleep_until},
};

use super::desired_backend::{is_order, order_id};
use crate::agent::{clock, sync::lock};

/// The time that must pass without a further change: a base, and an increment per backend.
const DEBOUNCE_DELAY_BASE: Duration = Duration::from_millis(10);
const DEBOUNCE_DELAY_PER_BACKEND: Duration = Duration::from_micros(20);
/// The maximum time for which a change waits.
const DEBOUNCE_DELAY_MAX: Duration = Duration::from_secs(1);
/// The name for a change that may concern any backend.
const ALL_BACKENDS: Option<&String> = None;

/// The backends that must be read again.
#[derive(Default)]
pub(super) struct StaleBackends {
    pub(super) names: BTreeSet<String>,
    /// Changes were lost, or a host name has other addresses.
    pub(super) is_all: bool,
}

#[derive(Default)]
pub(super) struct ChangeInbox {
    unread: Mutex<UnreadChanges>,
    /// Wakes [`Self::wait_until_due`] when changes may be due sooner than it has computed.
    deadline_changed: Notify,
}

#[derive(Default)]
struct UnreadChanges {
    stale: StaleBackends,
    has_order: bool,
    times: Option<ChangeTimes>,
}

/// The times of the first unread change and of the last.
#[derive(Clone, Copy)]
struct ChangeTimes {
    first: Instant,
    last: Instant,
}

impl UnreadChanges {
    /// The time at which the changes are due, with the given `debounce` delay. `None` without a
    /// change.
    fn due_at(&self, debounce: Duration) -> Option<Instant> {
        let ChangeTimes { first, last } = self.times?;
        if self.has_order {
            return Some(first);
        }

        let debounced_at = last + debounce;
        let deadline = first + DEBOUNCE_DELAY_MAX;
        Some(debounced_at.min(deadline))
    }
}

impl ChangeInbox {
    pub(super) fn on_change(&self, change: &Change<BackendView>) {
        let Change::Changed { key, old, new, .. } = change else {
            // The lost changes may include an order.
            let is_order = true;
            self.add(ALL_BACKENDS, is_order);
            return;
        };

        let is_order = order_state(old.as_deref()) != order_state(new.as_deref());
        self.add(Some(key), is_order);
    }

    pub(super) fn on_lookup(&self) {
        let is_order = false;
        self.add(ALL_BACKENDS, is_order);
    }

    /// Records a change of one backend, or of all if `name` is `None`.
    fn add(&self, name: Option<&String>, is_order: bool) {
        let mut unread = lock(&self.unread);
        let now = clock::now();

        if let Some(name) = name {
            unread.stale.names.insert(name.clone());
        } else {
            unread.stale.is_all = true;
        }

        let is_first_change = unread.times.is_none();
        if is_order || is_first_change {
            self.deadline_changed.notify_one();
        }

        if is_order {
            unread.has_order = true;
        }

        let first = unread.times.map_or(now, |times| times.first);
        unread.times = Some(ChangeTimes { first, last: now });
    }

    /// Waits until changes are due at a balancer with that many `backends`.
    pub(super) async fn wait_until_due(&self, backends: usize) {
        let debounce = DEBOUNCE_DELAY_BASE + multiply(DEBOUNCE_DELAY_PER_BACKEND, backends);

        loop {
            let due_at = lock(&self.unread).due_at(debounce);
            match due_at {
                Some(due_at) if due_at <= clock::now() => return,
                Some(due_at) => tokio::select! {
                    () = sleep_until(due_at) => {}
                    () = self.deadline_changed.notified() => {}
                },
                None => self.deadline_changed.notified().await,
            }
        }
    }

    /// Moves all changes to `stale`, due or not.
    pub(super) fn drain_into(&self, stale: &mut StaleBackends) {
        let unread = std::mem::take(&mut *lock(&self.unread));
        stale.names.extend(unread.stale.names);
        if unread.stale.is_all {
            stale.is_all = true;
        }
    }
}

/// Whether an order excludes a backend, and the id of its latest drain.
fn order_state(view: Option<&BackendView>) -> (bool, Option<&String>) {
    let Some(view) = view else {
        return (false, None);
    };
    (is_order(view.state), order_id(view))
}

pub(super) fn multiply(duration: Duration, count: usize) -> Duration {
    duration.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stream_of_changes_is_due_once_a_second_and_an_order_immediately() {
        let inbox = ChangeInbox::default();
        let mut polls = 0;

        // One change per millisecond, for 3.5 seconds.
        let change_count = 3_500;
        let change_interval = Duration::from_millis(1);
        let no_backends = 0;
        for _ in 0..change_count {
            inbox.on_lookup();

            let result = timeout(change_interval, inbox.wait_until_due(no_backends)).await;
            if result.is_ok() {
                inbox.drain_into(&mut StaleBackends::default());
                polls += 1;
            }
        }
        assert_eq!(polls, 3);

        let is_order = true;
        let backend_count = 10_000;
        inbox.add(ALL_BACKENDS, is_order);
        timeout(Duration::ZERO, inbox.wait_until_due(backend_count))
            .await
            .unwrap();
    }
}
