//! The interface of a `World` for tests: starts nodes, writes as their users would, and inspects
//! their state.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use bytes::Bytes;

use crate::{
    EventKind, NodeId, NodeInfo, NodeStatus, Options, StateType, SyncableState, Value,
    dev::sim::{
        Pid, World,
        check::{self, NodeSnapshot},
        host::sealed_list,
        process::Process,
    },
};

/// A new node's seeds are the first live nodes, up to this many.
const SEEDS: usize = 3;

impl World {
    /// Starts `count` nodes; the first is the seed of the others.
    pub(crate) fn start(&mut self, count: usize) -> Vec<NodeId> {
        let known = self.seed_addresses();
        (0..count)
            .map(|_| {
                let number = self.names.len();
                let id = NodeId::new(format!("n{number:02}"))
                    .expect("a short name of letters and digits");
                let address = address_number(number);
                let seeds = match number {
                    0 => Vec::new(),
                    _ if known.is_empty() => vec![address_number(0)],
                    _ => known.clone(),
                };
                self.names.push(id.clone());
                self.start_process(id.clone(), address, seeds);
                id
            })
            .collect()
    }

    /// Starts a second process with this id at another address. The id still refers to the first.
    pub(crate) fn start_twin(&mut self, id: &NodeId) -> Pid {
        let first = self.pid_of(id);
        let [.., high, low] = self.procs.len().to_be_bytes(); // one address holds one process
        let address = ([10, 9, high, low], 7946).into();
        let seeds = self.seed_addresses();
        let duplicate = self.start_process(id.clone(), address, seeds);
        self.current.insert(id.clone(), first);
        duplicate
    }

    pub(crate) fn seed_addresses(&self) -> Vec<SocketAddr> {
        let live = self.live();
        let seeds = if live.is_empty() { &self.names } else { &live };
        seeds
            .iter()
            .take(SEEDS)
            .map(|id| self.address_of(id))
            .collect()
    }

    pub(crate) fn pid_of(&self, id: &NodeId) -> Pid {
        self.current[id]
    }

    pub(crate) fn address_of(&self, id: &NodeId) -> SocketAddr {
        self.process(id).address
    }

    /// The node's latest process.
    pub(crate) fn process(&self, id: &NodeId) -> &Process {
        &self.procs[self.pid_of(id)]
    }

    pub(crate) fn is_up(&self, id: &NodeId) -> bool {
        self.process(id).is_running()
    }

    /// Nodes that run and are not about to leave.
    pub(crate) fn live(&self) -> Vec<NodeId> {
        let is_live = |id: &&NodeId| self.is_up(id) && !self.process(id).leaving;
        self.names.iter().filter(is_live).cloned().collect()
    }

    pub(crate) fn info(&self, observer: &NodeId, member: &NodeId) -> Option<NodeInfo> {
        self.process(observer).core.node(member)
    }

    pub(crate) fn status(&self, observer: &NodeId, member: &NodeId) -> Option<NodeStatus> {
        Some(self.info(observer, member)?.status)
    }

    /// Whether every other live node sees `member` with this status.
    pub(crate) fn all_see(&self, member: &NodeId, status: NodeStatus) -> bool {
        self.live()
            .iter()
            .filter(|id| *id != member)
            .all(|id| self.status(id, member) == Some(status))
    }

    pub(crate) fn broadcast(
        &mut self,
        node: &NodeId,
        state_type: &StateType,
        key: &str,
        value: &str,
    ) -> SyncableState {
        let value = Value::encode(value).expect("a text can be encoded");
        self.broadcast_with(node, state_type, key, value, Options::default())
    }

    pub(crate) fn broadcast_with(
        &mut self,
        node: &NodeId,
        state_type: &StateType,
        key: &str,
        value: Value,
        options: Options,
    ) -> SyncableState {
        self.types.insert(state_type.clone());
        let pid = self.pid_of(node);
        let record = self.command(pid, |core, now| {
            core.broadcast(state_type, key, value, options, now)
        });
        let written = record.expect("a short record is accepted");
        let epoch = self.process(node).core.local_node().epoch;
        self.note_record(node, "writes", &written);
        self.checks
            .writes(pid, epoch, &written, options.ttl.is_some());
        written
    }

    /// Gives `node` an authority's revocation list, as its operator does.
    pub(crate) fn give_list(&mut self, node: &NodeId, issuer: u64, number: u64) {
        let (pid, list) = (self.pid_of(node), sealed_list(self.secret, issuer, number));
        crate::util::sync::lock(&self.authority).note_list(node, issuer, number);
        self.command(pid, |core, now| {
            let mut lists = core.lists();
            lists.retain(|list| list.issuer != issuer);
            lists.push(list);
            core.take_lists(lists, now);
        });
    }

    /// The number of the revocation list that `node` has from `issuer`.
    pub(crate) fn list_at(&self, node: &NodeId, issuer: u64) -> Option<u64> {
        let lists = self.process(node).core.lists();
        let list = lists.iter().find(|list| list.issuer == issuer)?;
        Some(u64::from_be_bytes(*list.bytes.first_chunk()?))
    }

    /// Has `node` forget a member, as its operator does.
    pub(crate) fn forget(&mut self, node: &NodeId, member: &NodeId) {
        self.checks.forgotten(member);
        let pid = self.pid_of(node);
        self.command(pid, |core, now| core.forget(member, now))
            .expect("the member is not alive");
    }

    pub(crate) fn remove(
        &mut self,
        node: &NodeId,
        state_type: &StateType,
        key: &str,
    ) -> Option<SyncableState> {
        let pid = self.pid_of(node);
        let removed = self.command(pid, |core, now| core.remove(state_type, key, now));
        let epoch = self.process(node).core.local_node().epoch;
        if let Some(removed) = &removed {
            self.note_record(node, "removes", removed);
        }
        self.checks.removes(pid, epoch, (state_type, key, node));
        removed
    }

    /// The value that a reader at `node` gets, as text.
    pub(crate) fn text(&self, node: &NodeId, state_type: &StateType, key: &str) -> Option<String> {
        self.process(node)
            .core
            .get(state_type, key)?
            .value
            .decode()
            .ok()
    }

    pub(crate) fn all_read(&self, state_type: &StateType, key: &str, text: Option<&str>) -> bool {
        self.live()
            .iter()
            .all(|node| self.text(node, state_type, key).as_deref() == text)
    }

    /// Sends arbitrary bytes over `from`'s connection.
    pub(crate) fn inject(&mut self, from: &NodeId, to: &NodeId, bytes: Bytes) {
        let pid = self.pid_of(from);
        assert!(
            self.procs[pid].conns.contains_key(to),
            "{from} has no connection to {to}"
        );
        self.send(pid, to, bytes);
    }

    /// The world times at which `observer`'s current process emitted this event for `member`.
    pub(crate) fn event_times(
        &self,
        observer: &NodeId,
        kind: EventKind,
        member: &NodeId,
    ) -> Vec<u64> {
        let events = self.process(observer).record.events.iter();
        let of_it = events
            .filter(|(_, event)| event.kind == kind && event.node_id.as_ref() == Some(member));
        of_it.map(|(at, _)| *at).collect()
    }

    /// The world times at which `observer` emitted this event for any node except `member`.
    pub(crate) fn event_times_of_others(
        &self,
        observer: &NodeId,
        kind: EventKind,
        member: &NodeId,
    ) -> Vec<u64> {
        let events = self.process(observer).record.events.iter();
        let of = events
            .filter(|(_, event)| event.kind == kind && event.node_id.as_ref() != Some(member));
        of.map(|(at, _)| *at).collect()
    }

    /// Whether any process emitted this event for `member`.
    pub(crate) fn any_emitted(&self, kind: EventKind, member: &NodeId) -> bool {
        let mut events = self.procs.iter().flat_map(|process| &process.record.events);
        events.any(|(_, event)| event.kind == kind && event.node_id.as_ref() == Some(member))
    }

    pub(crate) fn all_agree(&self) -> bool {
        self.seem_to_agree() && self.disagreement().is_none()
    }

    /// A cheap test for convergence, by hashes and statuses.
    fn seem_to_agree(&self) -> bool {
        let live = self.live();
        let Some(first) = live.first() else {
            return true;
        };
        let first = self.process(first).core.fingerprint();
        live.iter()
            .all(|id| self.process(id).core.fingerprint() == first)
            && live.iter().all(|id| self.is_right(id))
    }

    /// Runs until all nodes agree, and returns the time taken. The full comparison is expensive, so
    /// it runs at most five times a second.
    pub(crate) fn run_to_agreement(&mut self, limit: Duration) -> Duration {
        let mut next_comparison = self.now;
        self.run_until(limit, |world| {
            if world.now < next_comparison || !world.seem_to_agree() {
                return false;
            }
            next_comparison = world.now + 200_000;
            world.disagreement().is_none()
        })
    }

    /// Whether `observer` sees exactly the running nodes as alive.
    fn is_right(&self, observer: &NodeId) -> bool {
        self.names
            .iter()
            .all(|name| match self.status(observer, name) {
                Some(NodeStatus::Alive) => self.is_up(name),
                Some(_) => !self.is_up(name),
                None => !self.is_up(name) || self.process(name).leaving,
            })
    }

    /// Describes the first difference among live nodes, or between one of them and the truth.
    pub(crate) fn disagreement(&self) -> Option<String> {
        let live: BTreeSet<_> = self.live().into_iter().collect();
        let views: Vec<_> = live.iter().map(|id| self.view(id)).collect();
        check::disagreement(&views, &self.checks, &live).or_else(|| {
            let mut cores = live.iter().map(|id| (id, &self.process(id).core));
            let (first, core) = cores.next()?;
            let differs =
                |(id, other)| Some(format!("{first} and {id}: {}", core.differs_from(other)?));
            cores.find_map(differs)
        })
    }

    fn view(&self, id: &NodeId) -> NodeSnapshot {
        let core = &self.process(id).core;
        let belief = |info: NodeInfo| (info.status, info.epoch, info.incarnation);
        let members = core
            .nodes()
            .into_iter()
            .map(|(id, info)| (id, belief(info)))
            .collect();
        let mut states = BTreeMap::new();
        for state_type in &self.types {
            for record in core.states(state_type) {
                // An isolated node still shows the observations of members that it has declared
                // dead.
                if state_type.stops_counting_at_death() && core.is_isolated() {
                    let owner = core.node(&record.source_node);
                    if owner.is_none_or(|owner| owner.status == NodeStatus::Dead) {
                        continue;
                    }
                }
                if self.checks.may_differ_for_a_while(&record) && core.holds_for_a_while(&record) {
                    continue;
                }
                let owner = if state_type.is_per_node() {
                    record.source_node.clone()
                } else {
                    nobody()
                };
                let value = record.value.as_bytes().to_vec();
                states.insert(
                    (record.state_type, record.key, owner),
                    (record.version, value),
                );
            }
        }
        NodeSnapshot {
            observer: id.to_string(),
            members,
            states,
        }
    }

    /// Checks that every remote record at a live node was delivered to its provider.
    pub(crate) fn all_applied(&self) -> Result<(), String> {
        for id in self.live() {
            for record in self
                .types
                .iter()
                .flat_map(|state_type| self.process(&id).core.remote_states(state_type))
            {
                if !self.checks.was_applied(self.pid_of(&id), &record) {
                    return Err(format!(
                        "{id} stores {record:?}, which no provider received"
                    ));
                }
            }
        }
        Ok(())
    }
}

/// The owner of a shared type's registers.
fn nobody() -> NodeId {
    NodeId::new("shared").expect("a valid name")
}

pub(super) fn address_number(number: usize) -> SocketAddr {
    let [.., high, low] = (number + 1).to_be_bytes();
    ([10, 0, high, low], 7946).into()
}
