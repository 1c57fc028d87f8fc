//! Simulates a QUIC transport. Datagrams may be lost, duplicated and reordered; streams are
//! reliable and ordered. A connection ends by a close frame, an idle time-out or a stateless reset.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;

use super::link::{EndState, LaneKey, Parcel, SimStream};
use crate::{
    NodeId,
    dev::sim::{
        FaultKind, LinkSettings, Pid, Step, World, check::Checker, micros, process::CoreInput,
    },
    wire::{CloseCode, StreamEvent, StreamId, codec, message::kind},
};

/// A larger message travels on the peer's message stream.
pub(super) const DATAGRAM_MAX: usize = 1_200;
/// Messages that may be queued for a pending dial.
const WAITING_MAX: usize = 32;
const IDLE_LIMIT: Duration = Duration::from_secs(30);
pub(super) const KEEP_ALIVE: Duration = Duration::from_secs(2);
/// Retransmission delay of a lost stream packet, in addition to the round trip.
const STREAM_REPEAT: Duration = Duration::from_millis(25);
/// The wait doubles with each loss, up to this.
const STREAM_REPEAT_MAX: Duration = Duration::from_secs(1);
/// Retry interval on a cut link.
pub(super) const RETRY: Duration = Duration::from_millis(100);
/// 100 MB/s.
pub(super) const BYTES_PER_MICRO: u64 = 100;

/// Datagrams and streams.
impl World {
    pub(super) fn link_between(&self, from: SocketAddr, to: SocketAddr) -> LinkSettings {
        let usual = match &self.zones {
            Some(zones) if zones.number(from) != zones.number(to) => zones.far,
            _ => self.link,
        };
        if self.links.is_empty() {
            usual
        } else {
            self.links.get(&(from, to)).copied().unwrap_or(usual)
        }
    }

    /// Counts traffic between zones.
    fn count_cross_zone(&mut self, from: Pid, to: Pid, bytes: &Bytes) {
        let [from, to] = [from, to].map(|pid| self.procs[pid].address);
        if let Some(zones) = self
            .zones
            .as_mut()
            .filter(|zones| zones.number(from) != zones.number(to))
        {
            let parts = codec::parts(bytes).unwrap_or_default();
            zones.bytes += bytes.len() as u64;
            zones.copies += u64::from(parts.iter().any(|(kind, _)| *kind == kind::SPREAD));
        }
    }

    pub(super) fn link_of(&self, from: Pid, to: Pid) -> LinkSettings {
        self.link_between(self.procs[from].address, self.procs[to].address)
    }

    pub(super) fn one_way(&mut self, link: &LinkSettings) -> u64 {
        let delay = micros(link.delay);
        let jitter = delay * link.jitter_percent / 100;
        delay - jitter + self.rng.u64(0..=2 * jitter)
    }

    pub(super) fn draw(&mut self, chance: f64) -> bool {
        chance > 0.0 && self.rng.f64() < chance
    }

    /// Resets a NAT in front of the node: its open connections stop working, and new ones work.
    pub(crate) fn forget_connections(&mut self, id: &NodeId) {
        for conn in self.procs[self.pid_of(id)].conns.clone().into_values() {
            self.conns[conn].forgotten = true;
        }
    }

    pub(super) fn passes(&self, from: Pid, to: Pid) -> bool {
        self.cuts.is_empty()
            || !self
                .cuts
                .contains(&(self.procs[from].address, self.procs[to].address))
    }

    /// The chance that a packet between two hosts is lost: by the network, or by either of them.
    pub(super) fn loss_between(&self, from: SocketAddr, to: SocketAddr) -> f64 {
        let loss = self.link_between(from, to).loss;
        if self.lossy.is_empty() {
            return loss;
        }
        let host_loss = |host: SocketAddr| self.lossy.get(&host).copied().unwrap_or(0.0);
        1.0 - (1.0 - loss) * (1.0 - host_loss(from)) * (1.0 - host_loss(to))
    }

    /// Applies the node's entry in `alters`, if any.
    fn altered(&self, pid: Pid, bytes: Bytes) -> Bytes {
        let id = &self.procs[pid].id;
        match self.alters.get(id) {
            Some(rewrite) => rewrite(id, &bytes),
            None => bytes,
        }
    }

    /// Sends a message from a core.
    pub(super) fn send(&mut self, pid: Pid, to: &NodeId, bytes: Bytes) {
        let bytes = self.altered(pid, bytes);
        if self.is_liar(pid) {
            self.send_corrupted(to, bytes);
        } else {
            self.transmit(pid, to, bytes);
        }
    }

    pub(super) fn send_on_stream(&mut self, pid: Pid, to: &NodeId, bytes: Bytes) {
        match self.procs[pid].conns.get(to) {
            Some(&conn) if !self.is_liar(pid) => {
                let message = Parcel::Message(self.altered(pid, bytes));
                self.put_parcel((conn, self.conns[conn].end_of(pid), 0), message);
            }
            _ => self.send(pid, to, bytes),
        }
    }

    pub(super) fn transmit(&mut self, pid: Pid, to: &NodeId, bytes: Bytes) {
        let Some(&conn) = self.procs[pid].conns.get(to) else {
            match self.procs[pid].dialling.get_mut(to) {
                Some((_, waiting)) if waiting.len() < WAITING_MAX => waiting.push(bytes),
                _ => self.unsent += 1,
            }
            return;
        };
        let end = self.conns[conn].end_of(pid);
        if bytes.len() > DATAGRAM_MAX {
            self.put_parcel((conn, end, 0), Parcel::Message(bytes));
            return;
        }
        let [_, other] = self.conns[conn].seen_from(end);
        self.count_cross_zone(pid, other, &bytes);
        if self.draw(self.loss_between(self.procs[pid].address, self.procs[other].address)) {
            self.fault(FaultKind::Loss);
            return;
        }
        let Some(passed) = self.pass_datagram(pid, other, bytes.len()) else {
            return self.fault(FaultKind::Loss);
        };
        let link = self.link_of(pid, other);
        let mut at = passed + self.one_way(&link);
        if self.draw(link.reorder) {
            at += self.rng.u64(0..=5_000);
            self.fault(FaultKind::Reorder);
        }
        if self.draw(link.duplicate) {
            let again = at + self.rng.u64(0..=5_000);
            self.at_micros(
                again,
                Step::Datagram {
                    conn,
                    to: 1 - end,
                    bytes: bytes.clone(),
                },
            );
            self.fault(FaultKind::Duplicate);
        }
        self.at_micros(
            at,
            Step::Datagram {
                conn,
                to: 1 - end,
                bytes,
            },
        );
    }

    pub(super) fn datagram_arrives(&mut self, conn: usize, to: usize, bytes: Bytes) {
        let [from_pid, to_pid] = self.conns[conn].seen_from(1 - to);
        if !self.passes(from_pid, to_pid) || self.conns[conn].forgotten {
            return;
        }
        match self.conns[conn].ends[to] {
            EndState::Open => {
                self.conns[conn].heard[to] = self.now;
                let from = self.procs[from_pid].id.clone();
                self.feed(to_pid, CoreInput::Datagram { from, bytes });
            }
            EndState::Pending => {
                let datagrams = &mut self.conns[conn].early;
                if datagrams.len() < WAITING_MAX {
                    datagrams.push(bytes);
                }
            }
            EndState::Closed => self.answer_stray(conn, to),
        }
    }

    /// Answers a packet to a closed end with a close frame or a stateless reset, if a process
    /// listens there.
    fn answer_stray(&mut self, conn: usize, end: usize) {
        let [pid, stray] = self.conns[conn].seen_from(end);
        let serves = self.at_address.get(&self.procs[pid].address).copied();
        let Some(serves) =
            serves.filter(|serves| !self.procs[*serves].paused && self.passes(pid, stray))
        else {
            return;
        };
        let link = self.link_of(pid, stray);
        let at = self.now + self.one_way(&link);
        let step = match self.conns[conn].code {
            Some(code) if serves == pid => Step::Closed {
                conn,
                end: 1 - end,
                code,
            },
            _ => Step::StatelessReset { conn, end: 1 - end },
        };
        self.at_micros(at, step);
    }

    /// Returns the time at which the parcel will have been transmitted, unless it waits for a
    /// bandwidth limit.
    fn put_parcel(&mut self, key: LaneKey, chunk: Parcel) -> Option<u64> {
        let chunk = self.queue_parcel(key, chunk)?;
        let is_frame = matches!(chunk, Parcel::Frame(_));
        let sent = self.launch_parcel(key, chunk);
        if is_frame {
            let [from, _] = self.conns[key.0].seen_from(key.1);
            self.require_of(from, Checker::frames(self.lanes[&key].handed.len()));
        }
        Some(sent)
    }

    /// Schedules a parcel's arrival, and returns the time at which it will have been transmitted.
    pub(super) fn launch_parcel(&mut self, key: LaneKey, chunk: Parcel) -> u64 {
        let size = chunk.len();
        let [from, to] = self.conns[key.0].seen_from(key.1);
        let (now, loss) = (
            self.now,
            self.loss_between(self.procs[from].address, self.procs[to].address),
        );
        if let Parcel::Message(bytes) | Parcel::Frame(bytes) = &chunk {
            self.count_cross_zone(from, to, bytes);
        }
        let lane = self.lanes.entry(key).or_default();
        while lane.handed.front().is_some_and(|handed| *handed <= now) {
            lane.handed.pop_front();
        }
        // A lane transmits one parcel at a time.
        let sent = lane.handed.back().copied().unwrap_or(now) + size as u64 / BYTES_PER_MICRO;
        lane.handed.push_back(sent);
        let link = self.link_of(from, to);
        let mut due = sent + self.one_way(&link);
        // Packets are retransmitted in parallel, so the last to arrive decides.
        for _ in 0..=size / DATAGRAM_MAX {
            let mut through = sent + micros(link.delay);
            let mut repeat = 2 * micros(link.delay) + micros(STREAM_REPEAT);
            while self.draw(loss) {
                through += repeat;
                repeat = (repeat * 2).min(micros(STREAM_REPEAT_MAX));
                self.fault(FaultKind::Loss);
            }
            due = due.max(through);
        }
        let lane = self.lanes.entry(key).or_default();
        due = due.max(lane.last_due);
        lane.last_due = due;
        lane.parcels.push_back(chunk);
        self.at_micros(due, Step::Parcel(key));
        sent
    }

    pub(super) fn parcel_arrives(&mut self, key: &LaneKey) {
        let (conn, from, place) = *key;
        let [from_pid, to_pid] = self.conns[conn].seen_from(from);
        let ends = self.conns[conn].ends;
        if ends[from] == EndState::Closed || ends[1 - from] == EndState::Closed {
            self.lanes.remove(key);
            if self.passes(from_pid, to_pid) && ends[from] != EndState::Closed {
                self.answer_stray(conn, 1 - from);
            }
            return;
        }
        let is_held_up = ends[1 - from] == EndState::Pending || self.conns[conn].forgotten;
        if !self.passes(from_pid, to_pid) || is_held_up {
            return self.at(RETRY, Step::Parcel(*key));
        }
        let Some(chunk) = self
            .lanes
            .get_mut(key)
            .and_then(|lane| lane.parcels.pop_front())
        else {
            return;
        };
        if matches!(chunk, Parcel::Finish | Parcel::Reset) && self.lanes[key].parcels.is_empty() {
            self.lanes.remove(key);
        }
        self.conns[conn].heard[1 - from] = self.now;
        let peer = self.procs[from_pid].id.clone();
        if let Parcel::Message(bytes) = chunk {
            return self.feed(to_pid, CoreInput::Message { from: peer, bytes });
        }
        if place == 0 {
            return self.feed(to_pid, CoreInput::PartOfMessage { from: peer });
        }
        let to = 1 - from;
        if matches!(chunk, Parcel::Reset) {
            self.discard_backlog((conn, to, place));
        }
        let stream = &mut self.conns[conn].streams[index(place)];
        let receiver = &mut self.procs[to_pid];
        if matches!(chunk, Parcel::Open) {
            receiver.last_stream += 2;
            let id = StreamId(receiver.last_stream);
            stream.ids[to] = Some(id);
            receiver.streams.insert(id, (conn, place));
        }
        let Some(id) = stream.ids[to].filter(|id| receiver.streams.contains_key(id)) else {
            return;
        };
        let input = match chunk {
            Parcel::Message(_) => return,
            Parcel::Open => StreamEvent::Opened,
            Parcel::Frame(bytes) => StreamEvent::Frame(bytes),
            Parcel::Part(len) => StreamEvent::Receiving(len),
            Parcel::Finish => {
                stream.peer_finished[to] = true;
                if stream.finished[to] {
                    receiver.streams.remove(&id);
                }
                StreamEvent::Finished
            }
            Parcel::Reset => {
                receiver.streams.remove(&id);
                StreamEvent::Lost
            }
        };
        self.feed(
            to_pid,
            CoreInput::Stream {
                peer,
                stream: id,
                input,
            },
        );
    }

    pub(super) fn open_stream(&mut self, pid: Pid, to: &NodeId, stream: StreamId) {
        let Some(&conn) = self.procs[pid].conns.get(to) else {
            let input = CoreInput::Stream {
                peer: to.clone(),
                stream,
                input: StreamEvent::Lost,
            };
            return self.at(Duration::ZERO, Step::Input(pid, input));
        };
        let end = self.conns[conn].end_of(pid);
        let mut ids = [None; 2];
        ids[end] = Some(stream);
        self.conns[conn].streams.push(SimStream {
            ids,
            finished: [false; 2],
            peer_finished: [false; 2],
        });
        let lane_number = self.conns[conn].streams.len() as u64;
        let previous = self.procs[pid].streams.insert(stream, (conn, lane_number));
        assert!(
            previous.is_none(),
            "stream number {} was used twice",
            stream.0
        );
        self.put_parcel((conn, end, lane_number), Parcel::Open);
    }

    /// Sends a frame from a core, which gets `Sent` when there is room for another.
    pub(super) fn send_frame(&mut self, pid: Pid, stream: StreamId, bytes: Bytes) {
        let Some(&(conn, _)) = self.procs[pid].streams.get(&stream) else {
            return;
        };
        let end = self.conns[conn].end_of(pid);
        let peer = self.procs[self.conns[conn].pids[1 - end]].id.clone();
        let bytes = self.altered(pid, bytes);
        let mut sent_at = Some(self.now);
        if self.is_liar(pid) {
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
            self.at_micros(sent_at, Step::Input(pid, input));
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
        let Some(&(conn, lane_number)) = self.procs[pid].streams.get(&stream) else {
            return Some(self.now);
        };
        let end = self.conns[conn].end_of(pid);
        self.put_parcel((conn, end, lane_number), Parcel::Frame(bytes))
    }

    pub(super) fn finish_stream(&mut self, pid: Pid, stream: StreamId) {
        let Some(&(conn, lane_number)) = self.procs[pid].streams.get(&stream) else {
            return;
        };
        let end = self.conns[conn].end_of(pid);
        self.put_parcel((conn, end, lane_number), Parcel::Finish);
        let state = &mut self.conns[conn].streams[index(lane_number)];
        state.finished[end] = true;
        if state.peer_finished[end] {
            self.procs[pid].streams.remove(&stream);
        }
    }

    pub(super) fn reset_stream(&mut self, pid: Pid, stream: StreamId) {
        let Some((conn, lane_number)) = self.procs[pid].streams.remove(&stream) else {
            return;
        };
        let end = self.conns[conn].end_of(pid);
        self.discard_backlog((conn, end, lane_number));
        self.put_parcel((conn, end, lane_number), Parcel::Reset);
    }
}

/// How connections end.
impl World {
    /// A side closes: it knows at once, the other when the close frame arrives.
    pub(super) fn close(&mut self, pid: Pid, peer: &NodeId, code: CloseCode) {
        let Some(&conn) = self.procs[pid].conns.get(peer) else {
            return;
        };
        let end = self.conns[conn].end_of(pid);
        self.conns[conn].code = Some(code);
        self.end_connection(conn, end, code, false);
        let [_, other] = self.conns[conn].seen_from(end);
        let link = self.link_of(pid, other);
        let at = self.now + self.one_way(&link);
        self.at_micros(
            at,
            Step::Closed {
                conn,
                end: 1 - end,
                code,
            },
        );
    }

    /// Closes a connection that the process dialled, unless an exchange runs on it.
    pub(super) fn release(&mut self, pid: Pid, peer: &NodeId) {
        let process = &self.procs[pid];
        let is_spare = |conn: &usize| {
            self.conns[*conn].pids[0] == pid && process.streams.values().all(|(on, _)| on != conn)
        };
        if process.conns.get(peer).is_some_and(is_spare) {
            self.close(pid, peer, CloseCode::TOO_MANY_CONNECTIONS);
        }
    }

    pub(super) fn close_arrives(&mut self, conn: usize, end: usize, code: CloseCode) {
        let [from, to] = self.conns[conn].seen_from(1 - end);
        if self.passes(from, to) {
            self.end_connection(conn, end, code, true);
        }
    }

    /// Closes one end after a time-out or a stateless reset.
    pub(super) fn lose_end(&mut self, conn: usize, end: usize) {
        self.end_connection(conn, end, CloseCode::UNSPECIFIED, false);
    }

    fn end_connection(&mut self, conn: usize, end: usize, code: CloseCode, by_peer: bool) {
        let previous = std::mem::replace(&mut self.conns[conn].ends[end], EndState::Closed);
        let [pid, peer_pid] = self.conns[conn].seen_from(end);
        let peer = self.procs[peer_pid].id.clone();
        if previous != EndState::Open || self.procs[pid].conns.get(&peer) != Some(&conn) {
            return;
        }
        self.procs[pid].conns.remove(&peer);
        self.lose_streams(conn, pid);
        self.at(
            Duration::ZERO,
            Step::Input(
                pid,
                CoreInput::Disconnected {
                    peer,
                    code,
                    by_peer,
                },
            ),
        );
    }

    pub(super) fn lose_streams(&mut self, conn: usize, pid: Pid) {
        let end = self.conns[conn].end_of(pid);
        let peer = self.procs[self.conns[conn].pids[1 - end]].id.clone();
        let of_conn = self.procs[pid]
            .streams
            .iter()
            .filter(|(_, (of, _))| *of == conn);
        let lost: Vec<StreamId> = of_conn.map(|(stream, _)| *stream).collect();
        for stream in lost {
            self.procs[pid].streams.remove(&stream);
            let input = CoreInput::Stream {
                peer: peer.clone(),
                stream,
                input: StreamEvent::Lost,
            };
            self.at(Duration::ZERO, Step::Input(pid, input));
        }
    }

    /// Closes a process's end without notifying either side.
    pub(super) fn silence(&mut self, conn: usize, pid: Pid) {
        let end = self.conns[conn].end_of(pid);
        self.conns[conn].ends[end] = EndState::Closed;
    }

    /// Simulates QUIC's keep-alive and idle time-out.
    pub(super) fn keep_alive(&mut self, conn: usize) {
        for end in 0..2 {
            let [pid, other] = self.conns[conn].seen_from(end);
            if self.conns[conn].ends[end] != EndState::Open {
                continue;
            }
            let is_reachable = self.passes(pid, other) && self.passes(other, pid);
            let works = is_reachable && !self.conns[conn].forgotten;
            match self.conns[conn].ends[1 - end] {
                EndState::Open if works && !self.procs[other].paused => {
                    self.conns[conn].heard[end] = self.now;
                }
                EndState::Closed if works => self.answer_stray(conn, 1 - end),
                _ => {}
            }
            if self.now >= self.conns[conn].heard[end] + micros(IDLE_LIMIT) {
                self.lose_end(conn, end);
            }
        }
        if self.conns[conn].ends.contains(&EndState::Open) {
            self.at_regular(KEEP_ALIVE, Step::KeepAlive(conn));
        }
    }
}

/// Converts a lane number to an index into `SimConn::streams`. Lane 0 is the message stream.
fn index(lane_number: u64) -> usize {
    usize::try_from(lane_number).unwrap_or(usize::MAX) - 1
}
