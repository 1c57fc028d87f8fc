//! Forges push-pull traffic: complete exchanges, and frames to inject into a genuine one.

use bytes::Bytes;
use phalanx_proto::wire::{
    codec::Packet,
    message::{
        Bygone, Covers, DotSums, Dots, ExchangeOpen, MemberRow, RecordBatch, RowStatus, Wants, kind,
    },
};

use super::forge::Forger;
use crate::sim::fault_kinds::Lie;

/// The number of consecutive dots that one block hash covers.
const DOTS_PER_BLOCK: u64 = 256;
/// Forged floors, cluster clocks and status ages are near these values.
const TYPICAL_FLOOR: u64 = 9;
const TYPICAL_CLOCK: u64 = 1_000;
const TYPICAL_STATUS_AGE_MS: u64 = 1_000;
/// A forged exchange has at most this number of frames between its wants and its end.
const DATA_FRAMES_MAX: usize = 3;
/// A forged `Covers` has at most this number of version vectors.
const COVERED_VECTORS_MAX: usize = 2;
/// A forged member table has fewer rows than this bound.
const MEMBER_ROWS_BOUND: usize = 6;

impl Forger<'_> {
    pub(super) fn exchange(&mut self, lie: Lie) -> Vec<Bytes> {
        let mut frames = vec![self.open_frame(), self.wants_frame(lie)];
        let data_frame_count = 1 + self.rng.usize(..DATA_FRAMES_MAX);
        for _ in 0..data_frame_count {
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
                let dots = vec![self.dots()];
                packet.push(kind::BYGONE, &Bygone { dots });
                packet.push(kind::COVERS, &self.covers());
            }
            Lie::OwnClaims | Lie::TwoClaims => packet.push(kind::CLAIM, &self.own_claim(lie)),
            Lie::OthersClaims => {
                if let Some(claim) = self.others_claim() {
                    packet.push(kind::CLAIM, &claim);
                }
            }
            Lie::Nonsense => self.push_noise(&mut packet),
            _ => packet.push(kind::COVERS, &Covers::default()),
        }

        packet.into_bytes()
    }

    /// Forges a `Covers`, the version vectors that follow a delta, for random dots.
    fn covers(&mut self) -> Covers {
        let count = 1 + self.rng.usize(..COVERED_VECTORS_MAX);
        let vectors: Vec<_> = (0..count).map(|_| self.dots()).collect();

        let mut floors = Vec::new();
        for _ in &vectors {
            let floor = if self.rng.bool() {
                0
            } else {
                self.near(TYPICAL_FLOOR)
            };
            floors.push(floor);
        }

        Covers { vectors, floors }
    }

    fn open_frame(&mut self) -> Bytes {
        let (members, state) = self.core.fingerprint();
        let clock = self.near(TYPICAL_CLOCK);
        let members = self.near(members);

        let mut types = Vec::new();
        for state_type in &self.types.clone() {
            types.push((state_type.into(), self.near(state)));
        }

        let mut disabled = Vec::new();
        if self.one_in(16) {
            disabled.push(self.type_name());
        }

        let open = ExchangeOpen {
            clock,
            members,
            types,
            disabled,
        };
        let mut packet = Packet::new();
        packet.push(kind::OPEN, &open);
        packet.into_bytes()
    }

    /// Forges the adversary's version vectors and member table.
    fn wants_frame(&mut self, lie: Lie) -> Bytes {
        let is_about_members = matches!(
            lie,
            Lie::OwnClaims | Lie::TwoClaims | Lie::OthersClaims | Lie::Accusations
        );
        let is_about_state = matches!(
            lie,
            Lie::Coverage | Lie::Bygone | Lie::Gossip | Lie::Nonsense
        );

        let members = if is_about_members {
            Some(self.member_rows())
        } else {
            None
        };
        let types = if is_about_state && self.rng.bool() {
            vec![self.type_name()]
        } else {
            Vec::new()
        };

        // The limit is exclusive, so the other lies send no vectors.
        let vector_limit = if is_about_state { 3 } else { 1 };
        let vectors = self.version_vectors(vector_limit);
        let permanent_hashes = vectors.iter().map(|_| self.rng.u64(..)).collect();
        let digests = types.iter().map(|_| self.rng.u64(..)).collect();
        let compared = if self.rng.bool() {
            types.clone()
        } else {
            Vec::new()
        };
        let stored_dots = self.version_vectors(vector_limit);
        let block_hashes = if is_about_state && self.rng.bool() {
            self.block_hashes()
        } else {
            Vec::new()
        };

        let wants = Wants {
            stays: permanent_hashes,
            digests,
            compared,
            types,
            held: stored_dots,
            sums: block_hashes,
            vectors,
            members,
            last: true,
        };
        let mut packet = Packet::new();
        packet.push(kind::WANTS, &wants);
        packet.into_bytes()
    }

    /// Forges fewer than `limit` version vectors.
    fn version_vectors(&mut self, limit: usize) -> Vec<Dots> {
        let count = self.rng.usize(..limit);
        (0..count).map(|_| self.dots()).collect()
    }

    /// Random block hashes.
    fn block_hashes(&mut self) -> Vec<DotSums> {
        let Dots {
            state_type,
            source,
            epoch,
            ranges,
        } = self.dots();

        let mut blocks = Vec::new();
        for (first_seq, _) in ranges {
            let block_number = first_seq / DOTS_PER_BLOCK;
            let false_hash = self.rng.u64(..);
            blocks.push((block_number, false_hash));
        }

        vec![DotSums {
            state_type,
            source,
            epoch,
            blocks,
        }]
    }

    fn member_rows(&mut self) -> Vec<MemberRow> {
        let count = self.rng.usize(..MEMBER_ROWS_BOUND);
        (0..count).map(|_| self.member_row()).collect()
    }

    fn member_row(&mut self) -> MemberRow {
        let (node_id, epoch, incarnation) = self.node_incarnation();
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
            since_ms: self.near(TYPICAL_STATUS_AGE_MS),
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

    let dots = Dots {
        state_type: batch.state_type.clone(),
        source: batch.source.clone(),
        epoch: batch.epoch,
        ranges,
    };
    let covers = Covers {
        vectors: vec![dots],
        floors: vec![0],
    };
    packet.push(kind::COVERS, &covers);
}
