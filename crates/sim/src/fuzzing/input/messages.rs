//! Generates messages, frames and introductions from a fuzzer input.
//!
//! The fields of a struct expression consume the input in the order in which they are written, and
//! the stored corpus depends on that order.

use bytes::Bytes;
use phalanx_proto::{
    NodeId,
    proto::testing::fixtures::{WALL_MS, signed},
    wire::{
        codec::{self, Packet},
        hello::Introduction,
        message::{
            Accusation, Ack, AskHeld, AskHeldOf, Bygone, ClaimBody, CoreHello, Covers, Digests,
            DotList, DotSums, Dots, ExchangeOpen, Forget, Held, HeldBy, MemberRow, Nack, NeedClaim,
            Ping, PingReq, Reached, RecordBatch, RowStatus, Signed, SignedClaim, Solicit, Span,
            SpreadHead, Took, TypeName, Wants, WireRanges, WireRecord, kind,
        },
    },
};

use super::FuzzInput;

impl FuzzInput<'_> {
    fn claim_body(&mut self, node_id: NodeId) -> ClaimBody {
        ClaimBody {
            node_id,
            epoch: self.timestamp_ms(),
            incarnation: self.number(),
            left: self.rarely(),
            address: self.address(),
            zone: self.zone(),
            tags: self.tags(),
            declines_jobs: false,
        }
    }

    /// A claim, usually with a valid signature.
    fn claim_for(&mut self, node_id: NodeId) -> SignedClaim {
        let body = self.claim_body(node_id);
        let mut claim = signed(&body);

        match self.byte() {
            0..=207 => {} // intact
            208..=231 => claim.chain = None,
            232..=239 => claim.signature = Bytes::copy_from_slice(self.raw_bytes(9)),
            240..=247 => claim.chain_hash = self.number(),
            _ => claim.body = Bytes::copy_from_slice(self.raw_bytes(64)),
        }

        claim
    }

    fn claim(&mut self) -> SignedClaim {
        let node_id = self.node();
        self.claim_for(node_id)
    }

    /// Ranges that are usually ascending and disjoint.
    fn ranges(&mut self) -> WireRanges {
        if self.rarely() {
            return self.list(3, |input| (input.number(), input.number()));
        }

        // Consecutive ranges leave at least one number out between them.
        let mut cursor = 0;
        self.list(3, |input| {
            let extra_gap = u64::from(input.below(4));
            let extra_len = u64::from(input.below(4));

            let start = cursor + 1 + extra_gap;
            let end = start + extra_len;
            cursor = end + 1;
            (start, end)
        })
    }

    fn dots(&mut self) -> Dots {
        Dots {
            state_type: self.type_name(),
            source: self.node(),
            epoch: self.timestamp_ms(),
            ranges: self.ranges(),
        }
    }

    fn record(&mut self) -> WireRecord {
        WireRecord {
            seq: self.number(),
            key: self.key().into(),
            version: self.version(),
            timestamp_ms: self.timestamp_ms(),
            deleted: self.one_in_five(),
            ttl_ms: self.ttl_ms(),
            value: self.value(),
            proof: Bytes::new(),
        }
    }

    fn ttl_ms(&mut self) -> Option<u64> {
        let expires = self.one_in_five();
        if expires { Some(self.number()) } else { None }
    }

    /// True one time in five, and never once the input is exhausted.
    fn one_in_five(&mut self) -> bool {
        self.below(5) == 4
    }

    fn batch(&mut self) -> RecordBatch {
        RecordBatch {
            state_type: self.type_name(),
            source: self.node(),
            epoch: self.timestamp_ms(),
            records: self.list(3, Self::record),
            carried: self.optional(Self::ranges).unwrap_or_default(),
        }
    }

    fn digests(&mut self) -> Digests {
        Digests {
            state: self.number(),
            members: self.number(),
            settled: self.flag(),
        }
    }

    fn accusation(&mut self) -> Accusation {
        Accusation {
            node_id: self.node(),
            epoch: self.timestamp_ms(),
            incarnation: self.number(),
            dead: self.flag(),
            accuser: self.node(),
        }
    }

    fn forget(&mut self) -> Forget {
        Forget {
            node_id: self.node(),
            epoch: self.timestamp_ms(),
            incarnation: self.number(),
        }
    }

    /// The range of the member ring that a hand-off covers. It is the entire ring in half of the
    /// cases.
    fn span(&mut self) -> Span {
        let (lo, hi) = match self.byte() {
            0..=127 => (0, u64::MAX),
            _ => (self.any_u64(), self.any_u64()),
        };

        Span {
            zone: self.zone(),
            lo,
            hi,
        }
    }

    fn member_row(&mut self) -> MemberRow {
        let statuses = [
            RowStatus::Alive,
            RowStatus::Suspect,
            RowStatus::Dead,
            RowStatus::Left,
            RowStatus::Closed,
        ];

        MemberRow {
            node_id: self.node(),
            epoch: self.timestamp_ms(),
            incarnation: self.number(),
            standing: self.choose(&statuses),
            since_ms: self.number(),
            claim: self.any_u64(),
        }
    }

    fn wants(&mut self) -> Wants {
        let vectors = self.list(3, Self::dots);
        let hashes = vectors.iter().map(|_| self.number()).collect();

        Wants {
            stays: if self.rarely() { Vec::new() } else { hashes },
            types: self.list(3, Self::type_name),
            digests: self.list(3, Self::number),
            compared: self.list(2, Self::type_name),
            vectors,
            held: self.list(2, Self::dots),
            sums: self.list(2, Self::dot_sums),
            members: self.optional(|input| input.list(4, Self::member_row)),
            last: self.flag(),
        }
    }

    fn dot_sums(&mut self) -> DotSums {
        let dots = self.dots();
        DotSums {
            state_type: dots.state_type,
            source: dots.source,
            epoch: dots.epoch,
            blocks: dots.ranges,
        }
    }

    fn covers(&mut self) -> Covers {
        let vectors = self.list(4, Self::dots);
        // There is usually one floor for each vector, as in a valid frame.
        let floors = match self.byte() {
            0..=15 => self.list(4, Self::number),
            _ => vectors.iter().map(|_| self.number()).collect(),
        };

        Covers { vectors, floors }
    }

    fn exchange_open(&mut self) -> ExchangeOpen {
        ExchangeOpen {
            clock: self.version(),
            members: self.number(),
            types: self.list(3, |input| (input.type_name(), input.number())),
            disabled: self.disabled_types(),
        }
    }

    fn disabled_types(&mut self) -> Vec<TypeName> {
        if self.rarely() {
            self.list(2, Self::type_name)
        } else {
            Vec::new()
        }
    }

    /// Appends a hand-off: a head, and a payload of a few parts for the receiver to disseminate.
    fn push_spread(&mut self, packet: &mut Packet) {
        let head = SpreadHead {
            handoff: self.number(),
            origin: self.node(),
            epoch: self.timestamp_ms(),
            number: self.number(),
            span: self.span(),
        };

        let mut payload = Packet::new();
        for _ in 0..=self.below(3) {
            match self.below(8) {
                0 | 1 => payload.push(kind::CLAIM, &self.claim()),
                2 => payload.push(kind::ACCUSATION, &self.accusation()),
                3 => payload.push(kind::FORGET, &self.forget()),
                // A part from a later release, which the receiver may skip.
                4 => payload.push_raw(codec::OPTIONAL_FROM, &[b"later"]),
                _ => payload.push(kind::RECORDS, &self.batch()),
            }
        }

        let head = codec::encode(&head);
        let head_len = codec::prefix(head.len());
        packet.push_raw(kind::SPREAD, &[&head_len, &head, &payload.into_parts()]);
    }

    /// A message of a few parts.
    pub(in crate::fuzzing) fn message(&mut self) -> Bytes {
        let mut packet = Packet::new();
        for _ in 0..=self.below(3) {
            self.push_part(&mut packet);
        }
        packet.into_bytes()
    }

    fn push_part(&mut self, packet: &mut Packet) {
        match self.below(23) {
            0 => packet.push(kind::PING, &self.ping()),
            1 => packet.push(kind::ACK, &self.ack()),
            2 => packet.push(kind::PING_REQ, &self.ping_req()),
            3 => packet.push(kind::NACK, &Nack { seq: self.number() }),
            4 => packet.push(kind::REACHED, &Reached { seq: self.number() }),
            5 => packet.push(kind::CLAIM, &self.claim()),
            6 => {
                let node_id = self.node();
                packet.push(kind::NEED_CLAIM, &NeedClaim { node_id });
            }
            7 | 8 => packet.push(kind::ACCUSATION, &self.accusation()),
            9 => packet.push(kind::SOLICIT, &self.solicit()),
            10 | 11 => self.push_spread(packet),
            12 => {
                let handoffs = self.list(4, Self::number);
                packet.push(kind::TOOK, &Took { handoffs });
            }
            13 => packet.push(kind::NEWS, &self.dot_list()),
            14 => packet.push(kind::PULL, &self.dot_list()),
            15 => packet.push(kind::RECORDS, &self.batch()),
            16 => packet.push(kind::FORGET, &self.forget()),
            17 => packet.push(kind::ASK_HELD, &self.ask_held()),
            18 => {
                let ticket = self.number();
                packet.push(kind::HELD, &Held { ticket });
            }
            19 => packet.push_raw(kind::GONE, &[]),
            20 => packet.push(kind::ASK_HELD_OF, &self.ask_held_of()),
            21 => packet.push(kind::HELD_BY, &self.held_by()),
            _ => packet.push_raw(kind::NEEDS_HELP, &[]),
        }
    }

    fn ping(&mut self) -> Ping {
        Ping {
            seq: self.number(),
            digests: self.digests(),
        }
    }

    fn ack(&mut self) -> Ack {
        Ack {
            seq: self.number(),
            digests: self.digests(),
        }
    }

    fn ping_req(&mut self) -> PingReq {
        PingReq {
            seq: self.number(),
            target: self.node(),
            nack_ms: u32::from(self.byte()),
        }
    }

    fn solicit(&mut self) -> Solicit {
        Solicit {
            node_id: self.node(),
            epoch: self.timestamp_ms(),
            incarnation: self.number(),
        }
    }

    fn dot_list(&mut self) -> DotList {
        DotList {
            dots: self.list(4, Self::dots),
        }
    }

    fn ask_held(&mut self) -> AskHeld {
        AskHeld {
            ticket: self.number(),
            state_type: self.type_name(),
            source: self.node(),
            epoch: self.timestamp_ms(),
            seq: self.number(),
        }
    }

    fn ask_held_of(&mut self) -> AskHeldOf {
        AskHeldOf {
            target: self.node(),
            ask: self.ask_held(),
        }
    }

    fn held_by(&mut self) -> HeldBy {
        HeldBy {
            ticket: self.number(),
            node_id: self.node(),
            holds: self.below(2) == 0,
        }
    }

    /// A frame of an exchange.
    pub(in crate::fuzzing) fn frame(&mut self) -> Bytes {
        let mut packet = Packet::new();
        for _ in 0..=self.below(3) {
            match self.below(10) {
                0 => packet.push(kind::OPEN, &self.exchange_open()),
                1 | 2 => packet.push(kind::WANTS, &self.wants()),
                3 => packet.push(kind::CLAIM, &self.claim()),
                4 => packet.push(kind::FORGET, &self.forget()),
                5 => packet.push(kind::RECORDS, &self.batch()),
                6 => packet.push(kind::COVERS, &self.covers()),
                7 => {
                    let dots = self.list(4, Self::dots);
                    packet.push(kind::BYGONE, &Bygone { dots });
                }
                8 => packet.push(kind::ANEW, &self.batch()),
                _ => packet.push_raw(kind::DONE, &[]),
            }
        }

        packet.into_bytes()
    }

    pub(in crate::fuzzing) fn introduction(&mut self, node_id: &NodeId) -> Introduction {
        let claim = self.claim_for(node_id.clone());
        let epoch = match codec::decode::<ClaimBody>(&claim.body) {
            Ok(body) => body.epoch,
            Err(_) => WALL_MS,
        };

        let hello = CoreHello {
            signed: Signed::None,
            claim,
            clock: self.version(),
            disabled: self.disabled_types(),
            passes_on_claims: false,
        };

        Introduction {
            versions: (2, 2),
            cluster: "edge".into(),
            node_id: node_id.clone(),
            epoch,
            incarnation: 0,
            zone: None,
            listen: Some(self.address()),
            your_epoch: if self.rarely() {
                self.timestamp_ms()
            } else {
                0
            },
            core: codec::encode(&hello).into(),
        }
    }
}
