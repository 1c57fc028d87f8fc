//! The final report of a roll: its plan, its success, or the backends that remain and the command
//! that rolls them.

use std::path::Path;

use super::{commands::variables, steps::Roll, turn::Stage};
use crate::{
    client::{
        format::{format_duration, sanitize, sanitized_report},
        options::RollOptions,
        protocol::{RollAnswer, RollEndpoint, TurnStanding},
    },
    report::{Failure, Report, shell_quoted},
};

/// The report of `--dry-run`.
pub(super) fn plan(answer: &RollAnswer, options: &RollOptions) -> Report {
    let turns = &answer.turns;
    let mut lines = vec!["a roll would go in this order; nothing was changed".to_owned()];
    for (number, turn) in (1..).zip(turns) {
        let remark = match &turn.standing {
            TurnStanding::Skipped { why: reason, .. } => format!(": skipped: {reason}"),
            TurnStanding::Inherited => ": an earlier roll has left it drained".into(),
            TurnStanding::Down => ": it is down, and needs no room".into(),
            _ => String::new(),
        };
        let total = turns.len();
        lines.push(format!("{} ({number} of {total}){remark}", turn.backend));

        if !matches!(turn.standing, TurnStanding::Skipped { .. }) {
            if let Some(first) = turn.endpoints.first() {
                lines.push(format!("  run   {}", invocation(&options.run, first)));
            }
            for endpoint in &turn.endpoints {
                lines.push(format!("  ready {}", invocation(&options.ready, endpoint)));
            }
        }
    }

    lines.extend(answer.warnings.iter().cloned());
    for other_roll in &answer.notes {
        lines.push(format!("it cannot begin while {other_roll}"));
    }

    sanitized_report(lines)
        .field("dry_run", true)
        .field("turns", serde_json::json!(turns))
        .field("warnings", answer.warnings.clone())
        .field("run", options.run.as_str())
        .field("ready", options.ready.as_str())
}

/// A command as a user could type it.
fn invocation(command_line: &str, endpoint: &RollEndpoint) -> String {
    let variables = variables(endpoint).map(|(name, value)| format!("{name}={}", quoted(value)));
    format!("{} sh -c {}", variables.join(" "), quoted(command_line))
}

/// The report of a roll that has ended, or its failure. `global_options` has the options that any
/// command takes, as the user gave them.
pub(super) fn final_report(
    roll: &Roll,
    options: &RollOptions,
    global_options: &[String],
) -> Result<Report, Failure> {
    let done = backends_in_stage(roll, Stage::Done);
    let skipped = backends_in_stage(roll, Stage::Skipped);
    let out_of_use = backends_in_stage(roll, Stage::OutOfUse);
    let untouched = backends_in_stage(roll, Stage::Untouched);
    let fields = serde_json::json!({
        "done": done, "skipped": skipped, "left_out": out_of_use, "untouched": untouched,
    });

    let mut remaining = [out_of_use.as_slice(), untouched.as_slice()].concat();
    // A signal in the last step has come too late to stop anything.
    if remaining.is_empty() {
        let skipped = if skipped.is_empty() {
            String::new()
        } else {
            format!("; skipped {}", and_list(&skipped))
        };
        let summary = format!("rolled {} of {}{skipped}", done.len(), roll.turns.len());
        return Ok(sanitized_report([summary]).fields(&fields));
    }

    let mut parts: Vec<_> = roll
        .failures
        .iter()
        .map(|failure| failure.message().to_owned())
        .collect();
    if roll.is_release_bad && !done.is_empty() {
        parts.push(format!("the release also runs on {}", and_list(&done)));
        remaining = [out_of_use.as_slice(), done.as_slice(), untouched.as_slice()].concat();
    }

    match untouched.len() {
        0 => {}
        1 => parts.push(format!("{} is untouched", untouched[0])),
        _ => parts.push(format!("{} are untouched", and_list(&untouched))),
    }

    let message = sanitize(&parts.join("; "));
    let failure = match roll.failures.first() {
        Some(first) if out_of_use.is_empty() => first.with_message(message),
        _ => Failure::backend_out_of_use(message),
    };
    let next_step = resume_command(&remaining, options, global_options);
    Err(failure.next(next_step).fields(fields))
}

fn backends_in_stage(roll: &Roll, stage: Stage) -> Vec<&str> {
    let turns = roll.turns.iter().filter(|turn| turn.stage == stage);
    turns.map(|turn| turn.backend.as_str()).collect()
}

/// The command that rolls these backends as the options say.
fn resume_command(backends: &[&str], options: &RollOptions, global_options: &[String]) -> String {
    let mut words = vec!["phalanx".to_owned(), "roll".to_owned()];
    words.extend(backends.iter().map(|backend| quoted(backend)));

    let floors = options
        .min_ready
        .iter()
        .map(|floor| ("--min-ready", Some(floor.to_string())));
    let leading = [
        ("--pool", options.pool.clone()),
        ("--run", Some(options.run.clone())),
        ("--ready", Some(options.ready.clone())),
        ("--steady", options.steady.map(format_duration)),
    ];
    let trailing = [
        ("--at-once", options.at_once.map(|count| count.to_string())),
        ("--wait", options.wait.map(format_duration)),
        ("--then-close", options.then_close.map(format_duration)),
        ("--why", options.why.clone()),
    ];

    for (option, value) in leading.into_iter().chain(floors).chain(trailing) {
        let Some(value) = value else { continue };
        // Without `=`, a value that begins with a dash would be read as an option.
        let separator = if value.starts_with('-') { '=' } else { ' ' };
        words.push(format!("{option}{separator}{}", quoted(&value)));
    }

    if options.strict {
        words.push("--strict".into());
    }
    if options.skip_lost {
        words.push("--skip-lost".into());
    }

    words.extend(global_options.iter().map(|word| quoted(word)));
    words.join(" ")
}

fn quoted(text: &str) -> String {
    shell_quoted(Path::new(text))
}

fn and_list(names: &[&str]) -> String {
    match names.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => names.concat(),
    }
}
