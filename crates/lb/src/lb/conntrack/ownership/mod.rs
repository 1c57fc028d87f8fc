//! Decides which node owns each flow. The highest claim wins, by generation, then rendezvous rank,
//! then node id, so concurrent claims converge.
//!
//! A *claim* is a node's record of a flow. A *lease* lets the owner count a flow's packets without
//! the table's lock.

mod backend_counts;
mod entry;
mod local;
mod packets;
mod records;
mod scan;
mod takeover;
mod withdrawn;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use phalanx_proto::{
    NodeId,
    types::state::{Options, StateChange, StateType},
    util::small_map::SmallMap,
};

use self::backend_counts::FlowsByBackend;
use self::entry::{FlowEntry, LocalClaim, RevokedLease, ShareState};
use self::scan::Scan;
use self::withdrawn::WithdrawnClaims;
use super::leases::FlowLeases;
use super::work::{FLOWS_PER_PAGE, FlowTask, WorkQueue};
use super::{ConntrackRules, ConntrackStats, FlowKey, FlowView, Handover, shards::Shards};
use crate::lb::live_nodes::{LiveNode, LiveNodes, MonoTime};
use crate::lb::registers::{TableWrite, UnreadableValues};
use crate::lb::table::{Changes, FeedInput, TableLogic};

/// A claim whose flow has had packets is written again this number of times per time to live.
const REFRESHES_PER_TTL: u32 = 3;

pub(crate) type HandoverSink = Box<dyn FnMut(Vec<(FlowKey, Handover)>) + Send + Sync>;

pub struct Flows {
    rules: ConntrackRules,
    live: Arc<LiveNodes>,
    entries: Shards<FlowEntry>,
    pub(super) leases: Arc<FlowLeases>,
    backends: FlowsByBackend,
    scan: Scan,
    /// The number of flows that each other node claims.
    claim_counts: SmallMap<NodeId, usize>,
    work: WorkQueue,
    withdrawn: WithdrawnClaims,
    /// Whether a store has been attached, which confirms this node's writes.
    has_store: bool,
    /// The number of the current full read.
    read_number: u32,
    /// The time at which each live node was last seen to take over an orphaned flow.
    successors: SmallMap<NodeId, MonoTime>,
    handovers: Vec<(FlowKey, Handover)>,
    sink: HandoverSink,
    /// The running counts; `stats` adds those that follow from other state.
    pub(crate) counts: ConntrackStats,
    unreadable: UnreadableValues,
}

impl Flows {
    pub fn new(rules: ConntrackRules, local_node: NodeId, sink: HandoverSink) -> Self {
        let salt = 0; // until `with_salt` replaces it
        Self {
            rules,
            live: Arc::new(LiveNodes::alone(local_node)),
            entries: Shards::new(salt),
            leases: FlowLeases::new(salt).into(),
            backends: FlowsByBackend::default(),
            scan: Scan::default(),
            claim_counts: SmallMap::new(),
            work: WorkQueue::default(),
            withdrawn: WithdrawnClaims::default(),
            has_store: false,
            read_number: 0,
            successors: SmallMap::new(),
            handovers: Vec::new(),
            sink,
            counts: ConntrackStats::default(),
            unreadable: UnreadableValues::default(),
        }
    }

    /// Makes the distribution over shards unpredictable.
    pub(super) fn with_salt(self, salt: u64) -> Self {
        Self {
            entries: Shards::new(salt),
            leases: FlowLeases::new(salt).into(),
            ..self
        }
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn stats(&self) -> ConntrackStats {
        let shadows = self.len().saturating_sub(self.counts.own);
        ConntrackStats {
            shadows,
            unreadable: self.unreadable.count,
            ..self.counts
        }
    }

    /// The number of all nodes' flows to a backend.
    pub(crate) fn count(&self, backend: SocketAddr) -> usize {
        self.backends.get(backend)
    }

    pub fn view(&self, key: &FlowKey) -> Option<FlowView> {
        let entry = self.entries.get(key)?;
        self.entry_view(key, entry)
    }

    /// The flows of one of the `SHARDS`.
    pub(super) fn shard_views(&self, index: usize) -> Vec<(FlowKey, FlowView)> {
        let mut views = Vec::new();
        for (key, entry) in self.entries.shard(index) {
            let key = key.unpacked();
            if let Some(view) = self.entry_view(&key, entry) {
                views.push((key, view));
            }
        }
        views
    }

    fn entry_view(&self, key: &FlowKey, entry: &FlowEntry) -> Option<FlowView> {
        let mut view = entry.view(key, &self.live)?;
        if entry.has_lease()
            && let Some(lease) = self.leases.get(key)
        {
            lease.add_to(&mut view.flow);
        }
        Some(view)
    }

    fn local_claim(&self, key: &FlowKey) -> Option<LocalClaim> {
        let entry = self.entries.get(key)?;
        entry.own.as_deref().copied()
    }

    fn local_claim_mut(&mut self, key: &FlowKey) -> Option<&mut LocalClaim> {
        let entry = self.entries.get_mut(key)?;
        entry.own.as_deref_mut()
    }

    /// The write for a key from the queue: this node's claim or, if it has none any more, the
    /// removal of its record. Returns `None` if the key was queued twice, and is written already.
    fn take_write(&mut self, key: &FlowKey, now: MonoTime) -> Option<TableWrite> {
        // A write without a value removes the record.
        let mut value = None;
        if let Some(own) = self.local_claim(key) {
            let is_queued = matches!(own.sharing, ShareState::Queued { .. });
            if !is_queued {
                return None;
            }

            // Revoking the lease adds the packets that it has counted to the claim.
            let lease = self.revoke_lease(key);

            let own = self.local_claim_mut(key)?;
            own.sharing = ShareState::Written(now.into());

            let entry = self.entries.get(key)?;
            let claim = entry.claim_by(&self.live.local_node)?;
            value = claim.to_value().ok();

            let had_lease = lease != RevokedLease::Absent;
            if had_lease {
                self.grant_lease(key, now);
            }
        }

        self.counts.written += 1;
        Some(TableWrite {
            state_type: StateType::CONNTRACK,
            key: key.to_key(),
            value,
            options: Options {
                ttl: Some(self.rules.ttl),
                urgent: false,
            },
            version: None,
        })
    }

    fn apply_record(
        &mut self,
        change: &StateChange,
        now: MonoTime,
        changes: &mut Changes<FlowView>,
    ) {
        let Some(record) = change.record() else {
            return;
        };
        if matches!(change, StateChange::Put { .. }) {
            self.apply_put(record, now, changes);
            return;
        }

        let Some(key) = FlowKey::from_key(&record.key) else {
            return;
        };

        let node = &record.source_node;
        let has_expired = matches!(change, StateChange::Expired { .. });
        if *node == self.live.local_node {
            self.on_own_record_ended(&key, has_expired, now, changes);
        } else if has_expired {
            self.retain_expired(&key, node, now);
            self.take_over_if_needed(&key, now, changes);
            self.resolve_owner(&key, now, changes);
        } else {
            self.drop_claim(&key, node, now, changes);
        }
    }

    fn apply_members(
        &mut self,
        live: Arc<LiveNodes>,
        now: MonoTime,
        changes: &mut Changes<FlowView>,
    ) {
        let old = std::mem::replace(&mut self.live, live);
        self.successors
            .retain(|node, _| self.live.get(node).is_some_and(LiveNode::is_present));

        // Only a change of a node that has claims can give a flow another owner.
        let changed_nodes: Vec<_> = self
            .claim_counts
            .keys()
            .filter(|node| availability(&old, node) != availability(&self.live, node))
            .cloned()
            .collect();
        if !changed_nodes.is_empty() {
            self.begin_scan(now);
            self.scan.changed_nodes.extend(changed_nodes);
            self.process_page(now, changes); // a small table is finished immediately
        }
    }

    fn begin_full_read(&mut self, is_new_store: bool, now: MonoTime) {
        self.has_store = true;

        // Removals that are not written yet must still hide the older records.
        let unwritten: BTreeSet<_> = self.work.unwritten().copied().collect();
        self.withdrawn.retain(|key| unwritten.contains(key));

        self.read_number = self.read_number.wrapping_add(1);
        self.scan.drops_stale_claims = false; // until this read ends
        if !is_new_store {
            return;
        }

        // A new store has none of this node's records, so they are written again.
        for (_, entry) in self.entries.iter_mut() {
            if let Some(own) = &mut entry.own
                && !own.is_resumed()
            {
                own.mark_record_lost();
            }
        }
        self.begin_scan(now);
        self.scan.rewrites_own_claims = true;
    }
}

/// The properties of a node that decide whether its flows pass to another.
#[derive(PartialEq)]
struct Availability {
    is_present: bool,
    may_be_alive: bool,
}

/// Returns a node's availability, or `None` if the node is unknown.
fn availability(live: &LiveNodes, node: &NodeId) -> Option<Availability> {
    let peer = live.get(node)?;
    Some(Availability {
        is_present: peer.is_present(),
        may_be_alive: peer.may_be_alive(),
    })
}

impl TableLogic for Flows {
    type View = FlowView;

    const TYPES: &[StateType] = &[StateType::CONNTRACK];

    fn handle(&mut self, input: &FeedInput<'_>, now: MonoTime, changes: &mut Changes<FlowView>) {
        match *input {
            FeedInput::Record(change, _) => self.apply_record(change, now, changes),
            FeedInput::Members(_, live) => self.apply_members(Arc::clone(live), now, changes),
            FeedInput::BeginReading {
                is_new: is_new_store,
                ..
            } => self.begin_full_read(is_new_store, now),
            FeedInput::EndReading(_) => {
                self.begin_scan(now);
                self.scan.drops_stale_claims = true;
                self.process_page(now, changes);
            }
            FeedInput::Timeout => {
                self.withdrawn.expire(self.rules.ttl, now);
                self.process_page(now, changes);
                self.run_due_reviews(now, changes);
                self.work.release_batches(now);
                self.publish_handovers();
            }
            FeedInput::Synced | FeedInput::Restored => {}
        }
    }

    fn next_timeout(&self) -> Option<MonoTime> {
        let review_at = self.work.next_due_at(FlowTask::Review);
        let batch_at = self.work.next_due_at(FlowTask::Batch);
        let scan_at = self.scan.due_at();

        [review_at, batch_at, scan_at].into_iter().flatten().min()
    }

    fn has_writes(&self) -> bool {
        self.work.next_due_at(FlowTask::TableWrite).is_some()
    }

    fn take_writes(&mut self, now: MonoTime) -> Vec<TableWrite> {
        let mut writes = Vec::new();
        for _ in 0..FLOWS_PER_PAGE {
            let Some((_, key)) = self.work.pop(FlowTask::TableWrite, now) else {
                break;
            };
            if let Some(write) = self.take_write(&key, now) {
                writes.push(write);
            }
        }
        writes
    }

    fn requeue_write(&mut self, write: &TableWrite) {
        let Some(key) = FlowKey::from_key(&write.key) else {
            return;
        };

        if let Some(own) = self.local_claim_mut(&key) {
            own.mark_queued();
        }

        let immediately = MonoTime::ZERO;
        self.work.push(FlowTask::TableWrite, immediately, key);
    }

    fn unreadable(&self) -> u64 {
        self.unreadable.count
    }
}
