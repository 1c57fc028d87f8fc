//! A deterministic fleet of escrows, in steps of a millisecond. Messages are delayed, reordered and
//! lost, and each node learns of seats and deaths in its own time.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use crate::lb::limits::{
    escrow::{
        broker::{ANSWER_TIMEOUT, Broker},
        buckets::{Buckets, LimitStats},
        message::{LoanGrants, LoanRequests, NodeNumber},
        seats::{Roster, Seat, Seating},
    },
    rate::{Allowance, Decision, LimitMode},
};

/// Milliseconds of silence after which the quickest node declares a peer dead.
pub(super) const DETECTION: u64 = 1_500;
const KEY: &str = "client";

struct Process {
    buckets: Arc<Buckets>,
    broker: Broker,
    seating: Seating,
    strict_home: f64,
    /// Each peer's latest seat, and when it was last heard.
    view: BTreeMap<usize, (Seat, u64)>,
    paused_until: u64,
}

enum Packet {
    LoanRequests(usize, LoanRequests),
    LoanGrants {
        borrower: NodeNumber,
        lender: NodeNumber,
        sequence: u64,
        grants: LoanGrants,
    },
}

pub(super) struct EscrowWorld {
    pub(super) rng: fastrand::Rng,
    /// In milliseconds.
    pub(super) now: u64,
    pub(super) loss: f64,
    pub(super) delay_max: u64,
    pub(super) messages: u64,
    /// The nodes behind the partition, as bits.
    pub(super) cut: u64,
    nodes: BTreeMap<usize, Process>,
    packets: BTreeMap<u64, Vec<(usize, Packet)>>,
}

impl EscrowWorld {
    /// Starts a fleet and runs it until all have their shares.
    pub(super) fn new(nodes: usize, seed: u64) -> Self {
        let mut world = Self {
            rng: fastrand::Rng::with_seed(seed),
            now: 0,
            loss: 0.0,
            delay_max: 1,
            messages: 0,
            cut: 0,
            nodes: BTreeMap::new(),
            packets: BTreeMap::new(),
        };
        (0..nodes).for_each(|node| world.start(node));
        while !world.nodes.values().all(|node| node.seating.is_ready()) {
            world.idle(50);
        }
        world
    }

    /// Starts a process without memory, which syncs with a peer on its side.
    pub(super) fn start(&mut self, node: usize) {
        self.kill(node);
        let buckets = Arc::new(Buckets::new(1, [self.rng.u64(..), 0], Box::new(|| ())));
        let (broker, seating) = (
            Broker::new(Arc::clone(&buckets)),
            Seating::new(self.rng.u64(..)),
        );
        let process = Process {
            buckets,
            broker,
            seating,
            strict_home: 0.0,
            view: BTreeMap::new(),
            paused_until: 0,
        };
        self.nodes.insert(node, process);
        self.gossip(node);
    }

    pub(super) fn kill(&mut self, node: usize) {
        self.nodes.remove(&node);
    }

    /// Ends a process, and has all nodes drop its seat.
    pub(super) fn forget(&mut self, node: usize) {
        self.kill(node);
        self.nodes
            .values_mut()
            .for_each(|process| _ = process.view.remove(&node));
    }

    pub(super) fn pause(&mut self, node: usize, duration_ms: u64) {
        self.nodes
            .entry(node)
            .and_modify(|process| process.paused_until = self.now + duration_ms);
    }

    pub(super) fn runs(&self, node: usize) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|process| process.paused_until <= self.now)
    }

    /// Whether a process that starts here would find a peer.
    pub(super) fn has_neighbour(&self, node: usize) -> bool {
        self.neighbours(node).next().is_some()
    }

    pub(super) fn stats(&self, node: usize) -> LimitStats {
        self.nodes[&node].buckets.stats()
    }

    pub(super) fn check(&self, node: usize, limit: Allowance, cost: u64) -> bool {
        self.runs(node)
            && self.nodes[&node]
                .buckets
                .request(KEY, limit, cost, false, self.time())
                .unwrap()
                .is_allowed()
    }

    /// Decides a request that may wait for 50 ms.
    pub(super) fn wait(&mut self, node: usize, limit: Allowance, cost: u64) -> Decision {
        let (buckets, end) = (Arc::clone(&self.nodes[&node].buckets), self.now + 50);
        let mut decision = buckets.request(KEY, limit, cost, true, self.time());
        while decision.is_none() {
            self.step();
            decision = buckets.resume(
                buckets.fingerprint(KEY, limit),
                cost,
                self.now < end,
                self.time(),
            );
        }
        decision.unwrap()
    }

    /// Makes a request at each of `nodes` at once, each of which may wait for 200 ms. Returns how
    /// many are allowed.
    pub(super) fn compete(&mut self, nodes: impl Iterator<Item = usize>, limit: Allowance) -> u64 {
        let (mut waiting, mut allowed, end) = (Vec::new(), 0, self.now + 200);
        let mut is_open = |decision: Option<Decision>| {
            allowed += u64::from(decision.as_ref().is_some_and(Decision::is_allowed));
            decision.is_none()
        };
        for node in nodes {
            let buckets = &self.nodes[&node].buckets;
            if is_open(buckets.request(KEY, limit, 1, true, self.time())) {
                waiting.push(Arc::clone(buckets));
            }
        }
        while !waiting.is_empty() {
            self.step();
            waiting.retain(|at| {
                is_open(at.resume(at.fingerprint(KEY, limit), 1, self.now < end, self.time()))
            });
        }
        allowed
    }

    pub(super) fn release(&self, node: usize, limit: Allowance) {
        let buckets = &self.nodes[&node].buckets;
        buckets.refund(buckets.fingerprint(KEY, limit), limit, 1, self.time());
    }

    /// Lets time pass, in long steps while nothing is due.
    pub(super) fn idle(&mut self, duration_ms: u64) {
        let end = self.now + duration_ms;
        while self.now < end {
            let timers = self
                .nodes
                .values()
                .filter_map(|node| node.broker.next_timeout());
            let timers = timers.map(|at| u64::try_from(at.as_millis()).unwrap());
            let next = timers
                .chain(self.packets.keys().next().copied())
                .fold(end.min(self.now + 200), u64::min);
            if next >= self.now + 50 {
                self.running()
                    .into_iter()
                    .for_each(|node| self.gossip(node));
            }
            self.now = self.now.max(next.saturating_sub(1));
            self.step();
        }
    }

    pub(super) fn step(&mut self) {
        self.now += 1;
        for (to, packet) in self.packets.remove(&self.now).unwrap_or_default() {
            self.deliver(to, packet);
        }
        let now = self.time();
        for node in self.running() {
            if self.rng.u8(..50) == 0 {
                self.gossip(node);
            }
            for requests in self.nodes.get_mut(&node).unwrap().broker.poll(now) {
                self.messages += 1;
                let timeout = self.now + u64::try_from(ANSWER_TIMEOUT.as_millis()).unwrap();
                self.packets
                    .entry(timeout)
                    .or_default()
                    .push((node, answer(&requests, LoanGrants::default())));
                let to = self.nodes[&node]
                    .view
                    .iter()
                    .find(|(_, (seat, _))| seat.node == requests.to);
                if let Some((&to, _)) = to {
                    self.send(node, to, Packet::LoanRequests(node, requests));
                }
            }
        }
    }

    fn deliver(&mut self, to: usize, packet: Packet) {
        let now = self.time();
        let Some(process) = self.nodes.get_mut(&to) else {
            return;
        };
        match packet {
            _ if process.paused_until > self.now => {
                self.packets
                    .entry(process.paused_until)
                    .or_default()
                    .push((to, packet));
            }
            Packet::LoanRequests(from, requests) => {
                let grants = process.broker.answer(&requests, now);
                self.send(to, from, answer(&requests, grants));
            }
            Packet::LoanGrants { borrower, .. } if borrower != process.seating.seat().node => {}
            Packet::LoanGrants {
                lender,
                sequence,
                grants,
                ..
            } => {
                process.broker.settle(lender, sequence, grants, now);
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, packet: Packet) {
        if self.connects(from, to) && self.rng.f64() >= self.loss {
            let delay_max = if self.rng.f64() < self.loss {
                1_500
            } else {
                self.delay_max
            };
            self.packets
                .entry(self.now + self.rng.u64(1..=delay_max))
                .or_default()
                .push((to, packet));
        }
    }

    /// Brings a node's view up to date with its side, and checks the sum of the strict shares.
    fn gossip(&mut self, node: usize) {
        let mut news: Vec<_> = self
            .neighbours(node)
            .map(|(id, peer)| (id, (peer.seating.seat(), self.now)))
            .collect();
        news.extend(
            self.neighbours(node)
                .take(1)
                .flat_map(|(_, peer)| peer.view.clone()),
        );
        let (now, process) = (self.time(), self.nodes.get_mut(&node).unwrap());
        for (peer, new) in news.into_iter().filter(|(peer, _)| *peer != node) {
            if process.view.get(&peer).is_none_or(|old| old.1 < new.1) {
                process.view.insert(peer, new);
            }
        }
        let mut roster = Roster {
            members: process.view.len() + 1,
            is_synced: true,
            ..Roster::default()
        };
        for (seat, heard) in process.view.values() {
            let is_live = self.now < heard + DETECTION + 40 * node as u64;
            if is_live {
                &mut roster.live
            } else {
                &mut roster.silent
            }
            .push(*seat);
        }
        let division = process.seating.update(&roster, now);
        process.strict_home = division.home(LimitMode::Strict);
        process.broker.set_division(&division, now);
        let sum: f64 = self.nodes.values().map(|process| process.strict_home).sum();
        assert!(
            sum <= 1.0,
            "the strict shares add up to {sum} at {} ms",
            self.now
        );
    }

    fn neighbours(&self, node: usize) -> impl Iterator<Item = (usize, &Process)> {
        let processes = self.nodes.iter().map(|(id, process)| (*id, process));
        processes.filter(move |(id, peer)| {
            *id != node && peer.paused_until <= self.now && self.connects(node, *id)
        })
    }

    fn running(&self) -> Vec<usize> {
        self.nodes
            .iter()
            .filter(|(_, node)| node.paused_until <= self.now)
            .map(|(id, _)| *id)
            .collect()
    }

    const fn connects(&self, a: usize, b: usize) -> bool {
        (self.cut >> a) & 1 == (self.cut >> b) & 1
    }

    const fn time(&self) -> Duration {
        Duration::from_millis(self.now)
    }
}

const fn answer(requests: &LoanRequests, grants: LoanGrants) -> Packet {
    Packet::LoanGrants {
        borrower: requests.from,
        lender: requests.to,
        sequence: requests.sequence,
        grants,
    }
}
