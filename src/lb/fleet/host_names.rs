//! Resolves host names in the background, and chooses the one address of a backend that balancers
//! and checks both use.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use tokio::{sync::watch, time::Instant};

use super::{Fleet, Inner};
use crate::lb::{BackendView, HealthStatus};
use crate::util::cold::ColdSort as _;
use crate::util::task::boxed;
use crate::util::{clock, human::is_mistyped_ip, sync::lock};

const REFRESH: Duration = Duration::from_secs(30);
/// A name that nobody has looked up during this time is forgotten. The longest interval of checks
/// is an hour.
const UNUSED: Duration = Duration::from_secs(2 * 3_600);

/// A cache of lookups, shared by a node's pools, balancers and checks. Its methods need a tokio
/// runtime.
#[derive(Clone)]
pub struct Names {
    fleet: Weak<Inner>,
    known: Arc<Mutex<Known>>,
    /// Notified when a first lookup ends, or a later one finds other addresses.
    ended: Arc<watch::Sender<()>>,
}

#[derive(Default)]
struct Known {
    lookups: BTreeMap<String, Lookup>,
    /// The address in use, by backend. It stays while the backend's name resolves to nothing that
    /// is allowed.
    chosen: BTreeMap<String, SocketAddr>,
    /// The addresses at which this node's pools have failed, by backend, the latest last. These are
    /// tried in turn after the others.
    failed: BTreeMap<String, Vec<SocketAddr>>,
}

impl Known {
    /// An address's position among a backend's failures, the oldest first; `None` if it has not
    /// failed.
    fn failure_rank(&self, backend: &str, address: SocketAddr) -> Option<usize> {
        let failed_addresses = self.failed.get(backend)?;
        failed_addresses.iter().position(|other| *other == address)
    }
}

struct Lookup {
    /// The last answer that had an address.
    found: Vec<SocketAddr>,
    begun: Instant,
    /// The first lookup has ended.
    has_ended: bool,
}

impl Names {
    /// Returns the fleet's cache.
    #[must_use]
    pub fn new(fleet: &Fleet) -> Self {
        let names = fleet.0.names.get_or_init(|| Self {
            fleet: Arc::downgrade(&fleet.0),
            known: Arc::default(),
            ended: Arc::default(),
        });
        names.clone()
    }

    /// Returns a receiver that is notified when a lookup has a new result.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<()> {
        self.ended.subscribe()
    }

    /// Returns the address of a listed backend, and whether its first lookup is pending.
    #[must_use]
    pub fn of(&self, view: &BackendView) -> (Option<SocketAddr>, bool) {
        let Some(text) = &view.entry.address else {
            lock(&self.known).chosen.remove(&view.name);
            return (None, false);
        };

        let resolved = self.lookup(text);
        let allowed = self.choose(view, text, resolved.as_deref().unwrap_or_default());
        (allowed.first().copied(), resolved.is_none())
    }

    /// Returns the allowed addresses of a listed backend, beginning with the one in use. Waits for
    /// the first lookup.
    pub async fn of_listed(&self, backend: &str, text: &str) -> Vec<SocketAddr> {
        if let Ok(address) = text.parse() {
            return vec![address];
        }

        let resolved = self.resolve(text).await;
        let Some(fleet) = self.fleet() else {
            return Vec::new();
        };
        self.choose(&fleet.look(backend), text, &resolved)
    }

    /// Returns the addresses of `HOST:PORT`. Waits for the first lookup.
    pub async fn resolve(&self, text: &str) -> Vec<SocketAddr> {
        let mut changes = self.changes();
        loop {
            if let Some(resolved) = self.lookup(text) {
                return resolved;
            }
            let _ = changes.changed().await; // `self` has the sender
        }
    }

    /// Handles a pool's failure to connect. If the backend's name has other addresses, returns the
    /// one to use now, and whether that has failed too. Needs no runtime.
    pub(super) fn after_failure(
        &self,
        view: &BackendView,
        address: SocketAddr,
    ) -> Option<(SocketAddr, bool)> {
        let text = view.entry.address.as_ref()?;
        let resolved = lock(&self.known).lookups.get(text)?.found.clone();

        self.note_failed(&view.name, text, address);

        let next = *self.choose(view, text, &resolved).first()?;
        if next == address {
            return None;
        }

        let has_failed = lock(&self.known)
            .failed
            .get(&view.name)
            .is_some_and(|failed| failed.contains(&next));
        Some((next, has_failed))
    }

    /// Puts an address of the name `text` behind the others.
    pub(in crate::lb) fn note_failed(&self, backend: &str, text: &str, address: SocketAddr) {
        let cache = &mut *lock(&self.known);
        let Some(lookup) = cache.lookups.get(text) else {
            return;
        };

        let failed_addresses = cache.failed.entry(backend.into()).or_default();
        failed_addresses.retain(|other| *other != address && lookup.found.contains(other));
        failed_addresses.push(address);
    }

    pub(in crate::lb) fn note_reached(&self, backend: &str, address: SocketAddr) {
        if let Some(failed) = lock(&self.known).failed.get_mut(backend) {
            failed.retain(|other| *other != address);
        }
    }

    fn fleet(&self) -> Option<Fleet> {
        self.fleet.upgrade().map(Fleet)
    }

    /// Returns the allowed addresses in order of preference, and stores the first as the one in
    /// use.
    fn choose(&self, view: &BackendView, text: &str, resolved: &[SocketAddr]) -> Vec<SocketAddr> {
        let Some(fleet) = self.fleet() else {
            return Vec::new();
        };

        // The fleet has tested a literal address already.
        let is_literal = text.parse::<SocketAddr>().is_ok();
        let mut allowed = if is_literal {
            resolved.into()
        } else {
            fleet.allowed_addresses(&view.name, resolved)
        };
        let healthy_addresses = healthy_addresses(view);

        // Among equals the previous address stays, so that round-robin DNS causes no reloads.
        let cache = &mut *lock(&self.known);
        let previous = cache.chosen.get(&view.name).copied();
        allowed.cold_sort_by_key(|address| {
            let failure_rank = cache.failure_rank(&view.name, *address);
            let has_passed_check = healthy_addresses.contains(address);
            let is_previous = Some(*address) == previous;
            (failure_rank, !has_passed_check, !is_previous)
        });

        match allowed.first() {
            Some(first) if Some(*first) != previous => {
                cache.chosen.insert(view.name.clone(), *first);
            }
            Some(_) => {}
            None => allowed.extend(previous),
        }

        allowed
    }

    /// Returns the cached addresses, or `None` until the first lookup has ended. Starts a lookup if
    /// one is due.
    #[must_use]
    pub fn lookup(&self, text: &str) -> Option<Vec<SocketAddr>> {
        if let Ok(address) = text.parse() {
            return Some(vec![address]);
        }
        if is_mistyped_ip(text) {
            return Some(Vec::new()); // the resolver would turn it into another address
        }

        let lookups = &mut lock(&self.known).lookups;
        let is_due = lookups
            .get(text)
            .is_none_or(|lookup| lookup.begun.elapsed() >= REFRESH);
        if is_due {
            let lookup = lookups.entry(text.into()).or_insert_with(|| Lookup {
                found: Vec::new(),
                begun: clock::monotonic(),
                has_ended: false,
            });
            lookup.begun = clock::monotonic();
            tokio::spawn(boxed(self.clone().look_up(text.into())));
        }

        lookups
            .get(text)
            .filter(|lookup| lookup.has_ended)
            .map(|lookup| lookup.found.clone())
    }

    async fn look_up(self, text: String) {
        let resolved: BTreeSet<_> = tokio::net::lookup_host(&text)
            .await
            .into_iter()
            .flatten()
            .collect();
        let resolved = Vec::from_iter(resolved);

        let lookups = &mut lock(&self.known).lookups;
        let Some(lookup) = lookups.get_mut(&text) else {
            return;
        };

        // A later lookup that finds nothing keeps the previous addresses.
        let has_changed = !resolved.is_empty() && resolved != lookup.found;
        if !lookup.has_ended || has_changed {
            lookup.found = resolved;
            lookup.has_ended = true;
            self.ended.send_replace(());
        }
    }

    pub(in crate::lb) fn forget(&self, backend: &str) {
        let mut cache = lock(&self.known);
        cache.chosen.remove(backend);
        cache.failed.remove(backend);
    }

    /// Forgets the addresses of the backends that are not listed, and the names that are no longer
    /// looked up.
    pub fn retain(&self, is_listed: impl Fn(&str) -> bool) {
        let cache = &mut *lock(&self.known);
        cache.chosen.retain(|backend, _| is_listed(backend));
        cache.failed.retain(|backend, _| is_listed(backend));
        cache
            .lookups
            .retain(|_, lookup| lookup.begun.elapsed() < UNUSED);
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
    use super::*;
    use crate::lb::{FleetRules, Health};
    use crate::{Cluster, Config};

    fn names(networks: &[&str]) -> (Fleet, Names) {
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

    fn listed(name: &str, address: &str) -> BackendView {
        BackendView {
            name: name.into(),
            entry: crate::lb::Backend::at(address),
            ..BackendView::default()
        }
    }

    #[tokio::test]
    async fn a_name_is_resolved_in_the_background() {
        let (_fleet, names) = names(&[]);
        let resolvable = listed("a", "localhost:80");
        let unresolvable = listed("c", "no such name:80");
        assert_eq!(names.of(&resolvable), (None, true), "it does not wait");

        assert_eq!(names.resolve("no such name:80").await, []);
        names.resolve("localhost:80").await;

        let result = names.of(&resolvable);
        assert!(matches!(result, (Some(address), false) if address.ip().is_loopback()));
        assert_eq!(names.of(&unresolvable), (None, false));
    }

    #[tokio::test]
    async fn a_name_that_resolves_outside_the_networks_keeps_the_previous_address() {
        let (_fleet, names) = names(&["10.0.0.0/8"]);
        let before = names.of(&listed("a", "10.0.0.1:80"));

        assert_eq!(
            names.of_listed("b", "localhost:80").await,
            [],
            "it is not checked"
        );
        assert_eq!(names.of(&listed("a", "localhost:80")), before);
        assert_eq!(names.of(&listed("b", "localhost:80")), (None, false));
    }

    #[tokio::test]
    async fn a_pool_turns_to_the_next_address_of_a_name_before_it_opens_a_circuit() {
        let cluster = Cluster::new(Config::default()).unwrap();
        let fleet = Fleet::attach(&cluster).unwrap();
        let [dead, live] = ["127.0.0.1:1", "127.0.0.1:2"].map(|address| address.parse().unwrap());

        let lookup = Lookup {
            found: vec![dead, live],
            begun: clock::monotonic(),
            has_ended: true,
        };
        lock(&Names::new(&fleet).known)
            .lookups
            .insert("localhost:1".into(), lookup);

        let entry = crate::lb::Backend::at("localhost:1");
        fleet.backends().set("a", entry).unwrap();
        let pool = fleet.pool("");
        pool.wait_ready(Duration::from_secs(20)).await.unwrap();

        for picked in [(); 10].map(|()| pool.pick().unwrap()) {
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
        let (fleet, names) = names(&[]);
        let [dead, live] = ["10.0.0.1:80", "10.0.0.2:80"].map(|address| address.parse().unwrap());
        let choose = || names.choose(&fleet.view("a"), "web.example:80", &[dead, live]);
        assert_eq!(choose(), [dead, live]);

        let mut health = Health::healthy();
        health.address = Some(live);
        fleet.health().report("a", health).unwrap();
        assert_eq!(choose(), [live, dead]);

        fleet.health().withdraw("a");
        assert_eq!(choose(), [live, dead]);
    }
}
