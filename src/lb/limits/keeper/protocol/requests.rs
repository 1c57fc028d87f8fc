//! Serves the requests that wait for a keeper, at the node that asks and at the node that decides.
//!
//! A fair request whose keeper does not answer goes to the node with the next rank. That node decides by its own view, and
//! reports to the keeper if it reaches it. A strict request is decided by the keeper alone.

use std::time::Duration;

use super::{KeeperProtocol, SlotState};
use crate::lb::limits::keeper::message::{Grant, StrictShare, TokenReply, TokenRequest};
use crate::lb::limits::keeper::peer::{OpenTokenRequest, PeerLag};
use crate::lb::limits::keeper::store::{KeeperTask, UNDECIDED, WaitingRequest, decision_of};
use crate::lb::limits::{rate::LimitMode, terms::BucketTerms};
use crate::lb::live_nodes::Moment;

/// The pause before a request that could not be decided is tried again.
const ASK_AGAIN: Duration = Duration::from_millis(5);

impl KeeperProtocol {
    pub(super) fn ask(&mut self, waiting: WaitingRequest, now: Moment) {
        let slot = &self.slots[waiting.name.slot()];
        let request = TokenRequest { name: waiting.name, spent: 0.0, age: 0.0, cost: Some(waiting.cost) };
        let is_strict = waiting.name.limit.mode == LimitMode::Strict;
        if waiting.answer.is_closed()
            || self.me.is_none()
            || (is_strict && slot.decider != slot.replicas.keeper)
        {
            return; // the caller decides without an answer
        }
        match slot.decider.map(|run| self.peers.get_mut(&run)) {
            None => self.postpone(KeeperTask::Ask(waiting), now + ASK_AGAIN, 1),
            Some(None) => {
                let reply = self.apply_request(&request, now);
                self.finish_request(waiting, reply, now);
            }
            Some(Some(peer)) => {
                // The request comes after those that this node has allowed by itself. A spare token stays for its retry.
                let unsent = (!is_strict).then(|| self.store.take_unsent(&request.name, now)).flatten();
                let spent = unsent.map_or(0.0, |unsent| unsent.tokens);
                peer.requests.push_back((TokenRequest { spent, ..request }, Some(waiting)));
            }
        }
    }

    pub(super) fn apply_request(&self, request: &TokenRequest, now: Moment) -> TokenReply {
        let is_strict =
            request.name.limit.mode == LimitMode::Strict && request.cost.is_some_and(|cost| cost > 0);
        let price = if is_strict { self.price(request.name.slot(), now) } else { Ok(1.0) };
        self.store.apply_request(request, price, now)
    }

    /// The tokens that a strict request pays for each that it uses: two while the slot has half of its limits.
    fn price(&self, slot: usize, now: Moment) -> Result<f64, Grant> {
        let SlotState { replicas, share, .. } = &self.slots[slot];
        let deputy = replicas.deputy.and_then(|run| self.peers.get(&run));
        match (share, deputy.map_or(PeerLag::Prompt, |peer| peer.lag(now))) {
            _ if replicas.keeper != self.me || self.me.is_none() => Err(Grant::Later),
            (StrictShare::Nothing, _) => Err(Grant::Withheld),
            _ if !self.candidates.is_complete => Err(Grant::Later),
            // The deputy could allow again the requests that it has not heard of.
            (_, PeerLag::Late) => Err(Grant::Later),
            (StrictShare::Whole, PeerLag::Prompt) => Ok(1.0),
            _ => Ok(2.0),
        }
    }

    pub(super) fn apply_replies(
        &mut self,
        requests: Vec<OpenTokenRequest>,
        replies: &[TokenReply],
        is_latest: bool,
        trip: Duration,
        now: Moment,
    ) {
        for ((request, _), reply) in requests.iter().zip(replies).filter(|(_, of)| of.grant != Grant::Later) {
            let refill = BucketTerms::of(request.name.limit).rate * trip.as_secs_f64() / 2.0;
            let is_follower = self.slots[request.name.slot()].replicas.deputy == self.me; // its copies may be newer
            self.store.merge(&request.name, reply.used - refill, is_latest && !is_follower, now);
        }
        for ((_, waiting), reply) in requests.into_iter().zip(replies) {
            if let Some(waiting) = waiting {
                self.finish_request(waiting, *reply, now);
            }
        }
    }

    fn finish_request(&mut self, waiting: WaitingRequest, reply: TokenReply, now: Moment) {
        let terms = BucketTerms::of(waiting.name.limit);
        let decision = match reply.grant {
            Grant::Later => return self.postpone(KeeperTask::Ask(waiting), now + ASK_AGAIN, 1),
            Grant::Granted => decision_of(&terms, reply.used, 0),
            Grant::Refused => Some(decision_of(&terms, reply.used, waiting.cost))
                .filter(|of| !of.is_allowed())
                .unwrap_or(UNDECIDED),
            Grant::Withheld => UNDECIDED,
        };
        if waiting.answer.send(decision).is_err() && decision.is_allowed() {
            self.store.keep_spare(&waiting.name, waiting.cost, now);
        }
    }

    /// Sends token requests that got no answer to the next node. A refund is not repeated, since it may have arrived.
    pub(super) fn retry_elsewhere(&mut self, requests: Vec<OpenTokenRequest>, now: Moment) {
        for (request, waiting) in requests {
            if request.spent > 0.0 {
                self.store.put_back(&request.name, request.spent, now);
            }
            self.later.entry(now).or_default().extend(waiting.map(KeeperTask::Ask));
        }
    }
}
