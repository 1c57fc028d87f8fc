//! A node's part of one bucket, with the loans that it has given and taken.
//!
//! Whatever the callers request, two sums over the fleet hold: the shares in use are at most the
//! home shares, and the tokens in buckets and in messages are at most the size of those shares.

use phalanx_proto::util::small_map::SmallMap;

use super::message::{BucketShare, LoanGrant, NodeNumber};
use super::params::BucketParams;
use crate::lb::live_nodes::MonoTime;

/// The part of a loan's TTL for which the borrower uses it. The lender's clock may run 1 % faster.
const BORROWER_TTL_PERCENT: u32 = 99;

#[derive(Clone, Copy, Debug)]
struct Loan {
    share: BucketShare,
    expires_at: MonoTime,
}

/// The state of an account when a loan request was sent, which limits what the answer may bring.
#[derive(Clone, Copy, Debug)]
pub(super) struct AccountSnapshot {
    sent_at: MonoTime,
    /// The value of `inflow` at which the capacity that was free at `sent_at` is used up.
    inflow_max: f64,
}

#[derive(Debug)]
pub(super) struct Account {
    params: BucketParams,
    /// This node's fraction of the limit, before loans.
    home: f64,
    /// The home share, less `lent`, plus `borrowed`.
    share: BucketShare,
    /// The tokens that are missing from this node's share of the bucket, or the open leases.
    used: f64,
    /// The running total of free capacity that has been filled or given away.
    inflow: f64,
    now: MonoTime,
    next_expiry: MonoTime,
    lent: SmallMap<NodeNumber, Loan>,
    borrowed: SmallMap<NodeNumber, Loan>,
}

impl Account {
    pub(super) fn new(params: BucketParams, home: f64, used: f64, now: MonoTime) -> Self {
        Self {
            params,
            home,
            share: BucketShare::even(home),
            used,
            inflow: 0.0,
            now,
            next_expiry: MonoTime::MAX,
            lent: SmallMap::new(),
            borrowed: SmallMap::new(),
        }
    }

    pub(super) const fn params(&self) -> &BucketParams {
        &self.params
    }

    pub(super) const fn now(&self) -> MonoTime {
        self.now
    }

    pub(super) const fn home(&self) -> f64 {
        self.home
    }

    pub(super) const fn share(&self) -> BucketShare {
        self.share
    }

    pub(super) const fn used(&self) -> f64 {
        self.used
    }

    pub(super) fn capacity(&self) -> f64 {
        self.share.size * self.params.size
    }

    pub(super) fn level(&self) -> f64 {
        self.capacity() - self.used
    }

    pub(super) fn borrowed_from(&self, lender: NodeNumber) -> BucketShare {
        self.borrowed
            .get(&lender)
            .map_or(BucketShare::ZERO, |loan| loan.share)
    }

    pub(super) fn is_borrowing(&self) -> bool {
        !self.borrowed.is_empty()
    }

    pub(super) fn has_loans(&self) -> bool {
        self.is_borrowing() || !self.lent.is_empty()
    }

    /// The borrowers whose loan has expired. A loan for leases outlasts its TTL, since the leases
    /// may still be open.
    pub(super) fn overdue_borrowers(&self) -> impl Iterator<Item = NodeNumber> {
        self.lent
            .iter()
            .filter(|(_, loan)| loan.expires_at <= self.now)
            .map(|(borrower, _)| *borrower)
    }

    /// Refills the bucket and ends loans up to `now`. No timer is involved, so a paused process
    /// wakes up without loans.
    pub(super) fn advance(&mut self, now: MonoTime) {
        while self.next_expiry <= now {
            let expiry = self.next_expiry;
            self.refill(expiry);

            self.borrowed.retain(|_, loan| loan.expires_at > expiry);
            // A loan for leases stays with the lender's account until it is taken back.
            if self.params.is_rate() {
                self.lent.retain(|_, loan| loan.expires_at > expiry);
            }
            self.rebalance();
        }

        self.refill(now);
    }

    pub(super) fn spend(&mut self, tokens: f64) {
        self.used += tokens;
    }

    /// Adds tokens as far as they fit, or ends leases.
    pub(super) fn credit(&mut self, tokens: f64) {
        let tokens = tokens.min(self.used);
        self.used -= tokens;
        self.inflow += tokens;
    }

    /// Removes up to `tokens` for a peer, and returns how many it removed.
    pub(super) fn withdraw(&mut self, tokens: f64) -> f64 {
        let tokens = if self.params.is_rate() {
            tokens.min(self.level()).max(0.0)
        } else {
            0.0
        };
        self.used += tokens;
        tokens
    }

    /// Changes the home share. Gained capacity is as full as the bucket is, as it is for a cold
    /// key.
    pub(super) fn set_home(&mut self, home: f64) {
        let old_capacity = self.capacity();
        let is_first_share = self.home <= 0.0 && !self.has_loans();
        let fill_ratio = if is_first_share {
            1.0
        } else {
            self.fill_ratio()
        };

        self.home = home;
        self.rebalance();

        let gained_capacity = self.capacity() - old_capacity;
        self.fill_gained_capacity(old_capacity, gained_capacity * fill_ratio);
    }

    /// Reduces a borrowed loan to `desired`, as far as open leases allow. Returns the tokens that
    /// go back to the lender. Up to `reserve` tokens stay here, if they fit.
    pub(super) fn give_back(
        &mut self,
        lender: NodeNumber,
        desired: BucketShare,
        reserve: f64,
    ) -> f64 {
        let excess = self
            .borrowed_from(lender)
            .excess_over(desired)
            .min(self.unoccupied_share());
        let tokens = excess.size * self.params.size * self.fill_ratio();

        let Some(loan) = self.borrowed.get_mut(&lender) else {
            return 0.0;
        };
        loan.share = loan.share.excess_over(excess);

        let spare_tokens = self.level() - reserve;
        let tokens = self.withdraw(tokens.min(spare_tokens));
        self.inflow -= tokens; // their capacity was never free

        let displaced = self.rebalance();
        tokens + displaced
    }

    /// Reclaims a loan, except for `retained` and the share that covers the borrower's `debt` in
    /// leases. `tokens` are the tokens that the borrower has returned with it.
    pub(super) fn take_back(
        &mut self,
        borrower: NodeNumber,
        retained: BucketShare,
        debt: f64,
        tokens: f64,
    ) {
        let old_capacity = self.capacity();
        let Some(loan) = self.lent.get_mut(&borrower) else {
            return;
        };

        let debt_share = if self.params.is_rate() {
            0.0
        } else {
            debt / self.params.size
        };
        let size = retained.size + debt_share;
        loan.share = loan.share.min(BucketShare { size, ..retained });

        self.rebalance();
        self.fill_gained_capacity(old_capacity, tokens);
    }

    /// Renews a loan and raises it towards `desired`, out of the home share that exceeds
    /// `reserved`. Returns the loan, and the tokens for which no capacity is left here.
    pub(super) fn lend(
        &mut self,
        borrower: NodeNumber,
        desired: BucketShare,
        reserved: BucketShare,
    ) -> (BucketShare, f64) {
        let home = BucketShare::even(self.home);
        let lent = total_share(&self.lent);
        let old_share = self
            .lent
            .get(&borrower)
            .map_or(BucketShare::ZERO, |loan| loan.share);
        let unlent_home = home.excess_over(lent);
        let unreserved = self.share.excess_over(reserved);
        let available = unlent_home.min(unreserved).min(self.unoccupied_share());

        let increase = desired.excess_over(old_share).min(available);
        let share = old_share + increase;
        let expires_at = self.now + self.params.loan_ttl();
        let loan = Loan { share, expires_at };
        self.lent.insert(borrower, loan);
        let displaced = self.rebalance();

        // After the home share has shrunk, less is renewed. The whole loan stays reserved until the
        // borrower confirms that.
        let overdrawn = lent.excess_over(home);
        (share.excess_over(overdrawn), displaced)
    }

    pub(super) fn snapshot(&self) -> AccountSnapshot {
        AccountSnapshot {
            sent_at: self.now,
            inflow_max: self.inflow + self.used,
        }
    }

    /// Applies a lender's answer.
    pub(super) fn borrow(
        &mut self,
        lender: NodeNumber,
        grant: &LoanGrant,
        snapshot: AccountSnapshot,
    ) {
        // The peer may also be a borrower from this node, whose loan expired before the request.
        let loan_to_peer = self.lent.get(&lender);
        if loan_to_peer.is_some_and(|loan| loan.expires_at <= snapshot.sent_at) {
            let retained = BucketShare::ZERO;
            let returned_tokens = 0.0;
            self.take_back(lender, retained, grant.position.debt(), returned_tokens);
        }

        // The lender's TTL began later than this one, so the loan ends here first.
        let ttl = self.params.loan_ttl() * BORROWER_TTL_PERCENT / 100;
        let expires_at = snapshot.sent_at + ttl;

        let old_capacity = self.capacity();
        if expires_at > self.now {
            let loan = Loan {
                share: grant.loan,
                expires_at,
            };
            self.borrowed.insert(lender, loan);
            self.rebalance();
        }

        let surplus = self.fill_gained_capacity(old_capacity, grant.tokens);
        if self.params.is_rate() {
            // The lender's bucket refilled while these tokens were in flight, so they need capacity
            // that was free all that time.
            let free_capacity = snapshot.inflow_max - self.inflow;
            self.credit(surplus.min(free_capacity).max(0.0));
        }
    }

    fn refill(&mut self, now: MonoTime) {
        let elapsed = now.saturating_sub(self.now).as_secs_f64();
        self.credit(elapsed * self.params.rate * self.share.rate);
        self.now = self.now.max(now);
    }

    /// Puts tokens into the capacity that was gained since the bucket had `old_capacity`. Returns
    /// the tokens that do not fit.
    fn fill_gained_capacity(&mut self, old_capacity: f64, tokens: f64) -> f64 {
        let gain = if self.params.is_rate() {
            (self.capacity() - old_capacity).min(self.used)
        } else {
            0.0
        };

        let fitting = tokens.min(gain).max(0.0);
        self.used -= fitting;
        tokens - fitting
    }

    fn fill_ratio(&self) -> f64 {
        if self.level() > 0.0 {
            self.level() / self.capacity()
        } else {
            0.0
        }
    }

    /// The largest share that can be given away without leaving an open lease uncovered.
    fn unoccupied_share(&self) -> BucketShare {
        let fraction = if self.params.is_rate() {
            1.0
        } else {
            self.level().max(0.0) / self.params.size
        };
        BucketShare::even(fraction)
    }

    /// Recomputes this node's share. Gained capacity is empty. Returns the tokens that no longer
    /// fit.
    fn rebalance(&mut self) -> f64 {
        let old_capacity = self.capacity();
        self.lent.retain(|_, loan| !loan.share.is_zero());
        self.borrowed.retain(|_, loan| !loan.share.is_zero());
        self.next_expiry = first_expiry(&self.borrowed);

        let home = BucketShare::even(self.home);
        self.share = home - total_share(&self.lent) + total_share(&self.borrowed);

        if !self.params.is_rate() {
            return 0.0;
        }

        // Only a rate's loans end by themselves at the lender.
        self.next_expiry = self.next_expiry.min(first_expiry(&self.lent));
        // A home share that has shrunk below the loans would make the share negative.
        self.share = self.share.excess_over(BucketShare::ZERO);

        // Lost capacity comes out of the free capacity first, and only then displaces tokens.
        let unclamped_used = self.used + (self.capacity() - old_capacity);
        let used = unclamped_used.max(0.0);
        let lost_free_capacity = (self.used - used).max(0.0);
        self.inflow += lost_free_capacity;
        self.used = used;

        // A negative use is the tokens that exceed the new capacity.
        (-unclamped_used).max(0.0)
    }
}

fn first_expiry(loans: &SmallMap<NodeNumber, Loan>) -> MonoTime {
    loans
        .values()
        .map(|loan| loan.expires_at)
        .min()
        .unwrap_or(MonoTime::MAX)
}

fn total_share(loans: &SmallMap<NodeNumber, Loan>) -> BucketShare {
    loans
        .values()
        .fold(BucketShare::ZERO, |sum, loan| sum + loan.share)
}
