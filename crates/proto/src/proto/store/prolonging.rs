//! Prolongs a record without undoing a removal or a newer value that has not arrived yet.
//!
//! The stored value is written again, and its version rises by one for each second since the last
//! write. So the later of two prolongations wins. The version clock runs four million times as
//! fast, so any other write wins over both.

use std::time::Duration;

use super::{Lifetime, Store};
use crate::proto::Now;
use crate::types::state::{StateType, Value};

/// The number of versions, and so of seconds of prolonging, that a removal still beats even if its
/// writer's clock is behind. The clock issues as many versions in a millisecond.
const REMOVAL_LEAD: u64 = 4_096;

/// Whether to write an entry again, given its `remaining` time to live and the `ttl` that it would
/// get.
pub fn is_worth_prolonging(remaining: Duration, ttl: Duration) -> bool {
    remaining <= ttl / 2
}

impl Store {
    /// The version and the value of the write that prolongs a record; `None` if it is absent,
    /// permanent or still fresh.
    pub fn prolongation(
        &self,
        state_type: &StateType,
        key: &str,
        ttl: Duration,
        now: Now,
    ) -> Option<(u64, Value)> {
        let stored = self.stored(state_type, key, &self.config.local_id)?;
        let Lifetime::Expires(expires_at) = stored.lifetime() else {
            return None;
        };
        if !is_worth_prolonging(expires_at.since(now.time), ttl) {
            return None;
        }

        let now_secs = now.wall_ms / 1_000;
        let written_secs = stored.timestamp_ms() / 1_000;
        let elapsed_secs = now_secs.saturating_sub(written_secs);

        // The timestamp may be wrong, so the step is limited. The version must rise in any case.
        let step = elapsed_secs.min(ttl.as_secs()).max(1);
        let version = stored.version().saturating_add(step);

        Some((version, Value::from_checked(stored.value_bytes())))
    }

    /// The lowest version with which a removal wins over peers that prolong the record; 0 if none
    /// can prolong it.
    pub(super) fn version_beyond_prolonging(&self, state_type: &StateType, key: &str) -> u64 {
        let Some(stored) = self.stored(state_type, key, &self.config.local_id) else {
            return 0;
        };
        if !matches!(stored.lifetime(), Lifetime::Expires(_)) {
            return 0;
        }

        // The version is capped at the clock's, so that a key that is written and removed in a loop
        // does not get ever further ahead of the clock.
        stored.version().min(self.clock.last()) + REMOVAL_LEAD
    }
}
