//! Reads the servers of the list and of all balancers, and says which of them a turn takes out and who uses them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use super::{
    messages::{RollEndpoint, RollTurn, TurnStanding},
    usage::Usage,
};
use crate::{
    control::{
        Service,
        balancers::is_behind_hub,
        open::BalancerReports,
        refusal::Refusal,
        targets::{are_several_machines, near},
    },
    lb::{BackendState, Fleet, Order, PoolServer},
    util::shown,
};

/// The author of a roll's orders is this text and its id. No user's name has a space.
pub(super) const AUTHOR: &str = "roll ";

pub(super) fn is_of_roll(order: &Order) -> bool {
    order.drain.who.starts_with(AUTHOR)
}

/// The servers of the fleet at one moment.
pub(super) struct Survey<'a> {
    service: &'a Service,
    fleet: &'a Fleet,
    seen: Arc<BalancerReports>,
    by_name: BTreeMap<String, BTreeSet<Place>>,
}

/// A server with its address as commands get it: by the name of its host, if that names the machine.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    server: PoolServer,
    address: Option<String>,
}

/// A turn with all that it takes out.
pub(super) struct FoundTurn {
    pub(super) turn: RollTurn,
    /// The words for its drain. They also cover the other names of its addresses, since those are the same processes.
    pub(super) words: BTreeSet<String>,
    pub(super) servers: BTreeSet<PoolServer>,
    /// A pool loses a working backend by it. That holds for an inherited turn whose earlier drain covers only a part.
    pub(super) needs_room: bool,
}

impl<'a> Survey<'a> {
    pub(super) async fn take(service: &'a Service) -> Result<Self, Refusal> {
        let fleet = service.fleet()?;
        let seen = service.shared.everywhere.ask(fleet).await?;
        let mut servers = fleet.backends().select(|name, it| Some(it.entry.servers(name))).concat();
        for (.., view) in seen.balancers() {
            if !view.servers.is_empty() {
                servers.extend(view.servers.iter().cloned());
                continue;
            }
            // A large balancer sends only the names.
            for (pool, names) in &view.members {
                let server = |name| PoolServer { pool: pool.clone(), name, ..PoolServer::default() };
                servers.extend(names.iter().cloned().map(server));
            }
        }
        let mut by_name = BTreeMap::<_, BTreeSet<_>>::new();
        for server in servers.into_iter().filter(|server| !server.is_dynamic || server.address.is_some()) {
            by_name.entry(server.name.clone()).or_default().insert(Place::of(server, fleet));
        }
        Ok(Self { service, fleet, seen, by_name })
    }

    /// Says why the survey may lack a server or a balancer.
    pub(super) fn gap(&self) -> Option<String> {
        if !self.fleet.is_current() {
            return Some("this node is not in sync with its cluster".into());
        }
        let nodes = self.service.cluster().all_nodes();
        if let Some(node) = self.seen.silent.iter().find(|node| !nodes.get(*node).is_some_and(is_behind_hub))
        {
            return Some(format!("{node} does not answer"));
        }
        let mut balancers = self.seen.balancers();
        let (node, name, view) = balancers.find(|(.., view)| view.is_silent && view.carried.is_empty())?;
        Some(format!("{node}/{name}: {}", view.status().why))
    }

    /// One word for each backend of a pool.
    pub(super) fn words_of(&self, pool: &str) -> Result<BTreeSet<String>, Refusal> {
        let servers = || self.places().map(|place| &place.server);
        let word = |server: &PoolServer| match server.address {
            Some(address) if server.is_dynamic => address.to_string(),
            _ => server.name.clone(),
        };
        let words: BTreeSet<_> = servers().filter(|server| server.pool == pool).map(word).collect();
        if words.is_empty() {
            let pools: BTreeSet<_> = servers().map(|server| &server.pool).collect();
            let near = near(pool, pools).map(|pool| format!("--pool {pool}"));
            return Err(Refusal::Unknown { backend: format!("in pool {pool}"), near, can_force: false });
        }
        Ok(words)
    }

    /// The turn that a word means, if it means a server of the pool.
    pub(super) fn turn(&self, word: &str, pool: Option<&str>) -> Result<Option<FoundTurn>, Refusal> {
        let namesakes: Vec<_> = self.by_name.get(word).into_iter().flatten().map(|it| &it.server).collect();
        let own_word = match pool {
            Some(pool) if are_several_machines(&namesakes) => format!("{pool}/{word}"),
            _ => word.to_owned(),
        };
        let meant = self.meant_by(&own_word);
        let chosen: Vec<_> =
            meant.iter().filter(|it| pool.is_none_or(|pool| it.server.pool == pool)).collect();
        let Some(first) = chosen.first() else { return Ok(None) };
        let endpoints: BTreeSet<_> = chosen.iter().filter_map(|place| place.endpoint()).collect();
        if endpoints.is_empty() {
            let name = shown::bare(&first.server.name);
            return Err(format!("the address of {name} is not known; add it to the shared list").into());
        }
        for endpoint in &endpoints {
            check_for_shell(endpoint)?;
        }

        let mut words = BTreeSet::from([own_word]);
        let mut servers: BTreeSet<_> = meant.iter().map(|place| place.server.clone()).collect();
        for twin in self.places().filter(|place| meant.iter().any(|own| own.is_at(place))) {
            if servers.insert(twin.server.clone()) {
                words.insert(self.word_for(twin));
            }
        }
        let standing = self.standing(&servers);
        let needs_room = match standing {
            TurnStanding::Inherited => !self.usage(&servers).users.is_empty(),
            _ => standing == TurnStanding::Working,
        };
        let turn = RollTurn { backend: word.into(), endpoints: endpoints.into_iter().collect(), standing };
        Ok(Some(FoundTurn { turn, words, servers, needs_room }))
    }

    /// Says who else keeps one of these servers out, by a drain or in the list.
    pub(super) fn foreign_order(&self, servers: &BTreeSet<PoolServer>) -> Option<String> {
        for key in keys_of(servers) {
            let orders = self.fleet.drains().status(&key).orders;
            if let Some(Order { drain, .. }) = orders.iter().find(|order| !is_of_roll(order)) {
                let who = if drain.who.is_empty() { "somebody" } else { &drain.who };
                return Some(with_reason(format!("{who} has drained {key}"), &drain.why));
            }
            if let Some(why) = self.fleet.backends().get(&key).unwrap_or_default().off() {
                return Some(with_reason(format!("{key} is disabled"), why));
            }
        }
        None
    }

    pub(super) fn usage(&self, servers: &BTreeSet<PoolServer>) -> Usage {
        let mut usage = Usage::default();
        for name in servers.iter().map(|server| &server.name).collect::<BTreeSet<_>>() {
            let balancers = self.seen.of(name, false);
            let view = self.fleet.look(name);
            if balancers.is_empty() && view.state != BackendState::Ready {
                usage.obstacles.push(with_reason(format!("{name} is {}", view.state), &view.why));
            }
            let pools = servers.iter().filter(|it| it.name == *name).map(|it| it.pool.as_str()).collect();
            for at in &balancers {
                usage.add(name, &pools, at);
            }
        }
        usage
    }

    fn standing(&self, servers: &BTreeSet<PoolServer>) -> TurnStanding {
        if let Some(why) = self.foreign_order(servers) {
            return TurnStanding::Skipped { why };
        }
        if keys_of(servers).iter().any(|key| !self.fleet.drains().status(key).orders.is_empty()) {
            return TurnStanding::Inherited;
        }
        let usage = self.usage(servers);
        // A balancer that has not been heard may use the backend.
        let has_silent =
            !self.seen.silent.is_empty() || self.seen.balancers().any(|(.., view)| view.is_silent);
        if has_silent || usage.has_backup || !usage.users.is_empty() {
            TurnStanding::Working
        } else if !usage.obstacles.is_empty() {
            TurnStanding::Down
        } else if let Some(why) = usage.exceptions.last() {
            TurnStanding::Skipped { why: why.clone() }
        } else {
            TurnStanding::Working
        }
    }

    fn places(&self) -> impl Iterator<Item = &Place> {
        self.by_name.values().flatten()
    }

    fn meant_by(&self, word: &str) -> Vec<&Place> {
        if let Some(namesakes) = self.by_name.get(word) {
            return namesakes.iter().collect();
        }
        let is_meant = |it: &&Place| it.server.is_meant_by(word) || it.address.as_deref() == Some(word);
        self.places().filter(is_meant).collect()
    }

    /// The word that takes a server out, and no other machine.
    fn word_for(&self, place: &Place) -> String {
        let server = &place.server;
        let scope = if server.is_dynamic {
            server.scopes().last()
        } else if self.by_name[&server.name].iter().all(|namesake| namesake.is_at(place)) {
            None
        } else {
            server.scopes().next()
        };
        scope.unwrap_or_else(|| server.name.clone())
    }
}

impl Place {
    /// The list decides on the address in its pools, even if a balancer has not followed yet.
    fn of(mut server: PoolServer, fleet: &Fleet) -> Self {
        server.weight = None;
        let entry = fleet.backends().get(&server.name).unwrap_or_default();
        let is_listed = entry.pool.is_none() || entry.pools().any(|pool| pool == server.pool);
        let address = match (&server.host, server.address) {
            _ if is_listed && entry.address.is_some() => entry.address,
            (Some(host), Some(address)) if !server.is_dynamic => Some(format!("{host}:{}", address.port())),
            (_, address) => address.map(|address| address.to_string()),
        };
        Self { server, address }
    }

    fn is_at(&self, other: &Self) -> bool {
        let is_same_text = self.address.is_some() && self.address == other.address;
        is_same_text || (self.server.address.is_some() && self.server.address == other.server.address)
    }

    fn endpoint(&self) -> Option<RollEndpoint> {
        let address = self.address.clone()?;
        let host = match address.parse::<SocketAddr>() {
            Ok(address) => address.ip().to_string(),
            Err(_) => address.rsplit_once(':')?.0.to_owned(),
        };
        // Balancers give a server of DNS different names, so its address stands in.
        let name = if self.server.is_dynamic { address.clone() } else { self.server.name.clone() };
        Some(RollEndpoint { name, host, address })
    }
}

/// Any member may have written a name, and `ssh` hands its arguments to another shell, however they were quoted here.
fn check_for_shell(endpoint: &RollEndpoint) -> Result<(), Refusal> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._:-".contains(c);
    for text in [&endpoint.name, &endpoint.host, &endpoint.address] {
        let is_address = text.parse::<SocketAddr>().is_ok() || text.parse::<IpAddr>().is_ok();
        if !is_address && (text.starts_with('-') || !text.chars().all(is_plain)) {
            return Err(Refusal::Fault(format!(
                "backend {}: a shell or a command could misread {}; use only A-Z a-z 0-9 . _ : - in its name and \
                 host, and no - in front",
                shown::quoted(&endpoint.name),
                shown::quoted(text)
            )));
        }
    }
    Ok(())
}

/// The keys of all orders that could apply to these servers.
fn keys_of(servers: &BTreeSet<PoolServer>) -> BTreeSet<String> {
    servers.iter().flat_map(|server| server.scopes().chain([server.name.clone()])).collect()
}

fn with_reason(text: String, why: &str) -> String {
    if why.is_empty() { text } else { format!("{text}: {why}") }
}
