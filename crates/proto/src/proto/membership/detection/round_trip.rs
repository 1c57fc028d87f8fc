//! Estimates the round trip to each member, from which the timeouts of pings and hand-offs follow.

use std::time::Duration;

use crate::NodeId;
use crate::proto::Protocol;

/// A round trip up to this length leaves the timeouts of pings at their minimum.
const SHORT_RTT_MAX: Duration = Duration::from_millis(2);
/// RFC 6298's 1/α: a sample contributes one part in this many to the smoothed round trip.
const SMOOTHED_PARTS: u32 = 8;
/// RFC 6298's 1/β: a sample's deviation contributes one part in this many to the variation.
const VARIATION_PARTS: u32 = 4;
/// RFC 6298's K: the number of variations by which the bound exceeds the smoothed round trip.
const BOUND_VARIATIONS: u32 = 4;

/// A path's round trip, smoothed (RFC 6298).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rtt {
    pub(crate) smoothed: Duration,
    pub(crate) variation: Duration,
    pub(crate) min: Duration,
}

impl Rtt {
    /// Adds a sample to the `previous` estimate, or starts a new estimate.
    pub(crate) fn with_sample(previous: Option<Self>, sample: Duration) -> Self {
        // A sample far below all earlier ones shows that those measured a queue, or another path.
        let max_plausible_min = SHORT_RTT_MAX.max(sample * 2);
        let previous = previous.filter(|rtt| rtt.min <= max_plausible_min);
        let Some(previous) = previous else {
            return Self {
                smoothed: sample,
                variation: sample / 2,
                min: sample,
            };
        };

        let deviation = previous.smoothed.abs_diff(sample);
        Self {
            variation: moving_average(previous.variation, deviation, VARIATION_PARTS),
            smoothed: moving_average(previous.smoothed, sample, SMOOTHED_PARTS),
            min: previous.min.min(sample),
        }
    }

    /// The expected upper bound of a round trip.
    pub(in crate::proto) fn bound(self) -> Duration {
        self.smoothed + self.variation * BOUND_VARIATIONS
    }
}

/// Moves an average towards a sample, which gets a weight of one in `parts`.
fn moving_average(average: Duration, sample: Duration, parts: u32) -> Duration {
    (average * (parts - 1) + sample) / parts
}

impl Protocol {
    /// Handles the shortest round trip that the transport has seen, if it is below the known
    /// minimum. The handshake's sample includes the time for signatures, and a member's first probe
    /// may be a minute away.
    pub fn handle_round_trip(&mut self, peer: &NodeId, min_rtt: Duration) {
        if let Some(member) = self.cx.members.get(peer)
            && let Some(rtt) = member.rtt()
            && min_rtt < rtt.min
        {
            self.cx.members.track_rtt(peer, min_rtt);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::testing::support::*;

    #[test]
    fn the_transports_round_trip_replaces_that_of_a_slow_handshake() {
        let ms = Duration::from_millis;
        let mut a = core("a");
        a.handle_connected(&id("b"), &core("b").introduction(None), None, ms(80), at(0));

        for (reported_ms, expected_ms) in [(90, 80), (1, 1), (25, 1)] {
            a.handle_round_trip(&id("b"), ms(reported_ms));
            assert_eq!(a.node(&id("b")).unwrap().rtt, Some(ms(expected_ms)));
        }
    }
}
