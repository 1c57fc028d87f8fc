//! Helpers for the core's unit tests.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::fixtures::seeded_core_with;
pub(crate) use super::fixtures::{
    FakeCrypto, WALL_MS, at, config, connect, core, core_with, drain, id, message,
};
use crate::proto::{Now, Output, Protocol};
use crate::wire::message::{ExchangeOpen, Wants};
use crate::wire::{StreamEvent, StreamId, codec};
use crate::{
    EventKind, NodeId,
    types::state::{Options, StateType, SyncableState, Value},
};

/// For `handle_disconnected`: the peer closed the connection.
pub(crate) const BY_PEER: bool = true;
/// For `handle_disconnected`: this node closed the connection, or it was lost.
pub(crate) const NOT_BY_PEER: bool = false;

/// The number that a `Wire` gives to the first stream at the accepting end.
const FIRST_ACCEPTED_STREAM: u64 = 1_000;

pub(crate) fn core_seeded(name: &str, seed: u64) -> Protocol {
    seeded_core_with(name, seed, |_| ())
}

impl Protocol {
    /// Sets the time for a rule that a test calls directly, and not through an entry point.
    pub(crate) fn as_of(&mut self, now: Now) -> &mut Self {
        self.cx.now = now;
        self
    }
}

/// The messages among the outputs, by receiver.
pub(crate) fn sent(outputs: &[Output]) -> Vec<(NodeId, Bytes)> {
    outputs
        .iter()
        .filter_map(|output| match output {
            Output::Send { to, bytes } | Output::SendOnStream { to, bytes } => {
                Some((to.clone(), bytes.clone()))
            }
            _ => None,
        })
        .collect()
}

/// Drains a core's outputs, and returns the messages for one peer.
pub(crate) fn drain_sent_to(core: &mut Protocol, peer: &str) -> Vec<Bytes> {
    sent(&drain(core))
        .into_iter()
        .filter(|(to, _)| to.as_str() == peer)
        .map(|(_, bytes)| bytes)
        .collect()
}

/// The kinds of all parts of the messages among the outputs.
pub(crate) fn sent_kinds(outputs: &[Output]) -> Vec<u8> {
    sent(outputs)
        .iter()
        .flat_map(|(_, bytes)| part_kinds(bytes))
        .collect()
}

/// The kinds of a message's parts, in order.
pub(crate) fn part_kinds(message: &Bytes) -> Vec<u8> {
    let parts = codec::parts(message).unwrap();
    parts.into_iter().map(|(kind, _)| kind).collect()
}

/// The bodies of a message's parts of one kind.
pub(crate) fn part_bodies(message: &Bytes, part_kind: u8) -> Vec<Bytes> {
    let parts = codec::parts(message).unwrap();
    parts
        .into_iter()
        .filter(|(kind, _)| *kind == part_kind)
        .map(|(_, body)| body)
        .collect()
}

/// The events among the outputs, each with the name of its node, or an empty string.
pub(crate) fn events(outputs: &[Output]) -> Vec<(EventKind, String)> {
    let mut events = Vec::new();
    for output in outputs {
        if let Output::Event(event) = output {
            let node = event.node_id.as_ref().map(ToString::to_string);
            events.push((event.kind, node.unwrap_or_default()));
        }
    }
    events
}

/// The nodes named by the events of one kind among the outputs.
pub(crate) fn event_nodes(outputs: &[Output], event_kind: EventKind) -> Vec<String> {
    events(outputs)
        .into_iter()
        .filter(|(kind, _)| *kind == event_kind)
        .map(|(_, node)| node)
        .collect()
}

/// Delivers a message of one part to a core.
pub(crate) fn receive_part<T: serde::Serialize>(
    core: &mut Protocol,
    sender: &str,
    kind: u8,
    body: &T,
    ms: u64,
) {
    core.handle_message(&id(sender), &message(kind, body), at(ms));
}

/// Delivers a frame of a stream to a core.
pub(crate) fn receive_frame(
    core: &mut Protocol,
    sender: &str,
    stream: StreamId,
    frame: Bytes,
    ms: u64,
) {
    core.handle_stream(&id(sender), stream, StreamEvent::Frame(frame), at(ms));
}

/// The opening of a push-pull that lists no types.
pub(crate) fn empty_open() -> ExchangeOpen {
    ExchangeOpen {
        clock: 0,
        members: 0,
        types: Vec::new(),
        disabled: Vec::new(),
    }
}

/// A last `Wants` frame that requests nothing.
pub(crate) fn last_wants() -> Wants {
    Wants {
        last: true,
        ..Wants::default()
    }
}

/// Broadcasts a value with the default options.
pub(crate) fn publish<T: serde::Serialize>(
    core: &mut Protocol,
    state_type: &StateType,
    key: &str,
    value: &T,
    ms: u64,
) -> SyncableState {
    let value = Value::encode(value).unwrap();
    core.broadcast(state_type, key, value, Options::default(), at(ms))
        .unwrap()
}

/// Two cores joined by a connection without delay.
pub(crate) struct Wire<'a> {
    pub(crate) cores: [&'a mut Protocol; 2],
    /// Kinds of messages that never arrive.
    pub(crate) lost_kinds: &'a [u8],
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
            // Deliver until neither end has outputs.
            while self.deliver_from(0, ms) || self.deliver_from(1, ms) {}
        }
    }

    /// Delivers one end's outputs to the other, and returns whether there were any.
    pub(crate) fn deliver_from(&mut self, end: usize, ms: u64) -> bool {
        let outputs = drain(self.cores[end]);
        let me = self.cores[end].id().clone();
        let other_end = 1 - end;
        let peer = self.cores[other_end].id().clone();

        for output in &outputs {
            let (stream, event) = match output {
                Output::Send { to, bytes } | Output::SendOnStream { to, bytes } => {
                    if *to == peer && self.lets_through(bytes) {
                        self.cores[other_end].handle_message(&me, bytes, at(ms));
                    }
                    continue;
                }
                Output::OpenStream { stream, .. } => {
                    // A core expects even numbers for the streams that its peers open.
                    let even_offset = 2 * self.streams.len() as u64;
                    let remote_stream = StreamId(FIRST_ACCEPTED_STREAM + even_offset);
                    self.streams.insert((end, *stream), remote_stream);
                    self.streams.insert((other_end, remote_stream), *stream);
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
                self.cores[other_end].handle_stream(&me, *remote_stream, event, at(ms));
            }
        }

        !outputs.is_empty()
    }

    /// Whether a message arrives. Its first part decides.
    fn lets_through(&self, message: &Bytes) -> bool {
        let Ok(parts) = codec::parts(message) else {
            return false;
        };

        parts
            .first()
            .is_some_and(|(kind, _)| !self.lost_kinds.contains(kind))
    }
}

pub(crate) fn wire<'a>(a: &'a mut Protocol, b: &'a mut Protocol, lost_kinds: &'a [u8]) -> Wire<'a> {
    Wire {
        cores: [a, b],
        lost_kinds,
        streams: BTreeMap::new(),
    }
}
