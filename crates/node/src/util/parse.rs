//! Parses durations and addresses as people write them. Every setting and option uses these
//! parsers.

use std::time::Duration;

/// Parses one or more numbers with units: `2s`, `1.5h`, `1h30m`. The meaning of a number without a
/// unit is left to the caller.
#[must_use]
pub fn duration(text: &str) -> Option<Duration> {
    // humantime reads `5M` as months, where people mean minutes. It also takes a bare zero.
    if text.contains('M') || text == "0" {
        return None;
    }
    humantime::parse_duration(text).ok()
}

/// Whether the host in `HOST:PORT` is not a valid IP address, but would be mistaken for one:
/// resolvers read `127.0.0.010` as `127.0.0.8`.
#[must_use]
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
            "0",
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
