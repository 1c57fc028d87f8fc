//! A key that needs more than a cold bucket: it runs low here or at a peer, is being denied, or has
//! open leases.
//!
//! This file decides requests; [`rounds`] deals with the peers. In a *round*, the node sends each
//! peer a loan request, and both exchange their *positions*: share, level and demand.

mod rounds;

use std::{sync::Arc, time::Duration};

use super::params::{ROUNDING_TOLERANCE, allowed, covers, denied, is_low};
use super::peers::{KeyPeers, ROUND_DELAY_MIN};
use super::{account::Account, demand::Demand, shares::Allocation};
use crate::lb::limits::rate::{Decision, PERIOD_MAX};
use crate::lb::live_nodes::MonoTime;

/// The time after its last denial for which a key counts as limited.
const LIMITED_TTL: Duration = Duration::from_secs(5);
/// The `retry_after` of a denial while tokens are being fetched. It allows for a few rounds.
const FETCH_RETRY_DELAY: Duration = Duration::from_millis(20);
/// The rounds after which a waiting request gives up. One is too few: it misses tokens that travel
/// between two peers.
const SEARCH_ROUNDS_MAX: u8 = 3;
/// The fraction by which the open leases may change without a new plan, while all peers serve
/// their requests.
const LEASE_CHANGE_TOLERANCE: f64 = 0.125;

#[derive(Debug)]
pub(super) struct HotKey {
    key: Arc<str>,
    account: Account,
    demand: Demand,
    peers: KeyPeers,
    /// The total cost of the requests that wait for a round.
    waiting_cost: u128,
    /// The rounds for which these requests keep waiting although no tokens were found.
    search_rounds_left: u8,
    /// Whether the bucket has run low since the last round began, and peers may have tokens.
    wants_tokens: bool,
    /// Whether the demand has changed since the last round began.
    has_demand_changed: bool,
    /// A counter of the changes of demand, which peers get with this node's position.
    revision: u8,
    /// The open leases at the last revision.
    announced_leases: f64,
    /// The delay between rounds. It doubles with each round that brings little.
    round_delay: Duration,
    /// The tokens that the last round brought.
    tokens_gained: f64,
    denials: u64,
    denied_at: Option<MonoTime>,
}

impl HotKey {
    pub(super) fn new(
        key: &str,
        account: Account,
        local_use: f64,
        allocation: &Allocation,
    ) -> Self {
        let mut peers = KeyPeers::default();
        peers.refresh(account.params(), allocation, account.now());

        Self {
            key: key.into(),
            demand: Demand::new(account.params(), local_use, account.now()),
            account,
            peers,
            waiting_cost: 0,
            search_rounds_left: 0,
            wants_tokens: false,
            has_demand_changed: false,
            revision: 0,
            announced_leases: 0.0,
            round_delay: ROUND_DELAY_MIN,
            tokens_gained: 0.0,
            denials: 0,
            denied_at: None,
        }
    }

    pub(super) const fn key(&self) -> &Arc<str> {
        &self.key
    }

    pub(super) const fn account(&self) -> &Account {
        &self.account
    }

    pub(super) fn advance(&mut self, now: MonoTime) {
        self.account.advance(now);
    }

    /// The denials since the key began to be limited; 0 if it is not limited at `now`.
    pub(super) fn denials(&self, now: MonoTime) -> u64 {
        match self.denied_at {
            Some(denied_at) if now < denied_at + LIMITED_TTL => self.denials,
            _ => 0,
        }
    }

    /// Decides a new request. Returns `None` if the request should wait for a loan, which requires
    /// `may_wait`. The caller then calls [`resume`](Self::resume).
    pub(super) fn request(&mut self, cost: u64, may_wait: bool) -> Option<Decision> {
        if cost == 0 {
            return Some(allowed(self.fleet_level()));
        }

        if cost as f64 > self.account.params().size {
            self.count_denial();
            return Some(Decision::Denied {
                retry_after: PERIOD_MAX,
            });
        }

        let now = self.account.now();
        let params = self.account.params();
        let has_changed = self.demand.track_request(params, cost as f64, now);
        if has_changed {
            self.mark_plan_outdated();
        }

        let is_searching = false;
        let decision = self.decide_or_wait(cost, may_wait, is_searching);
        if decision.is_none() {
            self.search_rounds_left = SEARCH_ROUNDS_MAX;
        }
        decision
    }

    /// Decides a request that has waited.
    pub(super) fn resume(&mut self, cost: u64, may_wait: bool) -> Option<Decision> {
        self.abandon(cost);

        let now = self.account.now();
        let has_rounds_left = self.search_rounds_left > 0 || self.peers.is_in_round(now);
        let is_searching = has_rounds_left && self.peers.totals().is_active;
        self.decide_or_wait(cost, may_wait, is_searching)
    }

    pub(super) fn abandon(&mut self, cost: u64) {
        self.waiting_cost = self.waiting_cost.saturating_sub(cost.into());
    }

    /// Puts tokens back, or ends leases.
    pub(super) fn refund(&mut self, cost: u64) {
        self.account.credit(cost as f64);
        self.track_leases();
    }

    /// Allows or denies a request, or returns `None` if it should wait. With `is_searching`, the
    /// request counts on further rounds although no tokens are known.
    fn decide_or_wait(
        &mut self,
        integer_cost: u64,
        may_wait: bool,
        is_searching: bool,
    ) -> Option<Decision> {
        let cost = integer_cost as f64;

        // A lease that may wait borrows a share first. Otherwise every node would open a first
        // lease beyond its share.
        let is_lease = !self.account.params().is_rate();
        let must_borrow = may_wait && is_lease && !covers(self.account.level(), cost);
        if !must_borrow && self.can_afford(cost) {
            return Some(self.allow(cost));
        }

        // This is read before `wants_tokens` is set, which would change the answer.
        let showed_fleet_level = self.shows_fleet_level();
        let missing_tokens = cost - self.account.level();
        let is_obtainable = is_searching || self.is_obtainable(missing_tokens);
        if is_obtainable && !self.peers.is_in_round(self.account.now()) {
            self.wants_tokens = true;
        }
        if is_obtainable && may_wait {
            self.waiting_cost += u128::from(integer_cost);
            return None;
        }

        self.count_denial();
        Some(self.denial(cost, showed_fleet_level))
    }

    /// A denial with the estimated time until `cost` tokens are available here.
    #[inline]
    fn denial(&self, cost: f64, shows_fleet_level: bool) -> Decision {
        let rate = self.account.params().rate;
        let home = self.account.home();

        if !covers(self.fleet_level(), cost) {
            let fleet_rate = rate * (home + self.peers.totals().home);
            denied(cost - self.fleet_level(), fleet_rate)
        } else if shows_fleet_level {
            // The fleet has the tokens once this bucket holds its share of them.
            let missing_tokens = cost * home - self.account.level();
            denied(missing_tokens, rate * home)
        } else {
            Decision::Denied {
                retry_after: FETCH_RETRY_DELAY,
            }
        }
    }

    fn allow(&mut self, cost: f64) -> Decision {
        let are_levels_equal = self.equalises_levels();
        let fleet_level = if are_levels_equal {
            self.account.level() / self.account.home()
        } else {
            self.fleet_level()
        };

        self.account.spend(cost);
        self.track_leases();
        let has_run_low = is_low(self.account.level(), self.account.capacity(), cost);
        // Equalised levels need a round whether or not the peers have tokens to give.
        if has_run_low && (are_levels_equal || self.is_obtainable(cost)) {
            self.wants_tokens = true;
        }

        allowed(fleet_level - cost)
    }

    fn can_afford(&self, cost: f64) -> bool {
        let params = self.account.params();
        let level = self.account.level();
        let peers = self.peers.totals();
        let may_overdraw = params.may_overdraw(self.account.home(), cost);

        if !params.is_rate() {
            // A peer has a debt if its share shrank under its open leases.
            if covers(level - peers.debt, cost) {
                return true;
            }

            let is_first_lease = may_overdraw && self.account.used() <= 0.0;
            let fleet_has_capacity = covers(params.size - peers.open_leases, cost);
            return is_first_lease && fleet_has_capacity;
        }

        if covers(level, cost) {
            return true;
        }

        // The fleet has the tokens if all buckets are as full as this one.
        let fleet_has_tokens =
            level > ROUNDING_TOLERANCE && covers(level, cost * self.account.share().size);
        fleet_has_tokens && (may_overdraw || self.shows_fleet_level())
    }

    /// Whether the peers may have `tokens` to give. After a round that found none, the answer is no
    /// until the next round is due.
    fn is_obtainable(&self, tokens: f64) -> bool {
        let peers = self.peers.totals();
        let peers_have_shares = peers.home > 0.0;
        if !peers_have_shares {
            return false;
        }
        if covers(peers.free - peers.debt, tokens) {
            return true;
        }

        let is_stale = self.peers.age(self.account.now()) >= self.round_delay;
        if !is_stale {
            return false;
        }

        // Tokens also move between active peers, and leases end, and this node sees neither.
        let may_have_changed = peers.is_active || !self.account.params().is_rate();
        may_have_changed || covers(self.peer_level(), tokens)
    }

    fn fleet_level(&self) -> f64 {
        self.account.level() + self.peer_level()
    }

    /// The peers' tokens, if they have spent none since the last round.
    fn peer_level(&self) -> f64 {
        let params = self.account.params();
        let share = self.account.share();
        let peers = self.peers.totals();
        let total_share = self.account.home() + peers.home;

        let age = self.peers.age(self.account.now());
        let peer_rate_share = (total_share - share.rate).max(0.0);
        let peer_size_share = (total_share - share.size).max(0.0);
        let refill = age.as_secs_f64() * params.rate * peer_rate_share;
        let peer_capacity = params.size * peer_size_share;
        (peers.level + refill).min(peer_capacity)
    }

    /// Whether the nodes keep their buckets equally full instead of lending.
    fn equalises_levels(&self) -> bool {
        let params = self.account.params();
        !self.account.has_loans()
            && params.equalises_levels(self.account.home(), self.demand.cost())
    }

    /// Whether this bucket shows the fleet's level: the nodes equalise their levels, and no round
    /// is outstanding.
    fn shows_fleet_level(&self) -> bool {
        self.equalises_levels() && !self.wants_tokens && !self.peers.is_in_round(self.account.now())
    }

    fn count_denial(&mut self) {
        let now = self.account.now();
        self.denials = self.denials(now) + 1;
        self.denied_at = Some(now);
    }

    /// Marks the plan as outdated if the number of open leases has changed by enough.
    fn track_leases(&mut self) {
        let open_leases = self.account.used();
        let tolerance = if self.peers.totals().has_unserved_requests {
            0.0
        } else {
            self.announced_leases * LEASE_CHANGE_TOLERANCE
        };

        let is_concurrency_limit = !self.account.params().is_rate();
        if is_concurrency_limit && (open_leases - self.announced_leases).abs() > tolerance {
            self.announced_leases = open_leases;
            self.mark_plan_outdated();
        }
    }

    /// Marks the plan as outdated, so that the next round comes soon.
    fn mark_plan_outdated(&mut self) {
        self.revision = self.revision.wrapping_add(1);
        self.round_delay = ROUND_DELAY_MIN;

        let concerns_peers = self.account.has_loans() || self.peers.totals().is_active;
        if concerns_peers {
            self.has_demand_changed = true;
        }
    }
}
