//! Cluster membership and shared state for load balancers: SWIM failure detection and replicated records, over QUIC
//! with mutual TLS.
//!
//! A node runs inside your program, identified by its certificate; there is no server and no leader. Every node has the
//! member list and all shared state, so reads are served from memory.
//!
//! # A tour
//!
//! This example runs two nodes in one process. They join, share a value, and pick a backend.
//!
//! ```
//! use std::time::Duration;
//!
//! use phalanx::lb::{Backend, Fleet};
//! use phalanx::{Cluster, Config, NodeId, certs::Authority};
//!
//! # async fn tour() -> Result<(), Box<dyn std::error::Error>> {
//! let limit = Duration::from_secs(30);
//!
//! // Join. A program usually reads all of this from a file, with `Config::load`.
//! let authority = Authority::generate("edge")?; // a private CA; "edge" is the cluster's name
//! let mut config = Config::default();
//! config.enabled = true;
//! config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
//! config.bind_port = 0; // the system picks a port, which `start` returns
//! config.identity = Some(authority.issue(&NodeId::new("lb-1")?)?);
//! let one = Cluster::new(config.clone())?;
//! let started = one.start().await?.expect("enabled");
//!
//! config.seeds = vec![started.address.to_string()];
//! config.identity = Some(authority.issue(&NodeId::new("lb-2")?)?);
//! let two = Cluster::new(config)?;
//! two.start().await?;
//! two.wait_synced(limit).await?;
//!
//! // Share a value. A record has a type, a key, and anything that serde can write.
//! one.broadcast_confirmed("routes", "/api", "web", limit).await?;
//! let route = two.get(&"routes".into(), "/api").expect("both nodes have it");
//! assert_eq!(route.value.decode::<String>()?, "web");
//!
//! // Pick a backend. A `Fleet` has the shared list of backends, with their health and their drains.
//! let fleet = Fleet::attach(&two)?;
//! let mut backend = Backend::at("10.0.0.7:80");
//! backend.pool = Some("web".into());
//! fleet.backends().set("web-7", backend)?; // or, at any agent: phalanx backends add
//! let pool = fleet.pool("web");
//! pool.wait_ready(limit).await?;
//! let picked = pool.pick()?; // a drain of web-7, given at any node, waits until this is dropped
//! assert_eq!(picked.address(), "10.0.0.7:80".parse()?);
//! drop(picked);
//!
//! two.stop().await?; // leaves gracefully; to peers, a drop looks like a crash
//! one.stop().await?;
//! # Ok(())
//! # }
//! # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(tour())?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Next steps
//!
//! | to | use |
//! |---|---|
//! | balance requests | [`lb::Pool`], from a [`lb::Fleet`] |
//! | share health, circuits, drains, rate limits, connections, counters | [`lb`] |
//! | configure a node | [`Config`], in code or from a file |
//! | manage certificates, and let hosts join with a token | [`certs`] |
//! | share state of your own | [`state`] |
//! | inspect membership | [`Cluster::alive_nodes`], [`Cluster::events`], [`Cluster::explain`] |
//! | message one node | [`Cluster::send`], [`Cluster::request`], [`Cluster::on_message`] |
//! | serve `phalanx members`, `phalanx drain` and other commands | `phalanx::control` |
//! | monitor a node | [`stats`] |
//!
//! Concepts, operation, a comparison with other systems and the protocol are in the book, `docs/` of the repository.
//!
//! # Logging
//!
//! A node logs through `tracing`. A warning asks you to act, and its field `error`, `fault` or `reason` has the cause. A
//! recurring warning is repeated after one minute, again after ten more, and then hourly. Its field `times` has the count.
//!
//! Programs can rely on the following lines and spans. All have the field `node`. Lines and spans about a peer add `peer`, and
//! its `zone` if it has one.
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
//! `examples/opentelemetry` in the repository exports the spans. A `tracing` layer may read from the cluster, but deadlocks if
//! it changes the cluster's settings.
//!
//! [`Cluster::subscribe`] and `phalanx watch` report these events, which [`EventKind`] documents:
//!
//! | about | kinds |
//! |---|---|
//! | members | `node-join`, `node-leave`, `node-update`, `node-suspect`, `node-alive`, `node-dead`, `node-conflict` |
//! | partitions | `zone-unreachable`, `zone-reachable`, `isolation-suspected`, `isolation-ended` |
//! | state | `state-changed`, `synced`, `sync-switched`, `record-forged`, `record-quarantined`, `state-file-fault` |
//! | certificates | `identity-expiring`, `identity-reload-failed`, `revocation-list-stale` |
//! | this node | `cluster-started`, `cluster-stopped`, `cluster-handed-over`, `lagged` |
//!
//! `phalanx events` also has the kind `order`, which every agent logs at level `info` for each order and its end. Its fields
//! are `what`, `who`, `node_id`, `why`, `timestamp` and `text`. An agent that starts does not log the orders that it finds in
//! force.
//!
//! # Features
//!
//! | feature | default | |
//! |---|---|---|
//! | `aws-lc-rs` | yes | the cryptography, with the post-quantum key exchange X25519MLKEM768 |
//! | `ring` | | cryptography by `ring`, without that key exchange; use with `default-features = false` |
//! | `authority` | yes | [`certs::Authority`]: a private CA that issues, renews and revokes; tokens, enrolment and self-renewal |
//! | `cli` | | the command line `phalanx` for certificates |
//! | `agent` | | adds a standalone node to the command line, and the commands that control it |
//! | `control` | | `phalanx::control`: the agent's socket in your program, for the commands that talk to it |
//! | `srv` | | seeds found by DNS service records |
//! | `tower` | | layers for axum, hyper and tonic: `lb::PoolLayer` for clients, `lb::LimitLayer` for servers |
//! | `metrics` | | `phalanx::metrics`: counters, gauges and histograms through the `metrics` crate |
//! | `ui` | | the agent with a live view in a browser |
//! | `envoy-limits` | | the agent as Envoy's rate limit service |
//! | `testing` | | `phalanx::testing`: whole clusters in one test, on paused time |

#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(not(any(feature = "aws-lc-rs", feature = "ring")))]
compile_error!("phalanx needs one of the features `aws-lc-rs` (the default) and `ring`");

mod cluster;
mod config;
#[cfg(all(feature = "control", unix))]
pub mod control;
mod dev;
mod driver;
mod identity;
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
// The paths that the names of `certs`, `state` and `stats` have had since their release. They stay for good.
#[cfg(feature = "authority")]
#[doc(hidden)]
pub use self::identity::{
    Authority, Certificate, Inspected, InspectedCertificate, InspectedKey, InspectedList, InspectedRequest,
    Issued, Issuer, IssuerInfo, RequestPaths, Rotation, Shown, SigningRequest, Standing, Token, TokenInfo,
    TokenTerms, Validity, Waiting,
};
#[doc(hidden)]
pub use self::{
    driver::{CloseInfo, Explanation, StateStream},
    identity::{Identity, Paths, SignatureScheme, SigningKey},
    net::{ConnectionInfo, NetStats},
    proto::{MemberExplanation, ProtoCounters},
    statistics::{GossipStats, IdentityStats, ListStats, MembershipStats, ProviderStats, Stats, ZoneStats},
    types::{
        grants::Grants,
        node::{LastProbe, ProbeOutcome},
        provider::{Applied, StateProvider},
        roles::{MemberRole, ReviewedOrder, Roles, RolesStatus},
        state::{
            Holders, Options, Spread, StateChange, StateKey, StateType, SyncableState, Value, WriteOptions,
        },
    },
};

pub mod certs {
    //! Certificates: a node's [`Identity`], the private CA that issues it, enrolment by token, and roles.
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
        InspectedRequest, Issued, Issuer, IssuerInfo, RequestPaths, Rotation, Shown, SigningRequest,
        Standing, Token, TokenInfo, TokenTerms, Validity, Waiting,
    };
    pub use crate::{
        identity::{Identity, Paths, SignatureScheme, SigningKey},
        types::grants::Grants,
        types::roles::{MemberRole, ReviewedOrder, Roles, RolesStatus},
    };
}

pub mod state {
    //! Shared state of your own. A record ([`SyncableState`]) has a [`StateType`], a key and a [`Value`].
    //!
    //! | to | use |
    //! |---|---|
    //! | write | [`Cluster::broadcast`](crate::Cluster::broadcast), or [`write`](crate::Cluster::write) with [`WriteOptions`] |
    //! | read | [`Cluster::get`](crate::Cluster::get), [`states`](crate::Cluster::states) |
    //! | follow changes | [`Cluster::watch`](crate::Cluster::watch) |
    //! | replicate a table that the program keeps | [`StateProvider`] |

    pub use crate::{
        driver::StateStream,
        types::provider::{Applied, StateProvider},
        types::state::{
            Holders, Options, Spread, StateChange, StateKey, StateType, SyncableState, Value, WriteOptions,
        },
    };
}

pub mod stats {
    //! Figures and explanations for monitoring: [`Stats`] from [`Cluster::stats`](crate::Cluster::stats), and an
    //! [`Explanation`] from [`Cluster::explain`](crate::Cluster::explain).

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
    pub use crate::driver::enrolment::settings_of_issuer;
    pub use crate::util::{backoff, files, human::duration, shown, utc};
    #[cfg(feature = "agent")]
    pub use crate::{driver::srv::records as dns, lb::fleet::Names};
}

/// Runs the manual's code as doc tests.
#[cfg(doctest)]
mod pages {
    #[doc = include_str!("../README.md")]
    struct Readme;
    #[cfg(all(feature = "control", feature = "testing", feature = "tower"))]
    #[doc = include_str!("../docs/library.md")]
    struct Library;
    #[doc = include_str!("../docs/limits.md")]
    struct RateLimits;
}
