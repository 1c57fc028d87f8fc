//! The records in which agents share their balancers' entries.
//!
//! A record per entry would cost 150 bytes of overhead for each change, and leave a tombstone for
//! each client ever seen. Entries therefore travel in pages, under a bounded set of record keys.

use std::{sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

use super::layout::{Millis, StickKey, StoredType, TableFamily};

pub(super) const CLOCK_KEY: &str = "clock";

/// Intervals at which records are written again.
pub(super) const CLOCK_RENEWAL_INTERVAL: Millis = 1_000;
pub(super) const PAGE_RENEWAL_INTERVAL: Millis = 300_000;
/// A record lives for this number of its renewal intervals.
const RENEWALS_PER_TTL: u64 = 2;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum StickRecord {
    /// A reading that is known to be recent, because the record's time to live is short.
    Clock(ClockReading),
    Page(EntryPage),
}

impl StickRecord {
    pub(super) fn ttl(&self) -> Duration {
        let renewal_interval = if matches!(self, Self::Clock(_)) {
            CLOCK_RENEWAL_INTERVAL
        } else {
            PAGE_RENEWAL_INTERVAL
        };
        Duration::from_millis(RENEWALS_PER_TTL * renewal_interval.unsigned_abs())
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct ClockReading {
    /// Identifies one start of the agent.
    pub(super) run: u64,
    pub(super) time: Millis,
}

/// Some entries of one table of one HAProxy. If several pages have a key, the page written last
/// counts.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct EntryPage {
    pub(super) written: ClockReading,
    /// HAProxy's `localpeer`.
    pub(super) balancer: String,
    pub(super) table: TableFamily,
    pub(super) types: Arc<[StoredType]>,
    pub(super) entries: Vec<Arc<StickEntry>>,
}

/// One HAProxy's counts for one key, with times on its agent's clock. Encoded as an array.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "EncodedEntry", into = "EncodedEntry")]
pub(super) struct StickEntry {
    pub(super) key: StickKey,
    pub(super) received_at: Millis,
    pub(super) expires_at: Millis,
    pub(super) numbers: Box<[u64]>,
}

/// The array that encodes a [`StickEntry`]: key, time of receipt, lifetime and numbers.
type EncodedEntry = (StickKey, Millis, Millis, Box<[u64]>);

impl From<EncodedEntry> for StickEntry {
    fn from((key, received_at, lifetime, numbers): EncodedEntry) -> Self {
        Self {
            key,
            received_at,
            expires_at: received_at.saturating_add(lifetime),
            numbers,
        }
    }
}

impl From<StickEntry> for EncodedEntry {
    fn from(entry: StickEntry) -> Self {
        let lifetime = entry.expires_at.saturating_sub(entry.received_at);
        (entry.key, entry.received_at, lifetime, entry.numbers)
    }
}
