//! Limits the bandwidth of hosts. Datagrams go first, and the streams share the rest packet by
//! packet.

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    time::Duration,
};

use super::{
    link::{EndState, LaneKey, Parcel},
    network::{BYTES_PER_MICRO, DATAGRAM_MAX},
};
use crate::{
    NodeId,
    dev::sim::{FaultKind, Pid, Step, World, micros, process::CoreInput},
    wire::{StreamEvent, limits, path::PathReport},
};

/// The bytes of IP, UDP and QUIC around a packet's payload.
const HEADERS: usize = 60;
/// A datagram that would wait longer is dropped.
const QUEUE_MAX: Duration = Duration::from_millis(500);
/// The unsent bytes that QUIC accepts for one stream.
const STREAM_WINDOW: usize = 1 << 20;
/// The unsent bytes of a message stream from which the transport drops messages.
const MESSAGES_MAX: usize = STREAM_WINDOW + limits::BACKLOG_LEN_MAX;
const UNLIMITED: u64 = BYTES_PER_MICRO * 1_000_000;

/// A host's address, and whether the direction is towards it.
pub(crate) type LineKey = (SocketAddr, bool);

/// The lines of all hosts with a limit.
#[derive(Debug, Default)]
pub(super) struct Lines {
    lines: BTreeMap<LineKey, Line>,
    /// Invariant: each lane is in the `turns` of one line, and has a parcel.
    backlogs: BTreeMap<LaneKey, Backlog>,
}

/// One direction of a host's link.
#[derive(Debug, Default)]
struct Line {
    /// Bytes per second.
    rate: u64,
    free_at: u64,
    /// Invariant: a `Step::Packet` is scheduled while there are any.
    turns: VecDeque<LaneKey>,
    carried: u64,
}

impl Line {
    /// Puts a packet on the line, and returns when its last byte has passed.
    fn carry(&mut self, len: usize, now: u64) -> u64 {
        let len = (len + HEADERS) as u64;
        self.carried += len;
        self.free_at = self.free_at.max(now) + (len * 1_000_000).div_ceil(self.rate);
        self.free_at
    }
}

/// The parcels of a stream that have not passed the line yet.
#[derive(Debug, Default)]
struct Backlog {
    parcels: VecDeque<Parcel>,
    /// The bytes still to pass.
    len: usize,
    /// The bytes of the first parcel that have passed.
    passed: usize,
    /// The frames whose `Sent` waits for room in the window.
    unreported: usize,
    /// When the receiver and the sender last learnt of progress.
    reported: [u64; 2],
}

impl World {
    /// Limits the node's host to this many bytes per second in each direction, or lifts the limit.
    /// It outlasts restarts.
    pub(crate) fn set_bandwidth(&mut self, node: &NodeId, rate: Option<u64>) {
        let address = self.address_of(node);
        for is_inbound in [false, true] {
            let throttle = self.lines.lines.entry((address, is_inbound)).or_default();
            throttle.rate = rate.unwrap_or(UNLIMITED).max(1);
        }
        self.note(node, &format!("its bandwidth is {rate:?} bytes a second"));
        if rate.is_some() {
            self.fault(FaultKind::SlowLink);
        }
    }

    /// The bytes that a limited host has received and sent, with headers.
    #[cfg(test)]
    pub(crate) fn carried(&self, node: &NodeId) -> [u64; 2] {
        [true, false]
            .map(|is_inbound| self.lines.lines[&(self.address_of(node), is_inbound)].carried)
    }

    /// Reports the connections of a process on which a line is passing a stream. QUIC's acks are
    /// not simulated on others.
    pub(super) fn paths_of(&self, pid: Pid) -> BTreeMap<NodeId, PathReport> {
        let mut paths = BTreeMap::new();
        for &(conn, end, _) in self.lines.backlogs.keys() {
            let conn = &self.conns[conn];
            let [from, to] = conn.seen_from(end);
            let is_open =
                conn.ends == [EndState::Open; 2] && !conn.forgotten && !self.procs[to].paused;
            if from == pid && is_open && self.passes(from, to) && self.passes(to, from) {
                let answer_within = self.link_of(from, to).delay * 2 + QUEUE_MAX;
                let path = PathReport {
                    answer_within,
                    is_queued: true,
                    ..PathReport::default()
                };
                paths.insert(self.procs[to].id.clone(), path);
            }
        }
        paths
    }

    /// The narrowest line between two processes, if there is a limit.
    fn line_between(&self, from: Pid, to: Pid) -> Option<LineKey> {
        let keys = [
            (self.procs[from].address, false),
            (self.procs[to].address, true),
        ];
        let rates = keys
            .into_iter()
            .filter_map(|key| Some((self.lines.lines.get(&key)?.rate, key)));
        rates
            .filter(|(rate, _)| *rate < UNLIMITED)
            .min()
            .map(|(_, key)| key)
    }

    /// When a datagram will have passed the line, or `None` if it is dropped.
    pub(super) fn pass_datagram(&mut self, from: Pid, to: Pid, len: usize) -> Option<u64> {
        let now = self.now;
        let throttle = self
            .line_between(from, to)
            .and_then(|key| self.lines.lines.get_mut(&key));
        let Some(throttle) = throttle else {
            return Some(now);
        };
        (throttle.free_at <= now + micros(QUEUE_MAX)).then(|| throttle.carry(len, now))
    }

    /// Queues a parcel for its line, or returns it if there is no limit. The line reports `Sent`
    /// for a queued frame.
    pub(super) fn queue_parcel(&mut self, lane_key: LaneKey, chunk: Parcel) -> Option<Parcel> {
        if !self.lines.backlogs.contains_key(&lane_key) {
            let [from, to] = self.conns[lane_key.0].seen_from(lane_key.1);
            let Some(key) = self.line_between(from, to) else {
                return Some(chunk);
            };
            let throttle = self.lines.lines.entry(key).or_default();
            throttle.turns.push_back(lane_key);
            if let Some(free_at) = (throttle.turns.len() == 1).then_some(throttle.free_at) {
                self.at_micros(free_at, Step::Packet(key));
            }
        }
        let fresh = || Backlog {
            reported: [self.now; 2],
            ..Backlog::default()
        };
        let backlog = self.lines.backlogs.entry(lane_key).or_insert_with(fresh);
        if matches!(chunk, Parcel::Message(_))
            && backlog.len + chunk.len() > MESSAGES_MAX
            && backlog.len > 0
        {
            self.unsent += 1;
            return None;
        }
        backlog.len += chunk.len();
        backlog.unreported += usize::from(matches!(chunk, Parcel::Frame(_)));
        backlog.parcels.push_back(chunk);
        self.report_sent(lane_key);
        None
    }

    /// Discards the unsent data of a stream that was reset.
    pub(super) fn discard_backlog(&mut self, lane_key: LaneKey) {
        if let Some(backlog) = self.lines.backlogs.get_mut(&lane_key) {
            // The opening stays, since the peer learns of a stream even from its reset.
            backlog
                .parcels
                .retain(|chunk| matches!(chunk, Parcel::Open));
            backlog.parcels.push_back(Parcel::Reset);
            backlog.len = backlog.parcels.len();
            backlog.passed = 0;
            backlog.unreported = 0;
        }
    }

    /// Sends one packet of the stream whose turn it is.
    pub(super) fn pass_packet(&mut self, key: LineKey) {
        let Some(lane_key) = self
            .lines
            .lines
            .get_mut(&key)
            .and_then(|throttle| throttle.turns.pop_front())
        else {
            return;
        };
        let [from, to] = self.conns[lane_key.0].seen_from(lane_key.1);
        let mut len = 0;
        if self.conns[lane_key.0].ends[lane_key.1] == EndState::Closed {
            self.lines.backlogs.remove(&lane_key);
        } else if self.passes(from, to) && !self.conns[lane_key.0].forgotten {
            len = self.fill_packet(lane_key);
        }
        let throttle = self.lines.lines.entry(key).or_default();
        if self.lines.backlogs.contains_key(&lane_key) {
            throttle.turns.push_back(lane_key);
        }
        // A stream on a cut link only sends probes, which must not keep the simulator busy.
        let next = throttle
            .carry(len, self.now)
            .max(self.now + if len == 0 { 5_000 } else { 0 });
        if !throttle.turns.is_empty() {
            self.at_micros(next, Step::Packet(key));
        }
    }

    /// Takes a packet's worth of bytes from a backlog, and returns their number.
    fn fill_packet(&mut self, lane_key: LaneKey) -> usize {
        let Some(backlog) = self.lines.backlogs.get_mut(&lane_key) else {
            return 0;
        };
        let len = backlog.len.min(DATAGRAM_MAX);
        backlog.len -= len;
        backlog.passed += len;
        let mut whole = Vec::new();
        while backlog
            .parcels
            .front()
            .is_some_and(|first| first.len() <= backlog.passed)
        {
            whole.extend(
                backlog
                    .parcels
                    .pop_front()
                    .inspect(|first| backlog.passed -= first.len()),
            );
            backlog.reported[0] = self.now;
        }
        let [is_receiving, is_sending] = backlog.reported.each_mut().map(|reported| {
            let is_due = self.now >= *reported + micros(limits::PROGRESS);
            *reported = if is_due { self.now } else { *reported };
            is_due
        });
        whole.extend(is_receiving.then_some(Parcel::Part(backlog.passed)));
        let is_empty = backlog.parcels.is_empty();
        self.report_sent(lane_key);
        if is_sending {
            self.report_to_sender(lane_key, StreamEvent::Sending);
        }
        if is_empty {
            self.lines.backlogs.remove(&lane_key);
        }
        for chunk in whole {
            self.launch_parcel(lane_key, chunk);
        }
        len
    }

    /// Reports the frames that the stream's window has taken.
    fn report_sent(&mut self, lane_key: LaneKey) {
        let backlog = self
            .lines
            .backlogs
            .get_mut(&lane_key)
            .filter(|backlog| backlog.len <= STREAM_WINDOW);
        for _ in 0..backlog.map_or(0, |backlog| std::mem::take(&mut backlog.unreported)) {
            self.report_to_sender(lane_key, StreamEvent::Sent);
        }
    }

    fn report_to_sender(&mut self, (conn, end, lane_number): LaneKey, event: StreamEvent) {
        let [from, to] = self.conns[conn].seen_from(end);
        let stream = self.procs[from]
            .streams
            .iter()
            .find(|(_, at)| **at == (conn, lane_number));
        if let Some((&stream, _)) = stream {
            let peer = self.procs[to].id.clone();
            self.at(
                Duration::ZERO,
                Step::Input(
                    from,
                    CoreInput::Stream {
                        peer,
                        stream,
                        input: event,
                    },
                ),
            );
        }
    }
}
