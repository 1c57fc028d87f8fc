//! Simulates a QUIC transport. Datagrams may be lost, duplicated and reordered; streams are
//! reliable and ordered. A connection ends by a close frame, an idle time-out or a stateless reset.
//!
//! A half-stream is one direction of one stream. The two ends of a connection are numbered 0 and 1.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use phalanx_proto::{
    NodeId,
    wire::{CloseCode, StreamEvent, StreamId, codec, message::kind},
};

use super::link::{
    ACCEPTOR_END, DIALLER_END, EndState, HalfStreamKey, MESSAGE_STREAM, SimStream, StreamChunk,
};
use crate::sim::{
    FaultKind, LinkSettings, Pid, Step, World, check::Checker, micros, process::CoreInput,
};

/// A larger message travels on the peer's message stream.
pub(super) const DATAGRAM_MAX: usize = 1_200;
/// The maximum number of messages queued for a pending dial.
const QUEUED_MESSAGES_MAX: usize = 32;
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
pub(super) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Retransmission delay of a lost stream packet, in addition to the round trip.
const RETRANSMIT_DELAY: Duration = Duration::from_millis(25);
/// The retransmission delay doubles with each loss, up to this limit.
const RETRANSMIT_DELAY_MAX: Duration = Duration::from_secs(1);
/// Retry interval on a cut link.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The rate of a link without a bandwidth limit: 100 MB/s.
pub(super) const BYTES_PER_MICRO: u64 = 100;
/// The maximum additional delay of a reordered or duplicated datagram, in microseconds.
const EXTRA_DELAY_MAX_MICROS: u64 = 5_000;
/// The step between the stream ids that the transport assigns to incoming streams.
pub(super) const STREAM_ID_STEP: u64 = 2;

/// Datagrams and streams.
impl World {
    pub(super) fn link_between(&self, from: SocketAddr, to: SocketAddr) -> LinkSettings {
        if let Some(link) = self.link_overrides.get(&(from, to)) {
            return *link;
        }

        match &self.zones {
            Some(zones) if zones.zone_of(from) != zones.zone_of(to) => zones.cross_zone_link,
            _ => self.link,
        }
    }

    /// Counts traffic between zones.
    fn count_cross_zone(&mut self, from: Pid, to: Pid, bytes: &Bytes) {
        let Some(zones) = &mut self.zones else {
            return;
        };
        if zones.zone_of(self.procs[from].address) == zones.zone_of(self.procs[to].address) {
            return;
        }

        let parts = codec::parts(bytes).unwrap_or_default();
        let has_hand_off = parts.iter().any(|(kind, _)| *kind == kind::SPREAD);
        zones.bytes += bytes.len() as u64;
        if has_hand_off {
            zones.hand_off_packets += 1;
        }
    }

    pub(super) fn process_link(&self, from: Pid, to: Pid) -> LinkSettings {
        self.link_between(self.procs[from].address, self.procs[to].address)
    }

    /// Draws the one-way delay of a packet, in microseconds.
    pub(super) fn draw_delay(&mut self, link: &LinkSettings) -> u64 {
        let delay = micros(link.delay);
        let jitter = delay * link.jitter_percent / 100;
        delay - jitter + self.rng.u64(0..=2 * jitter)
    }

    /// Returns `true` with this probability.
    pub(super) fn draw_chance(&mut self, chance: f64) -> bool {
        chance > 0.0 && self.rng.f64() < chance
    }

    /// Resets a NAT in front of the node: its open connections stop working, and new ones work.
    pub(crate) fn reset_nat(&mut self, id: &NodeId) {
        let pid = self.pid_of(id);
        for &conn in self.procs[pid].conns.values() {
            self.conns[conn].lost_nat_mapping = true;
        }
    }

    /// Whether the link from one process to another is not cut.
    pub(super) fn can_reach(&self, from: Pid, to: Pid) -> bool {
        if self.cuts.is_empty() {
            return true;
        }

        let link = (self.procs[from].address, self.procs[to].address);
        !self.cuts.contains(&link)
    }

    /// The chance that a packet between two hosts is lost: by the network, or by either of them.
    pub(super) fn loss_between(&self, from: SocketAddr, to: SocketAddr) -> f64 {
        let loss = self.link_between(from, to).loss;
        if self.host_loss.is_empty() {
            return loss;
        }

        let host_loss = |host: SocketAddr| self.host_loss.get(&host).copied().unwrap_or(0.0);
        let delivery_chance = (1.0 - loss) * (1.0 - host_loss(from)) * (1.0 - host_loss(to));
        1.0 - delivery_chance
    }

    /// Applies the node's entry in `packet_rewriters`, if any.
    fn rewrite_packet(&self, pid: Pid, bytes: Bytes) -> Bytes {
        let id = &self.procs[pid].id;
        match self.packet_rewriters.get(id) {
            Some(rewrite) => rewrite(id, &bytes),
            None => bytes,
        }
    }

    /// Sends a message from a core.
    pub(super) fn send(&mut self, pid: Pid, to: &NodeId, bytes: Bytes) {
        let bytes = self.rewrite_packet(pid, bytes);
        if self.is_adversary(pid) {
            self.send_corrupted(to, bytes);
        } else {
            self.transmit(pid, to, bytes);
        }
    }

    pub(super) fn send_on_stream(&mut self, pid: Pid, to: &NodeId, bytes: Bytes) {
        match self.procs[pid].conns.get(to) {
            Some(&conn) if !self.is_adversary(pid) => {
                let message = StreamChunk::Message(self.rewrite_packet(pid, bytes));
                let end = self.conns[conn].end_of(pid);
                self.send_chunk((conn, end, MESSAGE_STREAM), message);
            }
            _ => self.send(pid, to, bytes),
        }
    }

    /// Sends a message without rewriting or corrupting it. Without a connection, the message is
    /// queued for a pending dial, or dropped.
    pub(super) fn transmit(&mut self, pid: Pid, to: &NodeId, bytes: Bytes) {
        let Some(&conn) = self.procs[pid].conns.get(to) else {
            match self.procs[pid].dialling.get_mut(to) {
                Some((_, queued)) if queued.len() < QUEUED_MESSAGES_MAX => queued.push(bytes),
                _ => self.unsent_messages += 1,
            }
            return;
        };

        let end = self.conns[conn].end_of(pid);
        if bytes.len() > DATAGRAM_MAX {
            self.send_chunk((conn, end, MESSAGE_STREAM), StreamChunk::Message(bytes));
        } else {
            self.send_datagram(conn, end, bytes);
        }
    }

    /// Sends a datagram from one end of a connection. The link may lose, delay or duplicate it.
    fn send_datagram(&mut self, conn: usize, end: usize, bytes: Bytes) {
        let [sender, receiver] = self.conns[conn].pids_from(end);
        self.count_cross_zone(sender, receiver, &bytes);

        let loss = self.loss_between(self.procs[sender].address, self.procs[receiver].address);
        if self.draw_chance(loss) {
            return self.count_fault(FaultKind::Loss);
        }
        let Some(sent_at) = self.throttle_datagram(sender, receiver, bytes.len()) else {
            return self.count_fault(FaultKind::Loss);
        };

        let link = self.process_link(sender, receiver);
        let mut arrives_at = sent_at + self.draw_delay(&link);
        if self.draw_chance(link.reorder) {
            arrives_at += self.rng.u64(0..=EXTRA_DELAY_MAX_MICROS);
            self.count_fault(FaultKind::Reorder);
        }

        let to = other_end(end);
        if self.draw_chance(link.duplicate) {
            let copy_arrives_at = arrives_at + self.rng.u64(0..=EXTRA_DELAY_MAX_MICROS);
            let bytes = bytes.clone();
            self.schedule_at(copy_arrives_at, Step::Datagram { conn, to, bytes });
            self.count_fault(FaultKind::Duplicate);
        }

        self.schedule_at(arrives_at, Step::Datagram { conn, to, bytes });
    }

    pub(super) fn datagram_arrives(&mut self, conn: usize, to: usize, bytes: Bytes) {
        let [from_pid, to_pid] = self.conns[conn].pids_from(other_end(to));
        if !self.can_reach(from_pid, to_pid) || self.conns[conn].lost_nat_mapping {
            return;
        }

        match self.conns[conn].ends[to] {
            EndState::Open => {
                self.conns[conn].last_heard[to] = self.now;
                let from = self.procs[from_pid].id.clone();
                self.feed(to_pid, CoreInput::Datagram { from, bytes });
            }
            EndState::Pending => {
                let datagrams = &mut self.conns[conn].early_datagrams;
                if datagrams.len() < QUEUED_MESSAGES_MAX {
                    datagrams.push(bytes);
                }
            }
            EndState::Closed => self.answer_closed_end(conn, to),
        }
    }

    /// Answers a packet to a closed end with a close frame or a stateless reset, if a process
    /// listens there.
    fn answer_closed_end(&mut self, conn: usize, end: usize) {
        let [pid, sender] = self.conns[conn].pids_from(end);
        let Some(&listener) = self.listeners.get(&self.procs[pid].address) else {
            return;
        };
        if self.procs[listener].paused || !self.can_reach(pid, sender) {
            return;
        }

        let link = self.process_link(pid, sender);
        let arrives_at = self.now + self.draw_delay(&link);

        // Only the process that had the connection knows its close code.
        let end = other_end(end);
        let step = match self.conns[conn].close_code {
            Some(code) if listener == pid => Step::Closed { conn, end, code },
            _ => Step::StatelessReset { conn, end },
        };
        self.schedule_at(arrives_at, step);
    }

    /// Sends a chunk on a half-stream. Returns the time at which it will have been transmitted,
    /// unless it waits for a bandwidth limit.
    fn send_chunk(&mut self, key: HalfStreamKey, chunk: StreamChunk) -> Option<u64> {
        // Without a bandwidth limit, the chunk comes back for immediate transmission.
        let chunk = self.queue_chunk(key, chunk)?;
        let is_frame = matches!(chunk, StreamChunk::Frame(_));
        let sent_at = self.transmit_chunk(key, chunk);

        if is_frame {
            let (conn, end, _) = key;
            let sender = self.conns[conn].pids[end];
            let queued_frames = self.half_streams[&key].sent_times.len();
            self.require_for_process(sender, Checker::check_queued_frames(queued_frames));
        }

        Some(sent_at)
    }

    /// Schedules a chunk's arrival, and returns the time at which it will have been transmitted.
    pub(super) fn transmit_chunk(&mut self, key: HalfStreamKey, chunk: StreamChunk) -> u64 {
        let len = chunk.len();
        let (conn, end, _) = key;
        let [from, to] = self.conns[conn].pids_from(end);
        if let StreamChunk::Message(bytes) | StreamChunk::Frame(bytes) = &chunk {
            self.count_cross_zone(from, to, bytes);
        }

        let half_stream = self.half_streams.entry(key).or_default();
        let transmission_micros = len as u64 / BYTES_PER_MICRO;
        let sent_at = half_stream.reserve_transmission(transmission_micros, self.now);
        let arrives_at = self.draw_arrival(from, to, len, sent_at);

        // A stream delivers its chunks in order.
        let half_stream = self.half_streams.entry(key).or_default();
        let arrives_at = arrives_at.max(half_stream.last_arrival);
        half_stream.last_arrival = arrives_at;
        half_stream.chunks.push_back(chunk);
        self.schedule_at(arrives_at, Step::Chunk(key));

        sent_at
    }

    /// Draws the time at which `len` bytes of a stream arrive, including retransmissions.
    fn draw_arrival(&mut self, from: Pid, to: Pid, len: usize, sent_at: u64) -> u64 {
        let loss = self.loss_between(self.procs[from].address, self.procs[to].address);
        let link = self.process_link(from, to);
        let mut arrives_at = sent_at + self.draw_delay(&link);

        // Packets are retransmitted in parallel, so the last to arrive decides.
        let packet_count = len / DATAGRAM_MAX + 1;
        let round_trip = 2 * micros(link.delay);
        for _ in 0..packet_count {
            let mut packet_arrives_at = sent_at + micros(link.delay);
            let mut backoff = round_trip + micros(RETRANSMIT_DELAY);
            while self.draw_chance(loss) {
                packet_arrives_at += backoff;
                backoff = (backoff * 2).min(micros(RETRANSMIT_DELAY_MAX));
                self.count_fault(FaultKind::Loss);
            }

            arrives_at = arrives_at.max(packet_arrives_at);
        }

        arrives_at
    }

    pub(super) fn chunk_arrives(&mut self, key: &HalfStreamKey) {
        let (conn, from, stream_number) = *key;
        let to = other_end(from);
        let [from_pid, to_pid] = self.conns[conn].pids_from(from);

        let ends = self.conns[conn].ends;
        if ends.contains(&EndState::Closed) {
            self.half_streams.remove(key);
            if self.can_reach(from_pid, to_pid) && ends[from] != EndState::Closed {
                self.answer_closed_end(conn, to);
            }
            return;
        }

        let is_blocked = ends[to] == EndState::Pending || self.conns[conn].lost_nat_mapping;
        if !self.can_reach(from_pid, to_pid) || is_blocked {
            return self.schedule(RETRY_INTERVAL, Step::Chunk(*key));
        }

        let Some(chunk) = self.pop_chunk(key) else {
            return;
        };
        self.conns[conn].last_heard[to] = self.now;

        if let StreamChunk::Message(bytes) = chunk {
            let from = self.procs[from_pid].id.clone();
            self.feed(to_pid, CoreInput::Message { from, bytes });
        } else if stream_number == MESSAGE_STREAM {
            let from = self.procs[from_pid].id.clone();
            self.feed(to_pid, CoreInput::PartOfMessage { from });
        } else {
            self.deliver_to_stream(*key, chunk);
        }
    }

    /// Removes the first chunk of a half-stream, and the half-stream itself if that chunk ends it.
    fn pop_chunk(&mut self, key: &HalfStreamKey) -> Option<StreamChunk> {
        let half_stream = self.half_streams.get_mut(key)?;
        let chunk = half_stream.chunks.pop_front()?;

        let ends_stream = matches!(chunk, StreamChunk::Finish | StreamChunk::Reset);
        if ends_stream && half_stream.chunks.is_empty() {
            self.half_streams.remove(key);
        }

        Some(chunk)
    }

    /// Updates the receiving end of a stream for a chunk that has arrived, and notifies its core.
    fn deliver_to_stream(
        &mut self,
        (conn, from, stream_number): HalfStreamKey,
        chunk: StreamChunk,
    ) {
        let to = other_end(from);
        let [from_pid, to_pid] = self.conns[conn].pids_from(from);
        if matches!(chunk, StreamChunk::Reset) {
            self.discard_backlog((conn, to, stream_number));
        }

        let stream = &mut self.conns[conn].streams[stream_index(stream_number)];
        let receiver = &mut self.procs[to_pid];
        if matches!(chunk, StreamChunk::Open) {
            receiver.last_stream += STREAM_ID_STEP;
            let id = StreamId(receiver.last_stream);
            stream.ids[to] = Some(id);
            receiver.streams.insert(id, (conn, stream_number));
        }

        // The receiver may already have reset or finished the stream.
        let Some(id) = stream.ids[to].filter(|id| receiver.streams.contains_key(id)) else {
            return;
        };
        let event = match chunk {
            StreamChunk::Message(_) => return,
            StreamChunk::Open => StreamEvent::Opened,
            StreamChunk::Frame(bytes) => StreamEvent::Frame(bytes),
            StreamChunk::Part(len) => StreamEvent::Receiving(len),
            StreamChunk::Finish => {
                stream.peer_finished[to] = true;
                if stream.finished[to] {
                    receiver.streams.remove(&id);
                }
                StreamEvent::Finished
            }
            StreamChunk::Reset => {
                receiver.streams.remove(&id);
                StreamEvent::Lost
            }
        };

        let input = CoreInput::Stream {
            peer: self.procs[from_pid].id.clone(),
            stream: id,
            input: event,
        };
        self.feed(to_pid, input);
    }

    pub(super) fn open_stream(&mut self, pid: Pid, to: &NodeId, stream: StreamId) {
        let Some(&conn) = self.procs[pid].conns.get(to) else {
            let input = CoreInput::Stream {
                peer: to.clone(),
                stream,
                input: StreamEvent::Lost,
            };
            return self.schedule_input(pid, input);
        };

        let end = self.conns[conn].end_of(pid);
        let mut ids = [None; 2];
        ids[end] = Some(stream);
        self.conns[conn].streams.push(SimStream {
            ids,
            finished: [false; 2],
            peer_finished: [false; 2],
        });

        let stream_number = self.conns[conn].streams.len() as u64;
        let previous = self.procs[pid]
            .streams
            .insert(stream, (conn, stream_number));
        assert!(
            previous.is_none(),
            "stream number {} was used twice",
            stream.0
        );

        self.send_chunk((conn, end, stream_number), StreamChunk::Open);
    }

    /// Sends a frame from a core, which gets `Sent` when the stream can accept another.
    pub(super) fn send_frame(&mut self, pid: Pid, stream: StreamId, bytes: Bytes) {
        let Some(&(conn, _)) = self.procs[pid].streams.get(&stream) else {
            return;
        };

        let end = self.conns[conn].end_of(pid);
        let [_, peer_pid] = self.conns[conn].pids_from(end);
        let peer = self.procs[peer_pid].id.clone();
        let bytes = self.rewrite_packet(pid, bytes);

        let mut sent_at = Some(self.now);
        if self.is_adversary(pid) {
            for bytes in self.corrupt_frame(bytes) {
                sent_at = self.transmit_frame(pid, stream, bytes);
            }
        } else {
            sent_at = self.transmit_frame(pid, stream, bytes);
        }

        if let Some(sent_at) = sent_at {
            let input = CoreInput::Stream {
                peer,
                stream,
                input: StreamEvent::Sent,
            };
            self.schedule_at(sent_at, Step::Input(pid, input));
        }
    }

    /// Returns the time at which the frame will have been transmitted, unless it waits for a
    /// bandwidth limit.
    pub(super) fn transmit_frame(
        &mut self,
        pid: Pid,
        stream: StreamId,
        bytes: Bytes,
    ) -> Option<u64> {
        let Some(&(conn, stream_number)) = self.procs[pid].streams.get(&stream) else {
            return Some(self.now);
        };

        let end = self.conns[conn].end_of(pid);
        self.send_chunk((conn, end, stream_number), StreamChunk::Frame(bytes))
    }

    pub(super) fn finish_stream(&mut self, pid: Pid, stream: StreamId) {
        let Some(&(conn, stream_number)) = self.procs[pid].streams.get(&stream) else {
            return;
        };

        let end = self.conns[conn].end_of(pid);
        self.send_chunk((conn, end, stream_number), StreamChunk::Finish);

        let state = &mut self.conns[conn].streams[stream_index(stream_number)];
        state.finished[end] = true;
        if state.peer_finished[end] {
            self.procs[pid].streams.remove(&stream);
        }
    }

    pub(super) fn reset_stream(&mut self, pid: Pid, stream: StreamId) {
        let Some((conn, stream_number)) = self.procs[pid].streams.remove(&stream) else {
            return;
        };

        let end = self.conns[conn].end_of(pid);
        self.discard_backlog((conn, end, stream_number));
        self.send_chunk((conn, end, stream_number), StreamChunk::Reset);
    }
}

/// How connections end.
impl World {
    /// Closes a connection. The closing side is notified immediately, and its peer when the close
    /// frame arrives.
    pub(super) fn close(&mut self, pid: Pid, peer: &NodeId, code: CloseCode) {
        let Some(&conn) = self.procs[pid].conns.get(peer) else {
            return;
        };

        let end = self.conns[conn].end_of(pid);
        self.conns[conn].close_code = Some(code);
        let by_peer = false;
        self.end_connection(conn, end, code, by_peer);

        let [_, other] = self.conns[conn].pids_from(end);
        let link = self.process_link(pid, other);
        let arrives_at = self.now + self.draw_delay(&link);
        let end = other_end(end);
        self.schedule_at(arrives_at, Step::Closed { conn, end, code });
    }

    /// Closes a connection that the process dialled, unless an exchange runs on it.
    pub(super) fn release(&mut self, pid: Pid, peer: &NodeId) {
        let process = &self.procs[pid];
        let Some(&conn) = process.conns.get(peer) else {
            return;
        };

        let is_dialler = self.conns[conn].pids[DIALLER_END] == pid;
        if is_dialler && process.streams_on(conn).next().is_none() {
            self.close(pid, peer, CloseCode::TOO_MANY_CONNECTIONS);
        }
    }

    pub(super) fn close_arrives(&mut self, conn: usize, end: usize, code: CloseCode) {
        let [from, to] = self.conns[conn].pids_from(other_end(end));
        if self.can_reach(from, to) {
            let by_peer = true;
            self.end_connection(conn, end, code, by_peer);
        }
    }

    /// Closes one end after a time-out or a stateless reset.
    pub(super) fn close_lost_end(&mut self, conn: usize, end: usize) {
        let by_peer = false;
        self.end_connection(conn, end, CloseCode::UNSPECIFIED, by_peer);
    }

    fn end_connection(&mut self, conn: usize, end: usize, code: CloseCode, by_peer: bool) {
        let previous = std::mem::replace(&mut self.conns[conn].ends[end], EndState::Closed);
        let [pid, peer_pid] = self.conns[conn].pids_from(end);
        let peer = self.procs[peer_pid].id.clone();
        let is_current_conn = self.procs[pid].conns.get(&peer) == Some(&conn);
        if previous != EndState::Open || !is_current_conn {
            return;
        }

        self.procs[pid].conns.remove(&peer);
        self.lose_streams(conn, pid);

        let input = CoreInput::Disconnected {
            peer,
            code,
            by_peer,
        };
        self.schedule_input(pid, input);
    }

    /// Removes a process's streams on a connection, and reports them to its core as lost.
    pub(super) fn lose_streams(&mut self, conn: usize, pid: Pid) {
        let end = self.conns[conn].end_of(pid);
        let [_, peer_pid] = self.conns[conn].pids_from(end);
        let peer = self.procs[peer_pid].id.clone();

        let lost_streams: Vec<StreamId> = self.procs[pid].streams_on(conn).collect();
        for stream in lost_streams {
            self.procs[pid].streams.remove(&stream);
            let input = CoreInput::Stream {
                peer: peer.clone(),
                stream,
                input: StreamEvent::Lost,
            };
            self.schedule_input(pid, input);
        }
    }

    /// Closes a process's end without notifying either side.
    pub(super) fn close_silently(&mut self, conn: usize, pid: Pid) {
        let end = self.conns[conn].end_of(pid);
        self.conns[conn].ends[end] = EndState::Closed;
    }

    /// Simulates QUIC's keep-alive and idle time-out.
    pub(super) fn keep_alive(&mut self, conn: usize) {
        for end in [DIALLER_END, ACCEPTOR_END] {
            let [pid, other] = self.conns[conn].pids_from(end);
            if self.conns[conn].ends[end] != EndState::Open {
                continue;
            }

            let is_reachable = self.can_reach(pid, other) && self.can_reach(other, pid);
            let can_transmit = is_reachable && !self.conns[conn].lost_nat_mapping;
            let peer_state = self.conns[conn].ends[other_end(end)];
            let peer_answers = peer_state == EndState::Open && !self.procs[other].paused;
            if can_transmit && peer_answers {
                self.conns[conn].last_heard[end] = self.now;
            } else if can_transmit && peer_state == EndState::Closed {
                self.answer_closed_end(conn, other_end(end));
            }

            if self.now >= self.conns[conn].last_heard[end] + micros(IDLE_TIMEOUT) {
                self.close_lost_end(conn, end);
            }
        }

        if self.conns[conn].ends.contains(&EndState::Open) {
            self.schedule_regular(KEEP_ALIVE_INTERVAL, Step::KeepAlive(conn));
        }
    }
}

fn other_end(end: usize) -> usize {
    1 - end
}

/// Converts a stream number to an index into `SimConn::streams`. Number 0 is the message stream.
fn stream_index(stream_number: u64) -> usize {
    usize::try_from(stream_number).unwrap_or(usize::MAX) - 1
}
