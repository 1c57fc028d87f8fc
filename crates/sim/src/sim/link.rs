//! The state of the simulated network: links, zones, dials, connections and streams.

use std::{
    collections::VecDeque,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use bytes::Bytes;
use phalanx_proto::{
    NodeId,
    wire::{CloseCode, StreamId, hello::Introduction, limits},
};

use crate::sim::process::Pid;

pub(super) const DIAL_TIMEOUT: Duration = Duration::from_secs(3);

/// The indices of a connection's two ends. The end opposite to `end` is `1 - end`.
pub(super) const DIALLER_END: usize = 0;
pub(super) const ACCEPTOR_END: usize = 1;

/// The behaviour of a link. Loss, duplication and reordering are probabilities per datagram.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LinkSettings {
    pub(crate) delay: Duration,
    /// The maximum deviation from `delay`, up or down; at most 100.
    pub(crate) jitter_percent: u64,
    pub(crate) loss: f64,
    pub(crate) duplicate: f64,
    pub(crate) reorder: f64,
}

/// A reason why port probes on one path give a wrong result.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PortFault {
    /// Every probe is refused: by a forger, a firewall, a NAT, or a host that answers for another.
    Refusing,
    /// Every probe is answered, as by another QUIC server that took the port.
    Answering,
    /// No refusal arrives: ICMP is filtered, or a silent process took the port.
    Filtered,
    /// The host refuses at most one probe a second. `next` is the world time of the next refusal.
    RateLimited { next: u64 },
}

/// Zones, to which nodes are assigned round-robin, and the traffic between them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Zones {
    pub(crate) count: usize,
    /// The link between any two zones.
    pub(crate) cross_zone_link: LinkSettings,
    /// Whether nodes are configured with their zone.
    pub(crate) are_named: bool,
    /// Bytes of datagrams and frames that left for another zone.
    pub(crate) bytes: u64,
    /// Packets with hand-offs that left for another zone.
    pub(crate) hand_off_packets: u64,
}

impl Zones {
    /// Gives every fourth sim seed two to four zones, with a round trip of 40 ms between them.
    pub(super) fn for_seed(seed: u64, local_link: LinkSettings) -> Option<Self> {
        const SEED_PERIOD: u64 = 4;
        const ZONE_COUNTS: [usize; 3] = [2, 3, 4];

        let is_last_of_period = seed % SEED_PERIOD == SEED_PERIOD - 1;
        if !is_last_of_period {
            return None;
        }

        let cross_zone_link = LinkSettings {
            delay: Duration::from_millis(20),
            ..local_link
        };
        let period = seed / SEED_PERIOD;
        let choice = usize::try_from(period % ZONE_COUNTS.len() as u64).unwrap_or_default();
        let count = ZONE_COUNTS[choice];
        Some(Self {
            count,
            cross_zone_link,
            are_named: true,
            bytes: 0,
            hand_off_packets: 0,
        })
    }

    /// The zone of the node at `address`.
    pub(super) fn zone_of(&self, address: SocketAddr) -> usize {
        let IpAddr::V4(ip) = address.ip() else {
            return 0;
        };

        let [.., high, low] = ip.octets();
        let node_index = u16::from_be_bytes([high, low]);
        usize::from(node_index) % self.count
    }
}

#[derive(Clone, Debug)]
pub(crate) enum DialReason {
    /// The core needs a connection to this member.
    Needed(NodeId),
    /// This member is missing, and the dial tests whether it has come back.
    Missing(NodeId),
    /// Contacts the seed with this number.
    Seed(u64),
}

impl DialReason {
    pub(super) fn peer(&self) -> Option<&NodeId> {
        match self {
            Self::Needed(peer) | Self::Missing(peer) => Some(peer),
            Self::Seed(_) => None,
        }
    }

    pub(super) fn timeout(&self) -> Duration {
        if matches!(self, Self::Missing(_)) {
            limits::FIRST_RESPONSE_TIMEOUT
        } else {
            DIAL_TIMEOUT
        }
    }
}

#[derive(Debug)]
pub(crate) struct Dial {
    pub(super) from: Pid,
    pub(super) reason: DialReason,
    pub(super) address: SocketAddr,
    pub(super) started_at: u64,
    /// Whether the acceptor has already waited for an older process with the dialler's id.
    pub(super) probed_incumbent: bool,
    /// The connection and the welcome, while the welcome is in flight.
    pub(super) accepted: Option<(usize, Box<Introduction>)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EndState {
    /// Waits for the welcome.
    Pending,
    Open,
    Closed,
}

/// A connection, with the dialler at `DIALLER_END`.
#[derive(Debug)]
pub(crate) struct SimConn {
    pub(super) pids: [Pid; 2],
    pub(super) ends: [EndState; 2],
    /// When each end last received a packet.
    pub(super) last_heard: [u64; 2],
    /// Whether a NAT on the path has dropped its mapping, so that no packet passes.
    pub(super) lost_nat_mapping: bool,
    pub(super) close_code: Option<CloseCode>,
    /// Datagrams that overtook the welcome.
    pub(super) early_datagrams: Vec<Bytes>,
    pub(super) streams: Vec<SimStream>,
}

impl SimConn {
    /// A connection that the acceptor has admitted, with the welcome in flight.
    pub(super) fn new(pids: [Pid; 2], now: u64) -> Self {
        Self {
            pids,
            ends: [EndState::Pending, EndState::Open],
            last_heard: [now; 2],
            lost_nat_mapping: false,
            close_code: None,
            early_datagrams: Vec::new(),
            streams: Vec::new(),
        }
    }

    pub(super) fn end_of(&self, pid: Pid) -> usize {
        if self.pids[ACCEPTOR_END] == pid {
            ACCEPTOR_END
        } else {
            DIALLER_END
        }
    }

    /// The processes at `end` and at the opposite end.
    pub(super) fn pids_from(&self, end: usize) -> [Pid; 2] {
        [self.pids[end], self.pids[1 - end]]
    }
}

#[derive(Debug)]
pub(super) struct SimStream {
    pub(super) ids: [Option<StreamId>; 2],
    /// Whether each end has finished sending.
    pub(super) finished: [bool; 2],
    /// Whether each end has received the other's `Finish`.
    pub(super) peer_finished: [bool; 2],
}

/// Connection, sending end and stream number. A half-stream is one direction of one stream. The
/// number is `MESSAGE_STREAM`, or the stream's index plus one.
pub(crate) type HalfStreamKey = (usize, usize, u64);

/// The stream number of a connection's message stream.
pub(super) const MESSAGE_STREAM: u64 = 0;

/// The data in flight in one direction of one stream.
#[derive(Debug, Default)]
pub(crate) struct HalfStream {
    pub(super) chunks: VecDeque<StreamChunk>,
    /// The arrival time of the last chunk.
    pub(super) last_arrival: u64,
    /// When each queued chunk will have been transmitted, in order.
    pub(super) sent_times: VecDeque<u64>,
}

impl HalfStream {
    /// Queues a transmission that takes `duration_micros`, and returns the time at which it ends. A
    /// half-stream transmits one chunk at a time.
    pub(super) fn reserve_transmission(&mut self, duration_micros: u64, now: u64) -> u64 {
        while let Some(&sent_at) = self.sent_times.front()
            && sent_at <= now
        {
            self.sent_times.pop_front();
        }

        let starts_at = self.sent_times.back().copied().unwrap_or(now);
        let sent_at = starts_at + duration_micros;
        self.sent_times.push_back(sent_at);
        sent_at
    }
}

/// A unit of data or signalling on a half-stream.
#[derive(Debug)]
pub(super) enum StreamChunk {
    Message(Bytes),
    Open,
    Frame(Bytes),
    /// The number of bytes of the next frame or message that have arrived.
    Part(usize),
    Finish,
    Reset,
}

impl StreamChunk {
    /// The bytes that the chunk occupies on the link. Signalling and empty chunks count as one.
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Message(bytes) | Self::Frame(bytes) => bytes.len().max(1),
            Self::Open | Self::Part(_) | Self::Finish | Self::Reset => 1,
        }
    }
}
