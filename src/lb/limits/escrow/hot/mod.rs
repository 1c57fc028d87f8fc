//! A key that needs more than a cold bucket: it runs low here or at a peer, is being denied, or has
//! open leases.
//!
//! This file decides requests; [`rounds`] deals with the peers.

mod rounds;

use std::{sync::Arc, time::Duration};

use super::peers::{KeyPeers, PAUSE_MIN};
use super::terms::{SLACK, allowed, covers, denied, is_low};
use super::{account::Account, demand::Demand, seats::Division};
use crate::lb::limits::rate::{Decision, PERIOD_MAX};
use crate::lb::live_nodes::Moment;

/// The time after its last denial for which a key counts as limited.
const LIMITED_FOR: Duration = Duration::from_secs(5);
/// The wait that a denial names while tokens are being fetched: time for a few rounds.
const FETCH_TIME: Duration = Duration::from_millis(20);
/// The rounds after which a waiting request gives up. One is too few: it misses tokens that travel
/// between two peers.
const SEARCHES: u8 = 3;

#[derive(Debug)]
pub(super) struct HotKey {
    key: Arc<str>,
    account: Account,
    demand: Demand,
    peers: KeyPeers,
    /// The total cost of the requests that wait for a round.
    waiting: u128,
    /// The rounds for which these requests keep waiting although no tokens were found.
    searches: u8,
    /// The bucket ran low since the last round began, and peers may have tokens.
    wants_tokens: bool,
    /// The demand changed since the last round began.
    has_news: bool,
    revision: u8,
    /// The open leases at the last revision.
    stated_open: f64,
    /// The delay between rounds. It doubles with each round that brings little.
    pause: Duration,
    /// The tokens that the last round brought.
    gained: f64,
    denials: u64,
    denied_at: Option<Moment>,
}

impl HotKey {
    pub(super) fn new(key: &str, account: Account, own_use: f64, allocation: &Division) -> Self {
        let mut peers = KeyPeers::default();
        peers.refresh(account.terms(), allocation, account.now());

        Self {
            key: key.into(),
            demand: Demand::new(account.terms(), own_use, account.now()),
            account,
            peers,
            waiting: 0,
            searches: 0,
            wants_tokens: false,
            has_news: false,
            revision: 0,
            stated_open: 0.0,
            pause: PAUSE_MIN,
            gained: 0.0,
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

    pub(super) fn advance(&mut self, now: Moment) {
        self.account.advance(now);
    }

    /// The denials since the key began to be limited; 0 if it is not limited at `now`.
    pub(super) fn denials(&self, now: Moment) -> u64 {
        if self
            .denied_at
            .is_some_and(|denied_at| now < denied_at + LIMITED_FOR)
        {
            self.denials
        } else {
            0
        }
    }

    /// Decides a new request. Returns `None` if it `may_wait` and should, which
    /// [`resume`](Self::resume) ends.
    pub(super) fn request(&mut self, cost: u64, may_wait: bool) -> Option<Decision> {
        if cost == 0 {
            return Some(allowed(self.fleet_level()));
        }

        if cost as f64 > self.account.terms().size {
            self.count_denial();
            return Some(Decision::Denied {
                retry_after: PERIOD_MAX,
            });
        }

        let now = self.account.now();
        let has_changed = self.demand.note(self.account.terms(), cost as f64, now);
        if has_changed {
            self.revise();
        }

        let decision = self.decide(cost, may_wait, false);
        if decision.is_none() {
            self.searches = SEARCHES;
        }
        decision
    }

    /// Decides a request that has waited.
    pub(super) fn resume(&mut self, cost: u64, may_wait: bool) -> Option<Decision> {
        self.abandon(cost);
        let has_rounds = self.searches > 0 || self.peers.is_in_round(self.account.now());
        let is_searching = has_rounds && self.peers.sums().is_active;
        self.decide(cost, may_wait, is_searching)
    }

    pub(super) fn abandon(&mut self, cost: u64) {
        self.waiting = self.waiting.saturating_sub(cost.into());
    }

    /// Puts tokens back, or ends leases.
    pub(super) fn refund(&mut self, cost: u64) {
        self.account.credit(cost as f64);
        self.note_leases();
    }

    fn decide(
        &mut self,
        integer_cost: u64,
        may_wait: bool,
        is_searching: bool,
    ) -> Option<Decision> {
        let cost = integer_cost as f64;

        // A lease that may wait is borrowed, or every node would open a first one.
        let is_lease = !self.account.terms().is_rate();
        let must_borrow = may_wait && is_lease && !covers(self.account.level(), cost);
        if !must_borrow && self.can_afford(cost) {
            return Some(self.allow(cost));
        }

        let showed_fleet_level = self.is_even();
        let is_obtainable = is_searching || self.is_obtainable(cost - self.account.level());
        self.wants_tokens |= is_obtainable && !self.peers.is_in_round(self.account.now());
        if is_obtainable && may_wait {
            self.waiting += u128::from(integer_cost);
            return None;
        }

        self.count_denial();
        let rate = self.account.terms().rate;
        let home = self.account.home();
        let denial = if !covers(self.fleet_level(), cost) {
            let fleet_rate = rate * (home + self.peers.sums().home);
            denied(cost - self.fleet_level(), fleet_rate)
        } else if showed_fleet_level {
            denied(cost * home - self.account.level(), rate * home)
        } else {
            Decision::Denied {
                retry_after: FETCH_TIME,
            }
        };
        Some(denial)
    }

    fn allow(&mut self, cost: f64) -> Decision {
        let is_pooled = self.is_pooled();
        let level = if is_pooled {
            self.account.level() / self.account.home()
        } else {
            self.fleet_level()
        };

        self.account.spend(cost);
        self.note_leases();
        if is_low(self.account.level(), self.account.capacity(), cost) {
            self.wants_tokens |= is_pooled || self.is_obtainable(cost);
        }

        allowed(level - cost)
    }

    fn can_afford(&self, cost: f64) -> bool {
        let params = self.account.terms();
        let level = self.account.level();
        let peers = self.peers.sums();
        let may_overdraw = params.may_overdraw(self.account.home(), cost);

        if !params.is_rate() {
            // A peer has a debt if its share shrank under its open leases.
            if covers(level - peers.debt, cost) {
                return true;
            }

            let is_first_lease = may_overdraw && self.account.used() <= 0.0;
            return is_first_lease && covers(params.size - peers.open, cost);
        }

        if covers(level, cost) {
            return true;
        }

        // The fleet has the tokens if all buckets are as full as this one.
        let fleet_has_tokens = level > SLACK && covers(level, cost * self.account.held().size);
        fleet_has_tokens && (may_overdraw || self.is_even())
    }

    /// Whether the peers may have `tokens` to give. After a round that found none, the answer is no
    /// until the next round is due.
    fn is_obtainable(&self, tokens: f64) -> bool {
        let peers = self.peers.sums();
        let peers_have_shares = peers.home > 0.0;
        if !peers_have_shares {
            return false;
        }
        if covers(peers.free - peers.debt, tokens) {
            return true;
        }

        let is_stale = self.peers.age(self.account.now()) >= self.pause;
        if !is_stale {
            return false;
        }

        // Tokens also move between peers, unseen from here.
        peers.is_active || !self.account.terms().is_rate() || covers(self.level_elsewhere(), tokens)
    }

    fn fleet_level(&self) -> f64 {
        self.account.level() + self.level_elsewhere()
    }

    /// The peers' tokens, if they have spent none since the last round.
    fn level_elsewhere(&self) -> f64 {
        let params = self.account.terms();
        let share = self.account.held();
        let peers = self.peers.sums();
        let total_share = self.account.home() + peers.home;

        let age = self.peers.age(self.account.now());
        let refill = age.as_secs_f64() * params.rate * (total_share - share.rate).max(0.0);
        let peer_capacity = params.size * (total_share - share.size).max(0.0);
        (peers.level + refill).min(peer_capacity)
    }

    fn is_pooled(&self) -> bool {
        let params = self.account.terms();
        !self.account.has_loans() && params.is_pooled(self.account.home(), self.demand.cost())
    }

    /// Whether this bucket shows the fleet's level: it is pooled, and no round is outstanding.
    fn is_even(&self) -> bool {
        self.is_pooled() && !self.wants_tokens && !self.peers.is_in_round(self.account.now())
    }

    fn count_denial(&mut self) {
        let now = self.account.now();
        self.denials = self.denials(now) + 1;
        self.denied_at = Some(now);
    }

    /// Marks the plan as outdated if the number of open leases has changed by enough.
    fn note_leases(&mut self) {
        let open_leases = self.account.used();
        let tolerance = if self.peers.sums().is_short {
            0.0
        } else {
            self.stated_open / 8.0
        };

        if !self.account.terms().is_rate() && (open_leases - self.stated_open).abs() > tolerance {
            self.stated_open = open_leases;
            self.revise();
        }
    }

    /// Marks the plan as outdated, so that the next round comes soon.
    fn revise(&mut self) {
        self.revision = self.revision.wrapping_add(1);
        self.has_news |= self.account.has_loans() || self.peers.sums().is_active;
        self.pause = PAUSE_MIN;
    }
}
