//! Forges the adversary's messages from its state and its captured traffic. Forged numbers are near
//! the real ones, at a boundary, or random.

use std::collections::VecDeque;

use bytes::Bytes;
use phalanx_proto::{
    NodeId, NodeInfo,
    proto::{Now, Protocol},
    types::state::StateType,
    wire::{
        codec::{self, Packet},
        message::{
            Accusation, Ack, AskHeld, Chain, Digests, DotList, Dots, Forget, Held, ListHead,
            ListHeads, Nack, NeedChain, NeedClaim, NeedList, Ping, PingReq, Reached, Solicit, Span,
            SpreadHead, TheList, Took, TypeName, kind,
        },
    },
};

use crate::sim::{
    adversary::{CapturedTraffic, Forgeries},
    fault_kinds::Lie,
};

pub(super) const DAY_MS: u64 = 86_400_000;
/// The limit that a store sets on the sequence numbers of dots.
pub(super) const SEQ_LIMIT: u64 = 1 << 62;
/// Values at which a comparison or an addition could go wrong.
const BOUNDARY_VALUES: [u64; 7] = [
    0,
    1,
    1 << 32,
    SEQ_LIMIT - 1,
    SEQ_LIMIT,
    SEQ_LIMIT + 1,
    u64::MAX,
];
/// The results of `Forger::unused_number` lie above this number.
const UNUSED_NUMBER_BASE: u64 = 1_000;
/// Forged tickets of confirmed writes are below this number.
const TICKET_BOUND: u64 = 9;
/// Forged numbers of certificate revocation lists (CRLs) are near this one.
const TYPICAL_CRL_NUMBER: u64 = 9;
/// The number of invented node ids. It is small, so that several lies concern the same invented
/// node.
const FAKE_NODES: u8 = 3;
/// One false hand-off in this number names a zone that does not exist.
const FALSE_ZONE_ODDS: u32 = 4;
/// The number of invented record types.
const FAKE_TYPES: u8 = 3;
/// One forged type name in this number is invented.
const FAKE_TYPE_ODDS: u32 = 24;
/// A forged message has at most this number of parts.
const PARTS_MAX: usize = 3;
/// A forged `DotList` has at most this number of entries.
const DOT_LIST_LEN_MAX: usize = 3;
/// A forged indirect ping request asks for a nack after less than this time.
const NACK_DELAY_BOUND_MS: u32 = 1_000;
/// A part of random bytes is shorter than this length.
const NOISE_LEN_BOUND: usize = 40;

pub(super) struct Forger<'a> {
    pub(super) rng: &'a mut fastrand::Rng,
    pub(super) core: &'a mut Protocol,
    pub(super) captured: &'a CapturedTraffic,
    pub(super) forgeries: &'a mut Forgeries,
    pub(super) types: Vec<StateType>,
    /// All known members, including the adversary.
    pub(super) members: Vec<NodeInfo>,
    pub(super) now: Now,
}

/// Names and numbers.
impl Forger<'_> {
    pub(super) fn one_in(&mut self, odds: u32) -> bool {
        self.rng.u32(..odds) == 0
    }

    pub(super) fn pick<T: Clone>(&mut self, items: &[T]) -> Option<T> {
        if items.is_empty() {
            return None;
        }

        let index = self.rng.usize(..items.len());
        Some(items[index].clone())
    }

    pub(super) fn pick_captured<'a, T>(&mut self, queue: &'a VecDeque<T>) -> Option<&'a T> {
        let items: Vec<_> = queue.iter().collect();
        self.pick(&items)
    }

    /// A number that has not been used before.
    pub(super) fn unused_number(&mut self) -> u64 {
        self.forgeries.counter += self.rng.u64(1..4);
        UNUSED_NUMBER_BASE + self.forgeries.counter
    }

    /// Returns `actual` most often, else a nearby, extreme or random number.
    pub(super) fn near(&mut self, actual: u64) -> u64 {
        match self.rng.u32(..16) {
            0..=8 => actual,
            9..=11 => actual.saturating_add(self.rng.u64(1..4)),
            12..=13 => actual.saturating_sub(self.rng.u64(1..4)),
            14 => self.boundary_value(),
            _ => self.rng.u64(..),
        }
    }

    pub(super) fn boundary_value(&mut self) -> u64 {
        BOUNDARY_VALUES[self.rng.usize(..BOUNDARY_VALUES.len())]
    }

    /// An epoch or incarnation: near `actual`, or around the limit of one day ahead of the clock.
    pub(super) fn near_or_day_ahead(&mut self, actual: u64) -> u64 {
        if self.one_in(8) {
            const DEVIATION_MS: u64 = 2;
            let limit = self.now.wall_ms + DAY_MS;
            let earliest = limit - DEVIATION_MS;
            earliest + self.rng.u64(..2 * DEVIATION_MS)
        } else {
            self.near(actual)
        }
    }

    fn fake_node(&mut self) -> NodeId {
        NodeId::new(format!("ghost{}", self.rng.u8(..FAKE_NODES))).expect("a valid name")
    }

    pub(super) fn node(&mut self) -> NodeId {
        let index = self.rng.usize(..self.members.len());
        if self.one_in(16) {
            self.fake_node()
        } else {
            self.members[index].node_id.clone()
        }
    }

    /// The name of a zone that does not exist, with a probability of one in `odds`.
    pub(super) fn false_zone(&mut self, odds: u32) -> Option<String> {
        self.one_in(odds).then(|| "elsewhere".into())
    }

    /// Draws a node, with an epoch and an incarnation that may be false.
    pub(super) fn node_incarnation(&mut self) -> (NodeId, u64, u64) {
        let node_id = self.node();
        let member = self.members.iter().find(|info| info.node_id == node_id);
        let (epoch, incarnation) = member.map_or((0, 0), |info| (info.epoch, info.incarnation));

        if self.one_in(2) {
            return (node_id, epoch, incarnation);
        }

        let epoch = self.near_or_day_ahead(epoch);
        let incarnation = self.near(incarnation);
        (node_id, epoch, incarnation)
    }

    /// The name of a record type that has been written or, rarely, of an invented one.
    pub(super) fn type_name(&mut self) -> TypeName {
        let written_type = self.pick(&self.types.clone());
        if let Some(state_type) = written_type
            && !self.one_in(FAKE_TYPE_ODDS)
        {
            return (&state_type).into();
        }

        TypeName {
            name: format!("lies{}", self.rng.u8(..FAKE_TYPES)),
            per_node: self.rng.bool(),
        }
    }

    /// Dots of a captured batch, possibly extended.
    pub(super) fn dots(&mut self) -> Dots {
        let Some(batch) = self.pick_captured(&self.captured.batches).cloned() else {
            let (source, epoch, _) = self.node_incarnation();
            return Dots {
                state_type: self.type_name(),
                source,
                epoch,
                ranges: vec![(1, 3)],
            };
        };

        let seq = batch.records.first().map_or(1, |record| record.seq);
        let ranges = match self.rng.u32(..8) {
            // Only the captured dot.
            0..=2 => vec![(seq, seq)],
            // All dots up to it.
            3 | 4 => vec![(1, seq.max(1))],
            // A few dots from it on.
            5 => {
                let extra_dots = self.rng.u64(..9);
                vec![(seq.max(1), seq.saturating_add(extra_dots))]
            }
            // Every dot that the source will ever write.
            6 => vec![(1, SEQ_LIMIT)],
            // Any range, possibly reversed.
            _ => vec![(self.near(seq), self.near(seq))],
        };
        let epoch = if self.one_in(4) {
            self.near_or_day_ahead(batch.epoch)
        } else {
            batch.epoch
        };

        Dots {
            state_type: batch.state_type,
            source: batch.source,
            epoch,
            ranges,
        }
    }

    fn dot_list(&mut self) -> DotList {
        let count = 1 + self.rng.usize(..DOT_LIST_LEN_MAX);
        let dots = (0..count).map(|_| self.dots()).collect();
        DotList { dots }
    }
}

/// Messages.
impl Forger<'_> {
    pub(super) fn message(&mut self, lie: Lie) -> Bytes {
        let mut packet = Packet::new();
        let part_count = 1 + self.rng.usize(..PARTS_MAX);
        for _ in 0..part_count {
            self.push_part(lie, &mut packet);
        }

        let is_disseminated = matches!(
            lie,
            Lie::OwnClaims
                | Lie::TwoClaims
                | Lie::OthersClaims
                | Lie::Forgets
                | Lie::OwnRecords
                | Lie::TwoContents
                | Lie::OthersRecords
                | Lie::Coverage
        );
        if is_disseminated && self.rng.bool() {
            return hand_off(&self.own_hand_off_head(), packet);
        }

        packet.into_bytes()
    }

    fn push_part(&mut self, lie: Lie, packet: &mut Packet) {
        match lie {
            Lie::OwnClaims | Lie::TwoClaims => packet.push(kind::CLAIM, &self.own_claim(lie)),
            Lie::OthersClaims => {
                if let Some(claim) = self.others_claim() {
                    packet.push(kind::CLAIM, &claim);
                }
            }
            Lie::Accusations => self.push_accusation(packet),
            Lie::Forgets => {
                let (node_id, epoch, incarnation) = self.node_incarnation();
                let forget = Forget {
                    node_id,
                    epoch,
                    incarnation,
                };
                packet.push(kind::FORGET, &forget);
            }
            Lie::Probes => self.push_probe(packet),
            Lie::OwnRecords | Lie::TwoContents => {
                packet.push(kind::RECORDS, &self.own_records(lie));
            }
            Lie::OthersRecords => packet.push(kind::RECORDS, &self.others_records()),
            Lie::Coverage => packet.push(kind::RECORDS, &self.superseded_batch()),
            Lie::Bygone => packet.push_raw(kind::GONE, &[]),
            Lie::Gossip => self.push_gossip(packet),
            Lie::Spreads => {
                let mut inner = Packet::new();
                self.push_part(Lie::Accusations, &mut inner);

                let head = self.false_hand_off_head();
                let message = hand_off(&head, inner);
                // The parts of a message follow its version byte.
                let version_len = 1;
                packet.push_parts(&message.slice(version_len..));
            }
            Lie::Papers => self.push_credentials(packet),
            Lie::Nonsense | Lie::Silence | Lie::Echoes | Lie::Noise | Lie::Alterations => {
                self.push_noise(packet);
            }
        }
    }

    fn push_accusation(&mut self, packet: &mut Packet) {
        let (node_id, epoch, incarnation) = self.node_incarnation();
        if self.one_in(4) {
            let solicit = Solicit {
                node_id,
                epoch,
                incarnation,
            };
            packet.push(kind::SOLICIT, &solicit);
        } else {
            let accusation = Accusation {
                node_id,
                epoch,
                incarnation,
                dead: self.rng.bool(),
                accuser: self.node(),
            };
            packet.push(kind::ACCUSATION, &accusation);
        }
    }

    fn push_probe(&mut self, packet: &mut Packet) {
        let last_seq = self.captured.pings.back().copied().unwrap_or(1);
        let seq = self.near(last_seq);

        let (members, state) = self.core.fingerprint();
        let digests = Digests {
            state: self.near(state),
            members: self.near(members),
            settled: true,
        };

        match self.rng.u32(..5) {
            0 => packet.push(kind::PING, &Ping { seq, digests }),
            1 => packet.push(kind::ACK, &Ack { seq, digests }),
            2 => {
                let request = PingReq {
                    seq,
                    target: self.node(),
                    nack_ms: self.rng.u32(..NACK_DELAY_BOUND_MS),
                };
                packet.push(kind::PING_REQ, &request);
            }
            3 => packet.push(kind::NACK, &Nack { seq }),
            _ => packet.push(kind::REACHED, &Reached { seq }),
        }
    }

    fn push_gossip(&mut self, packet: &mut Packet) {
        match self.rng.u32(..7) {
            0 | 1 => packet.push(kind::NEWS, &self.dot_list()),
            2 => packet.push(kind::PULL, &self.dot_list()),
            3 => {
                let ticket = self.rng.u64(..TICKET_BOUND);
                packet.push(kind::HELD, &Held { ticket });
            }
            4 => {
                let node_id = self.node();
                packet.push(kind::NEED_CLAIM, &NeedClaim { node_id });
            }
            5 => {
                let last_head = self.captured.heads.back();
                let last_hand_off = last_head.map_or(1, |head| head.handoff);
                let handoffs = vec![self.near(last_hand_off), self.near(last_hand_off)];
                packet.push(kind::TOOK, &Took { handoffs });
            }
            _ => {
                let dots = self.dots();
                let request = AskHeld {
                    ticket: self.rng.u64(..TICKET_BOUND),
                    state_type: dots.state_type,
                    source: dots.source,
                    epoch: dots.epoch,
                    seq: dots.ranges.first().map_or(1, |&(first, _)| first),
                };
                packet.push(kind::ASK_HELD, &request);
            }
        }
    }

    /// The head of a new hand-off, which asks its receiver to pass the payload on to a range of
    /// the member ring. The origin is the adversary, and the range is the entire ring.
    fn own_hand_off_head(&mut self) -> SpreadHead {
        let local = self.core.local_node();
        SpreadHead {
            handoff: self.unused_number(),
            origin: local.node_id,
            epoch: local.epoch,
            number: self.unused_number(),
            span: Span {
                zone: None,
                lo: 0,
                hi: u64::MAX,
            },
        }
    }

    /// The head of a hand-off with a random range. It is replayed if one has been captured.
    fn false_hand_off_head(&mut self) -> SpreadHead {
        let mut head = self.own_hand_off_head();
        if let Some(captured) = self.pick_captured(&self.captured.heads) {
            head.clone_from(captured);
            head.number = self.near(head.number);
        }

        head.span = Span {
            zone: self.false_zone(FALSE_ZONE_ODDS),
            lo: self.rng.u64(..),
            hi: self.rng.u64(..),
        };
        head
    }

    /// Adds a part about CRLs or certificate chains.
    fn push_credentials(&mut self, packet: &mut Packet) {
        let crls = self.core.lists();
        let real_issuer = self.pick(&crls).map_or(1, |crl| crl.issuer);
        let issuer = self.near(real_issuer);
        let node_id = self.node();

        match self.rng.u32(..6) {
            0 | 1 => {
                let crl_number = self.near(TYPICAL_CRL_NUMBER);
                let age = Bytes::copy_from_slice(&crl_number.to_be_bytes());
                let heads = vec![ListHead { issuer, age }];
                packet.push(kind::LISTS, &ListHeads { heads });
            }
            2 => packet.push(kind::NEED_LIST, &NeedList { issuer }),
            3 => {
                let list = match self.pick(&crls) {
                    Some(crl) => crl.bytes,
                    None => Bytes::from_static(b"no list"),
                };
                packet.push(kind::LIST, &TheList { issuer, list });
            }
            4 => {
                let request = NeedChain {
                    node_id,
                    chain_hash: self.rng.u64(..),
                };
                packet.push(kind::NEED_CHAIN, &request);
            }
            _ => {
                let chain = Bytes::copy_from_slice(self.node().as_str().as_bytes());
                packet.push(kind::CHAIN, &Chain { node_id, chain });
            }
        }
    }

    /// Adds a part of a random kind with random bytes.
    pub(super) fn push_noise(&mut self, packet: &mut Packet) {
        let len = self.rng.usize(..NOISE_LEN_BOUND);
        let noise: Vec<u8> = (0..len).map(|_| self.rng.u8(..)).collect();
        let part_kind = self.rng.u8(..);
        packet.push_raw(part_kind, &[&noise]);
    }
}

/// A message that consists of one hand-off.
fn hand_off(head: &SpreadHead, payload: Packet) -> Bytes {
    let mut packet = Packet::new();
    push_hand_off(&mut packet, &codec::encode(head), payload);
    packet.into_bytes()
}

/// Adds a hand-off with an encoded `head` to `packet`.
pub(super) fn push_hand_off(packet: &mut Packet, head: &[u8], payload: Packet) {
    let prefix = codec::prefix(head.len());
    packet.push_raw(kind::SPREAD, &[&prefix, head, &payload.into_parts()]);
}
