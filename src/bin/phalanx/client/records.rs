//! Formats the answers of `get`, `keys`, `set` and `remove`.

use std::io::{IsTerminal, stdout};

use phalanx::NodeId;
use serde_json::{Value, json};

use crate::{
    client::{
        format::{ago, plural, sanitize, table, truncated_value, value},
        orders::warn_if_stale,
        protocol::{RecordRemoval, RecordRow, RecordWritten, ScanEnd, TypeRow},
    },
    report::Report,
};

pub(super) fn types(types: &[TypeRow]) -> Report {
    let rows = types.iter().map(|row| {
        let scope = if row.per_node { "each node" } else { "all" };
        [
            row.state_type.clone(),
            row.records.to_string(),
            scope.into(),
        ]
    });

    let lines = if types.is_empty() {
        Vec::new()
    } else {
        table(&["TYPE", "RECORDS", "OF"], rows)
    };

    Report::new(format!("{} of state", plural(types.len(), "type")))
        .lines(lines)
        .field("types", json!(types))
}

pub(super) fn keys(state_type: &str, keys: Vec<String>, end: &ScanEnd) -> Report {
    let heading = count_heading(keys.len(), "key", state_type, end);
    let report = Report::new(heading).lines(keys.iter().map(|key| sanitize(key)));
    report
        .field("keys", keys)
        .field("more", end.more)
        .warning(truncation_warning(end))
}

/// The report of `get`. A single shared record is printed as its value alone, for scripts, and
/// anything else as a table.
pub(super) fn list(
    state_type: &str,
    key: Option<&str>,
    records: &[RecordRow],
    end: &ScanEnd,
    json: bool,
) -> Report {
    let heading = count_heading(records.len(), "record", state_type, end);
    let report = if let Some(key) = key
        && records.is_empty()
    {
        let message = format!("{state_type}/{key}: there is no such record");
        Report::new(sanitize(&message)).without_output().negative()
    } else if let [record] = records
        && key.is_some()
        && !end.per_node
    {
        Report::new(plain_value(&record.value))
    } else if json || records.is_empty() {
        Report::new(heading)
    } else {
        let rows = records.iter().map(row);
        Report::new(heading).lines(table(&["KEY", "VALUE", "BY", "AGE"], rows))
    };

    report
        .field("records", json!(records))
        .field("more", end.more)
        .warning(truncation_warning(end))
}

fn truncation_warning(end: &ScanEnd) -> Option<String> {
    if !end.more {
        return None;
    }

    Some(format!(
        "the list ends after {}; raise --limit to get the rest",
        end.count
    ))
}

/// A value on its own. The control characters of a string are replaced only on a terminal.
fn plain_value(json: &Value) -> String {
    match json {
        Value::String(text) if !stdout().is_terminal() => text.clone(),
        _ => value(json),
    }
}

fn row(record: &RecordRow) -> [String; 4] {
    [
        record.key.clone(),
        truncated_value(&record.value),
        record.source_node.clone(),
        ago(record.age.as_ref()),
    ]
}

/// A heading such as `3 keys of drain`, which also says if the list is truncated.
fn count_heading(count: usize, noun: &str, state_type: &str, end: &ScanEnd) -> String {
    let more = if end.more { ", and more (--limit)" } else { "" };
    format!("{} of {}{more}", plural(count, noun), sanitize(state_type))
}

pub(super) fn write_report(name: &str, answer: &RecordWritten) -> Report {
    let record = answer.record.as_ref();
    let text = value(record.map_or(&Value::Null, |record| &record.value));
    let mut report = Report::new(format!("{name} = {text}"))
        .field("record", json!(record))
        .warning(answer.warning.as_deref().map(sanitize));

    let (Some(reached), Some(missing)) = (&answer.reached, &answer.missing) else {
        return report;
    };

    report = report.line(format!("  known to {}", plural(reached.len(), "node")));
    for (node, helper) in answer.second_hand.iter().flatten() {
        report = report.line(format!("  {node} confirmed second-hand, through {helper}"));
    }

    let silent_nodes = answer.silent.iter().flatten();
    let is_silent = |node: &&str| silent_nodes.clone().any(|silent| silent.as_str() == *node);
    let (mut silent, pending): (Vec<&str>, Vec<&str>) =
        missing.iter().map(NodeId::as_str).partition(is_silent);
    if !pending.is_empty() {
        let line = format!("  not yet to {}", pending.join(", "));
        report = report.line(line).negative();
    }

    // The agent lists itself as silent if it has not found its cluster yet.
    let writer = record.map(|record| record.source_node.as_str());
    if let Some(index) = silent.iter().position(|node| Some(*node) == writer) {
        let writer_id = silent.remove(index);
        let line = format!("  {writer_id} has it, but has not found its cluster yet");
        report = report.line(line).negative();
    }

    if !silent.is_empty() {
        let line = format!("  no answer from {}, which may have it", silent.join(", "));
        let forget = format!("phalanx forget {}   (if it is gone for good)", silent[0]);
        report = report.line(line).next(forget).negative();
    }

    report
        .field("reached", json!(reached))
        .field("missing", json!(missing))
        .field("silent", json!(answer.silent))
        .field("second_hand", json!(answer.second_hand))
}

pub(super) fn removal_report(name: &str, answer: &RecordRemoval) -> Report {
    let Some(record) = &answer.removed else {
        let report = Report::new(format!("{name}: there is no such record")).negative();
        return warn_if_stale(report, answer.current);
    };

    Report::new(format!("removed {name}")).field("removed", json!(record))
}
