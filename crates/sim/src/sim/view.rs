//! The interface of a `World` for tests: starts nodes, writes as their users would, and inspects
//! their state.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use bytes::Bytes;
use phalanx_node::util::sync::lock;
use phalanx_proto::{
    EventKind, NodeId, NodeInfo, NodeStatus,
    internals::StateTypeInternals,
    proto::Protocol,
    types::state::{Options, StateType, SyncableState, Value},
};

use crate::sim::{
    Pid, World,
    check::{self, NodeSnapshot},
    crypto::signed_crl,
    process::Process,
};

/// The maximum number of seeds of a new node. They are the first live nodes.
const SEEDS_MAX: usize = 3;
const NODE_PORT: u16 = 7946;
/// The minimum interval between two full comparisons of all nodes.
const COMPARISON_INTERVAL_MICROS: u64 = 200_000;

impl World {
    /// Starts `count` nodes; the first is the seed of the others.
    pub(crate) fn start(&mut self, count: usize) -> Vec<NodeId> {
        let live_seeds = self.seed_addresses();

        let mut ids = Vec::with_capacity(count);
        for _ in 0..count {
            let number = self.names.len();
            let id = self.next_node_id();
            let seeds = if number == 0 {
                Vec::new()
            } else if live_seeds.is_empty() {
                vec![host_address(0)]
            } else {
                live_seeds.clone()
            };

            self.names.push(id.clone());
            self.start_process(id.clone(), host_address(number), seeds);
            ids.push(id);
        }

        ids
    }

    /// The id that `start` gives to the next node.
    pub(super) fn next_node_id(&self) -> NodeId {
        let number = self.names.len();
        NodeId::new(format!("n{number:02}")).expect("a short name of letters and digits")
    }

    /// Starts a second process with this id at another address. The id still refers to the first.
    pub(crate) fn start_duplicate(&mut self, id: &NodeId) -> Pid {
        let first = self.pid_of(id);
        // The address derives from the process's index, so that no other process has it.
        let [.., high, low] = self.procs.len().to_be_bytes();
        let address = ([10, 9, high, low], NODE_PORT).into();
        let seeds = self.seed_addresses();

        let duplicate = self.start_process(id.clone(), address, seeds);
        self.current_pids.insert(id.clone(), first);
        duplicate
    }

    pub(crate) fn seed_addresses(&self) -> Vec<SocketAddr> {
        let live = self.live();
        let seeds = if live.is_empty() { &self.names } else { &live };
        seeds
            .iter()
            .take(SEEDS_MAX)
            .map(|id| self.address_of(id))
            .collect()
    }

    pub(crate) fn pid_of(&self, id: &NodeId) -> Pid {
        self.current_pids[id]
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
        let value = Value::encode(value).expect("a string can be encoded");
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
        let record = record.expect("a short record is accepted");

        let epoch = self.process(node).core.local_node().epoch;
        let expires = options.ttl.is_some();
        self.trace_record(node, "writes", &record);
        self.checks.on_write(pid, epoch, &record, expires);

        record
    }

    /// Installs an authority's certificate revocation list (CRL) at `node`, as its operator does.
    pub(crate) fn install_crl(&mut self, node: &NodeId, issuer: u64, number: u64) {
        let pid = self.pid_of(node);
        let crl = signed_crl(self.secret, issuer, number);
        lock(&self.authority).on_crl_installed(node, issuer, number);

        self.command(pid, |core, now| {
            let mut crls = core.lists();
            crls.retain(|crl| crl.issuer != issuer);
            crls.push(crl);
            core.set_lists(crls, now);
        });
    }

    /// The number of the CRL that `node` has from `issuer`.
    pub(crate) fn crl_number_at(&self, node: &NodeId, issuer: u64) -> Option<u64> {
        let crls = self.process(node).core.lists();
        let crl = crls.iter().find(|crl| crl.issuer == issuer)?;
        let number_bytes = crl.bytes.first_chunk()?;
        Some(u64::from_be_bytes(*number_bytes))
    }

    /// Makes `node` forget a member, as its operator does.
    pub(crate) fn forget(&mut self, node: &NodeId, member: &NodeId) {
        self.checks.on_forget(member);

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
            self.trace_record(node, "removes", removed);
        }
        self.checks.on_remove(pid, epoch, (state_type, key, node));

        removed
    }

    /// The value that a reader at `node` gets, as a string.
    pub(crate) fn text(&self, node: &NodeId, state_type: &StateType, key: &str) -> Option<String> {
        let record = self.process(node).core.get(state_type, key)?;
        record.value.decode().ok()
    }

    /// Whether every live node reads `text` at this key.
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
        self.event_times_where(observer, kind, |node| node == Some(member))
    }

    /// The world times at which `observer` emitted this event for any node except `member`.
    pub(crate) fn event_times_of_others(
        &self,
        observer: &NodeId,
        kind: EventKind,
        member: &NodeId,
    ) -> Vec<u64> {
        self.event_times_where(observer, kind, |node| node != Some(member))
    }

    fn event_times_where(
        &self,
        observer: &NodeId,
        kind: EventKind,
        matches_node: impl Fn(Option<&NodeId>) -> bool,
    ) -> Vec<u64> {
        let events = &self.process(observer).outputs.events;
        events
            .iter()
            .filter(|(_, event)| event.kind == kind && matches_node(event.node_id.as_ref()))
            .map(|(time, _)| *time)
            .collect()
    }

    /// Whether any process emitted this event for `member`.
    pub(crate) fn any_emitted(&self, kind: EventKind, member: &NodeId) -> bool {
        let processes = self.procs.iter();
        let mut events = processes.flat_map(|process| &process.outputs.events);
        events.any(|(_, event)| event.kind == kind && event.node_id.as_ref() == Some(member))
    }

    pub(crate) fn all_agree(&self) -> bool {
        self.have_same_hashes_and_statuses() && self.disagreement().is_none()
    }

    /// A cheap test for convergence, by hashes and statuses.
    fn have_same_hashes_and_statuses(&self) -> bool {
        let live = self.live();
        let Some(first) = live.first() else {
            return true;
        };

        let fingerprint = self.process(first).core.fingerprint();
        let has_same_fingerprint = |id| self.process(id).core.fingerprint() == fingerprint;
        if !live.iter().all(has_same_fingerprint) {
            return false;
        }

        live.iter().all(|id| self.has_correct_statuses(id))
    }

    /// Runs until all nodes agree, and returns the time taken. The full comparison is expensive, so
    /// it runs at most five times a second.
    pub(crate) fn run_to_agreement(&mut self, limit: Duration) -> Duration {
        let mut next_comparison = self.now;
        self.run_until(limit, |world| {
            if world.now < next_comparison || !world.have_same_hashes_and_statuses() {
                return false;
            }

            next_comparison = world.now + COMPARISON_INTERVAL_MICROS;
            world.disagreement().is_none()
        })
    }

    /// Whether `observer` sees exactly the running nodes as alive.
    fn has_correct_statuses(&self, observer: &NodeId) -> bool {
        self.names.iter().all(|member| {
            let is_up = self.is_up(member);
            match self.status(observer, member) {
                Some(NodeStatus::Alive) => is_up,
                Some(_) => !is_up,
                // The observer may not know a member that is down or leaving.
                None => !is_up || self.process(member).leaving,
            }
        })
    }

    /// Describes the first difference among live nodes, or between one of them and what really
    /// happened.
    pub(crate) fn disagreement(&self) -> Option<String> {
        let live: BTreeSet<_> = self.live().into_iter().collect();
        let snapshots: Vec<_> = live.iter().map(|id| self.snapshot(id)).collect();

        if let Some(disagreement) = check::disagreement(&snapshots, &self.checks, &live) {
            return Some(disagreement);
        }

        self.core_difference(&live)
    }

    /// Describes the first difference between the internal states of these nodes' cores.
    fn core_difference(&self, nodes: &BTreeSet<NodeId>) -> Option<String> {
        let first = nodes.first()?;
        let first_core = &self.process(first).core;

        nodes.iter().skip(1).find_map(|id| {
            let difference = first_core.describe_difference(&self.process(id).core)?;
            Some(format!("{first} and {id}: {difference}"))
        })
    }

    fn snapshot(&self, id: &NodeId) -> NodeSnapshot {
        let core = &self.process(id).core;
        let mut members = BTreeMap::new();
        for (member, info) in core.nodes() {
            members.insert(member, (info.status, info.epoch, info.incarnation));
        }

        let mut states = BTreeMap::new();
        for state_type in &self.types {
            for record in core.states(state_type) {
                if self.may_differ(core, &record) {
                    continue;
                }

                let owner = if state_type.is_per_node() {
                    record.source_node.clone()
                } else {
                    shared_owner()
                };
                let record_key = (record.state_type, record.key, owner);
                let value = record.value.as_bytes().to_vec();
                states.insert(record_key, (record.version, value));
            }
        }

        NodeSnapshot {
            observer: id.to_string(),
            members,
            states,
        }
    }

    /// Whether converged nodes may still disagree on a record that `core` stores.
    fn may_differ(&self, core: &Protocol, record: &SyncableState) -> bool {
        // An isolated node still returns the records of members that it has declared dead, even in
        // types whose records stop counting at their writer's death.
        if record.state_type.stops_counting_at_death() && core.is_isolated() {
            let owner = core.node(&record.source_node);
            if owner.is_none_or(|owner| owner.status == NodeStatus::Dead) {
                return true;
            }
        }

        self.checks.may_differ_until_expiry(record) && core.has_expiring_record(record)
    }

    /// Checks that every remote record at a live node was delivered to its provider.
    pub(crate) fn all_applied(&self) -> Result<(), String> {
        for id in self.live() {
            let pid = self.pid_of(&id);
            let core = &self.procs[pid].core;
            let records = self
                .types
                .iter()
                .flat_map(|state_type| core.remote_states(state_type));

            for record in records {
                if !self.checks.was_applied(pid, &record) {
                    return Err(format!(
                        "{id} stores {record:?}, which no provider received"
                    ));
                }
            }
        }

        Ok(())
    }
}

/// The placeholder that replaces the source node in a snapshot's key, for a record of a shared
/// type.
fn shared_owner() -> NodeId {
    NodeId::new("shared").expect("a valid name")
}

/// The address of the host with this number.
pub(super) fn host_address(number: usize) -> SocketAddr {
    let [.., high, low] = (number + 1).to_be_bytes();
    ([10, 0, high, low], NODE_PORT).into()
}
