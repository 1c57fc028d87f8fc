//! Cluster membership and shared state for load balancers: SWIM failure detection and replicated
//! records, over QUIC with mutual TLS.
//!
//! A node runs inside your application, identified by its certificate; there is no server and no
//! leader. Every node has the member list and all shared state, so reads are served from memory.
//!
//! # Where to start
//!
//! | in any application, to | use |
//! |---|---|
//! | configure a node | [`Config::with_identity`] in code, or [`Config::load`] for a file |
//! | start and stop it | [`Cluster::start`], [`Cluster::wait_synced`], [`Cluster::stop`] |
//! | see the members, and follow their changes | [`Cluster::members`], [`Cluster::events`] |
//! | share state of your own | [`Map`], or [`NodeMap`] if each node has its own value |
//! | give each key or job to one member | [`Membership::owner`], [`Membership::is_mine`] |
//! | send a message to one node | [`Cluster::send`], [`Cluster::request`], [`Cluster::on_message`] |
//! | broadcast records, or register a provider | [`state`] |
//! | issue certificates, and let hosts join with a token | [`certs`] |
//! | read a node's statistics and logs | [`stats`] |
//! | export metrics, serve commands, or test a cluster | the [features](#cargo-features) `metrics`, `control` and `testing` |
//!
//! | in a load balancer, to | use |
//! |---|---|
//! | choose a backend for each request | a [`Pool`](lb::pool::Pool), from a [`Fleet`](lb::Fleet) |
//! | share the results of health checks | [`HealthTable`](lb::health::HealthTable) |
//! | drain a backend at all balancers | [`Drains`](lb::drain::Drains) |
//! | share circuit breakers | [`CircuitBreakers`](lb::circuit::CircuitBreakers) |
//! | take over the connections of a dead balancer | [`Conntrack`](lb::conntrack::Conntrack) |
//! | hold all balancers to one rate limit | [`Limits`](lb::limits::Limits) |
//!
//! # A tour
//!
//! This example runs two nodes in one process. They join, and share a map.
//!
//! ```
//! use phalanx::{Cluster, Config, Map, NodeId, certs::Authority};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let authority = Authority::generate("edge")?; // a private CA
//!     let mut config = Config::with_identity(authority.issue(&NodeId::new("lb-1")?)?);
//!     config.bind_address = [127, 0, 0, 1].into();
//!     config.bind_port = 0;
//!     let one = Cluster::new(config.clone())?;
//!     one.start().await?;
//!     one.map::<u32>("weights")?.insert("web-7", &50)?;
//!
//!     config.seeds = vec![one.local_node().address.to_string()];
//!     config.identity = Some(authority.issue(&NodeId::new("lb-2")?)?);
//!     let two = Cluster::new(config)?;
//!     let weights: Map<u32> = two.map("weights")?;
//!     two.start().await?;
//!     two.wait_synced(std::time::Duration::from_secs(30)).await?;
//!     assert_eq!(weights.get("web-7").as_deref(), Some(&50));
//!     Ok(())
//! }
//! ```
//!
//! For a real node, copy `examples/secured_node.rs` from the repository. It reads its certificate
//! from files, and stops cleanly. The manual, in `docs/`, explains the concepts and how to run a
//! fleet.
//!
#![doc = include_str!("../docs/features.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![cfg_attr(
    not(feature = "lb"),
    allow(
        dead_code,
        unused_imports,
        reason = "the driver has methods that only `lb` calls"
    )
)]

#[cfg(not(any(feature = "aws-lc-rs", feature = "ring")))]
compile_error!("phalanx needs one of the features `aws-lc-rs` (the default) and `ring`");
#[cfg(all(feature = "agent", not(unix)))]
compile_error!("the agent needs Unix; leave out the features `agent`, `ui` and `envoy-limits`");

mod cluster;
mod config;
#[cfg(all(feature = "control", unix))]
pub mod control;
mod dev;
mod driver;
mod identity;
pub mod jobs;
#[cfg(any(test, feature = "lb"))] // the simulator runs the tables
pub mod lb;
mod map;
#[cfg(feature = "metrics")]
pub mod metrics;
mod net;
mod proto;
mod statistics;
#[cfg(feature = "testing")]
pub mod testing;
mod types;
mod util;
mod wire;

#[cfg(feature = "bench")]
#[doc(hidden)]
pub use self::dev::bench;
#[cfg(any(all(test, feature = "authority"), feature = "fuzzing"))]
#[doc(hidden)]
pub use self::dev::fuzzing;
#[cfg(any(test, feature = "sim"))]
#[doc(hidden)]
pub use self::dev::sim;
pub use self::{
    cluster::{Cluster, doctor::Diagnosis},
    config::{Config, Profile, Sign, TlsConfig, TlsOptions, Updated},
    driver::{DirectMessage, DirectMessages, EventStream, Started, Subscription, Synced},
    map::{Map, MapChanges, NodeMap},
    types::{
        error::{ConfigChange, ConfigFault, DirectFault, Error, ErrorKind},
        event::{ClusterEvent, EventData, EventKind},
        members::{LiveMember, Membership},
        node::{ClusterView, NodeId, NodeInfo, NodeStatus, Status},
        provider::SeedSource,
    },
};
// The crate's own short paths. Users find these items in `certs`, `state` and `stats`.
#[cfg(feature = "authority")]
#[allow(unused_imports, reason = "features and tests decide which are used")]
pub(crate) use self::identity::{
    Authority, Issuer, IssuerInfo, Shown, Standing, Token, TokenTerms, Validity,
};
#[allow(unused_imports, reason = "features and tests decide which are used")]
pub(crate) use self::{
    driver::{Explanation, StateStream},
    identity::{Identity, SignatureScheme, SigningKey},
    net::NetStats,
    proto::ProtoCounters,
    statistics::{
        GossipStats, IdentityStats, ListStats, MembershipStats, ProviderStats, Stats, ZoneStats,
    },
    types::{
        grants::Grants,
        node::{LastProbe, ProbeOutcome},
        provider::StateProvider,
        roles::{MemberRole, ReviewedOrder, Roles, RolesStatus},
        state::{
            Holders, Options, Spread, StateChange, StateKey, StateType, SyncableState, Value,
            WriteOptions,
        },
    },
};

pub mod certs {
    //! Certificates: a node's [`Identity`], the private CA that issues it, enrolment by token, and
    //! roles.
    //!
    //! | to | use |
    //! |---|---|
    //! | give a node its certificate | [`Config::tls`](crate::Config::tls) with files, or an [`Identity`] in memory |
    //! | keep its key in a device | [`SigningKey`] |
    //! | issue, renew and revoke | [`Authority`] |
    //! | let hosts join with a token | [`Token`], [`Issuer`] |
    //! | let only operators give orders | [`Roles`], [`Grants`] |

    #[cfg(feature = "authority")]
    pub use crate::identity::{
        Authority, Certificate, Inspected, InspectedCertificate, InspectedKey, InspectedList,
        InspectedRequest, Issued, Issuer, IssuerInfo, RequestPaths, Rotation, Shown,
        SigningRequest, Standing, Token, TokenInfo, TokenTerms, Validity, Waiting,
    };
    pub use crate::{
        identity::{Identity, Paths, SignatureScheme, SigningKey},
        types::grants::Grants,
        types::roles::{MemberRole, ReviewedOrder, Roles, RolesStatus},
    };
}

pub mod state {
    //! The records beneath a [`Map`](crate::Map). A record ([`SyncableState`]) has a [`StateType`],
    //! a key and a [`Value`].
    //!
    //! | to | use |
    //! |---|---|
    //! | write | [`Cluster::broadcast`](crate::Cluster::broadcast), or [`write`](crate::Cluster::write) with [`WriteOptions`] |
    //! | read | [`Cluster::get`](crate::Cluster::get), [`states`](crate::Cluster::states) |
    //! | follow changes | [`Cluster::watch`](crate::Cluster::watch) |
    //! | replicate a table that the application keeps | [`StateProvider`] |

    pub use crate::{
        driver::StateStream,
        types::provider::{Applied, StateProvider},
        types::state::{
            Holders, Spread, StateChange, StateKey, StateType, SyncableState, Value, WriteOptions,
        },
    };
}

pub mod stats {
    //! A node's statistics, its explanations of members' statuses, and its log.
    //!
    //! [`Cluster::stats`](crate::Cluster::stats) returns [`Stats`], and
    //! [`Cluster::explain`](crate::Cluster::explain) returns an [`Explanation`].
    //!
    //! # Logging
    //!
    //! A node logs through `tracing`. The manual explains the levels, and the fields of a warning.
    //!
    //! Applications can rely on the following lines and spans. All have the field `node`. Lines and
    //! spans about a peer add `peer`, and its `zone` if it has one.
    //!
    //! | target, level | line or span | further fields |
    //! |---|---|---|
    //! | `phalanx::node`, info | `the node serves`, `the node has stopped` | `zone`, `address`, `cluster`, `epoch` |
    //! | `phalanx::membership`, info | `cluster event`, in the debug span `membership` | `event` |
    //! | `phalanx::membership`, debug | `a probe has ended`, in the span `probe` | `probe`, `ms`, `outcome` (`Answered`, `Reached`, `Failed`, `Void`) |
    //! | `phalanx::net`, debug | span `handshake` | `remote`, `dialled`, `result` |
    //! | | span `exchange` | `bytes` |
    //! | | span `message` | |
    //! | | `connection closed` | `code`, `name`, `reason`, `by_peer` |
    //!
    //! `examples/opentelemetry` in the repository exports the spans. A `tracing` layer may read
    //! from the cluster, but deadlocks if it changes the cluster's settings.
    //!
    //! An agent also logs each order and its end at level `info`, and `phalanx events` lists them
    //! with the kind `order`. Their fields are `what`, `who`, `node_id`, `why`, `timestamp` and
    //! `text`. An agent that starts does not log the orders that are already active.

    pub use crate::{
        driver::{CloseInfo, Explanation},
        net::{ConnectionInfo, NetStats},
        proto::{MemberExplanation, ProtoCounters},
        statistics::{
            GossipStats, IdentityStats, ListStats, MembershipStats, ProviderStats, Stats, ZoneStats,
        },
        types::node::{LastProbe, ProbeOutcome},
    };
}

/// Code that the command shares with the library. Not stable API.
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod for_command {
    #[cfg(feature = "authority")]
    pub use crate::driver::identity::enrolment::settings_of_issuer;
    pub use crate::types::built_in::BuiltIn;
    pub use crate::util::{backoff, display, files, parse::duration, task, text, utc};
    #[cfg(feature = "agent")]
    pub use crate::{
        driver::discovery::srv::records as dns,
        lb::checks::{BackendCheck, CheckPlan, ProbeFuture, no_result, run_checks},
        lb::limits::rate::retry_seconds,
        lb::{drain::log::log_active_drains, fleet::Names, table::changes::follow},
    };

    /// Waits until the node does not run, or needs a new handle.
    #[cfg(feature = "agent")]
    pub async fn ended_or_renamed(cluster: &crate::Cluster) {
        cluster.driver().ended_or_renamed().await;
    }

    /// Whether the node is not synced, and its peers are about to change that.
    #[cfg(feature = "agent")]
    #[must_use]
    pub fn is_expecting_state(cluster: &crate::Cluster) -> bool {
        cluster.driver().is_expecting_state()
    }

    /// Gives a state directory to a configuration that names none.
    #[cfg(feature = "agent")]
    pub fn set_default_state_dir(config: &mut crate::Config, dir: std::path::PathBuf) {
        config.state_dir = Some(dir);
        config.is_state_dir_default = true;
    }

    /// The metrics that the agent shares with applications that embed a node.
    #[cfg(feature = "agent")]
    pub mod gauges {
        pub use crate::lb::gauges::{FleetGauge, SERIES_MAX, fleet_gauges, pool_gauges};
        pub use crate::lb::limit_meter::{CheckOutcome, LimitMeter};
    }
}

/// Runs the manual's code as doc tests.
#[cfg(doctest)]
mod pages {
    #[doc = include_str!("../README.md")]
    struct Readme;
    #[cfg(all(feature = "lb", feature = "testing", unix))]
    #[doc = include_str!("../docs/library.md")]
    struct Library;
    #[cfg(all(feature = "control", feature = "tower", unix))]
    #[doc = include_str!("../docs/balancer.md")]
    struct Balancer;
    #[cfg(feature = "lb")]
    #[doc = include_str!("../docs/limits.md")]
    struct RateLimits;
    #[doc = include_str!("../docs/jobs.md")]
    struct Jobs;
    #[doc = include_str!("../docs/sessions.md")]
    struct Sessions;
    #[cfg(feature = "testing")]
    #[doc = include_str!("../docs/records.md")]
    struct Records;
    #[cfg(feature = "lb")]
    #[doc = include_str!("../docs/tables.md")]
    struct Tables;
}
