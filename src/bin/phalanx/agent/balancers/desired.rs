//! Keeps the desired state of all backends for one driver, and reads only those again that have changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use phalanx::lb::{BackendView, Fleet, HoldCause};
use tokio::time::Instant;

use super::{
    inbox::{StaleBackends, times},
    node::LocalNode,
    target::{DesiredBackend, DesiredBackends},
};
use crate::agent::clock;

/// The volatile backends are read this often: a base, and an increment for each of them.
const VOLATILE: Duration = Duration::from_secs(1);
const VOLATILE_EACH: Duration = Duration::from_millis(1);

/// The changes of the desired state that a driver has not acted on.
#[derive(Debug, Default)]
pub(super) struct DesiredChanges {
    /// The backends of which nothing but the state has changed.
    pub(super) states: BTreeSet<String>,
    pub(super) has_others: bool,
}

impl DesiredChanges {
    pub(super) fn is_empty(&self) -> bool {
        self.states.is_empty() && !self.has_others
    }
}

pub(super) struct DesiredState {
    /// A backend without an entry, an order or a failing check is absent.
    pub(super) all: DesiredBackends,
    pub(super) stale: StaleBackends,
    pub(super) changes: DesiredChanges,
    /// The reasons for which this node holds orders, by backend.
    pub(super) held: BTreeMap<String, String>,
    /// The backends and scopes that have a drain.
    pub(super) draining: BTreeSet<String>,
    /// The drains that end open connections: after how long, and since when this agent has known that.
    pub(super) closing: BTreeMap<String, (Duration, Instant)>,
    /// The backends whose first lookup is pending.
    pub(super) unresolved: BTreeSet<String>,
    /// The backends that can change unannounced: a lookup expires, and a verdict depends on the share of failing backends.
    volatile: BTreeSet<String>,
    volatile_read_at: Instant,
}

impl DesiredState {
    pub(super) fn new() -> Self {
        Self {
            all: DesiredBackends::new(),
            stale: StaleBackends { is_all: true, ..StaleBackends::default() },
            changes: DesiredChanges::default(),
            held: BTreeMap::new(),
            draining: BTreeSet::new(),
            closing: BTreeMap::new(),
            unresolved: BTreeSet::new(),
            volatile: BTreeSet::new(),
            volatile_read_at: clock::now(),
        }
    }

    pub(super) fn is_ordered(&self, name: &str) -> bool {
        self.all.get(name).is_some_and(|target| target.is_ordered())
    }

    /// Returns the backends to read now.
    pub(super) fn take_stale(&mut self, fleet: &Fleet) -> BTreeSet<String> {
        let StaleBackends { mut names, is_all, is_resolved } = std::mem::take(&mut self.stale);
        self.changes.has_others |= is_all || is_resolved;
        if is_all {
            names.extend(fleet.names().into_iter().chain(self.all.keys().chain(self.held.keys()).cloned()));
        }
        if is_resolved
            || self.volatile_read_at.elapsed() >= VOLATILE + times(VOLATILE_EACH, self.volatile.len())
        {
            names.extend(self.volatile.iter().cloned());
            self.volatile_read_at = clock::now();
        }
        names.extend(self.closing.keys().cloned());
        names
    }

    pub(super) fn update(&mut self, view: &BackendView, node: &LocalNode) {
        let (name, (address, is_pending)) = (&view.name, node.names.of(view));
        let mut new = DesiredBackend::new(view, address, &node.cluster.node_id(), &node.checks);
        new.is_closing = self.is_past_closing(view) && new.is_ordered();
        for (set, is_in) in [
            (&mut self.draining, new.has_drain),
            (&mut self.unresolved, is_pending),
            (&mut self.volatile, new.host.is_some() || new.verdict.fails_for_fleet || view.health.fails_open),
        ] {
            _ = if is_in { set.insert(name.clone()) } else { set.remove(name) };
        }
        let held =
            view.held.as_ref().filter(|held| held.cause != HoldCause::Health).map(|held| held.why.clone());
        self.changes.has_others |= self.held.remove(name) != held;
        self.held.extend(held.map(|why| (name.clone(), why)));

        let blank = DesiredBackend::named(name);
        let old = self.all.get(name).map_or(&blank, Arc::as_ref);
        if *old == new {
            return;
        }
        if old.differs_only_in_state(&new) {
            self.changes.states.insert(name.clone());
        } else {
            self.changes.has_others = true;
        }
        _ = if new == blank { self.all.remove(name) } else { self.all.insert(name.clone(), Arc::new(new)) };
    }

    /// Follows the backend's `--then-close`, and returns whether its time is over.
    fn is_past_closing(&mut self, view: &BackendView) -> bool {
        let known = self.closing.remove(&view.name);
        let orders = view.drain.iter().flat_map(|drain| &drain.orders);
        let Some(after) = orders.filter_map(|order| order.drain.close_after).min() else { return false };
        let since = known.filter(|(known, _)| *known == after).map_or_else(clock::now, |(_, since)| since);
        self.closing.insert(view.name.clone(), (after, since));
        since.elapsed() >= after
    }
}
