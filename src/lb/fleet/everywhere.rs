//! Queries other nodes for what is not replicated: the load and the servers of their balancers, and the margins of their pools.

use std::collections::{BTreeMap, BTreeSet};
use std::{sync::Arc, time::Duration};

use serde::{Serialize, de::DeserializeOwned};
use tokio::task::JoinSet;

use super::{Fleet, Inner, recount::COUNTS_WITHIN};
use crate::lb::{BalancerView, PoolMargin, PoolServer, live_nodes::has_tables, steering::Taken};
use crate::{
    Cluster, DirectFault, Error, NodeId, NodeStatus, Value, util::sync::lock, wire::limits::DIRECT_LEN_MAX,
};

const LOAD: &str = "phalanx.backends";
const MARGINS: &str = "phalanx.margins";
const SERVERS: &str = "phalanx.servers";
/// Extra time beyond the limit, for a loaded machine.
const GRACE: Duration = Duration::from_secs(1);
/// The deepest nesting of an answer, which bounds the recursion of its decoder.
const DEPTH_MAX: usize = 32;

/// Encodes the reports as one message, without the pools' members if it is too long. A [`Value`] would hold only a few
/// thousand backends.
fn encode_load(mut balancers: BTreeMap<String, BalancerView>) -> Result<Vec<u8>, rmp_serde::encode::Error> {
    let whole = rmp_serde::to_vec_named(&balancers)?;
    if whole.len() <= DIRECT_LEN_MAX {
        return Ok(whole);
    }
    for view in balancers.values_mut() {
        view.members.clear();
    }
    rmp_serde::to_vec_named(&balancers)
}

fn decode<A: DeserializeOwned>(answer: &[u8]) -> Result<A, Error> {
    let mut decoder = rmp_serde::Deserializer::from_read_ref(answer);
    decoder.set_max_depth(DEPTH_MAX);
    A::deserialize(&mut decoder).map_err(|source| Error::Decode { source: source.into() })
}

fn out_of_reach(node: &NodeId, channel: &str, helper: &NodeId) -> Error {
    let fault = DirectFault::Unreachable { reason: format!("it is reached only through {helper}") };
    Error::Direct { node_id: node.clone(), channel: channel.into(), fault }
}

impl Inner {
    /// Registers the handlers for other nodes' queries.
    pub(super) fn answer_queries(self: &Arc<Self>, cluster: &Cluster) -> Result<(), Error> {
        self.answer_load(cluster)?;
        self.answer(cluster, MARGINS, |fleet, taken: Vec<Taken>| fleet.margins_of(&taken, false))?;
        self.answer(cluster, SERVERS, |fleet, words: Vec<String>| fleet.0.drains.locals().servers(&words))
    }

    fn answer_load(self: &Arc<Self>, cluster: &Cluster) -> Result<(), Error> {
        let fleet = Arc::downgrade(self);
        let subscription = cluster.on_message(LOAD, move |_, _| {
            let counting =
                fleet.upgrade().and_then(|fleet| fleet.steering.driver().zip(fleet.on_demand.ask()));
            let fleet = fleet.clone();
            async move {
                if let Some((driver, counted)) = counting {
                    let _ = driver.within(COUNTS_WITHIN, counted).await; // a late balancer has its last report
                }
                Ok(encode_load(fleet.upgrade().map(|fleet| Fleet(fleet).balancers()).unwrap_or_default())?)
            }
        })?;
        lock(&self.subscriptions).push(subscription);
        Ok(())
    }

    fn answer<Q: DeserializeOwned + Send + 'static, A: Serialize + Default + Send + 'static>(
        self: &Arc<Self>,
        cluster: &Cluster,
        channel: &str,
        answer: fn(Fleet, Q) -> A,
    ) -> Result<(), Error> {
        let fleet = Arc::downgrade(self);
        let subscription = cluster.on_value(channel, move |_, query| {
            let answered = fleet.upgrade().map(|fleet| answer(Fleet(fleet), query));
            async move { Ok(answered.unwrap_or_default()) }
        })?;
        lock(&self.subscriptions).push(subscription);
        Ok(())
    }
}

impl Fleet {
    /// Asks every node that has tables for the load of each of its balancers, and waits at most `limit`. A program's
    /// own requests are listed under `program`.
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
        self.ask_all(LOAD, &(), limit).await
    }

    /// Asks every node for the [margins](Self::margins) of backends.
    #[cfg_attr(not(feature = "control"), expect(dead_code, reason = "only the control socket asks"))]
    pub(crate) async fn margins_everywhere(&self, taken: &[Taken], limit: Duration) -> Vec<PoolMargin> {
        let answers = self.ask_all::<Vec<PoolMargin>>(MARGINS, &taken, limit).await.unwrap_or_default();
        answers.into_values().flatten().flatten().collect()
    }

    /// Asks every node for the servers that these words mean, with all others of the same names.
    #[cfg_attr(not(feature = "control"), expect(dead_code, reason = "only the control socket asks"))]
    pub(crate) async fn servers_everywhere(&self, words: &[String], limit: Duration) -> BTreeSet<PoolServer> {
        let answers = self.ask_all::<Vec<PoolServer>>(SERVERS, &words, limit).await.unwrap_or_default();
        answers.into_values().flatten().flatten().collect()
    }

    async fn ask_all<A: DeserializeOwned + Send + 'static>(
        &self,
        channel: &'static str,
        question: &impl Serialize,
        limit: Duration,
    ) -> Result<BTreeMap<NodeId, Result<A, Error>>, Error> {
        let question = Value::encode(question)?.into_bytes();
        let driver = self.0.steering.driver().ok_or(Error::NotRunning)?;
        let nodes = driver.presences(has_tables).ok_or(Error::NotRunning)?.into_iter();
        let nodes =
            nodes.filter(|(_, presence, _)| !matches!(presence.status, NodeStatus::Dead | NodeStatus::Left));
        let nodes: Vec<_> = nodes.map(|(node, ..)| node).collect();
        let asked = Arc::clone(&driver);
        let asking = async move {
            let mut asking = JoinSet::new();
            for node in nodes {
                let (driver, question) = (Arc::clone(&asked), question.clone());
                asking.spawn(async move {
                    // Every order would otherwise wait the whole limit for an answer that cannot come.
                    let answer = match driver.read(|protocol| protocol.node(&node)?.reached_through).flatten()
                    {
                        Some(helper) => Err(out_of_reach(&node, channel, &helper)),
                        None => driver.request(&node, channel, question, limit).await,
                    };
                    (node, answer.and_then(|answer| decode(&answer)))
                });
            }
            asking.join_all().await.into_iter().collect()
        };
        // Each request has its own limit; this one is a backstop.
        driver.within(limit + GRACE, asking).await?.ok_or(Error::NotRunning)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deeply_nested_answer_is_refused() {
        let nested = |depth| decode::<serde::de::IgnoredAny>(&[vec![0x91; depth], vec![0xc0]].concat());
        assert!(nested(DEPTH_MAX - 1).is_ok() && nested(DEPTH_MAX + 1).is_err() && nested(500_000).is_err());
    }
}
