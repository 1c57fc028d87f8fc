//! Queries other nodes for the servers that an order matches, and for their floors in the same
//! round trip.
//!
//! The floor query names the order's targets, which are certain only once all servers are known. So
//! it is sent for the targets that follow from the servers known so far. If the targets turn out to
//! differ, the floor check queries again. One combined query would not help with nodes of earlier
//! releases.

use std::collections::BTreeSet;

use phalanx_proto::NodeId;

use super::{OrderTarget, Purpose, TakesOutOfUse, aliases, take_out_change, targets_of};
use crate::{
    control::{
        Service,
        selection::{KnownServer, KnownServers},
    },
    lb::{Backend, Fleet, drain::balancer_report::PoolServer, fleet::FloorAnswers},
};

pub(super) struct ServerSearch<'a> {
    pub(super) service: &'a Service,
    pub(super) fleet: &'a Fleet,
    pub(super) selectors: &'a [String],
    pub(super) purpose: Purpose,
    pub(super) takes_out: TakesOutOfUse<'a>,
}

pub(super) struct SearchResult {
    /// The servers that the selectors match at any balancer or in the list, with all others of the
    /// same names.
    pub(super) servers: KnownServers,
    /// The nodes whose answer is missing.
    pub(super) silent: BTreeSet<NodeId>,
    pub(super) floors: FloorAnswers,
}

/// The answers to the queries that follow from an order's servers.
#[derive(Default)]
struct FollowUps {
    /// The selectors and names whose servers have been queried.
    queried: BTreeSet<String>,
    same_name_servers: BTreeSet<PoolServer>,
    floors: FloorAnswers,
}

impl ServerSearch<'_> {
    pub(super) async fn run(&self) -> SearchResult {
        let cluster = self.service.cluster();
        let mut answers = FollowUps {
            queried: self.selectors.iter().cloned().collect(),
            ..FollowUps::default()
        };

        // While the servers are being queried, the follow-up queries are sent for those that this
        // node knows.
        let early_queries = async {
            if self.fleet.must_query_for_servers(cluster, self.selectors) {
                let local_servers = self.fleet.matching_local_servers(self.selectors);
                let names = self.matching_names(&local_servers);
                self.follow_up(&local_servers, &names, &mut answers).await;
            }
        };
        let servers_query = self.fleet.servers_everywhere(cluster, self.selectors);
        let (servers_answer, ()) = tokio::join!(servers_query, early_queries);
        let (mut servers, silent) = servers_answer;

        let names = self.matching_names(&servers);
        if !names.is_subset(&answers.queried) {
            self.follow_up(&servers, &names, &mut answers).await;
        }

        servers.append(&mut answers.same_name_servers);
        SearchResult {
            servers: self.with_listed_servers(servers, &names),
            silent,
            floors: answers.floors,
        }
    }

    /// Sends, concurrently, all queries that the order needs if it matches these servers.
    async fn follow_up(
        &self,
        servers: &BTreeSet<PoolServer>,
        names: &BTreeSet<String>,
        answers: &mut FollowUps,
    ) {
        let cluster = self.service.cluster();
        let targets = self.expected_targets(servers, names);
        let taken_out = targets
            .iter()
            .filter(|target| (self.takes_out)(&target.key));
        let change = take_out_change(taken_out);

        // A name that was found by an address may be another machine at a balancer that does not
        // have that address.
        let new_names = Vec::from_iter(names - &answers.queried);
        let same_name_servers = async {
            if !new_names.is_empty() {
                let (servers, _) = self.fleet.servers_everywhere(cluster, &new_names).await;
                answers.same_name_servers.extend(servers);
            }
        };
        let floors = async {
            if !change.excluded.is_empty() {
                let floors = &mut answers.floors;
                self.fleet
                    .compute_or_query_margins(cluster, &change, floors)
                    .await;
            }
        };
        let has_scope_target = targets.iter().any(|target| !target.servers.is_empty());
        let reports = async {
            if has_scope_target {
                // Cached for `find_scope_unaware_balancer`.
                let cache = &self.service.shared.balancer_reports;
                let _ = cache.get_or_query(self.fleet).await;
            }
        };

        tokio::join!(same_name_servers, floors, reports);
        answers.queried.extend(new_names);
    }

    /// The targets of a new order if there are no other servers than these. A selector that matches
    /// none is treated as a name.
    fn expected_targets(
        &self,
        servers: &BTreeSet<PoolServer>,
        names: &BTreeSet<String>,
    ) -> Vec<OrderTarget> {
        if !matches!(self.purpose, Purpose::Issue { .. }) {
            return Vec::new();
        }

        let servers = self.with_listed_servers(servers.clone(), names);
        let mut targets = Vec::new();
        for selector in self.selectors {
            let selected = if names.contains(selector) {
                Vec::new()
            } else {
                targets_of(selector, &servers, self.purpose).unwrap_or_default()
            };
            if selected.is_empty() {
                targets.push(OrderTarget::new(selector.clone()));
            }
            targets.extend(selected);
        }

        let keys = targets.iter().map(|target| target.key.clone()).collect();
        let alias_names = aliases(self.fleet, &keys);
        targets.extend(alias_names.into_iter().map(OrderTarget::new));
        targets
    }

    /// The names of these servers, and of the listed backends that the selectors match.
    fn matching_names(&self, servers: &BTreeSet<PoolServer>) -> BTreeSet<String> {
        let mut names: BTreeSet<_> = servers.iter().map(|server| server.name.clone()).collect();
        for selector in self.selectors {
            if self.entry(selector).address.is_some() {
                names.insert(selector.clone());
            }
        }

        // Only a selector that is not a name costs a search of the list.
        let other_selectors: Vec<_> = self
            .selectors
            .iter()
            .filter(|selector| !names.contains(*selector))
            .collect();
        if !other_selectors.is_empty() {
            let listed_names = self.fleet.backends().select(|name, listing| {
                matches_any(name, &listing.entry, &other_selectors).then(|| name.to_owned())
            });
            names.extend(listed_names);
        }

        names
    }

    /// Adds the listed servers of these names to those of the balancers.
    fn with_listed_servers(
        &self,
        servers: BTreeSet<PoolServer>,
        names: &BTreeSet<String>,
    ) -> KnownServers {
        let mut known_servers = KnownServers::default();
        for server in servers {
            let entry = self.entry(&server.name);
            known_servers.add(server, &entry);
        }
        for name in names {
            known_servers.add_listed(name, &self.entry(name));
        }
        known_servers
    }

    fn entry(&self, name: &str) -> Backend {
        self.fleet.backends().get(name).unwrap_or_default()
    }
}

/// Whether a selector matches a server of a listed backend.
fn matches_any(name: &str, entry: &Backend, selectors: &[&String]) -> bool {
    entry
        .servers(name)
        .into_iter()
        .map(|server| KnownServer::new(server, entry))
        .any(|server| selectors.iter().any(|selector| server.matches(selector)))
}

#[cfg(test)]
mod tests;
