//! Forges claims and records, in the adversary's own name and in the names of other members.

use bytes::Bytes;
use phalanx_proto::{
    internals::ValueInternals,
    proto::store::lamport,
    types::state::Value,
    wire::{
        codec,
        message::{ClaimBody, Dots, RecordBatch, SignedClaim, WireRecord},
    },
};

use super::forge::{DAY_MS, Forger, SEQ_LIMIT};
use crate::sim::fault_kinds::Lie;

/// One of the adversary's own claims in this number names a zone that does not exist.
const FALSE_ZONE_ODDS: u32 = 8;
/// The bound on a forged time to live that is not a boundary value.
const TTL_MAX_MS: u64 = 60_000;
/// A forged batch has at most this number of records.
const BATCH_LEN_MAX: usize = 3;
/// The numbers of different tag values and record values that the adversary invents.
const TAG_VALUES: u32 = 3;
const RECORD_VALUES: u32 = 9;

/// Claims.
impl Forger<'_> {
    /// A validly signed claim about the adversary itself.
    pub(super) fn own_claim(&mut self, lie: Lie) -> SignedClaim {
        let local = self.core.local_node();
        let (mut epoch, mut incarnation) = match self.rng.u32(..8) {
            // An epoch that may be false.
            0 => (self.near_or_day_ahead(local.epoch), self.unused_number()),
            // An incarnation that is a day ahead of the clock.
            1 => (local.epoch, self.now.wall_ms + DAY_MS),
            // A plausible new incarnation.
            _ => (local.epoch, self.unused_number()),
        };
        if lie == Lie::TwoClaims {
            let earlier_claim = self.pick(&self.forgeries.incarnations.clone());
            (epoch, incarnation) = earlier_claim.unwrap_or((local.epoch, local.incarnation));
        }

        let member_index = self.rng.usize(..self.members.len());
        let address = if self.one_in(8) {
            self.members[member_index].address
        } else {
            local.address
        };

        let tag_value = self.rng.u32(..TAG_VALUES).to_string();
        let tags = [("lie".to_owned(), tag_value)];
        let body = ClaimBody {
            node_id: local.node_id,
            epoch,
            incarnation,
            left: self.one_in(4),
            address,
            zone: self.false_zone(FALSE_ZONE_ODDS),
            tags: tags.into(),
            declines_jobs: false,
        };
        self.sign(&body)
    }

    /// Another member's claim: current, replayed or forged. Returns `None` if the adversary has no
    /// claim of the kind that it draws.
    pub(super) fn others_claim(&mut self) -> Option<SignedClaim> {
        let member = self.node();
        let captured = self.pick_captured(&self.captured.claims);
        let mut claim = if self.rng.bool() {
            captured?.clone()
        } else {
            self.core.relayed_claim(&member)?
        };

        match self.rng.u32(..8) {
            0..=2 => {} // unchanged
            3 => claim.chain = None,
            4 => claim.chain_hash = self.rng.u64(..),
            5 => claim.signature = Bytes::from_static(b"no such k"),
            _ => claim = self.alter_claim(claim)?,
        }

        Some(claim)
    }

    /// Changes the body of a claim. The result has the old signature, or the adversary's.
    fn alter_claim(&mut self, mut claim: SignedClaim) -> Option<SignedClaim> {
        let mut body: ClaimBody = codec::decode(&claim.body).ok()?;
        body.epoch = self.near_or_day_ahead(body.epoch);
        body.incarnation = self.near_or_day_ahead(body.incarnation);
        if self.rng.bool() {
            body.left = !body.left;
        }

        if self.rng.bool() {
            claim = self.sign(&body);
        }

        claim.body = codec::encode(&body).into();
        Some(claim)
    }

    /// Signs a claim about any node with the adversary's key.
    fn sign(&mut self, body: &ClaimBody) -> SignedClaim {
        if body.node_id == self.core.local_node().node_id {
            let incarnation = (body.epoch, body.incarnation);
            self.forgeries.incarnations.push(incarnation);
        }

        self.core.forge_claim(body)
    }
}

/// Records.
impl Forger<'_> {
    /// The adversary's own records, with new dots or, for `TwoContents`, reused ones.
    pub(super) fn own_records(&mut self, lie: Lie) -> RecordBatch {
        let local = self.core.local_node();
        let state_type = self.type_name();
        let epoch = if self.one_in(8) {
            self.near_or_day_ahead(local.epoch)
        } else {
            local.epoch
        };
        let count = 1 + self.rng.usize(..BATCH_LEN_MAX);
        let records = (0..count).map(|_| self.record()).collect();

        let mut batch = RecordBatch {
            state_type,
            epoch,
            records,
            source: local.node_id,
            carried: Vec::new(),
        };
        if lie == Lie::TwoContents {
            self.reuse_dots(&mut batch);
        }

        self.core.forge_records(&mut batch, self.now);
        batch
    }

    /// Gives the records the dots of a captured batch from the same source, if there is one.
    fn reuse_dots(&mut self, batch: &mut RecordBatch) {
        let captured = self.captured.batches.iter();
        let same_source: Vec<_> = captured
            .filter(|other| other.source == batch.source)
            .collect();
        let Some(original) = self.pick(&same_source) else {
            return;
        };

        batch.state_type = original.state_type.clone();
        batch.epoch = original.epoch;
        batch.records.truncate(original.records.len());

        for (record, original) in batch.records.iter_mut().zip(&original.records) {
            record.seq = original.seq;
            if self.rng.bool() {
                record.key = original.key.clone();
                record.version = original.version;
            }
        }
    }

    /// Other members' records, replayed or altered.
    pub(super) fn others_records(&mut self) -> RecordBatch {
        let local_id = self.core.local_node().node_id;
        let captured = self.captured.batches.iter();
        let others: Vec<_> = captured.filter(|batch| batch.source != local_id).collect();
        let Some(mut batch) = self.pick(&others).cloned() else {
            return self.own_records(Lie::OwnRecords);
        };

        match self.rng.u32(..8) {
            0 | 1 => {} // unchanged
            2 => batch.source = self.node(),
            3 => batch.epoch = self.near_or_day_ahead(batch.epoch),
            4 => batch.state_type = self.type_name(),
            _ => {
                for record in &mut batch.records {
                    self.alter_record(record);
                }
            }
        }

        batch
    }

    fn alter_record(&mut self, record: &mut WireRecord) {
        let forged = self.record();
        match self.rng.u32(..5) {
            0 => record.value = forged.value,
            1 => record.seq = self.near(record.seq),
            2 => record.version = forged.version,
            3 => {
                record.deleted = !record.deleted;
                record.value = Bytes::new();
            }
            _ => record.ttl_ms = forged.ttl_ms,
        }
    }

    /// An empty batch that reports dots as superseded.
    pub(super) fn superseded_batch(&mut self) -> RecordBatch {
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

    /// An unsigned record, under a captured key if there is one.
    fn record(&mut self) -> WireRecord {
        let captured = self.captured.records();
        let keys: Vec<_> = captured.map(|record| record.key.clone()).collect();
        let key = self.pick(&keys).unwrap_or_else(|| "k0".into());

        let deleted = self.one_in(4);
        let ttl_ms = match self.rng.u32(..8) {
            0 => Some(self.rng.u64(..TTL_MAX_MS)),
            1 => Some(self.boundary_value()),
            _ => None,
        };
        let seq = if self.one_in(16) {
            SEQ_LIMIT - self.unused_number()
        } else {
            self.unused_number()
        };

        WireRecord {
            seq,
            key,
            version: self.version(),
            timestamp_ms: self.near(self.now.wall_ms),
            deleted,
            ttl_ms: if deleted { None } else { ttl_ms },
            value: if deleted { Bytes::new() } else { self.value() },
            proof: Bytes::new(),
        }
    }

    /// A record version: at or above the highest that peers accept, or near the captured ones.
    fn version(&mut self) -> u64 {
        let bound = lamport::bound(self.now.wall_ms);
        match self.rng.u32(..32) {
            0 => bound,
            1 => bound + 1,
            2 => u64::MAX,
            _ => {
                // Extreme captured versions are ignored.
                let ordinary_limit = bound / 2;
                let versions = self.captured.records().map(|record| record.version);
                let highest = versions.filter(|version| *version < ordinary_limit).max();
                self.near(highest.unwrap_or(1))
            }
        }
    }

    fn value(&mut self) -> Bytes {
        if self.one_in(16) {
            return Bytes::from_static(b"\xc1 is no value");
        }

        let text = format!("lie {}", self.rng.u32(..RECORD_VALUES));
        let value = Value::encode(&text).expect("a string can be encoded");
        value.into_bytes()
    }
}
