//! The key that rules are matched against: `DOMAIN/NAME=VALUE`, with a pair for each property of
//! the request.
//!
//! All balancers get the same form, so one rule and one bucket cover a fleet of different ones.

use std::{
    borrow::Cow,
    net::{IpAddr, SocketAddr},
};

use phalanx::lb::limits::client_key;

/// The name of the entry that has the client's address.
pub(super) const CLIENT_ENTRY: &str = "remote_address";

/// Joins a domain and its entries. Values may come from clients, so `=` is escaped: no value can
/// pose as an entry.
pub(super) fn from_entries<'a>(
    domain: &str,
    entries: impl IntoIterator<Item = (&'a str, impl AsRef<[u8]>)>,
) -> String {
    let mut key = domain.to_owned();
    for (name, value) in entries {
        key.extend(["/", name, "="]);
        let text: Cow<'_, str> = if name == CLIENT_ENTRY
            && let Some(client) = parse_address(value.as_ref())
        {
            client_key(client).into()
        } else {
            String::from_utf8_lossy(value.as_ref())
        };
        push_escaped(&mut key, &text);
    }
    key
}

fn push_escaped(key: &mut String, value: &str) {
    for character in value.chars() {
        match character {
            '=' => key.push_str("%3D"),
            '%' => key.push_str("%25"),
            other => key.push(other),
        }
    }
}

/// Reads an address as proxies write it: some add the port, or an IPv6 zone.
pub(super) fn parse_address(text: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(text).ok()?.trim();
    let without_zone = text.split('%').next()?.trim_matches(['[', ']']);
    if let Ok(address) = without_zone.parse() {
        return Some(address);
    }

    let with_port: SocketAddr = text.parse().ok()?;
    Some(with_port.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_has_one_key_however_its_address_is_written() {
        for address in [
            "2001:db8::1",
            "2001:DB8:0:0:1::",
            "[2001:db8::2]:443",
            "2001:db8::3%eth0",
        ] {
            assert_eq!(
                from_entries("edge", [(CLIENT_ENTRY, address)]),
                "edge/remote_address=2001:db8::/64"
            );
        }
    }

    #[test]
    fn a_value_cannot_pose_as_another_entry_or_value() {
        assert_eq!(
            from_entries("edge", [("user", "a"), ("plan", "gold")]),
            "edge/user=a/plan=gold"
        );
        assert_eq!(
            from_entries("edge", [("user", "a/plan=gold")]),
            "edge/user=a/plan%3Dgold"
        );
        assert_eq!(
            from_entries("edge", [("user", "a/plan%3Dgold")]),
            "edge/user=a/plan%253Dgold"
        );
    }
}
