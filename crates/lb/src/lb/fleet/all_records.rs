//! Reads the records of all nodes: which balancers there are, and where a backend gets no requests.
//!
//! A node's *record* is its `BalancerRecord`. The record is *current* if the node's running process
//! has written it. A floor *retains* a failing backend by keeping it in use.

use std::collections::BTreeMap;

use phalanx_node::Cluster;
use phalanx_proto::{
    NodeId, NodeInfo, NodeStatus, internals::ValueInternals, types::built_in::BuiltIn,
    util::small_map::SmallMap,
};

use super::Fleet;
use super::own_record::BalancerRecord;
use crate::lb::drain::balancer_report::{BalancerCondition, Unused, UnusedCause};
use crate::lb::{
    BackendState, BackendView, Hold, HoldCause, live_nodes::is_not_onlooker,
    steering::drain_hold_for_condition,
};

/// A member that has a record, or may have a balancer.
pub(crate) struct MemberRecord {
    pub(crate) info: NodeInfo,
    /// The record of the member's last process that has written one.
    pub(crate) last_record: Option<BalancerRecord>,
}

impl MemberRecord {
    pub(crate) const fn is_dead_or_left(&self) -> bool {
        matches!(self.info.status, NodeStatus::Dead | NodeStatus::Left)
    }

    /// Whether the member has left after all its balancers had stopped.
    pub(crate) fn has_left_cleanly(&self) -> bool {
        let Some(record) = &self.last_record else {
            return false;
        };

        if self.info.status != NodeStatus::Left || record.balancers.is_empty() {
            return false;
        }

        let mut statuses = record.balancers.values();
        statuses.all(|status| status.condition == BalancerCondition::Stopped)
    }

    /// The complete record of a running process. An application without a control socket writes
    /// none.
    pub(super) fn current_record(&self) -> Option<&BalancerRecord> {
        let record = self.last_record.as_ref()?;
        if record.epoch != self.info.epoch || self.is_dead_or_left() {
            return None;
        }

        Some(record)
    }

    /// Whether the member may send requests. A balancer may keep doing so after its agent is gone.
    fn may_serve(&self) -> bool {
        let last_record = self.last_record.as_ref();
        if last_record.is_some_and(|record| !record.balancers.is_empty()) {
            return true;
        }
        if self.is_dead_or_left() {
            return false;
        }

        // A member without a current record may have a balancer that it does not report.
        self.current_record()
            .is_none_or(|record| record.has_balancer)
    }

    fn is_known_to_omit(&self, pool: &str) -> bool {
        let Some(record) = &self.last_record else {
            return false;
        };

        let pools = record.pools.as_ref();
        pools.is_some_and(|pools| !pools.contains(pool))
    }
}

/// The members' records. This node's record is computed instead of read from the store.
pub(crate) struct BalancerRecords(pub(crate) SmallMap<NodeId, MemberRecord>);

impl BalancerRecords {
    /// Reads the members' records. An `ONLOOKER` is included only if it has a current one.
    pub(crate) fn collect(cluster: &Cluster, fleet: &Fleet) -> Self {
        let mut records = SmallMap::new();
        for record in cluster.states(&BuiltIn::Balancers.state_type()) {
            if let Ok(decoded) = record.value.decode_compact::<BalancerRecord>() {
                records.insert(record.source_node, decoded);
            }
        }
        records.insert(cluster.node_id(), fleet.compute_record(cluster));

        let mut members = SmallMap::new();
        for (node, info) in cluster.all_nodes() {
            let member = MemberRecord {
                info,
                last_record: records.remove(&node),
            };
            if member.current_record().is_some() || is_not_onlooker(&member.info.tags) {
                members.insert(node, member);
            }
        }

        Self(members)
    }

    pub(crate) fn live(&self) -> impl Iterator<Item = &MemberRecord> {
        self.0.values().filter(|member| !member.is_dead_or_left())
    }

    /// The current records, by node.
    pub(crate) fn current(&self) -> impl Iterator<Item = (&NodeId, &BalancerRecord)> {
        self.0
            .iter()
            .filter_map(|(node, member)| member.current_record().map(|record| (node, record)))
    }

    /// Whether the fleet has balancers, and all are known not to have the pool.
    pub(crate) fn is_pool_missing_everywhere(&self, pool: &str) -> bool {
        let members = self.0.values();
        let mut serving_members = members.filter(|member| member.may_serve()).peekable();
        if serving_members.peek().is_none() {
            return false;
        }

        serving_members.all(|member| member.is_known_to_omit(pool))
    }

    /// Returns the reason why a node's balancers apply no order, if the node observes or is frozen.
    pub(crate) fn reason_for_ignoring_orders(&self, node: &NodeId) -> Option<String> {
        let member = self.0.get(node)?;
        let record = member.last_record.as_ref()?;

        let mut statuses = record.balancers.values();
        statuses.find_map(|status| drain_hold_for_condition(status.condition))
    }

    /// The pools in which no backend takes requests at some live node.
    pub(crate) fn empty_pools(&self) -> impl Iterator<Item = &String> {
        self.live()
            .filter_map(|member| member.last_record.as_ref())
            .flat_map(|record| &record.empty)
    }

    /// The backends that get no requests at some node, each with those nodes and their reasons.
    pub(crate) fn unused(&self) -> BTreeMap<&String, Vec<(&NodeId, &Unused)>> {
        let mut by_backend = BTreeMap::<_, Vec<_>>::new();
        for (node, record) in self.current() {
            for (name, unused) in &record.unused {
                by_backend.entry(name).or_default().push((node, unused));
            }
        }

        by_backend
    }

    /// Whether every live node with a balancer reports a backend as failing, even if its floor
    /// keeps it.
    pub(crate) fn fails_everywhere(&self, view: &BackendView) -> bool {
        self.current()
            .filter(|(_, record)| record.has_balancer)
            .all(|(node, record)| {
                let unused = record.unused.get(&view.name);
                let is_failing = unused.is_some_and(|unused| unused.cause == UnusedCause::Failing);
                is_failing || self.is_retained_by_floor_at(node.as_str(), view)
            })
    }

    /// Whether the fleet has balancers, and each lacks the backend's pools or has set it aside.
    pub(crate) fn is_unused_everywhere(&self, view: &BackendView) -> bool {
        let is_unused_at = |member: &MemberRecord| {
            let record = member.current_record();
            let unused = record.and_then(|record| record.unused.get(&view.name));
            if unused.is_some_and(Unused::is_set_aside) {
                return true;
            }

            let mut pools = view.entry.pools().peekable();
            pools.peek().is_some() && pools.all(|pool| member.is_known_to_omit(pool))
        };

        let mut serving_members = self
            .0
            .values()
            .filter(|member| member.may_serve())
            .peekable();
        serving_members.peek().is_some() && serving_members.all(is_unused_at)
    }

    /// Whether a node's floor keeps a backend although it fails. If the node's record may omit such
    /// backends, this node's verdict decides.
    pub(crate) fn is_retained_by_floor_at(&self, node: &str, view: &BackendView) -> bool {
        let Some(record) = self.0.get(node).and_then(MemberRecord::current_record) else {
            return false;
        };

        let hold_cause = view.held.as_ref().map(|hold| hold.cause);
        let fails_here = hold_cause == Some(HoldCause::Health) || view.state == BackendState::Down;
        let is_reported = record.kept_by_floor.contains(&view.name);
        let may_be_unreported = fails_here && record.may_omit_retained();
        is_reported || may_be_unreported
    }

    /// Shows a backend as down if this node's floor would keep it, but no balancer uses it.
    pub(crate) fn drop_idle_hold(&self, view: &mut BackendView) {
        let hold_cause = view.held.as_ref().map(|hold| hold.cause);
        if hold_cause != Some(HoldCause::Health) {
            return;
        }

        let mut nodes = self.current().map(|(node, _)| node.as_str());
        let is_kept = nodes.any(|node| self.is_retained_by_floor_at(node, view));
        // A program without a control socket has no record, and may use the backend.
        let are_records_current = self.live().all(|member| member.current_record().is_some());
        if is_kept || !are_records_current {
            return;
        }

        view.held = None;
        view.state = BackendState::Down;
        view.why.clone_from(&view.health.reason);
    }

    /// Removes this node's own verdict from a view, and reports instead where a floor keeps the
    /// backend although it fails.
    pub(crate) fn replace_local_verdict(&self, view: &mut BackendView) {
        let hold_cause = view.held.as_ref().map(|hold| hold.cause);
        if hold_cause == Some(HoldCause::Health) {
            view.held = None;
        }

        let depends_on_verdict = matches!(
            view.state,
            BackendState::Ready | BackendState::Down | BackendState::Broken
        );
        if !depends_on_verdict {
            return;
        }

        let retaining_node = self
            .current()
            .find(|(_, record)| record.kept_by_floor.contains(&view.name));
        if let Some((node, _)) = retaining_node {
            let reason = format!(
                "it fails, but is kept at {node} because too little of its pool would remain"
            );
            view.held = Some(Hold {
                cause: HoldCause::Health,
                why: reason,
            });
        }

        view.state = BackendState::Ready;
        view.why = match &view.held {
            Some(hold) => hold.why.clone(),
            None => String::new(),
        };
        view.since = None;
    }

    /// Whether the balancers' reports replace this node's own verdicts: this node has no balancer,
    /// every live member has a current record, and one of them has a balancer.
    pub(crate) fn overrides_local_verdicts(&self, fleet: &Fleet) -> bool {
        if !fleet.has_no_balancer() {
            return false;
        }

        let are_records_current = self.live().all(|member| member.current_record().is_some());
        are_records_current && self.current().any(|(_, record)| record.has_balancer)
    }
}

impl Fleet {
    /// For the agent's metrics: the nodes at which each backend gets no requests. A node that has
    /// balancers reports only on itself.
    pub(crate) fn unused_backends(&self, cluster: &Cluster) -> Vec<(NodeId, String, Unused)> {
        if !self.has_no_balancer() {
            return self
                .unused_at_balancers()
                .into_iter()
                .map(|(name, unused)| (cluster.node_id(), name, unused))
                .collect();
        }

        let mut entries = Vec::new();
        for (name, nodes) in BalancerRecords::collect(cluster, self).unused() {
            for (node, unused) in nodes {
                entries.push((node.clone(), name.clone(), unused.clone()));
            }
        }

        entries
    }

    /// For the agent's metrics: whether the node fails to save its records.
    pub(crate) fn cannot_save(&self) -> bool {
        self.0
            .driver()
            .is_some_and(|driver| driver.save_error().is_some())
    }

    pub(crate) fn has_no_balancer(&self) -> bool {
        self.0.local_rules.has_no_balancer
    }
}
