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
        if self.fast_ppm == 0 {
            return self.shown + world_time.saturating_sub(self.world); // 128-bit division is slow
        }
        let passed = i128::from(world_time.saturating_sub(self.world));
        self.shown
            + u64::try_from(passed * (MILLION + i128::from(self.fast_ppm)) / MILLION).unwrap_or(0)
    }

    /// The first world time at which the reading is at least `shown`.
    pub(crate) fn when(&self, reading: u64) -> u64 {
        if self.fast_ppm == 0 {
            return self
                .world
                .saturating_add(reading.saturating_sub(self.shown));
        }
        let rate = MILLION + i128::from(self.fast_ppm);
        let wait = (i128::from(reading.saturating_sub(self.shown)) * MILLION + rate - 1) / rate;
        self.world
            .saturating_add(u64::try_from(wait).unwrap_or(u64::MAX))
    }

    /// Changes the drift from time `world` on.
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
                let when = clock.when(reading);
                assert!(
                    clock.at(when) >= reading && clock.at(when - 1) < reading,
                    "{ppm} {reading}"
                );
            }
        }
    }
}
