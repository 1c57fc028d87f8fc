//! Converts the library's types to JSON. Values that JSON cannot express are tagged rather than
//! dropped.

use std::{
    fmt,
    time::{Duration, SystemTime},
};

use data_encoding::HEXLOWER;
use phalanx_node::util::utc;
use phalanx_proto::{
    ClusterEvent, EventData, internals::ValueInternals, types::state::SyncableState,
};
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{DeserializeOwned, Error as _, MapAccess, SeqAccess, Visitor},
};
use serde_json::{Map, Number, Value, json};
use time::macros::format_description;

use super::{
    events::{EventDetail, EventRow, EventSubject},
    node_answers::RecordRow,
};

const MICROS_PER_MILLI: u16 = 1_000;

/// Serializes a value, with times in UTC (RFC 3339) and durations in milliseconds.
pub fn plain(value: &impl Serialize) -> Value {
    with_readable_times(serde_json::to_value(value).unwrap_or_default())
}

/// Converts a value of the library to its counterpart in an answer, with times as [`plain`] writes
/// them.
pub(in crate::control) fn readable_as<T: DeserializeOwned + Default>(value: &impl Serialize) -> T {
    let converted = serde_json::from_value(plain(value));
    debug_assert!(
        converted.is_ok(),
        "an answer's type reads the library's: {:?}",
        converted.as_ref().err()
    );
    converted.unwrap_or_default()
}

pub(in crate::control) fn unix_millis(time: SystemTime) -> u64 {
    let since_epoch = time
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

fn with_readable_times(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(with_readable_times).collect(),
        Value::Object(fields) => {
            let since_epoch = duration_in(&fields, "secs_since_epoch", "nanos_since_epoch");
            if let Some(since_epoch) = since_epoch {
                return moment(SystemTime::UNIX_EPOCH + since_epoch).into();
            }
            if let Some(duration) = duration_in(&fields, "secs", "nanos") {
                return millis(duration).into();
            }

            let fields = fields
                .into_iter()
                .map(|(name, value)| (name, with_readable_times(value)));
            Value::Object(fields.collect())
        }
        other => other,
    }
}

/// Reads an object that has only these two fields, which is how serde writes a time or a duration.
fn duration_in(
    fields: &Map<String, Value>,
    seconds_key: &str,
    nanos_key: &str,
) -> Option<Duration> {
    if fields.len() != 2 {
        return None;
    }

    let seconds = fields.get(seconds_key)?.as_u64()?;
    let nanos = fields.get(nanos_key)?.as_u64()?;
    let nanos = u32::try_from(nanos).unwrap_or_default();
    Some(Duration::new(seconds, nanos))
}

/// A duration in milliseconds, with microsecond precision.
#[must_use]
pub fn millis(duration: Duration) -> Number {
    let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
    if micros.is_multiple_of(u64::from(MICROS_PER_MILLI)) {
        return (micros / u64::from(MICROS_PER_MILLI)).into();
    }

    #[expect(clippy::cast_precision_loss, reason = "285 years are exact")]
    let fractional = micros as f64 / f64::from(MICROS_PER_MILLI);
    Number::from_f64(fractional).unwrap_or_else(|| 0_u64.into()) // it is finite
}

/// A time in UTC, with millisecond precision.
#[must_use]
pub fn moment(time: SystemTime) -> String {
    let description =
        format_description!("[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:3]Z");
    utc::format(time, description)
}

pub(in crate::control) fn record_row(record: &SyncableState) -> RecordRow {
    RecordRow {
        state_type: record.state_type.as_str().into(),
        key: record.key.clone(),
        value: of_value(&record.value),
        version: record.version,
        source_node: record.source_node.as_str().into(),
        timestamp: moment(record.timestamp),
        ..RecordRow::default()
    }
}

pub(in crate::control) fn event_row(event: &ClusterEvent) -> EventRow {
    let data = match &event.data {
        EventData::Member { info, cause } => EventSubject::Member {
            info: plain(info),
            cause: cause.clone(),
        },
        EventData::State { record, removed } => EventSubject::State {
            record: Box::new(record_row(record)),
            removed: *removed,
        },
        EventData::Zone { zone, nodes } => EventSubject::Zone {
            zone: zone.clone(),
            nodes: *nodes,
        },
        other => EventSubject::Other(plain(other)),
    };

    EventRow {
        kind: event.kind.as_str().into(),
        timestamp: moment(event.timestamp),
        text: event.to_string(),
        detail: EventDetail::Cluster {
            node_id: event.node_id.clone(),
            data,
        },
    }
}

/// Converts any MessagePack value. Bytes become `{"$bytes": "00ff"}`, extensions
/// `{"$extension": [type, "00ff"]}`, NaN and infinities their names, and non-string keys their JSON
/// text.
pub fn of_value(value: &phalanx_proto::types::state::Value) -> Value {
    match value.decode_compact::<DecodedJson>() {
        Ok(DecodedJson(decoded)) => decoded,
        // Values are validated on arrival. If one still cannot be converted, its bytes are
        // displayed.
        Err(_) => json!({ "$messagepack": HEXLOWER.encode(value.as_bytes()) }),
    }
}

struct DecodedJson(Value);

impl<'de> Deserialize<'de> for DecodedJson {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(AnyValueVisitor).map(Self)
    }
}

struct AnyValueVisitor;

impl<'de> Visitor<'de> for AnyValueVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a MessagePack value")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        match Number::from_f64(value) {
            Some(number) => Ok(Value::Number(number)),
            None => Ok(value.to_string().into()),
        }
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_bytes<E>(self, value: &[u8]) -> Result<Value, E> {
        Ok(json!({ "$bytes": HEXLOWER.encode(value) }))
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, extension: D) -> Result<Value, D::Error> {
        let (kind, bytes) = <(i8, serde_bytes::ByteBuf)>::deserialize(extension)?;
        Ok(json!({ "$extension": [kind, HEXLOWER.encode(&bytes)] }))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut array = Vec::new();
        while let Some(DecodedJson(item)) = items.next_element()? {
            array.push(item);
        }
        Ok(array.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some((DecodedJson(key), DecodedJson(value))) = entries.next_entry()? {
            let Some(key) = object_key(key) else {
                return Err(A::Error::custom("a key nests too deep"));
            };
            object.insert(key, value);
        }
        Ok(object.into())
    }
}

/// Converts a map's key to a string. `None` if the key is not a string, and its JSON contains an
/// escape.
fn object_key(key: Value) -> Option<String> {
    if let Value::String(text) = key {
        return Some(text);
    }

    // Escaping doubles with each level of nested keys: seventy bytes could become gigabytes.
    let text = key.to_string();
    if text.contains('\\') {
        return None;
    }

    Some(text)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn decoded(bytes: &[u8]) -> Value {
        of_value(&phalanx_proto::types::state::Value::from_bytes(bytes.to_vec()).unwrap())
    }

    #[test]
    fn any_messagepack_value_is_converted_even_if_json_cannot_express_it() {
        let document = json!({ "up": true, "list": [1, -2, 0.5, null], "deep": { "text": "ä" } });
        assert_eq!(
            of_value(&phalanx_proto::types::state::Value::encode(&document).unwrap()),
            document
        );

        let two_bytes = [0xc4, 2, 0, 0xff];
        assert_eq!(decoded(&two_bytes), json!({ "$bytes": "00ff" }));

        let extension = [0xd4, 7, 0xab];
        assert_eq!(decoded(&extension), json!({ "$extension": [7, "ab"] }));

        let map_without_string_keys = [0x82, 1, 0xa1, b'a', 0xc3, 0xc0];
        assert_eq!(
            decoded(&map_without_string_keys),
            json!({ "1": "a", "true": null })
        );

        let not_a_number = phalanx_proto::types::state::Value::encode(&f64::NAN).unwrap();
        assert_eq!(of_value(&not_a_number), json!("NaN"));

        let largest_integer = [0xcf, 255, 255, 255, 255, 255, 255, 255, 255];
        assert_eq!(decoded(&largest_integer), json!(u64::MAX));
    }

    #[test]
    fn nested_keys_do_not_inflate_the_json_of_a_short_value() {
        const MAP_OF_ONE_ENTRY: u8 = 0x81;
        const NIL: u8 = 0xc0;
        const DEPTH: usize = 31;

        // A map whose key is a map whose key is a map … The innermost key and all values are nil.
        let nested = [&[MAP_OF_ONE_ENTRY; DEPTH][..], &[NIL; DEPTH + 1]].concat();
        assert!(decoded(&nested).to_string().len() < 1_000);
    }

    #[test]
    fn times_are_rfc_3339_and_durations_are_milliseconds() {
        let durations = BTreeMap::from([("rtt", Some(Duration::from_micros(345))), ("none", None)]);
        assert_eq!(plain(&durations), json!({ "rtt": 0.345, "none": null }));
        assert_eq!(plain(&Duration::from_secs(2)), json!(2_000));

        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(1_700_000_000_045);
        assert_eq!(plain(&[time]), json!(["2023-11-14T22:13:20.045Z"]));
    }
}
