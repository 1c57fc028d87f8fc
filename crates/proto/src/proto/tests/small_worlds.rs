//! Exhaustive exploration of three-node scenarios: every order of actions and messages, with each
//! message lost, delivered or duplicated. Timers run only at the end.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher as _},
};

use bytes::Bytes;

use crate::{
    NodeId, NodeStatus,
    proto::{
        Now, Output, Protocol,
        membership::table::members::rank,
        testing::{cases, support::*},
    },
    types::state::{Options, StateType, Value},
    wire::{
        CloseCode, StreamEvent, StreamId,
        codec::{self, Packet},
        message::kind,
    },
};

const NAMES: [&str; 3] = ["a", "b", "c"];
const A: usize = 0;
const B: usize = 1;
const C: usize = 2;
/// The start time, long after the nodes last received a message from each other.
const START_MS: u64 = 3_000;
/// The time allowed for convergence once losses end.
const CONVERGENCE_TIMEOUT_MS: u64 = 60_000;
/// How long the nodes must stay converged.
const STABLE_INTERVAL_MS: u64 = 3_000;
const KEY: &str = "x";
/// The number that the first stream gets at its accepting end.
const FIRST_ACCEPTED_STREAM: u64 = 1_000;
/// The number of states that plain `cargo test` explores in each scenario.
const QUICK_STATES_MAX: usize = 250;

fn routes() -> StateType {
    StateType::shared("routes")
}

fn node_index(id: &NodeId) -> usize {
    NAMES
        .iter()
        .position(|name| *name == id.as_str())
        .expect("there are three nodes")
}

/// A message: sender, receiver and bytes.
type Message = (usize, usize, Bytes);

/// Unwraps a hand-off, so that delivery does not depend on duplicate suppression.
fn unwrap_handoff(bytes: &Bytes) -> Bytes {
    match &codec::parts(bytes).unwrap()[..] {
        [(kind::SPREAD, body)] => {
            let (_, payload) = codec::head_and_rest(body).unwrap();
            let mut packet = Packet::new();
            packet.push_parts(&payload);
            packet.into_bytes()
        }
        _ => bytes.clone(),
    }
}

/// A step of the trace shown on failure.
#[expect(dead_code, reason = "printed by a failure")]
#[derive(Clone, Debug)]
enum Event {
    Action(usize),
    Message(Message),
}

/// A write to the one key.
#[derive(Clone, Debug)]
struct KeyWrite {
    node: usize,
    seq: u64,
    version: u64,
    /// `None` for a removal.
    value: Option<u8>,
}

/// A node's own action. The actions of one node keep their order.
type Action = (usize, fn(&mut World));

#[derive(Clone)]
struct World {
    cores: Vec<Protocol>,
    ms: u64,
    /// Messages wait until chosen; in the final phase they arrive immediately.
    is_exploring: bool,
    /// All messages ever sent. None is removed, since each may arrive at any time, repeatedly or
    /// never.
    messages: BTreeSet<Message>,
    /// The indexes of the actions that have been performed.
    performed: BTreeSet<usize>,
    /// The trace so far.
    trace: Vec<Event>,
    /// The other end of each stream. An end is a node and its number of the stream.
    streams: BTreeMap<(usize, StreamId), (usize, StreamId)>,
    /// Nodes that have left and stopped.
    stopped: BTreeSet<usize>,
    writes: Vec<KeyWrite>,
    /// The greatest claim that each node has stored for each member.
    ranks: BTreeMap<(usize, NodeId), (u64, u64, bool)>,
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            cores: NAMES.into_iter().map(core).collect(),
            ms: 0,
            is_exploring: false,
            messages: BTreeSet::new(),
            performed: BTreeSet::new(),
            trace: Vec::new(),
            streams: BTreeMap::new(),
            stopped: BTreeSet::new(),
            writes: Vec::new(),
            ranks: BTreeMap::new(),
        };

        world.connect_all();
        world.perform_outputs();
        world.ms = 2;
        for core in &mut world.cores {
            core.handle_timeout(at(2));
        }
        world.perform_outputs();
        assert!(world.has_converged());

        world.ms = START_MS;
        world.is_exploring = true;
        world
    }

    fn now(&self) -> Now {
        at(self.ms)
    }

    fn core(&mut self, node: usize) -> &mut Protocol {
        &mut self.cores[node]
    }

    fn is_connected(&self, node: usize, peer: usize) -> bool {
        let member = self.cores[node].cx.members.get(&id(NAMES[peer]));
        member.is_some_and(|member| member.is_connected)
    }

    fn connect(&mut self, node: usize, peer: usize) {
        let low = node.min(peer);
        let high = node.max(peer);
        if self.is_connected(low, high) || self.is_connected(high, low) {
            return;
        }

        let now = self.now();
        let (left, right) = self.cores.split_at_mut(high);
        connect(&mut left[low], &mut right[0], now);
    }

    fn connect_all(&mut self) {
        for (node, peer) in [(A, B), (A, C), (B, C)] {
            if !self.stopped.contains(&node) && !self.stopped.contains(&peer) {
                self.connect(node, peer);
            }
        }
    }

    fn disconnect(&mut self, closer: usize, peer: usize, code: CloseCode) {
        let now = self.now();
        self.cores[closer].handle_disconnected(&id(NAMES[peer]), code, NOT_BY_PEER, now);
        self.cores[peer].handle_disconnected(&id(NAMES[closer]), code, BY_PEER, now);
    }

    fn deliver(&mut self, from: usize, to: usize, bytes: &Bytes) {
        if !self.stopped.contains(&to) {
            let now = self.now();
            self.cores[to].handle_message(&id(NAMES[from]), bytes, now);
        }
    }

    /// Performs outputs until there are none.
    fn perform_outputs(&mut self) {
        let mut has_output = true;
        while has_output {
            has_output = false;
            for from in 0..NAMES.len() {
                for output in drain(&mut self.cores[from]) {
                    has_output = true;
                    self.perform(from, output);
                }
            }
        }
    }

    fn perform(&mut self, from: usize, output: Output) {
        match output {
            Output::Send { to, bytes } | Output::SendOnStream { to, bytes } => {
                self.send(from, node_index(&to), &bytes);
            }
            Output::Dial { to, .. } => self.dial(from, node_index(&to)),
            Output::OpenStream { to, stream } => self.open_stream(from, node_index(&to), stream),
            Output::Frame { stream, bytes } => {
                let remote_end = self.streams.get(&(from, stream));
                let peer = remote_end.map_or(from, |(peer, _)| *peer);
                let now = self.now();
                self.cores[from].handle_stream(&id(NAMES[peer]), stream, StreamEvent::Sent, now);
                self.forward_stream_event(from, stream, StreamEvent::Frame(bytes));
            }
            Output::Finish { stream } => {
                self.forward_stream_event(from, stream, StreamEvent::Finished);
            }
            Output::Reset { stream } => self.forward_stream_event(from, stream, StreamEvent::Lost),
            Output::Close { peer, code, .. } => self.disconnect(from, node_index(&peer), code),
            Output::LeaveSpread if !self.is_exploring => self.stop(from),
            _ => {}
        }
    }

    /// Connects to a running node. During the exploration, only actions make connections.
    fn dial(&mut self, from: usize, to: usize) {
        if !self.is_exploring && !self.stopped.contains(&to) {
            self.connect(from, to);
        }
    }

    /// Opens a stream. During the exploration it gets no other end, and so is lost immediately.
    fn open_stream(&mut self, from: usize, to: usize, stream: StreamId) {
        if !self.is_exploring {
            // A core expects even numbers for the streams that its peers open.
            let even_offset = 2 * self.streams.len() as u64;
            let remote_end = (to, StreamId(FIRST_ACCEPTED_STREAM + even_offset));
            self.streams.insert((from, stream), remote_end);
            self.streams.insert(remote_end, (from, stream));
        }

        self.forward_stream_event(from, stream, StreamEvent::Opened);
    }

    /// Stops a node that has left, and closes its connections.
    fn stop(&mut self, node: usize) {
        self.stopped.insert(node);
        for other in 0..NAMES.len() {
            if other != node {
                self.disconnect(node, other, CloseCode::LEFT);
            }
        }
    }

    fn forward_stream_event(&mut self, from: usize, stream: StreamId, event: StreamEvent) {
        let now = self.now();
        match self.streams.get(&(from, stream)) {
            Some((to, remote_stream)) => {
                self.cores[*to].handle_stream(&id(NAMES[from]), *remote_stream, event, now);
            }
            None => {
                self.cores[from].handle_stream(&id(NAMES[from]), stream, StreamEvent::Lost, now);
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, bytes: &Bytes) {
        let kinds = part_kinds(bytes);
        let is_answer = kinds
            .iter()
            .all(|kind| matches!(*kind, kind::TOOK | kind::ACK));
        // A probe takes time, and no time passes during the exploration.
        let is_probe = kinds
            .iter()
            .any(|kind| matches!(*kind, kind::SOLICIT | kind::PING | kind::PING_REQ));

        if !self.is_exploring || is_answer {
            self.deliver(from, to, bytes);
        } else if !is_probe {
            self.messages.insert((from, to, unwrap_handoff(bytes)));
        }
    }

    /// All successor states.
    fn successors(&self, actions: &[Action]) -> Vec<Self> {
        let mut successors = Vec::new();
        for node in 0..NAMES.len() {
            let Some(index) = self.next_action_of(node, actions) else {
                continue;
            };

            let (_, perform) = actions[index];
            let mut world = self.clone();
            world.performed.insert(index);
            world.trace.push(Event::Action(index));
            perform(&mut world);
            successors.push(world);
        }

        for message in &self.messages {
            let (from, to, bytes) = message;
            let mut world = self.clone();
            world.trace.push(Event::Message(message.clone()));
            world.deliver(*from, *to, bytes);
            successors.push(world);
        }

        for world in &mut successors {
            world.finish_step();
        }
        successors
    }

    /// The index of a node's first action that has not been performed.
    fn next_action_of(&self, node: usize, actions: &[Action]) -> Option<usize> {
        (0..actions.len()).find(|index| {
            let (actor, _) = actions[*index];
            actor == node && !self.performed.contains(index)
        })
    }

    /// Processes the consequences of the last step.
    fn finish_step(&mut self) {
        let now = self.now();
        for core in &mut self.cores {
            // Skip the delays, as if some time passed between this step and the next.
            core.as_of(now).flush();
            core.skip_refutation_wait();
            for name in NAMES {
                let members = &mut core.cx.members;
                members.update_local(&id(name), |member| member.details_mut().warned_at = None);
            }
        }

        self.perform_outputs();
        self.check();
    }

    /// Checks the safety invariants.
    fn check(&mut self) {
        for node in 0..self.cores.len() {
            self.cores[node].store.check();
            self.check_claims(node);
            self.check_record(node);
        }
    }

    /// Checks that no stored claim of a node is replaced by a lesser one, and that a leave is
    /// final.
    fn check_claims(&mut self, node: usize) {
        let name = NAMES[node];
        for (id, member) in self.cores[node].cx.members.iter() {
            let rank = rank(&member.body);
            let before = self.ranks.insert((node, id.clone()), rank);
            assert!(
                before.is_none_or(|before| before <= rank),
                "{id} at {name}: {before:?} {rank:?} {:#?}",
                self.trace
            );
            assert!(
                !member.body.left || member.status == NodeStatus::Left,
                "{id} has left, but {name} lists it otherwise"
            );
        }
    }

    /// Checks that a node shows the greatest write among those whose dots it knows.
    fn check_record(&self, node: usize) {
        let core = &self.cores[node];
        let epoch = config("a").epoch;

        let known_writes = self.writes.iter().filter(|write| {
            let source = id(NAMES[write.node]);
            core.store.knows_dot(&routes(), &source, epoch, write.seq)
        });
        // The later version wins, then the greater source.
        let winner = known_writes.max_by_key(|write| (write.version, write.node));
        let expected = winner.and_then(|write| write.value);

        let record = core.get(&routes(), KEY);
        let visible = record.map(|record| record.value.decode().unwrap());
        assert_eq!(visible, expected, "at {} of {:?}", NAMES[node], self.writes);
    }

    /// Hashes the state without times and counters, and optionally the messages sent.
    fn state_hash(&self, messages: Option<&BTreeSet<Message>>) -> u64 {
        let mut hasher = DefaultHasher::new();
        for core in &self.cores {
            self.hash_core(core, &mut hasher);
        }

        self.performed.hash(&mut hasher);
        messages.hash(&mut hasher);
        hasher.finish()
    }

    fn hash_core(&self, core: &Protocol, hasher: &mut DefaultHasher) {
        for (id, member) in core.cx.members.iter() {
            let accusers: Vec<_> = member
                .suspicion
                .iter()
                .flat_map(|suspicion| suspicion.accusers().cloned())
                .collect();
            let has_fresh_message = member.last_heard == Some(self.now().time);
            (id, rank(&member.body), member.status).hash(hasher);
            (accusers, has_fresh_message, member.is_connected).hash(hasher);
        }

        (core.pending_refutation(), core.has_left()).hash(hasher);
        for update in core.swim.piggyback.updates() {
            update.hash(hasher);
        }
        for ((source, epoch), ranges) in core.store.vector(&routes()) {
            (source, epoch, ranges.to_wire()).hash(hasher);
        }
    }

    /// Whether the remaining nodes have converged and see each other as alive.
    fn has_converged(&self) -> bool {
        let remaining: Vec<_> = self
            .cores
            .iter()
            .filter(|core| !core.swim.leave.has_started())
            .collect();
        let first = remaining[0];

        remaining.iter().all(|core| {
            let has_same_members = core.cx.members.hash() == first.cx.members.hash();
            let has_same_records = core.store.digest(&routes()) == first.store.digest(&routes());
            has_same_members && has_same_records && self.has_true_statuses(core)
        })
    }

    /// Whether a node lists every leaving node as left, and every other as alive.
    fn has_true_statuses(&self, observer: &Protocol) -> bool {
        self.cores.iter().all(|core| {
            let expected = if core.swim.leave.has_started() {
                NodeStatus::Left
            } else {
                NodeStatus::Alive
            };
            observer.node(core.id()).map(|info| info.status) == Some(expected)
        })
    }

    /// Drops the messages in flight, then runs without loss until the nodes converge and stay
    /// converged.
    fn run_to_convergence(mut self) {
        self.is_exploring = false;
        self.connect_all();
        self.perform_outputs();

        let mut converged_at = None;
        loop {
            self.run_next_timers();
            self.perform_outputs();
            self.check();

            if self.has_converged() {
                converged_at.get_or_insert(self.ms);
            } else {
                converged_at = None;
            }

            let is_stable = converged_at.is_some_and(|start| self.ms >= start + STABLE_INTERVAL_MS);
            if is_stable {
                return;
            }
        }
    }

    /// Advances to the earliest deadline of the running nodes, and runs their timers.
    fn run_next_timers(&mut self) {
        let running: Vec<_> = (0..NAMES.len())
            .filter(|node| !self.stopped.contains(node))
            .collect();
        let deadlines = running
            .iter()
            .filter_map(|node| self.cores[*node].poll_timeout());
        let deadline_ms = deadlines.min().unwrap().as_micros().div_ceil(1_000);

        self.ms = self.ms.max(deadline_ms);
        assert!(
            self.ms < START_MS + CONVERGENCE_TIMEOUT_MS,
            "the nodes do not converge: {}",
            self.describe()
        );

        let now = self.now();
        for node in running {
            self.cores[node].handle_timeout(now);
        }
    }

    /// Describes each node's members and version vector, and the trace.
    fn describe(&self) -> String {
        let mut lines: Vec<_> = self.cores.iter().map(describe_core).collect();
        lines.push(format!("\n{:#?}", self.trace));
        lines.concat()
    }
}

fn describe_core(core: &Protocol) -> String {
    let members = core.cx.members.iter();
    let rows: Vec<_> = members
        .map(|(id, member)| (id.clone(), rank(&member.body), member.status))
        .collect();
    let vector = core.store.vector(&routes());
    format!("\n{}: {rows:?} {vector:?}", core.id())
}

/// Explores a scenario, which must reach the given number of states. Plain `cargo test` explores
/// only a part.
fn explore(states_min: usize, actions: &[Action]) {
    let mut states = BTreeSet::new();
    let mut end_states = BTreeSet::new();
    let mut worlds = vec![World::new()];
    let states_max = if cases::all() {
        usize::MAX
    } else {
        states_min.min(QUICK_STATES_MAX)
    };

    while states.len() < states_max
        && let Some(world) = worlds.pop()
    {
        let state_hash = world.state_hash(Some(&world.messages));
        let is_new = states.insert(state_hash);
        if !is_new {
            continue;
        }

        worlds.extend(world.successors(actions));

        // The final phase drops the messages in flight, so they do not distinguish its runs.
        let no_messages = None;
        let is_new_end = end_states.insert(world.state_hash(no_messages));
        if is_new_end {
            world.run_to_convergence();
        }
    }

    assert!(
        states.len() >= states_min.min(states_max),
        "only {} states and {} end states",
        states.len(),
        end_states.len()
    );
}

fn put(world: &mut World, node: usize, value: u8) {
    let now = world.now();
    let encoded = Value::encode(&value).unwrap();
    let core = world.core(node);
    let result = core.broadcast(&routes(), KEY, encoded, Options::default(), now);
    let record = result.unwrap();

    record_write(world, node, record.version, Some(value));
}

fn remove(world: &mut World, node: usize) {
    let now = world.now();
    let removed = world.core(node).remove(&routes(), KEY, now);
    if removed.is_some() {
        let version = world.core(node).store.clock();
        record_write(world, node, version, None);
    }
}

fn record_write(world: &mut World, node: usize, version: u64, value: Option<u8>) {
    let earlier_writes = world.writes.iter().filter(|write| write.node == node);
    let seq = 1 + earlier_writes.count() as u64;
    world.writes.push(KeyWrite {
        node,
        seq,
        version,
        value,
    });
}

fn accuse(world: &mut World, accuser: usize) {
    let now = world.now();
    let core = world.core(accuser).as_of(now);
    core.accuse(&id("b"), "the test says so");
}

fn declare_dead(world: &mut World, accuser: usize) {
    let now = world.now();
    world.core(accuser).as_of(now).declare_dead(&id("b"));
}

fn leave(world: &mut World) {
    let now = world.now();
    world.core(B).leave(now);
}

fn restart(world: &mut World) {
    let now = world.now();
    for other in [A, C] {
        let core = world.core(other);
        core.handle_disconnected(&id("b"), CloseCode::UNSPECIFIED, NOT_BY_PEER, now);
    }

    world.cores[B] = core_with("b", |config| config.epoch += 5);
    world.ranks.retain(|(node, _), _| *node != B);
}

mod slow {
    use super::*;

    #[test]
    fn an_accused_node_is_alive_to_all_in_the_end() {
        explore(
            10_000,
            &[
                (A, |world| accuse(world, A)),
                (C, |world| accuse(world, C)),
                (C, |world| declare_dead(world, C)),
            ],
        );
    }

    #[test]
    fn a_leave_is_final_despite_accusations_and_losses() {
        explore(
            500,
            &[
                (B, leave),
                (C, |world| accuse(world, C)),
                (C, |world| declare_dead(world, C)),
            ],
        );
    }

    #[test]
    fn a_node_that_returns_after_leaving_is_alive_to_all_in_the_end() {
        explore(
            500,
            &[
                (B, leave),
                (B, restart),
                (B, |world| world.connect(A, B)),
                (C, |world| accuse(world, C)),
            ],
        );
    }

    #[test]
    fn a_node_that_restarts_while_declared_dead_is_alive_to_all_in_the_end() {
        explore(
            500,
            &[
                (B, restart),
                (B, |world| world.connect(A, B)),
                (C, |world| accuse(world, C)),
                (C, |world| declare_dead(world, C)),
            ],
        );
    }

    #[test]
    fn a_removed_record_stays_removed_and_all_nodes_converge() {
        explore(
            1_000,
            &[
                (A, |world| put(world, A, 1)),
                (A, |world| remove(world, A)),
                (B, |world| put(world, B, 2)),
                (C, |world| remove(world, C)),
            ],
        );
    }
}
