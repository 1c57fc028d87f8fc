//! Sorts the balancers by what they do with the backends of a turn.

use std::collections::BTreeSet;

use crate::{control::answers::AtBalancer, lb::external::UnusedCause};

#[derive(Default)]
pub(super) struct Usage {
    /// The balancers that send a backend requests.
    pub(super) users: BTreeSet<String>,
    /// The reasons for which a balancer does not use a backend, or does not yet.
    pub(super) obstacles: Vec<String>,
    /// The places at which a backend is a backup, or is set aside by hand. No wait would change that.
    pub(super) exceptions: Vec<String>,
    pub(super) has_backup: bool,
}

impl Usage {
    /// Adds one balancer's use of a backend in some pools. In other pools the name may be another machine.
    pub(super) fn add(&mut self, name: &str, pools: &BTreeSet<&str>, at: &AtBalancer) {
        let is_meant = |pool: &str| pool.is_empty() || pools.contains("") || pools.contains(pool);
        if !at.servers.is_empty() && !at.servers.iter().any(|server| is_meant(&server.pool)) {
            return;
        }
        let reasons: Vec<_> = at.unused.iter().filter(|unused| is_meant(&unused.pool)).collect();
        let has = |cause| reasons.iter().any(|unused| unused.cause == cause);
        // One pool is enough: a replica fails the checks of the pool for writes.
        let is_open =
            |pool: &str| reasons.iter().all(|unused| !unused.pool.is_empty() && unused.pool != pool);
        let is_used = at.servers.iter().any(|server| is_meant(&server.pool) && is_open(&server.pool));
        let why = match reasons.first() {
            _ if at.unused.is_empty() => at.unusable.as_ref(),
            Some(unused) if !is_used || has(UnusedCause::Pending) => Some(&unused.why),
            _ => None,
        };
        let line = |why: &str| format!("{name} at {}: {why}", at.place());
        let is_exception = !reasons.is_empty() && !has(UnusedCause::Failing) && !has(UnusedCause::Pending);
        self.has_backup |= has(UnusedCause::Backup);
        match why {
            _ if at.silent => self.obstacles.push(line("it does not answer")),
            Some(why) if is_exception => self.exceptions.push(line(why)),
            Some(why) => self.obstacles.push(line(why)),
            None => {
                self.users.insert(at.place());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lb::{PoolServer, external::Unused};

    #[test]
    fn only_the_pools_of_the_turn_count_and_one_of_them_is_enough() {
        use UnusedCause::{Failing, Pending, SetAside};

        for (pools, cause, counts) in [
            (&["web"][..], Failing, [0, 1, 0]),
            (&["web"], SetAside, [0, 0, 1]),
            (&["api"], Failing, [1, 0, 0]),
            (&["api"], Pending, [1, 0, 0]),
            (&["web", "api"], Failing, [1, 0, 0]),
            (&["web", "api"], Pending, [0, 1, 0]),
            (&["db"], Failing, [0, 0, 0]),
        ] {
            let server = |pool: &str| PoolServer { pool: pool.into(), ..PoolServer::default() };
            let at = AtBalancer {
                servers: vec![server("web"), server("api")],
                unused: vec![Unused::new("web", cause, "")],
                ..AtBalancer::default()
            };
            let mut usage = Usage::default();
            usage.add("srv1", &pools.iter().copied().collect(), &at);
            let found = [usage.users.len(), usage.obstacles.len(), usage.exceptions.len()];
            assert_eq!(found, counts, "{pools:?}, {cause}");
        }
    }
}
