//! The fuzz target that makes arbitrary calls on two real cores. They can talk to each other and to
//! fake peers, whose messages may be validly signed or not. Every input is legal, and the
//! invariants must hold throughout.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;

use super::{
    core::check_writable,
    input::{FuzzInput, named},
    node::CheckedCore,
};
use crate::{
    NodeId, Options, StateType, SyncableState, Value,
    proto::{Now, Output, Time, testing::fixtures::WALL_MS},
    wire::{CloseCode, StreamEvent, StreamId},
};

/// Calls of one script: more only take longer.
const CALLS_MAX: usize = 256;
/// Calls between full checks of the cores' state. A violation that is missed also occurs in other
/// scripts, and the unit tests replay the corpus with a check after every call.
const CHECKED: usize = if cfg!(test) { 1 } else { 4 };
/// Outputs that may be in flight from one core to the other.
const IN_FLIGHT_MAX: usize = 512;
/// Steps of time, in milliseconds: within a round trip, around each interval of the defaults, and
/// beyond all.
const STEPS_MS: [u64; 12] = [
    0, 1, 5, 30, 100, 250, 600, 1_100, 4_000, 15_000, 130_000, 90_000_000,
];

/// Runs a script to its end, then has the first core leave.
pub(super) fn script(bytes: &[u8]) {
    let mut input = FuzzInput::new(bytes);
    let mut world = World::new(&mut input);
    for _ in 0..CALLS_MAX {
        if input.is_empty() {
            break;
        }
        world.call(&mut input);
    }
    world.end();
}

struct World {
    /// `a` and `b`.
    ends: [End; 2],
    now: Now,
    calls: usize,
}

/// One of the two real cores.
struct End {
    node: CheckedCore,
    /// Outputs in flight to the other core.
    out: VecDeque<Output>,
    /// The other's number of each stream between the two.
    streams: BTreeMap<StreamId, StreamId>,
    /// Streams to fake peers.
    others: Vec<(NodeId, StreamId)>,
    /// The next number of a stream that a peer opens.
    inbound: u64,
    /// Types that are switched off.
    off: BTreeSet<StateType>,
    ticket: u64,
}

impl End {
    fn new(name: &str, settings: u8) -> Self {
        let node = CheckedCore::new(name, |config| {
            if settings & 1 == 1 {
                config.dead_node_reclaim = Duration::from_secs(20);
                config.tombstone_ttl = Duration::from_secs(10);
            }
            if settings & 2 == 2 {
                config.max_connections = 2;
            }
            if settings & 4 == 4 {
                config.disabled.insert(StateType::CONNTRACK);
                config.zone = Some("east".into());
            }
            if settings & 8 == 8 {
                *config = config.clone().detecting_fast();
            }
        });
        let disabled_types = if settings & 4 == 4 {
            BTreeSet::from([StateType::CONNTRACK])
        } else {
            BTreeSet::new()
        };
        Self {
            node,
            out: VecDeque::new(),
            streams: BTreeMap::new(),
            others: Vec::new(),
            inbound: 2,
            off: disabled_types,
            ticket: 0,
        }
    }

    fn next_inbound(&mut self) -> StreamId {
        self.inbound += 2;
        StreamId(self.inbound - 2)
    }
}

impl World {
    fn new(input: &mut FuzzInput<'_>) -> Self {
        let settings = input.byte();
        Self {
            ends: [End::new("a", settings & 15), End::new("b", settings >> 4)],
            now: Now {
                time: Time::ZERO,
                wall_ms: WALL_MS,
            },
            calls: 0,
        }
    }

    fn call(&mut self, input: &mut FuzzInput<'_>) {
        let opcode = input.byte();
        // Prefer the first core, so that calls build on one another.
        let index = usize::from(opcode >= 0xc0);
        match opcode % 32 {
            0..=3 => self.pass_time(index, input),
            4 => self.link(),
            5 => self.unlink(input),
            6..=8 => self.exchange(input),
            9 | 10 => self.connect(index, input),
            11 => self.disconnect(index, input),
            12..=16 => self.message(index, input),
            17..=19 => self.frame(index, input),
            20 => self.stream(index, input),
            21 => self.read(index, input),
            22 => self.judge(index, input),
            23 => {
                let peer = input.peer_of(&named(index));
                self.ends[index]
                    .node
                    .core
                    .handle_dial_failed(&peer, None, self.now);
            }
            _ => self.command(index, opcode % 8, input),
        }
        self.calls += 1;
        for index in [0, 1] {
            let outputs = self.ends[index].node.outputs();
            self.keep(index, outputs);
            if self.calls.is_multiple_of(CHECKED) {
                self.ends[index].node.core.check();
            }
        }
    }

    /// Checks that the first core can finish leaving and that the second still works.
    fn end(&mut self) {
        let until = self.later(2_500_000);
        let node = &mut self.ends[0].node;
        node.core.leave(self.now);
        // One jump is enough: another invariant ensures that every wait has a timer.
        node.settle();
        node.wake(until);
        node.settle();
        assert!(node.left, "a leave has not ended after 2.5 s");
        check_writable(&mut self.ends[1].node, until);
    }

    fn later(&self, micros: u64) -> Now {
        let time = self.now.time + Duration::from_micros(micros);
        Now {
            time,
            wall_ms: self.now.wall_ms.saturating_add(micros / 1_000),
        }
    }

    /// Queues the outputs that are addressed to the other core.
    fn keep(&mut self, index: usize, outputs: Vec<Output>) {
        let other_id = named(1 - index);
        let endpoint = &mut self.ends[index];
        for output in outputs {
            match &output {
                Output::Send { to, .. } | Output::SendOnStream { to, .. } if *to != other_id => {
                    continue;
                }
                Output::OpenStream { to, stream } if *to != other_id => {
                    endpoint.others.push((to.clone(), *stream));
                    continue;
                }
                Output::Send { .. }
                | Output::SendOnStream { .. }
                | Output::OpenStream { .. }
                | Output::Frame { .. }
                | Output::Finish { .. }
                | Output::Reset { .. } => {}
                _ => continue,
            }
            endpoint.out.push_back(output);
            if endpoint.out.len() > IN_FLIGHT_MAX {
                endpoint.out.pop_front();
            }
        }
    }

    fn pass_time(&mut self, index: usize, input: &mut FuzzInput<'_>) {
        let mode = input.byte();
        let micros = input.pick(&STEPS_MS) * 1_000 + u64::from(mode >> 3) * 7;
        let mut until = self.later(micros);
        match mode % 8 {
            // The wall clock jumps.
            0 => until.wall_ms = input.moment(),
            // The process pauses, and all its timers fire late.
            1 => {
                self.now = until;
                return self.ends[index].node.wake(until);
            }
            _ => {}
        }
        for index in [0, 1] {
            let mut outputs = Vec::new();
            self.ends[index]
                .node
                .walk(self.now, until, |of_it| outputs.extend(of_it));
            self.keep(index, outputs);
        }
        self.now = until;
    }

    /// Connects the two real cores.
    fn link(&mut self) {
        let now = self.now;
        let [a, b] = &mut self.ends;
        let hellos = [
            a.node.core.introduction(Some(&named(1))),
            b.node.core.introduction(Some(&named(0))),
        ];
        a.node.connect(&named(1), &hellos[1], now);
        b.node.connect(&named(0), &hellos[0], now);
    }

    fn unlink(&mut self, input: &mut FuzzInput<'_>) {
        let (code, by_peer) = close_code(input);
        for index in [0, 1] {
            let other_id = named(1 - index);
            let endpoint = &mut self.ends[index];
            endpoint.out.clear();
            for (stream, _) in std::mem::take(&mut endpoint.streams) {
                endpoint.node.lose(stream);
            }
            endpoint
                .node
                .core
                .handle_disconnected(&other_id, code, by_peer, self.now);
        }
    }

    /// Delivers or loses the outputs in flight between the two real cores.
    fn exchange(&mut self, input: &mut FuzzInput<'_>) {
        let (rounds, loses) = (1 + input.below(6), input.byte());
        for round in 0..rounds {
            for index in [0, 1] {
                let outputs: Vec<_> = self.ends[index].out.drain(..).collect();
                for (number, output) in outputs.into_iter().enumerate() {
                    // If the top bit of `loses` is set, its lower seven select the lost messages in
                    // turn.
                    let lost = loses > 0x80 && loses >> (number % 7) & 1 == 1;
                    self.arrive(1 - index, output, lost);
                    for index in [0, 1] {
                        let outputs = self.ends[index].node.outputs();
                        self.keep(index, outputs);
                    }
                }
            }
            self.now = self.later(u64::from(round) * 500);
        }
    }

    fn arrive(&mut self, index: usize, output: Output, is_lost: bool) {
        let (me, from) = (named(index), named(1 - index));
        let now = self.now;
        let (stream, event) = match output {
            Output::Send { bytes, .. } | Output::SendOnStream { bytes, .. } => {
                if !is_lost {
                    self.ends[index]
                        .node
                        .core
                        .handle_message(&from, &bytes, now);
                }
                return;
            }
            Output::OpenStream { stream, .. } => {
                let receiver_stream = self.ends[index].next_inbound();
                self.ends[index].streams.insert(receiver_stream, stream);
                self.ends[1 - index].streams.insert(stream, receiver_stream);
                (stream, StreamEvent::Opened)
            }
            Output::Frame { stream, bytes } => {
                self.ends[1 - index]
                    .node
                    .stream(&me, stream, StreamEvent::Sent, now);
                (stream, StreamEvent::Frame(bytes))
            }
            Output::Finish { stream } => (stream, StreamEvent::Finished),
            Output::Reset { stream } => (stream, StreamEvent::Lost),
            _ => return,
        };
        if let Some(receiver_stream) = self.ends[1 - index].streams.get(&stream).copied() {
            self.ends[index]
                .node
                .stream(&from, receiver_stream, event, now);
        }
    }

    /// Connects or reconnects a fake peer.
    fn connect(&mut self, index: usize, input: &mut FuzzInput<'_>) {
        let peer = input.peer_of(&named(index));
        let introduction = input.introduction(&peer);
        self.ends[index]
            .node
            .connect(&peer, &introduction, self.now);
    }

    fn disconnect(&mut self, index: usize, input: &mut FuzzInput<'_>) {
        let (peer, (code, by_peer)) = (input.peer_of(&named(index)), close_code(input));
        let endpoint = &mut self.ends[index];
        endpoint.others.retain(|(node_id, _)| *node_id != peer);
        endpoint
            .node
            .core
            .handle_disconnected(&peer, code, by_peer, self.now);
    }

    fn message(&mut self, index: usize, input: &mut FuzzInput<'_>) {
        let from = input.node();
        input.answer(self.ends[index].node.core.awaited());
        let bytes = if input.rarely() {
            Bytes::copy_from_slice(input.raw(256))
        } else {
            input.message()
        };
        self.ends[index]
            .node
            .core
            .handle_message(&from, &bytes, self.now);
    }

    /// Delivers a frame, usually on an open stream.
    fn frame(&mut self, index: usize, input: &mut FuzzInput<'_>) {
        let (peer, stream) = self.some_stream(index, input);
        let bytes = if input.rarely() {
            Bytes::copy_from_slice(input.raw(256))
        } else {
            input.frame()
        };
        self.ends[index]
            .node
            .stream(&peer, stream, StreamEvent::Frame(bytes), self.now);
    }

    fn stream(&mut self, index: usize, input: &mut FuzzInput<'_>) {
        let (peer, stream) = self.some_stream(index, input);
        let inputs = [
            StreamEvent::Opened,
            StreamEvent::Sent,
            StreamEvent::Finished,
            StreamEvent::Lost,
        ];
        self.ends[index]
            .node
            .stream(&peer, stream, input.pick(&inputs), self.now);
    }

    fn some_stream(&mut self, index: usize, input: &mut FuzzInput<'_>) -> (NodeId, StreamId) {
        let endpoint = &mut self.ends[index];
        let selector = input.byte();
        if selector < 64 || endpoint.others.is_empty() {
            let (peer, stream) = (input.peer_of(&named(index)), endpoint.next_inbound());
            endpoint
                .node
                .stream(&peer, stream, StreamEvent::Opened, self.now);
            endpoint.others.push((peer.clone(), stream));
            let outputs = endpoint.node.outputs();
            self.keep(index, outputs);
            return (peer, stream);
        }
        let latest =
            endpoint.others.len() - 1 - usize::from(selector) % endpoint.others.len().min(4);
        endpoint.others[latest].clone()
    }

    /// Checks that queries succeed and are consistent.
    fn read(&mut self, index: usize, input: &mut FuzzInput<'_>) {
        let core = &self.ends[index].node.core;
        let (peer, state_type) = (input.node(), input.state_type());
        let mut page = 0;
        loop {
            let (records, next) = core.states_from(&state_type, page);
            for record in &records {
                assert!(
                    core.place_of(record).is_some(),
                    "{record:?} is listed but has no place"
                );
                assert!(!record.deleted, "{record:?} is listed but deleted");
            }
            match next {
                Some(next) => page = next,
                None => break,
            }
        }
        let (nodes, alive) = (core.nodes(), core.alive());
        assert!(alive.iter().all(|id| nodes.contains_key(id)));
        assert_eq!(core.explain(&peer).is_some(), core.node(&peer).is_some());
        assert!(core.presences(|_| true).len() <= nodes.len());
        let (_, _) = (core.counters(), core.written_and_waiting());
        let _ = core.introduction(Some(&peer));
    }

    fn judge(&mut self, index: usize, input: &mut FuzzInput<'_>) {
        let peer = input.node();
        let _ = self.ends[index]
            .node
            .core
            .judge(&input.introduction(&peer), self.now);
    }

    /// Runs a user's command, with arguments that `Cluster` would accept.
    fn command(&mut self, index: usize, selector: u8, input: &mut FuzzInput<'_>) {
        let now = self.now;
        let endpoint = &mut self.ends[index];
        match selector {
            0 | 1 => endpoint.write(input, now),
            2 => endpoint.write_many(input, now),
            3 => endpoint.remove(input, now),
            4 => endpoint.confirm(input, now),
            5 => endpoint.switch(input, now),
            6 => {
                let forgotten = input.node();
                let known = endpoint.node.core.node(&forgotten).is_some();
                let done = endpoint.node.core.forget(&forgotten, now).is_ok();
                assert!(!done || known && endpoint.node.core.node(&forgotten).is_none());
            }
            _ => match input.below(8) {
                0 => endpoint.node.core.leave(now),
                1 => endpoint.node.core.on_new_certificate(now),
                2 => _ = endpoint.node.core.next_version(now),
                _ => {
                    let tags = input.tags();
                    endpoint.node.core.set_tags(tags.clone(), now);
                    assert_eq!(endpoint.node.core.local_node().tags, tags);
                }
            },
        }
    }
}

impl End {
    fn write(&mut self, input: &mut FuzzInput<'_>, now: Now) {
        let (state_type, key, value) = (input.state_type(), input.own_key(), input.own_value());
        let mut options = Options {
            urgent: input.flag(),
            ..Options::default()
        };
        if input.below(4) == 3 {
            options.ttl = Some(Duration::from_millis(input.number()));
        }
        let core = &mut self.node.core;
        let written = core.broadcast(&state_type, &key, Value::from_checked(value), options, now);
        let stored = core.get(&state_type, &key);
        match written {
            Ok(written) if options.ttl.is_none() && !self.off.contains(&state_type) => {
                assert_eq!(stored, Some(written), "what was written is not there");
            }
            _ => {}
        }
    }

    fn write_many(&mut self, input: &mut FuzzInput<'_>, now: Now) {
        let records: Vec<_> = (0..input.below(4))
            .map(|_| {
                let source = if input.rarely() {
                    input.node()
                } else {
                    self.node.core.local_node().node_id
                };
                let (state_type, value) =
                    (input.state_type(), Value::from_checked(input.own_value()));
                SyncableState {
                    state_type,
                    key: input.own_key(),
                    value,
                    version: input.number(),
                    source_node: source,
                    timestamp: now.wall(),
                    deleted: input.rarely(),
                }
            })
            .collect();
        let count = records.len();
        if let Ok(accepted) = self.node.core.broadcast_many(records, now) {
            assert!(accepted <= count);
        }
    }

    fn remove(&mut self, input: &mut FuzzInput<'_>, now: Now) {
        let (state_type, key) = (input.state_type(), input.own_key());
        self.node.core.remove(&state_type, &key, now);
        assert_eq!(
            self.node.core.get(&state_type, &key),
            None,
            "what was removed is there"
        );
    }

    fn confirm(&mut self, input: &mut FuzzInput<'_>, now: Now) {
        self.ticket += 1;
        self.node.awaits(self.ticket);
        let timeout = Duration::from_millis(input.number().min(86_400_000));
        let (state_type, key) = (input.state_type(), input.own_key());
        self.node
            .core
            .confirm(&state_type, &key, timeout, self.ticket, now);
    }

    /// Enables a type, or disables it and drops its records as the driver does.
    fn switch(&mut self, input: &mut FuzzInput<'_>, now: Now) {
        let (state_type, on) = (input.state_type(), input.flag());
        self.node.core.set_sync(&state_type, on, now);
        if on {
            self.off.remove(&state_type);
            return;
        }
        self.off.insert(state_type.clone());
        let mut page = Some(0);
        while let Some(current) = page {
            page = self.node.core.drop_page(&state_type, current, now);
        }
    }
}

fn close_code(input: &mut FuzzInput<'_>) -> (CloseCode, bool) {
    let codes = [
        CloseCode::UNSPECIFIED,
        CloseCode::LEFT,
        CloseCode::RESTARTING,
        CloseCode::RATE_LIMITED,
    ];
    (input.pick(&codes), input.flag())
}
