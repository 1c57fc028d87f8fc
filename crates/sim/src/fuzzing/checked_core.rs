//! Wraps a fuzzed core and checks its outputs against invariants that hold for any sequence of
//! inputs.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use phalanx_proto::{
    ClusterEvent, EventKind, NodeId, NodeStatus,
    proto::{
        AHEAD_MAX_MS, Now, Output, Protocol, ProtocolConfig,
        testing::fixtures::{WALL_MS, core_with, drain, id},
    },
    wire::{CloseCode, StreamEvent, StreamId, codec, hello::Introduction, limits},
};

/// The maximum number of outputs for one input. More outputs indicate an endless loop: a frame full
/// of the smallest records produces about 50,000.
const OUTPUTS_MAX: usize = 100_000;
/// The maximum number of frames queued on one stream. The transport ends the stream beyond this.
const QUEUED_FRAMES_MAX: usize = 32;
/// The maximum number of timers that fire one by one within one step of time.
const TIMERS_MAX: usize = 64;

/// The state of a stream, as the transport would track it.
#[derive(Clone, Debug, Default)]
struct StreamState {
    queued_frames: usize,
    is_finished: bool,
}

/// A core, and the state needed to check its outputs.
#[derive(Clone)]
pub(super) struct CheckedCore {
    pub(super) core: Protocol,
    local_id: NodeId,
    /// Each member's epoch and incarnation, sorted by id as in the core's member table.
    incarnations: Vec<(NodeId, (u64, u64))>,
    /// Each member's status, according to the events so far.
    statuses: BTreeMap<NodeId, NodeStatus>,
    streams: BTreeMap<StreamId, StreamState>,
    last_stream_number: u64,
    /// The wall clock when timers last fired.
    wall_ms: u64,
    /// The confirmations that were requested and have not been reported yet.
    pending_tickets: BTreeSet<u64>,
    is_synced: bool,
    pub(super) has_left: bool,
}

impl CheckedCore {
    pub(super) fn new(name: &str, configure: impl FnOnce(&mut ProtocolConfig)) -> Self {
        Self {
            core: core_with(name, configure),
            local_id: id(name),
            incarnations: Vec::new(),
            statuses: BTreeMap::new(),
            streams: BTreeMap::new(),
            last_stream_number: 0,
            wall_ms: WALL_MS,
            pending_tickets: BTreeSet::new(),
            is_synced: false,
            has_left: false,
        }
    }

    /// Delivers a stream event, unless it would open a stream twice.
    pub(super) fn handle_stream(
        &mut self,
        peer: &NodeId,
        stream: StreamId,
        event: StreamEvent,
        now: Now,
    ) {
        match &event {
            StreamEvent::Opened => {
                // A number is never used twice.
                if self.streams.contains_key(&stream) {
                    return;
                }
                self.streams.insert(stream, StreamState::default());
            }
            StreamEvent::Sent => {
                if let Some(state) = self.streams.get_mut(&stream) {
                    state.queued_frames = state.queued_frames.saturating_sub(1);
                }
            }
            StreamEvent::Lost => _ = self.streams.remove(&stream),
            StreamEvent::Frame(_)
            | StreamEvent::Receiving(_)
            | StreamEvent::Sending
            | StreamEvent::Finished => {}
        }

        self.core.handle_stream(peer, stream, event, now);
    }

    pub(super) fn connect(&mut self, peer: &NodeId, introduction: &Introduction, now: Now) {
        let remote = ([10, 0, 0, 9], 7_000).into();
        let rtt = Duration::from_micros(500);
        self.core
            .handle_connected(peer, introduction, Some(remote), rtt, now);
    }

    pub(super) fn disconnect(&mut self, peer: &NodeId, now: Now) {
        let by_peer = false;
        self.core
            .handle_disconnected(peer, CloseCode::UNSPECIFIED, by_peer, now);
    }

    /// Drops a stream whose connection has closed.
    pub(super) fn drop_stream(&mut self, stream: StreamId) {
        self.streams.remove(&stream);
    }

    /// Records that a confirmation was requested.
    pub(super) fn expect_confirmation(&mut self, ticket: u64) {
        self.pending_tickets.insert(ticket);
    }

    /// Advances time to `until`, firing timers on the way and passing their outputs to
    /// `on_outputs`.
    pub(super) fn advance_time(
        &mut self,
        now: Now,
        until: Now,
        mut on_outputs: impl FnMut(Vec<Output>),
    ) {
        // A node without peers has nothing to do before `until`. The list of members includes the
        // node itself.
        let has_peers = self.incarnations.len() > 1;
        let max_timers = if has_peers { TIMERS_MAX } else { 0 };

        let mut current = now;
        for _ in 0..max_timers {
            let next_timer = self.core.poll_timeout();
            let Some(deadline) = next_timer.filter(|deadline| *deadline <= until.time) else {
                break;
            };

            current.time = current.time.max(deadline);
            self.fire_timers(current);
            on_outputs(self.drain_outputs());
        }

        self.fire_timers(until);
        on_outputs(self.drain_outputs());
    }

    /// Fires the expired timers, and checks that none remains.
    pub(super) fn fire_timers(&mut self, now: Now) {
        self.wall_ms = now.wall_ms;
        self.core.handle_timeout(now);

        let next_timer = self.core.poll_timeout();
        assert!(
            next_timer.is_none_or(|deadline| deadline > now.time),
            "the timer for {next_timer:?} has not fired at {now:?}"
        );
    }

    /// Drains the core's outputs, and checks both them and its internal state.
    pub(super) fn drain_and_check_state(&mut self) -> Vec<Output> {
        let outputs = self.drain_outputs();
        self.core.check();
        outputs
    }

    /// Drains and checks the core's outputs. Cheaper than `drain_and_check_state`.
    pub(super) fn drain_outputs(&mut self) -> Vec<Output> {
        let outputs = drain(&mut self.core);
        let count = outputs.len();
        assert!(count <= OUTPUTS_MAX, "one input caused {count} outputs");

        for output in &outputs {
            self.check_output(output);
        }
        self.check_incarnations();

        outputs
    }

    /// Checks that no member's epoch and incarnation decrease. This is the hottest check, so it
    /// copies only new members.
    fn check_incarnations(&mut self) {
        // Both lists are sorted by id, so one pass merges them.
        let mut index = 0;
        for (id, current) in self.core.incarnations() {
            // Drop the stored members before `id`, which the core no longer has.
            let removed_count = self.incarnations[index..]
                .iter()
                .take_while(|(stored_id, _)| stored_id < id)
                .count();
            self.incarnations.drain(index..index + removed_count);

            match self.incarnations.get_mut(index) {
                Some((stored_id, previous)) if stored_id == id => {
                    // An epoch that is over a day ahead of the clock may be replaced by a lower
                    // one.
                    let (previous_epoch, _) = *previous;
                    let may_decrease = self.wall_ms.saturating_add(AHEAD_MAX_MS) < previous_epoch;
                    assert!(
                        current >= *previous || may_decrease,
                        "{id} went back from {previous:?} to {current:?}"
                    );
                    *previous = current;
                }
                _ => self.incarnations.insert(index, (id.clone(), current)),
            }
            index += 1;
        }

        self.incarnations.truncate(index);
    }

    fn check_output(&mut self, output: &Output) {
        match output {
            Output::Send { to, bytes } | Output::SendOnStream { to, bytes } => {
                assert_ne!(*to, self.local_id, "the core sends a message to itself");
                check_message(bytes);
            }
            Output::Dial { to, .. }
            | Output::Redial { to, .. }
            | Output::Release { peer: to }
            | Output::DialMissing { to, .. }
            | Output::ProbePort { member: to, .. } => {
                assert_ne!(*to, self.local_id, "the core dials itself");
            }
            Output::OpenStream { stream, .. } => self.check_open(*stream),
            Output::Frame { stream, bytes } => self.check_frame(*stream, bytes),
            Output::Finish { stream } => self.check_finish(*stream),
            Output::Reset { stream } => _ = self.streams.remove(stream),
            Output::Event(event) => self.check_event(event),
            Output::Apply(delivery) => {
                for record in delivery.records() {
                    check_delivered(&record);
                }
            }
            Output::Confirmed { ticket, .. } => {
                let was_pending = self.pending_tickets.remove(ticket);
                assert!(was_pending, "ticket {ticket} is not pending");
            }
            Output::Synced { .. } => {
                assert!(!self.is_synced, "synced twice");
                self.is_synced = true;
            }
            Output::LeaveSpread => {
                assert!(!self.has_left, "left twice");
                self.has_left = true;
            }
            Output::Close { .. }
            | Output::Change(_)
            | Output::Mapped(_)
            | Output::Stored(..)
            | Output::Arrived { .. }
            | Output::NodeFailed(_)
            | Output::PollProviders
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
            | Output::ContactSeed { .. }
            | Output::Forgotten(_)
            | Output::Probed { .. } => {}
        }
    }

    /// Checks that the core opens streams with odd, increasing numbers.
    fn check_open(&mut self, stream: StreamId) {
        let StreamId(number) = stream;
        let is_outbound = number % 2 == 1;
        let is_new = number > self.last_stream_number;
        assert!(is_outbound && is_new, "{stream:?} was used before");

        self.last_stream_number = number;
        self.streams.insert(stream, StreamState::default());
    }

    fn check_frame(&mut self, stream: StreamId, bytes: &Bytes) {
        let len = bytes.len();
        assert!(len <= limits::FRAME_LEN_MAX, "a frame of {len} bytes");
        assert!(codec::parts(bytes).is_ok(), "malformed frame: {bytes:?}");

        let state = self.stream_state_mut(stream);
        assert!(!state.is_finished, "a frame on a finished stream");

        state.queued_frames += 1;
        assert!(
            state.queued_frames <= QUEUED_FRAMES_MAX,
            "the transport would end the stream"
        );
    }

    fn check_finish(&mut self, stream: StreamId) {
        let state = self.stream_state_mut(stream);
        assert!(!state.is_finished, "the stream is finished twice");
        state.is_finished = true;
    }

    #[track_caller]
    fn stream_state_mut(&mut self, stream: StreamId) -> &mut StreamState {
        self.streams.get_mut(&stream).expect("the stream is open")
    }

    /// Checks that a member's events are in a legal order: it joins first, is suspected before it
    /// dies, and so on.
    fn check_event(&mut self, event: &ClusterEvent) {
        let Some(node) = &event.node_id else {
            return;
        };
        if *node == self.local_id {
            return;
        }

        let previous = self.statuses.get(node).copied();
        let is_absent = matches!(previous, None | Some(NodeStatus::Dead | NodeStatus::Left));
        let (status, is_legal) = match event.kind {
            EventKind::NodeJoin => (NodeStatus::Alive, is_absent),
            EventKind::NodeSuspect => (NodeStatus::Suspect, previous == Some(NodeStatus::Alive)),
            EventKind::NodeAlive => (NodeStatus::Alive, previous == Some(NodeStatus::Suspect)),
            EventKind::NodeUpdate => (NodeStatus::Alive, previous == Some(NodeStatus::Alive)),
            EventKind::NodeDead => (NodeStatus::Dead, previous == Some(NodeStatus::Suspect)),
            // A member that was first seen as dead has had no join event.
            EventKind::NodeLeave => (NodeStatus::Left, previous != Some(NodeStatus::Left)),
            _ => return,
        };

        assert!(is_legal, "{node} was {previous:?} before: {event}");
        self.statuses.insert(node.clone(), status);
    }
}

fn check_message(bytes: &Bytes) {
    let len = bytes.len();
    assert!(len <= limits::FRAME_LEN_MAX, "a message of {len} bytes");

    let has_parts = codec::parts(bytes).is_ok_and(|parts| !parts.is_empty());
    assert!(has_parts, "malformed message: {bytes:?}");
}

/// Checks that a record that is delivered to a provider is within the limits.
fn check_delivered(record: &phalanx_proto::types::state::SyncableState) {
    let key_len = record.key.len();
    assert!(
        (1..=limits::KEY_LEN_MAX).contains(&key_len),
        "a provider receives a key of {key_len} bytes"
    );

    let is_valid = limits::check_value(record.value.as_bytes()).is_ok();
    assert!(is_valid, "invalid value: {record:?}");
}
