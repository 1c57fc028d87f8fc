//! Publishes the changes of the backends' views.
//!
//! A backend's *row* holds the tables' views of it, and this node's decision on it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{BackendState, BackendView, state::FleetState, view::FleetRow};
use crate::lb::{Change, table::TableSubscribers};

pub(super) struct PublishedViews {
    pub(super) subscribers: TableSubscribers<BackendView>,
    /// The last published view of each backend. It is kept up to date only while there are
    /// subscribers.
    views: BTreeMap<Arc<str>, Arc<BackendView>>,
    /// The backends that were removed while disabled, and that still have reports.
    removed_while_disabled: BTreeSet<Arc<str>>,
}

impl PublishedViews {
    pub(super) fn new(subscribers: TableSubscribers<BackendView>) -> Self {
        Self {
            subscribers,
            views: BTreeMap::new(),
            removed_while_disabled: BTreeSet::new(),
        }
    }

    /// Sets the views from which the changes of a first subscriber begin.
    pub(super) fn set_baseline(&mut self, views: BTreeMap<String, BackendView>) {
        self.views = views
            .into_iter()
            .map(|(name, view)| (name.into(), Arc::new(view)))
            .collect();
        self.removed_while_disabled.clear();
    }

    /// Derives a backend's view from its row, and publishes it if it has changed.
    pub(super) fn publish_if_changed(
        &mut self,
        state: &FleetState,
        name: &Arc<str>,
        row: &FleetRow,
    ) {
        let has_subscribers = self.subscribers.has_record_readers();
        if !has_subscribers {
            return;
        }

        let old = self.views.remove(name);
        let had_address = old.as_ref().is_some_and(|old| old.entry.address.is_some());

        // A server of a balancer's own configuration has no address in the fleet's list. After the
        // last order on it has ended, that server is ready, not gone.
        let was_unlisted = old.is_some() && !had_address;
        let is_balancer_server = || was_unlisted && state.drains.local_inputs.has_target(name);
        let is_known = row.is_known() || is_balancer_server();
        let mut new = if is_known {
            let view = row.view(name, state.health.evaluator());
            Some(Arc::new(view))
        } else {
            None
        };

        // A backend without an entry in the list counts as ready. A reader must not mistake the
        // removal of a disabled one for its return.
        let was_removed_while_disabled = self.removed_while_disabled.remove(name);
        let old_state = old.as_ref().map(|view| view.state);
        let was_disabled_entry = had_address && old_state == Some(BackendState::Disabled);
        let was_disabled = was_removed_while_disabled || was_disabled_entry;

        let new_state = new.as_ref().map(|view| view.state);
        let looks_like_return = was_disabled && new_state == Some(BackendState::Ready);
        let has_no_entry = row.decision.entry.is_none();
        if looks_like_return && has_no_entry {
            self.removed_while_disabled.insert(Arc::clone(name));
            new = None;
        }

        if let Some(new) = &new {
            self.views.insert(Arc::clone(name), Arc::clone(new));
        }

        if old != new {
            self.subscribers.publish(Change::Changed {
                key: name.to_string(),
                old,
                new,
            });
        }
    }
}
