//! Helpers for the core's unit tests.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;

use super::fixtures::made;
pub(crate) use super::fixtures::{Seal, WALL_MS, at, config, core_with, drain, id};
use crate::proto::{Now, Output, Protocol};
use crate::wire::{Packet, StreamEvent, StreamId, codec, kind};
use crate::{EventKind, NodeId};

/// A core of that name, at an address of its own.
pub(crate) fn core(name: &str) -> Protocol {
    core_with(name, |_| ())
}

pub(crate) fn core_seeded(name: &str, seed: u64) -> Protocol {
    made(name, seed, |_| ())
}

impl Protocol {
    /// Sets the time for a rule that a test calls directly, and not through an entry point.
    pub(crate) fn as_of(&mut self, now: Now) -> &mut Self {
        self.cx.now = now;
        self
    }

    pub(crate) fn own_chain_hash(&self) -> u64 {
        self.cx.members.me().signed.chain_hash
    }

    pub(crate) fn has_entry(
        &self,
        state_type: &crate::StateType,
        source: &NodeId,
        epoch: u64,
    ) -> bool {
        !self.store.ranges(state_type, source, epoch).is_empty()
    }

    /// All records of a type, as the answer to a pull.
    pub(crate) fn packet_of(&self, state_type: &crate::StateType, now: Now) -> Bytes {
        let mut packet = Packet::new();
        for batch in self
            .store
            .delta(state_type, &BTreeMap::new(), usize::MAX, now)
            .0
        {
            packet.push(kind::RECORDS, &batch);
        }
        packet.into_bytes()
    }

    /// Whether this chain of the writer signed a stored record.
    pub(crate) fn has_records_by(&self, writer: &NodeId, chain_hash: u64) -> bool {
        self.store.has_signer(writer, chain_hash)
    }
}

/// The messages among the outputs, by receiver.
pub(crate) fn sent(outputs: &[Output]) -> Vec<(NodeId, Bytes)> {
    let send = |output: &Output| match output {
        Output::Send { to, bytes } | Output::SendOnStream { to, bytes } => {
            Some((to.clone(), bytes.clone()))
        }
        _ => None,
    };
    outputs.iter().filter_map(send).collect()
}

pub(crate) fn events(outputs: &[Output]) -> Vec<(EventKind, String)> {
    let event = |output: &Output| match output {
        Output::Event(event) => Some((
            event.kind,
            event
                .node_id
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
        )),
        _ => None,
    };
    outputs.iter().filter_map(event).collect()
}

/// Connects two cores, as the transport does once both have admitted one another.
pub(crate) fn connect(a: &mut Protocol, b: &mut Protocol, now: Now) {
    let (from_a, from_b) = (a.introduction(Some(b.id())), b.introduction(Some(a.id())));
    let (a_id, b_id) = (a.id().clone(), b.id().clone());
    let rtt = Duration::from_micros(500);
    a.handle_connected(&b_id, &from_b, Some(b.local_node().address), rtt, now);
    b.handle_connected(&a_id, &from_a, Some(a.local_node().address), rtt, now);
}

/// A message of one part.
pub(crate) fn message<T: serde::Serialize>(kind: u8, body: &T) -> Bytes {
    let mut packet = Packet::new();
    packet.push(kind, body);
    packet.into_bytes()
}

/// Two cores joined by a connection without delay.
pub(crate) struct Wire<'a> {
    pub(crate) cores: [&'a mut Protocol; 2],
    /// Kinds of messages that never arrive.
    pub(crate) lost: &'a [u8],
    /// The other end's number of each stream, by end and number.
    pub(crate) streams: BTreeMap<(usize, StreamId), StreamId>,
}

impl Wire<'_> {
    /// Lets time pass from `from` to `to`, in steps of a millisecond.
    pub(crate) fn run(&mut self, from: u64, to: u64) {
        for ms in from..to {
            for end in [0, 1] {
                self.cores[end].handle_timeout(at(ms));
            }
            while self.pass(0, ms) || self.pass(1, ms) {}
        }
    }

    /// Delivers one end's outputs to the other, and returns whether there were any.
    pub(crate) fn pass(&mut self, end: usize, ms: u64) -> bool {
        let outputs = drain(self.cores[end]);
        let (me, peer) = (
            self.cores[end].id().clone(),
            self.cores[1 - end].id().clone(),
        );
        for output in &outputs {
            let (stream, event) = match output {
                Output::Send { to, bytes } | Output::SendOnStream { to, bytes } => {
                    let mut kinds = codec::parts(bytes)
                        .into_iter()
                        .flatten()
                        .map(|(kind, _)| kind);
                    let kind = kinds.next();
                    if *to == peer && kind.is_some_and(|kind| !self.lost.contains(&kind)) {
                        self.cores[1 - end].handle_message(&me, bytes, at(ms));
                    }
                    continue;
                }
                Output::OpenStream { stream, .. } => {
                    let remote_stream = StreamId(1_000 + 2 * self.streams.len() as u64);
                    self.streams.insert((end, *stream), remote_stream);
                    self.streams.insert((1 - end, remote_stream), *stream);
                    (*stream, StreamEvent::Opened)
                }
                Output::Frame { stream, bytes } => (*stream, StreamEvent::Frame(bytes.clone())),
                Output::Finish { stream } => (*stream, StreamEvent::Finished),
                Output::Reset { stream } => (*stream, StreamEvent::Lost),
                _ => continue,
            };
            if matches!(event, StreamEvent::Frame(_)) {
                self.cores[end].handle_stream(&peer, stream, StreamEvent::Sent, at(ms));
            }
            if let Some(remote_stream) = self.streams.get(&(end, stream)) {
                self.cores[1 - end].handle_stream(&me, *remote_stream, event, at(ms));
            }
        }
        !outputs.is_empty()
    }
}

pub(crate) fn wire<'a>(a: &'a mut Protocol, b: &'a mut Protocol, lost: &'a [u8]) -> Wire<'a> {
    Wire {
        cores: [a, b],
        lost,
        streams: BTreeMap::new(),
    }
}
