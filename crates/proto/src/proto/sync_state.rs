//! The progress of this replica's sync. Push-pull advances it. It lies below all layers, so that
//! each may read it.

use std::collections::VecDeque;

use crate::proto::{EntryKey, Ranges, Time};
use crate::types::state::StateType;

#[derive(Clone, Debug)]
pub(crate) struct SyncState {
    is_synced: bool,
    /// A synced peer has sent its members.
    has_member_list: bool,
    /// Many nodes start together, and this one has yet to learn of them all from its seed.
    pub(super) awaits_members: bool,
    /// When the store last changed.
    changed_at: Time,
    /// Dots of deleted records that are still to be dropped, a page at a time.
    pub(super) purges: VecDeque<(EntryKey, Ranges)>,
}

impl SyncState {
    pub(super) fn new(now: Time) -> Self {
        Self {
            is_synced: false,
            has_member_list: false,
            awaits_members: false,
            changed_at: now,
            purges: VecDeque::new(),
        }
    }

    /// Whether the initial sync is complete.
    pub(super) fn is_synced(&self) -> bool {
        self.is_synced
    }

    pub(crate) fn set_synced(&mut self) {
        self.is_synced = true;
        self.awaits_members = false;
    }

    /// Whether the members of the cluster are known, though perhaps not all of its state.
    pub(super) fn knows_members(&self) -> bool {
        self.is_synced || self.has_member_list
    }

    pub(super) fn mark_members_known(&mut self) {
        self.has_member_list = true;
    }

    /// When the store last changed.
    pub(super) fn changed_at(&self) -> Time {
        self.changed_at
    }

    pub(super) fn mark_changed(&mut self, now: Time) {
        self.changed_at = now;
    }

    /// Whether a type is being purged. It is not served meanwhile, since its vector is ahead of its
    /// records.
    pub(super) fn is_purging(&self, state_type: &StateType) -> bool {
        self.purges
            .iter()
            .any(|((purged_type, _, _), _)| purged_type == state_type)
    }
}
