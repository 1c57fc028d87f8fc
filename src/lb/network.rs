//! IP networks, such as those in which listed backends may lie.

use std::{fmt, net::IpAddr, str::FromStr};

use serde::Deserialize;

use crate::lb::validate;
use crate::{Error, util::display};

/// The length of the prefix `::ffff:0:0/96` of IPv4-mapped IPv6 addresses.
const IPV4_MAPPED_PREFIX_LEN: u32 = 96;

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
pub struct IpNetwork {
    address: IpAddr,
    prefix: u32,
}

/// An address as a number, and its length in bits.
fn bits(address: IpAddr) -> (u128, u32) {
    match address {
        IpAddr::V4(address) => (address.to_bits().into(), u32::BITS),
        IpAddr::V6(address) => (address.to_bits(), u128::BITS),
    }
}

impl IpNetwork {
    /// Whether the address lies in the network. An IPv4-mapped IPv6 address counts as its IPv4
    /// address.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        let (network_bits, len) = bits(self.address);
        let (address_bits, address_len) = bits(address.to_canonical());
        let is_same_family = len == address_len;
        if !is_same_family {
            return false;
        }

        // The shift overflows for `::/0`, which has no prefix to compare.
        let host_len = len - self.prefix;
        let differing_bits = network_bits ^ address_bits;
        let differing_prefix = differing_bits.checked_shr(host_len).unwrap_or(0);
        differing_prefix == 0
    }

    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.trim().splitn(2, '/');
        let address_text = parts.next()?;
        let address: IpAddr = address_text.parse().ok()?;

        let (_, len) = bits(address);
        let prefix: u32 = match parts.next() {
            Some(prefix_text) => prefix_text.parse().ok()?,
            None => len,
        };
        if prefix > len {
            return None;
        }

        // A network of IPv4-mapped addresses is that IPv4 network.
        let canonical = address.to_canonical();
        let is_ipv4_mapped = address.is_ipv6() && canonical.is_ipv4();
        if is_ipv4_mapped && prefix >= IPV4_MAPPED_PREFIX_LEN {
            return Some(Self {
                address: canonical,
                prefix: prefix - IPV4_MAPPED_PREFIX_LEN,
            });
        }

        Some(Self { address, prefix })
    }
}

impl FromStr for IpNetwork {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let reason = "use an address with a prefix length, such as 10.0.0.0/8 or fd00::/8";
        Self::parse(text)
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
        write!(f, "{}/{}", self.address, self.prefix)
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
