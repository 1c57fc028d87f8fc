//! Limits the bandwidth of hosts. Datagrams have priority, and streams share the remaining
//! bandwidth packet by packet. A half-stream is one direction of one stream.

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    time::Duration,
};

use phalanx_proto::{
    NodeId,
    wire::{StreamEvent, limits, path::PathReport},
};

use super::{
    link::{EndState, HalfStreamKey, StreamChunk},
    network::{BYTES_PER_MICRO, DATAGRAM_MAX},
};
use crate::sim::{FaultKind, Pid, Step, World, micros, process::CoreInput};

/// The bytes of IP, UDP and QUIC around a packet's payload.
const HEADER_LEN: usize = 60;
/// The maximum queueing delay of a datagram. One that would wait longer is dropped.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(500);
/// The unsent bytes that QUIC accepts for one stream.
const STREAM_WINDOW: usize = 1 << 20;
/// The backlog of a message stream, in bytes, above which the transport drops messages.
const MESSAGE_BACKLOG_MAX: usize = STREAM_WINDOW + limits::BACKLOG_LEN_MAX;
/// The minimum interval between the empty packets of a stream on a cut link.
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(5);
const MICROS_PER_SECOND: u64 = 1_000_000;
/// The rate that represents no limit, in bytes per second.
const UNLIMITED_RATE: u64 = BYTES_PER_MICRO * MICROS_PER_SECOND;

/// A host's address, and whether the direction is towards it.
pub(crate) type ThrottleKey = (SocketAddr, bool);

/// The directions in a `ThrottleKey`.
const INBOUND: bool = true;
const OUTBOUND: bool = false;

/// The throttles of all hosts with a limit.
#[derive(Debug, Default)]
pub(super) struct Throttles {
    by_key: BTreeMap<ThrottleKey, Throttle>,
    /// Invariant: each half-stream is in the `ready_half_streams` of one throttle, and has a chunk.
    backlogs: BTreeMap<HalfStreamKey, Backlog>,
}

/// The bandwidth limit of one direction of a host's link.
#[derive(Debug, Default)]
struct Throttle {
    /// Bytes per second.
    rate: u64,
    /// The world time at which the last packet will have been transmitted.
    free_at: u64,
    /// The half-streams that have data to send, in round-robin order. Invariant: a `Step::Packet`
    /// is scheduled while there are any.
    ready_half_streams: VecDeque<HalfStreamKey>,
    total_bytes: u64,
}

impl Throttle {
    /// Transmits a packet, and returns the time at which its last byte has passed.
    fn transmit(&mut self, len: usize, now: u64) -> u64 {
        let len = (len + HEADER_LEN) as u64;
        self.total_bytes += len;

        let duration = (len * MICROS_PER_SECOND).div_ceil(self.rate);
        self.free_at = self.free_at.max(now) + duration;
        self.free_at
    }
}

/// The chunks of a stream that have not passed the throttle yet.
#[derive(Debug, Default)]
struct Backlog {
    chunks: VecDeque<StreamChunk>,
    /// The number of bytes that have not passed the throttle yet.
    len: usize,
    /// The bytes of the first chunk that have passed.
    passed_len: usize,
    /// The number of frames whose `Sent` waits for space in the stream's window.
    unreported_frames: usize,
    /// When the receiver last learnt of progress.
    receiver_notified_at: u64,
    /// When the sender last learnt of progress.
    sender_notified_at: u64,
}

impl Backlog {
    fn new(now: u64) -> Self {
        Self {
            receiver_notified_at: now,
            sender_notified_at: now,
            ..Self::default()
        }
    }

    /// Removes the chunks that have passed completely.
    fn take_complete_chunks(&mut self) -> Vec<StreamChunk> {
        let mut chunks = Vec::new();
        while let Some(first) = self.chunks.front()
            && first.len() <= self.passed_len
        {
            self.passed_len -= first.len();
            chunks.extend(self.chunks.pop_front());
        }

        chunks
    }
}

impl World {
    /// Limits the node's host to `rate` bytes per second in each direction, or lifts the limit. The
    /// limit outlasts restarts.
    pub(crate) fn set_bandwidth(&mut self, node: &NodeId, rate: Option<u64>) {
        let address = self.address_of(node);
        for direction in [OUTBOUND, INBOUND] {
            let key = (address, direction);
            let throttle = self.throttles.by_key.entry(key).or_default();
            // `Throttle::transmit` divides by the rate, so it must not be zero.
            throttle.rate = rate.unwrap_or(UNLIMITED_RATE).max(1);
        }

        self.trace_text(node, &format!("its bandwidth is {rate:?} bytes a second"));
        if rate.is_some() {
            self.count_fault(FaultKind::SlowLink);
        }
    }

    /// The bytes that a limited host has received and sent, with headers.
    #[cfg(test)]
    pub(crate) fn bytes_transferred(&self, node: &NodeId) -> [u64; 2] {
        let address = self.address_of(node);
        [INBOUND, OUTBOUND]
            .map(|direction| self.throttles.by_key[&(address, direction)].total_bytes)
    }

    /// Reports the connections on which a process is sending a throttled stream. QUIC's acks are
    /// not simulated on other connections.
    pub(super) fn path_reports(&self, pid: Pid) -> BTreeMap<NodeId, PathReport> {
        let mut paths = BTreeMap::new();
        for &(conn, end, _) in self.throttles.backlogs.keys() {
            let conn = &self.conns[conn];
            let [from, to] = conn.pids_from(end);
            if from != pid {
                continue;
            }

            let is_open = conn.ends == [EndState::Open; 2] && !conn.lost_nat_mapping;
            let is_reachable = self.can_reach(from, to) && self.can_reach(to, from);
            if !is_open || !is_reachable || self.procs[to].paused {
                continue;
            }

            let round_trip = self.process_link(from, to).delay * 2;
            let path = PathReport {
                answer_timeout: round_trip + QUEUE_DELAY_MAX,
                is_queued: true,
                ..PathReport::default()
            };
            paths.insert(self.procs[to].id.clone(), path);
        }

        paths
    }

    /// The slowest throttle between two processes, if there is a limit.
    fn throttle_between(&self, from: Pid, to: Pid) -> Option<ThrottleKey> {
        let outbound = (self.procs[from].address, OUTBOUND);
        let inbound = (self.procs[to].address, INBOUND);

        // The key breaks a tie between equal rates.
        let slowest = [outbound, inbound]
            .into_iter()
            .min_by_key(|key| (self.rate_of(*key), *key))?;
        (self.rate_of(slowest) < UNLIMITED_RATE).then_some(slowest)
    }

    fn rate_of(&self, key: ThrottleKey) -> u64 {
        let throttle = self.throttles.by_key.get(&key);
        throttle.map_or(UNLIMITED_RATE, |throttle| throttle.rate)
    }

    /// Sends a datagram through its throttle. Returns the time at which it will have passed, or
    /// `None` if it is dropped.
    pub(super) fn throttle_datagram(&mut self, from: Pid, to: Pid, len: usize) -> Option<u64> {
        let key = self.throttle_between(from, to);
        let Some(throttle) = key.and_then(|key| self.throttles.by_key.get_mut(&key)) else {
            return Some(self.now);
        };
        if throttle.free_at > self.now + micros(QUEUE_DELAY_MAX) {
            return None;
        }

        Some(throttle.transmit(len, self.now))
    }

    /// Queues a chunk at its throttle, or returns it if there is no limit. The throttle reports
    /// `Sent` for a queued frame.
    pub(super) fn queue_chunk(
        &mut self,
        half_stream_key: HalfStreamKey,
        chunk: StreamChunk,
    ) -> Option<StreamChunk> {
        if !self.throttles.backlogs.contains_key(&half_stream_key) {
            let (conn, end, _) = half_stream_key;
            let [from, to] = self.conns[conn].pids_from(end);
            let Some(key) = self.throttle_between(from, to) else {
                return Some(chunk);
            };
            self.activate_half_stream(key, half_stream_key);
        }

        let entry = self.throttles.backlogs.entry(half_stream_key);
        let backlog = entry.or_insert_with(|| Backlog::new(self.now));
        // An empty backlog accepts a message of any length.
        let is_full = backlog.len > 0 && backlog.len + chunk.len() > MESSAGE_BACKLOG_MAX;
        if is_full && matches!(chunk, StreamChunk::Message(_)) {
            self.unsent_messages += 1;
            return None;
        }

        backlog.len += chunk.len();
        if matches!(chunk, StreamChunk::Frame(_)) {
            backlog.unreported_frames += 1;
        }
        backlog.chunks.push_back(chunk);

        self.report_sent(half_stream_key);
        None
    }

    /// Adds a half-stream to a throttle's round robin, and starts the throttle if it was idle.
    fn activate_half_stream(&mut self, key: ThrottleKey, half_stream_key: HalfStreamKey) {
        let throttle = self.throttles.by_key.entry(key).or_default();
        let was_idle = throttle.ready_half_streams.is_empty();
        throttle.ready_half_streams.push_back(half_stream_key);

        if was_idle {
            let free_at = throttle.free_at;
            self.schedule_at(free_at, Step::Packet(key));
        }
    }

    /// Discards the unsent data of a stream that was reset.
    pub(super) fn discard_backlog(&mut self, half_stream_key: HalfStreamKey) {
        let Some(backlog) = self.throttles.backlogs.get_mut(&half_stream_key) else {
            return;
        };

        // The `Open` chunk stays, since the peer learns of a stream even from its reset.
        let chunks = &mut backlog.chunks;
        chunks.retain(|chunk| matches!(chunk, StreamChunk::Open));
        chunks.push_back(StreamChunk::Reset);

        // Only `Open` and `Reset` chunks remain, and each of them counts as one byte.
        backlog.len = chunks.len();
        backlog.passed_len = 0;
        backlog.unreported_frames = 0;
    }

    /// Sends one packet of the next stream in a throttle's round robin.
    pub(super) fn send_next_packet(&mut self, key: ThrottleKey) {
        let Some(throttle) = self.throttles.by_key.get_mut(&key) else {
            return;
        };
        let Some(half_stream_key) = throttle.ready_half_streams.pop_front() else {
            return;
        };

        let (conn, end, _) = half_stream_key;
        let [from, to] = self.conns[conn].pids_from(end);
        let mut len = 0;
        if self.conns[conn].ends[end] == EndState::Closed {
            self.throttles.backlogs.remove(&half_stream_key);
        } else if self.can_reach(from, to) && !self.conns[conn].lost_nat_mapping {
            len = self.fill_packet(half_stream_key);
        }

        let throttle = self.throttles.by_key.entry(key).or_default();
        if self.throttles.backlogs.contains_key(&half_stream_key) {
            throttle.ready_half_streams.push_back(half_stream_key);
        }
        let free_at = throttle.transmit(len, self.now);

        // A stream on a cut link only sends probes, which must not keep the simulator busy.
        let min_delay = if len == 0 {
            micros(PROBE_INTERVAL_MIN)
        } else {
            0
        };
        if !throttle.ready_half_streams.is_empty() {
            self.schedule_at(free_at.max(self.now + min_delay), Step::Packet(key));
        }
    }

    /// Removes up to one packet of bytes from a backlog, and returns their number.
    fn fill_packet(&mut self, half_stream_key: HalfStreamKey) -> usize {
        let Some(backlog) = self.throttles.backlogs.get_mut(&half_stream_key) else {
            return 0;
        };

        let len = backlog.len.min(DATAGRAM_MAX);
        backlog.len -= len;
        backlog.passed_len += len;
        let mut chunks = backlog.take_complete_chunks();
        if !chunks.is_empty() {
            backlog.receiver_notified_at = self.now;
        }

        // Both sides are notified periodically while a long chunk is passing.
        let interval = micros(limits::PROGRESS_INTERVAL);
        if self.now >= backlog.receiver_notified_at + interval {
            backlog.receiver_notified_at = self.now;
            chunks.push(StreamChunk::Part(backlog.passed_len));
        }
        let notifies_sender = self.now >= backlog.sender_notified_at + interval;
        if notifies_sender {
            backlog.sender_notified_at = self.now;
        }

        let is_empty = backlog.chunks.is_empty();
        self.report_sent(half_stream_key);
        if notifies_sender {
            self.report_to_sender(half_stream_key, StreamEvent::Sending);
        }
        if is_empty {
            self.throttles.backlogs.remove(&half_stream_key);
        }

        for chunk in chunks {
            self.transmit_chunk(half_stream_key, chunk);
        }

        len
    }

    /// Reports the frames that the stream's window has accepted.
    fn report_sent(&mut self, half_stream_key: HalfStreamKey) {
        let Some(backlog) = self.throttles.backlogs.get_mut(&half_stream_key) else {
            return;
        };
        if backlog.len > STREAM_WINDOW {
            return;
        }

        let frame_count = std::mem::take(&mut backlog.unreported_frames);
        for _ in 0..frame_count {
            self.report_to_sender(half_stream_key, StreamEvent::Sent);
        }
    }

    fn report_to_sender(&mut self, (conn, end, stream_number): HalfStreamKey, event: StreamEvent) {
        let [from, to] = self.conns[conn].pids_from(end);
        let mut streams = self.procs[from].streams.iter();
        let Some((&stream, _)) = streams.find(|(_, location)| **location == (conn, stream_number))
        else {
            return;
        };

        let input = CoreInput::Stream {
            peer: self.procs[to].id.clone(),
            stream,
            input: event,
        };
        self.schedule_input(from, input);
    }
}
