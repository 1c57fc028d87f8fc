//! Chooses the keys under which an order is written, for the [servers](crate::control::selection)
//! that its selectors or its zone match.
//!
//! An order is written for a backend's name wherever that selects the same servers, because every
//! balancer understands names. Only otherwise is it written for a [scope](PoolServer::scopes):
//! `POOL/NAME` or an address. Unknown names are refused with a suggestion, because an order for a
//! misspelt name would silently do nothing.

mod search;

use std::collections::{BTreeMap, BTreeSet};

use phalanx_node::config;
use phalanx_proto::util::display;

use self::search::{SearchResult, ServerSearch};
use crate::{
    control::{
        Service,
        messages::refusal::Refusal,
        selection::{KnownServer, KnownServers, are_several_machines},
        status::balancer_reports::BalancerReports,
    },
    lb::{
        Backend, Fleet,
        drain::balancer_report::PoolServer,
        fleet::{FloorAnswers, PoolChange},
    },
};

/// The maximum number of selectors of one order. Each is compared with every server.
pub(super) const SELECTORS_MAX: usize = 1_000;
/// The number of characters of a name that the search for a typo compares.
const COMPARED_CHARS_MAX: usize = 64;
/// The number of characters of a name for each difference that still counts as a typo.
const CHARS_PER_TYPO: usize = 3;

/// A test of whether an order takes the target with this key out of use, so that floors apply.
type TakesOutOfUse<'a> = &'a (dyn Fn(&str) -> bool + Sync);

/// The backends as a request names them.
pub(in crate::control) struct BackendSelection {
    selectors: Vec<String>,
    zone: Option<String>,
}

impl BackendSelection {
    pub(in crate::control) fn new(
        backend: String,
        also: Vec<String>,
        zone: Option<String>,
    ) -> Self {
        // A request for a zone alone leaves `backend` empty.
        let has_only_zone = backend.is_empty() && zone.is_some();

        let mut selectors = also;
        if !has_only_zone {
            selectors.insert(0, backend);
        }

        Self { selectors, zone }
    }

    /// Whether each selector is the key of a target, and so selects no host and no zone.
    pub(super) fn has_only_keys_of(&self, targets: &[OrderTarget]) -> bool {
        if self.zone.is_some() {
            return false;
        }

        self.selectors
            .iter()
            .all(|selector| targets.iter().any(|target| target.key == *selector))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::control) enum Purpose {
    /// The order takes backends out or changes them. With `force`, any name passes.
    Issue { force: bool },
    /// The order has been issued, and is extended to whatever else its selectors match now. They
    /// may no longer match anything.
    Extend,
    /// The order ends a drain.
    Undrain,
    /// The order ends a `disable`.
    Enable,
}

impl Purpose {
    const fn issues_order(self) -> bool {
        matches!(self, Self::Issue { .. } | Self::Extend)
    }

    /// Whether the order is new and not forced, so that any doubt about its servers refuses it.
    const fn is_unforced_issue(self) -> bool {
        matches!(self, Self::Issue { force: false })
    }

    const fn is_forced_issue(self) -> bool {
        matches!(self, Self::Issue { force: true })
    }

    /// Whether there is an order under this key that the purpose would end.
    fn ends_order_of(self, fleet: &Fleet, key: &str) -> bool {
        match self {
            Self::Issue { .. } | Self::Extend => false,
            Self::Undrain => !fleet.drains().status(key).orders.is_empty(),
            Self::Enable => {
                let entry = fleet.backends().get(key);
                entry.is_some_and(|entry| entry.disabled.is_some())
            }
        }
    }
}

/// The key under which an order is written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::control) struct OrderTarget {
    pub(in crate::control) key: String,
    /// The servers of a scope; empty for a name.
    pub(in crate::control) servers: Vec<PoolServer>,
    /// The pools of all its servers; empty if they are not known.
    pub(in crate::control) pools: BTreeSet<String>,
}

impl OrderTarget {
    /// A target whose servers are not listed.
    pub(in crate::control) const fn new(key: String) -> Self {
        Self {
            key,
            servers: Vec::new(),
            pools: BTreeSet::new(),
        }
    }

    /// The target for all servers of a name.
    fn for_name(name: String, known_servers: &KnownServers) -> Self {
        let pools = known_servers
            .with_name(&name)
            .iter()
            .map(|known_server| known_server.server.pool.clone())
            .collect();
        Self {
            pools,
            ..Self::new(name)
        }
    }

    fn for_scope(key: String, servers: Vec<PoolServer>) -> Self {
        let pools = servers.iter().map(|server| server.pool.clone()).collect();
        Self {
            key,
            servers,
            pools,
        }
    }
}

/// The change of an order that takes these targets out.
pub(super) fn take_out_change<'a>(
    targets: impl IntoIterator<Item = &'a OrderTarget>,
) -> PoolChange {
    let mut change = PoolChange::default();
    for OrderTarget { key, servers, .. } in targets {
        if servers.is_empty() {
            let in_all_pools = None;
            change.excluded.push((key.clone(), in_all_pools));
        }
        for server in servers {
            let pool = Some(server.pool.clone());
            change.excluded.push((server.name.clone(), pool));
        }
    }

    change
}

/// Returns the targets in the order of the selectors: at least one, unless the purpose is to extend
/// an order.
pub(super) async fn resolve(
    service: &Service,
    selection: &BackendSelection,
    purpose: Purpose,
) -> Result<Vec<OrderTarget>, Refusal> {
    let takes_nothing_out = |_: &str| false;
    let (targets, _) = resolve_with_floors(service, selection, purpose, &takes_nothing_out).await?;
    Ok(targets)
}

/// Returns the targets as [`resolve`] does, and the answers on floors that have come in the same
/// round trip.
pub(super) async fn resolve_with_floors(
    service: &Service,
    selection: &BackendSelection,
    purpose: Purpose,
    takes_out: TakesOutOfUse<'_>,
) -> Result<(Vec<OrderTarget>, FloorAnswers), Refusal> {
    match resolve_once(service, selection, purpose, takes_out).await {
        // The search for an unknown selector has made the agents read their balancers again, so a
        // second search may find a server that was just added.
        Err(
            Refusal::Unknown { .. } | Refusal::UnknownHere { .. } | Refusal::WrongKindOfName { .. },
        ) => resolve_once(service, selection, purpose, takes_out).await,
        result => result,
    }
}

async fn resolve_once(
    service: &Service,
    selection: &BackendSelection,
    purpose: Purpose,
    takes_out: TakesOutOfUse<'_>,
) -> Result<(Vec<OrderTarget>, FloorAnswers), Refusal> {
    let fleet = service.fleet()?;
    if selection.selectors.len() > SELECTORS_MAX {
        let reason = format!("an order names at most {SELECTORS_MAX} backends; give several");
        return Err(reason.into());
    }

    let mut selectors = selection.selectors.clone();
    if let Some(zone) = &selection.zone {
        match backends_in_zone(fleet, zone) {
            Ok(names) => selectors.extend(names),
            // The zone may have lost its backends since the order was issued.
            Err(_) if purpose == Purpose::Extend => {}
            Err(refusal) => return Err(refusal),
        }
    }

    let search = ServerSearch {
        service,
        fleet,
        selectors: &selectors,
        purpose,
        takes_out,
    };
    let SearchResult {
        servers,
        silent,
        floors,
    } = search.run().await;
    if purpose.is_unforced_issue() && !silent.is_empty() {
        return Err(Refusal::Unanswered(silent));
    }

    let mut targets = Vec::new();
    let mut keys = BTreeSet::new();
    for selector in &selectors {
        let selected = resolve_selector(service, fleet, selector, &servers, purpose).await?;
        for target in selected {
            let is_new = keys.insert(target.key.clone());
            if is_new {
                targets.push(target);
            }
        }
    }

    for name in aliases(fleet, &keys) {
        if purpose.issues_order() || purpose.ends_order_of(fleet, &name) {
            targets.push(OrderTarget::new(name));
        }
    }

    if purpose.issues_order() {
        check_scopes_supported(service, &targets).await?;
    }

    Ok((targets, floors))
}

/// The targets of one selector: the orders that it ends, or else the servers that it matches, or
/// else the selector itself as a name.
async fn resolve_selector(
    service: &Service,
    fleet: &Fleet,
    selector: &str,
    servers: &KnownServers,
    purpose: Purpose,
) -> Result<Vec<OrderTarget>, Refusal> {
    let has_order = |key: &str| purpose.ends_order_of(fleet, key);
    let mut targets = targets_to_cancel(selector, servers, has_order)?;
    if targets.is_empty() {
        // A request that ends orders takes a listed backend's name literally.
        let matches_servers = purpose.issues_order() || fleet.backends().get(selector).is_none();
        if matches_servers {
            targets = targets_of(selector, servers, purpose)?;
        }
    }

    if !targets.is_empty() || purpose == Purpose::Extend {
        return Ok(targets);
    }

    if !purpose.is_forced_issue() {
        check_known(service, selector, purpose.issues_order()).await?;
    }
    Ok(vec![OrderTarget::new(selector.to_owned())])
}

async fn check_scopes_supported(service: &Service, targets: &[OrderTarget]) -> Result<(), String> {
    for target in targets {
        if let Some(reason) = find_scope_unaware_balancer(service, target).await {
            return Err(format!(
                "{reason}; nothing was changed: give the order for that name"
            ));
        }
    }

    Ok(())
}

/// The other entries that a pool has for the address of one of these names. They are the same
/// backend, and follow its orders.
fn aliases(fleet: &Fleet, names: &BTreeSet<String>) -> Vec<String> {
    let mut pools_by_address = BTreeMap::<String, BTreeSet<String>>::new();
    for name in names {
        if let Some(entry) = fleet.backends().get(name)
            && let Some(address) = &entry.address
        {
            let pools = pools_by_address.entry(address.clone()).or_default();
            pools.extend(pools_of(&entry));
        }
    }
    if pools_by_address.is_empty() {
        return Vec::new();
    }

    fleet.backends().select(|name, listing| {
        let address = listing.entry.address.as_ref()?;
        let address_pools = pools_by_address.get(address)?;
        let is_alias = !names.contains(name)
            && pools_of(&listing.entry).any(|pool| address_pools.contains(&pool));
        is_alias.then(|| name.to_owned())
    })
}

fn pools_of(entry: &Backend) -> impl Iterator<Item = String> {
    // The name has no effect on the pools.
    let no_name = "";
    entry.servers(no_name).into_iter().map(|server| server.pool)
}

/// The names of the listed backends of a zone.
pub(super) fn backends_in_zone(fleet: &Fleet, zone: &str) -> Result<Vec<String>, Refusal> {
    let names = fleet.backends().select(|name, listing| {
        let is_in_zone = listing.entry.zone.as_deref() == Some(zone);
        is_in_zone.then(|| name.into())
    });
    if !names.is_empty() {
        return Ok(names);
    }

    let backend = format!("in zone {zone}");
    let zones = fleet
        .backends()
        .select(|_, listing| listing.entry.zone.clone());
    let zones = BTreeSet::from_iter(zones);
    if zones.is_empty() {
        let zone = display::escaped(zone);
        let error = format!(
            "no backend in zone {zone}: no backend has a zone yet; give each its own with phalanx backends add NAME --zone {zone}"
        );
        return Err(Refusal::WrongKindOfName { backend, error });
    }

    let suggestion = closest_name(zone, &zones).map(|zone| format!("--zone {zone}"));
    Err(Refusal::Unknown {
        backend,
        near: suggestion,
        can_force: false,
    })
}

/// The active orders that a selector ends: its own, and those for scopes of the one machine that
/// has this name.
fn targets_to_cancel(
    selector: &str,
    known_servers: &KnownServers,
    has_order: impl Fn(&str) -> bool,
) -> Result<Vec<OrderTarget>, Refusal> {
    let same_name = known_servers.with_name(selector);
    let mut keys: BTreeSet<_> = same_name
        .iter()
        .flat_map(|known_server| known_server.server.scopes())
        .filter(|scope| has_order(scope))
        .collect();

    // If several machines have the name, it ends only its own order, and none of a scope.
    if !keys.is_empty() && are_several_machines(&same_name) {
        if !has_order(selector) {
            return Err(Refusal::Ambiguous {
                backend: selector.into(),
                choices: keys.into_iter().collect(),
                can_force: false,
            });
        }
        keys.clear();
    }

    let own_key = has_order(selector).then(|| selector.to_owned());
    let keys = own_key.into_iter().chain(keys);
    Ok(keys.map(OrderTarget::new).collect())
}

/// The targets for one selector; none if no server has it.
fn targets_of(
    selector: &str,
    known_servers: &KnownServers,
    purpose: Purpose,
) -> Result<Vec<OrderTarget>, Refusal> {
    let matches = known_servers.matching(selector);
    let is_name = matches
        .iter()
        .any(|known_server| known_server.server.name == selector);
    if is_name {
        check_unambiguous(selector, &matches, purpose)?;
        return Ok(vec![OrderTarget::for_name(selector.into(), known_servers)]);
    }

    let is_pool_scope = matches.iter().all(|known_server| {
        let pool_scope = widest_scope(&known_server.server);
        pool_scope.is_some_and(|scope| scope == selector)
    });
    if selector.contains('/') && is_pool_scope {
        check_unambiguous(selector, &matches, purpose)?;
    }

    let mut servers_by_key = BTreeMap::<String, Vec<PoolServer>>::new();
    for known_server in &matches {
        let server = &known_server.server;
        let same_name = known_servers.with_name(&server.name);
        let is_covered = |other: &&KnownServer| covers(selector, known_server, other, &same_name);

        // A dynamic server's name identifies nothing, unless the selector has the form `POOL/NAME`.
        let has_usable_name = !server.is_dynamic || selector.contains('/');

        // The name serves as the key if the selector covers every server that has it.
        if has_usable_name && same_name.iter().all(is_covered) {
            servers_by_key.entry(server.name.clone()).or_default();
            continue;
        }

        let mut in_pool = same_name
            .iter()
            .filter(|other| other.server.pool == server.pool);
        let scope = if has_usable_name && in_pool.all(is_covered) {
            widest_scope(server)
        } else {
            narrowest_scope(server)
        };
        let key = scope.unwrap_or_else(|| server.name.clone());
        servers_by_key.entry(key).or_default().push(server.clone());
    }

    // A key without servers is a name.
    let targets = servers_by_key.into_iter().map(|(key, servers)| {
        if servers.is_empty() {
            OrderTarget::for_name(key, known_servers)
        } else {
            OrderTarget::for_scope(key, servers)
        }
    });
    Ok(targets.collect())
}

/// A server's `POOL/NAME`, or its address if it has no pool.
pub(super) fn widest_scope(server: &PoolServer) -> Option<String> {
    server.scopes().next()
}

/// A server's address, or its `POOL/NAME` if it has no address.
pub(super) fn narrowest_scope(server: &PoolServer) -> Option<String> {
    server.scopes().last()
}

/// Whether a selector that matches the server `matched` also covers `other`, which has the same
/// name.
fn covers(
    selector: &str,
    matched: &KnownServer,
    other: &KnownServer,
    same_name: &[&KnownServer],
) -> bool {
    if other.matches(selector) {
        return true;
    }

    // The list's own entry without a pool represents the servers that follow it.
    let is_list_entry = other.server.pool.is_empty() && same_name.len() > 1;
    is_list_entry && matched.may_be_same_machine(other)
}

/// Refuses a new order for a selector that matches different machines, unless the order is forced.
fn check_unambiguous(
    selector: &str,
    matches: &[&KnownServer],
    purpose: Purpose,
) -> Result<(), Refusal> {
    if purpose.is_unforced_issue() && are_several_machines(matches) {
        return Err(Refusal::Ambiguous {
            backend: selector.into(),
            choices: choices(matches),
            can_force: true,
        });
    }

    Ok(())
}

/// The selectors that distinguish these servers.
fn choices(servers: &[&KnownServer]) -> Vec<String> {
    let scopes: BTreeSet<_> = servers
        .iter()
        .filter_map(|known_server| distinguishing_scope(known_server, servers))
        .collect();
    scopes.into_iter().collect()
}

/// A server's pool and name if they identify one machine, and otherwise its address.
fn distinguishing_scope(known_server: &KnownServer, servers: &[&KnownServer]) -> Option<String> {
    let is_one_machine = servers
        .iter()
        .filter(|other| other.server.pool == known_server.server.pool)
        .all(|other| known_server.may_be_same_machine(other));

    if is_one_machine {
        widest_scope(&known_server.server)
    } else {
        narrowest_scope(&known_server.server)
    }
}

/// Names a balancer that has a server of a scope, and knows backends only by their names. It would
/// ignore the order, and report that it has no such backend.
pub(super) async fn find_scope_unaware_balancer(
    service: &Service,
    target: &OrderTarget,
) -> Option<String> {
    if target.servers.is_empty() {
        return None;
    }

    let fleet = service.fleet().ok()?;
    let cache = &service.shared.balancer_reports;
    let reports = cache.get_or_query(fleet).await.ok()?;

    for (node, balancer, view) in reports.balancers() {
        if view.knows_scopes {
            continue;
        }

        let mut servers = target.servers.iter();
        if let Some(server) = servers.find(|server| view.carried.contains_key(&server.name)) {
            let balancer = display::escaped(balancer);
            let key = display::escaped(&target.key);
            let name = display::escaped(&server.name);
            return Some(format!(
                "{node}/{balancer} is a program that knows {key} only as {name}"
            ));
        }
    }

    None
}

/// Fails unless some node knows the backend. For an order, the nodes are queried again, and the
/// refusal suggests `--force`.
pub(in crate::control) async fn check_known(
    service: &Service,
    name: &str,
    is_order: bool,
) -> Result<(), Refusal> {
    let fleet = service.fleet()?;
    let is_known_locally = fleet.backends().get(name).is_some()
        || fleet.peek(name).drain.is_some()
        || !fleet.margins(name).is_empty();
    if is_known_locally {
        return Ok(());
    }

    let mut names: BTreeSet<String> = fleet.peek_all().into_keys().collect();
    if !names.contains(name) {
        // A backend without checks or orders is known only to the balancers that use it.
        if is_order {
            // The server may have just been added, so the cached reports will not do.
            let reports = BalancerReports::query(fleet).await?;
            names.extend(reports.backend_names());
        } else {
            let reports = service.shared.balancer_reports.get_or_query(fleet).await?;
            names.extend(reports.backend_names());
        }
    }
    if names.contains(name) {
        return Ok(());
    }

    check_not_a_node(service, name)?;
    let suggestion = closest_name(name, &names);
    if service.is_joining() {
        return Err(Refusal::UnknownHere {
            backend: name.into(),
            near: suggestion,
        });
    }

    Err(Refusal::Unknown {
        backend: name.into(),
        near: suggestion,
        can_force: is_order,
    })
}

/// Fails if a name that no backend has is a node's. A backend of a similar name would be the wrong
/// suggestion.
pub(super) fn check_not_a_node(service: &Service, name: &str) -> Result<(), Refusal> {
    if !service.cluster().all_nodes().contains_key(name) {
        return Ok(());
    }

    let error = format!(
        "{name} is a node, not a backend; phalanx backends lists the backends, and phalanx explain {name} describes the node"
    );
    Err(Refusal::WrongKindOfName {
        backend: name.into(),
        error,
    })
}

/// The closest known name, if it is close enough for a typo.
pub(in crate::control) fn closest_name<'a>(
    name: &str,
    names: impl IntoIterator<Item = &'a String>,
) -> Option<String> {
    let letters: Vec<char> = name.chars().take(COMPARED_CHARS_MAX).collect();
    let (distance, closest) = names
        .into_iter()
        .map(|candidate| (config::distance(&letters, candidate), candidate))
        .min()?;

    let is_close = distance <= letters.len().div_ceil(CHARS_PER_TYPO);
    is_close.then(|| closest.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_servers(servers: &[&str]) -> KnownServers {
        let mut known_servers = KnownServers::default();
        for text in servers {
            known_servers.add(parse_server(text), &Backend::default());
        }
        known_servers
    }

    /// Parses `POOL/NAME ADDRESS`.
    fn parse_server(text: &str) -> PoolServer {
        let (scope, address) = text.split_once(' ').unwrap();
        let (pool, name) = scope.split_once('/').unwrap();
        PoolServer {
            pool: pool.into(),
            name: name.into(),
            address: address.parse().ok(),
            is_dynamic: name.starts_with("dns"),
            ..PoolServer::default()
        }
    }

    fn keys(selector: &str, servers: &[&str]) -> String {
        let purpose = Purpose::Issue { force: false };
        format_targets(targets_of(selector, &parse_servers(servers), purpose))
    }

    /// The keys, or the choices after `!`.
    fn format_targets(targets: Result<Vec<OrderTarget>, Refusal>) -> String {
        match targets {
            Ok(targets) => {
                let keys: Vec<_> = targets.into_iter().map(|target| target.key).collect();
                keys.join(" ")
            }
            Err(Refusal::Ambiguous { choices, .. }) => format!("! {}", choices.join(" ")),
            Err(_) => unreachable!(),
        }
    }

    #[test]
    fn an_order_is_written_for_the_name_wherever_that_selects_the_same_servers() {
        let one_machine = [
            "web/a 10.0.0.1:80",
            "api/a 10.0.0.1:81",
            "web/b 10.0.0.2:80",
        ];

        for (selector, expected) in [
            ("a", "a"),
            ("api/a", "api/a"),
            ("web/b", "b"),
            ("10.0.0.1", "a"),
            ("10.0.0.1:81", "api/a"),
            ("c", ""),
        ] {
            assert_eq!(keys(selector, &one_machine), expected, "{selector}");
        }
    }

    #[test]
    fn a_name_ends_the_orders_for_the_scopes_of_its_one_machine() {
        let one_machine = ["web/a 10.0.0.1:80", "api/a 10.0.0.1:81"];
        let two_machines = ["web/a 10.0.0.1:80", "api/a 10.0.0.2:80"];

        for (servers, active_orders, expected) in [
            (one_machine, &["api/a"][..], "api/a"),
            (one_machine, &["a", "10.0.0.1:80"], "a 10.0.0.1:80"),
            (two_machines, &["api/a"], "! api/a"),
            (two_machines, &["a", "api/a"], "a"),
        ] {
            let targets = targets_to_cancel("a", &parse_servers(&servers), |key| {
                active_orders.contains(&key)
            });
            assert_eq!(format_targets(targets), expected);
        }
    }

    #[test]
    fn a_name_that_matches_different_machines_is_refused_with_the_choices() {
        assert_eq!(
            keys("srv1", &["web/srv1 10.0.0.1:80", "api/srv1 10.0.0.2:80"]),
            "! api/srv1 web/srv1"
        );

        let by_dns = [
            "web/dns1 10.0.0.1:80",
            "web/dns1 10.0.0.2:80",
            "web/dns2 10.0.0.1:80",
        ];
        for selector in ["dns1", "web/dns1"] {
            assert_eq!(keys(selector, &by_dns), "! 10.0.0.1:80 10.0.0.2:80");
        }
        assert_eq!(keys("10.0.0.1", &by_dns), "10.0.0.1:80");
    }
}
