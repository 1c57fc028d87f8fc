//! Tables, colours and durations for terminal output. Control characters in text from peers are
//! replaced.

use std::{
    io::{IsTerminal, stdout},
    time::Duration,
};

use comfy_table::{Table, presets};
use serde_json::{Number, Value};
use unicode_width::UnicodeWidthChar;

use crate::{client::protocol::MemberPart, report::Report};

/// Maximum width of a value in a table. Names are never cut, because people copy them.
const VALUE_COLUMNS_MAX: usize = 64;
/// The spaces between two columns of a table.
const COLUMN_GAP: u16 = 2;

/// Whether to use colours: <https://no-color.org>.
pub(super) fn has_colours() -> bool {
    let is_dumb_terminal = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
    let is_disabled = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    stdout().is_terminal() && !is_dumb_terminal && !is_disabled
}

/// Makes untrusted text safe to print on one line.
pub(super) fn sanitize(text: &str) -> String {
    let is_unsafe = |c: char| c.is_control() || can_disguise(c);
    text.chars()
        .map(|c| if is_unsafe(c) { '\u{fffd}' } else { c })
        .collect()
}

/// Makes a report of lines that may hold text from peers.
pub(super) fn sanitized_report(lines: impl IntoIterator<Item = String>) -> Report {
    let mut lines = lines.into_iter().map(|line| sanitize(&line));
    Report::new(lines.next().unwrap_or_default()).lines(lines)
}

/// Whether a character is a line separator or a bidirectional control, which could disguise a line.
fn can_disguise(c: char) -> bool {
    matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// A character's width. Terminals measure each character separately, even where a font joins them.
pub(super) fn columns(c: char) -> usize {
    c.width().unwrap_or_default()
}

fn width(text: &str) -> usize {
    text.chars().map(columns).sum()
}

/// A value truncated for a table, with an ellipsis.
pub(super) fn truncated_value(json: &Value) -> String {
    let text = value(json);
    let mut width = 0;
    let mut end = 0;

    for (offset, c) in text.char_indices() {
        width += columns(c);
        if width > VALUE_COLUMNS_MAX {
            return format!("{}…", &text[..end]);
        }
        // Only a prefix that leaves a column for the ellipsis can be kept.
        if width < VALUE_COLUMNS_MAX {
            end = offset + c.len_utf8();
        }
    }

    text
}

/// A string without quotes, or any other value as JSON.
pub(super) fn value(value: &Value) -> String {
    match value.as_str() {
        Some(text) => sanitize(text),
        None => sanitize(&value.to_string()),
    }
}

/// The lines of a header and its rows, in aligned columns.
pub(super) fn table<R: IntoIterator<Item = String>>(
    headers: &[&str],
    rows: impl IntoIterator<Item = R>,
) -> Vec<String> {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(headers);
    for row in rows {
        table.add_row(row.into_iter().map(|cell| sanitize(&cell)));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, COLUMN_GAP));
    }

    table.lines().map(|line| line.trim_end().into()).collect()
}

pub(super) const MEMBER_HEADERS: [&str; 8] = [
    "NODE", "STATUS", "ZONE", "ADDRESS", "RTT", "SEEN", "PROBE", "TAGS",
];

pub(super) fn member_cells(member: &MemberPart) -> [String; 8] {
    let zone = member.zone.clone().unwrap_or_else(|| "-".into());
    let seen = if member.is_self {
        "now".into()
    } else {
        ago(member.seen_ago.as_ref())
    };
    let probe = match &member.last_probe {
        Some(probe) => format!("{} {}", probe.outcome, ago(member.probed_ago.as_ref())),
        None => "-".into(),
    };
    let tags: Vec<_> = member
        .tags
        .iter()
        .map(|(key, text)| format!("{key}={text}"))
        .collect();

    [
        member.node_id.clone(),
        member.status.clone(),
        zone,
        member.address.clone(),
        rtt(member),
        seen,
        probe,
        tags.join(","),
    ]
}

fn rtt(member: &MemberPart) -> String {
    if member.is_self {
        return "self".into();
    }
    if let Some(helper) = &member.reached_through {
        return format!("via {helper}");
    }

    match member.rtt.as_ref().and_then(Number::as_f64) {
        Some(millis) => format!("{millis:.2} ms"),
        None => "-".into(),
    }
}

/// Formats an age, rounded to a readable unit.
pub(super) fn ago(millis: Option<&Number>) -> String {
    const MINUTE: f64 = 60.0;
    const HOUR: f64 = 60.0 * MINUTE;
    const DAY: f64 = 24.0 * HOUR;

    let seconds = millis.and_then(Number::as_f64).unwrap_or_default() / 1_000.0;
    if seconds < 10.0 {
        format!("{seconds:.1} s")
    } else if seconds < 2.0 * MINUTE {
        format!("{seconds:.0} s")
    } else if seconds < 2.0 * HOUR {
        format!("{:.0} min", seconds / MINUTE)
    } else if seconds < 2.0 * DAY {
        format!("{:.0} h", seconds / HOUR)
    } else {
        format!("{:.0} days", seconds / DAY)
    }
}

/// Formats a duration exactly, as an option takes it: `10m`, `90s`, `500ms`.
pub(super) fn format_duration(time: Duration) -> String {
    const MILLIS_PER_SECOND: u128 = 1_000;
    const MILLIS_PER_MINUTE: u128 = 60 * MILLIS_PER_SECOND;

    let millis = time.as_millis();
    if millis > 0 && millis.is_multiple_of(MILLIS_PER_MINUTE) {
        format!("{}m", millis / MILLIS_PER_MINUTE)
    } else if millis.is_multiple_of(MILLIS_PER_SECOND) {
        format!("{}s", millis / MILLIS_PER_SECOND)
    } else {
        format!("{millis}ms")
    }
}

/// Formats a replication latency. Timestamps have millisecond resolution.
pub(super) fn latency(millis: Option<&Number>) -> String {
    match millis.and_then(Number::as_f64).unwrap_or_default() {
        ..1.0 => "< 1 ms".into(),
        exact_millis @ ..1_000.0 => format!("{exact_millis:.0} ms"),
        _ => ago(millis),
    }
}

/// A sort key that puts the worst node status or backend state first, and `web-2` before `web-10`.
pub(super) fn worst_first(state: &str, name: &str) -> impl Ord + use<> {
    const ORDER: [&str; 10] = [
        "dead", "suspect", "alive", "left", "down", "broken", "draining", "drained", "disabled",
        "ready",
    ];

    let rank = ORDER.iter().position(|listed| state == *listed);
    // Among names with the same stem, the shorter one has the smaller number.
    let stem = name.trim_end_matches(|c: char| c.is_ascii_digit());
    (rank, stem.to_owned(), name.len(), name.to_owned())
}

/// Breaks a list such as `a; b; c` between its items, so that a narrow terminal shows them all.
pub(super) fn wrapped(list: &str, columns: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for item in list.split_inclusive("; ") {
        match lines.last_mut() {
            Some(line) if width(line) + width(item) <= columns => *line += item,
            _ => lines.push(item.into()),
        }
    }

    lines
}

/// Colours a line by summary level, node status or backend state.
pub(super) fn colourize(status: &str, line: &str, has_colours: bool) -> String {
    // ANSI codes of foreground colours.
    const RED: u8 = 31;
    const GREEN: u8 = 32;
    const YELLOW: u8 = 33;
    const GREY: u8 = 90;

    let colour = match status {
        "ok" => GREEN,
        "warn" | "suspect" | "draining" | "partly down" => YELLOW,
        "bad" | "dead" | "down" | "broken" | "failing" => RED,
        "left" | "drained" | "disabled" => GREY,
        _ => return line.into(),
    };

    if has_colours {
        format!("\x1b[{colour}m{line}\x1b[0m")
    } else {
        line.into()
    }
}

/// The number of nodes with each status: `3 alive, 1 dead`.
pub(super) fn status_counts<'a>(
    members: &(impl Iterator<Item = &'a MemberPart> + Clone),
) -> String {
    let mut counts = Vec::new();
    for status in ["alive", "suspect", "dead", "left"] {
        let count = members
            .clone()
            .filter(|member| member.status == status)
            .count();
        if count > 0 || status == "alive" {
            counts.push(format!("{count} {status}"));
        }
    }

    counts.join(", ")
}

/// Whether any of the strings contains the filter, ignoring case.
pub(super) fn has_text<'a>(texts: impl IntoIterator<Item = &'a String>, filter: &str) -> bool {
    let filter = filter.to_lowercase();
    texts
        .into_iter()
        .any(|text| text.to_lowercase().contains(&filter))
}

pub(super) fn plural(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

pub(super) fn stale_view_notice(silence: Duration) -> String {
    format!(
        "The agent has not answered for {} s; this view is out of date.",
        silence.as_secs()
    )
}

/// A table of the non-zero counters by path, with their increase since `previous`.
pub(super) fn counters(stats: &Value, previous: Option<&Value>) -> Vec<String> {
    let mut rows = Vec::new();
    add_counters(&mut rows, "", stats, previous);

    let increase_header = if previous.is_some() { "NEW" } else { "" };
    table(&["COUNTER", "VALUE", increase_header], rows)
}

fn add_counters(rows: &mut Vec<[String; 3]>, path: &str, value: &Value, previous: Option<&Value>) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                // The settings are numbers too, but not counters.
                if name == "config" {
                    continue;
                }

                let path = if path.is_empty() {
                    name.clone()
                } else {
                    format!("{path}.{name}")
                };
                add_counters(rows, &path, value, previous.map(|previous| &previous[name]));
            }
        }
        Value::Number(number) if number.as_f64() != Some(0.0) => {
            let increase = previous.and_then(|previous| increase_since(previous, value));
            let increase = match increase {
                Some(increase) if increase > 0 => format!("+{increase}"),
                _ => String::new(),
            };
            rows.push([path.to_owned(), number.to_string(), increase]);
        }
        _ => {}
    }
}

fn increase_since(previous: &Value, current: &Value) -> Option<u64> {
    let previous = previous.as_u64()?;
    let current = current.as_u64()?;
    current.checked_sub(previous)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn control_characters_from_peers_are_replaced() {
        let hostile = json!({ "node_id": "lb-1", "zone": "a\x1b[2Jb", "tags": { "k\n": "\r" } });
        let member = serde_json::from_value(hostile).unwrap();
        let table = table(&MEMBER_HEADERS, [member_cells(&member)]);

        for text in [table.concat(), value(&json!(["\x1b"]))] {
            assert!(!text.chars().any(char::is_control), "{text:?}");
        }
    }

    #[test]
    fn bidirectional_controls_are_replaced() {
        // As in `admin\u{202e}…`, which reads as something else from there on.
        let controls = [
            '\u{61c}', '\u{200f}', '\u{2028}', '\u{202a}', '\u{202e}', '\u{2066}', '\u{2069}',
        ];
        for c in controls {
            assert_eq!(sanitize(&format!("a{c}b")), "a\u{fffd}b", "{c:?}");
        }

        assert_eq!(sanitize("שלום, 世界 – é"), "שלום, 世界 – é");
    }

    fn two_columns(cells: &[[&str; 2]]) -> Vec<String> {
        let rows = cells.iter().map(|row| row.map(str::to_owned));
        table(&["KEY", "BY"], rows)
    }

    #[test]
    fn columns_align_with_wide_and_combining_characters() {
        assert_eq!(
            two_columns(&[["名前", "a"], ["e\u{301}", "b"]]),
            ["KEY   BY", "名前  a", "e\u{301}     b"]
        );

        // The last column widens no other row.
        let long = "x".repeat(60_000);
        assert_eq!(two_columns(&[[&long, "a"]])[1], format!("{long}  a"));
        assert_eq!(two_columns(&[["k", &long], ["k", "a"]])[2], "k    a");
    }

    #[test]
    fn a_long_value_is_cut_and_marked() {
        let truncate = |c: &str, count| truncated_value(&json!(c.repeat(count)));

        assert_eq!(
            truncate("x", VALUE_COLUMNS_MAX),
            "x".repeat(VALUE_COLUMNS_MAX)
        );
        assert_eq!(
            truncate("x", 70_000),
            "x".repeat(VALUE_COLUMNS_MAX - 1) + "…"
        );
        assert_eq!(
            truncate("字", 70_000),
            "字".repeat(VALUE_COLUMNS_MAX / 2 - 1) + "…"
        );
    }

    #[test]
    fn durations_use_a_readable_unit() {
        let cases = [
            (0, "0.0 s"),
            (9_400, "9.4 s"),
            (90_000, "90 s"),
            (600_000, "10 min"),
            (86_400_000, "24 h"),
        ];

        for (millis, text) in cases {
            assert_eq!(ago(Some(&Number::from(millis))), text);
        }
    }

    #[test]
    fn non_zero_counters_are_listed_with_their_increase() {
        let previous = json!({ "net": { "dials": 3, "lost": 0 }, "config": { "port": 1 } });
        let now = json!({ "net": { "dials": 5, "lost": 0 }, "config": { "port": 1 } });

        assert_eq!(
            counters(&now, Some(&previous)),
            ["COUNTER    VALUE  NEW", "net.dials  5      +2"]
        );
        assert_eq!(counters(&now, None), ["COUNTER    VALUE", "net.dials  5"]);
    }
}
