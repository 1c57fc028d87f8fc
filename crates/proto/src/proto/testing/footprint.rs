//! Measures the size of a core's state, and saves and restores it as the state file does.

use bytes::Bytes;

use crate::proto::saving::{Restoration, SliceAge};
use crate::proto::{AHEAD_MAX_MS, Now, Protocol};
use crate::wire::codec;

/// The sizes that must not grow with a cluster's age.
#[derive(Clone, Copy, Debug, Default)]
pub struct Footprint {
    pub members: usize,
    pub entries: usize,
    /// Records and tombstones.
    pub stored: usize,
    pub file_bytes: usize,
}

/// The records of a state file.
#[derive(Clone, Debug)]
pub struct SavedSlices {
    slices: Vec<Bytes>,
    wall_ms: u64,
    epoch: u64,
}

impl Protocol {
    pub fn footprint(&self, now: Now) -> Footprint {
        let (entries, stored) = self.store.footprint();
        let file_bytes = self.save(now).slices.iter().map(Bytes::len).sum();

        Footprint {
            members: self.cx.members.len(),
            entries,
            stored,
            file_bytes,
        }
    }

    /// The bytes of the claims that a joiner receives. The records that it receives have the same
    /// size as in the state file.
    pub fn membership_bytes(&self) -> usize {
        let members = &self.cx.members;
        let claims = members
            .iter()
            .filter_map(|(id, _)| members.claim_with_chain(id));
        claims.map(|claim| codec::encode(&claim).len()).sum()
    }

    pub fn save(&self, now: Now) -> SavedSlices {
        let mut slices = Vec::new();
        let mut snapshot = self.begin_snapshot();
        while !snapshot.is_finished() {
            slices.extend(self.snapshot_slice(&mut snapshot, now));
        }
        let (epoch, _) = self.epoch_and_clock();

        SavedSlices {
            slices,
            wall_ms: now.wall_ms,
            epoch,
        }
    }

    pub fn load(&mut self, saved: &SavedSlices, now: Now) {
        self.cx.now = now;

        let (current_epoch, _) = self.epoch_and_clock();
        let plausible_epochs = current_epoch..now.wall_ms + AHEAD_MAX_MS;
        if plausible_epochs.contains(&saved.epoch) {
            self.raise_epoch(saved.epoch);
        }

        let mut restoration = Restoration::default();
        for slice in &saved.slices {
            restoration.preview(slice, saved.wall_ms);
        }

        for slice in saved.slices.iter().rev() {
            self.restore(
                slice,
                SliceAge::of_last(saved.wall_ms),
                &mut restoration,
                now,
            )
            .expect("a slice that a core saved is valid");
        }
        self.finish_restore(restoration, now);
    }
}
