//! Determines which servers a selector matches, where the address of each comes from, and where
//! each is in use.
//!
//! A *selector* is an argument that names backends: a name, `pool/name`, an address or a host.
//!
//! `drain`, `undrain --wait` and `roll` all use [`KnownServers::matching`]. They differ only in how
//! they gather the servers: an order queries those of its selectors, and the other two read the
//! reports of all balancers.

pub(super) mod usage;

use std::collections::{BTreeMap, BTreeSet};

use self::usage::{BackendUse, ServerUsage};
use super::messages::answers::{BackendList, BackendRow};
use crate::lb::{Backend, drain::balancer_report::PoolServer};

/// The servers of the shared list and of the balancers, by name.
#[derive(Default)]
pub(super) struct KnownServers(BTreeMap<String, BTreeSet<KnownServer>>);

/// A backend in one pool, at one address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KnownServer {
    pub(super) server: PoolServer,
    /// `HOST:PORT`, with the name of the host if that names the machine.
    pub(super) address: Option<String>,
    pub(super) origin: AddressOrigin,
}

/// The party that has chosen a server's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AddressOrigin {
    /// The shared list, which roles can guard.
    List,
    /// A balancer's report. Any member can send one.
    Balancer,
}

impl KnownServers {
    /// Adds the servers of a backend's entry.
    pub(super) fn add_listed(&mut self, name: &str, entry: &Backend) {
        for server in entry.servers(name) {
            self.add(server, entry);
        }
    }

    /// Adds a server, whose name has this entry in the shared list.
    pub(super) fn add(&mut self, server: PoolServer, entry: &Backend) {
        let same_name = self.0.entry(server.name.clone()).or_default();
        same_name.insert(KnownServer::new(server, entry));
    }

    /// The servers that a selector matches: by name, as `pool/name`, by address or by host. A match
    /// by name excludes all others.
    pub(super) fn matching(&self, selector: &str) -> Vec<&KnownServer> {
        match self.0.get(selector) {
            Some(same_name) => same_name.iter().collect(),
            None => self
                .all()
                .filter(|known_server| known_server.matches(selector))
                .collect(),
        }
    }

    pub(super) fn with_name(&self, name: &str) -> Vec<&KnownServer> {
        self.0.get(name).into_iter().flatten().collect()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &KnownServer> {
        self.0.values().flatten()
    }

    fn add_row(&mut self, row: &BackendRow) {
        self.add_listed(&row.name, &row.entry);
        for server in row.balancers.iter().flat_map(|balancer| &balancer.servers) {
            self.add(server.clone(), &row.entry);
        }

        // Applications and large balancers report only names.
        for pool in &row.pools {
            let same_name = self.with_name(&row.name);
            let has_pool = same_name
                .iter()
                .any(|known_server| known_server.server.pool == *pool);
            if !has_pool {
                self.add(server_without_address(pool, &row.name), &row.entry);
            }
        }
    }
}

impl KnownServer {
    /// The list decides on the address in its pools, even if a balancer has not followed yet.
    pub(super) fn new(mut server: PoolServer, entry: &Backend) -> Self {
        // Servers that differ only in their use are one machine.
        server.weight = None;
        server.is_backup = false;

        let applies = |listed_server: &PoolServer| {
            listed_server.pool.is_empty() || listed_server.pool == server.pool
        };
        let listed_servers = entry.servers(&server.name);
        if let Some(listed_server) = listed_servers.into_iter().find(applies) {
            server.address = listed_server.address.or(server.address);
            server.host = listed_server.host;
            return Self {
                server,
                address: entry.address.clone(),
                origin: AddressOrigin::List,
            };
        }

        let address = server.address.map(|address| match &server.host {
            // A name from DNS may have several machines.
            Some(host) if !server.is_dynamic => format!("{host}:{}", address.port()),
            _ => address.to_string(),
        });
        Self {
            server,
            address,
            origin: AddressOrigin::Balancer,
        }
    }

    pub(super) fn matches(&self, selector: &str) -> bool {
        if self.server.matches_selector(selector) {
            return true;
        }
        if let Some(address) = &self.address {
            return address == selector;
        }

        // A balancer has not resolved the host, and reports no port.
        selector
            .rsplit_once(':')
            .is_some_and(|(host, _)| self.server.host.as_deref() == Some(host))
    }

    /// Whether both servers have the same address, and so are one process.
    pub(super) fn has_same_address(&self, other: &Self) -> bool {
        let is_same_text = self.address.is_some() && self.address == other.address;
        let is_same_socket =
            self.server.address.is_some() && self.server.address == other.server.address;
        is_same_text || is_same_socket
    }

    pub(super) fn has_same_host(&self, other: &Self) -> bool {
        let ip = self.server.address.map(|address| address.ip());
        let is_same_ip = ip.is_some() && ip == other.server.address.map(|address| address.ip());
        let is_same_name = self.server.host.is_some() && self.server.host == other.server.host;
        is_same_ip || is_same_name
    }

    /// Whether both servers may be the same machine. One machine may serve several pools on
    /// different ports. Within a pool, another port is another backend.
    pub(super) fn may_be_same_machine(&self, other: &Self) -> bool {
        let (Some(address), Some(other_address)) = (self.server.address, other.server.address)
        else {
            return true;
        };

        let are_ports_compatible =
            self.server.pool != other.server.pool || address.port() == other_address.port();
        self.has_same_host(other) && are_ports_compatible
    }
}

impl BackendList {
    /// Sorts the balancers by their use of the servers that each selector matches.
    #[must_use]
    pub fn usage(&self, selectors: &[&str]) -> ServerUsage {
        let mut known_servers = KnownServers::default();
        for row in &self.backends {
            known_servers.add_row(row);
        }

        let rows: BTreeMap<_, _> = self
            .backends
            .iter()
            .map(|row| (row.name.as_str(), row))
            .collect();
        let backend_use = |name: &str| match rows.get(name) {
            Some(&row) => BackendUse::from(row),
            None => BackendUse::default(),
        };

        let mut usage = ServerUsage::default();
        for selector in selectors {
            let matches = known_servers.matching(selector);
            let mut servers: BTreeSet<_> = matches
                .into_iter()
                .map(|known_server| known_server.server.clone())
                .collect();
            if servers.is_empty() {
                let any_pool = "";
                servers.insert(server_without_address(any_pool, selector));
            }

            usage.add(&servers, &backend_use);

            let pools = servers.into_iter().map(|server| server.pool).collect();
            let unread_reasons = self
                .unread
                .iter()
                .filter_map(|balancer| balancer.uncertainty_about(&pools));
            usage.pending.extend(unread_reasons);
        }

        usage
    }
}

/// A server whose address is not known.
pub(super) fn server_without_address(pool: &str, name: &str) -> PoolServer {
    PoolServer {
        pool: pool.into(),
        name: name.into(),
        ..PoolServer::default()
    }
}

pub(super) fn are_several_machines(servers: &[&KnownServer]) -> bool {
    for server in servers {
        if servers
            .iter()
            .any(|other| !server.may_be_same_machine(other))
        {
            return true;
        }
    }

    false
}
