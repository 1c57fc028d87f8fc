//! The wall time by which entries are retired: that of the member whose clock is furthest ahead.
//!
//! By their own clocks, nodes would retire at different times, and their digests would differ for
//! as long as the clocks do. The latest clock is the safe choice, because no epoch lies after it.

use super::lamport::AHEAD_MAX_MS;
use crate::proto::{Now, time::millis};

/// A peer's time loses one millisecond per this number of milliseconds as it is extrapolated, so
/// that a lead decays once the peer's clock is corrected, and drift does not add up.
const DECAY_DIVISOR: u64 = 1_024;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ClusterClock {
    /// The time of a peer whose clock is ahead, and when it arrived.
    lead: Option<Now>,
}

impl ClusterClock {
    pub(super) fn wall_ms(self, now: Now) -> u64 {
        // The lead may have been accepted while this node's own clock was wrong.
        let Some(lead) = self.lead.filter(|lead| is_credible(lead.wall_ms, now)) else {
            return now.wall_ms;
        };

        let elapsed_ms = millis(now.time.since(lead.time));
        let decayed_ms = elapsed_ms - elapsed_ms.div_ceil(DECAY_DIVISOR);
        lead.wall_ms.saturating_add(decayed_ms).max(now.wall_ms)
    }

    /// Follows a peer that is ahead. A clock that is over a day ahead is wrong, and its lead would
    /// take years to decay.
    pub(super) fn observe(&mut self, wall_ms: u64, now: Now) {
        if wall_ms > self.wall_ms(now) && is_credible(wall_ms, now) {
            self.lead = Some(Now { wall_ms, ..now });
        }
    }
}

fn is_credible(peer_wall_ms: u64, now: Now) -> bool {
    peer_wall_ms <= now.wall_ms.saturating_add(AHEAD_MAX_MS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::Time;

    fn now_at(ms: u64) -> Now {
        Now {
            time: Time::from_micros(ms * 1_000),
            wall_ms: ms,
        }
    }

    #[test]
    fn a_lead_is_followed_up_to_a_day_and_decays() {
        let mut clock = ClusterClock::default();

        clock.observe(60_000, now_at(0));
        clock.observe(5, now_at(0));
        let next_second = now_at(DECAY_DIVISOR);
        assert_eq!(clock.wall_ms(next_second), 60_000 + DECAY_DIVISOR - 1);

        // By now the lead has lost more than its 60,000 ms.
        let later_ms = 70_000 * DECAY_DIVISOR;
        assert_eq!(clock.wall_ms(now_at(later_ms)), later_ms);

        clock.observe(AHEAD_MAX_MS + 1, now_at(0));
        assert_eq!(clock.wall_ms(now_at(0)), 60_000);

        clock.observe(AHEAD_MAX_MS, now_at(0));
        assert_eq!(clock.wall_ms(now_at(0)), AHEAD_MAX_MS);
    }
}
