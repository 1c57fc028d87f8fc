//! Handlers for control requests that list, set and remove the rules of rate limits.

use serde_json::{Value, json};

use super::json::{millis, plain};
use crate::{
    Cluster,
    lb::{LimitRule, LimitRules, Limits, Rate},
};

/// All rules, and the keys that any node has just denied.
pub(super) fn all(cluster: &Cluster, rules: &LimitRules) -> Value {
    let rules: Vec<_> = rules.all().iter().map(|(name, rule)| of_rule(name, rule)).collect();
    json!({ "rules": rules, "limited": plain(&Limits::limited(cluster)) })
}

pub(super) fn set(
    rules: &LimitRules,
    name: &str,
    keys: &str,
    rate: Rate,
    shared: bool,
) -> Result<Value, String> {
    let mut rule = LimitRule::new(keys, rate);
    rule.shared = shared;
    let answer =
        json!({ "rule": of_rule(name, &rule), "old": rules.get(name).map(|old| of_rule(name, &old)) });
    rules.set(name, rule).map_err(|error| error.to_string())?;
    Ok(answer)
}

pub(super) fn remove(rules: &LimitRules, name: &str) -> Result<Value, String> {
    Ok(json!({ "removed": rules.remove(name).map_err(|error| error.to_string())? }))
}

fn of_rule(name: &str, rule: &LimitRule) -> Value {
    json!({
        "name": name,
        "keys": rule.keys,
        "shared": rule.shared,
        "rate": rule.rate,
        "count": rule.rate.count(),
        "period": millis(rule.rate.period()),
        "burst": rule.rate.burst_size(),
        "mode": rule.rate.mode().to_string(),
    })
}
