//! The monotonic clock of a simulated process, which may drift from world time.

use phalanx_proto::proto::{Now, Time};

const MILLION: i128 = 1_000_000;

#[derive(Clone, Copy, Debug)]
pub(crate) struct DriftClock {
    /// A world time, and this clock's reading at that time.
    base_world_time: u64,
    base_reading: u64,
    /// Drift in parts per million; negative if the clock is slow.
    drift_ppm: i64,
}

impl DriftClock {
    pub(crate) fn starting_at(world_time: u64) -> Self {
        Self {
            base_world_time: world_time,
            base_reading: 0,
            drift_ppm: 0,
        }
    }

    /// The reading at a world time.
    pub(crate) fn reading_at(&self, world_time: u64) -> u64 {
        let elapsed = world_time.saturating_sub(self.base_world_time);
        if self.drift_ppm == 0 {
            return self.base_reading + elapsed; // 128-bit division is slow
        }

        let scaled = i128::from(elapsed) * self.rate_ppm() / MILLION;
        self.base_reading + u64::try_from(scaled).unwrap_or(0)
    }

    /// The first world time at which the clock shows at least `reading`.
    pub(crate) fn world_time_of(&self, reading: u64) -> u64 {
        let elapsed = reading.saturating_sub(self.base_reading);
        if self.drift_ppm == 0 {
            return self.base_world_time.saturating_add(elapsed);
        }

        // The division rounds up.
        let rate = self.rate_ppm();
        let scaled = (i128::from(elapsed) * MILLION + rate - 1) / rate;
        let scaled = u64::try_from(scaled).unwrap_or(u64::MAX);
        self.base_world_time.saturating_add(scaled)
    }

    /// The clock's speed, in millionths of the speed of world time.
    fn rate_ppm(&self) -> i128 {
        MILLION + i128::from(self.drift_ppm)
    }

    /// Changes the drift from `world_time` on.
    pub(crate) fn set_drift(&mut self, world_time: u64, drift_ppm: i64) {
        *self = Self {
            base_world_time: world_time,
            base_reading: self.reading_at(world_time),
            drift_ppm,
        };
    }

    pub(crate) fn now(&self, world_time: u64, wall_ms: u64) -> Now {
        Now {
            time: Time::from_micros(self.reading_at(world_time)),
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
            let mut clock = DriftClock::starting_at(1_000);
            assert_eq!(clock.reading_at(1_000), 0);
            assert_eq!(clock.reading_at(501_000), 500_000);

            clock.set_drift(501_000, ppm);
            for reading in [500_001, 777_777, 900_000_000] {
                let time = clock.world_time_of(reading);
                assert!(clock.reading_at(time) >= reading, "{ppm} {reading}");
                assert!(clock.reading_at(time - 1) < reading, "{ppm} {reading}");
            }
        }
    }
}
