//! The state of one simulated process, and the inputs to its core. `host` drives it.

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    time::Duration,
};

use bytes::Bytes;
use phalanx_proto::{
    ClusterEvent, NodeId,
    proto::{Protocol, Time, membership::links::seeds::SeedAnswer},
    types::state::{Holders, Spread, StateChange, SyncableState},
    wire::{CloseCode, StreamEvent, StreamId, hello::Introduction},
};

use crate::sim::clock::DriftClock;

/// A process's index in `World::procs`; never reused.
pub(crate) type Pid = usize;

/// An input to a core.
#[derive(Debug)]
pub(crate) enum CoreInput {
    Datagram {
        from: NodeId,
        bytes: Bytes,
    },
    /// A message that arrived on the peer's message stream.
    Message {
        from: NodeId,
        bytes: Bytes,
    },
    /// More bytes of an incomplete message have arrived.
    PartOfMessage {
        from: NodeId,
    },
    Stream {
        peer: NodeId,
        stream: StreamId,
        input: StreamEvent,
    },
    Connected {
        peer: NodeId,
        introduction: Box<Introduction>,
        dialled_from: Option<SocketAddr>,
        rtt: Duration,
    },
    Disconnected {
        peer: NodeId,
        code: CloseCode,
        by_peer: bool,
    },
    DialFailed {
        peer: NodeId,
        refused: Option<CloseCode>,
    },
    Port {
        target: NodeId,
        probe: u64,
        is_open: bool,
    },
    Seed {
        number: u64,
        answer: SeedAnswer,
    },
}

/// The outputs of a core, by kind and in order.
#[derive(Debug, Default)]
pub(crate) struct OutputLog {
    /// Events with their world time.
    pub(crate) events: Vec<(u64, ClusterEvent)>,
    pub(crate) applied: Vec<SyncableState>,
    pub(crate) changes: Vec<StateChange>,
    /// Changes for the `lb` tables, if there are any, each with its record's epoch.
    pub(crate) stored: Vec<(StateChange, u64)>,
    pub(crate) failed_nodes: Vec<NodeId>,
    pub(crate) nodes_with_wrong_clock: Vec<NodeId>,
    /// Whether the core has emitted `Output::OldState`.
    pub(crate) has_old_state: bool,
    pub(crate) provider_requests: u64,
    /// The world time and the result of each confirmed write, by ticket.
    pub(crate) confirmed: BTreeMap<u64, (u64, Spread)>,
    /// The answers to each confirmed write in detail.
    pub(crate) holders: BTreeMap<u64, Holders>,
    /// The number of peers that the core reported when it became synced.
    pub(crate) synced_peers: Option<usize>,
    /// Whether the node's leave has been disseminated, so that its process has stopped.
    pub(crate) leave_spread: bool,
    pub(crate) closes: Vec<(NodeId, CloseCode, &'static str)>,
}

/// One run of a node.
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct Process {
    pub(crate) id: NodeId,
    pub(crate) epoch: u64,
    /// World time of the start, in microseconds.
    pub(super) started_at: u64,
    pub(crate) address: SocketAddr,
    pub(crate) core: Protocol,
    pub(crate) outputs: OutputLog,
    pub(crate) running: bool,
    pub(crate) paused: bool,
    pub(crate) leaving: bool,
    pub(super) clock: DriftClock,
    /// Processing time per input; zero unless the process lags.
    pub(super) input_cost: Duration,
    /// Whether a `Step::Work` is scheduled.
    pub(super) has_work_scheduled: bool,
    pub(super) wake_at: Option<u64>,
    pub(super) inbox: VecDeque<CoreInput>,
    pub(super) seeds: Vec<SocketAddr>,
    pub(super) conns: BTreeMap<NodeId, usize>,
    /// Pending dials, each with its index in `World::dials` and the messages queued for it.
    pub(super) dialling: BTreeMap<NodeId, (usize, Vec<Bytes>)>,
    /// The connection and stream number (see `HalfStreamKey`) of each open stream, by this
    /// process's stream id.
    pub(super) streams: BTreeMap<StreamId, (usize, u64)>,
    pub(super) last_stream: u64,
    /// Hash of the member table when it was last checked.
    pub(super) checked_hash: u64,
}

impl Process {
    pub(crate) fn is_running(&self) -> bool {
        self.running
    }

    /// Converts a time of this process's clock to world time.
    pub(crate) fn world_time(&self, time: Time) -> u64 {
        self.clock.world_time_of(time.as_micros())
    }

    /// Whether the process cannot handle an input immediately.
    pub(super) fn must_queue_inputs(&self) -> bool {
        self.paused || !self.input_cost.is_zero() || !self.inbox.is_empty()
    }

    /// The nodes to which this process has a connection.
    pub(super) fn peers(&self) -> Vec<NodeId> {
        self.conns.keys().cloned().collect()
    }

    /// This process's open streams on a connection.
    pub(super) fn streams_on(&self, conn: usize) -> impl Iterator<Item = StreamId> {
        self.streams
            .iter()
            .filter(move |(_, (stream_conn, _))| *stream_conn == conn)
            .map(|(stream, _)| *stream)
    }
}
