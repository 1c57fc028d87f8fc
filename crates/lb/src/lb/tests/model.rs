//! A model cluster whose replicas lose, reorder and repeat records, die and return, with a minimal
//! form of the store's merge.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use phalanx_proto::{
    NodeId,
    types::state::{StateChange, StateType, SyncableState, Value},
    util::small_map::SmallMap,
};

use crate::lb::{
    live_nodes::{LiveNode, LiveNodes, Liveness, MonoTime, SyncPhase},
    table::{Changes, TableLogic},
    tests::TableInputs as _,
};

/// The tables compute their changes, as they do for a subscriber.
const IS_COLLECTING: bool = true;
/// A node of the model always starts with an empty store.
const IS_NEW_STORE: bool = true;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RegisterName {
    state_type: StateType,
    key: String,
    /// Present only for per-node types.
    node: Option<NodeId>,
}

/// The order of the records of a register that all nodes share: by version, then by source. On a
/// tie a tombstone wins, and then the greater value.
#[derive(PartialEq, PartialOrd)]
struct WriteRank<'a> {
    version: u64,
    source: &'a NodeId,
    is_tombstone: bool,
    value: Value,
}

/// A register's contents; `None` is a tombstone.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ModelWrite {
    name: RegisterName,
    source: NodeId,
    epoch: u64,
    version: u64,
    value: Option<Value>,
}

impl ModelWrite {
    fn wins_against(&self, stored: &Self) -> bool {
        let is_per_node = self.name.node.is_some();
        if is_per_node {
            // The later epoch wins, and within an epoch the later version.
            return (self.epoch, self.version) > (stored.epoch, stored.version);
        }
        self.rank() > stored.rank()
    }

    fn rank(&self) -> WriteRank<'_> {
        WriteRank {
            version: self.version,
            source: &self.source,
            is_tombstone: self.value.is_none(),
            value: self.value.clone().unwrap_or_default(),
        }
    }

    fn to_record(&self) -> SyncableState {
        let RegisterName {
            state_type, key, ..
        } = self.name.clone();
        let value = self.value.clone().unwrap_or_default();
        let timestamp = std::time::SystemTime::UNIX_EPOCH + Duration::from_secs(self.version);
        let source = self.source.clone();

        let mut record = SyncableState::new(state_type, key, value, self.version, source);
        record.timestamp = timestamp;
        record
    }
}

pub(super) struct ModelNode<L> {
    pub(super) id: NodeId,
    epoch: u64,
    clock: u64,
    stored: BTreeMap<RegisterName, ModelWrite>,
    /// The node's view of every node that it has heard of.
    peers: SmallMap<NodeId, LiveNode>,
    pub(super) logic: L,
    /// The records that the node has written.
    sent: Vec<ModelWrite>,
}

pub(super) struct ModelCluster<L: TableLogic> {
    pub(super) nodes: Vec<ModelNode<L>>,
    new_logic: Box<dyn Fn(NodeId) -> L>,
    pub(super) now: MonoTime,
    /// The nodes that are down or isolated.
    absent: BTreeSet<usize>,
    /// Whether an isolated node suspects its isolation, as the core does, or declares all others
    /// dead.
    pub(super) detects_isolation: bool,
}

pub(super) fn id(number: usize) -> NodeId {
    NodeId::new(format!("n{number}")).unwrap()
}

impl<L: TableLogic> ModelNode<L> {
    fn new(id: NodeId, logic: L) -> Self {
        Self {
            id,
            epoch: 1,
            clock: 0,
            stored: BTreeMap::new(),
            peers: SmallMap::new(),
            logic,
            sent: Vec::new(),
        }
    }

    fn merge(&mut self, record: &ModelWrite, now: MonoTime) {
        self.clock = self.clock.max(record.version);
        let stored = self.stored.get(&record.name);
        if stored.is_some_and(|stored| !record.wins_against(stored)) {
            return;
        }

        let replaced = self.stored.insert(record.name.clone(), record.clone());
        let old = match replaced {
            Some(replaced) if replaced.value.is_some() => Some(replaced.to_record()),
            _ => None, // there was no record, or only a tombstone
        };

        let change = if record.value.is_some() {
            let new = record.to_record();
            StateChange::Put { new, old }
        } else if let Some(old) = old {
            StateChange::Removed { old }
        } else {
            return;
        };

        self.logic
            .on_change(&change, record.epoch, now, &mut Changes::new(IS_COLLECTING));
    }

    /// Marks these nodes as alive, each in the given epoch, and all others as long dead.
    fn set_live(&mut self, live: &BTreeMap<NodeId, u64>, now: MonoTime) {
        for peer in self.peers.values_mut() {
            peer.liveness = Liveness::Dead;
        }
        for (node, epoch) in live {
            let peer = LiveNode {
                epoch: *epoch,
                ..LiveNode::alive(None)
            };
            self.peers.insert(node.clone(), peer);
        }

        let live = LiveNodes {
            local_node: self.id.clone(),
            nodes: self.peers.clone(),
            phase: SyncPhase::Synced,
        };
        self.logic.set_members_at(Arc::new(live), now);
    }

    /// Runs the table's timers, and performs its writes.
    pub(super) fn run_timers(&mut self, now: MonoTime) {
        self.logic
            .handle_timeout(now, &mut Changes::new(IS_COLLECTING));
        for write in self.logic.take_writes(now) {
            self.write(write.state_type, write.key, write.value, now);
        }
    }

    fn write(
        &mut self,
        state_type: StateType,
        key: String,
        value: Option<Value>,
        now: MonoTime,
    ) -> ModelWrite {
        self.clock += 1;

        let node = if state_type.is_per_node() {
            Some(self.id.clone())
        } else {
            None
        };
        let name = RegisterName {
            state_type,
            key,
            node,
        };
        let record = ModelWrite {
            name,
            source: self.id.clone(),
            epoch: self.epoch,
            version: self.clock,
            value,
        };

        self.merge(&record, now);
        self.sent.push(record.clone());
        record
    }

    /// Writes to the store without the table, as `Drains` does with its orders, or a faulty peer
    /// with any record.
    pub(super) fn write_directly(
        &mut self,
        state_type: StateType,
        key: &str,
        value: Option<Value>,
        now: MonoTime,
    ) -> SyncableState {
        let write = self.write(state_type, key.into(), value, now);
        write.to_record()
    }
}

impl<L: TableLogic> ModelCluster<L> {
    pub(super) fn new(count: usize, new_logic: impl Fn(NodeId) -> L + 'static) -> Self {
        let nodes = (0..count)
            .map(|number| ModelNode::new(id(number), new_logic(id(number))))
            .collect();
        let mut cluster = Self {
            nodes,
            new_logic: Box::new(new_logic),
            now: MonoTime::ZERO,
            absent: BTreeSet::new(),
            detects_isolation: false,
        };

        let now = cluster.now;
        for node in &mut cluster.nodes {
            node.logic.begin_reading(IS_NEW_STORE, now);
            node.logic
                .end_reading(now, &mut Changes::new(IS_COLLECTING));
        }

        cluster.update_members();
        cluster
    }

    /// Gives each node its view of the members. An absent node sees only itself, or keeps its view
    /// if it detects the isolation.
    fn update_members(&mut self) {
        let mut present = BTreeMap::new();
        for index in self.present_nodes() {
            let node = &self.nodes[index];
            present.insert(node.id.clone(), node.epoch);
        }

        for (index, node) in self.nodes.iter_mut().enumerate() {
            if !self.absent.contains(&index) {
                node.set_live(&present, self.now);
            } else if !self.detects_isolation {
                let alone = BTreeMap::from([(node.id.clone(), node.epoch)]);
                node.set_live(&alone, self.now);
            }
        }
    }

    fn present_nodes(&self) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|index| !self.absent.contains(index))
            .collect()
    }

    /// Isolates a node, so that the others declare it dead.
    pub(super) fn isolate(&mut self, index: usize) {
        self.isolate_all(&BTreeSet::from([index]));
    }

    pub(super) fn isolate_all(&mut self, nodes: &BTreeSet<usize>) {
        self.absent.extend(nodes);
        self.update_members();
    }

    pub(super) fn heal(&mut self, index: usize) {
        self.absent.remove(&index);
        self.update_members();
    }

    /// Restarts a node with an empty store.
    pub(super) fn restart(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        node.epoch += 1;
        node.stored.clear();
        node.sent.clear();
        node.peers.clear();

        node.logic = (self.new_logic)(node.id.clone());
        node.logic.begin_reading(IS_NEW_STORE, self.now);
        node.logic
            .end_reading(self.now, &mut Changes::new(IS_COLLECTING));

        self.absent.remove(&index);
        self.update_members();
    }

    /// Delivers one of a node's records to another node, possibly again or out of order.
    pub(super) fn deliver(&mut self, from: usize, to: usize, index: usize) {
        if self.absent.contains(&from) || self.absent.contains(&to) {
            return;
        }

        let sent = &self.nodes[from].sent;
        if sent.is_empty() {
            return;
        }

        let record = sent[index % sent.len()].clone();
        self.nodes[to].merge(&record, self.now);
        self.nodes[to].run_timers(self.now);
    }

    /// Delivers all of a node's records to another node.
    pub(super) fn deliver_all(&mut self, from: usize, to: usize) {
        for index in 0..self.nodes[from].sent.len() {
            self.deliver(from, to, index);
        }
    }

    /// Advances the time, and runs the timers of all nodes.
    pub(super) fn advance(&mut self, duration: Duration) {
        self.now += duration;
        for node in &mut self.nodes {
            node.run_timers(self.now);
        }
    }

    /// Exchanges all records among present nodes until nothing has changed for longer than any
    /// takeover delay.
    pub(super) fn repair(&mut self) {
        const ROUND_INTERVAL: Duration = Duration::from_millis(500);
        const STABLE_ROUNDS_MIN: u32 = 24;

        let mut stable_rounds = 0;
        while stable_rounds < STABLE_ROUNDS_MIN {
            let before: Vec<_> = self.nodes.iter().map(|node| node.stored.clone()).collect();
            self.exchange_records();
            self.advance(ROUND_INTERVAL);

            let is_unchanged = self.nodes.iter().map(|node| &node.stored).eq(&before);
            stable_rounds = if is_unchanged { stable_rounds + 1 } else { 0 };
        }
    }

    fn exchange_records(&mut self) {
        let present = self.present_nodes();
        for &from in &present {
            let records: Vec<_> = self.nodes[from].stored.values().cloned().collect();
            for &to in &present {
                for record in &records {
                    self.nodes[to].merge(record, self.now);
                }
            }
        }
    }
}
