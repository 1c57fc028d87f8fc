//! Queries other nodes for what is not replicated: the load and the servers of their balancers, and
//! the margins of their pools.
//!
//! A pool's *margin* compares the backends that would remain after an order with the pool's floor.
//! A *selector* is a name, `pool/name`, host or address by which a command refers to servers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use phalanx_node::{
    Cluster,
    driver::{Driver, HandlerFuture, Threads},
    internals::ClusterInternals,
    util::{sync::lock, task::inherit},
};
use phalanx_proto::{
    DirectFault, Error, NodeId, NodeStatus, Status,
    wire::{decoder, limits::DIRECT_LEN_MAX},
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::task::JoinSet;

use super::{Fleet, Inner, recount::COUNT_TIMEOUT};
use crate::lb::{
    PoolMargin,
    drain::balancer_report::{BalancerView, PoolServer, UnusedCause},
    live_nodes::is_not_onlooker,
    steering::ExcludedBackend,
};

const LOAD_CHANNEL: &str = "phalanx.backends";
pub(super) const FLOOR_CHANNEL: &str = "phalanx.floor";
pub(super) const SERVERS_CHANNEL: &str = "phalanx.servers";
/// The maximum number of a balancer's servers that are sent. The servers are only displayed, a few
/// hundred at a time.
const SERVERS_MAX: usize = 2_000;

/// Encodes the reports as one message, without their details if it is too long. A
/// [`Value`](phalanx_proto::types::state::Value) would hold only a few thousand backends.
fn encode_load(
    mut balancers: BTreeMap<String, BalancerView>,
) -> Result<Vec<u8>, rmp_serde::encode::Error> {
    for view in balancers.values_mut() {
        if view.servers.len() > SERVERS_MAX {
            view.servers.clear();
        }
    }

    let encoded = rmp_serde::to_vec_named(&balancers)?;
    if encoded.len() <= DIRECT_LEN_MAX {
        return Ok(encoded);
    }

    for view in balancers.values_mut() {
        view.members.clear();
        view.servers.clear();
        view.unused.retain(|_, reasons| {
            reasons
                .iter()
                .any(|unused| unused.cause == UnusedCause::Pending)
        });
    }

    rmp_serde::to_vec_named(&balancers)
}

fn decode<A: DeserializeOwned>(answer: &[u8]) -> Result<A, Error> {
    decoder::from_slice(answer).map_err(|source| Error::Decode {
        source: source.into(),
    })
}

impl Inner {
    /// Registers the handlers for other nodes' queries.
    pub(super) fn register_query_handlers(
        self: &Arc<Self>,
        cluster: &Cluster,
    ) -> Result<(), Error> {
        self.register_load_handler(cluster)?;
        #[cfg(all(feature = "control", unix))]
        lock(&self.subscriptions).push(super::drain_persistence::answer_save_requests(cluster)?);

        self.register_handler(cluster, FLOOR_CHANNEL, Fleet::answer_margins)?;
        self.register_handler(cluster, SERVERS_CHANNEL, |fleet, selectors: Vec<String>| {
            fleet.matching_local_servers(&selectors)
        })
    }

    fn register_load_handler(self: &Arc<Self>, cluster: &Cluster) -> Result<(), Error> {
        let fleet = Arc::downgrade(self);
        let handler = Box::new(move |_, _| recount_and_answer(&fleet));

        let subscription = cluster
            .driver()
            .handle_internal_channel(LOAD_CHANNEL, handler)?;
        lock(&self.subscriptions).push(subscription);
        Ok(())
    }

    fn register_handler<Q, A>(
        self: &Arc<Self>,
        cluster: &Cluster,
        channel: &str,
        answer: fn(&Fleet, Q) -> A,
    ) -> Result<(), Error>
    where
        Q: DeserializeOwned + Send + 'static,
        A: Serialize + Default + Send + 'static,
    {
        let fleet = Arc::downgrade(self);
        let handler = Box::new(move |_, query: Bytes| -> HandlerFuture {
            let result = answer_query(&fleet, &query, answer);

            Box::pin(async move {
                let response = result?;
                let encoded = rmp_serde::to_vec_named(&response)?;
                Ok(encoded.into())
            })
        });

        let subscription = cluster.driver().handle_internal_channel(channel, handler)?;
        lock(&self.subscriptions).push(subscription);
        Ok(())
    }
}

/// Decodes a query and computes its answer. A fleet that is gone gives the empty answer.
fn answer_query<Q: DeserializeOwned, A: Default>(
    fleet: &Weak<Inner>,
    query: &[u8],
    answer: fn(&Fleet, Q) -> A,
) -> Result<A, Error> {
    let query: Q = decode(query)?;
    let Some(fleet) = fleet.upgrade() else {
        return Ok(A::default());
    };

    Ok(answer(&Fleet(fleet), query))
}

/// The backends that an order excludes, and those that it removes.
type FloorQuery = (Vec<ExcludedBackend>, Vec<ExcludedBackend>);

impl Fleet {
    fn answer_margins(&self, (excluded, removed): FloorQuery) -> Vec<PoolMargin> {
        self.margins_at_balancers(&excluded, &removed)
    }
}

/// Requests fresh counts from the balancers, and returns a future that encodes their reports.
fn recount_and_answer(fleet: &Weak<Inner>) -> HandlerFuture {
    let recount = request_fresh_counts(fleet);
    let fleet = fleet.clone();

    Box::pin(async move {
        if let Some((driver, fresh_reports)) = recount {
            // A balancer that is late contributes its last report.
            let _ = driver.wait_with_timeout(COUNT_TIMEOUT, fresh_reports).await;
        }

        let encoding = Threads::run_blocking(move || {
            let balancers = fleet.upgrade().map(|fleet| Fleet(fleet).balancers());
            encode_load(balancers.unwrap_or_default())
        });
        let Some(result) = encoding.await else {
            return Err("the node is stopping".into());
        };

        let encoded = result?;
        Ok(encoded.into())
    })
}

/// Requests fresh counts. Returns the driver, for its timer, and a future that waits for the
/// reports; `None` if there is nothing to wait for.
fn request_fresh_counts(
    fleet: &Weak<Inner>,
) -> Option<(Arc<Driver>, impl Future<Output = ()> + use<>)> {
    let fleet = fleet.upgrade()?;
    let driver = fleet.driver();
    let fresh_reports = fleet.on_demand.request_counts()?;

    let driver = driver?;
    Some((driver, fresh_reports))
}

impl Fleet {
    /// Queries every live node, except an [`ONLOOKER`](crate::lb::ONLOOKER), for the load of each
    /// of its balancers, and waits at most `limit`. An application's own requests are listed under
    /// `program`.
    ///
    /// # Errors
    /// [`Error::NotRunning`]. A node that does not answer has an error as its entry.
    ///
    /// # Examples
    /// ```
    /// # async fn example(fleet: &phalanx::lb::Fleet) -> Result<(), phalanx::Error> {
    /// for (node, balancers) in fleet.everywhere(std::time::Duration::from_secs(1)).await? {
    ///     for (balancer, view) in balancers? {
    ///         let open = view.carried.get("web-1").map_or(0, |carried| carried.open);
    ///         println!("{balancer} at {node} has {open} requests open at web-1");
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn everywhere(
        &self,
        limit: Duration,
    ) -> Result<BTreeMap<NodeId, Result<BTreeMap<String, BalancerView>, Error>>, Error> {
        let driver = self.0.driver().ok_or(Error::NotRunning)?;
        let members = driver.presences(is_not_onlooker).ok_or(Error::NotRunning)?;

        let mut nodes = Vec::new();
        for (node, presence, _since) in members {
            if !matches!(presence.status, NodeStatus::Dead | NodeStatus::Left) {
                nodes.push((node, limit));
            }
        }

        let answers = self.query_each(LOAD_CHANNEL, &(), nodes).await;
        if answers.is_empty() && driver.status() != Status::Running {
            return Err(Error::NotRunning);
        }

        Ok(answers)
    }

    /// The servers that these selectors match at this node's balancers, with all others of the same
    /// names.
    pub(crate) fn matching_local_servers(&self, selectors: &[String]) -> BTreeSet<PoolServer> {
        self.0
            .with_state(|state| state.drains.local_inputs.matching_servers(selectors))
    }

    /// Queries some nodes, each with its timeout. The result is empty once the node has stopped.
    pub(super) async fn query_each<A: DeserializeOwned + Send + 'static>(
        &self,
        channel: &'static str,
        query: &impl Serialize,
        nodes: Vec<(NodeId, Duration)>,
    ) -> BTreeMap<NodeId, Result<A, Error>> {
        if nodes.is_empty() {
            return BTreeMap::new();
        }
        let Some(driver) = self.0.driver() else {
            return BTreeMap::new();
        };

        let encoded = rmp_serde::to_vec_named(query).expect("names can be encoded");
        let query = Bytes::from(encoded);

        let task_driver = Arc::clone(&driver);
        let all_answers = async move {
            let mut tasks = JoinSet::new();
            for (node, timeout) in nodes {
                let driver = Arc::clone(&task_driver);
                let query = query.clone();
                tasks.spawn(inherit(async move {
                    let answer = query_node(&driver, &node, channel, query, timeout).await;
                    (node, answer)
                }));
            }

            tasks.join_all().await.into_iter().collect()
        };

        // Each request has its own timeout. One for all of them could fire first after a pause of
        // the process, and the result would then name no node as silent.
        match driver.wait_with_timeout(Duration::MAX, all_answers).await {
            Ok(Some(answers)) => answers,
            Ok(None) | Err(_) => BTreeMap::new(),
        }
    }
}

async fn query_node<A: DeserializeOwned>(
    driver: &Arc<Driver>,
    node: &NodeId,
    channel: &'static str,
    query: Bytes,
    timeout: Duration,
) -> Result<A, Error> {
    // Every order would otherwise wait the full timeout for an answer that cannot come.
    if let Some(reason) = driver.unreachable_reason(node) {
        return Err(Error::Direct {
            node_id: node.clone(),
            channel: channel.into(),
            fault: DirectFault::Unreachable { reason },
        });
    }

    let answer = driver.request(node, channel, query, timeout).await?;
    decode(&answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deeply_nested_answer_is_refused() {
        let within_limit = 31;
        let beyond_limit = 33;
        let enough_to_overflow_the_stack = 500_000;

        assert!(decode_nested(within_limit).is_ok());
        assert!(decode_nested(beyond_limit).is_err());
        assert!(decode_nested(enough_to_overflow_the_stack).is_err());
    }

    /// Decodes a nil inside `depth` arrays of one element.
    fn decode_nested(depth: usize) -> Result<serde::de::IgnoredAny, Error> {
        const MESSAGEPACK_ARRAY_OF_ONE: u8 = 0x91;
        const MESSAGEPACK_NIL: u8 = 0xc0;

        let mut bytes = vec![MESSAGEPACK_ARRAY_OF_ONE; depth];
        bytes.push(MESSAGEPACK_NIL);
        decode(&bytes)
    }
}
