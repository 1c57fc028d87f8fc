//! Resolves host names in the background, and chooses the one address of a backend that balancers and checks both use.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use phalanx::lb::{BackendView, Fleet, HealthStatus};
use tokio::{sync::watch, time::Instant};

use crate::{
    agent::{clock, sync::lock},
    client::protocol::is_mistyped_ip,
};

const REFRESH: Duration = Duration::from_secs(30);
/// A name that nobody has asked for during this time is forgotten. The longest interval of checks is an hour.
const UNUSED: Duration = Duration::from_secs(2 * 3_600);

/// A cache of lookups, shared by the agent's balancers and checks.
#[derive(Clone)]
pub(super) struct Names {
    fleet: Fleet,
    known: Arc<Mutex<Known>>,
    /// Notified when a first lookup ends, or a later one finds other addresses.
    ended: Arc<watch::Sender<()>>,
}

#[derive(Default)]
struct Known {
    lookups: BTreeMap<String, Lookup>,
    /// The address in use, by backend. It stays while the backend's name resolves to nothing that is allowed.
    chosen: BTreeMap<String, SocketAddr>,
}

struct Lookup {
    /// The last answer that had an address.
    found: Vec<SocketAddr>,
    begun: Instant,
    has_ended: bool,
}

impl Names {
    pub(super) fn new(fleet: &Fleet) -> Self {
        Self { fleet: fleet.clone(), known: Arc::default(), ended: Arc::default() }
    }

    /// Returns a receiver that is notified when a lookup has a new result.
    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.ended.subscribe()
    }

    /// Returns the address of a listed backend, and whether its first lookup is pending.
    pub(super) fn of(&self, view: &BackendView) -> (Option<SocketAddr>, bool) {
        let Some(text) = &view.entry.address else {
            lock(&self.known).chosen.remove(&view.name);
            return (None, false);
        };
        let found = self.lookup(text);
        (self.choose(view, text, found.as_deref().unwrap_or_default()).first().copied(), found.is_none())
    }

    /// Returns the allowed addresses of a listed backend, beginning with the one in use. Waits for the first lookup.
    pub(super) async fn of_listed(&self, backend: &str, text: &str) -> Vec<SocketAddr> {
        match text.parse() {
            Ok(address) => vec![address],
            Err(_) => self.choose(&self.fleet.view(backend), text, &self.resolve(text).await),
        }
    }

    /// Returns the addresses of `HOST:PORT`. Waits for the first lookup.
    pub(super) async fn resolve(&self, text: &str) -> Vec<SocketAddr> {
        let mut ended = self.changes();
        loop {
            if let Some(found) = self.lookup(text) {
                return found;
            }
            let _ = ended.changed().await; // `self` has the sender
        }
    }

    fn choose(&self, view: &BackendView, text: &str, found: &[SocketAddr]) -> Vec<SocketAddr> {
        // The fleet has tested a literal address already.
        let is_literal = text.parse::<SocketAddr>().is_ok();
        let mut allowed =
            if is_literal { found.into() } else { self.fleet.allowed_addresses(&view.name, found) };
        let passed = view.health.opinions.iter().map(|opinion| &opinion.health);
        let passed: BTreeSet<_> = passed
            .filter(|health| health.status == HealthStatus::Healthy)
            .filter_map(|health| health.address)
            .collect();
        let chosen = &mut lock(&self.known).chosen;
        let previous = chosen.get(&view.name).copied();
        // Among equals the previous address stays, so that round-robin DNS causes no reloads.
        allowed.sort_by_key(|address| (!passed.contains(address), Some(*address) != previous));
        match allowed.first() {
            Some(first) if Some(*first) != previous => _ = chosen.insert(view.name.clone(), *first),
            Some(_) => {}
            None => allowed.extend(previous),
        }
        allowed
    }

    /// Returns the cached addresses, or `None` until the first lookup has ended. Starts a lookup if one is due.
    pub(super) fn lookup(&self, text: &str) -> Option<Vec<SocketAddr>> {
        if let Ok(address) = text.parse() {
            return Some(vec![address]);
        }
        if is_mistyped_ip(text) {
            return Some(Vec::new()); // the resolver would turn it into another address
        }
        let lookups = &mut lock(&self.known).lookups;
        if lookups.get(text).is_none_or(|lookup| lookup.begun.elapsed() >= REFRESH) {
            let new = || Lookup { found: Vec::new(), begun: clock::now(), has_ended: false };
            lookups.entry(text.into()).or_insert_with(new).begun = clock::now();
            tokio::spawn(self.clone().look_up(text.into()));
        }
        lookups.get(text).filter(|lookup| lookup.has_ended).map(|lookup| lookup.found.clone())
    }

    async fn look_up(self, text: String) {
        let found: BTreeSet<_> = tokio::net::lookup_host(&text).await.into_iter().flatten().collect();
        let (found, lookups) = (Vec::from_iter(found), &mut lock(&self.known).lookups);
        let Some(lookup) = lookups.get_mut(&text) else { return };
        if !lookup.has_ended || (!found.is_empty() && found != lookup.found) {
            (lookup.found, lookup.has_ended) = (found, true);
            self.ended.send_replace(());
        }
    }

    /// Forgets the addresses of the backends that are not listed, and the names that are no longer asked for.
    pub(super) fn retain(&self, is_listed: impl Fn(&str) -> bool) {
        let Known { lookups, chosen } = &mut *lock(&self.known);
        chosen.retain(|backend, _| is_listed(backend));
        lookups.retain(|_, lookup| lookup.begun.elapsed() < UNUSED);
    }
}

#[cfg(test)]
mod tests {
    use phalanx::{
        Cluster, Config,
        lb::{FleetRules, Health},
    };

    use super::*;

    fn names(networks: &[&str]) -> (Cluster, Names) {
        let (cluster, mut rules) = (Cluster::new(Config::default()).unwrap(), FleetRules::default());
        rules.backend_networks = networks.iter().map(|network| network.parse().unwrap()).collect();
        let names = Names::new(&Fleet::attach_with(&cluster, rules).unwrap());
        (cluster, names)
    }

    fn listed(name: &str, address: &str) -> BackendView {
        let mut view = BackendView::default();
        (view.name, view.entry.address) = (name.into(), Some(address.into()));
        view
    }

    #[tokio::test]
    async fn a_name_is_resolved_in_the_background() {
        let (_cluster, names) = names(&[]);
        let (known, unknown) = (listed("a", "localhost:80"), listed("c", "no such name:80"));
        assert_eq!(names.of(&known), (None, true), "it does not wait");
        assert_eq!(names.resolve("no such name:80").await, []);
        names.resolve("localhost:80").await;
        assert!(matches!(names.of(&known), (Some(address), false) if address.ip().is_loopback()));
        assert_eq!(names.of(&unknown), (None, false));
    }

    #[tokio::test]
    async fn a_name_that_resolves_outside_the_networks_keeps_the_previous_address() {
        let (_cluster, names) = names(&["10.0.0.0/8"]);
        let before = names.of(&listed("a", "10.0.0.1:80"));
        assert_eq!(names.of_listed("b", "localhost:80").await, [], "it is not checked");
        assert_eq!(names.of(&listed("a", "localhost:80")), before);
        assert_eq!(names.of(&listed("b", "localhost:80")), (None, false));
    }

    #[tokio::test]
    async fn the_address_that_passed_a_check_is_preferred() {
        let (_cluster, names) = names(&[]);
        let [dead, live] = ["10.0.0.1:80", "10.0.0.2:80"].map(|address| address.parse().unwrap());
        let choose = || names.choose(&names.fleet.view("a"), "web.example:80", &[dead, live]);
        assert_eq!(choose(), [dead, live]);
        let mut health = Health::healthy();
        health.address = Some(live);
        names.fleet.health().report("a", health).unwrap();
        assert_eq!(choose(), [live, dead]);
        names.fleet.health().withdraw("a");
        assert_eq!(choose(), [live, dead]);
    }
}
