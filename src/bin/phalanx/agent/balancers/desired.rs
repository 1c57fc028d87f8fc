//! Keeps the desired state of all backends for one driver, and rereads only the backends that have
//! changed.
//!
//! An *order*, such as a drain, excludes a backend regardless of its health. A *verdict* is the
//! fleet's decision that a backend is unhealthy.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use phalanx::lb::{BackendView, Fleet, HoldCause};
use tokio::time::Instant;

use super::{
    desired_backend::{DesiredBackend, DesiredBackends, order_id},
    inbox::{StaleBackends, multiply},
    shared_handles::LocalNode,
};
use crate::agent::clock;

/// The interval at which the volatile backends, which can change without a notification, are read:
/// a base, and an increment for each of them.
const VOLATILE_INTERVAL_BASE: Duration = Duration::from_secs(1);
const VOLATILE_INTERVAL_PER_BACKEND: Duration = Duration::from_millis(1);
/// Sticky clients are sent elsewhere ahead of the time at which `--then-close` ends the
/// connections, so that their last requests finish.
const STICKY_END_LEAD_TIME: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct DesiredState {
    /// A backend without an entry, an order or a failing check is absent.
    pub(super) backends: DesiredBackends,
    pub(super) stale: StaleBackends,
    /// Something has changed that the driver has not acted on.
    pub(super) has_changed: bool,
    /// The reasons for which this node holds orders back, by backend.
    pub(super) hold_reasons: BTreeMap<String, String>,
    /// The backends and scopes that have a drain, each with the id of the latest order.
    pub(super) draining: BTreeMap<String, String>,
    /// The drains that end open connections, each with its delay and the time at which this agent
    /// learned of it.
    pub(super) closing: BTreeMap<String, (Duration, Instant)>,
    /// The backends whose first lookup is pending.
    pub(super) unresolved: BTreeSet<String>,
    /// The addresses of the agent's previous run, for the backends that have not been read yet.
    pub(super) saved_addresses: BTreeMap<String, Vec<SocketAddr>>,
    /// The backends that can change without a notification: a lookup expires, and a verdict depends
    /// on the share of failing backends.
    volatile: BTreeSet<String>,
    /// `None` until all backends have been read once.
    volatile_read_at: Option<Instant>,
}

impl DesiredState {
    pub(super) fn is_ordered(&self, name: &str) -> bool {
        self.backends
            .get(name)
            .is_some_and(|backend| backend.is_ordered())
    }

    /// Returns the backends to read now.
    pub(super) fn take_stale(&mut self, fleet: &Fleet) -> BTreeSet<String> {
        let StaleBackends { mut names, is_all } = std::mem::take(&mut self.stale);
        let is_first_read = self.volatile_read_at.is_none();
        if is_all || is_first_read {
            self.has_changed = true;
            names.extend(fleet.names());
            names.extend(self.backends.keys().cloned());
            names.extend(self.hold_reasons.keys().cloned());
        }

        let interval =
            VOLATILE_INTERVAL_BASE + multiply(VOLATILE_INTERVAL_PER_BACKEND, self.volatile.len());
        let is_due = self
            .volatile_read_at
            .is_none_or(|read_at| read_at.elapsed() >= interval);
        if is_due {
            names.extend(self.volatile.iter().cloned());
            self.volatile_read_at = Some(clock::now());
        }

        // The deadlines of these drains pass without a notification.
        names.extend(self.closing.keys().cloned());
        names
    }

    pub(super) fn update(&mut self, view: &BackendView, node: &LocalNode) {
        let name = &view.name;
        self.restore_address(view, node);
        let (address, is_lookup_pending) = node.names.address_for(view);
        let mut desired = DesiredBackend::new(view, address, &node.cluster.node_id(), &node.checks);
        self.track_closing(view, &mut desired);

        let has_host_name = desired.host.is_some();
        let depends_on_other_backends = desired.verdict.fails_for_fleet || view.health.fails_open;
        let is_volatile = has_host_name || depends_on_other_backends;
        set_membership(&mut self.volatile, name, is_volatile);
        set_membership(&mut self.unresolved, name, is_lookup_pending);

        self.draining.remove(name);
        if let Some(id) = order_id(view) {
            self.draining.insert(name.clone(), id.clone());
        }
        self.track_hold(view);

        let blank = DesiredBackend::blank(name);
        let previous = self.backends.get(name).map_or(&blank, Arc::as_ref);
        if *previous == desired {
            return;
        }

        self.has_changed = true;
        if desired == blank {
            self.backends.remove(name);
        } else {
            self.backends.insert(name.clone(), Arc::new(desired));
        }
    }

    /// Lets a backend keep its address of the previous run, in case its host name has no answer.
    fn restore_address(&mut self, view: &BackendView, node: &LocalNode) {
        let Some(listed) = &view.entry.address else {
            return;
        };
        let Some(saved) = self.saved_addresses.remove(&view.name) else {
            return;
        };

        let has_listed_port =
            |address: &SocketAddr| listed.ends_with(&format!(":{}", address.port()));
        if let Some(address) = saved.into_iter().find(has_listed_port) {
            node.names.restore(&view.name, address);
        }
    }

    /// Stores the reason for which this node holds the backend's order back.
    fn track_hold(&mut self, view: &BackendView) {
        let previous_reason = self.hold_reasons.remove(&view.name);
        if let Some(hold) = &view.held
            && hold.cause != HoldCause::Health
        {
            self.hold_reasons
                .insert(view.name.clone(), hold.why.clone());
        }

        if self.hold_reasons.get(&view.name) != previous_reason.as_ref() {
            self.has_changed = true;
        }
    }

    /// Tracks the backend's `--then-close`, and marks in `desired` which of its deadlines have
    /// passed.
    fn track_closing(&mut self, view: &BackendView, desired: &mut DesiredBackend) {
        let previous = self.closing.remove(&view.name);
        let orders = view.drain.iter().flat_map(|drain| &drain.orders);
        let delays = orders.filter_map(|order| order.drain.close_after);
        let Some(delay) = delays.min() else {
            return;
        };

        // A changed delay counts from now.
        let since = match previous {
            Some((previous_delay, since)) if previous_delay == delay => since,
            _ => clock::now(),
        };
        self.closing.insert(view.name.clone(), (delay, since));

        let remaining = delay.saturating_sub(since.elapsed());
        desired.is_sticky_time_over = desired.is_ordered() && remaining <= STICKY_END_LEAD_TIME;
        desired.is_closing = desired.is_ordered() && remaining.is_zero();
    }
}

fn set_membership(set: &mut BTreeSet<String>, name: &str, is_member: bool) {
    if is_member {
        set.insert(name.into());
    } else {
        set.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use phalanx::lb::{BackendState, drain::DrainView};
    use serde_json::json;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn sticky_clients_are_sent_elsewhere_some_seconds_before_connections_are_closed() {
        let order = json!({
            "id": "1", "given_through": "lb-1", "given_at": std::time::SystemTime::UNIX_EPOCH,
            "drain": { "proxy_name": "", "close_after_ms": 7_000 },
        });
        let mut drain = DrainView::default();
        drain.orders.push(serde_json::from_value(order).unwrap());
        let mut view = BackendView::default();
        view.drain = Some(drain);

        let mut state = DesiredState::default();
        let mut timeline = String::new();

        let expected = "..ssssscc";
        for _ in 0..expected.len() {
            let mut desired = DesiredBackend {
                state: BackendState::Draining,
                ..DesiredBackend::default()
            };
            state.track_closing(&view, &mut desired);

            let phase = if desired.is_closing {
                'c'
            } else if desired.is_sticky_time_over {
                's'
            } else {
                '.'
            };
            timeline.push(phase);
            tokio::time::advance(Duration::from_secs(1)).await;
        }

        // One letter per second: `s` once sticky clients are sent elsewhere, `c` once connections
        // are closed.
        assert_eq!(timeline, expected);
    }
}
