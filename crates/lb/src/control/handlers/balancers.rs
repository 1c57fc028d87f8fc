//! Shares this node's record, and lists the balancers of all nodes.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use phalanx_node::{
    Cluster,
    util::{clock, sync::lock},
};
use phalanx_proto::{
    NodeId, NodeInfo, NodeStatus,
    types::node::{POD_TAG, ProbeOutcome},
    util::display::short_list,
};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    control::{
        Service,
        messages::{
            answers::{AtBalancer, BalancerList, BalancerRow, IgnoringNodes, SummaryLevel},
            refusal::Refusal,
        },
        status::balancer_reports::BalancerReports,
    },
    lb::{
        Fleet,
        drain::{
            DrainView,
            balancer_report::{BalancerCondition, BalancerStatus, DrainAnswer},
        },
        fleet::{BalancerRecords, MemberRecord},
    },
};

/// The minimum time between two records of a node.
const SHARE_INTERVAL: Duration = Duration::from_millis(500);
/// The interval at which the record is checked while the fleet does not change. The record must be
/// renewed, and it reports disk errors.
const IDLE_SHARE_INTERVAL: Duration = Duration::from_secs(4);
/// Short compared with [`SHARE_INTERVAL`], by which the records lag anyway.
const POOL_CACHE_TTL: Duration = Duration::from_millis(20);
/// The time for which an unanswered probe makes a member silent. A lone survivor probes more often
/// than this. In a large cluster, the next probe of a member that has recovered may be minutes away.
const UNANSWERED_PROBE_TTL: Duration = Duration::from_secs(15);
const SILENT_AGENT_REASON: &str = "its agent does not answer";

/// Keeps this node's record up to date, and saves what drains rely on, until the socket closes.
pub(in crate::control) async fn keep_record_shared(service: &Service) {
    let Ok(fleet) = service.fleet() else { return };

    let sharing = share_on_change(service, fleet);
    let saving_drains = fleet.save_drains(service.cluster());
    tokio::select! {
        _ = async { tokio::join!(sharing, saving_drains) } => {}
        () = service.stopped() => {}
    }
}

/// Shares the record after each change of the fleet, and periodically while nothing changes.
async fn share_on_change(service: &Service, fleet: &Fleet) {
    loop {
        fleet.share_record(service.cluster());
        sleep(SHARE_INTERVAL).await;

        loop {
            let fleet_change = timeout(IDLE_SHARE_INTERVAL, fleet.wait_for_step()).await;
            if fleet_change.is_ok() {
                break;
            }
            fleet.share_record(service.cluster());
        }
    }
}

/// Caches the balancers' records briefly, so that a run of `add-backend` does not read them all
/// each time.
#[derive(Default)]
pub(in crate::control) struct PoolCache(Mutex<Option<(Instant, Arc<BalancerRecords>)>>);

impl PoolCache {
    pub(in crate::control) fn is_pool_missing(
        &self,
        cluster: &Cluster,
        fleet: &Fleet,
        pool: &str,
    ) -> bool {
        let records = self.records(cluster, fleet);
        records.is_pool_missing_everywhere(pool)
    }

    pub(in crate::control) fn records(
        &self,
        cluster: &Cluster,
        fleet: &Fleet,
    ) -> Arc<BalancerRecords> {
        let cached = lock(&self.0).clone();
        let (read_at, records) = match cached {
            Some((read_at, records)) if read_at.elapsed() < POOL_CACHE_TTL => (read_at, records),
            _ => {
                let now = clock::monotonic();
                (now, BalancerRecords::collect(cluster, fleet).into())
            }
        };

        *lock(&self.0) = Some((read_at, Arc::clone(&records)));
        records
    }
}

/// The live nodes whose balancers only observe or are frozen.
pub(in crate::control) fn ignoring_nodes(
    records: &BalancerRecords,
    cluster: &Cluster,
    fleet: &Fleet,
) -> IgnoringNodes {
    let mut nodes = IgnoringNodes::default();
    let local_id = cluster.node_id();

    for member in records.live() {
        let node = &member.info.node_id;
        // A record reports a balancer's error instead of its node's mode, but this node knows its
        // own mode.
        let is_local = *node == local_id;
        let Some(record) = &member.last_record else {
            continue;
        };

        for status in record.balancers.values() {
            let is_frozen =
                status.condition == BalancerCondition::Frozen || (is_local && fleet.is_frozen());
            if is_frozen {
                nodes.frozen.insert(node.clone());
                continue;
            }

            let is_observing = status.condition == BalancerCondition::Observing
                || (is_local && fleet.is_observing());
            if is_observing {
                nodes.observing.insert(node.clone());
            }
        }
    }

    nodes
}

/// The balancers that a drain has not heard from, because their node does not answer.
pub(in crate::control) fn unanswered_balancers(
    records: &BalancerRecords,
    drain: &DrainView,
    reports: &BalancerReports,
) -> Vec<AtBalancer> {
    let mut balancers = Vec::new();
    for node in drain.waiting_for.union(&drain.unconfirmed) {
        if reports.nodes.contains_key(node) {
            continue;
        }
        let Some(member) = records.0.get(node) else {
            continue;
        };
        let Some(record) = &member.last_record else {
            continue;
        };

        balancers.extend(record.balancers.keys().map(|name| AtBalancer {
            node_id: node.to_string(),
            balancer: name.clone(),
            silent: true,
            answer: Some(DrainAnswer::Unknown {
                because: absence_reason(node, Some(&member.info)),
            }),
            ..AtBalancer::default()
        }));
    }

    balancers
}

/// The nodes that have left after all their balancers had stopped.
///
/// No drain waits for these nodes. They are listed anyway, because no node can distinguish a
/// scale-in from a host whose balancer has booted again without its agent. A pod's balancer
/// cannot do that.
fn departed_members(records: &BalancerRecords) -> impl Iterator<Item = &MemberRecord> {
    let members = records.0.values();
    members.filter(|member| member.has_left_cleanly() && !member.info.tags.contains_key(POD_TAG))
}

pub(super) fn departed_nodes(records: &BalancerRecords) -> BTreeSet<NodeId> {
    departed_members(records)
        .map(|member| member.info.node_id.clone())
        .collect()
}

fn departed_rows(records: &BalancerRecords) -> Vec<BalancerRow> {
    let mut rows = Vec::new();
    for MemberRecord { info, last_record } in departed_members(records) {
        let reason = format!(
            "it had stopped when its agent left; if the host is gone for good: phalanx forget {}",
            info.node_id
        );

        let Some(record) = last_record else { continue };
        for name in record.balancers.keys() {
            let status = BalancerStatus::new(BalancerCondition::Stopped, &reason);
            rows.push(BalancerRow {
                level: SummaryLevel::Ok,
                departed: true,
                ..row(&info.node_id, info.zone.clone(), name, status)
            });
        }
    }

    rows
}

/// The balancers as the records describe them, without those of departed hosts.
pub(in crate::control) fn rows(records: &BalancerRecords, fleet: &Fleet) -> Vec<BalancerRow> {
    let mut lost_nodes = fleet.drains().missing_nodes().lost;

    let mut rows = Vec::new();
    for (node, member) in &records.0 {
        if member.has_left_cleanly() {
            continue;
        }
        let Some(record) = &member.last_record else {
            continue;
        };

        for (name, status) in &record.balancers {
            let status = if member.is_dead_or_left() {
                unattended(node, Some(&member.info))
            } else if is_silent(&member.info) {
                BalancerStatus::new(BalancerCondition::Unattended, SILENT_AGENT_REASON)
            } else {
                status.clone()
            };
            rows.push(row(node, member.info.zone.clone(), name, status));
            lost_nodes.remove(node);
        }
    }

    // Drains also wait for lost programs, and for nodes that are no members any more.
    for (node, lost) in lost_nodes {
        let known = lost.record;
        let info = records.0.get(&node).map(|member| &member.info);
        for name in &known.balancers {
            rows.push(row(
                &node,
                known.zone.clone(),
                name,
                unattended(&node, info),
            ));
        }
    }

    rows
}

fn unattended(node: &NodeId, member: Option<&NodeInfo>) -> BalancerStatus {
    BalancerStatus::new(BalancerCondition::Unattended, absence_reason(node, member))
}

pub(in crate::control) fn empty_pools_message<'a>(
    pools: impl IntoIterator<Item = &'a String>,
) -> String {
    let pools = pools
        .into_iter()
        .map(|pool| if pool.is_empty() { "(no name)" } else { pool });
    format!("no backend takes requests in pool {}", short_list(pools))
}

/// Whether a node's records arrive through another member (a hub), although it cannot be queried.
pub(super) fn is_behind_hub(node: &NodeInfo) -> bool {
    node.status == NodeStatus::Alive && node.reached_through.is_some()
}

/// Whether a member that is not dead has stopped answering. A node that has lost all its peers at
/// once suspects none of them for a long time, since the fault may be its own.
pub(in crate::control) fn is_silent(node: &NodeInfo) -> bool {
    if node.status != NodeStatus::Alive {
        return node.status == NodeStatus::Suspect;
    }

    node.last_probe.is_some_and(|probe| {
        let is_unanswered = matches!(probe.outcome, ProbeOutcome::Failed | ProbeOutcome::Void);
        let is_recent = clock::age_of(probe.at) < UNANSWERED_PROBE_TTL;
        is_unanswered && is_recent && node.last_seen < probe.at && !is_behind_hub(node)
    })
}

/// Explains why a node that is gone or silent does not steer its balancers.
pub(in crate::control) fn absence_reason(node: &NodeId, member: Option<&NodeInfo>) -> String {
    if let Some(member) = member.filter(|member| is_behind_hub(member))
        && let Some(hub) = &member.reached_through
    {
        return format!("its agent is reached only through {hub}; ask there");
    }

    let agent_state = match member.map(|member| member.status) {
        Some(NodeStatus::Left) => "has left",
        Some(NodeStatus::Dead) => "is dead",
        Some(_) => "does not answer",
        None => "is no member",
    };
    format!(
        "its agent {agent_state}, and the balancer may still run; if it does not: phalanx forget {node}"
    )
}

pub(in crate::control) const fn level_of(condition: BalancerCondition) -> SummaryLevel {
    use BalancerCondition::{Ok, Outdated, Refusing, Unreachable};

    match condition {
        Ok => SummaryLevel::Ok,
        Unreachable | Refusing | Outdated => SummaryLevel::Bad,
        _ => SummaryLevel::Warn,
    }
}

fn row(node: &NodeId, zone: Option<String>, name: &str, status: BalancerStatus) -> BalancerRow {
    BalancerRow {
        node_id: node.to_string(),
        balancer: name.into(),
        zone,
        condition: status.condition,
        level: level_of(status.condition),
        why: status.why,
        backends: None,
        open: None,
        departed: false,
        pod: None,
    }
}

/// Lists all balancers, those with problems first and the departed ones last. An application
/// without a control socket has no record, but answers the query.
pub(in crate::control) async fn list(service: &Service) -> Result<BalancerList, Refusal> {
    let fleet = service.fleet()?;
    let reports = service.shared.balancer_reports.get_or_query(fleet).await?;

    // A script may stop this agent as soon as it reads `stopped`. An outdated record would leave
    // the balancer `unattended`.
    fleet.share_record(service.cluster());
    let records = BalancerRecords::collect(service.cluster(), fleet);

    let mut balancers = queried_rows(&records, fleet, &reports);
    balancers.extend(departed_rows(&records));
    Ok(BalancerList { balancers })
}

/// The balancers as their nodes' answers describe them, or else their records. Those with problems
/// come first.
pub(in crate::control) fn queried_rows(
    records: &BalancerRecords,
    fleet: &Fleet,
    reports: &BalancerReports,
) -> Vec<BalancerRow> {
    let mut balancers = rows(records, fleet);
    // The rows of a node that has answered are built from its answer below.
    balancers.retain(|row| !reports.nodes.contains_key(row.node_id.as_str()));
    mark_silent_rows(&mut balancers, records, reports);

    for (node, name, view) in reports.balancers() {
        let Some(MemberRecord { info, last_record }) = records.0.get(node) else {
            continue;
        };

        let mut row = row(node, info.zone.clone(), name, view.status());
        if !view.is_silent {
            let open_counts = view.carried.values().map(|carried| carried.open);
            row.backends = Some(view.carried.len());
            row.open = Some(open_counts.fold(0, u64::saturating_add));
        }

        if row.level == SummaryLevel::Ok
            && let Some(record) = last_record
            && !record.empty.is_empty()
        {
            row.level = SummaryLevel::Bad;
            row.why = empty_pools_message(&record.empty);
        }

        if row.why.is_empty()
            && let Some((pool, reason)) = view.without_fallback.first_key_value()
        {
            row.why = format!("pool {pool} {reason}");
        }

        balancers.push(row);
    }

    for row in &mut balancers {
        let member = records.0.get(row.node_id.as_str());
        row.pod = member.and_then(|member| member.info.tags.get(POD_TAG).cloned());
    }

    balancers.sort_by(|a, b| {
        let worst_level_first = b.level.cmp(&a.level);
        worst_level_first
            .then_with(|| a.node_id.cmp(&b.node_id))
            .then_with(|| a.balancer.cmp(&b.balancer))
    });
    balancers
}

/// Marks the balancers of the nodes that did not answer the query. A node behind a hub never does.
fn mark_silent_rows(
    rows: &mut [BalancerRow],
    records: &BalancerRecords,
    reports: &BalancerReports,
) {
    let silent_nodes: Vec<_> = reports
        .silent
        .iter()
        .filter(|node| is_expected_to_answer(records, node))
        .map(NodeId::as_str)
        .collect();

    for row in rows {
        if silent_nodes.contains(&row.node_id.as_str()) {
            row.condition = BalancerCondition::Unattended;
            row.level = SummaryLevel::Warn;
            row.why = SILENT_AGENT_REASON.into();
        }
    }
}

fn is_expected_to_answer(records: &BalancerRecords, node: &NodeId) -> bool {
    match records.0.get(node) {
        Some(member) => !is_behind_hub(&member.info),
        None => true,
    }
}
