//! Cluster membership and shared state for load balancers: SWIM failure detection and replicated records, over QUIC
//! with mutual TLS.
//!
//! A node runs inside your program, identified by its certificate; there is no server and no leader. Every node has the
//! member list and all shared state, so reads are served from memory.
//!
//! # A tour
//!
//! This example runs two nodes in one process:
//!
//! ```
//! use std::time::Duration;
//!
//! use futures_util::StreamExt;
//! use phalanx::{Authority, Cluster, Config, NodeId, StateChange, lb::{Health, HealthStatus, HealthTable}};
//!
//! # async fn tour() -> Result<(), phalanx::Error> {
//! let authority = Authority::generate("edge")?; // a private CA; "edge" is the cluster's name
//! let mut config = Config::default();
//! config.enabled = true;
//! config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
//! config.bind_port = 0; // the system picks a port, which `start` returns
//! config.identity = Some(authority.issue(&NodeId::new("lb-1")?)?);
//!
//! let one = Cluster::new(config.clone())?; // checks the configuration; opens no socket yet
//! one.subscribe(|event| println!("{event}")); // before start, so that nothing is missed
//! let started = one.start().await?.expect("enabled");
//!
//! config.seeds = vec![started.address.to_string()]; // the second node joins the first
//! config.identity = Some(authority.issue(&NodeId::new("lb-2")?)?);
//! let two = Cluster::new(config)?;
//! two.start().await?;
//! two.wait_synced(Duration::from_secs(10)).await?; // from here on it may take traffic
//! assert!(two.is_alive(&started.node_id));
//!
//! // A record has a type, a key, and any serialisable value.
//! let mut routes = two.watch(&"routes".into());
//! let spread = one.broadcast_confirmed("routes", "/api", "backend-7", Duration::from_secs(10)).await?;
//! assert!(spread.missing.is_empty(), "all have it");
//! if let Some(StateChange::Put { new, .. }) = routes.next().await {
//!     assert_eq!((&*new.key, new.value.decode::<String>()?), ("/api", "backend-7".into()));
//! }
//!
//! // Typed tables cover the state that load balancers commonly share.
//! let health = HealthTable::attach(&one)?;
//! health.report("backend-7", Health::healthy())?;
//! assert_eq!(health.status("backend-7").status, HealthStatus::Healthy);
//!
//! two.stop().await?; // leaves gracefully; to peers, a drop looks like a crash
//! one.stop().await?;
//! # Ok(())
//! # }
//! # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(tour())?;
//! # Ok::<(), phalanx::Error>(())
//! ```
//!
//! # Next steps
//!
//! | to | use |
//! |---|---|
//! | configure a node | [`Config`], in code or from a file |
//! | manage certificates | [`Identity`], [`Authority`], [`Cluster::reload_identity`] |
//! | let hosts join with a token | [`Config::token_file`], [`Token`], [`Cluster::serve_issuer`] |
//! | inspect membership | [`Cluster::alive_nodes`], [`Cluster::subscribe`], [`Cluster::explain`] |
//! | write and read | [`Cluster::broadcast`], [`Cluster::get`], [`Cluster::states`], [`StateType`] |
//! | follow changes | [`Cluster::watch`], [`Cluster::events`] |
//! | message one node | [`Cluster::send`], [`Cluster::request`], [`Cluster::on_message`] |
//! | replicate a table of your own | [`StateProvider`] |
//! | share health, breakers, drains, connections, counters | [`lb`] |
//! | serve `phalanx members`, `phalanx drain` and other commands | `phalanx::control` |
//! | monitor a node | [`Cluster::stats`] |
//!
//! Concepts, operation, a comparison with other systems and the protocol are in the book, `docs/` of the repository.
//!
//! # Features
//!
//! | feature | default | |
//! |---|---|---|
//! | `aws-lc-rs` | yes | the cryptography, with the post-quantum key exchange X25519MLKEM768 |
//! | `ring` | | cryptography by `ring`, without that key exchange; use with `default-features = false` |
//! | `authority` | yes | [`Authority`]: a private CA that issues, renews and revokes; tokens, enrolment and self-renewal |
//! | `cli` | | the command line `phalanx` for certificates |
//! | `agent` | | adds a standalone node to the command line, and the commands that control it |
//! | `control` | | `phalanx::control`: the agent's socket in your program, for the commands that talk to it |
//! | `srv` | | seeds found by DNS service records |
//! | `tower` | | `lb::LimitLayer`, a rate limit for axum, hyper and tonic |
//! | `metrics` | | `phalanx::metrics`: counters, gauges and histograms through the `metrics` crate |
//! | `ui` | | the agent with a live view in a browser |
//! | `envoy-limits` | | the agent as Envoy's rate limit service |
//! | `testing` | | `phalanx::testing`: whole clusters in one test, on paused time |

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
#[cfg(feature = "metrics")]
pub mod metrics;
mod net;
mod proto;
mod stats;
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
#[cfg(feature = "authority")]
pub use self::identity::{
    Authority, Certificate, Inspected, InspectedCertificate, InspectedKey, InspectedList, InspectedRequest,
    Issued, Issuer, IssuerInfo, RequestPaths, Rotation, Shown, SigningRequest, Standing, Token, TokenInfo,
    TokenTerms, Validity, Waiting,
};
pub use self::{
    cluster::{Cluster, doctor::Diagnosis},
    config::{Config, Profile, Sign, TlsConfig, TlsOptions, Updated},
    driver::{
        CloseInfo, DirectMessage, DirectMessages, EventStream, Explanation, Started, StateStream,
        Subscription, Synced,
    },
    identity::{Identity, Paths, SignatureScheme, SigningKey},
    net::{ConnectionInfo, NetStats},
    proto::{MemberExplanation, ProtoCounters},
    stats::{GossipStats, IdentityStats, ListStats, MembershipStats, ProviderStats, Stats, ZoneStats},
    types::{
        error::{ConfigChange, ConfigFault, DirectFault, Error, ErrorKind},
        event::{ClusterEvent, EventData, EventKind},
        grants::Grants,
        node::{ClusterView, LastProbe, NodeId, NodeInfo, NodeStatus, ProbeOutcome, Status},
        provider::{Applied, SeedSource, StateProvider},
        roles::{MemberRole, ReviewedOrder, Roles, RolesStatus},
        state::{
            Holders, Options, Spread, StateChange, StateKey, StateType, SyncableState, Value, WriteOptions,
        },
    },
};

/// Code that the command shares with the library. Not stable API.
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod for_command {
    pub use crate::util::{human::duration, shown, utc};
    #[cfg(feature = "agent")]
    pub use crate::{driver::srv::records as dns, lb::fleet::Names};
}

/// Runs the manual's code as doc tests.
#[cfg(doctest)]
mod pages {
    #[doc = include_str!("../README.md")]
    struct Readme;
    #[doc = include_str!("../docs/getting-started.md")]
    struct GettingStarted;
    #[doc = include_str!("../docs/embedding.md")]
    struct Embedding;
    #[cfg(feature = "tower")]
    #[doc = include_str!("../docs/pool.md")]
    struct Pools;
    #[doc = include_str!("../docs/limits.md")]
    struct RateLimits;
    #[doc = include_str!("../docs/tables.md")]
    struct Tables;
    #[cfg(feature = "testing")]
    #[doc = include_str!("../docs/testing.md")]
    struct Testing;
}
