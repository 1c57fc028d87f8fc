//! Decides a request as a whole: it is charged to the buckets of all its keys, or to none.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use phalanx::lb::limits::{Charge, Decision, LimitRule, LimitRules, Limits, Rate};
use phalanx_lb::lb::{
    limit_meter::{CheckOutcome, LimitMeter},
    limits::rate::retry_seconds,
};
use tokio::time::Instant;

use crate::agent::{clock, sync::lock};

/// The minimum interval between two warnings that the wait is too short.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);
/// The rule name that is reported if the balancer supplies the rate.
const OVERRIDE_RULE_NAME: &str = "(override)";
/// The cost of a request that states none.
pub(super) const DEFAULT_COST: u64 = 1;
/// A cost of 0 is denied if the bucket is empty. To find that out, the limiter charges this cost
/// and refunds it.
const EMPTINESS_TEST_COST: u64 = 1;

pub(super) struct Limiter {
    limits: Limits,
    rules: LimitRules,
    meter: LimitMeter,
    /// The setting `limits-wait`: the longest wait for other nodes.
    wait: Option<Duration>,
    warned_at: Mutex<Option<Instant>>,
}

/// One key of a request.
#[derive(Debug, PartialEq)]
pub(super) struct KeyCheck {
    pub(super) key: String,
    /// A cost of 0 consumes nothing, but is denied if the bucket is empty.
    pub(super) cost: u64,
    /// A rate that the balancer supplies. It replaces the matching rules, except those whose keys
    /// all share one bucket.
    pub(super) rate: Option<Rate>,
}

/// The decision of the rule that denies a key for longest, or else of the rule with the fewest
/// tokens left.
pub(super) struct RuleDecision {
    #[cfg_attr(
        not(feature = "envoy-limits"),
        expect(dead_code, reason = "only Envoy is told the rule")
    )]
    pub(super) rule: Arc<str>,
    pub(super) rate: Rate,
    pub(super) decision: Decision,
}

/// The charge of a request to one bucket.
struct BucketCharge {
    rule: Arc<str>,
    is_dry_run: bool,
    allows_debt: bool,
    charge: Charge,
    /// The indices of the request's keys that lead to this bucket.
    key_indices: Vec<usize>,
}

impl Limiter {
    pub(super) fn new(
        limits: Limits,
        rules: LimitRules,
        meter: LimitMeter,
        wait: Option<Duration>,
    ) -> Self {
        Self {
            limits,
            rules,
            meter,
            wait,
            warned_at: Mutex::default(),
        }
    }

    /// Decides a request whose balancer gives up after `timeout`. Returns a decision for each key
    /// that has a limit.
    pub(super) async fn check(
        &self,
        keys: &[KeyCheck],
        timeout: Option<Duration>,
    ) -> Vec<Option<RuleDecision>> {
        let arrived_at = clock::now();
        let wait = effective_wait(self.wait, self.limits.usual_wait(), timeout);
        self.warn_if_short(wait, arrived_at);

        let count_uncharged = |key: &str, rule: Option<&str>| self.count_uncharged(key, rule);
        let buckets = self.bucket_charges(keys, count_uncharged);
        let (dry_runs, enforced): (Vec<_>, Vec<_>) =
            buckets.into_iter().partition(|bucket| bucket.is_dry_run);

        let decisions = self.charge_all(&enforced, wait).await;
        if decisions.iter().all(Decision::is_allowed) {
            let remaining_wait = wait.saturating_sub(clock::now() - arrived_at);
            self.charge_all(&dry_runs, remaining_wait).await;
        } else {
            self.charge_debts(&dry_runs);
        }

        strictest_per_key(keys, &enforced, decisions)
    }

    /// Counts a key that is charged to no bucket, because its rule is `unlimited` or it has none.
    fn count_uncharged(&self, key: &str, unlimited_rule: Option<&str>) {
        if let Some(rule) = unlimited_rule {
            self.meter.count(rule, CheckOutcome::Allowed);
        } else {
            self.meter.count_unmatched();
            tracing::trace!(?key, "no limit rule matches");
        }
    }

    fn warn_if_short(&self, wait: Duration, now: Instant) {
        let round_trip = self.limits.round_trip();
        if !is_wait_too_short(wait, round_trip) {
            return;
        }

        let mut warned_at = lock(&self.warned_at);
        let is_warning_due = warned_at.is_none_or(|warned_at| now >= warned_at + WARNING_INTERVAL);
        if is_warning_due {
            *warned_at = Some(now);
            tracing::warn!(
                ?round_trip,
                ?wait,
                advice = "raise or remove limits-wait, and raise the balancer's timeout",
                "a keeper of rate limits is too far for the wait"
            );
        }
    }

    /// Charges a denied request to the buckets whose rules allow debt. A cost above the default may
    /// have been reported after the response, when the request can no longer be stopped.
    fn charge_debts(&self, buckets: &[BucketCharge]) {
        for bucket in buckets {
            if bucket.allows_debt && bucket.charge.cost > DEFAULT_COST {
                self.limits.spend(&bucket.charge);
            }
        }
    }

    /// Gives the costs back to the keys' buckets.
    #[cfg(feature = "envoy-limits")]
    pub(super) fn refund(&self, keys: &[KeyCheck]) {
        let ignore_uncharged = |_: &str, _: Option<&str>| {};
        for BucketCharge { charge, .. } in self.bucket_charges(keys, ignore_uncharged) {
            self.limits.refund(&charge.key, charge.rate, charge.cost);
        }
    }

    /// Returns the charges of a request. A bucket that several keys lead to is charged once, with
    /// the highest of their costs. `on_uncharged` gets each unlimited rule, and `None` for each key
    /// without a rule.
    fn bucket_charges(
        &self,
        keys: &[KeyCheck],
        on_uncharged: impl Fn(&str, Option<&str>),
    ) -> Vec<BucketCharge> {
        let mut buckets = BTreeMap::new();
        for (index, KeyCheck { key, cost, rate }) in keys.iter().enumerate() {
            let mut rules = self.rules.applying(key);
            if let Some(rate) = rate {
                rules.retain(|(_, rule)| rule.shared);
                let override_rule = Arc::new(LimitRule::new("*", *rate));
                rules.push((OVERRIDE_RULE_NAME.into(), override_rule));
            }

            if rules.is_empty() {
                on_uncharged(key, None);
            }
            for (name, rule) in rules {
                if rule.is_unlimited() {
                    on_uncharged(key, Some(&name));
                    continue;
                }

                // Two routes may give one key different overrides. These are separate limits, not
                // one limit whose rate keeps changing.
                let charge = match &*name {
                    OVERRIDE_RULE_NAME => Charge::new(rule.bucket(&name, key), rule.rate),
                    _ => rule.charge(&name, key),
                };

                let bucket_id = (charge.key.clone(), charge.rate);
                let bucket = buckets.entry(bucket_id).or_insert_with(|| BucketCharge {
                    rule: name,
                    is_dry_run: rule.dry_run,
                    allows_debt: rule.debt,
                    charge: charge.cost(0),
                    key_indices: Vec::new(),
                });
                bucket.charge.cost = bucket.charge.cost.max(*cost);
                bucket.key_indices.push(index);
            }
        }

        buckets.into_values().collect()
    }

    /// Charges all buckets or none, and counts the outcome.
    async fn charge_all(&self, buckets: &[BucketCharge], wait: Duration) -> Vec<Decision> {
        if buckets.is_empty() {
            return Vec::new();
        }

        let charges: Vec<_> = buckets.iter().map(BucketCharge::nonzero_charge).collect();

        let mut decisions = self.limits.check_all(&charges, wait).await;
        let are_all_allowed = decisions.iter().all(Decision::is_allowed);
        if !are_all_allowed {
            self.charge_debts(buckets);
        }

        for (bucket, decision) in buckets.iter().zip(&mut decisions) {
            let BucketCharge { rule, charge, .. } = bucket;
            match decision {
                Decision::Denied { .. } if bucket.is_dry_run => {
                    self.meter.count(rule, CheckOutcome::WouldDeny);
                }
                Decision::Denied { .. } => self.meter.count(rule, CheckOutcome::Denied),
                Decision::Allowed { remaining } if are_all_allowed => {
                    self.meter.count(rule, CheckOutcome::Allowed);
                    if charge.cost == 0 {
                        self.limits
                            .refund(&charge.key, charge.rate, EMPTINESS_TEST_COST);
                        *remaining = remaining.saturating_add(EMPTINESS_TEST_COST);
                    }
                }
                // Another bucket has denied the request, so this one was not charged.
                Decision::Allowed { .. } => {}
            }
        }

        decisions
    }
}

impl BucketCharge {
    fn nonzero_charge(&self) -> Charge {
        let cost = self.charge.cost.max(EMPTINESS_TEST_COST);
        self.charge.clone().cost(cost)
    }
}

/// Returns, for each key, the strictest decision of the buckets that it leads to.
fn strictest_per_key(
    keys: &[KeyCheck],
    buckets: &[BucketCharge],
    decisions: Vec<Decision>,
) -> Vec<Option<RuleDecision>> {
    let mut strictest: Vec<Option<RuleDecision>> = keys.iter().map(|_| None).collect();
    for (bucket, decision) in buckets.iter().zip(decisions) {
        for &index in &bucket.key_indices {
            let candidate = RuleDecision {
                rule: Arc::clone(&bucket.rule),
                rate: bucket.charge.rate,
                decision,
            };

            let current = strictest[index].as_ref();
            if current.is_none_or(|current| candidate.is_stricter_than(current)) {
                strictest[index] = Some(candidate);
            }
        }
    }
    strictest
}

/// The longest wait for other nodes. A quarter of the balancer's `timeout` is reserved for the
/// round trip to the balancer.
fn effective_wait(
    configured: Option<Duration>,
    usual: Duration,
    timeout: Option<Duration>,
) -> Duration {
    let wait = configured.unwrap_or(usual);
    match timeout {
        Some(timeout) => wait.min(three_quarters(timeout)),
        None => wait,
    }
}

/// Whether the answers of the keepers, the nodes that manage a key's bucket, may arrive after the
/// wait has ended. A wait of zero is the operator's choice not to query keepers.
fn is_wait_too_short(wait: Duration, round_trip: Duration) -> bool {
    !wait.is_zero() && round_trip > three_quarters(wait)
}

fn three_quarters(duration: Duration) -> Duration {
    duration / 4 * 3
}

impl RuleDecision {
    /// Whether this decision denies for longer, or else leaves fewer tokens.
    fn is_stricter_than(&self, other: &Self) -> bool {
        // An allowed request has no delay, and `None` is less than any.
        if self.delay() != other.delay() {
            return self.delay() > other.delay();
        }

        self.remaining() < other.remaining()
    }

    pub(super) fn remaining(&self) -> u64 {
        match self.decision {
            Decision::Allowed { remaining } => remaining,
            Decision::Denied { .. } => 0,
        }
    }

    /// The time for which the request is denied.
    pub(super) const fn delay(&self) -> Option<Duration> {
        match self.decision {
            Decision::Allowed { .. } => None,
            Decision::Denied { retry_after } => Some(retry_after),
        }
    }

    /// The `Retry-After` in seconds; `None` unless the request is denied, and waiting helps.
    pub(super) fn retry_after(&self) -> Option<u64> {
        retry_seconds(self.delay()?)
    }

    /// The `X-RateLimit-Reset` in seconds: until the bucket is full, or until a denied request
    /// would pass. It is `None` if the request never would.
    pub(super) fn seconds_until_reset(&self) -> Option<u64> {
        if !self.decision.is_allowed() {
            return self.retry_after();
        }

        Some(ceil_seconds(self.rate.time_to_fill(self.remaining())))
    }
}

fn ceil_seconds(duration: Duration) -> u64 {
    let seconds = duration.as_secs();
    if duration.subsec_nanos() > 0 {
        seconds.saturating_add(1)
    } else {
        seconds
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_is_the_setting_or_the_round_trip_and_ends_before_the_balancer_gives_up() {
        let ms = Duration::from_millis;
        for (setting, usual, timeout, expected) in [
            (None, 120, None, 120),
            (None, 900, None, 900),
            (None, 120, Some(20), 15),
            (Some(500), 120, None, 500),
            (Some(500), 120, Some(400), 300),
            (Some(0), 120, None, 0),
        ] {
            let actual = effective_wait(setting.map(ms), ms(usual), timeout.map(ms));
            assert_eq!(actual, ms(expected));
        }
    }

    #[test]
    fn a_wait_is_too_short_if_the_round_trip_takes_over_three_quarters_of_it() {
        for (wait, round_trip, expected) in [
            (200, 140, false),
            (200, 160, true),
            (200, 240, true),
            (0, 240, false),
        ] {
            let wait = Duration::from_millis(wait);
            let round_trip = Duration::from_millis(round_trip);
            assert_eq!(is_wait_too_short(wait, round_trip), expected);
        }
    }

    #[test]
    fn retry_after_is_rounded_up_and_never_zero() {
        for (millis, seconds) in [(0, 1), (10, 1), (1_000, 1), (1_001, 2)] {
            let decision = Decision::Denied {
                retry_after: Duration::from_millis(millis),
            };
            let rule_decision = RuleDecision {
                rule: "a".into(),
                rate: Rate::per_second(1),
                decision,
            };
            assert_eq!(rule_decision.retry_after(), Some(seconds));
        }
    }
}
