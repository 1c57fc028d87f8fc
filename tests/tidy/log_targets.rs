//! Keeps each log line under its released target, which users name in their filters.
//!
//! A line's target is its module's path, unless the call names one. So a line that moves must name
//! its old target. `log_targets.txt` has the target and the start of the message of each released
//! line.

use std::collections::BTreeSet;

use super::{Source, none, sources};

const MACROS: [&str; 6] = [
    "error!(",
    "warn!(",
    "info!(",
    "debug!(",
    "trace!(",
    "debug_span!(",
];

struct LogLine {
    target: String,
    /// The call's source text.
    arguments: String,
}

#[test]
fn every_released_log_line_keeps_its_target() {
    let lines: Vec<_> = sources().iter().flat_map(log_lines).collect();
    none(&faults(include_str!("log_targets.txt"), &lines));
}

/// A message may be reworded or dropped, as long as its target stays in use.
fn faults(released: &str, lines: &[LogLine]) -> Vec<String> {
    let mut faults = Vec::new();
    for (target, message) in released.lines().map(|row| row.split_once(' ').unwrap()) {
        let matching = lines.iter().filter(|line| line.arguments.contains(message));
        let targets: BTreeSet<_> = matching.map(|line| line.target.as_str()).collect();
        if !targets.is_empty() && !targets.contains(target) {
            faults.push(format!(
                "{message} has moved to {targets:?}; give it `target: {target:?}`"
            ));
        } else if !lines.iter().any(|line| line.target == target) {
            faults.push(format!("no line has the target {target} any more"));
        }
    }
    faults
}

fn log_lines(source: &Source) -> Vec<LogLine> {
    let mut lines = Vec::new();
    for (at, name) in MACROS
        .iter()
        .flat_map(|name| source.product.match_indices(name))
    {
        // Blanking keeps the number of characters, but not of bytes.
        let (before, rest) = source.product.split_at(at + name.len());
        let arguments: String = source
            .raw
            .chars()
            .skip(before.chars().count())
            .take(arguments_len(rest))
            .collect();
        let target = match arguments.trim_start().strip_prefix("target: \"") {
            Some(named) => named.split('"').next().unwrap().to_owned(),
            None => module_path(&source.path),
        };
        lines.push(LogLine { target, arguments });
    }
    lines
}

/// The number of characters before the parenthesis that ends a call.
fn arguments_len(code: &str) -> usize {
    let mut depth = 0;
    for (len, c) in code.chars().enumerate() {
        match c {
            '(' => depth += 1,
            ')' if depth == 0 => return len,
            ')' => depth -= 1,
            _ => {}
        }
    }
    panic!("a call does not end");
}

fn module_path(file: &str) -> String {
    let inner = file
        .trim_start_matches("src/")
        .trim_start_matches("bin/phalanx/");
    let module = inner.trim_end_matches(".rs").trim_end_matches("/mod");
    format!("phalanx::{}", module.replace('/', "::"))
}

#[test]
fn a_line_that_moves_without_its_target_is_found() {
    for (path, raw, expected) in [
        ("src/a/mod.rs", r#"/* § */ info!(n = f(), "it works");"#, 0),
        ("src/a.rs", r#"info!("reworded");"#, 0),
        ("src/b.rs", r#"info!(target: "phalanx::a", "it works");"#, 0),
        (
            "src/b.rs",
            r#"info!(target: "phalanx::a", "other"); info!(n = f(), "it works");"#,
            1,
        ),
        ("src/b.rs", r#"info!("reworded");"#, 1),
    ] {
        let lines = log_lines(&Source::new(path, raw));
        assert_eq!(
            faults(r#"phalanx::a "it works""#, &lines).len(),
            expected,
            "{path}: {raw}"
        );
    }
}
