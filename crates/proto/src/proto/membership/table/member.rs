//! One row of the member table: a member's claim, its status, and the state that only this node
//! keeps about it.

use std::{borrow::Cow, collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use super::stored_claim::StoredClaim;
use crate::proto::membership::detection::{round_trip::Rtt, suspicion::Suspicion};
use crate::proto::{Time, crypto::ChainValidity, time::wall_time};
use crate::types::members::{LiveMember, owner_hash};
use crate::wire::{ClaimBody, RowStatus, Signed, SignedClaim, Solicit, Span};
use crate::{
    NodeInfo, NodeStatus,
    types::{
        node::{LastProbe, ProbeOutcome},
        state::StateType,
    },
};

/// A member, this node included.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(crate) struct Member {
    pub(crate) body: ClaimBody,
    /// The signed encoding of `body`.
    pub(crate) signed_claim: StoredClaim,
    pub(crate) status: NodeStatus,
    /// When the status last changed.
    pub(crate) since: Time,
    /// The reason for the current status, for operators.
    pub(crate) cause: Cow<'static, str>,
    pub(crate) joined_ms: u64,
    /// When a message last arrived directly from the member.
    pub(crate) last_heard: Option<Time>,
    pub(crate) last_heard_ms: u64,
    /// A connection is established.
    pub(crate) is_connected: bool,
    /// The member has joined through this node, which has not sent it the other members yet.
    pub(crate) lacks_members: bool,
    /// The member's latest hello says that it spreads claims on request.
    pub(crate) passes_on_claims: bool,
    /// The member last reported that its initial sync is incomplete.
    pub(crate) is_unsynced: bool,
    /// The position on the ring.
    pub(crate) ring_position: u64,
    /// Invariant: `Some` exactly while the status is `Suspect`. Boxed, since few rows have one.
    pub(crate) suspicion: Option<Box<Suspicion>>,
    pub(crate) port_trust: PortTrust,
    /// The number of consecutive failed dials.
    pub(crate) failed_dials: u32,
    /// The last dial was refused for a permanent reason, so the member is not redialled.
    pub(crate) refuses_dials: bool,
    /// The last probe succeeded only indirectly.
    pub(crate) missed_direct_ping: bool,
    /// The member is reached only through helpers, even if a connection has not timed out yet.
    pub(crate) is_indirect: bool,
    /// The member's newest wire version; 0 before the first handshake.
    pub(crate) wire_version: u16,
    /// The member was declared dead while this node was isolated.
    pub(crate) is_death_unverified: bool,
    /// This node found the member's port closed when it last declared the member dead.
    pub(crate) was_port_closed: bool,
    /// The number of times that the member came back after being declared dead, except for
    /// unverified deaths.
    pub(crate) revivals: u32,
    /// The validity of the certificate that signed the claim.
    pub(crate) validity: Option<ChainValidity>,
    /// The seldom used fields. Most rows of a large cluster have none, since a node deals with few
    /// members.
    details: Option<Box<MemberDetails>>,
}

/// The fields of a member that keep their defaults until this node has dealt with it.
#[derive(Clone, Debug)]
pub(crate) struct MemberDetails {
    pub(crate) rtt: Option<Rtt>,
    /// The outcome of this node's last probe of the member, and its time in milliseconds since
    /// 1970.
    pub(crate) last_probe: Option<(ProbeOutcome, u64)>,
    /// Types that the member does not replicate.
    pub(crate) disabled_types: BTreeSet<StateType>,
    pub(crate) signed_types: Signed,
    /// The time since which peers have suspected a member that this node has never heard from.
    pub(crate) suspected_since: Option<Time>,
    /// The start of the member's grace period, in which a missing ack is excused because the
    /// transport still receives its packets. The value is stale if `last_heard` is not earlier.
    pub(crate) grace_started_at: Option<Time>,
    /// The address at which the member sees this node, if it reported a mismatch.
    pub(crate) observed_address: Option<SocketAddr>,
    /// When the member was last sent an accusation against it, or its own leave claim.
    pub(crate) warned_at: Option<Time>,
    /// When the member was last reported for signing two different messages under one number.
    pub(crate) equivocation_reported_at: Option<Time>,
    /// When a duplicate of the member's id was last reported.
    pub(crate) conflict_reported_at: Option<Time>,
    /// The earliest time for the next early push-pull, and the back-off after it.
    pub(crate) early_sync: (Time, Duration),
    /// The time until which the member counts as unable to reach some members of its zone.
    pub(crate) needs_help_until: Time,
}

static DEFAULT_DETAILS: MemberDetails = MemberDetails {
    rtt: None,
    last_probe: None,
    disabled_types: BTreeSet::new(),
    signed_types: Signed::None,
    suspected_since: None,
    grace_started_at: None,
    observed_address: None,
    warned_at: None,
    equivocation_reported_at: None,
    conflict_reported_at: None,
    early_sync: (Time::ZERO, Duration::ZERO),
    needs_help_until: Time::ZERO,
};

/// The result of probing a member's port while it ran.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PortTrust {
    Untested,
    Reliable,
    /// The port may appear closed although the member is alive.
    Unreliable,
}

impl Member {
    pub(crate) fn new(
        body: ClaimBody,
        signed: &SignedClaim,
        ring_position: u64,
        now: Time,
        wall_ms: u64,
    ) -> Self {
        Self {
            body,
            signed_claim: StoredClaim::from_wire(signed),
            status: NodeStatus::Alive,
            since: now,
            cause: Cow::default(),
            joined_ms: wall_ms,
            last_heard: None,
            last_heard_ms: wall_ms,
            is_connected: false,
            lacks_members: false,
            passes_on_claims: false,
            is_unsynced: false,
            ring_position,
            suspicion: None,
            port_trust: PortTrust::Untested,
            failed_dials: 0,
            refuses_dials: false,
            missed_direct_ping: false,
            is_indirect: false,
            wire_version: 0,
            is_death_unverified: false,
            was_port_closed: false,
            revivals: 0,
            validity: None,
            details: None,
        }
    }

    pub(crate) fn details(&self) -> &MemberDetails {
        self.details.as_deref().unwrap_or(&DEFAULT_DETAILS)
    }

    pub(crate) fn details_mut(&mut self) -> &mut MemberDetails {
        self.details
            .get_or_insert_with(|| Box::new(DEFAULT_DETAILS.clone()))
    }

    pub(crate) fn rtt(&self) -> Option<Rtt> {
        self.details().rtt
    }

    /// The epoch and incarnation of the member's claim, in the order in which they are compared.
    pub(crate) fn claim_version(&self) -> (u64, u64) {
        (self.body.epoch, self.body.incarnation)
    }

    pub(crate) fn set_claim(&mut self, body: ClaimBody, signed: &SignedClaim) {
        self.body = body;
        self.signed_claim = StoredClaim::from_wire(signed);
    }

    /// Drops the state left by accusations, which a new claim overrides.
    pub(crate) fn forget_accusations(&mut self) {
        if let Some(details) = &mut self.details {
            details.suspected_since = None;
            details.warned_at = None;
        }
    }

    /// Changes the status, which ends any suspicion.
    pub(crate) fn set_status(&mut self, status: NodeStatus, cause: &str, now: Time) {
        self.status = status;
        self.since = now;
        self.cause = cause.to_owned().into();
        self.suspicion = None;
    }

    pub(crate) fn set_suspect(&mut self, suspicion: Suspicion, cause: &str) {
        self.set_status(NodeStatus::Suspect, cause, suspicion.since);
        self.suspicion = Some(Box::new(suspicion));
    }

    pub(crate) fn is_live(&self) -> bool {
        matches!(self.status, NodeStatus::Alive | NodeStatus::Suspect)
    }

    /// Whether the member has a connection that is not known to be broken.
    pub(crate) fn is_direct(&self) -> bool {
        self.is_connected && !self.is_indirect
    }

    pub(crate) fn can_relay(&self) -> bool {
        self.status == NodeStatus::Alive && self.is_direct()
    }

    pub(crate) fn is_within(&self, span: &Span) -> bool {
        span.zone == self.body.zone && (span.lo..=span.hi).contains(&self.ring_position)
    }

    pub(crate) fn was_heard_from_within(&self, window: Duration, now: Time) -> bool {
        self.last_heard
            .is_some_and(|last_heard| now.since(last_heard) < window)
    }

    /// Whether the last probe got no answer, and nothing has arrived since.
    pub(crate) fn is_unresponsive(&self) -> bool {
        match self.details().last_probe {
            Some((ProbeOutcome::Void | ProbeOutcome::Failed, probed_ms)) => {
                self.last_heard_ms < probed_ms
            }
            _ => false,
        }
    }

    /// Whether the member counts as alive although the last dial or probe failed, as after a
    /// relayed refutation.
    pub(crate) fn is_alive_but_unreached(&self) -> bool {
        if self.status != NodeStatus::Alive {
            return false;
        }
        if !self.is_connected && self.failed_dials > 0 {
            return true;
        }

        let has_failed_probe = matches!(self.details().last_probe, Some((ProbeOutcome::Failed, _)));
        has_failed_probe && self.is_unresponsive()
    }

    /// A request that a peer ping the member's current incarnation.
    pub(crate) fn solicitation(&self) -> Solicit {
        Solicit {
            node_id: self.body.node_id.clone(),
            epoch: self.body.epoch,
            incarnation: self.body.incarnation,
        }
    }

    pub(crate) fn info(&self) -> NodeInfo {
        let last_probe = self.details().last_probe;
        let last_probe = last_probe.map(|(outcome, probed_ms)| LastProbe {
            outcome,
            at: wall_time(probed_ms),
        });
        let validity = self.validity;

        NodeInfo {
            node_id: self.body.node_id.clone(),
            address: self.body.address,
            incarnation: self.body.incarnation,
            epoch: self.body.epoch,
            status: self.status,
            join_time: wall_time(self.joined_ms),
            last_seen: wall_time(self.last_heard_ms),
            last_probe,
            reached_through: None,
            zone: self.body.zone.clone(),
            tags: self.body.tags.clone(),
            rtt: self.rtt().map(|rtt| rtt.smoothed),
            certificate_end: validity.map(|validity| wall_time(validity.end_ms)),
            renew_by: validity.map(|validity| wall_time(validity.renew_by_ms)),
        }
    }

    /// The member's row in a snapshot. The `previous` row is reused if it is still correct, so that
    /// a change to one member does not copy the tags of the others.
    pub(crate) fn as_live(
        &self,
        previous: Option<&Arc<LiveMember>>,
        is_zone_lost: bool,
    ) -> Arc<LiveMember> {
        let ClaimBody {
            node_id,
            address,
            epoch,
            zone,
            tags,
            declines_jobs,
            ..
        } = &self.body;
        let is_in_lost_zone = is_zone_lost && self.status == NodeStatus::Suspect;

        if let Some(row) = previous
            && row.is_in_unreachable_zone == is_in_lost_zone
            && row.declines_jobs == *declines_jobs
            && row.status == self.status
            && row.epoch == *epoch
            && row.address == *address
            && row.zone == *zone
            && row.tags == *tags
        {
            return Arc::clone(row);
        }

        Arc::new(LiveMember {
            node_id: node_id.clone(),
            address: *address,
            epoch: *epoch,
            status: self.status,
            zone: zone.clone(),
            tags: tags.clone(),
            is_in_unreachable_zone: is_in_lost_zone,
            declines_jobs: *declines_jobs,
            hash: owner_hash(node_id.as_str().as_bytes()),
        })
    }

    /// Whether the member is dead, or has left without a signed claim. Such a member is dialled
    /// periodically and revives when a message arrives from it.
    pub(crate) fn is_dead_or_closed(&self) -> bool {
        self.row_status().is_absent_unsigned()
    }

    /// Whether a claim supersedes the stored one. The bytes break ties, so nodes converge even if a
    /// key is shared.
    pub(crate) fn is_superseded_by(&self, body: &ClaimBody, encoded_body: &[u8]) -> bool {
        (rank(body), encoded_body) > (rank(&self.body), self.signed_claim.body())
    }

    /// Whether a claim differs from the stored one despite equal epoch and incarnation.
    pub(crate) fn conflicts_with(&self, body: &ClaimBody, encoded_body: &[u8]) -> bool {
        let has_same_version = (body.epoch, body.incarnation) == self.claim_version();
        has_same_version && encoded_body != self.signed_claim.body()
    }

    pub(crate) fn row_status(&self) -> RowStatus {
        match self.status {
            NodeStatus::Alive => RowStatus::Alive,
            NodeStatus::Suspect => RowStatus::Suspect,
            NodeStatus::Dead => RowStatus::Dead,
            NodeStatus::Left if self.body.left => RowStatus::Left,
            NodeStatus::Left => RowStatus::Closed,
        }
    }
}

/// Orders a node's claims: by epoch, then incarnation, then leave over alive.
///
/// A leave raises the incarnation, so it follows all earlier claims of its epoch. It must not beat
/// a greater incarnation: the known incarnation would go back, and an old claim could revive the
/// member once forgotten.
pub(crate) fn rank(body: &ClaimBody) -> (u64, u64, bool) {
    (body.epoch, body.incarnation, body.left)
}
