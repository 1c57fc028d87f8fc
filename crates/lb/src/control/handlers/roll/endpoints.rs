//! Chooses the addresses that a roll's commands get.
//!
//! A command runs with the operator's rights, and any member can report a server. So in a pool of
//! the shared list, only the list chooses a host.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use phalanx_proto::util::display::{self, escaped};

use super::messages::RollEndpoint;
use crate::{
    control::{
        messages::refusal::Refusal,
        selection::{AddressOrigin, KnownServer},
    },
    lb::{Backend, Fleet},
};

/// The pools from which a roll takes its backends.
#[derive(Default)]
pub(super) struct RollScope {
    /// The pool that the user has named.
    pub(super) pool: Option<String>,
    /// The pools that the shared list had when the roll began. A deploy may change the list.
    pub(super) listed_pools: BTreeSet<String>,
}

impl RollScope {
    pub(super) fn new(fleet: &Fleet, pool: Option<String>) -> Self {
        let pools = fleet
            .backends()
            .select(|_, listing| pools_if_addressed(&listing.entry));

        Self {
            pool,
            listed_pools: pools.into_iter().flatten().collect(),
        }
    }

    pub(super) fn contains(&self, known_server: &KnownServer) -> bool {
        self.pool
            .as_ref()
            .is_none_or(|pool| known_server.server.pool == *pool)
    }

    fn is_listed(&self, known_server: &KnownServer) -> bool {
        known_server.origin == AddressOrigin::List
            || self.listed_pools.contains(&known_server.server.pool)
    }
}

/// The pools of an entry, or `None` if it has no address.
fn pools_if_addressed(entry: &Backend) -> Option<Vec<String>> {
    let has_address = entry.address.is_some();
    if !has_address {
        return None;
    }

    let pools = entry.pools().map(str::to_owned).collect();
    Some(pools)
}

/// The addresses of a turn's servers.
#[derive(Default)]
pub(super) struct TurnEndpoints {
    /// The addresses in the roll's own pool come first, and `--run` gets the very first. Empty if
    /// that pool has none.
    pub(super) accepted: Vec<RollEndpoint>,
    /// The reasons for which no command gets the other addresses.
    pub(super) refused: BTreeSet<String>,
    /// A listed host whose first lookup has not ended, so that it cannot be evaluated yet.
    pub(super) unresolved: Option<String>,
}

impl TurnEndpoints {
    pub(super) fn new(
        servers: &[&KnownServer],
        scope: &RollScope,
        fleet: &Fleet,
    ) -> Result<Self, Refusal> {
        let mut endpoints = Self::default();

        let mut servers = servers.to_vec();
        // Listed servers come first, because they decide on the hosts of the others.
        servers.sort_by_key(|known_server| known_server.origin);

        let has_listed_server = servers
            .iter()
            .any(|known_server| scope.contains(known_server) && scope.is_listed(known_server));

        let mut ranked = Vec::new();
        let mut listed_hosts = BTreeSet::new();
        for known_server in servers {
            let Some(endpoint) = endpoint_of(known_server) else {
                continue;
            };
            let accepted = if known_server.origin == AddressOrigin::List {
                endpoints.accept_if_in_networks(endpoint, fleet)
            } else if scope.is_listed(known_server) {
                let pool = escaped(&known_server.server.pool);
                let reason = format!("the shared list of pool {pool} lacks it");
                endpoints.refuse(&endpoint, &reason)
            } else if has_listed_server {
                endpoints.accept_if_on_listed_host(endpoint, known_server, &listed_hosts)
            } else {
                Some(endpoint)
            };

            let Some(endpoint) = accepted else { continue };
            check_for_shell(&endpoint)?;
            if known_server.origin == AddressOrigin::List {
                listed_hosts.insert(endpoint.host.clone());
            }
            let is_in_other_pool = !scope.contains(known_server);
            ranked.push((is_in_other_pool, known_server.origin, endpoint));
        }

        // The roll's own pool comes first. Ties go by the origin of the address, the shared list
        // first.
        ranked.sort();
        let has_own_pool = ranked
            .first()
            .is_some_and(|(is_in_other_pool, ..)| !is_in_other_pool);
        if has_own_pool {
            let mut unique = BTreeSet::new();
            for (.., endpoint) in ranked {
                let is_new = unique.insert(endpoint.clone());
                if is_new {
                    endpoints.accepted.push(endpoint);
                }
            }
        }

        Ok(endpoints)
    }

    fn accept_if_in_networks(
        &mut self,
        endpoint: RollEndpoint,
        fleet: &Fleet,
    ) -> Option<RollEndpoint> {
        match fleet.allows_address(&endpoint.address) {
            Some(true) => Some(endpoint),
            Some(false) => self.refuse(&endpoint, "it is not within this node's backend-networks"),
            None => {
                self.unresolved = Some(endpoint.host);
                None
            }
        }
    }

    /// Accepts a server of a balancer's own pool if it is on a listed host of the turn.
    fn accept_if_on_listed_host(
        &mut self,
        endpoint: RollEndpoint,
        known_server: &KnownServer,
        listed_hosts: &BTreeSet<String>,
    ) -> Option<RollEndpoint> {
        if listed_hosts.contains(&endpoint.host) {
            return Some(endpoint);
        }

        // Only the balancer claims that its host name leads to the listed address, so the command
        // gets that address.
        match known_server.server.address {
            Some(address) if listed_hosts.contains(&address.ip().to_string()) => {
                Some(RollEndpoint {
                    host: address.ip().to_string(),
                    address: address.to_string(),
                    ..endpoint
                })
            }
            _ => self.refuse(&endpoint, "the shared list does not have its host"),
        }
    }

    /// Records why no command gets an endpoint. Always returns `None`, as the `accept_*` methods do
    /// for a refusal.
    fn refuse(&mut self, endpoint: &RollEndpoint, reason: &str) -> Option<RollEndpoint> {
        let RollEndpoint { name, address, .. } = endpoint;

        self.refused.insert(format!(
            "no command runs for {} at {}, because {reason}",
            escaped(name),
            escaped(address)
        ));
        None
    }
}

fn endpoint_of(known_server: &KnownServer) -> Option<RollEndpoint> {
    let address = known_server.address.clone()?;
    let host = host_of(&address)?;

    // Balancers give a server from DNS different names, so its address serves as the name.
    let name = if known_server.server.is_dynamic {
        address.clone()
    } else {
        known_server.server.name.clone()
    };
    Some(RollEndpoint {
        name,
        host,
        address,
    })
}

/// The host of `HOST:PORT`.
pub(super) fn host_of(address: &str) -> Option<String> {
    if let Ok(address) = address.parse::<SocketAddr>() {
        return Some(address.ip().to_string());
    }

    let (host, _port) = address.rsplit_once(':')?;
    Some(host.to_owned())
}

/// Refuses characters that a shell would interpret. Any member may have written a name, and `ssh`
/// passes its arguments to another shell, however they were quoted here.
fn check_for_shell(endpoint: &RollEndpoint) -> Result<(), Refusal> {
    for text in [&endpoint.name, &endpoint.host, &endpoint.address] {
        let is_address = text.parse::<SocketAddr>().is_ok() || text.parse::<IpAddr>().is_ok();
        if !is_address && !is_plain_word(text) {
            return Err(Refusal::Failed(format!(
                "backend {}: a shell or a command could misread {}; use only A-Z a-z 0-9 . _ : - in its name and \
                 host, and no - in front",
                display::quoted(&endpoint.name),
                display::quoted(text)
            )));
        }
    }
    Ok(())
}

fn is_plain_word(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._:-".contains(c);
    !text.starts_with('-') && text.chars().all(is_plain)
}

#[cfg(test)]
mod tests {
    use phalanx_node::{Cluster, Config};

    use super::*;
    use crate::{
        control::selection::{KnownServers, server_without_address},
        lb::{FleetRules, drain::balancer_report::PoolServer},
    };

    /// The accepted addresses of the name `a`, and the number of refused ones. The name is listed
    /// in pool web, and balancers report it as `POOL ADDRESS [HOST]`.
    fn accepted(listed: &str, reported: &[&str], pool: Option<&str>) -> (String, usize) {
        let backend_networks = vec!["10.0.0.0/8".parse().unwrap()];
        let rules = FleetRules {
            backend_networks,
            ..FleetRules::default()
        };
        let fleet = Fleet::attach_with(&Cluster::new(Config::default()).unwrap(), rules).unwrap();

        let entry = Backend {
            pool: Some("web".into()),
            ..Backend::at(listed)
        };

        let mut known_servers = KnownServers::default();
        known_servers.add_listed("a", &entry);
        for text in reported {
            let mut words = text.split(' ');
            let reported_pool = words.next().unwrap();
            let address = words.next().unwrap();
            let host = words.next().map(str::to_owned);

            let server = PoolServer {
                address: address.parse().ok(),
                host,
                ..server_without_address(reported_pool, "a")
            };
            known_servers.add(server, &entry);
        }

        let scope = RollScope {
            pool: pool.map(Into::into),
            listed_pools: ["web".into(), "db".into()].into(),
        };
        let servers = known_servers.with_name("a");
        let Ok(endpoints) = TurnEndpoints::new(&servers, &scope, &fleet) else {
            unreachable!()
        };

        let addresses: Vec<_> = endpoints
            .accepted
            .into_iter()
            .map(|endpoint| endpoint.address)
            .collect();
        (addresses.join(" "), endpoints.refused.len())
    }

    #[tokio::test]
    async fn in_a_listed_pool_no_balancer_chooses_a_host() {
        for (listed, reported, pool, addresses, refused) in [
            ("10.0.0.1:80", "web 10.9.9.9:80", None, "10.0.0.1:80", 0),
            (
                "10.0.0.1:80",
                "api 10.0.0.1:79",
                None,
                "10.0.0.1:80 10.0.0.1:79",
                0,
            ),
            (
                "10.0.0.1:80",
                "api 10.0.0.1:81 other.example",
                Some("web"),
                "10.0.0.1:80 10.0.0.1:81",
                0,
            ),
            ("10.0.0.1:80", "api 10.9.9.9:81", None, "10.0.0.1:80", 1),
            ("10.0.0.1:80", "db 10.0.0.1:81", None, "10.0.0.1:80", 1),
            ("10.0.0.1:80", "db 10.0.0.1:81", Some("db"), "", 1),
            (
                "10.0.0.1:80",
                "api 10.0.0.1:81",
                Some("api"),
                "10.0.0.1:81 10.0.0.1:80",
                0,
            ),
            ("192.0.2.1:80", "api 192.0.2.1:81", None, "", 2),
        ] {
            assert_eq!(
                accepted(listed, &[reported], pool),
                (addresses.into(), refused),
                "{reported} {pool:?}"
            );
        }
    }
}
