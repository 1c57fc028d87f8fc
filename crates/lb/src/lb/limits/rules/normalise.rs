//! Turns the patterns and keys that operators type into the form that agents give their keys.

use phalanx_proto::util::display;

use super::address::{AddressBlock, CLIENT_NAME};
use super::pattern::{joined, segments};
#[cfg(all(feature = "control", unix))]
pub(crate) use super::{check_name, check_pattern};

const FORM_HINT: &str = "write DOMAIN/NAME=VALUE, as in edge/remote_address=192.0.2.0/24";
/// The number of octets in an IPv4 address.
const IPV4_PARTS_MAX: usize = 4;
/// The four groups of a /64, and a `*` after them.
const IPV6_PARTS_MAX: usize = 5;

/// Normalises a pattern, and refuses one that can never match.
pub(crate) fn pattern(input: &str) -> Result<String, String> {
    let input = input.trim();
    let is_network = AddressBlock::parse(input).is_some_and(|block| !block.is_one_client());
    if is_network || input.starts_with(&format!("{CLIENT_NAME}=")) {
        let reason = format!("it has no domain; {FORM_HINT}");
        return Err(never_matches(input, &reason));
    }

    normalise_pairs(input, normalise_client_pattern).map_err(|reason| never_matches(input, &reason))
}

fn never_matches(pattern: &str, reason: &str) -> String {
    let pattern = display::quoted(pattern);
    format!("the pattern {pattern} can never match: {reason}")
}

/// Warns of a pattern that matches no key of an agent. Applications choose their own keys, so it is
/// not refused.
pub(crate) fn warning(pattern: &str) -> Option<String> {
    let (_, domain) = segments(pattern)[0];
    let before_wildcard = pattern.split('*').next().unwrap_or_default();
    let domain_start = domain.split('*').next().unwrap_or_default();

    let has_domain = !pattern.starts_with('/') && !domain_start.contains('=');
    let has_pairs = domain != pattern;
    // A `*` can match the pairs if it is in the domain, or where the first name would be.
    let slashes_before_wildcard = before_wildcard.matches('/').count();
    let wildcard_covers_pairs = pattern.contains('*') && slashes_before_wildcard <= 1;
    if has_domain && (has_pairs || wildcard_covers_pairs) {
        return None;
    }

    Some(format!(
        "this pattern never matches a key of an agent, only a program's own; {FORM_HINT}"
    ))
}

/// Normalises a key.
pub(crate) fn key(input: &str) -> Result<String, String> {
    normalise_pairs(input, normalise_client)
        .map_err(|reason| format!("the key {}: {reason}", display::quoted(input)))
}

/// The key with its names in lower case, as checks over HTTP have them.
pub(crate) fn with_lower_names(key: &str) -> String {
    let segments = segments(key)
        .into_iter()
        .map(|(name, value)| (name.to_ascii_lowercase(), value));
    joined(segments)
}

fn normalise_pairs(
    input: &str,
    normalise_address: impl Fn(&str) -> Result<String, String>,
) -> Result<String, String> {
    let mut pairs: Vec<(&str, String)> = Vec::new();
    for (name, value) in segments(input.trim()) {
        // In `path=/find?q=1`, `find?q` is not a name, but continues the value before it.
        let follows_a_pair = pairs.len() > 1;
        let is_query_part = follows_a_pair && name.contains(['?', '&', ';']);
        if is_query_part && let Some((_, last_value)) = pairs.last_mut() {
            last_value.extend(["/", name, "=", value]);
        } else {
            pairs.push((name, value.into()));
        }
    }

    let has_only_domain = pairs.len() == 1;
    if has_only_domain {
        return Ok(input.into());
    }

    for (name, value) in &mut pairs[1..] {
        if name.is_empty() || name.trim() != *name {
            return Err(format!(
                "a name is empty or has spaces around it; {FORM_HINT}"
            ));
        }

        *value = if name.eq_ignore_ascii_case(CLIENT_NAME) {
            normalise_address(value)?
        } else {
            escaped(value)
        };
    }

    Ok(joined(pairs))
}

fn normalise_client(value: &str) -> Result<String, String> {
    match AddressBlock::parse(value).map(AddressBlock::to_client_block) {
        Some(block) if block.is_one_client() => Ok(block.to_string()),
        None if !value.contains('*') => Ok(escaped(value)),
        _ => Err("it stands for many clients; name one address".into()),
    }
}

fn normalise_client_pattern(value: &str) -> Result<String, String> {
    let (address, further_pairs) = match value.strip_suffix("/*") {
        Some(address) => (address, "/*"),
        None => (value, ""),
    };

    if let Some(block) = AddressBlock::parse(address).map(AddressBlock::to_client_block) {
        let is_network = !block.is_one_client();
        if is_network && !further_pairs.is_empty() {
            return Err("/* cannot follow a network; name the pairs, as in /path=*".into());
        }
        return Ok(format!("{block}{further_pairs}"));
    }

    // Keys write an IPv6 client with `/64`, so a wildcard may end with that too.
    let without_prefix_len = address.strip_suffix("/64").unwrap_or(address);
    if is_wildcard(without_prefix_len) {
        return Ok(value.to_ascii_lowercase());
    }

    Err(format!(
        "{} is no address; use one like 192.0.2.7, a network like 192.0.2.0/24 or 2001:db8::/48, or *",
        display::quoted(value)
    ))
}

/// Whether `text` is an address with `*`. Its octets or groups without one must be written as in
/// keys: without leading zeros.
fn is_wildcard(text: &str) -> bool {
    if !text.contains('*') {
        return false;
    }

    // An IPv6 client is a /64: up to four groups, and `::` only at the end.
    let is_ipv6 = text.contains(':');
    let separator = if is_ipv6 { ':' } else { '.' };
    let parts_max = if is_ipv6 {
        IPV6_PARTS_MAX
    } else {
        IPV4_PARTS_MAX
    };
    let (before_gap, after_gap) = text.split_once("::").unwrap_or((text, ""));
    let has_too_many_parts = before_gap.split(separator).count() > parts_max;
    let has_text_after_gap = after_gap.chars().any(|c| c != '*');
    if has_too_many_parts || has_text_after_gap {
        return false;
    }

    let is_allowed = |c: char| c.is_ascii_hexdigit() || c == separator || c == '*';
    let mut parts = text.split(separator);
    text.chars().all(is_allowed) && parts.all(|part| is_address_part(part, is_ipv6))
}

/// Whether `part` has a `*`, or is an octet or a group as keys write it.
fn is_address_part(part: &str, is_ipv6: bool) -> bool {
    // An empty part comes from the `::` of IPv6.
    if part.is_empty() {
        return is_ipv6;
    }
    if part.contains('*') {
        return true;
    }

    let is_number = if is_ipv6 {
        u16::from_str_radix(part, 16).is_ok()
    } else {
        part.parse::<u8>().is_ok()
    };
    let has_leading_zero = part != "0" && part.starts_with('0');
    is_number && !has_leading_zero
}

/// Escapes `=` and `%` as keys do, unless that was done already.
fn escaped(value: &str) -> String {
    let mut text = String::new();
    for (offset, c) in value.char_indices() {
        match c {
            '=' => text.push_str("%3D"),
            '%' if !starts_with_escape(&value[offset..]) => text.push_str("%25"),
            c => text.push(c),
        }
    }
    text
}

fn starts_with_escape(text: &str) -> bool {
    text.starts_with("%3D") || text.starts_with("%25")
}
