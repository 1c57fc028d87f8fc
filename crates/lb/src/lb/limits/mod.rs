//! Rate and concurrency limits that hold for the whole fleet.

// `keeper` and `escrow` implement the protocols, and `service` runs them. In the *escrow*, each
// node owns a share of every limit, and borrows more from its peers.
//
// Tests in `tests/api/tables/limits` check the bounds that `Limits` states:
//
// - A small limit: `requests_that_wait_get_exactly_the_burst_wherever_they_arrive`.
// - A large limit, of whose remainder each of n nodes allows 1/4n without waiting:
//   `checks_that_do_not_wait_exceed_a_fair_limit_by_a_quarter_of_its_burst_at_most`.
// - A late answer:
//   `a_request_that_cannot_wait_passes_and_is_repaid_if_fair_and_passes_at_its_retry_if_strict`.
// - A dead keeper or deputy: `each_crash_halves_what_is_left_until_the_node_returns`.
// - A partition: `the_sides_of_a_partition_each_get_a_fair_limit_and_share_a_strict_one`.
// - The loss of both the keeper and the deputy:
//   `a_strict_key_that_has_lost_its_keeper_and_its_deputy_is_denied_until_they_are_forgotten`.

mod charge;
mod clock;
pub(super) mod escrow;
pub mod keeper;
#[cfg(feature = "tower")]
mod layer;
mod limited_keys;
mod params;
pub mod rate;
mod registry;
pub(super) mod rules;
mod service;
#[cfg(test)]
mod tests;

use std::sync::{Arc, atomic::Ordering::Relaxed};
use std::{fmt, time::Duration};

use phalanx_node::{Cluster, internals::ClusterInternals};
use phalanx_proto::Error;
use tokio::time::timeout;

use self::keeper::message::BucketName;
use self::keeper::store::{NO_ANSWER_DENIAL, PendingDecision};
#[cfg(feature = "tower")]
pub use self::layer::{LimitLayer, RateLimited};
use self::service::{LimitService, LimitState};
use self::{charge::shortened, rate::Allowance};
pub use self::{
    charge::{Charge, LimitUsage},
    escrow::buckets::LimitStats,
    limited_keys::Limited,
    rate::{Concurrency, Decision, LimitMode, Rate},
    rules::{LimitRule, LimitRules, client_key},
};
use super::live_nodes::MonoTime;

/// The longest wait for a keeper. It is long enough to give up on two nodes that do not answer.
const KEEPER_TIMEOUT: Duration = Duration::from_secs(2);
/// The part of [`Limits::usual_wait`] that allows for a busy host.
const BUSY_HOST_DELAY: Duration = Duration::from_millis(50);
const USUAL_WAIT_MAX: Duration = Duration::from_secs(1);
/// A lease takes one token.
const LEASE_COST: u64 = 1;

/// Rate and concurrency limits that hold over all nodes together.
///
/// Each key has a *keeper* among the nodes that attach `Limits`. The keeper has the key's bucket,
/// and copies it to a *deputy*. A request that [may wait](Self::check_within) for a round trip asks
/// the keeper, unless its limit is fair, large and far from used up. Any other request is decided
/// from this node's memory, and reported to the keeper afterwards. A restart, a join, a leave or a
/// failure neither refills nor charges a bucket.
///
/// A key and a limit together name a bucket. One key can thus have 10 a second and 100 a minute,
/// and a changed limit starts with a full bucket unless the charge
/// [keeps its use](Charge::keeping_use).
///
/// Clones are cheap. The node gives up its keys when the last clone and the last lease are dropped.
/// Keep one until [`Cluster::stop`] has returned, so that the node hands its buckets over.
///
/// # Examples
/// ```
/// use phalanx::lb::limits::{Concurrency, Decision, Limits, Rate};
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
/// One central bucket allows at most `burst + rate × t` in any time t. The fleet differs from it as
/// follows.
///
/// | | [fair](LimitMode::Fair), the default | [strict](LimitMode::Strict) |
/// |---|---|---|
/// | Requests that wait for the keeper | exact, unless the burst is at least 20 or the rate at least 4 a second for each node; then at most a quarter of the burst more | exact |
/// | The answer does not come in time | decided as if it had not waited | denied; its token serves a retry at this node |
/// | Requests that do not wait | each node may allow what it last heard was left; the bucket then repays the debt | each of n nodes has 1/n of the limit, and borrows more; a share of less than one request denies a first request |
/// | A partition | each side allows the limit | the keeper and the deputy each have half of what was left |
/// | The keeper or the deputy is dead | no change | half of what was left and of the refill, until the node returns, is [forgotten](Cluster::forget) or is replaced |
/// | The keeper and the deputy are lost together | the bucket continues from what other nodes last heard | denied until they return, are forgotten or are replaced; afterwards like fair |
/// | Over 1.5 million keys of one limit at a node | the least used keys are forgotten | new keys are denied |
///
/// Requests of the last two round trips before a keeper is lost or changes may be allowed a second
/// time. If some strict requests of one key wait and others do not, those that do not wait may
/// exceed the limit by their node's share. The bucket repays that later.
///
/// A node that starts alone behind a partition counts as a fleet of its own. So does a side of a
/// partition that grows as large as the whole fleet was. After a partition, a fair limit keeps the
/// higher count of the sides, and a strict one their sum. If the key's keeper died before the
/// partition, a strict limit also keeps only the higher count.
///
/// The bound on keys is 3 million for all limits of a node together. Buckets are not stored, so a
/// stop of all nodes refills them. The first node of a cluster denies strict requests until it is
/// synced, which takes 3 s. It does so after an upgrade too.
///
/// A dead node counts as replaced once the fleet has as many nodes as before, whatever their names.
/// If a fleet shrinks because nodes are killed, forget them, or some strict keys stay at half their
/// limit. A dead keeper changes nothing for a fair limit once a request has waited 0.4 s for it.
///
/// Where sites meet at a hub, the hub's nodes keep all keys if they serve limits. A hub of one node
/// has its deputies in the spokes. If the hub serves no limits, spokes that cannot reach each other
/// allow a fair limit each, and deny the strict keys that another spoke keeps.
///
/// Leases have no keeper. Each node owns 1/n of a concurrency limit and borrows more, for 16,384
/// keys at a time, or 131,072 / n in a fleet of over 8. If fair leases do not wait, each node may
/// exceed the limit by one. A dead node's fair leases end when it is declared dead, and its strict
/// ones when it returns, is forgotten or is replaced.
#[derive(Clone)]
pub struct Limits(Arc<LimitService>);

impl fmt::Debug for Limits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Limits").field(&self.stats()).finish()
    }
}

impl Limits {
    /// Makes this node a keeper of its part of the keys.
    ///
    /// The first call in a process calibrates a clock. That takes under a millisecond, or up to
    /// 200 ms on a busy host.
    ///
    /// # Errors
    /// [`Error::TableAttached`] if `Limits` are attached already; [`Error::NoThread`].
    pub fn attach(cluster: &Cluster) -> Result<Self, Error> {
        let service = LimitService::attach(cluster.driver())?;
        let limits = Self(Arc::new(service));

        #[cfg(feature = "metrics")]
        {
            let service = Arc::downgrade(&limits.0);
            cluster.driver().set_table_reporter("limits", move || {
                if let Some(limits) = service.upgrade().map(Self) {
                    super::limit_meter::report_keys(limits.node_id(), &limits.stats());
                }
            });
        }

        Ok(limits)
    }

    #[cfg(feature = "metrics")]
    pub(super) fn node_id(&self) -> &phalanx_proto::NodeId {
        &self.0.node_id
    }

    /// Decides one request from memory. [`check_within`](Self::check_within) has tighter
    /// [bounds](Self#bounds).
    pub fn check(&self, key: impl AsRef<str>, rate: Rate) -> Decision {
        self.check_cost(key, rate, 1)
    }

    /// Decides a request that takes `cost` tokens. A cost of 0 is always allowed, and shows how
    /// many remain.
    pub fn check_cost(&self, key: impl AsRef<str>, rate: Rate, cost: u64) -> Decision {
        let keeps_use = false;
        self.check_now(key.as_ref(), rate.0, keeps_use, cost)
    }

    /// Decides a request, and waits up to `wait` for the key's keeper, but never more than 2 s. It
    /// does not wait for the bucket to refill. [`usual_wait`](Self::usual_wait) is long enough.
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
        let key = key.as_ref();
        let keeps_use = false;
        let name = BucketName::new(key, rate.0, keeps_use);
        let deadline = self.state().now().saturating_add(wait);

        let pending = self.begin_request(key, &name, cost, wait);
        self.finish_request(pending, key, &name, cost, deadline)
            .await
    }

    /// Decides a request that must pass several limits, and waits up to `wait` for their keepers,
    /// all at the same time.
    ///
    /// Returns a decision for each charge. If any is a denial, the request is charged to none. Its
    /// tokens may have been missing from the other buckets for one round trip.
    ///
    /// # Panics
    /// Outside a tokio runtime with timers.
    pub async fn check_all(&self, charges: &[Charge], wait: Duration) -> Vec<Decision> {
        let now = self.state().now();

        // A denial that this node can predict needs no round trip and no refund.
        let mut decisions = self.preview_all(charges, now);
        if !decisions.iter().all(Decision::is_allowed) {
            self.count_denials(charges, &decisions, now);
            return decisions;
        }

        // Query every keeper before awaiting the first, so that the round trips overlap.
        let mut requests = Vec::with_capacity(charges.len());
        for charge in charges {
            requests.push(self.begin_request(&charge.key, &charge.name(), charge.cost, wait));
        }

        let deadline = now.saturating_add(wait);
        for (index, request) in requests.into_iter().enumerate() {
            let charge = &charges[index];
            let name = charge.name();
            decisions[index] = self
                .finish_request(request, &charge.key, &name, charge.cost, deadline)
                .await;
        }

        // A denied request must cost nothing, but the keepers that allowed it have charged it.
        if !decisions.iter().all(Decision::is_allowed) {
            self.refund_allowed(charges, &decisions);
        }

        decisions
    }

    /// Returns a wait that is long enough for the farthest keeper to answer: two round trips, plus
    /// 50 ms for a busy host. It is never more than a second.
    #[must_use]
    pub fn usual_wait(&self) -> Duration {
        let wait = 2 * self.round_trip() + BUSY_HOST_DELAY;
        wait.min(USUAL_WAIT_MAX)
    }

    /// The measured round trip to the farthest keeper that answers.
    #[must_use]
    pub fn round_trip(&self) -> Duration {
        Duration::from_micros(self.state().round_trip.load(Relaxed))
    }

    /// Charges a cost that is known only after the response, even above what is left. The key is
    /// then denied until its bucket has repaid that debt.
    #[expect(
        clippy::cast_precision_loss,
        reason = "counts above 2^53 need not be exact"
    )]
    pub fn spend(&self, charge: &Charge) {
        let state = self.state();
        let tokens = charge.cost as f64;
        state.store.draw(&charge.name(), tokens, state.now());
    }

    /// Puts back the tokens of a request that was allowed but not served.
    #[expect(
        clippy::cast_precision_loss,
        reason = "counts above 2^53 need not be exact"
    )]
    pub fn refund(&self, key: impl AsRef<str>, rate: Rate, cost: u64) {
        let state = self.state();
        let key = key.as_ref();

        let name = BucketName::new(key, rate.0, false);
        state.store.draw(&name, -(cost as f64), state.now());

        if rate.0.mode == LimitMode::Strict {
            let fingerprint = self.fingerprint(key, rate.0);
            state.escrow.refund(fingerprint, rate.0, cost, state.now());
        }
    }

    /// Asks the keeper of a charge's bucket for its state. Any member can ask, with or without
    /// `Limits`.
    ///
    /// # Errors
    /// [`Error::NoKeeper`]; [`Error::Direct`] if the keeper does not answer within 5 s.
    pub async fn usage(cluster: &Cluster, charge: &Charge) -> Result<LimitUsage, Error> {
        let resets = false;
        charge::inspect(cluster, charge, resets).await
    }

    /// Refills a charge's bucket at all nodes, and returns its previous state. This does not refill
    /// the nodes' shares, from which strict requests that do not wait are served.
    ///
    /// # Errors
    /// The errors of [`usage`](Self::usage); [`Error::Forbidden`] if this node may not write limit
    /// rules.
    pub async fn reset(cluster: &Cluster, charge: &Charge) -> Result<LimitUsage, Error> {
        cluster.check_grant(&rules::TYPE)?;

        let resets = true;
        charge::inspect(cluster, charge, resets).await
    }

    /// Opens a lease, unless too many are open or this node's share is in use.
    #[must_use = "the lease ends when it is dropped"]
    pub fn acquire(&self, key: impl AsRef<str>, limit: Concurrency) -> Option<LimitLease> {
        let key = key.as_ref();
        let decision = self.decide_in_escrow(key, limit.0, LEASE_COST);
        if !decision.is_allowed() {
            return None;
        }

        Some(self.new_lease(key, limit))
    }

    /// Opens a lease, and waits up to `wait` to borrow a share from the peers. It does not wait for
    /// leases to end.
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
        let decision = self
            .decide_in_escrow_within(key, limit.0, LEASE_COST, wait)
            .await;
        if !decision.is_allowed() {
            return None;
        }

        Some(self.new_lease(key, limit))
    }

    /// Whether this node keeps its part of the keys, and has its share of strict limits. Until
    /// then, and once it stops, strict leases and strict requests that do not wait get only what it
    /// can borrow.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        *self.state().is_ready.borrow()
    }

    /// Waits up to `wait` until the node [is ready](Self::is_ready), and returns whether it is.
    ///
    /// # Panics
    /// Outside a tokio runtime with timers.
    pub async fn wait_ready(&self, wait: Duration) -> bool {
        let mut readiness = self.state().is_ready.subscribe();
        let until_ready = readiness.wait_for(|is_ready| *is_ready);
        timeout(wait, until_ready).await.is_ok()
    }

    /// Returns this node's statistics.
    #[must_use]
    pub fn stats(&self) -> LimitStats {
        let state = self.state();
        let mut counts = state.escrow.stats();
        counts.messages = state.messages.load(Relaxed);
        counts.unanswered = state.unanswered.load(Relaxed);
        state.store.add_stats_to(&mut counts);
        counts
    }

    /// The keys that the fleet has denied in the last five seconds, the most denied first: up to
    /// 100, out of each node's top 32. The list is about a second late. Any member can ask, with or
    /// without `Limits`.
    #[must_use]
    pub fn limited(cluster: &Cluster) -> Vec<Limited> {
        limited_keys::gather(cluster)
    }

    fn state(&self) -> &LimitState {
        &self.0.state
    }

    fn preview_all(&self, charges: &[Charge], now: MonoTime) -> Vec<Decision> {
        let store = &self.state().store;
        charges
            .iter()
            .map(|charge| store.preview(&charge.name(), charge.cost, now))
            .collect()
    }

    fn count_denials(&self, charges: &[Charge], decisions: &[Decision], now: MonoTime) {
        let store = &self.state().store;
        for (charge, decision) in charges.iter().zip(decisions) {
            if !decision.is_allowed() {
                _ = store.count(&charge.key, &charge.name(), charge.cost, *decision, now);
            }
        }
    }

    fn refund_allowed(&self, charges: &[Charge], decisions: &[Decision]) {
        for (charge, decision) in charges.iter().zip(decisions) {
            if decision.is_allowed() {
                self.refund(&charge.key, charge.rate, charge.cost);
            }
        }
    }

    /// Decides a request that may not wait. A strict one draws on this node's share in the escrow.
    fn check_now(&self, key: &str, limit: Allowance, keeps_use: bool, cost: u64) -> Decision {
        if limit.mode == LimitMode::Strict {
            return self.check_by_escrow(key, limit, keeps_use, cost);
        }

        let state = self.state();
        let name = BucketName::new(key, limit, keeps_use);
        state.store.decide(key, &name, cost, state.clock.seconds())
    }

    #[inline(never)] // keeps the path of fair limits short
    fn check_by_escrow(&self, key: &str, limit: Allowance, keeps_use: bool, cost: u64) -> Decision {
        let name = BucketName::new(key, limit, keeps_use);
        if let Some(denial) = self.deny_by_local_copy(key, &name, cost) {
            return denial;
        }

        let decision = self.decide_in_escrow(key, limit, cost);
        self.report_to_keeper(&name, cost, decision)
    }

    /// Starts a request that may wait.
    fn begin_request(
        &self,
        key: &str,
        name: &BucketName,
        cost: u64,
        wait: Duration,
    ) -> PendingDecision {
        if wait.is_zero() {
            let decision = self.check_now(key, name.limit, name.keeps_use, cost);
            return PendingDecision::Decided(decision);
        }

        let state = self.state();
        state.store.request(key, name, cost, wait, state.now())
    }

    /// Waits until `deadline` for the decision of a request that `begin_request` has started.
    async fn finish_request(
        &self,
        pending: PendingDecision,
        key: &str,
        name: &BucketName,
        cost: u64,
        deadline: Duration,
    ) -> Decision {
        let state = self.state();
        let mut answer = match pending {
            PendingDecision::Decided(decision) => return decision,
            PendingDecision::Waiting(answer) => answer,
        };

        let wait = deadline.saturating_sub(state.now()).min(KEEPER_TIMEOUT);
        let result = timeout(wait, &mut answer).await;
        answer.close(); // an answer after this is refunded
        let received = match result {
            Ok(Ok(decision)) => Some(decision),
            // The answer may have arrived between the timeout and `close`.
            _ => answer.try_recv().ok(),
        };

        // Without an answer, a strict request is denied, and a fair one is decided locally.
        let needs_answer = name.limit.mode == LimitMode::Strict && cost > 0;
        let decision = match received {
            Some(decision) => decision,
            None if needs_answer => {
                state.unanswered.fetch_add(1, Relaxed);
                NO_ANSWER_DENIAL
            }
            None => return state.store.decide(key, name, cost, state.clock.seconds()),
        };
        state.store.count(key, name, cost, decision, state.now())
    }

    /// Denies a request, and counts the denial, if this node's copy of the bucket has too few
    /// tokens.
    fn deny_by_local_copy(&self, key: &str, name: &BucketName, cost: u64) -> Option<Decision> {
        let store = &self.state().store;
        let now = self.state().now();
        let decision = store.preview(name, cost, now);
        if decision.is_allowed() {
            return None;
        }

        Some(store.count(key, name, cost, decision, now))
    }

    /// Reports a request that the escrow has allowed to its keeper, which knows better how many
    /// tokens remain.
    #[expect(
        clippy::cast_precision_loss,
        reason = "counts above 2^53 need not be exact"
    )]
    fn report_to_keeper(&self, name: &BucketName, cost: u64, decision: Decision) -> Decision {
        if !decision.is_allowed() {
            return decision;
        }

        let store = &self.state().store;
        let now = self.state().now();
        store.draw(name, cost as f64, now);

        // A preview that costs nothing shows how many tokens remain.
        let cost = 0;
        store.preview(name, cost, now)
    }

    fn decide_in_escrow(&self, key: &str, limit: Allowance, cost: u64) -> Decision {
        let state = self.state();
        let key = shortened(key);
        let may_wait = false;
        let decision = state
            .escrow
            .request(&key, limit, cost, may_wait, state.now());
        decision.expect("a request that may not wait is decided")
    }

    async fn decide_in_escrow_within(
        &self,
        key: &str,
        limit: Allowance,
        cost: u64,
        wait: Duration,
    ) -> Decision {
        let state = self.state();
        let mut progress = state.progress.notified();
        let started_at = state.now();

        let may_wait = !wait.is_zero();
        let escrow = &state.escrow;
        let decision = escrow.request(&shortened(key), limit, cost, may_wait, started_at);
        if let Some(decision) = decision {
            return decision;
        }

        let waiter = Waiter {
            state,
            fingerprint: self.fingerprint(key, limit),
            cost,
        };
        let deadline = started_at.saturating_add(wait);
        loop {
            let time_left = deadline.saturating_sub(state.now());
            _ = timeout(time_left, progress).await;
            progress = state.progress.notified();

            let now = state.now();
            let may_wait = now < deadline;
            let decision = state.escrow.resume(waiter.fingerprint, cost, may_wait, now);
            if let Some(decision) = decision {
                std::mem::forget(waiter); // `resume` has withdrawn the request
                return decision;
            }
        }
    }

    fn fingerprint(&self, key: &str, limit: Allowance) -> u64 {
        self.state().escrow.fingerprint(&shortened(key), limit)
    }

    fn new_lease(&self, key: &str, limit: Concurrency) -> LimitLease {
        LimitLease {
            limits: self.clone(),
            fingerprint: self.fingerprint(key, limit.0),
            limit,
        }
    }
}

/// Withdraws a waiting request if its future is dropped.
struct Waiter<'a> {
    state: &'a LimitState,
    fingerprint: u64,
    cost: u64,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let now = self.state.now();
        self.state.escrow.abandon(self.fingerprint, self.cost, now);
    }
}

/// One permit of a [`Concurrency`] limit, held until it is dropped.
#[must_use = "the lease ends when it is dropped"]
pub struct LimitLease {
    limits: Limits,
    fingerprint: u64,
    limit: Concurrency,
}

impl fmt::Debug for LimitLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LimitLease")
            .field("limit", &self.limit)
            .finish_non_exhaustive()
    }
}

impl Drop for LimitLease {
    fn drop(&mut self) {
        let state = self.limits.state();
        let now = state.now();
        state
            .escrow
            .refund(self.fingerprint, self.limit.0, LEASE_COST, now);
    }
}
