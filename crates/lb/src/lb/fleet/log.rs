//! Logs at `debug` when a backend's exclusion or hold begins or ends at this node. A *hold* is an
//! order, a verdict or an address that this node does not apply.

use phalanx_node::util::{debug_log, sync::AfterUnlock};
use phalanx_proto::NodeId;

use super::{state::FleetState, view::FleetRow};
use crate::lb::{BackendState, BackendView};

/// Logs the change of a backend's row (its data in the fleet's state), once the fleet is unlocked.
pub(super) fn queue_row_change(
    state: &FleetState,
    name: &str,
    old: &FleetRow,
    new: &FleetRow,
    after_unlock: &mut AfterUnlock<'_>,
) {
    if !debug_log::is_on() {
        return;
    }

    let mut views = [old, new].map(|row| row.view(name, state.health.evaluator()));
    for view in &mut views {
        // The progress of a drain has its own log lines.
        if view.state == BackendState::Drained {
            view.state = BackendState::Draining;
        }
    }

    let local_node = state.local_node.clone();
    let is_observing = state.steering.rules.observe;
    after_unlock.push(move || {
        let [old_view, new_view] = &views;
        log_changes(&local_node, is_observing, old_view, new_view);
    });
}

/// Logs a change of a backend's state or hold. A changed reason alone is not logged, since reasons
/// include counts.
fn log_changes(node: &NodeId, is_observing: bool, old: &BackendView, new: &BackendView) {
    let have_failing_pools_changed = new.down_in != old.down_in;
    if new.state != old.state || have_failing_pools_changed {
        log_state(node, is_observing, new);
    }

    if new.held != old.held {
        log_hold(node, new);
    }
}

fn log_state(node: &NodeId, is_observing: bool, view: &BackendView) {
    let backend = &view.name;
    // A field that is `None` is left out of the log line.
    let only_observes = is_observing.then_some(true);

    if view.state != BackendState::Ready {
        tracing::debug!(
            target: "phalanx::lb::fleet",
            %node,
            backend,
            state = %view.state,
            why = view.why,
            only_observes,
            "a backend is set aside"
        );
    } else if view.down_in.is_empty() {
        tracing::debug!(
            target: "phalanx::lb::fleet",
            %node,
            backend,
            "a backend is no longer set aside"
        );
    } else {
        tracing::debug!(
            target: "phalanx::lb::fleet",
            %node,
            backend,
            pools = ?view.down_in,
            only_observes,
            "a backend is set aside in the pools where it fails"
        );
    }
}

fn log_hold(node: &NodeId, view: &BackendView) {
    let backend = &view.name;

    if let Some(hold) = &view.held {
        tracing::debug!(
            target: "phalanx::lb::fleet",
            %node,
            backend,
            why = hold.why,
            "this node overrides the fleet"
        );
    } else {
        tracing::debug!(
            target: "phalanx::lb::fleet",
            %node,
            backend,
            "this node follows the fleet again"
        );
    }
}
