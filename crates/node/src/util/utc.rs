//! Formats times in UTC (RFC 3339).

use std::time::{SystemTime, UNIX_EPOCH};

use time::{
    OffsetDateTime, ext::SystemTimeExt as _, format_description::BorrowedFormatItem,
    macros::format_description,
};

/// Formats a time as `2026-01-31T12:00:00Z`.
#[must_use]
pub fn utc(time: SystemTime) -> String {
    format(
        time,
        format_description!("[year]-[month]-[day]T[hour]:[minute]:[second]Z"),
    )
}

/// A peer's clock may give a time that no calendar has.
pub fn format(time: SystemTime, description: &[BorrowedFormatItem<'_>]) -> String {
    let since_epoch = time.signed_duration_since(UNIX_EPOCH);
    let date = OffsetDateTime::UNIX_EPOCH.checked_add(since_epoch);

    let text = date.and_then(|date| date.format(description).ok());
    text.unwrap_or_else(|| format!("{} s after 1970", since_epoch.whole_seconds()))
}
