//! A node's buckets, in shards that the threads of requests lock briefly.
//!
//! A key is *cold* while the node's *home share* (its 1/n of the limit) is enough, and *hot* while
//! it has leases, runs low or is being denied. A cold table counts use in tokens of the fleet's
//! bucket, and a hot key's account in tokens of this node's share: local use = cold use × home
//! share.
//!
//! A shard is locked before the timers, and never with another shard.

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};

use phalanx_node::util::sync::lock;
use serde::Serialize;
use siphasher::sip::SipHasher13;

use super::message::{LoanGrant, LoanRequest, NodeNumber};
use super::params::{BucketParams, LOAN_TTL_MIN, allowed, covers, denied, is_low};
use super::{account::Account, cold::ColdKeys, hot::HotKey, shares::Allocation};
use crate::lb::limits::rate::{Allowance, Decision, PERIOD_MAX};
use crate::lb::live_nodes::MonoTime;

/// The maximum number of hot keys on up to [`SMALL_FLEET_NODES`] nodes. A larger fleet has fewer,
/// since each key stores every peer's level and demand.
pub(super) const HOT_KEYS_MAX: usize = 16_384;
const SMALL_FLEET_NODES: usize = 8;
/// The number of seconds in which the sweeps visit every shard once.
const SWEEP_CYCLE_SECONDS: usize = 32;

/// The counts of one node's [`Limits`](crate::lb::limits::Limits).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct LimitStats {
    /// Requests and leases that were allowed.
    pub allowed: u64,
    /// Requests and leases that were denied.
    pub denied: u64,
    /// Strict requests that were denied because an answer was missing: their keeper was late or
    /// lost, or a failure had halved their limit. Their keys may have been within it.
    pub unanswered: u64,
    /// Keys that are not being denied, and for which this node has a bucket: as their keeper, as
    /// their deputy, or for its own requests.
    pub cold_keys: u64,
    /// Keys that are being denied, borrow from peers, or have open leases.
    pub hot_keys: u64,
    /// Times that a key was evicted, refused, or kept from borrowing because there were too many.
    pub overflows: u64,
    /// Messages sent about keys: to keepers and deputies, and to ask peers for shares.
    pub messages: u64,
    /// Live nodes that share the limits, including this one.
    pub nodes: u64,
}

/// Uses a fingerprint as its own hash.
#[derive(Default)]
struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.try_into().map_or(0, u64::from_ne_bytes);
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

struct HotEntry {
    key: HotKey,
    /// The key's timer. A key whose leases concern no peer has none.
    deadline: Option<MonoTime>,
}

#[derive(Default)]
struct Shard {
    /// The latest time seen: threads read the clock before they get the lock.
    now: MonoTime,
    allocation: Arc<Allocation>,
    /// One table for each mode, since they overflow differently.
    cold: [ColdKeys; 2],
    hot: HashMap<u64, HotEntry, BuildHasherDefault<IdentityHasher>>,
    allowed: u64,
    denied: u64,
    overflows: u64,
}

pub(crate) struct Buckets {
    shards: Box<[Mutex<Shard>]>,
    /// Keyed with a secret, so that no client can choose a key that collides with another's.
    hasher: SipHasher13,
    timers: Mutex<BTreeSet<(MonoTime, u64)>>,
    timer_count: AtomicUsize,
    /// Called when the earliest timer becomes earlier.
    wake: Box<dyn Fn() + Send + Sync>,
}

/// The methods that requests call.
impl Buckets {
    /// Creates the buckets of a node that owns nothing yet. `shards` is a power of two.
    pub(crate) fn new(shards: usize, secret: [u64; 2], wake: Box<dyn Fn() + Send + Sync>) -> Self {
        let shards = std::iter::repeat_with(Mutex::default).take(shards);
        Self {
            shards: shards.collect(),
            hasher: SipHasher13::new_with_keys(secret[0], secret[1]),
            timers: Mutex::default(),
            timer_count: AtomicUsize::new(0),
            wake,
        }
    }

    /// The local identifier of the bucket of a key and a limit; never 0.
    pub(crate) fn fingerprint(&self, key: &str, limit: Allowance) -> u64 {
        let mut hasher = self.hasher;
        hasher.write_u64(limit.count);
        hasher.write_u64(limit.burst);
        let period_and_mode = limit.period_ms << 1 | limit.mode as u64;
        hasher.write_u64(period_and_mode);
        hasher.write(key.as_bytes());
        hasher.finish().max(1)
    }

    /// Decides a request. Returns `None` if the request should wait for a loan, which requires
    /// `may_wait`. The caller then resumes or abandons it.
    pub(crate) fn request(
        &self,
        key: &str,
        limit: Allowance,
        cost: u64,
        may_wait: bool,
        now: MonoTime,
    ) -> Option<Decision> {
        let fingerprint = self.fingerprint(key, limit);
        let params = BucketParams::new(limit);
        let shard = &mut *self.lock_shard(fingerprint, now);
        let has_capacity = self.has_capacity(&shard.allocation);

        if !shard.hot.contains_key(&fingerprint) {
            let decision = shard.decide_cold(fingerprint, &params, cost as f64, has_capacity);
            if let Some(decision) = decision {
                return Some(shard.count(decision, cost));
            }

            let account = shard.open_account(fingerprint, params);
            let local_use = account.used();
            shard.insert(fingerprint, key, account, local_use);
        }

        let decision = self.update_hot_key(shard, fingerprint, |entry| {
            // Waiting needs a timer, and the number of timers is limited.
            let may_wait = may_wait && (has_capacity || entry.deadline.is_some());
            entry.key.request(cost, may_wait)
        });
        let decision = decision.flatten()?;
        Some(shard.count(decision, cost))
    }

    /// Decides a request that has waited, or lets it keep waiting.
    pub(crate) fn resume(
        &self,
        fingerprint: u64,
        cost: u64,
        may_wait: bool,
        now: MonoTime,
    ) -> Option<Decision> {
        let shard = &mut *self.lock_shard(fingerprint, now);
        let resume = |entry: &mut HotEntry| entry.key.resume(cost, may_wait);
        let decision = self.update_hot_key(shard, fingerprint, resume);
        let decision = decision.flatten()?;
        Some(shard.count(decision, cost))
    }

    pub(crate) fn abandon(&self, fingerprint: u64, cost: u64, now: MonoTime) {
        let shard = &mut *self.lock_shard(fingerprint, now);
        self.update_hot_key(shard, fingerprint, |entry| entry.key.abandon(cost));
    }

    /// Puts tokens back, or ends leases.
    pub(crate) fn refund(&self, fingerprint: u64, limit: Allowance, cost: u64, now: MonoTime) {
        let shard = &mut *self.lock_shard(fingerprint, now);
        let home = shard.allocation.home(limit.mode);

        let refunded = self.update_hot_key(shard, fingerprint, |entry| entry.key.refund(cost));
        let is_cold = refunded.is_none();
        if is_cold && home > 0.0 {
            let params = BucketParams::new(limit);
            let now = shard.now.as_secs_f64();
            let cold = &mut shard.cold[limit.mode as usize];
            let cold_refund = cost as f64 / home;
            let cold_use = cold.used(fingerprint, &params, now) - cold_refund;
            cold.store(fingerprint, &params, cold_use, now);
        }
    }

    /// The keys that are being limited, with their denials.
    pub(crate) fn limited_keys(&self, now: MonoTime) -> Vec<(u64, Arc<str>, Allowance)> {
        let mut limited = Vec::new();
        for shard in &self.shards {
            if self.timer_count.load(Relaxed) == 0 {
                break;
            }

            let shard = lock(shard);
            let keys = shard.hot.values().map(|entry| &entry.key);
            for key in keys {
                let denials = key.denials(now);
                if denials > 0 {
                    let limit = key.account().params().limit;
                    limited.push((denials, Arc::clone(key.key()), limit));
                }
            }
        }
        limited
    }

    pub(crate) fn stats(&self) -> LimitStats {
        let mut stats = LimitStats::default();
        for shard in self.shards.iter().map(lock) {
            stats.allowed += shard.allowed;
            stats.denied += shard.denied;
            stats.hot_keys += shard.hot.len() as u64;
            let cold_overflows: u64 = shard.cold.iter().map(ColdKeys::overflows).sum();
            stats.overflows += shard.overflows + cold_overflows;
            stats.nodes = shard.allocation.live.len() as u64 + 1;
        }
        stats
    }

    fn lock_shard(&self, fingerprint: u64, now: MonoTime) -> MutexGuard<'_, Shard> {
        // The middle bits choose the shard, since a shard's tables use the lowest and the highest.
        let index = (fingerprint >> 32) as usize & (self.shards.len() - 1);
        let mut shard = lock(&self.shards[index]);
        shard.now = shard.now.max(now);
        shard
    }

    /// Whether another hot key can have a timer: see [`HOT_KEYS_MAX`].
    fn has_capacity(&self, allocation: &Allocation) -> bool {
        let nodes = (allocation.live.len() + 1).max(SMALL_FLEET_NODES);
        self.timer_count.load(Relaxed) * nodes < HOT_KEYS_MAX * SMALL_FLEET_NODES
    }

    /// Updates a hot key and sets its timer. Returns `None` if the key is not hot.
    fn update_hot_key<R>(
        &self,
        shard: &mut Shard,
        fingerprint: u64,
        update: impl FnOnce(&mut HotEntry) -> R,
    ) -> Option<R> {
        let entry = shard.hot.get_mut(&fingerprint)?;
        let now = shard.now;
        entry.key.advance(now);
        let result = update(entry);

        let next_round = entry.key.round_deadline();
        if self.needs_timer(entry, next_round, &shard.allocation, now) {
            let deadline = match next_round {
                Some(next_round) => next_round.max(now),
                None => entry.deadline.unwrap_or(now + LOAN_TTL_MIN),
            };
            self.set_timer(entry, fingerprint, deadline);
        } else if entry.key.account().used() <= 0.0 {
            shard.hot.remove(&fingerprint);
        }

        Some(result)
    }

    /// Whether a hot key should have a timer. A key of a concurrency limit gets its first timer
    /// only for a round or a denial, and only if there is capacity for it.
    #[inline]
    fn needs_timer(
        &self,
        entry: &HotEntry,
        next_round: Option<MonoTime>,
        allocation: &Allocation,
        now: MonoTime,
    ) -> bool {
        if entry.deadline.is_some() || entry.key.account().params().is_rate() {
            return true;
        }

        let has_work = next_round.is_some() || entry.key.denials(now) > 0;
        has_work && self.has_capacity(allocation)
    }

    /// Sets a key's timer, unless it has an earlier one.
    fn set_timer(&self, entry: &mut HotEntry, fingerprint: u64, deadline: MonoTime) {
        if let Some(old_deadline) = entry.deadline
            && old_deadline <= deadline
        {
            return;
        }

        let mut timers = lock(&self.timers);
        let is_first = timers.first().is_none_or(|(first, _)| deadline < *first);
        let old_deadline = entry.deadline.replace(deadline);
        if let Some(old_deadline) = old_deadline {
            timers.remove(&(old_deadline, fingerprint));
        }
        timers.insert((deadline, fingerprint));
        self.timer_count.store(timers.len(), Relaxed);
        drop(timers);

        if is_first {
            (self.wake)();
        }
    }

    fn clear_timer(&self, entry: &mut HotEntry, fingerprint: u64) {
        if let Some(deadline) = entry.deadline.take() {
            let mut timers = lock(&self.timers);
            timers.remove(&(deadline, fingerprint));
            self.timer_count.store(timers.len(), Relaxed);
        }
    }
}

/// The methods that the broker calls.
impl Buckets {
    pub(super) fn set_allocation(&self, allocation: &Arc<Allocation>, now: MonoTime) {
        for mut shard in self.shards.iter().map(lock) {
            shard.allocation = Arc::clone(allocation);
            shard.now = shard.now.max(now);

            let fingerprints: Vec<_> = shard.hot.keys().copied().collect();
            for fingerprint in fingerprints {
                self.update_hot_key(&mut shard, fingerprint, |entry| {
                    entry.key.set_allocation(allocation);
                });
            }
        }
    }

    pub(super) fn next_timer(&self) -> Option<(MonoTime, u64)> {
        lock(&self.timers).first().copied()
    }

    /// Runs a key's timer, and returns the peers for which it has a loan request.
    pub(super) fn tick(&self, fingerprint: u64, now: MonoTime) -> Vec<NodeNumber> {
        let shard = &mut *self.lock_shard(fingerprint, now);
        let Some(entry) = shard.hot.get_mut(&fingerprint) else {
            return Vec::new();
        };

        self.clear_timer(entry, fingerprint);
        entry.key.advance(shard.now);
        let (lenders, next_tick) = entry.key.tick(&shard.allocation);
        if let Some(next_tick) = next_tick {
            self.set_timer(entry, fingerprint, next_tick);
            return lenders;
        }

        // A key with open leases stays hot. The last lease removes it.
        let account = entry.key.account();
        let params = account.params();
        let used = account.used();
        if !params.is_rate() && used > 0.0 {
            return lenders;
        }

        // The key becomes cold. If its table is full, it stays hot and tries again later.
        let home = account.home();
        let owns_no_share = home <= 0.0;
        let cold = &mut shard.cold[params.limit.mode as usize];
        let mut may_remove = true;
        if !owns_no_share {
            let cold_use = used / home;
            may_remove = cold.store(fingerprint, params, cold_use, shard.now.as_secs_f64());
        }
        if may_remove {
            shard.hot.remove(&fingerprint);
        } else {
            self.set_timer(entry, fingerprint, shard.now + LOAN_TTL_MIN);
        }

        lenders
    }

    pub(super) fn loan_request(
        &self,
        fingerprint: u64,
        lender: NodeNumber,
        now: MonoTime,
    ) -> Option<LoanRequest> {
        let shard = &mut *self.lock_shard(fingerprint, now);
        let request = self.update_hot_key(shard, fingerprint, |entry| {
            entry.key.build_loan_request(lender)
        });
        request.flatten()
    }

    pub(super) fn grant(
        &self,
        borrower: NodeNumber,
        request: &LoanRequest,
        now: MonoTime,
    ) -> Option<LoanGrant> {
        let fingerprint = self.fingerprint(&request.key, request.limit);
        let shard = &mut *self.lock_shard(fingerprint, now);

        if !shard.hot.contains_key(&fingerprint) {
            if !self.has_capacity(&shard.allocation) {
                shard.overflows += 1;
                return None;
            }

            let account = shard.open_account(fingerprint, BucketParams::new(request.limit));
            let local_use = 0.0;
            shard.insert(fingerprint, &request.key, account, local_use);
        }

        let local_node = shard.allocation.local_node;
        self.update_hot_key(shard, fingerprint, |entry| {
            self.set_timer(entry, fingerprint, now);
            entry.key.grant(borrower, request, local_node)
        })
    }

    pub(super) fn on_answer(
        &self,
        fingerprint: u64,
        lender: NodeNumber,
        grant: Option<LoanGrant>,
        now: MonoTime,
    ) {
        let shard = &mut *self.lock_shard(fingerprint, now);
        self.update_hot_key(shard, fingerprint, |entry| {
            let is_round_over = entry.key.on_answer(lender, grant);
            if is_round_over {
                self.set_timer(entry, fingerprint, now);
            }
        });
    }

    /// Frees the full buckets of some shards. It is called once a second: see
    /// [`SWEEP_CYCLE_SECONDS`].
    pub(crate) fn sweep(&self, now: MonoTime) {
        let first_index = usize::try_from(now.as_secs()).unwrap_or(0) % SWEEP_CYCLE_SECONDS;
        let due_shards = self
            .shards
            .iter()
            .skip(first_index)
            .step_by(SWEEP_CYCLE_SECONDS);

        for shard in due_shards {
            let mut shard = lock(shard);
            for cold in &mut shard.cold {
                cold.sweep(now.as_secs_f64());
            }
            shard.hot.shrink_to_fit();
        }
    }
}

impl Shard {
    /// Decides from the home share alone. Returns `None` and changes nothing if the key should
    /// become hot.
    fn decide_cold(
        &mut self,
        fingerprint: u64,
        params: &BucketParams,
        cost: f64,
        has_capacity: bool,
    ) -> Option<Decision> {
        if !params.is_rate() {
            return None;
        }

        let home = self.allocation.home(params.limit.mode);
        let now = self.now.as_secs_f64();
        let cold = &mut self.cold[params.limit.mode as usize];
        let cold_use = cold.used(fingerprint, params, now);
        let level = (params.size - cold_use) * home;

        // If the nodes keep their buckets equally full, this one shows the fleet's use. Otherwise
        // only this node's own use is known.
        let are_levels_equal = params.equalises_levels(home, cost.max(1.0));
        let fleet_used = if are_levels_equal {
            cold_use
        } else {
            cold_use * home
        };
        let remaining = params.size - cost - fleet_used;
        if cost <= 0.0 {
            return Some(allowed(remaining));
        }

        let has_lenders = !self.allocation.live.is_empty();
        let is_insufficient = !covers(level, cost);
        let should_borrow = has_lenders && is_low(level - cost, params.size * home, cost);
        if is_insufficient || should_borrow {
            if has_capacity {
                return None;
            }
            self.overflows += 1;
        }

        if cost > params.size {
            return Some(Decision::Denied {
                retry_after: PERIOD_MAX,
            });
        }

        let needed = if params.may_overdraw(home, cost) {
            cost * home
        } else {
            cost
        };
        if !covers(level, needed) {
            return Some(denied(needed - level, params.rate * home));
        }

        let cold_cost = cost / home;
        let is_stored = cold.store(fingerprint, params, cold_use + cold_cost, now);
        if !is_stored {
            return Some(Decision::Denied {
                retry_after: LOAN_TTL_MIN,
            });
        }

        Some(allowed(remaining))
    }

    /// Moves a bucket from its cold table into an account.
    fn open_account(&mut self, fingerprint: u64, params: BucketParams) -> Account {
        let home = self.allocation.home(params.limit.mode);
        let cold = &mut self.cold[params.limit.mode as usize];
        let cold_use = cold.used(fingerprint, &params, self.now.as_secs_f64());
        cold.remove(fingerprint);

        let local_use = cold_use * home;
        Account::new(params, home, local_use, self.now)
    }

    fn insert(&mut self, fingerprint: u64, key: &str, account: Account, local_use: f64) {
        let key = HotKey::new(key, account, local_use, &self.allocation);
        let entry = HotEntry {
            key,
            deadline: None,
        };
        self.hot.insert(fingerprint, entry);
    }

    fn count(&mut self, decision: Decision, cost: u64) -> Decision {
        // A request without a cost only reads the bucket.
        if cost == 0 {
            return decision;
        }

        if decision.is_allowed() {
            self.allowed += 1;
        } else {
            self.denied += 1;
        }
        decision
    }
}
