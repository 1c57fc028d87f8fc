//! The `limits` commands: their requests, and the formatting of the answers.

use phalanx::lb::limits::Rate;
use serde_json::Value;

use crate::{
    client::{
        connection::parse_answer,
        format::{plural, sanitize, table},
        options::{LimitsCommand, RuleRate},
        orders::warn_if_stale,
        protocol::{KeyUsage, LimitList, Request, RuleChange, RuleRemoval, RuleRow},
    },
    report::{Failure, Report},
};

/// The maximum number of nodes named in the row of a limited key.
const NODES_MAX: usize = 4;

pub(super) fn request(command: Option<LimitsCommand>, author: String) -> Result<Request, Failure> {
    Ok(match command {
        None | Some(LimitsCommand::List) => Request::Limits {},
        Some(LimitsCommand::Set {
            name,
            keys,
            rate: RuleRate(rate),
            burst,
            strict,
            shared,
            dry_run,
            debt,
        }) => {
            let has_counting_option = burst.is_some() || strict || shared || dry_run || debt;
            if rate.is_none() && has_counting_option {
                let message = "an unlimited rule counts nothing; leave out --burst, --strict, --shared, --dry-run and --debt";
                return Err(Failure::usage(message));
            }

            let rate = rate.map(|rate| with_options(rate, burst, strict));
            Request::SetLimit {
                name,
                keys,
                rate,
                shared,
                unlimited: rate.is_none(),
                dry_run,
                debt,
                who: author,
            }
        }
        Some(LimitsCommand::Remove { name }) => Request::RemoveLimit { name, who: author },
        Some(LimitsCommand::Show { key }) => Request::ShowLimit { key },
        Some(LimitsCommand::Reset { key, rule }) => Request::ResetLimit {
            key,
            rule,
            who: author,
        },
    })
}

fn with_options(mut rate: Rate, burst: Option<u64>, is_strict: bool) -> Rate {
    if let Some(burst) = burst {
        rate = rate.burst(burst);
    }
    if is_strict {
        rate = rate.strict();
    }
    rate
}

pub(super) fn report(command: Option<&LimitsCommand>, answer: Value) -> Result<Report, Failure> {
    let report = match command {
        None | Some(LimitsCommand::List) => {
            let rules = parse_answer(answer)?;
            list(&rules)
        }
        Some(LimitsCommand::Set { name, .. }) => {
            let change = parse_answer(answer)?;
            set_report(name, &change)
        }
        Some(LimitsCommand::Show { .. }) => {
            let usage = parse_answer(answer)?;
            usage_report(&usage)
        }
        Some(LimitsCommand::Reset { rule, .. }) => {
            let usage = parse_answer(answer)?;
            reset_report(rule.as_deref(), &usage)
        }
        Some(LimitsCommand::Remove { name }) => {
            let removal = parse_answer(answer)?;
            removal_report(name, &removal)
        }
    };

    Ok(report)
}

fn set_report(name: &str, answer: &RuleChange) -> Report {
    let summary = format!("{name}: {}", describe_rule(&answer.rule));
    let replaced = answer.old.iter().filter(|old| **old != answer.rule);
    let lines = replaced.map(|old| sanitize(&format!("  replaces {}", describe_rule(old))));

    Report::new(sanitize(&summary))
        .lines(lines)
        .fields(answer)
        .warning(answer.warning.as_deref().map(sanitize))
}

fn usage_report(answer: &KeyUsage) -> Report {
    let key = &answer.key;
    let summary = match answer.rules.len() {
        0 => format!("{key}: no rule applies, so it is not limited"),
        count => format!("{key}: {}", plural(count, "rule")),
    };

    with_buckets(Report::new(sanitize(&summary)), answer)
}

fn reset_report(rule: Option<&str>, answer: &KeyUsage) -> Report {
    let key = &answer.key;
    let summary = match (answer.rules.len(), rule) {
        (0, Some(rule)) => format!("{key}: no rule {rule} counts it"),
        (0, None) => format!("{key}: it has no bucket of its own; name a shared rule with --rule"),
        (count, _) => format!("reset {key} under {}; before:", plural(count, "rule")),
    };

    with_buckets(Report::new(sanitize(&summary)), answer)
}

fn removal_report(name: &str, answer: &RuleRemoval) -> Report {
    if answer.removed {
        let summary = format!("removed the rule {name}");
        return Report::new(sanitize(&summary)).field("removed", true);
    }

    let summary = format!("there is no rule {name}");
    warn_if_stale(Report::new(sanitize(&summary)), answer.current)
        .field("removed", false)
        .next("phalanx limits")
        .negative()
}

fn with_buckets(report: Report, answer: &KeyUsage) -> Report {
    let report = warn_if_stale(report.fields(answer), answer.current);
    if answer.rules.is_empty() {
        return report.next("phalanx limits").negative();
    }

    let rows = answer.rules.iter().map(|row| {
        let [used, remaining, full_in, keeper] = match &row.usage {
            Some(usage) => [
                usage.used.to_string(),
                usage.remaining.to_string(),
                format_rounded_up(usage.full_in),
                usage.keeper.clone(),
            ],
            None => ["-"; 4].map(String::from),
        };
        [
            row.rule.name.clone(),
            rate(&row.rule),
            scope(&row.rule).into(),
            used,
            remaining,
            full_in,
            keeper,
        ]
    });

    let headers = [
        "RULE",
        "RATE",
        "FOR",
        "USED",
        "REMAINING",
        "FULL IN",
        "KEEPER",
    ];
    report.lines(table(&headers, rows))
}

fn format_rounded_up(millis: u64) -> String {
    const MINUTE: u64 = 60;
    const HOUR: u64 = 60 * MINUTE;

    let seconds = millis.div_ceil(1_000);
    if seconds < 2 * MINUTE {
        format!("{seconds}s")
    } else if seconds < 2 * HOUR {
        format!("{}min", seconds.div_ceil(MINUTE))
    } else {
        format!("{}h", seconds.div_ceil(HOUR))
    }
}

fn rate(rule: &RuleRow) -> String {
    let debt = if rule.debt { " with debt" } else { "" };
    with_dry_run_mark(&format!("{}{debt}", rule.rate), rule.dry_run)
}

fn with_dry_run_mark(rate: &str, is_dry_run: bool) -> String {
    if is_dry_run {
        format!("{rate} (dry run)")
    } else {
        rate.into()
    }
}

fn describe_rule(rule: &RuleRow) -> String {
    format!("{} for {} matching {}", rate(rule), scope(rule), rule.keys)
}

const fn scope(rule: &RuleRow) -> &'static str {
    if rule.shared {
        "the sum of keys"
    } else {
        "each key"
    }
}

fn list(answer: &LimitList) -> Report {
    let LimitList { rules, limited, .. } = answer;
    let dry_run_count = limited
        .iter()
        .filter(|limited_key| limited_key.dry_run)
        .count();
    let dry_run_suffix = if dry_run_count > 0 {
        format!(", {dry_run_count} over a dry run")
    } else {
        String::new()
    };
    let summary = format!(
        "{}, {} limited now{dry_run_suffix}",
        plural(rules.len(), "rule"),
        plural(limited.len() - dry_run_count, "key")
    );

    let mut report = Report::new(summary);
    if rules.is_empty() {
        let next_step =
            "phalanx limits set per-client '*' 100/s, and connect a balancer: docs/limits.md";
        report = report.next(next_step);
    } else {
        let rows = rules.iter().map(rule_cells);
        report = report.lines(table(&["RULE", "KEYS", "RATE", "FOR"], rows));
    }

    if !limited.is_empty() {
        let rows = limited.iter().map(|limited_key| {
            let nodes = if limited_key.nodes.len() > NODES_MAX {
                plural(limited_key.nodes.len(), "node")
            } else {
                limited_key.nodes.join(", ")
            };
            [
                limited_key.key.clone(),
                with_dry_run_mark(&limited_key.limit, limited_key.dry_run),
                limited_key.denied.to_string(),
                nodes,
            ]
        });
        report = report
            .line("")
            .lines(table(&["LIMITED", "LIMIT", "DENIED", "AT"], rows));
    }

    report.fields(answer)
}

fn rule_cells(rule: &RuleRow) -> [String; 4] {
    [
        rule.name.clone(),
        rule.keys.clone(),
        rate(rule),
        scope(rule).into(),
    ]
}
