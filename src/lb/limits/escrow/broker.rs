//! Carries the rounds of all hot keys. Each peer has at most one message in flight; loan requests
//! that come up meanwhile form the next, so batches grow with the load.

use std::collections::VecDeque;
use std::{sync::Arc, time::Duration};

use super::message::{LoanGrant, LoanGrants, LoanRequests, NodeNumber, REQUESTS_MAX};
use super::{buckets::Buckets, seats::Division};
use crate::lb::live_nodes::Moment;
use crate::util::small_map::SmallMap;

/// The time after which the caller reports a message as unanswered.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_millis(400);

/// Keys by fingerprint. A hot key has one open loan request for each peer at most, which bounds the
/// queue.
#[derive(Default)]
struct PeerQueue {
    queued: VecDeque<u64>,
    /// The sequence number and the keys of the message that is in flight.
    sent: Option<(u64, Vec<u64>)>,
    /// The sequence number of the peer's latest message.
    received: u64,
}

pub(crate) struct Broker {
    buckets: Arc<Buckets>,
    division: Arc<Division>,
    peers: SmallMap<NodeNumber, PeerQueue>,
    sequence: u64,
}

impl Broker {
    pub(crate) fn new(buckets: Arc<Buckets>) -> Self {
        Self {
            buckets,
            division: Arc::default(),
            peers: SmallMap::new(),
            sequence: 0,
        }
    }

    pub(crate) fn set_division(&mut self, allocation: &Division, now: Moment) {
        if *allocation == *self.division {
            return;
        }

        self.division = Arc::new(allocation.clone());
        self.buckets.set_division(&self.division, now);

        // A peer that is no longer live will not answer, so its requests end without a grant.
        for (node, peer) in self.peers.iter_mut() {
            if allocation.live.contains(node) {
                continue;
            }

            let in_flight = peer.sent.take().into_iter().flat_map(|(_, keys)| keys);
            for key in in_flight.chain(peer.queued.drain(..)) {
                self.buckets.settle(key, *node, None, now);
            }
        }

        self.peers
            .retain(|node, _| allocation.live.contains(node) || allocation.silent.contains(node));
    }

    pub(crate) fn next_timeout(&self) -> Option<Moment> {
        self.buckets.next_timer().map(|(deadline, _)| deadline)
    }

    /// Runs a batch of due timers, and returns the messages to send. Each needs a call of
    /// [`settle`](Self::settle).
    pub(crate) fn poll(&mut self, now: Moment) -> Vec<LoanRequests> {
        self.run_timers(now);

        let mut messages = Vec::new();
        for (&to, peer) in self.peers.iter_mut() {
            if peer.sent.is_some() || peer.queued.is_empty() {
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
            peer.sent = Some((self.sequence, keys));
            messages.push(LoanRequests {
                from: self.division.me,
                to,
                sequence: self.sequence,
                items,
            });
        }

        messages
    }

    fn run_timers(&mut self, now: Moment) {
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
    pub(crate) fn answer(&mut self, message: &LoanRequests, now: Moment) -> LoanGrants {
        if message.to != self.division.me || !self.division.live.contains(&message.from) {
            return LoanGrants::default();
        }

        let peer = self.peers.entry(message.from).or_default();
        if message.sequence <= peer.received {
            return LoanGrants::default();
        }
        peer.received = message.sequence;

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
    pub(crate) fn settle(
        &mut self,
        lender: NodeNumber,
        sequence: u64,
        grants: LoanGrants,
        now: Moment,
    ) {
        let Some(peer) = self.peers.get_mut(&lender) else {
            return;
        };
        let Some((_, mut keys)) = peer.sent.take_if(|(in_flight, _)| *in_flight == sequence) else {
            return;
        };

        if grants.0.is_empty() {
            // The queued requests end too, so that their plans do not count on a silent peer.
            keys.extend(peer.queued.drain(..));
        }

        let mut grants = grants.0.into_iter();
        for key in keys {
            let grant = grants.next().flatten().filter(LoanGrant::is_valid);
            self.buckets.settle(key, lender, grant, now);
        }
    }
}
