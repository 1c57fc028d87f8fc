//! The core's effects as values, which the driver or the simulator performs in order.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;

use crate::proto::{
    crypto::List,
    store::{Delivery, MapBatch},
};
use crate::wire::{CloseCode, StreamId};
use crate::{
    ClusterEvent, NodeId,
    types::{
        node::ProbeOutcome,
        roles::ReviewedOrder,
        state::{Holders, StateChange, StateType, SyncableState},
    },
};

/// An effect for the host to perform.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Send a message, unreliably: as a datagram if it fits, else on the peer's message stream.
    /// While the peer is being dialled, it waits in a bounded queue.
    Send { to: NodeId, bytes: Bytes },
    /// Send a hand-off on the peer's message stream whatever its size, behind a backlog of up to
    /// `BACKLOG_LEN_MAX`.
    SendOnStream { to: NodeId, bytes: Bytes },
    /// Connect to a peer, unless connected or dialling. Ends in `handle_connected` or
    /// `handle_dial_failed`.
    Dial { to: NodeId, address: SocketAddr },
    /// Replace a silent connection. The core is not notified when the old connection ends, nor if
    /// the dial fails.
    Redial { to: NodeId, address: SocketAddr },
    /// Dial a member that may have restarted, even if connected or dialling. Give up on a near one
    /// within a second, since the dial is repeated. Only a refusal goes to `handle_dial_failed`.
    DialMissing { to: NodeId, address: SocketAddr },
    /// Find out whether a member's port is open, and pass the answer to `handle_port` if there is
    /// one.
    ProbePort {
        member: NodeId,
        address: SocketAddr,
        probe: u64,
    },
    /// Contact a seed, then call `handle_seed_answer`.
    ContactSeed { number: u64 },
    /// A peer sees this node at an address other than the advertised one.
    SeenAt { by: NodeId, address: SocketAddr },
    /// A node's wall clock differs from this node's, or differed at the time of a write.
    ClockDiffers {
        node: NodeId,
        difference: Duration,
        is_ahead: bool,
    },
    /// A peer signs other types than this node, so the two exchange no records of those types.
    SigningDiffers(NodeId),
    /// A record was refused because its writer's root is not trusted. Reported once per record.
    UnknownSigner {
        writer: NodeId,
        state_type: StateType,
    },
    /// The node is synced with a restored state of this age. The state is older than deletions are
    /// remembered, and no peer has checked it.
    OldState(Duration),
    /// Log a decision on orders, the records by which operators steer the load balancers.
    Orders(Box<OrderDecision>),
    /// Explain a decision in the debug log.
    Decided(CoreDecision),
    /// Open a bidirectional push-pull stream to a connected peer.
    OpenStream { to: NodeId, stream: StreamId },
    /// Send a frame and report `StreamEvent::Sent`, by which the core limits the frames in flight.
    Frame { stream: StreamId, bytes: Bytes },
    /// No more frames from this side.
    Finish { stream: StreamId },
    /// Abort the stream in both directions, and report no more events for it.
    Reset { stream: StreamId },
    /// Close the connection to a peer.
    Close {
        peer: NodeId,
        code: CloseCode,
        reason: &'static str,
    },
    /// Close a connection that the core does not need, unless the peer dialled it, an exchange is
    /// running, or it has carried direct messages.
    Release { peer: NodeId },
    /// One of this node's probes has ended.
    Probed {
        peer: NodeId,
        probe: u64,
        elapsed: Duration,
        outcome: ProbeOutcome,
    },
    /// Notify the subscribers.
    Event(ClusterEvent),
    /// Pass accepted or expired records to their type's provider.
    Apply(Delivery),
    /// Notify watchers and subscribers that the visible state changed.
    Change(StateChange),
    /// Pass changes to the maps of their type.
    Mapped(MapBatch),
    /// Notify tables of a change and its epoch, visible or not, for types that a writer's death
    /// hides.
    Stored(StateChange, u64),
    /// A number of records of a peer have arrived. The peer wrote the last of them at `written_ms`.
    Arrived {
        source: NodeId,
        written_ms: u64,
        records: usize,
    },
    /// Notify the providers that a node is dead.
    NodeFailed(NodeId),
    /// A member was removed from the table: drop all that is stored about it.
    Forgotten(NodeId),
    /// Poll the providers for records that were not broadcast, ahead of a push-pull.
    PollProviders,
    /// The result of a `broadcast_confirmed`.
    Confirmed { ticket: u64, holders: Holders },
    /// Peers have listed a node as live for a minute, but its claim is refused here for this
    /// reason. `None` means that the condition has ended.
    Unverified {
        node: NodeId,
        reason: Option<String>,
    },
    /// This node has founded its cluster, alone or with nodes that started with it. `Synced`
    /// follows.
    Founded,
    /// The initial sync is complete, with the number of peers (0 for the first node). Emitted once.
    Synced { peers: usize },
    /// Verify a requested revocation list against its advertised age. If it is newer, apply it and
    /// call `set_lists`. Then call `on_list_verdict`.
    List { from: NodeId, list: List },
    /// The leave was acknowledged or timed out: connections may be closed.
    LeaveSpread,
}

/// A decision that has no event. The core reports it whatever the log's level, and so stays a
/// function of its inputs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CoreDecision {
    /// A hand-off to `relay` was sent again, to `next`.
    HandoffRepeated {
        relay: NodeId,
        next: NodeId,
        reason: &'static str,
    },
    /// A hand-off that `relay` has not acknowledged is left to gossip and push-pull.
    HandoffGivenUp { relay: NodeId, reason: &'static str },
    /// An order of `writer`, which `peer` has sent, was not stored.
    OrderRefused {
        peer: NodeId,
        writer: NodeId,
        state_type: StateType,
        key: String,
        reason: &'static str,
    },
}

/// A decision on orders without a valid signer.
#[derive(Clone, Debug, PartialEq)]
pub enum OrderDecision {
    Adopted(ReviewedOrder),
    Dropped(SyncableState),
    /// The peer stores such orders, so its push-pull does not count for the initial sync.
    Withheld(NodeId),
}
