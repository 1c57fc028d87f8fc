//! Flows and their compact encoding: a key of 18 characters over IPv4 (50 over IPv6) and a value of
//! about 20 bytes.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::time::{Duration, SystemTime};

use data_encoding::BASE64URL_NOPAD;
use phalanx_node::util::clock;
use phalanx_proto::{Error, internals::ValueInternals, types::state::Value};
use serde::{Deserialize, Serialize};

use super::later_fields::LaterFields;

/// A flow's transport protocol, by its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[expect(
    clippy::exhaustive_structs,
    reason = "a number of the IANA registry and nothing more"
)]
pub struct FlowProtocol(pub u8);

impl FlowProtocol {
    /// TCP, protocol 6.
    pub const TCP: Self = Self(6);
    /// UDP, protocol 17.
    pub const UDP: Self = Self(17);
    /// SCTP, protocol 132.
    pub const SCTP: Self = Self(132);
}

impl fmt::Display for FlowProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::TCP => f.pad("tcp"),
            Self::UDP => f.pad("udp"),
            Self::SCTP => f.pad("sctp"),
            Self(number) => write!(f, "protocol {number}"),
        }
    }
}

/// The 5-tuple that identifies a flow.
///
/// # Examples
/// ```
/// use phalanx::lb::conntrack::{FlowKey, FlowProtocol};
/// let key = FlowKey::tcp("198.51.100.9:40000".parse()?, "203.0.113.1:443".parse()?);
/// assert_eq!(key.protocol, FlowProtocol::TCP);
/// assert_eq!(key.to_string(), "tcp 198.51.100.9:40000 > 203.0.113.1:443");
/// # Ok::<(), std::net::AddrParseError>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[expect(
    clippy::exhaustive_structs,
    reason = "a 5-tuple is these five and nothing more"
)]
pub struct FlowKey {
    /// The source address. An IPv6 flow label and scope are ignored.
    pub src: SocketAddr,
    /// The destination address.
    pub dst: SocketAddr,
    /// The transport protocol.
    pub protocol: FlowProtocol,
}

/// Hashes an IPv4 flow in one write, since a data path may look its flow up for every packet.
impl Hash for FlowKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        if let SocketAddr::V4(src) = self.src
            && let SocketAddr::V4(dst) = self.dst
        {
            let src = pack_ipv4(src) << (PACKED_IPV4_BITS + u8::BITS);
            let dst = pack_ipv4(dst) << u8::BITS;
            let protocol = u128::from(self.protocol.0);
            state.write_u128(src | dst | protocol);
            return;
        }

        self.src.hash(state);
        self.dst.hash(state);
        self.protocol.hash(state);
    }
}

const PACKED_IPV4_BITS: u32 = u32::BITS + u16::BITS;

/// An IPv4 address and its port in 48 bits.
#[inline]
fn pack_ipv4(address: SocketAddrV4) -> u128 {
    let ip = u128::from(address.ip().to_bits());
    let port = u128::from(address.port());
    (ip << u16::BITS) | port
}

impl FlowKey {
    /// A flow of any protocol.
    #[must_use]
    pub const fn new(src: SocketAddr, dst: SocketAddr, protocol: FlowProtocol) -> Self {
        Self { src, dst, protocol }
    }

    /// A TCP connection.
    #[must_use]
    pub const fn tcp(src: SocketAddr, dst: SocketAddr) -> Self {
        Self::new(src, dst, FlowProtocol::TCP)
    }

    /// A flow of UDP datagrams.
    #[must_use]
    pub const fn udp(src: SocketAddr, dst: SocketAddr) -> Self {
        Self::new(src, dst, FlowProtocol::UDP)
    }

    /// Strips IPv6 flow labels and scopes.
    pub(super) fn normalized(self) -> Self {
        Self {
            src: SocketAddr::new(self.src.ip(), self.src.port()),
            dst: SocketAddr::new(self.dst.ip(), self.dst.port()),
            protocol: self.protocol,
        }
    }

    pub(crate) fn to_key(self) -> String {
        BASE64URL_NOPAD.encode(self.packed().as_bytes())
    }

    pub(super) fn packed(&self) -> PackedKey {
        let mut packed = PackedKey {
            bytes: [0; KEY_LEN_MAX],
            len: 0,
        };

        packed.push(&[self.protocol.0]);
        for address in [self.src, self.dst] {
            match address.ip() {
                IpAddr::V4(ip) => packed.push(&ip.octets()),
                IpAddr::V6(ip) => packed.push(&ip.octets()),
            }
            packed.push(&address.port().to_be_bytes());
        }

        if usize::from(packed.len) == MIXED_KEY_LEN {
            let marker = if self.src.is_ipv6() {
                SRC_IS_IPV6
            } else {
                DST_IS_IPV6
            };
            packed.push(&[marker]);
        }
        packed
    }

    /// Parses a record's key.
    pub(crate) fn from_key(key: &str) -> Option<Self> {
        let bytes = BASE64URL_NOPAD.decode(key.as_bytes()).ok()?;
        Self::from_bytes(&bytes)
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (protocol, rest) = bytes.split_first()?;
        // The length gives the address families.
        let (src_len, dst_len) = match bytes.len() {
            IPV4_KEY_LEN => (IPV4_ADDRESS_LEN, IPV4_ADDRESS_LEN),
            IPV6_KEY_LEN => (IPV6_ADDRESS_LEN, IPV6_ADDRESS_LEN),
            MARKED_KEY_LEN => match rest.last() {
                Some(&DST_IS_IPV6) => (IPV4_ADDRESS_LEN, IPV6_ADDRESS_LEN),
                Some(&SRC_IS_IPV6) => (IPV6_ADDRESS_LEN, IPV4_ADDRESS_LEN),
                _ => return None,
            },
            _ => return None,
        };

        let (src_bytes, after_src) = rest.split_at_checked(src_len)?;
        let dst_bytes = after_src.get(..dst_len)?;
        Some(Self {
            src: parse_address(src_bytes)?,
            dst: parse_address(dst_bytes)?,
            protocol: FlowProtocol(*protocol),
        })
    }
}

impl fmt::Display for FlowKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} > {}", self.protocol, self.src, self.dst)
    }
}

const PROTOCOL_LEN: usize = 1;
/// The length of an IPv4 address with its port.
const IPV4_ADDRESS_LEN: usize = 6;
/// The length of an IPv6 address with its port.
const IPV6_ADDRESS_LEN: usize = 18;

const IPV4_KEY_LEN: usize = PROTOCOL_LEN + 2 * IPV4_ADDRESS_LEN;
const IPV6_KEY_LEN: usize = PROTOCOL_LEN + 2 * IPV6_ADDRESS_LEN;
const KEY_LEN_MAX: usize = IPV6_KEY_LEN;

/// The length of a key with one address of each family, before the marker byte that says which is
/// which.
const MIXED_KEY_LEN: usize = PROTOCOL_LEN + IPV4_ADDRESS_LEN + IPV6_ADDRESS_LEN;
/// The length of such a key with its marker byte.
const MARKED_KEY_LEN: usize = MIXED_KEY_LEN + 1;

/// The values of the marker byte.
const DST_IS_IPV6: u8 = 0;
const SRC_IS_IPV6: u8 = 1;

/// A flow's canonical bytes, which take half the memory of a [`FlowKey`]. Rendezvous ranks use them
/// too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct PackedKey {
    bytes: [u8; KEY_LEN_MAX],
    len: u8,
}

impl PackedKey {
    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.bytes[..self.len.into()]
    }

    pub(super) fn unpacked(&self) -> FlowKey {
        FlowKey::from_bytes(self.as_bytes()).expect("only `FlowKey::packed` makes these bytes")
    }

    #[expect(
        clippy::cast_possible_truncation,
        reason = "a key has at most 37 bytes"
    )]
    fn push<const LEN: usize>(&mut self, part: &[u8; LEN]) {
        let unused = &mut self.bytes[self.len.into()..];
        unused[..LEN].copy_from_slice(part);
        self.len += LEN as u8;
    }
}

fn put_address(bytes: &mut Vec<u8>, address: SocketAddr) {
    match address.ip() {
        IpAddr::V4(ip) => bytes.extend(ip.octets()),
        IpAddr::V6(ip) => bytes.extend(ip.octets()),
    }
    bytes.extend(address.port().to_be_bytes());
}

fn parse_address(bytes: &[u8]) -> Option<SocketAddr> {
    let (ip, port) = bytes.split_last_chunk::<2>()?;
    let ip = if let Ok(octets) = <[u8; 4]>::try_from(ip) {
        IpAddr::from(octets)
    } else {
        let octets = <[u8; 16]>::try_from(ip).ok()?;
        IpAddr::from(octets)
    };
    Some(SocketAddr::new(ip, u16::from_be_bytes(*port)))
}

/// A tracked flow.
///
/// # Examples
/// ```
/// use phalanx::lb::conntrack::Flow;
/// let flow = Flow::new(Some("10.0.0.7:8080".parse()?));
/// assert_eq!((flow.packets, flow.bytes), (0, 0));
/// # Ok::<(), std::net::AddrParseError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Flow {
    /// The backend's address, after translation.
    pub nat: Option<SocketAddr>,
    /// The flow's start, by the wall clock of the node that saw it. Shared in whole seconds.
    pub created: SystemTime,
    /// The time of the last packet. Shared in whole seconds.
    pub last_seen: SystemTime,
    /// The number of packets that were seen.
    pub packets: u64,
    /// The number of bytes in those packets.
    pub bytes: u64,
    /// Fields of a later version of this library, passed on unchanged.
    #[serde(default, skip_serializing_if = "LaterFields::is_empty")]
    pub(crate) extra: LaterFields,
}

impl Flow {
    /// Creates a flow that begins now.
    #[must_use]
    pub fn new(nat: Option<SocketAddr>) -> Self {
        let now = clock::wall_now();
        Self {
            nat,
            created: now,
            last_seen: now,
            packets: 0,
            bytes: 0,
            extra: LaterFields::default(),
        }
    }

    /// Replaces the known fields and keeps `extra`.
    pub(crate) fn replace(&mut self, flow: Self) {
        let old = std::mem::replace(self, flow);
        self.keep_extra(&old);
    }

    /// Counts packets that have just arrived.
    pub(super) fn count_packets(&mut self, packets: u64, bytes: u64) {
        self.packets = self.packets.saturating_add(packets);
        self.bytes = self.bytes.saturating_add(bytes);
        self.last_seen = clock::wall_now();
    }

    pub(super) fn keep_extra(&mut self, other: &Self) {
        if self.extra.is_empty() {
            self.extra.clone_from(&other.extra);
        }
    }
}

/// A node's claim to own a flow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    /// The number of times that the flow has passed from one node to another. The highest claim
    /// wins.
    pub(crate) generation: u32,
    /// The flow has ended. The claim stays only so that no earlier claim counts again.
    pub(crate) closed: bool,
    pub(crate) flow: Flow,
}

/// The maximum length of a later version's fields, which are stored and rewritten for each flow.
const EXTRA_LEN_MAX: usize = 64;
/// The initial capacity of the buffer in which a claim is encoded. A typical claim fits.
const CLAIM_BUFFER_CAPACITY: usize = 32;

/// The flags in the first byte of a claim.
const CLOSED: u8 = 1;
const NAT_V4: u8 = 2;
const NAT_V6: u8 = 4;
const KNOWN_FLAGS: u8 = CLOSED | NAT_V4 | NAT_V6;

impl Claim {
    /// The claim of the node that takes the flow over.
    pub(super) fn next_generation(&self) -> Self {
        Self {
            generation: self.generation.saturating_add(1),
            ..self.clone()
        }
    }

    pub(crate) fn to_value(&self) -> Result<Value, Error> {
        let flow = &self.flow;
        let closed_flag = if self.closed { CLOSED } else { 0 };
        let nat_flag = match flow.nat {
            None => 0,
            Some(SocketAddr::V4(_)) => NAT_V4,
            Some(SocketAddr::V6(_)) => NAT_V6,
        };
        let created = unix_seconds(flow.created);
        let last_seen = unix_seconds(flow.last_seen);

        let mut bytes = Vec::with_capacity(CLAIM_BUFFER_CAPACITY);
        bytes.push(closed_flag | nat_flag);
        put_varint(&mut bytes, self.generation.into());
        put_varint(&mut bytes, created);
        put_varint(&mut bytes, last_seen.saturating_sub(created));
        put_varint(&mut bytes, flow.packets);
        put_varint(&mut bytes, flow.bytes);

        if let Some(nat) = flow.nat {
            put_address(&mut bytes, nat);
        }
        bytes.extend_from_slice(&flow.extra);

        Value::encode(&serde_bytes::ByteBuf::from(bytes))
    }

    pub(crate) fn from_value(value: &Value) -> Result<Self, Error> {
        let bytes = value.decode_compact::<serde_bytes::ByteBuf>()?;
        Self::parse(&bytes).ok_or_else(|| Error::Decode {
            source: "not a claim of a flow".into(),
        })
    }

    fn parse(mut bytes: &[u8]) -> Option<Self> {
        let flags = bytes.split_off_first()?;
        let has_unknown_flags = flags & !KNOWN_FLAGS != 0;
        if has_unknown_flags {
            return None;
        }

        let generation = take_varint(&mut bytes)?;
        let generation = u32::try_from(generation).ok()?;
        let created_seconds = take_varint(&mut bytes)?;
        let age_seconds = take_varint(&mut bytes)?;
        let last_seen_seconds = created_seconds.checked_add(age_seconds)?;
        let packets = take_varint(&mut bytes)?;
        let byte_count = take_varint(&mut bytes)?;

        let nat = match flags & (NAT_V4 | NAT_V6) {
            0 => None,
            NAT_V4 => {
                let address = bytes.split_off(..IPV4_ADDRESS_LEN)?;
                parse_address(address)
            }
            NAT_V6 => {
                let address = bytes.split_off(..IPV6_ADDRESS_LEN)?;
                parse_address(address)
            }
            _ => return None,
        };

        if bytes.len() > EXTRA_LEN_MAX {
            return None;
        }

        let created = from_unix_seconds(created_seconds)?;
        let last_seen = from_unix_seconds(last_seen_seconds)?;
        let flow = Flow {
            nat,
            created,
            last_seen,
            packets,
            bytes: byte_count,
            extra: bytes.to_vec().into(),
        };
        Some(Self {
            generation,
            closed: flags & CLOSED != 0,
            flow,
        })
    }
}

fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

fn from_unix_seconds(seconds: u64) -> Option<SystemTime> {
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds))
}

/// The number of a value's bits in each byte of a varint.
const VARINT_BITS: usize = 7;
const VARINT_MASK: u8 = 0x7f;
/// The flag that is set on all bytes of a varint but the last.
const VARINT_CONTINUES: u8 = 0x80;
const VARINT_LEN_MAX: usize = 10;

/// Appends a number in LEB128: seven bits per byte, the lowest first.
fn put_varint(bytes: &mut Vec<u8>, mut number: u64) {
    while number > u64::from(VARINT_MASK) {
        let [low_byte, ..] = number.to_le_bytes();
        bytes.push(low_byte | VARINT_CONTINUES);
        number >>= VARINT_BITS;
    }

    let [last_byte, ..] = number.to_le_bytes();
    bytes.push(last_byte);
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0_u64;
    for index in 0..VARINT_LEN_MAX {
        let byte = bytes.split_off_first()?;
        let part = u64::from(byte & VARINT_MASK);
        // The tenth byte holds only bit 63.
        if index == VARINT_LEN_MAX - 1 && part > 1 {
            return None;
        }

        number |= part << (VARINT_BITS * index);
        if byte & VARINT_CONTINUES == 0 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_address() -> impl Strategy<Value = SocketAddr> {
        let ip = prop_oneof![
            any::<[u8; 4]>().prop_map(IpAddr::from),
            any::<[u8; 16]>().prop_map(IpAddr::from)
        ];
        (ip, any::<u16>()).prop_map(SocketAddr::from)
    }

    fn round_trip(claim: &Claim) -> Claim {
        let value = claim.to_value().unwrap();
        Claim::from_value(&value).unwrap()
    }

    proptest! {
        #[test]
        fn a_key_round_trips_and_has_only_one_encoding(
            src in any_address(),
            dst in any_address(),
            protocol: u8,
            other in "[A-Za-z0-9_=-]{0,52}",
        ) {
            let key = FlowKey::new(src, dst, FlowProtocol(protocol));
            let text = key.to_key();
            prop_assert!(text.len() <= 50);
            prop_assert_eq!(FlowKey::from_key(&text), Some(key));

            if let Some(flow) = FlowKey::from_key(&other) {
                prop_assert_eq!(flow.to_key(), other);
            }
        }

        #[test]
        fn a_claim_round_trips_and_any_bytes_are_decoded_or_refused(
            generation: u32,
            closed: bool,
            nat in proptest::option::of(any_address()),
            created in 0_u64..1 << 33,
            age in 0_u64..1 << 33,
            packets: u64,
            bytes: u64,
            extra in proptest::collection::vec(any::<u8>(), 0..9),
            junk in proptest::collection::vec(any::<u8>(), 0..40),
        ) {
            let last_seen = from_unix_seconds(created + age).unwrap();
            let created = from_unix_seconds(created).unwrap();
            let flow = Flow { nat, created, last_seen, packets, bytes, extra: extra.into() };
            let claim = Claim { generation, closed, flow };
            prop_assert_eq!(round_trip(&claim), claim);

            let junk = Value::encode(&serde_bytes::ByteBuf::from(junk)).unwrap();
            if let Ok(decoded) = Claim::from_value(&junk) {
                prop_assert_eq!(round_trip(&decoded), decoded);
            }
        }
    }
}
