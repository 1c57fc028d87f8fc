//! Logs at `debug` when this node sets a backend aside or does not follow the fleet on it, and when that ends.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use crate::NodeId;
use crate::lb::{BackendState, BackendView, Hold};
use crate::util::{debug_log, sync::lock};

/// The last logged decision on each backend that is not simply in use.
pub(super) struct BackendLog {
    me: NodeId,
    /// The node only observes, so its decisions have no effect.
    observes: bool,
    logged: Mutex<BTreeMap<Arc<str>, BackendDecision>>,
}

/// The parts of a backend's view whose change makes a line. Its reason is none of them, since that has counts.
#[derive(Default, PartialEq, Eq)]
struct BackendDecision {
    state: BackendState,
    held: Option<Hold>,
    down_in: Vec<String>,
}

impl BackendLog {
    pub(super) fn new(me: NodeId, observes: bool) -> Self {
        Self { me, observes, logged: Mutex::default() }
    }

    /// Logs the changes in the decision on a backend since the last call. Calls `view` only if debug lines are on.
    pub(super) fn note(&self, name: &Arc<str>, view: impl FnOnce() -> BackendView) {
        let old = lock(&self.logged).remove(name).unwrap_or_default();
        if !debug_log::is_on() {
            return;
        }
        let view = view();
        let new = BackendDecision::of(&view);
        let has_changed = new != old;
        if new != BackendDecision::default() {
            lock(&self.logged).insert(Arc::clone(name), new);
        }
        if has_changed {
            let me = self.me.clone();
            let observes = self.observes;
            debug_log::after_locks(move || log_changes(&me, observes, &old, &view));
        }
    }
}

impl BackendDecision {
    fn of(view: &BackendView) -> Self {
        // The progress of a drain has its own lines.
        let state = if view.state == BackendState::Drained { BackendState::Draining } else { view.state };
        Self { state, held: view.held.clone(), down_in: view.down_in.clone() }
    }
}

fn log_changes(node: &NodeId, observes: bool, old: &BackendDecision, view: &BackendView) {
    let BackendDecision { state, held, down_in } = BackendDecision::of(view);
    let backend = &view.name;
    let only_observes = observes.then_some(true);
    if state != old.state || down_in != old.down_in {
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
    if held == old.held {
        return;
    }
    if let Some(Hold { why, .. }) = held {
        tracing::debug!(target: "phalanx::lb::fleet", %node, backend, why, "this node overrides the fleet");
    } else {
        tracing::debug!(target: "phalanx::lb::fleet", %node, backend, "this node follows the fleet again");
    }
}
