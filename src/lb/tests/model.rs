//! A model cluster whose replicas lose, reorder and repeat records, die and return, with a minimal
//! form of the store's merge.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use crate::{
    NodeId, StateChange, StateType, SyncableState, Value,
    lb::{
        live_nodes::{Live, LiveNode, Liveness, Moment, Sight},
        table::{Changes, TableLogic},
        tests::TableInputs as _,
    },
    util::small_map::SmallMap,
};

/// A register's name; includes the node only for per-node types.
type Name = (StateType, String, Option<NodeId>);

/// A register's contents; `None` is a tombstone.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ModelWrite {
    name: Name,
    source: NodeId,
    epoch: u64,
    version: u64,
    value: Option<Value>,
}

impl ModelWrite {
    fn wins(&self, stored: &Self) -> bool {
        if self.name.2.is_some() {
            return (self.epoch, self.version) > (stored.epoch, stored.version);
        }
        let rank = |record: &Self| {
            let value = record.value.clone().unwrap_or_default();
            (
                record.version,
                record.source.clone(),
                record.value.is_none(),
                value,
            )
        };
        rank(self) > rank(stored)
    }

    fn state(&self) -> SyncableState {
        let (state_type, key, _) = self.name.clone();
        let value = self.value.clone().unwrap_or_default();
        let at = std::time::SystemTime::UNIX_EPOCH + Duration::from_secs(self.version);
        let source = self.source.clone();
        SyncableState {
            timestamp: at,
            ..SyncableState::new(state_type, key, value, self.version, source)
        }
    }
}

pub(super) struct ModelNode<H> {
    pub(super) id: NodeId,
    epoch: u64,
    clock: u64,
    stored: BTreeMap<Name, ModelWrite>,
    /// How it sees every node that it has heard of.
    peers: SmallMap<NodeId, LiveNode>,
    pub(super) logic: H,
    /// The records that the node has written.
    sent: Vec<ModelWrite>,
}

pub(super) struct ModelCluster<H: TableLogic> {
    pub(super) nodes: Vec<ModelNode<H>>,
    make: Box<dyn Fn(NodeId) -> H>,
    pub(super) now: Moment,
    /// The nodes that are down or cut off.
    away: BTreeSet<usize>,
    /// Whether a node that is cut off suspects isolation, as the core does, or declares all others
    /// dead.
    pub(super) isolates: bool,
}

pub(super) fn id(number: usize) -> NodeId {
    NodeId::new(format!("n{number}")).unwrap()
}

impl<H: TableLogic> ModelNode<H> {
    fn merge(&mut self, record: &ModelWrite, now: Moment) {
        self.clock = self.clock.max(record.version);
        if self
            .stored
            .get(&record.name)
            .is_some_and(|stored| !record.wins(stored))
        {
            return;
        }
        let old = self.stored.insert(record.name.clone(), record.clone());
        let old = old.filter(|old| old.value.is_some()).map(|old| old.state());
        let change = match (record.value.is_some(), old) {
            (true, old) => StateChange::Put {
                new: record.state(),
                old,
            },
            (false, Some(old)) => StateChange::Removed { old },
            (false, None) => return,
        };
        self.logic
            .on_change(&change, record.epoch, now, &mut Changes::new(true));
    }

    /// Sees these nodes live, each in that epoch, and all others dead for long.
    fn set_live(&mut self, live: &BTreeMap<NodeId, u64>, now: Moment) {
        for peer in self.peers.values_mut() {
            peer.liveness = Liveness::Dead;
        }
        for (node, epoch) in live {
            self.peers.insert(
                node.clone(),
                LiveNode {
                    epoch: *epoch,
                    ..LiveNode::alive(None)
                },
            );
        }
        let live = Live {
            me: self.id.clone(),
            nodes: self.peers.clone(),
            sight: Sight::Whole,
        };
        self.logic
            .set_live(Arc::new(live), now, &mut Changes::new(true));
    }

    /// Lets the table do what is due, and writes what it wants written.
    pub(super) fn settle(&mut self, now: Moment) {
        self.logic.handle_timeout(now, &mut Changes::new(true));
        for write in self.logic.take_writes(now) {
            let per_node = write.state_type.is_per_node();
            self.write(write.state_type, write.key, write.value, per_node, now);
        }
    }

    fn write(
        &mut self,
        of: StateType,
        key: String,
        value: Option<Value>,
        per_node: bool,
        now: Moment,
    ) -> ModelWrite {
        self.clock += 1;
        let name = (of, key, per_node.then(|| self.id.clone()));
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

    /// Writes past the table, as `Drains` does with its orders, or a rogue with anything.
    pub(super) fn write_by_hand(
        &mut self,
        of: StateType,
        key: &str,
        value: Option<Value>,
        now: Moment,
    ) -> SyncableState {
        let per_node = of.is_per_node();
        self.write(of, key.into(), value, per_node, now).state()
    }
}

impl<H: TableLogic> ModelCluster<H> {
    pub(super) fn new(count: usize, make: impl Fn(NodeId) -> H + 'static) -> Self {
        let node = |number: usize| ModelNode {
            id: id(number),
            epoch: 1,
            clock: 0,
            stored: BTreeMap::new(),
            peers: SmallMap::new(),
            logic: make(id(number)),
            sent: Vec::new(),
        };
        let nodes = (0..count).map(node).collect();
        let mut cluster = Self {
            nodes,
            make: Box::new(make),
            now: Moment::ZERO,
            away: BTreeSet::new(),
            isolates: false,
        };
        let now = cluster.now;
        cluster
            .nodes
            .iter_mut()
            .for_each(|node| node.logic.begin_reading(true, now));
        cluster
            .nodes
            .iter_mut()
            .for_each(|node| node.logic.end_reading(now, &mut Changes::new(true)));
        cluster.update_members();
        cluster
    }

    /// Everybody sees who is there: those that are away see themselves only.
    fn update_members(&mut self) {
        let epoch = |node: &ModelNode<H>| (node.id.clone(), node.epoch);
        let present: BTreeMap<_, _> = self
            .nodes
            .iter()
            .enumerate()
            .filter(|(at, _)| !self.away.contains(at))
            .map(|(_, node)| epoch(node))
            .collect();
        for (at, node) in self.nodes.iter_mut().enumerate() {
            let live = if self.away.contains(&at) && self.isolates {
                continue;
            } else if self.away.contains(&at) {
                BTreeMap::from([(node.id.clone(), node.epoch)])
            } else {
                present.clone()
            };
            node.set_live(&live, self.now);
        }
    }

    /// A node is cut off: the others take it for dead.
    pub(super) fn cut(&mut self, at: usize) {
        self.cut_all(&BTreeSet::from([at]));
    }

    pub(super) fn cut_all(&mut self, nodes: &BTreeSet<usize>) {
        self.away.extend(nodes);
        self.update_members();
    }

    pub(super) fn heal(&mut self, at: usize) {
        self.away.remove(&at);
        self.update_members();
    }

    /// Restarts a node with an empty store.
    pub(super) fn restart(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        node.epoch += 1;
        node.stored.clear();
        node.sent.clear();
        node.peers.clear();
        node.logic = (self.make)(node.id.clone());
        node.logic.begin_reading(true, self.now);
        node.logic.end_reading(self.now, &mut Changes::new(true));
        self.away.remove(&at);
        self.update_members();
    }

    /// Some record of one node reaches another, again or for the first time, in any order.
    pub(super) fn deliver(&mut self, from: usize, to: usize, which: usize) {
        if self.away.contains(&from) || self.away.contains(&to) {
            return;
        }
        let sent = &self.nodes[from].sent;
        if let Some(record) = sent.get(which % sent.len().max(1)).cloned() {
            self.nodes[to].merge(&record, self.now);
            self.nodes[to].settle(self.now);
        }
    }

    /// Time passes.
    pub(super) fn pass(&mut self, span: Duration) {
        self.now += span;
        let now = self.now;
        self.nodes.iter_mut().for_each(|node| node.settle(now));
    }

    /// Exchanges all records among present nodes until nothing has changed for longer than any
    /// takeover delay.
    pub(super) fn repair(&mut self) {
        let mut calm = 0;
        while calm < 24 {
            let before: Vec<_> = self.nodes.iter().map(|node| node.stored.clone()).collect();
            for from in (0..self.nodes.len()).filter(|at| !self.away.contains(at)) {
                let records: Vec<_> = self.nodes[from].stored.values().cloned().collect();
                for to in (0..self.nodes.len()).filter(|at| !self.away.contains(at)) {
                    for record in &records {
                        self.nodes[to].merge(record, self.now);
                    }
                }
            }
            self.pass(Duration::from_millis(500));
            let same = self.nodes.iter().map(|node| &node.stored).eq(&before);
            calm = if same { calm + 1 } else { 0 };
        }
    }
}
