//! A hot key's knowledge of the peers: their positions, and the loan requests that they have not
//! answered.

use std::time::Duration;

use super::message::{Draw, NodeNumber, Portion, Position, Urgency};
use super::terms::{BucketTerms, TERM_MIN};
use super::{account::RequestStub, seats::Division};
use crate::lb::live_nodes::Moment;
use crate::util::small_map::SmallMap;

/// The shortest delay between rounds, unless a request depends on the next.
pub(super) const PAUSE_MIN: Duration = Duration::from_millis(4);
/// The longest time for which a round holds up the next.
const ROUND_MAX: Duration = Duration::from_millis(20);

/// A loan request that is queued or in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct OpenRequest {
    pub(super) wanted: Portion,
    pub(super) tokens: f64,
    pub(super) draw: Draw,
    pub(super) stub: Option<RequestStub>,
}

#[derive(Debug)]
struct Known {
    node: NodeNumber,
    position: Position,
    /// `None` while the position is assumed: no demand, and a full home share.
    heard: Option<Moment>,
    /// Whether the current round waits for this peer's answer.
    is_awaited: bool,
}

impl Known {
    /// Whether the peer has sent its position recently enough to plan with it.
    fn is_fresh(&self, loan_ttl: Duration, now: Moment) -> bool {
        let has_share = self.position.home > 0.0;
        let ttl = if has_share { loan_ttl } else { TERM_MIN };
        self.heard.is_some_and(|last_heard| now < last_heard + ttl)
    }
}

/// Sums over the peers, precomputed for the hot path of requests.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Elsewhere {
    pub(super) home: f64,
    pub(super) level: f64,
    /// The tokens that peers would give up for a request that waits.
    pub(super) free: f64,
    pub(super) debt: f64,
    /// The open leases, for a concurrency limit.
    pub(super) open: f64,
    pub(super) is_active: bool,
    /// Whether a peer denies or delays requests.
    pub(super) is_short: bool,
    is_awaited: bool,
}

#[derive(Debug, Default)]
pub(super) struct KeyPeers {
    known: Vec<Known>,
    requests: SmallMap<NodeNumber, OpenRequest>,
    sums: Elsewhere,
    round_began: Option<Moment>,
    round_ended: Moment,
}

impl KeyPeers {
    pub(super) const fn sums(&self) -> &Elsewhere {
        &self.sums
    }

    pub(super) fn positions(&self) -> impl Iterator<Item = (NodeNumber, Position)> {
        self.known.iter().map(|peer| (peer.node, peer.position))
    }

    /// Follows the membership, and forgets positions that are older than a loan's TTL.
    pub(super) fn refresh(&mut self, params: &BucketTerms, allocation: &Division, now: Moment) {
        let home = 1.0 / (allocation.live.len() + 1) as f64;
        let loan_ttl = params.term();
        let position = Position {
            home,
            level: home * params.size,
            ..Position::default()
        };

        self.known
            .retain(|peer| allocation.live.contains(&peer.node));
        let new_peers = allocation.live.len() - self.known.len();
        self.known.reserve_exact(new_peers);

        for (index, &node) in allocation.live.iter().enumerate() {
            let assumed = Known {
                node,
                position,
                heard: None,
                is_awaited: false,
            };
            match self.known.get_mut(index).filter(|peer| peer.node == node) {
                Some(peer) if peer.is_fresh(loan_ttl, now) => {}
                Some(_) if self.requests.contains_key(&node) => {}
                Some(peer) => *peer = assumed,
                None => self.known.insert(index, assumed),
            }
        }

        self.add_up();
    }

    /// Stores a peer's position. Returns whether it differs enough to change the plan.
    pub(super) fn hear(&mut self, node: NodeNumber, position: Position, now: Moment) -> bool {
        let Some(peer) = self.find(node) else {
            return false;
        };

        let is_revised = peer.position.revision != position.revision;
        let had_share_before = peer.position.home > 0.0;
        let has_share = position.home > 0.0;
        let is_waiting = position.urgency == Urgency::Waiting;
        let has_changed = is_revised || had_share_before != has_share || is_waiting;

        peer.position = position;
        peer.heard = Some(now);
        self.add_up();
        has_changed
    }

    /// Starts a round, and returns the peers that get a loan request: all that have answered their
    /// last.
    pub(super) fn begin_round(
        &mut self,
        requests: Vec<OpenRequest>,
        now: Moment,
    ) -> Vec<NodeNumber> {
        let mut lenders = Vec::new();
        for (peer, request) in self.known.iter_mut().zip(requests) {
            let is_free = !self.requests.contains_key(&peer.node);
            peer.is_awaited = is_free && peer.position.home > 0.0;
            if is_free {
                self.requests.insert(peer.node, request);
                lenders.push(peer.node);
            }
        }

        self.round_began = Some(now);
        self.add_up();
        lenders
    }

    pub(super) fn request_to(&mut self, node: NodeNumber) -> Option<&mut OpenRequest> {
        self.requests.get_mut(&node)
    }

    pub(super) fn close_request(&mut self, node: NodeNumber, now: Moment) -> Option<OpenRequest> {
        let mut was_pending = false;
        if let Some(peer) = self.find(node) {
            was_pending = peer.is_awaited;
            peer.is_awaited = false;
        }

        self.add_up();
        if was_pending && !self.sums.is_awaited {
            self.round_ended = now;
        }

        let request = self.requests.remove(&node);
        if self.requests.is_empty() {
            self.requests = SmallMap::new(); // an emptied map keeps capacity for a few entries
        }
        request
    }

    /// The tokens that the current round may still bring.
    pub(super) fn expected(&self) -> f64 {
        let pending = self.known.iter().filter(|peer| peer.is_awaited);
        pending
            .filter_map(|peer| self.requests.get(&peer.node))
            .map(|request| request.tokens)
            .sum()
    }

    pub(super) fn has_open_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    pub(super) fn is_in_round(&self, now: Moment) -> bool {
        let Some(started_at) = self.round_began else {
            return false;
        };
        self.sums.is_awaited && now < started_at + ROUND_MAX
    }

    /// The time since the last complete round.
    pub(super) const fn age(&self, now: Moment) -> Duration {
        now.saturating_sub(self.round_ended)
    }

    /// The time at which the next round may begin, `delay` after the last.
    pub(super) fn next_round(&self, delay: Duration) -> Moment {
        let Some(started_at) = self.round_began else {
            return Moment::ZERO;
        };

        if self.sums.is_awaited {
            started_at + delay.max(ROUND_MAX)
        } else if started_at > self.round_ended {
            started_at + delay.max(PAUSE_MIN)
        } else {
            (started_at + delay).max(self.round_ended + delay.min(PAUSE_MIN))
        }
    }

    fn find(&mut self, node: NodeNumber) -> Option<&mut Known> {
        let index = self
            .known
            .binary_search_by_key(&node, |peer| peer.node)
            .ok()?;
        self.known.get_mut(index)
    }

    fn add_up(&mut self) {
        let mut totals = Elsewhere::default();
        for peer in &self.known {
            totals.home += peer.position.home;
            totals.level += peer.position.level;
            totals.free += peer.position.free();
            totals.debt += peer.position.debt();
            totals.open += peer.position.floor;
            totals.is_active |= peer.position.is_active();
            totals.is_short |= peer.position.urgency != Urgency::Served;
            totals.is_awaited |= peer.is_awaited;
        }
        self.sums = totals;
    }
}
