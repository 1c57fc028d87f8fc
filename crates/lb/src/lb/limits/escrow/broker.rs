//! Sends and answers the loan requests of all hot keys. Each peer has at most one message in
//! flight. Loan requests that arise meanwhile form the next message, so batches grow with the load.

use std::collections::VecDeque;
use std::{sync::Arc, time::Duration};

use phalanx_proto::util::small_map::SmallMap;

use super::message::{LoanGrant, LoanGrants, LoanRequests, NodeNumber, REQUESTS_MAX};
use super::{buckets::Buckets, shares::Allocation};
use crate::lb::live_nodes::MonoTime;

/// The time after which the caller reports a message as unanswered.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_millis(400);

/// The keys, by fingerprint, that have a loan request for one peer. A hot key has at most one open
/// loan request for each peer, which bounds the queue.
#[derive(Default)]
struct PeerQueue {
    queued: VecDeque<u64>,
    /// The sequence number and the keys of the message that is in flight.
    in_flight: Option<(u64, Vec<u64>)>,
    /// The sequence number of the peer's latest message.
    last_received: u64,
}

pub(crate) struct Broker {
    buckets: Arc<Buckets>,
    allocation: Arc<Allocation>,
    peers: SmallMap<NodeNumber, PeerQueue>,
    sequence: u64,
}

impl Broker {
    pub(crate) fn new(buckets: Arc<Buckets>) -> Self {
        Self {
            buckets,
            allocation: Arc::default(),
            peers: SmallMap::new(),
            sequence: 0,
        }
    }

    pub(crate) fn set_allocation(&mut self, allocation: &Allocation, now: MonoTime) {
        if *allocation == *self.allocation {
            return;
        }

        self.allocation = Arc::new(allocation.clone());
        self.buckets.set_allocation(&self.allocation, now);

        // A peer that is no longer live will not answer, so its requests end without a grant.
        for (node, peer) in self.peers.iter_mut() {
            if allocation.live.contains(node) {
                continue;
            }

            let (_, in_flight_keys) = peer.in_flight.take().unwrap_or_default();
            let queued_keys = peer.queued.drain(..);
            for key in in_flight_keys.into_iter().chain(queued_keys) {
                let grant = None;
                self.buckets.on_answer(key, *node, grant, now);
            }
        }

        self.peers
            .retain(|node, _| allocation.live.contains(node) || allocation.silent.contains(node));
    }

    pub(crate) fn next_timeout(&self) -> Option<MonoTime> {
        self.buckets.next_timer().map(|(deadline, _)| deadline)
    }

    /// Runs a batch of due timers, and returns the messages to send. Each needs a call of
    /// [`on_answer`](Self::on_answer).
    pub(crate) fn poll(&mut self, now: MonoTime) -> Vec<LoanRequests> {
        self.run_timers(now);

        let mut messages = Vec::new();
        for (&to, peer) in self.peers.iter_mut() {
            if peer.in_flight.is_some() || peer.queued.is_empty() {
                continue;
            }

            let mut keys = Vec::new();
            let mut items = Vec::new();
            let batch_len = peer.queued.len().min(REQUESTS_MAX);
            for key in peer.queued.drain(..batch_len) {
                if let Some(request) = self.buckets.loan_request(key, to, now) {
                    keys.push(key);
                    items.push(request);
                }
            }

            self.sequence += 1;
            peer.in_flight = Some((self.sequence, keys));
            messages.push(LoanRequests {
                from: self.allocation.local_node,
                to,
                sequence: self.sequence,
                items,
            });
        }

        messages
    }

    fn run_timers(&mut self, now: MonoTime) {
        for _ in 0..REQUESTS_MAX {
            let Some((deadline, key)) = self.buckets.next_timer() else {
                break;
            };
            if now < deadline {
                break;
            }

            for lender in self.buckets.tick(key, now) {
                self.peers.entry(lender).or_default().queued.push_back(key);
            }
        }
    }

    /// Answers a peer's message. A message that was overtaken, or is from or for another node, gets
    /// no grants.
    pub(crate) fn answer(&mut self, message: &LoanRequests, now: MonoTime) -> LoanGrants {
        let is_for_this_node = message.to == self.allocation.local_node;
        if !is_for_this_node || !self.allocation.live.contains(&message.from) {
            return LoanGrants::default();
        }

        let peer = self.peers.entry(message.from).or_default();
        if message.sequence <= peer.last_received {
            return LoanGrants::default();
        }
        peer.last_received = message.sequence;

        let mut grants = Vec::new();
        for request in message.items.iter().take(REQUESTS_MAX) {
            let grant = if request.is_valid() {
                self.buckets.grant(message.from, request, now)
            } else {
                None
            };
            grants.push(grant);
        }
        LoanGrants(grants)
    }

    /// Handles the answer to a message.
    pub(crate) fn on_answer(
        &mut self,
        lender: NodeNumber,
        sequence: u64,
        grants: LoanGrants,
        now: MonoTime,
    ) {
        let Some(peer) = self.peers.get_mut(&lender) else {
            return;
        };
        let answered_message = peer.in_flight.take_if(|(number, _)| *number == sequence);
        let Some((_, mut keys)) = answered_message else {
            return;
        };

        let LoanGrants(grants) = grants;
        if grants.is_empty() {
            // The queued requests end too, so that their plans do not count on a silent peer.
            keys.extend(peer.queued.drain(..));
        }

        // A key gets no grant if the answer is too short, or has none or an invalid one for it.
        let mut grants = grants.into_iter();
        for key in keys {
            let answer = grants.next().unwrap_or(None);
            let grant = answer.filter(LoanGrant::is_valid);
            self.buckets.on_answer(key, lender, grant, now);
        }
    }
}
