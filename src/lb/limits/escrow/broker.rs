//! Carries the rounds of all hot keys. Each peer has one message on its way at most; bids that come up meanwhile form the
//! next, so batches grow with the load.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use super::{
    buckets::Buckets,
    message::{Award, Awards, BIDS_MAX, Bid, Bids, PartyId},
    seats::Division,
};
use crate::lb::live_nodes::Moment;

/// The time after which the caller reports a message as unanswered.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_millis(400);

/// Keys by fingerprint. A hot key has one open bid for each peer at most, which bounds the queue.
#[derive(Default)]
struct Line {
    queued: VecDeque<u64>,
    /// The sequence number and the keys of the message that is on its way.
    sent: Option<(u64, Vec<u64>)>,
    /// The sequence number of the peer's latest message.
    received: u64,
}

pub(crate) struct Broker {
    buckets: Arc<Buckets>,
    division: Arc<Division>,
    lines: BTreeMap<PartyId, Line>,
    sequence: u64,
}

impl Broker {
    pub(crate) fn new(buckets: Arc<Buckets>) -> Self {
        Self { buckets, division: Arc::default(), lines: BTreeMap::new(), sequence: 0 }
    }

    pub(crate) fn set_division(&mut self, division: &Division, now: Moment) {
        if *division == *self.division {
            return;
        }
        self.division = Arc::new(division.clone());
        self.buckets.set_division(&self.division, now);
        for (party, line) in self.lines.iter_mut().filter(|(party, _)| !division.live.contains(party)) {
            let sent = line.sent.take().into_iter().flat_map(|(_, keys)| keys);
            sent.chain(line.queued.drain(..)).for_each(|key| self.buckets.settle(key, *party, None, now));
        }
        self.lines.retain(|party, _| division.live.contains(party) || division.silent.contains(party));
    }

    pub(crate) fn next_timeout(&self) -> Option<Moment> {
        self.buckets.next_timer().map(|(due, _)| due)
    }

    /// Runs a batch of due timers, and returns the messages to send. Each needs a call of [`settle`](Self::settle).
    pub(crate) fn poll(&mut self, now: Moment) -> Vec<Bids> {
        for _ in 0..BIDS_MAX {
            let Some((_, key)) = self.buckets.next_timer().filter(|(due, _)| *due <= now) else { break };
            for lender in self.buckets.tick(key, now) {
                self.lines.entry(lender).or_default().queued.push_back(key);
            }
        }
        let mut messages = Vec::new();
        for (&to, line) in
            self.lines.iter_mut().filter(|(_, line)| line.sent.is_none() && !line.queued.is_empty())
        {
            let keys = line.queued.drain(..line.queued.len().min(BIDS_MAX));
            let (keys, items) = keys.filter_map(|key| Some((key, self.buckets.bid(key, to, now)?))).unzip();
            self.sequence += 1;
            line.sent = Some((self.sequence, keys));
            messages.push(Bids { from: self.division.me, to, sequence: self.sequence, items });
        }
        messages
    }

    /// Answers a peer's message. One that is overtaken, or is from or for another party, gets nothing.
    pub(crate) fn answer(&mut self, message: &Bids, now: Moment) -> Awards {
        if message.to != self.division.me || !self.division.live.contains(&message.from) {
            return Awards::default();
        }
        let line = self.lines.entry(message.from).or_default();
        if message.sequence <= line.received {
            return Awards::default();
        }
        line.received = message.sequence;
        let award = |bid: &Bid| bid.is_valid().then(|| self.buckets.award(message.from, bid, now))?;
        Awards(message.items.iter().take(BIDS_MAX).map(award).collect())
    }

    /// Books the answer to a message.
    pub(crate) fn settle(&mut self, lender: PartyId, sequence: u64, awards: Awards, now: Moment) {
        let Some(line) = self.lines.get_mut(&lender) else { return };
        let Some((_, mut keys)) = line.sent.take_if(|(sent, _)| *sent == sequence) else { return };
        if awards.0.is_empty() {
            keys.extend(line.queued.drain(..)); // so that their plans do not count on a silent peer
        }
        let mut awards = awards.0.into_iter();
        for key in keys {
            self.buckets.settle(key, lender, awards.next().flatten().filter(Award::is_valid), now);
        }
    }
}
