//! Remembers the claims that this node has withdrawn, until the store confirms that. A change of
//! the store that arrives earlier is stale.
//!
//! A store that is stopped, or does not replicate flows, never confirms. But no record outlasts its
//! time to live, so a key is forgotten after that.

use std::{collections::HashSet, time::Duration};

use crate::lb::{
    conntrack::{FlowKey, flow::PackedKey},
    live_nodes::MonoTime,
};

#[derive(Default)]
pub(super) struct WithdrawnClaims {
    /// The keys that were withdrawn since `rotated_at`.
    recent: HashSet<PackedKey>,
    /// The keys that were withdrawn in the period before.
    earlier: HashSet<PackedKey>,
    rotated_at: MonoTime,
}

impl WithdrawnClaims {
    pub(super) fn insert(&mut self, key: &FlowKey) {
        self.recent.insert(key.packed());
    }

    pub(super) fn contains(&self, key: &FlowKey) -> bool {
        let key = key.packed();
        self.recent.contains(&key) || self.earlier.contains(&key)
    }

    /// Returns whether the key was present.
    pub(super) fn remove(&mut self, key: &FlowKey) -> bool {
        let key = key.packed();
        let was_recent = self.recent.remove(&key);
        let was_earlier = self.earlier.remove(&key);
        was_recent || was_earlier
    }

    pub(super) fn retain(&mut self, is_retained: impl Fn(&PackedKey) -> bool) {
        self.recent.retain(&is_retained);
        self.earlier.retain(&is_retained);
    }

    /// Forgets keys whose records have expired.
    pub(super) fn expire(&mut self, ttl: Duration, now: MonoTime) {
        if now >= self.rotated_at + ttl {
            self.earlier = std::mem::take(&mut self.recent);
            self.rotated_at = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unconfirmed_key_is_kept_for_one_time_to_live_and_dropped_within_two() {
        let ttl = Duration::from_secs(60);
        let key = FlowKey::udp(([192, 0, 2, 1], 1).into(), ([192, 0, 2, 2], 2).into());
        let mut withdrawn = WithdrawnClaims::default();
        withdrawn.insert(&key);

        withdrawn.expire(ttl, ttl);
        withdrawn.expire(ttl, ttl + ttl / 2);
        assert!(withdrawn.contains(&key));

        withdrawn.expire(ttl, 2 * ttl);
        assert!(!withdrawn.contains(&key));
    }
}
