//! Rate and concurrency limits for the whole fleet. [`escrow`] has the protocol, and [`service`] runs it.

mod escrow;
mod limited;
mod rate;
mod registrar;
pub(super) mod rules;
mod service;
#[cfg(test)]
#[cfg(feature = "testing")]
mod tests;

use std::{
    borrow::Cow,
    fmt,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use siphasher::sip128::SipHasher13;
use tokio::time::timeout;

pub use self::{
    escrow::buckets::LimitStats,
    limited::Limited,
    rate::{Concurrency, Decision, LimitMode, Rate},
    rules::{LimitRule, LimitRules},
};
use self::{
    escrow::message::KEY_LEN_MAX,
    rate::Allowance,
    service::{LimitService, LimitState},
};
use crate::{Cluster, Error};

/// Rate and concurrency limits that hold over all nodes together, decided from memory.
///
/// Each of the n nodes that attach `Limits` owns 1/n of every limit; other members own nothing. A key that leaves a quarter
/// of that share, and one request, unused causes no traffic. For a key that runs lower, the node borrows from its peers.
///
/// A key and a limit together name a bucket. One key can thus have 10 a second and 100 a minute, and a changed limit
/// starts with a full bucket.
///
/// A cheap handle; the node gives up its share when the last clone and the last lease are dropped.
///
/// # Examples
/// ```
/// use phalanx::lb::{Concurrency, Decision, Limits, Rate};
/// # fn example(cluster: &phalanx::Cluster) -> Result<(), phalanx::Error> {
/// let limits = Limits::attach(cluster)?;
/// match limits.check("192.0.2.7", Rate::per_second(100).burst(50)) {
///     Decision::Allowed { remaining } => println!("200, and {remaining} more"),
///     Decision::Denied { retry_after } => println!("429 for {retry_after:?}"),
/// }
/// let download = limits.acquire("192.0.2.7", Concurrency::new(1));
/// assert!(download.is_some() && limits.acquire("192.0.2.7", Concurrency::new(1)).is_none());
/// # Ok(())
/// # }
/// # example(&phalanx::Cluster::new(phalanx::Config::default())?)?;
/// # Ok::<(), phalanx::Error>(())
/// ```
///
/// # Bounds
/// In any time t the fleet allows at most `burst + rate × t`, or `max` open leases, whatever messages are lost or late.
///
/// | | [fair](LimitMode::Fair), the default | [strict](LimitMode::Strict) |
/// |---|---|---|
/// | A partition | once the others are declared dead, the bound holds for each side | the bound holds for all sides together |
/// | A dead node's share and leases | are free once it is declared dead | are free once it restarts or is [forgotten](Cluster::forget) |
/// | A node that starts | has its share at once, and is a side of its own until it has met its peers | borrows until two seconds after it is synced: see [`wait_ready`](Self::wait_ready) |
/// | A share of less than four requests, or one lease | each node may be one request ahead, so a first request passes | is never exceeded, so a first request may need [`check_within`](Self::check_within) |
/// | Over 1.5 million keys in use at a node | the least used keys are forgotten | new keys are denied |
///
/// Buckets and loans are not stored. A share that changes its owner, as in a restart, may therefore add its part of the
/// burst, and of the rate for the term of a loan (1 to 10 s), once. Strict rates whose burst is at most a second's worth
/// add nothing. Strict leases add that share only if its new owner cannot reach the nodes that have them open.
///
/// Two cases are outside the strict bound. A node that starts behind a partition and finds no peer that knows the others is
/// a fleet of its own. And the share of a node that leaves just as a partition begins can be used twice if nodes then join.
///
/// A node borrows for 16,384 keys at a time, or 131,072 / n in a fleet of over 8. Further keys are held to its own share.
/// A fast limit is used in full if its burst has room for about six requests for each node.
#[derive(Clone)]
pub struct Limits(Arc<LimitService>);

impl fmt::Debug for Limits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Limits").field(&self.stats()).finish()
    }
}

impl Limits {
    /// Makes this node an owner of a share of every limit.
    ///
    /// # Errors
    /// [`Error::TableAttached`] if the cluster has one; [`Error::NoThread`].
    pub fn attach(cluster: &Cluster) -> Result<Self, Error> {
        Ok(Self(Arc::new(LimitService::attach(cluster.driver())?)))
    }

    /// Decides one request. A sudden burst beyond this node's share is denied until the peers have answered.
    pub fn check(&self, key: impl AsRef<str>, rate: Rate) -> Decision {
        self.decide(key.as_ref(), rate.0, 1)
    }

    /// Decides a request that takes `cost` tokens. A cost of 0 is always allowed, and shows how many remain.
    pub fn check_cost(&self, key: impl AsRef<str>, rate: Rate, cost: u64) -> Decision {
        self.decide(key.as_ref(), rate.0, cost)
    }

    /// Decides a request, and waits up to `wait` for tokens that peers may have. It does not wait for the bucket to refill.
    ///
    /// # Panics
    /// Outside a tokio runtime with timers.
    pub async fn check_within(
        &self,
        key: impl AsRef<str>,
        rate: Rate,
        cost: u64,
        wait: Duration,
    ) -> Decision {
        self.decide_within(key.as_ref(), rate.0, cost, wait).await
    }

    /// Puts back the tokens of a request that was allowed but not served, as far as they fit in this node's share.
    pub fn refund(&self, key: impl AsRef<str>, rate: Rate, cost: u64) {
        let state = self.state();
        state.buckets.refund(self.fingerprint(key.as_ref(), rate.0), rate.0, cost, state.now());
    }

    /// Opens a lease, unless too many are open or this node's share is in use.
    #[must_use = "the lease ends when it is dropped"]
    pub fn acquire(&self, key: impl AsRef<str>, limit: Concurrency) -> Option<LimitLease> {
        let key = key.as_ref();
        self.decide(key, limit.0, 1).is_allowed().then(|| self.lease(key, limit))
    }

    /// Opens a lease, and waits up to `wait` for a share that peers may have. It does not wait for leases to end.
    ///
    /// # Panics
    /// Outside a tokio runtime with timers.
    #[must_use = "the lease ends when it is dropped"]
    pub async fn acquire_within(
        &self,
        key: impl AsRef<str>,
        limit: Concurrency,
        wait: Duration,
    ) -> Option<LimitLease> {
        let key = key.as_ref();
        self.decide_within(key, limit.0, 1, wait).await.is_allowed().then(|| self.lease(key, limit))
    }

    /// Whether this node has its share of strict limits. Until then, and once it stops, it allows only what it can borrow.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        *self.state().is_ready.borrow()
    }

    /// Waits up to `limit` until the node [is ready](Self::is_ready), and returns whether it is.
    ///
    /// # Panics
    /// Outside a tokio runtime with timers.
    pub async fn wait_ready(&self, limit: Duration) -> bool {
        timeout(limit, self.state().is_ready.subscribe().wait_for(|is_ready| *is_ready)).await.is_ok()
    }

    /// The counts of this node.
    #[must_use]
    pub fn stats(&self) -> LimitStats {
        LimitStats { messages: self.state().messages.load(Relaxed), ..self.state().buckets.stats() }
    }

    /// The keys that the fleet has denied in the last five seconds, the most denied first: up to 100, out of each node's
    /// top 32. The list is about a second late. Any member can ask, with or without `Limits`.
    #[must_use]
    pub fn limited(cluster: &Cluster) -> Vec<Limited> {
        limited::gather(cluster)
    }

    fn state(&self) -> &LimitState {
        &self.0.state
    }

    fn decide(&self, key: &str, limit: Allowance, cost: u64) -> Decision {
        let state = self.state();
        let decision = state.buckets.request(&shortened(key), limit, cost, false, state.now());
        decision.expect("a request that may not wait is decided")
    }

    async fn decide_within(&self, key: &str, limit: Allowance, cost: u64, wait: Duration) -> Decision {
        let state = self.state();
        let (mut progress, begun) = (state.progress.notified(), state.now());
        if let Some(decision) = state.buckets.request(&shortened(key), limit, cost, !wait.is_zero(), begun) {
            return decision;
        }
        let waiter = Waiter { state, fingerprint: self.fingerprint(key, limit), cost };
        let end = begun.saturating_add(wait);
        loop {
            _ = timeout(end.saturating_sub(state.now()), progress).await;
            progress = state.progress.notified();
            let now = state.now();
            if let Some(decision) = state.buckets.resume(waiter.fingerprint, cost, now < end, now) {
                std::mem::forget(waiter);
                return decision;
            }
        }
    }

    fn fingerprint(&self, key: &str, limit: Allowance) -> u64 {
        self.state().buckets.fingerprint(&shortened(key), limit)
    }

    fn lease(&self, key: &str, limit: Concurrency) -> LimitLease {
        LimitLease { limits: self.clone(), fingerprint: self.fingerprint(key, limit.0), limit }
    }
}

/// Replaces the end of a long key with its hash, since clients choose keys.
fn shortened(key: &str) -> Cow<'_, str> {
    if key.len() <= KEY_LEN_MAX {
        return key.into();
    }
    format!("{key:.100}…{:032x}", SipHasher13::new().hash(key.as_bytes()).as_u128()).into()
}

/// Withdraws a waiting request if its future is dropped.
struct Waiter<'a> {
    state: &'a LimitState,
    fingerprint: u64,
    cost: u64,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.state.buckets.abandon(self.fingerprint, self.cost, self.state.now());
    }
}

/// One place in a [`Concurrency`] limit, held until it is dropped.
#[must_use = "the lease ends when it is dropped"]
pub struct LimitLease {
    limits: Limits,
    fingerprint: u64,
    limit: Concurrency,
}

impl fmt::Debug for LimitLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LimitLease").field("limit", &self.limit).finish_non_exhaustive()
    }
}

impl Drop for LimitLease {
    fn drop(&mut self) {
        let state = self.limits.state();
        state.buckets.refund(self.fingerprint, self.limit.0, 1, state.now());
    }
}
