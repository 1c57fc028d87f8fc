//! A hot key's knowledge of the peers: their *positions* (share, level and demand), and the loan
//! requests that they have not answered.

use std::time::Duration;

use phalanx_proto::util::small_map::SmallMap;

use super::message::{BucketShare, Draw, NodeNumber, Position, Urgency};
use super::params::{BucketParams, LOAN_TTL_MIN};
use super::{account::AccountSnapshot, shares::Allocation};
use crate::lb::live_nodes::MonoTime;

/// The shortest delay between rounds, unless a request depends on the next.
pub(super) const ROUND_DELAY_MIN: Duration = Duration::from_millis(4);
/// The longest time for which a round delays the next.
const ROUND_TIMEOUT: Duration = Duration::from_millis(20);

/// A loan request that is queued or in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct OpenRequest {
    pub(super) desired: BucketShare,
    pub(super) tokens: f64,
    pub(super) draw: Draw,
    pub(super) snapshot: Option<AccountSnapshot>,
}

#[derive(Debug)]
struct PeerEntry {
    node: NodeNumber,
    position: Position,
    /// `None` while the position is assumed: no demand, and a full home share.
    last_heard: Option<MonoTime>,
    /// Whether the current round waits for this peer's answer.
    is_pending: bool,
}

impl PeerEntry {
    /// Whether the peer has sent its position recently enough to plan with it.
    fn is_fresh(&self, loan_ttl: Duration, now: MonoTime) -> bool {
        // The position of a peer without a share, or that did not answer, expires sooner.
        let has_share = self.position.home > 0.0;
        let ttl = if has_share { loan_ttl } else { LOAN_TTL_MIN };
        self.last_heard
            .is_some_and(|last_heard| now < last_heard + ttl)
    }
}

/// Sums over the peers, precomputed for the hot path of requests.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PeerTotals {
    pub(super) home: f64,
    pub(super) level: f64,
    /// The tokens that peers would give up for a request that waits.
    pub(super) free: f64,
    pub(super) debt: f64,
    /// The open leases, for a concurrency limit.
    pub(super) open_leases: f64,
    /// Whether a peer has a demand, or open leases.
    pub(super) is_active: bool,
    /// Whether a peer denies or delays requests.
    pub(super) has_unserved_requests: bool,
    /// Whether the current round waits for any peer's answer.
    is_pending: bool,
}

#[derive(Debug, Default)]
pub(super) struct KeyPeers {
    entries: Vec<PeerEntry>,
    requests: SmallMap<NodeNumber, OpenRequest>,
    totals: PeerTotals,
    round_started_at: Option<MonoTime>,
    round_ended_at: MonoTime,
}

impl KeyPeers {
    pub(super) const fn totals(&self) -> &PeerTotals {
        &self.totals
    }

    pub(super) fn positions(&self) -> impl Iterator<Item = (NodeNumber, Position)> {
        self.entries.iter().map(|peer| (peer.node, peer.position))
    }

    /// Adds and removes peers to match the membership, and forgets positions that are older than a
    /// loan's TTL.
    pub(super) fn refresh(
        &mut self,
        params: &BucketParams,
        allocation: &Allocation,
        now: MonoTime,
    ) {
        let nodes = allocation.live.len() + 1; // the peers and this node
        let home = 1.0 / nodes as f64;
        let loan_ttl = params.loan_ttl();
        let assumed_position = Position {
            home,
            level: home * params.size,
            ..Position::default()
        };

        self.entries
            .retain(|peer| allocation.live.contains(&peer.node));
        let new_peers = allocation.live.len() - self.entries.len();
        self.entries.reserve_exact(new_peers);

        for (index, &node) in allocation.live.iter().enumerate() {
            let assumed = PeerEntry {
                node,
                position: assumed_position,
                last_heard: None,
                is_pending: false,
            };
            let existing = self.entries.get_mut(index).filter(|peer| peer.node == node);
            let Some(peer) = existing else {
                self.entries.insert(index, assumed);
                continue;
            };

            // An old position stays while a loan request to that peer is open.
            if !peer.is_fresh(loan_ttl, now) && !self.requests.contains_key(&node) {
                *peer = assumed;
            }
        }

        self.recompute_totals();
    }

    /// Stores a peer's position. Returns whether it differs enough to change the plan.
    pub(super) fn store_position(
        &mut self,
        node: NodeNumber,
        position: Position,
        now: MonoTime,
    ) -> bool {
        let Some(peer) = self.find(node) else {
            return false;
        };

        let is_revised = peer.position.revision != position.revision;
        let had_share_before = peer.position.home > 0.0;
        let has_share = position.home > 0.0;
        let is_waiting = position.urgency == Urgency::Waiting;
        let has_gained_or_lost_share = had_share_before != has_share;
        let has_changed = is_revised || has_gained_or_lost_share || is_waiting;

        peer.position = position;
        peer.last_heard = Some(now);
        self.recompute_totals();
        has_changed
    }

    /// Starts a round, and returns the peers that get a loan request: those that have answered
    /// their previous one.
    pub(super) fn begin_round(
        &mut self,
        requests: Vec<OpenRequest>,
        now: MonoTime,
    ) -> Vec<NodeNumber> {
        let mut lenders = Vec::new();
        for (peer, request) in self.entries.iter_mut().zip(requests) {
            let has_answered = !self.requests.contains_key(&peer.node);
            let has_share = peer.position.home > 0.0;
            peer.is_pending = has_answered && has_share;
            if has_answered {
                self.requests.insert(peer.node, request);
                lenders.push(peer.node);
            }
        }

        self.round_started_at = Some(now);
        self.recompute_totals();
        lenders
    }

    pub(super) fn request_to(&mut self, node: NodeNumber) -> Option<&mut OpenRequest> {
        self.requests.get_mut(&node)
    }

    pub(super) fn close_request(&mut self, node: NodeNumber, now: MonoTime) -> Option<OpenRequest> {
        let mut was_pending = false;
        if let Some(peer) = self.find(node) {
            was_pending = peer.is_pending;
            peer.is_pending = false;
        }

        self.recompute_totals();
        if was_pending && !self.totals.is_pending {
            self.round_ended_at = now;
        }

        let request = self.requests.remove(&node);
        if self.requests.is_empty() {
            self.requests = SmallMap::new(); // an emptied map keeps capacity for a few entries
        }
        request
    }

    /// The tokens that the current round may still bring.
    pub(super) fn expected_tokens(&self) -> f64 {
        let pending = self.entries.iter().filter(|peer| peer.is_pending);
        pending
            .filter_map(|peer| self.requests.get(&peer.node))
            .map(|request| request.tokens)
            .sum()
    }

    pub(super) fn has_open_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    pub(super) fn is_in_round(&self, now: MonoTime) -> bool {
        let Some(started_at) = self.round_started_at else {
            return false;
        };
        self.totals.is_pending && now < started_at + ROUND_TIMEOUT
    }

    /// The time since the last complete round.
    pub(super) const fn age(&self, now: MonoTime) -> Duration {
        now.saturating_sub(self.round_ended_at)
    }

    /// The time at which the next round may begin, `delay` after the last.
    pub(super) fn next_round(&self, delay: Duration) -> MonoTime {
        let Some(started_at) = self.round_started_at else {
            return MonoTime::ZERO;
        };

        if self.totals.is_pending {
            started_at + delay.max(ROUND_TIMEOUT)
        } else if started_at > self.round_ended_at {
            // The last round had no answer to wait for, so it has no recorded end.
            started_at + delay.max(ROUND_DELAY_MIN)
        } else {
            let after_start = started_at + delay;
            let after_end = self.round_ended_at + delay.min(ROUND_DELAY_MIN);
            after_start.max(after_end)
        }
    }

    fn find(&mut self, node: NodeNumber) -> Option<&mut PeerEntry> {
        let search = self.entries.binary_search_by_key(&node, |peer| peer.node);
        let index = search.ok()?;
        self.entries.get_mut(index)
    }

    fn recompute_totals(&mut self) {
        let mut totals = PeerTotals::default();
        for peer in &self.entries {
            totals.home += peer.position.home;
            totals.level += peer.position.level;
            totals.free += peer.position.free_tokens();
            totals.debt += peer.position.debt();
            totals.open_leases += peer.position.floor;
            totals.is_active |= peer.position.is_active();
            totals.has_unserved_requests |= peer.position.urgency != Urgency::Served;
            totals.is_pending |= peer.is_pending;
        }
        self.totals = totals;
    }
}
