//! Forges push-pull traffic: whole exchanges, and frames to inject into a genuine one.

use bytes::Bytes;

use super::forge::Forger;
use crate::{
    dev::sim::fault_kinds::Lie,
    wire::{
        codec::Packet,
        message::{
            Bygone, Covers, DotSums, Dots, ExchangeOpen, MemberRow, RecordBatch, RowStatus, Wants,
            kind,
        },
    },
};

impl Forger<'_> {
    pub(super) fn exchange(&mut self, lie: Lie) -> Vec<Bytes> {
        let mut frames = vec![self.open(), self.wants(lie)];
        for _ in 0..=self.rng.usize(..3) {
            frames.push(self.frame(lie));
        }
        let mut done = Packet::new();
        done.push_raw(kind::DONE, &[]);
        frames.push(done.into_bytes());
        if lie == Lie::Nonsense {
            self.rng.shuffle(&mut frames);
        }
        frames
    }

    pub(super) fn frame(&mut self, lie: Lie) -> Bytes {
        let mut packet = Packet::new();
        match lie {
            Lie::OwnRecords | Lie::TwoContents => {
                let batch = self.own_records(lie);
                push_covered(&batch, &mut packet);
            }
            Lie::OthersRecords => {
                let batch = self.others_records();
                if self.one_in(4) {
                    packet.push(kind::ANEW, &batch);
                } else {
                    push_covered(&batch, &mut packet);
                }
            }
            Lie::Coverage => packet.push(kind::COVERS, &self.covers()),
            Lie::Bygone => {
                packet.push(
                    kind::BYGONE,
                    &Bygone {
                        dots: vec![self.dots()],
                    },
                );
                packet.push(kind::COVERS, &self.covers());
            }
            Lie::OwnClaims | Lie::TwoClaims => packet.push(kind::CLAIM, &self.own_claim(lie)),
            Lie::OthersClaims => {
                if let Some(claim) = self.others_claim() {
                    packet.push(kind::CLAIM, &claim);
                }
            }
            Lie::Nonsense => self.nonsense(&mut packet),
            _ => packet.push(kind::COVERS, &Covers::default()),
        }
        packet.into_bytes()
    }

    fn covers(&mut self) -> Covers {
        let vectors: Vec<_> = (0..=self.rng.usize(..2)).map(|_| self.dots()).collect();
        let floors = vectors
            .iter()
            .map(|_| if self.rng.bool() { 0 } else { self.near(9) })
            .collect();
        Covers { vectors, floors }
    }

    fn open(&mut self) -> Bytes {
        let (state, members) = self.core.fingerprint();
        let types = self.types.clone();
        let open = ExchangeOpen {
            clock: self.near(1_000),
            members: self.near(members),
            types: types
                .iter()
                .map(|state_type| (state_type.into(), self.near(state)))
                .collect(),
            disabled: if self.one_in(16) {
                vec![self.type_name()]
            } else {
                Vec::new()
            },
        };
        let mut packet = Packet::new();
        packet.push(kind::OPEN, &open);
        packet.into_bytes()
    }

    /// Forges the liar's version vectors and member table.
    fn wants(&mut self, lie: Lie) -> Bytes {
        let about_members = matches!(
            lie,
            Lie::OwnClaims | Lie::TwoClaims | Lie::OthersClaims | Lie::Accusations
        );
        let rows = about_members.then(|| (0..self.rng.usize(..6)).map(|_| self.row()).collect());
        let about_state = matches!(
            lie,
            Lie::Coverage | Lie::Bygone | Lie::Gossip | Lie::Nonsense
        );
        let types = if about_state && self.rng.bool() {
            vec![self.type_name()]
        } else {
            Vec::new()
        };
        let most = if about_state { 3 } else { 1 };
        let dots = |forger: &mut Self| {
            (0..forger.rng.usize(..most))
                .map(|_| forger.dots())
                .collect::<Vec<_>>()
        };
        let vectors = dots(self);
        let wants = Wants {
            stays: vectors.iter().map(|_| self.rng.u64(..)).collect(),
            digests: types.iter().map(|_| self.rng.u64(..)).collect(),
            compared: if self.rng.bool() {
                types.clone()
            } else {
                Vec::new()
            },
            types,
            held: dots(self),
            sums: if about_state && self.rng.bool() {
                self.sums()
            } else {
                Vec::new()
            },
            vectors,
            members: rows,
            last: true,
        };
        let mut packet = Packet::new();
        packet.push(kind::WANTS, &wants);
        packet.into_bytes()
    }

    /// Random block hashes.
    fn sums(&mut self) -> Vec<DotSums> {
        let Dots {
            state_type,
            source,
            epoch,
            ranges,
        } = self.dots();
        let blocks = ranges
            .into_iter()
            .map(|(first, _)| (first / 256, self.rng.u64(..)))
            .collect();
        vec![DotSums {
            state_type,
            source,
            epoch,
            blocks,
        }]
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
        let status = statuses[self.rng.usize(..statuses.len())];
        MemberRow {
            node_id,
            epoch,
            incarnation,
            claim: self.rng.u64(..),
            standing: status,
            since_ms: self.near(1_000),
        }
    }
}

/// Adds records and a `Covers` for their dots.
fn push_covered(batch: &RecordBatch, packet: &mut Packet) {
    packet.push(kind::RECORDS, batch);
    let mut ranges: Vec<_> = batch
        .records
        .iter()
        .map(|record| (record.seq, record.seq))
        .collect();
    ranges.sort_unstable();
    ranges.dedup();
    let RecordBatch {
        state_type,
        source,
        epoch,
        ..
    } = batch.clone();
    let vectors = vec![Dots {
        state_type,
        source,
        epoch,
        ranges,
    }];
    packet.push(
        kind::COVERS,
        &Covers {
            vectors,
            floors: vec![0],
        },
    );
}
