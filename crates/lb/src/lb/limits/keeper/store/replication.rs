//! The store's methods for the protocol: what to send to peers, and what their messages change.

use std::{collections::btree_map::Entry, time::Duration};

use phalanx_node::util::sync::lock;

use super::{BucketStore, KeeperTask, SlotRoute, SlotRouting};
use crate::lb::limits::keeper::bucket::{BucketFlags, LocalBucket, QueuedTask};
use crate::lb::limits::keeper::message::{
    BucketName, BucketSnapshot, Grant, KeeperMessage, SLOTS, TokenReply, TokenRequest,
};
use crate::lb::limits::{
    params::{covers, floor_tokens},
    rate::LimitMode,
};
use crate::lb::live_nodes::MonoTime;

/// The time for which a node keeps tokens that were granted after their strict request had timed
/// out: a client retries after a second.
const PREPAID_TOKENS_TTL: Duration = Duration::from_millis(1_500);
/// The time that a broadcast is assumed to take.
const BROADCAST_DELAY_SECONDS: f64 = 0.02;

/// The unsent part of a bucket, taken out for a report or a copy.
pub(crate) struct UnsentTokens {
    pub(crate) tokens: f64,
    /// Whether all nodes should get the bucket, since it has just become empty or stopped being so.
    pub(crate) needs_broadcast: bool,
}

impl BucketStore {
    pub(crate) fn take_tasks(&self) -> Vec<KeeperTask> {
        std::mem::take(&mut *lock(&self.tasks))
    }

    pub(crate) fn set_route(&self, slot: usize, route: SlotRoute, nodes: usize) {
        let nodes = nodes as f64;
        lock(&self.shards[slot]).routing = SlotRouting { route, nodes };
    }

    pub(crate) fn take_unsent(&self, name: &BucketName, now: MonoTime) -> Option<UnsentTokens> {
        let shard = &mut *self.lock_shard(name);
        let bucket = shard.buckets.find(name, &self.budget)?;
        bucket.refill(now.as_secs_f64());
        bucket.queued = QueuedTask::None;
        let tokens = f64::from(std::mem::take(&mut bucket.unsent));

        // The bucket does not count as empty if it gains a token before a broadcast would arrive.
        let refill_in_transit = bucket.params.rate * BROADCAST_DELAY_SECONDS;
        let is_empty = !covers(bucket.level() + refill_in_transit, 1.0);
        let notifies_when_empty = bucket.flags.has(BucketFlags::NOTIFIES_WHEN_EMPTY)
            || name.limit.mode == LimitMode::Strict;
        let is_refund = tokens < 0.0;
        let needs_broadcast = if is_refund {
            bucket.flags.has(BucketFlags::NOTIFIES_OF_REFUNDS)
        } else {
            tokens > 0.0 && is_empty && notifies_when_empty
        };

        if needs_broadcast {
            bucket.flags.remove(BucketFlags::NOTIFIES_OF_REFUNDS);
        }
        bucket
            .flags
            .set_if(BucketFlags::NOTIFIES_OF_REFUNDS, is_empty);

        let is_report_to_peer = matches!(shard.routing.route, SlotRoute::Peer(_));
        if is_report_to_peer && tokens >= 1.0 {
            let unconfirmed = shard.unconfirmed.entry(name.key).or_default();
            *unconfirmed = unconfirmed.saturating_add(floor_tokens(tokens));
        }

        Some(UnsentTokens {
            tokens,
            needs_broadcast,
        })
    }

    /// Stops counting a report as in flight, since it was answered or has failed.
    pub(crate) fn confirm(&self, request: &TokenRequest) {
        let mut shard = self.lock_shard(&request.name);
        let Entry::Occupied(mut unconfirmed) = shard.unconfirmed.entry(request.name.key) else {
            return;
        };

        let remaining = unconfirmed
            .get()
            .saturating_sub(floor_tokens(request.spent));
        if remaining == 0 {
            unconfirmed.remove();
        } else {
            unconfirmed.insert(remaining);
        }
    }

    /// Queues every bucket that has unsent tokens, however few.
    pub(crate) fn send_all(&self, now: MonoTime) {
        for mut shard in self.shards.iter().map(lock) {
            for bucket in shard.buckets.iter_mut() {
                if bucket.unsent != 0.0 {
                    self.queue_send(bucket, QueuedTask::Urgent, Duration::ZERO, now);
                }
            }
        }
    }

    pub(crate) fn drop_halves(&self) {
        for mut shard in self.shards.iter().map(lock) {
            let is_own_bucket = |bucket: &mut LocalBucket| bucket.half == 0;
            shard.buckets.retain(&self.budget, is_own_bucket);
        }
    }

    /// Counts tokens as unsent again, after their report got no answer.
    #[expect(
        clippy::cast_possible_truncation,
        reason = "the value came from this field"
    )]
    pub(crate) fn restore_unsent(&self, name: &BucketName, tokens: f64, now: MonoTime) {
        self.with_bucket(name, now, |bucket, _| {
            bucket.unsent += tokens as f32;
            self.queue_send(bucket, QueuedTask::Urgent, Duration::ZERO, now);
        });
    }

    /// Applies a token request. A waiting request gets `grant`, unless it costs nothing or more
    /// than is left.
    pub(crate) fn apply_request(
        &self,
        request: &TokenRequest,
        grant: Grant,
        now: MonoTime,
    ) -> TokenReply {
        let name = &request.name;
        let shard = &mut *self.lock_shard(name);
        let seconds = now.as_secs_f64();
        let Some(bucket) = shard.buckets.find_or_insert(name, &self.budget, seconds) else {
            let grant = match name.limit.mode {
                LimitMode::Fair => Grant::Granted,
                LimitMode::Strict => Grant::Withheld,
            };
            return TokenReply { grant, used: 0.0 };
        };

        // Reported requests are in the past: tokens that have overflowed since then would have paid
        // for them.
        let overflow = bucket.refill(seconds);
        let overflow = overflow.min(f64::from(request.age) * bucket.params.rate);
        let paid_by_overflow = overflow.min(request.spent.max(0.0));
        bucket.draw(request.spent - paid_by_overflow);

        let has_spent = request.spent > 0.0;
        bucket
            .flags
            .set_if(BucketFlags::NOTIFIES_WHEN_EMPTY, has_spent);

        let tokens = request.cost.unwrap_or(0) as f64;
        let grant = if tokens == 0.0 {
            Grant::Granted
        } else if grant != Grant::Granted {
            grant
        } else if covers(bucket.level(), tokens) {
            Grant::Granted
        } else {
            Grant::Refused
        };
        if grant == Grant::Granted && tokens > 0.0 {
            bucket.draw(tokens);
        }

        if name.limit.mode == LimitMode::Strict && bucket.unsent > 0.0 {
            self.queue_send(bucket, QueuedTask::Urgent, Duration::ZERO, now);
        }
        self.schedule_send(bucket, shard.routing, seconds);

        TokenReply {
            grant,
            used: bucket.used,
        }
    }

    /// Merges another node's count of used tokens into a bucket, or overwrites the bucket with it
    /// if `replaces`. Returns whether the bucket's count rose.
    pub(crate) fn merge(
        &self,
        name: &BucketName,
        used: f64,
        replaces: bool,
        now: MonoTime,
    ) -> bool {
        self.with_bucket(name, now, |bucket, _| bucket.merge(used, replaces))
            .unwrap_or(false)
    }

    /// Refunds tokens that were granted to a request that no longer waits. A strict retry may
    /// use them for a while.
    pub(crate) fn refund_abandoned(&self, name: &BucketName, cost: u64, now: MonoTime) {
        let delay = if name.limit.mode == LimitMode::Strict {
            PREPAID_TOKENS_TTL
        } else {
            Duration::ZERO
        };

        self.with_bucket(name, now, |bucket, _| {
            bucket.draw(-(cost as f64));
            self.queue_send(bucket, QueuedTask::Urgent, delay, now);
        });
    }

    /// The tokens that are missing from a bucket.
    pub(crate) fn used(&self, name: &BucketName, now: MonoTime) -> f64 {
        self.with_bucket(name, now, |bucket, _| bucket.used)
            .unwrap_or(0.0)
    }

    /// Raises a bucket's use to at least `used`.
    pub(crate) fn raise_used(&self, name: &BucketName, used: f64, now: MonoTime) {
        self.with_bucket(name, now, |bucket, _| bucket.used = bucket.used.max(used));
    }

    pub(crate) fn reset(&self, name: &BucketName, now: MonoTime) {
        self.with_bucket(name, now, |bucket, _| {
            bucket.used = 0.0;
            bucket.unsent = 0.0;
        });
    }

    pub(crate) fn snapshot(
        &self,
        name: BucketName,
        is_lowered: bool,
        now: MonoTime,
    ) -> Option<BucketSnapshot> {
        let shard = &mut *self.lock_shard(&name);
        let used = match shard.buckets.find(&name, &self.budget) {
            Some(bucket) => {
                bucket.refill(now.as_secs_f64());
                bucket.used_without_unsent()
            }
            None if is_lowered => 0.0,
            None => return None,
        };

        Some(BucketSnapshot {
            name,
            used,
            is_lowered,
        })
    }

    /// All buckets, as one message.
    pub(crate) fn export(&self, now: MonoTime) -> KeeperMessage {
        let only_empty = false;
        let is_lowered = false;
        let snapshots = (0..SLOTS)
            .flat_map(|slot| self.names(slot, only_empty, now))
            .filter_map(|name| self.snapshot(name, is_lowered, now))
            .collect();

        KeeperMessage::Snapshots {
            snapshots,
            shares: Vec::new(),
            seeded: None,
        }
    }

    /// The buckets of a slot that have been used: all of them, or only the empty ones.
    pub(crate) fn names(&self, slot: usize, only_empty: bool, now: MonoTime) -> Vec<BucketName> {
        let shard = &mut *lock(&self.shards[slot]);
        let mut names = Vec::new();
        for bucket in shard.buckets.iter_mut() {
            bucket.refill(now.as_secs_f64());
            let is_empty = !covers(bucket.level(), 1.0);
            let is_selected = is_empty || !only_empty;
            if bucket.used_without_unsent() > 0.0 && is_selected {
                names.push(bucket.name());
            }
        }
        names
    }
}
