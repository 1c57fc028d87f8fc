//! Shares the condition of this node's balancers, and lists those of all nodes.
//!
//! The conditions are a record, not an answer to a query. So the summary line of every node has them without waiting, and
//! they outlast an agent whose balancer goes on serving.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::{
    Service,
    answers::{AtBalancer, BalancerList, BalancerRow, SummaryLevel},
    open::BalancerReports,
    refusal::Refusal,
};
use crate::{
    Cluster, NodeId, NodeInfo, NodeStatus, StateType,
    lb::{
        BalancerCondition, BalancerStatus, DrainAnswer, DrainView, Fleet, backends::POOLS_MAX,
        live_nodes::has_tables,
    },
    util::{clock, sync::lock},
};

const TYPE: &str = "lb-balancers";
const KEY: &str = "all";
const EVERY: Duration = Duration::from_millis(500);
/// Short against [`EVERY`], by which the records lag anyway.
const POOLS_FRESH: Duration = Duration::from_millis(20);

/// A node's record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct NodeBalancers {
    balancers: BTreeMap<String, BalancerStatus>,
    /// The pools from which the balancers can take backends; `None` if that is not known.
    pools: Option<BTreeSet<String>>,
    /// The pools in which no backend takes requests.
    empty: Vec<String>,
}

impl NodeBalancers {
    fn of(fleet: &Fleet) -> Self {
        let (mut own, mut pools) = (Self::default(), Some(BTreeSet::new()));
        for (name, (status, of_balancer)) in fleet.balancer_statuses() {
            own.balancers.insert(name, status);
            pools = pools.zip(of_balancer).map(|(all, more)| &all | &more);
        }
        if !own.balancers.is_empty() {
            own.pools = pools.filter(|pools| pools.len() <= POOLS_MAX);
            own.empty = fleet.empty_pools().into_iter().take(POOLS_MAX).collect();
        }
        own
    }
}

/// Keeps this node's record up to date until the socket closes. A node without external balancers has none.
pub(super) async fn share(service: &Service) {
    let (cluster, of, Ok(fleet)) = (service.cluster(), StateType::per_node(TYPE), service.fleet()) else {
        return;
    };
    loop {
        let own = NodeBalancers::of(fleet);
        // A failed write is repeated in the next round.
        match cluster.get(&of, KEY).map(|record| record.value.decode::<NodeBalancers>().ok()) {
            Some(_) if own.balancers.is_empty() => _ = cluster.remove(&of, KEY),
            stored if !own.balancers.is_empty() && stored.as_ref().and_then(Option::as_ref) != Some(&own) => {
                let _ = cluster.broadcast(&of, KEY, &own);
            }
            _ => {}
        }
        tokio::select! {
            () = sleep(EVERY) => {}
            () = service.stopped() => return,
        }
    }
}

/// Remembers for a moment which pools no balancer has, so that a run of `add-backend` does not read all records each time.
#[derive(Default)]
pub(super) struct PoolCache(Mutex<Option<(Instant, Arc<FleetBalancers>)>>);

impl PoolCache {
    pub(super) fn lacks(&self, cluster: &Cluster, fleet: &Fleet, pool: &str) -> bool {
        let recent = lock(&self.0).clone().filter(|(at, _)| at.elapsed() < POOLS_FRESH);
        let (at, known) =
            recent.unwrap_or_else(|| (clock::monotonic(), FleetBalancers::of(cluster, fleet).into()));
        *lock(&self.0) = Some((at, Arc::clone(&known)));
        known.lack(pool)
    }
}

/// The balancers of all members that have tables, as their records describe them.
pub(super) struct FleetBalancers(BTreeMap<NodeId, (NodeInfo, Option<NodeBalancers>)>);

impl FleetBalancers {
    pub(super) fn of(cluster: &Cluster, fleet: &Fleet) -> Self {
        let records = cluster.states(&StateType::per_node(TYPE)).into_iter();
        let mut records: BTreeMap<_, _> =
            records.filter_map(|record| Some((record.source_node, record.value.decode().ok()?))).collect();
        let own = NodeBalancers::of(fleet);
        records.remove(&cluster.node_id());
        records.extend((!own.balancers.is_empty()).then(|| (cluster.node_id(), own)));
        let members = cluster.all_nodes().into_iter().filter(|(_, info)| has_tables(&info.tags));
        Self(members.map(|(node, info)| (node.clone(), (info, records.remove(&node)))).collect())
    }

    /// Whether the fleet has balancers, and all are known to lack the pool.
    pub(super) fn lack(&self, pool: &str) -> bool {
        let mut present =
            self.0.values().filter(|(info, record)| record.is_some() || !is_gone(info)).peekable();
        let lacks = |(_, record): &(_, Option<NodeBalancers>)| {
            record
                .as_ref()
                .and_then(|record| record.pools.as_ref())
                .is_some_and(|pools| !pools.contains(pool))
        };
        present.peek().is_some() && present.all(lacks)
    }

    /// Says why a node's balancers obey no order, if the node observes or is frozen.
    pub(super) fn why_ignoring(&self, node: &NodeId) -> Option<String> {
        let mut statuses = self.0.get(node)?.1.as_ref()?.balancers.values();
        let ignoring = [BalancerCondition::Observing, BalancerCondition::Frozen];
        statuses.find(|status| ignoring.contains(&status.condition)).map(|status| status.why.clone())
    }

    /// The pools in which no backend takes requests at some live node.
    pub(super) fn empty_pools(&self) -> impl Iterator<Item = &String> {
        let live = self.0.values().filter(|(info, _)| !is_gone(info));
        live.filter_map(|(_, record)| record.as_ref()).flat_map(|record| &record.empty)
    }

    /// The balancers that a drain has not heard from, because their node does not answer.
    pub(super) fn unanswered(&self, drain: &DrainView, seen: &BalancerReports) -> Vec<AtBalancer> {
        let nodes =
            drain.waiting_for.union(&drain.unconfirmed).filter(|node| !seen.nodes.contains_key(*node));
        let of_node = |(info, record): &(NodeInfo, Option<NodeBalancers>)| {
            let at = |name: &String| AtBalancer {
                node_id: info.node_id.to_string(),
                balancer: name.clone(),
                silent: true,
                answer: Some(DrainAnswer::Unknown { because: why_gone(info) }),
                ..AtBalancer::default()
            };
            record.iter().flat_map(|record| record.balancers.keys()).map(at).collect::<Vec<_>>()
        };
        nodes.filter_map(|node| self.0.get(node)).flat_map(of_node).collect()
    }

    pub(super) fn rows(&self) -> Vec<BalancerRow> {
        let of_node = |(info, record): &(NodeInfo, Option<NodeBalancers>)| {
            let all = record.iter().flat_map(|record| &record.balancers);
            let has_ended =
                |status: &BalancerStatus| is_gone(info) && status.condition == BalancerCondition::Stopped;
            let row = |(name, status): (&String, &BalancerStatus)| {
                let unattended = BalancerStatus::new(BalancerCondition::Unattended, why_gone(info));
                row(info, name, if is_gone(info) { unattended } else { status.clone() })
            };
            all.filter(|(_, status)| !has_ended(status)).map(row).collect::<Vec<_>>()
        };
        self.0.values().flat_map(of_node).collect()
    }
}

const fn is_gone(node: &NodeInfo) -> bool {
    matches!(node.status, NodeStatus::Dead | NodeStatus::Left)
}

/// Whether a node's records arrive although it cannot be asked.
pub(super) fn is_behind_hub(node: &NodeInfo) -> bool {
    node.status == NodeStatus::Alive && node.reached_through.is_some()
}

/// Says why a node that is gone or silent does not steer its balancers.
pub(super) fn why_gone(node: &NodeInfo) -> String {
    if let Some(helper) = node.reached_through.as_ref().filter(|_| is_behind_hub(node)) {
        return format!("its agent is reached only through {helper}; ask there");
    }
    let what = match node.status {
        NodeStatus::Left => "has left",
        NodeStatus::Dead => "is dead",
        _ => "does not answer",
    };
    format!(
        "its agent {what}, and the balancer may still run; if it does not: phalanx forget {}",
        node.node_id
    )
}

fn row(node: &NodeInfo, name: &str, BalancerStatus { condition, why }: BalancerStatus) -> BalancerRow {
    use BalancerCondition::{Ok, Outdated, Refusing, Unreachable};
    let level = match condition {
        Ok => SummaryLevel::Ok,
        Unreachable | Refusing | Outdated => SummaryLevel::Bad,
        _ => SummaryLevel::Warn,
    };
    let (node_id, zone) = (node.node_id.to_string(), node.zone.clone());
    BalancerRow { node_id, balancer: name.into(), zone, condition, level, why, backends: None, open: None }
}

/// Lists all balancers, the troubled ones first. Programs and older agents have no record, but answer the query.
pub(super) async fn list(service: &Service) -> Result<BalancerList, Refusal> {
    let fleet = service.fleet()?;
    let seen = service.shared.everywhere.ask(fleet).await?;
    let known = FleetBalancers::of(service.cluster(), fleet);
    let mut balancers = known.rows();
    balancers.retain(|row| !seen.nodes.keys().any(|node| node.as_str() == row.node_id));
    let is_silent = |node: &&NodeId| known.0.get(*node).is_none_or(|(info, _)| !is_behind_hub(info));
    let silent: Vec<_> = seen.silent.iter().filter(is_silent).map(NodeId::as_str).collect();
    for row in balancers.iter_mut().filter(|row| silent.contains(&row.node_id.as_str())) {
        (row.condition, row.level, row.why) =
            (BalancerCondition::Unattended, SummaryLevel::Warn, "its agent does not answer".into());
    }
    for (node, name, view) in seen.balancers() {
        let Some((info, _)) = known.0.get(node) else { continue };
        let open = view.carried.values().fold(0_u64, |sum, carried| sum.saturating_add(carried.open));
        let (backends, open) = (!view.is_silent).then_some((view.carried.len(), open)).unzip();
        balancers.push(BalancerRow { backends, open, ..row(info, name, view.status()) });
    }
    balancers.sort_by(|a, b| (b.level, &a.node_id, &a.balancer).cmp(&(a.level, &b.node_id, &b.balancer)));
    Ok(BalancerList { balancers })
}
