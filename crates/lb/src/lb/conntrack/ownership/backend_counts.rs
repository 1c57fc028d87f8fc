//! Counts the flows of all nodes by backend.

use std::{collections::BTreeMap, net::SocketAddr};

#[derive(Default)]
pub(super) struct FlowsByBackend(BTreeMap<SocketAddr, usize>);

impl FlowsByBackend {
    pub(super) fn get(&self, backend: SocketAddr) -> usize {
        self.0.get(&backend).copied().unwrap_or(0)
    }

    /// Moves one flow from the backend `old` to `new`. `None` means that the flow has no backend,
    /// or does not exist.
    pub(super) fn on_change(&mut self, old: Option<SocketAddr>, new: Option<SocketAddr>) {
        if old == new {
            return;
        }

        if let Some(old) = old {
            let remaining = self.get(old).saturating_sub(1);
            if remaining == 0 {
                self.0.remove(&old);
            } else {
                self.0.insert(old, remaining);
            }
        }

        if let Some(new) = new {
            *self.0.entry(new).or_default() += 1;
        }
    }
}
