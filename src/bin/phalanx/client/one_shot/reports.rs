//! Turns the agent's answer to a command into a report.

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
    Ok(match command {
        ClientCommand::Balancers { .. } => balancers::list(&parse_answer(answer)?),
        ClientCommand::Members { .. } | ClientCommand::Top { .. } => {
            members(parse_answer(answer)?)?
        }
        ClientCommand::Info => info(&parse_answer(answer)?),
        ClientCommand::Stats { .. } => stats(parse_answer(answer)?, previous_stats),
        ClientCommand::Get {
            state_type, key, ..
        } => {
            let rows: Vec<RecordRow> = parse_items(items)?;
            let end = parse_answer(answer)?;
            records::list(state_type, key.as_deref(), &rows, &end, json)
        }
        ClientCommand::Keys {
            state_type: None, ..
        } => records::types(&parse_answer::<TypeList>(answer)?.types),
        ClientCommand::Keys {
            state_type: Some(state_type),
            ..
        } => records::keys(state_type, parse_items(items)?, &parse_answer(answer)?),
        ClientCommand::Set {
            state_type, key, ..
        } => records::write_report(&record_name(state_type, key), &parse_answer(answer)?),
        ClientCommand::Remove { state_type, key } => {
            records::removal_report(&record_name(state_type, key), &parse_answer(answer)?)
        }
        ClientCommand::Explain { node } => explain_report(node, parse_answer(answer)?),
        ClientCommand::Forget { node } => Report::new(format!("{node} is forgotten")),
        ClientCommand::Join { addresses } => join_report(addresses.len(), &parse_answer(answer)?),
        ClientCommand::Leave => Report::new("the node has left, and its agent ends"),
        ClientCommand::Reload => reload_report(&parse_answer(answer)?),
        ClientCommand::Watch { .. } | ClientCommand::Roll(_) => {
            Report::new("it is shown as it happens")
        }
        ClientCommand::Events { .. } => events(parse_answer(answer)?),
        ClientCommand::Backends { about: None, .. } => backends::list(&parse_answer(answer)?),
        ClientCommand::Backends {
            about: Some(BackendsCommand::Show { .. }),
            ..
        } => backends::detailed_report(parse_answer(answer)?),
        ClientCommand::Backends {
            about: Some(BackendsCommand::Remove { .. }),
            ..
        } => orders::removal_report(&parse_answer(answer)?),
        ClientCommand::Export => apply::export_report(items, json)?,
        ClientCommand::Apply(_) => apply::apply_report(&parse_answer(answer)?),
        ClientCommand::Sources => apply::sources_report(&parse_answer(answer)?),
        ClientCommand::Freeze | ClientCommand::Thaw => {
            orders::freeze_report(&parse_answer(answer)?)
        }
        ClientCommand::Backends {
            about: Some(BackendsCommand::Add { .. }),
            ..
        }
        | ClientCommand::Enable { .. }
        | ClientCommand::Disable { .. }
        | ClientCommand::Weight { .. } => orders::change_report(&parse_answer(answer)?),
        ClientCommand::Drain {
            wait,
            then_close,
            strict,
            ..
        } => {
            let timeout = wait_timeout(*wait, *then_close);
            orders::drain_report(timeout, *strict, &parse_answer(answer)?)
        }
        ClientCommand::Roles {
            adopt_from: Some(from),
            ..
        } => roles::adoption_report(from, &parse_answer(answer)?),
        ClientCommand::Roles { check, .. } => roles::status(&parse_answer(answer)?, *check),
        ClientCommand::Undrain { .. } => orders::undrain_report(&parse_answer(answer)?),
        ClientCommand::Limits {
            about: subcommand, ..
        } => limits::report(subcommand.as_ref(), answer)?,
    })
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

/// Lists the members. The JSON has them as they were sent, without defaults for the fields that an
/// older agent omits.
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
        let output = report(&top, Vec::new(), answer, None, true).ok().unwrap();
        assert_eq!(output.into_json("top")["members"], members);

        let answer = json!({ "info": { "node_id": "a", "novel": 1 } });
        let output = report(&ClientCommand::Info, Vec::new(), answer, None, true)
            .ok()
            .unwrap();
        assert_eq!(output.into_json("info")["info"]["novel"], 1);
    }

    /// The report of `get` for a type with one record.
    fn get_report(value: &str, json: bool) -> Report {
        let get = ClientCommand::Get {
            state_type: "notes".into(),
            key: None,
            limit: 9,
        };
        let record = json!({ "key": "k", "value": value, "source_node": "a", "age": 0 });
        let result = report(&get, vec![record], json!({ "per_node": false }), None, json);
        result.ok().unwrap()
    }

    #[test]
    fn records_are_tabulated_and_truncated_only_in_text_output() {
        let long = "x".repeat(70_000);

        let row = get_report(&long, false).text()[2].clone();
        assert!(row.ends_with("x…  a   0.0 s"), "{row}");
        assert!(row.chars().count() < 100, "{row}");

        assert_eq!(get_report(&long, true).text(), ["1 record of notes"]);
        let object = get_report(&long, true).into_json("get");
        assert_eq!(object["records"][0]["value"], long);
    }
}
