//! Formats times in UTC (RFC 3339).

use std::time::{SystemTime, UNIX_EPOCH};

/// Formats a time as `2026-01-31T12:00:00Z`.
#[must_use]
pub fn utc(time: SystemTime) -> String {
    let seconds = unix_seconds(time);
    let Ok(time) = time::OffsetDateTime::from_unix_timestamp(seconds) else {
        return format!("{seconds} s after 1970");
    };

    let (year, month, day) = time.to_calendar_date();
    let month = u8::from(month);
    let (hour, minute, second) = time.to_hms();
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
}

/// The seconds since 1970: negative for earlier times, and saturating at the limits of `i64`.
fn unix_seconds(time: SystemTime) -> i64 {
    match time.duration_since(UNIX_EPOCH) {
        Ok(elapsed) => i64::try_from(elapsed.as_secs()).unwrap_or(i64::MAX),
        Err(error) => {
            let seconds_before = i64::try_from(error.duration().as_secs());
            seconds_before.map_or(i64::MIN, |seconds| -seconds)
        }
    }
}
