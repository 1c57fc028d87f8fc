//! Writes the frequent lines about records straight into a buffer: the answer to `set`, and the
//! items of `get`, `keys` and a watch.
//!
//! The bytes are the same as with generic serialization through `serde_json::Value`, which sorts
//! the keys.

use std::time::SystemTime;

use phalanx_node::util::clock;
use phalanx_proto::types::state::{StateChange, SyncableState};
use serde::Serialize;
use serde_json::Value;

use super::json::{millis, moment, of_value};

/// Lines that wait to be sent to a client.
#[derive(Default)]
pub(in crate::control) struct LineBuffer {
    pub(in crate::control) bytes: Vec<u8>,
    /// The last timestamp and its formatted string. A busy writer repeats it hundreds of times.
    last_time: Option<(SystemTime, String)>,
}

impl LineBuffer {
    pub(in crate::control) fn push(&mut self, line: &Value) {
        self.write_field("", line);
        self.write_raw("\n");
    }

    pub(in crate::control) fn push_written(&mut self, record: &SyncableState) {
        self.write_raw(r#"{"ok":true,"record":"#);
        self.write_record(record);
        self.write_raw("}\n");
    }

    /// Adds a record with its age, according to its writer's clock.
    pub(in crate::control) fn push_record(&mut self, record: &SyncableState) {
        let age = millis(clock::age_of(record.timestamp));
        self.write_field(r#"{"item":{"age":"#, &age);
        self.write_raw(",");
        self.write_record_fields(record);
        self.write_raw("}}\n");
    }

    pub(in crate::control) fn push_key(&mut self, record: &SyncableState) {
        self.write_field(r#"{"item":"#, &record.key);
        self.write_raw("}\n");
    }

    pub(in crate::control) fn push_change(&mut self, change: &StateChange) {
        self.write_raw(r#"{"item":{"kind":"#);

        match change {
            StateChange::Put { old: None, .. } => self.write_raw(r#""put","old":null"#),
            StateChange::Put { old: Some(old), .. } => {
                self.write_raw(r#""put","old":"#);
                self.write_record(old);
            }
            StateChange::Removed { .. } => self.write_raw(r#""removed""#),
            StateChange::Expired { .. } => self.write_raw(r#""expired""#),
            StateChange::Lagged { missed } => self.write_field(r#""lagged","missed":"#, missed),
            _ => self.write_raw(r#""unknown""#), // `StateChange` is `non_exhaustive`
        }

        if let Some(record) = change.record() {
            self.write_raw(r#","record":"#);
            self.write_record(record);
        }

        self.write_raw("}}\n");
    }

    fn write_record(&mut self, record: &SyncableState) {
        self.write_raw("{");
        self.write_record_fields(record);
        self.write_raw("}");
    }

    fn write_record_fields(&mut self, record: &SyncableState) {
        self.write_field(r#""key":"#, &record.key);
        self.write_field(r#","source_node":"#, record.source_node.as_str());
        self.write_field(r#","state_type":"#, record.state_type.as_str());

        let cached = self.last_time.take();
        let (time, text) = match cached {
            Some((time, text)) if time == record.timestamp => (time, text),
            _ => (record.timestamp, moment(record.timestamp)),
        };
        self.write_field(r#","timestamp":"#, &text);
        self.last_time = Some((time, text));

        self.write_field(r#","value":"#, &of_value(&record.value));
        self.write_field(r#","version":"#, &record.version);
    }

    fn write_field(&mut self, prefix: &str, value: &(impl Serialize + ?Sized)) {
        self.write_raw(prefix);
        serde_json::to_writer(&mut self.bytes, value)
            .expect("strings, numbers and JSON can be written to memory");
    }

    fn write_raw(&mut self, text: &str) {
        self.bytes.extend_from_slice(text.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use phalanx_proto::NodeId;
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::control::messages::json::record_row;

    #[test]
    fn the_lines_have_the_same_bytes_as_generic_serialization() {
        proptest!(|(text: String, version: u64, number: f64)| {
            let (direct, generic) = write_both_ways(&text, version, number);
            prop_assert_eq!(String::from_utf8(direct.bytes), String::from_utf8(generic.bytes));
        });
    }

    /// Writes every kind of line directly, and through `serde_json::Value`.
    fn write_both_ways(text: &str, version: u64, number: f64) -> (LineBuffer, LineBuffer) {
        let value =
            phalanx_proto::types::state::Value::encode(&json!({ "z": [number, null], text: text }))
                .unwrap();
        let source = NodeId::new("a").unwrap();
        let new = SyncableState::new("t\"", format!("{text}\n"), value, version, source);
        let mut old = new.clone();
        old.timestamp = SystemTime::UNIX_EPOCH;
        let record = record_row(&new);

        let mut direct = LineBuffer::default();
        let mut generic = LineBuffer::default();
        direct.push_written(&new);
        generic.push(&json!({ "record": record, "ok": true }));
        direct.push_key(&new);
        generic.push(&json!({ "item": new.key }));

        // A record from a clock that is ahead has the same age whenever it is listed.
        let mut from_future = new.clone();
        from_future.timestamp = new.timestamp + Duration::from_hours(24);
        let mut row_with_age = record_row(&from_future);
        row_with_age.age = Some(0.into());
        direct.push_record(&from_future);
        generic.push(&json!({ "item": row_with_age }));

        for (item, change) in [
            (
                json!({ "kind": "put", "record": record, "old": null }),
                StateChange::Put {
                    new: new.clone(),
                    old: None,
                },
            ),
            (
                json!({ "kind": "put", "record": record, "old": record_row(&old) }),
                StateChange::Put {
                    new: new.clone(),
                    old: Some(old),
                },
            ),
            (
                json!({ "kind": "removed", "record": record }),
                StateChange::Removed { old: new.clone() },
            ),
            (
                json!({ "kind": "expired", "record": record }),
                StateChange::Expired { old: new },
            ),
            (
                json!({ "kind": "lagged", "missed": version }),
                StateChange::Lagged { missed: version },
            ),
        ] {
            direct.push_change(&change);
            generic.push(&json!({ "item": item }));
        }

        (direct, generic)
    }
}
