//! Validates the arguments of tables: shares, counts, keys and periods. Each error states the valid
//! range.

use std::time::Duration;

use phalanx_proto::{Error, wire::limits};

pub(super) fn invalid_argument(label: &str, value: String, reason: &str) -> Error {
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

    let reason = "a share is over 0 and at most 1";
    Err(invalid_argument(label, share.to_string(), reason))
}

/// Validates an error rate, which is from 0 to 1. It must not be -0, which equals 0 but is another
/// value on the wire and in a hash.
pub(super) fn rate(label: &str, rate: f64) -> Result<(), Error> {
    if (0.0..=1.0).contains(&rate) && rate.is_sign_positive() {
        return Ok(());
    }

    let reason = "a rate is from 0 to 1, without a sign";
    Err(invalid_argument(label, rate.to_string(), reason))
}

pub(super) fn count(label: &str, count: usize) -> Result<(), Error> {
    if count > 0 {
        return Ok(());
    }

    let reason = "at least 1 is needed";
    Err(invalid_argument(label, count.to_string(), reason))
}

const SECONDS_PER_DAY: u64 = 24 * 60 * 60;
const PERIOD_MIN: Duration = Duration::from_millis(1);
/// The longest period, a leap year; anything longer needs no expiry.
const PERIOD_MAX: Duration = Duration::from_secs(366 * SECONDS_PER_DAY);

pub(super) fn period(label: &str, period: Duration) -> Result<(), Error> {
    if (PERIOD_MIN..=PERIOD_MAX).contains(&period) {
        return Ok(());
    }

    let reason = "a period has 1 ms to 366 days";
    Err(invalid_argument(label, format!("{period:?}"), reason))
}

pub(super) fn key(key: &str) -> Result<(), Error> {
    key_with_limit(key, limits::KEY_LEN_MAX)
}

/// Validates a key against a lower limit, for a table that makes its keys longer.
pub(super) fn key_with_limit(key: &str, limit: usize) -> Result<(), Error> {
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

    let size = format!("{} bytes", text.len());
    let reason = "at most 1,024 bytes are shared; shorten it";
    Err(invalid_argument(label, size, reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_arguments_are_refused_with_the_reason() {
        assert!(share("the share", 0.5).is_ok());
        assert!(share("the share", 1.0).is_ok());
        assert!(share("the share", -0.0).is_err());

        for invalid in [0.0, -1.0, 1.01, f64::NAN, f64::INFINITY] {
            let error = share("the share", invalid).unwrap_err().to_string();
            assert!(error.contains("the share"), "{error}");
            assert!(error.contains("at most 1"), "{error}");

            // Zero is no share, but it is a rate.
            if invalid != 0.0 {
                assert!(rate("the rate", invalid).is_err());
            }
        }

        assert!(rate("the rate", -0.0).is_err());
        assert!(rate("the rate", 0.0).is_ok());
        assert!(rate("the rate", 1.0).is_ok());

        assert!(count("k", 0).is_err());
        assert!(count("k", 1).is_ok());

        assert!(period("the period", Duration::ZERO).is_err());
        assert!(period("the period", Duration::MAX).is_err());

        assert!(key("").is_err());
        assert!(key(&"k".repeat(513)).is_err());
        assert!(key("k").is_ok());

        assert!(text("the reason", &"x".repeat(1_025)).is_err());
    }
}
