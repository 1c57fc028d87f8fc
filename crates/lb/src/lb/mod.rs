//! Shared state for load balancers. A [`Pool`] chooses a backend for each request, and a [`Fleet`]
//! has the tables behind it: the list of backends, their health, circuit breakers and drains.
//!
//! ```
//! # fn example(cluster: &phalanx::Cluster) -> Result<(), Box<dyn std::error::Error>> {
//! let pool = phalanx::lb::Fleet::attach(cluster)?.pool("web");
//! let picked = pool.pick()?; // send the request to `picked.address()`, and drop this at its end
//! # Ok(())
//! # }
//! ```
//!
//! | module | job |
//! |---|---|
//! | [`pool`] | chooses a backend for each request |
//! | [`health`] | shares health checks and their results |
//! | [`drain`] | takes a backend out, and reports when its last request has ended |
//! | [`circuit`] | shares circuit breakers within a zone |
//! | [`conntrack`] | passes a balancer's connections to the others when it dies |
//! | [`limits`] | limits the whole fleet to one rate, or to one number of open requests |
//! | [`external`] | reports on a balancer outside the application, as the agent does for HAProxy |
//!
//! # Which call to use
//!
//! | to | use | what it does |
//! |---|---|---|
//! | **send a request** | [`Pool::pick`], or `Pool::client` with tower | chooses a backend, and counts the request so that drains wait for it |
//! | | [`Fleet::try_open`] | counts a request to a backend of your own choice, or refuses it if that backend is out of use |
//! | **take a backend out** for maintenance | [`Drains::start`] | reports when its last request has ended everywhere |
//! | take it out immediately, with a reason | [`Backend::disabled`] | keeps its entry in the list, and does not wait for open requests |
//! | take it out by lowering its weight | a [`Backend::weight`] of 0 | works like `disabled`, but records no reason |
//! | take it out permanently | [`Backends::remove`] | removes its entry. Drain it first |
//! | take it out while its checks fail | [`Pool::check_every`], or [`HealthTable::report`] for a check of your own | adds a report to the verdict, which the [floor](FloorRules) may overrule |
//! | take it out while connections fail | [`Picked::unreachable`], or [`Open::failed`] | opens its circuit after four failures in a row |
//! | take it out by a breaker of your own | [`CircuitBreakers::open`] | opens its circuit for a time that you give |
//! | **check whether a backend is in use** | [`Fleet::takes_requests`] | combines all of the above, and counts no request |
//! | find out why it is not | [`Fleet::view`] | gives the reasons, but is too slow to call for each request |
//! | query one table alone | [`Drains::is_active`], [`HealthTable::is_usable`], [`CircuitBreakers::may_pass`] | answers for an application without a `Fleet`, and applies no floor |
//!
//! # The tables
//!
//! All nodes converge on the same view, whatever the order in which records arrive. Each node
//! stores its *observations*, such as the results of its checks, in its own register, and the view
//! is computed from all registers and the membership ([`HealthTable`], [`CircuitBreakers`],
//! [`Counters`]). An operator's *orders* outlive the node through which they were given
//! ([`Drains`], [`Backends`]). A node's *connections* pass to other nodes when it dies
//! ([`Conntrack`]).
//!
//! A value that a table cannot decode is skipped, counted, logged once per source node, and still
//! replicated unchanged.
//!
//! The tables expect every node to take part: they give it checks, and drains wait for it. A node
//! without tables therefore needs the tag [`ONLOOKER`].
//!
//! # Which reports count
//!
//! Whether a node's reports still count depends on how that node has gone away.
//!
//! | report | while the node runs | after it leaves or restarts | after it hangs, is partitioned away or dies | when it returns |
//! |---|---|---|---|---|
//! | **A health check** | counts in its zone | counts until others have checked, for a minute at most | as after a restart | counts once the node has checked again |
//! | **An open circuit** | is open in its zone until its period ends | stays open until its period ends | stays open until its period ends, or the node is forgotten | nothing changes |
//! | **Connections to a draining backend** | hold up the drain | hold it up [for a minute](DrainRules::absence), if the application had requests open or an external balancer still runs | hold it up for a minute, or until the node is forgotten | hold it up again |
//! | **Tracked connections** | are its own, unless another balancer gets the packets and calls [`Conntrack::insert`] | pass to the others | pass immediately to a balancer that gets their packets. The rest pass on when the node is declared dead | stay with their new owners |
//! | **Its part of a counter** | counts | does not count | counts until the node is declared dead | counts again |
//!
//! Three situations change these rules:
//!
//! - **The node is isolated.** A node that loses over half of the members together may itself be
//!   separated from them by a partition. For a minute it treats them as alive: its drains wait for
//!   them, and it takes over only the connections whose packets it gets. Then it goes on without
//!   them. It keeps all its state, and a balancer should keep its backends too. The last node alive
//!   is isolated as well. The isolation ends when half of the members are back, or the missing ones
//!   are forgotten. Until then [`Cluster::view`](crate::Cluster::view) returns `Isolated`.
//! - **A whole zone is unreachable.** Its nodes stay suspect for `dead-node-reclaim-ms`. Their
//!   parts of counters still count. So do their checks of backends that no other balancer checks.
//! - **The node is stopped, or not synced yet.** Its tables keep their last view. They are up to
//!   date once [`wait_synced`](crate::Cluster::wait_synced) returns. After a stop of 5 s or more,
//!   the balancer must repeat its checks.
//!
//! An application that restarts behind a partition without a
//! [`state-dir`](crate::Config::state_dir) knows no earlier drain until the partition ends.
//!
//! [`Pool`]: pool::Pool
//! [`Pool::pick`]: pool::Pool::pick
//! [`Pool::check_every`]: pool::Pool::check_every
//! [`Picked::unreachable`]: pool::Picked::unreachable

pub(crate) mod backends;
#[cfg_attr(
    not(feature = "agent"),
    allow(unreachable_pub, reason = "only the agent is outside the crate")
)]
pub(crate) mod checks;
pub mod circuit;
pub mod conntrack;
mod consecutive_errors;
pub(crate) mod counters;
pub mod drain;
#[cfg(all(feature = "control", unix))]
pub(crate) mod drain_author;
mod failure_rate;
pub(crate) mod fleet;
#[cfg(feature = "metrics")]
#[cfg_attr(
    not(feature = "agent"),
    allow(
        unreachable_pub,
        dead_code,
        reason = "only the agent is outside the crate"
    )
)]
pub(crate) mod gauges;
pub mod health;
#[cfg(feature = "metrics")]
#[cfg_attr(
    not(feature = "agent"),
    allow(
        unreachable_pub,
        dead_code,
        reason = "only the agent is outside the crate"
    )
)]
pub(crate) mod limit_meter;
pub mod limits;
mod list;
pub(crate) mod live_nodes;
mod network;
pub(crate) mod observations;
pub mod pool;
mod record_check;
pub(crate) mod registers;
#[cfg(all(feature = "control", unix))]
pub(crate) mod roll_claim;
pub(crate) mod steering;
pub(crate) mod table;
#[cfg(test)]
mod tests;
mod validate;
pub(crate) mod views;

#[cfg(all(feature = "control", unix))]
pub(crate) use self::drain::balancer_report::are_disjoint;
pub use self::{
    backends::{Backend, BackendLabels, Backends},
    counters::{CounterPart, CounterView, Counters},
    fleet::{BackendState, BackendView, Fleet, FleetRules, Open},
    live_nodes::ONLOOKER,
    network::IpNetwork,
    steering::{FloorRules, Hold, HoldCause, MinReady, PoolMargin},
    table::{Change, ChangeStream},
};
// The crate's own short paths. Users find these items in the modules.
#[allow(unused_imports, reason = "features and tests decide which are used")]
pub(crate) use self::{
    circuit::{Breaker, CircuitBreakers, CircuitRule, CircuitState, CircuitView},
    conntrack::Conntrack,
    drain::{Drain, DrainRules, DrainState, DrainView, Drains, NodeProgress, Order},
    external::{
        Balancer, BalancerCondition, BalancerStatus, BalancerView, Carried, DrainAnswer, Evidence,
        PoolMember, PoolServer,
    },
    health::{CheckKind, Health, HealthRule, HealthRules, HealthStatus, HealthTable, HealthView},
    limits::{Decision, LimitRule, LimitRules, LimitStats, LimitUsage, Limits, Rate},
};

pub mod external {
    //! Reports on a balancer outside the application, such as HAProxy, so that drains wait for its
    //! requests. Begin with [`Fleet::balancer`](super::Fleet::balancer). An application that sends
    //! its requests itself does not need this module.

    pub use super::{
        drain::balancer_report::{
            BalancerCondition, BalancerStatus, BalancerView, Carried, DrainAnswer, PoolServer,
            Unused, UnusedCause,
        },
        fleet::{Balancer, LoadQueries, LoadQuery},
        health::service_target,
        steering::{Evidence, PoolMember, ScopeDecisions, ScopeExclusion},
    };
}

#[cfg(all(feature = "control", unix))]
pub(crate) use self::limits::rules::normalise as limit_input;

/// The tables are unwind safe, which the compiler cannot derive through their callbacks: every
/// panic of user code is caught where it is called, and leaves the table consistent.
macro_rules! unwind_safe {
    ($($table:ty),*) => {$(
        impl std::panic::UnwindSafe for $table {}
        impl std::panic::RefUnwindSafe for $table {}
    )*};
}
unwind_safe!(CircuitBreakers, Conntrack, Counters, Drains, HealthTable);

/// Wall clock times as milliseconds since 1970.
mod unix_ms {
    use std::time::{Duration, SystemTime};

    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(
        time: &SystemTime,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let since_epoch = time
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        let ms = u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX);
        serializer.serialize_u64(ms)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<SystemTime, D::Error> {
        let ms = u64::deserialize(deserializer)?;
        let time = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(ms));
        time.ok_or_else(|| {
            serde::de::Error::custom("a time beyond what this machine can represent")
        })
    }
}

/// Durations as milliseconds.
mod ms {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(
        duration: &Duration,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        serializer.serialize_u64(ms)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Duration, D::Error> {
        u64::deserialize(deserializer).map(Duration::from_millis)
    }
}

/// Optional durations as milliseconds.
mod ms_option {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[expect(clippy::ref_option, reason = "serde passes the field by reference")]
    pub(super) fn serialize<S: Serializer>(
        duration: &Option<Duration>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let ms = duration.map(|duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX));
        ms.serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Duration>, D::Error> {
        let ms = Option::<u64>::deserialize(deserializer)?;
        Ok(ms.map(Duration::from_millis))
    }
}
