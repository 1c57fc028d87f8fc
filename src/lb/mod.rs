//! Replicated tables for load balancers: backends, health, circuit breakers, drains, connections and counters. All
//! nodes converge on the same view, whatever the order in which records arrive. Start with [`Fleet`].
//!
//! Each node stores its *observations* in its own register, and the view is computed from all registers and the
//! membership ([`HealthTable`], [`CircuitBreakers`], [`Counters`]). An operator's *orders* outlive the node through
//! which they were given ([`Drains`], [`Backends`]). A node's *connections* pass to other nodes when it dies
//! ([`Conntrack`]). [`Limits`] holds the whole fleet to one rate, and [`LimitRules`] shares which rate applies to which key.
//!
//! A [`Fleet`] can keep a floor under each pool ([`FloorRules`]), so that neither verdicts nor orders empty it.
//!
//! A value that a table cannot decode is skipped, counted, logged once per source node, and still replicated unchanged.

pub(crate) mod backends;
mod check;
pub(crate) mod circuit_breaker;
pub(crate) mod conntrack;
pub(crate) mod counters;
pub(crate) mod drain;
mod failures;
pub(crate) mod fleet;
pub(crate) mod health;
#[cfg(feature = "tower")]
mod limit_layer;
pub(crate) mod limits;
mod list;
pub(crate) mod live_nodes;
pub(crate) mod observations;
mod pool;
pub(crate) mod registers;
mod sharded;
mod small_map;
pub(crate) mod steering;
pub(crate) mod table;
#[cfg(test)]
mod tests;
pub(crate) mod value;
pub(crate) mod views;

pub use self::{
    backends::{Backend, BackendLabels, Backends},
    circuit_breaker::{Breaker, BreakerOpinion, CircuitBreakers, CircuitRule, CircuitState, CircuitView},
    conntrack::{Conntrack, ConntrackRules, ConntrackStats, Flow, FlowKey, FlowProtocol, FlowView, Handover},
    counters::{CounterPart, CounterView, Counters},
    drain::{
        BalancerCondition, BalancerStatus, BalancerView, Carried, Drain, DrainAnswer, DrainRules, DrainState,
        DrainView, Drains, NodeProgress, Order, PoolServer,
    },
    fleet::{BackendState, BackendView, Balancer, Fleet, FleetRules, LoadQueries, LoadQuery, Open},
    health::{
        CheckKind, CustomRule, Health, HealthRule, HealthRules, HealthStatus, HealthTable, HealthView,
        Opinion, service_target,
    },
    limits::{
        Charge, Concurrency, Decision, LimitLease, LimitMode, LimitRule, LimitRules, LimitStats, LimitUsage,
        Limited, Limits, Rate, client_key,
    },
    live_nodes::ONLOOKER,
    pool::{NoBackend, Picked, Pool},
    steering::{Evidence, FloorRules, Hold, HoldCause, IpNetwork, MinReady, PoolMargin, PoolMember},
    table::{Change, ChangeStream},
};
#[cfg(feature = "tower")]
pub use self::{
    limit_layer::{LimitLayer, RateLimited},
    pool::{PoolBody, PoolFuture, PoolLayer, PoolService},
};

#[cfg(all(feature = "control", unix))]
pub(crate) use self::limits::rules::typed as typed_limits;

/// The tables are unwind safe, which the compiler cannot derive through their callbacks: every panic of user code is
/// caught where it is called, and leaves the table consistent.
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

    pub(super) fn serialize<S: Serializer>(at: &SystemTime, serializer: S) -> Result<S::Ok, S::Error> {
        let since = at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        serializer.serialize_u64(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SystemTime, D::Error> {
        let ms = u64::deserialize(deserializer)?;
        let at = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(ms));
        at.ok_or_else(|| serde::de::Error::custom("a time beyond what this machine can represent"))
    }
}

/// Durations as milliseconds.
mod ms {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(span: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(u64::try_from(span.as_millis()).unwrap_or(u64::MAX))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        u64::deserialize(deserializer).map(Duration::from_millis)
    }
}

/// Optional durations as milliseconds.
mod ms_option {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[expect(clippy::ref_option, reason = "serde hands it over so")]
    pub(super) fn serialize<S: Serializer>(
        span: &Option<Duration>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        span.map(|span| u64::try_from(span.as_millis()).unwrap_or(u64::MAX)).serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Duration>, D::Error> {
        Ok(Option::<u64>::deserialize(deserializer)?.map(Duration::from_millis))
    }
}
