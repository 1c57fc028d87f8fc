//! Chooses the rules that apply to a key, and charges a request to their buckets.

use std::{sync::Arc, time::Duration};

use phalanx::lb::{Decision, LimitRule, LimitRules, Limits, Rate};
use tokio::time::Instant;

use super::meter::LimitMeter;
use crate::agent::clock;

/// The longest that one request waits for tokens from other nodes. Envoy gives up after 20 ms by default, and then
/// lets the request pass.
const BORROW_WITHIN: Duration = Duration::from_millis(15);
/// Stands for the rule's name if the balancer supplies the rate.
const OVERRIDE: &str = "(override)";

type NamedRule = (Arc<str>, Arc<LimitRule>);

pub(super) struct Limiter {
    limits: Limits,
    rules: LimitRules,
    meter: LimitMeter,
}

/// One key of a request.
#[derive(Debug, PartialEq)]
pub(super) struct Charge {
    pub(super) key: String,
    /// A cost of 0 takes nothing, but is denied if the bucket is empty.
    pub(super) cost: u64,
    /// Replaces the rules that are not shared.
    pub(super) rate: Option<Rate>,
}

/// The decision of the rule that denied a key, or else of the rule with the fewest tokens left.
pub(super) struct Ruling {
    pub(super) rule: Arc<str>,
    pub(super) rate: Rate,
    pub(super) decision: Decision,
}

impl Limiter {
    pub(super) fn new(limits: Limits, rules: LimitRules, meter: LimitMeter) -> Self {
        Self { limits, rules, meter }
    }

    /// Decides on one key of a request that came in at `arrived`. Returns `None` if no rule applies.
    pub(super) async fn check(&self, charge: &Charge, arrived: Instant) -> Option<Ruling> {
        let mut tightest: Option<Ruling> = None;
        let rules = applicable(self.rules.matching(&charge.key), charge.rate);
        for (passed, (name, rule)) in rules.iter().enumerate() {
            let wait = (arrived + BORROW_WITHIN).saturating_duration_since(clock::now());
            let bucket = rule.bucket(name, &charge.key);
            let decision = self.limits.check_within(&bucket, rule.rate, charge.cost.max(1), wait).await;
            if charge.cost == 0 && decision.is_allowed() {
                self.limits.refund(&bucket, rule.rate, 1);
            }
            let ruling = Ruling { rule: Arc::clone(name), rate: rule.rate, decision };
            self.meter.count(&ruling.rule, ruling.decision);
            if !ruling.decision.is_allowed() {
                self.refund_to(&rules[..passed], charge);
                return Some(ruling);
            }
            tightest = tightest.into_iter().chain([ruling]).min_by_key(Ruling::remaining);
        }
        if tightest.is_none() {
            self.meter.count_unmatched();
            tracing::trace!(key = ?charge.key, "no limit rule matches");
        }
        tightest
    }

    /// Gives the cost back to the key's buckets.
    #[cfg(feature = "envoy-limits")]
    pub(super) fn refund(&self, charge: &Charge) {
        self.refund_to(&applicable(self.rules.matching(&charge.key), charge.rate), charge);
    }

    fn refund_to(&self, rules: &[NamedRule], charge: &Charge) {
        for (name, rule) in rules {
            self.limits.refund(rule.bucket(name, &charge.key), rule.rate, charge.cost);
        }
    }
}

/// Selects, from matching rules sorted by specificity, those of the most specific pattern and all shared ones.
///
/// Charging stops at the first denial. Short periods go first and shared rules last, so that a client's denied flood
/// touches neither its own daily quota nor everybody's total.
fn applicable(mut matching: Vec<NamedRule>, rate: Option<Rate>) -> Vec<NamedRule> {
    if let Some(rate) = rate {
        matching.retain(|(_, rule)| rule.shared);
        matching.push((OVERRIDE.into(), LimitRule::new("*", rate).into()));
    }
    if let Some((_, best)) = matching.iter().find(|(_, rule)| !rule.shared).cloned() {
        matching.retain(|(_, rule)| rule.shared || rule.keys == best.keys);
    }
    matching.sort_by_key(|(_, rule)| (rule.shared, rule.rate.period()));
    matching
}

impl Ruling {
    pub(super) fn remaining(&self) -> u64 {
        match self.decision {
            Decision::Allowed { remaining } => remaining,
            Decision::Denied { .. } => 0,
        }
    }

    /// The `Retry-After` of a denial in seconds, rounded up so that a client that obeys is not early.
    pub(super) fn retry_after(&self) -> Option<u64> {
        let Decision::Denied { retry_after } = self.decision else { return None };
        Some((retry_after.as_secs() + u64::from(retry_after.subsec_nanos() > 0)).max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_pattern_or_an_override_applies_and_then_all_shared_rules() {
        let matching = [
            ("office", "edge/ip=10.0.*", "500/s", true),
            ("daily", "edge/ip=10.*", "1000/d", false),
            ("peak", "edge/ip=10.*", "10/s", false),
            ("default", "edge/ip=*", "1/s", false),
            ("total", "*", "9000/s", true),
        ];
        let matching = matching.map(|(name, keys, rate, shared)| {
            let mut rule = LimitRule::new(keys, rate.parse().unwrap());
            rule.shared = shared;
            (name.into(), rule.into())
        });
        let names = |rate| -> Vec<_> {
            applicable(matching.to_vec(), rate).iter().map(|(name, _)| name.to_string()).collect()
        };
        assert_eq!(names(None), ["peak", "daily", "office", "total"]);
        assert_eq!(names(Some(Rate::per_hour(1))), [OVERRIDE, "office", "total"]);
    }

    #[test]
    fn retry_after_is_rounded_up_and_never_zero() {
        for (millis, seconds) in [(0, 1), (10, 1), (1_000, 1), (1_001, 2)] {
            let decision = Decision::Denied { retry_after: Duration::from_millis(millis) };
            let ruling = Ruling { rule: "a".into(), rate: Rate::per_second(1), decision };
            assert_eq!(ruling.retry_after(), Some(seconds));
        }
    }
}
