//! Benchmarks a protocol core in a connected cluster, without sockets, keys or a clock.
//!
//! A hand-off is a message that passes records to a peer, which acknowledges and relays them.

use std::time::Duration;

use bytes::Bytes;
use phalanx_proto::{
    NodeId,
    proto::{
        Output, Protocol,
        testing::fixtures::{at, core_with, drain},
    },
    types::state::{Options, StateType, Value},
    wire::{
        codec::{self, Packet},
        message::{Digests, Ping, SpreadHead, Took, kind},
    },
};

/// The age of the cluster when measuring starts.
const CLUSTER_AGE_MS: u64 = 60_000;
/// The time between two operations, which keeps a write from being batched with the last.
const STEP_MS: u64 = 2;
/// The number of keys that writes reuse, so that the store does not grow.
const KEY_COUNT: u64 = 1_000;
const NODE_PORT: u16 = 7946;

/// The measured core and one of its peers.
pub struct Hub {
    core: Protocol,
    peer: Protocol,
    state_type: StateType,
    now_ms: u64,
    record_number: u64,
}

impl Hub {
    /// Creates a cluster of `nodes` members.
    #[must_use]
    pub fn among(nodes: usize) -> Self {
        let mut core = new_core(0);
        let mut peer = new_core(1);
        connect(&mut core, &mut peer);

        for number in 2..nodes {
            let mut member = new_core(number);
            connect(&mut core, &mut member);
            connect(&mut peer, &mut member);
        }

        // Exclude the start-up traffic from the measurement.
        run_startup_timers(&mut core);
        run_startup_timers(&mut peer);

        Self {
            core,
            peer,
            state_type: StateType::from("records"),
            now_ms: CLUSTER_AGE_MS,
            record_number: 0,
        }
    }

    /// Writes and disseminates a record. Returns the number of hand-offs.
    pub fn write(&mut self) -> usize {
        let value = record_value(self.record_number);
        self.advance();

        let number = self.record_number;
        broadcast(&mut self.core, &self.state_type, number, value, self.now_ms);

        let acks = acknowledge_handoffs(&mut self.core);
        self.receive_acks(&acks);
        acks.len()
    }

    /// Returns a hand-off with a new record of the peer.
    ///
    /// # Panics
    ///
    /// If a write produces no message.
    pub fn message(&mut self) -> Bytes {
        let value = record_value(self.record_number);
        self.advance();

        let number = self.record_number;
        broadcast(&mut self.peer, &self.state_type, number, value, self.now_ms);

        let outputs = drain(&mut self.peer);
        let messages: Vec<_> = outputs.into_iter().filter_map(sent_message).collect();

        // Acknowledge the hand-offs, so that the peer does not repeat them.
        let handoffs = messages.iter().filter_map(handoff_number).collect();
        let ack = encode_ack(handoffs);
        let core_id = self.core.local_node().node_id;
        self.peer.handle_datagram(&core_id, &ack, at(self.now_ms));

        messages.into_iter().next().expect("a write is sent")
    }

    /// Relays a hand-off and processes the acknowledgements. Returns the number of hand-offs sent.
    pub fn relay(&mut self, message: &Bytes) -> usize {
        let from = self.peer.local_node().node_id;
        self.core.handle_datagram(&from, message, at(self.now_ms));

        let acks = acknowledge_handoffs(&mut self.core);
        self.receive_acks(&acks);
        acks.len()
    }

    /// Answers a ping. Returns the number of outputs.
    pub fn ping(&mut self) -> usize {
        self.advance();

        let digests = Digests {
            state: 0,
            members: 0,
            settled: false,
        };
        let ping = Ping {
            seq: self.now_ms,
            digests,
        };
        let mut packet = Packet::new();
        packet.push(kind::PING, &ping);
        let datagram = packet.into_bytes();

        let from = self.peer.local_node().node_id;
        self.core.handle_datagram(&from, &datagram, at(self.now_ms));
        drain(&mut self.core).len()
    }

    fn receive_acks(&mut self, acks: &[(NodeId, Bytes)]) {
        for (from, ack) in acks {
            self.core.handle_datagram(from, ack, at(self.now_ms));
        }
        drain(&mut self.core);
    }

    /// Advances the time and the record number.
    fn advance(&mut self) {
        self.now_ms += STEP_MS;
        self.record_number += 1;
    }
}

fn sent_message(output: Output) -> Option<Bytes> {
    match output {
        Output::Send { bytes, .. } | Output::SendOnStream { bytes, .. } => Some(bytes),
        _ => None,
    }
}

fn new_core(number: usize) -> Protocol {
    core_with(&format!("n{number:05}"), |config| {
        let [.., high, low] = number.to_be_bytes();
        config.address = ([10, 0, high, low], NODE_PORT).into();
    })
}

/// Fires all timers that expire before measuring starts, and discards their outputs.
fn run_startup_timers(core: &mut Protocol) {
    let now = at(CLUSTER_AGE_MS);
    while let Some(deadline) = core.poll_timeout()
        && deadline <= now.time
    {
        core.handle_timeout(now);
        drain(core);
    }
}

fn record_value(number: u64) -> Value {
    Value::encode(&format!("{number:031x}")).expect("a short string")
}

fn broadcast(core: &mut Protocol, state_type: &StateType, number: u64, value: Value, now_ms: u64) {
    let key = format!("{:016x}", number % KEY_COUNT);
    core.broadcast(state_type, &key, value, Options::default(), at(now_ms))
        .expect("a running core accepts records");
}

fn connect(a: &mut Protocol, b: &mut Protocol) {
    let from_a = a.introduction(None);
    let from_b = b.introduction(None);
    let node_a = a.local_node();
    let node_b = b.local_node();
    let rtt = Duration::from_micros(500);

    a.handle_connected(&node_b.node_id, &from_b, Some(node_b.address), rtt, at(0));
    b.handle_connected(&node_a.node_id, &from_a, Some(node_a.address), rtt, at(0));
    drain(a);
}

/// The number of the hand-off in `message`, if there is one.
fn handoff_number(message: &Bytes) -> Option<u64> {
    let parts = codec::parts(message).ok()?;
    let (_, body) = parts.into_iter().find(|(part, _)| *part == kind::SPREAD)?;

    let (encoded_head, _) = codec::head_and_rest(&body).ok()?;
    let head: SpreadHead = codec::decode(&encoded_head).ok()?;
    Some(head.handoff)
}

/// Drains a core's outputs. Returns the recipient of each hand-off, with the acknowledgement that
/// it would send.
fn acknowledge_handoffs(core: &mut Protocol) -> Vec<(NodeId, Bytes)> {
    drain(core).into_iter().filter_map(ack_for).collect()
}

fn ack_for(output: Output) -> Option<(NodeId, Bytes)> {
    let (Output::Send { to, bytes } | Output::SendOnStream { to, bytes }) = output else {
        return None;
    };

    let number = handoff_number(&bytes)?;
    Some((to, encode_ack(vec![number])))
}

fn encode_ack(handoffs: Vec<u64>) -> Bytes {
    let mut packet = Packet::new();
    packet.push(kind::TOOK, &Took { handoffs });
    packet.into_bytes()
}
