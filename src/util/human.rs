//! Reads durations and addresses as people write them. Every setting and option goes through here.

use std::time::Duration;

/// The units in milliseconds, longest first. The first name of each is the one that is written.
pub(crate) const UNITS: [(u64, &[&str]); 5] = [
    (86_400_000, &["d", "day", "days"]),
    (3_600_000, &["h", "hour", "hours"]),
    (60_000, &["min", "m", "mins", "minute", "minutes"]),
    (1_000, &["s", "sec", "secs", "second", "seconds"]),
    (1, &["ms"]),
];

/// Reads one or more numbers with units: `2s`, `1.5h`, `1h30m`. The meaning of a bare number is
/// left to the caller.
#[must_use]
#[cfg_attr(
    not(all(feature = "control", unix)),
    allow(unreachable_pub, reason = "`control` exports it")
)]
pub fn duration(text: &str) -> Option<Duration> {
    let is_numeral = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = text.trim();
    let mut sum = None;
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(|c| !is_numeral(c))?);
        let (unit, after) = after.split_at(after.find(is_numeral).unwrap_or(after.len()));
        let (millis, _) = UNITS
            .iter()
            .find(|(_, names)| names.contains(&unit.trim()))?;
        let unit = Duration::from_millis(*millis);
        let part = match number.parse() {
            Ok(whole) => unit.checked_mul(whole)?,
            Err(_) => Duration::try_from_secs_f64(number.parse::<f64>().ok()? * unit.as_secs_f64())
                .ok()?,
        };
        rest = after;
        sum = Some(part.checked_add(sum.unwrap_or_default())?);
    }
    sum
}

/// Whether `HOST:PORT` is no IP address, but would be taken for one: resolvers read `127.0.0.010`
/// as `127.0.0.8`.
#[must_use]
#[cfg_attr(
    not(all(feature = "control", unix)),
    allow(unreachable_pub, reason = "`control` exports it")
)]
pub fn is_mistyped_ip(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let is_number = |part: &str| match part.strip_prefix("0x") {
        Some(digits) => digits.bytes().all(|byte| byte.is_ascii_hexdigit()),
        None => part.bytes().all(|byte| byte.is_ascii_digit()),
    };
    !host.is_empty()
        && host.split('.').all(is_number)
        && host.parse::<std::net::Ipv4Addr>().is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_with_units_add_up() {
        for (text, millis) in [
            ("2s", 2_000),
            ("500ms", 500),
            ("10m", 600_000),
            (" 1.5 h ", 5_400_000),
            ("1h30min", 5_400_000),
            ("0s", 0),
        ] {
            assert_eq!(
                duration(text),
                Some(Duration::from_millis(millis)),
                "{text}"
            );
        }
        for text in [
            "",
            "2",
            "s",
            "-2s",
            "2M",
            "1h30",
            "1,5s",
            "1e3s",
            "1.2.3s",
            "2 é",
            &("9".repeat(400) + "d"),
        ] {
            assert_eq!(duration(text), None, "{text}");
        }
    }
}
