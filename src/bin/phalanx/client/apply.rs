//! The commands `export`, `apply` and `sources`.

use std::{iter::Peekable, path::PathBuf};

use serde::Serialize;
use serde_json::Value;

use crate::{
    client::{
        connection::{Agent, parse_answer},
        format::{plural, sanitize, sanitized_report, table},
        list_file::{self, ListFile},
        options::ApplyOptions,
        orders,
        protocol::{
            AppliedChanges, ApplyReport, ApplyRequest, DeclaredList, REQUEST_LEN_MAX, Request,
            SourceList,
        },
    },
    report::{Failure, Report},
};

/// The bytes of a request that are reserved for the flags and the user's name.
const REQUEST_OVERHEAD_LEN: usize = 4_096;
/// The maximum number of bytes of declarations in one request.
const PART_LEN_MAX: usize = REQUEST_LEN_MAX - REQUEST_OVERHEAD_LEN;

pub(super) fn export_report(items: Vec<Value>, json: bool) -> Result<Report, Failure> {
    let mut list = DeclaredList::default();
    for item in items {
        let DeclaredList {
            backends, limits, ..
        } = parse_answer(item)?;
        list.backends.extend(backends);
        list.limits.extend(limits);
    }

    if !json {
        return Ok(Report::new(list_file::to_toml(&list)));
    }

    let counts = [
        plural(list.backends.len(), "backend"),
        plural(list.limits.len(), "limit rule"),
    ];
    Ok(Report::new(counts.join(", ")).fields(&list))
}

/// The request without the file's contents.
pub(super) fn request(options: &ApplyOptions) -> ApplyRequest {
    let mut request = ApplyRequest::default();
    request.prune = options.prune;
    request.dry_run = options.dry_run;
    request.allow_empty = options.allow_empty;
    request.below_floor = options.floor.below_floor;
    request.who = orders::author();
    request
}

/// Sends a file in parts that fit a request. The agent acts only on the last.
pub(super) async fn apply(
    options: &ApplyOptions,
    socket: Option<PathBuf>,
) -> Result<Report, Failure> {
    let to_failure =
        |reason: String| Failure::new(format!("{}; nothing was changed", sanitize(&reason)));
    let (file, list) = ListFile::read(&options.file).map_err(to_failure)?;
    let mut agent = Agent::connect(socket).await?;

    let mut backends = list.backends.into_iter().peekable();
    let mut limits = list.limits.into_iter().peekable();
    let mut parts_sent = 0;
    loop {
        let mut part = request(options);
        let mut len = 0;
        part.backends = take_fitting(&mut backends, &mut len);
        part.limits = take_fitting(&mut limits, &mut len);

        let has_more = backends.peek().is_some() || limits.peek().is_some();
        part.part = parts_sent;
        part.more = has_more;

        let (_, answer) = agent.request(&Request::Apply(part)).await?;
        if let Some(mistake) = answer.get("mistake") {
            let mistake = parse_answer(mistake.clone())?;
            return Err(to_failure(file.locate(&mistake)));
        }

        if !has_more {
            let report = parse_answer(answer)?;
            return Ok(apply_report(&report));
        }
        parts_sent += 1;
    }
}

/// Removes and returns the items that fit into a part that already has `len` bytes. An empty part
/// always gets one item.
fn take_fitting<T: Serialize>(
    items: &mut Peekable<impl Iterator<Item = T>>,
    len: &mut usize,
) -> Vec<T> {
    let mut part = Vec::new();
    while let Some(item) = items.peek() {
        let is_first = *len == 0;
        let item_len = serde_json::to_vec(item).map_or(0, |bytes| bytes.len());
        *len += item_len + ",".len();
        if !is_first && *len > PART_LEN_MAX {
            break;
        }
        part.extend(items.next());
    }

    part
}

pub(super) fn apply_report(answer: &ApplyReport) -> Report {
    let outcome = if !answer.changed {
        "nothing to change"
    } else if answer.dry_run {
        "dry run: nothing was changed"
    } else {
        "applied"
    };

    let mut lines = vec![outcome.to_owned()];
    let sections = [
        ("backends", &answer.backends),
        ("limit rules", &answer.limits),
    ];
    for (label, changes) in sections {
        let AppliedChanges {
            added,
            changed,
            removed,
            undeclared,
            ..
        } = changes;

        lines.push(format!("{label}: {changes}"));
        lines.extend(added.iter().map(|name| format!("  + {name}")));
        for (name, change) in changed {
            lines.push(format!("  ~ {name}: {change}"));
        }
        lines.extend(removed.iter().map(|name| format!("  - {name}")));

        if *undeclared > 0 {
            let line = format!("  {undeclared} not in the file, which --prune would remove");
            lines.push(line);
        }
    }

    lines.extend(answer.notes.iter().cloned());
    lines.extend(orders::consequences(&answer.emptied, &answer.silent));
    sanitized_report(lines).fields(answer)
}

pub(super) fn sources_report(answer: &SourceList) -> Report {
    // A source has one row for each node that runs it.
    let count = answer
        .sources
        .chunk_by(|first, second| first.source == second.source)
        .count();
    let report = Report::new(plural(count, "source")).fields(answer);
    if count == 0 {
        return report.next("add a [[source]] to an agent's configuration: docs/sources.md");
    }

    let rows = answer.sources.iter().map(|row| {
        let backend_count = match row.found {
            Some(count) => count.to_string(),
            None => "-".into(),
        };
        [
            sanitize(&row.source),
            row.node_id.to_string(),
            row.state.as_str().into(),
            backend_count,
            sanitize(&row.why),
        ]
    });
    report.lines(table(&["SOURCE", "NODE", "STATE", "FOUND", "DETAIL"], rows))
}
