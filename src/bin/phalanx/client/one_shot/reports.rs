//! Turns the agent's answer to a command into a report.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::requests::wait_timeout;
use crate::{
    client::{
        apply, backends, balancers,
        connection::{parse_answer, parse_items},
        event_line::format_dated_event,
        format::{
            MEMBER_HEADERS, colourize, counters, has_colours, member_cells, plural, sanitize,
            sanitized_report, status_counts, table, value,
        },
        limits,
        options::{BackendsCommand, ClientCommand},
        orders,
        protocol::{
            EventList, ExplainAnswer, InfoAnswer, JoinAnswer, MemberList, MemberPart, RecordRow,
            ReloadAnswer, StatsAnswer, TypeList,
        },
        records, roles,
    },
    report::{Failure, Report},
};

/// Formats an answer. `previous_stats` has the last counters of `stats --watch`; `json` skips the
/// table of records.
pub(in crate::client) fn report(
    command: &ClientCommand,
    items: Vec<Value>,
    answer: Value,
    previous_stats: Option<&Value>,
    json: bool,
) -> Result<Report, Failure> {
    match command {
        ClientCommand::Balancers { .. } => render(answer, balancers::list),
        ClientCommand::Members { .. } | ClientCommand::Top { .. } => {
            parse_answer(answer).and_then(members)
        }
        ClientCommand::Info => render(answer, info),
        ClientCommand::Stats { .. } => {
            parse_answer(answer).map(|answer| stats(answer, previous_stats))
        }
        ClientCommand::Get {
            state_type, key, ..
        } => {
            let rows: Vec<RecordRow> = parse_items(items)?;
            let end = parse_answer(answer)?;
            Ok(records::list(state_type, key.as_deref(), &rows, &end, json))
        }
        ClientCommand::Keys {
            state_type: None, ..
        } => render(answer, |list: &TypeList| records::types(&list.types)),
        ClientCommand::Keys {
            state_type: Some(state_type),
            ..
        } => {
            let keys = parse_items(items)?;
            render(answer, |end| records::keys(state_type, keys, end))
        }
        ClientCommand::Set {
            state_type, key, ..
        } => {
            let name = record_name(state_type, key);
            render(answer, |written| records::write_report(&name, written))
        }
        ClientCommand::Remove { state_type, key } => {
            let name = record_name(state_type, key);
            render(answer, |removal| records::removal_report(&name, removal))
        }
        ClientCommand::Explain { node } => {
            parse_answer(answer).map(|answer| explain_report(node, answer))
        }
        ClientCommand::Forget { nodes } => {
            let lines = nodes.iter().map(|node| format!("{node} is forgotten"));
            Ok(sanitized_report(lines))
        }
        ClientCommand::Join { addresses } => {
            render(answer, |joined| join_report(addresses.len(), joined))
        }
        ClientCommand::Leave => Ok(Report::new("the node has left, and its agent ends")),
        ClientCommand::Reload => render(answer, reload_report),
        ClientCommand::Watch { .. } | ClientCommand::Roll(_) => {
            Ok(Report::new("it is shown as it happens"))
        }
        ClientCommand::Events { .. } => parse_answer(answer).map(events),
        ClientCommand::Backends { about, .. } => backends_report(about.as_ref(), answer),
        ClientCommand::Export => apply::export_report(items, json),
        ClientCommand::Apply(_) => render(answer, apply::apply_report),
        ClientCommand::Sources => render(answer, apply::sources_report),
        ClientCommand::Freeze | ClientCommand::Thaw => render(answer, orders::freeze_report),
        ClientCommand::Enable { .. }
        | ClientCommand::Disable { .. }
        | ClientCommand::Weight { .. } => render(answer, orders::change_report),
        ClientCommand::Drain {
            wait,
            then_close,
            flags,
            ..
        } => {
            let timeout = wait_timeout(*wait, *then_close);
            render(answer, |drains| {
                orders::drain_report(timeout, *flags, drains)
            })
        }
        ClientCommand::Roles {
            adopt_from: Some(from),
            ..
        } => render(answer, |adopted| roles::adoption_report(from, adopted)),
        ClientCommand::Roles { check, .. } => {
            render(answer, |status| roles::status(status, *check))
        }
        ClientCommand::Undrain { .. } => render(answer, orders::undrain_report),
        ClientCommand::Limits {
            about: subcommand, ..
        } => limits::report(subcommand.as_ref(), answer),
    }
}

fn backends_report(subcommand: Option<&BackendsCommand>, answer: Value) -> Result<Report, Failure> {
    match subcommand {
        None => render(answer, backends::list),
        Some(BackendsCommand::Show { .. }) => parse_answer(answer).map(backends::detailed_report),
        Some(BackendsCommand::Add { .. }) => render(answer, orders::change_report),
        Some(BackendsCommand::Remove { .. }) => render(answer, orders::removal_report),
    }
}

/// Parses an answer as the type that `to_report` takes, and returns its report.
fn render<T: DeserializeOwned>(
    answer: Value,
    to_report: impl FnOnce(&T) -> Report,
) -> Result<Report, Failure> {
    let parsed = parse_answer(answer)?;
    Ok(to_report(&parsed))
}

fn record_name(state_type: &str, key: &str) -> String {
    sanitize(&format!("{state_type}/{key}"))
}

pub(super) fn unknown_node_report(node: &str) -> Report {
    Report::new(format!("{}: no node of that name is known", sanitize(node))).negative()
}

fn events(answer: EventList<Value>) -> Report {
    let events = answer.events;
    let report = Report::new(format!("{} remembered", plural(events.len(), "event")));
    report
        .lines(events.iter().map(format_dated_event))
        .field("events", events)
}

fn explain_report(node: &str, answer: ExplainAnswer) -> Report {
    let Some(text) = answer.text else {
        return unknown_node_report(node);
    };
    sanitized_report(text.lines().map(Into::into)).field("explanation", answer.explanation)
}

/// Lists the members. The JSON has them as they were sent.
fn members(answer: MemberList<Value>) -> Result<Report, Failure> {
    let members: Vec<MemberPart> = parse_items(answer.members.clone())?;
    let mut lines = table(&MEMBER_HEADERS, members.iter().map(member_cells)).into_iter();
    let header = lines.next().unwrap_or_default();

    let mut report = Report::new(status_counts(&members.iter())).line(header);
    let colours = has_colours();
    for (member, line) in members.iter().zip(lines) {
        report = report.line(colourize(&member.status, &line, colours));
    }

    Ok(report.field("members", answer.members))
}

/// Lists every field, including those that only a newer agent knows.
fn info(answer: &InfoAnswer) -> Report {
    let summary = format!("{}: {}", answer.info.node_id, answer.info.status);
    let mut report = Report::new(sanitize(&summary));

    let fields = json!(answer.info);
    for (name, field) in fields.as_object().into_iter().flatten() {
        if !field.is_null() {
            let label = name.replace('_', " ");
            report = report.line(format!("  {label:<16} {}", value(field)));
        }
    }

    report.field("info", fields)
}

fn stats(answer: StatsAnswer, previous_stats: Option<&Value>) -> Report {
    let stats = answer.stats;
    let node_id = value(&stats["membership"]["node_id"]);
    Report::new(format!("what {node_id} counts"))
        .lines(counters(&stats, previous_stats))
        .field("stats", stats)
}

fn join_report(address_count: usize, answer: &JoinAnswer) -> Report {
    let summary = format!("{} of {address_count} answered", answer.answered);
    let report = Report::new(summary).fields(answer);

    if answer.answered == 0 {
        report.next("see the agent's log for the reason").negative()
    } else {
        report
    }
}

fn reload_report(answer: &ReloadAnswer) -> Report {
    let indented = |change: &String| format!("  {}", sanitize(change));
    let text = if answer.changes.is_empty() {
        "nothing new was taken over"
    } else {
        "taken over:"
    };
    let mut report = Report::new(text).lines(answer.changes.iter().map(indented));

    if !answer.needs_restart.is_empty() {
        report = report
            .line("not before the agent starts again:")
            .lines(answer.needs_restart.iter().map(indented));
    }

    report.fields(answer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_output_keeps_unknown_fields_and_values_and_adds_no_defaults_to_a_member() {
        let members = json!([{ "node_id": "a", "status": "novel", "novel": 1 }]);
        let answer = json!({ "members": members, "summary": { "level": "novel", "text": "" } });
        let top = ClientCommand::Top {
            filter: String::new(),
        };
        let json = true;
        let output = report(&top, Vec::new(), answer, None, json).ok().unwrap();
        assert_eq!(output.into_json("top")["members"], members);

        let answer = json!({ "info": { "node_id": "a", "novel": 1 } });
        let output = report(&ClientCommand::Info, Vec::new(), answer, None, json)
            .ok()
            .unwrap();
        assert_eq!(output.into_json("info")["info"]["novel"], 1);
    }

    /// The report of `get` for a type with one record.
    fn get_report(value: &str, json: bool) -> Report {
        let get = ClientCommand::Get {
            state_type: "notes".into(),
            key: None,
            limit: Some(9),
        };
        let record = json!({ "key": "k", "value": value, "source_node": "a", "age": 0 });
        let result = report(&get, vec![record], json!({ "per_node": false }), None, json);
        result.ok().unwrap()
    }

    #[test]
    fn records_are_tabulated_and_truncated_only_in_text_output() {
        let long = "x".repeat(70_000);
        let as_text = false;
        let as_json = true;

        let row = get_report(&long, as_text).text()[2].clone();
        assert!(row.ends_with("x…  a   0.0 s"), "{row}");
        assert!(row.chars().count() < 100, "{row}");

        assert_eq!(get_report(&long, as_json).text(), ["1 record of notes"]);
        let object = get_report(&long, as_json).into_json("get");
        assert_eq!(object["records"][0]["value"], long);
    }
}
