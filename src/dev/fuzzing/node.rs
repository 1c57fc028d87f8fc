//! Wraps a fuzzed core and checks its outputs against invariants that hold for any sequence of
//! inputs.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    ClusterEvent, EventKind, NodeId, NodeStatus,
    proto::{
        AHEAD_MAX_MS, Now, Output, Protocol, ProtocolConfig,
        testing::fixtures::{WALL_MS, core_with, drain, id},
    },
    wire::{CloseCode, StreamEvent, StreamId, codec, hello::Introduction, limits},
};

/// Outputs of one input before it counts as a loop: a frame full of the smallest records gives some
/// 50,000.
const OUTPUTS_MAX: usize = 100_000;
/// Frames that may be queued on one stream. The transport ends the stream beyond this.
const FRAMES_WAITING_MAX: usize = 32;
/// Timers that may be due one after another within one step of time.
const TIMERS_MAX: usize = 64;

/// A stream as its host knows it.
#[derive(Clone, Debug, Default)]
struct Stream {
    waiting: usize,
    finished: bool,
}

/// A core, and the state needed to check its outputs.
#[derive(Clone)]
pub(super) struct CheckedCore {
    pub(super) core: Protocol,
    me: NodeId,
    /// Each member's epoch and incarnation, in the table's order.
    lives: Vec<(NodeId, (u64, u64))>,
    paths: BTreeMap<NodeId, NodeStatus>,
    streams: BTreeMap<StreamId, Stream>,
    last_opened: u64,
    /// The wall clock when timers last fired.
    wall_ms: u64,
    tickets: BTreeSet<u64>,
    synced: bool,
    pub(super) left: bool,
}

impl CheckedCore {
    pub(super) fn new(name: &str, configure: impl FnOnce(&mut ProtocolConfig)) -> Self {
        Self {
            core: core_with(name, configure),
            me: id(name),
            lives: Vec::new(),
            paths: BTreeMap::new(),
            streams: BTreeMap::new(),
            last_opened: 0,
            wall_ms: WALL_MS,
            tickets: BTreeSet::new(),
            synced: false,
            left: false,
        }
    }

    /// Delivers a stream event, unless it would open a stream twice.
    pub(super) fn stream(&mut self, peer: &NodeId, stream: StreamId, event: StreamEvent, now: Now) {
        match (&event, self.streams.get_mut(&stream)) {
            (StreamEvent::Opened, Some(_)) => return, // a number is never used twice
            (StreamEvent::Opened, None) => _ = self.streams.insert(stream, Stream::default()),
            (StreamEvent::Sent, Some(state)) => state.waiting = state.waiting.saturating_sub(1),
            (StreamEvent::Lost, _) => _ = self.streams.remove(&stream),
            _ => {}
        }
        self.core.handle_stream(peer, stream, event, now);
    }

    pub(super) fn connect(&mut self, peer: &NodeId, introduction: &Introduction, now: Now) {
        let (remote, rtt) = (([10, 0, 0, 9], 7_000).into(), Duration::from_micros(500));
        self.core
            .handle_connected(peer, introduction, Some(remote), rtt, now);
    }

    pub(super) fn disconnect(&mut self, peer: &NodeId, now: Now) {
        self.core
            .handle_disconnected(peer, CloseCode::UNSPECIFIED, false, now);
    }

    /// Drops a stream whose connection has closed.
    pub(super) fn lose(&mut self, stream: StreamId) {
        self.streams.remove(&stream);
    }

    /// Records that a confirmation was requested.
    pub(super) fn awaits(&mut self, ticket: u64) {
        self.tickets.insert(ticket);
    }

    /// Advances time to `until`, firing timers on the way and passing their outputs to `each`.
    pub(super) fn walk(&mut self, now: Now, until: Now, mut on_outputs: impl FnMut(Vec<Output>)) {
        let mut at = now;
        // A node without peers does nothing in between.
        let steps = if self.lives.len() > 1 { TIMERS_MAX } else { 0 };
        for _ in 0..steps {
            let Some(due) = self.core.poll_timeout().filter(|due| *due <= until.time) else {
                break;
            };
            at.time = at.time.max(due);
            self.wake(at);
            on_outputs(self.outputs());
        }
        self.wake(until);
        on_outputs(self.outputs());
    }

    /// Fires the due timers.
    pub(super) fn wake(&mut self, now: Now) {
        self.wall_ms = now.wall_ms;
        self.core.handle_timeout(now);
        let due = self.core.poll_timeout();
        assert!(
            due.is_none_or(|due| due > now.time),
            "a timer of {due:?} is still due at {now:?}"
        );
    }

    /// Drains the core's outputs, and checks both them and its internal state.
    pub(super) fn settle(&mut self) -> Vec<Output> {
        let outputs = self.outputs();
        self.core.check();
        outputs
    }

    /// Drains and checks the core's outputs. Cheaper than `settle`.
    pub(super) fn outputs(&mut self) -> Vec<Output> {
        let outputs = drain(&mut self.core);
        assert!(
            outputs.len() <= OUTPUTS_MAX,
            "{} outputs of one input: a loop",
            outputs.len()
        );
        for output in &outputs {
            self.see(output);
        }
        self.see_incarnations();
        outputs
    }

    /// Checks that no member's epoch and incarnation decrease. This is the hottest check, so it
    /// copies only new members.
    fn see_incarnations(&mut self) {
        let mut at = 0;
        for (id, life) in self.core.lives() {
            let gone = self.lives[at..]
                .iter()
                .take_while(|(known, _)| known < id)
                .count();
            self.lives.drain(at..at + gone);
            match self.lives.get_mut(at) {
                Some((known, before)) if known == id => {
                    // An epoch that is over a day ahead of the clock is abandoned.
                    let is_corrected = self.wall_ms.saturating_add(AHEAD_MAX_MS) < before.0;
                    assert!(
                        life >= *before || is_corrected,
                        "{id} went back from {before:?} to {life:?}"
                    );
                    *before = life;
                }
                _ => self.lives.insert(at, (id.clone(), life)),
            }
            at += 1;
        }
        self.lives.truncate(at);
    }

    fn see(&mut self, output: &Output) {
        match output {
            Output::Send { to, bytes } | Output::SendOnStream { to, bytes } => {
                assert_ne!(*to, self.me, "a message to itself");
                assert!(
                    bytes.len() <= limits::FRAME_LEN_MAX,
                    "a message of {} bytes",
                    bytes.len()
                );
                assert!(
                    codec::parts(bytes).is_ok_and(|parts| !parts.is_empty()),
                    "malformed message: {bytes:?}"
                );
            }
            Output::Dial { to, .. }
            | Output::Redial { to, .. }
            | Output::Release { peer: to }
            | Output::DialMissing { to, .. }
            | Output::ProbePort { of: to, .. } => {
                assert_ne!(*to, self.me, "it dials itself");
            }
            Output::OpenStream { stream, .. } => {
                assert!(
                    stream.0 % 2 == 1 && stream.0 > self.last_opened,
                    "{stream:?} was used before"
                );
                self.last_opened = stream.0;
                self.streams.insert(*stream, Stream::default());
            }
            Output::Frame { stream, bytes } => {
                assert!(
                    bytes.len() <= limits::FRAME_LEN_MAX,
                    "a frame of {} bytes",
                    bytes.len()
                );
                assert!(codec::parts(bytes).is_ok(), "malformed frame: {bytes:?}");
                let stream = self
                    .streams
                    .get_mut(stream)
                    .expect("a frame of a stream that is there");
                assert!(!stream.finished, "a frame after the last");
                stream.waiting += 1;
                assert!(
                    stream.waiting <= FRAMES_WAITING_MAX,
                    "the transport would end the stream"
                );
            }
            Output::Finish { stream } => {
                let stream = self
                    .streams
                    .get_mut(stream)
                    .expect("an end of a stream that is there");
                assert!(
                    !std::mem::replace(&mut stream.finished, true),
                    "it ends twice"
                );
            }
            Output::Reset { stream } => _ = self.streams.remove(stream),
            Output::Event(event) => self.see_event(event),
            Output::Apply(delivery) => {
                for record in delivery.records() {
                    check_delivered(&record);
                }
            }
            Output::Confirmed { ticket, .. } => {
                assert!(
                    self.tickets.remove(ticket),
                    "confirmation {ticket} is unrequested or repeated"
                );
            }
            Output::Synced { .. } => {
                assert!(!std::mem::replace(&mut self.synced, true), "synced twice");
            }
            Output::LeaveSpread => assert!(!std::mem::replace(&mut self.left, true), "left twice"),
            Output::Close { .. }
            | Output::Change(_)
            | Output::Mapped(_)
            | Output::Stored(..)
            | Output::Arrived { .. }
            | Output::NodeFailed(_)
            | Output::AskProviders
            | Output::List { .. }
            | Output::SeenAt { .. }
            | Output::ClockDiffers { .. }
            | Output::OldState(_)
            | Output::Unverified { .. }
            | Output::SigningDiffers(_)
            | Output::UnknownSigner { .. }
            | Output::Founded
            | Output::Orders(_)
            | Output::Decided(_)
            | Output::AskSeed { .. }
            | Output::Forgotten(_)
            | Output::Probed { .. } => {}
        }
    }

    /// Checks that a member's events are in a legal order: it joins first, is suspected before it
    /// dies, and so on.
    fn see_event(&mut self, event: &ClusterEvent) {
        let Some(node) = event.node_id.as_ref().filter(|node| **node != self.me) else {
            return;
        };
        let previous = self.paths.get(node).copied();
        let (is, legal) = match event.kind {
            EventKind::NodeJoin => (
                NodeStatus::Alive,
                matches!(previous, None | Some(NodeStatus::Dead | NodeStatus::Left)),
            ),
            EventKind::NodeSuspect => (NodeStatus::Suspect, previous == Some(NodeStatus::Alive)),
            EventKind::NodeAlive => (NodeStatus::Alive, previous == Some(NodeStatus::Suspect)),
            EventKind::NodeUpdate => (NodeStatus::Alive, previous == Some(NodeStatus::Alive)),
            EventKind::NodeDead => (NodeStatus::Dead, previous == Some(NodeStatus::Suspect)),
            // A member that was first seen as dead has had no join event.
            EventKind::NodeLeave => (NodeStatus::Left, previous != Some(NodeStatus::Left)),
            _ => return,
        };
        assert!(legal, "{node} was {previous:?}, and then came: {event}");
        self.paths.insert(node.clone(), is);
    }
}

/// Checks that a provider is handed only a record within the limits.
fn check_delivered(record: &crate::SyncableState) {
    let key_len = record.key.len();
    assert!(
        (1..=limits::KEY_LEN_MAX).contains(&key_len),
        "a provider is handed a key of {key_len} bytes"
    );
    assert!(
        limits::check_value(record.value.as_bytes()).is_ok(),
        "invalid value: {record:?}"
    );
}
