//! The `limits` commands: their requests, and the formatting of the answers.

use serde_json::Value;

use crate::{
    client::{
        connection::typed,
        options::{LimitsCommand, RuleRate},
        orders::unless_stale,
        protocol::{KeyUsage, LimitList, Request, RuleChange, RuleRemoval, RuleRow},
        show::{clean, plural, table},
    },
    report::{Failure, Report},
};

/// Nodes named in the row of a limited key.
const NODES_MAX: usize = 4;

pub(super) fn request(command: Option<LimitsCommand>, who: String) -> Result<Request, Failure> {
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
            if rate.is_none() && (burst.is_some() || strict || shared || dry_run || debt) {
                let fault = "an unlimited rule counts nothing; leave out --burst, --strict, --shared, --dry-run and --debt";
                return Err(Failure::usage(fault));
            }
            let rate = rate.map(|rate| burst.map_or(rate, |burst| rate.burst(burst)));
            let rate = rate.map(|rate| if strict { rate.strict() } else { rate });
            Request::SetLimit {
                name,
                keys,
                rate,
                shared,
                unlimited: rate.is_none(),
                dry_run,
                debt,
                who,
            }
        }
        Some(LimitsCommand::Remove { name }) => Request::RemoveLimit { name, who },
        Some(LimitsCommand::Show { key }) => Request::ShowLimit { key },
        Some(LimitsCommand::Reset { key, rule }) => Request::ResetLimit { key, rule, who },
    })
}

pub(super) fn report(command: Option<&LimitsCommand>, answer: Value) -> Result<Report, Failure> {
    let report = |text: String| Report::new(clean(&text));
    Ok(match command {
        None | Some(LimitsCommand::List) => list(&typed(answer)?),
        Some(LimitsCommand::Set { name, .. }) => {
            let answer: RuleChange = typed(answer)?;
            let replaced = answer.old.iter().filter(|old| **old != answer.rule);
            let lines = replaced.map(|old| clean(&format!("  replaces {}", described(old))));
            report(format!("{name}: {}", described(&answer.rule)))
                .lines(lines)
                .fields(&answer)
                .warning(answer.warning.as_deref().map(clean))
        }
        Some(LimitsCommand::Show { .. }) => {
            let answer: KeyUsage = typed(answer)?;
            let summary = match answer.rules.len() {
                0 => format!("{}: no rule applies, so it is not limited", answer.key),
                count => format!("{}: {}", answer.key, plural(count, "rule")),
            };
            with_buckets(report(summary), &answer)
        }
        Some(LimitsCommand::Reset { rule, .. }) => {
            let answer: KeyUsage = typed(answer)?;
            let summary = match (answer.rules.len(), rule) {
                (0, Some(rule)) => format!("{}: no rule {rule} counts it", answer.key),
                (0, None) => {
                    format!(
                        "{}: it has no bucket of its own; name a shared rule with --rule",
                        answer.key
                    )
                }
                (count, _) => format!(
                    "reset {} under {}; before:",
                    answer.key,
                    plural(count, "rule")
                ),
            };
            with_buckets(report(summary), &answer)
        }
        Some(LimitsCommand::Remove { name }) => match typed(answer)? {
            RuleRemoval { removed: true, .. } => {
                report(format!("removed the rule {name}")).field("removed", true)
            }
            RuleRemoval { current, .. } => {
                unless_stale(report(format!("there is no rule {name}")), current)
                    .field("removed", false)
                    .next("phalanx limits")
                    .no()
            }
        },
    })
}

fn with_buckets(report: Report, answer: &KeyUsage) -> Report {
    let report = unless_stale(report.fields(answer), answer.current);
    if answer.rules.is_empty() {
        return report.next("phalanx limits").no();
    }
    let rows = answer.rules.iter().map(|row| {
        let [used, remaining, full_in, keeper] = match &row.usage {
            Some(it) => [
                it.used.to_string(),
                it.remaining.to_string(),
                rounded_up(it.full_in),
                it.keeper.clone(),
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
    report.lines(table(
        &[
            "RULE",
            "RATE",
            "FOR",
            "USED",
            "REMAINING",
            "FULL IN",
            "KEEPER",
        ],
        rows,
    ))
}

fn rounded_up(millis: u64) -> String {
    match millis.div_ceil(1_000) {
        seconds @ ..120 => format!("{seconds}s"),
        seconds @ ..7_200 => format!("{}min", seconds.div_ceil(60)),
        seconds => format!("{}h", seconds.div_ceil(3_600)),
    }
}

fn rate(rule: &RuleRow) -> String {
    let debt = if rule.debt { " with debt" } else { "" };
    marked(&format!("{}{debt}", rule.rate), rule.dry_run)
}

fn marked(rate: &str, is_dry_run: bool) -> String {
    if is_dry_run {
        format!("{rate} (dry run)")
    } else {
        rate.into()
    }
}

fn described(rule: &RuleRow) -> String {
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
    let dry = limited.iter().filter(|one| one.dry_run).count();
    let of_dry_runs = if dry > 0 {
        format!(", {dry} over a dry run")
    } else {
        String::new()
    };
    let summary = format!(
        "{}, {} limited now{of_dry_runs}",
        plural(rules.len(), "rule"),
        plural(limited.len() - dry, "key")
    );
    let mut report = Report::new(summary);
    if rules.is_empty() {
        report = report.next(
            "phalanx limits set per-client '*' 100/s, and connect a balancer: docs/limits.md",
        );
    } else {
        let row = |rule: &RuleRow| {
            [
                rule.name.clone(),
                rule.keys.clone(),
                rate(rule),
                scope(rule).into(),
            ]
        };
        report = report.lines(table(
            &["RULE", "KEYS", "RATE", "FOR"],
            rules.iter().map(row),
        ));
    }
    if !limited.is_empty() {
        let rows = limited.iter().map(|one| {
            let nodes = if one.nodes.len() > NODES_MAX {
                plural(one.nodes.len(), "node")
            } else {
                one.nodes.join(", ")
            };
            [
                one.key.clone(),
                marked(&one.limit, one.dry_run),
                one.denied.to_string(),
                nodes,
            ]
        });
        report = report
            .line("")
            .lines(table(&["LIMITED", "LIMIT", "DENIED", "AT"], rows));
    }
    report.fields(answer)
}
