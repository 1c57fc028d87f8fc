//! Turns fuzzer bytes into protocol messages. Numbers are mostly small and names few, so that
//! messages interact; some numbers are extreme or random.

use std::{collections::BTreeMap, net::SocketAddr, sync::LazyLock};

use ::arbitrary::Unstructured;
use bytes::Bytes;

use crate::{
    NodeId, StateType,
    proto::testing::fixtures::{WALL_MS, id, signed},
    wire::{
        codec::{self, Packet},
        hello::Introduction,
        limits,
        message::{
            Accusation, Ack, AskHeld, AskHeldOf, Bygone, ClaimBody, CoreHello, Covers, Digests,
            DotList, DotSums, Dots, ExchangeOpen, Forget, Held, HeldBy, MemberRow, Nack, NeedClaim,
            Ping, PingReq, Reached, RecordBatch, RowStatus, Signed, SignedClaim, Solicit, Span,
            SpreadHead, Took, TypeName, Wants, WireRanges, WireRecord, kind,
        },
    },
};

/// The two real cores, then peers that exist only in the input. Cached, because validating an id is
/// slow.
static NODES: LazyLock<[NodeId; 6]> = LazyLock::new(|| ["a", "b", "c", "d", "e", "f"].map(id));
/// How many of the sequence numbers that a core awaits are available to the input.
const AWAITED_MAX: usize = 8;

pub(super) fn named(number: usize) -> NodeId {
    NODES[number % NODES.len()].clone()
}

/// The unread rest of a fuzzer input.
pub(super) struct FuzzInput<'a> {
    bytes: Unstructured<'a>,
    /// Sequence numbers for which the receiving core awaits an answer.
    awaited: [u64; AWAITED_MAX],
}

impl<'a> FuzzInput<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self {
            bytes: Unstructured::new(bytes),
            awaited: [1; AWAITED_MAX],
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// The next byte; 0 when there is none.
    pub(super) fn byte(&mut self) -> u8 {
        self.bytes.arbitrary().unwrap_or(0)
    }

    pub(super) fn below(&mut self, bound: u8) -> u8 {
        self.byte() % bound
    }

    pub(super) fn flag(&mut self) -> bool {
        self.byte() & 1 == 1
    }

    /// True one time in 16, and never once the input is exhausted.
    pub(super) fn rarely(&mut self) -> bool {
        self.byte() >= 240
    }

    pub(super) fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[usize::from(self.byte()) % choices.len()].clone()
    }

    pub(super) fn any(&mut self) -> u64 {
        self.bytes.arbitrary().unwrap_or(0)
    }

    /// Up to `most` bytes.
    pub(super) fn raw(&mut self, max_len: u16) -> &'a [u8] {
        let len = usize::from(self.bytes.arbitrary::<u16>().unwrap_or(0) % (max_len + 1))
            .min(self.bytes.len());
        self.bytes.bytes(len).unwrap_or_default()
    }

    /// Lets later messages answer these sequence numbers.
    pub(super) fn answer(&mut self, pending: impl Iterator<Item = u64>) {
        self.awaited
            .iter_mut()
            .zip(pending)
            .for_each(|(known, number)| *known = number);
    }

    pub(super) fn number(&mut self) -> u64 {
        const BORDERS: [u64; 10] = [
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
            byte @ 0..=159 => u64::from(byte % 12),
            160..=207 => {
                let awaited = self.awaited;
                self.pick(&awaited)
            }
            208..=239 => self.pick(&BORDERS),
            _ => self.any(),
        }
    }

    /// An epoch or a wall clock, in milliseconds.
    pub(super) fn moment(&mut self) -> u64 {
        const DAY: u64 = 86_400_000;
        match self.byte() {
            byte @ 0..=191 => WALL_MS + u64::from(byte % 4),
            192..=207 => WALL_MS + DAY - 1 + u64::from(self.below(4)),
            208..=223 => 0,
            224..=239 => WALL_MS + (self.any() % DAY),
            _ => self.number(),
        }
    }

    fn version(&mut self) -> u64 {
        match self.byte() {
            0..=239 => self.number() % 32,
            _ => self.number(),
        }
    }

    pub(super) fn node(&mut self) -> NodeId {
        match self.byte() {
            byte @ 0..=247 => named(byte.into()),
            _ => id(&format!("n{}", self.any() % 1_000)),
        }
    }

    /// Any node except `me`: the transport admits no peer with the node's own id.
    pub(super) fn peer_of(&mut self, local_id: &NodeId) -> NodeId {
        let peer = self.node();
        if peer == *local_id { named(2) } else { peer }
    }

    fn text(&mut self, max_len: u16) -> String {
        String::from_utf8_lossy(self.raw(max_len)).into_owned()
    }

    fn type_name(&mut self) -> TypeName {
        let name = match self.byte() {
            byte @ 0..=231 => {
                let names = [
                    "routes",
                    "health",
                    "drain",
                    "mine",
                    "conntrack",
                    "lb-counter",
                ];
                names[usize::from(byte) % names.len()].into()
            }
            232..=239 => String::new(),
            240..=247 => "t".repeat(limits::TYPE_LEN_MAX + usize::from(self.below(2))),
            _ => self.text(64),
        };
        TypeName {
            per_node: name == "mine" || self.rarely(),
            name,
        }
    }

    pub(super) fn state_type(&mut self) -> StateType {
        let names = [
            "routes",
            "health",
            "drain",
            "mine",
            "conntrack",
            "circuit-breaker",
            "lb-counter",
        ];
        match self.pick(&names) {
            "mine" => StateType::per_node("mine"),
            name => StateType::from(name),
        }
    }

    /// A valid key.
    pub(super) fn own_key(&mut self) -> String {
        match self.byte() {
            byte @ 0..=250 => format!("k{}", byte % 5),
            _ => "k".repeat(limits::KEY_LEN_MAX),
        }
    }

    fn key(&mut self) -> String {
        match self.byte() {
            0..=239 => self.own_key(),
            240..=247 => String::new(),
            _ => "k".repeat(limits::KEY_LEN_MAX + 1),
        }
    }

    /// A valid value.
    pub(super) fn own_value(&mut self) -> Bytes {
        match self.byte() {
            byte @ 0..=199 => Bytes::copy_from_slice(&[byte & 0x7f]),
            200..=249 => codec::encode(&"up".repeat(usize::from(self.below(32)))).into(),
            _ => codec::encode(&"v".repeat(4_096)).into(),
        }
    }

    fn value(&mut self) -> Bytes {
        if self.rarely() {
            Bytes::copy_from_slice(self.raw(64))
        } else {
            self.own_value()
        }
    }

    fn many<T>(&mut self, max_len: u8, mut generate: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..self.below(max_len + 1))
            .map(|_| generate(self))
            .collect()
    }

    fn some<T>(&mut self, generate: impl FnOnce(&mut Self) -> T) -> Option<T> {
        self.flag().then(|| generate(self))
    }

    fn address(&mut self) -> SocketAddr {
        let port = 7_000 + u16::from(self.below(4));
        if self.rarely() {
            ([0; 16], port).into()
        } else {
            ([10, 0, 0, 1], port).into()
        }
    }

    fn zone(&mut self) -> Option<String> {
        match self.byte() {
            0..=127 => None,
            128..=251 => Some(self.pick(&["east", "west", ""]).into()),
            _ => Some("z".repeat(limits::ZONE_LEN_MAX + 1)),
        }
    }

    pub(super) fn tags(&mut self) -> BTreeMap<String, String> {
        let tags = self.many(2, |input| {
            (
                format!("t{}", input.below(3)),
                format!("v{}", input.below(3)),
            )
        });
        tags.into_iter().collect()
    }

    fn claim_body(&mut self, node_id: NodeId) -> ClaimBody {
        ClaimBody {
            node_id,
            epoch: self.moment(),
            incarnation: self.number(),
            left: self.rarely(),
            address: self.address(),
            zone: self.zone(),
            tags: self.tags(),
        }
    }

    /// A claim, usually with a valid signature.
    fn claim_of(&mut self, node_id: NodeId) -> SignedClaim {
        let body = self.claim_body(node_id);
        let mut claim = signed(&body);
        match self.byte() {
            0..=207 => {}
            208..=231 => claim.chain = None,
            232..=239 => claim.signature = Bytes::copy_from_slice(self.raw(9)),
            240..=247 => claim.chain_hash = self.number(),
            _ => claim.body = Bytes::copy_from_slice(self.raw(64)),
        }
        claim
    }

    fn claim(&mut self) -> SignedClaim {
        let node_id = self.node();
        self.claim_of(node_id)
    }

    fn ranges(&mut self) -> WireRanges {
        if self.rarely() {
            return self.many(3, |input| (input.number(), input.number()));
        }
        let mut lo = 0;
        self.many(3, |input| {
            lo += 1 + u64::from(input.below(4));
            let from = lo;
            lo += u64::from(input.below(4));
            let to = lo;
            lo += 1;
            (from, to)
        })
    }

    fn dots(&mut self) -> Dots {
        Dots {
            state_type: self.type_name(),
            source: self.node(),
            epoch: self.moment(),
            ranges: self.ranges(),
        }
    }

    fn record(&mut self) -> WireRecord {
        WireRecord {
            seq: self.number(),
            key: self.key().into(),
            version: self.version(),
            timestamp_ms: self.moment(),
            deleted: self.below(5) == 4,
            ttl_ms: if self.below(5) == 4 {
                Some(self.number())
            } else {
                None
            },
            value: self.value(),
            proof: Bytes::new(),
        }
    }

    fn batch(&mut self) -> RecordBatch {
        RecordBatch {
            state_type: self.type_name(),
            source: self.node(),
            epoch: self.moment(),
            records: self.many(3, Self::record),
            carried: if self.flag() {
                self.ranges()
            } else {
                Vec::new()
            },
        }
    }

    fn digests(&mut self) -> Digests {
        Digests {
            state: self.number(),
            members: self.number(),
            settled: self.flag(),
        }
    }

    fn life(&mut self) -> (NodeId, u64, u64) {
        (self.node(), self.moment(), self.number())
    }

    fn accusation(&mut self) -> Accusation {
        let ((node_id, epoch, incarnation), dead) = (self.life(), self.flag());
        Accusation {
            node_id,
            epoch,
            incarnation,
            dead,
            accuser: self.node(),
        }
    }

    fn forget(&mut self) -> Forget {
        let (node_id, epoch, incarnation) = self.life();
        Forget {
            node_id,
            epoch,
            incarnation,
        }
    }

    fn span(&mut self) -> Span {
        let (lo, hi) = match self.byte() {
            0..=127 => (0, u64::MAX),
            _ => (self.any(), self.any()),
        };
        Span {
            zone: self.zone(),
            lo,
            hi,
        }
    }

    fn row(&mut self) -> MemberRow {
        let (node_id, epoch, incarnation) = self.life();
        let statuses = [
            RowStatus::Alive,
            RowStatus::Suspect,
            RowStatus::Dead,
            RowStatus::Left,
            RowStatus::Closed,
        ];
        let (standing, since_ms, claim) = (self.pick(&statuses), self.number(), self.any());
        MemberRow {
            node_id,
            epoch,
            incarnation,
            claim,
            standing,
            since_ms,
        }
    }

    fn wants(&mut self) -> Wants {
        let vectors = self.many(3, Self::dots);
        let stays = vectors.iter().map(|_| self.number()).collect();
        Wants {
            stays: if self.rarely() { Vec::new() } else { stays },
            types: self.many(3, Self::type_name),
            digests: self.many(3, Self::number),
            compared: self.many(2, Self::type_name),
            vectors,
            held: self.many(2, Self::dots),
            sums: self.many(2, |input| {
                let Dots {
                    state_type,
                    source,
                    epoch,
                    ranges,
                } = input.dots();
                DotSums {
                    state_type,
                    source,
                    epoch,
                    blocks: ranges,
                }
            }),
            members: self.some(|input| input.many(4, Self::row)),
            last: self.flag(),
        }
    }

    fn covers(&mut self) -> Covers {
        let vectors = self.many(4, Self::dots);
        let floors = match self.byte() {
            0..=15 => self.many(4, Self::number),
            _ => vectors.iter().map(|_| self.number()).collect(),
        };
        Covers { vectors, floors }
    }

    fn open(&mut self) -> ExchangeOpen {
        ExchangeOpen {
            clock: self.version(),
            members: self.number(),
            types: self.many(3, |input| (input.type_name(), input.number())),
            disabled: if self.rarely() {
                self.many(2, Self::type_name)
            } else {
                Vec::new()
            },
        }
    }

    fn spread(&mut self, packet: &mut Packet) {
        let (handoff, origin, epoch) = (self.number(), self.node(), self.moment());
        let head = SpreadHead {
            handoff,
            origin,
            epoch,
            number: self.number(),
            span: self.span(),
        };
        let mut payload = Packet::new();
        for _ in 0..=self.below(3) {
            match self.below(8) {
                0 | 1 => payload.push(kind::CLAIM, &self.claim()),
                2 => payload.push(kind::ACCUSATION, &self.accusation()),
                3 => payload.push(kind::FORGET, &self.forget()),
                4 => payload.push_raw(codec::OPTIONAL_FROM, &[b"later"]),
                _ => payload.push(kind::RECORDS, &self.batch()),
            }
        }
        let head = codec::encode(&head);
        packet.push_raw(
            kind::SPREAD,
            &[&codec::prefix(head.len()), &head, &payload.into_parts()],
        );
    }

    /// A message of a few parts.
    pub(super) fn message(&mut self) -> Bytes {
        let mut packet = Packet::new();
        for _ in 0..=self.below(3) {
            self.part(&mut packet);
        }
        packet.into_bytes()
    }

    fn part(&mut self, packet: &mut Packet) {
        match self.below(23) {
            0 => packet.push(
                kind::PING,
                &Ping {
                    seq: self.number(),
                    digests: self.digests(),
                },
            ),
            1 => packet.push(
                kind::ACK,
                &Ack {
                    seq: self.number(),
                    digests: self.digests(),
                },
            ),
            2 => {
                let (seq, target) = (self.number(), self.node());
                packet.push(
                    kind::PING_REQ,
                    &PingReq {
                        seq,
                        target,
                        nack_ms: u32::from(self.byte()),
                    },
                );
            }
            3 => packet.push(kind::NACK, &Nack { seq: self.number() }),
            4 => packet.push(kind::REACHED, &Reached { seq: self.number() }),
            5 => packet.push(kind::CLAIM, &self.claim()),
            6 => packet.push(
                kind::NEED_CLAIM,
                &NeedClaim {
                    node_id: self.node(),
                },
            ),
            7 | 8 => packet.push(kind::ACCUSATION, &self.accusation()),
            9 => {
                let (node_id, epoch, incarnation) = self.life();
                packet.push(
                    kind::SOLICIT,
                    &Solicit {
                        node_id,
                        epoch,
                        incarnation,
                    },
                );
            }
            10 | 11 => self.spread(packet),
            12 => packet.push(
                kind::TOOK,
                &Took {
                    handoffs: self.many(4, Self::number),
                },
            ),
            13 => packet.push(
                kind::NEWS,
                &DotList {
                    dots: self.many(4, Self::dots),
                },
            ),
            14 => packet.push(
                kind::PULL,
                &DotList {
                    dots: self.many(4, Self::dots),
                },
            ),
            15 => packet.push(kind::RECORDS, &self.batch()),
            16 => packet.push(kind::FORGET, &self.forget()),
            17 => packet.push(kind::ASK_HELD, &self.ask_held()),
            18 => packet.push(
                kind::HELD,
                &Held {
                    ticket: self.number(),
                },
            ),
            19 => packet.push_raw(kind::GONE, &[]),
            20 => packet.push(
                kind::ASK_HELD_OF,
                &AskHeldOf {
                    target: self.node(),
                    ask: self.ask_held(),
                },
            ),
            21 => {
                let (ticket, node_id, holds) = (self.number(), self.node(), self.below(2) == 0);
                packet.push(
                    kind::HELD_BY,
                    &HeldBy {
                        ticket,
                        node_id,
                        holds,
                    },
                );
            }
            _ => packet.push_raw(kind::NEEDS_HELP, &[]),
        }
    }

    fn ask_held(&mut self) -> AskHeld {
        let (ticket, state_type) = (self.number(), self.type_name());
        let (source, epoch, seq) = self.life();
        AskHeld {
            ticket,
            state_type,
            source,
            epoch,
            seq,
        }
    }

    /// A frame of an exchange.
    pub(super) fn frame(&mut self) -> Bytes {
        let mut packet = Packet::new();
        for _ in 0..=self.below(3) {
            match self.below(10) {
                0 => packet.push(kind::OPEN, &self.open()),
                1 | 2 => packet.push(kind::WANTS, &self.wants()),
                3 => packet.push(kind::CLAIM, &self.claim()),
                4 => packet.push(kind::FORGET, &self.forget()),
                5 => packet.push(kind::RECORDS, &self.batch()),
                6 => packet.push(kind::COVERS, &self.covers()),
                7 => packet.push(
                    kind::BYGONE,
                    &Bygone {
                        dots: self.many(4, Self::dots),
                    },
                ),
                8 => packet.push(kind::ANEW, &self.batch()),
                _ => packet.push_raw(kind::DONE, &[]),
            }
        }
        packet.into_bytes()
    }

    pub(super) fn introduction(&mut self, node_id: &NodeId) -> Introduction {
        let claim = self.claim_of(node_id.clone());
        let epoch = codec::decode::<ClaimBody>(&claim.body).map_or(WALL_MS, |body| body.epoch);
        let hello = CoreHello {
            signed: Signed::None,
            claim,
            clock: self.version(),
            disabled: if self.rarely() {
                self.many(2, Self::type_name)
            } else {
                Vec::new()
            },
        };
        Introduction {
            versions: (1, 1),
            cluster: "edge".into(),
            node_id: node_id.clone(),
            epoch,
            incarnation: 0,
            zone: None,
            listen: Some(self.address()),
            your_epoch: if self.rarely() { self.moment() } else { 0 },
            core: codec::encode(&hello).into(),
        }
    }
}
