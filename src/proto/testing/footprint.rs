//! Measures what a core keeps, and carries its state over a restart as the state file does.

use bytes::Bytes;

use crate::proto::snapshot::{Refused, Slice, Written};
use crate::proto::{AHEAD_MAX_MS, Now, Protocol};
use crate::wire::codec;

/// The sizes that must not grow with a cluster's age.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Footprint {
    pub(crate) members: usize,
    pub(crate) entries: usize,
    /// Records and tombstones.
    pub(crate) stored: usize,
    pub(crate) file_bytes: usize,
}

/// The records of a state file.
#[derive(Clone, Debug)]
pub(crate) struct SavedSlices {
    slices: Vec<Bytes>,
    wall_ms: u64,
    epoch: u64,
}

impl Protocol {
    pub(crate) fn footprint(&self, now: Now) -> Footprint {
        let (entries, stored) = self.store.footprint();
        let file_bytes = self.save(now).slices.iter().map(Bytes::len).sum();
        Footprint {
            members: self.cx.members.len(),
            entries,
            stored,
            file_bytes,
        }
    }

    /// The bytes of the claims that a joiner receives. It receives the records as the state file
    /// has them.
    pub(crate) fn membership_bytes(&self) -> usize {
        let claims = self
            .cx
            .members
            .iter()
            .filter_map(|(id, _)| self.cx.members.claim_with_chain(id));
        claims.map(|claim| codec::encode(&claim).len()).sum()
    }

    /// Saves all types, except one that is being purged.
    pub(crate) fn save(&self, now: Now) -> SavedSlices {
        let mut slices = Vec::new();
        for state_type in self.kept_types() {
            let mut progress = Written::default();
            loop {
                match self.snapshot_slice(&state_type, &mut progress, now) {
                    Slice::Some(slice) => slices.push(slice),
                    Slice::Last(slice) => break slices.push(slice),
                    Slice::Void => break,
                }
            }
        }
        slices.push(self.closing_slice(now));
        SavedSlices {
            slices,
            wall_ms: now.wall_ms,
            epoch: self.epoch_and_clock().0,
        }
    }

    pub(crate) fn load(&mut self, saved: &SavedSlices, now: Now) {
        self.cx.now = now;
        if (self.epoch_and_clock().0..now.wall_ms + AHEAD_MAX_MS).contains(&saved.epoch) {
            self.raise_epoch(saved.epoch);
        }
        let mut failures = Refused::default();
        for slice in &saved.slices {
            self.restore(slice, saved.wall_ms, &mut failures, now)
                .expect("a core reads what a core wrote");
        }
    }
}
