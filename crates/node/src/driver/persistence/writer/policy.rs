//! Decides when a compaction begins, whether it is paced, and when a failed one is repeated.

use std::{io, time::Duration};

use tokio::time::Instant;

use crate::util::clock;

/// The obsolete bytes that any log may have, so that a small one is not replaced all the time.
const SLACK_LEN: u64 = 1 << 20;
/// The room that a log which cannot be compacted leaves to orders, and to the snapshot of a store
/// that has been emptied.
const RESERVED_LEN: u64 = 512 << 10;
/// After a failure, the next attempt waits so that failed drafts waste no more than this rate.
const WASTED_BYTES_PER_SECOND: u64 = 4_000;
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);
/// The longest wait if there is no log, and an order is to be saved.
const URGENT_RETRY_DELAY_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct CompactionPolicy {
    /// The log has wrong times or refused records, and is to be replaced whatever its size.
    pub(super) is_log_outdated: bool,
    /// The core's estimate of a snapshot's bytes.
    pub(super) estimated_len: u64,
    /// The bytes by which the last snapshot exceeded its estimate, for its vectors and chains.
    extra_len: u64,
    /// The last failure, unless a compaction has succeeded since.
    failure: Option<FailedCompaction>,
}

struct FailedCompaction {
    at: Instant,
    delay: Duration,
    reason: String,
    /// The disk's free bytes beyond those of a snapshot, if they were few enough to be the cause.
    spare_len: Option<i128>,
}

impl CompactionPolicy {
    const fn needed_len(&self) -> u64 {
        self.estimated_len + self.extra_len
    }

    fn spare_len(&self, free_len: u64) -> i128 {
        i128::from(free_len) - i128::from(self.needed_len())
    }

    pub(super) const fn is_due(&self, log_len: u64) -> bool {
        self.is_log_outdated || log_len > self.needed_len() * 3 / 2 + SLACK_LEN
    }

    /// Whether the compaction is not paced. That bounds the log even if restarts interrupt every
    /// paced one.
    pub(super) const fn is_urgent(&self, log_len: u64) -> bool {
        self.is_log_outdated || log_len > self.needed_len() * 2 + SLACK_LEN
    }

    pub(super) const fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    pub(super) fn on_success(&mut self, snapshot_len: u64) {
        self.is_log_outdated = false;
        self.extra_len = snapshot_len.saturating_sub(self.estimated_len);
        self.failure = None;
    }

    /// Notes a failure, with the bytes of its draft and the disk's free bytes without that.
    pub(super) fn on_failure(&mut self, error: &io::Error, wasted_len: u64, free_len: Option<u64>) {
        let delay = Duration::from_secs(wasted_len / WASTED_BYTES_PER_SECOND);
        let is_tight = |free_len: &u64| *free_len < 2 * self.needed_len() + SLACK_LEN;

        self.failure = Some(FailedCompaction {
            at: clock::monotonic(),
            delay: delay.min(RETRY_DELAY_MAX),
            reason: error.to_string(),
            spare_len: free_len
                .filter(is_tight)
                .map(|free_len| self.spare_len(free_len)),
        });
    }

    /// Whether a snapshot now fits on a disk that had no room for it, and not by a mere
    /// fluctuation.
    pub(super) fn has_room_again(&self, free_len: u64) -> bool {
        let Some(spare_before) = self.failure.as_ref().and_then(|failure| failure.spare_len) else {
            return false;
        };

        let spare_len = self.spare_len(free_len);
        spare_len > 0 && spare_len > spare_before + i128::from(self.needed_len() / 4)
    }

    /// Whether the log, which cannot be compacted, has all but filled its disk.
    pub(super) const fn is_out_of_room(&self, free_len: u64) -> bool {
        self.has_failed() && free_len < RESERVED_LEN
    }

    /// Repeats the last failure until it is time for another attempt.
    pub(super) fn check_retry(&self, has_order: bool) -> io::Result<()> {
        let Some(failure) = &self.failure else {
            return Ok(());
        };

        let elapsed = failure.at.elapsed();
        if elapsed >= failure.delay || (has_order && elapsed >= URGENT_RETRY_DELAY_MAX) {
            return Ok(());
        }
        Err(io::Error::other(failure.reason.clone()))
    }

    pub(super) const fn allow_retry(&mut self) {
        if let Some(failure) = &mut self.failure {
            failure.delay = Duration::ZERO;
        }
    }
}
