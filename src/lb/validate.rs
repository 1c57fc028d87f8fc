//! Validates the arguments of tables: shares, counts, keys and periods. Each error states the valid
//! range.

use std::time::Duration;

use crate::Error;
use crate::wire::limits;

pub(super) fn refused(label: &str, value: String, reason: &str) -> Error {
    Error::InvalidReport {
        what: label.into(),
        value,
        fault: reason.into(),
    }
}

pub(super) fn share(label: &str, share: f64) -> Result<(), Error> {
    if share > 0.0 && share <= 1.0 {
        return Ok(());
    }
    Err(refused(
        label,
        share.to_string(),
        "a share is over 0 and at most 1",
    ))
}

/// A rate of errors: from 0 to 1. Not -0, which equals 0 but is another value on the wire and in a
/// hash.
pub(super) fn rate(label: &str, rate: f64) -> Result<(), Error> {
    if (0.0..=1.0).contains(&rate) && rate.is_sign_positive() {
        return Ok(());
    }
    Err(refused(
        label,
        rate.to_string(),
        "a rate is from 0 to 1, without a sign",
    ))
}

pub(super) fn count(label: &str, count: usize) -> Result<(), Error> {
    if count > 0 {
        return Ok(());
    }
    Err(refused(label, count.to_string(), "at least 1 is needed"))
}

/// The longest period; anything longer needs no expiry.
const PERIOD_MAX: Duration = Duration::from_secs(366 * 24 * 3_600);

pub(super) fn period(label: &str, period: Duration) -> Result<(), Error> {
    if (Duration::from_millis(1)..=PERIOD_MAX).contains(&period) {
        return Ok(());
    }
    Err(refused(
        label,
        format!("{period:?}"),
        "a period has 1 ms to 366 days",
    ))
}

pub(super) fn key(key: &str) -> Result<(), Error> {
    key_within(key, limits::KEY_LEN_MAX)
}

/// A key that a table makes longer.
pub(super) fn key_within(key: &str, limit: usize) -> Result<(), Error> {
    if (1..=limit).contains(&key.len()) {
        return Ok(());
    }
    Err(Error::InvalidKey {
        size: key.len(),
        limit,
    })
}

pub(super) fn text(label: &str, text: &str) -> Result<(), Error> {
    const TEXT_LEN_MAX: usize = 1_024;
    if text.len() <= TEXT_LEN_MAX {
        return Ok(());
    }
    Err(refused(
        label,
        format!("{} bytes", text.len()),
        "at most 1,024 bytes are shared; shorten it",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_arguments_are_refused_with_the_reason() {
        assert!(share("the share", 0.5).is_ok() && share("the share", 1.0).is_ok());
        for invalid in [0.0, -1.0, 1.01, f64::NAN, f64::INFINITY] {
            let error = share("the share", invalid).unwrap_err().to_string();
            assert!(
                error.contains("the share") && error.contains("at most 1"),
                "{error}"
            );
            assert!(rate("the rate", invalid).is_err() || invalid == 0.0);
        }
        assert!(share("the share", -0.0).is_err() && rate("the rate", -0.0).is_err());
        assert!(rate("the rate", 0.0).is_ok() && rate("the rate", 1.0).is_ok());
        assert!(count("k", 0).is_err() && count("k", 1).is_ok());
        assert!(
            period("the period", Duration::ZERO).is_err() && period("it", Duration::MAX).is_err()
        );
        assert!(key("").is_err() && key(&"k".repeat(513)).is_err() && key("k").is_ok());
        assert!(text("the reason", &"x".repeat(1_025)).is_err());
    }
}
