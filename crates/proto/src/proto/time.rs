//! Monotonic and wall-clock time, as values that the host passes with each input.

use std::fmt;
use std::ops::{Add, AddAssign, Sub};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Microseconds since the node was created. For timeouts only; versions order the records.
///
/// Earlier times are negative, so that a member that died an hour before this node started does not
/// seem to have just died.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(i64);

impl Time {
    pub const ZERO: Self = Self(0);

    pub fn from_micros(micros: u64) -> Self {
        Self(i64::try_from(micros).unwrap_or(i64::MAX))
    }

    #[cfg(any(test, feature = "test-hooks"))]
    pub fn as_micros(self) -> u64 {
        u64::try_from(self.0).unwrap_or(0)
    }

    pub(crate) fn to_bytes(self) -> [u8; 8] {
        self.0.to_le_bytes()
    }

    pub(crate) fn from_bytes(bytes: [u8; 8]) -> Self {
        Self(i64::from_le_bytes(bytes))
    }

    /// Time elapsed since `earlier`; zero if that is in the future.
    pub const fn since(self, earlier: Self) -> Duration {
        if self.0 <= earlier.0 {
            return Duration::ZERO;
        }

        Duration::from_micros(self.0.abs_diff(earlier.0))
    }
}

impl Add<Duration> for Time {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        let micros = i64::try_from(duration.as_micros()).unwrap_or(i64::MAX);
        Self(self.0.saturating_add(micros))
    }
}

impl AddAssign<Duration> for Time {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl Sub<Duration> for Time {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        let micros = i64::try_from(duration.as_micros()).unwrap_or(i64::MAX);
        Self(self.0.saturating_sub(micros))
    }
}

impl fmt::Debug for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if self.0 < 0 { "-" } else { "" };
        let micros = self.0.unsigned_abs();
        write!(f, "{sign}{}.{:06}s", micros / 1_000_000, micros % 1_000_000)
    }
}

/// The clock readings when an input arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    /// Monotonic time.
    pub time: Time,
    /// The wall clock, in milliseconds since 1970: for people, for epochs and for bounds. May jump.
    pub wall_ms: u64,
}

impl Now {
    pub fn wall(self) -> SystemTime {
        wall_time(self.wall_ms)
    }
}

pub fn wall_time(wall_ms: u64) -> SystemTime {
    // A peer's number may be beyond what the platform can represent.
    UNIX_EPOCH
        .checked_add(Duration::from_millis(wall_ms))
        .unwrap_or(UNIX_EPOCH)
}

/// Milliseconds since 1970; zero for earlier times.
#[inline]
pub fn wall_ms(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, millis)
}

/// The whole milliseconds of a duration, saturating.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
