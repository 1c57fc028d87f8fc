//! A node's buckets, in one shard for each slot that the threads of requests lock briefly.
//!
//! A shard is locked before the tasks, and never with another shard.
//! This file decides requests; `replication` serves the protocol.

mod denials;
mod replication;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use phalanx_node::util::sync::lock;
use tokio::sync::oneshot;

use self::denials::DeniedKeys;
use super::bucket::{BucketBudget, BucketFlags, BucketTable, LocalBucket, QueuedTask};
use super::message::{BucketName, SLOTS};
use crate::lb::limits::escrow::buckets::LimitStats;
use crate::lb::limits::params::{BucketParams, allowed, covers, denied};
use crate::lb::limits::rate::{Allowance, Decision, LimitMode, PERIOD_MAX};
use crate::lb::live_nodes::MonoTime;

/// The time for which requests far from their limit are collected for one report.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// All nodes together use at most a quarter of what is left, before they report it or have it
/// confirmed.
const UNREPORTED_DIVISOR: f64 = 4.0;
/// Requests that may wait are reported twice as early.
const EARLY_REPORT_DIVISOR: f64 = 8.0;
/// Unsent tokens wait for the sweep while those of all nodes are below a thousandth of the bucket's
/// size.
const NEGLIGIBLE_DIVISOR: f64 = 1_000.0;
/// A limit is large if it has at least this burst or this rate for each node.
const LARGE_BURST_PER_NODE: f64 = 20.0;
const LARGE_RATE_PER_NODE: f64 = 4.0;
/// The number of seconds in which the sweeps visit every shard once.
const SWEEP_CYCLE_SECONDS: usize = 32;
/// The denial of a strict request that no bucket can decide.
pub(crate) const NO_ANSWER_DENIAL: Decision = Decision::Denied {
    retry_after: Duration::from_secs(1),
};

/// The node that decides the requests of a slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SlotRoute {
    /// The node does not run, and cannot know what others have allowed.
    #[default]
    NotRunning,
    /// The node is the fleet's only member.
    Alone,
    /// The node is the keeper, or reaches none.
    Local,
    /// Another node, with the round trip to it.
    Peer(Duration),
}

/// A slot's route and the size of the fleet, which together decide when a bucket is reported.
#[derive(Clone, Copy, Default)]
struct SlotRouting {
    route: SlotRoute,
    nodes: f64,
}

/// Work for the protocol.
#[derive(Debug)]
pub(crate) enum KeeperTask {
    /// A request waits for the keeper.
    Request(WaitingRequest),
    /// A bucket has had something to send since `since`.
    Send {
        name: BucketName,
        since: MonoTime,
        deadline: MonoTime,
    },
}

#[derive(Debug)]
pub(crate) struct WaitingRequest {
    pub(super) name: BucketName,
    pub(super) cost: u64,
    pub(super) answer: oneshot::Sender<Decision>,
}

/// The result of a request that may wait.
#[derive(Debug)]
pub(crate) enum PendingDecision {
    Decided(Decision),
    Waiting(oneshot::Receiver<Decision>),
}

#[derive(Default)]
struct Shard {
    routing: SlotRouting,
    buckets: BucketTable,
    /// The tokens of each key whose report is in flight to the keeper.
    unconfirmed: BTreeMap<u64, u64>,
    denied_keys: DeniedKeys,
    allowed: u64,
    denied: u64,
}

pub struct BucketStore {
    shards: Box<[Mutex<Shard>]>,
    budget: BucketBudget,
    tasks: Mutex<Vec<KeeperTask>>,
    /// Called when the queue of tasks stops being empty.
    wake: Box<dyn Fn() + Send + Sync>,
}

impl BucketStore {
    pub fn new(buckets_max: usize, secret: u64, wake: Box<dyn Fn() + Send + Sync>) -> Self {
        let shards = std::iter::repeat_with(Mutex::default).take(SLOTS).collect();
        Self {
            shards,
            budget: BucketBudget::new(buckets_max, secret),
            tasks: Mutex::default(),
            wake,
        }
    }

    /// Decides a request by this node's copy of the bucket alone, and counts it.
    #[inline]
    pub(crate) fn decide(&self, key: &str, name: &BucketName, cost: u64, seconds: f64) -> Decision {
        let mut guard = self.lock_shard(name);
        let shard = &mut *guard;
        // The inlined `find` keeps the path of an existing bucket short.
        let bucket = match shard.buckets.find(name, &self.budget) {
            None => shard.buckets.find_or_insert(name, &self.budget, seconds),
            existing => existing,
        };
        let Some(bucket) = bucket else {
            let decision = decision_without_bucket(name.limit, cost);
            return shard.count(key, name, cost, decision, seconds);
        };

        bucket.refill(seconds);
        if cost == 0 || covers(bucket.level(), cost as f64) {
            let decision = self.charge(bucket, cost, shard.routing, seconds);
            return shard.count(key, name, cost, decision, seconds);
        }

        let params = *bucket.params;
        let used = bucket.used;
        shard.denied += 1;
        let denied_keys = &mut shard.denied_keys;
        denied_keys.count_in_bucket(bucket, key, name, seconds);

        drop(guard); // no other thread should wait for the division that the retry time needs
        decision_of(&params, used, cost)
    }

    /// Decides and counts a request that may `wait`, or queues it for the keeper.
    pub(crate) fn request(
        &self,
        key: &str,
        name: &BucketName,
        cost: u64,
        wait: Duration,
        now: MonoTime,
    ) -> PendingDecision {
        let shard = &mut *self.lock_shard(name);
        let seconds = now.as_secs_f64();
        let Some(bucket) = shard.buckets.find_or_insert(name, &self.budget, seconds) else {
            let decision = decision_without_bucket(name.limit, cost);
            return PendingDecision::Decided(shard.count(key, name, cost, decision, seconds));
        };

        bucket.refill(seconds);
        if needs_keeper(bucket, name, cost, wait, shard.routing, &shard.unconfirmed) {
            let (answer, receiver) = oneshot::channel();
            // A node that does not run drops `answer`, so the caller decides without one.
            if shard.routing.route != SlotRoute::NotRunning {
                let name = *name;
                self.queue_task(KeeperTask::Request(WaitingRequest { name, cost, answer }));
            }
            return PendingDecision::Waiting(receiver);
        }

        let decision = self.charge(bucket, cost, shard.routing, seconds);

        // An early report brings the keeper's answer back before the next request needs it, and
        // keeps the copy of a bucket with a low rate up to date.
        let threshold = bucket.level().abs().min(bucket.params.rate);
        let scaled_unsent = f64::from(bucket.unsent) * EARLY_REPORT_DIVISOR * shard.routing.nodes;
        if scaled_unsent > threshold {
            self.queue_send(bucket, QueuedTask::Urgent, Duration::ZERO, now);
        }

        PendingDecision::Decided(shard.count(key, name, cost, decision, seconds))
    }

    /// Returns the decision of this node's copy of the bucket, without charging or counting it.
    pub(crate) fn preview(&self, name: &BucketName, cost: u64, now: MonoTime) -> Decision {
        self.with_bucket(name, now, |bucket, _| preview(bucket, cost))
            .unwrap_or_else(|| decision_without_bucket(name.limit, cost))
    }

    /// Counts a decision that was made elsewhere.
    pub(crate) fn count(
        &self,
        key: &str,
        name: &BucketName,
        cost: u64,
        decision: Decision,
        now: MonoTime,
    ) -> Decision {
        let seconds = now.as_secs_f64();
        let mut shard = self.lock_shard(name);
        shard.count(key, name, cost, decision, seconds)
    }

    /// Charges tokens that were allowed elsewhere, or puts tokens back.
    pub(crate) fn draw(&self, name: &BucketName, tokens: f64, now: MonoTime) {
        self.with_bucket(name, now, |bucket, routing| {
            bucket.draw(tokens);
            let is_use = tokens > 0.0;
            bucket
                .flags
                .set_if(BucketFlags::NOTIFIES_WHEN_EMPTY, is_use);
            self.schedule_send(bucket, routing, now.as_secs_f64());
        });
    }

    /// The keys that are being limited, with their denials.
    pub(crate) fn limited_keys(&self, now: MonoTime) -> Vec<(u64, Arc<str>, Allowance)> {
        let seconds = now.as_secs_f64();
        let mut keys = Vec::new();
        for shard in &self.shards {
            let shard = &mut *lock(shard);
            let denied_keys = &mut shard.denied_keys;
            let mut report = denied_keys.report(&mut shard.buckets, &self.budget, seconds);
            keys.append(&mut report);
        }
        keys
    }

    /// Adds this store's counts to `stats`. Its limited keys count as `hot_keys`, and the others as
    /// `cold_keys`.
    pub(crate) fn add_stats_to(&self, stats: &mut LimitStats) {
        stats.cold_keys = self.budget.len() as u64;
        for shard in self.shards.iter().map(lock) {
            let limited_keys = shard.denied_keys.len() as u64;
            stats.allowed += shard.allowed;
            stats.denied += shard.denied;
            stats.cold_keys = stats.cold_keys.saturating_sub(limited_keys);
            stats.hot_keys += limited_keys;
            stats.overflows += shard.buckets.overflows;
        }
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
            shard.buckets.sweep(&self.budget, now.as_secs_f64());

            // A full bucket that has survived the sweep still has unsent tokens.
            for bucket in shard.buckets.iter_mut() {
                if bucket.used <= 0.0 && bucket.queued == QueuedTask::None {
                    self.queue_send(bucket, QueuedTask::Batched, BATCH_DELAY, now);
                }
            }
        }

        self.budget.forget_unused_limits();
    }

    #[inline]
    fn lock_shard(&self, name: &BucketName) -> MutexGuard<'_, Shard> {
        lock(&self.shards[name.slot()])
    }

    /// Calls `update` with a refilled bucket, and with its slot's routing.
    fn with_bucket<R>(
        &self,
        name: &BucketName,
        now: MonoTime,
        update: impl FnOnce(&mut LocalBucket, SlotRouting) -> R,
    ) -> Option<R> {
        let shard = &mut *self.lock_shard(name);
        let seconds = now.as_secs_f64();
        let bucket = shard.buckets.find_or_insert(name, &self.budget, seconds)?;
        bucket.refill(seconds);
        Some(update(bucket, shard.routing))
    }

    /// Decides a request by a refilled bucket, and charges it.
    #[inline(always)]
    fn charge(
        &self,
        bucket: &mut LocalBucket,
        cost: u64,
        routing: SlotRouting,
        seconds: f64,
    ) -> Decision {
        let decision = preview(bucket, cost);
        if decision.is_allowed() && cost > 0 {
            bucket.draw(cost as f64);
            self.schedule_send(bucket, routing, seconds);
        }
        decision
    }

    /// Queues what a bucket has to send: immediately near the limit, in a batch far from it.
    #[inline(always)]
    fn schedule_send(&self, bucket: &mut LocalBucket, routing: SlotRouting, seconds: f64) {
        let SlotRouting { route, nodes } = routing;
        let now = || MonoTime::from_secs_f64(seconds.max(0.0));
        let unsent = f64::from(bucket.unsent);

        if matches!(route, SlotRoute::NotRunning | SlotRoute::Alone) {
            bucket.unsent = 0.0; // a later keeper gets a snapshot of the bucket
            return;
        }

        let is_refund = unsent < 0.0;
        let is_near_limit = unsent * UNREPORTED_DIVISOR * nodes > bucket.level();
        if is_refund || is_near_limit {
            self.queue_send(bucket, QueuedTask::Urgent, Duration::ZERO, now());
            return;
        }

        let is_worth_a_report = unsent * NEGLIGIBLE_DIVISOR * nodes > bucket.params.size;
        if bucket.queued == QueuedTask::None && is_worth_a_report {
            self.queue_send(bucket, QueuedTask::Batched, BATCH_DELAY, now());
        }
    }

    fn queue_send(
        &self,
        bucket: &mut LocalBucket,
        urgency: QueuedTask,
        delay: Duration,
        now: MonoTime,
    ) {
        if bucket.queued < urgency {
            bucket.queued = urgency;
            self.queue_task(KeeperTask::Send {
                name: bucket.name(),
                since: now,
                deadline: now + delay,
            });
        }
    }

    fn queue_task(&self, task: KeeperTask) {
        let mut tasks = lock(&self.tasks);
        tasks.push(task);
        if tasks.len() == 1 {
            drop(tasks);
            (self.wake)();
        }
    }
}

impl Shard {
    #[inline(always)]
    fn count(
        &mut self,
        key: &str,
        name: &BucketName,
        cost: u64,
        decision: Decision,
        now: f64,
    ) -> Decision {
        if !decision.is_allowed() {
            self.denied += 1;
            let denials = 1;
            self.denied_keys.count(key, name, denials, now);
        } else if cost > 0 {
            self.allowed += 1;
        }
        decision
    }
}

/// Whether a request that may `wait` should go to the keeper instead of being decided by this
/// node's copy of the bucket.
#[inline]
fn needs_keeper(
    bucket: &LocalBucket,
    name: &BucketName,
    cost: u64,
    wait: Duration,
    routing: SlotRouting,
    unconfirmed: &BTreeMap<u64, u64>,
) -> bool {
    let unsent = f64::from(bucket.unsent) + cost as f64;
    let is_prepaid = cost > 0 && unsent <= 0.0;
    if is_prepaid || !preview(bucket, cost).is_allowed() {
        return false;
    }

    if routing.route == SlotRoute::Alone {
        return false;
    }
    if name.limit.mode == LimitMode::Strict {
        return true;
    }

    // A fair request goes only to a peer that can answer in time.
    let SlotRoute::Peer(round_trip) = routing.route else {
        return false;
    };
    if round_trip > wait {
        return false;
    }

    // A request without a cost reads the keeper's count.
    let in_flight = unconfirmed.get(&name.key).copied().unwrap_or(0);
    cost == 0 || unsent + in_flight as f64 > unconfirmed_max(bucket, routing.nodes)
}

/// The tokens that a node may use of a fair limit before the keeper has confirmed them. All nodes
/// together stay under a quarter of what is left. A limit with a small burst and a low rate stays
/// exact.
fn unconfirmed_max(bucket: &LocalBucket, nodes: f64) -> f64 {
    let has_large_burst = bucket.params.size >= LARGE_BURST_PER_NODE * nodes;
    let has_high_rate = bucket.params.rate >= LARGE_RATE_PER_NODE * nodes;
    if has_large_burst || has_high_rate {
        bucket.level() / (UNREPORTED_DIVISOR * nodes)
    } else {
        0.0
    }
}

#[inline]
fn preview(bucket: &LocalBucket, cost: u64) -> Decision {
    decision_of(&bucket.params, bucket.used, cost)
}

/// The decision of a bucket from which `used` tokens are missing.
#[inline]
pub(super) fn decision_of(params: &BucketParams, used: f64, cost: u64) -> Decision {
    let level = params.size - used;
    let tokens = cost as f64;
    if cost == 0 || covers(level, tokens) {
        allowed(level - tokens)
    } else if tokens > params.size {
        Decision::Denied {
            retry_after: PERIOD_MAX,
        }
    } else {
        denied(tokens - level, params.rate)
    }
}

/// The decision for a key that gets no bucket, because the budget is used up.
fn decision_without_bucket(limit: Allowance, cost: u64) -> Decision {
    if limit.mode == LimitMode::Strict && cost > 0 {
        NO_ANSWER_DENIAL
    } else {
        let used = 0.0;
        decision_of(&BucketParams::new(limit), used, cost)
    }
}
