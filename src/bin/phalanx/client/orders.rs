//! Formats the answers to orders, and decides on their exit codes.

use std::{
    collections::BTreeSet,
    io::{IsTerminal, stderr},
    path::Path,
    process::Command,
    time::Duration,
};

use phalanx::{
    NodeId,
    lb::{BackendState, PoolMargin, drain::DrainState, external::DrainAnswer},
};
use serde_json::Value;

use crate::{
    client::{
        backends::{balancer_line, entry_fields},
        format::{sanitize, sanitized_report},
        options::DrainFlags,
        protocol::{
            DrainProgress, DrainReport, EntryChange, EntryRemoval, ForEach, FreezeState, OrderPart,
            Undrained, describe_departed,
        },
    },
    report::{Report, shell_quoted},
};

/// The user name recorded with an order. It decides whose drains an `undrain` ends, so it must be
/// the same in a shell and in a service that has no such variable.
pub(super) fn author() -> String {
    let mut names = ["SUDO_USER", "USER", "LOGNAME"]
        .into_iter()
        .filter_map(|name| std::env::var(name).ok());
    names
        .find(|name| !name.is_empty())
        .or_else(account_name)
        .unwrap_or_default()
}

fn account_name() -> Option<String> {
    let output = Command::new("id").arg("-un").output().ok()?;
    let name = String::from_utf8(output.stdout).ok()?;
    Some(name.trim().into())
}

/// Adds a warning that "nothing to do" is only this node's view, unless the node is in sync.
pub(super) fn warn_if_stale(report: Report, is_current: bool) -> Report {
    if is_current {
        report
    } else {
        report.line(
            "  this node is not in sync with its cluster: others may have it, so try again later",
        )
    }
}

/// The lines on the pools that an order has emptied, and on the nodes that could not be asked.
pub(super) fn consequences(emptied: &[PoolMargin], silent: &BTreeSet<NodeId>) -> Vec<String> {
    let emptied = emptied.iter().map(|margin| {
        format!(
            "  {} has no ready backend left: its requests fail",
            pool_name(margin)
        )
    });
    let silent = silent
        .iter()
        .map(|node| format!("  no answer from {node}: its servers and floor were not checked"));
    emptied.chain(silent).collect()
}

/// An order with its author, time and reason: `alice's order of 2026-01-02T03:04:05Z: disk swap`.
fn order_text(order: &OrderPart) -> String {
    let subject = if order.drain.who.is_empty() {
        "an order".into()
    } else {
        format!("{}'s order", order.drain.who)
    };
    let reason = if order.drain.why.is_empty() {
        String::new()
    } else {
        format!(": {}", order.drain.why)
    };
    format!("{subject} of {}{reason}", order.given_at)
}

pub(super) fn ended_order_lines(answer: &Undrained) -> impl Iterator<Item = String> {
    let orders = answer
        .orders
        .iter()
        .map(|order| format!("  this ends {}", order_text(order)));
    let rolls = answer.rolls.iter().map(|roll| {
        format!(
            "  {roll} is running there, and stops; drain {} again if it is not ready",
            answer.backend
        )
    });
    orders.chain(rolls)
}

/// Names the pool of a margin.
fn pool_name(margin: &PoolMargin) -> String {
    if margin.pool.is_empty() {
        "the pool without a name".into()
    } else {
        format!("pool {}", sanitize(&margin.pool))
    }
}

pub(super) fn shell_words<'a>(backends: impl Iterator<Item = &'a String>) -> String {
    backends
        .map(|backend| shell_quoted(Path::new(&sanitize(backend))))
        .collect::<Vec<_>>()
        .join(" ")
}

pub(super) fn removal_report(answer: &EntryRemoval) -> Report {
    let summary = format!("{} was removed from the shared list", answer.backend);
    let mut lines = vec![summary];
    lines.extend(consequences(&answer.emptied, &answer.silent));
    sanitized_report(lines).fields(answer)
}

/// The report of `freeze` and `thaw`.
pub(super) fn freeze_report(answer: &FreezeState) -> Report {
    let node = &answer.node_id;
    let unchanged = if answer.changed { "" } else { " (unchanged)" };
    let report = if answer.frozen {
        let summary = format!("{node} is frozen: its balancers ignore the fleet{unchanged}");
        Report::new(summary).next("phalanx thaw")
    } else {
        Report::new(format!("{node} follows the fleet{unchanged}"))
    };
    report.fields(answer)
}

/// The report of a command that edits the shared list.
pub(super) fn change_report(answer: &ForEach<EntryChange>) -> Report {
    let mut lines = Vec::new();
    for change in answer.all() {
        let EntryChange {
            backend,
            entry,
            changed,
            state,
            held: hold,
            notes: remarks,
            ..
        } = change;

        let fields: Vec<_> = entry_fields(entry)
            .map(|(name, value)| field_text(name, value))
            .collect();
        let description = if fields.is_empty() {
            "as configured at each balancer".into()
        } else {
            fields.join(", ")
        };
        let unchanged = if *changed { "" } else { " (unchanged)" };
        lines.push(format!("{backend}: {description}{unchanged}"));

        // The description of a disabled backend shows its state already.
        if *state != BackendState::Ready && entry.disabled.is_none() {
            let effect = if answer.ignored_by.is_empty() {
                "it takes no requests: "
            } else {
                ""
            };
            lines.push(format!("  {effect}it is {state}"));
        }
        if let Some(hold) = hold {
            lines.push(format!("  at this node, {}", hold.why));
        }
        lines.extend(remarks.iter().map(|remark| format!("  {remark}")));
    }

    lines.extend(consequences(&answer.emptied, &answer.silent));
    lines.extend(ignored_order_lines(answer));
    sanitized_report(lines).fields(answer)
}

/// The lines on the nodes at which an order has no effect.
fn ignored_order_lines<T>(answer: &ForEach<T>) -> impl Iterator<Item = String> {
    answer
        .ignored_by
        .notes()
        .into_iter()
        .map(|remark| format!("  {remark}"))
}

fn field_text(name: &str, value: String) -> String {
    match name {
        "disabled" if value.is_empty() => "disabled".into(),
        "disabled" => format!("disabled: {value}"),
        "address" => value,
        "below_floor" => "even below the floor".into(),
        name => format!("{name} {value}"),
    }
}

/// Prints a drain's progress to standard error, if that is a terminal.
pub(super) fn show_progress(item: Value, json: bool) {
    let progress: DrainProgress = serde_json::from_value(item).unwrap_or_default();
    if !json && stderr().is_terminal() && progress.state == DrainState::Draining {
        eprintln!("{}", sanitize(&progress.still_open_or_unknown()));
    }
}

/// The report of `drain`. With a wait, the exit code is 0 only if the answer on every backend is
/// *drained*.
pub(super) fn drain_report(
    wait_timeout: Option<Duration>,
    flags: DrainFlags,
    answer: &ForEach<DrainReport>,
) -> Report {
    let mut lines: Vec<_> = answer
        .all()
        .flat_map(|report| drain_lines(wait_timeout, report))
        .collect();
    let pending: Vec<_> = answer
        .all()
        .filter(|report| report.answer() != DrainAnswer::Drained)
        .collect();

    if !pending.is_empty() && !answer.current {
        let line = "  this node is not in sync with its cluster: others may not have the order yet";
        lines.push(line.into());
    }
    if pending.is_empty() {
        let departed = describe_departed(&answer.first.departed);
        lines.extend(departed.map(|text| format!("  {text}")));
    }
    lines.extend(consequences(&answer.emptied, &answer.silent));

    let mut report = sanitized_report(lines).fields(answer);
    if answer.first.balancers.is_none() {
        report = report.field("balancers", Value::Null);
    }

    if pending.is_empty() {
        return report;
    }

    let backends = shell_words(pending.iter().map(|report| &report.progress.backend));
    if wait_timeout.is_none() {
        let wait = format!("phalanx drain {backends} --wait 600   (returns once none is open)");
        return report.next(wait);
    }

    let command = format!("phalanx drain {backends} --wait 600{flags}");
    report = report.next(format!("{command}   (keeps waiting)"));
    let has_lost_nodes = pending.iter().any(|drain| !drain.progress.lost.is_empty());
    if has_lost_nodes && !flags.skip_lost {
        report = report.next(format!(
            "{command} --skip-lost   (goes on without lost nodes)"
        ));
    }

    report
        .next(format!("phalanx undrain {backends}"))
        .negative()
}

fn drain_lines(wait_timeout: Option<Duration>, report: &DrainReport) -> Vec<String> {
    let progress = &report.progress;
    let backend = &report.progress.backend;
    let answer = report.answer();
    let unconfirmed: Vec<_> = progress.unconfirmed.iter().map(NodeId::as_str).collect();

    // Without a node to name, the reason is all that there is to report.
    if let DrainAnswer::Unknown { because, .. } = &answer
        && progress.unknown.is_empty()
    {
        return vec![format!("{backend} is not known to be drained: {because}")];
    }

    let headline = if answer == DrainAnswer::Drained {
        drained_headline(report)
    } else if let Some(timeout) = wait_timeout {
        format!(
            "{backend} is not drained within {} s",
            timeout.as_secs_f64()
        )
    } else {
        format!("{backend} {}", effect_of_drain(report))
    };

    let mut lines = vec![headline];
    if answer != DrainAnswer::Drained {
        lines.push(format!("  {}", progress.still_open()));
    }
    for order in &report.other_orders {
        lines.push(format!("  it also has {}", order_text(order)));
    }
    for remark in progress.notes() {
        lines.push(sanitize(&format!("  {remark}")));
    }

    let balancers = || report.balancers.iter().flatten();
    lines.extend(balancers().map(balancer_line));
    for (node, reason) in &progress.unknown {
        let has_line = balancers().any(|balancer| balancer.node_id == node.as_str());
        if !has_line {
            lines.push(format!("  {node}: unknown, because {reason}"));
        }
    }

    if !unconfirmed.is_empty() {
        let nodes = unconfirmed.join(", ");
        lines.push(format!(
            "  {nodes} never confirmed, and may still send it requests"
        ));
    }

    lines
}

/// States that a backend is drained, with the most important reservation.
fn drained_headline(report: &DrainReport) -> String {
    let progress = &report.progress;
    let backend = &progress.backend;

    if !progress.unconfirmed.is_empty() {
        format!("{backend} is drained at every balancer that can be reached")
    } else if !progress.old_workers.is_empty() {
        format!("{backend} is drained at every process that could be told")
    } else if report.served_by == 0 {
        format!("{backend} is drained: no balancer has it")
    } else if report.may_keep_idle {
        // Scripts search for the usual sentence, so this one begins with it.
        format!(
            "{backend} is drained: no balancer has a connection left in use; a program may keep idle ones"
        )
    } else {
        format!("{backend} is drained: no balancer has a connection left")
    }
}

/// Describes the effect of an incomplete drain on new requests.
fn effect_of_drain(report: &DrainReport) -> &'static str {
    let ignoring_count = report.progress.held_by.len();
    if ignoring_count > 0 && ignoring_count == report.served_by {
        return "is ordered to drain, but no balancer obeys";
    }

    if ignoring_count > 0 || matches!(report.answer(), DrainAnswer::Unknown { .. }) {
        return "is ordered to drain, but not every balancer obeys";
    }

    // The record of a failing balancer does not state whether its node only observes.
    let mut balancers = report.balancers.iter().flatten();
    if balancers.any(|balancer| matches!(balancer.answer, Some(DrainAnswer::Unknown { .. }))) {
        return "is ordered to drain, but not every balancer is known to obey";
    }

    "gets no new requests"
}

/// The backends that the orders of other authors keep drained.
pub(super) fn still_drained(answer: &ForEach<Undrained>) -> impl Iterator<Item = &String> {
    let results = answer.all().filter(|result| !result.kept.is_empty());
    results.map(|result| &result.backend)
}

pub(super) fn undrain_report(answer: &ForEach<Undrained>) -> Report {
    let mut lines = Vec::new();
    for result in answer.all() {
        let backend = &result.backend;
        let line = if !result.kept.is_empty() {
            format!("{backend} stays drained")
        } else if !result.undrained {
            format!("{backend} was not drained")
        } else if result.state != BackendState::Ready {
            let state = result.state;
            format!("{backend} is undrained, but still {state}")
        } else if answer.ignored_by.is_empty() {
            format!("{backend} takes requests again")
        } else {
            format!("{backend} is undrained")
        };
        lines.push(line);
        lines.extend(ended_order_lines(result));

        let kept = result.kept.iter().map(order_text);
        lines.extend(kept.map(|order| format!("  it still has {order}")));
    }

    lines.extend(ignored_order_lines(answer));
    let mut report = sanitized_report(lines).fields(answer);

    let still_drained = shell_words(still_drained(answer));
    if !still_drained.is_empty() {
        let command = format!("phalanx undrain {still_drained} --all   (ends those drains too)");
        return report.next(command).negative();
    }

    let not_ready = answer
        .all()
        .find(|result| result.undrained && result.state != BackendState::Ready);
    if let Some(result) = not_ready {
        let backend = shell_words(std::iter::once(&result.backend));
        report = report.next(format!("phalanx backends show {backend}"));
    }

    let has_changed_all = answer.all().all(|result| result.undrained);
    let has_changed_any = answer.all().any(|result| result.undrained);
    // Some of several backends may be ready already, which only a node in sync can know.
    if has_changed_all || (has_changed_any && answer.current) {
        return report;
    }

    warn_if_stale(report, answer.current).negative()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_drain_claims_to_stop_requests_only_if_every_balancer_is_known_to_apply_it() {
        let observer = json!({ "lb-1": "its node only observes" });
        let unknown = json!([{ "answer": { "is": "unknown", "because": "it has no state yet" } }]);

        let cases = [
            (json!({}), 1, json!([]), "gets no new requests"),
            (observer.clone(), 1, json!([]), "no balancer obeys"),
            (observer, 2, json!([]), "not every balancer obeys"),
            (json!({}), 1, unknown, "is known to obey"),
        ];

        for (held_by, served_by, balancers, expected_suffix) in cases {
            let report = json!({ "state": "draining", "answer": { "is": "open", "count": 1 }, "held_by": held_by, "served_by": served_by, "balancers": balancers });

            let effect = effect_of_drain(&serde_json::from_value(report).unwrap());
            assert!(effect.ends_with(expected_suffix), "{effect}");
        }
    }
}
