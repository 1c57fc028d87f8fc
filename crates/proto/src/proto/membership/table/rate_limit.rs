//! Per-sender token buckets that bound the work caused by claims, accusations and ping requests.

use crate::NodeId;
use crate::proto::Time;
use crate::util::small_map::SmallMap;
use crate::wire::limits;

/// The suspicions per second that peers may report before suspects are pinged immediately. Real
/// ones are rarer.
const SUSPICIONS_PER_SECOND: u32 = 1;
/// The burst of such suspicions. It bounds how many members a malicious peer can keep suspect
/// unchecked.
const SUSPICIONS_BURST: u32 = 8;
/// Buckets count thousandths of a token, so that a millisecond adds a whole number.
const TOKEN: u64 = 1_000;

/// A token bucket for each sender. Senders are members, which bounds the map.
#[derive(Clone, Debug)]
pub(in crate::proto) struct RateLimit {
    per_second: u32,
    burst: u32,
    /// The time of each sender's last charge, and the thousandths of tokens that remained. A sender
    /// without an entry has a full bucket.
    buckets: SmallMap<NodeId, (Time, u64)>,
}

impl RateLimit {
    pub(in crate::proto) fn new(per_second: u32, burst: u32) -> Self {
        Self {
            per_second,
            burst,
            buckets: SmallMap::new(),
        }
    }

    pub(in crate::proto) fn for_reports() -> Self {
        Self::new(
            limits::MEMBER_REPORTS.per_second,
            limits::MEMBER_REPORTS.burst,
        )
    }

    pub(in crate::proto) fn for_suspicions() -> Self {
        Self::new(SUSPICIONS_PER_SECOND, SUSPICIONS_BURST)
    }

    fn capacity(&self) -> u64 {
        u64::from(self.burst) * TOKEN
    }

    fn balance(&self, sender: &NodeId, now: Time) -> u64 {
        let Some(&(charged_at, balance)) = self.buckets.get(sender) else {
            return self.capacity();
        };

        let elapsed_ms = u64::try_from(now.since(charged_at).as_millis()).unwrap_or(u64::MAX);
        let refill = elapsed_ms.saturating_mul(u64::from(self.per_second));
        refill.saturating_add(balance).min(self.capacity())
    }

    pub(in crate::proto) fn has_token(&self, sender: &NodeId, now: Time) -> bool {
        self.balance(sender, now) >= TOKEN
    }

    /// Consumes a token, and returns whether there was one.
    pub(in crate::proto) fn take(&mut self, sender: &NodeId, now: Time) -> bool {
        let balance = self.balance(sender, now);
        if balance < TOKEN {
            return false;
        }

        self.buckets.insert(sender.clone(), (now, balance - TOKEN));
        true
    }

    /// Forgets full buckets.
    pub(in crate::proto) fn sweep(&mut self, now: Time) {
        let idle_senders: Vec<_> = self
            .buckets
            .keys()
            .filter(|sender| self.balance(sender, now) >= self.capacity())
            .cloned()
            .collect();

        for sender in idle_senders {
            self.buckets.remove(&sender);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(ms: u64) -> Time {
        Time::ZERO + Duration::from_millis(ms)
    }

    /// Tries to take far more tokens than a bucket holds, and returns how many were granted.
    fn take_all(limit: &mut RateLimit, sender: &NodeId, now: Time) -> usize {
        let mut granted = 0;
        for _ in 0..9_999 {
            if limit.take(sender, now) {
                granted += 1;
            }
        }
        granted
    }

    #[test]
    fn each_sender_has_its_own_burst_and_rate() {
        let a = NodeId::new("a").unwrap();
        let b = NodeId::new("b").unwrap();
        let mut limit = RateLimit::for_reports();

        assert_eq!(take_all(&mut limit, &a, at(0)), 2_000);
        assert_eq!(take_all(&mut limit, &b, at(0)), 2_000);
        assert_eq!(take_all(&mut limit, &a, at(500)), 100);

        let granted = take_all(&mut limit, &a, at(4));
        assert_eq!(granted, 0, "a clock that goes back adds no tokens");

        limit.sweep(at(10_000));
        assert_eq!(limit.buckets.len(), 1, "the bucket of b is full again");
    }
}
