//! Keeps the names of the internal crates out of the log. A line's default target is its module's
//! path, which a filter such as `phalanx::lb=debug` would not select.

use super::{Source, line_of, none, sources};

const TARGET: &str = "target: \"phalanx::";
const LEVELS: [&str; 5] = ["error", "warn", "info", "debug", "trace"];

#[test]
fn every_line_and_span_has_a_target_below_phalanx() {
    none(&sources().iter().flat_map(faults).collect::<Vec<_>>());
}

fn faults(source: &Source) -> Vec<String> {
    if !source.path.starts_with("crates/") {
        return Vec::new();
    }

    let mut faults = Vec::new();
    for level in LEVELS {
        for opening in [format!("{level}!("), format!("{level}_span!(")] {
            for (at, _) in source.product.match_indices(&format!("tracing::{opening}")) {
                let line = line_of(&source.product, at);
                let call: String = source.raw.lines().skip(line - 1).take(2).collect();
                if !call.contains(TARGET) {
                    faults.push(format!("{}:{line}: begin with {TARGET}…\"", source.path));
                }
            }
        }
    }
    faults
}

#[test]
fn a_line_or_span_without_a_target_is_found() {
    for (raw, expected) in [
        ("tracing::info!(\"started\");", 1),
        ("tracing::debug_span!(target: \"net\", \"dial\");", 1),
        (
            "tracing::warn!(\n    target: \"phalanx::net\",\n    \"slow\"\n);",
            0,
        ),
    ] {
        let source = Source::new("crates/node/src/net/a.rs", raw);
        assert_eq!(faults(&source).len(), expected, "{raw}");
    }
}
