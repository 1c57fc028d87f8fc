//! Clients' addresses as they appear in keys, and the networks that patterns name.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;

use crate::lb::network;

/// The name under which a key has the client's address. Envoy uses the same name.
pub(super) const CLIENT_NAME: &str = "remote_address";
/// An IPv6 host can use any address of its /64.
const HOST_BITS: u8 = 64;
/// The bits of an IPv4 octet and of an IPv6 group.
const OCTET_BITS: u8 = 8;
const GROUP_BITS: u8 = 16;
/// The maximum number of octets or groups in a common prefix: all but the last octet, or the groups
/// of a /64.
const PREFIX_OCTETS_MAX: u8 = 3;
const PREFIX_GROUPS_MAX: u8 = HOST_BITS / GROUP_BITS;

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
    AddressBlock(address.into()).to_client_block().to_string()
}

/// An address or a network. Its host bits are zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AddressBlock(IpNet);

impl AddressBlock {
    pub(super) fn parse(text: &str) -> Option<Self> {
        network::parse(text).map(|network| Self(network.trunc()))
    }

    /// The smallest block that covers this one and consists of whole clients.
    pub(super) fn to_client_block(self) -> Self {
        let network = network::to_canonical(self.0);
        let prefix_len = network.prefix_len().min(HOST_BITS);
        Self(IpNet::new_assert(network.addr(), prefix_len).trunc())
    }

    /// The length of the network prefix.
    pub(super) fn bits(self) -> u32 {
        self.0.prefix_len().into()
    }

    pub(super) const fn is_ipv4(self) -> bool {
        matches!(self.0, IpNet::V4(_))
    }

    /// Whether the block lies within one client: an IPv4 address, or an IPv6 /64.
    pub(super) fn is_one_client(self) -> bool {
        self.0.prefix_len() >= self.0.max_prefix_len().min(HOST_BITS)
    }

    /// Whether one of the blocks lies in the other.
    pub(super) fn overlaps(self, other: Self) -> bool {
        self.0.contains(&other.0) || other.0.contains(&self.0)
    }

    /// The whole octets or groups that all addresses of the block have, such as `192.0.2.` for a
    /// /24 to a /31.
    pub(super) fn common_prefix(self) -> String {
        let parts: Vec<_> = match self.0.addr() {
            IpAddr::V4(address) => {
                let count = (self.0.prefix_len() / OCTET_BITS).min(PREFIX_OCTETS_MAX) as usize;
                let octets = &address.octets()[..count];
                octets.iter().map(|octet| format!("{octet}.")).collect()
            }
            IpAddr::V6(address) => {
                let count = (self.0.prefix_len() / GROUP_BITS).min(PREFIX_GROUPS_MAX) as usize;
                let groups = &address.segments()[..count];
                groups.iter().map(|group| format!("{group:x}:")).collect()
            }
        };
        parts.concat()
    }
}

impl fmt::Display for AddressBlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.prefix_len() == self.0.max_prefix_len() {
            return self.0.addr().fmt(f);
        }
        self.0.fmt(f)
    }
}
