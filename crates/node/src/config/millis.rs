//! Writes and reads a `Duration` as whole milliseconds, for serde.

use std::time::Duration;

use serde::{Deserialize, Deserializer, Serializer};

pub(super) fn serialize<S: Serializer>(
    interval: &Duration,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    // TOML and JSON readers accept 64 bits, and `check` refuses a longer interval anyway.
    let largest_toml_integer = i64::MAX.unsigned_abs();
    let millis = u64::try_from(interval.as_millis()).unwrap_or(largest_toml_integer);
    serializer.serialize_u64(millis)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Duration, D::Error> {
    u64::deserialize(deserializer).map(Duration::from_millis)
}
