//! Classifies the balancers by what they do with some servers.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    control::messages::answers::{AtBalancer, BackendRow},
    lb::{
        BackendState,
        drain::balancer_report::{PoolServer, Unused, UnusedCause},
    },
};

/// The balancers' use of some servers. Each string names a backend, a balancer and the reason.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ServerUsage {
    /// The balancers that send one of the servers requests.
    pub users: BTreeSet<String>,
    /// The balancers at which a server is ready to take over.
    pub backups: Vec<String>,
    /// The balancers at which a configuration or an operator keeps a server out. No wait would
    /// change that.
    pub set_aside: Vec<String>,
    /// The balancers at which a server fails.
    pub failing: Vec<String>,
    /// The balancers that still apply an order, have not loaded a server yet, or do not answer.
    pub pending: Vec<String>,
    /// Some balancer has one of the servers, in whatever state.
    pub has_balancer: bool,
}

/// A backend's name or a scope (`POOL/NAME` or an address), as this node and the balancers see it.
#[derive(Default)]
pub(in crate::control) struct BackendUse {
    pub(in crate::control) state: BackendState,
    pub(in crate::control) reason: String,
    pub(in crate::control) balancers: Vec<AtBalancer>,
}

impl BackendUse {
    /// Describes the state as this node sees it.
    fn describe(&self, name: &str) -> String {
        let state = self.state;
        if self.reason.is_empty() {
            format!("{name} is {state}")
        } else {
            format!("{name} is {state}: {}", self.reason)
        }
    }
}

impl From<&BackendRow> for BackendUse {
    fn from(row: &BackendRow) -> Self {
        Self {
            state: row.state,
            reason: row.why.clone(),
            balancers: row.balancers.clone(),
        }
    }
}

impl ServerUsage {
    /// The reasons for which a balancer does not use a server, and may later.
    pub fn obstacles(&self) -> impl Iterator<Item = &String> {
        self.failing.iter().chain(&self.pending)
    }

    /// Whether some balancer sends a server requests, or would once the others fail.
    #[must_use]
    pub fn is_used(&self) -> bool {
        !self.users.is_empty() || !self.backups.is_empty()
    }

    pub(in crate::control) fn add(
        &mut self,
        servers: &BTreeSet<PoolServer>,
        backend_use: &dyn Fn(&str) -> BackendUse,
    ) {
        let mut pools_by_name = BTreeMap::<&str, BTreeSet<&str>>::new();
        for server in servers {
            let pools = pools_by_name.entry(&server.name).or_default();
            pools.insert(&server.pool);
        }

        for (name, pools) in &pools_by_name {
            self.add_backend(name, pools, &backend_use(name));
        }

        // A balancer reports an order for a pool or an address under that scope, and not under the
        // server's name.
        let scopes: BTreeSet<_> = servers.iter().flat_map(PoolServer::scopes).collect();
        for scope in scopes {
            self.add_scope(&scope, &backend_use(&scope));
        }
    }

    fn add_scope(&mut self, scope: &str, backend: &BackendUse) {
        for balancer in &backend.balancers {
            if let Some(unused) = find_cause(&balancer.unused, UnusedCause::Pending) {
                let line = format!("{scope} at {}: {}", balancer.place(), unused.why);
                self.pending.push(line);
            }
        }
    }

    fn add_backend(&mut self, name: &str, pools: &BTreeSet<&str>, backend: &BackendUse) {
        match backend.state {
            BackendState::Ready => {}
            // The balancers decide on health for themselves.
            BackendState::Down | BackendState::Broken if !backend.balancers.is_empty() => {}
            BackendState::Down | BackendState::Broken => self.failing.push(backend.describe(name)),
            _ => self.pending.push(backend.describe(name)),
        }

        for balancer in &backend.balancers {
            self.add_balancer(name, pools, balancer);
        }
    }

    /// Adds one balancer's use of a backend in some pools. In other pools the name may be another
    /// machine.
    fn add_balancer(&mut self, name: &str, pools: &BTreeSet<&str>, balancer: &AtBalancer) {
        // The pool without a name represents any pool, on either side.
        let selects_all_pools = pools.contains("");
        let is_selected = |pool: &str| pool.is_empty() || selects_all_pools || pools.contains(pool);

        let servers = &balancer.servers;
        let has_only_other_pools =
            !servers.is_empty() && !servers.iter().any(|server| is_selected(&server.pool));
        if has_only_other_pools {
            return;
        }

        self.has_balancer = true;
        let line = |reason: &str| format!("{name} at {}: {reason}", balancer.place());
        if balancer.silent {
            self.pending.push(line("it does not answer"));
            return;
        }

        if let Some(reason) = &balancer.unusable
            && balancer.unused.is_empty()
        {
            self.failing.push(line(reason));
            return;
        }

        let reasons: Vec<_> = balancer
            .unused
            .iter()
            .filter(|unused| is_selected(&unused.pool))
            .collect();
        let line_for =
            |cause| find_cause(reasons.iter().copied(), cause).map(|unused| line(&unused.why));

        // One pool is enough: a replica fails the checks of the pool for writes.
        let has_usable_pool = servers
            .iter()
            .any(|server| is_selected(&server.pool) && is_usable_in(&server.pool, &reasons));

        if let Some(text) = line_for(UnusedCause::Pending) {
            self.pending.push(text);
        } else if reasons.is_empty() || has_usable_pool {
            self.users.insert(balancer.place());
        } else if let Some(text) = line_for(UnusedCause::Backup) {
            self.backups.push(text);
        } else if let Some(text) = line_for(UnusedCause::Failing) {
            self.failing.push(text);
        } else if let Some(text) = line_for(UnusedCause::New) {
            self.failing.push(text);
        } else {
            self.set_aside.push(line(&reasons[0].why));
        }
    }
}

fn find_cause<'a>(
    reasons: impl IntoIterator<Item = &'a Unused>,
    cause: UnusedCause,
) -> Option<&'a Unused> {
    reasons.into_iter().find(|unused| unused.cause == cause)
}

/// Whether none of the reasons applies to a pool. A reason without a pool applies to all.
fn is_usable_in(pool: &str, reasons: &[&Unused]) -> bool {
    reasons
        .iter()
        .all(|unused| !unused.pool.is_empty() && unused.pool != pool)
}

#[cfg(test)]
mod tests {
    use UnusedCause::{Backup, Failing, Pending, SetAside};

    use super::*;
    use crate::control::{messages::answers::BackendList, selection::server_without_address};

    /// A balancer has srv1 in the pools web and api.
    fn list(unused: Vec<Unused>) -> BackendList {
        let servers = vec![
            server_without_address("web", "srv1"),
            server_without_address("api", "srv1"),
        ];
        let balancers = vec![AtBalancer {
            unused,
            servers,
            ..AtBalancer::default()
        }];
        let row = BackendRow {
            name: "srv1".into(),
            balancers,
            ..BackendRow::default()
        };
        BackendList {
            backends: vec![row],
            ..BackendList::default()
        }
    }

    fn kinds(list: &BackendList, selector: &str) -> String {
        let usage = list.usage(&[selector]);
        let counts = [
            ("used", usage.users.len()),
            ("backup", usage.backups.len()),
            ("set aside", usage.set_aside.len()),
            ("failing", usage.failing.len()),
            ("pending", usage.pending.len()),
        ];

        let mut kinds = Vec::new();
        for (kind, count) in counts {
            kinds.extend(vec![kind; count]);
        }
        kinds.join(", ")
    }

    #[test]
    fn only_the_pools_of_a_selector_count_and_one_of_them_is_enough() {
        for (selector, cause_in_web, expected) in [
            ("web/srv1", Failing, "failing"),
            ("web/srv1", SetAside, "set aside"),
            ("web/srv1", Backup, "backup"),
            ("api/srv1", Failing, "used"),
            ("api/srv1", Pending, "used"),
            ("srv1", Failing, "used"),
            ("srv1", Pending, "pending"),
            ("db/srv1", Failing, ""),
        ] {
            let list = list(vec![Unused::new("web", cause_in_web, "")]);
            assert_eq!(kinds(&list, selector), expected, "{selector}");
        }
    }

    #[test]
    fn a_backup_is_pending_while_its_balancer_applies_the_drain() {
        let list = list(vec![
            Unused::new("web", Backup, "it is a backup"),
            Unused::by_order(),
        ]);

        assert_eq!(kinds(&list, "web/srv1"), "pending");
    }

    #[test]
    fn a_server_is_pending_while_its_balancer_applies_an_order_for_its_scope() {
        let mut list = list(Vec::new());
        let balancers = vec![AtBalancer {
            unused: vec![Unused::by_order()],
            ..AtBalancer::default()
        }];
        list.backends.push(BackendRow {
            name: "web/srv1".into(),
            balancers,
            ..BackendRow::default()
        });

        assert_eq!(kinds(&list, "web/srv1"), "used, pending");
        assert_eq!(kinds(&list, "api/srv1"), "used");
    }
}
