//! One node's copy of one bucket, and the bounded tables of such copies.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, RwLock};

use hashbrown::HashTable;
use phalanx_node::util::sync::{read, write};

use super::message::{AMOUNT_MAX, BucketName};
use crate::lb::limits::params::{BucketParams, covers};
use crate::lb::limits::rate::{Allowance, LimitMode};

/// The maximum number of buckets of a node. A limit stops growing when it has as many buckets as
/// are still free, so a single limit gets half, and a limit with few keys always finds capacity
/// (Choudhury and Hahne, *Dynamic Queue Length Thresholds*, 1998).
pub(crate) const BUCKETS_MAX: usize = 3_000_000;

/// Below [`AMOUNT_MAX`], so that every report is a valid message.
const UNSENT_MAX: f32 = 1e29;

/// An eviction drops a quarter of a limit's keys from a table.
const EVICTION_DIVISOR: usize = 4;

/// The task that is queued for a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum QueuedTask {
    None,
    Batched,
    Urgent,
}

/// The flags of a bucket. They take one byte, so that a bucket takes 40.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BucketFlags(u8);

impl BucketFlags {
    /// A node has allowed a request of this key without the keeper, and so should be notified when
    /// the bucket is empty.
    pub(super) const NOTIFIES_WHEN_EMPTY: u8 = 1;
    /// Other nodes may believe that the bucket is empty, and so should be notified of a refund.
    pub(super) const NOTIFIES_OF_REFUNDS: u8 = 2;
    const KEEPS_USE: u8 = 4;

    pub(super) fn has(self, flag: u8) -> bool {
        self.0 & flag != 0
    }

    pub(super) fn set_if(&mut self, flag: u8, is_needed: bool) {
        if is_needed {
            self.0 |= flag;
        }
    }

    pub(super) fn remove(&mut self, flag: u8) {
        self.0 &= !flag;
    }
}

#[derive(Debug)]
pub(super) struct LocalBucket {
    key: u64,
    /// The limit's parameters. All keys of the limit share them, so the reference count is the
    /// number of keys.
    pub(super) params: Arc<BucketParams>,
    /// The tokens that were missing from the bucket at its last refill; more than its size for a
    /// debt.
    pub(super) used: f64,
    /// In seconds.
    refilled_at: f64,
    /// The part of `used` that the keeper, or the keeper's deputy, has not been sent. Negative for
    /// tokens that were paid for and not used.
    pub(super) unsent: f32,
    pub(super) queued: QueuedTask,
    /// The [half](BucketName::half) that this bucket is; 0 for a key's own bucket.
    pub(super) half: u8,
    pub(super) flags: BucketFlags,
    /// 0 if the key is not in the list of limited keys. Otherwise 1, plus the denials that its
    /// entry in that list has not counted yet.
    pub(super) denials: u8,
}

impl LocalBucket {
    pub(super) fn name(&self) -> BucketName {
        let keeps_use = self.flags.has(BucketFlags::KEEPS_USE);
        BucketName {
            key: self.key,
            limit: self.params.limit,
            keeps_use,
            half: self.half,
        }
    }

    pub(super) fn level(&self) -> f64 {
        self.params.size - self.used
    }

    /// Refills the bucket up to `now`, and returns the tokens that overflowed.
    #[inline]
    pub(super) fn refill(&mut self, now: f64) -> f64 {
        // Threads read the clock before they get the lock, so `now` may be a little behind.
        let elapsed = (now - self.refilled_at).max(0.0);
        let missing = self.used - elapsed * self.params.rate;
        self.used = missing.max(0.0);
        self.refilled_at = self.refilled_at.max(now);
        self.used - missing
    }

    /// Removes tokens, or puts them back, and counts them as unsent.
    #[expect(
        clippy::cast_possible_truncation,
        reason = "the error is a ten-millionth of one report"
    )]
    #[inline]
    pub(super) fn draw(&mut self, tokens: f64) {
        self.used = (self.used + tokens).clamp(0.0, AMOUNT_MAX);
        self.unsent = (self.unsent + tokens as f32).clamp(-UNSENT_MAX, UNSENT_MAX);
    }

    /// Merges another node's count of used tokens into the bucket, or overwrites the bucket with it
    /// if `replaces`. Returns whether the bucket's count rose.
    pub(super) fn merge(&mut self, used: f64, replaces: bool) -> bool {
        let old_used = self.used;
        let used = (used + f64::from(self.unsent)).clamp(0.0, AMOUNT_MAX);
        self.used = if replaces { used } else { old_used.max(used) };

        let is_empty = !covers(self.level(), 1.0);
        self.flags
            .set_if(BucketFlags::NOTIFIES_OF_REFUNDS, is_empty);
        self.used > old_used
    }

    /// The tokens used, without those that a later report will contain.
    pub(super) fn used_without_unsent(&self) -> f64 {
        (self.used - f64::from(self.unsent)).clamp(0.0, AMOUNT_MAX)
    }
}

/// The limits that are in use at a node, and the number of its buckets.
#[derive(Debug)]
pub(super) struct BucketBudget {
    limits: RwLock<BTreeMap<Allowance, Arc<BucketParams>>>,
    buckets: AtomicUsize,
    buckets_max: usize,
    /// An odd secret. A key has the same hash in every fleet, so a client could otherwise choose
    /// keys that collide in a table.
    multiplier: u64,
}

impl BucketBudget {
    pub(super) fn new(buckets_max: usize, secret: u64) -> Self {
        Self {
            limits: RwLock::default(),
            buckets: 0.into(),
            buckets_max,
            multiplier: secret | 1,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.buckets.load(Relaxed)
    }

    pub(super) fn forget_unused_limits(&self) {
        write(&self.limits).retain(|_, params| Arc::strong_count(params) > 1);
    }

    fn params(&self, limit: Allowance) -> Arc<BucketParams> {
        if let Some(params) = read(&self.limits).get(&limit) {
            return Arc::clone(params);
        }

        let mut limits = write(&self.limits);
        let params = limits
            .entry(limit)
            .or_insert_with(|| BucketParams::new(limit).into());
        Arc::clone(params)
    }

    /// Whether a limit has as many buckets as are still free: see [`BUCKETS_MAX`].
    fn is_full_for(&self, params: &Arc<BucketParams>) -> bool {
        let limit_buckets = Arc::strong_count(params);
        limit_buckets + self.len() >= self.buckets_max
    }

    #[expect(
        clippy::cast_possible_truncation,
        reason = "folds the halves of the product"
    )]
    #[inline]
    fn table_hash(&self, key: u64) -> u64 {
        let product = u128::from(key) * u128::from(self.multiplier);
        product as u64 ^ (product >> 64) as u64
    }
}

/// The buckets of one slot. A full bucket needs no entry.
#[derive(Debug, Default)]
pub(super) struct BucketTable {
    table: HashTable<LocalBucket>,
    /// The keys that were evicted or refused because the budget was used up.
    pub(super) overflows: u64,
}

impl BucketTable {
    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut LocalBucket> {
        self.table.iter_mut()
    }

    #[inline(always)]
    pub(super) fn find(
        &mut self,
        name: &BucketName,
        budget: &BucketBudget,
    ) -> Option<&mut LocalBucket> {
        let matches_name =
            |bucket: &LocalBucket| bucket.key == name.key && bucket.params.limit == name.limit;
        let hash = budget.table_hash(name.key);
        self.table.find_mut(hash, matches_name)
    }

    /// Finds or creates a bucket. Returns `None` if there is no capacity.
    pub(super) fn find_or_insert(
        &mut self,
        name: &BucketName,
        budget: &BucketBudget,
        now: f64,
    ) -> Option<&mut LocalBucket> {
        if self.find(name, budget).is_none() {
            self.insert(name, budget, now);
        }

        let bucket = self.find(name, budget)?;
        bucket.flags.set_if(BucketFlags::KEEPS_USE, name.keeps_use);
        Some(bucket)
    }

    fn insert(&mut self, name: &BucketName, budget: &BucketBudget, now: f64) {
        let hash = budget.table_hash(name.key);
        let params = budget.params(name.limit);

        let is_under_former_limit = |bucket: &LocalBucket| name.keeps_use && bucket.key == name.key;
        if let Some(bucket) = self.table.find_mut(hash, is_under_former_limit) {
            bucket.refill(now);

            // If the limit was lowered, the bucket is empty but not in debt, since its requests
            // were within the former limit.
            bucket.used = bucket.used.min(params.size);
            bucket.params = params;
            bucket.queued = QueuedTask::None;
            bucket.denials = 0;
            return;
        }

        if budget.is_full_for(&params) {
            let has_capacity = self.evict(&params, budget, now);
            if !has_capacity {
                self.overflows += 1;
                return;
            }
        }

        budget.buckets.fetch_add(1, Relaxed);
        let bucket = LocalBucket {
            key: name.key,
            params,
            used: 0.0,
            refilled_at: 0.0,
            unsent: 0.0,
            queued: QueuedTask::None,
            half: name.half,
            flags: BucketFlags::default(),
            denials: 0,
        };
        let rehash = |bucket: &LocalBucket| budget.table_hash(bucket.key);
        self.table.insert_unique(hash, bucket, rehash);
    }

    /// Drops the full buckets that have nothing to send, and frees their memory.
    pub(super) fn sweep(&mut self, budget: &BucketBudget, now: f64) {
        self.retain(budget, |bucket| {
            bucket.refill(now);
            bucket.used > 0.0 || bucket.unsent != 0.0
        });

        // A quarter more than is needed leaves space for new keys.
        let capacity = self.table.len() * 5 / 4;
        let rehash = |bucket: &LocalBucket| budget.table_hash(bucket.key);
        self.table.shrink_to(capacity, rehash);
    }

    /// Drops the quarter of a fair limit's keys that is farthest from the limit, so that a flood of
    /// new keys does not free a limited one. A strict limit loses no key. Returns whether any was
    /// dropped.
    fn evict(&mut self, params: &Arc<BucketParams>, budget: &BucketBudget, now: f64) -> bool {
        if params.limit.mode == LimitMode::Strict {
            return false;
        }

        let has_this_limit = |bucket: &LocalBucket| Arc::ptr_eq(&bucket.params, params);
        let mut used = Vec::new();
        for bucket in self.iter_mut() {
            if has_this_limit(bucket) {
                bucket.refill(now);
                used.push(bucket.used);
            }
        }

        if used.is_empty() {
            return false;
        }

        let mut to_evict = used.len().div_ceil(EVICTION_DIVISOR);
        let (_, &mut used_max, _) = used.select_nth_unstable_by(to_evict - 1, f64::total_cmp);
        self.overflows += to_evict as u64;

        self.retain(budget, |bucket| {
            let is_evicted = to_evict > 0 && has_this_limit(bucket) && bucket.used <= used_max;
            if is_evicted {
                to_evict -= 1;
            }
            !is_evicted
        });
        true
    }

    pub(super) fn retain(
        &mut self,
        budget: &BucketBudget,
        should_retain: impl FnMut(&mut LocalBucket) -> bool,
    ) {
        let old_len = self.table.len();
        self.table.retain(should_retain);

        let removed = old_len - self.table.len();
        budget.buckets.fetch_sub(removed, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lb::limits::rate::Rate;

    struct Fixture {
        budget: BucketBudget,
        buckets: BucketTable,
    }

    impl Fixture {
        /// Uses tokens of a key, and returns its total use; `None` if it gets no bucket.
        fn draw(&mut self, key: &str, rate: Rate, tokens: f64) -> Option<f64> {
            let keeps_use = false;
            let now = 0.0;
            let name = BucketName::new(key, rate.0, keeps_use);
            let bucket = self.buckets.find_or_insert(&name, &self.budget, now)?;
            bucket.used += tokens;
            Some(bucket.used)
        }
    }

    #[test]
    fn a_flood_of_keys_under_one_limit_frees_no_limited_key_and_leaves_capacity_for_others() {
        for flooded_rate in [Rate::per_hour(100), Rate::per_hour(100).strict()] {
            let mut node = Fixture {
                budget: BucketBudget::new(200, 0x9e37_79b9_7f4a_7c15),
                buckets: BucketTable::default(),
            };
            let other_rate = Rate::per_minute(5);
            assert_eq!(node.draw("eve", flooded_rate, 100.0), Some(100.0));
            assert_eq!(node.draw("ann", other_rate, 1.0), Some(1.0));

            let mut admitted = 0;
            for key in 0..1_000 {
                let used = node.draw(&key.to_string(), flooded_rate, 2.0);
                if used.is_some() {
                    admitted += 1;
                }
            }

            assert_eq!(admitted == 1_000, flooded_rate.mode() == LimitMode::Fair);
            assert!(node.budget.len() <= 101);
            assert_eq!(node.draw("eve", flooded_rate, 0.0), Some(100.0));
            assert_eq!(node.draw("ann", other_rate, 1.0), Some(2.0));
            assert_eq!(node.draw("bob", other_rate.strict(), 1.0), Some(1.0));

            node.buckets.sweep(&node.budget, 3_601.0);
            assert_eq!(node.budget.len(), 0);
        }
    }
}
