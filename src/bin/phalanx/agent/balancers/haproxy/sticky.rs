//! Decides when a draining server is closed. HAProxy's state `drain` still lets sticky clients
//! through, so a server that may have some goes to `maint` once they have stayed away.
//!
//! If the running configuration cannot be read, every server with a cookie counts as sticky, and
//! all servers do if HAProxy has a stick table. Where maintenance may end connections, it also
//! waits until the server and those that track it are idle.
//!
//! A *sticky* client is one that a cookie, a stick table or `use-server` ties to a server.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;

use super::{
    config::{Persistence, Section},
    runtime_state::{AdminState, Row, RuntimeState, ServerId, Traffic},
};
use crate::agent::{balancers::drain_tracker::Gate, clock};

#[derive(Default)]
pub(super) struct StickyClients {
    /// The running process's sections, if its configuration could be read.
    pub(super) sections: BTreeMap<String, Section>,
    /// The process has a stick table, which any section could use.
    pub(super) has_tables: bool,
    /// The request total of each draining server, and the time since which it has not changed.
    idle_since: BTreeMap<ServerId, (u64, Instant)>,
}

impl StickyClients {
    /// The persistence of a section. Without the configuration, any section may be sticky.
    fn persistence(&self, pool: &str) -> Persistence {
        self.sections
            .get(pool)
            .map_or(Persistence::Sticky, |section| section.persistence)
    }

    /// Whether maintenance may end connections, as it does with `on-marked-down shutdown-sessions`.
    pub(super) fn may_maintenance_close_connections(&self) -> bool {
        let mut sections = self.sections.values();
        self.sections.is_empty() || sections.any(|section| section.shuts_sessions_down)
    }

    /// Tracks which draining servers have had requests, and returns those for which a drain now
    /// means maintenance. `is_ordered_to_maint` returns whether phalanx has put a server into
    /// maintenance.
    pub(super) fn update_due_for_maint(
        &mut self,
        runtime: &RuntimeState,
        timeout: Duration,
        is_ordered_to_maint: impl Fn(&ServerId) -> bool,
    ) -> BTreeSet<ServerId> {
        let previous = std::mem::take(&mut self.idle_since);
        let mut due_for_maint = BTreeSet::new();

        for row in &runtime.rows {
            let is_ready = row.admin_state() == AdminState::Ready;
            if is_ready || self.persistence(row.pool()) == Persistence::None {
                continue;
            }

            let server_id = row.server_id();
            if row.admin_state() == AdminState::Maint {
                if is_ordered_to_maint(&server_id) {
                    due_for_maint.insert(server_id);
                }
                continue;
            }

            let Some(traffic) = runtime.traffic.get(&server_id) else {
                continue;
            };
            let idle_since = match previous.get(&server_id) {
                Some(&(total, since)) if total == traffic.total => since,
                _ => clock::now(),
            };

            // Without the configuration and without any sign of persistence, the timeout does not
            // apply.
            let is_known_to_be_sticky = self.sections.contains_key(row.pool());
            let may_be_sticky = traffic.has_cookie || self.has_tables;
            let expects_clients = is_known_to_be_sticky || may_be_sticky;

            let is_past_sticky_timeout = !expects_clients || idle_since.elapsed() >= timeout;
            if is_past_sticky_timeout && !traffic.is_busy() {
                due_for_maint.insert(server_id.clone());
            }

            self.idle_since
                .insert(server_id, (traffic.total, idle_since));
        }

        due_for_maint
    }

    /// Whether a new request to the server can begin. `timeout` is the `sticky-timeout`.
    pub(super) fn gate(&self, row: &Row, traffic: &Traffic, timeout: Duration) -> Gate {
        let pool = row.pool();
        let name = row.name();

        let state = row.admin_state();
        if state == AdminState::Ready {
            return Gate::Open(None);
        }

        let persistence = self.persistence(pool);
        if persistence == Persistence::Forced {
            return Gate::Unknown(format!(
                "`option persist` or `force-persist` lets clients through to {pool}/{name} in any state"
            ));
        }

        if row.may_agent_check_reopen() {
            let reason = format!("the agent-check of {pool}/{name} may still answer");
            return Gate::Open(Some(reason));
        }

        if traffic.has_busy_tracker {
            let reason = format!("a server that tracks {pool}/{name} has connections");
            return Gate::Open(Some(reason));
        }

        if state == AdminState::Drain && persistence == Persistence::Sticky {
            let reason = format!(
                "sticky clients get through to {pool}/{name} until none has come for {timeout:?}"
            );
            return Gate::Open(Some(reason));
        }

        Gate::Closed
    }
}
