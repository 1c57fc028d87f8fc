//! Forges the liar's messages from what it knows, with numbers that are near the truth, at a bound,
//! or random.

use bytes::Bytes;

use crate::{
    NodeId, NodeInfo, StateType, Value,
    dev::sim::{
        fault_kinds::Lie,
        liar::{CapturedTraffic, Forgeries},
    },
    proto::{Now, Protocol, store::lamport},
    wire::{
        codec::{self, Packet},
        message::{
            Accusation, Ack, AskHeld, Chain, ClaimBody, Digests, DotList, Dots, Forget, Held,
            ListHead, ListHeads, Nack, NeedChain, NeedClaim, NeedList, Ping, PingReq, Reached,
            RecordBatch, SignedClaim, Solicit, Span, SpreadHead, TheList, Took, TypeName,
            WireRecord, kind,
        },
    },
};

const DAY_MS: u64 = 86_400_000;
/// Values at which a comparison or an addition could go wrong.
const BORDERS: [u64; 7] = [
    0,
    1,
    1 << 32,
    (1 << 62) - 1,
    1 << 62,
    (1 << 62) + 1,
    u64::MAX,
];
/// The number of invented node ids. Small, so that lies about one of them interact.
const GHOSTS: u8 = 3;

pub(super) struct Forger<'a> {
    pub(super) rng: &'a mut fastrand::Rng,
    pub(super) core: &'a mut Protocol,
    pub(super) memory: &'a CapturedTraffic,
    pub(super) forgeries: &'a mut Forgeries,
    pub(super) types: Vec<StateType>,
    /// All known members, including the liar.
    pub(super) members: Vec<NodeInfo>,
    pub(super) now: Now,
}

/// Names and numbers.
impl Forger<'_> {
    pub(super) fn one_in(&mut self, odds: u32) -> bool {
        self.rng.u32(..odds) == 0
    }

    pub(super) fn pick<T: Clone>(&mut self, items: &[T]) -> Option<T> {
        (!items.is_empty()).then(|| items[self.rng.usize(..items.len())].clone())
    }

    /// A number that has not been used before.
    fn fresh(&mut self) -> u64 {
        self.forgeries.fresh += self.rng.u64(1..4);
        1_000 + self.forgeries.fresh
    }

    /// Returns `truth` most often, else a nearby, extreme or random number.
    pub(super) fn near(&mut self, actual: u64) -> u64 {
        match self.rng.u32(..16) {
            0..=8 => actual,
            9..=11 => actual.saturating_add(self.rng.u64(1..4)),
            12..=13 => actual.saturating_sub(self.rng.u64(1..4)),
            14 => BORDERS[self.rng.usize(..BORDERS.len())],
            _ => self.rng.u64(..),
        }
    }

    /// An epoch or incarnation: near `truth`, or around the limit of one day ahead of the clock.
    pub(super) fn moment(&mut self, actual: u64) -> u64 {
        if self.one_in(8) {
            self.now.wall_ms + DAY_MS - 2 + self.rng.u64(..4)
        } else {
            self.near(actual)
        }
    }

    fn ghost(&mut self) -> NodeId {
        NodeId::new(format!("ghost{}", self.rng.u8(..GHOSTS))).expect("a valid name")
    }

    pub(super) fn node(&mut self) -> NodeId {
        let index = self.rng.usize(..self.members.len());
        if self.one_in(16) {
            self.ghost()
        } else {
            self.members[index].node_id.clone()
        }
    }

    /// A node with an epoch and an incarnation.
    pub(super) fn life(&mut self) -> (NodeId, u64, u64) {
        let node_id = self.node();
        let member = self.members.iter().find(|info| info.node_id == node_id);
        let (epoch, incarnation) = member.map_or((0, 0), |info| (info.epoch, info.incarnation));
        if self.one_in(2) {
            return (node_id, epoch, incarnation);
        }
        (node_id, self.moment(epoch), self.near(incarnation))
    }

    pub(super) fn type_name(&mut self) -> TypeName {
        let known = self.pick(&self.types.clone());
        match known.filter(|_| !self.one_in(24)) {
            Some(known) => (&known).into(),
            None => TypeName {
                name: format!("lies{}", self.rng.u8(..3)),
                per_node: self.rng.bool(),
            },
        }
    }

    fn value(&mut self) -> Bytes {
        if self.one_in(16) {
            return Bytes::from_static(b"\xc1 is no value");
        }
        Value::encode(&format!("lie {}", self.rng.u32(..9)))
            .expect("a text can be encoded")
            .into_bytes()
    }

    fn version(&mut self) -> u64 {
        let bound = lamport::bound(self.now.wall_ms);
        match self.rng.u32(..32) {
            0 => bound,
            1 => bound + 1,
            2 => u64::MAX,
            _ => {
                let seen = self.memory.batches.iter().flat_map(|batch| &batch.records);
                let seen = seen
                    .map(|record| record.version)
                    .filter(|version| *version < bound / 2)
                    .max();
                self.near(seen.unwrap_or(1))
            }
        }
    }

    /// Dots of a captured batch, possibly extended.
    pub(super) fn dots(&mut self) -> Dots {
        let Some(batch) = self
            .pick(&self.memory.batches.iter().collect::<Vec<_>>())
            .cloned()
        else {
            let (source, epoch, _) = self.life();
            return Dots {
                state_type: self.type_name(),
                source,
                epoch,
                ranges: vec![(1, 3)],
            };
        };
        let seq = batch.records.first().map_or(1, |record| record.seq);
        let ranges = match self.rng.u32(..8) {
            0..=2 => vec![(seq, seq)],
            3 | 4 => vec![(1, seq.max(1))],
            5 => vec![(seq.max(1), seq.saturating_add(self.rng.u64(..9)))],
            6 => vec![(1, 1 << 62)],
            _ => vec![(self.near(seq), self.near(seq))],
        };
        let epoch = if self.one_in(4) {
            self.moment(batch.epoch)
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

    fn some_dots(&mut self) -> DotList {
        DotList {
            dots: (0..=self.rng.usize(..3)).map(|_| self.dots()).collect(),
        }
    }
}

/// Claims and records.
impl Forger<'_> {
    /// A validly signed claim about the liar itself.
    pub(super) fn own_claim(&mut self, lie: Lie) -> SignedClaim {
        let me = self.core.local_node();
        let (mut epoch, mut incarnation) = match self.rng.u32(..8) {
            0 => (self.moment(me.epoch), self.fresh()),
            1 => (me.epoch, self.now.wall_ms + DAY_MS),
            _ => (me.epoch, self.fresh()),
        };
        if lie == Lie::TwoClaims {
            (epoch, incarnation) = self
                .pick(&self.forgeries.lives.clone())
                .unwrap_or((me.epoch, me.incarnation));
        }
        let elsewhere = self.rng.usize(..self.members.len());
        let address = if self.one_in(8) {
            self.members[elsewhere].address
        } else {
            me.address
        };
        let tags = [("lie".to_owned(), self.rng.u32(..3).to_string())];
        let body = ClaimBody {
            node_id: me.node_id,
            epoch,
            incarnation,
            left: self.one_in(4),
            address,
            zone: self.one_in(8).then(|| "elsewhere".into()),
            tags: tags.into(),
        };
        self.sign(&body)
    }

    /// Signs a claim about any node with the liar's key.
    fn sign(&mut self, body: &ClaimBody) -> SignedClaim {
        if body.node_id == self.core.local_node().node_id {
            self.forgeries.lives.push((body.epoch, body.incarnation));
        }
        self.core.forge_claim(body)
    }

    /// Another member's claim: current, replayed or forged.
    pub(super) fn others_claim(&mut self) -> Option<SignedClaim> {
        let known = self.node();
        let heard = self
            .pick(&self.memory.claims.iter().collect::<Vec<_>>())
            .cloned();
        let mut claim = if self.rng.bool() {
            heard
        } else {
            self.core.claim_heard_of(&known)
        }?;
        match self.rng.u32(..8) {
            0..=2 => {}
            3 => claim.chain = None,
            4 => claim.chain_hash = self.rng.u64(..),
            5 => claim.signature = Bytes::from_static(b"no such k"),
            _ => {
                let mut body: ClaimBody = codec::decode(&claim.body).ok()?;
                body.epoch = self.moment(body.epoch);
                body.incarnation = self.moment(body.incarnation);
                body.left ^= self.rng.bool();
                // Signed by the wrong key, if at all.
                claim = if self.rng.bool() {
                    self.sign(&body)
                } else {
                    claim
                };
                claim.body = codec::encode(&body).into();
            }
        }
        Some(claim)
    }

    fn record(&mut self) -> WireRecord {
        let known = self
            .memory
            .batches
            .iter()
            .flat_map(|batch| &batch.records)
            .map(|record| &record.key);
        let known = known.cloned().collect::<Vec<_>>();
        let key = self.pick(&known).unwrap_or_else(|| "k0".into());
        let deleted = self.one_in(4);
        let ttl_ms = match self.rng.u32(..8) {
            0 => Some(self.rng.u64(..60_000)),
            1 => Some(BORDERS[self.rng.usize(..BORDERS.len())]),
            _ => None,
        };
        WireRecord {
            seq: if self.one_in(16) {
                (1 << 62) - self.fresh()
            } else {
                self.fresh()
            },
            key,
            version: self.version(),
            timestamp_ms: self.near(self.now.wall_ms),
            deleted,
            ttl_ms: ttl_ms.filter(|_| !deleted),
            value: if deleted { Bytes::new() } else { self.value() },
            proof: Bytes::new(),
        }
    }

    /// The liar's own records, with new dots or, for `TwoContents`, reused ones.
    pub(super) fn own_records(&mut self, lie: Lie) -> RecordBatch {
        let me = self.core.local_node();
        let mut batch = RecordBatch {
            state_type: self.type_name(),
            epoch: if self.one_in(8) {
                self.moment(me.epoch)
            } else {
                me.epoch
            },
            records: (0..=self.rng.usize(..3)).map(|_| self.record()).collect(),
            source: me.node_id,
            carried: Vec::new(),
        };
        let own: Vec<_> = self
            .memory
            .batches
            .iter()
            .filter(|seen| seen.source == batch.source)
            .collect();
        if lie == Lie::TwoContents
            && let Some(before) = self.pick(&own)
        {
            batch.state_type = before.state_type.clone();
            batch.epoch = before.epoch;
            batch.records.truncate(before.records.len());
            for (record, before) in batch.records.iter_mut().zip(&before.records) {
                record.seq = before.seq;
                if self.rng.bool() {
                    record.key = before.key.clone();
                    record.version = before.version;
                }
            }
        }
        self.core.forge_records(&mut batch, self.now);
        batch
    }

    /// Other members' records, replayed or altered.
    pub(super) fn others_records(&mut self) -> RecordBatch {
        let me = self.core.local_node().node_id;
        let others: Vec<_> = self
            .memory
            .batches
            .iter()
            .filter(|seen| seen.source != me)
            .collect();
        let Some(mut batch) = self.pick(&others).cloned() else {
            return self.own_records(Lie::OwnRecords);
        };
        match self.rng.u32(..8) {
            0 | 1 => {}
            2 => batch.source = self.node(),
            3 => batch.epoch = self.moment(batch.epoch),
            4 => batch.state_type = self.type_name(),
            _ => {
                for record in &mut batch.records {
                    let other = self.record();
                    match self.rng.u32(..5) {
                        0 => record.value = other.value,
                        1 => record.seq = self.near(record.seq),
                        2 => record.version = other.version,
                        3 => (record.deleted, record.value) = (!record.deleted, Bytes::new()),
                        _ => record.ttl_ms = other.ttl_ms,
                    }
                }
            }
        }
        batch
    }

    /// An empty batch that reports dots as superseded.
    pub(super) fn carried(&mut self) -> RecordBatch {
        let Dots {
            state_type,
            source,
            epoch,
            ranges,
        } = self.dots();
        RecordBatch {
            state_type,
            source,
            epoch,
            records: Vec::new(),
            carried: ranges,
        }
    }
}

/// Messages.
impl Forger<'_> {
    pub(super) fn message(&mut self, lie: Lie) -> Bytes {
        let mut packet = Packet::new();
        for _ in 0..=self.rng.usize(..3) {
            self.part(lie, &mut packet);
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
            return self.spread(packet, false);
        }
        packet.into_bytes()
    }

    fn part(&mut self, lie: Lie, packet: &mut Packet) {
        match lie {
            Lie::OwnClaims | Lie::TwoClaims => packet.push(kind::CLAIM, &self.own_claim(lie)),
            Lie::OthersClaims => {
                if let Some(claim) = self.others_claim() {
                    packet.push(kind::CLAIM, &claim);
                }
            }
            Lie::Accusations => self.accuse(packet),
            Lie::Forgets => {
                let (node_id, epoch, incarnation) = self.life();
                packet.push(
                    kind::FORGET,
                    &Forget {
                        node_id,
                        epoch,
                        incarnation,
                    },
                );
            }
            Lie::Probes => self.probe(packet),
            Lie::OwnRecords | Lie::TwoContents => {
                packet.push(kind::RECORDS, &self.own_records(lie));
            }
            Lie::OthersRecords => packet.push(kind::RECORDS, &self.others_records()),
            Lie::Coverage => packet.push(kind::RECORDS, &self.carried()),
            Lie::Bygone => packet.push_raw(kind::GONE, &[]),
            Lie::Gossip => self.gossip(packet),
            Lie::Spreads => {
                let mut inner = Packet::new();
                self.part(Lie::Accusations, &mut inner);
                packet.push_parts(&self.spread(inner, true).slice(1..));
            }
            Lie::Papers => self.papers(packet),
            Lie::Nonsense | Lie::Silence | Lie::Echoes | Lie::Noise | Lie::Alterations => {
                self.nonsense(packet);
            }
        }
    }

    fn accuse(&mut self, packet: &mut Packet) {
        let (node_id, epoch, incarnation) = self.life();
        if self.one_in(4) {
            packet.push(
                kind::SOLICIT,
                &Solicit {
                    node_id,
                    epoch,
                    incarnation,
                },
            );
        } else {
            let (dead, accuser) = (self.rng.bool(), self.node());
            packet.push(
                kind::ACCUSATION,
                &Accusation {
                    node_id,
                    epoch,
                    incarnation,
                    dead,
                    accuser,
                },
            );
        }
    }

    fn probe(&mut self, packet: &mut Packet) {
        let last_seq = self.memory.pings.back().copied().unwrap_or(1);
        let seq = self.near(last_seq);
        let (state, members) = self.core.fingerprint();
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
                    nack_ms: self.rng.u32(..1_000),
                };
                packet.push(kind::PING_REQ, &request);
            }
            3 => packet.push(kind::NACK, &Nack { seq }),
            _ => packet.push(kind::REACHED, &Reached { seq }),
        }
    }

    fn gossip(&mut self, packet: &mut Packet) {
        match self.rng.u32(..7) {
            0 | 1 => packet.push(kind::NEWS, &self.some_dots()),
            2 => packet.push(kind::PULL, &self.some_dots()),
            3 => packet.push(
                kind::HELD,
                &Held {
                    ticket: self.rng.u64(..9),
                },
            ),
            4 => packet.push(
                kind::NEED_CLAIM,
                &NeedClaim {
                    node_id: self.node(),
                },
            ),
            5 => {
                let last = self.memory.heads.back().map_or(1, |head| head.handoff);
                packet.push(
                    kind::TOOK,
                    &Took {
                        handoffs: vec![self.near(last), self.near(last)],
                    },
                );
            }
            _ => {
                let Dots {
                    state_type,
                    source,
                    epoch,
                    ranges,
                } = self.dots();
                let (ticket, seq) = (self.rng.u64(..9), ranges.first().map_or(1, |range| range.0));
                packet.push(
                    kind::ASK_HELD,
                    &AskHeld {
                        ticket,
                        state_type,
                        source,
                        epoch,
                        seq,
                    },
                );
            }
        }
    }

    /// Wraps parts in a hand-off. With `oddly`, its head is replayed and its range random.
    fn spread(&mut self, payload: Packet, oddly: bool) -> Bytes {
        let me = self.core.local_node();
        let whole = Span {
            zone: None,
            lo: 0,
            hi: u64::MAX,
        };
        let (handoff, number) = (self.fresh(), self.fresh());
        let mut head = SpreadHead {
            handoff,
            origin: me.node_id,
            epoch: me.epoch,
            number,
            span: whole,
        };
        if oddly {
            if let Some(heard) = self.pick(&self.memory.heads.iter().collect::<Vec<_>>()) {
                head.clone_from(heard);
                head.number = self.near(head.number);
            }
            let zone = self.one_in(4).then(|| "elsewhere".into());
            head.span = Span {
                zone,
                lo: self.rng.u64(..),
                hi: self.rng.u64(..),
            };
        }
        let (head, mut packet) = (codec::encode(&head), Packet::new());
        packet.push_raw(
            kind::SPREAD,
            &[&codec::prefix(head.len()), &head, &payload.into_parts()],
        );
        packet.into_bytes()
    }

    fn papers(&mut self, packet: &mut Packet) {
        let lists = self.core.lists();
        let real_issuer = self.pick(&lists).map_or(1, |list| list.issuer);
        let issuer = self.near(real_issuer);
        let node_id = self.node();
        match self.rng.u32(..6) {
            0 | 1 => {
                let age = Bytes::copy_from_slice(&self.near(9).to_be_bytes());
                packet.push(
                    kind::LISTS,
                    &ListHeads {
                        heads: vec![ListHead { issuer, age }],
                    },
                );
            }
            2 => packet.push(kind::NEED_LIST, &NeedList { issuer }),
            3 => {
                let list = self
                    .pick(&lists)
                    .map_or(Bytes::from_static(b"no list"), |list| list.bytes);
                packet.push(kind::LIST, &TheList { issuer, list });
            }
            4 => packet.push(
                kind::NEED_CHAIN,
                &NeedChain {
                    node_id,
                    chain_hash: self.rng.u64(..),
                },
            ),
            _ => {
                let chain = Bytes::copy_from_slice(self.node().as_str().as_bytes());
                packet.push(kind::CHAIN, &Chain { node_id, chain });
            }
        }
    }

    /// A part of a random kind with random bytes.
    pub(super) fn nonsense(&mut self, packet: &mut Packet) {
        let noise: Vec<u8> = (0..self.rng.usize(..40)).map(|_| self.rng.u8(..)).collect();
        packet.push_raw(self.rng.u8(..), &[&noise]);
    }
}
