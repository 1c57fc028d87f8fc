//! The kinds of faults: those that are counted, those that are scheduled, and the lies of a
//! Byzantine member.

use phalanx_proto::{NodeId, proto::testing::footprint::SavedSlices};

use crate::sim::link::LinkSettings;

/// A kind of injected fault, under which the simulator counts it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FaultKind {
    Loss,
    Duplicate,
    Reorder,
    /// A link that drops every packet.
    Cut,
    Partition,
    Heal,
    /// A link with its own delay or loss.
    BadLink,
    /// A host with a bandwidth limit.
    SlowLink,
    Crash,
    Restart,
    Pause,
    /// A process that needs a long time for each input.
    Lag,
    Join,
    Leave,
    /// A second process with an id that is in use.
    Twin,
    Forget,
    /// A host that loses many packets in both directions.
    HalfConnected,
    Nat,
    /// A restart from a state file.
    OldFile,
    ClockJump,
    ClockDrift,
    /// A datagram was dropped at the full inbox of a paused or slow process.
    Overflow,
}

/// A kind of scheduled fault. The names are the values of `--troubles`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ScheduledFault {
    /// Every link loses, duplicates and reorders packets.
    BadNetwork,
    /// Single links are lossy, slow or jittery in one direction.
    BadLinks,
    /// A link goes down and up repeatedly.
    Flapping,
    OneWayCuts,
    /// A sees B, B sees C, A and C do not see one another.
    PartialCuts,
    Partitions,
    HalfConnected,
    Crashes,
    /// Many processes restart one after the other.
    RestartStorms,
    /// Processes restart with their clock set back, and so with a lower epoch.
    LostEpochs,
    Pauses,
    Lags,
    ClockDrift,
    ClockJumps,
    Joins,
    Leaves,
    /// A second process with an id that is in use.
    Twins,
    /// An operator removes a dead member.
    Forgets,
    /// Nodes can dial, and cannot be dialled.
    Nats,
    /// A wall clock is hours or years ahead for a few seconds. In some cases the node boots with
    /// that clock.
    ClockSteps,
    /// Processes restart with a state file that was written a while ago.
    OldFiles,
    /// A host's link carries 16 to 250 kB/s.
    SlowLinks,
}

/// All kinds, with the mean number of seconds between two occurrences.
pub(super) const FAULT_INTERVALS: [(ScheduledFault, u64); 22] = [
    (ScheduledFault::BadNetwork, 60),
    (ScheduledFault::BadLinks, 10),
    (ScheduledFault::Flapping, 20),
    (ScheduledFault::OneWayCuts, 15),
    (ScheduledFault::PartialCuts, 20),
    (ScheduledFault::Partitions, 40),
    (ScheduledFault::HalfConnected, 40),
    (ScheduledFault::Crashes, 10),
    (ScheduledFault::RestartStorms, 60),
    (ScheduledFault::LostEpochs, 30),
    (ScheduledFault::Pauses, 10),
    (ScheduledFault::Lags, 20),
    (ScheduledFault::ClockDrift, 30),
    (ScheduledFault::ClockJumps, 30),
    (ScheduledFault::Joins, 30),
    (ScheduledFault::Leaves, 20),
    (ScheduledFault::Twins, 60),
    (ScheduledFault::Forgets, 30),
    (ScheduledFault::Nats, 40),
    (ScheduledFault::ClockSteps, 40),
    (ScheduledFault::OldFiles, 30),
    (ScheduledFault::SlowLinks, 40),
];

impl ScheduledFault {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        FAULT_INTERVALS.into_iter().map(|(kind, _)| kind)
    }
}

/// An entry of the fault schedule.
#[derive(Clone, Debug)]
pub(crate) enum FaultAction {
    /// Injects a fault of this kind at random nodes.
    Inject(ScheduledFault),
    /// A cut or bad link works again.
    RestoreLink(NodeId, NodeId),
    Flap {
        from: NodeId,
        to: NodeId,
        remaining: u32,
    },
    Heal,
    RestoreHost(NodeId),
    RemoveNat(NodeId),
    RestoreBandwidth(NodeId),
    /// Sets a wall clock back by this number of milliseconds.
    SetClockBack(NodeId, i64),
    /// Restarts a node with this state file.
    RestartFromFile(NodeId, SavedSlices),
    EndLag(NodeId),
    RestoreClock(NodeId),
    /// Restarts a stopped process.
    Restart(NodeId),
    /// Restarts a running process.
    RestartRunning(NodeId),
    StopDuplicate(usize),
    /// Restores the default link settings.
    RestoreNetwork(LinkSettings),
    End,
}

/// A kind of misbehaviour. The names are the values of `--lies`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lie {
    /// Drops some messages; in some runs, all hand-offs.
    Silence,
    /// Sends a message twice, much later, or to another peer.
    Echoes,
    /// Flips bits and truncates.
    Noise,
    /// Changes record values, differently for each peer.
    Alterations,
    /// Claims to have moved, left or returned, under any epoch and incarnation.
    OwnClaims,
    /// Different claims under one epoch and incarnation.
    TwoClaims,
    /// Others' claims: old, forged, without certificates.
    OthersClaims,
    /// Accusations of any member, in any member's name.
    Accusations,
    /// Requests to forget any member.
    Forgets,
    /// Pings with false digests, unsolicited answers, and indirect ping requests.
    Probes,
    /// Own records with gaps, extreme numbers and extreme times to live.
    OwnRecords,
    /// Different records under one dot.
    TwoContents,
    /// Records in others' names: old, altered, invented.
    OthersRecords,
    /// Reports dots falsely as known or superseded.
    Coverage,
    /// Reports records falsely as deleted long ago.
    Bygone,
    /// Forged announcements, requests and acknowledgements of dissemination.
    Gossip,
    /// Hand-offs with random ranges, and replayed ones.
    Spreads,
    /// Revocation lists and certificates.
    Papers,
    /// Malformed or misplaced parts.
    Nonsense,
}

const LIES: [Lie; 19] = [
    Lie::Silence,
    Lie::Echoes,
    Lie::Noise,
    Lie::Alterations,
    Lie::OwnClaims,
    Lie::TwoClaims,
    Lie::OthersClaims,
    Lie::Accusations,
    Lie::Forgets,
    Lie::Probes,
    Lie::OwnRecords,
    Lie::TwoContents,
    Lie::OthersRecords,
    Lie::Coverage,
    Lie::Bygone,
    Lie::Gossip,
    Lie::Spreads,
    Lie::Papers,
    Lie::Nonsense,
];

impl Lie {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        LIES.into_iter()
    }

    /// Whether this lie corrupts the core's output rather than forging a message.
    pub(super) fn is_corruption(self) -> bool {
        matches!(
            self,
            Self::Silence | Self::Echoes | Self::Noise | Self::Alterations
        )
    }
}
