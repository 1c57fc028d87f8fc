//! The metrics of rate limit checks.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use metrics::{Counter, counter, describe_counter, describe_gauge, gauge};
use phalanx::{NodeId, lb::Limits};
use tokio::time::sleep;

use crate::agent::sync::lock;

const CHECKS: &str = "phalanx_limit_checks_total";
const KEYS: &str = "phalanx_limit_keys";
const OVERFLOWS: &str = "phalanx_limit_overflows_total";
const UNANSWERED: &str = "phalanx_limit_unanswered_total";
/// Rules with series of their own. Any peer can add rules, so further ones are summed under `other`.
const RULES_MAX: usize = 64;
const REPORT_EVERY: Duration = Duration::from_secs(5);

#[derive(Clone, Copy)]
pub(super) enum CheckOutcome {
    Allowed,
    Denied,
    /// A dry run has denied a request that was served.
    WouldDeny,
}

pub(super) struct LimitMeter {
    node_id: String,
    unmatched: Counter,
    /// The checks of each rule, by [`CheckOutcome`].
    rules: Mutex<BTreeMap<String, [Counter; 3]>>,
}

impl LimitMeter {
    pub(super) fn new(node_id: &NodeId) -> Self {
        describe_counter!(
            CHECKS,
            "Rate limit checks: allowed, denied, would_deny in a dry run, or unmatched by any rule"
        );
        describe_gauge!(KEYS, "Rate limit buckets in memory");
        describe_counter!(OVERFLOWS, "Times a table of rate limit buckets was full");
        describe_counter!(
            UNANSWERED,
            "Strict checks that were denied because their keeper or its deputy did not answer"
        );
        let unmatched = checks(node_id.as_str(), "", "unmatched");
        Self { node_id: node_id.to_string(), unmatched, rules: Mutex::default() }
    }

    pub(super) fn count(&self, rule: &str, outcome: CheckOutcome) {
        let mut rules = lock(&self.rules);
        let rule = if rules.len() < RULES_MAX || rules.contains_key(rule) { rule } else { "other" };
        if !rules.contains_key(rule) {
            rules.insert(
                rule.into(),
                ["allowed", "denied", "would_deny"].map(|outcome| checks(&self.node_id, rule, outcome)),
            );
        }
        rules[rule][outcome as usize].increment(1);
    }

    pub(super) fn count_unmatched(&self) {
        self.unmatched.increment(1);
    }

    /// Reports the counts of [`Limits`] until the future is dropped.
    #[expect(clippy::cast_precision_loss, reason = "far fewer than 2^52 buckets fit in memory")]
    pub(super) fn report_keys(&self, limits: Limits) -> impl Future<Output = ()> + use<> {
        let [cold, hot] =
            ["cold", "hot"].map(|kind| gauge!(KEYS, "node_id" => self.node_id.clone(), "kind" => kind));
        let overflows = counter!(OVERFLOWS, "node_id" => self.node_id.clone());
        let unanswered = counter!(UNANSWERED, "node_id" => self.node_id.clone());
        async move {
            loop {
                let stats = limits.stats();
                cold.set(stats.cold_keys as f64);
                hot.set(stats.hot_keys as f64);
                overflows.absolute(stats.overflows);
                unanswered.absolute(stats.unanswered);
                sleep(REPORT_EVERY).await;
            }
        }
    }
}

fn checks(node_id: &str, rule: &str, outcome: &'static str) -> Counter {
    counter!(CHECKS, "node_id" => node_id.to_owned(), "rule" => rule.to_owned(), "outcome" => outcome)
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
        assert_eq!(meter.rules.lock().unwrap().len(), RULES_MAX + 1);
    }
}
