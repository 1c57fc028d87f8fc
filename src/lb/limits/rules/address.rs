//! Clients' addresses as keys have them, and the networks that patterns name.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The name under which a key has the client's address. It is Envoy's.
pub(super) const CLIENT: &str = "remote_address";
/// An IPv6 host can use any address of its /64.
const HOST_BITS: u32 = 64;

/// A client's address as the agent writes it in a key: an IPv4 address, or the /64 of an IPv6
/// address.
///
/// An IPv6 host can use any address of its /64, so a limit for each address would not hold it.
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
    AddressBlock::single(address).of_clients().to_string()
}

/// An address or a network. Its host bits are zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct AddressBlock {
    first: IpAddr,
    bits: u32,
}

impl AddressBlock {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let Some((address, bits)) = text.split_once('/') else {
            return text.parse().ok().map(Self::single);
        };
        let single = Self::single(address.parse().ok()?);
        let bits = bits.parse().ok()?;
        (bits <= single.bits).then(|| single.widened(bits))
    }

    const fn single(first: IpAddr) -> Self {
        Self {
            first,
            bits: if first.is_ipv4() { 32 } else { 128 },
        }
    }

    fn widened(self, bits: u32) -> Self {
        let bits = bits.min(self.bits);
        let first = match self.first {
            IpAddr::V4(at) => Ipv4Addr::from(at.to_bits() & !u32::MAX.unbounded_shr(bits)).into(),
            IpAddr::V6(at) => Ipv6Addr::from(at.to_bits() & !u128::MAX.unbounded_shr(bits)).into(),
        };
        Self { first, bits }
    }

    /// The smallest block that covers this one and consists of whole clients.
    pub(super) fn of_clients(self) -> Self {
        match self.first.to_canonical() {
            first @ IpAddr::V4(_) if self.first.is_ipv6() => Self {
                first,
                bits: self.bits - 96,
            },
            _ => self.widened(HOST_BITS),
        }
    }

    pub(super) const fn bits(self) -> u32 {
        self.bits
    }

    pub(super) const fn is_ipv4(self) -> bool {
        self.first.is_ipv4()
    }

    /// Whether the block is one client or less.
    pub(super) const fn is_one_client(self) -> bool {
        self.bits >= if self.is_ipv4() { 32 } else { HOST_BITS }
    }

    /// Whether one of the blocks lies in the other.
    pub(super) fn overlaps(self, other: Self) -> bool {
        self.widened(other.bits) == other.widened(self.bits)
    }

    /// The whole octets or groups that all its addresses have, such as `192.0.2.` for a /24 to a
    /// /31.
    pub(super) fn stem(self) -> String {
        let whole = |width| (self.bits / width) as usize;
        let parts: Vec<_> = match self.first {
            IpAddr::V4(at) => at
                .octets()
                .iter()
                .take(whole(8).min(3))
                .map(|it| format!("{it}."))
                .collect(),
            IpAddr::V6(at) => at
                .segments()
                .iter()
                .take(whole(16).min(4))
                .map(|it| format!("{it:x}:"))
                .collect(),
        };
        parts.concat()
    }

    /// A text with `*` that matches the same clients, if there is one.
    pub(super) fn as_wildcard(self) -> Option<String> {
        let prefix = self.stem();
        // A group of zeros may be written as `::`.
        let is_whole = self
            .bits
            .is_multiple_of(if self.is_ipv4() { 8 } else { 16 })
            && !prefix.split(':').any(|it| it == "0");
        (is_whole && self.bits > 0 && !self.is_one_client()).then(|| prefix + "*")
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
