//! Turns fuzzer bytes into protocol values. Numbers are mostly small and names few, so that
//! messages interact; some numbers are extreme or random.
//!
//! The stored corpus depends on the order in which bytes are consumed. That includes the order of
//! the fields in a struct expression.
//!
//! A `match` on a byte is a weighted choice: the width of each range is the weight of its arm.

mod messages;

use std::{collections::BTreeMap, net::SocketAddr, sync::LazyLock};

use ::arbitrary::Unstructured;
use bytes::Bytes;
use phalanx_proto::{
    NodeId,
    proto::testing::fixtures::{WALL_MS, id},
    types::state::StateType,
    wire::{codec, limits, message::TypeName},
};

/// The two real cores, then peers that exist only in the input. Cached, because validating an id is
/// slow.
static NODES: LazyLock<[NodeId; 6]> = LazyLock::new(|| ["a", "b", "c", "d", "e", "f"].map(id));
/// The maximum number of a core's pending sequence numbers that the input can choose from.
const PENDING_SEQS_MAX: usize = 8;
/// The index in `NODES` of the first peer that is not a real core.
const FIRST_FAKE_PEER_INDEX: usize = 2;
/// The name of the type in which each node has its own records.
const PER_NODE_TYPE: &str = "mine";

/// The id of the node at index `number`, which wraps around.
pub(super) fn node_id_at(number: usize) -> NodeId {
    NODES[number % NODES.len()].clone()
}

/// The unread rest of a fuzzer input.
pub(super) struct FuzzInput<'a> {
    bytes: Unstructured<'a>,
    /// Sequence numbers for which the receiving core awaits an answer.
    pending_seqs: [u64; PENDING_SEQS_MAX],
}

impl<'a> FuzzInput<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self {
            bytes: Unstructured::new(bytes),
            pending_seqs: [1; PENDING_SEQS_MAX],
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// The next byte; 0 when there is none.
    pub(super) fn byte(&mut self) -> u8 {
        self.bytes.arbitrary().unwrap_or(0)
    }

    /// A number in `0..bound`.
    pub(super) fn below(&mut self, bound: u8) -> u8 {
        self.byte() % bound
    }

    pub(super) fn flag(&mut self) -> bool {
        self.byte() & 1 == 1
    }

    /// True one time in 16, and never once the input is exhausted.
    pub(super) fn rarely(&mut self) -> bool {
        const TOP_SIXTEENTH_START: u8 = 240;

        self.byte() >= TOP_SIXTEENTH_START
    }

    pub(super) fn choose<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[usize::from(self.byte()) % choices.len()].clone()
    }

    pub(super) fn any_u64(&mut self) -> u64 {
        self.bytes.arbitrary().unwrap_or(0)
    }

    /// Consumes a length of at most `max_len`, and then that many bytes, or fewer if the input
    /// ends.
    pub(super) fn raw_bytes(&mut self, max_len: u16) -> &'a [u8] {
        let raw_len = self.bytes.arbitrary::<u16>().unwrap_or(0);
        let requested_len = raw_len % (max_len + 1);
        let len = usize::from(requested_len).min(self.bytes.len());
        self.bytes.bytes(len).unwrap_or_default()
    }

    /// Lets later messages answer these sequence numbers.
    pub(super) fn set_pending_seqs(&mut self, pending: impl Iterator<Item = u64>) {
        for (slot, seq) in self.pending_seqs.iter_mut().zip(pending) {
            *slot = seq;
        }
    }

    /// A number that is small, a pending sequence number, a boundary value, or arbitrary.
    pub(super) fn number(&mut self) -> u64 {
        const SMALL_BOUND: u8 = 12;
        const BOUNDARIES: [u64; 10] = [
            127,
            128,
            255,
            65_535,
            65_536,
            1 << 32,
            (1 << 62) - 1,
            1 << 62,
            (1 << 62) + 1,
            u64::MAX,
        ];

        match self.byte() {
            byte @ 0..=159 => u64::from(byte % SMALL_BOUND),
            160..=207 => {
                let pending = self.pending_seqs;
                self.choose(&pending)
            }
            208..=239 => self.choose(&BOUNDARIES),
            _ => self.any_u64(),
        }
    }

    /// An epoch or a wall clock, in milliseconds.
    pub(super) fn timestamp_ms(&mut self) -> u64 {
        const DAY_MS: u64 = 86_400_000;
        /// The number of adjacent values, which are few so that timestamps often tie.
        const CHOICES: u8 = 4;
        const JUST_UNDER_A_DAY_AHEAD: u64 = WALL_MS + DAY_MS - 1;

        match self.byte() {
            byte @ 0..=191 => WALL_MS + u64::from(byte % CHOICES),
            192..=207 => JUST_UNDER_A_DAY_AHEAD + u64::from(self.below(CHOICES)),
            208..=223 => 0,
            224..=239 => WALL_MS + (self.any_u64() % DAY_MS),
            _ => self.number(),
        }
    }

    fn version(&mut self) -> u64 {
        const SMALL_BOUND: u64 = 32;

        match self.byte() {
            0..=239 => self.number() % SMALL_BOUND,
            _ => self.number(),
        }
    }

    /// Usually one of `NODES`, and rarely one of many other ids.
    pub(super) fn node(&mut self) -> NodeId {
        const OTHER_ID_COUNT: u64 = 1_000;

        match self.byte() {
            byte @ 0..=247 => node_id_at(byte.into()),
            _ => id(&format!("n{}", self.any_u64() % OTHER_ID_COUNT)),
        }
    }

    /// Any node except `local_id`: the transport admits no peer with the node's own id.
    pub(super) fn peer_of(&mut self, local_id: &NodeId) -> NodeId {
        let peer = self.node();
        if peer == *local_id {
            node_id_at(FIRST_FAKE_PEER_INDEX)
        } else {
            peer
        }
    }

    fn text(&mut self, max_len: u16) -> String {
        String::from_utf8_lossy(self.raw_bytes(max_len)).into_owned()
    }

    fn type_name(&mut self) -> TypeName {
        let name = match self.byte() {
            byte @ 0..=231 => {
                let names = [
                    "routes",
                    "health",
                    "drain",
                    PER_NODE_TYPE,
                    "conntrack",
                    "lb-counter",
                ];
                names[usize::from(byte) % names.len()].into()
            }
            232..=239 => String::new(),
            240..=247 => {
                // The name has the maximum length, or is one byte too long.
                let excess_len = usize::from(self.below(2));
                "t".repeat(limits::TYPE_LEN_MAX + excess_len)
            }
            _ => self.text(64),
        };

        let per_node = name == PER_NODE_TYPE || self.rarely();
        TypeName { name, per_node }
    }

    pub(super) fn state_type(&mut self) -> StateType {
        let names = [
            "routes",
            "health",
            "drain",
            PER_NODE_TYPE,
            "conntrack",
            "circuit-breaker",
            "lb-counter",
        ];

        match self.choose(&names) {
            PER_NODE_TYPE => StateType::per_node(PER_NODE_TYPE),
            name => StateType::from(name),
        }
    }

    /// A valid key.
    pub(super) fn valid_key(&mut self) -> String {
        const KEY_COUNT: u8 = 5;

        match self.byte() {
            byte @ 0..=250 => format!("k{}", byte % KEY_COUNT),
            _ => "k".repeat(limits::KEY_LEN_MAX),
        }
    }

    /// A key that is occasionally empty or too long.
    fn key(&mut self) -> String {
        match self.byte() {
            0..=239 => self.valid_key(),
            240..=247 => String::new(),
            _ => "k".repeat(limits::KEY_LEN_MAX + 1),
        }
    }

    /// A valid value.
    pub(super) fn valid_value(&mut self) -> Bytes {
        /// MessagePack encodes an integer up to this one as a single byte.
        const FIXINT_MAX: u8 = 0x7f;

        match self.byte() {
            byte @ 0..=199 => Bytes::copy_from_slice(&[byte & FIXINT_MAX]),
            200..=249 => {
                let repeats = usize::from(self.below(32));
                codec::encode(&"up".repeat(repeats)).into()
            }
            _ => codec::encode(&"v".repeat(4_096)).into(),
        }
    }

    /// A value that occasionally consists of arbitrary bytes.
    fn value(&mut self) -> Bytes {
        if self.rarely() {
            Bytes::copy_from_slice(self.raw_bytes(64))
        } else {
            self.valid_value()
        }
    }

    /// A list of at most `max_len` generated items.
    fn list<T>(&mut self, max_len: u8, mut generate: impl FnMut(&mut Self) -> T) -> Vec<T> {
        let len = self.below(max_len + 1);
        (0..len).map(|_| generate(self)).collect()
    }

    fn optional<T>(&mut self, generate: impl FnOnce(&mut Self) -> T) -> Option<T> {
        if self.flag() {
            Some(generate(self))
        } else {
            None
        }
    }

    fn address(&mut self) -> SocketAddr {
        const FIRST_PORT: u16 = 7_000;
        const UNSPECIFIED_IPV6: [u8; 16] = [0; 16];

        let port = FIRST_PORT + u16::from(self.below(4));
        if self.rarely() {
            (UNSPECIFIED_IPV6, port).into()
        } else {
            ([10, 0, 0, 1], port).into()
        }
    }

    fn zone(&mut self) -> Option<String> {
        match self.byte() {
            0..=127 => None,
            128..=251 => Some(self.choose(&["east", "west", ""]).into()),
            _ => Some("z".repeat(limits::ZONE_LEN_MAX + 1)),
        }
    }

    pub(super) fn tags(&mut self) -> BTreeMap<String, String> {
        self.list(2, Self::tag).into_iter().collect()
    }

    fn tag(&mut self) -> (String, String) {
        let key = format!("t{}", self.below(3));
        let value = format!("v{}", self.below(3));
        (key, value)
    }
}
