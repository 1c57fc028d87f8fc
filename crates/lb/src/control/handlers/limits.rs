//! Handlers for control requests that edit the rules of rate limits, and read and reset the buckets
//! of a key.

use std::{collections::BTreeMap, sync::Arc};

use phalanx_proto::{Error, util::display};

use crate::{
    control::{
        Service,
        messages::{
            answers::{
                KeyUsage, LimitList, LimitedRow, RuleChange, RuleRemoval, RuleRow, RuleUsage,
                UsageRow,
            },
            declarations::{DeclarationError, DeclaredRule},
            json::readable_as,
            refusal::Refusal,
        },
        status::journal::OrderLine,
    },
    lb::{
        limit_input,
        limits::{LimitRule, LimitUsage, Limits, Rate},
    },
};

/// A rule as a request specifies it, not yet validated.
#[expect(clippy::struct_excessive_bools, reason = "the flags of `limits set`")]
pub(in crate::control) struct RawRule {
    pub(in crate::control) keys: String,
    pub(in crate::control) rate: Option<Rate>,
    pub(in crate::control) shared: bool,
    pub(in crate::control) unlimited: bool,
    pub(in crate::control) dry_run: bool,
    pub(in crate::control) debt: bool,
}

impl RawRule {
    fn validate(&self) -> Result<LimitRule, String> {
        let pattern = limit_input::pattern(&self.keys)?;
        self.with_pattern(pattern)
    }

    fn with_pattern(&self, keys: String) -> Result<LimitRule, String> {
        let has_both = self.rate.is_some() && self.unlimited;
        let has_neither = self.rate.is_none() && !self.unlimited;
        if has_both || has_neither {
            return Err("give either a rate or unlimited".into());
        }

        let has_counting_flag = self.shared || self.dry_run || self.debt;
        if self.unlimited && has_counting_flag {
            let reason = "an unlimited rule counts nothing; leave out shared, dry_run and debt";
            return Err(reason.into());
        }

        let mut rule = match self.rate {
            Some(rate) => LimitRule::new(keys, rate),
            None => LimitRule::unlimited(keys),
        };

        rule.shared = self.shared;
        rule.dry_run = self.dry_run;
        rule.debt = self.debt;
        Ok(rule)
    }
}

pub(super) fn declaration(name: &str, rule: &LimitRule) -> DeclaredRule {
    let row = rule_row(name, rule);
    DeclaredRule {
        name: row.name,
        keys: row.keys,
        rate: row.rate,
        shared: row.shared,
        dry_run: row.dry_run,
        debt: row.debt,
    }
}

/// Validates a file's rule. The `stored` rule passes unchanged, because an application's pattern
/// need not be in normal form.
pub(super) fn rule_from_declaration(
    rule: &DeclaredRule,
    stored: Option<&LimitRule>,
) -> Result<LimitRule, DeclarationError> {
    if let Some(stored) = stored
        && declaration(&rule.name, stored) == *rule
    {
        return Ok(stored.clone());
    }

    let DeclaredRule {
        name,
        keys,
        rate,
        shared,
        dry_run,
        debt,
    } = rule.clone();
    limit_input::check_name(&name).map_err(|error| ("name", error.to_string()))?;

    let pattern = match stored {
        Some(stored) if stored.keys == keys => keys.clone(),
        _ => limit_input::pattern(&keys).map_err(|reason| ("keys", reason))?,
    };
    limit_input::check_pattern(&pattern).map_err(|error| ("keys", error.to_string()))?;

    let unlimited = rate == "unlimited";
    let rate = if unlimited {
        None
    } else {
        let parsed_rate = rate
            .parse::<Rate>()
            .map_err(|error| ("rate", error.to_string()))?;
        Some(parsed_rate)
    };

    let raw = RawRule {
        keys,
        rate,
        shared,
        unlimited,
        dry_run,
        debt,
    };
    raw.with_pattern(pattern).map_err(|reason| ("rate", reason))
}

/// All rules, and the keys that any node has just denied.
pub(in crate::control) fn all(service: &Service) -> Result<LimitList, Refusal> {
    let rules = service.limit_rules()?.all();
    let mut limited: Vec<LimitedRow> = readable_as(&Limits::limited(service.cluster()));
    for row in &mut limited {
        row.dry_run = rule_of_bucket(&rules, &row.key).is_some_and(|rule| rule.dry_run);
    }

    let rules = rules
        .iter()
        .map(|(name, rule)| rule_row(name, rule))
        .collect();
    Ok(LimitList { rules, limited })
}

/// Finds a bucket's rule. The bucket's name begins with the rule's, which may itself contain
/// spaces.
fn rule_of_bucket<'a>(
    rules: &'a BTreeMap<String, LimitRule>,
    bucket: &str,
) -> Option<&'a LimitRule> {
    if let Some(rule) = rules.get(bucket) {
        return Some(rule);
    }

    bucket
        .rmatch_indices(' ')
        .find_map(|(offset, _)| rules.get(&bucket[..offset]))
}

pub(super) fn set(
    service: &Service,
    name: &str,
    rule: &RawRule,
    who: &str,
) -> Result<RuleChange, Refusal> {
    let rule = rule.validate()?;
    let rules = service.limit_rules()?;

    let line = OrderLine::for_rule(name, Some(&rule));
    let answer = RuleChange {
        rule: rule_row(name, &rule),
        old: rules.get(name).map(|old| rule_row(name, &old)),
        warning: limit_input::warning(&rule.keys),
    };

    rules.set(name, rule)?;
    let has_changed = answer.old.as_ref() != Some(&answer.rule);
    if has_changed {
        line.publish_author(service.cluster(), who);
    }

    Ok(answer)
}

pub(in crate::control) fn remove(
    service: &Service,
    name: &str,
    who: &str,
) -> Result<RuleRemoval, Refusal> {
    let line = OrderLine::for_rule(name, None);
    let removed = service.limit_rules()?.remove(name)?;
    if removed {
        line.publish_author(service.cluster(), who);
    }

    Ok(RuleRemoval {
        removed,
        current: service.is_current(),
    })
}

/// The rules that apply to a key, each with its bucket.
pub(super) async fn show(service: &Service, key: &str) -> Result<KeyUsage, Refusal> {
    let key = limit_input::key(key)?;
    let lowercase_key = limit_input::with_lower_names(&key);
    let exact_usage = usage(service, key).await?;

    // Envoy's keys keep the case of their names, and those of checks over HTTP do not. So if the
    // exact key is unused, its lowercase form is tried.
    if lowercase_key != exact_usage.key && !is_used(&exact_usage) {
        let lowercase_usage = usage(service, lowercase_key).await?;
        if is_used(&lowercase_usage) {
            return Ok(lowercase_usage);
        }
    }

    Ok(exact_usage)
}

/// Refills a key's buckets. A shared bucket belongs to all keys, so it is refilled only if
/// `only_rule` names its rule.
pub(super) async fn reset(
    service: &Service,
    key: &str,
    only_rule: Option<&str>,
    who: &str,
) -> Result<KeyUsage, Refusal> {
    let key = show(service, key).await?.key;

    let mut selected_rules = service.limit_rules()?.applying(&key);
    selected_rules.retain(|(name, rule)| {
        let is_selected = match only_rule {
            Some(only_rule) => only_rule == &**name,
            None => !rule.shared,
        };
        is_selected && !rule.is_unlimited()
    });

    let mut rules = Vec::new();
    let mut failures = Vec::new();
    for (name, rule) in selected_rules {
        match Limits::reset(service.cluster(), &rule.charge(&name, &key)).await {
            Ok(usage) => rules.push(rule_usage(&name, &rule, Some(&usage))),
            Err(error) => failures.push((name, error)),
        }
    }

    if !rules.is_empty() {
        OrderLine::for_reset(&key, only_rule).publish_author(service.cluster(), who);
    }

    if !failures.is_empty() {
        return Err(reset_failure_message(&failures).into());
    }

    Ok(KeyUsage {
        key,
        rules,
        current: service.is_current(),
    })
}

/// Names each rule that was not reset, with its error.
fn reset_failure_message(failures: &[(Arc<str>, Error)]) -> String {
    let messages = failures
        .iter()
        .map(|(name, error)| format!("the rule {} was not reset: {error}", display::quoted(name)));
    messages.collect::<Vec<_>>().join("; ")
}

async fn usage(service: &Service, key: String) -> Result<KeyUsage, Refusal> {
    let mut rules = Vec::new();
    for (name, rule) in service.limit_rules()?.applying(&key) {
        let usage = if rule.is_unlimited() {
            None
        } else {
            let usage = Limits::usage(service.cluster(), &rule.charge(&name, &key)).await?;
            Some(usage)
        };
        rules.push(rule_usage(&name, &rule, usage.as_ref()));
    }

    Ok(KeyUsage {
        key,
        rules,
        current: service.is_current(),
    })
}

/// Whether the key has consumed anything from a bucket that it does not share with other keys.
fn is_used(key_usage: &KeyUsage) -> bool {
    let mut own_buckets = key_usage.rules.iter().filter(|row| !row.rule.shared);
    own_buckets.any(|row| row.usage.as_ref().is_some_and(|usage| usage.used > 0))
}

fn rule_usage(name: &str, rule: &LimitRule, usage: Option<&LimitUsage>) -> RuleUsage {
    RuleUsage {
        rule: rule_row(name, rule),
        usage: usage.map(usage_row),
    }
}

fn usage_row(usage: &LimitUsage) -> UsageRow {
    UsageRow {
        used: usage.used,
        remaining: usage.remaining,
        full_in: u64::try_from(usage.full_in.as_millis()).unwrap_or(u64::MAX),
        keeper: usage.keeper.to_string(),
    }
}

fn rule_row(name: &str, rule: &LimitRule) -> RuleRow {
    RuleRow {
        name: name.into(),
        keys: rule.keys.clone(),
        shared: rule.shared,
        rate: if rule.is_unlimited() {
            "unlimited".into()
        } else {
            rule.rate.to_string()
        },
        count: rule.rate.count(),
        period: u64::try_from(rule.rate.period().as_millis()).unwrap_or(u64::MAX),
        burst: rule.rate.burst_size(),
        mode: rule.rate.mode().to_string(),
        unlimited: rule.is_unlimited(),
        dry_run: rule.dry_run,
        debt: rule.debt,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rule_that_was_not_reset_is_named() {
        let reason = reset_failure_message(&[
            ("login".into(), Error::NotRunning),
            ("search".into(), Error::NotRunning),
        ]);

        assert!(
            reason.contains("login") && reason.contains("search"),
            "{reason}"
        );
    }
}
