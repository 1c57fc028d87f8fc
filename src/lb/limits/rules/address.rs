//! Clients' addresses as they appear in keys, and the networks that patterns name.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The name under which a key has the client's address. Envoy uses the same name.
pub(super) const CLIENT_NAME: &str = "remote_address";
/// An IPv6 host can use any address of its /64.
const HOST_BITS: u32 = 64;
/// The length of the prefix `::ffff:0:0/96`, under which IPv6 has the IPv4 addresses.
const MAPPED_PREFIX_BITS: u32 = 96;
/// The bits of an IPv4 octet and of an IPv6 group.
const OCTET_BITS: u32 = 8;
const GROUP_BITS: u32 = 16;
/// The maximum number of octets or groups in a common prefix: all but the last octet, or the groups
/// of a /64.
const PREFIX_OCTETS_MAX: u32 = 3;
const PREFIX_GROUPS_MAX: u32 = HOST_BITS / GROUP_BITS;

/// A client's address as the agent writes it in a key: an IPv4 address, or the /64 of an IPv6
/// address.
///
/// An IPv6 host can use any address of its /64, so a limit for each address would not restrain it.
///
/// # Examples
/// ```
/// use phalanx::lb::limits::client_key;
/// assert_eq!(client_key("2001:db8:0:1::7".parse()?), "2001:db8:0:1::/64");
/// assert_eq!(client_key("::ffff:192.0.2.7".parse()?), "192.0.2.7");
/// # Ok::<(), std::net::AddrParseError>(())
/// ```
#[must_use]
pub fn client_key(address: IpAddr) -> String {
    AddressBlock::single(address).to_client_block().to_string()
}

/// An address or a network. Its host bits are zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AddressBlock {
    first: IpAddr,
    /// The length of the network prefix.
    bits: u32,
}

impl AddressBlock {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let Some((address, bits)) = text.split_once('/') else {
            return text.parse().ok().map(Self::single);
        };

        let address = address.parse().ok()?;
        let single = Self::single(address);
        let bits = bits.parse().ok()?;
        if bits > single.bits {
            return None;
        }

        Some(single.widen_to(bits))
    }

    const fn single(first: IpAddr) -> Self {
        let bits = if first.is_ipv4() {
            Ipv4Addr::BITS
        } else {
            Ipv6Addr::BITS
        };
        Self { first, bits }
    }

    fn widen_to(self, bits: u32) -> Self {
        let bits = bits.min(self.bits);
        let first = match self.first {
            IpAddr::V4(address) => {
                let mask = !u32::MAX.unbounded_shr(bits);
                Ipv4Addr::from(address.to_bits() & mask).into()
            }
            IpAddr::V6(address) => {
                let mask = !u128::MAX.unbounded_shr(bits);
                Ipv6Addr::from(address.to_bits() & mask).into()
            }
        };
        Self { first, bits }
    }

    /// The smallest block that covers this one and consists of whole clients.
    pub(super) fn to_client_block(self) -> Self {
        let first = self.first.to_canonical();
        let is_mapped_ipv4 = self.first.is_ipv6() && first.is_ipv4();
        if !is_mapped_ipv4 {
            return self.widen_to(HOST_BITS);
        }

        let bits = self.bits - MAPPED_PREFIX_BITS;
        Self { first, bits }
    }

    pub(super) const fn bits(self) -> u32 {
        self.bits
    }

    pub(super) const fn is_ipv4(self) -> bool {
        self.first.is_ipv4()
    }

    /// Whether the block lies within one client: an IPv4 address, or an IPv6 /64.
    pub(super) const fn is_one_client(self) -> bool {
        let client_bits = if self.is_ipv4() {
            Ipv4Addr::BITS
        } else {
            HOST_BITS
        };
        self.bits >= client_bits
    }

    /// Whether one of the blocks lies in the other.
    pub(super) fn overlaps(self, other: Self) -> bool {
        self.widen_to(other.bits) == other.widen_to(self.bits)
    }

    /// The whole octets or groups that all addresses of the block have, such as `192.0.2.` for a
    /// /24 to a /31.
    pub(super) fn common_prefix(self) -> String {
        let parts: Vec<_> = match self.first {
            IpAddr::V4(address) => {
                let count = (self.bits / OCTET_BITS).min(PREFIX_OCTETS_MAX) as usize;
                let octets = &address.octets()[..count];
                octets.iter().map(|octet| format!("{octet}.")).collect()
            }
            IpAddr::V6(address) => {
                let count = (self.bits / GROUP_BITS).min(PREFIX_GROUPS_MAX) as usize;
                let groups = &address.segments()[..count];
                groups.iter().map(|group| format!("{group:x}:")).collect()
            }
        };
        parts.concat()
    }
}

impl fmt::Display for AddressBlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::single(self.first) {
            return self.first.fmt(f);
        }
        write!(f, "{}/{}", self.first, self.bits)
    }
}
