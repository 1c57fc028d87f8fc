//! Per-sender token buckets that bound the work caused by claims, accusations and ping requests.

use crate::NodeId;
use crate::proto::Time;
use crate::util::small_map::SmallMap;
use crate::wire::limits;

/// The suspicions per second that peers may report before suspects are pinged at once. Real ones
/// are rarer.
const SUSPICIONS_PER_SECOND: u32 = 1;
/// The burst of such suspicions. It bounds how many members a liar can keep suspect unchecked.
const SUSPICIONS_BURST: u32 = 8;
/// Buckets count thousandths of a token, so that a millisecond adds a whole number.
const TOKEN: u64 = 1_000;

/// A token bucket for each sender. Senders are members, which bounds the map.
#[derive(Clone, Debug)]
pub(in crate::proto) struct RateLimit {
    per_second: u32,
    burst: u32,
    /// Thousandths of tokens left; a sender without an entry has a full bucket.
    left: SmallMap<NodeId, (Time, u64)>,
}

impl RateLimit {
    pub(in crate::proto) fn new(per_second: u32, burst: u32) -> Self {
        Self {
            per_second,
            burst,
            left: SmallMap::new(),
        }
    }

    pub(in crate::proto) fn for_reports() -> Self {
        Self::new(limits::HEARSAY.per_second, limits::HEARSAY.burst)
    }

    pub(in crate::proto) fn for_suspicions() -> Self {
        Self::new(SUSPICIONS_PER_SECOND, SUSPICIONS_BURST)
    }

    fn full(&self) -> u64 {
        u64::from(self.burst) * TOKEN
    }

    fn left(&self, sender: &NodeId, now: Time) -> u64 {
        let rate = u64::from(self.per_second);
        let full = self.full();
        self.left.get(sender).map_or(full, |(at, left)| {
            let ms = u64::try_from(now.since(*at).as_millis()).unwrap_or(u64::MAX);
            ms.saturating_mul(rate).saturating_add(*left).min(full)
        })
    }

    pub(in crate::proto) fn has_token(&self, sender: &NodeId, now: Time) -> bool {
        self.left(sender, now) >= TOKEN
    }

    /// Takes a token if there is one.
    pub(in crate::proto) fn take(&mut self, sender: &NodeId, now: Time) -> bool {
        let left = self.left(sender, now);
        if left >= TOKEN {
            self.left.insert(sender.clone(), (now, left - TOKEN));
        }
        left >= TOKEN
    }

    /// Forgets full buckets.
    pub(in crate::proto) fn sweep(&mut self, now: Time) {
        let idle_senders: Vec<_> = self
            .left
            .keys()
            .filter(|sender| self.left(sender, now) >= self.full())
            .cloned()
            .collect();
        for sender in idle_senders {
            self.left.remove(&sender);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn each_sender_has_its_own_burst_and_rate() {
        let (a, b) = (NodeId::new("a").unwrap(), NodeId::new("b").unwrap());
        let at = |ms| Time::ZERO + Duration::from_millis(ms);
        let mut limit = RateLimit::for_reports();
        let mut taken =
            |sender: &NodeId, ms| (0..9_999).filter(|_| limit.take(sender, at(ms))).count();
        assert_eq!(
            [taken(&a, 0), taken(&b, 0), taken(&a, 500)],
            [2_000, 2_000, 100]
        );
        assert_eq!(taken(&a, 4), 0, "a clock that goes back gives nothing");
        limit.sweep(at(10_000));
        assert_eq!(limit.left.len(), 1, "the bucket of b is full again");
    }
}
