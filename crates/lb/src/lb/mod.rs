//! Shared state for load balancers: the tables, the `fleet` that combines them, the `pool` that
//! chooses a backend, and `limits`. The documentation of `phalanx::lb` has their rules.

pub(crate) mod backends;
pub mod checks;
pub mod circuit;
pub mod conntrack;
mod consecutive_errors;
pub mod counters;
pub mod drain;
#[cfg(any(all(feature = "control", unix), feature = "test-hooks"))]
#[cfg_attr(
    not(all(feature = "control", unix)),
    allow(dead_code, reason = "the simulator uses a part")
)]
pub(crate) mod drain_author;
mod failure_rate;
pub mod fleet;
#[cfg(feature = "metrics")]
pub mod gauges;
pub mod health;
#[cfg(feature = "metrics")]
pub mod limit_meter;
pub mod limits;
mod list;
pub mod live_nodes;
mod network;
pub mod observations;
pub mod pool;
mod record_check;
pub mod registers;
#[cfg(any(all(feature = "control", unix), feature = "test-hooks"))]
#[cfg_attr(
    not(all(feature = "control", unix)),
    allow(dead_code, reason = "the simulator uses a part")
)]
pub mod roll_claim;
pub mod route;
pub mod steering;
pub mod table;
#[cfg(test)]
mod tests;
mod validate;
pub(crate) mod views;

#[cfg(all(feature = "control", unix))]
pub(crate) use self::drain::balancer_report::are_disjoint;
#[cfg(all(feature = "control", unix))]
pub(crate) use self::limits::rules::normalise as limit_input;
pub use self::{
    backends::{Backend, BackendLabels, Backends},
    counters::{CounterPart, CounterView, Counters},
    fleet::{BackendState, BackendView, Fleet, FleetRules, Open},
    live_nodes::ONLOOKER,
    network::IpNetwork,
    steering::{FloorRules, Hold, HoldCause, MinReady, PoolMargin},
    table::{Change, ChangeStream},
};

/// The tables are unwind safe, which the compiler cannot derive through their callbacks: every
/// panic of user code is caught where it is called, and leaves the table consistent.
macro_rules! unwind_safe {
    ($($table:ty),*) => {$(
        impl std::panic::UnwindSafe for $table {}
        impl std::panic::RefUnwindSafe for $table {}
    )*};
}
unwind_safe!(
    circuit::CircuitBreakers,
    conntrack::Conntrack,
    Counters,
    drain::Drains,
    health::HealthTable
);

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
