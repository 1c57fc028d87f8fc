//! An external balancer's report, and its answer on a drain: drained, open or unknown.
//!
//! A drain's *target* is a backend's name or a *scope*, which is `pool/name` or an address with its
//! port. A *selector* is a name, `pool/name`, host or address by which a command refers to servers.
//! A balancer is *silent* while it does not answer.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::{Drain, Order};

/// A balancer's load on one backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(
    clippy::exhaustive_structs,
    reason = "balancers construct it for each backend, and have no further data"
)]
pub struct Carried {
    /// Open connections or requests.
    pub open: u64,
    /// The balancer has applied the backend's drain, if any, and sends it nothing new.
    pub obeys: bool,
}

/// The progress of a drain, as one balancer or all of them together report it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "kebab-case")]
#[non_exhaustive]
pub enum DrainAnswer {
    /// No request is open, and none can begin.
    Drained,
    /// Requests are open, or can still begin.
    #[non_exhaustive]
    Open {
        /// The number of open requests or connections.
        count: u64,
        /// The reason why more can begin, if it is known.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        why: Option<String>,
    },
    /// A balancer refuses the order, cannot be reached or cannot be counted.
    #[non_exhaustive]
    Unknown {
        /// A human-readable cause.
        because: String,
    },
}

impl DrainAnswer {
    /// The answer of two balancers together: unknown if one is, and drained only if both are.
    pub(crate) fn combine(self, other: Self) -> Self {
        match (self, other) {
            (Self::Drained, answer) | (answer, Self::Drained) => answer,
            (
                Self::Open { count, why: reason },
                Self::Open {
                    count: other_count,
                    why: other_reason,
                },
            ) => Self::Open {
                count: count.saturating_add(other_count),
                why: reason.or(other_reason),
            },
            (unknown @ Self::Unknown { .. }, _) | (_, unknown) => unknown,
        }
    }
}

impl fmt::Display for DrainAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Drained => f.write_str("drained"),
            Self::Open { count, why: None } => write!(f, "{count} open"),
            Self::Open {
                count,
                why: Some(reason),
            } => write!(f, "{count} open; {reason}"),
            Self::Unknown { because } => write!(f, "unknown, because {because}"),
        }
    }
}

/// Whether a balancer applies the fleet's state, and if not, in which way.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum BalancerCondition {
    /// The balancer answers, applies orders and is up to date.
    #[default]
    Ok,
    /// The balancer's node has started, and does not have the fleet's state yet.
    Starting,
    /// The balancer's node only observes.
    Observing,
    /// The balancer's node is frozen.
    Frozen,
    /// The balancer has answered before, and does not run now.
    Stopped,
    /// The balancer's node has left or is dead, and the balancer may still run.
    Unattended,
    /// The balancer does not answer.
    Unreachable,
    /// The balancer refuses or undoes an order.
    Refusing,
    /// The balancer has not loaded the fleet's current state.
    Outdated,
    /// The balancer cannot determine whether a draining backend still gets requests.
    #[serde(other)]
    Unsure,
}

impl fmt::Display for BalancerCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{self:?}").to_lowercase())
    }
}

/// A balancer's condition, with its cause.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BalancerStatus {
    /// The condition, in machine-readable form.
    pub condition: BalancerCondition,
    /// A human-readable cause; empty if all is well.
    pub why: String,
}

impl BalancerStatus {
    /// Creates a status.
    #[must_use]
    pub fn new(condition: BalancerCondition, reason: impl Into<String>) -> Self {
        Self {
            condition,
            why: reason.into(),
        }
    }
}

/// A backend in one pool of a balancer. An order can name it by its name, as `pool/name`, or by its
/// address.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PoolServer {
    /// The pool; empty if the backend is in none.
    pub pool: String,
    /// The backend's name.
    pub name: String,
    /// The address that the balancer uses.
    pub address: Option<SocketAddr>,
    /// The host name from which the address was resolved.
    pub host: Option<String>,
    /// DNS decides which machine has this name, so only the address identifies it.
    pub is_dynamic: bool,
    /// The weight that the balancer uses, if it reports one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    /// The balancer's own configuration has the server as a backup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_backup: bool,
}

impl PoolServer {
    /// The targets by which an order can distinguish this server from others with its name:
    /// `pool/name`, and its address.
    pub fn scopes(&self) -> impl Iterator<Item = String> + use<> {
        let pool_scope = if self.pool.is_empty() {
            None
        } else {
            Some(format!("{}/{}", self.pool, self.name))
        };
        let address_scope = self.address.map(|address| address.to_string());
        pool_scope.into_iter().chain(address_scope)
    }

    pub(in crate::lb) fn has_scope(&self, target: &str) -> bool {
        let name_in_pool = target
            .strip_prefix(&self.pool)
            .and_then(|rest| rest.strip_prefix('/'));
        if name_in_pool == Some(&self.name) {
            return true;
        }

        let Some(address) = self.address else {
            return false;
        };
        target.parse::<SocketAddr>() == Ok(address)
    }

    /// Whether a selector matches this server: its name, a scope, or its host with or without the
    /// port.
    pub(crate) fn matches_selector(&self, selector: &str) -> bool {
        let host = self.host.as_deref();
        let matches_name_or_scope = selector == self.name || self.has_scope(selector);
        if matches_name_or_scope || host == Some(selector) {
            return true;
        }

        let Some(address) = self.address else {
            return false;
        };
        let selected_ip = selector.trim_matches(['[', ']']).parse::<IpAddr>();
        if selected_ip == Ok(address.ip()) {
            return true;
        }

        host.is_some_and(|host| selector == format!("{host}:{}", address.port()))
    }
}

/// The kind of reason for which a balancer sends a backend no requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum UnusedCause {
    /// The backend fails its checks, or has no slot at the balancer.
    Failing,
    /// The fleet's state has the backend ready, and the balancer has yet to apply that.
    Pending,
    /// The backend takes over only when no other remains.
    Backup,
    /// The backend is new at the balancer, and awaits its first check.
    New,
    /// The balancer's configuration or its operator keeps the backend out.
    #[serde(other)]
    SetAside,
}

impl fmt::Display for UnusedCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Failing => "failing",
            Self::Pending => "pending",
            Self::Backup => "backup",
            Self::New => "new",
            Self::SetAside => "set-aside",
        })
    }
}

/// The reason why a balancer sends a backend no requests in one pool, although no order excludes
/// it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Unused {
    /// The pool; empty if the backend is in none.
    pub pool: String,
    /// The cause, in machine-readable form.
    pub cause: UnusedCause,
    /// A human-readable explanation. It goes to all nodes whenever it changes, so it should have no
    /// counts or times.
    pub why: String,
    /// The balancer uses the backend in another pool, as with a replica that takes reads and no
    /// writes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_used_elsewhere: bool,
}

impl Unused {
    /// Creates a reason for a backend that is used in no other pool.
    #[must_use]
    pub fn new(pool: impl Into<String>, cause: UnusedCause, reason: impl Into<String>) -> Self {
        Self {
            pool: pool.into(),
            cause,
            why: reason.into(),
            is_used_elsewhere: false,
        }
    }

    /// Creates the reason for a backend that the balancer keeps out because of an order. That order
    /// may have ended meanwhile.
    #[must_use]
    pub fn by_order() -> Self {
        Self::new("", UnusedCause::Pending, "an order keeps it out")
    }

    /// Whether the balancer's configuration or operator keeps the backend out of all its pools.
    #[cfg(all(feature = "control", unix))]
    pub(crate) fn is_set_aside(&self) -> bool {
        self.cause == UnusedCause::SetAside && !self.is_used_elsewhere
    }
}

/// The zones that get the requests of each pool, or `None` if that is not known.
#[cfg(all(feature = "control", unix))]
pub(crate) type PoolRoutes = BTreeMap<String, Option<BTreeSet<String>>>;

/// The last known state of one of a node's balancers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BalancerView {
    /// The balancer's load, by backend.
    pub carried: BTreeMap<String, Carried>,
    /// The balancer does not answer, or has not answered yet; `carried` is its last report.
    pub is_silent: bool,
    /// Manual settings on the balancer that differ from the fleet's state, by backend.
    pub differs: BTreeMap<String, String>,
    /// The backends that the balancer cannot use although the fleet has them ready, each with the
    /// reason.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unusable: BTreeMap<String, String>,
    /// The pools in which each backend gets no requests. The [floor](crate::lb::FloorRules) does
    /// not count it there.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unused: BTreeMap<String, Vec<Unused>>,
    /// The draining backends for which the balancer cannot determine whether they get requests,
    /// each with the cause.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unknown: BTreeMap<String, String>,
    /// The draining backends to which requests can still begin, each with the reason.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub lingering: BTreeMap<String, String>,
    /// The backends whose drain an old worker process does not know of, each with that worker's
    /// description. Such a backend is drained once the worker has not used it for a while, but a
    /// strict wait continues until the worker has exited.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub old_workers: BTreeMap<String, String>,
    /// The drained backends for which the evidence proves less than usual, each with the reason.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub caveats: BTreeMap<String, String>,
    /// A problem that affects the entire balancer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<BalancerStatus>,
    /// The balancer applies orders for the [scopes](PoolServer::scopes) of its `servers`, and
    /// reports on them in `carried`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub knows_scopes: bool,
    /// The names of the backends in each pool of the balancer's own configuration.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub members: BTreeMap<String, Vec<String>>,
    /// The balancer's servers. An answer to another node's query omits them if there are thousands.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub servers: Vec<PoolServer>,
    /// The pools from which the balancer can take backends; `None` if that is not known. A silent
    /// balancer without a report holds up only the drains in these pools.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pools: Option<BTreeSet<String>>,
    /// For each pool that prefers the node's zone, whether its requests stay there now.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub stays_in_zone: BTreeMap<String, bool>,
    /// For each of those pools, the zones that get its requests, if that is known. `""` stands for
    /// the backends without a zone. The set is empty while no backend works.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub routes: BTreeMap<String, BTreeSet<String>>,
    /// For some of those pools, the reason why the balancer cannot turn to the other zones without
    /// its agent.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub without_fallback: BTreeMap<String, String>,
    /// The balancer takes all its backends from the shared list. If its node is lost, it holds up
    /// only the drains in its `pools`.
    #[serde(skip)]
    pub follows_only_list: bool,
    /// The [ids](super::Order::id) of the latest orders that were known before the balancer was
    /// read. The report confirms no other drain, even if it does not list that drain's backend.
    /// With `None`, it can confirm every drain.
    #[serde(skip)]
    pub read_after: Option<BTreeSet<String>>,
}

impl BalancerView {
    /// The balancer's answer on a drain of `target`; `None` if it does not have that backend.
    #[must_use]
    pub fn answer(&self, target: &str) -> Option<DrainAnswer> {
        // A scope is reported only once the balancer has seen an order for it.
        let mut load = self.carried.get(target).copied();
        if load.is_none() && self.has_scope(target) {
            load = Some(Carried::default());
        }

        if self.is_silent {
            // A balancer that has never answered may have any target.
            let may_have_target = load.is_some() || self.carried.is_empty();
            if !may_have_target {
                return None;
            }

            let because = self.status().why;
            return Some(DrainAnswer::Unknown { because });
        }

        let load = load?;
        if let Some(because) = self.unknown.get(target).cloned() {
            return Some(DrainAnswer::Unknown { because });
        }

        if load.open == 0 && load.obeys {
            return Some(DrainAnswer::Drained);
        }

        Some(DrainAnswer::Open {
            count: load.open,
            why: self.lingering.get(target).cloned(),
        })
    }

    /// The route of each pool that prefers its zone; `None` where it is not known.
    #[cfg(all(feature = "control", unix))]
    pub(crate) fn known_routes(&self) -> PoolRoutes {
        let mut routes = PoolRoutes::new();
        for pool in self.stays_in_zone.keys() {
            let zones = if self.is_silent {
                None
            } else {
                self.routes.get(pool)
            };
            routes.insert(pool.clone(), zones.cloned());
        }
        routes
    }

    /// Marks the balancer as silent. One that had stopped may have started with any backend, which
    /// its last report cannot show.
    pub(crate) fn fall_silent(&mut self) {
        if self.status().condition == BalancerCondition::Stopped {
            self.carried.clear();
        }
        self.is_silent = true;
    }

    /// Whether `target` is a scope of one of the balancer's servers.
    fn has_scope(&self, target: &str) -> bool {
        // Only `pool/name` and an address with its port are scopes.
        let may_be_scope = target.contains(['/', ':']);
        may_be_scope && self.servers.iter().any(|server| server.has_scope(target))
    }

    /// Whether the balancer has never answered, so that its backends are not known.
    pub(crate) fn has_never_answered(&self) -> bool {
        self.is_silent && self.carried.is_empty()
    }

    /// Whether the balancer has never answered, and cannot serve the pools of a drain.
    pub(crate) fn is_irrelevant_to(&self, target: &str, drain: &Drain) -> bool {
        if !self.has_never_answered() || !are_disjoint(&drain.pools, self.pools.as_ref()) {
            return false;
        }

        let mut servers = self.servers.iter();
        !servers.any(|server| server.matches_selector(target))
    }

    /// The balancer's answer on one order for `target`.
    pub(super) fn answer_for_order(&self, target: &str, order: &Order) -> Option<DrainAnswer> {
        if self.is_irrelevant_to(target, &order.drain) {
            return None;
        }

        // A report that was read before the order was known cannot confirm it.
        let known_orders = self.read_after.as_ref();
        let predates_order = known_orders.is_some_and(|ids| !ids.contains(&order.id));
        let is_outdated = !self.is_silent && predates_order;

        let answer = self.answer(target);
        let would_confirm = matches!(answer, None | Some(DrainAnswer::Drained));
        if would_confirm && is_outdated {
            return Some(DrainAnswer::Open {
                count: 0,
                why: None,
            });
        }

        answer
    }

    /// Replaces all data on the backends in `part.carried` with that of `part`. A *remark* is an
    /// entry in one of the maps from a backend to a human-readable string.
    pub(in crate::lb) fn replace_backends(&mut self, part: Self) {
        let remark_maps = [
            (&mut self.differs, part.differs),
            (&mut self.unusable, part.unusable),
            (&mut self.unknown, part.unknown),
            (&mut self.lingering, part.lingering),
            (&mut self.old_workers, part.old_workers),
            (&mut self.caveats, part.caveats),
        ];
        for (remarks, mut new_remarks) in remark_maps {
            for name in part.carried.keys() {
                remarks.remove(name);
                if let Some((name, remark)) = new_remarks.remove_entry(name) {
                    remarks.insert(name, remark);
                }
            }
        }

        self.unused
            .retain(|name, _| !part.carried.contains_key(name));
        self.unused.extend(part.unused);
        self.carried.extend(part.carried);
    }

    /// Returns the condition of the balancer as a whole.
    #[must_use]
    pub fn status(&self) -> BalancerStatus {
        if let Some(status) = &self.fault {
            return status.clone();
        }

        if self.is_silent {
            return BalancerStatus::new(BalancerCondition::Unreachable, "it does not answer");
        }

        match self.unknown.first_key_value() {
            Some((backend, because)) => BalancerStatus::new(
                BalancerCondition::Unsure,
                format!("the drain of {backend} is unknown, because {because}"),
            ),
            None => BalancerStatus::default(),
        }
    }
}

/// Whether a backend's `pools` are known to be disjoint from those that a balancer serves.
pub(crate) fn are_disjoint(
    pools: &BTreeSet<String>,
    served_pools: Option<&BTreeSet<String>>,
) -> bool {
    // A backend without a pool may be in any.
    let is_known = !pools.is_empty() && !pools.contains("");
    is_known && served_pools.is_some_and(|served_pools| served_pools.is_disjoint(pools))
}
