//! Queries every node for the reports of its balancers, and caches the result briefly.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use phalanx_node::util::clock;
use phalanx_proto::{DirectFault, Error, NodeId};
use tokio::{sync::Mutex, time::Instant};

use crate::{
    control::messages::answers::{AtBalancer, UnreadBalancer},
    lb::{
        Fleet,
        drain::{
            DrainView,
            balancer_report::{BalancerCondition, BalancerView, Carried, PoolServer, Unused},
        },
        steering::drain_hold_for_condition,
    },
};

const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a result is reused, so that more clients do not cause more queries.
const CACHE_TTL: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(in crate::control) struct BalancerReportCache(Mutex<Option<(Instant, Arc<BalancerReports>)>>);

#[derive(Default)]
pub(in crate::control) struct BalancerReports {
    pub(in crate::control) nodes: BTreeMap<NodeId, BTreeMap<String, BalancerView>>,
    /// The nodes that have not answered, and may have a balancer.
    pub(in crate::control) silent: Vec<NodeId>,
}

impl BalancerReportCache {
    /// Drops the cached result, which does not yet reflect a new order, such as a drain.
    pub(in crate::control) async fn clear(&self) {
        *self.0.lock().await = None;
    }

    pub(in crate::control) async fn get_or_query(
        &self,
        fleet: &Fleet,
    ) -> Result<Arc<BalancerReports>, Error> {
        let mut cache = self.0.lock().await;
        if let Some((cached_at, reports)) = &*cache
            && cached_at.elapsed() < CACHE_TTL
        {
            return Ok(Arc::clone(reports));
        }

        let reports = Arc::new(BalancerReports::query(fleet).await?);
        *cache = Some((clock::monotonic(), Arc::clone(&reports)));
        Ok(reports)
    }
}

impl BalancerReports {
    pub(in crate::control) async fn query(fleet: &Fleet) -> Result<Self, Error> {
        let mut reports = Self::default();
        let answers = fleet.everywhere(QUERY_TIMEOUT).await?;
        let gone = fleet.drains().missing_nodes().gone;

        for (node, balancers) in answers {
            match balancers {
                Ok(mut balancers) => {
                    for view in balancers.values_mut() {
                        view.servers.sort_by(|a, b| a.name.cmp(&b.name));
                    }
                    reports.nodes.insert(node, balancers);
                }
                // The node has no fleet.
                Err(Error::Direct {
                    fault: DirectFault::NoHandler,
                    ..
                }) => {}
                Err(_) if gone.contains(&node) => {}
                Err(_) => reports.silent.push(node),
            }
        }

        Ok(reports)
    }

    pub(in crate::control) fn balancers(
        &self,
    ) -> impl Iterator<Item = (&NodeId, &String, &BalancerView)> {
        self.nodes
            .iter()
            .flat_map(|(node, views)| views.iter().map(move |(name, view)| (node, name, view)))
    }

    /// The reason why a node's balancers apply no order, if the node observes or is frozen. Its
    /// record may lag behind this.
    pub(in crate::control) fn reason_for_ignoring(&self, node: &NodeId) -> Option<String> {
        let mut statuses = self.nodes.get(node)?.values().map(BalancerView::status);
        statuses.find_map(|status| drain_hold_for_condition(status.condition))
    }

    /// The balancers that have never answered their agent, so that their backends are unknown.
    pub(in crate::control) fn unread(&self) -> impl Iterator<Item = UnreadBalancer> {
        self.balancers()
            .filter(|(.., view)| view.has_never_answered())
            .map(|(node, name, view)| UnreadBalancer {
                place: format!("{node}/{name}"),
                why: view.status().why,
                pools: view.pools.clone(),
            })
    }

    /// The backends of all balancers, with repetitions.
    pub(in crate::control) fn backend_names(&self) -> impl Iterator<Item = String> {
        self.balancers()
            .flat_map(|(.., view)| view.carried.keys().cloned())
    }

    /// The balancers that have a backend. If a `drain` is passed, each entry has the balancer's
    /// answer to the drain, and the balancers that may have the backend are included too.
    pub(in crate::control) fn for_backend(
        &self,
        backend: &str,
        drain: Option<&DrainView>,
    ) -> Vec<AtBalancer> {
        let mut balancers = Vec::new();
        let order = drain.and_then(|drain| drain.orders.last());

        for (node, balancer, view) in self.balancers() {
            let is_affected =
                order.is_some_and(|order| !view.is_irrelevant_to(backend, &order.drain));
            let answer = if is_affected {
                view.answer(backend)
            } else {
                None
            };

            // A stopped balancer uses no backend. It lists some only to answer their drains.
            if answer.is_none() && view.status().condition == BalancerCondition::Stopped {
                continue;
            }

            let load = match view.carried.get(backend) {
                Some(load) => *load,
                None if answer.is_some() => Carried::default(),
                None => continue,
            };

            let mut unused = view.unused.get(backend).cloned().unwrap_or_default();
            // A balancer that knows scopes sets `obeys` only while an order keeps new requests from
            // the backend. A drain needs no entry here, since `answer` reports on it.
            let is_out_by_other_order = view.knows_scopes && load.obeys && drain.is_none();
            if is_out_by_other_order {
                unused.push(Unused::by_order());
            }

            balancers.push(AtBalancer {
                node_id: node.to_string(),
                balancer: balancer.clone(),
                open: load.open,
                obeys: load.obeys,
                silent: view.is_silent,
                standby_in: Vec::new(),
                differs: view.differs.get(backend).cloned(),
                unusable: view.unusable.get(backend).cloned(),
                failed_check: None,
                kept: false,
                unused,
                servers: servers_named(view, backend).cloned().collect(),
                answer,
            });
        }

        balancers
    }
}

/// The balancer's servers with this name. `query` has sorted the servers by name.
fn servers_named<'a>(
    view: &'a BalancerView,
    name: &'a str,
) -> impl Iterator<Item = &'a PoolServer> {
    let first = view
        .servers
        .partition_point(|server| server.name.as_str() < name);
    view.servers[first..]
        .iter()
        .take_while(move |server| server.name == name)
}
