//! A deterministic fleet of escrows, in steps of a millisecond. Messages are delayed, reordered and
//! lost, and each node learns of share claims and deaths at a different time.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use crate::lb::limits::{
    escrow::{
        broker::{ANSWER_TIMEOUT, Broker},
        buckets::{Buckets, LimitStats},
        message::{LoanGrants, LoanRequests, NodeNumber},
        shares::{MemberClaims, ShareAllocator, ShareClaim},
    },
    rate::{Allowance, Decision, LimitMode},
};

/// Milliseconds of silence after which the quickest node declares a peer dead.
pub(super) const DETECTION_TIMEOUT_MS: u64 = 1_500;
/// The time by which each further node is slower to declare a peer dead.
const DETECTION_STAGGER_MS: u64 = 40;
/// The mean time between a node's exchanges of claims.
const GOSSIP_INTERVAL_MS: u8 = 50;
/// The longest step while nothing is due.
const IDLE_STEP_MAX_MS: u64 = 200;
/// The longest delay of a packet that is late.
const LATE_DELAY_MAX_MS: u64 = 1_500;
/// The longest wait of a single request, and of requests that compete.
const WAIT_MS: u64 = 50;
const COMPETING_WAIT_MS: u64 = 200;
/// The cost of an ordinary request.
pub(super) const COST: u64 = 1;
const KEY: &str = "client";

struct Process {
    buckets: Arc<Buckets>,
    broker: Broker,
    allocator: ShareAllocator,
    strict_home: f64,
    /// Each peer's latest claim, and when it was last heard.
    view: BTreeMap<usize, (ShareClaim, u64)>,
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
    pub(super) partition_mask: u64,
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
            partition_mask: 0,
            nodes: BTreeMap::new(),
            packets: BTreeMap::new(),
        };

        for node in 0..nodes {
            world.start(node);
        }

        let is_ready = |process: &Process| process.allocator.is_ready();
        while !world.nodes.values().all(is_ready) {
            world.idle(50);
        }

        world
    }

    /// Starts a process with empty state, which syncs with a peer on its side of the partition.
    pub(super) fn start(&mut self, node: usize) {
        self.kill(node);

        let shards = 1;
        let secret = [self.rng.u64(..), 0];
        let buckets = Arc::new(Buckets::new(shards, secret, Box::new(|| ())));
        let process = Process {
            broker: Broker::new(Arc::clone(&buckets)),
            buckets,
            allocator: ShareAllocator::new(self.rng.u64(..)),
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

    /// Ends a process, and has all nodes drop its claim.
    pub(super) fn forget(&mut self, node: usize) {
        self.kill(node);
        for process in self.nodes.values_mut() {
            process.view.remove(&node);
        }
    }

    pub(super) fn pause(&mut self, node: usize, duration_ms: u64) {
        if let Some(process) = self.nodes.get_mut(&node) {
            process.paused_until = self.now + duration_ms;
        }
    }

    pub(super) fn is_running(&self, node: usize) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|process| process.paused_until <= self.now)
    }

    /// Whether a process that starts here would find a peer.
    pub(super) fn has_reachable_peer(&self, node: usize) -> bool {
        self.reachable_peers(node).next().is_some()
    }

    pub(super) fn stats(&self, node: usize) -> LimitStats {
        self.nodes[&node].buckets.stats()
    }

    pub(super) fn check(&self, node: usize, limit: Allowance, cost: u64) -> bool {
        if !self.is_running(node) {
            return false;
        }

        let buckets = &self.nodes[&node].buckets;
        let may_wait = false;
        let decision = buckets.request(KEY, limit, cost, may_wait, self.time());
        decision.unwrap().is_allowed()
    }

    /// Decides a request that may wait for [`WAIT_MS`].
    pub(super) fn check_waiting(&mut self, node: usize, limit: Allowance, cost: u64) -> Decision {
        let buckets = Arc::clone(&self.nodes[&node].buckets);
        let fingerprint = buckets.fingerprint(KEY, limit);
        let deadline = self.now + WAIT_MS;

        let may_wait = true;
        let mut decision = buckets.request(KEY, limit, cost, may_wait, self.time());
        while decision.is_none() {
            self.step();
            let may_wait = self.now < deadline;
            decision = buckets.resume(fingerprint, cost, may_wait, self.time());
        }
        decision.unwrap()
    }

    /// Makes requests that may wait at a node, one after the other. Returns how many are allowed.
    pub(super) fn count_allowed(&mut self, node: usize, limit: Allowance, requests: u64) -> u64 {
        let mut allowed = 0;
        for _ in 0..requests {
            let decision = self.check_waiting(node, limit, COST);
            if decision.is_allowed() {
                allowed += 1;
            }
        }
        allowed
    }

    /// Makes concurrent requests, one at each of `nodes`, that may wait for [`COMPETING_WAIT_MS`].
    /// Returns how many are allowed.
    pub(super) fn compete(&mut self, nodes: impl Iterator<Item = usize>, limit: Allowance) -> u64 {
        let deadline = self.now + COMPETING_WAIT_MS;
        let mut waiting = Vec::new();
        let mut decisions = Vec::new();

        for node in nodes {
            let buckets = &self.nodes[&node].buckets;
            let may_wait = true;
            match buckets.request(KEY, limit, COST, may_wait, self.time()) {
                Some(decision) => decisions.push(decision),
                None => waiting.push(Arc::clone(buckets)),
            }
        }

        while !waiting.is_empty() {
            self.step();
            let may_wait = self.now < deadline;
            for buckets in std::mem::take(&mut waiting) {
                let fingerprint = buckets.fingerprint(KEY, limit);
                match buckets.resume(fingerprint, COST, may_wait, self.time()) {
                    Some(decision) => decisions.push(decision),
                    None => waiting.push(buckets),
                }
            }
        }

        decisions.into_iter().filter(Decision::is_allowed).count() as u64
    }

    pub(super) fn release(&self, node: usize, limit: Allowance) {
        let buckets = &self.nodes[&node].buckets;
        let fingerprint = buckets.fingerprint(KEY, limit);
        buckets.refund(fingerprint, limit, COST, self.time());
    }

    /// Lets time pass, in long steps while nothing is due.
    pub(super) fn idle(&mut self, duration_ms: u64) {
        let end = self.now + duration_ms;
        while self.now < end {
            let latest = end.min(self.now + IDLE_STEP_MAX_MS);
            let next = self.next_event(latest);

            // A long step would skip the random gossip of the steps within it.
            if next >= self.now + u64::from(GOSSIP_INTERVAL_MS) {
                for node in self.running_nodes() {
                    self.gossip(node);
                }
            }

            // The step adds the last millisecond.
            self.now = self.now.max(next.saturating_sub(1));
            self.step();
        }
    }

    /// The time of the next timer or packet, or `latest` if that is earlier.
    fn next_event(&self, latest: u64) -> u64 {
        let timers = self
            .nodes
            .values()
            .filter_map(|process| process.broker.next_timeout())
            .map(millis);
        let next_packet = self.packets.keys().next().copied();
        timers.chain(next_packet).fold(latest, u64::min)
    }

    pub(super) fn step(&mut self) {
        self.now += 1;
        let arrivals = self.packets.remove(&self.now).unwrap_or_default();
        for (to, packet) in arrivals {
            self.deliver(to, packet);
        }

        let now = self.time();
        for node in self.running_nodes() {
            let is_gossip_due = self.rng.u8(..GOSSIP_INTERVAL_MS) == 0;
            if is_gossip_due {
                self.gossip(node);
            }

            let broker = &mut self.nodes.get_mut(&node).unwrap().broker;
            for requests in broker.poll(now) {
                self.send_requests(node, requests);
            }
        }
    }

    /// Sends loan requests, and schedules the empty answer that represents their timeout.
    fn send_requests(&mut self, from: usize, requests: LoanRequests) {
        self.messages += 1;
        let empty_answer = answer_packet(&requests, LoanGrants::default());
        self.schedule(self.now + millis(ANSWER_TIMEOUT), from, empty_answer);

        let view = &self.nodes[&from].view;
        let lender = view
            .iter()
            .find(|(_, (claim, _))| claim.node == requests.to);
        if let Some((&to, _)) = lender {
            self.send(from, to, Packet::LoanRequests(from, requests));
        }
    }

    fn deliver(&mut self, to: usize, packet: Packet) {
        let now = self.time();
        let Some(process) = self.nodes.get_mut(&to) else {
            return;
        };

        if process.paused_until > self.now {
            let resumes_at = process.paused_until;
            self.schedule(resumes_at, to, packet);
            return;
        }

        match packet {
            Packet::LoanRequests(from, requests) => {
                let grants = process.broker.answer(&requests, now);
                self.send(to, from, answer_packet(&requests, grants));
            }
            Packet::LoanGrants {
                borrower,
                lender,
                sequence,
                grants,
            } => {
                // The answer may be for an earlier process of this node.
                if borrower == process.allocator.claim().node {
                    process.broker.on_answer(lender, sequence, grants, now);
                }
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, packet: Packet) {
        if !self.are_connected(from, to) {
            return;
        }

        let is_lost = self.rng.f64() < self.loss;
        if is_lost {
            return;
        }

        let is_late = self.rng.f64() < self.loss;
        let delay_max = if is_late {
            LATE_DELAY_MAX_MS
        } else {
            self.delay_max
        };
        let delay = self.rng.u64(1..=delay_max);
        self.schedule(self.now + delay, to, packet);
    }

    fn schedule(&mut self, arrives_at: u64, to: usize, packet: Packet) {
        let packets = self.packets.entry(arrives_at).or_default();
        packets.push((to, packet));
    }

    /// Updates a node's view from its side of the partition, and checks the sum of the strict
    /// shares.
    fn gossip(&mut self, node: usize) {
        self.update_view(node);

        let claims = self.claims_seen_by(node);
        let now = self.time();
        let process = self.nodes.get_mut(&node).unwrap();
        let allocation = process.allocator.update(&claims, now);
        process.strict_home = allocation.home(LimitMode::Strict);
        process.broker.set_allocation(&allocation, now);

        let sum: f64 = self.nodes.values().map(|process| process.strict_home).sum();
        assert!(
            sum <= 1.0,
            "the strict shares add up to {sum} at {} ms",
            self.now
        );
    }

    /// Merges the reachable peers' own claims, and the view of the first of them, into a node's
    /// view.
    fn update_view(&mut self, node: usize) {
        let mut updates: Vec<_> = self
            .reachable_peers(node)
            .map(|(id, peer)| (id, (peer.allocator.claim(), self.now)))
            .collect();
        if let Some((_, peer)) = self.reachable_peers(node).next() {
            updates.extend(peer.view.clone());
        }

        let view = &mut self.nodes.get_mut(&node).unwrap().view;
        for (peer, (claim, last_heard)) in updates {
            let stored = view.get(&peer);
            let is_newer = stored.is_none_or(|(_, heard_at)| *heard_at < last_heard);
            if peer != node && is_newer {
                view.insert(peer, (claim, last_heard));
            }
        }
    }

    fn claims_seen_by(&self, node: usize) -> MemberClaims {
        let view = &self.nodes[&node].view;
        let mut claims = MemberClaims {
            members: view.len() + 1,
            is_synced: true,
            ..MemberClaims::default()
        };

        let detection_timeout = DETECTION_TIMEOUT_MS + DETECTION_STAGGER_MS * node as u64;
        for (claim, last_heard) in view.values() {
            if self.now < last_heard + detection_timeout {
                claims.live.push(*claim);
            } else {
                claims.silent.push(*claim);
            }
        }
        claims
    }

    fn reachable_peers(&self, node: usize) -> impl Iterator<Item = (usize, &Process)> {
        let processes = self.nodes.iter().map(|(id, process)| (*id, process));
        processes.filter(move |(id, peer)| {
            *id != node && peer.paused_until <= self.now && self.are_connected(node, *id)
        })
    }

    fn running_nodes(&self) -> Vec<usize> {
        self.nodes
            .iter()
            .filter(|(_, process)| process.paused_until <= self.now)
            .map(|(id, _)| *id)
            .collect()
    }

    const fn are_connected(&self, a: usize, b: usize) -> bool {
        self.is_behind_partition(a) == self.is_behind_partition(b)
    }

    const fn is_behind_partition(&self, node: usize) -> bool {
        (self.partition_mask >> node) & 1 == 1
    }

    const fn time(&self) -> Duration {
        Duration::from_millis(self.now)
    }
}

const fn answer_packet(requests: &LoanRequests, grants: LoanGrants) -> Packet {
    Packet::LoanGrants {
        borrower: requests.from,
        lender: requests.to,
        sequence: requests.sequence,
        grants,
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap()
}
