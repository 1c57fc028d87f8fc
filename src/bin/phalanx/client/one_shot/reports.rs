//! Turns the agent's answer to a command into a report.

use serde_json::{Value, json};

use super::requests::waited;
use crate::{
    client::{
        apply, backends, balancers,
        connection::{typed, typed_items},
        event_line::dated,
        limits,
        options::{Ask, BackendsCommand},
        orders,
        protocol::{
            EventList, ExplainAnswer, InfoAnswer, JoinAnswer, MemberList, MemberPart, RecordRow,
            ReloadAnswer, StatsAnswer, TypeList,
        },
        records, roles,
        show::{
            MEMBER, clean, counted, counters, has_colours, member, painted, plural, report_of,
            table, value,
        },
    },
    report::{Failure, Report},
};

/// Formats an answer. `previous_stats` has the last counters of `stats --watch`; `json` skips the
/// table of records.
pub(in crate::client) fn report(
    command: &Ask,
    items: Vec<Value>,
    answer: Value,
    previous_stats: Option<&Value>,
    json: bool,
) -> Result<Report, Failure> {
    Ok(match command {
        Ask::Balancers { .. } => balancers::list(&typed(answer)?),
        Ask::Members { .. } | Ask::Top { .. } => members(typed(answer)?)?,
        Ask::Info => info(&typed(answer)?),
        Ask::Stats { .. } => stats(typed(answer)?, previous_stats),
        Ask::Get {
            state_type, key, ..
        } => {
            let rows: Vec<RecordRow> = typed_items(items)?;
            records::list(state_type, key.as_deref(), &rows, &typed(answer)?, json)
        }
        Ask::Keys {
            state_type: None, ..
        } => records::types(&typed::<TypeList>(answer)?.types),
        Ask::Keys {
            state_type: Some(state_type),
            ..
        } => records::keys(state_type, typed_items(items)?, &typed(answer)?),
        Ask::Set {
            state_type, key, ..
        } => records::written(&record_name(state_type, key), &typed(answer)?),
        Ask::Remove { state_type, key } => {
            records::removed(&record_name(state_type, key), &typed(answer)?)
        }
        Ask::Explain { node } => explained(node, typed(answer)?),
        Ask::Forget { node } => Report::new(format!("{node} is forgotten")),
        Ask::Join { addresses } => joined(addresses.len(), &typed(answer)?),
        Ask::Leave => Report::new("the node has left, and its agent ends"),
        Ask::Reload => reloaded(&typed(answer)?),
        Ask::Watch { .. } | Ask::Roll(_) => Report::new("it is shown as it happens"),
        Ask::Events { .. } => events(typed(answer)?),
        Ask::Backends { about: None, .. } => backends::list(&typed(answer)?),
        Ask::Backends {
            about: Some(BackendsCommand::Show { .. }),
            ..
        } => backends::one(typed(answer)?),
        Ask::Backends {
            about: Some(BackendsCommand::Remove { .. }),
            ..
        } => orders::removed(&typed(answer)?),
        Ask::Export => apply::exported(items, json)?,
        Ask::Apply(_) => apply::applied(&typed(answer)?),
        Ask::Sources => apply::sources(&typed(answer)?),
        Ask::Freeze | Ask::Thaw => orders::frozen(&typed(answer)?),
        Ask::Backends {
            about: Some(BackendsCommand::Add { .. }),
            ..
        }
        | Ask::Enable { .. }
        | Ask::Disable { .. }
        | Ask::Weight { .. } => orders::changed(&typed(answer)?),
        Ask::Drain {
            wait,
            then_close,
            strict,
            ..
        } => orders::drained(waited(*wait, *then_close), *strict, &typed(answer)?),
        Ask::Roles {
            adopt_from: Some(from),
            ..
        } => roles::adopted(from, &typed(answer)?),
        Ask::Roles { check, .. } => roles::status(&typed(answer)?, *check),
        Ask::Undrain { .. } => orders::undrained(&typed(answer)?),
        Ask::Limits {
            about: subcommand, ..
        } => limits::report(subcommand.as_ref(), answer)?,
    })
}

fn record_name(state_type: &str, key: &str) -> String {
    clean(&format!("{state_type}/{key}"))
}

pub(super) fn unknown(node: &str) -> Report {
    Report::new(format!("{}: no node of that name is known", clean(node))).no()
}

fn events(answer: EventList<Value>) -> Report {
    let events = answer.events;
    let report = Report::new(format!("{} remembered", plural(events.len(), "event")));
    report
        .lines(events.iter().map(dated))
        .field("events", events)
}

fn explained(node: &str, answer: ExplainAnswer) -> Report {
    let Some(text) = answer.text else {
        return unknown(node);
    };
    report_of(text.lines().map(Into::into)).field("explanation", answer.explanation)
}

/// Lists the members. The JSON has them as they were sent, without defaults for the fields that an
/// older agent omits.
fn members(answer: MemberList<Value>) -> Result<Report, Failure> {
    let members: Vec<MemberPart> = typed_items(answer.members.clone())?;
    let mut lines = table(&MEMBER, members.iter().map(member)).into_iter();
    let header = lines.next().unwrap_or_default();

    let mut report = Report::new(counted(&members.iter())).line(header);
    let colours = has_colours();
    for (member, line) in members.iter().zip(lines) {
        report = report.line(painted(&member.status, &line, colours));
    }

    Ok(report.field("members", answer.members))
}

/// Lists every field, also those that only a newer agent knows.
fn info(answer: &InfoAnswer) -> Report {
    let summary = format!("{}: {}", answer.info.node_id, answer.info.status);
    let mut report = Report::new(clean(&summary));

    let fields = json!(answer.info);
    for (name, field) in fields.as_object().into_iter().flatten() {
        if !field.is_null() {
            report = report.line(format!("  {:<16} {}", name.replace('_', " "), value(field)));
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

fn joined(address_count: usize, answer: &JoinAnswer) -> Report {
    let report =
        Report::new(format!("{} of {address_count} answered", answer.answered)).fields(answer);
    if answer.answered == 0 {
        report.next("see the agent's log for the reason").no()
    } else {
        report
    }
}

fn reloaded(answer: &ReloadAnswer) -> Report {
    let indented = |change: &String| format!("  {}", clean(change));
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
    fn json_output_keeps_unknown_fields_and_words_and_adds_none_to_a_member() {
        let members = json!([{ "node_id": "a", "status": "novel", "novel": 1 }]);
        let answer = json!({ "members": members, "summary": { "level": "novel", "text": "" } });
        let top = Ask::Top {
            filter: String::new(),
        };
        let output = report(&top, Vec::new(), answer, None, true).ok().unwrap();
        assert_eq!(output.into_json("top")["members"], members);

        let answer = json!({ "info": { "node_id": "a", "novel": 1 } });
        let output = report(&Ask::Info, Vec::new(), answer, None, true)
            .ok()
            .unwrap();
        assert_eq!(output.into_json("info")["info"]["novel"], 1);
    }

    /// The report of `get` for a type with one record.
    fn get_report(value: &str, json: bool) -> Report {
        let get = Ask::Get {
            state_type: "notes".into(),
            key: None,
            limit: 9,
        };
        let record = json!({ "key": "k", "value": value, "source_node": "a", "age": 0 });
        let result = report(&get, vec![record], json!({ "per_node": false }), None, json);
        result.ok().unwrap()
    }

    #[test]
    fn records_are_a_table_for_people_only() {
        let long = "x".repeat(70_000);

        let row = get_report(&long, false).text()[2].clone();
        assert!(row.ends_with("x…  a   0.0 s"), "{row}");
        assert!(row.chars().count() < 100, "{row}");

        assert_eq!(get_report(&long, true).text(), ["1 record of notes"]);
        let object = get_report(&long, true).into_json("get");
        assert_eq!(object["records"][0]["value"], long);
    }
}
