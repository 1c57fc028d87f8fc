//! Per-sender token buckets that bound the work caused by claims, accusations and ping requests.

use std::collections::BTreeMap;

use crate::{
    NodeId,
    proto::{Now, Protocol, Time},
    wire::limits,
};

/// The rate per second and burst of reported suspicions, beyond which suspects are pinged. Real ones are rarer.
const SUSPECTS: (u32, u32) = (1, 8);

#[derive(Clone, Debug)]
pub(in crate::proto) struct RateLimit {
    /// The rate per second and the burst.
    budget: (u32, u32),
    /// Thousandths of tokens left; a sender without an entry has a full bucket.
    left: BTreeMap<NodeId, (Time, u64)>,
}

impl RateLimit {
    pub(in crate::proto) fn new(budget: (u32, u32)) -> Self {
        Self { budget, left: BTreeMap::new() }
    }

    pub(in crate::proto) fn for_reports() -> Self {
        Self::new(limits::HEARSAY)
    }

    pub(in crate::proto) fn for_suspicions() -> Self {
        Self::new(SUSPECTS)
    }

    fn burst(&self) -> u64 {
        u64::from(self.budget.1) * 1_000
    }

    fn left(&self, sender: &NodeId, now: Time) -> u64 {
        let (rate, burst) = (u64::from(self.budget.0), self.burst());
        self.left.get(sender).map_or(burst, |(at, left)| {
            let ms = u64::try_from(now.since(*at).as_millis()).unwrap_or(u64::MAX);
            ms.saturating_mul(rate).saturating_add(*left).min(burst)
        })
    }

    /// Takes a token if there is one.
    pub(in crate::proto) fn take(&mut self, sender: &NodeId, now: Time) -> bool {
        let left = self.left(sender, now);
        if left >= 1_000 {
            self.left.insert(sender.clone(), (now, left - 1_000));
        }
        left >= 1_000
    }

    /// Forgets full buckets.
    pub(in crate::proto) fn sweep(&mut self, now: Time) {
        let full: Vec<_> =
            self.left.keys().filter(|sender| self.left(sender, now) >= self.burst()).cloned().collect();
        for sender in full {
            self.left.remove(&sender);
        }
    }
}

impl Protocol {
    /// Charges a report to its sender; `false` if over the limit. Senders are members, which bounds the map.
    pub(in crate::proto) fn take_token(&mut self, sender: &NodeId, now: Now) -> bool {
        self.swim.report_limit.take(sender, now.time)
    }

    pub(in crate::proto) fn has_token(&self, sender: &NodeId, now: Now) -> bool {
        self.swim.report_limit.left(sender, now.time) >= 1_000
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
        let mut told = |sender: &NodeId, ms| (0..9_999).filter(|_| limit.take(sender, at(ms))).count();
        assert_eq!([told(&a, 0), told(&b, 0), told(&a, 500)], [2_000, 2_000, 100]);
        assert_eq!(told(&a, 4), 0, "a clock that goes back gives nothing");
        limit.sweep(at(10_000));
        assert_eq!(limit.left.len(), 1, "the bucket of b is full again");
    }
}
