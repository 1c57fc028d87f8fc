//! Adds up the entries that several balancers have for one key.
//!
//! HAProxy keeps a rate as three numbers: the age of the current period, its count, and the
//! previous period's count. It reads them as `current + previous × (1 − age / period)`. Periods
//! begin at different times in each HAProxy, so the counts cannot simply be added. But the sum
//! falls in a straight line until the first of the periods ends, and one triple describes that line
//! exactly.

use super::layout::{self, CONN_CUR, GPT0, StoredType, TableLayout};

/// The lifetime of an entry without summands, in milliseconds. The protocol cannot delete an entry.
const EMPTY_SUM_TTL: u64 = 1;
/// Rates are added in these fractions of an event, so that rounding errors do not add up.
const FRACTIONS_PER_EVENT: u128 = 1_024;
/// The furthest below zero, in milliseconds, that a period's age is recognised as negative.
const NEGATIVE_AGE_MAX: u32 = 1_000;

/// One HAProxy's entry. Times are in milliseconds.
pub(super) struct Summand<'a> {
    pub(super) types: &'a [StoredType],
    pub(super) numbers: &'a [u64],
    /// The time since HAProxy sent the numbers.
    pub(super) age: u64,
    pub(super) lifetime: u64,
}

impl Summand<'_> {
    fn count(&self, id: u8, element: usize) -> Option<u64> {
        let (_, numbers) = layout::find_numbers(id, self.types, self.numbers)?;
        numbers.get(element).copied()
    }

    fn rate(&self, id: u8, element: usize) -> Option<Rate> {
        let (stored, numbers) = layout::find_numbers(id, self.types, self.numbers)?;
        let (triples, _) = numbers.as_chunks();
        let triple = *triples.get(element)?;
        Rate::after_delay(self.age, triple, stored.period)
    }
}

/// An entry of a table that receives sums. Times are in milliseconds.
pub(super) struct EntrySum {
    pub(super) numbers: Vec<u64>,
    pub(super) lifetime: u32,
    /// The time after which the entry must be sent again even if no summand changes.
    pub(super) valid_for: Option<u32>,
}

impl EntrySum {
    pub(super) fn new(table: &TableLayout, summands: &[Summand<'_>]) -> Self {
        let longest_lifetime = summands
            .iter()
            .map(|summand| summand.lifetime)
            .max()
            .unwrap_or(EMPTY_SUM_TTL);
        let lifetime = saturating_u32(longest_lifetime).min(table.expire);
        let mut sum = Self {
            numbers: Vec::new(),
            lifetime,
            valid_for: None,
        };

        // The sum changes when a summand expires, unless HAProxy drops the entry at that time.
        let never_expires = table.expire == 0;
        for summand in summands {
            if summand.lifetime < longest_lifetime || never_expires {
                sum.limit_validity(summand.lifetime);
            }
        }

        // If the summands outlive the entry, it is renewed halfway through its lifetime.
        if !never_expires && longest_lifetime > table.expire.into() {
            let half_lifetime = table.expire / 2;
            sum.limit_validity(half_lifetime.into());
        }

        for stored in &table.types {
            sum.push_type(*stored, summands);
        }
        sum
    }

    /// Appends the sum of each element of one data type.
    fn push_type(&mut self, stored: StoredType, summands: &[Summand<'_>]) {
        // The sum of `conn_cur` goes into `gpt0`: HAProxy ignores a peer's `conn_cur` unless the
        // table is `recv-only`, which needs version 3.2.
        let id = if stored.id == GPT0 {
            CONN_CUR
        } else {
            stored.id
        };

        for element in 0..usize::from(stored.elements) {
            if stored.is_rate() {
                let rates: Vec<_> = summands
                    .iter()
                    .filter_map(|summand| summand.rate(id, element))
                    .collect();
                self.push_rate(stored.period, &rates);
            } else {
                let counts = summands
                    .iter()
                    .filter_map(|summand| summand.count(id, element));
                let total = counts.fold(0, u64::saturating_add);
                self.numbers.push(total.min(stored.count_max()));
            }
        }
    }

    /// Appends the sum of `rates`, each scaled to `period`. Shortens `valid_for` if the sum is
    /// exact only until the first of their periods ends.
    fn push_rate(&mut self, period: u32, rates: &[Rate]) {
        // The time until the first of the periods ends.
        let remaining = rates
            .iter()
            .map(|rate| rate.remaining)
            .fold(period, u32::min);

        // `current` is the sum's value at that time, and `previous` is its fall over one period.
        let mut current = 0;
        let mut previous = 0;
        for rate in rates {
            let source_period = u128::from(rate.period);
            let target_period = u128::from(period);
            let previous_at_end = rate.previous * u128::from(rate.remaining - remaining);
            let at_end = rate.current * source_period + previous_at_end;

            let period_squared = source_period * source_period;
            let scale = FRACTIONS_PER_EVENT * target_period;
            current += scale * at_end / period_squared;
            previous += scale * rate.previous * target_period / period_squared;
        }

        let current = round_to_events(current);
        let previous = round_to_events(previous);

        // HAProxy reads the rate into 32 bits, where an overflow would look like a low rate.
        let headroom = u128::from(u32::MAX - current);
        let scaled_headroom = headroom * u128::from(period) / u128::from(remaining.max(1));
        let previous_max = saturating_u32(scaled_headroom);

        let triple = [period - remaining, current, previous.min(previous_max)];
        self.numbers.extend(triple.map(u64::from));

        // One rate with the same period needs no correction: HAProxy lets it decay as its source
        // does.
        let is_combined = rates.len() > 1;
        let is_rescaled = rates.iter().any(|rate| rate.period != period);
        if is_combined || is_rescaled {
            self.limit_validity(remaining.into());
        }
    }

    fn limit_validity(&mut self, time: u64) {
        let valid_for = self.valid_for.unwrap_or(u32::MAX);
        self.valid_for = Some(valid_for.min(saturating_u32(time)));
    }
}

struct Rate {
    period: u32,
    /// The time until the current period ends.
    remaining: u32,
    current: u128,
    previous: u128,
}

impl Rate {
    /// The state of a rate `delay` after it was sent, or `None` if it has fallen to zero.
    fn after_delay(delay: u64, triple: [u64; 3], period: u32) -> Option<Self> {
        let [age, current, previous] = triple;

        // The age is negative, in 32 bits, if the thread that sent it lags behind the one that
        // began the period.
        let is_negative = age > u64::from(u32::MAX - NEGATIVE_AGE_MAX);
        let age = if is_negative {
            delay
        } else {
            age.saturating_add(delay)
        };

        let current = u128::from(saturating_u32(current));
        let previous = u128::from(saturating_u32(previous));

        let periods_passed = age.checked_div(period.into())?;
        let (current, previous) = match periods_passed {
            0 => (current, previous),
            1 => (0, current),
            _ => return None,
        };

        let remaining = period - saturating_u32(age % u64::from(period));
        if current + previous == 0 {
            return None;
        }

        Some(Self {
            period,
            remaining,
            current,
            previous,
        })
    }
}

fn round_to_events(fractions: u128) -> u32 {
    saturating_u32((fractions + FRACTIONS_PER_EVENT / 2) / FRACTIONS_PER_EVENT)
}

fn saturating_u32(number: impl TryInto<u32>) -> u32 {
    number.try_into().unwrap_or(u32::MAX)
}
