//! The private methods of this crate's public types that other crates call. Each is documented
//! where it is defined.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use phalanx_node::Cluster;
use phalanx_proto::{NodeId, share};

#[cfg(all(feature = "control", unix))]
use crate::control::{Control, ControlSocket, Service, Serving};
use crate::lb::{
    Fleet, FleetRules, PoolMargin,
    circuit::Breaker,
    conntrack::FlowKey,
    drain::balancer_report::Unused,
    steering::{ConfiguredWeights, Evidence},
};

share! {
    pub trait FleetInternals for Fleet {
        fn cannot_save(self: &Self) -> bool;
        fn share_record(self: &Self, cluster: &Cluster);
        fn unused_backends(self: &Self, cluster: &Cluster) -> Vec<(NodeId, String, Unused)>;
        fn zone_preferences(self: &Self) -> BTreeMap<String, bool>;
        fn pool_sizes(self: &Self) -> BTreeMap<String, (usize, usize)>;
        fn excluded_by_health(
            self: &Self,
            pool: &str,
            servers: &[(Evidence, Option<&str>)],
        ) -> Vec<bool>;
        fn set_configured_weights(self: &Self, balancer: &str, weights: ConfiguredWeights);
        fn margins_of(
            self: &Self,
            excluded: &[(String, Option<String>)],
            removed: &[(String, Option<String>)],
        ) -> Vec<PoolMargin>;
    }

    pub trait FleetRulesInternals for FleetRules {
        fn set_agent(self: &mut Self, has_balancer: bool, prefer_zone: BTreeSet<String>);
    }

    pub trait BreakerInternals for Breaker {
        fn open(error_rate: f64, period: Duration) -> Self;
    }

    pub trait FlowKeyInternals for FlowKey {
        fn to_key(self: Self) -> String;
    }

    #[cfg(all(feature = "control", unix))]
    pub trait ControlInternals for Control {
        fn with_watches_on(self: Self, runtime: tokio::runtime::Handle) -> Self;
        fn serve_at(self: Self, socket: ControlSocket) -> Serving;
    }

    #[cfg(all(feature = "control", unix))]
    pub trait ServingInternals for Serving {
        fn service(self: &Self) -> &Service;
    }
}
