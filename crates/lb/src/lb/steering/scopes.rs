//! Applies a pool's floor to the orders that name a backend in one pool (`api/web-1`) or by its
//! address. Only a balancer knows which of its servers have such a *scope*.

use std::collections::{BTreeMap, BTreeSet};

use super::{ExcludedBackend, PoolMargin};
use crate::lb::drain::balancer_report::PoolServer;

/// An order that takes the servers of a scope out of use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ScopeExclusion {
    AboveFloor,
    /// The order was forced, or was given before the balancer started: someone may be rebooting
    /// those machines.
    Unconditional,
}

/// Which of a balancer's servers the orders on scopes take out, each by pool and name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScopeDecisions {
    /// The floor never puts these back.
    pub excluded: BTreeSet<(String, String)>,
    pub held: BTreeSet<(String, String)>,
    /// The scopes whose orders the floor holds back, each with the reason.
    pub hold_reasons: BTreeMap<String, String>,
}

impl ScopeDecisions {
    /// The decisions that follow these. `margins_of` tells what would remain of the pools without
    /// some further servers.
    #[must_use]
    pub fn next(
        &self,
        servers: &[PoolServer],
        exclusion_of: impl Fn(&str) -> Option<ScopeExclusion>,
        margins_of: impl Fn(&[ExcludedBackend]) -> Vec<PoolMargin>,
    ) -> Self {
        let mut next = Self::default();
        let mut newly_excluded = Vec::new();

        for server in servers {
            let scopes = server.scopes().filter(|scope| *scope != server.name);
            let orders: Vec<_> = scopes
                .filter_map(|scope| Some((exclusion_of(&scope)?, scope)))
                .collect();
            if orders.is_empty() {
                continue;
            }

            let key = (server.pool.clone(), server.name.clone());
            if self.excluded.contains(&key) {
                next.excluded.insert(key);
                continue;
            }

            newly_excluded.push((server.name.clone(), Some(server.pool.clone())));
            let respects_floor = orders
                .iter()
                .all(|(exclusion, _)| *exclusion == ScopeExclusion::AboveFloor);
            if !respects_floor || !crosses_floor(&margins_of(&newly_excluded), &server.pool) {
                next.excluded.insert(key);
                continue;
            }

            newly_excluded.pop();
            next.held.insert(key);
            let pool = &server.pool;
            for (_, scope) in orders {
                let reason = format!("the order is held, because pool {pool} is at its floor");
                next.hold_reasons.insert(scope, reason);
            }
        }

        next
    }
}

fn crosses_floor(margins: &[PoolMargin], pool: &str) -> bool {
    margins
        .iter()
        .any(|margin| margin.pool == pool && margin.crosses_floor)
}
