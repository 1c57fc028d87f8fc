//! Estimates the round trip to each member, from which the timeouts of pings and hand-offs follow.

use std::time::Duration;

/// A round trip up to this long leaves the timeouts of pings at their minimum.
const SHORT: Duration = Duration::from_millis(2);

/// A path's round trip, smoothed (RFC 6298).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rtt {
    pub(crate) smooth: Duration,
    pub(crate) var: Duration,
    pub(crate) least: Duration,
}

impl Rtt {
    pub(crate) fn sampled(before: Option<Self>, sample: Duration) -> Self {
        // A sample far below all earlier ones shows that those measured a queue, or another path.
        match before.filter(|before| before.least <= SHORT.max(sample * 2)) {
            None => Self { smooth: sample, var: sample / 2, least: sample },
            Some(Self { smooth, var, least }) => Self {
                var: (var * 3 + smooth.abs_diff(sample)) / 4,
                smooth: (smooth * 7 + sample) / 8,
                least: least.min(sample),
            },
        }
    }

    /// The expected upper bound of a round trip.
    pub(in crate::proto) fn bound(self) -> Duration {
        self.smooth + self.var * 4
    }
}
