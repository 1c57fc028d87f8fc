//! Benchmarks a protocol core in a connected cluster, without sockets, keys or a clock.

use std::time::Duration;

use bytes::Bytes;

use crate::{
    NodeId, Options, StateType, Value,
    proto::{
        Output, Protocol,
        testing::fixtures::{at, core_with, drain},
    },
    wire::{
        codec::{self, Packet},
        message::{Digests, Ping, SpreadHead, Took, kind},
    },
};

/// The age of the cluster when measuring starts.
const AGE_MS: u64 = 60_000;

/// The measured core and one of its peers.
pub struct Hub {
    core: Protocol,
    peer: Protocol,
    of: StateType,
    ms: u64,
    written: u64,
}

impl Hub {
    /// Creates a cluster of `nodes` members.
    #[must_use]
    pub fn among(nodes: usize) -> Self {
        let new = |number: usize| {
            core_with(&format!("n{number:05}"), |config| {
                let [.., high, low] = number.to_be_bytes();
                config.address = ([10, 0, high, low], 7946).into();
            })
        };
        let (mut core, mut peer) = (new(0), new(1));
        connect(&mut core, &mut peer);
        for number in 2..nodes {
            let mut other = new(number);
            connect(&mut core, &mut other);
            connect(&mut peer, &mut other);
        }
        let mut hub = Self {
            core,
            peer,
            of: StateType::from("records"),
            ms: AGE_MS,
            written: 0,
        };
        for core in [&mut hub.core, &mut hub.peer] {
            // Exclude the start-up traffic from the measurement.
            while core
                .poll_timeout()
                .is_some_and(|due| due <= at(AGE_MS).time)
            {
                core.handle_timeout(at(AGE_MS));
                drain(core);
            }
        }
        hub
    }

    /// Writes and spreads a record. Returns the number of hand-offs.
    pub fn write(&mut self) -> usize {
        let value = Value::encode(&format!("{:031x}", self.written)).expect("a short string");
        self.pass_time();
        broadcast(&mut self.core, &self.of, self.written, value, self.ms);
        let acks = answers(&mut self.core);
        self.receive(&acks);
        acks.len()
    }

    /// Returns a hand-off with a new record of the peer.
    ///
    /// # Panics
    ///
    /// If a write makes no message.
    pub fn message(&mut self) -> Bytes {
        let value = Value::encode(&format!("{:031x}", self.written)).expect("a short string");
        self.pass_time();
        broadcast(&mut self.peer, &self.of, self.written, value, self.ms);
        let sent = drain(&mut self.peer)
            .into_iter()
            .filter_map(|output| match output {
                Output::Send { bytes, .. } | Output::SendOnStream { bytes, .. } => Some(bytes),
                _ => None,
            });
        let sent: Vec<_> = sent.collect();
        let took = Took {
            handoffs: sent.iter().filter_map(number_of).collect(),
        };
        let me = self.core.local_node().node_id;
        let mut packet = Packet::new();
        packet.push(kind::TOOK, &took);
        self.peer
            .handle_datagram(&me, &packet.into_bytes(), at(self.ms));
        sent.into_iter().next().expect("a write is sent")
    }

    /// Relays a hand-off and processes the acknowledgements. Returns the number of hand-offs sent.
    pub fn relay(&mut self, message: &Bytes) -> usize {
        let from = self.peer.local_node().node_id;
        self.core.handle_datagram(&from, message, at(self.ms));
        let acks = answers(&mut self.core);
        self.receive(&acks);
        acks.len()
    }

    /// Answers a ping. Returns the number of outputs.
    pub fn ping(&mut self) -> usize {
        self.pass_time();
        let digests = Digests {
            state: 0,
            members: 0,
            settled: false,
        };
        let mut packet = Packet::new();
        packet.push(
            kind::PING,
            &Ping {
                seq: self.ms,
                digests,
            },
        );
        let from = self.peer.local_node().node_id;
        self.core
            .handle_datagram(&from, &packet.into_bytes(), at(self.ms));
        drain(&mut self.core).len()
    }

    fn receive(&mut self, acks: &[(NodeId, Bytes)]) {
        for (from, ack) in acks {
            self.core.handle_datagram(from, ack, at(self.ms));
        }
        drain(&mut self.core);
    }

    /// Advances time, so that the next write is not batched with the last.
    fn pass_time(&mut self) {
        self.ms += 2;
        self.written += 1;
    }
}

fn broadcast(core: &mut Protocol, state_type: &StateType, number: u64, value: Value, now_ms: u64) {
    // Reuse a thousand keys, so that the store does not grow.
    let key = format!("{:016x}", number % 1_000);
    core.broadcast(state_type, &key, value, Options::default(), at(now_ms))
        .expect("a running core takes records");
}

fn connect(a: &mut Protocol, b: &mut Protocol) {
    let (from_a, from_b) = (a.introduction(None), b.introduction(None));
    let (one, other) = (a.local_node(), b.local_node());
    let rtt = Duration::from_micros(500);
    a.handle_connected(&other.node_id, &from_b, Some(other.address), rtt, at(0));
    b.handle_connected(&one.node_id, &from_a, Some(one.address), rtt, at(0));
    drain(a);
}

/// The number of the hand-off in `message`, if there is one.
fn number_of(message: &Bytes) -> Option<u64> {
    let (_, body) = codec::parts(message)
        .ok()?
        .into_iter()
        .find(|(part, _)| *part == kind::SPREAD)?;
    let head: SpreadHead = codec::decode(&codec::head_and_rest(&body).ok()?.0).ok()?;
    Some(head.handoff)
}

/// The acknowledgement of each message that a core has just sent.
fn answers(core: &mut Protocol) -> Vec<(NodeId, Bytes)> {
    let sent = drain(core).into_iter().filter_map(|output| match output {
        Output::Send { to, bytes } | Output::SendOnStream { to, bytes } => {
            Some((to, number_of(&bytes)?))
        }
        _ => None,
    });
    let answer = |(from, number)| {
        let mut packet = Packet::new();
        packet.push(
            kind::TOOK,
            &Took {
                handoffs: vec![number],
            },
        );
        (from, packet.into_bytes())
    };
    sent.map(answer).collect()
}
