//! The vocabulary of limits: rates and their text, concurrency, modes and decisions.

use std::{fmt, str::FromStr, time::Duration};

use phalanx_node::util::parse::duration;
use phalanx_proto::{Error, util::display};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The units of a period in milliseconds, longest first.
const UNITS: [(u64, &str); 5] = [
    (86_400_000, "d"),
    (3_600_000, "h"),
    (60_000, "min"),
    (1_000, "s"),
    (1, "ms"),
];

const NANOS_PER_MS: u32 = 1_000_000;
const SECOND_MS: u64 = 1_000;
const MINUTE_MS: u64 = 60 * SECOND_MS;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The longest period, and the longest wait that a denial reports.
pub(super) const PERIOD_MAX: Duration = Duration::from_millis(366 * DAY_MS);

/// Whether a limit allows or denies a request when it is in doubt. [`Limits`](super::Limits#bounds)
/// states the bounds.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum LimitMode {
    /// A request that cannot reach its keeper in time is allowed and repaid later, and each side of
    /// a partition allows the whole limit.
    #[default]
    Fair,
    /// A request that cannot be shown to fit is denied, and all sides of a partition together stay
    /// within the limit.
    Strict,
}

impl fmt::Display for LimitMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Fair => "fair",
            Self::Strict => "strict",
        })
    }
}

/// The answer to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "a request that is denied should not be served"]
#[expect(
    clippy::exhaustive_enums,
    reason = "a caller could not act on a third answer"
)]
pub enum Decision {
    /// The request is within the limit, and was counted.
    Allowed {
        /// The tokens that the fleet has left: exact if the key's keeper was queried, and otherwise
        /// as far as this node knows.
        remaining: u64,
    },
    /// The request is over the limit, or is strict and cannot be shown to fit. It was not counted.
    Denied {
        /// The estimated wait until it would be allowed; 366 days if it costs more than the burst.
        retry_after: Duration,
    },
}

impl Decision {
    /// Whether the request may be served.
    #[must_use]
    pub const fn is_allowed(&self) -> bool {
        matches!(self, Self::Allowed { .. })
    }
}

/// The `Retry-After` of a denial in seconds, rounded up so that a client does not retry too early.
/// It is `None` if waiting does not help: clients would obey a year, and outlast the rule.
#[must_use]
pub fn retry_seconds(retry_after: Duration) -> Option<u64> {
    if retry_after >= PERIOD_MAX {
        return None;
    }

    // A value of 0 would invite an immediate retry.
    let seconds = retry_after.as_secs() + u64::from(retry_after.subsec_nanos() > 0);
    Some(seconds.max(1))
}

/// A rate limit: a token bucket that gains `count` tokens in each period and holds `burst` at most.
///
/// # Examples
/// ```
/// use phalanx::lb::limits::Rate;
/// let rate = Rate::per_second(100).burst(50).strict();
/// assert_eq!(rate.to_string(), "100/s burst 50 strict");
/// assert_eq!("5/min".parse::<Rate>()?, Rate::per_minute(5));
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[must_use]
pub struct Rate(pub(super) Allowance);

impl Rate {
    /// A fair limit of `count` in each `period`, with a burst of `count`. A count of 0 denies
    /// everything.
    ///
    /// The period is rounded up to whole milliseconds, and kept between 1 ms and 366 days.
    pub const fn new(count: u64, period: Duration) -> Self {
        let requested_ms = period.as_nanos().div_ceil(NANOS_PER_MS as u128);
        let period_ms = if requested_ms == 0 {
            1
        } else if requested_ms > PERIOD_MAX.as_millis() {
            PERIOD_MAX.as_millis()
        } else {
            requested_ms
        };

        #[expect(clippy::cast_possible_truncation, reason = "at most 366 days")]
        Self::per(count, period_ms as u64)
    }

    /// A limit of `count` a second.
    pub const fn per_second(count: u64) -> Self {
        Self::per(count, SECOND_MS)
    }

    /// A limit of `count` a minute.
    pub const fn per_minute(count: u64) -> Self {
        Self::per(count, MINUTE_MS)
    }

    /// A limit of `count` an hour.
    pub const fn per_hour(count: u64) -> Self {
        Self::per(count, HOUR_MS)
    }

    /// A limit of `count` a day.
    pub const fn per_day(count: u64) -> Self {
        Self::per(count, DAY_MS)
    }

    /// Sets the size of the bucket: the largest number of tokens that can be taken together, over
    /// all nodes.
    pub const fn burst(self, burst: u64) -> Self {
        Self(Allowance { burst, ..self.0 })
    }

    /// Makes the limit [strict](LimitMode::Strict).
    pub const fn strict(self) -> Self {
        self.with_mode(LimitMode::Strict)
    }

    /// Makes the limit [fair](LimitMode::Fair), which is the default.
    pub const fn fair(self) -> Self {
        self.with_mode(LimitMode::Fair)
    }

    /// Sets the mode.
    pub const fn with_mode(self, mode: LimitMode) -> Self {
        Self(Allowance { mode, ..self.0 })
    }

    /// The tokens gained in each period.
    #[must_use]
    pub const fn count(&self) -> u64 {
        self.0.count
    }

    /// The period.
    #[must_use]
    pub const fn period(&self) -> Duration {
        Duration::from_millis(self.0.period_ms)
    }

    /// The size of the bucket.
    #[must_use]
    pub const fn burst_size(&self) -> u64 {
        self.0.burst
    }

    /// The mode.
    #[must_use]
    pub const fn mode(&self) -> LimitMode {
        self.0.mode
    }

    /// The time in which a bucket with `remaining` tokens fills, as `X-RateLimit-Reset` states it;
    /// 366 days at most.
    #[must_use]
    pub fn time_to_fill(&self, remaining: u64) -> Duration {
        let missing = u128::from(self.0.burst.saturating_sub(remaining));
        if missing > 0 && self.0.count == 0 {
            return PERIOD_MAX; // the bucket never fills
        }

        let count = u128::from(self.0.count.max(1));
        let millis = (missing * u128::from(self.0.period_ms)).div_ceil(count);
        let millis = u64::try_from(millis).unwrap_or(u64::MAX);
        Duration::from_millis(millis).min(PERIOD_MAX)
    }

    const fn per(count: u64, period_ms: u64) -> Self {
        Self(Allowance {
            count,
            period_ms,
            burst: count,
            mode: LimitMode::Fair,
        })
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0.to_string())
    }
}

impl FromStr for Rate {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        parse_rate(text).map_err(|reason| Error::InvalidReport {
            what: "a rate".into(),
            value: display::quoted(text),
            fault: format!(
                "{reason}; write it like 100/s, 5/min, 20/10s or \"1000/h burst 50 strict\""
            ),
        })
    }
}

fn parse_rate(text: &str) -> Result<Rate, &'static str> {
    let mut words = text.split_whitespace();
    let count_and_period = words.next().and_then(|word| word.split_once('/'));
    let (count, period) = count_and_period.ok_or("it has no period")?;
    let count = count
        .parse()
        .map_err(|_| "the count is not a whole number")?;
    let period = parse_period(period)?;

    let mut burst = None;
    let mut mode = None;
    while let Some(word) = words.next() {
        match word {
            "burst" if burst.is_none() => {
                let size = words.next().and_then(|size| size.parse().ok());
                let size = size.ok_or("the burst is not a whole number")?;
                burst = Some(size);
            }
            "strict" if mode.is_none() => mode = Some(LimitMode::Strict),
            "fair" if mode.is_none() => mode = Some(LimitMode::Fair),
            _ => return Err("only one burst, and strict or fair, may follow the period"),
        }
    }

    let burst = burst.unwrap_or(count);
    let mode = mode.unwrap_or_default();
    Ok(Rate::new(count, period).burst(burst).with_mode(mode))
}

fn parse_period(text: &str) -> Result<Duration, &'static str> {
    let mut period = duration(text);
    // A unit may have no number, as in `100/s`. A `1` before a fraction would change its value.
    if period.is_none() && !text.contains('.') {
        period = duration(&format!("1{text}"));
    }

    let period = period.filter(|period| period.subsec_nanos().is_multiple_of(NANOS_PER_MS));
    let period = period.ok_or("the period is not a whole number of ms, s, min, h or d")?;
    if period.is_zero() || period > PERIOD_MAX {
        return Err("a period has 1 ms to 366 days");
    }

    Ok(period)
}

impl Serialize for Rate {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Rate {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(de::Error::custom)
    }
}

/// A limit on the leases that are open concurrently, for
/// [`Limits::acquire`](super::Limits::acquire).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[must_use]
pub struct Concurrency(pub(super) Allowance);

impl Concurrency {
    /// A fair limit of `max` open leases.
    pub const fn new(max: u64) -> Self {
        Self(Allowance {
            count: max,
            period_ms: 0,
            burst: max,
            mode: LimitMode::Fair,
        })
    }

    /// Makes the limit [strict](LimitMode::Strict).
    pub const fn strict(self) -> Self {
        self.with_mode(LimitMode::Strict)
    }

    /// Sets the mode.
    pub const fn with_mode(self, mode: LimitMode) -> Self {
        Self(Allowance { mode, ..self.0 })
    }
}

/// A limit of either kind. A concurrency limit is a bucket without a period, whose tokens come back
/// with the leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Allowance {
    pub(super) count: u64,
    pub(super) period_ms: u64,
    pub(super) burst: u64,
    pub(super) mode: LimitMode,
}

impl Allowance {
    pub(super) const fn is_rate(&self) -> bool {
        self.period_ms > 0
    }
}

impl fmt::Display for Allowance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            count,
            period_ms,
            burst,
            mode,
        } = *self;

        // The longest unit that divides the period. A concurrency limit has no period.
        let period_unit = UNITS
            .iter()
            .find(|(unit_ms, _)| self.is_rate() && period_ms.is_multiple_of(*unit_ms));
        match period_unit {
            Some((unit_ms, unit)) if period_ms == *unit_ms => write!(f, "{count}/{unit}")?,
            Some((unit_ms, unit)) => write!(f, "{count}/{}{unit}", period_ms / unit_ms)?,
            None => write!(f, "{count} at once")?,
        }

        if burst != count {
            write!(f, " burst {burst}")?;
        }
        if mode != LimitMode::default() {
            write!(f, " {mode}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_parsed_from_the_text_that_it_displays() {
        let cases = [
            (Rate::per_second(100), "100/s", " 100/1000ms  fair"),
            (
                Rate::per_minute(5).strict(),
                "5/min strict",
                "5/m strict burst 5",
            ),
            (
                Rate::per_hour(0).burst(7),
                "0/h burst 7",
                "0/60minutes burst 7",
            ),
            (Rate::new(1, Duration::ZERO), "1/ms", "1/1ms"),
            (Rate::new(1, Duration::MAX), "1/366d", "1/8784h"),
        ];

        for (rate, text, alternative) in cases {
            assert_eq!(rate.to_string(), text);
            assert_eq!(text.parse::<Rate>().unwrap(), rate);
            assert_eq!(alternative.parse::<Rate>().unwrap(), rate);
        }
    }

    #[test]
    fn a_bucket_that_gains_nothing_takes_the_longest_time_to_fill() {
        assert_eq!(Rate::per_second(0).burst(5).time_to_fill(0), PERIOD_MAX);
        assert_eq!(
            Rate::per_second(0).time_to_fill(0),
            Duration::ZERO,
            "a bucket of size 0 is full"
        );
    }

    #[test]
    fn an_invalid_rate_is_refused_with_the_reason_and_an_example() {
        let cases = [
            ("100", "no period"),
            ("-1/s", "the count"),
            ("1/é", "ms, s, min"),
            ("1/0s", "366 days"),
            ("1/9999999d", "366 days"),
            ("1/s burst", "the burst"),
            ("1/s strict fair", "only one"),
        ];

        for (text, reason) in cases {
            let error = text.parse::<Rate>().unwrap_err().to_string();
            assert!(
                error.contains(reason) && error.contains("100/s"),
                "{text}: {error}"
            );
        }
    }
}
