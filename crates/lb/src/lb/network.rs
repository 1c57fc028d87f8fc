//! IP networks, such as those in which listed backends may lie.

use std::{fmt, net::IpAddr, str::FromStr};

use ipnet::IpNet;
use phalanx_proto::{Error, util::display};
use serde::Deserialize;

use crate::lb::validate;

/// The length of the prefix `::ffff:0:0/96` of IPv4-mapped IPv6 addresses.
const IPV4_MAPPED_PREFIX_LEN: u8 = 96;

/// An IP network such as `10.0.0.0/8` or `fd00::/8`, or a single address.
///
/// # Examples
/// ```
/// let network: phalanx::lb::IpNetwork = "10.0.0.0/8".parse()?;
/// assert!(network.contains([10, 1, 2, 3].into()) && !network.contains([11, 0, 0, 1].into()));
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct IpNetwork(IpNet);

/// Parses a network or a single address. Unlike ipnet's parser, it refuses an octet such as `010`,
/// which other programs read as 8.
pub(super) fn parse(text: &str) -> Option<IpNet> {
    match text.split_once('/') {
        Some((address, prefix)) => IpNet::new(address.parse().ok()?, prefix.parse().ok()?).ok(),
        None => text.parse::<IpAddr>().ok().map(IpNet::from),
    }
}

/// The IPv4 network for one of IPv4-mapped addresses, and any other network as it is.
pub(super) fn to_canonical(network: IpNet) -> IpNet {
    let address = network.addr().to_canonical();
    match network.prefix_len().checked_sub(IPV4_MAPPED_PREFIX_LEN) {
        Some(prefix_len) if address.is_ipv4() => IpNet::new_assert(address, prefix_len),
        _ => network,
    }
}

impl IpNetwork {
    /// Whether the address lies in the network. An IPv4-mapped IPv6 address counts as its IPv4
    /// address.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }
}

impl FromStr for IpNetwork {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let reason = "use an address with a prefix length, such as 10.0.0.0/8 or fd00::/8";
        parse(text.trim())
            .map(to_canonical)
            .map(Self)
            .ok_or_else(|| validate::invalid_argument("the network", display::quoted(text), reason))
    }
}

impl TryFrom<String> for IpNetwork {
    type Error = Error;

    fn try_from(text: String) -> Result<Self, Error> {
        text.parse()
    }
}

impl fmt::Display for IpNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Whether `networks` allow an address. An empty list allows all.
pub(super) fn allows(networks: &[IpNetwork], address: IpAddr) -> bool {
    networks.is_empty() || networks.iter().any(|network| network.contains(address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_has_the_addresses_of_its_prefix_and_family() {
        for (network, address, is_contained) in [
            ("10.0.0.0/8", "10.255.0.1", true),
            ("10.0.0.0/8", "11.0.0.0", false),
            ("10.0.0.0/8", "::ffff:10.0.0.1", true),
            ("::ffff:10.0.0.0/104", "10.0.0.1", true),
            ("::ffff:10.0.0.0/104", "::ffff:11.0.0.1", false),
            ("10.9.9.9/8", "10.0.0.1", true),
            ("10.0.0.7", "10.0.0.7", true),
            ("10.0.0.7", "10.0.0.6", false),
            ("0.0.0.0/0", "192.0.2.1", true),
            ("0.0.0.0/0", "::1", false),
            ("::/0", "2001:db8::1", true),
            ("::/0", "::ffff:192.0.2.1", false),
            ("fd00::/8", "fe00::1", false),
        ] {
            let parsed: IpNetwork = network.parse().unwrap();
            let contains = parsed.contains(address.parse().unwrap());
            assert_eq!(contains, is_contained, "{address} in {network}");
        }

        for invalid in [
            "",
            "10.0.0.0/33",
            "10.0.0/8",
            "10.0.0.0/",
            "10.0.0.0/8/8",
            "example.com",
        ] {
            let error = invalid.parse::<IpNetwork>().unwrap_err();
            assert!(error.to_string().contains("10.0.0.0/8"), "{invalid}");
        }
    }
}
