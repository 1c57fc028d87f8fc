//! Logs at `debug` when this node sets a backend aside or does not follow the fleet on it, and when
//! that ends.

use super::{state::FleetState, view::FleetRow};
use crate::lb::{BackendState, BackendView, Hold};
use crate::{NodeId, util::debug_log, util::sync::DeferredLogs};

pub(super) fn note(
    state: &FleetState,
    name: &str,
    old: &FleetRow,
    new: &FleetRow,
    after_unlock: &mut DeferredLogs<'_>,
) {
    if !debug_log::is_on() {
        return;
    }
    let mut views = [old, new].map(|row| row.view(name, state.health.judge()));
    for view in views
        .iter_mut()
        .filter(|view| view.state == BackendState::Drained)
    {
        view.state = BackendState::Draining; // the progress of a drain has its own lines
    }
    let me = state.me.clone();
    let observes = state.steering.rules.observe;
    after_unlock.push(move || log_changes(&me, observes, &views[0], &views[1]));
}

/// A changed reason makes no line, since it has counts.
fn log_changes(node: &NodeId, observes: bool, old: &BackendView, view: &BackendView) {
    let BackendView {
        state,
        ref held,
        ref down_in,
        ..
    } = *view;
    let backend = &view.name;
    let only_observes = observes.then_some(true);
    if state != old.state || *down_in != old.down_in {
        if state != BackendState::Ready {
            tracing::debug!(
                target: "phalanx::lb::fleet",
                %node,
                backend,
                %state,
                why = view.why,
                only_observes,
                "a backend is set aside"
            );
        } else if down_in.is_empty() {
            tracing::debug!(target: "phalanx::lb::fleet", %node, backend, "a backend is no longer set aside");
        } else {
            tracing::debug!(
                target: "phalanx::lb::fleet",
                %node,
                backend,
                pools = ?down_in,
                only_observes,
                "a backend is set aside in the pools where it fails"
            );
        }
    }
    if *held == old.held {
        return;
    }
    if let Some(Hold { why, .. }) = held {
        tracing::debug!(target: "phalanx::lb::fleet", %node, backend, why, "this node overrides the fleet");
    } else {
        tracing::debug!(target: "phalanx::lb::fleet", %node, backend, "this node follows the fleet again");
    }
}
