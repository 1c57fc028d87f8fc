//! Tracks which nodes have balancers, by records that outlast the membership.
//!
//! Members are kept in memory, and for a day. A balancer keeps serving without its node for longer,
//! and while all other nodes restart. So each node writes a `KnownNode` and renews it. The record
//! is emptied when the node departs in order, is forgotten, or is a program whose port is closed.
//!
//! A node is *missing* if it is dead, has left or cannot be reached. It is then either *gone*, or
//! *lost*: a balancer of it may still run. Its *report on itself* states whether its load would
//! continue after it has left.

use std::collections::BTreeMap;
use std::{sync::Arc, time::Duration};

use phalanx_proto::{
    NodeId,
    types::{
        known_node::KnownNode,
        state::{Options, StateChange, SyncableState, Value},
    },
};

use super::{DrainLogic, NODE_REPORT_KEY, Progress, views::current_report};
use crate::lb::drain::{APPLICATION_NAME, DrainView};
use crate::lb::live_nodes::{LiveNode, Liveness, MonoTime, SyncPhase};
use crate::lb::registers::{TableWrite, decode};
use crate::lb::table::Changes;

/// The interval at which a node writes its unchanged record again.
const RENEWAL_INTERVAL: Duration = Duration::from_hours(1);
/// The delay before a node restores its record after another's write. It bounds the writes of two
/// nodes that disagree.
const RESTORE_DELAY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct KnownNodes {
    /// Each record, with the number of the last full read of the store that included it.
    records: BTreeMap<NodeId, (KnownNode, u64)>,
    unwritten: BTreeMap<NodeId, KnownNode>,
    /// This node's last write of its own record in this run, and when that is repeated.
    own: Option<(KnownNode, MonoTime)>,
    /// How long a dead member is remembered. An empty record must last as long.
    pub(super) member_ttl: Duration,
}

impl KnownNodes {
    fn get(&self, node: &NodeId) -> Option<&KnownNode> {
        self.records.get(node).map(|(record, _)| record)
    }

    /// A member's record, unless it is from an earlier epoch.
    fn current(&self, node: &NodeId, peer: &LiveNode) -> Option<&KnownNode> {
        self.get(node).filter(|record| record.epoch >= peer.epoch)
    }

    pub(super) fn on_new_store(&mut self) {
        self.own = None;
        self.unwritten.clear();
    }

    /// Drops the records that a full read did not include, and returns whether there were any.
    pub(super) fn finish_full_read(&mut self, generation: u64) -> bool {
        let count_before = self.records.len();
        self.records.retain(|_, (_, read)| *read == generation);
        self.records.len() != count_before
    }

    pub(super) fn next_timeout(&self) -> Option<MonoTime> {
        self.own.as_ref().map(|(_, renew_at)| *renew_at)
    }

    pub(super) fn has_writes(&self) -> bool {
        !self.unwritten.is_empty()
    }

    pub(super) fn take_writes(&mut self) -> Vec<TableWrite> {
        let unwritten = std::mem::take(&mut self.unwritten);
        unwritten
            .iter()
            .filter_map(|(node, record)| self.to_write(node, record))
            .collect()
    }

    fn to_write(&self, node: &NodeId, record: &KnownNode) -> Option<TableWrite> {
        let ttl = if record.balancers.is_empty() {
            self.member_ttl + RENEWAL_INTERVAL
        } else {
            KnownNode::TTL
        };

        let value = Value::encode(record).ok()?;
        Some(TableWrite {
            state_type: KnownNode::TYPE,
            key: node.to_string(),
            value: Some(value),
            options: Options {
                ttl: Some(ttl),
                urgent: true,
            },
            version: None,
        })
    }

    pub(super) fn requeue_write(&mut self, write: &TableWrite) {
        if let Ok(node) = NodeId::new(&write.key)
            && let Some(Ok(record)) = write.value.as_ref().map(decode)
        {
            self.unwritten.entry(node).or_insert(record);
        }
    }
}

/// Reading the records.
impl DrainLogic {
    pub(super) fn apply_known_node(
        &mut self,
        change: &StateChange,
        stored: &SyncableState,
        now: MonoTime,
        changes: &mut Changes<DrainView>,
    ) {
        let Ok(node) = NodeId::new(&stored.key) else {
            return;
        };
        let record = match change {
            StateChange::Put { .. } => decode::<KnownNode>(&stored.value).ok(),
            _ => None,
        };

        let has_changed = self.known.get(&node) != record.as_ref();
        if let Some(record) = record {
            let entry = (record, self.read_generation);
            self.known.records.insert(node.clone(), entry);
        } else {
            self.known.records.remove(&node);
        }

        if node == self.live.local_node {
            self.restore_own_record(&stored.source_node, now);
        } else {
            self.empty_record_if_gone(&node);
        }

        if has_changed {
            self.update_all_views(changes);
        }
    }

    /// Whether nothing sends requests any more at a member that is not present.
    pub(super) fn is_gone(&self, node: &NodeId, peer: &LiveNode) -> bool {
        if peer.is_present() {
            return false;
        }

        let has_left = peer.liveness == Liveness::Left;
        let has_exited = has_left || peer.is_port_closed;
        let node_report = current_report(self.progress.get(NODE_REPORT_KEY), node, peer);
        let load_outlives_node = node_report.map(|report: &Progress| report.load_outlives_node);

        match self.known.current(node, peer) {
            Some(record) if record.balancers.is_empty() => true,
            Some(record) if record.balancers.iter().eq([APPLICATION_NAME]) => has_exited,
            // A stopped balancer may start again unless its host shuts down in order.
            Some(_) => has_left && load_outlives_node == Some(false),
            None => has_exited && !load_outlives_node.unwrap_or(self.rules.doubts_leavers),
        }
    }

    /// The nodes that have balancers by their records, and are not members.
    pub(super) fn former_members(&self) -> impl Iterator<Item = (&NodeId, &KnownNode)> {
        let records = self.known.records.iter();
        records
            .map(|(node, (record, _))| (node, record))
            .filter(|(_, record)| !record.balancers.is_empty())
            .filter(|(node, _)| **node != self.live.local_node && self.live.get(node).is_none())
    }

    /// The record of a member's present run.
    #[cfg(all(feature = "control", unix))]
    pub(super) fn record_of(&self, node: &NodeId, peer: &LiveNode) -> Option<&KnownNode> {
        self.known.current(node, peer)
    }
}

/// Writing the records.
impl DrainLogic {
    /// Empties the records of the members that are gone, and have not done so themselves.
    pub(super) fn empty_records_of_gone_members(&mut self) {
        let live = Arc::clone(&self.live);
        for (node, peer) in &live.nodes {
            if !peer.is_present() {
                self.empty_record_if_gone(node);
            }
        }
    }

    fn empty_record_if_gone(&mut self, node: &NodeId) {
        self.known.unwritten.remove(node);
        let Some(peer) = self.live.get(node) else {
            return;
        };
        if self.live.phase != SyncPhase::Synced || !self.is_gone(node, peer) {
            return;
        }

        let is_outdated = match self.known.get(node) {
            // The node has restarted, and its claim is still to come.
            Some(record) if record.epoch > peer.epoch => false,
            Some(record) if !record.balancers.is_empty() => true,
            // Other nodes may not have seen the port closed.
            _ => peer.is_port_closed && self.known.current(node, peer).is_none(),
        };
        if is_outdated {
            let record = KnownNode::without_balancers(peer.epoch);
            self.known.unwritten.insert(node.clone(), record);
        }
    }

    /// Writes this node's record if it has changed, or is due for renewal.
    pub(super) fn publish_own_record(&mut self, now: MonoTime) {
        let Some(record) = self.own_record() else {
            self.known.own = None;
            return;
        };

        let own = self.known.own.as_ref();
        if own.is_some_and(|(written, renew_at)| *written == record && now < *renew_at) {
            return;
        }

        self.known.own = Some((record.clone(), now + RENEWAL_INTERVAL));
        let local_node = self.live.local_node.clone();
        self.known.unwritten.insert(local_node, record);
    }

    /// This node's record as it should be; `None` if there is nothing to write.
    fn own_record(&self) -> Option<KnownNode> {
        if self.live.phase == SyncPhase::Stopped {
            return None;
        }

        let local_node = &self.live.local_node;
        let member = self.live.get(local_node);
        // The row that a table has before the node's first start has no epoch.
        let Some(member) = member.filter(|member| member.epoch > 0) else {
            // The node has the tag `ONLOOKER`, and may have had balancers before.
            let stored = self.known.get(local_node)?;
            let had_balancers = !stored.balancers.is_empty();
            return had_balancers.then(|| KnownNode::without_balancers(stored.epoch));
        };

        let own_report = self.progress.own(NODE_REPORT_KEY);
        Some(KnownNode {
            epoch: member.epoch,
            balancers: self.local_inputs.balancer_names(),
            zone: member.zone.clone(),
            pools: own_report.and_then(|report| report.value.pools.clone()),
        })
    }

    /// Handles a change of this node's record in the store, which `writer` has made.
    fn restore_own_record(&mut self, writer: &NodeId, now: MonoTime) {
        let local_node = &self.live.local_node;
        let stored_epoch = self.known.get(local_node).map(|record| record.epoch);

        if let Some((written, renew_at)) = &mut self.known.own {
            let is_from_this_run = writer == local_node && stored_epoch == Some(written.epoch);
            if !is_from_this_run {
                *renew_at = (*renew_at).min(now + RESTORE_DELAY);
            }
        }

        self.publish_own_record(now);
    }
}
