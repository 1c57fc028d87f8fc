//! Checks a table's indexes and hashes against its records, cheaply enough to run after every call
//! in tests.

use std::collections::BTreeMap;

use super::{Lifetime, RecordRef, RecordTable, hash_terms, signer_of, vector::RangeHasher};
use crate::proto::store::dots::block_of;
use crate::util::small_map::SmallMap;

impl RecordTable {
    pub(in super::super) fn check(&self) {
        let mut digest = 0_u64;
        let mut permanent_count = 0;
        let mut expiring_count = 0;
        let mut tombstone_count = 0;
        let mut block_hashes = BTreeMap::new();
        let mut signers = SmallMap::new();
        let mut permanent_hashes = vec![0_u64; self.entries.len()];
        let mut lease_hash = 0_u64;

        for (slot, stored) in self.records_from(0) {
            self.check_indexes(slot, stored);

            let entry = stored.slot.entry();
            let (digest_term, block_term) = hash_terms(stored.hash(), stored.lifetime());
            digest = digest.wrapping_add(digest_term);
            let permanent_hash = &mut permanent_hashes[entry as usize];
            *permanent_hash = permanent_hash.wrapping_add(digest_term);

            match stored.lifetime() {
                Lifetime::Permanent => permanent_count += 1,
                Lifetime::Expires(_) => {
                    expiring_count += 1;
                    lease_hash = lease_hash.wrapping_add(block_term);
                }
                Lifetime::Tombstone(_) => tombstone_count += 1,
            }

            let block_key = (entry, block_of(stored.seq()));
            let block_hash = block_hashes.entry(block_key).or_insert(0_u64);
            *block_hash = block_hash.wrapping_add(block_term);

            if let Some(signer) = signer_of(stored.proof()) {
                *signers.entry((entry, signer)).or_insert(0_u32) += 1;
            }
        }

        for (source, epoch, ranges) in self.vector() {
            let hasher = RangeHasher::new(self.hash_key, source, epoch);
            for range in ranges.iter() {
                digest = digest.wrapping_add(hasher.hash(range));
            }
        }

        assert_eq!(digest, self.digest, "the digest");
        assert_eq!(permanent_count + expiring_count, self.live_count);

        let bytes: usize = self
            .records_from(0)
            .map(|(_, stored)| stored.key().len() + stored.value().len())
            .sum();
        assert_eq!(self.bytes, bytes);

        let tombstones = self
            .tombstones()
            .filter_map(|slot| self.record_in_slot(slot));
        let tombstone_bytes: usize = tombstones.map(|stored| stored.key().len()).sum();
        assert_eq!(self.tombstone_bytes, tombstone_bytes, "tombstones' bytes");
        assert_eq!(lease_hash, self.lease_hash, "the hash of expiring records");

        // Each record was found in each index, so with as many entries as records there is nothing
        // else in it.
        let total = permanent_count + expiring_count + tombstone_count;
        let dot_count = self.entries.iter().map(|entry| entry.dots.len()).sum();
        let index_lens = [
            self.index.len(),
            dot_count,
            self.expiries.len(),
            self.tombstones.len(),
        ];
        assert_eq!(
            index_lens,
            [total, total, expiring_count, tombstone_count],
            "an index has entries without records"
        );

        self.check_entries(permanent_hashes, block_hashes, signers);
    }

    /// Checks the entries against values that were computed from the records.
    fn check_entries(
        &self,
        permanent_hashes: Vec<u64>,
        block_hashes: BTreeMap<(u32, u64), u64>,
        signers: SmallMap<(u32, u64), u32>,
    ) {
        let stored_hashes = self.entries.iter().map(|entry| entry.permanent_hash);
        assert!(
            stored_hashes.eq(permanent_hashes),
            "the hash of an entry is not that of its records"
        );

        let entries = || (0_u32..).zip(&self.entries);
        let stored_blocks = entries().flat_map(|(index, entry)| {
            let hashes = entry.dots.block_hashes();
            hashes.map(move |(block, hash)| ((index, block), hash))
        });
        assert!(
            stored_blocks.eq(block_hashes),
            "the hash of a block is not that of its records"
        );

        let stored_signers = entries().flat_map(|(index, entry)| {
            let counts = entry.signers.iter();
            counts.map(move |(signer, count)| ((index, *signer), *count))
        });
        assert!(
            stored_signers.eq(signers),
            "the signers counted are not those of the records"
        );
    }

    /// Checks that every index finds the record.
    fn check_indexes(&self, slot: u32, stored: RecordRef<'_>) {
        let key = stored.key();
        let seq = stored.seq();

        assert_eq!(
            self.find(key, stored.source()),
            Some(slot),
            "two records under one key, or none: {key}"
        );

        let mut dots = stored.entry.dots.range(seq, seq);
        assert!(
            dots.any(|(_, dot_slot)| dot_slot == slot),
            "a record without its dot: {key}"
        );

        assert!(
            stored.entry.known.contains(seq),
            "a record outside the vector: {key}"
        );

        let has_deadline = match stored.lifetime() {
            Lifetime::Permanent => true,
            Lifetime::Expires(deadline) => self.expiries.contains(&(deadline, slot)),
            Lifetime::Tombstone(deadline) => self.tombstones.contains(&(deadline, slot)),
        };
        assert!(has_deadline, "a record without its deadline: {key}");
    }
}

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;

    use super::*;
    use crate::proto::{
        Time,
        store::{index::Index, slots::RecordHead, table::Incoming},
        testing::support::id,
    };

    fn table() -> RecordTable {
        let per_node = false;
        let hash_key = (1, 2);
        let index_key = (3, 4);
        let mut table = RecordTable::new(per_node, hash_key, index_key);
        let deadline = Time::from_micros(5);
        let lifetimes = [
            Lifetime::Permanent,
            Lifetime::Permanent,
            Lifetime::Expires(deadline),
            Lifetime::Tombstone(deadline),
        ];

        for (seq, lifetime) in (1..).zip(lifetimes) {
            let key = format!("k{seq}");
            let source = id("x");
            let is_tombstone = matches!(lifetime, Lifetime::Tombstone(_));
            let record = Incoming {
                key: &key,
                source: &source,
                epoch: 1,
                head: RecordHead {
                    seq,
                    version: seq,
                    timestamp_ms: 0,
                    lifetime,
                },
                value: if is_tombstone { b"" } else { b"\x01" },
                proof: b"",
            };

            let max_ranges = usize::MAX;
            table.insert_dots(&source, record.epoch, |inserter| {
                inserter.add(seq, seq, max_ranges)
            });
            let hash = table.key_hash(&key, &source);
            let wants_old = false;
            table.insert(hash, &record, wants_old);
        }

        table.check();
        table
    }

    #[test]
    fn every_corrupt_index_is_detected() {
        type Corruption = fn(&mut RecordTable);
        // The dot and the slot of the first record, and values that the table does not have.
        const SEQ: u64 = 1;
        const SLOT: u32 = 0;
        const UNUSED_SEQ: u64 = 9;
        const UNUSED_SLOT: u32 = 99;
        const WRONG_HASH: u64 = 7;
        // This hash leaves a block's hash unchanged.
        const ZERO_HASH: u64 = 0;

        let corruptions: [(&str, Corruption); 13] = [
            ("digest", |table| table.digest += 1),
            ("live count", |table| table.live_count += 1),
            ("missing key", |table| table.index = Index::default()),
            ("extra key", |table| table.index.insert(0, UNUSED_SLOT)),
            ("missing expiry", |table| table.expiries.clear()),
            ("extra expiry", |table| {
                _ = table.expiries.insert((Time::ZERO, SLOT));
            }),
            ("missing tombstone", |table| table.tombstones.clear()),
            ("missing dot", |table| {
                table.entries[0].dots.remove(SEQ, SLOT, ZERO_HASH);
            }),
            ("extra dot", |table| {
                table.entries[0].dots.insert(UNUSED_SEQ, SLOT, ZERO_HASH);
            }),
            ("dot outside the vector", |table| {
                table.entries[0].known.remove(3);
            }),
            ("block hash", |table| {
                table.entries[0].dots.remove(SEQ, SLOT, ZERO_HASH);
                table.entries[0].dots.insert(SEQ, SLOT, WRONG_HASH);
            }),
            ("permanent hash", |table| {
                table.entries[0].permanent_hash += 1;
            }),
            ("signers", |table| {
                _ = table.entries[0].signers.insert(WRONG_HASH, 1);
            }),
        ];

        for (name, corrupt) in corruptions {
            let mut table = table();
            corrupt(&mut table);
            assert!(catch_unwind(|| table.check()).is_err(), "{name}");
        }
    }
}
