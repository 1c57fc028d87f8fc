//! Tells the steering which backends this node's balancers do not use, so that the floor does not count them.

use std::{collections::BTreeMap, sync::Arc};

use super::{Fleet, Inner, gate::Exclusion};
use crate::lb::external::{BalancerView, Unused, UnusedCause};
use crate::lb::steering::{Fact, StateInPool};
use crate::util::sync::lock;

/// The pools in which each backend is unused, as the steering knows them.
pub(super) type UnusedBackends = BTreeMap<Arc<str>, Vec<(String, StateInPool)>>;

impl Inner {
    pub(super) fn note_unused(&self) {
        let mut known = lock(&self.unused);
        let mut by_backend = UnusedBackends::new();
        for (name, reasons) in self.drains.locals().each(|view| view.unused.clone()).into_values().flatten() {
            for Unused { pool, cause, .. } in reasons {
                let state = match cause {
                    // The balancer follows in order, so it uses this backend before it obeys a later order.
                    UnusedCause::Pending => continue,
                    UnusedCause::Backup => StateInPool::Backup,
                    UnusedCause::Failing | UnusedCause::SetAside => StateInPool::Idle,
                };
                by_backend.entry(name.as_str().into()).or_default().push((pool, state));
            }
        }
        if by_backend == *known {
            return;
        }
        // The losses first, so that no held order takes room that is gone.
        let changed = by_backend.iter().filter(|(name, pools)| known.get(*name) != Some(pools));
        let returned = known.keys().filter(|name| !by_backend.contains_key(*name));
        self.steering.act(|steering, now, changes| {
            for (name, pools) in changed {
                steering.learn(name, Fact::Unused(pools.clone()), now, changes);
            }
            for name in returned {
                steering.learn(name, Fact::Unused(Vec::new()), now, changes);
            }
        });
        *known = by_backend;
    }
}

impl Fleet {
    /// Enters the backends to which the program sends no requests into its report.
    pub(super) fn add_unused_of_program(&self, view: &mut BalancerView) {
        for name in view.carried.keys() {
            if let Some(unused) = self.unused_by_program(name) {
                view.unused.insert(name.clone(), vec![unused]);
            }
        }
    }

    pub(super) fn unused_by_program(&self, name: &str) -> Option<Unused> {
        let marks = self.0.shown.gate.get(name)?;
        if marks.has(Exclusion::Disabled) || marks.has(Exclusion::Drain) {
            Some(Unused::by_order())
        } else if marks.has(Exclusion::Circuit) {
            Some(Unused::new("", UnusedCause::Failing, "its circuit is open"))
        } else if self.0.health.judge().fails_open() {
            None
        } else {
            Some(Unused::new("", UnusedCause::Failing, "its checks fail"))
        }
    }
}
