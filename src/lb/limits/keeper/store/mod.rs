//! A node's buckets, in one shard for each slot that the threads of requests lock briefly.
//!
//! A shard is locked before the tasks, and never with another shard.
//! This file decides requests; [`replication`] serves the protocol.

mod denials;
mod replication;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::oneshot;

use self::denials::DeniedKeys;
use super::bucket::{BucketBudget, BucketFlags, BucketTable, LocalBucket, Queued};
use super::message::{BucketName, SLOTS};
use crate::lb::limits::escrow::buckets::LimitStats;
use crate::lb::limits::rate::{Allowance, Decision, LimitMode, PERIOD_MAX};
use crate::lb::limits::terms::{BucketTerms, allowed, covers, denied};
use crate::lb::live_nodes::Moment;
use crate::util::sync::lock;

/// The time for which requests far from their limit are collected for one report.
const BATCH: Duration = Duration::from_millis(100);
/// The denial of a strict request whose bucket is out of reach.
pub(crate) const UNDECIDED: Decision = Decision::Denied {
    retry_after: Duration::from_secs(1),
};

/// The place where the requests of a slot are decided.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SlotRoute {
    /// The node does not run, and cannot know what others have allowed.
    #[default]
    Closed,
    /// The node is the whole fleet.
    Alone,
    /// The node is the keeper, or reaches none.
    Here,
    /// Another node, with the round trip to it.
    Peer(Duration),
}

/// Work for the protocol.
#[derive(Debug)]
pub(crate) enum KeeperTask {
    /// A request waits for the keeper.
    Ask(WaitingRequest),
    /// A bucket has had something to send since `since`.
    Send {
        name: BucketName,
        since: Moment,
        due: Moment,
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
pub(crate) enum Pending {
    Decided(Decision),
    Asked(oneshot::Receiver<Decision>),
}

#[derive(Default)]
struct Shard {
    route: SlotRoute,
    nodes: f64,
    buckets: BucketTable,
    /// The tokens of each key whose report is on its way to the keeper.
    unconfirmed: BTreeMap<u64, u64>,
    limited: DeniedKeys,
    allowed: u64,
    denied: u64,
}

pub(crate) struct BucketStore {
    shards: Box<[Mutex<Shard>]>,
    budget: BucketBudget,
    tasks: Mutex<Vec<KeeperTask>>,
    /// Called when there is a first task.
    wake: Box<dyn Fn() + Send + Sync>,
}

impl BucketStore {
    pub(crate) fn new(buckets_max: usize, secret: u64, wake: Box<dyn Fn() + Send + Sync>) -> Self {
        let shards = std::iter::repeat_with(Mutex::default).take(SLOTS).collect();
        Self {
            shards,
            budget: BucketBudget::new(buckets_max, secret),
            tasks: Mutex::default(),
            wake,
        }
    }

    /// Decides a request by the view alone, and counts it.
    #[inline]
    pub(crate) fn decide(&self, key: &str, name: &BucketName, cost: u64, seconds: f64) -> Decision {
        let mut guard = self.shard(name);
        let shard = &mut *guard;
        let bucket = match shard.buckets.find(name, &self.budget) {
            None => shard.buckets.open(name, &self.budget, seconds),
            existing => existing,
        };
        let Some(bucket) = bucket else {
            return shard.count(key, name, cost, without_room(name.limit, cost), seconds);
        };
        bucket.refill(seconds);
        if cost == 0 || covers(bucket.level(), cost as f64) {
            let decision = self.take(bucket, cost, (shard.route, shard.nodes), seconds);
            return shard.count(key, name, cost, decision, seconds);
        }
        let params = *bucket.terms;
        let used = bucket.used;
        shard.denied += 1;
        shard.limited.count_in(bucket, key, name, seconds);
        drop(guard); // the time of a retry takes a division, for which no other thread should wait
        decision_of(&params, used, cost)
    }

    /// Decides a request that may `wait`, and counts it; or else asks the keeper.
    pub(crate) fn request(
        &self,
        key: &str,
        name: &BucketName,
        cost: u64,
        wait: Duration,
        now: Moment,
    ) -> Pending {
        let shard = &mut *self.shard(name);
        let seconds = now.as_secs_f64();
        let Some(bucket) = shard.buckets.open(name, &self.budget, seconds) else {
            return Pending::Decided(shard.count(
                key,
                name,
                cost,
                without_room(name.limit, cost),
                seconds,
            ));
        };
        bucket.refill(seconds);
        let unsent = f64::from(bucket.unsent) + cost as f64;
        let is_paid = cost > 0 && unsent <= 0.0;
        let needs_keeper = match shard.route {
            _ if is_paid || !preview(bucket, cost).is_allowed() => false,
            SlotRoute::Alone => false,
            _ if name.limit.mode == LimitMode::Strict => true,
            SlotRoute::Closed | SlotRoute::Here => false,
            SlotRoute::Peer(trip) => {
                let unconfirmed = unsent
                    + shard
                        .unconfirmed
                        .get(&name.key)
                        .map_or(0.0, |tokens| *tokens as f64);
                trip <= wait && (cost == 0 || unconfirmed > unasked_max(bucket, shard.nodes))
            }
        };
        if needs_keeper {
            let (answer, receiver) = oneshot::channel();
            if shard.route != SlotRoute::Closed {
                self.queue(KeeperTask::Ask(WaitingRequest {
                    name: *name,
                    cost,
                    answer,
                }));
            }
            return Pending::Asked(receiver);
        }
        let decision = self.take(bucket, cost, (shard.route, shard.nodes), seconds);
        // The keeper's answer is back before the next request needs it, and keeps the view of a
        // slow limit fresh.
        if f64::from(bucket.unsent) * 8.0 * shard.nodes
            > bucket.level().abs().min(bucket.terms.rate)
        {
            self.send(bucket, Queued::Urgent, Duration::ZERO, now);
        }
        Pending::Decided(shard.count(key, name, cost, decision, seconds))
    }

    /// The decision of the view, which is neither charged nor counted.
    pub(crate) fn preview(&self, name: &BucketName, cost: u64, now: Moment) -> Decision {
        self.with(name, now, |bucket, _| preview(bucket, cost))
            .unwrap_or_else(|| without_room(name.limit, cost))
    }

    /// Counts a decision that was made elsewhere.
    pub(crate) fn count(
        &self,
        key: &str,
        name: &BucketName,
        cost: u64,
        decision: Decision,
        now: Moment,
    ) -> Decision {
        self.shard(name)
            .count(key, name, cost, decision, now.as_secs_f64())
    }

    /// Takes tokens that were allowed elsewhere, or puts tokens back.
    pub(crate) fn draw(&self, name: &BucketName, tokens: f64, now: Moment) {
        self.with(name, now, |bucket, routing| {
            bucket.draw(tokens);
            bucket
                .flags
                .add_if(BucketFlags::TELLS_EMPTYING, tokens > 0.0);
            self.note(bucket, routing, now.as_secs_f64());
        });
    }

    /// The keys that are being limited, with their denials.
    pub(crate) fn limited(&self, now: Moment) -> Vec<(u64, Arc<str>, Allowance)> {
        let mut keys = Vec::new();
        for mut shard in self.shards.iter().map(lock) {
            let Shard {
                limited, buckets, ..
            } = &mut *shard;
            keys.append(&mut limited.report(buckets, &self.budget, now.as_secs_f64()));
        }
        keys
    }

    /// Adds this store's counts to `stats`. Its keys that are not limited are the cold ones.
    pub(crate) fn add_to(&self, stats: &mut LimitStats) {
        stats.cold_keys = self.budget.len() as u64;
        for shard in self.shards.iter().map(lock) {
            stats.allowed += shard.allowed;
            stats.denied += shard.denied;
            stats.cold_keys = stats.cold_keys.saturating_sub(shard.limited.len() as u64);
            stats.hot_keys += shard.limited.len() as u64;
            stats.overflows += shard.buckets.overflows;
        }
    }

    /// Frees the full buckets of some shards. Calls once a second reach every shard in 32 seconds.
    pub(crate) fn sweep(&self, now: Moment) {
        for mut shard in self
            .shards
            .iter()
            .skip((now.as_secs() % 32) as usize)
            .step_by(32)
            .map(lock)
        {
            shard.buckets.sweep(&self.budget, now.as_secs_f64());
            for bucket in shard.buckets.iter() {
                if bucket.used <= 0.0 && bucket.queued == Queued::No {
                    self.send(bucket, Queued::Batched, BATCH, now);
                }
            }
        }
        self.budget.forget_unused_limits();
    }

    #[inline]
    fn shard(&self, name: &BucketName) -> MutexGuard<'_, Shard> {
        lock(&self.shards[name.slot()])
    }

    /// Calls `change` with a refilled bucket, and with its slot's route and the number of nodes.
    fn with<R>(
        &self,
        name: &BucketName,
        now: Moment,
        update: impl FnOnce(&mut LocalBucket, (SlotRoute, f64)) -> R,
    ) -> Option<R> {
        let shard = &mut *self.shard(name);
        let bucket = shard.buckets.open(name, &self.budget, now.as_secs_f64())?;
        bucket.refill(now.as_secs_f64());
        Some(update(bucket, (shard.route, shard.nodes)))
    }

    /// Decides a request by a refilled bucket, and charges it.
    #[inline(always)]
    fn take(
        &self,
        bucket: &mut LocalBucket,
        cost: u64,
        routing: (SlotRoute, f64),
        seconds: f64,
    ) -> Decision {
        let decision = preview(bucket, cost);
        if decision.is_allowed() && cost > 0 {
            bucket.draw(cost as f64);
            self.note(bucket, routing, seconds);
        }
        decision
    }

    /// Queues what a bucket has to send: at once near the limit, in a batch far from it.
    #[inline(always)]
    fn note(&self, bucket: &mut LocalBucket, (route, nodes): (SlotRoute, f64), seconds: f64) {
        let now = || Moment::from_secs_f64(seconds.max(0.0));
        let unsent = f64::from(bucket.unsent);
        if matches!(route, SlotRoute::Closed | SlotRoute::Alone) {
            bucket.unsent = 0.0; // a later keeper is seeded with the whole bucket
        } else if unsent < 0.0 || unsent * 4.0 * nodes > bucket.level() {
            self.send(bucket, Queued::Urgent, Duration::ZERO, now());
        } else if bucket.queued == Queued::No && unsent * 1_000.0 * nodes > bucket.terms.size {
            self.send(bucket, Queued::Batched, BATCH, now()); // less than this waits for the sweep
        }
    }

    fn send(&self, bucket: &mut LocalBucket, urgency: Queued, delay: Duration, now: Moment) {
        if bucket.queued < urgency {
            bucket.queued = urgency;
            self.queue(KeeperTask::Send {
                name: bucket.name(),
                since: now,
                due: now + delay,
            });
        }
    }

    fn queue(&self, task: KeeperTask) {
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
        if decision.is_allowed() {
            self.allowed += u64::from(cost > 0);
        } else {
            self.denied += 1;
            self.limited.count(key, name, 1, now);
        }
        decision
    }
}

/// The tokens that a node may use of a fair limit before the keeper has confirmed them. All nodes
/// together stay under a quarter of what is left. A limit that is small and slow stays exact.
fn unasked_max(bucket: &LocalBucket, nodes: f64) -> f64 {
    let is_large = bucket.terms.size >= 20.0 * nodes || bucket.terms.rate >= 4.0 * nodes;
    if is_large {
        bucket.level() / (4.0 * nodes)
    } else {
        0.0
    }
}

#[inline]
fn preview(bucket: &LocalBucket, cost: u64) -> Decision {
    decision_of(&bucket.terms, bucket.used, cost)
}

/// The decision of a bucket that lacks `used` tokens.
#[inline]
pub(super) fn decision_of(params: &BucketTerms, used: f64, cost: u64) -> Decision {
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

fn without_room(limit: Allowance, cost: u64) -> Decision {
    if limit.mode == LimitMode::Strict && cost > 0 {
        UNDECIDED
    } else {
        decision_of(&BucketTerms::of(limit), 0.0, cost)
    }
}
