//! The fuzz target that makes arbitrary calls on two real cores. The cores can communicate with
//! each other and with fake peers, whose messages may be validly signed or not. Every input is
//! legal, and the invariants must hold throughout.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use phalanx_proto::{
    NodeId,
    internals::ValueInternals,
    proto::{Now, Output, Time, testing::fixtures::WALL_MS},
    types::state::{Options, StateType, SyncableState, Value},
    wire::{CloseCode, StreamEvent, StreamId},
};

use super::{
    checked_core::CheckedCore,
    core::check_writable,
    input::{FuzzInput, node_id_at},
};

/// The maximum number of calls in one script. More calls would only take longer.
const CALLS_MAX: usize = 256;
/// The number of calls between full checks of the cores' state. A violation that goes unnoticed
/// between two checks also occurs in other scripts, and the unit tests replay the corpus with a
/// check after every call.
const CALLS_PER_CHECK: usize = if cfg!(test) { 1 } else { 4 };
/// The maximum number of outputs in flight from one core to the other.
const IN_FLIGHT_MAX: usize = 512;
/// Steps of time, in milliseconds: within a round trip, around each default interval, and beyond
/// all of them.
const STEPS_MS: [u64; 12] = [
    0, 1, 5, 30, 100, 250, 600, 1_100, 4_000, 15_000, 130_000, 90_000_000,
];
const MICROS_PER_MS: u64 = 1_000;
/// The maximum length of a message or frame that consists of arbitrary bytes.
const RAW_LEN_MAX: u16 = 256;

/// Runs a script to its end, then has the first core leave.
pub(super) fn script(bytes: &[u8]) {
    let mut input = FuzzInput::new(bytes);
    let mut world = World::new(&mut input);

    for _ in 0..CALLS_MAX {
        if input.is_empty() {
            break;
        }
        world.run_call(&mut input);
    }

    world.finish();
}

/// The two real cores and their shared clock.
struct World {
    /// The cores `a` and `b`.
    endpoints: [Endpoint; 2],
    now: Now,
    calls: usize,
}

/// One of the two real cores. If one has the index `index`, the other has `1 - index`.
struct Endpoint {
    node: CheckedCore,
    /// Outputs in flight to the other core.
    in_flight: VecDeque<Output>,
    /// For each stream between the two cores, the id by which the other core knows it.
    remote_stream_ids: BTreeMap<StreamId, StreamId>,
    /// Streams to fake peers.
    fake_peer_streams: Vec<(NodeId, StreamId)>,
    /// The number of the next stream that a peer opens.
    next_inbound_number: u64,
    /// The state types whose sync is disabled.
    disabled_types: BTreeSet<StateType>,
    last_ticket: u64,
}

impl World {
    fn new(input: &mut FuzzInput<'_>) -> Self {
        let settings = input.byte();
        let low_nibble = settings & 0x0f;
        let high_nibble = settings >> 4;

        Self {
            endpoints: [
                Endpoint::new("a", low_nibble),
                Endpoint::new("b", high_nibble),
            ],
            now: Now {
                time: Time::ZERO,
                wall_ms: WALL_MS,
            },
            calls: 0,
        }
    }

    fn run_call(&mut self, input: &mut FuzzInput<'_>) {
        const SECOND_CORE_OPCODE_MIN: u8 = 0xc0;

        let opcode = input.byte();
        // Three of four calls go to the first core, so that calls build on one another.
        let index = match opcode {
            ..SECOND_CORE_OPCODE_MIN => 0,
            SECOND_CORE_OPCODE_MIN.. => 1,
        };

        match opcode % 32 {
            0..=3 => self.advance_time(index, input),
            4 => self.connect_cores(),
            5 => self.disconnect_cores(input),
            6..=8 => self.exchange_outputs(input),
            9 | 10 => self.connect_fake_peer(index, input),
            11 => self.disconnect_fake_peer(index, input),
            12..=16 => self.deliver_message(index, input),
            17..=19 => self.deliver_frame(index, input),
            20 => self.deliver_stream_event(index, input),
            21 => self.check_queries(index, input),
            22 => self.evaluate_introduction(index, input),
            23 => self.fail_dial(index, input),
            _ => {
                let command = opcode % 8;
                self.run_command(index, command, input);
            }
        }

        self.calls += 1;
        for index in [0, 1] {
            self.queue_new_outputs(index);
            if self.calls.is_multiple_of(CALLS_PER_CHECK) {
                self.endpoints[index].node.core.check();
            }
        }
    }

    /// Checks that the first core can finish leaving and that the second still works.
    fn finish(&mut self) {
        const LEAVE_TIMEOUT_MS: u64 = 2_500;

        let until = self.later(LEAVE_TIMEOUT_MS * MICROS_PER_MS);
        let node = &mut self.endpoints[0].node;
        node.core.leave(self.now);

        // One jump is enough: another invariant ensures that every wait has a timer.
        node.drain_and_check_state();
        node.fire_timers(until);
        node.drain_and_check_state();
        assert!(node.has_left, "the core has not left after 2.5 s");

        check_writable(&mut self.endpoints[1].node, until);
    }

    /// The time `micros` microseconds from now, on both clocks.
    fn later(&self, micros: u64) -> Now {
        Now {
            time: self.now.time + Duration::from_micros(micros),
            wall_ms: self.now.wall_ms.saturating_add(micros / MICROS_PER_MS),
        }
    }

    /// Drains a core's outputs, and queues those that are addressed to the other core.
    fn queue_new_outputs(&mut self, index: usize) {
        let outputs = self.endpoints[index].node.drain_outputs();
        self.queue_outputs(index, outputs);
    }

    /// Queues the outputs that are addressed to the other core, and remembers the streams that the
    /// core opens to fake peers.
    fn queue_outputs(&mut self, index: usize, outputs: Vec<Output>) {
        let other_id = node_id_at(1 - index);
        let endpoint = &mut self.endpoints[index];

        for output in outputs {
            if let Output::OpenStream { to, stream } = &output
                && *to != other_id
            {
                endpoint.fake_peer_streams.push((to.clone(), *stream));
            }

            if !may_reach(&output, &other_id) {
                continue;
            }

            endpoint.in_flight.push_back(output);
            if endpoint.in_flight.len() > IN_FLIGHT_MAX {
                endpoint.in_flight.pop_front();
            }
        }
    }

    fn advance_time(&mut self, index: usize, input: &mut FuzzInput<'_>) {
        const JITTER_STEP_MICROS: u64 = 7;

        // The byte's low three bits select a disturbance, and its other bits a jitter.
        let mode = input.byte();
        let disturbance = mode % 8;
        let jitter_micros = u64::from(mode / 8) * JITTER_STEP_MICROS;

        let step_micros = input.choose(&STEPS_MS) * MICROS_PER_MS;
        let mut until = self.later(step_micros + jitter_micros);

        let wall_clock_jumps = disturbance == 0;
        if wall_clock_jumps {
            until.wall_ms = input.timestamp_ms();
        }

        // After a pause of the process, all its timers fire late.
        let process_pauses = disturbance == 1;
        if process_pauses {
            self.now = until;
            self.endpoints[index].node.fire_timers(until);
            return;
        }

        for index in [0, 1] {
            let mut outputs = Vec::new();
            let node = &mut self.endpoints[index].node;
            node.advance_time(self.now, until, |batch| outputs.extend(batch));
            self.queue_outputs(index, outputs);
        }

        self.now = until;
    }

    /// Connects the two real cores.
    fn connect_cores(&mut self) {
        let now = self.now;
        let [a, b] = &mut self.endpoints;
        let id_a = node_id_at(0);
        let id_b = node_id_at(1);
        let from_a = a.node.core.introduction(Some(&id_b));
        let from_b = b.node.core.introduction(Some(&id_a));

        a.node.connect(&id_b, &from_b, now);
        b.node.connect(&id_a, &from_a, now);
    }

    fn disconnect_cores(&mut self, input: &mut FuzzInput<'_>) {
        let (reason, by_peer) = close_code(input);

        for index in [0, 1] {
            let other_id = node_id_at(1 - index);
            let endpoint = &mut self.endpoints[index];

            endpoint.in_flight.clear();
            for (stream, _) in std::mem::take(&mut endpoint.remote_stream_ids) {
                endpoint.node.drop_stream(stream);
            }

            let core = &mut endpoint.node.core;
            core.handle_disconnected(&other_id, reason, by_peer, self.now);
        }
    }

    /// Delivers or loses the outputs in flight between the two real cores.
    fn exchange_outputs(&mut self, input: &mut FuzzInput<'_>) {
        const ROUNDS_MAX: u8 = 6;
        /// Each round lasts longer than the one before by this time.
        const ROUND_GROWTH_MICROS: u64 = 500;

        let rounds = 1 + input.below(ROUNDS_MAX);
        let loss_mask = input.byte();

        for round in 0..rounds {
            for sender in [0, 1] {
                self.deliver_in_flight(sender, loss_mask);
            }
            self.now = self.later(u64::from(round) * ROUND_GROWTH_MICROS);
        }
    }

    /// Delivers the outputs in flight from one core. If the top bit of `loss_mask` is set, its
    /// lower seven bits select the lost messages in turn.
    fn deliver_in_flight(&mut self, sender: usize, loss_mask: u8) {
        const LOSS_ENABLED: u8 = 0x80;
        const SELECTOR_BITS: usize = 7;

        let has_loss = loss_mask & LOSS_ENABLED != 0;
        let outputs: Vec<_> = self.endpoints[sender].in_flight.drain(..).collect();

        for (position, output) in outputs.into_iter().enumerate() {
            let selector_bit = 1 << (position % SELECTOR_BITS);
            let is_lost = has_loss && loss_mask & selector_bit != 0;
            self.deliver_output(1 - sender, output, is_lost);

            for index in [0, 1] {
                self.queue_new_outputs(index);
            }
        }
    }

    /// Delivers an output of the other core to the core at `index`. Only messages can be lost.
    fn deliver_output(&mut self, index: usize, output: Output, is_lost: bool) {
        let now = self.now;
        let receiver_id = node_id_at(index);
        let sender_id = node_id_at(1 - index);
        let [a, b] = &mut self.endpoints;
        let (receiver, sender) = if index == 0 { (a, b) } else { (b, a) };

        let (stream, event) = match output {
            Output::Send { bytes, .. } | Output::SendOnStream { bytes, .. } => {
                if !is_lost {
                    receiver.node.core.handle_message(&sender_id, &bytes, now);
                }
                return;
            }
            Output::OpenStream { stream, .. } => {
                let receiver_stream = receiver.allocate_inbound_stream();
                receiver.remote_stream_ids.insert(receiver_stream, stream);
                sender.remote_stream_ids.insert(stream, receiver_stream);
                (stream, StreamEvent::Opened)
            }
            Output::Frame { stream, bytes } => {
                let sending_node = &mut sender.node;
                sending_node.handle_stream(&receiver_id, stream, StreamEvent::Sent, now);
                (stream, StreamEvent::Frame(bytes))
            }
            Output::Finish { stream } => (stream, StreamEvent::Finished),
            Output::Reset { stream } => (stream, StreamEvent::Lost),
            _ => return,
        };

        if let Some(&receiver_stream) = sender.remote_stream_ids.get(&stream) {
            let receiving_node = &mut receiver.node;
            receiving_node.handle_stream(&sender_id, receiver_stream, event, now);
        }
    }

    /// Connects or reconnects a fake peer.
    fn connect_fake_peer(&mut self, index: usize, input: &mut FuzzInput<'_>) {
        let peer = input.peer_of(&node_id_at(index));
        let introduction = input.introduction(&peer);

        let node = &mut self.endpoints[index].node;
        node.connect(&peer, &introduction, self.now);
    }

    fn disconnect_fake_peer(&mut self, index: usize, input: &mut FuzzInput<'_>) {
        let peer = input.peer_of(&node_id_at(index));
        let (reason, by_peer) = close_code(input);

        let endpoint = &mut self.endpoints[index];
        let streams = &mut endpoint.fake_peer_streams;
        streams.retain(|(node_id, _)| *node_id != peer);

        let core = &mut endpoint.node.core;
        core.handle_disconnected(&peer, reason, by_peer, self.now);
    }

    fn fail_dial(&mut self, index: usize, input: &mut FuzzInput<'_>) {
        let peer = input.peer_of(&node_id_at(index));
        let core = &mut self.endpoints[index].node.core;
        core.handle_dial_failed(&peer, None, self.now);
    }

    fn deliver_message(&mut self, index: usize, input: &mut FuzzInput<'_>) {
        let core = &mut self.endpoints[index].node.core;
        let from = input.node();
        input.set_pending_seqs(core.pending_numbers());

        let bytes = if input.rarely() {
            Bytes::copy_from_slice(input.raw_bytes(RAW_LEN_MAX))
        } else {
            input.message()
        };
        core.handle_message(&from, &bytes, self.now);
    }

    /// Delivers a frame, usually on an open stream.
    fn deliver_frame(&mut self, index: usize, input: &mut FuzzInput<'_>) {
        let (peer, stream) = self.choose_or_open_stream(index, input);
        let bytes = if input.rarely() {
            Bytes::copy_from_slice(input.raw_bytes(RAW_LEN_MAX))
        } else {
            input.frame()
        };

        let node = &mut self.endpoints[index].node;
        node.handle_stream(&peer, stream, StreamEvent::Frame(bytes), self.now);
    }

    fn deliver_stream_event(&mut self, index: usize, input: &mut FuzzInput<'_>) {
        let (peer, stream) = self.choose_or_open_stream(index, input);
        let events = [
            StreamEvent::Opened,
            StreamEvent::Sent,
            StreamEvent::Finished,
            StreamEvent::Lost,
        ];
        let event = input.choose(&events);

        let node = &mut self.endpoints[index].node;
        node.handle_stream(&peer, stream, event, self.now);
    }

    /// Returns one of the four latest streams to fake peers, or has a fake peer open a new one.
    fn choose_or_open_stream(
        &mut self,
        index: usize,
        input: &mut FuzzInput<'_>,
    ) -> (NodeId, StreamId) {
        const REUSE_SELECTOR_MIN: u8 = 64;
        const LATEST_STREAMS: usize = 4;

        let endpoint = &mut self.endpoints[index];
        let selector = input.byte();
        let stream_count = endpoint.fake_peer_streams.len();

        let prefers_reuse = selector >= REUSE_SELECTOR_MIN;
        if prefers_reuse && stream_count > 0 {
            let candidate_count = stream_count.min(LATEST_STREAMS);
            let steps_back = usize::from(selector) % candidate_count;
            let latest_index = stream_count - 1;
            return endpoint.fake_peer_streams[latest_index - steps_back].clone();
        }

        let peer = input.peer_of(&node_id_at(index));
        let stream = endpoint.allocate_inbound_stream();

        let node = &mut endpoint.node;
        node.handle_stream(&peer, stream, StreamEvent::Opened, self.now);
        endpoint.fake_peer_streams.push((peer.clone(), stream));
        self.queue_new_outputs(index);

        (peer, stream)
    }

    /// Checks that queries succeed and are consistent.
    fn check_queries(&mut self, index: usize, input: &mut FuzzInput<'_>) {
        let core = &self.endpoints[index].node.core;
        let peer = input.node();
        let state_type = input.state_type();

        let mut page = 0;
        loop {
            let (records, next) = core.visible_page(&state_type, page);
            for record in &records {
                let has_slot = core.slot_of(record).is_some();
                assert!(has_slot, "{record:?} is listed but has no slot");
                assert!(!record.deleted, "{record:?} is listed but deleted");
            }

            let Some(next_page) = next else {
                break;
            };
            page = next_page;
        }

        let nodes = core.nodes();
        let alive_ids = core.alive_ids();
        assert!(alive_ids.iter().all(|id| nodes.contains_key(id)));
        assert_eq!(core.explain(&peer).is_some(), core.node(&peer).is_some());
        assert!(core.presences(|_| true).len() <= nodes.len());

        // These queries only have to return without a panic.
        let _ = core.counters();
        let _ = core.outbox_positions();
        let _ = core.introduction(Some(&peer));
    }

    fn evaluate_introduction(&mut self, index: usize, input: &mut FuzzInput<'_>) {
        let peer = input.node();
        let introduction = input.introduction(&peer);

        let core = &mut self.endpoints[index].node.core;
        let _ = core.evaluate_admission(&introduction, self.now);
    }

    /// Runs a user's command, with arguments that `Cluster` would accept.
    fn run_command(&mut self, index: usize, selector: u8, input: &mut FuzzInput<'_>) {
        let now = self.now;
        let endpoint = &mut self.endpoints[index];

        match selector {
            0 | 1 => endpoint.write(input, now),
            2 => endpoint.write_many(input, now),
            3 => endpoint.remove(input, now),
            4 => endpoint.confirm(input, now),
            5 => endpoint.set_sync(input, now),
            6 => endpoint.forget_node(input, now),
            _ => match input.below(8) {
                0 => endpoint.node.core.leave(now),
                1 => endpoint.node.core.on_new_certificate(now),
                2 => _ = endpoint.node.core.next_version(now),
                _ => endpoint.set_tags(input, now),
            },
        }
    }
}

impl Endpoint {
    /// Creates a core. Each of the lower four bits of `settings` changes its configuration.
    fn new(name: &str, settings: u8) -> Self {
        let has_short_retention = settings & 1 != 0;
        let has_few_connections = settings & 2 != 0;
        let has_zone_and_disabled_type = settings & 4 != 0;
        let has_fast_detection = settings & 8 != 0;

        let node = CheckedCore::new(name, |config| {
            if has_short_retention {
                config.dead_node_reclaim = Duration::from_secs(20);
                config.tombstone_ttl = Duration::from_secs(10);
            }
            if has_few_connections {
                config.max_connections = 2;
            }
            if has_zone_and_disabled_type {
                config.disabled.insert(StateType::CONNTRACK);
                config.zone = Some("east".into());
            }
            if has_fast_detection {
                *config = config.clone().with_fast_detection();
            }
        });

        let mut disabled_types = BTreeSet::new();
        if has_zone_and_disabled_type {
            disabled_types.insert(StateType::CONNTRACK);
        }

        Self {
            node,
            in_flight: VecDeque::new(),
            remote_stream_ids: BTreeMap::new(),
            fake_peer_streams: Vec::new(),
            next_inbound_number: 2,
            disabled_types,
            last_ticket: 0,
        }
    }

    /// Allocates the id of a stream that a peer opens. Such streams have the even numbers.
    fn allocate_inbound_stream(&mut self) -> StreamId {
        let stream = StreamId(self.next_inbound_number);
        self.next_inbound_number += 2;
        stream
    }

    fn write(&mut self, input: &mut FuzzInput<'_>, now: Now) {
        let state_type = input.state_type();
        let key = input.valid_key();
        let value = Value::from_checked(input.valid_value());
        let mut options = Options {
            urgent: input.flag(),
            ..Options::default()
        };
        // One write in four expires, and none once the input is exhausted.
        let expires = input.below(4) == 3;
        if expires {
            options.ttl = Some(Duration::from_millis(input.number()));
        }

        let core = &mut self.node.core;
        let result = core.broadcast(&state_type, &key, value, options, now);
        let stored = core.get(&state_type, &key);

        let must_be_stored = options.ttl.is_none() && !self.disabled_types.contains(&state_type);
        if must_be_stored && let Ok(record) = result {
            assert_eq!(stored, Some(record), "the written record is not stored");
        }
    }

    fn write_many(&mut self, input: &mut FuzzInput<'_>, now: Now) {
        let mut records = Vec::new();
        for _ in 0..input.below(4) {
            records.push(self.arbitrary_record(input, now));
        }

        let count = records.len();
        if let Ok(accepted) = self.node.core.broadcast_many(records, now) {
            assert!(accepted <= count);
        }
    }

    fn arbitrary_record(&self, input: &mut FuzzInput<'_>, now: Now) -> SyncableState {
        let source_node = if input.rarely() {
            input.node()
        } else {
            self.node.core.local_node().node_id
        };

        // The corpus depends on the order in which these fields consume the input.
        let state_type = input.state_type();
        let value = Value::from_checked(input.valid_value());
        let key = input.valid_key();
        let version = input.number();

        let mut record = SyncableState::new(state_type, key, value, version, source_node);
        record.timestamp = now.wall();
        record.deleted = input.rarely();
        record
    }

    fn remove(&mut self, input: &mut FuzzInput<'_>, now: Now) {
        let state_type = input.state_type();
        let key = input.valid_key();

        self.node.core.remove(&state_type, &key, now);

        let stored = self.node.core.get(&state_type, &key);
        assert_eq!(stored, None, "the removed record is still stored");
    }

    fn confirm(&mut self, input: &mut FuzzInput<'_>, now: Now) {
        const TIMEOUT_MAX_MS: u64 = 86_400_000;

        self.last_ticket += 1;
        self.node.expect_confirmation(self.last_ticket);

        let timeout = Duration::from_millis(input.number().min(TIMEOUT_MAX_MS));
        let state_type = input.state_type();
        let key = input.valid_key();

        let core = &mut self.node.core;
        core.confirm(&state_type, &key, timeout, self.last_ticket, now);
    }

    /// Enables a type, or disables it and drops its records as the driver does.
    fn set_sync(&mut self, input: &mut FuzzInput<'_>, now: Now) {
        let state_type = input.state_type();
        let is_enabled = input.flag();

        self.node.core.set_sync(&state_type, is_enabled, now);
        if is_enabled {
            self.disabled_types.remove(&state_type);
            return;
        }

        self.disabled_types.insert(state_type.clone());
        let mut page = Some(0);
        while let Some(current) = page {
            page = self.node.core.drop_page(&state_type, current, now);
        }
    }

    fn forget_node(&mut self, input: &mut FuzzInput<'_>, now: Now) {
        let core = &mut self.node.core;
        let node_id = input.node();
        let was_member = core.node(&node_id).is_some();

        let result = core.forget(&node_id, now);
        if result.is_ok() {
            assert!(was_member);
            assert!(core.node(&node_id).is_none());
        }
    }

    fn set_tags(&mut self, input: &mut FuzzInput<'_>, now: Now) {
        let tags = input.tags();
        self.node.core.set_tags(tags.clone(), now);
        assert_eq!(self.node.core.local_node().tags, tags);
    }
}

/// Whether an output is traffic that may be meant for `receiver`. An output on an open stream names
/// no peer, so its stream is looked up on delivery.
fn may_reach(output: &Output, receiver: &NodeId) -> bool {
    match output {
        Output::Send { to, .. }
        | Output::SendOnStream { to, .. }
        | Output::OpenStream { to, .. } => to == receiver,
        Output::Frame { .. } | Output::Finish { .. } | Output::Reset { .. } => true,
        _ => false,
    }
}

/// A close code, and whether the peer has closed the connection.
fn close_code(input: &mut FuzzInput<'_>) -> (CloseCode, bool) {
    let codes = [
        CloseCode::UNSPECIFIED,
        CloseCode::LEFT,
        CloseCode::RESTARTING,
        CloseCode::RATE_LIMITED,
    ];
    (input.choose(&codes), input.flag())
}
