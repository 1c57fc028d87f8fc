//! Resolves host names in the background, and chooses the one address of a backend that balancers
//! and checks both use.
//!
//! An address is *allowed* if it lies in `FleetRules::backend_networks`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use phalanx_node::util::{clock, parse::is_mistyped_ip, sync::lock, task::boxed};
use tokio::{sync::watch, time::Instant};

use super::{Fleet, Inner};
use crate::lb::{BackendView, health::HealthStatus, network};

const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// A name that nobody has looked up during this time is forgotten. The longest interval of checks
/// is an hour.
const UNUSED_NAME_TTL: Duration = Duration::from_hours(2);

/// A cache of lookups, shared by a node's pools, balancers and checks. Its methods need a tokio
/// runtime.
#[derive(Clone)]
pub struct Names {
    fleet: Weak<Inner>,
    cache: Arc<Mutex<NameCache>>,
    /// Notified when a first lookup ends, or a later one finds other addresses.
    lookup_changes: Arc<watch::Sender<()>>,
}

#[derive(Default)]
struct NameCache {
    lookups: BTreeMap<String, Lookup>,
    /// The address in use, by backend. It stays while the backend's name resolves to nothing that
    /// is allowed.
    chosen_addresses: BTreeMap<String, SocketAddr>,
    /// The addresses at which this node's pools have failed, by backend, the latest last. These are
    /// tried in turn after the others.
    failed_addresses: BTreeMap<String, Vec<SocketAddr>>,
}

impl NameCache {
    /// An address's position among a backend's failures, the oldest first; `None` if it has not
    /// failed.
    fn failure_rank(&self, backend: &str, address: SocketAddr) -> Option<usize> {
        let failed_addresses = self.failed_addresses.get(backend)?;
        failed_addresses.iter().position(|other| *other == address)
    }
}

struct Lookup {
    /// The last answer that had an address.
    addresses: Vec<SocketAddr>,
    started_at: Instant,
    /// The first lookup has ended.
    has_ended: bool,
}

impl Names {
    /// Returns the fleet's cache, which the first call creates.
    #[must_use]
    pub fn new(fleet: &Fleet) -> Self {
        let names = fleet.0.names.get_or_init(|| Self {
            fleet: Arc::downgrade(&fleet.0),
            cache: Arc::default(),
            lookup_changes: Arc::default(),
        });
        names.clone()
    }

    /// Returns a receiver that is notified when a lookup has a new result.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<()> {
        self.lookup_changes.subscribe()
    }

    /// Chooses the address of a listed backend, and stores it as the one in use. Returns it, and
    /// whether the first lookup is pending. Starts a lookup if one is due.
    #[must_use]
    pub fn address_for(&self, view: &BackendView) -> (Option<SocketAddr>, bool) {
        let Some(host_port) = &view.entry.address else {
            lock(&self.cache).chosen_addresses.remove(&view.name);
            return (None, false);
        };

        let resolved = self.lookup(host_port);
        let is_pending = resolved.is_none();
        let addresses = resolved.as_deref().unwrap_or_default();

        let allowed = self.rank_and_store_choice(view, host_port, addresses);
        (allowed.first().copied(), is_pending)
    }

    /// Takes the address that a backend had before a restart for the one in use, unless there is
    /// one. It then stays for as long as the backend's name has no answer.
    pub fn restore(&self, backend: &str, address: SocketAddr) {
        let Some(fleet) = self.fleet.upgrade() else {
            return;
        };

        if network::allows(&fleet.local_rules.networks, address.ip()) {
            let chosen_addresses = &mut lock(&self.cache).chosen_addresses;
            chosen_addresses.entry(backend.into()).or_insert(address);
        }
    }

    /// Returns the allowed addresses of a listed backend in order of preference, and stores the
    /// first as the one in use. Waits for the first lookup.
    pub async fn listed_address(&self, backend: &str, host_port: &str) -> Vec<SocketAddr> {
        if let Ok(address) = host_port.parse() {
            return vec![address];
        }

        let resolved = self.resolve(host_port).await;
        let Some(fleet) = self.fleet() else {
            return Vec::new();
        };
        self.rank_and_store_choice(&fleet.peek(backend), host_port, &resolved)
    }

    /// Returns the addresses of `HOST:PORT`. Waits for the first lookup.
    pub async fn resolve(&self, host_port: &str) -> Vec<SocketAddr> {
        let mut changes = self.changes();
        loop {
            // The first call starts the lookup.
            let cached_addresses = self.lookup(host_port);
            if let Some(resolved) = cached_addresses {
                return resolved;
            }
            let _ = changes.changed().await; // `self` has the sender
        }
    }

    /// Marks an address as failed after a pool could not connect to it. If the backend's name has
    /// other addresses, switches to the best one. Returns that, and whether it has failed too.
    /// Needs no runtime.
    pub(super) fn fail_over(
        &self,
        view: &BackendView,
        address: SocketAddr,
    ) -> Option<(SocketAddr, bool)> {
        let host_port = view.entry.address.as_ref()?;
        let resolved = {
            let cache = lock(&self.cache);
            let lookup = cache.lookups.get(host_port)?;
            lookup.addresses.clone()
        };

        self.mark_failed(&view.name, host_port, address);

        let allowed = self.rank_and_store_choice(view, host_port, &resolved);
        let next_address = *allowed.first()?;
        if next_address == address {
            return None;
        }

        let failure_rank = lock(&self.cache).failure_rank(&view.name, next_address);
        Some((next_address, failure_rank.is_some()))
    }

    /// Marks an address of `host_port` as failed, so that the other addresses are tried first.
    pub(in crate::lb) fn mark_failed(&self, backend: &str, host_port: &str, address: SocketAddr) {
        let cache = &mut *lock(&self.cache);
        let Some(lookup) = cache.lookups.get(host_port) else {
            return;
        };

        let failed_addresses = cache.failed_addresses.entry(backend.into()).or_default();
        // The address moves to the end, and addresses that the name no longer has are dropped.
        failed_addresses.retain(|other| *other != address && lookup.addresses.contains(other));
        failed_addresses.push(address);
    }

    /// Clears the failure of an address, so that it is no longer tried last.
    pub(in crate::lb) fn mark_reached(&self, backend: &str, address: SocketAddr) {
        if let Some(failed) = lock(&self.cache).failed_addresses.get_mut(backend) {
            failed.retain(|other| *other != address);
        }
    }

    fn fleet(&self) -> Option<Fleet> {
        self.fleet.upgrade().map(Fleet)
    }

    /// Returns the allowed addresses in order of preference, and stores the first as the one in
    /// use. If none is allowed, the backend's view shows that.
    fn rank_and_store_choice(
        &self,
        view: &BackendView,
        host_port: &str,
        resolved: &[SocketAddr],
    ) -> Vec<SocketAddr> {
        let Some(fleet) = self.fleet() else {
            return Vec::new();
        };

        // The fleet has validated a literal address already.
        let is_literal = host_port.parse::<SocketAddr>().is_ok();
        let mut allowed = if is_literal {
            resolved.into()
        } else {
            // If none is allowed, this call also records that in the backend's view.
            fleet.allowed_addresses(&view.name, resolved)
        };
        let healthy_addresses = healthy_addresses(view);

        // Addresses that have not failed come first, and then those that have passed a check. Among
        // equals the previous address stays, so that round-robin DNS causes no reloads.
        let cache = &mut *lock(&self.cache);
        let previous = cache.chosen_addresses.get(&view.name).copied();
        allowed.sort_by_key(|address| {
            let failure_rank = cache.failure_rank(&view.name, *address);
            let has_passed_check = healthy_addresses.contains(address);
            let is_previous = Some(*address) == previous;
            (failure_rank, !has_passed_check, !is_previous)
        });

        let Some(&best) = allowed.first() else {
            // No address is allowed, so the previous one stays in use.
            allowed.extend(previous);
            return allowed;
        };

        if previous != Some(best) {
            cache.chosen_addresses.insert(view.name.clone(), best);
        }

        allowed
    }

    /// Returns the cached addresses, or `None` until the first lookup has ended. Starts a lookup if
    /// one is due.
    #[must_use]
    pub fn lookup(&self, host_port: &str) -> Option<Vec<SocketAddr>> {
        if let Ok(address) = host_port.parse() {
            return Some(vec![address]);
        }
        if is_mistyped_ip(host_port) {
            return Some(Vec::new()); // the resolver would turn it into another address
        }

        let lookups = &mut lock(&self.cache).lookups;
        let is_due = lookups
            .get(host_port)
            .is_none_or(|lookup| lookup.started_at.elapsed() >= REFRESH_INTERVAL);
        if is_due {
            let lookup = lookups.entry(host_port.into()).or_insert_with(|| Lookup {
                addresses: Vec::new(),
                started_at: clock::monotonic(),
                has_ended: false,
            });
            lookup.started_at = clock::monotonic();

            let task = self.clone().run_lookup(host_port.into());
            tokio::spawn(boxed(task));
        }

        let lookup = lookups.get(host_port)?;
        if !lookup.has_ended {
            return None;
        }

        Some(lookup.addresses.clone())
    }

    /// Resolves a name, caches the result, and notifies the receivers of `changes` if it is new.
    async fn run_lookup(self, host_port: String) {
        let resolved: BTreeSet<_> = match tokio::net::lookup_host(&host_port).await {
            Ok(addresses) => addresses.collect(),
            Err(_) => BTreeSet::new(),
        };
        let resolved = Vec::from_iter(resolved);

        let lookups = &mut lock(&self.cache).lookups;
        let Some(lookup) = lookups.get_mut(&host_port) else {
            return;
        };

        // A later lookup that finds nothing keeps the previous addresses.
        let has_changed = !resolved.is_empty() && resolved != lookup.addresses;
        if !lookup.has_ended || has_changed {
            lookup.addresses = resolved;
            lookup.has_ended = true;
            self.lookup_changes.send_replace(());
        }
    }

    pub(in crate::lb) fn forget(&self, backend: &str) {
        let mut cache = lock(&self.cache);
        cache.chosen_addresses.remove(backend);
        cache.failed_addresses.remove(backend);
    }

    /// Forgets the addresses of the backends that are not listed, and the names that are no longer
    /// looked up.
    pub fn retain(&self, is_listed: impl Fn(&str) -> bool) {
        let NameCache {
            lookups,
            chosen_addresses,
            failed_addresses,
        } = &mut *lock(&self.cache);

        chosen_addresses.retain(|backend, _| is_listed(backend));
        failed_addresses.retain(|backend, _| is_listed(backend));
        lookups.retain(|_, lookup| lookup.started_at.elapsed() < UNUSED_NAME_TTL);
    }
}

/// The addresses at which a backend has passed some node's check.
fn healthy_addresses(view: &BackendView) -> BTreeSet<SocketAddr> {
    view.health
        .opinions
        .iter()
        .map(|opinion| &opinion.health)
        .filter(|health| health.status == HealthStatus::Healthy)
        .filter_map(|health| health.address)
        .collect()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use phalanx_node::{Cluster, Config};

    use super::*;
    use crate::lb::{FleetRules, health::Health};

    fn fleet_with_networks(networks: &[&str]) -> (Fleet, Names) {
        let cluster = Cluster::new(Config::default()).unwrap();
        let backend_networks = networks
            .iter()
            .map(|network| network.parse().unwrap())
            .collect();
        let rules = FleetRules {
            backend_networks,
            ..FleetRules::default()
        };

        let fleet = Fleet::attach_with(&cluster, rules).unwrap();
        let names = Names::new(&fleet);
        (fleet, names)
    }

    fn listed_view(name: &str, address: &str) -> BackendView {
        BackendView {
            name: name.into(),
            entry: crate::lb::Backend::at(address),
            ..BackendView::default()
        }
    }

    #[tokio::test]
    async fn a_name_is_resolved_in_the_background() {
        let (_fleet, names) = fleet_with_networks(&[]);
        let resolvable = listed_view("a", "localhost:80");
        let unresolvable = listed_view("c", "no such name:80");
        assert_eq!(
            names.address_for(&resolvable),
            (None, true),
            "the caller does not wait for the lookup"
        );

        assert_eq!(names.resolve("no such name:80").await, []);
        names.resolve("localhost:80").await;

        let result = names.address_for(&resolvable);
        assert_matches!(result, (Some(address), false) if address.ip().is_loopback());
        assert_eq!(names.address_for(&unresolvable), (None, false));
    }

    #[tokio::test]
    async fn a_name_that_resolves_outside_the_networks_keeps_the_previous_address() {
        let (_fleet, names) = fleet_with_networks(&["10.0.0.0/8"]);
        let before = names.address_for(&listed_view("a", "10.0.0.1:80"));

        assert_eq!(
            names.listed_address("b", "localhost:80").await,
            [],
            "an address outside the networks is not checked"
        );
        assert_eq!(names.address_for(&listed_view("a", "localhost:80")), before);
        assert_eq!(
            names.address_for(&listed_view("b", "localhost:80")),
            (None, false)
        );
    }

    #[tokio::test]
    async fn a_pool_fails_over_to_the_next_address_of_a_name_before_it_opens_a_circuit() {
        let cluster = Cluster::new(Config::default()).unwrap();
        let fleet = Fleet::attach(&cluster).unwrap();
        let [dead, live] = ["127.0.0.1:1", "127.0.0.1:2"].map(|address| address.parse().unwrap());

        let lookup = Lookup {
            addresses: vec![dead, live],
            started_at: clock::monotonic(),
            has_ended: true,
        };
        let names = Names::new(&fleet);
        lock(&names.cache)
            .lookups
            .insert("localhost:1".into(), lookup);

        let entry = crate::lb::Backend::at("localhost:1");
        fleet.backends().set("a", entry).unwrap();
        let pool = fleet.pool("");
        pool.wait_ready(Duration::from_secs(20)).await.unwrap();

        // All requests begin before the first one fails.
        let mut picks = Vec::new();
        for _ in 0..10 {
            picks.push(pool.pick().unwrap());
        }
        for picked in picks {
            assert_eq!(picked.address(), dead);
            picked.unreachable();
        }

        let next_pick = pool.pick().unwrap();
        assert_eq!(next_pick.address(), live);
        assert_eq!(fleet.circuits().all().len(), 0);
        drop(next_pick);

        for _ in 0..4 {
            pool.pick().unwrap().unreachable();
        }
        assert_eq!(fleet.circuits().all().len(), 1);
    }

    #[tokio::test]
    async fn the_address_that_passed_a_check_is_preferred() {
        let (fleet, names) = fleet_with_networks(&[]);
        let [dead, live] = ["10.0.0.1:80", "10.0.0.2:80"].map(|address| address.parse().unwrap());
        let resolved = [dead, live];
        let choose = || names.rank_and_store_choice(&fleet.view("a"), "web.example:80", &resolved);
        assert_eq!(choose(), [dead, live]);

        let mut health = Health::healthy();
        health.address = Some(live);
        fleet.health().report("a", health).unwrap();
        assert_eq!(choose(), [live, dead]);

        fleet.health().withdraw("a");
        assert_eq!(choose(), [live, dead]);
    }
}
