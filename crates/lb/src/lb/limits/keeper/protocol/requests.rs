//! Serves the requests that wait for a keeper, at the node that sends them and at the node that
//! decides.
//!
//! A fair request whose keeper does not answer goes to the node with the next rank. That node
//! decides by its own copy of the bucket, and reports to the keeper if it reaches it. A strict
//! request is decided by the keeper alone.

use std::time::Duration;

use super::{KeeperProtocol, SlotState};
use crate::lb::limits::keeper::message::{Grant, StrictShare, TokenReply, TokenRequest};
use crate::lb::limits::keeper::peer::{OpenTokenRequest, PeerLag};
use crate::lb::limits::keeper::store::{KeeperTask, WaitingRequest, decision_of};
use crate::lb::limits::{params::BucketParams, rate::LimitMode};
use crate::lb::live_nodes::MonoTime;

/// The delay before a request that could not be decided is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(5);
/// The time within which postponed retries form one batch.
const RETRY_BATCH_INTERVAL_MS: u128 = 1;

impl KeeperProtocol {
    pub(super) fn route_request(&mut self, waiting: WaitingRequest, now: MonoTime) {
        let slot = &self.slots[waiting.name.slot()];
        let request = TokenRequest {
            name: waiting.name,
            spent: 0.0,
            age: 0.0,
            cost: Some(waiting.cost),
        };

        let is_strict = waiting.name.limit.mode == LimitMode::Strict;
        let is_keeper_down = slot.decider != slot.replicas.keeper;
        let needs_down_keeper = is_strict && is_keeper_down;
        if waiting.answer.is_closed() || self.local_run.is_none() || needs_down_keeper {
            return; // the caller decides without an answer
        }

        if let Some(peer) = slot.decider.and_then(|run| self.peers.get_mut(&run)) {
            // The keeper first counts the requests that this node has allowed by itself. A strict
            // bucket keeps its prepaid tokens for a retry.
            let unsent = if is_strict {
                None
            } else {
                self.store.take_unsent(&request.name, now)
            };
            let spent = unsent.map_or(0.0, |unsent| unsent.tokens);
            let request = TokenRequest { spent, ..request };
            peer.requests.push_back((request, Some(waiting)));
        } else {
            let reply = self.apply_request(&request, now);
            self.finish_request(waiting, reply, now);
        }
    }

    pub(super) fn apply_request(&mut self, request: &TokenRequest, now: MonoTime) -> TokenReply {
        let SlotState {
            replicas,
            share,
            half,
            ..
        } = &self.slots[request.name.slot()];
        if request.name.limit.mode == LimitMode::Fair {
            return self.store.apply_request(request, Grant::Granted, now);
        }

        // A strict request needs the keeper, and the keeper must know all nodes.
        if replicas.keeper != self.local_run || !self.candidates.is_complete {
            return self.store.apply_request(request, Grant::Later, now);
        }
        if *share == StrictShare::Nothing {
            return self.store.apply_request(request, Grant::Withheld, now);
        }

        let deputy = replicas.deputy.and_then(|run| self.peers.get(&run));
        let deputy_lag = deputy.map_or(PeerLag::OnTime, |peer| peer.lag(now));
        let grant = match deputy_lag {
            // The deputy could allow again the requests that it has not received.
            PeerLag::Late => Grant::Later,
            PeerLag::OnTime if *share == StrictShare::Whole => Grant::Granted,
            PeerLag::OnTime | PeerLag::Down => return self.apply_to_half(request, *half, now),
        };
        self.store.apply_request(request, grant, now)
    }

    /// Decides a strict request by the half of the limit that this side of a partition may use, and
    /// charges its true cost to the key. The half is a bucket of full size, in which everything
    /// costs double.
    fn apply_to_half(&mut self, request: &TokenRequest, half: u8, now: MonoTime) -> TokenReply {
        self.halves_needed_at = Some(now);

        let half_request = TokenRequest {
            name: request.name.half(half),
            cost: request.cost.map(|cost| cost.saturating_mul(2)),
            spent: 2.0 * request.spent,
            ..*request
        };
        let used = self.store.used(&request.name, now);
        self.store.raise_used(&half_request.name, used, now);

        let half_reply = self.store.apply_request(&half_request, Grant::Granted, now);
        self.store.apply_request(request, half_reply.grant, now)
    }

    pub(super) fn apply_replies(
        &mut self,
        requests: Vec<OpenTokenRequest>,
        replies: &[TokenReply],
        is_latest: bool,
        round_trip: Duration,
        now: MonoTime,
    ) {
        for ((request, _), reply) in requests.iter().zip(replies) {
            if reply.grant == Grant::Later {
                continue;
            }

            // The copies that a deputy gets may be newer than the reply.
            let is_deputy = self.slots[request.name.slot()].replicas.deputy == self.local_run;
            let replaces = is_latest && !is_deputy;

            // The bucket has refilled while the reply travelled, for half a round trip.
            let rate = BucketParams::new(request.name.limit).rate;
            let refill_in_transit = rate * round_trip.as_secs_f64() / 2.0;
            let used = reply.used - refill_in_transit;
            self.store.merge(&request.name, used, replaces, now);
        }

        for ((request, waiting), reply) in requests.into_iter().zip(replies) {
            self.store.confirm(&request);
            if let Some(waiting) = waiting {
                self.finish_request(waiting, *reply, now);
            }
        }
    }

    /// Sends a waiting request its decision, or postpones it. A request gets no answer if its
    /// bucket has the tokens but a failure withholds them.
    fn finish_request(&mut self, waiting: WaitingRequest, reply: TokenReply, now: MonoTime) {
        // A granted request's cost is included in `reply.used`.
        let uncharged_cost = if reply.grant == Grant::Granted {
            0
        } else {
            waiting.cost
        };
        let decision = decision_of(
            &BucketParams::new(waiting.name.limit),
            reply.used,
            uncharged_cost,
        );

        if reply.grant == Grant::Later {
            let retry = KeeperTask::Request(waiting);
            self.postpone(retry, now + RETRY_DELAY, RETRY_BATCH_INTERVAL_MS);
        } else if !decision.is_allowed() {
            let _ = waiting.answer.send(decision); // the caller may have given up
        } else if reply.grant == Grant::Granted {
            let is_abandoned = waiting.answer.send(decision).is_err();
            if is_abandoned {
                self.store
                    .refund_abandoned(&waiting.name, waiting.cost, now);
            }
        }
    }

    /// Sends token requests that got no answer to the next node. A refund is not repeated, since it
    /// may have arrived.
    pub(super) fn reroute_requests(&mut self, requests: Vec<OpenTokenRequest>, now: MonoTime) {
        for (request, waiting) in requests {
            self.store.confirm(&request);
            if request.spent > 0.0 {
                self.store.restore_unsent(&request.name, request.spent, now);
            }

            let tasks = self.postponed.entry(now).or_default();
            if let Some(waiting) = waiting {
                tasks.push(KeeperTask::Request(waiting));
            }
        }
    }
}
