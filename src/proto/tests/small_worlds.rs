//! Exhaustive exploration of three-node scenarios: every order of actions and messages, with each
//! message lost, delivered or duplicated. Timers run only at the end.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher as _},
};

use bytes::Bytes;

use crate::{
    NodeId, NodeStatus, Options, StateType, Value,
    dev::cases,
    proto::{Now, Output, Protocol, membership::table::members::rank, testing::support::*},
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
/// The start time, long after the nodes last heard each other.
const BEGIN_MS: u64 = 3_000;
/// The time allowed for convergence once losses end.
const AGREE_MS: u64 = 60_000;
/// How long the nodes must stay converged.
const REST_MS: u64 = 3_000;
const KEY: &str = "x";

fn routes() -> StateType {
    StateType::shared("routes")
}

fn place(id: &NodeId) -> usize {
    NAMES
        .iter()
        .position(|name| *name == id.as_str())
        .expect("there are three nodes")
}

/// A message: sender, receiver and bytes.
type Letter = (usize, usize, Bytes);

/// Unwraps a hand-off, so that delivery does not depend on duplicate suppression.
fn bare(bytes: &Bytes) -> Bytes {
    match &codec::parts(bytes).unwrap()[..] {
        [(kind::SPREAD, body)] => {
            let mut packet = Packet::new();
            packet.push_parts(&codec::head_and_rest(body).unwrap().1);
            packet.into_bytes()
        }
        _ => bytes.clone(),
    }
}

/// A step of the trace shown on failure.
#[expect(dead_code, reason = "printed by a failure")]
#[derive(Clone, Debug)]
enum Event {
    Deed(usize),
    Letter(Letter),
}

/// A write to the one key: node, sequence number, version, and value unless it is a removal.
type Written = (usize, u64, u64, Option<u8>);

/// A node's own action. The actions of one node keep their order.
type Deed = (usize, fn(&mut World));

#[derive(Clone)]
struct World {
    cores: Vec<Protocol>,
    ms: u64,
    /// Messages wait until chosen; in the final phase they arrive at once.
    exploring: bool,
    /// All messages ever sent. None is removed, since each may arrive at any time, repeatedly or
    /// never.
    letters: BTreeSet<Letter>,
    done: BTreeSet<usize>,
    /// The trace so far.
    course: Vec<Event>,
    streams: BTreeMap<(usize, StreamId), (usize, StreamId)>,
    /// Nodes that have left and stopped.
    gone: BTreeSet<usize>,
    written: Vec<Written>,
    /// The greatest claim that each node has stored for each member.
    ranks: BTreeMap<(usize, NodeId), (u64, u64, bool)>,
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            cores: NAMES.into_iter().map(core).collect(),
            ms: 0,
            exploring: false,
            letters: BTreeSet::new(),
            done: BTreeSet::new(),
            course: Vec::new(),
            streams: BTreeMap::new(),
            gone: BTreeSet::new(),
            written: Vec::new(),
            ranks: BTreeMap::new(),
        };
        world.connect_all();
        world.pass();
        world.ms = 2;
        world
            .cores
            .iter_mut()
            .for_each(|core| core.handle_timeout(at(2)));
        world.pass();
        assert!(world.is_agreed());
        world.ms = BEGIN_MS;
        world.exploring = true;
        world
    }

    fn now(&self) -> Now {
        at(self.ms)
    }

    fn core(&mut self, node: usize) -> &mut Protocol {
        &mut self.cores[node]
    }

    fn is_linked(&self, node: usize, peer: usize) -> bool {
        self.cores[node]
            .cx
            .members
            .get(&id(NAMES[peer]))
            .is_some_and(|member| member.linked)
    }

    fn connect(&mut self, node: usize, peer: usize) {
        let (low, high) = (node.min(peer), node.max(peer));
        if self.is_linked(low, high) || self.is_linked(high, low) {
            return;
        }
        let now = self.now();
        let (left, right) = self.cores.split_at_mut(high);
        connect(&mut left[low], &mut right[0], now);
    }

    fn connect_all(&mut self) {
        for (node, peer) in [(A, B), (A, C), (B, C)] {
            if !self.gone.contains(&node) && !self.gone.contains(&peer) {
                self.connect(node, peer);
            }
        }
    }

    fn disconnect(&mut self, closer: usize, peer: usize, code: CloseCode) {
        let now = self.now();
        self.cores[closer].handle_disconnected(&id(NAMES[peer]), code, false, now);
        self.cores[peer].handle_disconnected(&id(NAMES[closer]), code, true, now);
    }

    fn deliver(&mut self, from: usize, to: usize, bytes: &Bytes) {
        if !self.gone.contains(&to) {
            let now = self.now();
            self.cores[to].handle_message(&id(NAMES[from]), bytes, now);
        }
    }

    /// Performs outputs until there are none.
    fn pass(&mut self) {
        let mut quiet = false;
        while !std::mem::replace(&mut quiet, true) {
            for from in 0..NAMES.len() {
                for output in drain(&mut self.cores[from]) {
                    quiet = false;
                    self.perform(from, output);
                }
            }
        }
    }

    fn perform(&mut self, from: usize, output: Output) {
        match output {
            Output::Send { to, bytes } | Output::SendOnStream { to, bytes } => {
                self.send(from, place(&to), &bytes);
            }
            Output::Dial { to, .. } if !self.exploring && !self.gone.contains(&place(&to)) => {
                self.connect(from, place(&to));
            }
            Output::OpenStream { to, stream } => {
                let remote_end = (place(&to), StreamId(1_000 + 2 * self.streams.len() as u64));
                if !self.exploring {
                    self.streams.insert((from, stream), remote_end);
                    self.streams.insert(remote_end, (from, stream));
                }
                self.stream(from, stream, StreamEvent::Opened);
            }
            Output::Frame { stream, bytes } => {
                let peer = self
                    .streams
                    .get(&(from, stream))
                    .map_or(from, |(peer, _)| *peer);
                let now = self.now();
                self.cores[from].handle_stream(&id(NAMES[peer]), stream, StreamEvent::Sent, now);
                self.stream(from, stream, StreamEvent::Frame(bytes));
            }
            Output::Finish { stream } => self.stream(from, stream, StreamEvent::Finished),
            Output::Reset { stream } => self.stream(from, stream, StreamEvent::Lost),
            Output::Close { peer, code, .. } => self.disconnect(from, place(&peer), code),
            Output::LeaveSpread if !self.exploring => {
                self.gone.insert(from);
                for other in (0..NAMES.len()).filter(|other| *other != from) {
                    self.disconnect(from, other, CloseCode::LEFT);
                }
            }
            _ => {}
        }
    }

    fn stream(&mut self, from: usize, stream: StreamId, event: StreamEvent) {
        let now = self.now();
        match self.streams.get(&(from, stream)) {
            Some((to, remote_end)) => {
                self.cores[*to].handle_stream(&id(NAMES[from]), *remote_end, event, now);
            }
            None => {
                self.cores[from].handle_stream(&id(NAMES[from]), stream, StreamEvent::Lost, now);
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, bytes: &Bytes) {
        let kinds: Vec<_> = codec::parts(bytes)
            .unwrap()
            .into_iter()
            .map(|(kind, _)| kind)
            .collect();
        let is_answer = kinds
            .iter()
            .all(|kind| matches!(*kind, kind::TOOK | kind::ACK));
        // A probe takes time, and there is none here.
        let is_probe = kinds
            .iter()
            .any(|kind| matches!(*kind, kind::SOLICIT | kind::PING | kind::PING_REQ));
        if !self.exploring || is_answer {
            self.deliver(from, to, bytes);
        } else if !is_probe {
            self.letters.insert((from, to, bare(bytes)));
        }
    }

    /// All successor states.
    fn courses(&self, actions: &[Deed]) -> Vec<Self> {
        let mut courses = Vec::new();
        for node in 0..NAMES.len() {
            let next = |deed: &usize| actions[*deed].0 == node && !self.done.contains(deed);
            if let Some(deed) = (0..actions.len()).find(next) {
                let mut world = self.clone();
                world.done.insert(deed);
                world.course.push(Event::Deed(deed));
                actions[deed].1(&mut world);
                courses.push(world);
            }
        }
        for (from, to, bytes) in &self.letters {
            let mut world = self.clone();
            world
                .course
                .push(Event::Letter((*from, *to, bytes.clone())));
            world.deliver(*from, *to, bytes);
            courses.push(world);
        }
        courses.iter_mut().for_each(Self::rest);
        courses
    }

    /// Processes the consequences of the last step.
    fn rest(&mut self) {
        let now = self.now();
        for core in &mut self.cores {
            // As if some time lay between this and the next.
            core.as_of(now).flush();
            core.skip_refutation_wait();
            for name in NAMES {
                core.cx
                    .members
                    .note(&id(name), |member| member.notes_mut().warned = None);
            }
        }
        self.pass();
        self.check();
    }

    /// Checks the safety invariants.
    fn check(&mut self) {
        for (node, core) in self.cores.iter().enumerate() {
            core.store.check();
            for (id, member) in core.cx.members.iter() {
                let rank = rank(&member.body);
                let before = self.ranks.insert((node, id.clone()), rank);
                assert!(
                    before.is_none_or(|before| before <= rank),
                    "{id} at {}: {before:?} {rank:?} {:#?}",
                    NAMES[node],
                    self.course
                );
                assert!(
                    !member.body.left || member.status == NodeStatus::Left,
                    "{id} is back at {}",
                    NAMES[node]
                );
            }
            let epoch = config("a").epoch;
            let known = self.written.iter().filter(|(source, seq, ..)| {
                core.store
                    .holds(&routes(), &id(NAMES[*source]), epoch, *seq)
            });
            let winner = known.max_by_key(|(source, _, version, _)| (*version, *source));
            let shows = core
                .get(&routes(), KEY)
                .map(|record| record.value.decode().unwrap());
            assert_eq!(
                shows,
                winner.and_then(|(.., value)| *value),
                "at {} of {:?}",
                NAMES[node],
                self.written
            );
        }
    }

    /// Hashes the state without times and counters, and optionally the messages sent.
    fn state(&self, with_messages: bool) -> u64 {
        let mut hasher = DefaultHasher::new();
        for core in &self.cores {
            for (id, member) in core.cx.members.iter() {
                let accusers: Vec<_> = member
                    .suspicion
                    .iter()
                    .flat_map(|s| s.accusers().cloned())
                    .collect();
                let heard = member.heard == Some(self.now().time);
                (
                    id,
                    rank(&member.body),
                    member.status,
                    accusers,
                    heard,
                    member.linked,
                )
                    .hash(&mut hasher);
            }
            (core.pending_refutation(), core.has_left()).hash(&mut hasher);
            core.swim
                .piggyback
                .updates()
                .for_each(|update| update.hash(&mut hasher));
            for ((source, epoch), ranges) in core.store.vector(&routes()) {
                (source, epoch, ranges.to_wire()).hash(&mut hasher);
            }
        }
        (&self.done, with_messages.then_some(&self.letters)).hash(&mut hasher);
        hasher.finish()
    }

    /// Whether the remaining nodes have converged and see each other as alive.
    fn is_agreed(&self) -> bool {
        let stays = |node: &usize| !self.cores[*node].swim.leave.has_begun();
        let staying: Vec<_> = (0..NAMES.len()).filter(stays).collect();
        let first = &self.cores[staying[0]];
        staying.iter().all(|node| {
            let core = &self.cores[*node];
            let status = |node: usize| core.node(&id(NAMES[node])).map(|info| info.status);
            core.cx.members.hash() == first.cx.members.hash()
                && core.store.digest(&routes()) == first.store.digest(&routes())
                && (0..NAMES.len()).all(|node| {
                    let expected = if stays(&node) {
                        NodeStatus::Alive
                    } else {
                        NodeStatus::Left
                    };
                    status(node) == Some(expected)
                })
        })
    }

    /// Drops the messages in flight, then runs without loss until the nodes converge and stay
    /// converged.
    fn end(mut self) {
        self.exploring = false;
        self.connect_all();
        self.pass();
        let mut converged_at = None;
        while converged_at.is_none_or(|since| self.ms < since + REST_MS) {
            let running: Vec<_> = (0..NAMES.len())
                .filter(|node| !self.gone.contains(node))
                .collect();
            let due = running
                .iter()
                .filter_map(|node| self.cores[*node].poll_timeout())
                .min()
                .unwrap();
            self.ms = self.ms.max(due.as_micros().div_ceil(1_000));
            assert!(
                self.ms < BEGIN_MS + AGREE_MS,
                "they do not agree: {}",
                self.show()
            );
            let now = self.now();
            for node in running {
                self.cores[node].handle_timeout(now);
            }
            self.pass();
            self.check();
            converged_at = if self.is_agreed() {
                converged_at.or(Some(self.ms))
            } else {
                None
            };
        }
    }

    fn show(&self) -> String {
        let rows = self.cores.iter().map(|core| {
            let rows: Vec<_> = core
                .cx
                .members
                .iter()
                .map(|(id, m)| (id.clone(), rank(&m.body), m.status))
                .collect();
            format!(
                "\n{}: {rows:?} {:?}",
                core.id(),
                core.store.vector(&routes())
            )
        });
        rows.chain([format!("\n{:#?}", self.course)]).collect()
    }
}

/// Explores a scenario, which must reach the given number of states. Plain `cargo test` explores
/// only a part.
fn tell(states_min: usize, actions: &[Deed]) {
    let (mut states, mut end_states) = (BTreeSet::new(), BTreeSet::new());
    let mut worlds = vec![World::new()];
    let states_max = if cases::all() {
        usize::MAX
    } else {
        states_min.min(250)
    };
    while let Some(world) = worlds.pop().filter(|_| states.len() < states_max) {
        if states.insert(world.state(true)) {
            worlds.extend(world.courses(actions));
            if end_states.insert(world.state(false)) {
                world.end();
            }
        }
    }
    assert!(
        states.len() >= states_min.min(states_max),
        "only {} states and {} ends",
        states.len(),
        end_states.len()
    );
}

fn put(world: &mut World, node: usize, value: u8) {
    let now = world.now();
    let encoded = Value::encode(&value).unwrap();
    let record = world
        .core(node)
        .broadcast(&routes(), KEY, encoded, Options::default(), now)
        .unwrap();
    note(world, node, record.version, Some(value));
}

fn remove(world: &mut World, node: usize) {
    let now = world.now();
    if world.core(node).remove(&routes(), KEY, now).is_some() {
        let version = world.core(node).store.clock();
        note(world, node, version, None);
    }
}

fn note(world: &mut World, node: usize, version: u64, value: Option<u8>) {
    let seq = 1 + world
        .written
        .iter()
        .filter(|(source, ..)| *source == node)
        .count() as u64;
    world.written.push((node, seq, version, value));
}

fn accuse(world: &mut World, accuser: usize) {
    let now = world.now();
    world
        .core(accuser)
        .as_of(now)
        .accuse(&id("b"), "the test says so");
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
        world
            .core(other)
            .handle_disconnected(&id("b"), CloseCode::UNSPECIFIED, false, now);
    }
    world.cores[B] = core_with("b", |config| config.epoch += 5);
    world.ranks.retain(|(node, _), _| *node != B);
}

mod slow {
    use super::*;

    #[test]
    fn an_accused_node_is_alive_to_all_in_the_end() {
        tell(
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
        tell(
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
        tell(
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
        tell(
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
    fn a_removed_record_stays_away_and_all_hold_the_same_in_the_end() {
        tell(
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
