//! Formats an event or an item of a watch on one line. The kind may be one that only a newer agent
//! knows.

use std::ops::Range;

use serde::Deserialize;
use serde_json::Value;

use crate::client::{
    format::{sanitize, value},
    protocol::{EventSubject, RecordRow, if_readable},
};

// The parts of a timestamp such as `2026-01-02T03:04:05.678Z`.
const DATE_BYTES: Range<usize> = 0..10;
const TIME_OF_DAY_BYTES: Range<usize> = 11..19;

/// The displayed fields of all kinds of event and item.
#[derive(Default, Deserialize)]
#[serde(default)]
struct EventLine {
    kind: String,
    timestamp: Option<String>,
    text: Option<String>,
    record: Option<RecordRow>,
    data: Option<EventSubject>,
    /// An event of the history has only the backend's name here, and is shown by its text.
    #[serde(deserialize_with = "if_readable")]
    backend: Option<WatchedBackend>,
    backends: Value,
    missed: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct WatchedBackend {
    name: String,
    state: String,
    why: String,
}

/// Formats an item with its time of day: `21:03:12  node-join lb-2 at …`.
pub(super) fn format_item(item: &Value) -> String {
    EventLine::deserialize(item).unwrap_or_default().line()
}

/// Formats an event with its date and time.
pub(super) fn format_dated_event(event: &Value) -> String {
    let event = EventLine::deserialize(event).unwrap_or_default();
    let timestamp = event.timestamp.as_deref();
    let date = timestamp.and_then(|timestamp| timestamp.get(DATE_BYTES));
    format!("{} {}", date.unwrap_or_default(), event.line())
}

impl EventLine {
    fn line(&self) -> String {
        if let Some(record) = &self.record {
            let time = time_of_day(&record.timestamp);
            return format!("{time}  {:<7}  {}", self.kind, record_text(record));
        }

        let time = self.timestamp.as_deref().map_or("        ", time_of_day);
        format!("{time}  {}", self.description())
    }

    fn description(&self) -> String {
        if let Some(EventSubject::State {
            record, removed, ..
        }) = &self.data
        {
            let action = if *removed { "removed" } else { "put" };
            return format!("{action:<7}  {}", record_text(record));
        }

        if let Some(backend) = &self.backend {
            if self.kind == "backend" {
                return backend.description();
            }
            if self.kind == "gone" {
                return format!("{} is no longer known", sanitize(&backend.name));
            }
        }
        if self.kind == "complete" {
            return format!("complete; backends: {}", self.backends);
        }

        match &self.text {
            Some(text) => sanitize(text),
            None => format!(
                "lagged: {} changes missed; all current records follow",
                self.missed
            ),
        }
    }
}

impl WatchedBackend {
    fn description(&self) -> String {
        let name = &self.name;
        let state = &self.state;
        let reason = &self.why;
        let colon = if reason.is_empty() { "" } else { ": " };
        sanitize(&format!("{name} is {state}{colon}{reason}"))
    }
}

fn time_of_day(timestamp: &str) -> &str {
    timestamp.get(TIME_OF_DAY_BYTES).unwrap_or(timestamp)
}

fn record_text(record: &RecordRow) -> String {
    let name = sanitize(&format!("{}/{}", record.state_type, record.key));
    format!(
        "{name} = {}  by {}",
        value(&record.value),
        sanitize(&record.source_node)
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn known_and_unknown_kinds_of_item_are_formatted() {
        let time = "2026-01-02T03:04:05.678Z";
        let record = json!({ "state_type": "t", "key": "k", "value": 1, "source_node": "a", "timestamp": time });
        let removal = json!({ "state": { "record": record, "removed": true } });
        let down = json!({ "name": "web-1", "state": "down", "why": "refused" });

        let cases = [
            (
                json!({ "kind": "novel", "record": record }),
                "03:04:05  novel    t/k = 1  by a",
            ),
            (
                json!({ "timestamp": time, "data": removal }),
                "03:04:05  removed  t/k = 1  by a",
            ),
            (
                json!({ "kind": "novel", "timestamp": time, "data": "none", "text": "x" }),
                "03:04:05  x",
            ),
            (
                json!({ "kind": "backend", "timestamp": time, "backend": "web-1", "text": "x" }),
                "03:04:05  x",
            ),
            (
                json!({ "kind": "backend", "timestamp": time, "backend": down }),
                "03:04:05  web-1 is down: refused",
            ),
            (
                json!({ "kind": "complete", "backends": 2 }),
                "          complete; backends: 2",
            ),
        ];

        for (item, line) in cases {
            assert_eq!(format_item(&item), line);
        }
    }

    #[test]
    fn control_characters_in_events_and_records_are_replaced() {
        let event = json!({ "text": "x\x07", "timestamp": "2026-01-02T03:04:05.678Z" });
        assert_eq!(format_item(&event), "03:04:05  x\u{fffd}");

        let put = json!({ "kind": "put", "record": { "key": "\x1b]0;", "value": "\x1b" } });
        assert!(!format_item(&put).chars().any(char::is_control));
    }
}
