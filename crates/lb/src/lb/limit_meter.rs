//! The metrics of rate limit checks.

use std::sync::Mutex;

use metrics::{Counter, counter, describe_counter, describe_gauge, gauge};
use phalanx_node::util::sync::lock;
use phalanx_proto::{NodeId, util::small_map::SmallMap};

use crate::lb::limits::escrow::buckets::LimitStats;

const CHECKS: &str = "phalanx_limit_checks_total";
const KEYS: &str = "phalanx_limit_keys";
const OVERFLOWS: &str = "phalanx_limit_overflows_total";
const UNANSWERED: &str = "phalanx_limit_unanswered_total";
/// The maximum number of rules with series of their own. Any peer can add rules, so further ones
/// are summed under `other`.
const RULES_MAX: usize = 64;

/// The result of a check under one rule.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub enum CheckOutcome {
    /// The request was within the limit.
    Allowed,
    /// The request was refused.
    Denied,
    /// A dry run has denied a request that was served.
    WouldDeny,
}

/// Counts checks by rule and outcome.
pub struct LimitMeter {
    node_id: String,
    unmatched: Counter,
    rules: Mutex<SmallMap<String, RuleCounters>>,
}

impl LimitMeter {
    /// Registers with the recorder that is installed now.
    #[must_use]
    pub fn new(node_id: &NodeId) -> Self {
        describe_counter!(
            CHECKS,
            "Rate limit checks: allowed, denied, would_deny in a dry run, or unmatched by any rule"
        );

        let unmatched = check_counter(node_id.as_str(), "", "unmatched");
        Self {
            node_id: node_id.to_string(),
            unmatched,
            rules: Mutex::default(),
        }
    }

    /// Counts a check under a rule.
    pub fn count(&self, rule: &str, outcome: CheckOutcome) {
        let mut rules = lock(&self.rules);
        let has_own_series = rules.len() < RULES_MAX || rules.contains_key(rule);
        let rule = if has_own_series { rule } else { "other" };

        if !rules.contains_key(rule) {
            let counters = RuleCounters::new(&self.node_id, rule);
            rules.insert(rule.into(), counters);
        }

        rules[rule].count(outcome);
    }

    /// Counts a check that no rule has matched.
    pub fn count_unmatched(&self) {
        self.unmatched.increment(1);
    }
}

/// The checks under one rule, by outcome.
struct RuleCounters {
    allowed: Counter,
    denied: Counter,
    would_deny: Counter,
}

impl RuleCounters {
    fn new(node_id: &str, rule: &str) -> Self {
        Self {
            allowed: check_counter(node_id, rule, "allowed"),
            denied: check_counter(node_id, rule, "denied"),
            would_deny: check_counter(node_id, rule, "would_deny"),
        }
    }

    fn count(&self, outcome: CheckOutcome) {
        let counter = match outcome {
            CheckOutcome::Allowed => &self.allowed,
            CheckOutcome::Denied => &self.denied,
            CheckOutcome::WouldDeny => &self.would_deny,
        };
        counter.increment(1);
    }
}

#[expect(
    clippy::cast_precision_loss,
    reason = "far fewer than 2^52 buckets fit in memory"
)]
pub(super) fn report_keys(node_id: &NodeId, stats: &LimitStats) {
    describe_gauge!(KEYS, "Rate limit buckets in memory");
    describe_counter!(OVERFLOWS, "Times a table of rate limit buckets was full");
    describe_counter!(
        UNANSWERED,
        "Strict checks that were denied because their keeper or its deputy did not answer"
    );

    for (kind, keys) in [("cold", stats.cold_keys), ("hot", stats.hot_keys)] {
        gauge!(KEYS, "node_id" => node_id.to_string(), "kind" => kind).set(keys as f64);
    }

    counter!(OVERFLOWS, "node_id" => node_id.to_string()).absolute(stats.overflows);
    counter!(UNANSWERED, "node_id" => node_id.to_string()).absolute(stats.unanswered);
}

fn check_counter(node_id: &str, rule: &str, outcome: &'static str) -> Counter {
    let node_id = node_id.to_owned();
    let rule = rule.to_owned();
    counter!(CHECKS, "node_id" => node_id, "rule" => rule, "outcome" => outcome)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_series_is_bounded() {
        let meter = LimitMeter::new(&NodeId::new("lb-1").unwrap());

        for rule in 0..RULES_MAX * 2 {
            meter.count(&rule.to_string(), CheckOutcome::Allowed);
        }

        // The additional entry is `other`.
        assert_eq!(meter.rules.lock().unwrap().len(), RULES_MAX + 1);
    }
}
