//! Reads the servers of the shared backend list and of all balancers, and determines which of them
//! a turn takes out. A turn is the step of a roll that handles one backend.

use std::{collections::BTreeSet, sync::Arc};

use phalanx_proto::{
    NodeId,
    util::display::{self, short_list},
};

use super::{
    endpoints::{RollScope, TurnEndpoints},
    messages::{RollTerms, RollTurn, TurnStanding},
};
use crate::{
    control::{
        Service,
        handlers::{
            balancers::is_behind_hub,
            targets::{closest_name, narrowest_scope, widest_scope},
        },
        lost_nodes,
        messages::{answers::LostNode, refusal::Refusal},
        selection::{
            KnownServer, KnownServers, are_several_machines, server_without_address,
            usage::{BackendUse, ServerUsage},
        },
        sources,
        status::balancer_reports::BalancerReports,
    },
    lb::{
        Fleet, are_disjoint,
        drain::{
            Order,
            balancer_report::{BalancerView, PoolServer},
        },
        roll_claim::is_roll_order,
    },
};

/// The servers of the fleet at one point in time.
pub(super) struct FleetServers<'a> {
    service: &'a Service,
    fleet: &'a Fleet,
    reports: Arc<BalancerReports>,
    lost: Vec<LostNode>,
    terms: RollTerms,
    pub(super) servers: KnownServers,
}

/// A turn, with all servers that it takes out.
pub(super) struct ResolvedTurn {
    pub(super) turn: RollTurn,
    /// The selector that matches the turn's own servers.
    own_selector: String,
    /// The selectors for its drain. They also cover the other names of its addresses, since those
    /// are the same processes.
    pub(super) selectors: BTreeSet<String>,
    pub(super) servers: BTreeSet<PoolServer>,
    /// The pools and names of its own servers, which a deploy may give other addresses.
    pools_and_names: BTreeSet<(String, String)>,
    /// Its servers in the pool that the user has named, if they are in use. Another pool cannot
    /// replace that one.
    required: BTreeSet<PoolServer>,
    pub(super) usage: ServerUsage,
    /// The addresses that no command gets, each with the reason.
    pub(super) refused: BTreeSet<String>,
    /// A host that cannot be evaluated yet.
    unresolved: Option<String>,
}

impl ResolvedTurn {
    /// Whether a pool loses a working backend. That holds for an inherited turn whose earlier drain
    /// covers only a part.
    pub(super) fn needs_floor_check(&self) -> bool {
        match self.turn.standing {
            TurnStanding::Inherited => !self.usage.users.is_empty(),
            TurnStanding::Working => true,
            TurnStanding::Down | TurnStanding::Skipped { .. } => false,
        }
    }

    pub(super) fn pools(&self) -> BTreeSet<String> {
        self.servers
            .iter()
            .map(|server| server.pool.clone())
            .collect()
    }

    /// The reason why the turn's addresses are not known yet.
    pub(super) fn incomplete_reason(&self) -> Option<String> {
        let host = self.unresolved.as_ref()?;
        let host = display::escaped(host);
        Some(format!("the lookup of {host} has not ended"))
    }
}

impl<'a> FleetServers<'a> {
    pub(super) async fn read(service: &'a Service, terms: &RollTerms) -> Result<Self, Refusal> {
        let fleet = service.fleet()?;
        let reports = service.shared.balancer_reports.get_or_query(fleet).await?;

        let mut known_servers = KnownServers::default();
        for (name, entry) in fleet.backends().all() {
            known_servers.add_listed(&name, &entry);
        }

        let reported_servers = reports.balancers().flat_map(|(.., view)| servers_of(view));
        for server in reported_servers {
            // Only its address identifies a server from DNS.
            if server.is_dynamic && server.address.is_none() {
                continue;
            }

            let entry = fleet.backends().get(&server.name).unwrap_or_default();
            known_servers.add(server, &entry);
        }

        Ok(Self {
            service,
            fleet,
            reports,
            lost: lost_nodes::all(service, fleet),
            terms: terms.clone(),
            servers: known_servers,
        })
    }

    /// The reason why a server or a balancer of these pools may be missing. The pool without a name
    /// represents any pool.
    pub(super) fn incomplete_reason(&self, pools: &BTreeSet<String>) -> Option<String> {
        if !self.fleet.is_current() {
            return Some(lost_nodes::out_of_sync_reason(self.service));
        }

        // A node behind a hub never answers a query.
        let nodes = self.service.cluster().all_nodes();
        let mut silent = self.awaited_silent_nodes(pools);
        silent.retain(|node| !nodes.get(*node).is_some_and(is_behind_hub));
        if !silent.is_empty() {
            return Some(lost_nodes::silence_reason(&silent, &self.lost));
        }

        self.reports
            .unread()
            .find_map(|balancer| balancer.uncertainty_about(pools))
    }

    fn awaited_silent_nodes(&self, pools: &BTreeSet<String>) -> Vec<&NodeId> {
        lost_nodes::awaited(
            &self.reports.silent,
            &self.lost,
            pools,
            self.terms.skip_lost,
        )
    }

    /// Names a lost node whose balancer still keeps one of these servers out.
    pub(super) fn lost_drain_reason(&self, servers: &BTreeSet<PoolServer>) -> Option<String> {
        let keys = keys_of(servers);
        let mut lost = self.lost.iter();
        let node = lost.find(|node| {
            node.is_awaited(self.terms.skip_lost) && !node.drained.is_disjoint(&keys)
        })?;

        Some(format!(
            "{} still has it drained: {}",
            node.node_id, node.why
        ))
    }

    /// Whether a turn's backend is a backup at a balancer's own loopback address, as a maintenance
    /// page is. At the roll's host, that address is another machine.
    fn is_local_backup(&self, resolved: &ResolvedTurn) -> bool {
        let is_loopback = |server: &PoolServer| {
            let address = server.address;
            address.is_some_and(|address| address.ip().is_loopback())
        };

        resolved.servers.iter().all(|own| {
            let balancers = self.reports.for_backend(&own.name, None);
            let mut reported = balancers.iter().flat_map(|balancer| &balancer.servers);
            is_loopback(own) && reported.any(|server| server.is_backup && server.pool == own.pool)
        })
    }

    /// One selector for each backend of a pool.
    pub(super) fn selectors_of(&self, pool: &str) -> Result<BTreeSet<String>, Refusal> {
        let servers = self.servers.all().map(|known_server| &known_server.server);
        let selectors: BTreeSet<_> = servers
            .filter(|server| server.pool == pool)
            .map(default_selector)
            .collect();

        if selectors.is_empty() {
            let suggestion = closest_name(pool, self.pools()).map(|pool| format!("--pool {pool}"));
            return Err(Refusal::Unknown {
                backend: format!("in pool {pool}"),
                near: suggestion,
                can_force: false,
            });
        }

        Ok(selectors)
    }

    pub(super) fn pools(&self) -> BTreeSet<&String> {
        self.servers
            .all()
            .map(|known_server| &known_server.server.pool)
            .collect()
    }

    /// The turn that a selector matches, if it matches a server in the roll's scope.
    pub(super) fn turn(
        &self,
        selector: &str,
        scope: &RollScope,
    ) -> Result<Option<ResolvedTurn>, Refusal> {
        let own_selector = match &scope.pool {
            Some(pool) if are_several_machines(&self.servers.with_name(selector)) => {
                format!("{pool}/{selector}")
            }
            _ => selector.to_owned(),
        };
        let matches = self.servers.matching(&own_selector);
        let first_in_scope = matches.iter().find(|matched| scope.contains(matched));
        let Some(first) = first_in_scope else {
            return Ok(None);
        };

        let TurnEndpoints {
            accepted,
            refused,
            unresolved,
        } = TurnEndpoints::new(&matches, scope, self.fleet)?;

        let has_no_address = accepted.is_empty() && refused.is_empty() && unresolved.is_none();
        if has_no_address {
            let name = display::escaped(&first.server.name);
            let reason = format!("the address of {name} is not known; add it to the shared list");
            return Err(reason.into());
        }

        let pools_and_names = matches
            .iter()
            .filter(|known_server| !known_server.server.is_dynamic)
            .map(|known_server| pool_and_name(known_server))
            .collect();
        let servers = matches
            .iter()
            .map(|known_server| known_server.server.clone())
            .collect();
        let mut resolved = ResolvedTurn {
            turn: RollTurn {
                backend: selector.into(),
                endpoints: accepted,
                ..RollTurn::default()
            },
            own_selector,
            selectors: BTreeSet::new(),
            servers,
            pools_and_names,
            required: BTreeSet::new(),
            usage: ServerUsage::default(),
            refused,
            unresolved,
        };

        if resolved.turn.endpoints.is_empty() {
            resolved.turn.standing = TurnStanding::Skipped {
                why: self.refusal_reason(&resolved),
            };
            return Ok(Some(resolved));
        }

        let is_named = self.terms.backends.iter().any(|named| named == selector);
        if !is_named && self.is_local_backup(&resolved) {
            resolved.turn.endpoints.clear();
            resolved.turn.standing = TurnStanding::Skipped {
                why: "it is a backup on the balancer's own host; name it to deploy to it".into(),
            };
            return Ok(Some(resolved));
        }

        self.add_aliases(&mut resolved, &matches);
        resolved.usage = self.usage(&resolved.servers);
        resolved.turn.standing = self.turn_status(&resolved);

        let in_scope = matches
            .iter()
            .filter(|known_server| scope.contains(known_server))
            .map(|known_server| known_server.server.clone())
            .collect();
        if scope.pool.is_some() && self.usage(&in_scope).is_used() {
            resolved.required = in_scope;
        }

        Ok(Some(resolved))
    }

    /// The current addresses of a turn that was resolved earlier.
    pub(super) fn endpoints(
        &self,
        resolved: &ResolvedTurn,
        scope: &RollScope,
    ) -> Result<TurnEndpoints, Refusal> {
        let mut servers = self.servers.matching(&resolved.own_selector);
        for (pool, name) in &resolved.pools_and_names {
            let same_name = self.servers.with_name(name).into_iter();
            servers.extend(same_name.filter(|known_server| known_server.server.pool == *pool));
        }
        TurnEndpoints::new(&servers, scope, self.fleet)
    }

    /// Whether the list or a balancer still has a server of a turn.
    pub(super) fn has_server_of(&self, resolved: &ResolvedTurn) -> bool {
        resolved
            .servers
            .iter()
            .any(|server| !self.servers.with_name(&server.name).is_empty())
    }

    /// Describes who else keeps one of these servers out, by a drain or in the list.
    pub(super) fn foreign_order(&self, servers: &BTreeSet<PoolServer>) -> Option<String> {
        for key in keys_of(servers) {
            let orders = self.fleet.drains().status(&key).orders;
            if let Some(Order { drain, .. }) = orders.iter().find(|order| !is_roll_order(order)) {
                let who = if drain.who.is_empty() {
                    "somebody"
                } else {
                    &drain.who
                };
                return Some(with_reason(format!("{who} has drained {key}"), &drain.why));
            }

            let entry = self.fleet.backends().get(&key).unwrap_or_default();
            if let Some(reason) = entry.disable_reason() {
                return Some(with_reason(format!("{key} is disabled"), reason));
            }
        }
        None
    }

    /// Whether a source drains one of these servers, which has left its registry.
    pub(super) fn has_left_source(&self, servers: &BTreeSet<PoolServer>) -> bool {
        let orders = |server: &PoolServer| self.fleet.drains().status(&server.name).orders;
        servers
            .iter()
            .flat_map(orders)
            .any(|order| sources::is_source_order(&order))
    }

    /// The balancers' use of a turn that was resolved earlier.
    pub(super) fn usage_of(&self, resolved: &ResolvedTurn) -> ServerUsage {
        let mut usage = self.usage(&resolved.servers);
        if resolved.required.is_empty() {
            return usage;
        }

        // The required servers decide whether the turn is in use, since another pool cannot replace
        // theirs. A failing or pending server counts in any pool.
        let mut required_usage = self.usage(&resolved.required);
        required_usage.failing.append(&mut usage.failing);
        required_usage.pending.append(&mut usage.pending);
        required_usage
    }

    /// Whether some balancer is known to have one of these pools, even if it does not run.
    pub(super) fn has_balancer_of(&self, pools: &BTreeSet<String>) -> bool {
        self.reports
            .balancers()
            .filter_map(|(.., view)| view.pools.as_ref())
            .any(|balancer_pools| !balancer_pools.is_disjoint(pools))
    }

    fn usage(&self, servers: &BTreeSet<PoolServer>) -> ServerUsage {
        let mut usage = ServerUsage::default();
        usage.add(servers, &|name| self.backend_use(name));
        usage
    }

    fn backend_use(&self, name: &str) -> BackendUse {
        let view = self.fleet.peek(name);
        BackendUse {
            state: view.state,
            reason: view.why,
            balancers: self.reports.for_backend(name, None),
        }
    }

    fn turn_status(&self, resolved: &ResolvedTurn) -> TurnStanding {
        let ResolvedTurn { servers, usage, .. } = resolved;
        if let Some(reason) = self.foreign_order(servers) {
            return TurnStanding::Skipped { why: reason };
        }

        let has_order = keys_of(servers)
            .iter()
            .any(|key| !self.fleet.drains().status(key).orders.is_empty());
        if has_order {
            return TurnStanding::Inherited;
        }

        // A balancer that has not answered may use the backend.
        if self.has_silent_balancer(&resolved.pools()) || usage.is_used() {
            TurnStanding::Working
        } else if usage.obstacles().next().is_some() {
            TurnStanding::Down
        } else if let Some(reason) = usage.set_aside.last() {
            TurnStanding::Skipped {
                why: reason.clone(),
            }
        } else {
            TurnStanding::Working
        }
    }

    /// Whether a balancer that may have one of these pools has not answered.
    fn has_silent_balancer(&self, pools: &BTreeSet<String>) -> bool {
        if !self.awaited_silent_nodes(pools).is_empty() {
            return true;
        }

        self.reports
            .balancers()
            .any(|(.., view)| view.is_silent && may_have_pool(view, pools))
    }

    /// Explains why a turn has no address for the commands, and which balancers have its servers.
    fn refusal_reason(&self, resolved: &ResolvedTurn) -> String {
        let reason = resolved.refused.first().cloned().unwrap_or_default();
        let balancers = resolved
            .servers
            .iter()
            .flat_map(|server| self.reports.for_backend(&server.name, None));
        let locations: BTreeSet<_> = balancers.map(|balancer| balancer.place()).collect();
        if locations.is_empty() {
            reason
        } else {
            format!("{reason} (reported by {})", short_list(locations))
        }
    }

    /// Adds the selectors for the turn's drain, and the other servers at its addresses.
    fn add_aliases(&self, resolved: &mut ResolvedTurn, matches: &[&KnownServer]) {
        resolved.selectors.insert(resolved.own_selector.clone());

        for known_server in self.servers.all() {
            let is_alias = matches
                .iter()
                .any(|matched| matched.has_same_address(known_server));
            if !is_alias {
                continue;
            }

            let is_new = resolved.servers.insert(known_server.server.clone());
            if is_new {
                resolved.selectors.insert(self.selector_for(known_server));
            }
        }
    }

    /// The selector that takes a server out, and no other machine.
    fn selector_for(&self, known_server: &KnownServer) -> String {
        let server = &known_server.server;
        let scope = if server.is_dynamic {
            narrowest_scope(server)
        } else if self.has_one_address(known_server) {
            None
        } else {
            widest_scope(server)
        };
        scope.unwrap_or_else(|| server.name.clone())
    }

    /// Whether all servers that have this server's name are at its address.
    fn has_one_address(&self, known_server: &KnownServer) -> bool {
        let same_name = self.servers.with_name(&known_server.server.name);
        same_name
            .iter()
            .all(|other| other.has_same_address(known_server))
    }
}

/// Whether a balancer may have one of these pools.
fn may_have_pool(view: &BalancerView, pools: &BTreeSet<String>) -> bool {
    !are_disjoint(pools, view.pools.as_ref())
}

/// A server's name, or its address if it comes from DNS.
fn default_selector(server: &PoolServer) -> String {
    match server.address {
        Some(address) if server.is_dynamic => address.to_string(),
        _ => server.name.clone(),
    }
}

fn servers_of(view: &BalancerView) -> Vec<PoolServer> {
    if !view.servers.is_empty() {
        return view.servers.clone();
    }

    // A large balancer sends only the names.
    let members = view.members.iter();
    members
        .flat_map(|(pool, names)| names.iter().map(|name| server_without_address(pool, name)))
        .collect()
}

fn pool_and_name(known_server: &KnownServer) -> (String, String) {
    let server = &known_server.server;
    (server.pool.clone(), server.name.clone())
}

/// The keys of all orders that could apply to these servers.
fn keys_of(servers: &BTreeSet<PoolServer>) -> BTreeSet<String> {
    servers
        .iter()
        .flat_map(|server| server.scopes().chain([server.name.clone()]))
        .collect()
}

fn with_reason(text: String, reason: &str) -> String {
    if reason.is_empty() {
        text
    } else {
        format!("{text}: {reason}")
    }
}
