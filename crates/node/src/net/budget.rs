//! Rate limits: token buckets per peer and per address, and temporary bans of peers that exceed
//! them. Never waits.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr},
    sync::{Arc, Mutex},
    time::Duration,
};

use phalanx_proto::{
    NodeId,
    util::{backoff, small_map::SmallMap},
    wire::limits::{self, RateBudget},
};
use tokio::time::Instant;

use crate::util::sync::lock;

/// The maximum number of addresses tracked. At the limit, those with a full bucket are forgotten.
const ADDRESSES_MAX: usize = 4_096;
/// The number of addresses whose budget an IPv6 /64 gets: it may belong to one host, or to an
/// entire cluster.
const ADDRESSES_PER_NETWORK: u32 = 5;
/// The number of low bits that distinguish the addresses of an IPv6 /64.
const IPV6_HOST_BITS: u32 = 64;
/// The maximum number of peers tracked. At the limit, disconnected peers with full buckets are
/// forgotten.
const PEERS_MAX: usize = 4_096;
/// The maximum number of bans remembered. At the limit, the one that ends first is forgotten.
const BANS_MAX: usize = 4_096;
/// The shortest delay before the next read from a peer, so that there is not one timer per
/// datagram.
const READ_DELAY_MIN: Duration = Duration::from_millis(50);

/// A token bucket.
#[derive(Clone, Debug)]
pub(crate) struct Bucket {
    per_second: f64,
    burst: f64,
    tokens: f64,
    refilled_at: Instant,
}

impl Bucket {
    pub(crate) fn new(per_second: u32, burst: u32, now: Instant) -> Self {
        Self {
            per_second: per_second.into(),
            burst: burst.into(),
            tokens: burst.into(),
            refilled_at: now,
        }
    }

    pub(crate) fn take(&mut self, now: Instant) -> bool {
        self.refill(now);

        let has_token = self.tokens >= 1.0;
        if has_token {
            self.tokens -= 1.0;
        }

        has_token
    }

    /// Takes tokens on credit, since a message's cost is only known afterwards. Returns the time at
    /// which the debt will be paid, or `None` if there is no debt.
    pub(crate) fn take_on_credit(&mut self, amount: usize, now: Instant) -> Option<Instant> {
        self.refill(now);

        let amount = u32::try_from(amount).unwrap_or(u32::MAX);
        self.tokens -= f64::from(amount);

        let tokens_owed = (-self.tokens).max(0.0);
        let repayment_time = Duration::from_secs_f64(tokens_owed / self.per_second);
        if repayment_time.is_zero() {
            return None;
        }

        Some(now + repayment_time.max(READ_DELAY_MIN))
    }

    fn give_back(&mut self, now: Instant) {
        self.refill(now);
        self.tokens = self.burst.min(self.tokens + 1.0);
    }

    pub(super) fn is_full(&self, now: Instant) -> bool {
        self.tokens_at(now) >= self.burst
    }

    /// Takes a token, or returns when to try again.
    pub(crate) fn take_or_retry_at(&mut self, now: Instant) -> Option<Instant> {
        let has_token = self.take(now);
        if has_token {
            return None;
        }

        let token_interval = Duration::from_secs_f64(1.0 / self.per_second);
        Some(now + token_interval)
    }

    fn refill(&mut self, now: Instant) {
        self.tokens = self.tokens_at(now);
        self.refilled_at = now;
    }

    fn tokens_at(&self, now: Instant) -> f64 {
        let elapsed = now.saturating_duration_since(self.refilled_at);
        let uncapped_tokens = elapsed.as_secs_f64().mul_add(self.per_second, self.tokens);
        uncapped_tokens.min(self.burst)
    }
}

/// The result of charging a `Budget`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BudgetStatus {
    Available,
    /// Stop reading from the peer until then.
    PausedUntil(Instant),
    /// The peer has been over budget for too long, and must be disconnected.
    Exceeded,
}

/// A budget for traffic without flow control, where pausing reads does not slow the sender.
pub(crate) struct Budget {
    bucket: Bucket,
    /// When the bucket ran empty, unless it has been half full since.
    empty_since: Option<Instant>,
}

impl Budget {
    pub(crate) fn new(rate: RateBudget, now: Instant) -> Self {
        Self {
            bucket: Bucket::new(rate.per_second, rate.burst, now),
            empty_since: None,
        }
    }

    pub(crate) fn spend(&mut self, amount: usize, now: Instant) -> BudgetStatus {
        let resume_at = self.bucket.take_on_credit(amount, now);
        let is_half_full = self.bucket.tokens >= self.bucket.burst / 2.0;
        if is_half_full {
            self.empty_since = None;
        }

        let Some(until) = resume_at else {
            return BudgetStatus::Available;
        };

        let empty_since = *self.empty_since.get_or_insert(now);
        if now - empty_since > limits::OVER_BUDGET_TIMEOUT {
            BudgetStatus::Exceeded
        } else {
            BudgetStatus::PausedUntil(until)
        }
    }
}

/// The budgets of one peer, across all its connections.
pub(crate) struct Budgets {
    datagrams: Budget,
    records: Bucket,
    /// Incoming streams of any kind.
    pub(crate) streams: Bucket,
    /// Incoming streams other than direct messages.
    pub(crate) exchanges: Bucket,
    pub(crate) datagrams_sent: Bucket,
    pub(crate) directs_sent: Bucket,
}

impl Budgets {
    fn new(now: Instant) -> Self {
        let bucket = |RateBudget { per_second, burst }| Bucket::new(per_second, burst, now);
        Self {
            datagrams: Budget::new(limits::DATAGRAMS, now),
            records: bucket(limits::RECORDS),
            streams: bucket(limits::STREAMS_ALL),
            exchanges: bucket(limits::STREAMS),
            datagrams_sent: bucket(limits::DATAGRAMS_SENT),
            directs_sent: bucket(limits::DIRECT_SENT),
        }
    }

    /// Charges for received records, and returns when to read again. Never leads to a close:
    /// streams have flow control, and datagrams their own budget.
    pub(crate) fn charge_records(&mut self, records: usize, now: Instant) -> Option<Instant> {
        self.records.take_on_credit(records, now)
    }

    pub(crate) fn charge_datagram(&mut self, now: Instant) -> BudgetStatus {
        self.datagrams.spend(1, now)
    }

    fn are_full(&self, now: Instant) -> bool {
        let Self {
            datagrams,
            records,
            streams,
            exchanges,
            datagrams_sent,
            directs_sent,
        } = self;

        let buckets = [
            &datagrams.bucket,
            records,
            streams,
            exchanges,
            datagrams_sent,
            directs_sent,
        ];
        buckets.into_iter().all(|bucket| bucket.is_full(now))
    }
}

/// Each peer's budgets. They outlive its connections, or a new handshake would refill them.
#[derive(Default)]
pub(crate) struct PeerBudgets(SmallMap<NodeId, Arc<Mutex<Budgets>>>);

impl PeerBudgets {
    /// Forgets the full budgets of peers without a connection.
    pub(crate) fn sweep(&mut self, now: Instant) {
        self.0.retain(|_, budgets| {
            let has_connection = Arc::strong_count(budgets) > 1;
            has_connection || !lock(budgets).are_full(now)
        });
    }

    pub(crate) fn get_or_insert(&mut self, peer: &NodeId, now: Instant) -> Arc<Mutex<Budgets>> {
        if let Some(budgets) = self.0.get(peer) {
            return Arc::clone(budgets);
        }

        if self.0.len() >= PEERS_MAX {
            self.sweep(now);
        }

        // If the table is still full, the budgets are not stored, and end with the connection.
        let budgets = Arc::new(Mutex::new(Budgets::new(now)));
        if self.0.len() < PEERS_MAX {
            self.0.insert(peer.clone(), Arc::clone(&budgets));
        }

        budgets
    }
}

/// The peers that were disconnected for exceeding a budget.
#[derive(Default)]
pub(crate) struct Bans(SmallMap<NodeId, PeerBan>);

struct PeerBan {
    /// How often the peer has been banned. Each ban lasts twice as long as the previous one.
    count: u32,
    /// The peer is refused until this time.
    until: Instant,
}

impl Bans {
    /// Forgets peers that have behaved for the length of the longest ban.
    pub(crate) fn sweep(&mut self, now: Instant) {
        self.0
            .retain(|_, ban| now < ban.until + limits::BAN_TTL_MAX);
    }

    pub(crate) fn ban(&mut self, peer: &NodeId, now: Instant) {
        self.sweep(now);
        if self.0.len() >= BANS_MAX
            && let Some(evicted) = self.first_to_end()
        {
            self.0.remove(&evicted);
        }

        let never_banned = PeerBan {
            count: 0,
            until: now,
        };
        let ban = self.0.entry(peer.clone()).or_insert(never_banned);
        let ttl = backoff::after_doublings(ban.count, limits::BAN_TTL_MIN, limits::BAN_TTL_MAX);
        ban.until = now + ttl;
        ban.count += 1;
    }

    /// The peer whose ban ends first.
    fn first_to_end(&self) -> Option<NodeId> {
        let (peer, _) = self.0.iter().min_by_key(|(_, ban)| ban.until)?;
        Some(peer.clone())
    }

    /// The remaining time of the peer's ban.
    pub(crate) fn remaining(&self, peer: &NodeId, now: Instant) -> Option<Duration> {
        let ban = self.0.get(peer)?;
        ban.until
            .checked_duration_since(now)
            .filter(|remaining| !remaining.is_zero())
    }
}

/// Limits handshakes per validated address, over all validated addresses, and over all others.
/// Source addresses can be spoofed, so an unvalidated one must not use up its owner's budget.
pub(crate) struct HandshakeGate {
    per_second: u32,
    burst: u32,
    all_validated: Bucket,
    all_unvalidated: Bucket,
    addresses: BTreeMap<IpAddr, Bucket>,
    refunded: BTreeSet<NodeId>,
}

impl HandshakeGate {
    pub(crate) fn new(per_address: RateBudget, total_per_second: u32, now: Instant) -> Self {
        let RateBudget { per_second, burst } = per_address;
        Self {
            per_second,
            burst,
            all_validated: Bucket::new(total_per_second, total_per_second, now),
            all_unvalidated: Bucket::new(per_second, burst, now),
            addresses: BTreeMap::new(),
            refunded: BTreeSet::new(),
        }
    }

    /// Takes a token for a handshake from an unvalidated address. Returns whether it may begin.
    pub(crate) fn take_unvalidated(&mut self, now: Instant) -> bool {
        self.all_unvalidated.take(now)
    }

    /// Charges an address that its completed handshake has validated.
    pub(crate) fn charge_validated(&mut self, address: IpAddr, now: Instant) {
        if let Some(bucket) = self.get_or_insert_bucket(address, now) {
            bucket.take_on_credit(1, now);
        }
        self.all_validated.take_on_credit(1, now);
    }

    /// Takes the tokens for a handshake from a validated address. Returns whether it may begin.
    pub(crate) fn take(&mut self, address: IpAddr, now: Instant) -> bool {
        let Some(bucket) = self.get_or_insert_bucket(address, now) else {
            return false;
        };

        let is_within_address_budget = bucket.take(now);
        if !is_within_address_budget {
            return false;
        }

        self.all_validated.take(now)
    }

    /// Returns an address's token if this is the first handshake that has admitted the node. A fleet
    /// behind one address then joins without a wait, and one certificate gains nothing.
    pub(crate) fn refund_once(&mut self, node: &NodeId, address: IpAddr, now: Instant) {
        if self.refunded.len() >= PEERS_MAX || !self.refunded.insert(node.clone()) {
            return;
        }

        if let Some(bucket) = self.get_or_insert_bucket(address, now) {
            bucket.give_back(now);
        }
    }

    /// Forgets addresses whose buckets are full, and all refunds once no address remains.
    pub(crate) fn sweep(&mut self, now: Instant) {
        self.addresses.retain(|_, bucket| !bucket.is_full(now));
        if self.addresses.is_empty() {
            self.refunded.clear();
        }
    }

    /// Finds or creates the bucket of an address. Returns `None` if too many addresses are tracked.
    fn get_or_insert_bucket(&mut self, address: IpAddr, now: Instant) -> Option<&mut Bucket> {
        let (address, multiplier) = match address.to_canonical() {
            IpAddr::V6(ip) => {
                let network_mask = u128::MAX << IPV6_HOST_BITS;
                let network = Ipv6Addr::from_bits(ip.to_bits() & network_mask);
                (network.into(), ADDRESSES_PER_NETWORK)
            }
            ip @ IpAddr::V4(_) => (ip, 1),
        };

        if self.addresses.len() >= ADDRESSES_MAX {
            self.sweep(now);
        }

        let is_still_full = self.addresses.len() >= ADDRESSES_MAX;
        if is_still_full && !self.addresses.contains_key(&address) {
            return None;
        }

        let new_bucket = || Bucket::new(self.per_second * multiplier, self.burst * multiplier, now);
        let bucket = self.addresses.entry(address).or_insert_with(new_bucket);
        Some(bucket)
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::util::clock;

    const HANDSHAKE_RATE: RateBudget = RateBudget {
        per_second: 20,
        burst: 20,
    };
    const TOTAL_PER_SECOND: u32 = 500;

    /// Calls `take` with each attempt's number, and counts the tokens that it is granted.
    fn count_granted<T>(
        attempts: impl Iterator<Item = T>,
        mut take: impl FnMut(T) -> bool,
    ) -> usize {
        let mut granted = 0;
        for attempt in attempts {
            if take(attempt) {
                granted += 1;
            }
        }

        granted
    }

    #[test]
    fn a_bucket_allows_its_burst_and_then_its_rate() {
        let now = clock::monotonic();
        let per_second = 10;
        let burst = 3;
        let mut bucket = Bucket::new(per_second, burst, now);

        let granted = count_granted(0..9, |_| bucket.take(now));
        assert_eq!(granted, 3);

        let later = now + Duration::from_millis(201);
        let granted = count_granted(0..9, |_| bucket.take(later));
        assert_eq!(granted, 2);

        assert!(!bucket.take(now), "an earlier time adds no tokens");
    }

    #[test]
    fn a_peer_over_budget_is_paused_and_then_closed() {
        let now = clock::monotonic();
        let after = |ms| now + Duration::from_millis(ms);
        let rate = RateBudget {
            per_second: 100,
            burst: 200,
        };
        let mut budget = Budget::new(rate, now);

        assert_eq!(budget.spend(200, now), BudgetStatus::Available);
        assert_eq!(budget.spend(1, now), BudgetStatus::PausedUntil(after(50)));
        assert_eq!(
            budget.spend(100, after(1_000)),
            BudgetStatus::PausedUntil(after(1_050)),
            "one token over budget for a second is tolerated"
        );
        assert_eq!(budget.spend(300, after(2_001)), BudgetStatus::Exceeded);

        // A long idle time resets the budget.
        assert_eq!(budget.spend(1, after(9_000)), BudgetStatus::Available);
        assert_eq!(
            budget.spend(300, after(9_000)),
            BudgetStatus::PausedUntil(after(10_010)),
            "a debt is paid in full"
        );
    }

    #[test]
    fn a_peer_that_stays_over_its_record_budget_is_limited_to_the_rate() {
        let mut now = clock::monotonic();
        let started_at = clock::monotonic();
        let mut budgets = Budgets::new(now);

        let seconds = 60;
        let batch: u32 = 50_000;
        let mut charged = 0;
        while now < started_at + Duration::from_secs(seconds.into()) {
            now = budgets.charge_records(batch as usize, now).unwrap_or(now);
            charged += batch;
        }

        // The last batch is taken on credit.
        let RateBudget { per_second, burst } = limits::RECORDS;
        let charged_max = seconds * per_second + burst + batch;
        assert!(charged <= charged_max, "{charged}");
    }

    #[test]
    fn a_peers_budgets_are_retained_until_they_are_full_again() {
        let now = clock::monotonic();
        let peer = |number: usize| NodeId::new(format!("n{number}")).unwrap();
        let mut peers = PeerBudgets::default();
        let connected_budgets = peers.get_or_insert(&peer(0), now);
        let indebted_budgets = peers.get_or_insert(&peer(1), now);
        let records_beyond_burst = 300_000;
        lock(&indebted_budgets).charge_records(records_beyond_burst, now);
        drop(indebted_budgets); // the peer disconnects

        for number in 2..PEERS_MAX {
            peers.get_or_insert(&peer(number), now);
        }

        peers.get_or_insert(&peer(PEERS_MAX), now);
        assert_eq!(
            peers.0.len(),
            3,
            "the connected peer, the peer in debt and the new peer remain"
        );

        let retained_budgets = peers.get_or_insert(&peer(0), now);
        assert!(Arc::ptr_eq(&connected_budgets, &retained_budgets));

        let resume_at = lock(&peers.get_or_insert(&peer(1), now)).charge_records(1, now);
        assert!(resume_at.is_some(), "the debt is retained");
    }

    #[test]
    fn the_addresses_of_an_ipv6_network_share_one_budget() {
        let now = clock::monotonic();
        let mut gate = HandshakeGate::new(HANDSHAKE_RATE, TOTAL_PER_SECOND, now);
        let address = |network, host| IpAddr::from([0x2001, 0xdb8, 0, network, 0, 0, 0, host]);

        let granted = count_granted(0..999, |host| gate.take(address(1, host), now));
        assert_eq!(granted, 100);
        assert!(gate.take(address(2, 1), now));
    }

    #[test]
    fn an_address_has_one_budget_whether_validated_before_or_by_the_handshake() {
        let now = clock::monotonic();
        let address = IpAddr::V4(Ipv4Addr::LOCALHOST);
        let mut gate = HandshakeGate::new(HANDSHAKE_RATE, TOTAL_PER_SECOND, now);

        let granted = count_granted(0..99, |_| gate.take_unvalidated(now));
        assert_eq!(granted, 20);
        assert!(
            gate.take(address, now),
            "unvalidated handshakes are not charged to an address"
        );

        for _ in 0..20 {
            gate.charge_validated(address, now);
        }
        assert!(
            !gate.take(address, now + Duration::from_millis(90)),
            "the address is one token in debt"
        );
        assert!(gate.take(address, now + Duration::from_millis(110)));
    }

    mod slow {
        use super::*;

        #[test]
        fn bans_double_up_to_a_minute() {
            let now = clock::monotonic();
            let banned = NodeId::new("a").unwrap();
            let other = NodeId::new("b").unwrap();
            let mut bans = Bans::default();

            let mut durations = Vec::new();
            for _ in 0..8 {
                bans.ban(&banned, now);
                durations.push(bans.remaining(&banned, now).unwrap().as_secs());
            }

            assert_eq!(durations, [1, 2, 4, 8, 16, 32, 60, 60]);
            assert_eq!(bans.remaining(&other, now), None);
            assert_eq!(bans.remaining(&banned, now + Duration::from_secs(60)), None);

            let later = now + Duration::from_secs(120);
            bans.ban(&banned, later);
            assert_eq!(bans.remaining(&banned, later), Some(Duration::from_secs(1)));

            for number in 0..5_000 {
                let peer = NodeId::new(format!("n{number}")).unwrap();
                bans.ban(&peer, later);
            }
            assert!(bans.0.len() <= BANS_MAX);
        }

        #[test]
        fn one_address_does_not_use_up_the_budget_of_another() {
            let now = clock::monotonic();
            let mut gate = HandshakeGate::new(HANDSHAKE_RATE, TOTAL_PER_SECOND, now);
            let address = |host: u32| IpAddr::V4(Ipv4Addr::from(host));

            let granted = count_granted(0..99, |_| gate.take(address(1), now));
            assert_eq!(granted, 20);
            assert!(gate.take(address(2), now));

            let granted = count_granted(10..10_000, |host| gate.take(address(host), now));
            // The total budget, less the 21 tokens taken above.
            assert_eq!(granted, 479);
            assert!(gate.addresses.len() <= ADDRESSES_MAX);
        }
    }
}
