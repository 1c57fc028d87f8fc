//! Cluster membership and shared state for load balancers: SWIM failure detection and replicated
//! records, over QUIC with mutual TLS.
//!
#![doc = include_str!("modules/root.md")]
#![doc = include_str!("../docs/features.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

// This file is the whole public API. The code is in the internal crates, under `crates`.

#[cfg(all(feature = "agent", not(unix)))]
compile_error!("the agent needs Unix; leave out the features `agent`, `ui` and `envoy-limits`");

#[cfg(doctest)]
mod pages;

pub use phalanx_node::{
    Cluster, Config, Diagnosis, DirectMessage, DirectMessages, EventStream, Map, MapChanges,
    Membership, NodeMap, Profile, SeedSource, Sign, Started, Subscription, Synced, TlsConfig,
    TlsOptions, Updated,
};
pub use phalanx_proto::{
    ClusterEvent, ClusterView, ConfigChange, ConfigFault, DirectFault, Error, ErrorKind, EventData,
    EventKind, LiveMember, NodeId, NodeInfo, NodeStatus, Status,
};

pub mod certs {
    #![doc = include_str!("modules/certs.md")]

    #[cfg(feature = "authority")]
    pub use phalanx_node::identity::{
        Authority, Certificate, Inspected, InspectedCertificate, InspectedKey, InspectedList,
        InspectedRequest, Issued, Issuer, IssuerInfo, RequestPaths, Rotation, Shown,
        SigningRequest, Standing, Token, TokenInfo, TokenTerms, Validity, Waiting,
    };
    pub use phalanx_node::identity::{Identity, Paths, SignatureScheme, SigningKey};
    pub use phalanx_proto::types::{
        grants::Grants,
        roles::{MemberRole, ReviewedOrder, Roles, RolesStatus},
    };
}

pub mod state {
    #![doc = include_str!("modules/state.md")]

    pub use phalanx_node::{
        driver::StateStream,
        types::provider::{Applied, StateProvider},
    };
    pub use phalanx_proto::types::state::{
        Holders, Spread, StateChange, StateKey, StateType, SyncableState, Value, WriteOptions,
    };
}

pub mod jobs {
    #![doc = include_str!("modules/jobs.md")]

    pub use phalanx_node::jobs::{Job, Jobs};
}

pub mod lease {
    #![doc = include_str!("modules/lease.md")]

    pub use phalanx_node::lease::{Lease, Voters};
}

pub mod stats {
    #![doc = include_str!("modules/stats.md")]

    pub use phalanx_node::{
        driver::{CloseInfo, Explanation},
        net::{ConnectionInfo, NetStats},
        statistics::{
            GossipStats, IdentityStats, ListStats, MembershipStats, ProviderStats, Stats, ZoneStats,
        },
    };
    pub use phalanx_proto::{
        proto::{MemberExplanation, ProtoCounters},
        types::node::{LastProbe, ProbeOutcome},
    };
}

#[cfg(feature = "metrics")]
pub mod metrics {
    #![doc = include_str!("modules/metrics.md")]

    pub use phalanx_node::metrics::{BYTES, SECONDS};
}

#[cfg(feature = "testing")]
pub mod testing {
    #![doc = include_str!("modules/testing.md")]

    pub use phalanx_node::testing::{TestCluster, for_each_seed};
}

#[cfg(all(feature = "control", unix))]
pub mod control {
    #![doc = include_str!("modules/control.md")]

    pub use phalanx_lb::control::{Control, Reloaded, Serving, serve};
}

#[cfg(feature = "lb")]
pub mod lb {
    #![doc = include_str!("modules/lb.md")]

    pub use phalanx_lb::lb::{
        Backend, BackendLabels, BackendState, BackendView, Backends, Change, ChangeStream,
        CounterPart, CounterView, Counters, Fleet, FleetRules, FloorRules, Hold, HoldCause,
        IpNetwork, MinReady, ONLOOKER, Open, PoolMargin,
    };

    pub mod pool {
        #![doc = include_str!("modules/pool.md")]

        #[cfg(feature = "tower")]
        pub use phalanx_lb::lb::pool::{
            Http2Client, PoolBody, PoolClient, RequestBody, UpstreamError,
        };
        pub use phalanx_lb::lb::pool::{NoBackend, Picked, Pool, Upstream};
    }

    pub mod health {
        #![doc = include_str!("modules/health.md")]

        pub use phalanx_lb::lb::health::{
            CheckKind, CustomRule, Health, HealthRule, HealthRules, HealthStatus, HealthTable,
            HealthView, Opinion, service_target,
        };
    }

    pub mod drain {
        #![doc = include_str!("modules/drain.md")]

        pub use phalanx_lb::lb::drain::{
            Drain, DrainRules, DrainState, DrainView, Drains, NodeProgress, Order,
        };
    }

    pub mod circuit {
        #![doc = include_str!("modules/circuit.md")]

        pub use phalanx_lb::lb::circuit::{
            Breaker, BreakerOpinion, CircuitBreakers, CircuitRule, CircuitState, CircuitView,
        };
    }

    pub mod conntrack {
        #![doc = include_str!("modules/conntrack.md")]

        pub use phalanx_lb::lb::conntrack::{
            Conntrack, ConntrackRules, ConntrackStats, Flow, FlowKey, FlowProtocol, FlowView,
            Handover,
        };
    }

    pub mod limits {
        #![doc = include_str!("modules/limits.md")]

        pub use phalanx_lb::lb::limits::{
            Charge, Concurrency, Decision, LimitLease, LimitMode, LimitRule, LimitRules,
            LimitStats, LimitUsage, Limited, Limits, Rate, client_key,
        };
        #[cfg(feature = "tower")]
        pub use phalanx_lb::lb::limits::{LimitLayer, RateLimited};
    }

    pub mod external {
        #![doc = include_str!("modules/external.md")]

        pub use phalanx_lb::lb::{
            drain::balancer_report::{
                BalancerCondition, BalancerStatus, BalancerView, Carried, DrainAnswer, PoolServer,
                Unused, UnusedCause,
            },
            fleet::{Balancer, LoadQueries, LoadQuery},
            health::service_target,
            steering::PoolMember,
        };
    }
}
