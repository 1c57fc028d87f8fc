//! Parses durations and addresses as people write them. Every setting and option uses these
//! parsers.

use std::time::Duration;

/// The units in milliseconds, longest first. The first name of each unit is used for output.
pub(crate) const UNITS: [(u64, &[&str]); 5] = [
    (86_400_000, &["d", "day", "days"]),
    (3_600_000, &["h", "hour", "hours"]),
    (60_000, &["min", "m", "mins", "minute", "minutes"]),
    (1_000, &["s", "sec", "secs", "second", "seconds"]),
    (1, &["ms"]),
];

/// Parses one or more numbers with units: `2s`, `1.5h`, `1h30m`. The meaning of a number without a
/// unit is left to the caller.
#[must_use]
#[cfg_attr(
    not(all(feature = "control", unix)),
    allow(unreachable_pub, reason = "`control` exports it")
)]
pub fn duration(text: &str) -> Option<Duration> {
    let mut rest = text.trim();
    let mut total: Option<Duration> = None;

    while !rest.is_empty() {
        let number_len = rest.find(|c| !is_numeral(c))?;
        let (number, after_number) = rest.split_at(number_len);

        let unit_len = after_number.find(is_numeral).unwrap_or(after_number.len());
        let (unit_name, after_unit) = after_number.split_at(unit_len);
        rest = after_unit;

        let unit = parse_unit(unit_name.trim())?;
        let part = multiply(unit, number)?;
        let sum = part.checked_add(total.unwrap_or_default())?;
        total = Some(sum);
    }

    total
}

fn is_numeral(c: char) -> bool {
    c.is_ascii_digit() || c == '.'
}

fn parse_unit(name: &str) -> Option<Duration> {
    let (millis, _) = UNITS.iter().find(|(_, names)| names.contains(&name))?;
    Some(Duration::from_millis(*millis))
}

/// Multiplies `unit` by a decimal number. An integer is multiplied exactly.
fn multiply(unit: Duration, number: &str) -> Option<Duration> {
    if let Ok(integer) = number.parse() {
        return unit.checked_mul(integer);
    }

    let factor: f64 = number.parse().ok()?;
    Duration::try_from_secs_f64(factor * unit.as_secs_f64()).ok()
}

/// Whether the host in `HOST:PORT` is not a valid IP address, but would be mistaken for one:
/// resolvers read `127.0.0.010` as `127.0.0.8`.
#[must_use]
#[cfg_attr(
    not(all(feature = "control", unix)),
    allow(unreachable_pub, reason = "`control` exports it")
)]
pub fn is_mistyped_ip(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);

    let looks_like_ip = !host.is_empty() && host.split('.').all(is_number);
    looks_like_ip && host.parse::<std::net::Ipv4Addr>().is_err()
}

/// Whether `part` has only decimal digits, or only hexadecimal ones after `0x`.
fn is_number(part: &str) -> bool {
    match part.strip_prefix("0x") {
        Some(digits) => digits.bytes().all(|byte| byte.is_ascii_hexdigit()),
        None => part.bytes().all(|byte| byte.is_ascii_digit()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_with_units_add_up() {
        let valid = [
            ("2s", 2_000),
            ("500ms", 500),
            ("10m", 600_000),
            (" 1.5 h ", 5_400_000),
            ("1h30min", 5_400_000),
            ("0s", 0),
        ];
        for (text, millis) in valid {
            let expected = Duration::from_millis(millis);
            assert_eq!(duration(text), Some(expected), "{text}");
        }

        let overflowing = "9".repeat(400) + "d";
        let invalid = [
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
            &overflowing,
        ];
        for text in invalid {
            assert_eq!(duration(text), None, "{text}");
        }
    }
}
