//! The `limits` commands: their requests, and the formatting of the answers.

use serde_json::Value;

use crate::{
    control::{
        options::LimitsCommand,
        protocol::Request,
        show::{TextTable, array, clean, plural, value},
    },
    report::Report,
};

/// Nodes named in the row of a limited key.
const NODES_MAX: usize = 4;

pub(super) fn name(command: Option<&LimitsCommand>) -> &'static str {
    match command {
        None | Some(LimitsCommand::List) => "limits",
        Some(LimitsCommand::Set { .. }) => "limits set",
        Some(LimitsCommand::Remove { .. }) => "limits remove",
    }
}

pub(super) fn request(command: Option<LimitsCommand>) -> Request {
    match command {
        None | Some(LimitsCommand::List) => Request::Limits {},
        Some(LimitsCommand::Set { name, keys, rate, burst, strict, shared }) => {
            let rate = burst.map_or(rate, |burst| rate.burst(burst));
            Request::SetLimit { name, keys, rate: if strict { rate.strict() } else { rate }, shared }
        }
        Some(LimitsCommand::Remove { name }) => Request::RemoveLimit { name },
    }
}

pub(super) fn report(command: Option<&LimitsCommand>, mut end: Value) -> Report {
    let report = |text: String| Report::new(name(command), clean(&text));
    match command {
        None | Some(LimitsCommand::List) => list(end),
        Some(LimitsCommand::Set { name, .. }) => {
            let mut report = report(format!("{name}: {}", described(&end["rule"])));
            if !end["old"].is_null() && end["old"] != end["rule"] {
                report = report.line(format!("  replaces {}", described(&end["old"])));
            }
            report.field("rule", end["rule"].take()).field("old", end["old"].take())
        }
        Some(LimitsCommand::Remove { name }) if end["removed"] == true => {
            report(format!("removed the rule {name}")).field("removed", true)
        }
        Some(LimitsCommand::Remove { name }) => {
            report(format!("there is no rule {name}")).field("removed", false).next("phalanx limits").no()
        }
    }
}

fn described(rule: &Value) -> String {
    format!("{} for {} matching {}", value(&rule["rate"]), scope(rule), value(&rule["keys"]))
}

fn scope(rule: &Value) -> &'static str {
    if rule["shared"] == true { "the sum of keys" } else { "each key" }
}

fn list(mut end: Value) -> Report {
    let (rules, limited) = (array(&end["rules"]), array(&end["limited"]));
    let summary = format!("{}, {} limited now", plural(rules.len(), "rule"), plural(limited.len(), "key"));
    let mut report = Report::new("limits", summary);
    if rules.is_empty() {
        report =
            report.next("phalanx limits set per-client '*' 100/s, and connect a balancer: docs/limits.md");
    } else {
        let mut table = TextTable::new(&["RULE", "KEYS", "RATE", "FOR"]);
        for rule in rules {
            table.row([value(&rule["name"]), value(&rule["keys"]), value(&rule["rate"]), scope(rule).into()]);
        }
        report = table.lines().into_iter().fold(report, Report::line);
    }
    if !limited.is_empty() {
        let mut table = TextTable::new(&["LIMITED", "LIMIT", "DENIED", "AT"]);
        for one in limited {
            table.row([
                value(&one["key"]),
                value(&one["limit"]),
                value(&one["denied"]),
                nodes(array(&one["nodes"])),
            ]);
        }
        report = table.lines().into_iter().fold(report.line(""), Report::line);
    }
    report.field("rules", end["rules"].take()).field("limited", end["limited"].take())
}

fn nodes(all: &[Value]) -> String {
    if all.len() > NODES_MAX {
        return plural(all.len(), "node");
    }
    all.iter().map(value).collect::<Vec<_>>().join(", ")
}
