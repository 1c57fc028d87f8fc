//! The monotonic clock of a simulated process, which may drift from world time.

use crate::proto::{Now, Time};

const MILLION: i128 = 1_000_000;

#[derive(Clone, Copy, Debug)]
pub(crate) struct DriftClock {
    /// A world time, and this clock's reading at that time.
    world: u64,
    shown: u64,
    /// Drift in parts per million; negative if the clock is slow.
    fast_ppm: i64,
}

impl DriftClock {
    pub(crate) fn started(world_time: u64) -> Self {
        Self {
            world: world_time,
            shown: 0,
            fast_ppm: 0,
        }
    }

    /// The reading at a world time.
    pub(crate) fn at(&self, world_time: u64) -> u64 {
        let elapsed = world_time.saturating_sub(self.world);
        if self.fast_ppm == 0 {
            return self.shown + elapsed; // 128-bit division is slow
        }

        let scaled = i128::from(elapsed) * self.rate_ppm() / MILLION;
        self.shown + u64::try_from(scaled).unwrap_or(0)
    }

    /// The first world time at which the clock shows at least `reading`.
    pub(crate) fn when(&self, reading: u64) -> u64 {
        let elapsed = reading.saturating_sub(self.shown);
        if self.fast_ppm == 0 {
            return self.world.saturating_add(elapsed);
        }

        // The division rounds up.
        let rate = self.rate_ppm();
        let scaled = (i128::from(elapsed) * MILLION + rate - 1) / rate;
        let scaled = u64::try_from(scaled).unwrap_or(u64::MAX);
        self.world.saturating_add(scaled)
    }

    /// The clock's speed, in millionths of the speed of world time.
    fn rate_ppm(&self) -> i128 {
        MILLION + i128::from(self.fast_ppm)
    }

    /// Changes the drift from `world_time` on.
    pub(crate) fn drift(&mut self, world_time: u64, drift_ppm: i64) {
        *self = Self {
            world: world_time,
            shown: self.at(world_time),
            fast_ppm: drift_ppm,
        };
    }

    pub(crate) fn now(&self, world_time: u64, wall_ms: u64) -> Now {
        Now {
            time: Time::from_micros(self.at(world_time)),
            wall_ms,
        }
    }
}

pub(super) fn micros(duration: std::time::Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::DriftClock;

    #[test]
    fn a_drifting_clock_converts_both_ways() {
        for ppm in [-100_000, -300, 0, 7, 100_000] {
            let mut clock = DriftClock::started(1_000);
            assert_eq!((clock.at(1_000), clock.at(501_000)), (0, 500_000));

            clock.drift(501_000, ppm);
            for reading in [500_001, 777_777, 900_000_000] {
                let time = clock.when(reading);
                assert!(clock.at(time) >= reading, "{ppm} {reading}");
                assert!(clock.at(time - 1) < reading, "{ppm} {reading}");
            }
        }
    }
}
